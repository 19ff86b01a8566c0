"""A network file system forwards only the locks of files. So another machine shows as a lock on LOCK alone."""

import fcntl

import pytest

import nokv
from nokv.engine.shared import folder


def test_a_directory_that_another_machine_shares_is_refused_and_left_alone(memory_path, monkeypatch):
    monkeypatch.setattr(folder, "DYING_S", 2 * folder.PAUSE_S)
    with nokv.open(memory_path, shared=True) as db:
        db.put(b"k", b"v")
        page = (memory_path / "shared/board").read_bytes()
    (memory_path / "shared").mkdir(mode=0o700)
    (memory_path / "shared/board").write_bytes(page)
    with (memory_path / "LOCK").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        with pytest.raises(nokv.Locked, match="another machine"):
            nokv.open(memory_path, shared=True)
    assert (memory_path / "shared/board").read_bytes() == page
    with nokv.open(memory_path, shared=True) as db, nokv.open(memory_path, shared=True) as second:
        assert db.get(b"k") == second.get(b"k") == b"v"


def test_the_last_member_leaves_the_files_of_a_machine_that_has_just_taken_over(memory_path):
    with nokv.open(memory_path, shared=True) as db, (memory_path / "LOCK").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        db.close()
    assert (memory_path / "shared/board").exists()
