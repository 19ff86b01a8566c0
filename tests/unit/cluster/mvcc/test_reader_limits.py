"""A reader on a real engine with promoted families, range tombstones and locks, at every limit of its results."""

from itertools import pairwise, product

import pytest

import nokv
from nokv._ext.cluster.mvcc import Budget, encode_write, split_versioned_key, versioned_key
from nokv.cluster.keyspace import AREA_END, PLAIN, RESERVED, Keyspace
from nokv.cluster.mvcc import MVCC_FAMILIES, MvccReader
from nokv.cluster.mvcc.locks import KIND_PUT, Lock, encode_lock, lock_key
from nokv.cluster.mvcc.promoted import PromotedData
from nokv.cluster.mvcc.range_steps import resolve_ranges
from nokv.cluster.mvcc.ranges import RangeKind, RangeRecord, encode_range
from nokv.cluster.mvcc.requests import Records
from nokv.cluster.mvcc.view import RegionView, lock_record, versions_of
from nokv.errors import KeyLocked, NotFound
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles

VISIBLE = [(b"a", b"old"), (b"b", b"new"), (b"e", b"new"), (b"g", b"old"), (b"h", b"old"), (b"i", b"new")]


def ranged(db, *fields):
    db.family("lock").put(RangeRecord(*fields).key, encode_range(RangeRecord(*fields)))


def lock(db, key, size=0):
    db.family("lock").put(lock_key(key), encode_lock(Lock(5, key, 1, 6, KIND_PUT, bytes(size))))


@pytest.fixture
def db():
    """The keys from c to f are deleted as a range, and e is written again."""
    with nokv.open("db", files=CrashFiles(), executor=StepExecutor(inline=True)) as db:
        write = [db.family(name, create=True) for name in MVCC_FAMILIES][1]
        db.put_many(dict.fromkeys([b"a", b"b", b"c", b"f", b"g", b"h"], b"old"))
        for key, ts in ((b"b", 3), (b"d", 3), (b"e", 3), (b"e", 7), (b"i", 3)):
            write.put(versioned_key(key, ts), encode_write(1, ts - 1, b"new"))
        write.put(versioned_key(b"f", 3), encode_write(2, 2))
        for ts in range(20, 30):
            write.put_many((versioned_key(key, ts), encode_write(1, ts - 1, b"later")) for key in (b"a", b"b", b"d"))
        ranged(db, RangeKind.TOMBSTONE, b"c", b"f", 4, 5)
        yield db


@pytest.mark.parametrize(("reverse", "keys_only"), list(product((False, True), repeat=2)))
def test_a_scan_stops_exactly_at_its_limits(db, reverse, keys_only):
    reader, wanted = MvccReader(db), [(key, b"" if keys_only else value) for key, value in VISIBLE][:: 1 - 2 * reverse]
    size = 1 if keys_only else 4
    for count in range(1, 7):
        for limits in ({"limit": count}, {"bytes_max": count * size}, {"bytes_max": count * size - size + 1}):
            found = reader.scan(ts=10, reverse=reverse, keys_only=keys_only, **limits)
            assert found == (wanted[:count], count < 6), limits


@pytest.mark.parametrize(("reverse", "keys_only", "rows"), list(product((False, True), (False, True), (1, 2, 5))))
def test_scans_that_use_up_their_budget_add_up_to_the_whole(db, reverse, keys_only, rows):
    reader, low, high, found, steps = MvccReader(db), b"", b"z", [], 0
    while low < high:
        pairs, more = reader.scan(low, high, 10, reverse=reverse, keys_only=keys_only, budget=(budget := Budget(rows)))
        found, steps = found + pairs, steps + 1
        if not more:
            break
        last = pairs[-1][0] if pairs else budget.stopped_at
        low, high = (low, last) if reverse else (last + b"\0", high)
    assert sorted(found) == [(key, b"" if keys_only else value) for key, value in VISIBLE] and steps > 2


def test_a_scan_meets_only_the_locks_of_the_part_that_it_has_read(db):
    lock(db, b"e")
    reader = MvccReader(db)
    assert reader.scan(ts=10, limit=2)[0] == VISIBLE[:2] and len(reader.scan(ts=10, limit=3, reverse=True)[0]) == 3
    assert reader.scan(ts=10, passing=(5,)) == reader.scan(ts=10, committed_only=True) == (VISIBLE, False)
    for options in ({"limit": 3}, {"limit": 4, "reverse": True}):
        with pytest.raises(KeyLocked):
            reader.scan(ts=10, **options)


@pytest.mark.parametrize("keys", [[b"a", b"g", b"h"], [b"b", b"i", b"b"], [b"a", b"e", b"b"]])
def test_an_answer_ends_with_the_value_that_fills_it(db, keys):
    values = [dict(VISIBLE)[key] for key in keys]
    for bytes_max, count in ((0, 3), (1, 1), (3, 1), (4, 2), (6, 2), (7, 3)):
        assert MvccReader(db).get_many(keys, 10, bytes_max=bytes_max) == values[:count]


def test_an_answer_ends_with_the_lock_that_fills_it(db):
    lock(db, b"x", 100)
    size = len(db.family("lock").get(lock_key(b"x")))
    for bytes_max, count in ((size, 2), (size + 1, 4), (2 * size, 4), (2 * size + 1, 5), (0, 5)):
        found = MvccReader(db).get_many([b"y", b"x", b"y", b"x", b"y"], 10, bytes_max=bytes_max)
        assert [isinstance(one, KeyLocked) for one in found] == [False, True, False, True, False][:count]
    assert MvccReader(db).get_many([b"b", b"x"], 10, bytes_max=1) == [b"new"]


def test_a_dropped_family_cannot_be_read(db):
    space = Keyspace("users", 300)
    ranged(db, RangeKind.DROP_LOCK, *space.bounds(b"", b""), 8)
    ranged(db, RangeKind.LOCK, b"x", b"y", 9)
    resolve_ranges(RegionView(db), records := Records(), start_ts=8, commit_ts=10)
    assert [value is None for _, _, value in records] == [True, False, False]
    for _, key, value in records:
        db.family("lock").delete(key) if value is None else db.family("lock").put(key, value)
    reader = MvccReader(db)
    assert reader.get_many([space.prefix], 9) == [None] and reader.scan(
        space.prefix, families=True, committed_only=True
    )
    for read in (lambda: reader.get_many([space.prefix], 10), lambda: reader.scan(space.prefix, ts=10, families=True)):
        with pytest.raises(NotFound):
            read()


def test_a_range_lock_is_a_lock_on_each_of_its_keys_for_other_transactions(db):
    ranged(db, RangeKind.LOCK, b"c", b"f", 9)
    view = RegionView(db)
    assert lock_record(view, b"d") and lock_record(view, b"f") is None
    assert lock_record(view.for_transaction(9), b"d") is None
    assert view.family("lock").get(lock_key(b"d")) is None
    assert view.family_ids == tuple(view.family(name).id for name in MVCC_FAMILIES)
    with db.snapshot() as snapshot:
        earlier = view.at(snapshot)
        db.put(b"h", b"changed")
        db.family("write").clear()
        view.ranges.apply(next(iter(view.ranges.tombstones)), None)
        assert MvccReader(earlier).scan(ts=10, passing=(9,))[0] == VISIBLE


def test_a_range_tombstone_is_a_delete_among_the_versions_of_its_period(db):
    def timestamps(newest_ts, oldest_ts):
        return [split_versioned_key(place)[1] for place, _ in versions_of(RegionView(db), b"d", newest_ts, oldest_ts)]

    assert [timestamps(20, 0), timestamps(10, 5), timestamps(10, 6), timestamps(4, 0)] == [[20, 5, 3], [5], [], [3]]


def test_promoted_families_are_segments_of_the_raw_keys(db):
    names = ["empty", "first", "second"]
    empty, first, second = (Keyspace(name, db.family(name, create=True).id) for name in names)
    db.family("first").put(b"k", b"1", ttl_ms=10**9)
    db.family("second").put_many({b"k": b"2", b"l": b"3"})
    db.put_many({RESERVED + b"x": b"escaped", AREA_END: b"last"})
    promoted = PromotedData(db, names[::-1])
    for segments in (promoted.segments(b"", b""), joined := promoted.joined_segments(b"", b"")):
        assert (segments[0].low, segments[-1].high) == (b"", b"") and all(
            a.high == b.low for a, b in pairwise(segments)
        )
    assert [one.space.id for one in joined if one.space] == [0, 0, first.id, second.id, 0]
    assert not any(a.space is b.space is None for a, b in pairwise(joined))
    keys = [PLAIN.wrap(RESERVED + b"x"), first.wrap(b"k"), second.wrap(b"k"), second.wrap(b"l"), AREA_END]
    pairs = list(zip(keys, [b"escaped", b"1", b"2", b"3", b"last"], strict=True))
    assert list(promoted.scan(b"z", b"")) == pairs == list(promoted.scan(b"z", b"", reverse=True))[::-1]
    assert list(promoted.scan(keys[1], keys[3])) == pairs[1:3] and list(promoted.scan(AREA_END, b"")) == pairs[4:]
    unknown = Keyspace("later", 999).wrap(b"k")
    assert promoted.get_many([*keys, unknown, empty.wrap(b"k")]) == [value for _, value in pairs] + [None, None]
    assert [promoted.expires(key) for key in (*keys[1:3], first.wrap(b"none"), unknown)] == [True, False, False, False]
    assert promoted.engine_ranges(b"a", keys[3]) == [
        ("plain", b"a", AREA_END), ("empty", None, None), ("first", None, None), ("second", None, b"l"),
    ]  # fmt: skip
    assert [promoted.raw_key("plain", RESERVED + b"x"), promoted.raw_key("first", b"k")] == keys[:2]
