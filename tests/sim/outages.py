"""Causes outages in a simulated cluster, and observes it."""

import asyncio
from typing import Any

from tests.sim.cluster.clients import connect
from tests.sim.cluster.liveness import LivenessSim
from tests.support.fakes.network import SimNetwork


def in_cluster(script: Any) -> None:
    """Run `script(sim, db)` in a healthy cluster with the default options."""
    sim = LivenessSim(1)

    async def program() -> None:
        await asyncio.sleep(2)
        db = connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())
        db.backend.deadlines.timeout_s = 5.0
        await transact(db)
        await script(sim, db)

    with sim.founded():
        sim.finish("the script", program(), 120)


async def transact(db: Any, **options: Any) -> None:
    await db.put(b"0-a", b"1", **options)
    async with db.transaction(**options) as txn:
        txn.put(b"9-z", await txn.get(b"0-a"))
    assert [key async for key in db.scan(**options)]


def leaders(sim: LivenessSim) -> set[Any]:
    return {store for store, _ in sim.operator.leaders()}


def holder_and_standby(sim: LivenessSim) -> list[Any]:
    return sorted(sim.coordinators, key=lambda each: not each.serving())


async def restart(sim: LivenessSim, process: Any) -> None:
    process.stop()
    while process.up:
        await asyncio.sleep(0.05)
    process.start()


def hold_snapshots(network: SimNetwork, seconds: float) -> None:
    """Make every snapshot take this long on its way."""
    deliver = network._deliver_snapshot
    network._deliver_snapshot = lambda *arguments: network._loop.call_later(seconds, deliver, *arguments)
