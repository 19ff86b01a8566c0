"""The gRPC service nokv.v1.Coordinator. It converts messages and errors for one CoordinatorNode, which decides.

An *era* is one tenure of the coordinators' lease. The lease holder hands out ids and timestamps from a *window*, a
range that it has reserved in the meta-roots' log. The *truth* is the state of that log. A *hold* keeps the versions of
a timestamp for a reader or a watcher. node.py explains these.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from functools import partial
from typing import Any, NoReturn

import grpc

from nokv._version import __version__
from nokv.cluster.control import LeaderReport, no_way_back
from nokv.cluster.coordinator.campaign import NotLeaseHolder
from nokv.cluster.coordinator.discovery import Discovery
from nokv.cluster.coordinator.follower import Freshness
from nokv.cluster.coordinator.node import CoordinatorNode
from nokv.cluster.coordinator.repairs import RepairRequest
from nokv.cluster.coordinator.wire import (
    PROBLEM_CHARS_MAX,
    contact_from_pb,
    is_from_old_store,
    operation_to_pb,
    range_safe_points_to_pb,
    reach_to_pb,
    report_from_pb,
    route_to_pb,
    store_view_to_pb,
    transition_to_pb,
    under_way_to_pb,
    watched_from_pb,
)
from nokv.cluster.coordinator.write_leases import Lessee
from nokv.cluster.metaroot.events import RootPeer, StoreJoined, TransitionPhase
from nokv.cluster.metaroot.service import abort_with
from nokv.cluster.metaroot.wire import (
    FORMAT_VERSION,
    assessment_to_pb,
    events_from_pb,
    lease_to_pb,
    root_peer_to_pb,
    token_from_pb,
    token_to_pb,
)
from nokv.cluster.multiraft.membership.decide import NODE_BITS
from nokv.cluster.release import own_release
from nokv.cluster.timestamps import physical_ms
from nokv.env.ports import Clock
from nokv.errors import NoKVError, NotFound, UsageError
from nokv.pb import coordinator_pb2 as pb
from nokv.pb import coordinator_pb2_grpc, diagnostics_pb2, root_pb2
from nokv.rpc.access import caller_of, client_of
from nokv.rpc.callers import ATTEMPT_S_MAX
from nokv.rpc.errors import NOT_LEASE_HOLDER
from nokv.rpc.expiries import client_expiries
from nokv.rpc.http2.status import RpcError
from nokv.rpc.methods import method
from nokv.rpc.region_wire import peer_from_pb, region_from_pb, store_from_pb, store_to_pb
from nokv.rpc.roles import Role
from nokv.rpc.service import reports_errors, stats_to_pb
from nokv.rpc.transport import Channels

SCAN_ROUTES_MAX = 10_000
"""Maximum number of routes in one answer. The caller continues after the last one."""
WINDOW_WAIT_S = 2.0
"""Maximum time for which a call waits for a window of ids or timestamps."""
STORE_WAIT_S = 0.7 * ATTEMPT_S_MAX
"""A store waits this long for a window. The error must reach it before it considers this server dead."""
RELAY_CHECK_S = 0.05
"""While a standby waits for a relayed request, it checks this often whether the lease has moved."""
REPORTS_MAX = 10_000
"""Maximum number of regions in one heartbeat. A larger one is refused."""
# Answers for operators list at most this many operations and holds, and cut off the name of a client at this length.
OPERATIONS_MAX = 1_000
HOLDS_MAX = 1_000
CLIENT_CHARS_MAX = 200
_PHASES = [phase.value for phase in TransitionPhase]
_FRESHNESS: dict[int, Freshness] = {
    pb.FRESHNESS_BEST_EFFORT: Freshness.BEST_EFFORT,
    pb.FRESHNESS_BOUNDED: Freshness.BOUNDED,
    pb.FRESHNESS_STRONG: Freshness.STRONG,
}
Context = grpc.aio.ServicerContext[Any, Any]
_RouteRequest = pb.GetRegionByKeyRequest | pb.GetRegionByIdRequest | pb.ScanRegionsRequest


async def _abort(context: Context, error: NoKVError) -> NoReturn:
    await abort_with(context, error, NOT_LEASE_HOLDER if isinstance(error, NotLeaseHolder) else None)


def _timeout_s(context: Context) -> float:
    """Return how long to wait for a window. The error must reach the caller before it considers this server dead."""
    remaining: float | None = context.time_remaining()
    return WINDOW_WAIT_S if remaining is None else min(WINDOW_WAIT_S, 0.9 * remaining)


def _client_name(request: pb.TsoRequest, context: Context) -> str:
    """Return the name of the client that wants a timestamp. Only a cluster's own process may name another."""
    if request.client and caller_of(context).may(Role.NODE):
        return request.client[:CLIENT_CHARS_MAX]
    return client_of(context)


def _leader_report(message: pb.LeaderReport) -> LeaderReport:
    return LeaderReport(
        region=region_from_pb(message.region),
        leader=peer_from_pb(message.leader),
        term=message.term,
        applied_index=message.applied_index,
        used_bytes=message.used_bytes,
        keys=message.keys,
        reads_per_s=message.reads_per_s,
        writes_per_s=message.writes_per_s,
        unmeasured=message.unmeasured,
    )


def _freshness(value: int) -> Freshness:
    if value not in _FRESHNESS:
        raise UsageError(f"unknown freshness {value}")
    return _FRESHNESS[value]


@reports_errors(_abort)
class CoordinatorService(coordinator_pb2_grpc.CoordinatorServicer):
    """The methods of the service, which proto/nokv/pb/coordinator.proto documents.

    `reports_errors` turns a NoKVError of a unary method into a gRPC status. The two streams do that themselves. Their
    messages are frequent, so each is first offered to a plain function (`take_directly`), which answers without waking
    a task. Only a request that has to wait or that fails reaches the stream's loop.
    """

    def __init__(
        self,
        node: CoordinatorNode,
        clock: Clock,
        roots: Mapping[int, str],
        channels: Channels,
        *,
        replicas_up_to: bool = False,
        coordinators: Sequence[str] = (),
        discovery: Discovery | None = None,
    ) -> None:
        """`roots` maps ids to the meta-root addresses to report while the truth names none, as after an upgrade.

        `channels` lead to the other coordinators, and the caller closes them. `replicas_up_to` and `coordinators` are
        only reported by `Status`.
        """
        self._channels = channels
        self._replicas_up_to = replicas_up_to
        self._coordinators = coordinators
        self._discovery = discovery
        self._roots = [
            RootPeer(node_id, peer_id=node_id, address=address, directory="") for node_id, address in roots.items()
        ]
        self._node = node
        self._clock = clock

    def _info(self, freshness: pb.Freshness = pb.FRESHNESS_BEST_EFFORT) -> pb.ViewInfo:
        """Describe how fresh an answer is. `freshness` is the requested level, which `ensure` has already checked."""
        node = self._node
        return pb.ViewInfo(
            served=token_to_pb(node.view.served),
            current=token_to_pb(node.view.current),
            root_lag=max(0, node.view.lag),
            degraded=node.degraded().value,
            served_by_lease_holder=node.campaign.holds_lease(),
            source="truth",
            catch_up=node.follower.catch_up().value,
            freshness=freshness,
            cluster_id=node.view.truth.cluster_id,
            coordinators=() if self._discovery is None else self._discovery.coordinators,
        )

    async def _ensure(self, request: _RouteRequest) -> None:
        """Wait until the view is as fresh as the request demands. Raises Unavailable."""
        freshness, at_least = _freshness(request.freshness), token_from_pb(request.at_least)
        await self._node.follower.ensure(freshness, at_least=at_least, max_lag=request.max_lag)

    # -- routes -------------------------------------------------------------------------------------------------------
    async def GetRegionByKey(self, request: pb.GetRegionByKeyRequest, context: Context) -> pb.RouteResponse:
        await self._ensure(request)
        if (route := self._node.view.route_by_key(request.key)) is None:
            raise NotFound(f"no region covers the key {request.key[:64]!r}")
        return pb.RouteResponse(route=route_to_pb(route), view=self._info(request.freshness))

    async def GetRegionById(self, request: pb.GetRegionByIdRequest, context: Context) -> pb.RouteResponse:
        await self._ensure(request)
        if (route := self._node.view.route_by_id(request.region_id)) is None:
            raise NotFound(f"no region {request.region_id}")
        return pb.RouteResponse(route=route_to_pb(route), view=self._info(request.freshness))

    async def ScanRegions(self, request: pb.ScanRegionsRequest, context: Context) -> pb.ScanRegionsResponse:
        await self._ensure(request)
        limit = min(request.limit or SCAN_ROUTES_MAX, SCAN_ROUTES_MAX)
        routes = self._node.view.scan(request.start_key, request.end_key, limit)
        return pb.ScanRegionsResponse(
            routes=[route_to_pb(route) for route in routes], view=self._info(request.freshness)
        )

    # -- heartbeats ---------------------------------------------------------------------------------------------------
    async def StoreHeartbeat(self, request: pb.StoreHeartbeatRequest, context: Context) -> pb.StoreHeartbeatResponse:
        if self._node.refuses_old_stores and is_from_old_store(request):
            raise no_way_back(f"store {request.store.store_id}")

        # 1. Note which coordinators the store reaches, and then process its report.
        if self._discovery is not None:
            self._discovery.heard_of(rival.address for rival in request.reached.answered if rival.at_advertised)
        contact = contact_from_pb(request, self._node.coordinator_id)
        self._node.campaign.fitness.heard_store(request.store.store_id, contact)
        timestamp, operations = self._node.store_heartbeat(report_from_pb(request))

        # 2. Answer. The list of stores is sent only if the store's copy is out of date.
        truth = self._node.view.truth
        stores_changed = truth.membership_epoch > request.membership_epoch
        safe_point = self._node.holds.safe_point()
        by_range = (
            self._node.holds.range_safe_points
        )  # It says more than `safe_point` only if watchers keep some ranges.
        return pb.StoreHeartbeatResponse(
            timestamp=timestamp,
            timestamp_fence=self._node.oracle.allocator.fence if timestamp else 0,
            operations=[operation_to_pb(operation) for operation in operations],
            safe_point=safe_point,
            horizon=range_safe_points_to_pb(by_range) if safe_point and by_range.kept else None,
            stores=[store_to_pb(store) for store in truth.stores.values()] if stores_changed else (),
            membership_epoch=truth.membership_epoch,
            view=self._node.view_id,
            lost_starts=self._node.view.lost_starts(),
            has_holes=truth.ranges.has_holes,
            format_v5=truth.format_v5,
            coordinator_id=self._node.coordinator_id,
            address=self._node.lease.address,
            reach=reach_to_pb(self._node.campaign.claimed_reach()),
        )

    async def RegionHeartbeat(self, request: pb.RegionHeartbeatRequest, context: Context) -> pb.RegionHeartbeatResponse:
        if len(request.regions) > REPORTS_MAX:
            raise UsageError(f"a heartbeat reports at most {REPORTS_MAX:,} regions, not {len(request.regions):,}")
        for report in request.regions:
            self._node.region_heartbeat(_leader_report(report))
        return pb.RegionHeartbeatResponse()

    # -- ids and timestamps -------------------------------------------------------------------------------------------
    async def AllocId(self, request: pb.AllocIdRequest, context: Context) -> pb.AllocIdResponse:
        count = request.count or 1
        first, era = await self._node.ids.alloc_id(count, timeout_s=_timeout_s(context))
        return pb.AllocIdResponse(first=first, count=count, era=era)

    async def GetTimestamp(self, request: pb.TsoRequest, context: Context) -> pb.TsoResponse:
        try:
            if request.purpose == pb.TSO_WATCH:
                first, era = await self._hold_for_watcher(request, context)
            else:
                first, era = await self._hold_for_reader(request, context)
        except NotLeaseHolder as error:
            # The client has asked for a relay, because it may be cut off from the lease holder.
            if request.relay and error.address:
                answer = await self._relay(request, error.address, context)
                if answer is not None:
                    return answer
            raise
        return pb.TsoResponse(first=first, count=request.count or 1, era=era)

    async def _hold_for_reader(self, request: pb.TsoRequest, context: Context) -> tuple[int, int]:
        """Renew the hold of `request.held`, or else allocate and hold new timestamps. Return (timestamp, era)."""
        client = _client_name(request, context)
        if request.held:
            return self._node.holds.renew_hold(request.held, request.hold_ms, client)
        return await self._new_timestamps(request, client, context)

    async def _hold_for_watcher(self, request: pb.TsoRequest, context: Context) -> tuple[int, int]:
        """Hold a watcher's position, which for a new watcher is a new timestamp. Return (position, era)."""
        ranges = watched_from_pb(request)
        self._node.oracle.suspend_write_leases(request.hold_ms)
        first = request.held
        if not first:
            first, _ = await self._new_timestamps(request, "", context)  # Only the position is listed as the client's.
        client = _client_name(request, context)
        resumes = not request.never_resumes
        return first, self._node.holds.hold_position(first, ranges, client, request.hold_ms, resumes=resumes)

    def _new_timestamps(self, request: pb.TsoRequest, client: str, context: Context) -> Awaitable[tuple[int, int]]:
        """Allocate and hold timestamps. Those that only identify commits need not wait for the stores' write leases."""
        for_writes = request.purpose == pb.TSO_IDS
        return self._node.holds.read_timestamp(
            request.count or 1, request.hold_ms, client, timeout_s=_timeout_s(context), for_writes=for_writes
        )

    async def _relay(self, request: pb.TsoRequest, holder: str, context: Context) -> pb.TsoResponse | None:
        """Return the answer of the lease holder at `holder`, or None if it gives none or loses the lease first."""
        request.relay = False  # Two standbys with different views must not pass it back and forth.
        request.client = client_of(context)
        ask = method(self._channels.get(holder), pb.DESCRIPTOR, "Coordinator", "GetTimestamp")
        call = asyncio.ensure_future(ask(request, timeout=_timeout_s(context)))
        try:
            # Wait for the answer, but give up as soon as the lease has moved.
            while not call.done():
                lease = self._node.view.truth.lease
                if lease is None or lease.address != holder:
                    return None
                await asyncio.wait([call], timeout=RELAY_CHECK_S)
            answer: pb.TsoResponse = call.result()
        except RpcError:
            return None
        finally:
            # End the call. If it has failed already, take its error, because asyncio would otherwise log it.
            had_ended = not call.cancel()
            if had_ended and not call.cancelled():
                call.exception()
        answer.relayed = True
        return answer

    async def Tso(self, request_iterator: AsyncIterator[pb.TsoRequest], context: Any) -> AsyncIterator[pb.TsoResponse]:
        client = client_of(context)
        context.take_directly(partial(self._answer_client, context, client))
        try:
            async for request in request_iterator:
                count = request.count or 1
                first, era = await self._node.holds.read_timestamp(count, request.hold_ms, client)
                yield pb.TsoResponse(first=first, count=count, era=era)
        except NoKVError as error:
            await _abort(context, error)

    def _answer_client(self, context: Any, client: str, request: pb.TsoRequest) -> bool:
        """Answer a request at once. Return False to leave it to `Tso`, which waits or reports the error."""
        count = request.count or 1
        try:
            allocated = self._node.holds.try_read_timestamp(count, request.hold_ms, client)
        except NoKVError:
            return False
        if allocated is None:
            return False
        first, era = allocated
        return bool(context.write_now(pb.TsoResponse(first=first, count=count, era=era)))

    async def DateWrites(
        self, request_iterator: AsyncIterator[pb.DateWritesRequest], context: Any
    ) -> AsyncIterator[pb.DateWritesResponse]:
        """Serve a store's stream of requests for write timestamps, on which its write leases are also recalled."""
        node = self._node
        send_recall = partial(context.write_now, pb.DateWritesResponse(recall=True))
        lessee = Lessee(send_recall)
        answer = partial(self._answer_store, context, lessee)
        context.take_directly(answer)
        try:
            async for request in request_iterator:
                was_answered = answer(request)
                if not was_answered:
                    first, lease_ms = await node.oracle.write_timestamp(request.count, lessee, timeout_s=STORE_WAIT_S)
                    yield pb.DateWritesResponse(first=first, lease_ms=lease_ms)
        except NoKVError as error:
            await _abort(context, error)

    def _answer_store(self, context: Any, lessee: Lessee, request: pb.DateWritesRequest) -> bool:
        """Handle a message at once. Return False to leave it to `DateWrites`, which waits or reports the error."""
        if request.released:
            self._node.oracle.release_write_lease(lessee)
            return True
        lessee.wanted_ms = request.lease_ms
        try:
            allocated = self._node.oracle.try_write_timestamp(request.count, lessee)
        except NoKVError:
            return False
        if allocated is None:
            return False
        first, lease_ms = allocated
        return bool(context.write_now(pb.DateWritesResponse(first=first, lease_ms=lease_ms)))

    # -- truth --------------------------------------------------------------------------------------------------------
    async def PutStore(self, request: pb.PutStoreRequest, context: Context) -> pb.PutStoreResponse:
        store = store_from_pb(request.store)
        published = await self._node.publisher.publish([StoreJoined(store)])
        return pb.PutStoreResponse(store=store_to_pb(store), token=token_to_pb(published.token))

    async def PublishRootEvent(
        self, request: pb.PublishRootEventRequest, context: Context
    ) -> pb.PublishRootEventResponse:
        published = await self._node.publisher.publish(events_from_pb(request.events))
        return pb.PublishRootEventResponse(token=token_to_pb(published.token), already=published.already)

    async def AssessRootEvent(
        self, request: pb.AssessRootEventRequest, context: Context
    ) -> root_pb2.RootAssessResponse:
        assessment = await self._node.publisher.assess(
            events_from_pb(request.events), expected_revision=request.expected_revision
        )
        return assessment_to_pb(assessment)

    async def ListTransitions(self, request: pb.ListTransitionsRequest, context: Context) -> pb.ListTransitionsResponse:
        await self._node.follower.ensure(_freshness(request.freshness))
        if request.phase and request.phase not in _PHASES:
            raise UsageError(f"unknown phase {request.phase[:64]!r}", hint=f"one of {', '.join(_PHASES)}")
        matching = [
            transition_to_pb(change, source)
            for change, source in self._node.view.transitions()
            # A region id of 0 and a phase of "" match everything.
            if request.region_id in (0, change.region_id) and request.phase in ("", change.phase.value)
        ]
        return pb.ListTransitionsResponse(transitions=matching, view=self._info(request.freshness))

    async def RemoveRegion(self, request: pb.RemoveRegionRequest, context: Context) -> pb.RemoveRegionResponse:
        await self._node.publisher.remove_region(request.region_id)
        return pb.RemoveRegionResponse()

    async def RecoverRegions(self, request: pb.RecoverRegionsRequest, context: Context) -> pb.RecoverRegionsResponse:
        regions = [region_from_pb(region) for region in request.regions]
        return pb.RecoverRegionsResponse(
            lost_starts=await self._node.publisher.recover_regions(regions, request.lost_store_ids)
        )

    async def RequestRepair(self, request: pb.RequestRepairRequest, context: Context) -> pb.RequestRepairResponse:
        wanted = RepairRequest(request.replicas, request.successor_store_id, request.leaving_store_id)
        self._node.request_repair(request.owner, wanted if request.replicas else None)
        return pb.RequestRepairResponse()

    async def PausePlacement(self, request: pb.PausePlacementRequest, context: Context) -> pb.PausePlacementResponse:
        self._node.pause_placement(request.owner, is_paused=request.paused)
        return pb.PausePlacementResponse()

    async def GetStore(self, request: pb.GetStoreRequest, context: Context) -> pb.GetStoreResponse:
        await self._node.follower.ensure(Freshness.BEST_EFFORT)
        store = self._node.view.truth.stores.get(request.store_id)
        if store is None:
            raise NotFound(f"no store {request.store_id}")
        return pb.GetStoreResponse(store=store_to_pb(store), view=self._info())

    async def StoreIdentity(self, request: pb.StoreIdentityRequest, context: Context) -> pb.StoreIdentityResponse:
        cluster_id, started, address, heard_ms = await self._node.stores.identity(request.store_id)
        truth = self._node.view.truth
        if truth.is_converted and not request.supports_v5:
            raise no_way_back(f"store {request.store_id}")
        # A recovery counts minutes in the high bits of the meta-roots' ids. A store starts less than once a minute.
        generation = max((root.peer_id >> NODE_BITS for root in truth.roots.values()), default=0)
        return pb.StoreIdentityResponse(
            cluster_id=cluster_id,
            incarnation=started.number,
            token=started.token,
            address=address,
            heard_ms=heard_ms,
            format_v5=truth.format_v5,
            lost=started.lost,
            forgotten_starts=generation,
            version=__version__,
            heartbeat_number=self._node.view.heartbeat_number(request.store_id, started.number),
        )

    async def ListStores(self, request: pb.ListStoresRequest, context: Context) -> pb.ListStoresResponse:
        await self._node.follower.ensure(Freshness.BEST_EFFORT)
        view, now = self._node.view, self._clock.monotonic_ns()
        stores = []
        for store_id, store in sorted(view.truth.stores.items()):
            seen = view.stores.get(store_id)
            message = store_view_to_pb(store, view.store_state(store, now), seen, view.truth.incarnations.get(store_id))
            message.drains = view.drains(store_id)
            message.slow_disk = view.slow_disk(store_id)
            message.stall = view.stall_of(store_id, now)
            if seen is not None:
                message.silent_ms = max(now - seen.seen_ns, 0) // 1_000_000
            stores.append(message)
        return pb.ListStoresResponse(stores=stores, view=self._info())

    # -- diagnostics ---------------------------------------------------------------------------------------------------
    async def Stats(self, request: diagnostics_pb2.StatsRequest, context: Context) -> diagnostics_pb2.StatsResponse:
        return stats_to_pb(self._node.stats())

    async def Holds(self, request: diagnostics_pb2.HoldsRequest, context: Context) -> diagnostics_pb2.HoldsResponse:
        now_ns = self._clock.monotonic_ns()
        report = self._node.holds.report()
        response = diagnostics_pb2.HoldsResponse(unknown_for_ms=report.unknown_for_ns // 1_000_000)
        if report.safe_point:
            response.safe_point = report.safe_point
            response.safe_point_age_ms = max(report.time_ms - physical_ms(report.safe_point), 0)
        for held in report.holds[:HOLDS_MAX]:
            response.holds.add(
                kind=held.kind.value,
                client=held.client,
                timestamp=held.timestamp,
                age_ms=max(report.time_ms - physical_ms(held.timestamp), 0),
                renewed=held.is_renewed(now_ns),
                ends_in_ms=(held.until_ns - now_ns) // 1_000_000,
            )
        return response

    async def ReleaseHolds(
        self, request: diagnostics_pb2.ReleaseHoldsRequest, context: Context
    ) -> diagnostics_pb2.ReleaseHoldsResponse:
        if not request.client:
            raise UsageError("the request names no client")
        self._node.holds.release_holds(request.client, watchers=request.watchers)
        return diagnostics_pb2.ReleaseHoldsResponse()

    async def ReportStall(
        self, request: diagnostics_pb2.ReportStallRequest, context: Context
    ) -> diagnostics_pb2.ReportStallResponse:
        self._node.stores.record_stall(request.store_id, request.detail[:PROBLEM_CHARS_MAX])
        return diagnostics_pb2.ReportStallResponse()

    async def Status(self, request: pb.CoordinatorStatusRequest, context: Context) -> pb.CoordinatorStatusResponse:
        stats = self._node.stats()
        reach = self._node.campaign.fitness.settled_reach
        truth = self._node.view.truth
        return pb.CoordinatorStatusResponse(
            coordinator_id=self._node.coordinator_id,
            lease_holder=self._node.campaign.holds_lease(),
            lease=lease_to_pb(truth.lease) if truth.lease is not None else None,
            view=self._info(),
            id_next=stats["id_next"],
            tso_last=stats["tso_last"],
            reads_served=self._node.follower.reads_served,
            region_count=len(truth.ranges),
            store_count=len(truth.stores),
            operations_pending=len(self._node.scheduler.pending),
            operations_issued=self._node.scheduler.issued,
            operations_ended=self._node.scheduler.ended,
            cluster_id=truth.cluster_id,
            format=FORMAT_VERSION,
            release=own_release(is_converted=truth.is_converted),
            awaits_conversion=bool(truth.stores) and not truth.is_converted,
            meta_roots=[root_peer_to_pb(root) for root in truth.roots.values() or self._roots if root.address],
            replicas=self._node.scheduler.replicas,
            operations=map(under_way_to_pb, self._node.scheduler.pending[:OPERATIONS_MAX]),
            reach=None if reach is None else reach_to_pb(reach),
            address=self._node.lease.address,
            replicas_up_to=self._replicas_up_to,
            rooted_replicas=truth.replicas,
            coordinators=self._coordinators,
            clients=[
                pb.ClientCertificate(name=name, host=host, expires_at_s=end_s)
                for (name, host), end_s in client_expiries().items()
            ],
        )
