"""Tests of stores with read leases: what a read costs, and how a store remembers its promises."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from nokv._ext.cluster import command
from nokv.errors import NoKVError
from tests.unit.cluster.raftstore.sim import PROMISE_NS, Sim, SimStore


def started(directory: Path, *, read_lease: bool = True) -> Sim:
    sim = Sim(directory, read_lease=read_lease)
    sim.seed({b"k": b"0"})
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, store_id * 100 + 1)
    sim.put({b"k": b"1"})
    sim.get([b"k"])  # the first read of a table waits for the disk
    sim.settle()
    sim.loop.run_for(0.5)
    return sim


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    sim = started(tmp_path)
    yield sim
    sim.check()
    sim.close()


def asks_others(sim: Sim, at: SimStore) -> bool:
    """Return whether a read needs a network round trip."""
    began = sim.loop.clock.monotonic_ns()
    assert sim.get([b"k"], at=at) == [b"1"]
    return sim.loop.clock.monotonic_ns() > began


def holds_lease(sim: Sim) -> bool:
    """Return whether the leader holds a lease while it is active and therefore sends heartbeats."""
    sim.put({b"other": b""})
    sim.loop.run_for(0.5)
    return not asks_others(sim, sim.leader())


def test_a_read_under_a_lease_needs_no_message(sim: Sim, tmp_path: Path) -> None:
    assert not asks_others(sim, sim.leader())
    (tmp_path / "other").mkdir()
    plain = started(tmp_path / "other", read_lease=False)
    assert asks_others(plain, plain.leader())
    plain.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("read_lease", [True, False])
def test_a_follower_need_not_wait_for_a_tick(tmp_path: Path, read_lease: bool) -> None:
    sim = started(tmp_path, read_lease=read_lease)
    follower = next(store for store in sim.stores.values() if store is not sim.leader())
    for n in range(5):
        sim.put({b"k": b"%d" % n})
        began = sim.loop.clock.monotonic_ns()
        packed = sim.call(follower, write=False, commands=command.pack_gets([b"k"]), follower=True)[0]
        assert command.unpack_results(packed) == [b"%d" % n]
        assert sim.loop.clock.monotonic_ns() - began < 20_000_000
    sim.close()


def test_after_a_rest_the_first_read_asks(sim: Sim) -> None:
    leader = sim.leader()
    sim.loop.run_until(lambda: leader.peer().raw.quiet)
    sim.loop.run_for(2)
    assert asks_others(sim, leader)
    assert holds_lease(sim)


def test_a_leader_that_is_cut_off_reads_nothing_old(sim: Sim) -> None:
    """The old leader gets reads continuously after its last heartbeat, while the others elect as early as they can."""
    old = sim.leader()
    rest = [store for store in sim.stores.values() if store is not old]
    sim.network.partition([old.store_id], [store.store_id for store in rest])
    written = False
    seen: list[NoKVError | None] = []
    while not written:
        if elected := [store for store in rest if store.peer().serves_own_term]:
            sim.put({b"k": b"2"}, at=elected[0])
            written = True
        elif len(seen) % 4 == 0:  # an election needs some time
            rest[0].host.campaign(1)
        sim.loop.run_for(0.01)
        answer = sim.submit(old, write=False, commands=command.pack_gets([b"k"]), deadline_ms=50)
        sim.loop.run_until(lambda answer=answer: bool(answer))  # type: ignore[misc]
        seen.append(answer[0][0])
        assert not (written and seen[-1] is None)
    assert seen[0] is None  # under its lease


def test_promises_are_remembered(sim: Sim) -> None:
    store = sim.stores[2]
    assert store.store.storage.meta.vote_promise_ns() == PROMISE_NS
    store.vote_promise_ns = 0  # started without --read-lease
    store.restart()
    now = sim.loop.clock.monotonic_ns()
    assert store.peer().raw.state.promised_until_ns == now + PROMISE_NS
    assert store.store.storage.meta.vote_promise_ns() == PROMISE_NS  # it may crash again before the promise expires
    sim.loop.run_for(1.5)
    assert store.store.storage.meta.vote_promise_ns() == 0
    store.restart()
    assert store.peer().raw.state.promised_until_ns == 0
    assert holds_lease(sim)  # the two others are a quorum
    sim.stores[3].vote_promise_ns = 0
    sim.stores[3].restart()
    sim.loop.run_for(1.5)
    assert not holds_lease(sim)
