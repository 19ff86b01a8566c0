"""Directories of other databases, and foreign files in our directories, are left unchanged."""

import os
import sqlite3
from pathlib import Path

import pytest

import nokv
import nokv.compat.plyvel as plyvel
from nokv.engine.directory.contents import find_other_store
from nokv.env.files import OsFiles
from nokv.env.ports import Files

BOLT = bytes(16) + b"\xed\xda\x0c\xed\x02\x00\x00\x00" + bytes(4072)
STORES = {
    "LevelDB": {"CURRENT": b"MANIFEST-000004\n", "MANIFEST-000004": b"V", "000005.ldb": b"t", "000003.log": b"l"},
    "old LevelDB": {"CURRENT": b"MANIFEST-000004\n", "MANIFEST-000004": b"V", "000005.sst": b"t"},
    "LevelDB without CURRENT": {"000005.ldb": b"t", "000003.log": b"l"},
    "RocksDB": {
        "CURRENT": b"MANIFEST-000005\n",
        "IDENTITY": b"uuid",
        "OPTIONS-000007": b"[Version]",
        "000009.sst": b"t",
    },
    "LMDB": {"data.mdb": bytes(16) + b"\xde\xc0\xef\xbe", "lock.mdb": b"l"},
    "etcd": {"member/snap/db": BOLT, "member/wal/0000000000000000-0000000000000000.wal": b"w"},
    "bbolt": {"my.db": BOLT},
    "an archive of another log": {"wal/000000010000000000000042": b"p"},
    "nothing": {"notes.txt": b"mine"},
}


def put(top: Path, files: dict[str, bytes]) -> None:
    for name, data in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_bytes(data)


def everything(top: Path) -> dict[str, bytes]:
    return {str(p.relative_to(top)): p.read_bytes() if p.is_file() else b"" for p in top.rglob("*")}


@pytest.mark.parametrize("store", STORES)
def test_a_directory_that_is_not_ours_is_named_and_left_alone(tmp_path: Path, store: str) -> None:
    put(tmp_path, STORES[store])
    before = everything(tmp_path)
    for call in (nokv.check, nokv.repair, nokv.destroy):
        with pytest.raises(nokv.NotFound, match="nothing was changed") as caught:
            call(tmp_path)
        known = next((word for word in ("LevelDB", "RocksDB", "LMDB", "etcd", "bbolt") if word in store), "")
        assert known in str(caught.value)
        assert ("nokv import --from-leveldb" in caught.value.hint) == (known == "LevelDB")
        assert everything(tmp_path) == before
    plyvel.destroy_db(str(tmp_path))
    with pytest.raises(plyvel.Error):
        plyvel.repair_db(str(tmp_path))
    assert everything(tmp_path) == before


@pytest.mark.parametrize("store", ["LevelDB", "old LevelDB", "RocksDB"])
def test_another_store_is_not_opened_as_a_damaged_one_of_ours(tmp_path: Path, store: str) -> None:
    put(tmp_path, {**STORES[store], "LOCK": b""})
    before = everything(tmp_path)
    for options in ({}, {"create": False}, {"read_only": True}):
        with pytest.raises(nokv.UsageError, match="not a database of NoKV: nothing was changed"):
            nokv.open(tmp_path, **options)
    with pytest.raises(plyvel.Error, match="not a database of NoKV"):
        plyvel.DB(str(tmp_path), create_if_missing=True)
    assert everything(tmp_path) == before


def test_an_sqlite_database_is_named(tmp_path: Path) -> None:
    with sqlite3.connect(tmp_path / "app.sqlite3") as connection:
        connection.execute("create table t (a)")
    connection.close()
    with pytest.raises(nokv.NotFound, match=r"an SQLite database \(app.sqlite3\)"):
        nokv.destroy(tmp_path)
    with pytest.raises(nokv.UsageError, match="is a file, an SQLite database"):
        nokv.repair(tmp_path / "app.sqlite3")
    with nokv.open(tmp_path) as db:  # An SQLite file next to ours is harmless, and some programs do this.
        db.put(b"a", b"1")
    assert nokv.check(tmp_path).healthy
    assert nokv.destroy(tmp_path) == ("app.sqlite3",)


def test_the_folder_above_names_the_one_that_was_meant(tmp_path: Path) -> None:
    nokv.open(tmp_path / "data").close()
    with pytest.raises(nokv.NotFound) as caught:
        nokv.repair(tmp_path)
    assert caught.value.hint == f"there is one in {tmp_path}/data"


def test_destroy_removes_what_it_made_and_says_what_stays(tmp_path: Path) -> None:
    path = tmp_path / "project"
    with nokv.open(path, value_file_threshold=100) as db:
        db.put(b"a", b"1" * 1000)
        db.flush()
    mine = {
        "ingest/raw.csv": b"1",
        "wal/notes.txt": b"2",
        "wal/0000000001.wal.gz": b"3",
        "MANIFEST-000002 (conflicted copy)": b"4",
        "12.sst": b"5",
        "lost/000001.sst": b"6",
    }
    put(path, mine)
    assert nokv.destroy(path) == ("12.sst", "MANIFEST-000002 (conflicted copy)", "ingest", "lost", "wal")
    assert {str(p.relative_to(path)): p.read_bytes() for p in path.rglob("*") if p.is_file()} == mine
    with pytest.raises(nokv.NotFound):
        nokv.destroy(path)


def test_destroy_behind_links(tmp_path: Path) -> None:
    """The log is a symbolic link to another disk, and so is the whole directory."""
    (tmp_path / "fast").mkdir()
    (tmp_path / "big").mkdir()
    (tmp_path / "big" / "wal").symlink_to(tmp_path / "fast")
    (tmp_path / "data").symlink_to(tmp_path / "big")
    with nokv.open(tmp_path / "data") as db:
        db.put(b"a", b"1")
    assert os.listdir(tmp_path / "fast")
    assert nokv.destroy(tmp_path / "data") == ("wal",)
    assert os.listdir(tmp_path / "fast") == [] and os.listdir(tmp_path / "big") == ["wal"]


class _Busy(OsFiles):
    """The database's directory is a mount point."""

    def rmdir(self, path: str) -> None:
        if not path.endswith("/wal"):
            raise OSError(16, "Device or resource busy", path)
        super().rmdir(path)


def test_destroy_of_a_mount_point_empties_it(tmp_path: Path) -> None:
    nokv.open(tmp_path / "data").close()
    assert nokv.destroy(tmp_path / "data", files=_Busy()) == ()
    assert os.listdir(tmp_path / "data") == []


@pytest.mark.parametrize("left", ["CURRENT", "MANIFEST", ".sst", ".val", "wal"])
def test_the_last_file_of_ours_is_enough(tmp_path: Path, left: str) -> None:
    with nokv.open(tmp_path, value_file_threshold=100) as db:
        db.put(b"a", b"1" * 1000)
        db.flush()
    for item in [p for p in tmp_path.rglob("*") if p.is_file() and left not in str(p.relative_to(tmp_path))]:
        item.unlink()
    files: Files = OsFiles()
    assert find_other_store(files, str(tmp_path)) is None
    nokv.destroy(tmp_path)
    assert not [p for p in tmp_path.rglob("*") if p.is_file()]


def test_an_open_database_is_left_alone_though_its_lock_file_is_gone(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "data") as db:
        db.put(b"a", b"1")
        (tmp_path / "data" / "LOCK").unlink()
        for call in (nokv.repair, nokv.destroy):
            with pytest.raises(nokv.Locked):
                call(tmp_path / "data")
        db.put(b"b", b"1", sync=True)
    with nokv.open(tmp_path / "data") as db:
        assert len(db) == 2
