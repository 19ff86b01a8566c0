"""Tests of how a cluster recovers without an operator. The real client and stores run in the simulator's
virtual time.
"""

import asyncio
from dataclasses import replace

import pytest

from nokv.client.txn.commit import Committer
from nokv.cluster.coordinator.tso import TsoAllocator
from nokv.cluster.mvcc import requests as mvcc_requests
from nokv.cluster.mvcc.requests import (
    Prewrite,
    RollBack,
)
from nokv.cluster.raftstore.locks.reaper import LockReaper
from nokv.cluster.raftstore.replica import step_queue
from nokv.cluster.timestamps import compose
from nokv.errors import Indeterminate
from tests.sim.cluster.checks import confirmed_leaders
from tests.sim.cluster.clients import connect
from tests.sim.cluster.world import ClusterSim

SECOND_NS = 1_000_000_000


def play(sim, program):
    with sim.founded():
        sim.finish("the program", program(connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())), 60)


def test_writes_that_read_nothing_queue_at_the_store():
    async def program(db):
        await db.put_many({b"0": b"", b"z": b""})
        retries = db.backend.stats["retries"]
        values = [b"%d" % number * 2000 for number in range(8)]
        await asyncio.gather(
            *(db.put_many({b"0": value, b"z": value}) for value in values),
            *(db.put(b"z-ttl", value, ttl_ms=60_000) for value in values),
        )
        assert db.backend.stats["retries"] == retries
        first, second, third = await db.get_many([b"0", b"z", b"z-ttl"])
        assert first == second and {first, third} <= set(values)

    play(ClusterSim(1), program)


@pytest.mark.long(ci=True)
def test_stores_finish_the_locks_of_a_dead_client(monkeypatch):
    sim = ClusterSim(1)
    for module in (mvcc_requests, step_queue):
        monkeypatch.setattr(module, "LOCKS_AT_ONCE", 8)

    async def program(db):
        locked = asyncio.Event()

        async def hang(*_):
            locked.set()
            await asyncio.Event().wait()

        def finish(key, lock, read_ts):
            return db.backend.steps.finish(key, lock, db.backend.deadlines.deadline(None), read_ts)

        monkeypatch.setattr(Committer, "_commit_primary", hang)
        for store in sim.stores:
            inner = store.node.store
            sim.judge.spawn(LockReaper(inner.storage.locked_keys, inner.leaders, inner.timestamps.now_ms, finish).run())
        sim.judge.spawn(db.put_many({b"%c%02d" % (first, n): b"" for first in b"0z" for n in range(35)}))  # two phases
        await locked.wait()
        await asyncio.sleep(5)
        leaders = [store.node.store for store, _ in confirmed_leaders(sim.stores)]
        assert all(len(store.storage.locked_keys) == 70 for store in leaders), "the client is alive"
        monkeypatch.setattr(Committer, "_ttl_ms", lambda _: 1)  # its heartbeats no longer extend the locks
        await asyncio.sleep(6)
        assert not any(store.storage.locked_keys for store in leaders)

    play(sim, program)


@pytest.mark.long(ci=True)
def test_a_hung_store_costs_one_timeout_for_all_its_regions():
    sim = ClusterSim(1)
    sim.borders = [b"2", b"4", b"6"]  # four regions on three stores

    async def program(db):
        await asyncio.sleep(3)  # the leaders are balanced
        leaders = confirmed_leaders(sim.stores)
        busiest = max(sim.stores, key=[store for store, _ in leaders].count)
        first, second, *_ = (peer.region.start_key + b"!" for store, peer in leaders if store is busiest)
        for key in (first, second):
            await db.put(key, b"")
        busiest.life.pause()
        await asyncio.sleep(3)
        with pytest.raises(Indeterminate):
            await db.put(first, b"")
        await db.put(second, b"")

    play(sim, program)


@pytest.mark.long(ci=True)
def test_small_neighbours_merge_unless_they_are_written():
    sim = ClusterSim(1)
    sim.operator.keeps_boundaries = False
    sim.borders = [b"2", b"4", b"6"]
    for store in sim.stores:
        store.config.options = replace(store.config.options, merge_after_s=4)

    async def program(db):
        while sorted(peer.region.start_key for _, peer in confirmed_leaders(sim.stores)) != [b"", b"6"]:
            await db.put(b"z", b"")
            await asyncio.sleep(1)
        assert await db.count() == 11

    play(sim, program)


def test_the_fence_tells_a_successor_how_long_to_wait():
    tso = TsoAllocator(window_ms=3000)
    tso.begin(1, 0, 10_000)
    fence = tso.next_fence(0, 10_000)
    assert fence == compose(13_000)
    for wall_ms, wait_s in ((11_000, 2), (0, 3), (20_000, 0)):
        successor = TsoAllocator(window_ms=3000)
        successor.begin(fence, 0, wall_ms, inherited=True)
        assert successor.closed_for_ns(0) == wait_s * SECOND_NS
        assert (successor.next_fence(0, wall_ms) is None) == (wait_s > 0)


@pytest.mark.long(ci=True)
def test_writers_of_many_clients_recover_from_a_slow_lock():
    """While the primary key is locked, writers that lock all keys at once acquire the other key out of order."""
    done = []

    async def write(db):
        for _ in range(6):
            await db.put_many({b"0": b"", b"z": b""})
            done.append(asyncio.get_running_loop().time())

    async def program(db):
        clients = [connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng()) for _ in range(16)]
        for client in (db, *clients):
            await client.put_many({b"0": b"", b"z": b""})
            await client.get_many([b"0", b"z"])
        routes = [db.backend.sender.cache.find(key) for key in (b"0", b"z")]
        assert routes[0].region != routes[1].region and routes[0].leader_address == routes[1].leader_address
        steps, start_ts, deadline = db.backend.steps, await db.timestamp(), db.backend.deadlines.deadline(None)
        await steps.one(b"0", Prewrite(start_ts, [(b"0", b"")], primary=b"0", lock_ttl_ms=3000), deadline)
        writing = asyncio.gather(*map(write, clients))
        await asyncio.sleep(0.5)
        await steps.one(b"0", RollBack(start_ts, [(b"0", None)]), deadline)
        await writing
        assert done[-1] - done[0] < 3

    sim = ClusterSim(3)
    play(sim, program)
