"""Corrections by hand leave an application's rows readable: shapes, `edit`, questions, families and connections."""

import io
import json
import re
import shlex
import tempfile
from datetime import date
from pathlib import Path
from unittest import mock
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv.api.literal import quote_bytes
from nokv.cli import neighbours
from nokv.cli.commands.data import edit, keys
from nokv.cli.editable import from_editable, to_editable
from nokv.cli.host import PROMPT_VARIABLE
from nokv.cli.neighbours import Neighbours
from nokv.cluster.keytext import parse_typed
from nokv.errors import PreconditionFailed, Unavailable, UsageError
from tests.e2e.helpers.commands import call, ok
from tests.unit.shell.scripts import AT, NUMBER, prompt, script
from tests.unit.shell.session import stored

__all__ = ["prompt", "script"]

ADA = [("ada", number) for number in (1, 2, 3)]
ORDER = b'{"name":"\\u00e9, {a}","price":1.10,"tags":[]}'


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with nokv.open("data") as db:
        db.put(b"order:1", ORDER, ttl_ms=3_600_000)
        db.family("f", create=True)


def family_of(shell):
    return shell.session.target.data(write=True).family("f")


def answer(monkeypatch, text):
    monkeypatch.setattr("sys.stdin", io.StringIO(text))


@pytest.mark.parametrize(
    ("kinds", "keys", "value", "line", "wrong", "right"),
    [
        ((str, int), "abc", 1, "put a {}", "450", "int(450)"),
        ((str, int), "abc", 2**62, "put new {}", "450", "int(450)"),
        ((str, str), "abc", "hot", "put c {}", "int(450)", '"int(450)"'),
        ((str, json), "abc", "hot", "put b {}", '"cold"', r'"\"cold\""'),
        ((int, str), [1, 2, 3], "a", "put {} b", "7", "int(7)"),
        ((date, str), [date(2026, 3, n) for n in (1, 2, 3)], "a", "put {} b", "2026-03-07", 'date("2026-03-07")'),
        (((str, int), json), ADA, {}, 'put ("ada", 2) {}', "{cents:450}", '{"cents":450}'),
        (((str, int), str), ADA, "", "put {} b", '("ada", "7")', '("ada", 7)'),
    ],
)
def test_the_prompt_asks_before_it_stores_another_shape(
    prompt, monkeypatch, capsys, kinds, keys, value, line, wrong, right
):
    view = family_of(prompt).typed(key=kinds[0], value=kinds[1])
    view.put_many(rows := [(key, value) for key in keys])
    prompt("use f")
    answer(monkeypatch, "\ny\n")
    with pytest.raises(PreconditionFailed, match="not confirmed"):
        prompt(line.format(wrong))
    assert (
        re.search(f"write {re.escape(right)}|write it like \\(", capsys.readouterr().err) and list(view.scan()) == rows
    )
    prompt(line.format(right))
    assert list(view.scan()) != rows and not capsys.readouterr().err
    before = dict(family_of(prompt).scan())
    assert prompt(line.format(wrong)) == "ok\n"
    assert dict(family_of(prompt).scan()) != before


def test_a_transaction_asks_once(monkeypatch):
    with nokv.open("data") as db:
        db.typed(key=str, value=int).put_many(dict.fromkeys("abc", 0))
    monkeypatch.setenv(PROMPT_VARIABLE, "1")
    answer(monkeypatch, "n\n")
    refused = call("txn", "put a 1", "put b 1", *AT)
    assert (refused.returncode, refused.stderr.count("warning"), refused.stderr.count("[y/N]")) == (4, 2, 1)
    assert not call("txn", "put a 1", "--any-shape", *AT).stderr and stored()[b"a"] == b"1"


@pytest.mark.parametrize("flag", ["--any-shape", "--no-typed", "--dry-run"])
def test_these_flags_ask_nothing_at_the_prompt_and_name_the_same_row(prompt, flag):
    family_of(prompt).typed(key=int, value=json).put_many({6: {}, 7: {}, 8: {}})
    prompt(f"put int(7) broken {flag} --family f")
    wanted = "{}" if flag == "--dry-run" else "broken"
    assert dict(family_of(prompt).typed(key=int, value=str).scan()) == {6: "{}", 7: wanted, 8: "{}"}


def test_a_few_rows_or_other_prefixes_are_no_model(prompt, capsys):
    for line in (
        'ada {"a": 1}',
        "ada 1",
        "ada [1]",
        "bob [2]",
        "greeting hello",
        "order:2 {}",
        "order:3 {}",
        "motd hi",
    ):
        prompt(f"put {line}")
    assert not capsys.readouterr().err
    prompt("put order:4 hello --dry-run")
    assert "a JSON object" in capsys.readouterr().err


def test_large_values_are_not_decoded_and_only_one_is_read(monkeypatch):
    large, decoded = b"[" + b" " * neighbours.COMPARED_BYTES_MAX + b"]", []
    monkeypatch.setattr(neighbours, "value_shape", lambda value: decoded.append(len(value)) or "text")
    with nokv.open("data") as db:
        db.put_many({b"photo:%d" % number: large for number in range(6)} | {b"order:2": b"{}", b"order:3": b"{}"})
        spy = mock.Mock(wraps=db)
        assert not Neighbours(spy, b"photo:2a", mixed=True, backwards=True).doubts(b"small")
        assert spy.get.call_count == 1
        assert not Neighbours(spy, b"order:4", mixed=True, backwards=True).doubts(large)
        assert spy.get.call_count == 1 and not decoded


def test_a_large_neighbour_does_not_turn_a_number_into_text(script):
    family = family_of(script)
    family.put_many({key: parse_typed("int(1)") for key in (b"a", b"b", b"e")})
    family.put(b"d", b"x" * (neighbours.COMPARED_BYTES_MAX + 1))
    script("put c int(4) --family f")
    assert family_of(script).get(b"c") == parse_typed("int(4)")


def test_the_replaced_row_is_not_counted_among_its_neighbours(script):
    number = parse_typed("int(1)")
    family_of(script).put_many({b"a": b"hello", b"b": number, b"c": number, b"d": b"text"})
    script("put a int(4) --family f")
    assert family_of(script).get(b"a") == b"int(4)"


def test_replacing_a_number_reads_only_its_old_value(script, monkeypatch):
    family_of(script).put(b"a", parse_typed("int(1)"))
    monkeypatch.setattr(Neighbours, "keys", None)
    script("put a int(4) --family f")
    assert family_of(script).get(b"a") == parse_typed("int(4)")


def test_scripts_and_commands_read_no_neighbours(script, monkeypatch, capsys):
    monkeypatch.setattr("nokv.cli.selection.Neighbours", None)
    script("put order:2 hello")
    script("put a 1 --family f")
    script("put order:2 hello --no-typed")
    script("\\writemode off")
    assert not call("put", "order:3", "hello", *AT).stderr and not call("txn", "put order:4 hello", *AT).stderr
    assert len(stored()) == 4 and not capsys.readouterr().err


@pytest.mark.parametrize(
    ("kind", "key", "word"),
    [((str, int), ("ada", 7), '("ada", 7)'), (int, 7, "int(7)"), (int, 7, "7"), (UUID, NUMBER, str(NUMBER))],
)
def test_no_typed_warns_of_a_text_key_among_typed_ones(script, capsys, kind, key, word):
    family_of(script).typed(key=kind, value=json)[key] = {}
    script(f"put {word} null --no-typed --family f")
    assert "as text, among typed keys" in capsys.readouterr().err and family_of(script).get(word.encode()) == b"null"
    family_of(script).delete(word.encode())
    script(f"put {word} null --no-typed")
    assert not capsys.readouterr().err
    script("\\writemode off")
    assert "among typed keys" in call("txn", f"put {word} null", "--no-typed", "--family", "f", *AT).stderr


def test_a_long_transaction_reads_the_neighbours_of_few_puts():
    with mock.patch("nokv.cli.selection.Neighbours", wraps=Neighbours) as reader:
        ok("txn", *(f"put key{number} 1" for number in range(500)), "--no-typed", "--family", "f", *AT)
    assert reader.call_count <= 50


@pytest.mark.parametrize(
    "read", [lambda view: list(view.scan()), lambda view: view.get("tea"), lambda view: view.get_many(["a", "tea"])]
)
def test_a_typed_view_names_the_row_that_it_cannot_read(script, read):
    script("put tea 450 --family f")
    with pytest.raises(nokv.Corruption, match="at the key 'tea'") as raised:
        read(family_of(script).typed(key=str, value=int))
    assert "view.raw.delete(b'tea')" in raised.value.hint


def test_a_put_does_not_need_its_neighbours(prompt, monkeypatch):
    def unavailable(_):
        raise Unavailable("no leader")

    monkeypatch.setattr(Neighbours, "keys", property(unavailable))
    assert prompt("put a 1") == "ok\n"


@pytest.mark.parametrize(("key", "tool"), [('redis(0, "k")', "redis-cli"), ('cache("ns", "k")', "nokv.Cache")])
def test_rows_of_redis_and_caches_are_not_written(script, capsys, key, tool):
    for line in ("put {} v", "del a {}", "del --prefix {}", "del --start {}", "expire {} 5", "edit {}"):
        with pytest.raises(PreconditionFailed) as refused:
            script(line.format(key))
        assert tool in refused.value.hint
    script(f"put {quote_bytes(parse_typed(key))} v")
    assert tool in capsys.readouterr().err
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
    monkeypatch.setattr("sys.stdin", io.StringIO("\n\ny\n"))
    prompt("put other 1")
    with pytest.raises(PreconditionFailed):
        prompt("del --prefix o")
    assert "2 keys:\n  order:1\n  other\n" in capsys.readouterr().err
    with pytest.raises(PreconditionFailed):
        prompt("del --start os")
    assert "range has 1 key:\n  other\n" in capsys.readouterr().err
    assert prompt("del --prefix or") == "deleted 1 key\n"
    prompt.session.interactive = False
    assert prompt("del --prefix o") == "deleted 1 key\n"


@pytest.mark.parametrize(
    "bounds", ["--start b", "--end c", "--start b --end d", "--start b --end b", '--start ("a", 2) --end ("b",)']
)
@pytest.mark.parametrize("within", ["", "begin"])
def test_del_deletes_the_range_that_scan_shows(script, bounds, within):
    if "(" in bounds:
        family_of(script).typed(key=(str, int), value=str).put_many({(a, n): "" for a in "ab" for n in (1, 2, 3)})
    else:
        family_of(script).put_many(dict.fromkeys([b"a", b"b", b"c", b"d"], b""))
    script("use f")
    script(within)
    before, shown = (set(script(f"scan --keys {words}").splitlines()[:-1]) for words in ("", bounds))
    assert script(f"del {bounds} --dry-run").startswith(f"would delete {len(shown)} key")
    assert json.loads(script(f"del {bounds} --json"))["deleted"] == len(shown)
    script(within and "commit")
    assert set(script("scan --keys").splitlines()[:-1]) == before - shown


def test_del_refuses_a_range_that_is_probably_a_mistake():
    with nokv.open("data") as db:
        db.typed(key=int, value=str).put(5, "")
        db.typed(key=(str, int), value=str).put(("amy", 1), "")
    before = stored()
    for words in (
        ["--start", ""],
        ["--start", "a", "--end", ""],
        ["--start", "b", "--end", "a"],
        ["--start", "a", "--prefix", "a"],
        ["a", "--end", "b"],
        ["--start", "100"],
        ["--start", "sam", "--end", "san"],
    ):
        assert call("del", *words, *AT).returncode == 2, words
    assert stored() == before
    ok("del", "--start", "100", "--no-typed", *AT)
    assert not stored()


def test_a_named_target_does_not_silently_drop_the_family(prompt):
    nokv.open("other").close()
    prompt("use f")
    prompt("nokv put a 1 --db ./data/")
    assert family_of(prompt).get(b"a") == b"1"
    with pytest.raises(UsageError, match="another target"):
        prompt("put a 1 --db other")
    prompt.session.interactive = False
    with pytest.raises(UsageError, match="another target"):
        prompt("del a --db other")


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


@pytest.mark.parametrize("key", ['redis(0, "k")', 'cache("ns", "k")'])
def test_a_range_does_not_take_the_rows_of_redis_or_a_cache_along(script, key):
    family, other = family_of(script), parse_typed(key)
    family.put_many(dict.fromkeys([*map(parse_typed, ["int(1)", "int(2)", "int(3)"]), other], b""))
    script("use f")
    with pytest.raises(PreconditionFailed, match="includes rows of"):
        script("del --start int(2)")
    with pytest.raises(UsageError, match="--start is after --end"):
        script("del --start int(2) --end int(1)")
    script("del --start int(2) --end int(9)")
    assert list(family_of(script).scan(values=False)) == [parse_typed("int(1)"), other]
    script("del --start hex:90 --no-typed")
    assert family_of(script).count() == 1
