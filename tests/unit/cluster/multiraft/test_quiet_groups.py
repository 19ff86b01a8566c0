"""Tests that idle groups cost nothing and wake when they should, with three hosts on the simulated network."""

from collections.abc import Callable

import pytest

from nokv._ext.cluster.cycle import PROCESS_GROUP_ID
from nokv.cluster.multiraft.elections import SLOTS
from nokv.cluster.multiraft.wire import GroupMessage
from nokv.cluster.raft.types import Message, MessageType, NodeRole
from nokv.errors import UsageError
from tests.unit.cluster.multiraft.cluster import TICK_S, HostCluster, Node

AFTER = 5
ELECTION = 10


def quiet(cluster: HostCluster) -> bool:
    return all(node.host.stats()["groups_quiet"] == len(node.host.group_ids()) for node in cluster.nodes.values())


def resting(groups: int = 1, nodes: int = 3, seed: int = 1) -> HostCluster:
    """Return a cluster in which node 1 leads every group and every group is quiet."""
    cluster = HostCluster(seed, nodes=nodes, groups=groups, quiet_after_ticks=AFTER)
    for group_id in cluster.groups:
        cluster.nodes[1].host.campaign(group_id)
    cluster.loop.run_until(lambda: quiet(cluster))
    assert cluster.nodes[1].host.stats()["groups_leading"] == groups
    return cluster


def ticks(cluster: HostCluster, count: int) -> None:
    cluster.loop.run_for(count * TICK_S)


def record(cluster: HostCluster) -> list[tuple[int, int, GroupMessage]]:
    """Return a list that collects (from, to, message) for every message that is sent from now on."""
    sent: list[tuple[int, int, GroupMessage]] = []
    for node in cluster.nodes.values():
        network, number = node.host._network, node.node_id
        original = network.send

        def send(
            to: int,
            messages: list[GroupMessage],
            number: int = number,
            original: Callable[[int, list[GroupMessage]], bool] = original,
        ) -> bool:
            sent.extend((number, to, one) for one in messages)
            return original(to, messages)

        network.send = send  # type: ignore[method-assign]
    return sent


@pytest.mark.long(ci=True)
def test_idle_groups_cost_no_tick_no_message_no_cycle() -> None:
    cluster = resting(groups=300)
    ticks(cluster, 20)
    sent = record(cluster)
    before = {node.node_id: node.host.stats() for node in cluster.nodes.values()}
    terms = {g: cluster.nodes[2].host.status(g).term for g in cluster.groups}
    ticks(cluster, 1000)
    for node in cluster.nodes.values():
        after = node.host.stats()
        for name in ("group_ticks", "turns", "readies", "saves", "syncs", "log_records"):
            assert after[name] == before[node.node_id][name], name
        assert after["ticks"] - before[node.node_id]["ticks"] == 1000
    assert all(group_id == PROCESS_GROUP_ID for _, _, (group_id, _) in sent)
    # Nodes 2 and 3 only follow, so they exchange nothing. That leaves four directions, with a beat every second tick.
    assert len(sent) == 4 * 500
    assert {(a, b) for a, b, _ in sent} == {(1, 2), (1, 3), (2, 1), (3, 1)}
    assert {g: cluster.nodes[2].host.status(g).term for g in cluster.groups} == terms


@pytest.mark.long(ci=True)
def test_an_active_group_ticks_alone() -> None:
    cluster = resting(groups=200)
    before = cluster.nodes[1].host.group_ticks
    cluster.propose(b"x", 7)
    cluster.loop.run_until(lambda: quiet(cluster))
    assert cluster.converge(7) == [b"x"]
    assert 0 < cluster.nodes[1].host.group_ticks - before <= 2 * AFTER


def test_heartbeats_of_one_tick_travel_together() -> None:
    """Groups that are awake share one batch per pair of processes and tick, however many groups there are."""
    cluster = HostCluster(groups=50)
    for group_id in cluster.groups:
        cluster.nodes[1].host.campaign(group_id)
    cluster.loop.run_until(lambda: all(cluster.leader(g) is not None for g in cluster.groups))
    ticks(cluster, 10)
    network, leader = cluster.network, cluster.nodes[1]
    sent, ticked = network.sent, leader.host.ticks
    ticks(cluster, 100)
    per_tick = (network.sent - sent) / (leader.host.ticks - ticked)
    assert per_tick <= 4  # to two others, and back


WAKERS: dict[str, Callable[[HostCluster], None]] = {
    "proposal": lambda c: c.nodes[1].host.propose(1, b"y"),
    "read": lambda c: c.nodes[1].host.read_index(1, b"r"),
    "campaign": lambda c: c.nodes[2].host.campaign(1),
    "transfer": lambda c: c.nodes[1].host.transfer_leader(1, 2),
    "undelivered": lambda c: c.nodes[1].host.undelivered(2, [(1, Message(MessageType.APP, to=2, sender=1))]),
    "message": lambda c: c.nodes[1].host.step(1, Message(MessageType.READ_INDEX, to=1, sender=3, context=b"r")),
    "proposal at a follower": lambda c: c.nodes[2].host.propose(1, b"forwarded"),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("waker", WAKERS)
def test_what_wakes_a_group_and_only_that_one(waker: str) -> None:
    cluster = resting(groups=20)
    before = cluster.nodes[1].host.group_ticks
    WAKERS[waker](cluster)
    ticks(cluster, 3)
    for node in cluster.nodes.values():
        assert node.host.stats()["groups_quiet"] == 19 and not node.host.node(1).quiet
    cluster.loop.run_until(lambda: quiet(cluster))
    assert cluster.nodes[1].host.group_ticks - before < 3 * AFTER
    cluster.check()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("seed", range(5))
def test_a_dead_leader_process_is_replaced_within_two_election_timeouts_and_a_beat(seed: int) -> None:
    cluster = resting(groups=30, seed=seed)
    ticks(cluster, 500)
    cluster.kill(1)
    ticks(cluster, ELECTION - 3)
    assert all(node.host.stats()["groups_quiet"] == 30 for node in cluster.nodes.values())
    # Detecting the silence takes an election timeout plus a beat. The randomised delay takes up to another timeout,
    # and a split vote one more.
    ticks(cluster, 3 + 2 + ELECTION + 2 * ELECTION)
    for group_id in cluster.groups:
        leader = cluster.leader(group_id)
        assert leader is not None, f"seed {seed}: group {group_id}"
        cluster.propose(b"after", group_id)
    cluster.check()


def test_a_dead_follower_process_wakes_no_group_and_catches_up_later() -> None:
    cluster = resting(groups=20)
    dead = cluster.kill(3)
    ticks(cluster, 200)
    assert cluster.nodes[1].host.stats()["groups_quiet"] == 20
    cluster.propose(b"while away", 5)
    cluster.restart(dead)
    cluster.loop.run_until(lambda: quiet(cluster))
    assert cluster.converge(5) == [b"while away"]
    assert all(cluster.nodes[1].host.status(g).role is NodeRole.LEADER for g in cluster.groups)


@pytest.mark.sample(1)
@pytest.mark.parametrize("outage", ["killed", "cut off"])
def test_groups_come_to_rest_without_a_process_which_catches_up_later(outage: str) -> None:
    cluster = resting(groups=20)
    dead = cluster.kill(1) if outage == "killed" else cluster.network.partition([2, 3])
    for group_id in cluster.groups:
        cluster.propose(b"while away", group_id, among=(2, 3))
    cluster.loop.run_until(lambda: all(cluster.nodes[n].host.stats()["groups_quiet"] == 20 for n in (2, 3)))
    cluster.network.heal() if dead is None else cluster.restart(dead)
    for group_id in cluster.groups:
        assert cluster.converge(group_id) == [b"while away"]
    cluster.loop.run_until(lambda: quiet(cluster))


@pytest.mark.long(ci=True)
def test_few_elections_are_open_at_a_time_however_slow_the_answers_are() -> None:
    cluster = resting(groups=8 * SLOTS)
    cluster.kill(1)
    cluster.network.delay_s = (2 * TICK_S, 2 * TICK_S)
    sent = record(cluster)
    ticks(cluster, 2 * ELECTION + 4)
    campaigns = [group_id for sender, _, (group_id, one) in sent if sender == 2 and one.type is MessageType.PRE_VOTE]
    assert SLOTS <= len(set(campaigns)) <= 4 * SLOTS
    cluster.loop.run_until(lambda: all(cluster.leader(group_id) for group_id in cluster.groups))
    cluster.loop.run_until(lambda: quiet(cluster))
    cluster.check()


@pytest.mark.long(ci=True)
def test_groups_without_a_quorum_do_not_delay_an_election() -> None:
    cluster = resting(groups=10 * SLOTS)
    *hopeless, last = cluster.groups
    for group_id in hopeless:
        for node_id in (1, 3):
            cluster.nodes[node_id].host.remove_group(group_id)
    ticks(cluster, 20 * ELECTION)
    cluster.kill(1)
    cluster.nodes[3].host.node(last).core.elections.timeout_ticks = 10**6  # so only the busy node can campaign
    ticks(cluster, 3 * ELECTION)
    assert cluster.nodes[2].host.status(last).role is NodeRole.LEADER


def test_a_quiet_leader_without_a_quorum_wakes_and_steps_down() -> None:
    cluster = resting(groups=3)
    cluster.network.partition([1], [2, 3])
    ticks(cluster, 2 * ELECTION + 4)
    for group_id in cluster.groups:
        assert cluster.nodes[1].host.status(group_id).role is not NodeRole.LEADER
    ticks(cluster, 2 * ELECTION)
    for group_id in cluster.groups:
        leader = cluster.leader(group_id)
        assert leader is not None and leader.node_id in (2, 3)
    cluster.network.heal()
    cluster.loop.run_until(lambda: quiet(cluster))


def test_one_way_silence_wakes_who_hears_nothing() -> None:
    cluster = resting()
    cluster.network.block(1, 2)
    ticks(cluster, 4 * ELECTION)
    assert not cluster.nodes[2].host.node(1).quiet
    assert cluster.nodes[1].host.status(1).role is NodeRole.LEADER  # it still has a quorum
    cluster.network.heal()
    cluster.loop.run_until(lambda: quiet(cluster))


def test_a_leader_that_is_gone_while_its_process_lives_is_replaced() -> None:
    """The process still sends beats, so only the digests reveal a group that failed to start or was removed."""
    cluster = resting(groups=5)
    cluster.nodes[1].host.remove_group(3)
    ticks(cluster, 3 * ELECTION + 6)
    ticks(cluster, 3 * ELECTION)
    followers = [cluster.nodes[n].host.status(3).role for n in (2, 3)]
    assert NodeRole.LEADER in followers
    for group_id in (1, 2, 4, 5):
        assert cluster.nodes[1].host.status(group_id).role is NodeRole.LEADER
        assert cluster.nodes[1].host.node(group_id).quiet


def test_a_member_that_was_removed_and_never_told_wakes_up() -> None:
    """The member has to contact the others to find out, which it does not do while it is quiet."""
    cluster = resting(groups=2)
    # This is the state after the others have committed the removal and every message to node 3 was lost.
    for node_id in (1, 2):
        cluster.nodes[node_id].host.remove_group(1)
    ticks(cluster, 6 * ELECTION)
    assert cluster.nodes[3].host.status(1).leader == 0
    assert cluster.nodes[3].host.node(2).quiet


def test_a_member_that_lost_its_group_is_noticed_by_its_leader() -> None:
    cluster = resting(groups=2)
    cluster.nodes[3].host.remove_group(1)
    ticks(cluster, 3 * ELECTION + 6)
    assert not cluster.nodes[1].host.node(1).quiet
    ticks(cluster, 20 * ELECTION)
    sent = record(cluster)
    ticks(cluster, 6 * ELECTION)
    assert any((to, group_id) == (3, 1) for _, to, (group_id, _) in sent)  # the leader keeps trying
    assert cluster.nodes[1].host.node(2).quiet


def test_a_restart_of_all_comes_to_rest_again() -> None:
    cluster = resting(groups=10)
    for node in [cluster.kill(n) for n in cluster.voters]:
        cluster.restart(node)
    cluster.loop.run_until(lambda: quiet(cluster))
    cluster.check()


@pytest.mark.sample(1)
@pytest.mark.parametrize("seed", range(6))
def test_loss_and_crashes_with_quiet_groups(seed: int) -> None:
    import random

    rng = random.Random(seed)
    cluster = HostCluster(seed, loss=0.1, duplication=0.2, quiet_after_ticks=AFTER)
    expected = []
    for i in range(20):
        if rng.random() < 0.5:
            ticks(cluster, rng.randrange(40))
        cluster.propose(b"%d" % i)
        expected.append(b"%d" % i)
        if rng.random() < 0.3:
            victim = cluster.kill(rng.choice(sorted(cluster.nodes)))
            ticks(cluster, rng.randrange(60))
            cluster.restart(victim)
        cluster.check()
    cluster.network.loss = 0.0
    applied = cluster.converge()
    assert list(dict.fromkeys(applied)) == expected, f"seed {seed}"
    cluster.loop.run_until(lambda: quiet(cluster))


def test_a_single_member_rests_without_anybody() -> None:
    cluster = resting(groups=50, nodes=1)
    sent = record(cluster)
    ticks(cluster, 100)
    assert not sent
    cluster.propose(b"x", 9)
    assert cluster.nodes[1].machines[9].applied == [b"x"]


def test_a_removed_group_is_not_vouched_for() -> None:
    cluster = resting(groups=2)
    host = cluster.nodes[2].host
    host.remove_group(1)
    assert len(host._liveness) == 1
    host.remove_group(2)
    assert len(host._liveness) == 0 and host.stats()["groups_quiet"] == 0


def test_hostile_beats_are_counted_and_change_nothing() -> None:
    cluster = resting()
    host = cluster.nodes[1].host
    rejected = host.loop.messages_rejected
    host.receive(2, [(PROCESS_GROUP_ID, Message(MessageType.HEARTBEAT, to=1, context=b"junk"))])
    assert host.loop.messages_rejected == rejected + 1 and host.node(1).quiet


def test_group_zero_is_taken() -> None:
    cluster = HostCluster(nodes=1)
    node: Node = cluster.nodes[1]
    with pytest.raises(UsageError, match="begin at 1"):
        node.add_group(0, (1,))
