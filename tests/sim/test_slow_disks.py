"""Stores with the default options whose disks are slow or hang, in virtual time."""

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import Any

import pytest

from nokv.errors import Indeterminate
from nokv.server.metrics import flatten
from tests.sim.cluster.liveness import LivenessSim
from tests.sim.cluster.status import status
from tests.sim.outages import in_cluster, leaders


def leader_of(sim: LivenessSim, key: bytes) -> Any:
    return next(store for store, peer in sim.operator.leaders() if peer.region.contains(key))


def terms(sim: LivenessSim) -> list[int]:
    return [peer.term for store in sim.stores for peer in store.hosted()]


async def seconds_for(call: Awaitable[Any]) -> float:
    now = asyncio.get_running_loop().time
    began = now()
    await call
    return now() - began


async def keep_writing(db: Any, seconds: float) -> None:
    while seconds > 0:
        seconds -= await seconds_for(asyncio.gather(db.put(b"0-b", b"2"), asyncio.sleep(0.2)))


@pytest.mark.sample(1)
@pytest.mark.parametrize("sync_ms", [200, 500, 900])
def test_a_store_with_a_slow_disk_is_named_and_leads_nothing_until_it_recovers(sync_ms: int) -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        slow = leader_of(sim, b"0-b")
        slow.files.sync_s = sync_ms / 1000
        try:
            await keep_writing(db, 25)
        except Indeterminate:
            # Syncs of almost an election timeout can cost the store its leadership before it hands it over. The one
            # write that is under way then has an unknown outcome.
            assert sync_ms == 900
            await keep_writing(db, 25)
        assert slow not in leaders(sim)
        assert await seconds_for(db.put(b"0-b", b"3")) < 0.05
        (problem,) = (await status(sim, sim.coordinator_addresses))["problems"]
        assert problem.startswith(f"store {slow.node_id} has a slow disk") and f"takes {sync_ms} ms" in problem
        holder = next(each for each in sim.coordinators if each.serving())
        assert ("nokv_disks_slow", {"store": str(slow.node_id)}, 1) in flatten(holder.node.stats())

        slow.files.sync_s = 0
        await asyncio.sleep(16)
        assert (await status(sim, sim.coordinator_addresses))["healthy"]
        assert not slow.node.host.syncs.is_slow

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_equally_slow_disks_move_nothing_and_delay_no_get() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        before = terms(sim)
        for store in sim.stores:
            store.files.sync_s = 0.2
        writing = asyncio.create_task(keep_writing(db, 25))
        await asyncio.sleep(6)
        while not writing.done():
            assert await seconds_for(db.get(b"0-a")) < 0.05
            await asyncio.sleep(0.13)
        await writing
        assert terms(sim) == before
        assert (await status(sim, sim.coordinator_addresses))["healthy"]

    in_cluster(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("usual_s", [0, 0.01])
def test_a_sync_of_900_ms_causes_no_election(usual_s: float) -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        before, files = terms(sim), leader_of(sim, b"0-b").files
        files.sync_s = usual_s
        for store in sim.stores:
            for peer in store.hosted():
                peer.raw.core.elections.timeout_ticks = peer.raw.state.config.election_ticks  # the worst draw
        for phase in range(10):
            await keep_writing(db, 1)
            await asyncio.sleep(0.03 * phase)
            files.next_sync_s = 0.9
            assert await seconds_for(keep_writing(db, 0.3)) > 0.9
        assert terms(sim) == before

    in_cluster(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("usual_s", [0, 0.01])
def test_a_disk_that_hangs_costs_a_client_about_two_seconds(usual_s: float) -> None:
    async def write_both_regions(db: Any) -> None:
        for key in (b"0-b", b"9-z"):
            with contextlib.suppress(Indeterminate):
                await db.put(key, b"in doubt")
            await db.put(key, b"after")

    async def script(sim: LivenessSim, db: Any) -> None:
        store = leader_of(sim, b"0-b")
        store.files.sync_s = usual_s
        await keep_writing(db, 2)
        assert store.node.host.syncs.is_slow == bool(usual_s)
        store.files.next_sync_s = 100
        assert 1 < await seconds_for(write_both_regions(db)) < 3

    in_cluster(script)


@pytest.mark.long(ci=True)
def test_a_leader_whose_process_has_ended_gets_no_grace() -> None:
    async def script(sim: LivenessSim, db: Any) -> None:
        leader_of(sim, b"0-b").kill()
        await asyncio.sleep(1)
        assert leaders(sim)

    in_cluster(script)
