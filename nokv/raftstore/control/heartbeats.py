"""Sends a store's heartbeats to the coordinators, processes the answers, and logs when no coordinator answers.

reporting.py decides which regions are reported, and operations/runner.py runs the operations that come back. The
data path does not depend on this module. Everything runs on one event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable

from nokv.control import StoreReport
from nokv.errors import MemberRefused, NoKVError
from nokv.raftstore.control.reporting import LeaderReports
from nokv.raftstore.control_port import CONTROL_TIMEOUT_S, ControlPort
from nokv.raftstore.operations.runner import OperationRunner
from nokv.raftstore.store import RegionStore
from nokv.region import Store
from nokv.timestamps import compose

__all__ = ["Heartbeats"]

logger = logging.getLogger("nokv.raftstore")

BEATS_MISSED_MAX = 5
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
        store: RegionStore,
        control: ControlPort,
        operations: OperationRunner,
        *,
        interval_s: float,
        allowed: Callable[[], bool],
        report: Callable[[], StoreReport],
        refused: Callable[[NoKVError], None],
    ) -> None:
        self.registered = asyncio.Event()
        """Set once the meta-root has registered this store. No event is published before that."""
        self.failures = 0
        self.last_error = ""
        self._store = store
        self._control = control
        self._operations = operations
        self._interval_s = interval_s
        self._allowed = allowed
        self._report = report
        self._refused = refused
        self._leader_reports = LeaderReports(
            store.sizes.of, load_of=store.loads.of, is_measured=store.sizes.is_measured
        )
        self._views: frozenset[str] = frozenset()  # the view ids of the coordinators that have received every report
        self._known_addresses: object = None
        self._missed = 0  # consecutive failed heartbeats
        self._undated_since_ns: int | None = None  # since when the answers have had no timestamp
        self._soon = asyncio.Event()

    def soon(self) -> None:
        """Send the next heartbeat now instead of waiting for the interval to end."""
        self._soon.set()

    @property
    def problem(self) -> str:
        """A message if the heartbeats do not reach a lease holder, otherwise "". Gets and puts are served anyway."""
        if self._missed >= BEATS_MISSED_MAX:
            return f"no coordinator takes the heartbeats of this store: {self.last_error}"
        if (
            self._undated_since_ns is not None
            and self._store.runtime.now_ns() - self._undated_since_ns > UNDATED_NS_MAX
        ):
            return "this store gets no timestamps, because none of the coordinators that it reaches holds the lease"
        return ""

    async def run(self) -> None:
        while True:
            self._soon.clear()
            try:
                async with asyncio.timeout(CONTROL_TIMEOUT_S):  # not wait_for: in 3.11 it may swallow a cancellation
                    await self._beat()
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
        if self._missed == BEATS_MISSED_MAX:
            logger.warning("%s; it goes on serving", self.problem)

    def _answered(self) -> None:
        if self._missed >= BEATS_MISSED_MAX:
            logger.info("a coordinator takes the heartbeats of this store again")
        self._missed, self.last_error = 0, ""

    async def _beat(self) -> None:
        store, control = self._store, self._control
        if not self._allowed():
            return
        if not self.registered.is_set():
            await control.put_store(Store(store.storage.store_id, store.storage.address))
            self.registered.set()
        led, report, asked_ns = store.leaders.led(), self._report(), store.runtime.now_ns()
        state = (store.leaders.changes, store.sizes.changes, store.loads.changes)
        timestamp, operations = await control.store_heartbeat(report)
        if timestamp > CLOCK_LAG_TS:
            store.timestamps.heard(timestamp - CLOCK_LAG_TS, asked_ns)
            store.timestamps.heard_fence(timestamp - CLOCK_LAG_TS, control.timestamp_fence)
            self._undated_since_ns = None
        elif self._undated_since_ns is None:
            self._undated_since_ns = asked_ns
        store.timestamps.safe_point = max(store.timestamps.safe_point, control.safe_point)
        store.timestamps.range_safe_points = control.range_safe_points
        if control.addresses is not self._known_addresses:
            self._known_addresses = control.addresses
            store.storage.other_stores.learn_addresses(dict(control.addresses))
        for store_id, incarnation in sorted(control.lost_starts.items()):
            store.storage.other_stores.learn_start(store_id, incarnation)
        if control.format_v4 and not store.storage.meta.format_v4():
            store.storage.meta.save_format_v4()
        if control.format_v5 and not store.storage.meta.format_v5():
            store.storage.meta.save_format_v5()
        self._operations.reported(len(report.outcomes))
        self._operations.run(operations)
        if not self._views.issuperset(control.views.values()):
            self._leader_reports.repeat()
        for reports in self._leader_reports.due(led, state):
            await control.region_heartbeat(reports)
            self._leader_reports.told(reports)
        self._views = frozenset(control.views.values())
