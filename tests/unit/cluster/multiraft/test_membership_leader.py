"""The leader's rules for changing the membership of a single group, which the meta-root and etcd share."""

import pytest

from nokv.cluster.multiraft.membership.leader import needed_changes, promotable, successor
from nokv.cluster.raft.progress import Inflights, Progress, ProgressState
from nokv.cluster.raft.types import ConfState


def progress(match: int, *, state: ProgressState = ProgressState.REPLICATE, active: bool = True) -> Progress:
    made = Progress(match=match, next=match + 1, inflights=Inflights(1, 1), recent_active=active)
    made.state = state
    return made


@pytest.mark.parametrize(
    ("wanted", "present", "changes"),
    [
        ([1, 2, 3], ConfState((1, 2), (3,)), []),
        ([1, 2, 13], ConfState((1, 2, 3)), [("REMOVE", 3), ("ADD_LEARNER", 13)]),
        ([1, 2, 23], ConfState((1, 2), (13,)), [("REMOVE", 13), ("ADD_LEARNER", 23)]),
        ([1, 2, 13], ConfState((1, 2), (13,), (1, 2, 3)), [("REMOVE", 3)]),  # the configuration is still joint
        ([2], ConfState((1,)), [("ADD_LEARNER", 2)]),  # the only voter stays until there is another voter
    ],
)
def test_needed_changes(wanted: list[int], present: ConfState, changes: list[tuple[str, int]]) -> None:
    assert [(change.kind.name, change.node_id) for change in needed_changes(wanted, present)] == changes


def test_a_learner_without_entries_is_not_promoted_even_if_the_log_is_short() -> None:
    assert promotable([2], {2: progress(0, state=ProgressState.PROBE)}, 5) == []
    assert promotable([2], {2: progress(1)}, 5) == [2]


def test_only_a_learner_that_follows_and_answers_is_promoted() -> None:
    learners = {
        2: progress(900),
        3: progress(899),
        4: progress(1000, active=False),
        5: progress(1000, state=ProgressState.SNAPSHOT),
    }
    assert promotable([*learners, 6], learners, 1000) == [2]


def test_a_learner_is_promoted_just_after_the_leader_has_checked_its_quorum() -> None:
    learner = progress(1000, active=False)
    learner.was_active = True
    assert promotable([2], {2: learner}, 1000) == [2]


def test_the_successor_has_caught_up_and_has_answered_if_any_has() -> None:
    voters = {2: progress(1000, active=False), 3: progress(950), 4: progress(960), 5: progress(10)}
    assert [successor(ids, voters, 1000) for ids in ([2, 3, 4, 5], [2, 5], [5, 6])] == [4, 2, 0]
