"""Keeps the versions that readers and watchers still need, by holding back the GC safe point.

The holds live in memory (`safepoint.py`), but the rooted log says how long they may last. A successor names no safe
point for that long, so the safe point never passes a timestamp that is still being read.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from nokv.cluster.control import RangeSafePoints
from nokv.cluster.coordinator.campaign import Campaign
from nokv.cluster.coordinator.hold_records import Held, HoldRecords
from nokv.cluster.coordinator.safepoint import SafePoint
from nokv.cluster.coordinator.timestamps import TimestampOracle
from nokv.cluster.keyspace import KeyRange
from nokv.cluster.metaroot.events import (
    HoldTimes,
)
from nokv.cluster.timestamps import physical_ms
from nokv.env.ports import Clock


@dataclass(slots=True)
class HoldsReport:
    """The safe point and the holds that keep it back. `time_ms` is the present on the clock of the timestamps."""

    safe_point: int
    unknown_for_ns: int
    holds: list[Held]
    time_ms: int


class HoldKeeper:
    """The holds of one coordinator's clients."""

    def __init__(self, campaign: Campaign, oracle: TimestampOracle, clock: Clock, watch_retention_s: int) -> None:
        self._campaign = campaign
        self._oracle = oracle
        self._clock = clock
        self._safe_point = SafePoint(watch_retention_s)
        self._announced = HoldTimes()  # the hold times that the log is known to have from this era
        self._hold_records = HoldRecords()

    # -- the hold times in the log ------------------------------------------------------------------------------------
    def begin_era(self, inherited: HoldTimes, now_ns: int) -> None:
        """Forget all holds, and wait out those of the predecessor."""
        self._safe_point.begin(inherited, now_ns)
        self._announced = HoldTimes()
        self._hold_records = HoldRecords()

    def begin_announcement(self, now_ns: int, *, with_fence: bool) -> HoldTimes | None:
        """Return the hold times to append now, or None. Call `announced` once the log has them.

        Longer holds are announced at once, and shorter ones only together with a fence.
        """
        holds = self._safe_point.hold_times(now_ns)
        is_due = self._announced != holds if with_fence else not self._announced.covers(holds)
        if not is_due:
            return None
        self._announced = HoldTimes()  # The append may take effect even if it raises.
        return holds

    def announced(self, holds: HoldTimes) -> None:
        self._announced = holds

    def _tell_successor(self, now_ns: int) -> None:
        """Have the hold times appended at once if some hold outlasts those that a successor would find in the log."""
        if not self._announced.covers(self._safe_point.hold_times(now_ns)):
            self._campaign.wanted.set()

    # -- readers and watchers -----------------------------------------------------------------------------------------
    async def read_timestamp(
        self, count: int, hold_ms: int, client: str, *, timeout_s: float = 2.0, for_writes: bool = False
    ) -> tuple[int, int]:
        """Allocate timestamps like `TimestampOracle.tso`, and keep the versions that a reader at the first one sees.

        They are kept for `hold_ms`, or for as long as possible if that is 0. Timestamps `for_writes` only identify
        commits, so they do not wait for write leases.
        """
        first, era = await self._oracle.tso(count, timeout_s=timeout_s, for_writes=for_writes)
        self._hold(first, hold_ms, client, self._clock.monotonic_ns())
        return first, era

    def try_read_timestamp(self, count: int, hold_ms: int, client: str) -> tuple[int, int] | None:
        """Like `read_timestamp`, but return None instead of waiting."""
        allocated = self._oracle.try_tso(count)
        if allocated is not None:
            first, _era = allocated
            self._hold(first, hold_ms, client, self._clock.monotonic_ns())
        return allocated

    def renew_hold(self, timestamp: int, hold_ms: int, client: str) -> tuple[int, int]:
        """Keep the versions of `timestamp` for another `hold_ms`. Raises NotLeaseHolder.

        Return (timestamp, era), or (0, era) if the versions may already be gone.
        """
        now = self._clock.monotonic_ns()
        era = self._campaign.serving_era(now)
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
        era = self._campaign.serving_era(now_ns)
        for_s = self._safe_point.position_hold_s(hold_ms, resumes=resumes)
        held = self._safe_point.hold_position(timestamp, ranges, for_s, self._oracle.allocator.last, now_ns, client)
        self._tell_successor(now_ns)
        self._hold_records.hold_position(client, held, for_s, now_ns)
        return era

    def release_holds(self, client: str, *, watchers: bool) -> None:
        """End the present holds of a client's readers, or of its watchers. Raises NotLeaseHolder."""
        self._campaign.serving_era(self._clock.monotonic_ns())
        self._safe_point.release(client, self._oracle.allocator.last, watchers=watchers)
        self._hold_records.release(client, watchers=watchers)

    # -- the safe point -----------------------------------------------------------------------------------------------
    def safe_point(self) -> int:
        """Return the GC safe point for heartbeats.

        It is 0 on a standby, and on a new holder that cannot know it yet.
        """
        now = self._clock.monotonic_ns()
        if not self._oracle.is_serving(now):
            return 0
        return self._safe_point.advance(self._oracle.allocator.last, now)

    @property
    def range_safe_points(self) -> RangeSafePoints:
        """The safe point of each key. It is valid right after `safe_point` has returned a timestamp."""
        return self._safe_point.range_safe_points

    def report(self) -> HoldsReport:
        """Return the safe point and the oldest holds of each client. Raises NotLeaseHolder."""
        now_ns = self._clock.monotonic_ns()
        self._campaign.serving_era(now_ns)
        return HoldsReport(
            safe_point=self.safe_point(),
            unknown_for_ns=self._safe_point.unknown_for_ns(now_ns),
            holds=self._hold_records.oldest(now_ns),
            time_ms=max(self._clock.time_ms(), physical_ms(self._oracle.allocator.last)),
        )

    def kept_for_watchers_s(self, now_ns: int) -> int:
        return self._safe_point.kept_for_watchers_s(self._oracle.allocator.last, now_ns)
