"""Tests of splits that an operator requests, over loopback gRPC with a root state, including interruptions."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import pytest

from nokv.cluster.control import StoreOperation
from nokv.cluster.metaroot.events import RegionSplitCancelled, RegionSplitCommitted, RegionSplitPlanned
from nokv.cluster.raftstore.data.sizes import region_size
from nokv.cluster.raftstore.operations import splitter
from nokv.cluster.raftstore.operations.splitter import Splitter
from nokv.errors import Unavailable
from tests.unit.cluster.raftstore.node_cluster import PLAIN, NodeCluster, seed
from tests.unit.cluster.raftstore.splitting import MIDDLE, Control, split


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[NodeCluster]:
    """A promoted region with two replicas."""
    cluster = NodeCluster(tmp_path)
    cluster.control = Control()
    seed(tmp_path / "store-1", PLAIN)
    await cluster.start(1)
    await cluster.start(2)
    await cluster.leads(1)
    await cluster.expand(2, 201)
    yield cluster
    await cluster.close()


def kinds(cluster: NodeCluster) -> list[type[Any]]:
    return [type(event) for event in cluster.control.events if "Split" in type(event).__name__]


async def test_the_truth_hears_the_plan_and_the_end(cluster: NodeCluster) -> None:
    answer = await split(cluster.clients[1])
    assert (answer.region.end_key, answer.child.start_key, answer.child.region_id) == (MIDDLE, MIDDLE, 1000)
    first = cluster.nodes[1]
    await first.wait_until(lambda: not len(first.store.outbox), 10, "the split is not published")
    assert kinds(cluster) == [RegionSplitPlanned, RegionSplitCommitted]
    state = cluster.control.state
    assert [state.regions[number].start_key for number in (1, 1000)] == [b"", MIDDLE] and not state.pending_ranges
    assert not first.store.storage.meta.events(1) and not first.store.storage.meta.events(1000)
    with pytest.raises(grpc.aio.AioRpcError, match="does not hold this key"):
        await split(cluster.clients[1])


async def test_a_publication_that_fails_stays_visible_and_is_repeated(cluster: NodeCluster) -> None:
    cluster.control.refuses = RegionSplitCommitted  # type: ignore[attr-defined]
    await split(cluster.clients[1])
    first = cluster.nodes[1]
    transition = next(iter(t for t in first.store.runtime.diagnostics.topology.values() if t.kind == "split"))
    assert (transition.outcome.value, transition.publish.value) == ("applied", "terminal-pending")
    address = await cluster.stop(1)  # the publishing store may die
    cluster.control.refuses = None  # type: ignore[attr-defined]
    await cluster.start(1, address)
    await cluster.nodes[1].wait_until(lambda: RegionSplitCommitted in kinds(cluster), 10, "nobody tells the truth")


async def test_without_a_coordinator_nothing_happens(cluster: NodeCluster) -> None:
    cluster.control.down = True
    with pytest.raises(grpc.aio.AioRpcError, match="coordinator is down"):
        await split(cluster.clients[1])
    assert cluster.nodes[1].regions()[0].end_key == b""


async def test_a_plan_that_comes_to_nothing_is_taken_back(
    cluster: NodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any) -> None:
        raise Unavailable("the leadership moves")

    with monkeypatch.context() as patch:
        patch.setattr(cluster.nodes[1].store.topology, "propose", refuse)
        with pytest.raises(grpc.aio.AioRpcError, match="leadership moves"):
            await split(cluster.clients[1])
    assert kinds(cluster) == [RegionSplitPlanned, RegionSplitCancelled]
    await split(cluster.clients[1])
    assert not cluster.control.state.pending_ranges


async def test_large_regions_are_halved_by_themselves(cluster: NodeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(splitter, "CHECK_S", 0.01)
    first = cluster.nodes[1]
    whole = first.store.sizes
    await first.wait_until(lambda: whole.of(1).used_bytes > 0, 10, "the size is not known")
    above = whole.of(1).used_bytes // 2 + 5_000
    first.store.runtime.options = replace(first.store.runtime.options, split_above_bytes=above)
    await first.wait_until(lambda: len(first.regions()) > 1, 20, "nothing is split")
    sizes = [region.end_key for region in first.regions()]
    assert len(sizes) >= 2


@pytest.fixture
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests write one request at a time, so the thresholds must not depend on the speed of the disk."""
    monkeypatch.setattr(splitter, "CHECK_S", 0.01)
    monkeypatch.setattr(splitter, "NOTE_S", 0.2)
    monkeypatch.setattr(splitter, "NOTED_MIN", 1)


async def ask(cluster: NodeCluster, keys: Callable[[], list[bytes]], until: Callable[[], bool]) -> None:
    """Write the batches that `keys` returns, one after another, until `until` returns true."""
    client = cluster.clients[1]
    async with asyncio.timeout(30):
        while not until():
            reply = await client.put(1, dict.fromkeys(keys(), b"new"))
            assert not reply.HasField("error") or until(), reply.error


@pytest.mark.long(ci=True)
async def test_a_busy_region_is_split_in_the_middle_of_its_load(
    cluster: NodeCluster, hurried: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every request has the same keys, so a sample of any two or more requests has the same middle."""
    first, upper = cluster.nodes[1], [b"key-%05d" % number for number in range(1_500, 2_000, 25)]
    monkeypatch.setattr(
        splitter, "NOTED_MIN", 2 * len(upper)
    )  # The sorted keys of one request look like a moving load.
    first._tasks.loop(first.operations.splitter.split_busy(1))
    await ask(cluster, lambda: upper, lambda: len(first.regions()) > 1)
    assert first.regions()[0].end_key == b"key-01750"


@pytest.mark.long(ci=True)
async def test_a_region_with_one_hot_key_rests(
    cluster: NodeCluster, hurried: None, caplog: pytest.LogCaptureFixture
) -> None:
    first = cluster.nodes[1]
    first._tasks.loop(first.operations.splitter.split_busy(1))
    await ask(cluster, lambda: [b"hot"], lambda: "would not help" in caplog.text)
    assert "most of its load goes to one key" in caplog.text
    assert "b'hot'" not in caplog.text
    assert len(first.regions()) == 1 and first.store.router.hosted(1).requests.note is None


async def test_a_promoted_region_is_left_alone_until_it_has_its_replicas(tmp_path: Path) -> None:
    cluster = NodeCluster(tmp_path)
    cluster.control = Control()
    seed(tmp_path / "store-1", PLAIN)
    await cluster.start(1)
    await cluster.leads(1)
    found: Splitter = cluster.nodes[1].operations.splitter
    peer = cluster.nodes[1].store.router.hosted(1)
    assert not found._may_split(peer)
    await cluster.start(2)
    await cluster.expand(2, 201)
    await cluster.nodes[1].wait_until(lambda: found._may_split(peer), 10, "it has two voters")
    await cluster.close()


@pytest.mark.long(ci=True)
async def test_a_large_region_is_split_before_a_coordinator_adds_a_replica(cluster: NodeCluster) -> None:
    node, ended = cluster.nodes[1], asyncio.get_running_loop().create_future()
    await cluster.start(3)
    node.store.storage.other_stores.learn_address(3, cluster.nodes[3].address)
    limit = region_size(node.db, node.regions()[0]).used_bytes // 3
    node.store.runtime.options = replace(node.store.runtime.options, split_above_bytes=limit)
    node.operations._change_members(StoreOperation(1, "add-learner", 1, 0, target_store=3), ended.set_result)
    assert await ended is None
    (grown,) = [region for region in node.regions() if region.peer_on(3)]
    assert len(node.regions()) > 1 and region_size(node.db, grown).used_bytes <= limit
