"""Losses at each stage of a move in simulated clusters, and planted bugs that must be found."""

import pytest

from nokv.cluster.coordinator.scheduler import Scheduler
from tests.sim.cluster.moves import CASES, MOVE_MUTANTS, MoveSim
from tests.sim.seeds import first_found, run_seed
from tests.sim.values import Violation

SEEDS = 1_000
FOUND_AS = {"voter_added_before_removal": "takes no write", "new_leader_ignores_swap": "a swap does not end"}


@pytest.mark.timeout(900)
@pytest.mark.long(ci=True)
def test_seeds() -> None:
    for seed in range(len(CASES)):
        try:
            MoveSim(seed).run()
        except Violation as violation:
            pytest.fail(f"{violation}\nreplay: python -m tests.sim moves --seeds {seed}:{seed + 1}")


@pytest.mark.long(ci=True)
def test_a_client_without_a_coordinator_keeps_a_route_that_a_lagging_replica_refuses() -> None:
    MoveSim(3378).run()


@pytest.mark.long(ci=True)
def test_a_move_that_meets_a_join_can_be_tried_again() -> None:
    MoveSim(799000733).run()


@pytest.mark.long(ci=True)
def test_a_move_goes_on_if_the_join_in_its_way_ends_meanwhile() -> None:
    outcome = run_seed("moves", 799457413, "", False)
    assert outcome.report is not None, outcome.violation or outcome.error


def test_a_broken_invariant_of_the_operations_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    begin = Scheduler._begin

    def begin_twice(*arguments, **options) -> None:
        begin(*arguments, **options)
        begin(*arguments, **options)  # This replaces the pending operation, which therefore never ends.

    monkeypatch.setattr(Scheduler, "_begin", begin_twice)
    with pytest.raises(Violation, match="an operation was lost"):
        MoveSim(0).run()


@pytest.mark.long(ci=False)
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", MOVE_MUTANTS)
def test_planted_bugs_are_found(name: str) -> None:
    found = first_found("moves", name, range(CASES.index(("joint", "zone")), SEEDS, len(CASES)))
    assert FOUND_AS[name] in found.violation, found
