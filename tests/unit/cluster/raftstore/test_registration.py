"""Tests of how a store registers with its cluster at startup, with real nodes and an in-memory root state."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from nokv.cluster.raftstore.meta.localmeta import LocalMeta
from nokv.engine.directory.mode import read_mode
from nokv.env.files import OsFiles
from nokv.errors import MemberRefused
from nokv.pb import admin_pb2
from tests.support.waiting import async_until
from tests.unit.cluster.raftstore.node_cluster import MemoryControl, NodeCluster, node, seed


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[NodeCluster]:
    cluster = NodeCluster(tmp_path)
    cluster.control = MemoryControl()
    seed(tmp_path / "store-1", {b"k": b"from 1"})
    await cluster.start(1)
    await cluster.leads(1)
    await cluster.nodes[1].wait_until(lambda: 1 in cluster.control.state.regions, 30, "region 1 is not published")
    yield cluster
    await cluster.close()


@pytest.mark.sample(1)
@pytest.mark.parametrize("grown", [False, True])
async def test_a_second_directory_that_was_promoted_is_refused_as_it_is(cluster: NodeCluster, grown: bool) -> None:
    """Both directories have a region 1, so clients would read sometimes from one and sometimes from the other."""
    if grown:
        await cluster.start(3)
        await cluster.expand(3, 301)
        await cluster.nodes[1].wait_until(lambda: len(cluster.control.state.regions[1].peers) == 2, 30, "not published")
    workdir = cluster.directory / "store-2"
    seed(workdir, {b"k": b"from 2"}, store_id=2, peer_id=201)
    for _ in range(2):
        second = node(workdir, 2, cluster.control)
        with pytest.raises(MemberRefused, match="store-2 was promoted on its own: the cluster has a region 1"):
            await second.start()
        await second.stop()
    assert read_mode(str(workdir), OsFiles()).mode == "seeded"
    assert await cluster.clients[1].get(1, [b"k"]) == [b"from 1"]


async def test_of_two_that_were_promoted_and_start_together_one_ends(cluster: NodeCluster) -> None:
    workdir = cluster.directory / "store-2"
    seed(workdir, {b"k": b"from 2"}, store_id=2, peer_id=201)
    cluster.control.hidden = True
    second = node(workdir, 2, cluster.control)
    ended = asyncio.get_running_loop().create_future()
    second._on_fatal = ended.set_result
    await second.start()
    cluster.control.hidden = False
    async with asyncio.timeout(10):
        assert "promoted on its own" in str(await ended)
    await second.stop()


async def test_a_copy_from_before_the_cluster_grew_does_not_serve(cluster: NodeCluster) -> None:
    """The copy is the only member of its region 1, so it could lead without any other vote."""
    address = await cluster.stop(1)
    shutil.copytree(cluster.directory / "store-1", cluster.directory / "copy")
    await cluster.start(1, address)
    await cluster.leads(1)
    await cluster.start(2)
    await cluster.expand(2, 201)
    await cluster.clients[1].put(1, {b"k": b"newer"})
    await cluster.stop(1)
    shutil.rmtree(cluster.directory / "store-1")
    shutil.move(cluster.directory / "copy", cluster.directory / "store-1")
    first = await cluster.start(1, address)
    assert first.regions() == [] and "older copy" in first.link.problems()[0]


@pytest.mark.sample(1)
@pytest.mark.parametrize("rolled_back", [False, True])
async def test_a_copy_of_the_running_store_does_not_vote_after_one_more_heartbeat(cluster, rolled_back):
    second = await cluster.start(2)
    await cluster.expand(2, 201)
    await second.wait_until(lambda: cluster.control.state.regions[1].epoch.conf_version == 3, 30, "not published")
    workdir, copy = cluster.directory / "store-2", cluster.directory / "copy"
    shutil.copytree(workdir, copy)
    number = second.link.claim.heartbeat_number
    await second.wait_until(lambda: cluster.control.heartbeat_numbers[2, 1] > number, 30, "no heartbeat")
    address = await cluster.stop(2)
    if rolled_back:
        shutil.rmtree(workdir)
        shutil.move(copy, workdir)
    second = await cluster.start(2, address)
    await second.wait_until(lambda: second.link.claim.done, 30, "the start is not recorded")
    assert second.store.storage.lost.is_lost(1, 201) is rolled_back


async def test_a_store_refuses_a_replica_until_it_has_room(cluster, monkeypatch):
    second = await cluster.start(2)
    free_bytes = 1 << 20
    monkeypatch.setattr(OsFiles, "disk_space", lambda _files, _directory: (free_bytes, 1 << 30))
    expansion = asyncio.ensure_future(cluster.expand(2, 201))
    await second.wait_until(lambda: second.transport.stats()["snapshots_refused"] > 0, 30, "nothing is refused")
    assert second.regions() == []
    free_bytes = 1 << 29
    await expansion
    assert len(second.regions()) == 1


async def test_without_any_coordinator_a_store_tells_what_its_directory_holds(cluster: NodeCluster) -> None:
    """The root state is rebuilt from this report when every meta-root is lost, even if another store is gone too."""
    await cluster.start(2)
    await cluster.expand(2, 201)
    await cluster.nodes[1].wait_until(lambda: cluster.nodes[1].link.incarnation == 1, 30, "no start was granted")
    address = await cluster.stop(1)
    await cluster.stop(2)
    cluster.control.down = True
    await cluster.start(1, address)
    told = await cluster.clients[1].admin.ExecutionStatus(admin_pb2.ExecutionStatusRequest())
    assert told.cluster_id == "c1" and not told.regions
    assert [peer.store_id for region in told.waiting for peer in region.peers] == [1, 2]


async def test_a_directory_without_the_format_serves_nothing_until_it_is_on(tmp_path: Path, monkeypatch) -> None:
    cluster, workdir = NodeCluster(tmp_path), tmp_path / "store-1"
    cluster.control = truth = MemoryControl()
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(LocalMeta, "save_converted", lambda self: None)
        seed(workdir, {b"k": b"old"})
    for is_converted in (False, True):
        truth.formats = {"has_old_coordinator": True, "is_converted": is_converted}
        refused = node(workdir, 1, truth)
        with pytest.raises(MemberRefused, match=r"a coordinator runs an earlier release than 0\.10\.0"):
            await refused.start()
        await refused.stop()
    truth.formats = {}
    try:
        await cluster.start(1)
        store = cluster.nodes[1].store
        assert not store.hosted() and not store.storage.meta.is_converted()
        await async_until(lambda: "`nokv status` names the missing ones" in cluster.nodes[1].waits_for())
        truth.formats = {"is_converted": True}
        await cluster.leads(1)
        assert await cluster.clients[1].get(1, [b"k"]) == [b"old"] and store.storage.meta.is_converted()
    finally:
        await cluster.close()
