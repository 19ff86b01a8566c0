"""Families, typed keys and the everyday commands, in the shell and in `nokv`, on a directory."""

import json
from uuid import UUID

import pytest

import nokv
from nokv.engine.opening import open_frozen
from nokv.engine.watch import watch_read_only
from nokv.errors import Conflict, NotFound, ReadOnly, UsageError
from nokv_shell.script import run_lines
from tests.e2e.helpers.commands import call, ok
from tests.unit.shell import scripts
from tests.unit.shell.scripts import AT, NUMBER
from tests.unit.shell.session import offered, stored

prompt = scripts.prompt
script = scripts.script

ADA = f'("ada", UUID("{NUMBER}"))'


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NO_COLOR", "1")
    with nokv.open("data") as db:
        db.family("orders", create=True).typed(key=UUID, value=str)[NUMBER] = "tea"
        index = db.family("index", create=True).typed(key=(str, UUID), value=int)
        index.put_many({("ada", NUMBER): 450, ("adam", NUMBER): 1})


def test_families_are_listed_and_named_in_hints():
    assert ok("families", *AT).split() == [
        "family",
        "keys",
        "size",
        "plain",
        "0",
        "0",
        "B",
        "index",
        "2",
        "61",
        "B",
        "orders",
        "1",
        "20",
        "B",
    ]
    for words in (["scan"], ["count"], ["keys"], ["get", "a"], ["exists", "a"], ["scan", "--family", "ordres"]):
        done = call(*words, *AT)
        assert "index, orders" in done.stderr and "orders" not in done.stdout


def test_what_a_scan_prints_can_be_typed(prompt):
    prompt("use index")
    assert prompt('scan ("ada",)') == f"{ADA}  int(450)\n(1 shown)\n"
    assert prompt('keys ("ada",)') == f"{ADA}\n(1 shown)\n"
    prompt(f"put {ADA} int(7)")
    assert prompt.session.target.data().family("index").typed(key=(str, UUID), value=int)["ada", NUMBER] == 7
    assert prompt(f"get {NUMBER} --family orders") == "tea\n"
    assert "a value of 8 bytes" in prompt(f"explain get {ADA}")
    with pytest.raises(NotFound):
        prompt(f"get '{NUMBER}' --family orders")
    assert f'nearest keys are UUID("{NUMBER}")' in prompt("\\why")
    with pytest.raises(UsageError, match="malformed"):
        prompt('del ("ada", 45o)')


def test_nokv_takes_typed_keys_and_prints_them_on_request():
    index = (*AT, "--family", "index")
    assert ok("scan", '("ada",)', "--keys", "--typed", *index) == f"{ADA}\n"
    assert ok("scan", '("ada",)', *index).startswith('b"sada\\x00uo')
    assert json.loads(ok("get", ADA, "--typed", "--json", *index))["typed_key"] == ADA
    ok("put", f'("zoe", {NUMBER})', "x", *index)
    ok("txn", f'expect ("zoe", {NUMBER}) x', f"del {ADA}", *index)
    assert call("exists", ADA, *index).returncode == 3


@pytest.mark.parametrize("word", ["(1,2)", "int(5)", "date('x')", str(NUMBER)])
def test_text_keys_of_scripts_stay_text(script, word):
    script("\\writemode off")
    ok("put", word, "first", *AT)
    script("\\writemode on")
    assert script(f"get {word}") == "first\n"
    for typed in ("(1, 2)", "int( 5)", f'UUID("{NUMBER}")'):
        script(f"put {typed} typed")
    script(f"put {word} {word}")
    assert stored()[word.encode()] == word.encode() and len(stored()) == 4
    assert ok("get", word, *AT) == f"{word}\n"


def test_a_transaction_spans_families(script):
    for end, counts in (("rollback", ("1\n", "2\n")), ("commit", ("2\n", "0\n"))):
        for line in ("begin", "put a 1 --family orders", "use index", f"del {ADA} b", 'del --prefix ("adam",)'):
            script(line)
        script("expire a 1h --family orders")
        assert script("count") == "0\n" and ok("count", *AT, "--family", "index") == "2\n"
        script(end)
        assert (script("count --family orders"), script("count")) == counts
    for line in ("begin", "get a --family orders", "put b 1"):
        script(line)
    script.session.target.data(write=True).family("orders").put(b"a", b"2")
    with pytest.raises(Conflict):
        script("commit")
    assert stored() == {}


def test_a_script_does_not_go_on_in_the_wrong_family(script):
    assert run_lines(script.session, ["use ordres", "put a 1"], stop_on_error=False) == 3
    assert stored() == {}


def test_completion_knows_families_and_typed_keys(script):
    assert offered(script, "use o") == offered(script, "scan --family o") == ["orders"]
    assert offered(script, 'get --family orders UUID("6f1') == [f'UUID("{NUMBER}")']
    script("use index")
    assert len(offered(script, 'get ("ad')) == 2
    for end in range(len(ADA)):
        assert ADA in offered(script, f"get {ADA[:end]}")


def test_del_says_what_it_has_deleted(prompt, capsys):
    for key in ("s:1", "s:2", "s:3"):
        prompt(f"put {key} x")
    assert prompt("del s:*") == "deleted 0 keys; not found: s:*\n"
    assert "del --prefix s:" in capsys.readouterr().err
    assert prompt("del s:1 s:1 x") == "deleted 1 key; not found: x\n"
    assert json.loads(prompt("del --prefix s: --dry-run --json"))["deleted"] == 2
    assert prompt("del --prefix s:") == "deleted 2 keys\n"


@pytest.mark.parametrize("output", ["table", "json", "jsonl"])
def test_a_script_still_gets_ok_for_a_del(script, output, capsys):
    script(f"\\set output {output}")
    assert script("del a") == script("del a b") == script("del s:*") == "ok\n"
    assert capsys.readouterr().err.count("hint") == 1


def test_exists_expire_and_several_keys(script):
    script("put a 1")
    assert script("exists a b") == "yes\nno\n"
    done = call("get", "b", "a", *AT)
    assert (done.stdout, done.returncode) == ("b  (not there)\na  1\n", 3)
    script("expire a 1h")
    assert 3_000_000 < json.loads(script("ttl a --json"))["ttl_ms"] <= 3_600_000
    assert script("expire a never") == script("ttl a") == "no expiry\n"
    with pytest.raises(NotFound):
        script("expire b 5")
    script("\\writemode off")
    with pytest.raises(ReadOnly):
        script("expire a 5")
    assert stored() == {b"a": b"1"}


def test_a_reader_follows_writers_that_come_and_go():
    with open_frozen("data") as reader, watch_read_only(reader, "orders", b"k") as watcher:
        for value in (b"1", b"2", b"3"):
            with nokv.open("data") as db:
                db.put(b"k", b"of another family")
                db.family("orders").put_many({b"k": value, b"other": b""})
                assert watcher.poll().value == value and watcher.poll() is None
                if value == b"2":
                    db.flush()


def test_a_family_with_a_name_that_stores_use_is_listed_or_refused():
    assert "promotion" in call("family", "create", "default", *AT).stderr
    assert "default" in ok("families", *AT)
    assert call("family", "create", "nokv:versions", *AT).returncode == 2
