"""What a host does, and what it holds back, while a sync is under way on another thread."""

import asyncio
import random
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from typing import Any

import pytest

from nokv.cluster.multiraft.raftlog import RaftLog
from nokv.cluster.multiraft.syncs import SAMPLES, LogSyncs
from nokv.cluster.raft.confchange import ConfChange, ConfChangeKind
from nokv.cluster.raftstore.runtime import ThreadPool
from nokv.cluster.raftstore.tasks import StoreTasks
from nokv.engine.wal.log import Wal
from tests.support.fakes.files import CrashFiles
from tests.unit.cluster.multiraft.cluster import TICK_S, HostCluster, Node
from tests.unit.cluster.multiraft.log_entries import CONF, entries


class HeldSyncs:
    """Gives a node a slow disk, whose syncs end only when the test says so."""

    def __init__(self, node: Node) -> None:
        self.pending: list[tuple[Any, Any]] = []
        self.waits = 0
        node.host.syncs = LogSyncs(self._offload, partial(next, count(0.0, 0.01)))
        for _ in range(SAMPLES):
            node.host.syncs.run(node.log.sync)

    def _offload(self, work: Any, done: Any) -> Callable[[], None]:
        self.pending.append((work, done))
        return self._wait

    def _wait(self) -> None:
        self.waits += 1

    def end_one(self) -> None:
        if self.pending:
            work, done = self.pending.pop(0)
            done(work(), None)


def warm(**options: Any) -> tuple[HostCluster, Node]:
    cluster = HostCluster(**options)
    cluster.propose(b"warm")
    cluster.converge()
    return cluster, cluster.elect()


def test_only_a_series_of_slow_syncs_leaves_the_loop() -> None:
    readings: list[float] = []
    syncs, verdicts = LogSyncs(lambda work, done: work, readings.pop), []
    for took_s in (0.9, 0.01, 0.01, 0.01, 0.01, 0.0001, 0.01, 0.0001):
        readings += [took_s, 0]
        syncs.run(lambda: None)
        verdicts.append(syncs.is_slow)
    assert verdicts == [False, False, False, True, True, True, True, False]


@pytest.mark.parametrize(("nodes", "shared_checks"), [(1, False), (3, False), (3, True)])
def test_reads_and_heartbeats_go_on_and_writes_wait(nodes: int, shared_checks: bool) -> None:
    cluster, leader = warm(nodes=nodes, shared_checks=shared_checks)
    before = leader.host.status(1)
    disks = [HeldSyncs(node) for node in cluster.nodes.values()]
    leader.host.propose(1, b"held")
    for context in (b"with the proposal", b"during its sync"):
        for node in cluster.nodes.values():
            node.host.read_index(1, context)
        cluster.loop.run_for(25 * TICK_S)
        assert all(node.machines[1].reads[-1].context == context for node in cluster.nodes.values())
    assert all(disk.pending for disk in disks)
    assert {node.host.status(1).leader for node in cluster.nodes.values()} == {leader.node_id}
    assert {one.match for one in leader.host.status(1).progress.values()} == {before.last_index}
    for disk in disks:
        disk.end_one()
    cluster.loop.run_until(lambda: b"held" in leader.machines[1].applied)


def test_a_read_does_not_rely_on_heartbeats_that_have_already_left() -> None:
    _, leader = warm()
    node, contexts = leader.host.node(1), set()
    for context in (b"first", b"second"):
        node.read_index(context)
        contexts.add(node.take_urgent()[0][-1].context)
    assert len(contexts) == 2


def test_no_heartbeat_announces_a_membership_change_before_its_commit_is_durable() -> None:
    cluster, leader = warm()
    HeldSyncs(leader)
    removed = cluster.nodes[leader.node_id % 3 + 1]
    leader.host.propose(1, b"begins the sync")
    leader.host.propose_conf_change(1, ConfChange(ConfChangeKind.REMOVE, removed.node_id))
    cluster.loop.run_for(5 * TICK_S)
    index = leader.host.node(1).state.pending_conf_index
    assert removed.host.status(1).commit < index <= leader.host.status(1).commit


def test_a_vote_waits_for_its_sync() -> None:
    cluster, leader = warm()
    successor = cluster.nodes[leader.node_id % 3 + 1]
    disks = [HeldSyncs(node) for node in cluster.nodes.values() if node is not successor]
    leader.host.transfer_leader(1, successor.node_id)
    cluster.loop.run_for(4 * TICK_S)
    assert cluster.leader() is None
    disks[0].end_one()
    assert cluster.elect() is successor


def test_the_loop_waits_after_an_election_timeout_and_a_failure_stops_the_host() -> None:
    cluster, leader = warm()
    disk, ticks = HeldSyncs(leader), leader.host.ticks
    leader.host.propose(1, b"lost")
    cluster.loop.run_until(lambda: disk.waits > 0)
    assert leader.host.ticks == ticks + 10
    disk.pending[0][1](None, OSError(5, "Input/output error"))
    assert leader.fatal is not None and b"lost" not in leader.machines[1].applied


@pytest.mark.parametrize("seed", range(10))
def test_a_power_loss_during_syncs_loses_nothing_that_was_applied(seed: int) -> None:
    rng, (cluster, leader) = random.Random(seed), warm(seed=seed)
    disks = [HeldSyncs(node) for node in cluster.nodes.values()]
    for number in range(rng.randrange(30, 60)):
        rng.choice(disks).end_one()
        leader.host.propose(1, b"%d" % number)
        cluster.loop.run_for(rng.random() * TICK_S)
    applied = max((node.machines[1].applied for node in cluster.nodes.values()), key=len)
    assert len(applied) > 1 and any(disk.pending for disk in disks)
    for dead in rng.sample([cluster.kill(node_id) for node_id in cluster.voters], 2):
        dead.files = dead.files.crash_clone("drop")
        cluster.restart(dead)
    cluster.propose(b"after")
    assert cluster.converge()[: len(applied)] == applied


def test_a_mark_that_is_written_during_a_sync_frees_no_segment_until_it_is_durable() -> None:
    files = CrashFiles()
    wal = Wal(files, "wal", 64 << 10, retainers=("raft",))
    log = RaftLog.open(wal)
    log.group(1).initialise(10, 5, CONF)
    for index in range(11, 41):
        log.save([(1, None, entries(index, index, 5, 4096), None)], sync=False)
    meeting, sync, oldest = threading.Barrier(2, timeout=60), wal.sync, wal.segments()[0]

    def slow_sync() -> None:
        sync()
        meeting.wait()
        meeting.wait()

    wal.sync = slow_sync
    with ThreadPoolExecutor(1) as thread:
        syncing = thread.submit(log.sync)
        meeting.wait()
        log.save([(1, log.group(1).hard_state, [], None)], sync=False)
        log.group(1).compact(39)
        meeting.wait()
        syncing.result()
    wal.sync = sync
    log.maintain()
    assert wal.segments()[0] > oldest
    files.sync_dir("wal")
    recovered = RaftLog.open(Wal(files.crash_clone("drop"), "wal", 64 << 10, retainers=("raft",)))
    assert recovered.group(1).last_index() == 40


async def test_a_store_s_loop_runs_beside_a_sync_until_that_is_overdue() -> None:
    tasks, may_end, synced = StoreTasks("store", pytest.fail), threading.Event(), []
    syncs, done = LogSyncs(partial(tasks.background, pool=ThreadPool.SYNCS)), asyncio.get_running_loop().create_future()
    syncs.begin(lambda: synced.append(may_end.wait(60)), done.set_result)
    syncs.tick(ticks_max=2)
    assert not synced
    may_end.set()
    syncs.tick(ticks_max=2)
    assert synced == [True]
    assert await done is None
    await tasks.stop()
    await tasks.join_thread()
