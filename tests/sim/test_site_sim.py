"""The operator's procedures on simulated sites, and planted bugs that must be found."""

from __future__ import annotations

import pytest

from tests.sim.seeds import first_found, run_seed
from tests.sim.site.mutants import SITE_MUTANTS
from tests.sim.site.story import EPISODES

FOUND_AS = {
    "retired_before_the_copy": "is said to have left",
    "healthy_with_one_meta_root": "does not survive the loss",
    "own_copy_overlooked": "the hints do not lead to healthy",
}


def check(seed: int, *, twice: bool = False) -> None:
    outcome = run_seed("site", seed, "", twice)
    assert outcome.report, f"{outcome.violation}{outcome.error}\nreplay: python -m tests.sim site --seeds {seed}"


def test_a_recovery_gives_the_same_trace_twice() -> None:
    check(EPISODES.index("lose_most"), twice=True)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", range(3 * len(EPISODES)))
def test_seeds(seed: int) -> None:
    check(seed)


@pytest.mark.long(ci=True)
def test_a_store_with_a_new_disk_does_not_hide_a_lost_majority() -> None:
    check(176)


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("mutant", SITE_MUTANTS)
def test_a_planted_bug_is_found(mutant: str) -> None:
    episode = EPISODES.index("replace" if mutant == "retired_before_the_copy" else "lose_most")
    found = first_found("site", mutant, range(episode, 1_000, len(EPISODES)))
    assert FOUND_AS[mutant] in found.violation, found
