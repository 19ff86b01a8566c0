"""The repair commands in simulated clusters, and planted bugs that must be found. The seed is in every failure."""

from __future__ import annotations

import asyncio

import pytest

from nokv.operator.retire import drain_store
from tests.sim.cluster.repairs import REPAIR_MUTANTS, RepairSim
from tests.sim.seeds import first_found
from tests.sim.test_outages import restart
from tests.sim.values import Violation

SEEDS = 1_000
CI_SEEDS = 10
FOUND_AS = {
    "unreachable_means_lost": "which has a majority",
    "departure_not_recorded": "has replicas again",
    "lost_stores_serve_on": "still runs",
}


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "first", [pytest.param(first, marks=pytest.mark.long(ci=first < CI_SEEDS)) for first in range(0, SEEDS, 10)]
)
def test_seeds(first: int) -> None:
    for seed in range(first, first + 10):
        try:
            RepairSim(seed).run()
        except Violation as violation:
            pytest.fail(f"{violation}\nreplay: python -m tests.sim repair --seeds {seed}:{seed + 1}")


@pytest.mark.long(ci=True)
def test_a_drain_outlives_its_store_and_its_coordinator() -> None:
    sim = RepairSim(0)
    (coordinator,), undone, drained, spares = sim.coordinators, sim.stores[1], sim.stores[2], sim.stores[3:]

    async def script() -> None:
        for store in spares:  # No replica can move without them.
            store.kill()
        await restart(sim, coordinator)
        await asyncio.sleep(1)
        await drain_store(sim._witness(), undone.node_id)
        await drain_store(sim._witness(), drained.node_id)
        await drain_store(sim._witness(), undone.node_id, undo=True)
        await asyncio.sleep(1)
        drained.kill()
        await restart(sim, coordinator)
        for store in spares:
            store.start()
        while any(region.peer_on(drained.node_id) for region in sim._regions()):
            await asyncio.sleep(1)
        state = await sim._witness().state()
        assert [number for number, view in state.stores.items() if view.drains] == [drained.node_id]
        assert all(len(region.peers) == 3 and region.peer_on(undone.node_id) for region in sim._regions())

    with sim.founded():
        sim.finish("the drain", script(), 120)


@pytest.mark.long(ci=False)
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", REPAIR_MUTANTS)
def test_planted_bugs_are_found(name: str) -> None:
    found = first_found("repair", name, range(200))
    assert FOUND_AS[name] in found.violation, found
