"""Sweeps spare the watched ranges, and a replica knows from when on each key still has all its changes."""

from random import Random

import pytest

from nokv._ext.cluster.mvcc import split_versioned_key
from nokv.cluster.control import RangeHistory, RangeSafePoints
from nokv.cluster.raftstore.data.commit_index import delete_index, stored_indexes
from nokv.cluster.raftstore.meta import range_safe_points as calculations
from nokv.cluster.raftstore.meta.collected import collected_key, decode_kept, encode_collected, encode_kept, read_kept
from nokv.cluster.raftstore.meta.localmeta import encode_record
from nokv.cluster.raftstore.meta.range_safe_points import from_pieces, highest_in
from nokv.cluster.raftstore.plans.sweeps import COOLDOWN_MIN_NS
from nokv.errors import Corruption
from tests.unit.cluster.raftstore import sweeping_store

store = sweeping_store.store
KEYS = [b"a", b"b", b"c", b"d", b"e"]


def sweep_to(store, timestamp, *kept):
    """Name this horizon, and return the number of sweeps that follow."""
    store.timestamps.range_safe_points = RangeSafePoints(timestamp, tuple(RangeHistory(*one) for one in kept))
    safe = min([timestamp, *(one[2] for one in kept)])
    return sum(store.tick(COOLDOWN_MIN_NS, safe) for _ in range(3))


def stored_changes(store):
    found = {split_versioned_key(key) for key in store.db.family("write").keys()}  # noqa: SIM118
    for one in store.left.applier.view.ranges.tombstones.values():
        found |= {(key, one.commit_ts) for key in KEYS if one.low <= key < one.high}
    return found


def test_unwatched_keys_are_swept_at_once_and_watched_ones_when_their_watcher_has_gone(store):
    for _ in range(3):
        ts = store.left.write(b"a", b"b", b"c")
    assert sweep_to(store, ts, (b"b", b"c", 1)) == 1
    assert store.versions() == [b"a", b"b", b"b", b"b", b"c"]
    assert sweep_to(store, ts) == 1
    assert store.versions() == [b"a", b"b", b"c"] and read_kept(store.db, 1) == ()


def test_a_watcher_of_another_region_causes_no_second_delete_of_a_promoted_record(store):
    store.db.put_many({b"a": b"promoted", b"b": b"promoted"})
    store.db.flush()
    watched = (b"x", b"y", 1)
    assert sweep_to(store, store.left.write(b"a"), watched) == 1
    store.db.flush()
    before = store.garbage.deletes
    assert sweep_to(store, store.left.write(b"b"), watched) == 1
    assert store.garbage.deletes - before == 1
    assert list(store.db.scan()) == []


def test_a_tombstone_that_a_watcher_needs_stays_and_delays_no_other(store):
    ts = store.left.write(*KEYS)
    sweep_to(store, ts)
    needed_ts = store.left.delete_range(b"a", b"c")
    assert sweep_to(store, store.left.delete_range(b"d", b"e"), (b"b", b"c", ts)) == 1
    assert store.versions() == [b"b", b"c", b"e"]
    assert [one.commit_ts for one in store.left.applier.view.ranges.tombstones.values()] == [needed_ts]


@pytest.mark.parametrize("seed", range(4))
def test_no_change_above_the_recorded_horizon_is_missing(store, seed):
    random, written, allowed = Random(seed), set(), dict.fromkeys(KEYS, 0)
    for _ in range(40):
        low, high = sorted(random.sample(KEYS, 2))
        keys = [key for key in KEYS if low <= key < high]
        ts = store.left.delete_range(low, high) if random.random() < 0.2 else store.left.write(*keys)
        written |= {(key, ts) for key in keys}
        kept = [(*sorted(random.sample(KEYS, 2)), random.randint(1, ts)) for _ in range(random.randrange(5))]
        sweep_to(store, ts, *kept)
        collected = RangeSafePoints(store.left.applier.collected_ts, read_kept(store.db, 1))
        missing = written - stored_changes(store)
        for key in KEYS:
            allowed[key] = max(allowed[key], min([ts, *(one[2] for one in kept if one[0] <= key < one[1])]))
            lost_ts = max((lost_ts for lost, lost_ts in missing if lost == key), default=0)
            assert lost_ts <= highest_in(key, key + b"\0", collected) <= allowed[key]
    assert missing


@pytest.mark.parametrize("trace", ["deleted indexes", "another timestamp"])
def test_the_kept_ranges_do_not_outlive_a_run_of_an_earlier_release(store, trace):
    store.left.write(b"a")
    sweep_to(store, store.left.write(b"a"), (b"b", b"c", 1))
    assert read_kept(store.db, 1) and not stored_indexes(store.db)
    if trace == "deleted indexes":
        delete_index(store.db, 0)
    else:
        store.meta.family.put(collected_key(1), encode_collected(99))
    assert read_kept(store.db, 1) == ()


def test_the_record_is_limited_and_one_that_is_cut_short_is_refused(monkeypatch):
    monkeypatch.setattr(calculations, "KEPT_BYTES_MAX", 20)
    range_safe_points = from_pieces(9, [RangeHistory(b"a", b"b", 1), RangeHistory(b"c", b"d", 2)])
    record = encode_kept(range_safe_points)
    assert decode_kept(record) == (9, ((b"a", b"b", 1),))
    body = record[2:-4]
    for size in set(range(len(body))) - {8}:
        with pytest.raises(Corruption):
            decode_kept(encode_record(record[1], body[:size]))
