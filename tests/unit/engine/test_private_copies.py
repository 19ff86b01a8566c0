"""What the engine makes from a private database is private, and what it makes from a public one stays public."""

import os
import stat
import tempfile
from pathlib import Path

import pytest

import nokv

PAIRS = {b"token": b"secret", b"large": bytes(range(256)) * 400}


@pytest.fixture
def public():
    """Return a folder that every user can reach, with the usual umask."""
    mask = os.umask(0o022)
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        os.chmod(folder, 0o755)
        yield Path(folder)
    os.umask(mask)


def readable_by_others(path):
    """Return the files at or below `path` that the group or any user can reach and read."""
    mode = path.stat().st_mode
    if path.is_dir():
        can_enter = mode & (stat.S_IXGRP | stat.S_IXOTH)
        return [file for child in path.iterdir() for file in readable_by_others(child)] if can_enter else []
    return [path] if mode & (stat.S_IRGRP | stat.S_IROTH) and path.stat().st_size else []


@pytest.mark.sample(1)
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("closed", ["home", "home/data"])
def test_copies_are_private_in_new_folders_and_in_open_ones(public, shared, closed):
    (public / "home/data").mkdir(parents=True)
    (public / closed).chmod(0o700)
    copies = public / "copies"
    for name in ("old checkpoint", "old tables"):
        (copies / name).mkdir(parents=True)
    with nokv.open(public / "home/data", shared=shared) as db:
        db.put_many(PAIRS)
        db.flush()
        modes = {file: file.stat().st_mode for file in (public / "home/data").glob("*.sst")}
        for age in ("old", "new"):
            db.checkpoint(copies / f"{age} checkpoint")
            db.export_sst(copies / f"{age} tables")
        assert {file: file.stat().st_mode for file in modes} == modes

    for age in ("old", "new"):
        with nokv.open(copies / f"{age} checkpoint") as copy:
            assert dict(copy) == PAIRS
            copy.put(b"later", b"secret")
        assert list((copies / f"{age} tables").glob("*.sst"))
    assert readable_by_others(copies) == []
    assert stat.S_IMODE((copies / "old tables").stat().st_mode) == 0o755


def test_copies_of_a_public_database_are_public(public):
    with nokv.open(public / "data") as db:
        db.put_many(PAIRS)
        db.checkpoint(public / "checkpoint")
        db.export_sst(public / "tables")
    for name in ("checkpoint", "tables"):
        assert set((public / name).glob("*.sst")) <= set(readable_by_others(public / name)) != set()


def test_a_repair_that_has_lost_current_keeps_the_files_private(public):
    data = public / "data"
    data.mkdir(0o700)
    with nokv.open(data) as db:
        db.put_many(PAIRS)
        db.flush()
        db.put(b"logged", b"secret")
    data.chmod(0o755)
    (data / "CURRENT").unlink()
    assert nokv.repair(data).changed
    with nokv.open(data) as db:
        assert dict(db) == PAIRS | {b"logged": b"secret"}
        db.compact()
    assert readable_by_others(data) == []
