"""The transactions of gRPC clients stay whole through long outages. See cluster/percolator.py."""

import pytest

from tests.counts import sampled
from tests.sim.cluster.percolator import PERCOLATOR_MUTANTS
from tests.sim.seeds import first_found, run_seed

SEEDS = 200
CI_SEEDS = 20


@pytest.mark.parametrize("seed", sampled(range(CI_SEEDS), CI_SEEDS))
def test_seeds(seed):
    outcome = run_seed("percolator", seed, "", twice=False)
    assert outcome.report, f"{outcome.violation}{outcome.error}\nreplay: python -m tests.sim percolator --seeds {seed}"


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=pytest.mark.long(ci=name == "outcome_needs_other_keys")) for name in PERCOLATOR_MUTANTS],
)
def test_planted_bugs_are_found(name):
    found = first_found("percolator", name, range(2 * SEEDS))
    assert ("are left" if name == "outcomes_stay" else "wrote only") in found.violation, found
