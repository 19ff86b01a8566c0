"""Watchers under faults, splits, merges, moves, garbage collection and restores. See cluster/watching.py."""

import pytest

from tests.counts import sampled
from tests.sim.cluster.watching import WATCH_MUTANTS, run_watch
from tests.sim.values import Violation
from tests.support.knobs import drawn_from
from tests.support.knobs.table import CLUSTER, SIMULATED_EVERY

SEEDS = 200


@drawn_from(CLUSTER, every=SIMULATED_EVERY)
def play(seed):
    assert run_watch(seed).operations > 1


@pytest.mark.parametrize("seed", sampled(range(6), 6))
def test_the_first_seeds(seed):
    play(seed)


@pytest.mark.long(ci=True)
def test_a_seed_in_which_a_clock_jumps_ahead_of_a_slow_watcher():
    play(798840197)


@pytest.mark.long(ci=True)
def test_a_seed_in_which_a_request_outlasts_the_position_that_it_names():
    assert run_watch(799432866).operations > 1


@pytest.mark.long(ci=True)
def test_a_seed_in_which_a_child_elects_a_leader_before_the_parent_has_applied_the_split():
    assert run_watch(799462345).operations > 1


@pytest.mark.long
@pytest.mark.parametrize("mutant", WATCH_MUTANTS)
def test_planted_bugs_are_found(mutant):
    with pytest.raises(
        Violation, match=r"replay|acknowledged|does not follow|resumed|behind|Behind|position|twice|missing"
    ):
        for seed in range(SEEDS):
            run_watch(seed, mutant)
