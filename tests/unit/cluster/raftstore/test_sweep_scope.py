"""How much of a store a compaction rewrites, and what the garbage collector keeps."""

import asyncio
from dataclasses import replace

import pytest

import nokv
from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.mvcc import encode_write, versioned_key
from nokv.cluster.mvcc.locks import KIND_PUT
from nokv.cluster.raftstore.meta.collected import read_collected
from nokv.cluster.raftstore.plans.sweeps import MARK_NS
from nokv.cluster.raftstore.replica.timestamps import PIN_NS
from nokv.cluster.raftstore.service.compaction import PASSES_MAX, compact
from tests.sim.control.host import VirtualLoop
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles
from tests.unit.cluster.raftstore.sweeping_store import SweepingStore


@pytest.fixture
def store():
    with nokv.open("db", files=(files := CrashFiles()), executor=StepExecutor(inline=True)) as db:
        yield SweepingStore(db, files)


def tables(store):
    return {name for name in store.files.listdir("db") if name.endswith(".sst")}


def run_compact(store, start=b"", end=b""):
    async def main():
        task = asyncio.create_task(compact(store, start, end))
        while not task.done():
            await asyncio.sleep(0)
            store.work()
        await task

    VirtualLoop().run(main(), 1)


@pytest.mark.parametrize(("bounds", "is_whole"), [((b"", b""), True), ((b"", b"b"), False), ((b"x", b""), False)])
def test_only_a_compaction_without_bounds_rewrites_the_tables_outside_the_regions(store, bounds, is_whole):
    for value in (b"old", b"new"):
        store.db.family("left behind", create=True).put(b"key", value)
        store.db.flush()
    before = tables(store)

    run_compact(store, *bounds)
    assert before.isdisjoint(tables(store)) == is_whole


@pytest.mark.parametrize(("changes", "sweeps"), [(0, 1), (1, 2), (2 * PASSES_MAX, PASSES_MAX)])
def test_a_compaction_sweeps_a_changed_region_again_but_not_forever(store, monkeypatch, changes, sweeps):
    swept, sweep_now = [], store.garbage.sweep_now

    def sweep_and_change(peer, done):
        swept.append(peer)
        sweep_now(peer, done)
        if peer is store.left and swept.count(peer) <= changes:
            epoch = peer.region.epoch
            peer.region = replace(peer.region, epoch=replace(epoch, version=epoch.version + 1))

    monkeypatch.setattr(store.garbage, "sweep_now", sweep_and_change)
    store.timestamps.safe_point = store.left.write(b"a")
    run_compact(store)
    assert (swept.count(store.left), swept.count(store.right), store.cuts) == (sweeps, 1, 1)


def test_the_writes_above_the_safe_point_are_counted_as_kept(store):
    ts = store.left.write(b"a", b"b")
    store.tick()
    store.left.write(b"c", b"d", b"e")
    store.right.applied.max_ts = 99
    store.right.write(b"z")
    assert store.garbage.writes_kept() == 6
    store.tick(MARK_NS, safe=ts)
    assert store.garbage.writes_kept() == 4


def test_a_sweep_on_request_keeps_the_versions_that_were_promised(store):
    store.left.applied.max_ts = 1 << 28
    store.timestamps.pin(store.left.write(b"a"))
    store.timestamps.safe_point = store.left.write(b"a")
    for after_ns, versions in ((PIN_NS - 1, 2), (1, 1)):
        store.clock.advance_ns(after_ns)
        store.garbage.sweep_now(store.left, lambda: None)
        store.work()
        assert len(store.versions()) == versions


@pytest.mark.parametrize("asked", [False, True])
def test_a_promise_above_the_safe_point_does_not_let_a_sweep_pass_the_safe_point(store, asked):
    ts = store.left.write(b"a")
    store.tick()
    store.left.write(b"a")
    store.timestamps.pin(1 << 30)
    store.timestamps.safe_point = ts
    if asked:
        store.garbage.sweep_now(store.left, lambda: None)
    store.tick()
    assert (store.garbage.sweeps, len(store.versions())) == (1, 2)


def test_the_collected_timestamp_never_falls(store):
    store.left.write(b"a")
    store.left.applier.collected_ts = 50
    assert store.tick(safe=store.left.write(b"a")) == 1
    assert (store.versions(), store.left.applier.collected_ts) == ([b"a"], 50)


def test_a_sweep_removes_a_promoted_value_that_was_overwritten(store):
    store.db.put_many({b"a": b"overwritten", b"b": b"current"})
    assert store.tick(safe=store.left.write(b"a")) == 1
    assert (list(store.db.keys()), store.versions()) == ([b"b"], [b"a"])


def test_a_crash_that_loses_a_version_also_undoes_the_sweep_of_the_one_before_it(store):
    """Applied entries are not in the engine's log, so the deletes that rely on them must not be either."""
    store.left.write(b"a")
    store.db.flush()
    ts = store.left.applied.max_ts = store.left.applied.max_ts + 1
    batch = WriteBatch()
    batch.put(versioned_key(b"a", ts), encode_write(KIND_PUT, ts, b""), store.db.family("write").id)
    store.db.write(batch, log=False)
    assert store.tick(safe=ts) == 1 and store.garbage.deletes == 1
    store.db.put(b"later", b"", sync=True)
    with nokv.open("db", files=store.files.crash_clone(), executor=StepExecutor(inline=True)) as db:
        assert list(db.family("write").keys()) == [versioned_key(b"a", ts - 1)] and read_collected(db, 1) == 0
