"""One running coordinator. It follows the rooted log, competes for the lease, and serves ids, timestamps and routes.

A cluster needs one source of increasing ids and timestamps, and one scheduler. In TiKV that is the leader of PD, which
also stores the metadata. Here the meta-roots store it, in the *rooted log*, and a coordinator has nothing durable. Any
number of coordinators may run, and all serve routes from their copy of the log. Only the one with the lease
(`lease.py`) hands out ids, timestamps and operations.

A coordinator may crash or be paused at any time, so its successor must manage with what the log says. That leads to
these invariants:

- No id or timestamp is handed out twice. The lease holder first appends the end of a window of values, the *fence*, and
  then serves from memory below it. A successor starts at the fence. One append thus covers many requests.
- Values are handed out only while the lease is valid, and only from windows that were fenced in the same *era*, which
  is one tenure of the lease.

`CoordinatorNode` assembles the parts, of which each uses only those above it:

| attribute | module | job |
|---|---|---|
| `follower` | `follower.py` | the view of the log, and its freshness |
| `stores` | `roster.py` | the owners of the store ids, and silent stores |
| `publisher` | `publisher.py` | the events of stores and operators |
| `campaign` | `campaign.py` | the lease |
| `ids`, `oracle` | `ids.py`, `timestamps.py` | ids, timestamps and write leases |
| `holds` | `hold_keeper.py` | the GC safe point |

It runs three tasks on the event loop: `_follow`, `_compete` and `Campaign.watch_fitness`. Everything else is ordinary
methods on plain values, and needs no lock. Only `_compete` appends for the lease and its holder, one batch at a time.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from enum import Enum
from typing import TypedDict

from nokv.cluster.control import LeaderReport, StoreReport
from nokv.cluster.coordinator.campaign import Campaign
from nokv.cluster.coordinator.follower import LogFollower
from nokv.cluster.coordinator.hold_keeper import HoldKeeper
from nokv.cluster.coordinator.ids import IdSource
from nokv.cluster.coordinator.lease import LeaseCompetitor, LeaseStep, LeaseTerms, LeaseView, StepKind
from nokv.cluster.coordinator.publisher import EventPublisher
from nokv.cluster.coordinator.repairs import RepairRequest
from nokv.cluster.coordinator.roster import StoreRoster
from nokv.cluster.coordinator.safepoint import WATCH_RETENTION_S
from nokv.cluster.coordinator.scheduler import Operation, Scheduler
from nokv.cluster.coordinator.timestamps import TimestampOracle
from nokv.cluster.coordinator.view import ClusterView
from nokv.cluster.metaroot import legacy
from nokv.cluster.metaroot.events import (
    Allocator,
    AllocatorFenced,
    HoldsAnnounced,
    HoldTimes,
    ReplicasWanted,
    RootEvent,
)
from nokv.cluster.metaroot.ports import RootLog
from nokv.cluster.timestamps import logical
from nokv.env.ports import Clock
from nokv.errors import (
    InvariantError,
    NoKVError,
    NotLeader,
    PreconditionFailed,
    Unavailable,
)
from nokv.rpc.cluster import ClusterId

log = logging.getLogger("nokv.coordinator")

IDLE_NS_MIN = 10_000_000
"""Minimum pause of the compete task, which would otherwise spin while a step of the lease is due but held back."""

LAGGING_REVISIONS = 100
"""A view that is further behind the meta-roots than this is reported as lagging."""


class Degraded(Enum):
    HEALTHY = "healthy"
    COORDINATOR_DEGRADED = "coordinator-degraded"  # no coordinator holds the lease: no ids, no timestamps
    ROOT_LAGGING = "root-lagging"
    ROOT_UNAVAILABLE = "root-unavailable"  # no update for two seconds; a lease holder may still be serving
    VIEW_ONLY = "view-only"  # no update for longer than a lease lasts, so no ids or timestamps are served


class CoordinatorStats(TypedDict):
    coordinator_id: str
    address: str
    lease_holder: bool
    era: int
    holder: str
    degraded: str
    catch_up: str
    served_revision: int
    root_lag: int
    regions: int
    stores: int
    stores_down: int
    disks: dict[int, dict[str, float]]
    reads_served: int
    id_next: int
    tso_last: int
    watch_history_seconds: int
    operations_pending: int
    operations_issued: int
    operations_ended: dict[str, int]


class CoordinatorNode:
    """One coordinator. Call `start` and `stop` once each, and use it from a single event loop."""

    def __init__(
        self,
        root: RootLog,
        clock: Clock,
        *,
        coordinator_id: str,
        address: str,
        incarnation: str,
        terms: LeaseTerms,
        take_over_own: bool = False,
        id_start: int = 1,
        ts_start: int = 1,
        id_window: int = 1_000,
        tso_window_ms: int = 2_400,
        scheduler: Scheduler | None = None,
        cluster: ClusterId | None = None,
        watch_retention_s: int = WATCH_RETENTION_S,
    ) -> None:
        self.scheduler = scheduler if scheduler is not None else Scheduler()
        self.cluster = cluster if cluster is not None else ClusterId()
        self.lease = LeaseCompetitor(coordinator_id, address, incarnation, terms, take_over_own=take_over_own)
        self.follower = follower = LogFollower(root, clock)
        self.stores = stores = StoreRoster(follower, clock)
        self.publisher = EventPublisher(root, follower, stores, clock, coordinator_id)
        self.campaign = campaign = Campaign(root, follower, stores, clock, self.lease, incarnation)
        self.ids = IdSource(follower, campaign, clock, id_start=id_start, window=id_window)
        self.oracle = TimestampOracle(follower, stores, campaign, clock, ts_start=ts_start, window_ms=tso_window_ms)
        self.holds = HoldKeeper(campaign, self.oracle, clock, watch_retention_s)
        self.refuses_old_stores = False
        """Set once the cluster is known to be upgraded. A heartbeat of too old a release then ends its store."""
        self.failure: BaseException | None = None  # the last InvariantError, after which the view was rebuilt
        self._incarnation = incarnation
        self._clock = clock
        self._tasks: list[asyncio.Task[None]] = []
        self._abandoned = False  # True after `abandon`, so that `stop` appends no release
        self._stopping = False  # True once the tasks are being ended

    @property
    def view(self) -> ClusterView:
        return self.follower.view

    @property
    def coordinator_id(self) -> str:
        return self.lease.coordinator_id

    @property
    def view_id(self) -> str:
        """An id that changes whenever the reports received from stores are lost."""
        return f"{self._incarnation}.{self.follower.rebuilds}"

    # -- start and stop -----------------------------------------------------------------------------------------------
    def start(self) -> None:
        loop = asyncio.get_running_loop()
        works = (self._follow, self._compete, self.campaign.watch_fitness)
        self._tasks = [loop.create_task(self._run(work)) for work in works]

    def run_beside(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run one more endless task, which ends with the coordinator's own. Call this after `start`."""
        self._tasks.append(asyncio.create_task(self._run(work)))

    async def stop(self) -> None:
        """Stop serving, and release the lease in the log so that a successor does not have to wait."""
        if self.campaign.holds_lease() and self.campaign.fitness.has_rivals:
            # The stores can meanwhile connect to a standby that has only just been restarted.
            await self.oracle.serve_last_window()
        step = self.lease.release()
        await self._end_tasks()
        self.follower.changed.notify()
        if step is not None and not self._abandoned:
            await self.oracle.end_long_write_leases()
            try:
                await self.campaign.append(step.events, timeout_s=1.0)
            except NoKVError as error:
                log.info("the lease was not released, it will run out: %s", error)

    async def abandon(self) -> None:
        """Stop as a crash would, without releasing the lease in the log."""
        await self._end_tasks()
        self.lease.release()
        self._abandoned = True

    async def _end_tasks(self) -> None:
        self._stopping = True
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _run(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run the outermost loop of a task. An unexpected error is logged, and the task starts again."""
        while not self._stopping:
            try:
                await work()
            except InvariantError as error:
                self.failure = error
                log.exception("the view does not follow the log; it is rebuilt")
                self.follower.rebuild()
            except Exception:  # the outermost loop of a server
                log.exception("a task of the coordinator failed; it starts again")
            await asyncio.sleep(0.2)  # An error that repeats must not fill the log or take the whole processor.

    # -- the tasks ----------------------------------------------------------------------------------------------------
    async def _follow(self) -> None:
        """Apply the tail of the rooted log to the view, and show it to the lease competitor."""
        async for update in self.follower.tail():
            if self._stopping:
                return
            now = self._clock.monotonic_ns()
            self.follower.apply(update, now)
            self.cluster.learn(self.view.truth.cluster_id)
            self.lease.observe(LeaseView.of(self.view.truth), now)
            self.campaign.wanted.set()

    async def _compete(self) -> None:
        """Append the steps of the lease and the fences, one at a time, so that they cannot overtake each other."""
        while not self._stopping:
            self.campaign.wanted.clear()
            now = self._clock.monotonic_ns()
            try:
                progress = await self._append_next(now)
            except PreconditionFailed as error:
                log.debug("the log has moved on: %s", error)
                progress = False  # The tail will bring the new state.
                self.campaign.refused()
            except (Unavailable, NotLeader) as error:
                log.info("meta-root out of reach: %s", error)
                progress = False
                await asyncio.sleep(0.05)
            if not progress:
                await self._idle()

    async def _idle(self) -> None:
        """Wait until an update or a request arrives, the lease needs attention, or a window runs low."""
        now = self._clock.monotonic_ns()
        until_lease_step_ns = max(self.lease.wake_at_ns(now) - now, IDLE_NS_MIN)
        # A new fence is due when half a window is left. After that, looking eight times in a window is early enough.
        allocator = self.oracle.allocator
        wait_ns = min(until_lease_step_ns, max(allocator.half_left_in_ns(now), allocator.window_ms * 1_000_000 // 8))
        if closed_ns := allocator.closed_for_ns(now):
            wait_ns = min(wait_ns, closed_ns + 1_000_000)  # Wake just after the era's first fence is allowed.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_ns / 1e9):
                await self.campaign.wanted.wait()

    async def _append_next(self, now: int) -> bool:
        """Make at most one append. Return True if there may be more to do immediately."""
        # 1. The lease comes first, because everything else depends on it. A renewal takes the next fence along.
        era = self.lease.serving(now)
        step = self.campaign.next_step(now, id_start=self.ids.id_start, ts_start=self.oracle.ts_start)
        if step is not None:
            if step.kind is StepKind.RENEW and step.era == era == self.oracle.era:
                await self._extend_fences(era, now, renewal=step)
            else:
                await self.campaign.append_step(step)
            return True

        # 2. Otherwise a serving lease holder keeps its windows open, and its number of replicas recorded.
        if not era:
            return False
        if era != self.oracle.era:
            self._begin_era(era, now)
        if await self._extend_fences(era, now):
            return True
        self.scheduler.begin(era, now)
        if (replicas := self.scheduler.replicas_to_record) not in (0, self.view.truth.replicas):
            await self.campaign.append([ReplicasWanted(replicas)])
        return False

    def _begin_era(self, era: int, now: int) -> None:
        """Start the allocators and the safe point where the rooted log says that the predecessor may have got to."""
        view = self.lease.view
        assert view is not None
        self.ids.begin_era(era, view.id_fence)
        self.oracle.begin_era(era, view.tso_fence, now)
        # A log from before cluster-v4 has the hold times in the logical part of the fence.
        announced = self.view.truth.holds or legacy.decode_holds(logical(view.tso_fence))
        self.holds.begin_era(announced if self.oracle.is_inherited else HoldTimes(), now)

    async def _extend_fences(self, era: int, now: int, renewal: LeaseStep | None = None) -> bool:
        """Append the fences and hold times that are due, together with `renewal`. Return False if there is none."""
        # 1. Decide what is due.
        tso_fence = self.oracle.allocator.next_fence(now, self._clock.time_ms(), early=renewal is not None)
        id_fence = self.ids.next_fence()
        holds = self.holds.begin_announcement(now, with_fence=tso_fence is not None)
        events: list[RootEvent] = []
        if tso_fence is not None:
            events.append(AllocatorFenced(Allocator.TSO, tso_fence, era))
        if id_fence is not None:
            events.append(AllocatorFenced(Allocator.ID, id_fence, era))
        if holds is not None:
            events.append(HoldsAnnounced(era, holds))
        if not events and renewal is None:
            return False

        # 2. Open the new windows only after the log has them. Otherwise a successor could hand out the same values.
        state = await (self.campaign.append(events) if renewal is None else self.campaign.append_step(renewal, events))
        if holds is not None:
            self.holds.announced(holds)
        if tso_fence is not None:
            self.oracle.allocator.extend(tso_fence)
        if id_fence is not None:
            self.ids.extend(id_fence)
        self.lease.observe(state, self._clock.monotonic_ns())
        self.follower.changed.notify()
        return True

    # -- heartbeats and the scheduler ---------------------------------------------------------------------------------
    def store_heartbeat(self, report: StoreReport) -> tuple[int, list[Operation]]:
        """Process a store's heartbeat. Return a recent timestamp or 0, and the operations for the store.

        Only the lease holder returns operations. Raises MemberRefused if the process no longer owns its store id.
        """
        store = report.store
        self.stores.check_owner(report)

        # 1. Record the report. Every coordinator does, so that a standby knows the stores when it gets the lease.
        now = self._clock.monotonic_ns()
        if store.store_id not in self.view.stores:
            self.oracle.store_returns(now)
        self.view.store_heartbeat(report, now_ns=now, now_ms=self._clock.time_ms())

        # 2. The lease holder ends the operations that have failed, and sends the pending and new ones.
        operations: list[Operation] = []
        era = self.lease.serving(now)
        if era:
            self.scheduler.begin(era, now)
            self.scheduler.outcomes_reported(report.outcomes, now)
            operations = self.scheduler.operations_for(store.store_id, self.view, now, self._clock.time_ms())
        return self.oracle.recent_timestamp(), operations

    def region_heartbeat(self, report: LeaderReport) -> None:
        """Record the report of a region's leader. Raises MemberRefused if the region was recovered without it."""
        now = self._clock.monotonic_ns()
        if self.view.region_heartbeat(report, now):
            self.scheduler.leader_reported(report.region.region_id, report.leader.store_id, now)
        else:
            self.stores.check_leader(report)

    def request_repair(self, owner: str, request: RepairRequest | None) -> None:
        """Pass the options of a repair command to the planner, or withdraw them. Raises NotLeaseHolder."""
        now_ns = self._clock.monotonic_ns()
        self.scheduler.begin(self.campaign.serving_era(now_ns), now_ns)
        self.scheduler.request_repair(owner, request, now_ns)

    def pause_placement(self, owner: str, *, is_paused: bool) -> None:
        """Begin, renew or end the owner's pause of the automatic placement. Raises NotLeaseHolder."""
        now_ns = self._clock.monotonic_ns()
        self.scheduler.begin(self.campaign.serving_era(now_ns), now_ns)
        self.scheduler.pause_placement(owner, now_ns, is_paused=is_paused)

    # -- reports for operators ----------------------------------------------------------------------------------------
    def degraded(self) -> Degraded:
        """Return the most serious problem of the control plane that this coordinator can see."""
        now = self._clock.monotonic_ns()
        lease = self.view.truth.lease

        # The problems of the meta-roots come first, because without the log nothing is known about the lease.
        if not self.view.known:
            return Degraded.ROOT_UNAVAILABLE
        if self.follower.is_cut_off(now):
            lease_ns = lease.lease_ttl_ms * 1_000_000 if lease is not None else 0
            return Degraded.VIEW_ONLY if self.follower.silent_ns(now) > lease_ns else Degraded.ROOT_UNAVAILABLE
        if self.view.lag > LAGGING_REVISIONS:
            return Degraded.ROOT_LAGGING

        if lease is None or not lease.confirmed or lease.released:
            return Degraded.COORDINATOR_DEGRADED
        if lease.era == self.oracle.era and not self.lease.serving(now):
            return Degraded.COORDINATOR_DEGRADED  # The log still names this coordinator, but its time has run out.
        return Degraded.HEALTHY

    def stats(self) -> CoordinatorStats:
        lease, now_ns = self.view.truth.lease, self._clock.monotonic_ns()
        states = [self.view.store_state(store, now_ns) for store in self.view.truth.stores.values()]
        return {
            "coordinator_id": self.coordinator_id,
            "address": self.lease.address,
            "lease_holder": self.campaign.holds_lease(),
            "era": lease.era if lease is not None else self.view.truth.era,
            "holder": lease.holder if lease is not None else "",
            "degraded": self.degraded().value,
            "catch_up": self.follower.catch_up().value,
            "served_revision": self.view.served.revision,
            "root_lag": self.view.lag,
            "regions": len(self.view.truth.ranges),
            "stores": len(self.view.truth.stores),
            "stores_down": sum(state not in ("up", "offline", "tombstone") for state in states),
            "disks": {
                store_id: {"sync_seconds": seen.report.sync_us / 1e6, "slow": int(bool(seen.speed.slow))}
                for store_id, seen in self.view.stores.items()
                if seen.report.sync_us and self.view.liveness(store_id, now_ns) == "up"
            },
            "reads_served": self.follower.reads_served,
            "id_next": self.ids.next,
            "tso_last": self.oracle.allocator.last,
            "watch_history_seconds": self.holds.kept_for_watchers_s(now_ns),
            "operations_pending": len(self.scheduler.pending),
            "operations_issued": self.scheduler.issued,
            "operations_ended": dict(self.scheduler.ended),
        }
