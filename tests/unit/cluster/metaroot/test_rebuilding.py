"""A meta-root gives up its log or its place in the cluster, while it crashes or moves, or while its disk is slow."""

import asyncio
import errno
import threading
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from nokv.cluster.metaroot.directory import ROOT_GROUP_ID
from nokv.cluster.metaroot.events import StoreJoined
from nokv.cluster.metaroot.recovery import StoreReport, rebuild, recover
from nokv.cluster.metaroot.server import RootServer, ServerPorts
from nokv.cluster.raft.errors import LogLost
from nokv.errors import Corruption, MemberRefused, PreconditionFailed
from nokv.rpc.region import Peer, Region, Store
from tests.support.addresses import free_addresses
from tests.support.fakes.files import CrashFiles
from tests.unit.cluster.metaroot.harness import Roots, eventually

pytestmark = pytest.mark.long(ci=True)


async def start(roots, node_id, disk, **options):
    config = replace(roots.config(node_id), workdir="root", **options)
    server = RootServer(config, ports=ServerPorts(files=disk))
    await server.start()
    roots.servers[node_id] = server
    return server


async def append(roots, numbers):
    client = roots.client()
    try:
        for number in numbers:
            await client.append([StoreJoined(Store(number, f"store:{number}"))])
    finally:
        await client.close()


@asynccontextmanager
async def follower_with_a_truncated_log(tmp_path):
    roots = Roots(tmp_path, 3, checkpoint_every=5)
    try:
        for node_id in roots.peers:
            await start(roots, node_id, CrashFiles())
        await eventually(roots.named, "the cluster has its members")
        for number in range(1, 25):
            await append(roots, [number])
            await roots.checkpoints_written()
        leader = await roots.leader()
        follower = next(server for node_id, server in roots.servers.items() if node_id != leader)
        await eventually(lambda: follower._raftlog.group(ROOT_GROUP_ID).first_index() > 5, "the log is truncated")
        yield roots, follower
    finally:
        await roots.close()


def report_lost_entries(server):
    """Do what the host does when the leader remembers entries that this member does not have."""
    server._host.remove_group(ROOT_GROUP_ID)
    server._on_lost(LogLost("it has lost entries"))


def collect_crashes(disk, monkeypatch, when=lambda: True):
    """Return a list that receives what a crash would leave of `disk` before each of its operations."""
    crashed, begin_operation = [], disk._begin

    def crash_before(*operation):
        if when():
            crashed.extend(disk.crash_clone(mode, seed=len(crashed)) for mode in ("process", "drop", "random"))
        return begin_operation(*operation)

    monkeypatch.setattr(disk, "_begin", crash_before)
    return crashed


def is_rebuilt(server):
    peer_id = server.driver.record.peer_id
    return peer_id != server.config.node_id and peer_id in server.node.voters and not server.waits_for()


async def test_a_member_starts_after_a_crash_at_any_point_of_discarding_its_log(tmp_path, monkeypatch):
    async with follower_with_a_truncated_log(tmp_path) as (roots, follower):
        node_id = follower.config.node_id
        crashed = collect_crashes(follower._ports.files, monkeypatch, lambda: follower.driver.must_rejoin)
        report_lost_entries(follower)
        await eventually(lambda: is_rebuilt(follower), "the member is rebuilt")
        await roots.stop(node_id)

        def is_half_set_aside(files):
            return {name.rpartition(".")[2] for name in files.listdir("root/root")} >= {"ckpt", "old"}

        halfway = next(filter(is_half_set_aside, crashed)).crash_clone("process")
        alone = Roots(tmp_path, 3)  # Nobody answers at these addresses, so each start ends with the recovery.
        for files in crashed:
            assert (await start(alone, node_id, files)).member.standing != "member"
            await alone.close()

        restarted = await start(roots, node_id, halfway)
        await eventually(lambda: is_rebuilt(restarted), "the member is rebuilt after the crash")
        assert sorted(restarted.node.machine.state.stores) == list(range(1, 25))


async def test_a_member_without_the_option_peer_founds_no_second_cluster_after_such_a_crash(tmp_path, monkeypatch):
    async with follower_with_a_truncated_log(tmp_path) as (_, follower):
        node_id = follower.config.node_id
        crashed = collect_crashes(follower._ports.files, monkeypatch, lambda: follower.driver.must_rejoin)
        report_lost_entries(follower)
        await eventually(lambda: is_rebuilt(follower), "the member is rebuilt")

    alone, refusals = Roots(tmp_path, 3), []
    for files in crashed:
        try:
            assert (await start(alone, node_id, files, peers={})).member.standing != "member"
        except PreconditionFailed as error:
            refusals.append(error)
        finally:
            await alone.close()
    assert 0 < len(refusals) < len(crashed)
    assert all("--peer" in error.hint for error in refusals)


async def test_recover_can_be_repeated_after_a_crash_at_any_point(tmp_path, monkeypatch):
    async with follower_with_a_truncated_log(tmp_path) as (_, follower):
        await eventually(lambda: 24 in follower.node.machine.state.stores, "the follower has everything")
    disk = follower._ports.files
    crashed = collect_crashes(disk, monkeypatch)
    recover("root", disk, directory="first", time_ms=1)
    assert crashed
    for files in crashed:
        assert sorted(recover("root", files, directory="second", time_ms=1).state.stores) == list(range(1, 25))


async def test_a_rebuild_continues_after_a_crash_at_any_point(tmp_path, monkeypatch):
    """What is left either starts without a log and is rebuilt again, or has a log from which it is recovered."""
    roots, disk = Roots(tmp_path, 3), CrashFiles()
    reports = [StoreReport(Store(1, "s:1"), (Region(1, peers=(Peer(11, 1),)),), "c1")]
    options = {"node_id": 1, "address": roots.peers[1], "cluster_id": "c1", "time_ms": 1, "others": roots.peers}
    crashed = collect_crashes(disk, monkeypatch)
    rebuild("root", disk, reports, directory="first", **options)
    assert crashed
    for files in crashed[::3]:
        has_log = (await start(roots, 1, files, joins=True)).local_member().last_index
        await roots.close()
        if has_log:
            state = recover("root", files, directory="second", time_ms=1).state
        else:
            state = rebuild("root", files, reports, directory="second", **options).state
        assert (list(state.regions), sorted(state.roots)) == ([1], [1, 2, 3])


async def test_a_member_that_is_removed_while_it_moves_stops(tmp_path, monkeypatch):
    async with follower_with_a_truncated_log(tmp_path) as (roots, follower):
        node_id, leader = follower.config.node_id, roots.servers[await roots.leader()].member
        await roots.stop(node_id)
        join, has_asked, is_removed = leader.join, asyncio.Event(), asyncio.Event()

        async def join_after_the_removal(root, *, empty):
            has_asked.set()
            await is_removed.wait()
            return await join(root, empty=empty)

        monkeypatch.setattr(leader, "join", join_after_the_removal)
        monkeypatch.setattr(leader, "met", lambda *_: None)  # The leader's log does not reach the new address.
        [address] = free_addresses(1)
        moved = await start(
            roots, node_id, follower._ports.files, address=address, peers={**roots.peers, node_id: address}
        )
        await eventually(has_asked.is_set, "the member has started and announces its address")
        await leader.change_member("remove", node_id, "", dry_run=False)
        is_removed.set()
        await eventually(lambda: moved.refusal, "the member stops")
        assert isinstance(moved.refusal, MemberRefused) and "was removed" in str(moved.refusal)


async def test_a_log_that_goes_missing_after_a_rebuild_is_still_reported(tmp_path):
    async with follower_with_a_truncated_log(tmp_path) as (roots, follower):
        node_id, disk = follower.config.node_id, follower._ports.files
        report_lost_entries(follower)
        await eventually(lambda: is_rebuilt(follower), "the member is rebuilt")
        follower._host.remove_group(ROOT_GROUP_ID)
        follower._raftlog.remove(ROOT_GROUP_ID)
        await roots.stop(node_id)
        with pytest.raises(Corruption, match="there are checkpoints but no log"):
            await start(roots, node_id, disk)


async def test_a_slow_checkpoint_of_the_old_log_does_not_end_up_beside_the_new_log(tmp_path, monkeypatch):
    async with follower_with_a_truncated_log(tmp_path) as (roots, follower):
        node_id, disk, crashed = follower.config.node_id, follower._ports.files, []
        leader = roots.servers[await roots.leader()]
        is_writing, has_rejoined, has_new_log = threading.Event(), threading.Event(), threading.Event()
        write, start_empty = follower._checkpoints.write, follower.member.start_empty

        def write_slowly(index, data, *, installed=False):
            if installed or is_writing.is_set():
                return write(index, data, installed=installed)
            is_writing.set()
            has_rejoined.wait(30)
            has_new_log.wait(1)  # The disk takes this much longer, unless the worst moment comes earlier.
            write(index, data)
            return crashed.append(disk.crash_clone("process"))

        def start_and_tell(peer_id):
            start_empty(peer_id)
            has_new_log.set()

        monkeypatch.setattr(follower._checkpoints, "write", write_slowly)
        monkeypatch.setattr(follower.member, "start_empty", start_and_tell)
        await append(roots, range(25, 35))
        await eventually(is_writing.is_set, "a checkpoint is being written")
        report_lost_entries(follower)
        await eventually(lambda: leader.node.membership.learners, "the leader has replaced the member's old peer")
        has_rejoined.set()
        await eventually(lambda: crashed, "the checkpoint is written")
        await roots.stop(node_id)

        restarted = await start(roots, node_id, crashed[0])
        await eventually(lambda: is_rebuilt(restarted), "the member is rebuilt after the crash")


async def test_an_idle_leader_rebuilds_a_member_that_rejoined_while_it_wrote_a_checkpoint(tmp_path, monkeypatch):
    async with follower_with_a_truncated_log(tmp_path) as (roots, follower):
        leader = roots.servers[await roots.leader()]
        is_writing, may_finish, write = threading.Event(), threading.Event(), leader._checkpoints.write

        def write_slowly(index, data):
            is_writing.set()
            may_finish.wait(30)
            write(index, data)

        monkeypatch.setattr(leader._checkpoints, "write", write_slowly)
        await append(roots, range(25, 35))
        await eventually(is_writing.is_set, "a checkpoint is being written")
        report_lost_entries(follower)
        await eventually(lambda: not follower.driver.must_rejoin, "the member has rejoined")
        may_finish.set()
        await eventually(lambda: is_rebuilt(follower), "the member is rebuilt without another append")
        assert sorted(follower.node.machine.state.stores) == list(range(1, 35))


@asynccontextmanager
async def leader_without_a_checkpoint_for_its_learner(tmp_path, monkeypatch):
    """Yield a leader whose disk is full, its learner, and the indexes of the leader's failed checkpoints."""
    async with follower_with_a_truncated_log(tmp_path) as (roots, follower):
        leader, failures = roots.servers[await roots.leader()], []

        def fail(index, data):
            failures.append(index)
            raise OSError(errno.ENOSPC, "No space left on device")

        monkeypatch.setattr(leader._checkpoints, "write", fail)
        report_lost_entries(follower)
        await eventually(lambda: not follower.driver.must_rejoin, "the member has rejoined")
        await eventually(lambda: failures and leader._checkpoint_task is None, "a checkpoint has failed")
        yield leader, follower, failures


async def test_an_idle_leader_rebuilds_a_member_after_its_disk_was_full(tmp_path, monkeypatch):
    monkeypatch.setattr("nokv.cluster.metaroot.server.CHECKPOINT_RETRY_S", 0.1)
    async with leader_without_a_checkpoint_for_its_learner(tmp_path, monkeypatch) as (_, follower, _):
        monkeypatch.undo()
        await eventually(lambda: is_rebuilt(follower), "the member is rebuilt without another append")
        assert sorted(follower.node.machine.state.stores) == list(range(1, 25))


async def test_a_leader_with_a_full_disk_does_not_try_a_checkpoint_at_every_heartbeat(tmp_path, monkeypatch):
    monkeypatch.setattr("nokv.cluster.metaroot.server.CHECKPOINT_RETRY_S", 3600)
    async with leader_without_a_checkpoint_for_its_learner(tmp_path, monkeypatch) as (leader, _, failures):
        before, ticks = len(failures), leader._host.stats()["ticks"]
        await eventually(lambda: leader._host.stats()["ticks"] > ticks + 40, "many heartbeats have been sent")
        assert len(failures) - before <= 5  # Applying an entry, as after an election, causes an attempt of its own.


async def test_stop_waits_for_a_checkpoint_that_raft_starts_meanwhile(tmp_path, monkeypatch):
    async with follower_with_a_truncated_log(tmp_path) as (roots, follower):
        stop_listening, has_stopped, is_late = follower._server.stop, threading.Event(), []

        def write_slowly(index, data):
            is_late.append(has_stopped.wait(1))  # The disk takes this long, unless `stop` returns earlier.

        async def stop_and_start_a_checkpoint(grace):
            await stop_listening(grace)
            await follower.finish_checkpoint()
            monkeypatch.setattr(follower._checkpoints, "write", write_slowly)
            follower._newest = None  # Without a checkpoint, one is due.
            follower._maybe_checkpoint()

        monkeypatch.setattr(follower._server, "stop", stop_and_start_a_checkpoint)
        await roots.stop(follower.config.node_id)
        has_stopped.set()
        await eventually(lambda: is_late, "the checkpoint is written")
        assert is_late == [False]
