"""Tracks the coordinator's timestamps as this store has seen them, and limits how far ahead a read may be.

Heartbeats bring the newest timestamp and the safe point. The timestamps of writes are chosen by each region's leader
(writes.py). Everything runs on one thread.
"""

from collections.abc import Callable
from typing import NamedTuple

from nokv._ext.cluster.mvcc import TS_MAX
from nokv.cluster.control import RangeSafePoints
from nokv.cluster.raftstore.replica.timestamp_gate import TimestampGate
from nokv.cluster.timestamps import LOGICAL_BITS, compose, physical_ms
from nokv.env import Clock
from nokv.errors import Busy, UsageError

READ_AHEAD_TS = compose(60_000)
"""A read's timestamp may be at most a minute ahead of what this store has seen, as later commits must stay above it."""
AHEAD_MAX = 64
"""Maximum number of remembered timestamps that await a check with the coordinator. The oldest is forgotten first."""
SLOWEST_RATE = 0.75
"""The coordinator's monotonic clock is assumed to run at least this fast, relative to the store's."""
PIN_NS = 60_000_000_000
"""How long versions are kept for a client that was told to continue a read at a timestamp."""
_SECOND_BITS = LOGICAL_BITS + 10  # Pins are grouped by about one second of timestamps.


class Collectable(NamedTuple):
    """The timestamps below which a sweep may remove old versions."""

    all_keys: int
    """The safe point that holds for every key, or 0 if none is known yet."""
    by_key: RangeSafePoints
    """The later safe point of the unwatched keys, with the ranges that watchers keep back."""


class HeardTimestamps:
    """The store's knowledge of the coordinator's time. All its replicas share one."""

    def __init__(self, clock: Clock) -> None:
        self.newest = 0
        """The newest timestamp from a coordinator. Commits get later ones."""
        self.gate: TimestampGate | None = None
        """Gets the timestamps for writes. It is None if there is no control plane."""
        self.safe_point = 0
        """The GC safe point. No client reads below this timestamp any more."""
        self.range_safe_points = RangeSafePoints()
        """The later safe points of the keys that watchers do not keep back. It may be empty."""
        self.ask: Callable[[], None] | None = None
        """Asks the control plane for its newest timestamp soon. It is None if there is no control plane."""
        self._clock = clock
        self._asked_ns = 0  # when the request for the latest answer was sent
        self._ahead: dict[int, int] = {}  # future timestamp -> when it was first seen
        self._fenced = (0, 0, 0)  # a timestamp, the fence of its coordinator, and when both had arrived
        self._pins: dict[int, int] = {}  # second of a timestamp -> until when its versions stay

    def heard(self, newest: int, asked_ns: int) -> None:
        """Record a timestamp from the coordinator, which answered a request that was sent at `asked_ns`."""
        self._asked_ns = asked_ns
        self.newest = max(self.newest, newest)

    def silence_ns(self) -> int:
        """Return how long ago the last request that brought a timestamp was sent."""
        return self._clock.monotonic_ns() - self._asked_ns

    def heard_fence(self, timestamp: int, fence: int) -> None:
        """Note that the coordinator that has just named `timestamp` has this fence. Its successors start above it."""
        self._fenced = (timestamp, fence, self._clock.monotonic_ns())

    @property
    def fence(self) -> int:
        """The last fence that a coordinator has named, or 0."""
        _, fence, _ = self._fenced
        return fence

    def lower_bound(self) -> int:
        """Return a timestamp below every one that any coordinator will hand out from now on."""
        timestamp, fence, heard_ns = self._fenced
        passed_ms = int((self._clock.monotonic_ns() - heard_ns) * SLOWEST_RATE) // 1_000_000
        # This coordinator's clock has advanced at least that far, and a successor would start above its fence.
        return max(self.newest, min(timestamp + compose(passed_ms), fence - compose(1)))

    def now_ms(self) -> int:
        """Estimate the coordinator's time with this store's clock.

        The estimate may prompt a request for the real time, but must not decide what has expired.
        """
        return physical_ms(self.newest) + (self._clock.monotonic_ns() - self._asked_ns) // 1_000_000

    def pin(self, timestamp: int) -> None:
        """Keep the versions of this timestamp for a minute, because a client was told to continue reading at it."""
        self._pins[timestamp >> _SECOND_BITS] = self._clock.monotonic_ns() + PIN_NS

    def collectable(self) -> Collectable:
        """Return the safe point for all keys, and the safe point of each key. Neither passes a pinned timestamp."""
        now_ns = self._clock.monotonic_ns()
        self._pins = {second: until_ns for second, until_ns in self._pins.items() if until_ns > now_ns}
        pinned = min(self._pins) << _SECOND_BITS if self._pins else TS_MAX
        safe = min(self.safe_point, pinned)
        unwatched_safe = min(self.range_safe_points.timestamp, pinned)
        if unwatched_safe > safe:
            return Collectable(safe, RangeSafePoints(unwatched_safe, self.range_safe_points.kept))
        return Collectable(safe, RangeSafePoints(safe))

    def check_read(self, read_ts: int, applied_ts: int) -> None:
        """Raise UsageError or Busy if `read_ts` is too far in the future for a region that is at `applied_ts`.

        The timestamps of a step have the same limit, because they advance the region's time permanently.
        """
        if read_ts <= applied_ts:
            return
        newest = max(applied_ts, self.newest, compose(self._clock.time_ms()))
        if read_ts > newest + READ_AHEAD_TS:
            self._check_with_control(read_ts)
            raise UsageError(f"timestamp {read_ts} is more than a minute in the future")

    def _check_with_control(self, read_ts: int) -> None:
        """Raise Busy until the coordinator has answered a request that was sent after `read_ts` was first seen.

        The coordinator's clock may legitimately be ahead of this store's. If this method returns, no coordinator has
        handed out the timestamp.
        """
        if self.ask is None:
            return
        first_seen_ns = self._ahead.setdefault(read_ts, self._clock.monotonic_ns())
        if self._asked_ns <= first_seen_ns:
            if len(self._ahead) > AHEAD_MAX:
                del self._ahead[next(iter(self._ahead))]
            self.ask()
            raise Busy(f"timestamp {read_ts} is newer than this store's last word from the coordinator")
        del self._ahead[read_ts]
