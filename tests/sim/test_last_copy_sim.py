"""All stores but one are lost in the middle of a procedure that deletes replicas. The seed is in every failure."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest

from nokv.keyspace import family_prefix
from tests.sim.cluster.last_copy import LAST_COPY_MUTANTS, PROCEDURES, LastCopySim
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
