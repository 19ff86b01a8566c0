"""The client of the coordinator service. It also serves as a store's `ControlPort`.

Calls that need the lease are redirected to its holder, and any coordinator answers the others. Every call is safe to
repeat: events and registrations are idempotent, and lost ids or timestamps only leave gaps. Heartbeats go to all
coordinators to keep the standbys up to date, and count as delivered if one accepts them.

The *rooted log* is the meta-roots' log of the cluster's metadata, and a *token* is a position in it. A coordinator's
*view* is its copy of that log together with the heartbeats that it has received.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from nokv.cluster.clients.dating import DatingStream
from nokv.cluster.clients.learning import LearnedCoordinators, follows_same_log
from nokv.cluster.clients.reachability import CoordinatorReachability
from nokv.cluster.control import LeaderReport, RangeSafePoints, StoreOperation, StoreRecord, StoreReport, is_too_old
from nokv.cluster.coordinator.follower import Freshness
from nokv.cluster.coordinator.view import Route
from nokv.cluster.coordinator.wire import (
    operation_from_pb,
    range_safe_points_from_pb,
    report_to_pb,
    route_from_pb,
    transition_from_pb,
)
from nokv.cluster.metaroot import legacy
from nokv.cluster.metaroot.changes import Transition
from nokv.cluster.metaroot.events import NO_TOKEN, RootEvent, RootToken, TransitionPhase
from nokv.cluster.metaroot.wire import Assessment, assessment_from_pb, event_to_pb, token_from_pb, token_to_pb
from nokv.errors import MemberRefused, NoKVError, NotFound, NotSupported, PreconditionFailed, Unavailable, WrongCluster
from nokv.pb import coordinator_pb2 as pb
from nokv.pb import coordinator_pb2_grpc, diagnostics_pb2, root_pb2
from nokv.rpc.callers import Dial, Dispatcher, Redirector, dial_plain, unary
from nokv.rpc.region import Region, Store
from nokv.rpc.region_wire import peer_to_pb, region_to_pb, store_from_pb, store_to_pb

_FRESHNESS = {
    Freshness.BEST_EFFORT: pb.FRESHNESS_BEST_EFFORT,
    Freshness.BOUNDED: pb.FRESHNESS_BOUNDED,
    Freshness.STRONG: pb.FRESHNESS_STRONG,
}
_FRESHNESS_FROM_PB = {value: key for key, value in _FRESHNESS.items()}

# The number of regions that `all_routes` and `all_regions` ask for in one call.
ROUTES_PER_PAGE = 500
REGIONS_PER_SCAN = 5_000


@dataclass(slots=True)
class RoutedView:
    """Describes how up to date the coordinator's view was when it answered."""

    served: RootToken
    current: RootToken
    root_lag: int
    degraded: str
    by_lease_holder: bool
    catch_up: str = ""
    freshness: Freshness = Freshness.BEST_EFFORT


def _view_from_pb(message: pb.ViewInfo) -> RoutedView:
    return RoutedView(
        served=token_from_pb(message.served),
        current=token_from_pb(message.current),
        root_lag=message.root_lag,
        degraded=message.degraded,
        by_lease_holder=message.served_by_lease_holder,
        catch_up=message.catch_up,
        freshness=_FRESHNESS_FROM_PB.get(message.freshness, Freshness.BEST_EFFORT),
    )


class CoordinatorCalls:
    """The methods of the coordinator service, sent through any `Dispatcher`.

    Its public attributes have what the answers to a store's last heartbeat said about the cluster.
    """

    def __init__(self, dispatcher: Dispatcher, timeout_s: float) -> None:
        # What the coordinators have said about the cluster.
        self.safe_point = 0
        self.range_safe_points = RangeSafePoints()
        self.timestamp_fence = 0  # the lease holder hands out no timestamp from this one on, until it raises it
        self.addresses: Mapping[int, str] = {}  # of the stores, by id
        self.lost_starts: Mapping[int, int] = {}  # store -> the incarnation with which it was declared lost
        self.has_holes = False  # the rooted log has no region for some keys
        self.views: dict[str, str] = {}  # coordinator's address -> an id that changes when it has lost its reports

        # What the next heartbeat says or compares.
        self._membership_epoch = 0  # the version of `addresses`
        self._holder_view = ""  # the id of the view of the last lease holder that answered
        self._standbys = 0  # the number of coordinators without the lease that answered the last heartbeat

        # The connections, and which coordinators they lead to.
        self._timeout_s = timeout_s
        self._coordinators = dispatcher
        self._dating: dict[Any, DatingStream] = {}  # by stub, because two coordinators may be asked at once
        self._end_lease: Callable[[], None] = lambda: None  # see `on_recall`
        self._reachability = CoordinatorReachability(dispatcher)
        self._learned = LearnedCoordinators(dispatcher.addresses)

    @property
    def coordinators(self) -> Sequence[str]:
        """The addresses of the coordinators. The same list changes when one is learned or forgotten."""
        return self._coordinators.addresses

    async def close(self) -> None:
        for stream in self._dating.values():
            stream.close()
        self._reachability.close()
        await self._coordinators.close()

    # -- the ControlPort of a store ------------------------------------------------------------------------------------
    async def put_store(self, store: Store) -> None:
        request = pb.PutStoreRequest(store=store_to_pb(store))
        await self._coordinators.call(unary("PutStore", request), write=True)

    async def get_store(self, store_id: int) -> Store | None:
        request = pb.GetStoreRequest(store_id=store_id)
        try:
            response: pb.GetStoreResponse = await self._coordinators.call(unary("GetStore", request))
        except NotFound:
            return None
        return store_from_pb(response.store)

    async def meet_coordinator(self, coordinator_id: str, address: str) -> None:
        """Use this coordinator too, if it answers at `address` and follows the same rooted log as the others."""
        if not self._learned.is_new(coordinator_id, address):
            return
        new, known = await asyncio.gather(self.status_message(address, timeout_s=1.0), self._known_statuses())
        if new.coordinator_id != coordinator_id:
            raise PreconditionFailed(f"another coordinator answers at {address}")
        if not follows_same_log(new, known):
            raise PreconditionFailed("the other coordinators of this store see a different lease")
        self._learned.add(coordinator_id, address)

    async def _known_statuses(self) -> list[pb.CoordinatorStatusResponse]:
        """Return the statuses of the known coordinators that answer, which may be none."""
        try:
            return list((await self._everywhere("Status", pb.CoordinatorStatusRequest())).values())
        except Unavailable:
            return []

    async def store_heartbeat(self, report: StoreReport) -> tuple[int, list[StoreOperation]]:
        """Send a heartbeat to all coordinators, and return (a recent timestamp or 0, the operations to run).

        Raises MemberRefused if any coordinator knows of a later start of this store, even if the others do not yet.
        """
        # 1. Send the report, and say which coordinators answered the previous one. The coordinators use that to leave
        # the lease to one that the stores can reach.
        self._learned.before_heartbeat()
        request = report_to_pb(report, self._membership_epoch)
        request.standbys = self._standbys
        request.reached.CopyFrom(self._reachability.take_report())
        by_address: dict[str, pb.StoreHeartbeatResponse] = await self._everywhere("StoreHeartbeat", request)

        # 2. Note who has answered. Only the lease holder gives a timestamp.
        self._learned.answered(by_address)
        self._reachability.answered(by_address)
        answers = list(by_address.values())
        holder = max(answers, key=lambda answer: answer.timestamp)
        self._standbys = sum(not answer.timestamp for answer in answers) if len(self._coordinators.addresses) > 1 else 0
        self.views = {address: answer.view for address, answer in by_address.items()}

        # 3. The coordinators may be at different revisions, so take each fact from the lease holder or from the one
        # that is furthest.
        self.timestamp_fence = holder.timestamp_fence
        self.lost_starts = holder.lost_starts
        self.has_holes = holder.has_holes
        self.safe_point = max(self.safe_point, *(answer.safe_point for answer in answers))
        self.range_safe_points = range_safe_points_from_pb(max(answers, key=lambda answer: answer.safe_point).horizon)

        # 4. An answer lists the stores' addresses only if they are newer than the epoch in the request.
        newest = max(answers, key=lambda answer: answer.membership_epoch)
        if newest.stores and newest.membership_epoch > self._membership_epoch:
            self.addresses = {store.store_id: store.address for store in newest.stores}
            self._membership_epoch = newest.membership_epoch
        if holder.timestamp and holder.view != self._holder_view:
            # Ask for the addresses again, because a recovered log may have gone back to an earlier epoch.
            self._membership_epoch = 0
            self._holder_view = holder.view
        return holder.timestamp, [operation_from_pb(operation) for answer in answers for operation in answer.operations]

    async def store_identity(self, store_id: int) -> StoreRecord:
        """Return the rooted log's record of a store id."""
        request = pb.StoreIdentityRequest(store_id=store_id, supports_v4=True, supports_v5=True)
        try:
            answers = list((await self._everywhere("StoreIdentity", request, limit_s=2.0)).values())
        except NotSupported:
            return StoreRecord("", has_old_coordinator=True)
        # The cluster may have been founded between two answers, so the older one may have no cluster id.
        newest = max(answers, key=lambda answer: (answer.incarnation, bool(answer.cluster_id)))
        numbers = [answer.heartbeat_number for answer in answers if answer.incarnation == newest.incarnation]
        return StoreRecord(
            cluster_id=newest.cluster_id,
            incarnation=newest.incarnation,
            token=legacy.granted_token(newest.token),
            address=newest.address,
            lost=newest.lost or legacy.says_lost(newest.token),
            heard_ms=min(answer.heard_ms for answer in answers),
            heartbeat_number=max(numbers),
            forgotten_starts=max(answer.forgotten_starts for answer in answers),
            is_converted=any(answer.format_v5 for answer in answers),
            has_old_coordinator=any(is_too_old(answer.version) for answer in answers),
        )

    async def slow_stores(self) -> set[int]:
        """Return the ids of the stores whose disks are far slower than the others."""
        return {view.store.store_id for view in (await self.stores_message()).stores if view.slow_disk}

    async def region_known(self, region_id: int) -> Region | None:
        """Return the coordinators' descriptor of a region, or None if they do not know it."""
        try:
            route, _view = await self.region_by_id(region_id)
        except NotFound:
            return None
        return route.region

    async def all_regions(self) -> list[Region]:
        """Return all regions, with strong freshness."""
        regions: list[Region] = []
        start = b""
        while True:
            routes, _view = await self.scan_regions(start, limit=REGIONS_PER_SCAN, freshness=Freshness.STRONG)
            regions += [route.region for route in routes]
            if len(routes) < REGIONS_PER_SCAN or not routes[-1].region.end_key:
                return regions
            start = routes[-1].region.end_key

    async def region_heartbeat(self, reports: Sequence[LeaderReport]) -> None:
        """Report the regions that a store leads to all coordinators. One that misses this drops out of `views`."""
        request = pb.RegionHeartbeatRequest(
            regions=[
                pb.LeaderReport(
                    region=region_to_pb(report.region),
                    leader=peer_to_pb(report.leader),
                    term=report.term,
                    applied_index=report.applied_index,
                    used_bytes=report.used_bytes,
                    keys=report.keys,
                    reads_per_s=report.reads_per_s,
                    writes_per_s=report.writes_per_s,
                    unmeasured=report.unmeasured,
                )
                for report in reports
            ]
        )
        reached = await self._everywhere("RegionHeartbeat", request)
        self.views = {address: view for address, view in self.views.items() if address in reached}

    async def publish(self, event: RootEvent) -> None:
        """Append `event` to the rooted log unless it is already in effect. It is durable when this returns."""
        await self.publish_all([event])

    async def publish_all(self, events: Sequence[RootEvent]) -> tuple[RootToken, bool]:
        """Append `events` atomically, and return (the log's token, whether all were already in effect)."""
        request = pb.PublishRootEventRequest(events=[event_to_pb(event) for event in events])
        response: pb.PublishRootEventResponse = await self._coordinators.call(
            unary("PublishRootEvent", request), write=True
        )
        return token_from_pb(response.token), response.already

    async def assess(self, events: Sequence[RootEvent], *, expected_revision: int = 0) -> Assessment:
        """Report whether the rooted log would accept `events` now, without writing anything."""
        request = pb.AssessRootEventRequest(
            events=[event_to_pb(event) for event in events], expected_revision=expected_revision
        )
        response: root_pb2.RootAssessResponse = await self._coordinators.call(unary("AssessRootEvent", request))
        return assessment_from_pb(response)

    async def transitions(
        self, region_id: int = 0, *, phase: str = "", freshness: Freshness = Freshness.BEST_EFFORT
    ) -> tuple[list[tuple[Transition, str]], RoutedView]:
        """List region changes, optionally filtered by region and phase, each with its source ("truth" or "view")."""
        request = pb.ListTransitionsRequest(region_id=region_id, phase=phase, freshness=_FRESHNESS[freshness])
        response: pb.ListTransitionsResponse = await self._coordinators.call(unary("ListTransitions", request))
        return [transition_from_pb(change) for change in response.transitions], _view_from_pb(response.view)

    async def planned_changes(self, region_id: int) -> list[Transition]:
        """Return the changes of a region that are planned in the rooted log, with strong freshness."""
        planned, _ = await self.transitions(region_id, phase=TransitionPhase.PLANNED.value, freshness=Freshness.STRONG)
        return [change for change, _ in planned]

    # -- routes -------------------------------------------------------------------------------------------------------
    async def region_by_key(
        self,
        key: bytes,
        *,
        freshness: Freshness = Freshness.BEST_EFFORT,
        at_least: RootToken = NO_TOKEN,
        max_lag: int = 0,
        address: str | None = None,
        timeout_s: float | None = None,
    ) -> tuple[Route, RoutedView]:
        """Return the route of `key`. If `address` is given, ask only that coordinator.

        The answering view must have reached `at_least`. With bounded freshness, it may be `max_lag` revisions behind.
        """
        request = pb.GetRegionByKeyRequest(
            key=key, freshness=_FRESHNESS[freshness], at_least=token_to_pb(at_least), max_lag=max_lag
        )
        ask = self._coordinators.call if address is None else partial(self._coordinators.at, address)
        response: pb.RouteResponse = await ask(unary("GetRegionByKey", request), timeout_s)
        return route_from_pb(response.route), _view_from_pb(response.view)

    async def region_by_id(
        self,
        region_id: int,
        *,
        freshness: Freshness = Freshness.BEST_EFFORT,
        at_least: RootToken = NO_TOKEN,
        max_lag: int = 0,
    ) -> tuple[Route, RoutedView]:
        """Return the route of a region, with the options of `region_by_key`. Raises NotFound."""
        request = pb.GetRegionByIdRequest(
            region_id=region_id, freshness=_FRESHNESS[freshness], at_least=token_to_pb(at_least), max_lag=max_lag
        )
        response: pb.RouteResponse = await self._coordinators.call(unary("GetRegionById", request))
        return route_from_pb(response.route), _view_from_pb(response.view)

    async def scan_regions(
        self,
        start_key: bytes = b"",
        end_key: bytes = b"",
        limit: int = 0,
        *,
        freshness: Freshness = Freshness.BEST_EFFORT,
        at_least: RootToken = NO_TOKEN,
        max_lag: int = 0,
    ) -> tuple[list[Route], RoutedView]:
        """Return the routes that overlap [start_key, end_key), in key order. With a `limit` of 0 the server chooses."""
        request = pb.ScanRegionsRequest(
            start_key=start_key,
            end_key=end_key,
            limit=limit,
            freshness=_FRESHNESS[freshness],
            at_least=token_to_pb(at_least),
            max_lag=max_lag,
        )
        response: pb.ScanRegionsResponse = await self._coordinators.call(unary("ScanRegions", request))
        return [route_from_pb(route) for route in response.routes], _view_from_pb(response.view)

    async def routes_message(
        self, start_key: bytes = b"", limit: int = 0, freshness: Freshness = Freshness.BEST_EFFORT
    ) -> pb.ScanRegionsResponse:
        """Like `scan_regions`, but return the undecoded response."""
        request = pb.ScanRegionsRequest(start_key=start_key, limit=limit, freshness=_FRESHNESS[freshness])
        return await self._coordinators.call(unary("ScanRegions", request))

    async def all_routes(self, freshness: Freshness = Freshness.BEST_EFFORT) -> list[pb.Route]:
        """Return the undecoded routes of all regions in key order."""
        routes: list[pb.Route] = []
        while True:
            start = routes[-1].region.end_key if routes else b""
            page = (await self.routes_message(start, ROUTES_PER_PAGE, freshness)).routes
            while page and routes and routes[-1].region.start_key >= page[0].region.start_key:
                routes.pop()  # It has been merged with the first region of this page meanwhile.
            routes += page
            # The scan ends at an unbounded region, whose empty end key is below every start, or if it makes no
            # progress.
            if not page or page[-1].region.end_key <= start:
                return routes

    async def remove_region(self, region_id: int) -> None:
        request = pb.RemoveRegionRequest(region_id=region_id)
        await self._coordinators.call(unary("RemoveRegion", request), write=True)

    async def recover_regions(self, regions: Sequence[Region], lost_stores: Sequence[int]) -> dict[int, int]:
        """Record a recovery. Return, for each lost store, the incarnation below which it is to be refused."""
        request = pb.RecoverRegionsRequest(regions=map(region_to_pb, regions), lost_store_ids=lost_stores)
        response: pb.RecoverRegionsResponse = await self._coordinators.call(
            unary("RecoverRegions", request), write=True
        )
        return dict(response.lost_starts)

    async def request_repair(self, owner: str, replicas: int, successor: int = 0, leaving: int = 0) -> None:
        """Give the lease holder the options of the owner's repair, or withdraw them if `replicas` is 0."""
        request = pb.RequestRepairRequest(
            owner=owner, replicas=replicas, successor_store_id=successor, leaving_store_id=leaving
        )
        await self._coordinators.call(unary("RequestRepair", request))

    async def pause_placement(self, owner: str, *, is_paused: bool) -> None:
        """Begin, renew or end the owner's pause of the automatic placement."""
        await self._coordinators.call(unary("PausePlacement", pb.PausePlacementRequest(owner=owner, paused=is_paused)))

    async def stores_message(self) -> pb.ListStoresResponse:
        """Return each store's record from the rooted log, with the coordinator's view of it."""
        return await self._coordinators.call(unary("ListStores", pb.ListStoresRequest()))

    # -- ids and timestamps -------------------------------------------------------------------------------------------
    async def alloc_id(self, count: int = 1, *, timeout_s: float | None = None) -> int:
        """Allocate `count` consecutive ids, and return the first. Only the lease holder can do this."""
        request = pb.AllocIdRequest(count=count)
        response: pb.AllocIdResponse = await self._coordinators.call(unary("AllocId", request), timeout_s)
        return response.first

    async def tso(self, count: int = 1, *, timeout_s: float | None = None, hold_ms: int = 0) -> int:
        """Allocate `count` consecutive timestamps, and return the first.

        The versions that are visible at it are kept for `hold_ms`, or for ten minutes if that is 0.
        """
        request = pb.TsoRequest(count=count, hold_ms=hold_ms)
        response: pb.TsoResponse = await self._coordinators.call(unary("GetTimestamp", request), timeout_s)
        return response.first

    async def renew_hold(self, timestamp: int, hold_ms: int) -> bool:
        """Keep the versions that are visible at `timestamp` for `hold_ms`. Return False if they may be gone."""
        request = pb.TsoRequest(held=timestamp, hold_ms=hold_ms)
        response: pb.TsoResponse = await self._coordinators.call(unary("GetTimestamp", request))
        return response.first != 0

    async def write_timestamp(self, timeout_s: float) -> tuple[int, int]:
        """Return a timestamp for a store's writes, and its lease in milliseconds."""
        return await self._coordinators.call(self._date_writes, timeout_s)

    def _date_writes(self, stub: Any, timeout_s: float) -> Awaitable[tuple[int, int]]:
        """Ask the coordinator behind `stub` on its stream, which is kept for later requests."""
        if stub not in self._dating:
            self._dating[stub] = DatingStream(stub, self._end_lease)
        return self._dating[stub].ask(timeout_s)

    def on_recall(self, end_lease: Callable[[], None]) -> None:
        """Call `end_lease` whenever a coordinator recalls a lease of `write_timestamp`, and release it afterwards."""
        self._end_lease = end_lease

    async def status_message(
        self, address: str | None = None, *, timeout_s: float | None = None
    ) -> pb.CoordinatorStatusResponse:
        """Return the status of the coordinator at `address`, or of any coordinator if `address` is None."""
        request = pb.CoordinatorStatusRequest()
        ask = self._coordinators.call if address is None else partial(self._coordinators.at, address)
        return await ask(unary("Status", request), timeout_s)

    async def stats(self) -> diagnostics_pb2.StatsResponse:
        return await self._coordinators.call(unary("Stats", diagnostics_pb2.StatsRequest()))

    async def holds(self) -> diagnostics_pb2.HoldsResponse:
        return await self._coordinators.call(unary("Holds", diagnostics_pb2.HoldsRequest()))

    async def release_holds(self, client: str, *, watchers: bool) -> None:
        """End the snapshots and timestamps that a client holds now, or the positions of its watchers."""
        request = diagnostics_pb2.ReleaseHoldsRequest(client=client, watchers=watchers)
        await self._coordinators.call(unary("ReleaseHolds", request))

    async def report_stall(self, store_id: int, detail: str) -> None:
        """Tell all coordinators why the event loop of a store stands still."""
        await self._everywhere("ReportStall", diagnostics_pb2.ReportStallRequest(store_id=store_id, detail=detail))

    # -- internals -----------------------------------------------------------------------------------------------------
    async def _everywhere(self, method: str, request: object, *, limit_s: float = 1.0) -> dict[str, Any]:
        """Call all coordinators concurrently, and return the responses by address. Raises an error if none responds."""
        limit_s = min(limit_s, self._timeout_s)

        async def outcome(address: str) -> Any:
            try:
                return await self._coordinators.at(address, unary(method, request), limit_s)
            except NoKVError as error:
                if isinstance(error, WrongCluster) and address in self._learned:
                    self._learned.forget(address)
                    return Unavailable(f"{address} now belongs to another cluster")
                return error

        addresses = list(self._coordinators.addresses)
        outcomes = await asyncio.gather(*map(outcome, addresses))
        # One refusal of this process counts even if others accept it, because they may not know the reason yet.
        for refusal in outcomes:
            if isinstance(refusal, (MemberRefused, WrongCluster)):
                raise refusal
        by_address = zip(addresses, outcomes, strict=True)
        answers = {address: result for address, result in by_address if not isinstance(result, NoKVError)}
        if not answers:
            # Prefer an error that says more than that a coordinator is down.
            raise next((result for result in outcomes if not isinstance(result, Unavailable)), outcomes[0])
        return answers


class CoordinatorClient(CoordinatorCalls):
    """Calls whichever of the coordinators at `addresses` can answer, with retries. Use it on one event loop."""

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        timeout_s: float = 5.0,
        rng: random.Random | None = None,
        dial: Dial = dial_plain,
    ) -> None:
        redirector: Redirector[Any] = Redirector(
            addresses,
            coordinator_pb2_grpc.CoordinatorStub,
            "coordinator",
            timeout_s=timeout_s,
            rng=rng if rng is not None else random.Random(),
            dial=dial,
        )
        super().__init__(redirector, timeout_s)
