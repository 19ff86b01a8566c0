"""Families and range deletes in whole clusters under faults, and planted bugs that must be found."""

import pytest

from tests.counts import sampled
from tests.sim.cluster.ranges import RANGE_MUTANTS, RangeSim
from tests.sim.control.mutants import planted
from tests.sim.seeds import run_seed
from tests.sim.values import Violation
from tests.support.knobs import drawn_from
from tests.support.knobs.table import CLUSTER, SIMULATED_EVERY

SEEDS = 100
CI_SEEDS = 6


@pytest.mark.parametrize("seed", sampled(range(CI_SEEDS), CI_SEEDS))
@drawn_from(CLUSTER, every=SIMULATED_EVERY)
def test_seeds(seed: int) -> None:
    sim = RangeSim(seed)
    assert sim.run().compared > 0
    assert all(sim.told.done[name] for name in ("restock", "inventory", "slot", "tenant"))


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", RANGE_MUTANTS)
def test_planted_bugs_are_found(name: str) -> None:
    with planted(name, RANGE_MUTANTS), pytest.raises(Violation):
        for seed in range(SEEDS):
            RangeSim(seed).run()


@pytest.mark.long(ci=False)
def test_contending_range_deletes_recover_once_their_locks_stop_expiring() -> None:
    outcome = run_seed("ranges", 798840044, "", False)
    assert outcome.report is not None, outcome.violation or outcome.error
