"""Long calls of `run` and small writers all get their turn. See cluster/progress.py."""

import pytest

from tests.counts import sampled
from tests.sim.cluster.progress import PROGRESS_MUTANTS
from tests.sim.seeds import first_found, run_seed

SEEDS = 300
CI_SEEDS = 10
SLOWEST_MUTANT = "calls_take_no_turns"  # Finding it takes three times as long as finding all others.
DEADLOCK_SEEDS = (182, 470, 576, 596)
"""In these, a commit that repeats its reads meets an earlier one that waits for its primary key."""


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", [*sampled(range(CI_SEEDS), CI_SEEDS), *DEADLOCK_SEEDS])
def test_seeds(seed):
    outcome = run_seed("progress", seed, "", twice=False)
    assert outcome.report, f"{outcome.violation}{outcome.error}\nreplay: python -m tests.sim progress --seeds {seed}"


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.long(ci=name != SLOWEST_MUTANT)) for name in PROGRESS_MUTANTS]
)
def test_planted_bugs_are_found(name):
    found = first_found("progress", name, range(SEEDS))
    assert any(text in found.violation for text in ("a long call", "short call", "write has", "took more than")), found
