"""Hands out the timestamps of the lease holder, and makes readers wait for the stores.

Timestamps come from a window below a *fence* in the rooted log (`tso.py`). A request never appends by itself. If its
window is used up, it wakes the task that does, and waits.

No reader gets a timestamp while a store may still date writes before it. Stores do that under *write leases*, which a
reader's request recalls, and which a successor waits out (`write_leases.py`).
"""

import asyncio
import contextlib

from nokv.cluster.coordinator.campaign import Campaign
from nokv.cluster.coordinator.follower import LogFollower
from nokv.cluster.coordinator.roster import StoreRoster
from nokv.cluster.coordinator.safepoint import HOLD_MS_MAX
from nokv.cluster.coordinator.signal import Signal
from nokv.cluster.coordinator.tso import TSO_COUNT_MAX, TsoAllocator
from nokv.cluster.coordinator.write_leases import LONG_LEASE_WAIT_NS, WRITE_LEASE_WAIT_NS, Lessee, WriteLeases
from nokv.cluster.timestamps import compose
from nokv.env.ports import Clock
from nokv.errors import (
    DeadlineExceeded,
    UsageError,
)
from nokv.rpc.cluster import founded_ms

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


class TimestampOracle:
    """The timestamps and write leases of one coordinator. It hands out none below `ts_start`."""

    def __init__(
        self,
        follower: LogFollower,
        stores: StoreRoster,
        campaign: Campaign,
        clock: Clock,
        *,
        ts_start: int,
        window_ms: int,
    ) -> None:
        self.ts_start = ts_start
        self.allocator = TsoAllocator(window_ms=window_ms)
        self.era = 0
        """The era that the allocator belongs to."""
        self.is_inherited = False
        """True if an earlier era has handed out timestamps."""
        self._follower = follower
        self._stores = stores
        self._campaign = campaign
        self._clock = clock
        self._started_ns = clock.monotonic_ns()

        # Making readers wait for the stores.
        self._write_leases = WriteLeases()
        self._write_lease_ended = Signal()
        self._closed_until_ns = 0  # until then only stores get timestamps, even if no write lease is left
        self._reader_wait_ns = 0  # how long the client of the last `try_tso` has to wait at most
        # When the last timestamp was handed out, which tells whether the next one follows an outage.
        self._last_timestamp_era = 0
        self._last_timestamp_ns = 0

    # -- the beginning and the end of an era --------------------------------------------------------------------------
    def begin_era(self, era: int, fence: int, now: int) -> None:
        """Start at the predecessor's `fence`, and wait out its write leases."""
        self.era = era
        self.is_inherited = fence > self.ts_start
        # Watchers refuse positions from before the founding, whose time may come from a clock that is ahead.
        frontier = max(fence, compose(founded_ms(self._follower.view.truth.cluster_id)))
        self.allocator.begin(frontier, now, self._clock.time_ms(), inherited=self.is_inherited)

        if self.is_inherited:  # The predecessor may have granted a write lease a moment ago.
            self._closed_until_ns = now + WRITE_LEASE_WAIT_NS
            if self._campaign.lease.take_over_own:  # The process before this one may have granted a long one.
                self._closed_until_ns = max(self._closed_until_ns, self._started_ns + LONG_LEASE_WAIT_NS)
            self._write_leases.suspend(now + WATCHERS_NS)

    def is_serving(self, now: int) -> bool:
        """Return True if this coordinator holds the lease, and has begun that era here."""
        return self.era != 0 and self._campaign.lease.serving(now) == self.era

    async def serve_last_window(self) -> None:
        """Return shortly before the time of the last fence, for which a successor must wait anyway."""
        self.allocator.begin_last_window(self._clock.monotonic_ns())
        await asyncio.sleep((self.allocator.window_ms - RELEASE_EARLY_MS) / 1000)

    async def end_long_write_leases(self) -> None:
        """Wait until the write leases that are left end within the time that a successor waits."""
        while True:
            now = self._clock.monotonic_ns()
            if self._write_leases.recall(now) <= now + WRITE_LEASE_WAIT_NS:
                return
            await asyncio.sleep(WRITE_LEASE_WAIT_NS / 1e9)

    # -- timestamps ---------------------------------------------------------------------------------------------------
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
                        self._campaign.wanted.set()
                        await self._follower.changed.wait()
                    allocated = self.try_tso(count, for_writes=for_writes)
        except TimeoutError:
            raise DeadlineExceeded("no window of timestamps could be fenced in time") from None
        finally:
            self._write_leases.clients_waiting -= readers
        return allocated

    def try_tso(self, count: int, *, for_writes: bool = False) -> tuple[int, int] | None:
        """Allocate `count` timestamps without waiting, and return the first one and the era.

        Return None while there is no window, or while clients have to wait for write leases to end. A single reading of
        the clock decides both whether the lease is held and which timestamps are handed out.
        """
        if not 0 < count <= TSO_COUNT_MAX:
            raise UsageError(f"between 1 and {TSO_COUNT_MAX} timestamps at a time, not {count}")
        now = self._clock.monotonic_ns()
        era = self._campaign.serving_era(now)
        first = self._take_timestamps(count, now) if era == self.era else None
        # A reader must also wait until no store can date a write before its timestamp. If it has to, the timestamps
        # that were just taken stay unused, which is harmless.
        if not for_writes:
            if now >= self._closed_until_ns and self._awaits_stores(now):
                self._give_head_start(now)
            self._reader_wait_ns = max(self._closed_until_ns, self._write_leases.recall(now)) - now
            if self._reader_wait_ns > 0:
                return None
        return None if first is None else (first, era)

    def recent_timestamp(self) -> int:
        """Return a fresh timestamp for a heartbeat's answer, or 0 if none is available, as on a standby."""
        now = self._clock.monotonic_ns()
        if not self.is_serving(now):
            return 0
        timestamp = self._take_timestamps(1, now)
        if timestamp is None:
            self._campaign.wanted.set()
        return timestamp or 0

    def _take_timestamps(self, count: int, now_ns: int) -> int | None:
        """Allocate timestamps. After an outage this also gives the stores a head start over the clients."""
        first = self.allocator.take(count, now_ns)
        if first is not None:
            if self._last_timestamp_era == self.era:
                resumed = now_ns - self._last_timestamp_ns > OUTAGE_NS
            else:  # The first timestamp of an era follows an outage, unless the lease has just been handed over.
                released_ns = self._follower.lease_released_ns
                resumed = self.is_inherited and (released_ns is None or now_ns - released_ns > HAND_OVER_NS)
            if resumed and self._follower.view.stores:
                self._give_head_start(now_ns)
            self._last_timestamp_era = self.era
            self._last_timestamp_ns = now_ns
        return first

    # -- the stores' head start ---------------------------------------------------------------------------------------
    def store_returns(self, now_ns: int) -> None:
        """Note that a store is about to report to this process for the first time."""
        if self._awaits_stores(now_ns):
            self._give_head_start(now_ns)

    def _give_head_start(self, now_ns: int) -> None:
        """Make clients wait for HEAD_START_NS, during which only stores get timestamps."""
        self._closed_until_ns = max(self._closed_until_ns, now_ns + HEAD_START_NS)

    def _awaits_stores(self, now_ns: int) -> bool:
        """Return True if this process has just been restarted, and some store has not reported to it yet."""
        is_restarted = self.is_inherited and now_ns - self._started_ns < RECONNECT_NS
        return is_restarted and not self._stores.have_all_reported()

    # -- write leases -------------------------------------------------------------------------------------------------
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
        return self._write_leases.grant(lessee, now, self._campaign.lease.serving_for_ns(now))

    def suspend_write_leases(self, hold_ms: int) -> None:
        """Grant no write lease during the hold of a watcher."""
        self._write_leases.suspend(self._clock.monotonic_ns() + min(hold_ms, HOLD_MS_MAX) * 1_000_000)

    def release_write_lease(self, lessee: Lessee) -> None:
        """Let the waiting clients go on, because a store has answered the recall of its lease."""
        self._write_leases.release(lessee)
        self._write_lease_ended.notify()
