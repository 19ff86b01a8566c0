"""Tests of gathering a cluster's status over real gRPC, with processes that answer, are silent or are unreachable."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
import pytest

from nokv.admin.core.system import connect_admin
from nokv.admin.maintenance.facts import gather
from nokv.admin.maintenance.health import disruptions, judge
from nokv.errors import Unavailable
from nokv.pb import coordinator_pb2, coordinator_pb2_grpc, root_pb2, root_pb2_grpc

NOBODY = "127.0.0.1:1"


class Coordinator(coordinator_pb2_grpc.CoordinatorServicer):
    def __init__(self) -> None:
        self.meta_roots: list[tuple[int, str]] = []
        self.degraded = "healthy"
        self.advertised = NOBODY
        self.needs_s = 0.0
        """A call with a shorter timeout gets no answer."""

    def Status(self, request: Any, context: Any) -> coordinator_pb2.CoordinatorStatusResponse:
        ended = threading.Event()
        if context.time_remaining() < self.needs_s and context.add_callback(ended.set):
            ended.wait()
        return coordinator_pb2.CoordinatorStatusResponse(
            coordinator_id="c1",
            lease_holder=True,
            lease=root_pb2.RootLease(holder="c1", address=self.advertised),
            view=coordinator_pb2.ViewInfo(degraded=self.degraded),
            meta_roots=[root_pb2.RootPeer(node_id=number, address=address) for number, address in self.meta_roots],
        )

    def GetTimestamp(self, request: Any, context: Any) -> coordinator_pb2.TsoResponse:
        return coordinator_pb2.TsoResponse(first=1)

    def ListStores(self, request: Any, context: Any) -> coordinator_pb2.ListStoresResponse:
        return coordinator_pb2.ListStoresResponse()

    def ScanRegions(self, request: Any, context: Any) -> coordinator_pb2.ScanRegionsResponse:
        return coordinator_pb2.ScanRegionsResponse()


class MetaRoot(root_pb2_grpc.RootServicer):
    def Status(self, request: Any, context: Any) -> root_pb2.RootStatusResponse:
        return root_pb2.RootStatusResponse(node_id=1, leader_id=1, standing="voter")


@pytest.fixture
def coordinator() -> Coordinator:
    return Coordinator()


@pytest.fixture
def address(coordinator: Coordinator) -> Iterator[str]:
    """Serve the coordinator and meta-root 1 on one port, and yield its address."""
    server = grpc.server(ThreadPoolExecutor(4))
    coordinator_pb2_grpc.add_CoordinatorServicer_to_server(coordinator, server)
    root_pb2_grpc.add_RootServicer_to_server(MetaRoot(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    yield f"127.0.0.1:{port}"
    server.stop(None).wait()


def test_a_coordinator_tells_where_the_meta_roots_are(coordinator: Coordinator, address: str) -> None:
    coordinator.meta_roots, coordinator.degraded = [(3, address), (2, NOBODY), (1, address)], "root-lagging"
    facts = connect_admin([address]).run(gather)
    assert [(root.node_id, root.leads, bool(root.error)) for root in facts.meta_roots] == [
        (1, True, False),
        (2, False, True),
        (3, False, True),
    ]
    assert facts.meta_roots[2].error == "meta-root 1 answers there"
    assert judge(facts)["root_leader"] == "meta-root-1"


def test_meta_roots_that_only_coordinators_reach_are_no_problem(coordinator: Coordinator, address: str) -> None:
    coordinator.meta_roots = [(1, address), (2, NOBODY), (3, NOBODY)]
    assert not disruptions(judge(connect_admin([address]).run(gather)))
    coordinator.degraded = "root-unavailable"
    assert judge(connect_admin([address]).run(gather))["problems"][0].startswith(
        "meta-root-2 and meta-root-3 do not answer: without"
    )


def test_without_a_coordinator_those_that_were_named_are_asked(address: str) -> None:
    facts = connect_admin([NOBODY]).run(gather, {}, {1: address, 2: NOBODY})
    assert [bool(root.error) for root in facts.meta_roots] == [False, True]


def test_a_slow_coordinator_is_asked_again_if_no_other_process_is_known(coordinator: Coordinator, address: str) -> None:
    coordinator.needs_s = 0.5
    assert connect_admin([address]).run(gather, timeout_s=0.02).coordinators[0].holds
    assert connect_admin([address]).run(gather, {}, timeout_s=0.02).coordinators[0].error


def test_a_timestamp_is_taken_at_the_advertised_address(coordinator: Coordinator, address: str) -> None:
    (problem,) = disruptions(judge(connect_admin([address]).run(gather, probe=True)))
    assert problem.startswith(f"c1 holds the lease, but gives no timestamp at {NOBODY}")
    coordinator.advertised = address
    assert not disruptions(judge(connect_admin([address]).run(gather, probe=True)))


def test_nobody_answers() -> None:
    with pytest.raises(Unavailable, match="no coordinator answers"):
        connect_admin([NOBODY]).run(gather)
    found = judge(
        connect_admin([NOBODY]).run(gather, {1: NOBODY}, {1: NOBODY})
    )  # the caller names the expected processes
    assert [problem.split(":")[0] for problem in found["problems"]] == [
        "meta-root-1 does not answer",
        "the coordinator at 127.0.0.1",
        "store 1 at 127.0.0.1",
    ]
