"""A network file system forwards only the locks of files. So another machine shows as a lock on LOCK alone."""

import fcntl
import os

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


def test_the_refusal_names_the_obstacle_of_the_last_attempt(memory_path, monkeypatch):
    monkeypatch.setattr(folder, "DYING_S", 4 * folder.PAUSE_S)
    nokv.open(memory_path).close()
    unlock = folder.Folder._unlock
    directory = os.open(memory_path, os.O_RDONLY)

    def hand_over_to_a_local_process(self):
        unlock(self)
        fcntl.flock(lock, fcntl.LOCK_UN)
        fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)

    monkeypatch.setattr(folder.Folder, "_unlock", hand_over_to_a_local_process)
    try:
        with (memory_path / "LOCK").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_SH)
            with pytest.raises(nokv.Locked) as refusal:
                nokv.open(memory_path, shared=True)
    finally:
        os.close(directory)
    assert "another machine" not in str(refusal.value)
