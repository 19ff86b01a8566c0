"""Writes that bypass the log are stored by `sync` and `close`, or these calls raise."""

import errno
import os

import pytest

import nokv
from nokv.env.files import OsFiles

PAIRS = {b"%03d" % number: b"value" for number in range(100)}


class NoRoomForTables(OsFiles):
    is_full = True

    def create(self, path):
        if self.is_full and path.endswith(".sst"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return super().create(path)


def stored(path):
    with nokv.open(path, read_only=True) as reader:
        return dict(reader)


def failed_load(path, files):
    db = nokv.open(path, files=files)
    with pytest.raises(nokv.ReadOnly):
        db.put_many(PAIRS, atomic=False, bulk=True)
    assert dict(db) == PAIRS
    return db


def test_sync_and_close_report_the_pairs_of_a_load_that_cannot_be_stored(tmp_path):
    db = failed_load(tmp_path, NoRoomForTables())
    with pytest.raises(nokv.ReadOnly, match="No space"):
        db.sync()
    with pytest.raises(nokv.ReadOnly, match=r"are lost.*No space"):
        db.close()
    with pytest.raises(nokv.Closed):
        db.sync()
    nokv.open(tmp_path).close()


@pytest.mark.parametrize("method", ["sync", "close"])
def test_the_pairs_of_a_failed_load_are_stored_once_there_is_room(tmp_path, method):
    files = NoRoomForTables()
    with failed_load(tmp_path, files) as db:
        files.is_full = False
        getattr(db, method)()
        assert stored(tmp_path) == PAIRS


@pytest.mark.parametrize("method", ["sync", "close"])
def test_a_small_unlogged_batch_is_stored(tmp_path, method):
    with nokv.open(tmp_path) as db:
        batch = nokv.WriteBatch()
        batch.put(b"k", b"v")
        db.write(batch, log=False)
        getattr(db, method)()
        assert stored(tmp_path) == {b"k": b"v"}


def test_logged_writes_after_a_load_need_no_flush(tmp_path):
    files = NoRoomForTables()
    files.is_full = False
    with nokv.open(tmp_path, files=files) as db:
        db.put_many(PAIRS, atomic=False, bulk=True)
        files.is_full = True
        db.put(b"k", b"v")
        db.sync()
    assert stored(tmp_path) == PAIRS | {b"k": b"v"}
