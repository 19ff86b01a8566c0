"""A meta-root gives up its log to be rebuilt, while it crashes or while its disk is slow."""

import threading
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from nokv.errors import Corruption
from nokv.metaroot.directory import ROOT_GROUP_ID
from nokv.metaroot.events import StoreJoined
from nokv.metaroot.server import RootServer, ServerPorts
from nokv.raft.errors import LogLost
from nokv.region import Store
from nokv.testing.files import CrashFiles
from tests.unit.metaroot.harness import Roots, eventually

pytestmark = pytest.mark.long(ci=True)


async def start(roots, node_id, disk):
    config = replace(roots.config(node_id), workdir="root")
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


def is_rebuilt(server):
    peer_id = server.driver.record.peer_id
    return peer_id != server.config.node_id and peer_id in server.node.voters and not server.waits_for()


async def test_a_member_starts_after_a_crash_at_any_point_of_discarding_its_log(tmp_path, monkeypatch):
    async with follower_with_a_truncated_log(tmp_path) as (roots, follower):
        node_id, disk, crashed = follower.config.node_id, follower._ports.files, []
        begin_operation = disk._begin

        def crash_before(*operation):
            if follower.driver.must_rejoin:
                crashed.extend(disk.crash_clone(mode, seed=len(crashed)) for mode in ("process", "drop", "random"))
            return begin_operation(*operation)

        monkeypatch.setattr(disk, "_begin", crash_before)
        report_lost_entries(follower)
        await eventually(lambda: is_rebuilt(follower), "the member is rebuilt")
        await roots.stop(node_id)

        def is_half_set_aside(files):
            return {name.rpartition(".")[2] for name in files.listdir("root/root")} >= {"ckpt", "old"}

        halfway = next(filter(is_half_set_aside, crashed)).crash_clone("process")
        alone = Roots(tmp_path, 3)  # Nobody answers at these addresses, so each start ends with the recovery.
        for files in crashed:
            await start(alone, node_id, files)
            await alone.close()

        restarted = await start(roots, node_id, halfway)
        await eventually(lambda: is_rebuilt(restarted), "the member is rebuilt after the crash")
        assert sorted(restarted.node.machine.state.stores) == list(range(1, 25))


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
        is_writing, has_new_log = threading.Event(), threading.Event()
        write, start_empty = follower._checkpoints.write, follower.member.start_empty

        def write_slowly(index, data, *, installed=False):
            if installed or is_writing.is_set():
                return write(index, data, installed=installed)
            is_writing.set()
            has_new_log.wait(3)  # The disk takes this long, unless the worst moment comes earlier.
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
        await eventually(lambda: crashed, "the checkpoint is written")
        await roots.stop(node_id)

        restarted = await start(roots, node_id, crashed[0])
        await eventually(lambda: is_rebuilt(restarted), "the member is rebuilt after the crash")
