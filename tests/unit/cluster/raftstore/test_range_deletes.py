"""Range locks and tombstones in real stores: other writers, splits, merges, snapshots, restarts and disk space."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from nokv.cluster.keyspace import Keyspace
from nokv.cluster.mvcc import FAMILY_LOCK, FAMILY_WRITE
from nokv.cluster.mvcc.requests import (
    Resolve,
    StepKind,
)
from nokv.cluster.mvcc.steps import Outcome
from nokv.cluster.raftstore.replica.step_queue import StepQueue
from nokv.errors import KeyLocked, KeyNotInRegion, NotFound, UsageError
from tests.unit.cluster.raftstore.garbage import collect, records
from tests.unit.cluster.raftstore.range_locks import delete, lock, send
from tests.unit.cluster.raftstore.steps import START, do

from .sim import Sim


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    sim.seed({b"a": b"promoted", b"n": b"promoted", b"z": b"promoted"})
    yield sim
    sim.check()
    sim.close()


def test_a_range_lock_waits_for_transactions_and_keeps_new_ones_out(sim: Sim) -> None:
    commit_ts = do(sim, StepKind.PREWRITE, START - 9, b"m").ts
    assert lock(sim, b"b", b"y").outcome is Outcome.LOCKED
    assert do(sim, StepKind.PREWRITE, START + 1, b"c").outcome is Outcome.LOCKED
    assert lock(sim, b"x", b"", START + 2).outcome is Outcome.LOCKED
    assert isinstance(sim.get([b"n"])[0], KeyLocked) and sim.get([b"a", b"z"]) == [b"promoted"] * 2
    assert do(sim, StepKind.COMMIT, START - 9, b"m", ts=commit_ts).outcome is Outcome.DONE
    deleted_ts = delete(sim, b"b", b"y")
    assert sim.get([b"m", b"n"]) == [None, None]
    assert sim.get([b"m", b"n"], ts=deleted_ts - 1) == [b"v", b"promoted"]
    assert do(sim, StepKind.PREWRITE, deleted_ts - 1, b"c").outcome is Outcome.CONFLICT
    assert sim.put({b"n": b"again"}) > deleted_ts and sim.get([b"n"]) == [b"again"]


def test_ranges_follow_a_split_a_merge_a_snapshot_and_a_restart(sim: Sim) -> None:
    commit_ts = lock(sim, b"", b"y").ts
    child = sim.split(b"m")[1].region_id
    send(sim, Resolve(START, [], commit_ts=commit_ts))
    assert sim.get([b"a"]) == [None] and isinstance(sim.get([b"n"], region_id=child)[0], KeyLocked)
    send(sim, Resolve(START, [], commit_ts=commit_ts), child)
    sim.merge(1, child)
    sim.expand(sim.empty(2).store_id, 102)
    sim.stores[1].store.timestamps.safe_point = commit_ts  # one replica collects, and the other does not
    sim.loop.run_for(5.0)
    assert [records(store, FAMILY_LOCK) for store in sim.stores.values()] == [0, 2]
    for store in sim.stores.values():
        store.restart()
    assert sim.scan() == ([(b"z", b"promoted")], False)
    sim.settle()
    assert sim.stores[1].digest() == sim.stores[2].digest()


@pytest.mark.sample(1)
@pytest.mark.parametrize("by_range", [True, False])
def test_deleted_data_frees_its_space_after_a_restart_without_writes(
    sim: Sim, monkeypatch: pytest.MonkeyPatch, by_range: bool
) -> None:
    monkeypatch.setattr("nokv.engine.compaction.cleanup.WASTE_BYTES_MIN", 1)
    store, rng = sim.stores[1], random.Random(1)
    keys = [b"row%04d" % number for number in range(1000)]
    sim.put({key: rng.randbytes(500) for key in keys})
    store.db.flush()
    full = store.db.table_bytes()
    deleted_ts = delete(sim, b"r", b"s") if by_range else sim.put(dict.fromkeys(keys))
    store.restart()
    collect(sim, deleted_ts)
    assert records(store, FAMILY_WRITE) == records(store, FAMILY_LOCK) == 0
    for _ in range(5):
        store.db._writable().reclaimer.tick(store.db, 1)
        store.executor.drain()
    assert store.db.table_bytes() < full / 10


def test_a_dropped_family_stays_closed(sim: Sim) -> None:
    space = Keyspace("dropped", 256)
    written_ts = sim.put({space.wrap(b"k"): b"v"})
    assert sim.scan(b"z") == ([(b"z", b"promoted")], False)
    dropped_ts = delete(sim, *space.bounds(b"", b""), drops_family=True)
    assert sim.get([space.wrap(b"k")], ts=written_ts) == [b"v"]
    collect(sim, dropped_ts)
    assert records(sim.stores[1]) == 0
    sim.stores[1].db.flush()
    sim.stores[1].restart()
    for call in (
        lambda: sim.get([space.wrap(b"k")]),
        lambda: sim.put({space.wrap(b"k"): b"v"}),
        lambda: do(sim, StepKind.PREWRITE, dropped_ts + 1, space.wrap(b"k")),
    ):
        with pytest.raises(NotFound):
            call()


def test_writes_beside_a_dropped_family_are_not_checked_key_by_key(sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
    delete(sim, *Keyspace("dropped", 256).bounds(b"", b""), drops_family=True)
    monkeypatch.delattr(StepQueue, "sort")
    sim.put({b"a": b"v", Keyspace("kept", 257).wrap(b"k"): b"v"})


def test_what_a_store_refuses(sim: Sim) -> None:
    sim.split(b"m")
    with pytest.raises(KeyNotInRegion):
        lock(sim, b"a", b"")
    for low, high, drops in ((b"b", b"a", False), (b"a", b"b", True)):
        with pytest.raises(UsageError):
            lock(sim, low, high, drops_family=drops)
