"""Every write happens once or not at all, also for clients that are away for minutes. See cluster/ledger.py."""

import pytest

from tests.counts import sampled
from tests.sim.cluster.ledger import LEDGER_MUTANTS, LedgerSim
from tests.sim.control.mutants import planted
from tests.sim.values import Violation
from tests.support.knobs import drawn_from
from tests.support.knobs.table import CLUSTER, SIMULATED_EVERY

SEEDS = 200
CI_SEEDS = 15


@pytest.mark.parametrize("seed", sampled(range(CI_SEEDS), CI_SEEDS))
@drawn_from(CLUSTER, every=SIMULATED_EVERY)
def test_seeds(seed):
    try:
        report = LedgerSim(seed).run()
    except Violation as violation:
        pytest.fail(f"{violation}\nreplay: python -m tests.sim ledger --seeds {seed}:{seed + 1}")
    assert report.faults["calls_that_returned"] > 10


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", LEDGER_MUTANTS)
def test_planted_bugs_are_found(name):
    with planted(name, LEDGER_MUTANTS), pytest.raises(Violation, match=r"effects|out of date"):
        for seed in range(SEEDS):
            LedgerSim(seed).run()
