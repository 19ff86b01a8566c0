"""Real stores execute a coordinator's operations, which move a replica step by step."""

import itertools
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from nokv.cluster.control import OperationOutcome, StoreOperation, StoreReport
from nokv.pb import admin_pb2
from nokv.rpc.region import PeerRole
from tests.unit.cluster.raftstore.node_cluster import PLAIN, MemoryControl, NodeCluster, seed


class Coordinator(MemoryControl):
    """A fake coordinator that allocates ids, and repeats an operation in every response until a store
    reports its end.
    """

    def __init__(self) -> None:
        super().__init__()
        self.ids = itertools.count(900)
        self.numbers = itertools.count(1)
        self.asked: dict[int, StoreOperation] = {}
        self.ended: list[OperationOutcome] = []
        self.reports: dict[int, StoreReport] = {}

    async def alloc_id(self, count: int = 1) -> int:
        return next(self.ids)

    async def store_heartbeat(self, report: StoreReport) -> tuple[int, list[StoreOperation]]:
        timestamp, _ = await super().store_heartbeat(report)
        self.reports[report.store.store_id] = report
        for outcome in report.outcomes:
            if self.asked.pop(outcome.operation_id, None) is not None:
                self.ended.append(outcome)
        return timestamp, list(self.asked.values()) if report.store.store_id == 1 else []

    def ask(self, kind: str, store_id: int, peer_id: int = 0) -> None:
        number = next(self.numbers)
        self.asked[number] = StoreOperation(number, kind, 1, peer_id, 0, 1, store_id, "a test wants it")


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[NodeCluster]:
    cluster = NodeCluster(tmp_path)
    cluster.control = Coordinator()
    seed(cluster.directory / "store-1", PLAIN)
    await cluster.start(1)
    await cluster.leads(1)
    yield cluster
    await cluster.close()


async def start(cluster: NodeCluster, store_id: int, address: str = "127.0.0.1:0") -> None:
    """Start a store and give its address to the first store, as a real coordinator's heartbeats would."""
    started = await cluster.start(store_id, address)
    cluster.nodes[1].store.storage.other_stores.learn_address(store_id, started.address)


async def done(cluster: NodeCluster, kind: str, store_id: int, peer_id: int = 0) -> str:
    control = cluster.control
    assert isinstance(control, Coordinator)
    before = len(control.ended)
    control.ask(kind, store_id, peer_id)
    await cluster.nodes[1].wait_until(lambda: len(control.ended) > before, 20, f"{kind} does not end")
    return control.ended[-1].outcome


@pytest.mark.long(ci=True)
async def test_a_replica_comes_and_goes(cluster: NodeCluster) -> None:
    first = cluster.nodes[1]
    for store_id in (2, 3):
        await start(cluster, store_id)
        assert await done(cluster, "add-learner", store_id) == "applied"
        assert await done(cluster, "add-learner", store_id) == "applied"  # a repeat adds no second learner
        learner = first.store.router.hosted(1).region.peer_on(store_id)
        assert learner is not None and learner.role is PeerRole.LEARNER
        assert await done(cluster, "promote", store_id, learner.peer_id) == "applied"  # as soon as it has the data
    region = first.store.router.hosted(1).region
    assert [(peer.store_id, peer.role) for peer in region.peers] == [(n, PeerRole.VOTER) for n in (1, 2, 3)]
    at_least = first.store.router.hosted(1).applied.index
    assert len({(await client.digest(at_least)).digest for client in cluster.clients.values()}) == 1
    third = region.peer_on(3)
    assert third is not None
    assert await done(cluster, "remove-peer", 3, third.peer_id) == "applied"
    assert await done(cluster, "remove-peer", 3, third.peer_id) == "applied"
    assert await done(cluster, "remove-peer", 1, 101) == "refused"  # this peer is the leader
    assert (
        "transfer the leadership first" in first.operations.runner.last_refusal
        or "leads" in first.operations.runner.last_refusal
    )
    await first.wait_until(lambda: not len(first.store.outbox), 30, "events are not published")
    assert [peer.store_id for peer in cluster.control.state.regions[1].peers] == [1, 2]


async def test_a_step_waits_for_a_store_that_is_away(cluster: NodeCluster) -> None:
    """A refusal would end the operation. If the store stays offline, the coordinator's deadline ends it instead."""
    control = cluster.control
    assert isinstance(control, Coordinator)
    await start(cluster, 2)
    address = await cluster.stop(2)
    control.ask("add-learner", 2)
    first = cluster.nodes[1]
    await first.wait_until(lambda: "store at" in first.operations.runner.last_refusal, 10, "nothing was tried")
    assert control.ended == []
    await cluster.start(2, address)
    await first.wait_until(lambda: bool(control.ended), 20, "it is not tried again")
    assert control.ended[0].outcome == "applied"


async def test_a_store_remembers_that_it_drains(cluster: NodeCluster) -> None:
    control = cluster.control
    assert isinstance(control, Coordinator)

    async def told(drains: bool) -> None:
        await cluster.nodes[1].wait_until(lambda: control.reports[1].drains is drains, 10, f"drains is not {drains}")

    answer = await cluster.clients[1].admin.DrainStore(admin_pb2.DrainStoreRequest())
    assert (answer.drains, answer.regions) == (True, 1)
    await told(True)
    await cluster.stop(1)
    control.reports.clear()
    await cluster.start(1)
    await cluster.nodes[1].wait_until(lambda: 1 in control.reports, 10, "no heartbeat")
    await told(True)
    answer = await cluster.clients[1].admin.DrainStore(admin_pb2.DrainStoreRequest(undo=True))
    assert not answer.drains
    await told(False)
