"""The keys that were written under range tombstones, which let a scan jump over everything else that these hide."""

import pytest

import nokv
from nokv._ext.cluster.mvcc import Budget, encode_write, versioned_key
from nokv.cluster.mvcc import MVCC_FAMILIES, MvccReader, ranges
from nokv.cluster.mvcc.locks import KIND_PUT
from nokv.cluster.mvcc.ranges import RangeDeletes, RangeKind, RangeRecord, encode_range
from nokv.cluster.mvcc.view import RegionView
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles


def tombstone(commit_ts, low=b"b", high=b"m"):
    return RangeRecord(RangeKind.TOMBSTONE, low, high, commit_ts - 1, commit_ts)


def lock(start_ts, low=b"b", high=b"m"):
    return RangeRecord(RangeKind.LOCK, low, high, start_ts)


def apply(deletes, ts_before, *, added=(), removed=(), keys=()):
    """Tell `deletes` of one batch, before which the region's newest commit was at `ts_before`."""
    for record in removed:
        deletes.apply(record.key, None)
    for record in added:
        deletes.apply(record.key, encode_range(record))
    deletes.written(keys, ts_before)


@pytest.mark.parametrize(("ts_before", "is_known"), [(9, True), (10, False)])
def test_a_floor_is_known_only_if_no_commit_had_reached_it_before_its_tombstone(ts_before, is_known):
    apply(deletes := RangeDeletes(), ts_before, added=[tombstone(10)], keys=[b"c"])
    assert deletes.rewrites.knows(10) == is_known and not deletes.rewrites.knows(11)
    assert deletes.rewrites.keys == [b"c"] * is_known


@pytest.mark.parametrize("times_before", [(5, 12), (12, 5)])
def test_a_floor_is_unknown_if_any_of_its_tombstones_came_late(times_before):
    deletes = RangeDeletes()
    for ts_before, record in zip(times_before, (tombstone(10), tombstone(10, b"x", b"")), strict=True):
        apply(deletes, ts_before, added=[record])
    assert not deletes.rewrites.knows(10)


def test_tombstones_that_were_loaded_are_unknown_but_later_ones_are_known():
    deletes = RangeDeletes([(tombstone(10).key, encode_range(tombstone(10)))])
    apply(deletes, 0, added=[tombstone(10, b"x", b""), tombstone(20)])
    assert [deletes.rewrites.knows(floor) for floor in (10, 20)] == [False, True]


def test_keys_are_noted_from_the_time_of_the_range_lock():
    apply(deletes := RangeDeletes(), 5, added=[lock(9)])
    apply(deletes, 11, keys=[b"a", b"c", b"m"])
    apply(deletes, 12, removed=[lock(9)], added=[tombstone(10)], keys=[b"b"])
    assert deletes.rewrites.knows(10) and deletes.rewrites.keys == [b"b", b"c"] and not deletes.rewrites.has_locks


def test_the_noted_keys_are_listed_in_order_and_once():
    apply(deletes := RangeDeletes(), 5, added=[tombstone(10)], keys=[b"e", b"a", b"c", b"e", b"d", b"c", b"m"])
    between = deletes.rewrites.between
    assert (between(b"", b""), between(b"d", b""), between(b"c", b"e")) == (
        [b"c", b"d", b"e"],
        [b"d", b"e"],
        [b"c", b"d"],
    )


@pytest.mark.parametrize("is_swept", [False, True])
def test_the_noted_keys_stay_as_long_as_any_earlier_tombstone(is_swept):
    apply(deletes := RangeDeletes(), 5, added=[tombstone(10)], keys=[b"c"])
    apply(deletes, 15, removed=[tombstone(10)] * is_swept, added=[tombstone(20, b"x", b"")], keys=[b"y"])
    assert deletes.rewrites.keys == ([b"y"] if is_swept else [b"c", b"y"]) and deletes.rewrites.knows(20)


def test_the_floors_of_swept_tombstones_are_forgotten_and_the_others_stay_as_they_were():
    apply(deletes := RangeDeletes(), 2, added=[tombstone(2), tombstone(3), tombstone(10)])
    for ts in range(11, 30):
        apply(deletes, ts - 1, removed=[tombstone(ts - 1)], added=[tombstone(ts)])
        known = [floor for floor in range(30) if deletes.rewrites.knows(floor)]
        assert known[0] == 3 and known[-1] == ts and len(known) < 2 * len(deletes.tombstones)


def test_too_many_keys_make_the_floors_unknown_without_disturbing_a_scan_under_way(monkeypatch):
    monkeypatch.setattr(ranges, "REWRITES_MAX", 2)
    apply(deletes := RangeDeletes(), 5, added=[tombstone(10)], keys=[b"c", b"d"])
    in_use = deletes.rewrites
    apply(deletes, 11, keys=[b"e", b"f"])
    assert in_use.knows(10) and in_use.keys == [b"c", b"d"]
    apply(deletes, 0, added=[tombstone(10, b"x", b"")])
    assert not deletes.rewrites.knows(10) and deletes.rewrites.keys == []


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("of_snapshot", [False, True])
def test_a_scan_spends_none_of_its_budget_on_the_keys_that_a_known_tombstone_hides(reverse, of_snapshot):
    with nokv.open("db", files=CrashFiles(), executor=StepExecutor(inline=True)) as db:
        _, write, _ = (db.family(name, create=True) for name in MVCC_FAMILIES)
        write.put_many((versioned_key(b"c%02d" % at, 5), encode_write(KIND_PUT, 4, b"old")) for at in range(60))
        rewritten = {b"c20": 10, b"c40": 11}
        write.put_many((versioned_key(key, ts), encode_write(KIND_PUT, 9, b"new")) for key, ts in rewritten.items())
        view = RegionView(db)
        apply(view.ranges, 5, added=[tombstone(10)], keys=rewritten)
        with db.snapshot() as snapshot:
            reader = MvccReader(view.at(snapshot) if of_snapshot else view)
            found = reader.scan(reverse=reverse, budget=Budget(10))
        assert found == ([(key, b"new") for key in sorted(rewritten, reverse=reverse)], False)
