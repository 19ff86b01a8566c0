"""A rare event does not leave ordinary reads slow.

These tests count entries, and bench/engine/rare_events.py measures times.
"""

import os

import pytest

import nokv
from nokv._ext.read.view import count_walkers
from nokv.engine.compaction import cleanup
from tests.support.waiting import until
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
def test_range_deletes_go_once_the_writes_have_stopped(stepped, flushed):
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


@pytest.mark.parametrize("event", ["deletes", "range deletes", "expiry"])
def test_scans_stop_passing_the_dead_entries_of_a_small_directory(stepped, event):
    db, prefixes = stepped.db, [b"user %03d " % user for user in range(400)]  # more than the skip cache has runs
    old = [prefix + b"old %02d" % number for prefix in prefixes for number in range(60)]
    db.put_many(dict.fromkeys(old, b""), ttl_ms=1000 if event == "expiry" else None)
    if event == "deletes":
        db.delete_many(old)
    elif event == "range deletes":
        for prefix in prefixes:
            db.delete_range(prefix=prefix)
    db.put_many({prefix + b"row": b"" for prefix in prefixes})
    stepped.clock.advance_ms(1000)
    stepped.wait(5)
    before = db.passed
    assert all(db.count(prefix=prefix) == 1 for prefix in prefixes)
    assert db.passed - before < len(prefixes)


@pytest.mark.parametrize("shared", [False, True])
def test_a_directory_without_tables_flushes_its_dead_entries(tmp_path, shared):
    keys = [b"%05d" % number for number in range(20_000)]
    with nokv.open(tmp_path, shared=shared, durability="process") as db:
        db.put_many(dict.fromkeys(keys, bytes(20)))
        db.delete_many(keys)
        until(lambda: db.stats()["entries"]["memtable"] == 0)


def test_a_scan_beside_a_range_delete_does_not_look_into_it(stepped):
    db = stepped.db
    db.delete_range(b"020", b"090")
    db.put(b"050", b"new")
    for reverse in (False, True) * 2:  # The later scans reuse the cursors of the earlier ones.
        before = db.passed
        assert len(list(db.scan(b"010", b"020", reverse=reverse))) == 10
        assert len(list(db.scan(b"090", reverse=reverse))) == 10
        assert db.passed == before
        assert sorted(db.scan(b"019", b"091", values=False, reverse=reverse)) == [b"019", b"050", b"090"]


@pytest.mark.parametrize("flushed", [False, True])
@pytest.mark.parametrize(("start", "end", "rows"), [(b"010", b"020", 10), (b"015", b"095", 10), (b"030", b"040", 0)])
def test_scans_beside_and_across_a_range_delete_reuse_their_cursors(stepped, flushed, start, end, rows):
    db = stepped.db
    db.delete_range(b"020", b"090")
    if flushed:
        db.flush()
    before = count_walkers()
    for reverse in (False, True) * 5:
        assert len(list(db.scan(start, end, reverse=reverse))) == db.count(start, end) == rows
        assert len(list(db.scan(start, end, reverse=reverse, limit=3))) == min(rows, 3)
    assert range_deletes(db) == 1 and count_walkers() - before == 1
