"""One running coordinator. It follows the rooted log, competes for the lease, and serves ids, timestamps and routes.

A cluster needs one source of increasing ids and timestamps, and one scheduler. In TiKV that is the leader of PD, which
also stores the metadata. Here the meta-roots store it, in the *rooted log*, and a coordinator has nothing durable. Any
number of coordinators may run, and all serve routes from their copy of the log. Only the one with the lease
(`lease.py`) hands out ids, timestamps and operations.

A coordinator may crash or be paused at any time, so its successor must manage with what the log says. That leads to
these invariants:

- No id or timestamp is handed out twice. The lease holder first appends the end of a window of values, the *fence*, and
  then serves from memory below it. A successor starts at the fence. One append thus covers many requests.
- Values are handed out only while the lease is valid, and only from windows that were fenced in the same era.
- The GC safe point does not pass a timestamp that is still being read. The holds of readers live in memory, but the log
  says how long they may last, and a successor names no safe point for that long (`safepoint.py`).
- No reader gets a timestamp while a store may still date writes before it. Stores do that under *write leases*, which a
  reader's request recalls, and which a successor waits out (`write_leases.py`).

An *era* is one tenure of the lease, and a *step* is one append that takes, renews or releases it. The *tail* is the
stream of the log's new records. The *view* has the state that they describe, the *truth*, and the stores' heartbeats.

There are three tasks on the event loop. Everything else is ordinary methods on plain values, and needs no lock.

- `_follow` applies the tail of the rooted log to the view, and shows it to the lease competitor.
- `_compete` makes one append at a time: the next step of the lease, or new windows for the allocators.
- `_watch_fitness` counts the stores that reach this coordinator, which decides how eagerly it competes. It also
  logs the stores that fall silent.

A request for ids or timestamps never appends by itself. If its window is used up, it sets `_kick` to wake `_compete`,
and waits for `_changed`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import TypedDict

from nokv.cluster.control import STORE_SILENT_MS, LeaderReport, RangeSafePoints, Reach, StoreReport, declared_lost
from nokv.cluster.coordinator.fitness import CHECK_NS, Fitness
from nokv.cluster.coordinator.hold_records import Held, HoldRecords
from nokv.cluster.coordinator.id_alloc import ID_COUNT_MAX, IdAllocator
from nokv.cluster.coordinator.lease import LeaseCompetitor, LeaseStep, LeaseTerms, LeaseView, StepKind
from nokv.cluster.coordinator.repairs import RepairRequest
from nokv.cluster.coordinator.safepoint import HOLD_MS_MAX, WATCH_RETENTION_S, SafePoint
from nokv.cluster.coordinator.scheduler import Operation, Scheduler
from nokv.cluster.coordinator.tso import TSO_COUNT_MAX, TsoAllocator
from nokv.cluster.coordinator.view import DISCONNECTED_AFTER_NS, ClusterView
from nokv.cluster.coordinator.write_leases import LONG_LEASE_WAIT_NS, WRITE_LEASE_WAIT_NS, Lessee, WriteLeases
from nokv.cluster.keyspace import KeyRange
from nokv.cluster.metaroot import legacy
from nokv.cluster.metaroot.events import (
    NO_TOKEN,
    Allocator,
    AllocatorFenced,
    EventKind,
    HoldsAnnounced,
    HoldTimes,
    RegionPublished,
    RegionTombstoned,
    ReplicasWanted,
    RootEvent,
    RootToken,
    StoreLost,
    StoreStarted,
)
from nokv.cluster.metaroot.ports import RootLog
from nokv.cluster.metaroot.state import Incarnation
from nokv.cluster.metaroot.wire import Assessment
from nokv.cluster.timestamps import compose, logical, physical_ms
from nokv.env.ports import Clock
from nokv.errors import (
    DeadlineExceeded,
    InvariantError,
    MemberRefused,
    NoKVError,
    NotFound,
    NotLeader,
    PreconditionFailed,
    Unavailable,
    UsageError,
)
from nokv.rpc.cluster import ClusterId, founded_ms
from nokv.rpc.region import Region, StoreState

__all__ = ["CatchUp", "CoordinatorNode", "CoordinatorStats", "Degraded", "Freshness", "NotLeaseHolder", "Published"]

log = logging.getLogger("nokv.coordinator")

ROOT_SILENCE_NS = 2_000_000_000
"""The meta-root counts as unreachable after this long without an update. The tail sends two a second."""

OUTAGE_NS = 1_500_000_000
"""Stores take a timestamp with each heartbeat, so a longer pause means that they may have written without one."""
HEAD_START_NS = 350_000_000
"""After an outage, stores get timestamps this much earlier than clients.

Stores use the time to end the writes that they made without a timestamp, so that the first snapshots are not refused as
ambiguous. Safety does not depend on it.
"""
HAND_OVER_NS = 600_000_000
"""A successor that serves this soon after a release gives no head start, because stores wait longer for a timestamp."""
RELEASE_EARLY_MS = 100
"""A holder that stops releases the lease this long before its fence, which gives a successor time to take over."""
RECONNECT_NS = 1_500_000_000
"""Every running store connects to a restarted coordinator within this time. Its head start begins only then."""
WATCHERS_NS = 6_000_000_000
"""Every watcher renews its hold at a new coordinator within this time. Until then no write lease is granted."""
STORE_SILENCE_NS = STORE_SILENT_MS * 1_000_000
"""A store is logged as silent after this long without a heartbeat."""

IDLE_NS_MIN = 10_000_000
"""Minimum pause of the compete task, which would otherwise spin while a step of the lease is due but held back."""

LAGGING_REVISIONS = 100
"""A view that is further behind the meta-roots than this is reported as lagging."""
PUBLISHABLE = frozenset(kind for kind in EventKind if kind < EventKind.LEASE_GRANTED) - {EventKind.ALLOCATOR_FENCED}
"""The events about stores and regions, which others may publish. Fences are for the lease holder alone."""


class Freshness(Enum):
    BEST_EFFORT = "best-effort"  # answer from the current view, and say how old it may be
    BOUNDED = "bounded"  # refuse if the meta-root is unreachable or more than `max_lag` revisions ahead
    STRONG = "strong"  # include everything that was acknowledged before the call


class Degraded(Enum):
    HEALTHY = "healthy"
    COORDINATOR_DEGRADED = "coordinator-degraded"  # no coordinator holds the lease: no ids, no timestamps
    ROOT_LAGGING = "root-lagging"
    ROOT_UNAVAILABLE = "root-unavailable"  # no update for two seconds; a lease holder may still be serving
    VIEW_ONLY = "view-only"  # no update for longer than a lease lasts, so no ids or timestamps are served


class CatchUp(Enum):
    """The state of this view relative to the newest token that it has heard of."""

    BOOTSTRAPPING = "bootstrapping"  # nothing is known yet
    CATCHING_UP = "catching-up"
    CURRENT = "current"
    STALLED = "stalled"  # no updates arrive, so it is unknown whether the view is behind


class NotLeaseHolder(NotLeader):
    """This coordinator is a standby. `address` is that of the lease holder, if it is known."""


@dataclass(slots=True)
class Published:
    """The position of published events in the log. `already` is True if they were in effect before."""

    token: RootToken
    already: bool


@dataclass(slots=True)
class HoldsReport:
    """The safe point and the holds that keep it back. `time_ms` is the present on the clock of the timestamps."""

    safe_point: int
    unknown_for_ns: int
    holds: list[Held]
    time_ms: int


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
        self.view = ClusterView()
        self.scheduler = scheduler if scheduler is not None else Scheduler()
        self.lease = LeaseCompetitor(coordinator_id, address, incarnation, terms, take_over_own=take_over_own)
        self.cluster = cluster if cluster is not None else ClusterId()
        self.fitness = Fitness(clock.monotonic_ns(), terms.ttl_ms * 1_000_000, alone=take_over_own)
        self.reads_served = 0
        self.failure: BaseException | None = None  # the last InvariantError, after which the view was rebuilt
        self._incarnation = incarnation
        self._root = root
        self._clock = clock
        self._started_ns = clock.monotonic_ns()

        # Following the log and the stores.
        self._view_rebuilds = 0  # how often the view has been rebuilt
        self._heard_ns = -ROOT_SILENCE_NS  # when the tail last brought an update
        self._lease_released_ns = -HAND_OVER_NS  # when the tail last brought the release of a lease
        self._silent_stores: set[int] = set()  # those whose silence has been logged

        # Competing for the lease.
        # The view's revision when the oldest unanswered step of the lease was sent, or 0 if there is no such step.
        self._unanswered_revision = 0
        self._free_since_ns: int | None = None  # since when this process could have campaigned

        # Serving an era. `_begin_era` prepares these for a new one.
        self._era = 0  # the era that the allocators belong to
        self._inherited = False  # whether an earlier era has handed out timestamps
        self._id_start = id_start
        self._ts_start = ts_start
        self._ids = IdAllocator(window=id_window)
        self._ids_wanted = 0  # the size of the largest request that waits for a window of ids
        self._tso = TsoAllocator(window_ms=tso_window_ms)
        self._safe_point = SafePoint(watch_retention_s)
        self._announced = HoldTimes()  # the hold times that the log is known to have from this era
        self._hold_records = HoldRecords()

        # Making readers wait for the stores.
        self._write_leases = WriteLeases()
        self._closed_until_ns = 0  # until then only stores get timestamps, even if no write lease is left
        self._reader_wait_ns = 0  # how long the client of the last `try_tso` has to wait at most
        # When the last timestamp was handed out, which tells whether the next one follows an outage.
        self._last_timestamp_era = 0
        self._last_timestamp_ns = 0

        # The tasks, and their signals.
        self._changed = asyncio.Event()  # set and replaced when the view, the lease or a window changes
        self._write_lease_ended = asyncio.Event()  # set and replaced when a store releases its write lease
        self._kick = asyncio.Event()  # the compete task has something to do
        self._tasks: list[asyncio.Task[None]] = []
        self._abandoned = False  # True after `abandon`, so that `stop` appends no release
        self._stopping = False  # True once the tasks are being ended

    @property
    def coordinator_id(self) -> str:
        return self.lease.coordinator_id

    @property
    def view_id(self) -> str:
        """An id that changes whenever the reports received from stores are lost."""
        return f"{self._incarnation}.{self._view_rebuilds}"

    # -- start and stop -----------------------------------------------------------------------------------------------
    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._tasks = [loop.create_task(self._run(work)) for work in (self._follow, self._compete, self._watch_fitness)]

    def run_beside(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run one more endless task, which ends with the coordinator's own. Call this after `start`."""
        self._tasks.append(asyncio.create_task(self._run(work)))

    async def stop(self) -> None:
        """Stop serving, and release the lease in the log so that a successor does not have to wait."""
        if self.holds_lease() and self.fitness.has_rivals:
            # A successor must wait for the time of the fence, so serve until that is near. The stores can meanwhile
            # connect to a standby that has only just been restarted.
            self._tso.begin_last_window(self._clock.monotonic_ns())
            await asyncio.sleep((self._tso.window_ms - RELEASE_EARLY_MS) / 1000)
        step = self.lease.release()
        await self._end_tasks()
        self._notify()
        if step is not None and not self._abandoned:
            await self._end_long_write_leases()
            try:
                await self._append(step.events, timeout_s=1.0)
            except NoKVError as error:
                log.info("the lease was not released, it will run out: %s", error)

    async def _end_long_write_leases(self) -> None:
        """Wait until the write leases that are left end within the time that a successor waits."""
        while True:
            now = self._clock.monotonic_ns()
            if self._write_leases.recall(now) <= now + WRITE_LEASE_WAIT_NS:
                return
            await asyncio.sleep(WRITE_LEASE_WAIT_NS / 1e9)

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
                self.view = ClusterView()
                self._view_rebuilds += 1
            except Exception:  # the outermost loop of a server
                log.exception("a task of the coordinator failed; it starts again")
            await asyncio.sleep(0.2)  # An error that repeats must not fill the log or take the whole processor.

    # -- following the truth ------------------------------------------------------------------------------------------
    async def _follow(self) -> None:
        """Apply the tail of the rooted log to the view, and wake the tasks and requests that depend on it."""
        revision = self.view.served.revision if self.view.known else 0
        async for update in self._root.tail(revision):
            if self._stopping:
                return
            if update.state is not None:  # the whole state, instead of the next records
                self.view.reset(update.state)
            else:
                self.view.advance(update.records)
            self.cluster.learn(self.view.truth.cluster_id)
            self.view.heard_of(update.last)
            self._heard_ns = self._clock.monotonic_ns()
            if any(record.event.kind is EventKind.LEASE_RELEASED for record in update.records):
                self._lease_released_ns = self._heard_ns
            self.lease.observe(LeaseView.of(self.view.truth), self._heard_ns)
            self._notify()
            self._kick.set()

    def _notify(self) -> None:
        """Wake the requests that wait for `_changed`. Later ones wait for a new event, so none has to clear it."""
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def _until_seen(self, revision: int, timeout_s: float) -> bool:
        """Wait until the view has applied `revision`. Return False if the timeout passes first."""
        try:
            async with asyncio.timeout(timeout_s):
                while self.view.served.revision < revision:
                    await self._changed.wait()
        except TimeoutError:
            return False
        return True

    # -- the lease ----------------------------------------------------------------------------------------------------
    async def _compete(self) -> None:
        """Append the steps of the lease and the fences, one at a time, so that they cannot overtake each other."""
        while not self._stopping:
            self._kick.clear()
            now = self._clock.monotonic_ns()
            try:
                progress = await self._append_next(now)
            except PreconditionFailed as error:
                log.debug("the log has moved on: %s", error)
                progress = False  # The tail will bring the new state.
                self._unanswered_revision = 0  # A refusal is an answer too.
            except (Unavailable, NotLeader) as error:
                log.info("meta-root out of reach: %s", error)
                progress = False
                await asyncio.sleep(0.05)
            if not progress:
                await self._idle()

    async def _watch_fitness(self) -> None:
        """Check periodically how many stores reach this coordinator, and log each change of its problems once."""
        logged = ""
        while True:
            await asyncio.sleep(CHECK_NS / 1e9)
            before = self.fitness.reach
            now = self._clock.monotonic_ns()
            if reason := self.fitness.check(now, self._started_stores(), holds_lease=self.is_named_holder()):
                log.warning("this coordinator at %s offers the lease to others, because %s", self.lease.address, reason)
            if self.fitness.reach != before:
                self._kick.set()

            problem = self._address_problem()
            if problem and problem != logged:
                log.warning("%s; check --advertise-addr, the firewall, and the stores' --coordinator-addr", problem)
            elif logged and not problem:
                log.info("the stores reach this coordinator at %s again", self.lease.address)
            logged = problem
            self._log_silent_stores(now)

    def silent_stores(self, for_ns: int) -> set[int]:
        """Return the ids of the cluster's stores that have sent no heartbeat for this long."""
        now_ns = self._clock.monotonic_ns()
        return {store_id for store_id in self._started_stores() if self._silent_ns(store_id, now_ns) >= for_ns}

    def _log_silent_stores(self, now_ns: int) -> None:
        """Log once that a store has fallen silent, and once that it has returned."""
        started = self._started_stores()
        silent = self.silent_stores(STORE_SILENCE_NS)
        if not self.fitness.reach.stores:
            silent &= self.view.stores.keys()  # The others may be running, and unable to reach this coordinator.
        for store_id in sorted(silent - self._silent_stores):
            address = self.view.truth.stores[store_id].address
            seconds = self._silent_ns(store_id, now_ns) // 1_000_000_000
            log.warning("store %d at %s has sent no heartbeat for %d s", store_id, address, seconds)
        for store_id in sorted((self._silent_stores - silent) & started):
            log.info("store %d sends heartbeats again", store_id)
        self._silent_stores = silent

    def _silent_ns(self, store_id: int, now_ns: int) -> int:
        """Return the time since the store's last heartbeat, or since this coordinator's start if it has sent none."""
        report = self.view.stores.get(store_id)
        return now_ns - (self._started_ns if report is None else report.seen_ns)

    def _started_stores(self) -> set[int]:
        """Return the ids of the stores that have run in this cluster, and have not left it."""
        truth = self.view.truth
        started = (store for store in truth.stores.values() if store.store_id in truth.incarnations)
        return {store.store_id for store in started if store.state is not StoreState.TOMBSTONE}

    def _address_problem(self) -> str:
        """Return a warning if stores fail to reach this coordinator at the address that it advertises, or ""."""
        reach = self.fitness.settled_reach
        if reach is None or reach.is_whole:
            return ""
        who = "not every store reaches" if reach.advertised else "no store reaches"
        return f"{who} this coordinator at {self.lease.address}"

    def is_named_holder(self) -> bool:
        """Return True if the log names this process as the holder, even if its lease has expired."""
        lease = self.view.truth.lease
        return lease is not None and (lease.holder, lease.incarnation) == (self.coordinator_id, self._incarnation)

    def claimed_reach(self) -> Reach:
        """Return how many stores reach this coordinator, for its rivals. Claim no store if it cannot compete."""
        now = self._clock.monotonic_ns()
        return self.fitness.claimed_reach(now) if self._may_compete(now) else Reach()

    def _hold_back(self, step: LeaseStep | None, now: int) -> bool:
        """Return True if the step has to wait, so that a coordinator that more stores reach can take the lease.

        Call this for every decision of the competitor, because it also records since when the lease has been free.
        """
        kind = None if step is None else step.kind
        if kind is not StepKind.CAMPAIGN:
            # A lease holder offers its lease to the others by putting off the renewal.
            self._free_since_ns = None
            return kind is StepKind.RENEW and not self.fitness.may_renew(self.lease.expired_for_ns(now))

        # The fewer stores reach this coordinator, the longer it leaves a free lease to the others.
        if self._free_since_ns is None:
            self._free_since_ns = now
        return not self.fitness.may_campaign(now - self._free_since_ns, self._started_stores())

    def _may_compete(self, now: int) -> bool:
        """Return False during a cooldown after stalls, or while this coordinator hears no meta-root."""
        # A meta-root that keeps redirecting a coordinator asks to become the leader. That would be useless for a
        # coordinator that does not even receive the log.
        is_deaf = now - self._heard_ns > ROOT_SILENCE_NS and not self.lease.serving(now)
        return not (is_deaf or self.fitness.cools_down(now))

    async def _idle(self) -> None:
        """Wait until an update or a request arrives, the lease needs attention, or a window runs low."""
        now = self._clock.monotonic_ns()
        until_lease_step_ns = max(self.lease.wake_at_ns(now) - now, IDLE_NS_MIN)
        # A new fence is due when half a window is left, so looking eight times in a window is early enough.
        wait_ns = min(until_lease_step_ns, self._tso.window_ms * 1_000_000 // 8)
        if closed_ns := self._tso.closed_for_ns(now):
            wait_ns = min(wait_ns, closed_ns + 1_000_000)  # Wake just after the era's first fence is allowed.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_ns / 1e9):  # not wait_for: in 3.11 it may swallow a cancellation
                await self._kick.wait()

    async def _append_next(self, now: int) -> bool:
        """Make at most one append. Return True if there may be more to do immediately."""
        # 1. The lease comes first, because everything else depends on it.
        step = self.lease.decide(now, self._clock.time_ms()) if self._may_compete(now) else None
        held_back = self._hold_back(step, now)
        if held_back:
            step = None
        if step is not None and step.kind is StepKind.CONFIRM:
            # A confirmation says where the era's ids begin, which must be above every id in the log. The answer to the
            # grant may be ahead of the tail, so wait for the view, and then decide again with its largest id.
            assert self.lease.view is not None
            if self.view.served.revision < self.lease.view.revision:
                return False  # the ids in use are not all known yet
            step = self.lease.decide(
                now,
                self._clock.time_ms(),
                id_start=max(self._id_start, self.view.largest_id + 1),
                tso_start=self._ts_start,
            )
        if step is not None:
            await self._append_lease_step(step)
            return True

        # 2. Otherwise a serving lease holder keeps its windows open, and its number of replicas recorded.
        if await self._extend_fences(now):
            return True
        await self._record_replicas(now)
        return False

    async def _record_replicas(self, now: int) -> None:
        """Append the wanted number of replicas if it has changed."""
        if era := self.lease.serving(now):
            self.scheduler.begin(era, now)
            truth, replicas = self.view.truth, self.scheduler.replicas_to_record
            if truth.format_v4 and replicas not in (0, truth.replicas):
                await self._append([ReplicasWanted(replicas)])

    async def _append_lease_step(self, step: LeaseStep) -> None:
        """Append a step of the lease, and tell the competitor when it was sent and what the log answered.

        If appends arrive but their answers are lost, each renewal would keep the competitors waiting, although this
        process could not serve. Retries are therefore conditional on the revision at which the answers stopped, so
        at most one of them succeeds.
        """
        sent = self._clock.monotonic_ns()
        expected = step.expected_revision or self._unanswered_revision
        self.lease.sent(step, sent)
        self._unanswered_revision = self._unanswered_revision or self.view.served.revision
        state = await self._append(step.events, expected_revision=expected)
        self._unanswered_revision = 0
        self.lease.acknowledged(step, sent)
        self.lease.observe(state, self._clock.monotonic_ns())
        if step.kind is not StepKind.RENEW:
            log.info("lease: %s era %d", step.kind.value, step.era)
        self._notify()

    async def _append(
        self, events: Sequence[RootEvent], *, expected_revision: int = 0, timeout_s: float | None = None
    ) -> LeaseView:
        """Append events, and return the state of the lease after them.

        The default timeout is a quarter of the lease's duration, so that a lost renewal can be retried in time.
        """
        limit = self.lease.terms.ttl_ms / 1000 / 4 if timeout_s is None else timeout_s
        appended = await self._root.append(
            events,
            expected_revision=expected_revision,
            author=self.coordinator_id,
            time_ms=self._clock.time_ms(),
            timeout_s=limit,
        )
        return LeaseView.of(appended.state)

    def _begin_era(self, era: int, now: int) -> None:
        """Start the allocators and the safe point where the rooted log says that the predecessor may have got to."""
        view = self.lease.view
        assert view is not None
        self._era = era
        self._inherited = view.tso_fence > self._ts_start
        self._ids.begin(view.id_fence)
        # Watchers refuse positions from before the founding, whose time may come from a clock that is ahead.
        frontier = max(view.tso_fence, compose(founded_ms(self.view.truth.cluster_id)))
        self._tso.begin(frontier, now, self._clock.time_ms(), inherited=self._inherited)

        # Wait out the predecessor's holds. Before cluster-v4, their times are in the logical part of its fence.
        announced = self.view.truth.holds or legacy.decode_holds(logical(view.tso_fence))
        self._safe_point.begin(announced if self._inherited else HoldTimes(), now)
        self._announced = HoldTimes()
        self._hold_records = HoldRecords()

        if self._inherited:  # The predecessor may have granted a write lease a moment ago.
            self._closed_until_ns = now + WRITE_LEASE_WAIT_NS
            if self.lease.take_over_own:  # The process before this one may have granted a long one.
                self._closed_until_ns = max(self._closed_until_ns, self._started_ns + LONG_LEASE_WAIT_NS)
            self._write_leases.suspend(now + WATCHERS_NS)

    async def _extend_fences(self, now: int) -> bool:
        """Append the fences and hold times that are due, in one batch. Return False if there are none."""
        era = self.lease.serving(now)
        if not era:
            return False
        if era != self._era:
            self._begin_era(era, now)

        # 1. Decide what is due. Before cluster-v4, the hold times travel in the logical part of the timestamp fence.
        holds, format_v4 = self._safe_point.hold_times(now), self.view.truth.format_v4
        encoded = 0 if format_v4 else legacy.encode_holds(holds, logical(self._tso.fence))
        tso_fence = self._tso.next_fence(now, self._clock.time_ms(), encoded)
        self._ids.skip_to(self.view.largest_id + 1)
        id_fence = self._ids.next_fence(self._ids_wanted)
        events: list[RootEvent] = []
        if tso_fence is not None:
            events.append(AllocatorFenced(Allocator.TSO, tso_fence, era))
        if id_fence is not None:
            events.append(AllocatorFenced(Allocator.ID, id_fence, era))
        # Longer holds are announced at once, and shorter ones with the next fence.
        holds_grew = not self._announced.covers(holds)
        announces = format_v4 and (self._announced != holds if tso_fence else holds_grew)
        if announces:
            events.append(HoldsAnnounced(era, holds))
            self._announced = HoldTimes()  # The append may take effect even if it raises.
        if not events:
            return False

        # 2. Open the new windows only after the log has them. Otherwise a successor could hand out the same values.
        state = await self._append(events)
        if announces:
            self._announced = holds
        if tso_fence is not None:
            self._tso.extend(tso_fence)
        if id_fence is not None:
            self._ids.extend(id_fence)
            self._ids_wanted = 0
        self.lease.observe(state, self._clock.monotonic_ns())
        self._notify()
        return True

    def holds_lease(self) -> bool:
        return self.lease.serving(self._clock.monotonic_ns()) != 0

    def _serving_or_raise(self, now: int) -> int:
        """Return the era that this coordinator serves. Raises NotLeaseHolder, with the holder's address if known."""
        if era := self.lease.serving(now):
            return era
        refusal = f"{self.coordinator_id} does not hold the lease"
        lease = self.view.truth.lease
        if lease is None or lease.holder == self.coordinator_id:
            raise NotLeaseHolder(f"{refusal}; its holder is unknown", address="")
        raise NotLeaseHolder(f"{refusal}; {lease.holder} does", address=lease.address)

    # -- ids and timestamps -------------------------------------------------------------------------------------------
    async def alloc_id(self, count: int, *, timeout_s: float = 2.0) -> tuple[int, int]:
        """Allocate `count` consecutive ids, and return the first one and the era.

        Raises NotLeaseHolder, or DeadlineExceeded if no window could be fenced in time.
        """
        if not 0 < count <= ID_COUNT_MAX:
            raise UsageError(f"between 1 and {ID_COUNT_MAX} ids at a time, not {count}")
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    era = self._serving_or_raise(self._clock.monotonic_ns())
                    self._ids.skip_to(self.view.largest_id + 1)
                    # Until `_compete` has begun this era, the allocator still has the window of an earlier one.
                    first = self._ids.take(count) if era == self._era else None
                    # Ask for the next window before this one is used up, so that few requests have to wait.
                    if self._ids.next_fence() is not None:
                        self._kick.set()
                    if first is not None:
                        return first, era
                    self._ids_wanted = max(self._ids_wanted, count)
                    self._kick.set()
                    await self._changed.wait()
        except TimeoutError:
            raise DeadlineExceeded("no window of ids could be fenced in time") from None

    def try_tso(self, count: int, *, for_writes: bool = False) -> tuple[int, int] | None:
        """Allocate `count` timestamps without waiting, and return the first one and the era.

        Return None while there is no window, or while clients have to wait for write leases to end. A single reading of
        the clock decides both whether the lease is held and which timestamps are handed out.
        """
        if not 0 < count <= TSO_COUNT_MAX:
            raise UsageError(f"between 1 and {TSO_COUNT_MAX} timestamps at a time, not {count}")
        now = self._clock.monotonic_ns()
        era = self._serving_or_raise(now)
        first = self._take_timestamps(count, now) if era == self._era else None
        # A reader must also wait until no store can date a write before its timestamp. If it has to, the timestamps
        # that were just taken stay unused, which is harmless.
        if not for_writes:
            if now >= self._closed_until_ns and self._awaits_stores(now):
                self._give_head_start(now)
            self._reader_wait_ns = max(self._closed_until_ns, self._write_leases.recall(now)) - now
            if self._reader_wait_ns > 0:
                return None
        return None if first is None else (first, era)

    def _take_timestamps(self, count: int, now_ns: int) -> int | None:
        """Allocate timestamps. After an outage this also gives the stores a head start over the clients."""
        first = self._tso.take(count, now_ns)
        if first is not None:
            if self._last_timestamp_era == self._era:
                resumed = now_ns - self._last_timestamp_ns > OUTAGE_NS
            else:  # The first timestamp of an era follows an outage, unless the lease has just been handed over.
                resumed = self._inherited and now_ns - self._lease_released_ns > HAND_OVER_NS
            if resumed and self.view.stores:
                self._give_head_start(now_ns)
            self._last_timestamp_era = self._era
            self._last_timestamp_ns = now_ns
        return first

    def _give_head_start(self, now_ns: int) -> None:
        """Make clients wait for HEAD_START_NS, during which only stores get timestamps."""
        self._closed_until_ns = max(self._closed_until_ns, now_ns + HEAD_START_NS)

    def _awaits_stores(self, now_ns: int) -> bool:
        """Return True if this process has just been restarted, and some store has not reported to it yet."""
        if not self._inherited or now_ns - self._started_ns >= RECONNECT_NS:
            return False
        stores = self.view.truth.stores.values()
        return any(
            store.state is not StoreState.TOMBSTONE and store.store_id not in self.view.stores for store in stores
        )

    @property
    def timestamp_fence(self) -> int:
        return self._tso.fence

    async def tso(self, count: int, *, timeout_s: float = 2.0, for_writes: bool = False) -> tuple[int, int]:
        """Allocate `count` consecutive timestamps, and return the first one and the era.

        Raises NotLeaseHolder, or DeadlineExceeded if no window could be fenced in time.
        """
        allocated = self.try_tso(count, for_writes=for_writes)
        if allocated is not None:
            return allocated
        readers = 0 if for_writes else 1
        self._write_leases.clients_waiting += readers
        try:
            async with asyncio.timeout(timeout_s):
                while allocated is None:
                    if self._reader_wait_ns > 0 and not for_writes:
                        # Write leases are in the way. Try again when a store releases one, or when all have ended.
                        with contextlib.suppress(TimeoutError):
                            async with asyncio.timeout(max(self._reader_wait_ns / 1e9, 0.001)):
                                await self._write_lease_ended.wait()
                    else:
                        # The window is used up, or the era has none yet.
                        self._kick.set()
                        await self._changed.wait()
                    allocated = self.try_tso(count, for_writes=for_writes)
        except TimeoutError:
            raise DeadlineExceeded("no window of timestamps could be fenced in time") from None
        finally:
            self._write_leases.clients_waiting -= readers
        return allocated

    async def read_timestamp(
        self, count: int, hold_ms: int, client: str, *, timeout_s: float = 2.0, for_writes: bool = False
    ) -> tuple[int, int]:
        """Allocate timestamps like `tso`, and keep the versions that a reader at the first one sees.

        They are kept for `hold_ms`, or for as long as possible if that is 0. Timestamps `for_writes` only identify
        commits, so they do not wait for write leases.
        """
        first, era = await self.tso(count, timeout_s=timeout_s, for_writes=for_writes)
        self._hold(first, hold_ms, client, self._clock.monotonic_ns())
        return first, era

    def try_read_timestamp(self, count: int, hold_ms: int, client: str) -> tuple[int, int] | None:
        """Like `read_timestamp`, but return None instead of waiting."""
        allocated = self.try_tso(count)
        if allocated is not None:
            first, _era = allocated
            self._hold(first, hold_ms, client, self._clock.monotonic_ns())
        return allocated

    async def write_timestamp(self, count: int, lessee: Lessee, *, timeout_s: float = 2.0) -> tuple[int, int]:
        """Return (first timestamp, lease in milliseconds) for a store that dates its writes."""
        first, _ = await self.tso(count, timeout_s=timeout_s, for_writes=True)
        return first, self._grant(lessee)

    def try_write_timestamp(self, count: int, lessee: Lessee) -> tuple[int, int] | None:
        """Like `write_timestamp`, but return None instead of waiting."""
        allocated = self.try_tso(count, for_writes=True)
        if allocated is None:
            return None
        first, _era = allocated
        return first, self._grant(lessee)

    def _grant(self, lessee: Lessee) -> int:
        """Return the store's write lease in milliseconds, or 0 if it gets none."""
        now = self._clock.monotonic_ns()
        return self._write_leases.grant(lessee, now, self.lease.serving_for_ns(now))

    def suspend_write_leases(self, hold_ms: int) -> None:
        """Grant no write lease during the hold of a watcher."""
        self._write_leases.suspend(self._clock.monotonic_ns() + min(hold_ms, HOLD_MS_MAX) * 1_000_000)

    def release_write_lease(self, lessee: Lessee) -> None:
        """Let the waiting clients go on, because a store has answered the recall of its lease."""
        self._write_leases.release(lessee)
        released, self._write_lease_ended = self._write_lease_ended, asyncio.Event()
        released.set()

    def renew_hold(self, timestamp: int, hold_ms: int, client: str) -> tuple[int, int]:
        """Keep the versions of `timestamp` for another `hold_ms`. Raises NotLeaseHolder.

        Return (timestamp, era), or (0, era) if the versions may already be gone.
        """
        now = self._clock.monotonic_ns()
        era = self._serving_or_raise(now)
        held = self._hold(timestamp, hold_ms, client, now, renewal=True)
        return (timestamp if held else 0), era

    def _hold(self, timestamp: int, hold_ms: int, client: str, now_ns: int, *, renewal: bool = False) -> bool:
        """Keep the versions that a reader at `timestamp` sees. Return False if they may be gone already."""
        held = self._safe_point.hold(timestamp, hold_ms, now_ns, client)
        if held and client:
            self._hold_records.hold(client, timestamp, hold_ms, now_ns, renewal=renewal)
        self._tell_successor(now_ns)
        return held

    def hold_position(
        self, timestamp: int, ranges: Sequence[KeyRange], client: str, hold_ms: int, *, resumes: bool
    ) -> int:
        """Keep the changes of these ranges after a watcher's position for the retention, and at least for `hold_ms`.

        The retention applies only to a watcher that `resumes`. Return the era. Raises NotLeaseHolder.
        """
        now_ns = self._clock.monotonic_ns()
        era = self._serving_or_raise(now_ns)
        for_s = self._safe_point.position_hold_s(hold_ms, resumes=resumes)
        held = self._safe_point.hold_position(timestamp, ranges, for_s, self._tso.last, now_ns, client)
        self._tell_successor(now_ns)
        self._hold_records.hold_position(client, held, for_s, now_ns)
        return era

    def release_holds(self, client: str, *, watchers: bool) -> None:
        """End the present holds of a client's readers, or of its watchers. Raises NotLeaseHolder."""
        self._serving_or_raise(self._clock.monotonic_ns())
        self._safe_point.release(client, self._tso.last, watchers=watchers)
        self._hold_records.release(client, watchers=watchers)

    def holds(self) -> HoldsReport:
        """Return the safe point and the oldest holds of each client. Raises NotLeaseHolder."""
        now_ns = self._clock.monotonic_ns()
        self._serving_or_raise(now_ns)
        return HoldsReport(
            safe_point=self.safe_point(),
            unknown_for_ns=self._safe_point.unknown_for_ns(now_ns),
            holds=self._hold_records.oldest(now_ns),
            time_ms=max(self._clock.time_ms(), physical_ms(self._tso.last)),
        )

    def _tell_successor(self, now_ns: int) -> None:
        """Have the hold times appended at once if some hold outlasts those that a successor would find in the log."""
        announced = self._announced if self.view.truth.format_v4 else legacy.decode_holds(logical(self._tso.fence))
        if not announced.covers(self._safe_point.hold_times(now_ns)):
            self._kick.set()

    def safe_point(self) -> int:
        """Return the GC safe point for heartbeats.

        It is 0 on a standby, and on a new holder that cannot know it yet.
        """
        now = self._clock.monotonic_ns()
        if not self._era or self.lease.serving(now) != self._era:
            return 0
        return self._safe_point.advance(self._tso.last, now)

    @property
    def range_safe_points(self) -> RangeSafePoints:
        """The safe point of each key. It is valid right after `safe_point` has returned a timestamp."""
        return self._safe_point.range_safe_points

    def recent_timestamp(self) -> int:
        """Return a fresh timestamp for a heartbeat's answer, or 0 if none is available, as on a standby."""
        now = self._clock.monotonic_ns()
        if not self._era or self.lease.serving(now) != self._era:
            return 0
        timestamp = self._take_timestamps(1, now)
        if timestamp is None:
            self._kick.set()
        return timestamp or 0

    # -- truth --------------------------------------------------------------------------------------------------------
    async def publish(self, events: Sequence[RootEvent], *, timeout_s: float = 4.0) -> Published:
        """Append a store's events to the rooted log. Return once they are durable and, if possible, in this view."""
        self._check_publishable(events)
        appended = await self._root.append(
            events, author=self.coordinator_id, time_ms=self._clock.time_ms(), timeout_s=timeout_s
        )
        token = appended.records[-1].token if appended.records else appended.state.last
        # The caller's next route read should see its own events. They are durable anyway, so a timeout is no error.
        await self._until_seen(token.revision, timeout_s=0.5)
        return Published(token, appended.already)

    @staticmethod
    def _check_publishable(events: Sequence[RootEvent]) -> None:
        for event in events:
            if event.kind not in PUBLISHABLE:
                raise UsageError(f"{event.kind.name} is not published through a coordinator")

    async def assess(self, events: Sequence[RootEvent], *, expected_revision: int = 0) -> Assessment:
        """Return what `publish` would answer, without writing anything.

        The events are checked by the meta-root itself, because this view may be outdated. Raises Unavailable if the
        meta-root is unreachable.
        """
        try:
            self._check_publishable(events)
        except UsageError as error:
            return Assessment("refused", self.view.served, error)
        return await self._root.assess(events, expected_revision=expected_revision, timeout_s=2.0)

    async def remove_region(self, region_id: int) -> Published:
        """Remove a region from the truth. Raises PreconditionFailed while a store with one of its replicas runs."""
        region = self.view.truth.regions.get(region_id)
        if region is None:
            raise NotFound(f"no region {region_id}")
        now_ns = self._clock.monotonic_ns()
        for store_id in sorted(self._started_stores() & region.stores()):
            if self.view.truth.region(region_id) and self._silent_ns(store_id, now_ns) < DISCONNECTED_AFTER_NS:
                raise PreconditionFailed(
                    f"store {store_id} still serves region {region_id}, whose keys would become unreadable",
                    hint="nokv region merge gives its keys to a neighbour",
                )
        return await self.publish([RegionTombstoned(region)])

    async def recover_regions(self, regions: Sequence[Region], lost_stores: Sequence[int]) -> dict[int, int]:
        """Record the descriptors of recovered regions, and that stores are lost. Return the stores' new incarnations.

        Raises PreconditionFailed if one of these stores sends heartbeats.
        """
        if not regions or any(len(region.peers) != 1 for region in regions):
            raise UsageError("a recovery names at least one region, and each has exactly one peer")
        await self.ensure(Freshness.STRONG)
        truth, now_ns = self.view.truth, self._clock.monotonic_ns()
        fences: list[StoreLost | StoreStarted] = []
        for store_id in sorted(self._started_stores().intersection(lost_stores)):
            if self._silent_ns(store_id, now_ns) < STORE_SILENCE_NS or self.view.stall_of(store_id, now_ns):
                raise PreconditionFailed(f"store {store_id} may still run, so it is not lost", hint="run this again")
            started = truth.incarnations[store_id]
            # The next incarnation number fences off the store's process. Before cluster-v4 a start with a special token
            # records the loss.
            if truth.format_v4:
                fences.append(StoreLost(store_id, started.number + 1))
            else:
                token = legacy.lost_token(started.token)
                fences.append(StoreStarted(store_id, started.number + 1, token, truth.stores[store_id].address))
        await self.publish([*fences, *map(RegionPublished, regions)])
        return {fence.store_id: fence.incarnation for fence in fences}

    def request_repair(self, request: RepairRequest | None) -> None:
        """Pass the options of a repair command to the planner, or withdraw them. Raises NotLeaseHolder."""
        now_ns = self._clock.monotonic_ns()
        self.scheduler.begin(self._serving_or_raise(now_ns), now_ns)
        self.scheduler.request_repair(request, now_ns)

    # -- heartbeats ---------------------------------------------------------------------------------------------------
    def store_heartbeat(self, report: StoreReport) -> tuple[int, list[Operation]]:
        """Process a store's heartbeat. Return a recent timestamp or 0, and the operations for the store.

        Only the lease holder returns operations.
        """
        # 1. Refuse a process that no longer owns its store id.
        store = report.store
        known = self.view.truth.stores.get(store.store_id)
        if known is not None and known.state is StoreState.TOMBSTONE:
            raise MemberRefused(
                f"store {store.store_id} has left for good",
                hint="start a store with an id of its own, on an empty directory",
            )
        started = self.view.truth.incarnations.get(store.store_id)
        older = started is not None and report.incarnation < started.number
        if older and report.incarnation and store.store_id in self.view.lost_starts():
            raise declared_lost(store.store_id)
        # An older incarnation at the owner's address is still the owner. It is either about to renew its start, or runs
        # the previous release.
        if older and known is not None and store.address != known.address:
            raise MemberRefused(
                f"store {store.store_id} was started again, at {known.address}",
                hint="one process serves a store: this one, of an earlier start, has to end",
            )

        # 2. Record the report. Every coordinator does, so that a standby knows the stores when it gets the lease.
        now = self._clock.monotonic_ns()
        if store.store_id not in self.view.stores and self._awaits_stores(now):
            self._give_head_start(now)
        self.view.store_heartbeat(report, now_ns=now, now_ms=self._clock.time_ms())

        # 3. The lease holder ends the operations that have failed, and sends the pending and new ones.
        operations: list[Operation] = []
        era = self.lease.serving(now)
        if era:
            self.scheduler.begin(era, now)
            self.scheduler.outcomes_reported(report.outcomes, now)
            operations = self.scheduler.operations_for(store.store_id, self.view, now, self._clock.time_ms())
        return self.recent_timestamp(), operations

    def store_stalled(self, store_id: int, detail: str) -> None:
        """Record a store's report that its event loop stands still. Raises NotFound for an unknown store."""
        if store_id not in self.view.truth.stores:
            raise NotFound(f"no store {store_id}")
        now_ns = self._clock.monotonic_ns()
        if not self.view.stall_of(store_id, now_ns):
            log.warning("store %d stands still: %s", store_id, detail)
        self.view.stalls[store_id] = (detail, now_ns)

    async def store_identity(self, store_id: int) -> tuple[str, Incarnation, str, int]:
        """Return a store's (cluster id, newest incarnation, address, milliseconds since its last heartbeat).

        The view is brought up to date with the meta-root first. If the store has not reported here, the time counts
        from the start of this coordinator, because the store may have reported to its predecessor.
        """
        await self.ensure(Freshness.STRONG)
        truth = self.view.truth
        store = truth.stores.get(store_id)
        return (
            truth.cluster_id,
            truth.incarnations.get(store_id, Incarnation(number=0, token="")),
            store.address if store is not None and store.state is not StoreState.TOMBSTONE else "",
            self._silent_ns(store_id, self._clock.monotonic_ns()) // 1_000_000,
        )

    def region_heartbeat(self, report: LeaderReport) -> None:
        now = self._clock.monotonic_ns()
        if self.view.region_heartbeat(report, now):
            self.scheduler.leader_reported(report.region.region_id, report.leader.store_id, now)

    # -- routes -------------------------------------------------------------------------------------------------------
    def degraded(self) -> Degraded:
        """Return the most serious problem of the control plane that this coordinator can see."""
        now = self._clock.monotonic_ns()
        silent_ns = now - self._heard_ns
        lease = self.view.truth.lease

        # The problems of the meta-roots come first, because without the log nothing is known about the lease.
        if not self.view.known:
            return Degraded.ROOT_UNAVAILABLE
        if silent_ns > ROOT_SILENCE_NS:
            lease_ms = lease.lease_ttl_ms if lease is not None else 0
            return Degraded.VIEW_ONLY if silent_ns > lease_ms * 1_000_000 else Degraded.ROOT_UNAVAILABLE
        if self.view.lag > LAGGING_REVISIONS:
            return Degraded.ROOT_LAGGING

        if lease is None or not lease.confirmed or lease.released:
            return Degraded.COORDINATOR_DEGRADED
        if lease.era == self._era and not self.lease.serving(now):
            return Degraded.COORDINATOR_DEGRADED  # The log still names this coordinator, but its time has run out.
        return Degraded.HEALTHY

    def catch_up(self) -> CatchUp:
        if not self.view.known:
            return CatchUp.BOOTSTRAPPING
        if self._clock.monotonic_ns() - self._heard_ns > ROOT_SILENCE_NS:
            return CatchUp.STALLED
        return CatchUp.CATCHING_UP if self.view.lag else CatchUp.CURRENT

    async def ensure(
        self,
        freshness: Freshness,
        *,
        at_least: RootToken = NO_TOKEN,
        max_lag: int = 0,
        timeout_s: float = 2.0,
    ) -> None:
        """Wait until the view is as fresh as requested, or raise Unavailable. It never settles for less."""
        self.reads_served += 1

        # 1. Find the revision that the view must reach. A strong read asks the meta-root for the newest one.
        needed = at_least.revision
        if freshness is Freshness.STRONG:
            state = await self._root.snapshot(linearizable=True, without_catalog=True, timeout_s=timeout_s)
            self.view.heard_of(state.last)
            needed = max(needed, state.last.revision)

        # 2. Wait for the first state of the log, and then for that revision.
        if not self.view.known:
            seen = await self._until_seen(max(needed, 1), timeout_s)
            # An empty log never reaches revision 1, but its state may have arrived during the wait.
            if not seen and not self.view.known:
                raise Unavailable("this coordinator has not heard from any meta-root yet")
        if self.view.served.revision < needed and not await self._until_seen(needed, timeout_s):
            raise Unavailable(f"the view is at revision {self.view.served.revision}, asked for {needed}")

        # 3. A bounded read must also know how far the view lags, and waits until that is little enough.
        if freshness is Freshness.BOUNDED:
            if self._clock.monotonic_ns() - self._heard_ns > ROOT_SILENCE_NS:
                raise Unavailable("the meta-root is out of reach: a bounded read cannot tell how old it would be")
            if self.view.lag > max_lag and not await self._until_seen(self.view.current.revision - max_lag, timeout_s):
                raise Unavailable(f"the view lags {self.view.lag} revisions, more than {max_lag}")

    # -- statistics for operators -------------------------------------------------------------------------------------
    def stats(self) -> CoordinatorStats:
        lease, now_ns = self.view.truth.lease, self._clock.monotonic_ns()
        states = [self.view.store_state(store, now_ns) for store in self.view.truth.stores.values()]
        return {
            "coordinator_id": self.coordinator_id,
            "address": self.lease.address,
            "lease_holder": self.holds_lease(),
            "era": lease.era if lease is not None else self.view.truth.era,
            "holder": lease.holder if lease is not None else "",
            "degraded": self.degraded().value,
            "catch_up": self.catch_up().value,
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
            "reads_served": self.reads_served,
            "id_next": self._ids.next,
            "tso_last": self._tso.last,
            "watch_history_seconds": self._safe_point.kept_for_watchers_s(self._tso.last, now_ns),
            "operations_pending": len(self.scheduler.pending),
            "operations_issued": self.scheduler.issued,
            "operations_ended": dict(self.scheduler.ended),
        }
