"""The repair commands in simulated clusters, and planted bugs that must be found. The seed is in every failure."""

import asyncio
from functools import partial

import pytest

from nokv.admin.maintenance import recovery, retire
from nokv.admin.maintenance.retire import drain_store, retire_store, retire_unless_back
from nokv.cluster.raftstore.plans.merge import MergePlan
from nokv.errors import PreconditionFailed
from tests.sim.cluster.repairs import REPAIR_MUTANTS, RepairSim
from tests.sim.cluster.world import OPERATOR
from tests.sim.control.transport import LATE_S_MAX
from tests.sim.outages import restart
from tests.sim.seeds import first_found
from tests.sim.values import Violation

CI_SEEDS = 10
FOUND_BY = {
    109: "a store came back while it was replaced, and the command failed after its work was done",
    581: "a learner of a split that the recovery had undone kept the recovered region off its store",
    777: "the same for a voter",
    865: "a removed replica asked only its former fellow members, and none of them had the region any more",
    3037: "a store came back while a recovery waited for the silence of another one, and was taken for lost",
    798840139: "the plan of a merge outlived its leader, and kept both regions from being repaired",
}
FOUND_AS = {
    "unreachable_means_lost": "which has a majority",
    "lost_stores_serve_on": "still runs",
}


@pytest.mark.timeout(900)
@pytest.mark.long(ci=True)
def test_seeds() -> None:
    for seed in range(CI_SEEDS):
        try:
            RepairSim(seed).run()
        except Violation as violation:
            pytest.fail(f"{violation}\nreplay: python -m tests.sim repair --seeds {seed}:{seed + 1}")


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", FOUND_BY)
def test_seeds_that_found_something(seed: int) -> None:
    RepairSim(seed).run()


@pytest.mark.long(ci=True)
def test_a_drain_outlives_its_store_and_its_coordinator() -> None:
    sim = RepairSim(0)
    (coordinator,), undone, drained, spares = sim.coordinators, sim.stores[1], sim.stores[2], sim.stores[3:]

    async def script() -> None:
        for store in spares:  # No replica can move without them.
            store.kill()
        await restart(sim, coordinator)
        await asyncio.sleep(1)
        await drain_store(sim._admin(), undone.node_id)
        await drain_store(sim._admin(), drained.node_id)
        await drain_store(sim._admin(), undone.node_id, undo=True)
        await asyncio.sleep(1)
        drained.kill()
        await restart(sim, coordinator)
        for store in spares:
            store.start()
        while any(region.peer_on(drained.node_id) for region in sim._regions()):
            await asyncio.sleep(1)
        state = await sim._admin().state()
        assert [number for number, view in state.stores.items() if view.drains] == [drained.node_id]
        assert all(len(region.peers) == 3 and region.peer_on(undone.node_id) for region in sim._regions())

    with sim.founded():
        sim.finish("the drain", script(), 120)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("absence", ["stopped", "cut_off"])
@pytest.mark.parametrize("command", ["remove", "replace"])
def test_a_store_that_returns_during_its_removal_stays(command: str, absence: str, monkeypatch) -> None:
    sim = RepairSim(0)
    spare = sim.stores[4]

    store_runs = retire.store_runs

    async def overtaken(admin, state, store_id):
        """Let the store return as soon as the command has found it silent."""
        monkeypatch.setattr(retire, "store_runs", store_runs)
        assert not await store_runs(admin, state, store_id)
        sim.links.blocked.clear()
        spare.start()
        await admin.observe(admin.state, lambda now: now.store(store_id).silent_ms <= 1000, wait_s=60)
        return False

    async def script() -> None:
        await asyncio.sleep(2)  # In this virtual time, the store sends its first heartbeats.
        if absence == "stopped":
            spare.kill()
        else:
            sim.links.blocked.update((spare.node_id, other) for other in [OPERATOR, *sim.processes])
        await asyncio.sleep(1)  # The messages that were under way arrive.
        monkeypatch.setattr(retire, "store_runs", overtaken)
        admin = sim._admin()
        if command == "remove":
            with pytest.raises(PreconditionFailed, match=f"store {spare.node_id} runs"):
                await retire_store(admin, spare.node_id)
        else:
            assert not await retire_unless_back(admin, spare.node_id)
        # A removed store would stop at its next heartbeat. Those from the time of the cut may still arrive, and would
        # make the store seem to run after its death.
        await asyncio.sleep(LATE_S_MAX)
        assert spare.serves

        spare.kill()
        await retire_store(sim._admin(), spare.node_id)
        assert (await admin.state()).store(spare.node_id).liveness == "tombstone"

    with sim.founded():
        sim.finish("the removal", script(), 60)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("moment", ["running_stores", "answer_of"])
def test_a_store_that_returns_while_a_recovery_is_planned_is_not_lost(moment: str, monkeypatch) -> None:
    """The operator cannot reach that store, so only its heartbeats show that the regions have a majority again."""
    sim, step = RepairSim(0), getattr(recovery, moment)
    survivor, returning, dead = sim.stores[:3]
    sim.lost = [dead]

    async def after_the_return(*arguments):
        found = await step(*arguments)
        returning.start()
        await asyncio.sleep(2)  # In this virtual time, the store sends a heartbeat.
        return found

    async def script() -> None:
        await asyncio.sleep(2)
        returning.kill()
        dead.kill()
        sim.links.blocked.add((OPERATOR, returning.node_id))
        await asyncio.sleep(10)  # Both count as silent by now.
        monkeypatch.setattr(recovery, moment, after_the_return)
        with pytest.raises(PreconditionFailed, match="no region that needs a recovery"):
            await sim._recover(survivor)

    with sim.founded():
        sim.finish("the recovery", script(), 90)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("command", ["replace", "drain"])
def test_the_abandoned_plan_of_a_merge_does_not_keep_replicas_on_a_store(command: str) -> None:
    sim = RepairSim(0)
    leaving = sim.stores[1]

    async def script() -> None:
        await sim._client().put_many(dict.fromkeys(sorted(sim.everywhere), b"paid"))
        plan = MergePlan(*sim._regions()[:2])
        coordinator = sim._admin().coordinator(sim.coordinator_addresses[0])
        await coordinator.publish(plan.planned(plan.target))
        if command == "replace":
            leaving.kill()
            await sim._replace(leaving)
        else:
            await drain_store(sim._admin(), leaving.node_id)
        while any(region.peer_on(leaving.node_id) for region in sim._regions()):
            await asyncio.sleep(1)  # This polls in virtual time, up to the limit of `finish`.
        assert not sim.checker.state.pending_ranges
        assert all(len(region.voter_stores()) == 3 for region in sim._regions())
        await sim._check_writes()

    with sim.founded():
        sim.finish("the repair", script(), 60)


@pytest.mark.long(ci=True)
def test_a_merge_that_a_recovery_has_undone_ends_no_replica() -> None:
    """All three stores apply a merge, and die before the rooted log has it. One is recovered, and one returns later."""
    sim = RepairSim(0)
    (coordinator,), (_, returning, survivor, spare, last_spare) = sim.coordinators, sim.stores

    async def script() -> None:
        await sim._client().put_many(dict.fromkeys(sorted(sim.everywhere), b"paid"))
        last_spare.kill()
        sim.operator_life.spawn(sim.operator.change("merge"))
        while not any(peer.applier.frozen for store in sim.stores[:3] for peer in store.hosted()):
            await asyncio.sleep(0.0002)
        coordinator.kill()
        await asyncio.sleep(1)
        (plan, _) = sim.checker.state.pending_ranges.values()
        assert all(len(store.hosted()) == len(sim._regions()) - 1 for store in sim.stores[:3])
        for store in sim.stores[:3]:
            store.kill()
        sim.lost = sim.stores[:2]
        coordinator.start()
        await asyncio.sleep(12)
        await sim._recover(survivor)
        returning.start()
        await asyncio.sleep(3)
        await sim._replicate()
        # The store that remembers the merge sends a snapshot of its target to one that has its source.
        last_spare.start()
        await asyncio.sleep(3)
        for region in (sim.checker.state.regions[one.region_id] for one in (plan.other, plan.target)):
            for store, peer in sim.operator.leaders():
                if peer.region_id == region.region_id and store is not returning:
                    leader = sim._admin().store(store.config.address)
                    await leader.transfer_leader(peer.region_id, peer.region.peer_on(returning.node_id).peer_id, 5)
            await sim._patiently(region.start_key, partial(sim.operator.add, target=last_spare))
            await asyncio.sleep(1)
        assert [len(store.hosted()) for store in (returning, survivor, spare)] == [len(sim._regions())] * 3
        assert len(last_spare.hosted()) == 2
        assert sim.everywhere <= {key async for key, _ in sim._client().scan()}

    with sim.founded():
        sim.finish("the recovery", script(), 200)


@pytest.mark.long(ci=False)
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", REPAIR_MUTANTS)
def test_planted_bugs_are_found(name: str) -> None:
    found = first_found("repair", name, range(200))
    assert FOUND_AS[name] in found.violation, found
