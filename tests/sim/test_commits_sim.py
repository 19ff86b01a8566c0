"""Counters, queues and large transactions in whole clusters, and planted bugs that must be found."""

import pytest

from tests.counts import sampled
from tests.sim.cluster.commits import COMMITS_MUTANTS, CommitsSim
from tests.sim.seeds import first_found


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", sampled(range(24), 6))
def test_seeds(seed: int) -> None:
    assert CommitsSim(seed).run().operations > 0


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("name", COMMITS_MUTANTS)
def test_planted_bugs_are_found(name: str) -> None:
    found = first_found("commits", name, range(200))
    assert found.violation and not found.error
