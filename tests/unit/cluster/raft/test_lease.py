"""Tests of read leases: what a leader may conclude from its followers' promises, and that followers keep them."""

from typing import Any

import pytest

from nokv.cluster.raft import ConfChange, ConfChangeKind, Message, MessageType, NodeRole, ReadMode
from tests.unit.cluster.raft.conftest import TICK_NS

PROMISE_NS = 9 * TICK_NS
LEASE_NS = 750
"""The length of the promise, reduced to allow for a clock that runs 20 % slower than the others."""


def leading(make_cluster: Any, size: int = 3, **options: Any) -> Any:
    """Return a cluster in which member 1 leads and has just heard from every member."""
    options = {"read_mode": ReadMode.LEASE, "vote_promise_ns": PROMISE_NS} | options
    cluster = make_cluster(size, **options)
    cluster.now_ns = 1_000_000
    cluster.elect(1)
    cluster.tick(2)
    return cluster


def read(cluster: Any, member: int = 1, *, now_ns: int | None = None) -> bool:
    """Request a read, and return whether it was answered without sending a message."""
    raw = cluster[member].raw
    cluster.settle()
    raw.read_index(b"r", cluster.now_ns if now_ns is None else now_ns)
    at_once = bool(raw.state.read_states)
    assert at_once is not bool(raw.state.messages)
    return at_once


def test_off_by_default(make_cluster: Any) -> None:
    cluster = leading(make_cluster, read_mode=ReadMode.SAFE)
    assert not read(cluster)
    assert all(member.raw.state.promised_until_ns == 0 for member in cluster.members.values())


def test_a_lease_ends_by_the_clock(make_cluster: Any) -> None:
    cluster = leading(make_cluster)
    assert read(cluster)
    cluster.isolate(1)
    assert read(cluster, now_ns=cluster.now_ns + LEASE_NS - 1)
    assert not read(cluster, now_ns=cluster.now_ns + LEASE_NS)  # it expires even without a tick
    assert cluster[1].role is NodeRole.LEADER


def test_without_a_clock_there_is_no_lease(make_cluster: Any) -> None:
    cluster = leading(make_cluster)
    assert not read(cluster, now_ns=0)
    cluster = make_cluster(3, read_mode=ReadMode.LEASE, vote_promise_ns=PROMISE_NS)
    cluster.elect(1)
    cluster.tick(2)
    assert not read(cluster)


def test_an_answer_that_was_late_counts_from_the_question(make_cluster: Any) -> None:
    cluster = leading(make_cluster)
    late: list[Message] = []

    def hold(message: Message) -> bool:
        if message.type is MessageType.HEARTBEAT_RESP:
            late.append(message)
        return message.type is not MessageType.HEARTBEAT_RESP

    for member in cluster.members.values():
        member.raw.tick(cluster.now_ns)
        member.raw.tick(cluster.now_ns)
    asked_ns = cluster.now_ns
    cluster.settle(hold)
    cluster.now_ns += 2 * LEASE_NS
    for message in late:
        cluster[1].raw.step(message, cluster.now_ns)
    assert late and not read(cluster)
    assert read(cluster, now_ns=asked_ns + LEASE_NS - 1)


def test_a_quorum_has_to_promise(make_cluster: Any) -> None:
    """Stores without the option and stores of release 0.1.0 make no promise."""
    cluster = leading(make_cluster)
    for node_id, at_once in ((2, True), (3, False)):
        cluster[node_id].options["vote_promise_ns"] = 0
        cluster.restart(node_id)
        cluster.now_ns += PROMISE_NS
        cluster.tick(2)
        assert cluster[1].role is NodeRole.LEADER
        assert read(cluster) is at_once


def test_a_member_does_not_vote_during_the_lease_that_it_granted(make_cluster: Any) -> None:
    cluster = leading(make_cluster)
    cluster.isolate(1)
    cluster[2].raw.campaign()
    cluster.settle()
    assert cluster[2].role is NodeRole.FOLLOWER
    ends_ns = cluster[3].raw.state.promised_until_ns
    term = cluster[3].term + 1
    vote = {"to": 3, "sender": 2, "log_term": 99, "index": 99}
    # Another message raises the term, which leaves the member without a known leader.
    cluster[3].raw.step(Message(MessageType.APP_RESP, to=3, sender=2, term=term, reject=True), ends_ns - 1)
    cluster[3].raw.step(Message(MessageType.VOTE, term=term, **vote), ends_ns - 1)
    assert cluster[3].raw.state.vote == 0
    cluster[3].raw.step(Message(MessageType.VOTE, term=term, **vote), ends_ns)
    assert cluster[3].raw.state.vote == 2


def test_a_promise_is_kept_after_a_restart(make_cluster: Any) -> None:
    cluster = leading(make_cluster)
    cluster.isolate(1)
    for node_id in (2, 3):
        cluster[node_id].options["promised_until_ns"] = cluster.now_ns + PROMISE_NS
        cluster.restart(node_id)
    cluster[2].raw.campaign()
    cluster.settle()
    assert cluster[2].role is NodeRole.FOLLOWER and read(cluster)
    cluster.tick(9, only=[2, 3])
    cluster[2].raw.campaign()
    cluster.settle()
    assert cluster[2].role is NodeRole.LEADER and not read(cluster)


def test_a_single_voter_need_not_wait(make_cluster: Any) -> None:
    cluster = leading(make_cluster, 1)
    cluster[1].options["promised_until_ns"] = cluster.now_ns + PROMISE_NS
    cluster.restart(1)
    cluster.elect(1)


def test_a_transfer_breaks_the_promises(make_cluster: Any) -> None:
    cluster = leading(make_cluster)
    cluster[1].raw.transfer_leader(2)
    assert not cluster[1].raw.core.reads.lease.valid()
    cluster.settle()
    assert cluster[2].role is NodeRole.LEADER


def test_a_membership_change_ends_the_lease(make_cluster: Any) -> None:
    cluster = leading(make_cluster)
    cluster[1].raw.propose_conf_change(ConfChange(ConfChangeKind.REMOVE, 3))
    cluster.settle()
    assert not read(cluster)
    cluster.tick(2)
    assert read(cluster)


@pytest.mark.parametrize(("pause_ns", "at_once"), [(0, True), (LEASE_NS, False)])
def test_a_quiet_leader_reads_until_its_lease_ends(make_cluster: Any, pause_ns: int, at_once: bool) -> None:
    cluster = leading(make_cluster, quiet_after_ticks=5)
    while not cluster[1].raw.quiet:
        cluster.tick()
    cluster.now_ns += pause_ns
    assert read(cluster) is at_once


def test_a_follower_reads_under_the_leaders_lease(make_cluster: Any) -> None:
    cluster = leading(make_cluster)
    cluster[2].raw.read_index(b"r", cluster.now_ns)
    kinds: list[MessageType] = []
    cluster.settle(lambda message: kinds.append(message.type) is None)
    assert kinds == [MessageType.READ_INDEX, MessageType.READ_INDEX_RESP]
    assert [context for _, context in cluster[2].reads] == [b"r"]


def test_a_follower_that_reads_learns_what_is_committed(make_cluster: Any) -> None:
    """Otherwise it would wait for the next tick, although it has the entries."""
    cluster = leading(make_cluster, skip_bcast_commit=True)
    cluster.propose(b"x")
    assert cluster[2].applied < cluster[1].applied
    cluster[2].raw.read_index(b"r", cluster.now_ns)
    cluster.settle()
    assert cluster[2].applied == cluster[1].applied == cluster[2].reads[0][0]
