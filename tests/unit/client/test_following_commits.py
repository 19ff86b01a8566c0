"""Transactions that follow each other on the same keys, while answers get lost and regions change.

Each one takes its values from the locks of the one before (nokv/cluster/raftstore/locks/cleanup.py). Contention and
watchers turn that shortcut off, so the simulators rarely reach it.
"""

import asyncio
import random
from contextlib import suppress
from functools import partial

import pytest

from nokv._ext.cluster.mvcc import SHORT_VALUE_MAX
from nokv.cluster.raftstore.kv.spanning_steps import SpanningSteps
from nokv.errors import AmbiguousTimestamp, Indeterminate, NoKVError
from nokv.pb import admin_pb2
from nokv.rpc.http2.status import RpcError
from tests.sim.cluster.stage import A, B, Tap, Z, play

pytestmark = pytest.mark.long

KEYS = [A, B, Z]


def count_in(values):
    """Return the count that A and Z hold. B has it too if it is odd, and is deleted otherwise."""
    first, odd, last = values
    count = int(first or b"0")
    assert last == first and odd == (first if count % 2 else None)
    return count


async def add_one(rng, txn):
    count = count_in(await txn.get_many(KEYS)) + 1
    value = (b"%d" % count).rjust(SHORT_VALUE_MAX + 1 if rng.random() < 0.1 else 0)
    txn.put(A, value)
    txn.put(Z, value, ttl_ms=3_600_000 if rng.random() < 0.1 else None)
    if count % 2:
        txn.put(B, value)
    else:
        txn.delete(B)
    return count


async def lose_some_answers(rng, steps, send):
    reply = await send()
    if steps and rng.random() < 0.05:
        raise Indeterminate("the answer is lost")
    return reply


async def change_regions(rng, sim):
    """Split and merge regions, or hand all of them to one store."""

    async def transfer(store, peer, store_id):
        target = peer.region.peer_on(store_id)
        request = admin_pb2.TransferLeaderRequest(region_id=peer.region_id, peer_id=target.peer_id)
        with suppress(NoKVError, RpcError):  # Another change of the region is under way.
            await sim.operator.call(store, "TransferLeader", request)

    store_ids = [store.node_id for store in sim.stores if list(store.hosted())]
    while True:
        await asyncio.sleep(rng.uniform(0.1, 0.5))
        if (kind := rng.choice(["split", "merge", "transfer"])) == "transfer":
            store_id = rng.choice(store_ids)
            await asyncio.gather(*(transfer(store, peer, store_id) for store, peer in sim.operator.leaders()))
        else:
            await sim.operator.change(kind)


async def counting(rng, stage):
    stage.sim.links.delay = lambda: rng.uniform(0, 0.002)
    turn, counts, snapshots = asyncio.Lock(), [], []

    async def work(db):
        Tap(db).intercept = partial(lose_some_answers, rng)
        for _ in range(15):
            await asyncio.sleep(rng.choice([0, 0.02, 0.2]))
            async with turn if rng.random() < 0.9 else asyncio.Lock():  # Most calls meet no other writer.
                for _ in range(2):
                    counts.append(await db.run(partial(add_one, rng)))
            least = max(counts)
            assert count_in(await db.get_many(KEYS)) >= least
            with suppress(AmbiguousTimestamp):
                if rng.random() < 0.2:
                    snapshot = await db.snapshot()
                    count = count_in(await snapshot.get_many(KEYS))
                    assert count >= least
                    snapshots.append((snapshot, count))

    clients = [await stage.client() for _ in range(2)]
    changing = asyncio.create_task(change_regions(rng, stage.sim))
    await asyncio.gather(*map(work, clients))
    assert changing.cancel()
    assert sorted(counts) == list(range(1, 61)) and count_in(await clients[0].get_many(KEYS)) == 60
    for snapshot, count in snapshots:
        assert count_in(await snapshot.get_many(KEYS)) == count
    assert not stage.sim.loop.problems


@pytest.mark.parametrize("seed", range(8))
def test_every_commit_counts_once_and_every_read_sees_whole_commits(monkeypatch, seed):
    follows, verdicts = SpanningSteps._follows, []

    def noted(*arguments):
        verdicts.append(follows(*arguments))
        return verdicts[-1]

    monkeypatch.setattr(SpanningSteps, "_follows", noted)
    play(partial(counting, random.Random(seed)))
    assert any(verdicts)
