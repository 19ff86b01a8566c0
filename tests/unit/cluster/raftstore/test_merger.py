"""Tests of merges that an operator requests, over loopback gRPC with a root state, including interruptions."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from nokv.cluster.metaroot.events import (
    RegionMergeCancelled,
    RegionMergeCommitted,
    RegionMergePlanned,
    RegionPublished,
    TransitionPhase,
)
from nokv.errors import Unavailable
from nokv.pb import admin_pb2
from nokv.rpc.region import RegionState
from tests.unit.cluster.raftstore.node_cluster import PLAIN, Client, NodeCluster, seed
from tests.unit.cluster.raftstore.splitting import MIDDLE, Control, split

CHILD = 1000


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[NodeCluster]:
    """Two adjacent regions, 1 and 1000, with two replicas each. Their leaders are on different stores."""
    cluster = NodeCluster(tmp_path)
    cluster.control = Control()
    seed(tmp_path / "store-1", PLAIN)
    await cluster.start(1)
    await cluster.start(2)
    await cluster.leads(1)
    await cluster.expand(2, 201)
    await split(cluster.clients[1])
    first, second = cluster.nodes[1], cluster.nodes[2]
    await first.wait_until(lambda: len(second.regions()) == 2, 10, "the child is not there")
    await first.wait_until(lambda: first.store.router.hosted(CHILD).serves_own_term, 10, "the child has no leader")
    await cluster.clients[1].admin.TransferLeader(
        admin_pb2.TransferLeaderRequest(region_id=CHILD, peer_id=second.store.router.hosted(CHILD).peer_id), timeout=10
    )
    yield cluster
    await cluster.close()


async def merge(client: Client, target: int = 1, source: int = CHILD) -> Any:
    return await client.admin.MergeRegions(
        admin_pb2.MergeRegionsRequest(target_id=target, source_id=source), timeout=10
    )


def kinds(cluster: NodeCluster) -> list[type[Any]]:
    return [type(event) for event in cluster.control.events if "Merge" in type(event).__name__]


async def test_the_truth_hears_the_plan_and_the_end(cluster: NodeCluster) -> None:
    answer = await merge(cluster.clients[1])
    assert (answer.region.region_id, answer.region.start_key, answer.region.end_key) == (1, b"", b"")
    first = cluster.nodes[1]
    await first.wait_until(lambda: not len(first.store.outbox), 10, "the merge is not published")
    assert kinds(cluster) == [RegionMergePlanned, RegionMergeCommitted]
    state = cluster.control.state
    assert state.regions[CHILD].state is RegionState.TOMBSTONE and not state.pending_ranges
    assert state.regions[1] == first.regions()[0] and not first.store.storage.meta.events(1)
    with pytest.raises(grpc.aio.AioRpcError, match="has none there"):
        await merge(cluster.clients[1])
    status = await cluster.clients[2].admin.RegionStatus(admin_pb2.RegionStatusRequest(region_id=CHILD))
    assert (status.hosted, status.merged_into, status.region.start_key) == (False, 1, MIDDLE)


@pytest.mark.long(ci=True)
async def test_it_can_be_split_again(cluster: NodeCluster) -> None:
    await merge(cluster.clients[1], 1, CHILD)
    again = await split(cluster.clients[1])
    assert again.child.region_id > CHILD
    await merge(cluster.clients[1], 1, again.child.region_id)
    assert len(cluster.nodes[1].regions()) == 1


@pytest.mark.long(ci=True)
async def test_a_publication_that_fails_stays_visible_and_is_repeated(cluster: NodeCluster) -> None:
    cluster.control.refuses = RegionMergeCommitted  # type: ignore[attr-defined]
    await merge(cluster.clients[1])
    first = cluster.nodes[1]
    transition = next(iter(t for t in first.store.runtime.diagnostics.topology.values() if t.kind == "merge"))
    assert (transition.outcome.value, transition.publish.value) == ("applied", "terminal-pending")
    address = await cluster.stop(1)  # the publishing store may die
    cluster.control.refuses = None  # type: ignore[attr-defined]
    await cluster.start(1, address)
    await cluster.nodes[1].wait_until(lambda: RegionMergeCommitted in kinds(cluster), 10, "nobody tells the truth")


async def test_without_a_coordinator_nothing_happens(cluster: NodeCluster) -> None:
    cluster.control.down = True
    with pytest.raises(grpc.aio.AioRpcError, match="coordinator is down"):
        await merge(cluster.clients[1])
    assert len(cluster.nodes[1].regions()) == 2


@pytest.mark.long(ci=True)
async def test_a_merge_that_comes_to_nothing_is_taken_back(
    cluster: NodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The source is already frozen. It must serve again, and the root state must drop the plan."""
    first = cluster.nodes[1]
    target = first.store.router.hosted(1)

    def refuse(*_: Any) -> None:
        raise Unavailable("the target takes nothing now")

    with monkeypatch.context() as patch:
        patch.setattr(target, "propose_merge_step", refuse)
        with pytest.raises(grpc.aio.AioRpcError, match="takes nothing now"):
            await merge(cluster.clients[1])
    await first.wait_until(lambda: first.store.router.hosted(CHILD).applier.frozen is None, 10, "it is still frozen")
    await first.wait_until(lambda: not len(first.store.outbox), 10, "not everything is published")
    assert kinds(cluster)[0] is RegionMergePlanned and RegionMergeCommitted not in kinds(cluster)
    state = cluster.control.state
    ended = [change.phase for name, change in state.finished.items() if name.startswith("merge/")]
    assert ended in ([TransitionPhase.CANCELLED], [TransitionPhase.SUPERSEDED]) and not state.pending_ranges
    assert RegionPublished in map(type, cluster.control.events)
    await merge(cluster.clients[1])
    assert len(first.regions()) == 1


@pytest.mark.sample(1)
@pytest.mark.parametrize("side", [1, CHILD])
async def test_a_plan_whose_maker_has_died_is_taken_back(cluster: NodeCluster, side: int) -> None:
    """The plan names two regions, and the next change of either one cancels it."""
    first = cluster.nodes[1]
    await first.operations.merger._lead(CHILD)
    plan = await first.operations.merger._plan(1, CHILD)
    await cluster.control.publish(plan.planned(plan.target))
    key = b"key-00500" if side == 1 else b"key-01500"
    await cluster.clients[1].admin.SplitRegion(admin_pb2.SplitRegionRequest(region_id=side, key=key), timeout=10)
    assert kinds(cluster) == [RegionMergePlanned, RegionMergeCancelled]
