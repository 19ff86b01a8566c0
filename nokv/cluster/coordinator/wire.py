"""Converts the control plane's protobuf messages to plain values and back.

Events and tokens are converted in `nokv.cluster.metaroot.wire`, and regions, peers and stores in
`nokv.rpc.region_wire`.
"""

from collections.abc import Mapping

from nokv.cluster.control import (
    OperationOutcome,
    RangeHistory,
    RangeSafePoints,
    Reach,
    ReplicaProblem,
    StoreOperation,
    StoreReport,
)
from nokv.cluster.coordinator.fitness import Contact
from nokv.cluster.coordinator.scheduler import Operation
from nokv.cluster.coordinator.view import RegionLoad, RegionSize, Route, StoreReportView
from nokv.cluster.keyspace import KeyRange
from nokv.cluster.metaroot.changes import Transition
from nokv.cluster.metaroot.events import TransitionPhase
from nokv.cluster.metaroot.state import Incarnation
from nokv.errors import UsageError
from nokv.pb import coordinator_pb2
from nokv.rpc.region import Store
from nokv.rpc.region_wire import peer_from_pb, peer_to_pb, region_from_pb, region_to_pb, store_from_pb, store_to_pb

# Longer lists and texts than these are cut off.
OUTCOMES_MAX = 1_024
OUTCOME_CHARS_MAX = 256
PROBLEMS_MAX = 1_000
PROBLEM_CHARS_MAX = 512
REASON_CHARS_MAX = 256
# A request that exceeds one of these is refused.
LABELS_MAX = 16
LABEL_CHARS_MAX = 64
WATCHED_RANGES_MAX = 16


def route_to_pb(route: Route) -> coordinator_pb2.Route:
    return coordinator_pb2.Route(
        region=region_to_pb(route.region),
        leader=None if route.leader is None else peer_to_pb(route.leader),
        stores=[store_to_pb(store) for store in route.stores],
        used_bytes=route.size.used_bytes,
        keys=route.size.keys,
        reads_per_s=route.load.reads_per_s,
        writes_per_s=route.load.writes_per_s,
    )


def route_from_pb(message: coordinator_pb2.Route) -> Route:
    return Route(
        region_from_pb(message.region),
        peer_from_pb(message.leader) if message.HasField("leader") else None,
        tuple(store_from_pb(store) for store in message.stores),
        RegionSize(message.used_bytes, message.keys),
        RegionLoad(message.reads_per_s, message.writes_per_s),
    )


def operation_to_pb(operation: Operation) -> coordinator_pb2.Operation:
    return coordinator_pb2.Operation(
        operation_id=operation.operation_id,
        kind=operation.kind,
        region_id=operation.region_id,
        target_peer_id=operation.target_peer_id,
        deadline_ms=operation.deadline_ms,
        era=operation.era,
        target_store_id=operation.target_store,
        reason=operation.reason,
        destination=() if operation.step is None else operation.step.destination,
        conf_version=operation.conf_version,
    )


def under_way_to_pb(operation: Operation) -> coordinator_pb2.OperationUnderWay:
    return coordinator_pb2.OperationUnderWay(
        operation=operation_to_pb(operation), source_store_id=operation.source_store, since_ms=operation.since_ms
    )


def operation_from_pb(message: coordinator_pb2.Operation) -> StoreOperation:
    return StoreOperation(
        operation_id=message.operation_id,
        kind=message.kind,
        region_id=message.region_id,
        target_peer_id=message.target_peer_id,
        deadline_ms=message.deadline_ms,
        era=message.era,
        target_store=message.target_store_id,
        reason=message.reason[:REASON_CHARS_MAX],
        destination=tuple(message.destination),
        conf_version=message.conf_version,
    )


def report_to_pb(report: StoreReport, membership_epoch: int) -> coordinator_pb2.StoreHeartbeatRequest:
    """Build a store's heartbeat. `membership_epoch` is the version of the store addresses that the sender knows."""
    return coordinator_pb2.StoreHeartbeatRequest(
        store=store_to_pb(report.store),
        stats=_stats_to_pb(report),
        outcomes=[
            coordinator_pb2.OperationOutcome(
                operation_id=outcome.operation_id, outcome=outcome.outcome, detail=outcome.detail[:OUTCOME_CHARS_MAX]
            )
            for outcome in report.outcomes
        ],
        incarnation=report.incarnation,
        membership_epoch=membership_epoch,
        problems=_problems_to_pb(report),
        labels=dict(report.labels),
        drains=report.drains,
        cpu_percent=report.cpu_percent,
        number=report.number,
        part_bytes=report.part_bytes,
        operations_per_s=report.operations_per_s,
    )


def report_from_pb(message: coordinator_pb2.StoreHeartbeatRequest) -> StoreReport:
    """Decode a store's heartbeat. Raises UsageError if its labels exceed the limits."""
    stats = message.stats
    return StoreReport(
        store=store_from_pb(message.store),
        region_count=stats.region_count,
        leader_count=stats.leader_count,
        used_bytes=stats.used_bytes,
        mode=stats.mode,
        outcomes=tuple(
            OperationOutcome(outcome.operation_id, outcome.outcome, outcome.detail[:OUTCOME_CHARS_MAX])
            for outcome in message.outcomes[:OUTCOMES_MAX]
        ),
        incarnation=message.incarnation,
        problems=tuple(
            ReplicaProblem(problem.region_id, problem.peer_id, problem.detail[:PROBLEM_CHARS_MAX])
            for problem in message.problems[:PROBLEMS_MAX]
        ),
        labels=_labels_from_pb(message.labels),
        drains=message.drains,
        cpu_percent=message.cpu_percent if message.HasField("cpu_percent") else None,
        disk_free_bytes=stats.disk_free_bytes,
        disk_size_bytes=stats.disk_size_bytes,
        sync_us=stats.sync_us,
        version=stats.version[:LABEL_CHARS_MAX],
        number=message.number,
        part_bytes=message.part_bytes,
        operations_per_s=message.operations_per_s if message.HasField("operations_per_s") else None,
    )


def watched_from_pb(request: coordinator_pb2.TsoRequest) -> list[KeyRange]:
    """Return the ranges of a watcher. One that names none may watch any key."""
    if not request.HasField("watched"):
        return [(b"", b"")]
    if len(request.watched.ranges) > WATCHED_RANGES_MAX:
        raise UsageError(f"a watcher has at most {WATCHED_RANGES_MAX} ranges")
    return [(span.start_key, span.end_key) for span in request.watched.ranges]


def range_safe_points_to_pb(range_safe_points: RangeSafePoints) -> coordinator_pb2.Horizon:
    message = coordinator_pb2.Horizon(timestamp=range_safe_points.timestamp)
    for low, high, after_ts in range_safe_points.kept:
        message.kept.add(start_key=low, end_key=high, after_ts=after_ts)
    return message


def range_safe_points_from_pb(message: coordinator_pb2.Horizon) -> RangeSafePoints:
    kept = tuple(RangeHistory(span.start_key, span.end_key, span.after_ts) for span in message.kept)
    return RangeSafePoints(message.timestamp, kept)


def reach_to_pb(reach: Reach) -> coordinator_pb2.Reach:
    return coordinator_pb2.Reach(stores=reach.stores, advertised=reach.advertised)


def reach_from_pb(message: coordinator_pb2.Reach) -> Reach:
    return Reach(message.stores, message.advertised)


def is_from_old_store(message: coordinator_pb2.StoreHeartbeatRequest) -> bool:
    """Return True if the heartbeat is from a release before the previous one, which names no coordinator's address."""
    answered = message.reached.answered
    return not message.HasField("reached") or (bool(answered) and not any(answer.address for answer in answered))


def contact_from_pb(message: coordinator_pb2.StoreHeartbeatRequest, coordinator_id: str) -> Contact:
    """Return what a heartbeat says about one coordinator and its rivals."""
    answered = message.reached.answered
    own = [answer for answer in answered if answer.id == coordinator_id]
    rivals = [answer for answer in answered if answer.id != coordinator_id]
    return Contact(
        answered=bool(own),
        at_advertised=any(answer.at_advertised for answer in own),
        standbys=message.standbys,
        best_rival=max((reach_from_pb(rival.reach) for rival in rivals), default=Reach()),
        knows_all_rivals=len(answered) >= message.reached.configured,
        coordinators=message.reached.configured,
    )


def _labels_from_pb(labels: Mapping[str, str]) -> dict[str, str]:
    if len(labels) > LABELS_MAX or any(len(text) > LABEL_CHARS_MAX for pair in labels.items() for text in pair):
        raise UsageError(f"a store has at most {LABELS_MAX} labels, of {LABEL_CHARS_MAX} characters each")
    return dict(labels)


def _stats_to_pb(report: StoreReport) -> coordinator_pb2.StoreStats:
    return coordinator_pb2.StoreStats(
        store_id=report.store.store_id,
        region_count=report.region_count,
        leader_count=report.leader_count,
        used_bytes=report.used_bytes,
        mode=report.mode,
        disk_free_bytes=report.disk_free_bytes,
        disk_size_bytes=report.disk_size_bytes,
        sync_us=report.sync_us,
        version=report.version,
    )


def _problems_to_pb(report: StoreReport) -> list[coordinator_pb2.ReplicaProblem]:
    return [
        coordinator_pb2.ReplicaProblem(
            region_id=problem.region_id, peer_id=problem.peer_id, detail=problem.detail[:PROBLEM_CHARS_MAX]
        )
        for problem in report.problems[:PROBLEMS_MAX]
    ]


def transition_to_pb(change: Transition, source: str) -> coordinator_pb2.Transition:
    return coordinator_pb2.Transition(
        transition_id=change.transition_id,
        kind=change.kind,
        region_id=change.region_id,
        phase=change.phase.value,
        revision=change.revision,
        source=source,
        target=None if change.target is None else region_to_pb(change.target),
    )


def transition_from_pb(message: coordinator_pb2.Transition) -> tuple[Transition, str]:
    """Return the transition and its source. Raises UsageError if its phase is unknown."""
    try:
        phase = TransitionPhase(message.phase)
    except ValueError:
        raise UsageError(f"unknown phase {message.phase[:64]!r} of a transition") from None
    target = region_from_pb(message.target) if message.HasField("target") else None
    change = Transition(message.transition_id, message.kind, message.region_id, phase, message.revision, target)
    return change, message.source


def store_view_to_pb(
    store: Store, liveness: str, seen: StoreReportView | None, started: Incarnation | None = None
) -> coordinator_pb2.StoreView:
    """Describe a store for operators. `seen` is its last heartbeat, and `started` its last recorded start."""
    message = coordinator_pb2.StoreView(
        store=store_to_pb(store), liveness=liveness, incarnation=started.number if started is not None else 0
    )
    if seen is not None:
        message.last_heartbeat_ms = seen.seen_ms
        message.stats.CopyFrom(_stats_to_pb(seen.report))
        message.problems.extend(_problems_to_pb(seen.report))
        message.labels.update(seen.report.labels)
    return message
