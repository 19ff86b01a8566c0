"""Tests of reads that contact only as many members as a quorum needs."""

from typing import Any

import pytest

from nokv.cluster.raft import Message, MessageType


def asked(cluster: Any, node: int, context: bytes) -> list[int]:
    """Start a read, deliver its messages, and return the members that were asked to confirm the leadership."""
    found: list[int] = []
    cluster[node].raw.read_index(context)

    def carry(message: Message) -> bool:
        if message.type is MessageType.HEARTBEAT and message.context:
            found.append(message.to)
        return True

    for _ in range(10):
        cluster.collect()
        cluster.deliver(carry)
    return sorted(found)


def answered(cluster: Any, node: int) -> list[bytes]:
    return [context for _, context in cluster[node].reads]


@pytest.mark.parametrize(("voters", "needed"), [(2, 1), (3, 1), (4, 2), (5, 2)])
def test_as_few_as_a_quorum_needs(make_cluster: Any, voters: int, needed: int) -> None:
    cluster = make_cluster(voters, reads_ask_quorum=True)
    cluster.elect(1)
    assert asked(cluster, 1, b"a") == list(range(2, 2 + needed))
    assert answered(cluster, 1) == [b"a"]


def test_one_that_does_not_answer_costs_one_tick_once(make_cluster: Any) -> None:
    cluster = make_cluster(3, reads_ask_quorum=True, heartbeat_ticks=5, election_ticks=20)
    cluster.elect(1)
    cluster.crash(2)
    assert asked(cluster, 1, b"a") == []  # the request went to the crashed member
    assert answered(cluster, 1) == []
    cluster.tick(only=[1])  # no heartbeat is due on this tick
    assert answered(cluster, 1) == [b"a"]
    assert asked(cluster, 1, b"b") == [3]
    assert answered(cluster, 1) == [b"a", b"b"]
    cluster.restart(2)
    cluster.tick(5)
    assert asked(cluster, 1, b"c") == [2]  # it answers again


def test_a_leader_without_a_quorum_reads_nothing(make_cluster: Any) -> None:
    cluster = make_cluster(5, reads_ask_quorum=True)
    cluster.elect(1)
    for node in (2, 3, 4):
        cluster.crash(node)
    asked(cluster, 1, b"a")
    for _ in range(4):
        cluster.tick(only=[1])
        asked(cluster, 1, b"b")
    assert answered(cluster, 1) == []


def test_who_has_most_of_the_log_is_asked(make_cluster: Any) -> None:
    cluster = make_cluster(3, reads_ask_quorum=True, heartbeat_ticks=5, election_ticks=20)
    cluster.elect(1)
    cluster.crash(2)
    cluster.propose(b"x")
    cluster.restart(2)
    assert asked(cluster, 1, b"a") == [3]
