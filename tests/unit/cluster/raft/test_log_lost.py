"""Tests of a member that restarts with an empty or old disk. Only its group stops, and no other process exits."""

import copy
from typing import Any

import pytest

from nokv.cluster.raft import LogLost, NodeRole


def remember(member: Any) -> Any:
    """Return a copy of the member's durable state, as a backup would hold it."""
    storage = copy.copy(member.storage)
    storage._entries = list(storage._entries)
    return storage, member.applied, member.applied_term, member.conf_state, list(member.data)


def restore(cluster: Any, node_id: int, backup: Any) -> None:
    member = cluster[node_id]
    member.storage, member.applied, member.applied_term, member.conf_state, member.data = backup
    member.storage.member = member
    cluster.restart(node_id)


def test_a_follower_with_an_old_log_says_so_and_the_leader_goes_on(make_cluster: Any) -> None:
    cluster = make_cluster(3)
    cluster.elect(1)
    cluster.propose(b"old")
    backup = remember(cluster[2])
    cluster.propose(b"new")
    cluster.crash(2)
    restore(cluster, 2, backup)
    with pytest.raises(LogLost) as caught:
        cluster.tick(5)
    assert not caught.value.diverged
    cluster.crash(2)
    cluster.propose(b"newer")
    assert cluster[1].role is NodeRole.LEADER and cluster[3].data[-1] == b"newer"


def test_the_last_member_with_the_data_says_so_and_the_new_leader_does_not_end(make_cluster: Any) -> None:
    """Member 3 was offline and member 2 restarts with an old disk, so they elect a leader that lacks committed entries.

    Member 1, which has those entries, restarts last.
    """
    cluster = make_cluster(3)
    cluster.elect(1)
    cluster.propose(b"old")
    backup = remember(cluster[2])
    cluster.crash(3)
    for number in range(10):
        cluster.propose(b"new-%d" % number)
    cluster.crash(1)
    cluster.crash(2)
    restore(cluster, 2, backup)
    cluster.restart(3)
    cluster.elect(2)
    cluster.propose(b"other")
    cluster.restart(1)
    with pytest.raises(LogLost) as caught:
        cluster.tick(5)
    assert caught.value.diverged
    cluster.crash(1)
    cluster.propose(b"another")
    assert cluster[3].data[-1] == b"another" and cluster[1].data[-1] == b"new-9"
