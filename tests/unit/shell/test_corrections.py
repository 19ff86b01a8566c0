"""Corrections by hand leave an application's rows readable: shapes, `edit`, questions, families and connections."""

import io
import json
import re
import shlex
import tempfile
from datetime import date
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv.cli import neighbours
from nokv.cli.commands.data import edit, keys
from nokv.cli.editable import from_editable, to_editable
from nokv.cli.neighbours import Neighbours
from nokv.errors import PreconditionFailed, Unavailable, UsageError
from tests.e2e.commands import call, ok
from tests.unit.shell.test_families import AT, prompt, script
from tests.unit.shell.test_session import stored

__all__ = ["prompt", "script"]

ORDER = b'{"name":"\\u00e9, {a}","price":1.10,"tags":[]}'


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with nokv.open("data") as db:
        db.put(b"order:1", ORDER, ttl=3_600_000)
        db.family("f", create=True)


def family_of(shell):
    return shell.session.target.data().family("f")


@pytest.mark.parametrize(
    ("kinds", "row", "line", "wrong", "right"),
    [
        ((str, int), ("tea", 1), "put tea {}", "450", "int(450)"),
        ((str, int), ("tea", 2**62), "put new {}", "450", "int(450)"),
        ((str, str), ("tea", "hot"), "put tea {}", "int(450)", '"int(450)"'),
        ((str, json), ("tea", "hot"), "put tea {}", '"cold"', r'"\"cold\""'),
        ((int, str), (1, "a"), "put {} b", "7", "int(7)"),
        ((date, str), (date(2026, 3, 1), "a"), "put {} b", "2026-03-07", 'date("2026-03-07")'),
        (((str, int), json), (("ada", 7), {}), 'put ("ada", 7) {}', "{cents:450}", '{"cents":450}'),
        (((str, int), str), (("ada", 7), ""), "put {} b", '("ada", "7")', '("ada", 7)'),
    ],
)
def test_a_wrong_shape_is_refused_at_the_prompt_and_warned_of_in_a_script(
    prompt, capsys, kinds, row, line, wrong, right
):
    view = family_of(prompt).typed(key=kinds[0], value=kinds[1])
    view.put(*row)
    prompt("use f")
    with pytest.raises(PreconditionFailed) as refused:
        prompt(line.format(wrong))
    assert right in refused.value.hint and list(view.scan()) == [row]
    prompt(line.format(right))
    assert list(view.scan()) != [row] and not capsys.readouterr().err
    prompt.session.interactive = False
    assert prompt(line.format(wrong)) == "ok\n"
    assert ("warning" in capsys.readouterr().err) == (kinds != (str, str))


def test_no_typed_overrides_the_check_and_names_the_same_row(prompt, capsys):
    family_of(prompt).typed(key=int, value=json)[7] = {}
    prompt("put int(7) broken --no-typed --family f")
    assert list(family_of(prompt).typed(key=int, value=str).scan()) == [(7, "broken")]
    assert not capsys.readouterr().err


def test_other_prefixes_of_the_plain_family_are_no_model(script, capsys):
    script("put motd hello")
    script("put photo 0xffd8")
    assert not capsys.readouterr().err
    script("put order:2 hello")
    assert "a JSON object" in capsys.readouterr().err


def test_a_long_script_checks_some_puts_and_still_parses_all(script, monkeypatch, capsys):
    monkeypatch.setattr(neighbours, "CHECKED_FIRST", 1)
    monkeypatch.setattr(neighbours, "CHECKED_EVERY", 3)
    numbers = script.session.target.data().typed(key=str, value=int)
    numbers.put_many(dict.fromkeys("abcde", 0))
    for line in ("put a 1", "put b int(1)", "put c 1", "put d 1", "put e 1"):
        script(line)
    assert numbers["b"] == 1 and capsys.readouterr().err.count("warning") == 2


@pytest.mark.parametrize(
    "read", [lambda view: list(view.scan()), lambda view: view.get("tea"), lambda view: view.get_many(["a", "tea"])]
)
def test_a_typed_view_names_the_row_that_it_cannot_read(script, read):
    script("put tea 450 --family f")
    with pytest.raises(nokv.Corruption, match="at the key 'tea'") as raised:
        read(family_of(script).typed(key=str, value=int))
    assert "view.raw.delete(b'tea')" in raised.value.hint


def test_a_put_does_not_need_its_neighbours(script, monkeypatch):
    def unavailable(_):
        raise Unavailable("no leader")

    monkeypatch.setattr(Neighbours, "keys", property(unavailable))
    assert script("put a 1") == "ok\n"


@pytest.mark.parametrize(("key", "tool"), [('redis(0, "k")', "redis-cli"), ('cache("ns", "k")', "nokv.Cache")])
def test_rows_of_redis_and_caches_are_not_written(script, key, tool):
    for line in ("put {} v", "del a {}", "del --prefix {}", "expire {} 5", "edit {}"):
        with pytest.raises(PreconditionFailed) as refused:
            script(line.format(key))
        assert tool in refused.value.hint
    script("\\writemode off")
    assert call("txn", f"put {key} v", *AT).returncode == call("txn", f"del {key}", *AT).returncode == 4


def test_edit_changes_only_what_the_user_has_changed(prompt, monkeypatch):
    monkeypatch.setenv("EDITOR", "true")
    assert prompt("edit order:1") == "unchanged\n"
    Path("new").write_bytes(to_editable(ORDER).replace(b'\n  "tags": []', b'"tags": [1, 2]'))
    monkeypatch.setenv("EDITOR", f"cp {shlex.quote(str(Path('new').resolve()))}")
    assert prompt("edit order:1") == "ok\n"
    assert stored() == {b"order:1": ORDER.replace(b"[]", b"[1,2]")} and not list(Path().glob("nokv-edit*"))
    prompt("put order:1 {} --keep-ttl")
    assert 3_000_000 < prompt.session.target.data().ttl(b"order:1") < 3_601_000


@pytest.mark.parametrize(("text", "theirs"), [(b"{}", b'{"a":1}'), (b"{}", None), (b"{a:1}", ORDER), (b"[]", ORDER)])
def test_a_refused_edit_keeps_its_file(monkeypatch, text, theirs):
    def editor(path):
        path.write_bytes(text)
        ok(*(["put", "order:1", theirs.decode()] if theirs else ["del", "order:1"]), *AT)

    monkeypatch.setattr(edit, "_run_editor", editor)
    kept = Path(re.findall(r"kept in (.+)", call("edit", "order:1", *AT).stderr)[0])
    assert (kept.read_bytes(), kept.stat().st_mode & 0o77) == (text, 0) and stored().get(b"order:1") == theirs


RECORDS = st.dictionaries(st.text(), st.lists(st.text() | st.floats(), max_size=2), max_size=2)
LAYOUTS = st.sampled_from([{}, {"indent": 4}, {"separators": (",", ":"), "ensure_ascii": False}])


@given(
    st.binary()
    | (st.text() | st.builds(lambda record, how: json.dumps(record, **how), RECORDS, LAYOUTS)).map(str.encode)
)
def test_the_editable_text_gives_the_value_back(value):
    assert from_editable(to_editable(value), value) == value


def test_only_the_prompt_asks_before_it_deletes_a_range(prompt, monkeypatch, capsys):
    monkeypatch.setattr(keys, "at_terminal", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO("\ny\n"))
    prompt("put other 1")
    with pytest.raises(PreconditionFailed):
        prompt("del --prefix o")
    assert "2 keys:\n  order:1\n  other\n" in capsys.readouterr().err
    assert prompt("del --prefix or") == "deleted 1 key\n"
    prompt.session.interactive = False
    assert prompt("del --prefix o") == "deleted 1 key\n"


def test_a_named_target_does_not_silently_drop_the_family(prompt):
    nokv.open("other").close()
    prompt("use f")
    prompt("nokv put a 1 --db ./data/")
    assert family_of(prompt).get(b"a") == b"1"
    with pytest.raises(UsageError, match="another target"):
        prompt("put a 1 --db other")


def test_text_is_not_refused_for_keys_that_it_does_not_mean():
    with nokv.open("data") as db:
        db.put_many({b"style.css": b"", b"file_" + bytes(4): b"", b"user_" + bytes(12): b""})
        db.typed(key=(str, int), value=str).put(("amy", 1), "")
        db.family("f").typed(key=(str, int), value=str).put(("tom", 1), "")
    assert [int(ok("count", prefix, *AT)) for prefix in ("file_", "user_")] == [1, 1]
    assert ok("keys", "s*.css", *AT).split() == ["style.css"]
    assert "style" in ok("du", "st", *AT)
    assert call("keys", "s*", *AT).returncode == call("du", "st", "--family", "f", *AT).returncode == 2


def test_a_deletion_finds_typed_keys_behind_many_text_keys(monkeypatch):
    monkeypatch.setattr("nokv.cli.selection.PREFIX_KEYS_MAX", 3)
    with nokv.open("data") as db:
        db.put_many({b"sam%d" % number: b"" for number in range(5)})
        db.typed(key=(str, int), value=str).put(("amy", 1), "")
    nokv.open("empty").close()
    before = stored()
    assert "typed keys" in call("del", "--prefix", "sam", *AT).stderr
    assert "typed keys" in call("copy", "empty", "data", "--prefix", "sam", "--replace", "--confirm", "data").stderr
    assert stored() == before


def test_families_are_created_and_dropped():
    assert "created" in ok("family", "create", "g", *AT) and "exists" in ok("family", "create", "g", *AT)
    ok("put", "a", "1", "--family", "g", *AT)
    assert "1 key:\n  a" in ok("family", "drop", "g", "--dry-run", *AT)
    attempts = ["plain"], ["g", "--confirm", "f"], ["g"], ["g"]
    assert [call("family", "drop", *words, *AT).returncode for words in attempts] == [2, 4, 0, 3]
