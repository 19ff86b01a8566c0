"""All stores but one are lost in the middle of a procedure that deletes replicas. The seed is in every failure."""

from __future__ import annotations

import asyncio
from functools import partial
from unittest.mock import patch

import pytest

import nokv
from nokv.keyspace import family_prefix
from nokv.maintenance.recovery import Recovery
from nokv.testing.executor import StepExecutor
from tests.sim.cluster.last_copy import LAST_COPY_MUTANTS, PROCEDURES, LastCopySim
from tests.sim.cluster.status import status
from tests.sim.seeds import first_found, run_seed

CI_SEEDS = 5 * len(PROCEDURES)
FOUND_AS = {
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
                plan = await recovery.plan(sim._probe(), [region_id])
                assert [region.region_id for region in plan.regions] == [region_id]
                await recovery.carry_out(sim._probe(), plan)
        await sim._recover_everything()
        await sim._check_keys()

    after_the_first_part(script)


@pytest.mark.long(ci=True)
def test_the_status_advises_a_recovery_again_if_the_store_was_started_after_an_interrupt() -> None:
    async def script(sim: LastCopySim) -> None:
        with open_stopped(sim.survivor) as db, patch("nokv.maintenance.recovery.adopt_regions"):
            recovery = Recovery(db, sim.survivor.node_id)
            await recovery.carry_out(sim._probe(), await recovery.plan(sim._probe()))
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
def test_a_region_that_has_moved_away_does_not_stop_the_recovery_of_its_former_other_half() -> None:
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
        sim.handed_over.clear()  # The old data of the moved region must have survived as well.
        await sim._check_keys()

    async def recover_both() -> None:
        with open_stopped(sim.survivor) as db:
            recovery = Recovery(db, sim.survivor.node_id)
            plan = await recovery.plan(sim._probe())
            assert [region.start_key for region in plan.regions] == [b"5-"]
            assert ["--region 1" in str(reason.hint) for reason in plan.skipped] == [True]
            await recovery.carry_out(sim._probe(), plan)
            recovery = Recovery(db, sim.survivor.node_id)
            await recovery.carry_out(sim._probe(), await recovery.plan(sim._probe(), [1]))
        sim.survivor.start()

    with sim.founded():
        sim.finish("the recovery", story(), 300)
