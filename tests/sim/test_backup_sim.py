"""Followers on machines that fail and return, with one bucket (tests/sim/backup.py)."""

import pytest

from tests.sim.backup import BACKUP_MUTANTS
from tests.sim.seeds import first_found, run_seed

LONG_RUNS = [
    pytest.param(seeds, marks=pytest.mark.long(ci=True)) for seeds in (range(4, 50), range(50, 100), range(100, 150))
]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seeds", [range(4), *LONG_RUNS], ids=str)
def test_every_restore_is_a_true_state_or_a_refusal(seeds):
    for seed in seeds:
        outcome = run_seed("backup", seed, "", seed == 0)
        assert outcome.report is not None, f"seed {seed}: {outcome.violation or outcome.error}"


def test_as_many_new_writes_as_were_lost_are_restored_although_the_clock_has_gone_back():
    outcome = run_seed("backup", 799218642, "", False)
    assert outcome.report is not None, outcome.violation or outcome.error


def test_a_follower_whose_clock_is_ahead_keeps_the_running_chain_of_another_machine():
    outcome = run_seed("backup", 799445136, "", False)
    assert outcome.report is not None, outcome.violation or outcome.error


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", [154, 292, 454, 651])
def test_a_chain_that_is_resumed_after_a_boot_gives_true_states(seed):
    outcome = run_seed("backup", seed, "", False)
    assert outcome.report is not None, outcome.violation or outcome.error


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", [623, 785])
def test_a_disk_image_stays_apart_from_its_original_after_further_bases(seed):
    outcome = run_seed("backup", seed, "", False)
    assert outcome.report is not None, outcome.violation or outcome.error


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("mutant", BACKUP_MUTANTS)
def test_a_planted_bug_is_found(mutant):
    found = first_found("backup", mutant, range(300))
    assert found.violation, found.error
