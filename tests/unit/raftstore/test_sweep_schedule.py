"""When the garbage collector sweeps a region, on a real engine. The test runs its background work by hand."""

import asyncio
from random import Random
from types import SimpleNamespace

import pytest

import nokv
from nokv._ext.cluster.mvcc import encode_write, split_versioned_key, versioned_key
from nokv.errors import Busy
from nokv.mvcc import MVCC_FAMILIES
from nokv.mvcc.ranges import RangeKind, RangeRecord, encode_range
from nokv.mvcc.view import RegionView
from nokv.raftstore import garbage
from nokv.raftstore.garbage import MARK_NS, REST, REST_MAX_NS, REST_MIN_NS, WORTH, GarbageCollector
from nokv.raftstore.meta.collected import read_collected
from nokv.raftstore.meta.localmeta import LocalMeta
from nokv.raftstore.replica.timestamps import PIN_NS, HeardTimestamps
from nokv.raftstore.service.compaction import compact
from nokv.region import Region
from nokv.testing.clock import FakeClock
from nokv.testing.executor import StepExecutor
from nokv.testing.files import CrashFiles
from tests.sim.control.host import VirtualLoop
from tests.unit.engine.test_cold_reads import bytes_read_by, evict, linux
from tests.unit.raftstore.stepped_runtime import SteppedRuntime


class Replica:
    hosted = is_leader = True

    def __init__(self, store, region):
        self.store, self.region, self.region_id, self.passed = store, region, region.region_id, 0
        self.applied = SimpleNamespace(max_ts=1)
        self.applier = SimpleNamespace(
            view=RegionView(store.db, region.start_key, region.end_key), collected_ts=0, kept=()
        )

    def pass_time(self):
        self.passed += 1
        self.store.flushed.append(self)

    def write(self, *keys, noted=True, **more):
        """Write the keys at the next timestamp, and return that."""
        ts = self.applied.max_ts = self.applied.max_ts + 1
        self.store.db.family("write").put_many(
            (versioned_key(key, ts), encode_write(1, ts, b"", **more)) for key in keys
        )
        if noted:
            self.store.garbage.written(self, len(keys), 0)
        return ts

    def delete_range(self, low, high):
        ts = self.write()
        record = RangeRecord(RangeKind.TOMBSTONE, low, high, ts - 1, ts)
        self.store.db.family("lock").put(record.key, encode_range(record))
        self.applier.view.ranges.apply(record.key, encode_range(record))
        return ts


class SweepingStore(SteppedRuntime):
    locked_keys = ()

    def __init__(self, db, files):
        super().__init__()
        self.db, self.files, self.clock, self.meta = db, files, FakeClock(), LocalMeta(db, create=True)
        for name in MVCC_FAMILIES:
            db.family(name, create=True)
        self.storage = self.runtime = self
        self.now_ns = self.clock.monotonic_ns
        self.timestamps = HeardTimestamps(self.clock)
        self.flushed, self.cuts = [], 0
        self.garbage = GarbageCollector(self, self.timestamps, self)
        self.left, self.right = Replica(self, Region(1, b"", b"m")), Replica(self, Region(2, b"m", b""))

    def hosted(self):
        return [self.left, self.right]

    def cut_logs(self):
        self.cuts += 1

    def tick(self, after_ns=0, safe=None):
        """Pass time, and run a tick with its background work. Return the number of sweeps that have ended."""
        before = self.garbage.sweeps
        self.clock.advance_ns(after_ns)
        if safe is not None:
            self.timestamps.safe_point = safe
        self.garbage.tick()
        self.work()
        return self.garbage.sweeps - before

    def versions(self):
        return [split_versioned_key(key)[0] for key, _ in self.db.family("write").scan()]


@pytest.fixture
def store():
    with nokv.open("db", files=(files := CrashFiles()), executor=StepExecutor(inline=True)) as db:
        yield SweepingStore(db, files)


def test_a_region_is_swept_when_its_writes_are_below_the_safe_point(store):
    store.left.write(b"a")
    ts = store.left.write(b"a")
    store.right.write(b"z", noted=False)
    store.right.write(b"z", noted=False)
    assert [store.tick(), store.tick(safe=ts - 1), store.tick(safe=ts)] == [0, 0, 1]
    assert store.versions() == [b"a", b"z", b"z"] and store.garbage.deletes == 1
    assert store.left.applier.collected_ts == read_collected(store.db, 1) == ts
    assert store.garbage._regions == {} and store.tick(REST_MAX_NS) == 0


@linux
def test_the_background_thread_reads_from_the_disk_what_the_store_then_deletes(tmp_path):
    with nokv.open(tmp_path, compression="none", executor=StepExecutor(inline=True)) as db:
        store, keys = SweepingStore(db, None), [b"a" + Random(number).randbytes(400) for number in range(6000)]
        store.left.write(*keys)
        store.timestamps.safe_point = store.left.write(*keys)
        db.compact()
        store.garbage.tick()
        evict(tmp_path, next(tmp_path.glob("*.sst")).stat().st_size)
        work, done = store.jobs.pop()
        found = []
        in_background = bytes_read_by(found.append(work()) or True for _ in range(1))
        assert bytes_read_by(done(found[0], None) or True for _ in range(1)) < 1 << 20  # program code counts too
        assert in_background > 1 << 20 and store.garbage.deletes > 3000


def swept_with_a_newer_write(store, keys, takes_ns=0):
    """Sweep the left region once. A write above the safe point keeps its statistics alive."""
    ts = store.left.write(*(b"%04d" % number for number in range(keys)))
    store.tick()
    store.left.write(b"a")
    store.timestamps.safe_point = ts
    store.garbage.tick()
    store.clock.advance_ns(takes_ns)
    store.work()
    assert store.garbage.sweeps == 1


@pytest.mark.parametrize(("takes_ns", "rest_ns"), [(0, REST_MIN_NS), (REST_MIN_NS, REST * REST_MIN_NS)])
def test_the_collector_rests_between_two_sweeps(store, takes_ns, rest_ns):
    swept_with_a_newer_write(store, 1, takes_ns)
    assert [store.tick(rest_ns - 1, safe=99), store.tick(1)] == [0, 1]


@pytest.mark.parametrize("by", ["count", "size", "time"])
def test_a_large_region_waits_until_a_sweep_is_worth_it(store, by):
    swept_with_a_newer_write(store, 1)
    store.garbage._regions[store.left].seen = 3 * WORTH
    store.garbage.written(store.left, 0, 2 * garbage.WRITE_BYTES - 1)
    assert store.tick(REST_MIN_NS, safe=99) == 0
    if by == "time":
        assert [store.tick(REST_MAX_NS - REST_MIN_NS - 1), store.tick(1)] == [0, 1]
    else:
        store.garbage.written(store.left, by == "count", garbage.WRITE_BYTES * (by == "size"))
        assert [store.tick(MARK_NS - 1), store.tick(1)] == [0, 1]


def test_the_samples_of_a_region_are_bounded_and_keep_the_oldest(store):
    first = store.left.write(b"a")
    for _ in range(3 * garbage.MARKS_MAX):
        store.tick(MARK_NS)
        store.tick(MARK_NS)
        store.left.write(b"a")
        assert len(store.garbage._regions[store.left].all_keys.marks) <= garbage.MARKS_MAX
    assert len(store.garbage._regions[store.left].all_keys.marks) > garbage.MARKS_MAX // 2
    assert store.tick(safe=first) == 1


@pytest.mark.parametrize("leads", [True, False])
def test_an_idle_region_is_swept_again_for_a_value_that_expires(store, leads):
    store.left.is_leader = leads
    store.left.write(b"b", expires_ms=9)
    assert store.tick(safe=store.left.write(b"a", expires_ms=7)) == 1
    assert store.tick(REST_MAX_NS - 1, safe=7 << 18) == 0 and store.tick(1, safe=(7 << 18) - 1) == 0
    assert store.left.passed == 0 and store.tick(safe=7 << 18) == 0
    assert (store.left.passed, store.flushed) == ((1, [store.left]) if leads else (0, []))
    store.left.applied.max_ts = 7 << 18
    assert store.tick() == 1 and store.versions() == [b"b"]


def test_a_deleted_range_is_swept_as_soon_as_the_safe_point_has_passed_it(store):
    store.db.put_many({b"b": b"promoted", b"d": b"promoted"})
    swept_with_a_newer_write(store, 9 * WORTH)
    store.left.write(b"0001", b"b", b"c", noted=False)
    ts = store.left.delete_range(b"b", b"c")
    later = store.left.delete_range(b"c", b"d")
    assert [store.tick(safe=ts), store.tick(REST_MIN_NS, safe=ts - 1), store.tick(safe=ts)] == [0, 0, 1]
    assert store.versions().count(b"0001") == 2 and store.versions()[-2:] == [b"a", b"c"]
    assert list(store.db.keys()) == [b"d"] and store.left.applier.collected_ts == ts
    assert [one.commit_ts for one in store.left.applier.view.ranges.tombstones.values()] == [later]
    assert store.db.family("lock").count() == 1 and store.tick(REST_MIN_NS) == 0


def test_a_promise_keeps_versions_for_a_minute(store):
    store.left.applied.max_ts = 1 << 28
    store.timestamps.pin(store.left.write(b"a"))
    ts = store.left.write(b"a")
    store.timestamps.safe_point = ts
    assert store.timestamps.collectable()[0] == 1 << 28
    assert [store.tick(PIN_NS - 1, safe=ts), store.tick(1)] == [0, 1]


def test_replicas_are_swept_once_after_a_start_and_one_at_a_time(store):
    unwritten, gone = Replica(store, Region(3, b"", b"m")), Replica(store, Region(4, b"", b"m"))
    for replica, key in ((store.left, b"a"), (store.right, b"z"), (gone, b"b")):
        replica.write(key, noted=False)
    gone.hosted = False
    for replica in (unwritten, gone, store.left, store.right):
        store.garbage.opened(replica)
    store.garbage.written(gone, 1, 0)
    assert [store.tick(), store.tick(safe=9), store.tick()] == [0, 0, 0] and store.garbage._regions == {}
    store.garbage.tick()
    store.clock.advance_ns(1000)
    store.garbage.tick()
    assert len(store.jobs) == 1
    store.work()
    assert [store.tick(REST * 1000 - 1), store.tick(1), store.tick(REST_MAX_NS)] == [0, 1, 0]


def test_garbage_follows_splits_and_merges(store):
    store.left.write(b"a", b"z")
    store.tick()
    store.garbage.split(store.left, store.right)
    assert [store.tick(safe=9), store.tick(), store.tick()] == [1, 1, 0]
    store.right.write(b"z")
    store.garbage.merged(store.left, store.right)
    assert list(store.garbage._regions) == [store.left] and [store.tick(), store.tick()] == [1, 0]
    store.garbage.opened(store.right)
    store.right.hosted = False
    store.garbage.merged(store.left, store.right)
    assert [store.tick(), store.tick()] == [0, 1]


@pytest.mark.parametrize("why", ["another view", "removed", "no room", "no room for a range", "an error"])
def test_a_sweep_that_is_interrupted_deletes_nothing_and_is_repeated(store, why, monkeypatch):
    def full(*_):
        raise Busy("no room")

    store.db.put(b"c", b"promoted")
    store.left.write(b"a")
    store.left.write(b"a")
    if why == "no room for a range":
        store.left.delete_range(b"", b"d")
    store.timestamps.safe_point = 9
    with monkeypatch.context() as patch:
        if why.startswith("no room"):
            patch.setattr(GarbageCollector, "_write", full)
        store.garbage.tick()
        store.left.hosted = why != "removed"
        if why == "another view":
            store.left.applier.view = RegionView(store.db, b"", b"m")
        if why == "an error":
            with pytest.raises(OSError, match="disk"):
                store.jobs.pop()[1](None, OSError("disk"))
        store.work()
    assert store.garbage.sweeps == 1 and len(store.versions()) == 2
    store.left.hosted = True
    assert store.tick(REST_MIN_NS) == 1 and len(store.versions()) < 2


def test_a_long_sweep_goes_in_steps(store, monkeypatch):
    monkeypatch.setattr(garbage, "SEARCH_ENTRIES", 8)
    monkeypatch.setattr(garbage, "DELETE_ENTRIES", 4)
    keys = [b"%02d" % number for number in range(40)]
    store.left.write(*keys)
    store.timestamps.safe_point = store.left.write(*keys[20:])
    store.garbage.tick()
    left = []
    while store.jobs:
        work, done = store.jobs.pop()
        done(work(), None)
        left.append(len(store.versions()))
    assert left[:2] == [60, 60] and left[-1] == 40 and len(set(left)) > 7


def test_sweeps_that_were_asked_for_come_one_after_the_other(store):
    done = []
    store.garbage.sweep_now(store.left, lambda: done.append("without a safe point"))
    store.timestamps.safe_point = 9
    store.garbage.sweep_now(store.left, lambda: done.append("left"))
    store.garbage.sweep_now(store.right, lambda: done.append("removed"))
    store.right.hosted = False
    assert len(store.jobs) == 1 and done == ["without a safe point"]
    store.work()
    assert done[1:] == ["left", "removed"] and store.garbage.sweeps == 1


@pytest.mark.parametrize(("bounds", "left"), [((b"", b""), 2), ((b"", b"b"), 3), ((b"x", b""), 3)])
def test_compact_sweeps_the_regions_of_its_range_and_rewrites_their_tables(store, bounds, left):
    for _ in range(2):
        store.left.write(b"a")
        store.right.write(b"z")
        store.db.flush()
    store.timestamps.safe_point, tables = 9, set(store.files.listdir("db"))

    async def main():
        task = asyncio.create_task(compact(store, *bounds))
        while not task.done():
            await asyncio.sleep(0)
            assert not (store.cuts and store.jobs)
            store.work()
        await task

    VirtualLoop().run(main(), 1)
    assert (len(store.versions()), store.cuts) == (left, 1)
    assert not {name for name in tables if name.endswith(".sst")} & set(store.files.listdir("db"))


@pytest.mark.parametrize("locked", [False, True])
def test_the_long_value_of_a_lock_survives_a_sweep_of_its_neighbours(store, locked):
    keys = [b"%02d" % number for number in range(40)]
    store.left.write(*keys)
    ts = store.left.write(*keys, expires_ms=1)
    store.db.family("default").put(versioned_key(b"20-locked", ts), b"long")
    store.locked_keys, store.left.applied.max_ts = ["a key"] * locked, 1 << 18
    store.tick(safe=1 << 18)
    assert store.versions() == [] and store.db.family("default").count() == locked


def test_a_whole_sweep_counts_the_entries_that_it_leaves(store):
    swept_with_a_newer_write(store, 100)
    stats = store.garbage._regions[store.left]
    assert 100 <= (seen := stats.seen) < 250
    store.left.write(b"b", noted=False)
    stats.all_keys.marks.clear()
    stats.unwatched.marks.clear()
    store.tick(REST_MIN_NS, safe=store.left.delete_range(b"b", b"c"))
    assert store.garbage.sweeps == 2 and seen - 5 < stats.seen < seen
