"""The reserve for a full disk, and refused stores. tests/crash/test_full_disks.py has the real file systems."""

import errno
import mmap
import os
import re
import sys
from pathlib import Path

import pytest

import nokv
from nokv._ext.base import guard
from nokv.engine.manifest.edit import VersionEdit
from nokv.engine.wal.reserve import RESERVE_NAME, Reserve
from nokv.env.files import OsFiles, OsWritableFile

MB = 1 << 20
MAPS = Path("/proc/self/maps")


def full_reserve(path):
    reserve = Reserve(OsFiles(), str(path), MB, 16 * MB)
    reserve.step_bytes = MB
    assert reserve.fill()
    return reserve


def held(path):
    return sum(file.stat().st_size for file in path.glob(RESERVE_NAME))


def test_finding_out_why_a_store_was_refused_changes_no_byte(tmp_path):
    data = b"x" * 3 * mmap.PAGESIZE
    file = OsFiles().open_log(str(tmp_path / "log"), len(data))
    file.write(0, data)
    guard.lose(file.map, mmap.PAGESIZE)
    with pytest.raises(OSError, match="No space"):
        file.write(0, data)
    file.close()
    assert (tmp_path / "log").read_bytes() == data


@pytest.mark.parametrize(
    ("size", "free", "kept"),
    [(MB, 1 << 40, 0), (8 * MB, 1 << 40, MB // 4), (64 * MB, 1 << 40, MB), (8 * MB, 100 * MB, MB)],
)
def test_a_closed_directory_keeps_a_small_part_of_its_size(tmp_path, monkeypatch, size, free, kept):
    monkeypatch.setattr(OsFiles, "free_bytes", lambda *_: free)
    full_reserve(tmp_path).close(size)
    assert held(tmp_path) == kept


def test_a_lent_reserve_comes_back(tmp_path):
    reserve = full_reserve(tmp_path)
    with reserve.lend():
        reserve.fill()
        assert held(tmp_path) == MB // 4
    assert held(tmp_path) == 2 * MB


def test_a_hard_linked_copy_keeps_its_file(tmp_path):
    reserve = full_reserve(tmp_path)
    os.link(tmp_path / RESERVE_NAME, tmp_path / "copy")
    reserve.close(8 * MB)
    assert (tmp_path / "copy").stat().st_size == 2 * MB and (tmp_path / "copy").stat().st_nlink == 1


def test_a_users_file_of_that_name_stays(tmp_path):
    (tmp_path / RESERVE_NAME).write_text("mine")
    with full_reserve(tmp_path).lend():
        pass
    assert (tmp_path / RESERVE_NAME).read_text() == "mine"


def test_a_torn_write_of_the_manifest_is_repeated_with_a_piece_of_the_reserve(tmp_path, monkeypatch):
    write = OsWritableFile.write

    def write_if_room(file, data):
        if "MANIFEST" in file.path and held(tmp_path / "wal") == 2 * MB:
            write(file, data[:5])
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        return write(file, data)

    with nokv.open(tmp_path, wal_segment_bytes=8 * MB) as db:
        full_reserve(tmp_path / "wal")
        monkeypatch.setattr(OsWritableFile, "write", write_if_room)
        db.put(b"key", b"value")
        db.flush()
        assert not (tmp_path / "MANIFEST-000001").exists()
    assert nokv.check(tmp_path).healthy and nokv.check(tmp_path).entries == 1


@pytest.mark.sample(2)
@pytest.mark.parametrize("is_torn", [True, False])
@pytest.mark.parametrize("value_bytes", [10, 100_000])
@pytest.mark.parametrize("step", ["flush", "merge", "rewrite"])
def test_the_files_of_an_edit_without_room_are_removed_at_once(tmp_path, monkeypatch, step, value_bytes, is_torn):
    """They must stay if the refused write has taken place after all."""
    write = OsWritableFile.write

    def refuse_manifests(file, data):
        if "MANIFEST" in file.path:
            write(file, data[:-1] if is_torn else data)
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        return write(file, data)

    def data_files():
        return sorted(path.name for path in tmp_path.iterdir() if path.suffix in (".sst", ".val"))

    rows = {b"%d" % number: os.urandom(value_bytes) for number in range(20)}
    with nokv.open(tmp_path) as db, monkeypatch.context() as patch:
        for _ in range(2 if step == "merge" else 1):
            db.put_many(rows)
            db.flush()
        if step == "flush":
            rows[b"new"] = os.urandom(value_bytes)
            db.put(b"new", rows[b"new"])
        before = data_files()
        # A real disk cannot be made to run full exactly between a table and its record.
        patch.setattr(OsWritableFile, "write", refuse_manifests)
        with pytest.raises(nokv.ReadOnly) as kept_error:
            db.flush() if step == "flush" else db.compact()
        if sys.platform == "linux":  # A removed file keeps its space while it is mapped.
            assert not re.search(rf"{re.escape(str(tmp_path))}/\d+\.(sst|val) \(deleted\)", MAPS.read_text())
        assert "reopen" in kept_error.value.hint
        assert (data_files() == before) == is_torn and dict(db.scan()) == rows
    with nokv.open(tmp_path) as db:
        db.compact()
        assert dict(db.scan()) == rows
    assert nokv.check(tmp_path).healthy


def test_a_merge_beside_an_edit_without_room_leaves_no_files(tmp_path, monkeypatch):
    def refuse(_step):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with nokv.open(tmp_path) as db:
        for value in (b"old", b"new"):
            db.put(b"key", value)
            db.flush()
        before, versions = sorted(tmp_path.glob("*.sst")), db._versions
        apply = versions.apply

        def apply_after_a_failure(edit):
            versions.with_room = refuse
            with pytest.raises(OSError, match="No space"):
                apply(VersionEdit())
            apply(edit)

        # This puts the other edit between the writing of the merge and its record, without a race of threads.
        monkeypatch.setattr(versions, "apply", apply_after_a_failure)
        with pytest.raises(nokv.ReadOnly):
            db.compact()
        assert sorted(tmp_path.glob("*.sst")) == before
    with nokv.open(tmp_path) as db:
        assert dict(db.scan()) == {b"key": b"new"}
