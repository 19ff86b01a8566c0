"""Tests of when members learn that an entry is committed: immediately, or with the next entries."""

from typing import Any

import pytest

from nokv.cluster.raft import ConfChange, ConfChangeKind, ConfChangeTransition, ConfChangeV2, Message, SingleChange
from tests.unit.cluster.raft.counting import count


def test_it_travels_with_the_next_entries(make_cluster: Any) -> None:
    messages = {}
    for skip in (False, True):
        cluster = make_cluster(3, skip_bcast_commit=skip)
        cluster.elect(1)
        cluster.tick()
        messages[skip] = count(cluster, lambda c=cluster: c[1].raw.propose(b"a"))
        assert cluster[1].data == [b"a"]
        assert cluster[2].data == cluster[3].data == ([] if skip else [b"a"])
        cluster.propose(b"b")
        assert cluster[1].data == [b"a", b"b"]
        assert cluster[2].data == cluster[3].data == ([b"a"] if skip else [b"a", b"b"])
    assert messages == {False: 8, True: 4}


def test_the_next_tick_brings_it_if_nothing_follows(make_cluster: Any) -> None:
    cluster = make_cluster(3, skip_bcast_commit=True, heartbeat_ticks=5)
    cluster.elect(1)
    cluster.tick()
    cluster.propose(b"a")
    cluster.crash(3)
    cluster.tick(only=[1])
    assert cluster[2].data == [b"a"]
    assert count(cluster, lambda: cluster[1].raw.tick()) == 0  # a crashed member gets no heartbeat on every tick
    cluster.restart(3)
    cluster.tick(5)
    assert cluster[3].data == [b"a"]


def test_the_driver_may_be_in_a_hurry(make_cluster: Any) -> None:
    cluster = make_cluster(3, skip_bcast_commit=True)
    cluster.elect(1)
    cluster.propose(b"a")
    for node in (1, 2, 3):
        cluster[node].raw.tell_commit()  # has no effect on a follower
    cluster.settle()
    assert cluster[2].data == cluster[3].data == [b"a"]


def test_a_change_of_members_is_told_at_once(make_cluster: Any) -> None:
    cluster = make_cluster(3, spare=1, skip_bcast_commit=True)
    cluster.elect(1)
    cluster.tick()
    cluster[1].raw.propose_conf_change(ConfChange(ConfChangeKind.ADD_LEARNER, 4))
    cluster.settle()
    assert all(4 in cluster[node].conf_state.learners for node in (1, 2, 3))


@pytest.mark.parametrize("commit_in_votes", [False, True])
@pytest.mark.parametrize("unaware", [(4,), (2, 4)], ids=["of the beginning", "of the end"])
def test_an_election_spreads_it_when_a_learner_has_the_longest_log(make_cluster, commit_in_votes, unaware) -> None:
    """Member 4 replaces member 3. The leader dies before the `unaware` members learn of a commit."""
    cluster = make_cluster(3, learners=1, commit_in_votes=commit_in_votes)
    leader = cluster.elect(1).raw
    changes = (SingleChange(ConfChangeKind.ADD_VOTER, 4), SingleChange(ConfChangeKind.ADD_LEARNER, 3))
    leader.propose_conf_change(ConfChangeV2(changes, ConfChangeTransition.JOINT_EXPLICIT))
    learner = 4
    if 2 in unaware:
        cluster.settle()
        leader.propose_conf_change(ConfChangeV2())
        learner = 3
    committed = leader.state.log.committed

    def without_commit(message: Message) -> bool:
        if message.to in unaware:
            message.commit = committed
        return True

    cluster.settle(without_commit)
    leader.propose(b"a")
    cluster.settle(lambda message: message.to == learner and without_commit(message))
    cluster.crash(1)
    cluster.tick(100)
    assert (cluster.leader() is not None) is commit_in_votes
