"""The data of a replica comes and goes without work for each key, whenever its store crashes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from nokv.cluster.raft import Entry
from nokv.cluster.raft.confchange import encode_conf_change
from nokv.cluster.raftstore.data.digest import region_digest
from nokv.rpc.region import Peer, Region, RegionState
from tests.unit.cluster.raftstore.sim import Sim, SimStore

PLAIN = {b"key-%04d" % number: b"value-%d" % number for number in range(1000)}


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = Sim(tmp_path)
    sim.seed(PLAIN).db.compact()
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, store_id * 100 + 1)
    yield sim
    sim.check()
    sim.close()


def deletes(store: SimStore) -> int:
    store.db.flush()
    return sum(table.properties["deletes"] for level in store.db._view.version.levels for table in level)


def leave_again(store: SimStore) -> None:
    """Tell a replica of its removal again, if a crash before the flush of its tombstone has brought it back."""
    for lost in store.store.storage.lost:
        store.store.replicas.leave(lost)


def lose_a_key(sim: Sim) -> None:
    """Remove a key from the first two stores as garbage collection does, so that no snapshot mentions it."""
    for store_id in (1, 2):
        sim.stores[store_id].db.delete(b"key-0007")
        sim.stores[store_id].db.compact()


@pytest.mark.sample(1)
@pytest.mark.parametrize("crash", ["snapshot-before-publish", "snapshot-after-publish"])
def test_a_snapshot_replaces_the_old_keys_in_one_step(sim: Sim, crash: str) -> None:
    leader, store = sim.leader(), sim.stores[3]
    store.crash()
    for number in range(3):
        sim.put({b"new-%d" % number: b"v"})
    lose_a_key(sim)
    leader.peer().log.compact(leader.peer().applied.index)
    store.may_die, store.failpoints[crash] = True, RuntimeError("the process dies here")
    store.start()
    sim.put({b"after": b"1"})
    sim.loop.run_until(lambda: store.fatal is not None)
    store.fatal = None
    store.restart()
    assert len(store.db) == len(PLAIN) - (crash == "snapshot-after-publish")
    sim.settle()
    assert store.digest() == leader.digest() and deletes(store) < 20
    sim.loop.run_for(2.0)
    assert not list(Path(leader.db.path, "raft/export").iterdir())


@pytest.mark.sample(1)
@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize("crash", ["never", "before the delete", "before its flush", "after its flush"])
def test_a_replica_leaves(sim: Sim, crash: str, returns: bool) -> None:
    store = sim.stores[3]
    store.store.replicas.peer_was_removed(sim.remove(301))
    assert not store.hosts() and len(store.db) == len(PLAIN)
    if "flush" in crash:
        store.delete_outdated()
    if crash == "after its flush":
        store.executor.drain()
    if crash != "never":
        store.restart()
        leave_again(store)
    if returns:  # Without a crash, the replica is back before its old data has been deleted.
        lose_a_key(sim)
        sim.expand(3, 302)
    store.delete_outdated()
    for _ in range(2):
        sim.loop.run_for(1.0)
        store.executor.drain()
        assert store.digest() == sim.leader().digest() if returns else len(store.db) == 0
        assert deletes(store) < 20
        store.restart()


@pytest.mark.sample(1)
@pytest.mark.parametrize("learns_from", ["its log", "another store"])
@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_removed_replica_keeps_its_last_writes_through_a_crash(sim: Sim, learns_from: str, is_flushed: bool) -> None:
    store = sim.stores[3]
    sim.put({b"last": b"write"})
    sim.settle()
    expected, region, applied = store.digest(), store.peer().region, store.peer().applied
    store.store.events._flush_soon = lambda: None  # type: ignore[method-assign]
    if learns_from == "its log":
        change = sim.leader().store.topology.plan_removal(1, 301).entry(region)
        store.peer().apply_now([Entry(applied.term, applied.index + 1, change.entry_kind, encode_conf_change(change))])
    else:
        store.store.replicas.peer_was_removed(region.with_peers(region.peers[:2]))
    assert not store.hosts()
    if is_flushed:
        store.db.flush()
    store.store.tick()
    assert store.raftlog.has_group(1) != is_flushed

    store.restart()
    sim.loop.run_for(2.0)
    leave_again(store)
    assert region_digest(store.db, region, applied.max_ts).digest == expected


def test_only_the_part_that_has_not_returned_is_deleted(sim: Sim) -> None:
    store = sim.stores[3]
    sim.split(b"key-0400")
    sim.loop.run_for(2.0)
    store.store.replicas.peer_was_removed(sim.remove(301))
    store.delete_outdated()
    store.db.flush()
    with store.store.storage.meta.durably() as batch:  # A tombstone from before the split covers both regions.
        store.store.storage.meta.put_region(batch, Region(1, peers=(Peer(301, 3),), state=RegionState.TOMBSTONE))
    store.db.put(b"key-0001", b"left behind", sync=True)
    store.restart()
    sim.loop.run_for(1.0)
    assert list(store.db) == list(PLAIN)[400:]


def test_a_store_without_replicas_frees_its_log(sim: Sim) -> None:
    store = sim.stores[3]
    for _ in range(4):
        sim.put({b"large": bytes(1 << 20)})
    sim.settle()
    store.db.flush()
    first = min(Path(store.db.path, "wal").glob("*.wal"))
    store.store.replicas.peer_was_removed(sim.remove(301))
    sim.loop.run_for(1.0)
    store.executor.drain()
    assert not first.exists()
    sim.expand(3, 302)
    store.restart()
    sim.settle()
    assert store.digest() == sim.leader().digest()
