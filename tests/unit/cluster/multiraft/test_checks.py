"""Tests of the shared leadership check, which confirms the reads of many groups at once."""

import pytest

from nokv._ext.cluster.checks import ANSWER, ITEMS_MAX, QUESTION, answer_check, decode_check
from nokv.errors import Corruption
from tests.unit.cluster.multiraft.cluster import TICK_S, HostCluster


def led_by_one(nodes=3, groups=8, **options):
    """Return a cluster in which node 1 leads every group and knows which processes answer checks."""
    cluster = HostCluster(nodes=nodes, groups=groups, shared_checks=True, **options)
    for group_id in cluster.groups:
        cluster.nodes[1].host.campaign(group_id)
    for group_id in cluster.groups:
        cluster.propose(b"x", group_id, among=(1,))
    assert len(read(cluster, b"first")) == groups
    return cluster


def read(cluster, context, seconds=5 * TICK_S):
    """Read every group on node 1, and return the groups that confirm it."""
    node = cluster.nodes[1]
    for group_id in cluster.groups:
        node.host.read_index(group_id, context)
    cluster.loop.run_for(seconds)
    return [number for number, machine in node.machines.items() for one in machine.reads if one.context == context]


def spy(node, drop=lambda content: False):
    """Return a list that collects the non-empty checks that the node sends."""
    network, sent = node.host._network, []
    send = network.send

    def watched(node_id, messages):
        checks = [one.context for group, one in messages if not group and one.context[:1] in (QUESTION, ANSWER)]
        sent.extend(content for content in checks if decode_check(content)[1])
        return send(node_id, [(group, one) for group, one in messages if group or not drop(one.context)])

    network.send = watched
    return sent


@pytest.mark.sample(1)
@pytest.mark.parametrize("nodes", [3, 4, 5])
def test_one_message_to_each_process_of_a_quorum_and_no_group_wakes(nodes):
    cluster = led_by_one(nodes, quiet_after_ticks=3)
    hosts = [node.host for node in cluster.nodes.values()]
    cluster.loop.run_until(lambda: all(host.stats()["groups_quiet"] == 8 for host in hosts))
    cluster.loop.run_for(TICK_S)
    sent, before = spy(cluster.nodes[1]), [(host.loop.readies, host.raftlog.syncs) for host in hosts]
    assert read(cluster, b"r") == list(cluster.groups)
    assert len(sent) == nodes // 2
    assert [(host.loop.readies, host.raftlog.syncs) for host in hosts] == before
    assert cluster.nodes[1].machines[1].reads[-1].index == hosts[0].status(1).commit


def test_a_deposed_leader_gets_no_confirmation_but_its_other_groups_do():
    cluster = led_by_one()
    host = cluster.nodes[1].host
    for number in (2, 3):  # Node 1 receives no more messages for group 1.
        network = cluster.nodes[number].host._network
        network.send = lambda to, messages, send=network.send: send(to, [m for m in messages if to != 1 or m[0] != 1])
    host.transfer_leader(1, 2)
    cluster.elect(1, among=(2,))
    assert host.node(1).read_point()
    assert read(cluster, b"r") == list(cluster.groups[1:])


def test_reads_go_on_when_the_asked_process_dies():
    for victim in (2, 3):
        cluster = led_by_one()
        cluster.kill(victim)
        assert len(read(cluster, b"r")) == 8
        assert len(read(cluster, b"at once", TICK_S)) == 8


@pytest.mark.parametrize("trip_ticks", [1.3, 2.6])
def test_the_check_of_a_distant_process_is_not_given_up(trip_ticks):
    cluster = led_by_one(groups=1)
    cluster.network.delay_s = (trip_ticks * TICK_S / 2,) * 2
    cluster.loop.run_for(20 * TICK_S)
    assert read(cluster, b"with the next probes", 10 * TICK_S) == [1]
    sent = spy(cluster.nodes[1])
    for number in range(10):
        assert read(cluster, b"%d" % number, (trip_ticks + 0.1) * TICK_S) == [1]
    assert len(sent) == 10


def test_processes_that_ignore_checks_are_asked_through_raft():
    cluster = led_by_one()
    for number in (2, 3):
        spy(cluster.nodes[number], drop=lambda content: content.startswith(ANSWER))
    for context in (b"a", b"b"):
        assert len(read(cluster, context)) == 8
    sent = spy(cluster.nodes[1])
    assert len(read(cluster, b"at once", TICK_S)) == 8 and not sent


def test_more_reads_than_fit_into_one_check():
    cluster = led_by_one(groups=1)
    node, sent = cluster.nodes[1], spy(cluster.nodes[1])
    for number in range(ITEMS_MAX + 1):
        node.host.read_index(1, b"%d" % number)
    cluster.loop.run_for(TICK_S)
    assert len(sent) == 2 and len(node.machines[1].reads) == ITEMS_MAX + 2


@pytest.mark.parametrize(
    "data", [b"", QUESTION, QUESTION + bytes(9), b"\x04" + bytes(8), QUESTION + bytes(8 + 24 * 2049)], ids=len
)
def test_a_malformed_check_is_refused(data):
    with pytest.raises(Corruption):
        answer_check(data, lambda *_: True)
