"""The entry point answers a plain `get` as the full command does, and leaves everything else to it."""

import os
import subprocess
import sys

import pytest

import nokv
from nokv.cli.main import run
from nokv.cli.start import _try_get

ANSWERED = ["user:1", "a/b.c-d_e", "17", "f5b16522-4a58-4791-9f6a-f1d8303e61cd"]
LEFT = ["hex:61", "b64:YQ==", "text:a", "typed:a", "0x61", "int(5)", '("a",)', 'b"a"', "@a", "-a", "é", "long"]


@pytest.fixture
def path(tmp_path):
    with nokv.open(tmp_path / "db") as db:
        db.put_many({key.encode(): b"value of " + key.encode() for key in ANSWERED + LEFT} | {b"long": bytes(70_000)})
    return str(tmp_path / "db")


@pytest.mark.parametrize("key", ANSWERED)
def test_a_plain_get_prints_what_the_full_command_prints(path, key, capfd, monkeypatch):
    monkeypatch.setenv("NOKV_DB", path)
    for words in (["get", key, "--db", path], ["get", "--db", path, key], ["get", key]):
        assert _try_get(words) and run(words) == 0
        assert capfd.readouterr() == (f"value of {key}\n" * 2, "")


def test_any_other_get_is_left_to_the_full_command(path, tmp_path, capfd):
    for key in (*LEFT, "missing"):
        assert not _try_get(["get", key, "--db", path])
    for other in (tmp_path, tmp_path / "missing"):
        assert not _try_get(["get", "17", "--db", str(other)])
    assert not _try_get(["get", "17", "--db", path, "--json"])
    assert capfd.readouterr() == ("", "") and os.listdir(tmp_path) == ["db"]


def test_a_plain_get_does_not_import_click(path):
    for key, code in (("17", 0), ("missing", 3)):
        command = [sys.executable, "-X", "importtime", "-m", "nokv.cli", "get", key, "--db", path]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == code and ("click.core" in done.stderr) == bool(code)
