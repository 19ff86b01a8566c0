"""Sends a store's heartbeats to the coordinators, processes the answers, and logs when no coordinator answers.

reporting.py decides which regions are reported, and operations/runner.py runs the operations that come back. The
data path does not depend on this module. Everything runs on one event loop.

Only the *leaseholder*, the coordinator that runs the timestamp oracle (TSO), answers with a timestamp. A *view* is a
coordinator's collection of reports in memory, which gets a new id when they are lost.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable

from nokv.cluster.control import NO_TIMESTAMPS, StoreReport
from nokv.cluster.raftstore.control.reporting import LeaderReports
from nokv.cluster.raftstore.control_port import CONTROL_TIMEOUT_S, ControlPort
from nokv.cluster.raftstore.hosting.leaders import Leaders
from nokv.cluster.raftstore.hosting.loads import RegionLoads
from nokv.cluster.raftstore.hosting.sizes import RegionSizes
from nokv.cluster.raftstore.operations.runner import OperationRunner
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.storage import Storage
from nokv.cluster.timestamps import compose
from nokv.errors import MemberRefused, NoKVError
from nokv.rpc.region import Store

logger = logging.getLogger("nokv.raftstore")

MISSED_MAX = 5
"""A warning is logged after this many consecutive heartbeats have failed."""
UNDATED_NS_MAX = 10_000_000_000
"""A store reports a problem if its heartbeats bring no timestamp for this long. A take-over of the lease is shorter."""
CLOCK_LAG_TS = compose(1)
"""A heartbeat's timestamp is used one millisecond late, so that commits between two heartbeats stay below the next
TSO value."""


class Heartbeats:
    """The heartbeat loop of one store.

    `allowed()` returns whether this process may act as the store yet. `report()` builds the next heartbeat's report.
    `refused(error)` is called if another process owns the store id.
    """

    def __init__(
        self,
        storage: Storage,
        leaders: Leaders,
        sizes: RegionSizes,
        loads: RegionLoads,
        timestamps: HeardTimestamps,
        control: ControlPort,
        operations: OperationRunner,
        *,
        now_ns: Callable[[], int],
        interval_s: float,
        allowed: Callable[[], bool],
        report: Callable[[], StoreReport],
        refused: Callable[[NoKVError], None],
    ) -> None:
        self.registered = asyncio.Event()
        """Set once the meta-root has registered this store. No event is published before that."""
        self.on_holes: Callable[[], None] = lambda: None
        """Called after each answer which says that the rooted log has no region for some keys."""
        self.has_reported_loss = False
        """True if the last heartbeat that a coordinator took has named a lost replica."""
        self.failures = 0
        self.last_error = ""
        self._storage = storage
        self._leaders = leaders
        self._sizes = sizes
        self._loads = loads
        self._timestamps = timestamps
        self._now_ns = now_ns
        self._control = control
        self._operations = operations
        self._interval_s = interval_s
        self._allowed = allowed
        self._report = report
        self._refused = refused
        self._leader_reports = LeaderReports(sizes.of, load_of=loads.of, is_measured=sizes.is_measured)
        self._views: frozenset[str] = frozenset()  # the view ids of the coordinators that have received every report
        self._known_addresses: object = None  # the mapping that was learned last; a change replaces the object
        self._missed = 0  # consecutive failed heartbeats
        self._undated_since_ns: int | None = None  # since when the answers have had no timestamp, or None
        self._soon = asyncio.Event()

    def soon(self) -> None:
        """Send the next heartbeat now instead of waiting for the interval to end."""
        self._soon.set()

    @property
    def problem(self) -> str:
        """A message if the heartbeats do not reach a leaseholder, otherwise "". Gets and puts are served anyway."""
        if self._missed >= MISSED_MAX:
            return f"no coordinator takes the heartbeats of this store: {self.last_error}"
        if self._undated_since_ns is not None and self._now_ns() - self._undated_since_ns > UNDATED_NS_MAX:
            return NO_TIMESTAMPS
        return ""

    async def run(self) -> None:
        """Send a heartbeat at each interval, or earlier after `soon`, until the task is cancelled."""
        while True:
            self._soon.clear()
            try:
                async with asyncio.timeout(CONTROL_TIMEOUT_S):
                    await self._send()
                self._answered()
            except MemberRefused as error:
                self._refused(error)
            except (NoKVError, TimeoutError) as error:
                self._failed(error)
            except Exception as error:  # a bad answer from the control plane must not stop the data path
                logger.exception("a heartbeat failed in a way that is not known")
                self._failed(error)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._interval_s):
                    await self._soon.wait()

    def _failed(self, error: Exception) -> None:
        self.failures += 1
        self.last_error = str(error) or type(error).__name__
        self._missed += 1
        if self._missed == MISSED_MAX:
            logger.warning("%s; it goes on serving", self.problem)

    def _answered(self) -> None:
        if self._missed >= MISSED_MAX:
            logger.info("a coordinator takes the heartbeats of this store again")
        self._missed = 0
        self.last_error = ""

    async def _send(self) -> None:
        """Send one heartbeat of the store, act on the answer, and then report the regions that have changed."""
        storage, control = self._storage, self._control
        if not self._allowed():
            return
        if not self.registered.is_set():
            await control.put_store(Store(storage.store_id, storage.address))
            self.registered.set()

        # These are read before the call, so that a change during the call is reported by the next heartbeat.
        led = self._leaders.led()
        report = self._report()
        asked_ns = self._now_ns()
        change_counts = (self._leaders.changes, self._sizes.changes, self._loads.changes)
        timestamp, operations = await control.store_heartbeat(report)
        self.has_reported_loss = bool(report.problems)
        self._learn_timestamps(timestamp, asked_ns)
        self._learn_cluster()
        self._operations.reported(len(report.outcomes))
        self._operations.run(operations)

        # A coordinator that has restarted has a new view, which knows none of the earlier reports.
        if not self._views.issuperset(control.views.values()):
            self._leader_reports.repeat()
        for reports in self._leader_reports.due(led, change_counts):
            await control.region_heartbeat(reports)
            self._leader_reports.told(reports)
        self._views = frozenset(control.views.values())

    def _learn_timestamps(self, timestamp: int, asked_ns: int) -> None:
        """Record the timestamp and the safe points of an answer. Only a leaseholder's answer has a timestamp."""
        timestamps, control = self._timestamps, self._control
        if timestamp > CLOCK_LAG_TS:  # An answer without a timestamp has 0.
            timestamps.heard(timestamp - CLOCK_LAG_TS, asked_ns)
            timestamps.heard_fence(timestamp - CLOCK_LAG_TS, control.timestamp_fence)
            self._undated_since_ns = None
        elif self._undated_since_ns is None:
            self._undated_since_ns = asked_ns
        timestamps.safe_point = max(timestamps.safe_point, control.safe_point)
        timestamps.range_safe_points = control.range_safe_points

    def _learn_cluster(self) -> None:
        """Record what the last answer says about the other stores and the regions."""
        storage, control = self._storage, self._control
        if control.has_holes:
            self.on_holes()
        if control.addresses is not self._known_addresses:
            self._known_addresses = control.addresses
            storage.other_stores.learn_addresses(dict(control.addresses))
        for store_id, incarnation in sorted(control.lost_starts.items()):
            storage.other_stores.learn_start(store_id, incarnation)
