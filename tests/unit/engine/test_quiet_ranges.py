"""A quiet directory removes its range deletes, however little they hide."""

import os

import pytest

from nokv.engine.compaction import cleanup
from tests.unit.engine.stepped_db import SteppedDB

QUIET_S = int(cleanup.PATIENCE_S) + 3


def range_deletes(db):
    tables = [table for level in db._versions.current.levels for table in level]
    return len(db._view.mem.ranges()) + sum(table.ranges() is not None for table in tables)


@pytest.fixture
def stepped():
    stepped = SteppedDB()
    stepped.db.put_many({b"%03d" % number: os.urandom(100) for number in range(100)})
    stepped.db.compact()
    yield stepped
    stepped.db.close()


@pytest.mark.parametrize("flushed", [False, True])
def test_they_go_once_the_writes_have_stopped(stepped, flushed):
    db = stepped.db
    db.delete_range(b"010", b"012")
    if flushed:
        db.flush()
    for _ in range(QUIET_S):
        db.put(b"busy", b"")
        stepped.wait(1)
    assert range_deletes(db) == 1
    stepped.wait(QUIET_S)
    assert range_deletes(db) == 0 and db.count(prefix=b"01") == 8


def test_an_older_snapshot_causes_no_compactions(stepped):
    db = stepped.db
    with db.snapshot() as snapshot:
        db.delete_range(b"010", b"012")
        before = db.stats()["compaction"]["count"]
        stepped.wait(QUIET_S)
        assert db.stats()["compaction"]["count"] == before and snapshot.count(prefix=b"01") == 10
    stepped.wait(3)
    assert range_deletes(db) == 0


def test_a_large_step_needs_a_longer_quiet(stepped, monkeypatch):
    monkeypatch.setattr(cleanup, "QUIET_BYTES_PER_S", stepped.size() // (2 * QUIET_S))
    stepped.db.delete_range(b"010", b"012")
    stepped.wait(QUIET_S)
    assert range_deletes(stepped.db) == 1
    stepped.wait(3 * QUIET_S)
    assert range_deletes(stepped.db) == 0
