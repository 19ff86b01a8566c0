"""Range tombstones, promoted families and their sweep, compared with a model that deletes key by key."""

import random
from pathlib import Path
from unittest.mock import patch

import pytest

import nokv
from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.mvcc import Lifetimes, encode_key, encode_write, versioned_key
from nokv._ext.cluster.sweep import sweep
from nokv.cluster.keyspace import AREA_END, PLAIN, RESERVED, Keyspace, disjoint, in_area, own_ranges
from nokv.cluster.mvcc import MVCC_FAMILIES, MvccReader
from nokv.cluster.mvcc.counting import present_version
from nokv.cluster.mvcc.ranges import RangeDeletes, RangeKind, RangeRecord, encode_range
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore.data import scans
from tests.support.knobs import drawn_from
from tests.support.knobs.table import ENGINE, STORE

KEYS = [b"", b"a", b"a\0", b"b", RESERVED[:-1], RESERVED, RESERVED + b"\0\0\0\x10a", AREA_END, b"\xff" * 20]
SPACES = [PLAIN, Keyspace("one", 16), Keyspace("two", 17), Keyspace("created", 256)]


def test_keys_keep_their_order_and_their_family() -> None:
    assert sorted(KEYS) == KEYS
    for space in SPACES:
        raw = [space.wrap(key) for key in KEYS]
        assert raw == sorted(raw) and [space.unwrap(key) for key in raw] == KEYS
        assert all(in_area(key) == (space is not PLAIN) for key in raw)
        for other in SPACES:
            ranges = own_ranges(*other.bounds(b"", b""))
            inside = [any(low <= key and (not high or key < high) for low, high in ranges) for key in raw]
            assert inside == [other is space] * len(KEYS)


def test_ranges_are_joined() -> None:
    ranges = [(b"c", b"d"), (b"a", b"b"), (b"b", b"b"), (b"x", b""), (b"y", b"z"), (b"d", b"e"), (b"g", b"f")]
    assert disjoint(ranges) == [(b"a", b"b"), (b"c", b"e"), (b"x", b"")]


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(4))
@drawn_from(ENGINE, STORE)
def test_readers_agree_with_a_model_before_and_after_a_sweep(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    with nokv.open(tmp_path, families=("one", "two", *MVCC_FAMILIES)) as db:
        state = {}
        for space in SPACES[:3]:
            for key in rng.sample(KEYS, 6):
                db.family(space.name).put(key, b"promoted")
                state[space.wrap(key)] = b"promoted"
        states = {1: dict(state)}
        for ts in range(2, 40):
            space = rng.choice(SPACES)
            if rng.random() < 0.25:
                low, high = sorted(rng.sample(KEYS, 2))
                for low, high in own_ranges(*space.bounds(low, rng.choice((high, high, b"")))):  # noqa: B020
                    record = RangeRecord(RangeKind.TOMBSTONE, low, high, ts - 1, ts)
                    db.family("lock").put(record.key, encode_range(record))
                    state = {key: value for key, value in state.items() if key < low or (high and key >= high)}
            raw = space.wrap(rng.choice(KEYS))  # a put at the tombstone's timestamp comes after the delete
            state[raw] = b"%d" % ts
            db.family("write").put(versioned_key(raw, ts), encode_write(1, ts, state[raw]))
            states[ts] = dict(state)
        view = RegionView(db, promoted=["one", "two"])
        compare(view, states, rng)

        safe = 25
        for low, high, floor in list(view.ranges.pieces(b"", b"", safe)):
            for segment in view.promoted.joined_segments(low, high):
                batch, space = WriteBatch(), segment.space
                if floor and space:
                    first, end = segment.engine_range()
                    batch.delete_range(first or b"", end, space.id)
                bounds = encode_key(segment.low), encode_key(segment.high) if segment.high else b""
                how = {"plain_family": space.id if space else 0, "keep": segment.keep, "skip": segment.skip}
                sweep(db, db.sequence, *bounds, safe, 3, 1, promoted=bool(space), limit=999, batch=batch,
                      deleted_below=floor, **how)  # fmt: skip
                db.write(batch)
        for key in [key for key, tombstone in view.ranges.tombstones.items() if tombstone.commit_ts <= safe]:
            view.ranges.apply(key, None)
        compare(view, {ts: state for ts, state in states.items() if ts >= safe}, rng)
        stored = sum(db.family(name).count() for name in ("plain", "one", "two", "write"))
        assert stored == len(states[safe]) + 39 - safe  # the state at the safe point, and the later puts


def compare(view: RegionView, states: dict[int, dict[bytes, bytes]], rng: random.Random) -> None:
    reader = MvccReader(view)
    for ts, state in states.items():
        assert reader.scan(ts=ts, families=True) == (sorted(state.items()), False)
        for space in SPACES:
            raw = [space.wrap(key) for key in KEYS]
            assert reader.get_many(raw, ts) == [state.get(key) for key in raw]
            assert [present_version(view, key, 0, ts) for key in raw] == [int(key in state) for key in raw]
            reverse, limit, start = rng.random() < 0.5, rng.randrange(1, 8), rng.choice(KEYS)
            wanted = sorted((key, state[key]) for key in raw if key in state and key >= space.wrap(start))
            wanted = wanted[::-1] if reverse else wanted
            found = reader.scan(*space.bounds(start, b""), ts, reverse=reverse, limit=limit, families=bool(space.id))
            assert found == (wanted[:limit], len(wanted) > limit)
            for keys_only in (False, True):
                flags = scans.REVERSE * reverse | scans.FAMILIES * bool(space.id) | scans.KEYS_ONLY * keys_only
                found = in_steps(view, *space.bounds(start, b""), limit, flags, ts, rng.randrange(1, 6))
                assert found == [(key, b"" if keys_only else value) for key, value in wanted]


def in_steps(view: RegionView, low: bytes, high: bytes, limit: int, flags: int, ts: int, rows: int) -> list:
    """Read the range page by page as a client does, from a store that may read only `rows` in one step."""
    found, more = [], True
    with patch.object(scans, "ROWS_PER_SLICE", rows):
        while more:
            steps = scans.run_scan(view, MvccReader(view), (low, high, limit, flags), ts, (), Lifetimes(0))
            with pytest.raises(StopIteration) as end:
                while True:
                    next(steps)
            packed, more = end.value.value
            pairs = packed.unpacked()
            assert len(pairs) <= limit and (pairs or not more)
            found += pairs
            if more:
                low, high = (low, pairs[-1][0]) if flags & scans.REVERSE else (pairs[-1][0] + b"\0", high)
                more = bool(high) or not flags & scans.REVERSE
    return found


@pytest.mark.parametrize("seed", range(5))
def test_tombstones_may_arrive_in_any_order_between_reads(seed: int) -> None:
    rng, keys = random.Random(seed), [b"%d" % digit for digit in range(10)]
    deletes, tombstones = RangeDeletes(), []
    for commit_ts in rng.sample(range(2, 26, 2), 12):
        low, high = sorted(rng.sample(keys, 2))
        tombstone = RangeRecord(RangeKind.TOMBSTONE, low, high, commit_ts - 1, commit_ts)
        tombstones.append(tombstone)
        deletes.apply(tombstone.key, encode_range(tombstone))
        for ts in (commit_ts - 1, commit_ts, 100):
            for key in keys:
                covering = [one.commit_ts for one in tombstones if one.low <= key < one.high and one.commit_ts <= ts]
                assert deletes.floor(key, ts) == max(covering, default=0)
