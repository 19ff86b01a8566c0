"""Copies of a directory that are made with ordinary file tools."""

import os
import shutil
from pathlib import Path

import pytest

import nokv


def link_all(source: Path, target: Path) -> None:
    """Copy a directory with hard links, like `cp -al`."""
    shutil.copytree(source, target, copy_function=os.link)


def content(path: Path) -> dict[bytes, bytes]:
    with nokv.open(path, create=False) as db:
        assert not db.verify().damaged
        return dict(db.scan())


def use(path: Path, tag: bytes) -> dict[bytes, bytes]:
    """Exercise every kind of write (log, new segments, flush, compaction, family), and return the contents."""
    with nokv.open(path, wal_segment_bytes=1 << 20, value_file_threshold=1000) as db:
        for number in range(300):
            db.put(b"%s%03d" % (tag, number), tag * 2000)
        db.delete(b"a000")
        db.flush()
        db.family(tag.decode(), create=True).put(b"x", tag)
        db.compact()
        db.put(b"last", tag, sync=True)
        return dict(db.scan())


def test_a_backup_of_hard_links_and_its_original_go_their_own_ways(tmp_path: Path) -> None:
    first = use(tmp_path / "data", b"a")
    link_all(tmp_path / "data", tmp_path / "backup")
    second = use(tmp_path / "data", b"b")
    assert content(tmp_path / "backup") == first
    link_all(tmp_path / "backup", tmp_path / "again")
    third = use(tmp_path / "backup", b"c")
    assert (content(tmp_path / "data"), content(tmp_path / "backup")) == (second, third)
    assert content(tmp_path / "again") == first


@pytest.mark.long(ci=True)
def test_a_backup_of_hard_links_after_a_kill(tmp_path: Path) -> None:
    """The killed process's writes are only in the log, which the backup shares."""
    pid = os.fork()
    if not pid:
        db = nokv.open(tmp_path / "data", durability="process")
        for number in range(100):
            db.put(b"a%03d" % number, b"1" * 100)
        os._exit(0)
    os.waitpid(pid, 0)
    link_all(tmp_path / "data", tmp_path / "backup")
    with nokv.open(tmp_path / "data") as db:
        db.clear()
        db.put(b"later", b"1")
    assert len(content(tmp_path / "backup")) == 100
    assert content(tmp_path / "data") == {b"later": b"1"}


def test_links_to_an_open_database_end_with_its_next_background_sync(tmp_path: Path) -> None:
    with nokv.open(tmp_path / "data", durability="process") as db:
        db.put(b"a", b"1", sync=True)
        link_all(tmp_path / "data", tmp_path / "backup")
        (tmp_path / "backup" / "LOCK").unlink()  # It is a link to the locked file.
        db.put(b"between", b"1")
        db._wal.sync(background=True)  # This normally happens every 100 ms.
        db.family("later", create=True)
        for number in range(100):
            db.put(b"b%03d" % number, b"2")
        db.sync()
        assert content(tmp_path / "backup") == {b"a": b"1", b"between": b"1"}
        db.flush()
        db.compact()
        assert content(tmp_path / "backup") == {b"a": b"1", b"between": b"1"}
    assert len(content(tmp_path / "data")) == 102


@pytest.mark.parametrize("keep_times", [False, True])
def test_a_copy_is_synced_before_a_write_to_it_is(tmp_path: Path, keep_times: bool) -> None:
    """After `cp -r` or `cp -a`, the copy may not be on disk yet. Syncing it also writes a new manifest."""
    use(tmp_path / "data", b"a")
    shutil.copytree(tmp_path / "data", tmp_path / "copy", copy_function=shutil.copy2 if keep_times else shutil.copy)

    def manifest(path: Path) -> str:
        return (path / "CURRENT").read_text()

    for path, changes in ((tmp_path / "data", False), (tmp_path / "copy", True), (tmp_path / "copy", False)):
        before = manifest(path)
        with nokv.open(path) as db:
            db.put(b"more", b"1", sync=True)
        assert (manifest(path) != before) is changes
