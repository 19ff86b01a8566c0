"""Transactions with clients that die, regions that split, and a network that loses and duplicates messages."""

import os

import pytest

from tests.counts import sampled
from tests.sim.transactions import BUGS, run

FIRST_SEED = int(os.environ.get("NOKV_TEST_SEED", "100"))


@pytest.mark.parametrize("seed", sampled([1, 5, 9], 3))
def test_seeds(seed: int) -> None:
    bank = run(seed, seconds=3)
    assert bank.transfers > 50
    assert bank.audits > 10


@pytest.mark.long
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + 10))
def test_more_seeds(seed: int) -> None:
    run(seed, seconds=20)


@pytest.mark.parametrize("bug", sampled(BUGS, 3, ci=False))
def test_planted_bugs_are_found(bug: str) -> None:
    with pytest.raises(AssertionError):
        for seed in range(1, 5):
            run(seed, bug=bug, seconds=4)
