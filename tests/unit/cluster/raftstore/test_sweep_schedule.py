"""When the garbage collector sweeps a region, on a real engine. The test runs its background work by hand."""

import asyncio
from random import Random

import pytest

import nokv
from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.mvcc import versioned_key
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore import garbage
from nokv.cluster.raftstore.garbage import PACE, SHARE, GarbageCollector
from nokv.cluster.raftstore.meta.collected import read_collected
from nokv.cluster.raftstore.plans import sweeps
from nokv.cluster.raftstore.plans.sweeps import COOLDOWN_MAX_NS, COOLDOWN_MIN_NS, ENTRIES_PER_WRITE, MARK_NS
from nokv.cluster.raftstore.replica.timestamps import PIN_NS
from nokv.cluster.raftstore.service.compaction import compact
from nokv.cluster.timestamps import compose
from nokv.errors import Busy
from nokv.rpc.region import Region
from tests.sim.control.host import VirtualLoop
from tests.support.fakes.executor import StepExecutor
from tests.unit.cluster.raftstore import sweeping_store
from tests.unit.cluster.raftstore.sweeping_store import TICK_NS, Replica, SweepingStore
from tests.unit.engine.cold_reads import bytes_read_by, evict, linux

store = sweeping_store.store

SECTION = 200


@pytest.fixture
def steps(store, monkeypatch):
    """Make the sections small. Return a list that gets (entries read, True if on the store's thread) for each step."""
    made, sweep = [], garbage.sweep

    def counted(*arguments, **options):
        found = sweep(*arguments, **options)
        made.append((found[2], options["batch"] is not None))
        store.clock.advance_ns(found[2] * store.entry_ns)
        return found

    store.entry_ns = 0
    monkeypatch.setattr(garbage, "sweep", counted)
    monkeypatch.setattr(garbage, "SEARCH_ENTRIES", SECTION // 2)
    monkeypatch.setattr(garbage, "DELETE_ENTRIES", SECTION // 2)
    monkeypatch.setattr(sweeps, "SECTION_ENTRIES", SECTION)
    return made


def entries_of(steps):
    return sum(entries for entries, _ in steps)


def names(prefix, count):
    return [prefix + b"%04d" % number for number in range(count)]


@pytest.fixture
def large(store, steps):
    """Return a replica of all keys that has twenty sections, and no garbage."""
    store.left.reshape(b"", b"")
    store.settle(store.left.write(*names(b"b", 10 * SECTION), *names(b"y", 10 * SECTION)))
    store.settle()
    assert not store.garbage._regions
    steps.clear()
    return store.left


def test_a_region_is_swept_when_its_writes_are_below_the_safe_point(store):
    store.left.write(b"a")
    ts = store.left.write(b"a")
    store.right.write(b"z", noted=False)
    store.right.write(b"z", noted=False)
    assert [store.tick(), store.tick(safe=ts - 1), store.tick(safe=ts)] == [0, 0, 1]
    assert store.versions() == [b"a", b"z", b"z"] and store.garbage.deletes == 1
    assert store.left.applier.collected_ts == read_collected(store.db, 1) == ts
    assert store.tick(COOLDOWN_MAX_NS) == 0 and store.garbage._regions == {}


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


def swept_with_a_newer_write(store, keys):
    """Sweep the left region once. A write above the safe point keeps its statistics alive."""
    ts = store.left.write(*names(b"", keys))
    store.tick()
    store.left.write(b"a")
    assert store.tick(safe=ts) == 1


def test_a_section_rests_between_two_sweeps(store):
    swept_with_a_newer_write(store, 1)
    assert [store.tick(COOLDOWN_MIN_NS - 1, safe=99), store.tick(MARK_NS)] == [0, 1]


@pytest.mark.parametrize("by", ["count", "size", "time"])
def test_a_section_waits_until_a_sweep_is_worth_it(store, by):
    swept_with_a_newer_write(store, 3 * ENTRIES_PER_WRITE - 10)
    store.garbage.written(store.left, 0, 2 * garbage.WRITE_BYTES - 1, WriteBatch())
    assert store.tick(COOLDOWN_MIN_NS, safe=99) == 0
    if by == "time":
        assert [store.tick(COOLDOWN_MAX_NS - COOLDOWN_MIN_NS - 1), store.tick(MARK_NS)] == [0, 1]
    else:
        store.garbage.written(store.left, by == "count", garbage.WRITE_BYTES * (by == "size"), WriteBatch())
        assert [store.tick(MARK_NS - 1), store.tick(1)] == [0, 1]


def test_the_samples_of_a_region_are_bounded_and_keep_the_oldest(store, monkeypatch):
    monkeypatch.setattr(sweeps, "SAMPLE_WRITES", 1)
    first, keys = store.left.write(b"a"), names(b"a", 20)
    for _ in range(3 * sweeps.MARKS_MAX):
        store.tick(MARK_NS)
        store.left.write(*keys)
    marks = store.garbage._regions[store.left].plan._recent
    assert sweeps.MARKS_MAX // 2 < len(marks) <= sweeps.MARKS_MAX
    assert max(len(mark.keys) for mark in marks) <= sweeps.MARK_KEYS_MAX
    assert store.garbage.writes_kept() == 1 + 3 * sweeps.MARKS_MAX * len(keys)
    assert store.tick(safe=first) == 1


@pytest.mark.parametrize("leads", [True, False])
def test_an_idle_region_is_swept_again_for_a_value_that_expires(store, leads):
    store.left.is_leader = leads
    store.left.write(b"b", expires_ms=9)
    assert store.tick(safe=store.left.write(b"a", expires_ms=7)) == 1
    assert store.tick(COOLDOWN_MIN_NS, safe=compose(7) - 1) == 0
    assert store.left.passed == 0 and store.tick(MARK_NS, safe=compose(7)) == 0
    assert (store.left.passed, store.flushed) == ((1, [store.left]) if leads else (0, []))
    store.left.applied.max_ts = compose(7)
    assert store.tick(MARK_NS) == 1 and store.versions() == [b"b"]


def test_a_sweep_of_a_large_region_reads_only_around_the_keys_that_were_written(store, steps, large):
    for _ in range(2):
        ts = large.write(*names(b"queue", 40))
    store.settle(ts)
    assert len(store.versions()) == 20 * SECTION + 40 and entries_of(steps) < 3 * SECTION


def test_values_that_expire_in_a_large_region_go_soon(store, steps, large):
    store.settle(large.write(*names(b"queue", 40), expires_ms=5))
    large.applied.max_ts = compose(5)
    store.settle(compose(5))
    assert len(store.versions()) == 20 * SECTION and entries_of(steps) < 5 * SECTION


def test_values_that_expire_one_by_one_cause_ever_fewer_sweeps(store):
    for number in range(2000):
        store.left.write(b"%04d" % number, expires_ms=1000 * (number + 1))
    for second in range(32):
        store.left.applied.max_ts = compose(1000 * second + 500)
        store.tick(COOLDOWN_MIN_NS, store.left.applied.max_ts)
    assert store.garbage.sweeps == 6 and len(store.versions()) == 2000 - 31


def test_a_write_that_the_sample_has_missed_is_swept_in_the_end(store, large):
    large.write(b"b0000")
    store.settle(large.write(b"y0000"))
    assert len(store.versions()) == 20 * SECTION + 2
    store.clock.advance_ns(COOLDOWN_MAX_NS)
    store.settle()
    assert len(store.versions()) == 20 * SECTION and not store.garbage._regions


@pytest.mark.parametrize("target", ["lower", "upper"])
def test_the_sections_and_their_garbage_follow_a_split_and_a_merge(store, steps, large, target):
    upper = store.right
    ts = upper.applied.max_ts = large.write(*names(b"y", 40))
    store.tick(MARK_NS)
    large.reshape(b"", b"m")
    store.garbage.opened(upper)
    store.garbage.split(large, upper)
    store.settle(ts)
    assert len(store.versions()) == 20 * SECTION and entries_of(steps) < 3 * SECTION

    stays, goes = (large, upper) if target == "lower" else (upper, large)
    large.write(*names(b"b", 40))
    ts = large.applied.max_ts = upper.write(*names(b"y", 40))
    stays.reshape(b"", b"")
    goes.hosted = False
    store.garbage.merged(stays, goes, goes.region)
    store.settle(ts)
    assert len(store.versions()) == 20 * SECTION and entries_of(steps) < 7 * SECTION


def test_all_regions_of_a_store_share_one_budget(store, steps):
    store.entry_ns = 1_000_000
    replicas = [Replica(store, Region(n, b"%02d" % n, b"%02d" % (n + 1))) for n in range(16)]
    for replica in replicas:
        replica.write(*names(replica.region.start_key, SECTION), noted=False)
        store.garbage.opened(replica)
    began_ns = store.now_ns()
    store.settle(9)
    share = entries_of(steps) * store.entry_ns / (store.now_ns() - began_ns)
    assert 0.8 / SHARE < share < 1.4 / SHARE


@pytest.mark.long(ci=True)
def test_slow_sweeps_keep_pace_with_the_writes(store, steps, monkeypatch):
    monkeypatch.setattr(sweeps, "SAMPLE_WRITES", 1)
    store.entry_ns, keys, random = 1_000_000, names(b"a", 1000), Random(1)
    for _ in range(200):
        store.tick(TICK_NS, store.left.write(*random.sample(keys, 20)))
        store.db.compact()  # Until then, the deletes themselves count as entries.
    assert len(store.versions()) < 1.5 * len(keys) and entries_of(steps) < 1.3 * PACE * 200 * 20


def test_a_step_on_the_stores_thread_is_longer_only_beside_large_batches(store, steps):
    for _ in range(2):
        ts = store.left.write(*names(b"a", 60))
    store.tick(safe=ts)
    assert next(entries for entries, on_thread in steps if on_thread) >= 119
    steps.clear()
    for key in names(b"a", 60):
        ts = store.left.write(key)
    store.settle(ts)
    assert len(store.versions()) == 60 and max(entries for entries, on_thread in steps if on_thread) <= SECTION // 2


def test_a_lagging_replica_removes_the_promoted_value_behind_a_late_commit(store):
    store.db.put_many({b"a": b"promoted", b"b": b"promoted", b"c": b"promoted"})
    store.left.write(b"a")
    assert store.tick(safe=99) == 1
    store.left.write(b"b")
    assert store.tick(COOLDOWN_MIN_NS) == 1 and list(store.db.keys()) == [b"c"]


def test_a_deleted_range_is_swept_as_soon_as_the_safe_point_has_passed_it(store):
    store.db.put_many({b"b": b"promoted", b"d": b"promoted"})
    swept_with_a_newer_write(store, 9 * ENTRIES_PER_WRITE)
    store.left.write(b"0001", b"b", b"c", noted=False)
    ts = store.left.delete_range(b"b", b"c")
    later = store.left.delete_range(b"c", b"d")
    assert [store.tick(COOLDOWN_MIN_NS, safe=ts - 1), store.tick(safe=ts)] == [0, 1]
    assert store.versions().count(b"0001") == 2 and store.versions()[-2:] == [b"a", b"c"]
    assert list(store.db.keys()) == [b"d"] and store.left.applier.collected_ts == ts
    assert [one.commit_ts for one in store.left.applier.view.ranges.tombstones.values()] == [later]
    assert store.db.family("lock").count() == 1 and store.tick(COOLDOWN_MIN_NS) == 0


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
    store.garbage.written(gone, 1, 0, WriteBatch())
    assert [store.tick(), store.tick(safe=9)] == [0, 0] and store.garbage._regions == {}
    store.garbage.tick()
    store.garbage.tick()
    assert len(store.jobs) == 1 and list(store.garbage._regions) == [store.left]
    store.work()
    assert [store.tick(), store.tick(COOLDOWN_MAX_NS)] == [1, 0]


@pytest.mark.parametrize("change", ["split", "merge"])
def test_the_sweep_after_a_start_follows_a_split_or_a_merge(store, change):
    for _ in range(2):
        store.left.write(b"z", noted=False)
        store.right.write(b"y", noted=False)
    store.garbage.opened(store.right)
    if change == "split":
        store.garbage.opened(store.left)
        store.garbage.split(store.left, store.right)
    else:
        store.left.reshape(b"", b"")
        store.right.hosted = False
        store.garbage.merged(store.left, store.right, store.right.region)
    store.settle(9)
    assert store.versions() == [b"y", b"z"]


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
    assert store.tick(COOLDOWN_MIN_NS) == 1 and len(store.versions()) < 2


def test_a_long_sweep_goes_in_steps(store, monkeypatch):
    monkeypatch.setattr(garbage, "SEARCH_ENTRIES", 8)
    monkeypatch.setattr(garbage, "DELETE_ENTRIES", 4)
    monkeypatch.setattr(garbage, "APPLY_ENTRIES", 0)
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
