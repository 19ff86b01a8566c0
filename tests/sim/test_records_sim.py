"""Declared families in whole clusters under faults, and planted bugs that must be found. See cluster/records.py."""

import pytest

from tests.counts import sampled
from tests.sim.cluster.records import RECORDS_MUTANTS, RecordsSim
from tests.sim.control.mutants import planted
from tests.sim.values import Violation
from tests.support.knobs import drawn_from
from tests.support.knobs.table import CLUSTER, SIMULATED_EVERY

SEEDS = 200
CI_SEEDS = 12


@pytest.mark.parametrize("seed", sampled(range(CI_SEEDS), CI_SEEDS))
@drawn_from(CLUSTER, every=SIMULATED_EVERY)
def test_seeds(seed: int) -> None:
    sim = RecordsSim(seed)
    sim.run()
    assert all(sim.told.done[name] for name in ("write", "price", "audit"))


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", RECORDS_MUTANTS)
def test_planted_bugs_are_found(name: str) -> None:
    with planted(name, RECORDS_MUTANTS), pytest.raises(Violation, match=r"dangling|two owners|is lost|is taken for"):
        for seed in range(SEEDS):
            RecordsSim(seed).run()
