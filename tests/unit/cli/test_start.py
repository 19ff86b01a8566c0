"""The entry point runs a plain `get`, `put` or `del` as the full command does, and leaves everything else to it."""

import os
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

import nokv
from nokv.cli import start
from nokv.cli.host import PROMPT_VARIABLE
from nokv.cli.main import run
from nokv.cli.notation import key_word, value_word
from nokv.cli.start import _parse, _try_plain
from nokv.cluster import keytext

UUID = "f5b16522-4a58-4791-9f6a-f1d8303e61cd"
ANSWERED = ["user:1", "a/b.c-d_e", "17", UUID, "ada@example.org", "é (x)", "a=b", "long"]
LEFT = [
    "hex:61",
    "b64:YQ==",
    "text:a",
    "typed:a",
    "0x61",
    "int(5)",
    '("a",)',
    'b"a"',
    '"a"',
    "@a",
    "-a",
    "a*",
    "\udcffR",
    "",
]


def value_of(key):
    return f"value of {key}" * (10_000 if key == "long" else 1)


@pytest.fixture
def path(tmp_path):
    with nokv.open(tmp_path / "db") as db:
        db.put_many({os.fsencode(key): os.fsencode(value_of(key)) for key in ANSWERED + LEFT})
        db.family("users", create=True).put_many({b"17": b"ada", UUID.encode(): b"bob"})
    return str(tmp_path / "db")


@pytest.mark.parametrize("key", ANSWERED)
def test_a_plain_get_prints_what_the_full_command_prints(path, key, capfd, monkeypatch):
    def printed(*words):
        assert _try_plain(["get", *words]) == 0
        quickly = capfd.readouterr()
        assert run(["get", *words]) == 0 and capfd.readouterr() == quickly and not quickly.err
        return quickly.out

    monkeypatch.setenv("NOKV_DB", os.path.dirname(path))  # An option overrides it.
    for words in ([key, "--db", path], [f"--db={path}", key], ["--workdir", path, key, "--raw"]):
        assert printed(*words) == value_of(key) + ("" if "--raw" in words else "\n")
    monkeypatch.setenv("NOKV_DB", path)
    assert printed(key) == value_of(key) + "\n"
    assert printed("--family", "users", "17") == "ada\n"


def test_a_plain_write_is_silent_and_reaches_only_its_family(path, capfd):
    assert _try_plain(["put", "a", '{"b":\n1}', "--db", path, "--family=users"]) == 0
    assert _try_plain(["put", "--db", path, "b", "\udcff"]) == 0
    assert _try_plain(["del", "17", "--db", path, "--family", "users"]) == 0
    assert _try_plain(["delete", "user:1", "--db", path]) == 0
    with nokv.open(path) as db:
        assert db.get_many([b"a", b"b", b"17", b"user:1"]) == [None, b"\xff", b"value of 17", None]
        assert db.family("users").get_many([b"a", b"b", b"17"]) == [b'{"b":\n1}', None, None]
    assert capfd.readouterr() == ("", "")


def test_an_error_reads_as_that_of_the_full_command(path, tmp_path, capfd):
    with nokv.open(path):
        for words in (["put", "a", "b", "--db", path], ["get", "a", "--db", str(tmp_path)]):
            code, quickly = _try_plain(words), capfd.readouterr()
            assert code and run(words) == code and capfd.readouterr() == quickly


def test_any_other_command_is_left_to_the_full_one(path, tmp_path, capfd, monkeypatch):
    others = [["get", "missing"], ["get", "17", "17"], ["get", "17", "--json"], ["get", "17", "--workdir", path]]
    others += [["get", UUID, "--family", "users"], ["put", "a", "b", "--family", "missing"], ["put", "a", "b", "--raw"]]
    others += [["put", "a", "-"], ["put", "a", "int(5)"], ["put", "a"], ["del", "17", "--dry-run"], ["scan", "a"]]
    others += [[name, key] for name in ("get", "del") for key in LEFT]
    with nokv.open(path, read_only=True) as db:
        sequence = db.sequence
    for words in others:
        assert _try_plain([*words, "--db", path]) is None, words
    assert _try_plain(["put", "a", "b", "--db", str(tmp_path / "missing")]) is None
    monkeypatch.setenv(PROMPT_VARIABLE, "1")
    assert _try_plain(["put", "a", "b", "--db", path]) is None
    with nokv.open(path, read_only=True) as db:
        assert db.sequence == sequence
    assert capfd.readouterr() == ("", "") and os.listdir(tmp_path) == ["db"]


PIECES = [*start._NOTATIONS, *keytext._BEGINNINGS, UUID, '"', '"a"', "5", ",", ")", "-", " ", "a", "é", "\udcff"]
WORDS = st.lists(st.sampled_from(PIECES), max_size=4).map("".join)


@given(WORDS, WORDS, st.sampled_from([None, "users"]))
def test_a_plain_word_has_no_other_reading(key, value, family):
    assert set(keytext._BEGINNINGS) <= set(start._NOTATIONS)
    if command := _parse(["put", key, value, *(["--family", family] if family else [])]):
        assert key_word(key, family)[:2] == (command.key, None) and keytext.owner_of(command.key) is None
        assert value_word(value)[:2] == (command.value, None)


def test_a_plain_get_does_not_import_click(path):
    for key, code in (("17", 0), ("missing", 3)):
        command = [sys.executable, "-X", "importtime", "-m", "nokv.cli", "get", key, "--db", path]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == code and ("click.core" in done.stderr) == bool(code)
