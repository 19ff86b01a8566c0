"""The syncs and messages of a store do not grow with the number of regions that one iteration touches."""

import asyncio

from nokv._ext.cluster.command import pack_writes
from tests.sim.cluster.clients import connect
from tests.sim.cluster.world import ClusterSim
from tests.unit.cluster.raftstore.sim import submit

KEYS = [b"1", b"3", b"5", b"7"]


def test_one_sync_for_the_writes_of_all_regions_and_no_ready_for_their_reads():
    sim = ClusterSim(3)  # this seed keeps the leaders together, and has no read leases
    sim.borders = [b"2", b"4", b"6"]

    async def cost(act):
        """Wait until all regions are quiet, call `act()`, and return how much each store's counters grew."""
        hosts = [store.node.host for store in sim.stores if store.hosted()]
        while any(host.stats()["groups_quiet"] < len(KEYS) for host in hosts):
            await asyncio.sleep(0.05)
        before = [host.stats() for host in hosts]
        await act()
        await asyncio.sleep(0.02)
        after = [host.stats() for host in hosts]
        return {name: [new[name] - old[name] for old, new in zip(before, after, strict=True)] for name in before[0]}

    async def write_in_one_iteration():
        (process,) = {process for process, _ in sim.operator.leaders()}
        store, errors = process.node.store, []

        def send():
            for peer in store.leaders.led():
                submit(
                    store,
                    request_id=peer.region_id,
                    region_id=peer.region_id,
                    store_id=store.storage.store_id,
                    epoch=peer.region.epoch,
                    write=True,
                    commands=pack_writes([(peer.region.start_key + b"!", b"new")]),
                    reply=lambda request, error, *_: errors.append(error),
                )

        process.life.call_soon(send)
        while len(errors) < len(KEYS):
            await asyncio.sleep(0.001)
        assert errors == [None] * len(KEYS)

    async def program():
        db = connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())
        for key in KEYS:
            await db.put(key, b"")
            await db.get(key)
        writes = await cost(write_in_one_iteration)
        assert writes["syncs"] == [1, 1, 1] and min(writes["readies"]) >= len(KEYS)
        reads = await cost(lambda: asyncio.gather(*map(db.get, KEYS)))
        assert reads["syncs"] == reads["readies"] == [0, 0, 0] and sum(reads["checked_reads"]) == len(KEYS)

    with sim.founded():
        sim.finish("the calls", program(), 60)
