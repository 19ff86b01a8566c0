"""The repair commands in simulated clusters, and planted bugs that must be found. The seed is in every failure."""

from __future__ import annotations

import pytest

from tests.sim.cluster.repairs import REPAIR_MUTANTS, RepairSim
from tests.sim.seeds import first_found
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


@pytest.mark.long(ci=False)
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", REPAIR_MUTANTS)
def test_planted_bugs_are_found(name: str) -> None:
    found = first_found("repair", name, range(200))
    assert FOUND_AS[name] in found.violation, found
