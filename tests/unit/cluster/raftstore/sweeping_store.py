"""A store whose sweeps the test drives."""

from types import SimpleNamespace

import pytest

import nokv
from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.mvcc import encode_write, split_versioned_key, versioned_key
from nokv.cluster.mvcc import MVCC_FAMILIES
from nokv.cluster.mvcc.ranges import RangeKind, RangeRecord, encode_range
from nokv.cluster.mvcc.view import RegionView
from nokv.cluster.raftstore.garbage import GarbageCollector
from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.rpc.region import Region
from tests.support.fakes.clock import FakeClock
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles
from tests.unit.cluster.raftstore.stepped_runtime import SteppedRuntime

TICK_NS = 50_000_000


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
        batch, family = WriteBatch(), self.store.db.family("write").id
        for key in keys:
            batch.put(versioned_key(key, ts), encode_write(1, ts, b"", **more), family)
        self.store.db.write(batch)
        if noted:
            self.store.garbage.written(self, len(keys), 0, batch)
        return ts

    def reshape(self, low, high):
        self.region = Region(self.region_id, low, high)
        self.applier.view = RegionView(self.store.db, low, high)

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

    def settle(self, safe=None):
        """Tick for ten seconds."""
        for _ in range(200):
            self.tick(TICK_NS, safe)

    def versions(self):
        return [split_versioned_key(key)[0] for key, _ in self.db.family("write").scan()]


@pytest.fixture
def store():
    with nokv.open("db", files=(files := CrashFiles()), executor=StepExecutor(inline=True)) as db:
        yield SweepingStore(db, files)
