"""Computes the GC safe point: the timestamp below which no client reads, so that stores may drop older versions.

Pure; it covers one *era* (a tenure of the lease) at a time. A timestamp for reading is *held* for a while, and a
client that still reads at it renews the hold. A new lease holder does not know the holds of its predecessor. It only
knows how long they may last (`hold_times`, which the rooted log has recorded for it), and names no safe point until
that time has passed.

The position of a watcher is held in the same way, but only for its own keys, and for the time that the operator has
chosen. So there are two results: a `RangeSafePoints` with a timestamp for each key, and one safe point that is valid
for all.

An administrator may release the holds of a client. That cannot cause a wrong read, because each replica refuses the
timestamps whose versions it has removed.
"""

from collections.abc import Iterable

from nokv.cluster.control import RangeSafePoints
from nokv.cluster.coordinator.positions import Holds, Positions
from nokv.cluster.keyspace import KeyRange
from nokv.cluster.metaroot.events import HoldTimes
from nokv.cluster.timestamps import LOGICAL_BITS, compose, physical_ms

HOLD_MS_MAX = 600_000
"""Maximum duration of a hold without a renewal. A client that names no duration gets this one."""
READ_HOLD_MS_MAX = 15_000
"""Clients ask for no longer a hold than this when they begin a scan or a transaction. Such a hold has no owner."""
HOLD_STEP_S = 15
"""`hold_times` are rounded up to multiples of this, so that they rarely change."""
BUCKET_BITS = LOGICAL_BITS + 10
"""Holds are grouped into buckets of about one second of timestamps, so many reads cost no more than one."""
WATCH_RETENTION_S = 900
"""The default time for which the changes after a watcher's position are kept when the watcher is away."""
WATCH_RETENTION_S_MAX = 259_200
"""Three days, which is about as much as the logical part of a fence can tell a successor."""
WATCH_BUCKETS = 128
"""The positions of watchers are grouped into this many buckets for each span of the retention."""
LAG_RETENTIONS_MAX = 3
"""A watcher that lags by more than this many times the retention holds only the changes of that last period."""

_SECOND_NS = 1_000_000_000


class SafePoint:
    """The holds of one coordinator. `retention_s` is the time for which it holds the position of a watcher."""

    def __init__(self, retention_s: int = WATCH_RETENTION_S) -> None:
        self._retention_s = retention_s
        self.begin(HoldTimes(), 0)

    def begin(self, inherited: HoldTimes, now_ns: int) -> None:
        """Start an era. `inherited` are the predecessor's hold times, which are 0 for the first era.

        The predecessor's watchers are waited for no longer than this coordinator's own retention.
        """
        self.value = 0
        """The last safe point for all keys that was named, or 0 if there is none yet. It only increases."""
        self.range_safe_points = RangeSafePoints()
        """The safe point of the readers alone, and the watched ranges that are behind it, as of the last `advance`."""
        self._holds = Holds()
        self._positions = Positions()
        self._released_readers: dict[str, int] = {}  # client -> the oldest timestamp that it may still hold
        self._released_watchers: dict[str, int] = {}

        # When the last holds of readers and of watchers end, including the predecessor's. Until those of the
        # predecessor have ended (`_silent_until_ns`), no safe point is named.
        readers_s, watchers_s = inherited
        self._began_ns = now_ns
        self._has_inherited_watchers = watchers_s > 0
        self._readers_until_ns = now_ns + readers_s * _SECOND_NS
        self._watchers_until_ns = now_ns + min(watchers_s, self._retention_s) * _SECOND_NS
        self._silent_until_ns = max(self._readers_until_ns, self._watchers_until_ns)

    def hold(self, timestamp: int, for_ms: int, now_ns: int, client: str = "") -> bool:
        """Keep the versions that a reader at `timestamp` sees for `for_ms`, or as long as possible if that is 0.

        Return False if they may be gone already, or if this hold of the client was released.
        """
        if timestamp < self.range_safe_points.timestamp or timestamp < self._released_readers.get(client, 0):
            return False
        until_ns = now_ns + min(for_ms or HOLD_MS_MAX, HOLD_MS_MAX) * 1_000_000
        owner = "" if 0 < for_ms <= READ_HOLD_MS_MAX else client  # short holds are anonymous, so they share an entry
        self._holds.add(timestamp >> BUCKET_BITS, timestamp, until_ns, owner)
        self._readers_until_ns = max(self._readers_until_ns, until_ns)
        return True

    def position_hold_s(self, asked_ms: int, *, resumes: bool) -> int:
        """Return for how long a position is held, if its client asks for at least `asked_ms`.

        A watcher that `resumes` after an interruption gets at least the retention, and any other at least a second."""
        return max(self._retention_s if resumes else 1, min(asked_ms, HOLD_MS_MAX) // 1000)

    def hold_position(
        self, timestamp: int, ranges: Iterable[KeyRange], for_s: int, newest: int, now_ns: int, client: str = ""
    ) -> int:
        """Keep the changes of these ranges after a watcher's position, and return the timestamp that is held.

        For a position below the safe point, the safe point itself is held, because the stores may still have those
        changes. `newest` is the last timestamp handed out.
        """
        if timestamp < self._released_watchers.get(client, 0):
            timestamp = newest  # an administrator has released this position
        timestamp = max(timestamp, self.value, newest - compose(LAG_RETENTIONS_MAX * for_s * 1000))
        bucket_width = compose(for_s * 1000) // WATCH_BUCKETS  # in timestamps
        bucket = timestamp // bucket_width
        until_ns = now_ns + for_s * _SECOND_NS
        for low, high in ranges:
            self._positions.add(low, high, bucket, timestamp, until_ns, client)
        self._watchers_until_ns = max(self._watchers_until_ns, until_ns)
        return timestamp

    def release(self, client: str, newest: int, *, watchers: bool) -> None:
        """End the holds of a client's readers, or of its watchers, and renew none up to the timestamp `newest`."""
        assert client
        oldest_allowed = newest + 1
        if watchers:
            self._positions.release(client)
            self._released_watchers[client] = oldest_allowed
        else:
            self._holds.release(client)
            self._released_readers[client] = oldest_allowed

    def kept_for_watchers_s(self, newest: int, now_ns: int) -> int:
        """Return how many seconds the oldest position that is held for a watcher is before the timestamp `newest`.

        The positions that the predecessor has held are unknown, and count from the beginning of this era.
        """
        oldest = min((position.after_ts for position in self._positions.current(now_ns)), default=newest)
        known_s = max(0, physical_ms(newest) - physical_ms(oldest)) // 1000
        if self._has_inherited_watchers and now_ns < self._silent_until_ns:
            return max(known_s, _steps(now_ns - self._began_ns, step_s=1))
        return known_s

    def hold_times(self, now_ns: int) -> HoldTimes:
        """Return the times within which all present holds end unless they are renewed."""
        readers_s = _steps(self._readers_until_ns - now_ns, HOLD_STEP_S) * HOLD_STEP_S
        watchers_s = _steps(self._watchers_until_ns - now_ns, HOLD_STEP_S) * HOLD_STEP_S
        # The watchers' time is named only if it is the longer one.
        return HoldTimes(readers_s, watchers_s if watchers_s > readers_s else 0)

    def unknown_for_ns(self, now_ns: int) -> int:
        """Return how much longer the holds of the predecessor may last."""
        return max(0, self._silent_until_ns - now_ns)

    def advance(self, newest: int, now_ns: int) -> int:
        """Update `range_safe_points` and the safe point for all keys. Return the latter, or 0 while it is unknown.

        It is the oldest timestamp that is held. Without holds it is `newest`, the last timestamp handed out.
        """
        self._holds.drop_ended(now_ns)
        positions = self._positions.current(now_ns)
        if now_ns < self._silent_until_ns:
            return 0

        # The readers' safe point never goes back. A watched range that is behind it keeps its own.
        oldest = self._holds.oldest(now_ns)
        for_readers = max(self.range_safe_points.timestamp, newest if oldest is None else min(newest, oldest))
        self.range_safe_points = RangeSafePoints(
            for_readers, tuple(position for position in positions if position.after_ts < for_readers)
        )
        self.value = min((position.after_ts for position in self.range_safe_points.kept), default=for_readers)
        return self.value


def _steps(duration_ns: int, step_s: int) -> int:
    """Return the number of steps that cover the duration, and at least 1."""
    return max(1, -(-duration_ns // (step_s * _SECOND_NS)))  # the division rounds up
