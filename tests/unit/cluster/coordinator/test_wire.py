"""Messages between stores and coordinators survive a round trip through protobuf."""

import pytest

from nokv.cluster.control import LeaderReport, OperationOutcome, StoreOperation, StoreReport
from nokv.cluster.coordinator.moves import ADD_LEARNER
from nokv.cluster.coordinator.scheduler import Operation
from nokv.cluster.coordinator.view import ClusterView
from nokv.cluster.coordinator.wire import (
    operation_from_pb,
    operation_to_pb,
    report_from_pb,
    report_to_pb,
    route_from_pb,
    route_to_pb,
)
from nokv.cluster.metaroot.state import RootState
from nokv.errors import UsageError
from nokv.pb import coordinator_pb2
from nokv.rpc.region import Peer, Region, Store


def test_a_report_and_an_operation() -> None:
    outcomes = (OperationOutcome(7, "refused", "it lags"),)
    report = StoreReport(Store(3, "s:3"), 5, 2, 4096, outcomes=outcomes, labels={"zone": "a"}, drains=True)
    assert report_from_pb(report_to_pb(report, 9)) == report
    asked = Operation(1 << 32, ADD_LEARNER, 12, 1, 4, 0, 1, 10, 20, 5, "store 2 is gone")
    received = operation_from_pb(operation_to_pb(asked))
    assert received == StoreOperation(1 << 32, ADD_LEARNER, 12, 0, 20, 1, 4, "store 2 is gone")


def test_a_store_of_the_first_release_has_no_labels() -> None:
    message = coordinator_pb2.StoreHeartbeatRequest(store={"store_id": 1, "address": "s:1"})
    report = report_from_pb(message)
    assert (report.labels, report.drains) == ({}, False)


@pytest.mark.parametrize("labels", [{"zone": "x" * 65}, {"y" * 65: ""}, {str(n): "" for n in range(17)}])
def test_labels_have_limits(labels: dict[str, str]) -> None:
    with pytest.raises(UsageError):
        report_from_pb(report_to_pb(StoreReport(Store(1, "s:1"), labels=labels), 0))


def test_a_route_tells_how_large_and_how_busy_its_region_is() -> None:
    view = ClusterView()
    leader = Peer(101, 1)
    region = Region(1, peers=(leader,))
    view.reset(RootState(regions={1: region}))
    view.region_heartbeat(LeaderReport(region, leader, 2, 9, 4096, 12, 300, 40), 0)
    route = view.route_by_id(1)
    assert route is not None and (route.size, route.load) == ((4096, 12), (300, 40))
    assert route_from_pb(route_to_pb(route)) == route
