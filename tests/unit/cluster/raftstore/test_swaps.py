"""Swaps of voters among four stores on the simulated network. tests/sim/cluster/moves.py adds the failures."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from nokv.cluster.raftstore.topology.swaps import Swaps
from nokv.errors import Busy, PreconditionFailed
from nokv.rpc.region import Peer, PeerRole
from tests.unit.cluster.raftstore.sim import Sim

CONF_VERSION = 6


@pytest.fixture
def sim(tmp_path: Path) -> Iterator[Sim]:
    """Yield a region with voters on stores 1 to 3, and a learner on store 4."""
    sim = Sim(tmp_path)
    sim.seed({b"a": b"1"})
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, 100 * store_id + 1)
    target = sim.empty(4)
    sim.add_learner(Peer(401, 4, PeerRole.LEARNER), "store-4")
    sim.loop.run_until(target.hosts)
    sim.loop.run_for(0.5)
    yield sim
    sim.check()
    sim.close()


def test_an_impossible_swap_is_refused(sim: Sim) -> None:
    store = sim.leader().store
    for store_ids in ([], [1, 2, 3], [1, 2, 5]):
        with pytest.raises(PreconditionFailed):
            store.topology.plan_swap(1, store_ids, CONF_VERSION)
    with pytest.raises(Busy, match="changed meanwhile"):
        store.topology.plan_swap(1, [1, 2, 4], CONF_VERSION - 1)
    sim.stores[4].crash()
    sim.loop.run_for(5)
    with pytest.raises(Busy, match="does not answer"):
        store.topology.plan_swap(1, [1, 2, 4], CONF_VERSION)


def test_a_joint_configuration_travels_in_a_snapshot_and_outlasts_a_restart(sim: Sim) -> None:
    store, behind = sim.leader().store, sim.stores[2]
    behind.crash()
    with pytest.MonkeyPatch.context() as paused:
        paused.setattr(Swaps, "tick", lambda self: None)
        region = sim._change(lambda topology: topology.plan_swap(1, [2, 3, 4], CONF_VERSION))
        sim.put({b"b": b"2"})
        with pytest.raises(Busy):
            store.topology.plan_split(1, b"b", 900)
        with pytest.raises(Busy):
            store.topology.plan_removal(1, 301)
        sim.loop.run_for(5)
        store.runtime.options = replace(store.runtime.options, log_entries_max=1, log_entries_slack=0)
        store.storage.db.flush()
        store.cut_logs()
        behind.start()
        sim.loop.run_until(lambda: behind.store.snapshots.installs > 0)
        behind.restart()
        assert behind.peer().region == region
        assert behind.peer().raw.state.membership.outgoing == {101, 201, 301}
    sim.loop.run_until(lambda: not sim.stores[1].hosts() and not behind.peer().region.former_voters)
    assert set(behind.peer().raw.state.progress) == {201, 301, 401}
    assert sim.get([b"a", b"b"]) == [b"1", b"2"]


def test_a_leader_that_dies_while_it_removes_the_only_other_voter_leads_again(tmp_path: Path) -> None:
    with closing(Sim(tmp_path)) as sim:
        leader = sim.seed({b"a": b"1"})
        sim.empty(2)
        sim.expand(2, 201)
        sim.settle()
        host, topology = leader.host, leader.store.topology
        removal_index, save = leader.peer().log.last_index() + 1, host.loop.hooks.save

        def die_before_the_commit_is_saved(items, sync):
            if any(state is not None and state.commit >= removal_index for _, state, *_ in items):
                assert sync
                host.stop()
            else:
                save(items, sync)

        host.loop.hooks.save = die_before_the_commit_is_saved
        topology.propose(topology.plan_removal(1, 201), 1, 10_000, lambda *_: None)
        sim.loop.run_for(1)
        assert host.loop.stopped
        leader.restart()
        sim.loop.run_until(lambda: leader.peer().is_leader and len(leader.peer().region.peers) == 1)
        assert sim.get([b"a"]) == [b"1"]
