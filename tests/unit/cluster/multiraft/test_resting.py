"""A host that only has heartbeats to send wakes up less often, and keeps the time of one that never rests."""

import pytest

from tests.unit.cluster.multiraft.cluster import TICK_S, HostCluster

REST_TICKS, ELECTION_TICKS = 2, 10
with_and_without_quiet_groups = pytest.mark.parametrize("quiet_after_ticks", [5, 0])


def idle(quiet_after_ticks: int, seed: int = 1) -> HostCluster:
    cluster = HostCluster(seed, quiet_after_ticks=quiet_after_ticks, rest_ticks=REST_TICKS)
    cluster.nodes[1].host.campaign(1)
    cluster.loop.run_for((30 + seed / 4) * TICK_S)
    return cluster


@with_and_without_quiet_groups
def test_an_idle_host_counts_every_tick_in_fewer_wake_ups(quiet_after_ticks: int) -> None:
    cluster, counts = idle(quiet_after_ticks), []
    term = cluster.nodes[1].host.status(1).term
    for node in cluster.nodes.values():
        node.host.after_ticks = counts.append
    cluster.loop.run_for(100 * TICK_S)
    assert sum(counts) == pytest.approx(300, abs=3 * REST_TICKS)
    assert counts.count(REST_TICKS) > 0.9 * len(counts)
    assert {node.host.status(1).term for node in cluster.nodes.values()} == {term}


@with_and_without_quiet_groups
@pytest.mark.parametrize("seed", range(8))
def test_a_rest_does_not_shorten_the_election_timeout(quiet_after_ticks: int, seed: int) -> None:
    cluster = idle(quiet_after_ticks, seed)
    cluster.kill(1)
    cluster.loop.run_for((ELECTION_TICKS - REST_TICKS - 1) * TICK_S)  # The last heartbeat may be that old.
    assert [node.host.node(1).state.leader for node in cluster.nodes.values()] == [1, 1]
    cluster.loop.run_until(lambda: any(node.host.stats()["groups_leading"] for node in cluster.nodes.values()))


def test_a_group_that_wakes_during_a_rest_gets_no_skipped_tick() -> None:
    cluster, counts = idle(quiet_after_ticks=5), []
    host = cluster.nodes[1].host
    host.after_ticks = counts.append
    cluster.loop.run_until(lambda: counts)
    host.propose(1, b"wake up")
    cluster.loop.run_for(2 * REST_TICKS * TICK_S)
    assert counts[:3] == [REST_TICKS, 1, 1]
