"""Importing a LevelDB directory copies all its data and does not change it."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import nokv
from nokv.cli.main import run

plyvel: Any = pytest.importorskip("plyvel")
WANTED = {b"%05d" % number: bytes([number % 256]) * (number % 300) for number in range(30_000)} | {b"": b"empty key"}


def leveldb(path: Path, **options: Any) -> dict[str, bytes]:
    """Create a database with entries in tables and in the log, and return its files."""
    with plyvel.DB(str(path), create_if_missing=True, **options) as db, db.write_batch() as batch:
        for key, value in WANTED.items():
            batch.put(key, value)
        batch.put(b"deleted", b"x")
    with plyvel.DB(str(path), **options) as db:
        db.delete(b"deleted")
    return contents(path)


def contents(path: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in path.iterdir()}


@pytest.mark.long(ci=True)
def test_a_leveldb_directory_is_taken_in_whole_and_not_changed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = leveldb(tmp_path / "old")
    for _ in range(2):  # importing again does no harm
        assert run(["import", "--from-leveldb", str(tmp_path / "old"), "--workdir", str(tmp_path / "made/new")]) == 0
        assert f"{len(WANTED)} rows imported" in capsys.readouterr().out
        with nokv.open(tmp_path / "made/new") as db:
            assert dict(db.scan()) == WANTED
    assert contents(tmp_path / "old") == before
    assert sorted(path.name for path in tmp_path.iterdir()) == ["made", "old"], "no temporary directory stays"
    assert [path.name for path in (tmp_path / "made").iterdir()] == ["new"]


def test_an_open_leveldb_directory_is_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    leveldb(tmp_path / "old")
    script = f"import plyvel; db = plyvel.DB({str(tmp_path / 'old')!r}); print('open', flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None and other.stdout.readline() == b"open\n"
        assert run(["import", "--from-leveldb", str(tmp_path / "old"), "--workdir", str(tmp_path / "new")]) == 4
        other.communicate(b"\n")
    assert "old is open in another process" in capsys.readouterr().err
    assert not (tmp_path / "new").exists()


def test_another_order_of_keys_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    leveldb(tmp_path / "old", comparator=lambda a, b: (a < b) - (a > b), comparator_name=b"backwards")
    assert run(["import", "--from-leveldb", str(tmp_path / "old"), "--workdir", str(tmp_path / "new")]) == 4
    assert "the comparator backwards" in capsys.readouterr().err
    assert not (tmp_path / "new").exists()


def test_a_damaged_table_ends_the_import(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    leveldb(tmp_path / "old")
    table = max((tmp_path / "old").glob("*.ldb"), key=lambda path: path.stat().st_size)
    data = bytearray(table.read_bytes())
    data[len(data) // 2] ^= 0xFF
    table.write_bytes(data)
    assert run(["import", "--from-leveldb", str(tmp_path / "old"), "--workdir", str(tmp_path / "new")]) == 6
    error = capsys.readouterr().err
    assert f"LevelDB cannot read {tmp_path / 'old'}" in error and "stored" in error


def test_what_is_no_leveldb_directory_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    leveldb(tmp_path / "old")
    nokv.open(tmp_path / "db").close()
    (tmp_path / "file").touch()
    monkeypatch.chdir(tmp_path)
    (tmp_path / "x.csv").write_text("key,value\n")
    for arguments, code, says in (
        (["--from-leveldb", str(tmp_path / "db")], 2, "is not a LevelDB database"),
        (["--from-leveldb", str(tmp_path / "file")], 2, "is a file"),
        (["--from-leveldb", str(tmp_path / "none")], 3, "no directory"),
        (["--from-rocksdb", str(tmp_path / "old")], 2, "is a LevelDB database"),
        ([str(tmp_path / "old")], 2, "nokv import --from-leveldb"),
        ([str(tmp_path / "db")], 2, "is a directory"),
        (["x.csv", "--workdir", str(tmp_path / "old")], 3, "old is a LevelDB directory"),
        ([], 2, "one source"),
        (["x.csv", "--from-leveldb", str(tmp_path / "old")], 2, "one source"),
    ):
        assert run(["import", "--workdir", str(tmp_path / "new"), *arguments]) == code
        assert says in capsys.readouterr().err
        assert not (tmp_path / "new").exists()


def test_rocksdb(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rocksdict = pytest.importorskip("rocksdict")
    old = str(tmp_path / "old")
    options = rocksdict.Options(raw_mode=True)
    db = rocksdict.Rdict(old, options)
    db[b"a"] = b"1"
    db.create_column_family("other", rocksdict.Options(raw_mode=True))[b"b"] = b"2"
    db.close()
    before = contents(tmp_path / "old")
    command = ["import", "--from-rocksdb", old, "--workdir", str(tmp_path / "new")]
    assert run(command) == 2
    assert "default, other" in capsys.readouterr().err
    assert run([*command, "--column-family", "other"]) == 0
    with nokv.open(tmp_path / "new") as made:
        assert dict(made) == {b"b": b"2"}
    assert contents(tmp_path / "old") == before
