"""All stores but one are lost in the middle of a procedure that deletes replicas. The seed is in every failure."""

import asyncio
import logging
from dataclasses import replace
from functools import partial
from unittest.mock import patch

import pytest

import nokv
from nokv.admin.maintenance.recovery import Recovery, RecoveryPlan
from nokv.admin.maintenance.repair import Goal, repair
from nokv.cluster.keyspace import family_prefix
from nokv.errors import PreconditionFailed
from nokv.rpc.region import Region
from tests.sim.cluster.last_copy import LAST_COPY_MUTANTS, PROCEDURES, SILENCE_S, LastCopySim
from tests.sim.cluster.node import StoreProcess
from tests.sim.cluster.repairs import OPERATOR, _links
from tests.sim.cluster.status import status
from tests.sim.seeds import first_found, run_seed
from tests.support.fakes.executor import StepExecutor

CI_SEEDS = 5 * len(PROCEDURES)
FOUND_AS = {
    "rooted_log_is_believed": "the survivor had",
    "first_part_deletes_the_rest": "leaves out",
    "range_deletes_are_not_cut": "is back",
    "log_of_lost_replica_is_dropped": "the survivor had",
}


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long(ci=True)) for seed in range(1, CI_SEEDS))]
)
def test_seeds(seed: int) -> None:
    outcome = run_seed("last_copy", seed, "", False)
    replay = f"python -m tests.sim last_copy --seeds {seed}:{seed + 1}"
    assert outcome.report is not None, f"{outcome.violation or outcome.error}\nreplay: {replay}"


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("name", LAST_COPY_MUTANTS)
def test_planted_bugs_are_found(name: str) -> None:
    found = first_found("last_copy", name, range(100))
    assert FOUND_AS[name] in found.violation, found


@pytest.mark.long(ci=True)
def test_families_that_are_created_after_the_loss_of_the_catalog_get_new_ids() -> None:
    """The survivor has the second half of a family, and nothing of the region with the names of the families."""
    sim = LastCopySim(0)
    sim.borders = []

    async def script() -> None:
        family = await sim._client().family("old", create=True)
        await family.put(b"z", b"1")
        await sim._patiently(b"", partial(sim.operator.split, key=family_prefix(family.id) + b"m"))
        await sim.move_away(b"")
        await asyncio.sleep(2)  # In this virtual time, the survivor applies its removal.
        await sim._lose_all_others()
        await sim.operator_life.spawn(sim._recover_everything())
        assert await (await sim._client().family("new", create=True)).get(b"z") is None

    with sim.founded():
        sim.finish("the recovery", script(), 120)


def after_the_first_part(script) -> None:
    """Lose the other stores while the survivor has most keys only as an outdated range, and run `script(sim)`."""
    sim = LastCopySim(0)
    sim.borders = []

    async def story() -> None:
        sim.db = sim._client()
        await sim._fill()
        sim.survivor.kill()
        for key in (b"3-", b"4-"):
            await sim._patiently(key, partial(sim.operator.split, key=key))
        await sim._outrun_the_logs()
        sim.survivor.start()
        while not (sim.survivor.serves and sim.survivor.node.store.storage.outdated):
            await asyncio.sleep(0.001)
        await sim._lose_all_others()
        await sim.operator_life.spawn(script(sim))

    with sim.founded():
        sim.finish("the recovery", story(), 300)


def open_stopped(store):
    options = {"files": store.files, "clock": store.clock, "executor": StepExecutor(inline=True)}
    return nokv.open("store", mode="cluster", wal_retainers=("raft",), **options)


@pytest.mark.long(ci=True)
def test_naming_one_region_of_an_outdated_range_recovers_no_other() -> None:
    """Another store may have newer data of the others, and only --all looks for that."""

    async def script(sim: LastCopySim) -> None:
        with open_stopped(sim.survivor) as db:
            (outdated,) = (one.region for one in Recovery(db, sim.survivor.node_id).replicas if one.is_outdated)
            inside = [region.region_id for region in sim._regions() if region.overlaps(outdated)]
            assert len(inside) > 1
            for region_id in reversed(inside):
                recovery = Recovery(db, sim.survivor.node_id)
                plan = await recovery.plan(sim._admin(), [region_id])
                assert [region.region_id for region in plan.regions] == [region_id]
                await recovery.carry_out(sim._admin(), plan)
        await sim._recover_everything()
        await sim._check_keys()

    after_the_first_part(script)


@pytest.mark.long(ci=True)
def test_the_status_advises_a_recovery_again_if_the_store_was_started_after_an_interrupt() -> None:
    async def script(sim: LastCopySim) -> None:
        with open_stopped(sim.survivor) as db, patch("nokv.admin.maintenance.recovery.adopt_regions"):
            recovery = Recovery(db, sim.survivor.node_id)
            await recovery.carry_out(sim._admin(), await recovery.plan(sim._admin()))
        sim.survivor.start()
        await asyncio.sleep(10)  # In this virtual time, everything that heals by itself does so.
        found = await status(sim, sim.coordinator_addresses)
        assert not [text for text in found["problems"] if "electing" in text or "yet" in text]
        assert ("region", "recover") in [hint.words[:2] for hint in found["next"]]
        sim.survivor.kill()
        await asyncio.sleep(10)
        await sim._recover_everything()
        await sim._check_keys()

    after_the_first_part(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("runs_in_between", [False, True])
def test_a_region_that_has_moved_away_does_not_stop_the_recovery_of_its_former_other_half(
    runs_in_between: bool,
) -> None:
    """The survivor has missed the split and the move, so one of its replicas has the keys of both regions."""
    sim = LastCopySim(0)
    sim.borders = []

    async def story() -> None:
        sim.db = sim._client()
        await sim._fill()
        sim.survivor.kill()
        await sim._patiently(b"5-", partial(sim.operator.split, key=b"5-"))
        await sim.move_away(b"")
        await sim._lose_all_others()
        await sim.operator_life.spawn(recover_both())
        await sim._check_keys()

    async def recover_both() -> None:
        with open_stopped(sim.survivor) as db:
            recovery = Recovery(db, sim.survivor.node_id)
            plan = await recovery.plan(sim._admin())
            assert [region.start_key for region in plan.regions] == [b"5-"]
            assert ["--region 1" in str(reason.hint) for reason in plan.skipped.values()] == [True]
            await recovery.carry_out(sim._admin(), plan)
        if runs_in_between:
            sim.survivor.start()
            await asyncio.sleep(20)  # In this virtual time, the store looks for data to give up.
            sim.survivor.kill()
            await asyncio.sleep(SILENCE_S)  # A recovery needs a store that has fallen silent.
        with open_stopped(sim.survivor) as db:
            recovery = Recovery(db, sim.survivor.node_id)
            await recovery.carry_out(sim._admin(), await recovery.plan(sim._admin(), [1]))
        sim.survivor.start()

    with sim.founded():
        sim.finish("the recovery", story(), 300)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("others", ["lost", "emptied", "one is left", "back"])
def test_a_store_that_starts_after_a_move_deletes_its_copy_only_when_the_voters_confirm(others: str) -> None:
    async def script(sim: LastCopySim) -> None:
        await sim.move_away(b"")
        await asyncio.sleep(2)  # In this virtual time, the move reaches the rooted log.
        voters = [store for store in sim.stores if store is not sim.survivor]
        down = voters[1:] if others == "one is left" else voters
        for store in down:
            store.kill()
        await sim._reboot(emptied=down if others == "emptied" else [])
        with open_stopped(sim.survivor) as db:
            assert [one.is_outdated for one in Recovery(db, sim.survivor.node_id).replicas] == [True]

        if others == "back":
            for store in (sim.survivor, *down[:2]):
                store.start()
            await sim._check_end_of_procedure()
        else:
            await sim._lose_all_others()
            await sim._recover_everything()
        await sim._check_keys()

    with_stopped_survivor(script)


async def remove_replica(sim: LastCopySim, member: StoreProcess, leader: StoreProcess, region: Region) -> None:
    calls = sim._admin().store(leader.config.address)
    await calls.remove_peer(region.region_id, region.peer_on(member.node_id).peer_id)


async def remove_and_split(sim: LastCopySim) -> None:
    """Remove the stopped survivor's replica, as a rebuild does first, and split the region before it gets a new one."""
    await asyncio.sleep(SILENCE_S)  # In a healthy cluster, the removal would count as a wish for two replicas.
    await sim._patiently(b"", partial(remove_replica, sim, sim.survivor))
    await sim._patiently(b"5-", partial(sim.operator.split, key=b"5-"))


def with_stopped_survivor(script) -> None:
    """Fill a single region, stop the survivor, and run `script(sim)`."""
    sim = LastCopySim(0)
    sim.borders = []

    async def story() -> None:
        sim.db = sim._client()
        await sim._fill()
        sim.survivor.kill()
        await sim.operator_life.spawn(script(sim))

    with sim.founded():
        sim.finish("the recovery", story(), 300)


async def recover_all(sim: LastCopySim, store: StoreProcess) -> RecoveryPlan:
    with open_stopped(store) as db:
        recovery = Recovery(db, store.node_id)
        plan = await recovery.plan(sim._admin())
        await recovery.carry_out(sim._admin(), plan)
        return plan


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("merges", [False, True])
def test_all_recovers_the_regions_that_have_not_replaced_a_removed_replica(merges: bool) -> None:
    async def script(sim: LastCopySim) -> None:
        await remove_and_split(sim)
        await asyncio.sleep(2)  # In this virtual time, the split reaches the rooted log.
        while merges and len(sim._regions()) > 1:
            await sim._change("merge")
        await sim._lose_all_others()
        plan = await recover_all(sim, sim.survivor)
        assert (len(plan.regions), plan.skipped) == (1 if merges else 2, {})
        sim.survivor.start()
        await sim._check_keys()

    with_stopped_survivor(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize(("is_reachable", "reason"), [(True, "has more of region"), (False, "runs with region")])
def test_all_leaves_the_regions_of_a_removed_replica_to_a_running_store(is_reachable: bool, reason: str) -> None:
    async def script(sim: LastCopySim) -> None:
        lost, running = sim.stores[:2]
        await remove_and_split(sim)
        lost.kill()
        await asyncio.sleep(2 * SILENCE_S)
        if not is_reachable:
            sim.links.blocked.update(_links(OPERATOR, [running.node_id]))
        with pytest.raises(PreconditionFailed, match=f"store {running.node_id} {reason}"):
            await recover_all(sim, sim.survivor)

    with_stopped_survivor(script)


@pytest.mark.long(ci=True)
def test_all_does_not_repeat_the_recovery_of_another_store_from_a_removed_replica() -> None:
    """The other store has not been started yet, so it looks lost, and its regions have only one voter."""

    async def script(sim: LastCopySim) -> None:
        await remove_and_split(sim)
        for store in sim.stores[:2]:
            store.kill()
        await asyncio.sleep(2 * SILENCE_S)
        await recover_all(sim, sim.stores[0])
        with pytest.raises(PreconditionFailed, match="has moved to other stores"):
            await recover_all(sim, sim.survivor)

    with_stopped_survivor(script)


@pytest.mark.long(ci=True)
def test_all_leaves_a_region_to_a_running_store_that_has_its_keys_under_another_id() -> None:
    """Both stores have missed the split, but the running one has newer data."""

    async def script(sim: LastCopySim) -> None:
        lost, running = sim.stores[:2]
        await sim.move_away(b"")
        await asyncio.sleep(2)  # In this virtual time, every member applies the move.
        running.kill()
        await sim._patiently(b"5-", partial(sim.operator.split, key=b"5-"))
        await sim._patiently(b"5-", partial(remove_replica, sim, running))
        await asyncio.sleep(2)  # In this virtual time, the removal reaches the rooted log.
        lost.kill()
        sim.spare.kill()
        running.start()
        await asyncio.sleep(2 * SILENCE_S)
        with pytest.raises(PreconditionFailed):
            await recover_all(sim, sim.survivor)

    with_stopped_survivor(script)


@pytest.mark.long(ci=True)
def test_all_does_not_use_a_replaced_replica_when_its_region_has_lost_a_voter_since() -> None:
    async def script(sim: LastCopySim) -> None:
        await sim.move_away(b"")
        sim.stores[0].kill()
        await asyncio.sleep(SILENCE_S)
        await sim._patiently(b"", partial(remove_replica, sim, sim.stores[0]))
        await asyncio.sleep(2)  # In this virtual time, the removal reaches the rooted log.
        sim.stores[1].kill()
        sim.spare.kill()
        await asyncio.sleep(2 * SILENCE_S)
        with pytest.raises(PreconditionFailed, match="has moved to other stores"):
            await recover_all(sim, sim.survivor)

    with_stopped_survivor(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("meanwhile", ["runs", "restarts", "has_joined", "cannot_join"])
def test_a_rebuild_covers_a_region_that_was_split_off_without_the_store(meanwhile: str, monkeypatch) -> None:
    """The store joins that region too. Until it has, it keeps its old data of it."""
    if meanwhile == "cannot_join":
        monkeypatch.setattr("nokv.cluster.raftstore.control.rebuilder.split_off", lambda *_: [])
    sim = LastCopySim(0)
    sim.borders = []
    survivor = sim.survivor
    for store in sim.stores:  # The region is then copied whole, so that only the operator splits it.
        store.config = replace(store.config, options=replace(store.config.options, part_bytes=1 << 20))

    async def story() -> None:
        sim.db = sim._client()
        await sim._fill()
        await sim._rebuild()
        while sim._regions()[0].peer_on(survivor.node_id):
            await asyncio.sleep(0.002)
        while meanwhile == "has_joined" and not sim._regions()[0].peer_on(survivor.node_id):
            await asyncio.sleep(0.002)
        if meanwhile == "restarts":
            survivor.kill()
        await sim.operator_life.spawn(sim._patiently(b"5-", partial(sim.operator.split, key=b"5-")))
        while len(sim._regions()) < 2:
            await asyncio.sleep(0.002)
        assert len(sim._regions()[1].voters()) == 2
        survivor.start()
        await asyncio.sleep(20)  # In this virtual time, the rebuild ends, and the store looks for data to give up.
        assert [len(region.voters()) for region in sim._regions()] == [3, 2 if meanwhile == "cannot_join" else 3]
        assert not survivor.node.store.storage.lost
        survivor.node.db.flush()
        await sim._lose_all_others()
        await sim.operator_life.spawn(sim._recover_everything())
        await sim._check_keys()

    with sim.founded():
        sim.finish("the recovery", story(), 400)


@pytest.mark.long(ci=True)
def test_all_does_not_use_a_removed_replica_after_a_reduction_to_two_replicas() -> None:
    async def script(sim: LastCopySim) -> None:
        await remove_and_split(sim)
        sim.survivor.start()
        await asyncio.sleep(20)  # In this virtual time, the survivor learns of its removal.
        await repair(sim._admin(), Goal(replicas=2))
        await asyncio.sleep(5)  # In this virtual time, the number reaches the rooted log.
        assert sim.checker.state.replicas == 2
        await sim._write_keys(sorted(sim.floor))
        await sim._lose_all_others()
        with open_stopped(sim.survivor) as db:
            recovery = Recovery(db, sim.survivor.node_id)
            with pytest.raises(PreconditionFailed):
                await recovery.plan(sim._admin())
            upper = sim._regions()[1]
            assert (await recovery.plan(sim._admin(), [upper.region_id])).regions == [upper]

    with_stopped_survivor(script)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", range(12))
def test_the_rebuild_of_a_shorter_log_does_not_lower_the_recorded_number(seed: int) -> None:
    """The store learns of its loss from the leader, and its peer may be removed before its next heartbeat.

    All times are virtual. The seeded pauses shift the restart against the heartbeats and the planning rounds.
    """
    sim = LastCopySim(seed * len(PROCEDURES))
    sim.borders = []
    survivor = sim.survivor
    for store in sim.stores:
        options = replace(store.config.options, part_bytes=1 << 20, log_entries_max=1000)
        store.config = replace(store.config, heartbeat_interval_s=1.0, options=options)

    async def story() -> None:
        sim.db = sim._client()
        await sim._fill()
        await asyncio.sleep(6 + 3 * sim.random.random())
        lost_peer = sim._regions()[0].peer_on(survivor.node_id)
        shorter = survivor.disk.crash_clone("process")
        await sim._write_keys(sorted(sim.floor)[:3])
        await asyncio.sleep(0.05)  # The survivor acknowledges these writes meanwhile.
        survivor.kill()
        survivor.replace_disk(shorter)
        await asyncio.sleep(3 * sim.random.random())
        survivor.start()
        for _ in range(1200):  # Watch for 6 s, because the end of the rebuild would raise the number again.
            assert sim.checker.state.replicas == 3
            await asyncio.sleep(0.005)
        assert lost_peer not in sim._regions()[0].peers

    # The simulator takes every logged error for a fault, but this one is the subject of the test.
    other_errors = [lambda record: "its log ends before" not in record.getMessage()]
    with patch.object(logging.getLogger("nokv.raftstore"), "filters", other_errors), sim.founded():
        sim.finish("the rebuild", story(), 400)
