"""Computes the GC safe point: the timestamp below which no client reads, so that stores may drop older versions.

Pure; it covers one era of the lease at a time. A timestamp that is handed out for reading is *held* for a while, and a
client that still reads at it renews the hold. A new lease holder does not know the holds of its predecessor. It only
knows how long they may last (`longest_hold_s`, which is stored in the timestamp fence), and names no safe point until
that time has passed.

The position of a watcher is held in the same way, but for the time that the operator has chosen.
"""

from __future__ import annotations

from nokv.timestamps import LOGICAL_BITS, compose, physical_ms

__all__ = ["BUCKET_BITS", "HOLD_MS_MAX", "WATCH_BUCKETS", "WATCH_RETENTION_S", "WATCH_RETENTION_S_MAX", "SafePoint"]

HOLD_MS_MAX = 600_000
"""Maximum duration of a hold without a renewal. A client that names no duration gets this one."""
HOLD_STEP_S = 15
"""`longest_hold_s` is a multiple of this, so that it rarely changes."""
BUCKET_BITS = LOGICAL_BITS + 10
"""Holds are grouped into buckets of about one second of timestamps, so many clients cost no more than one."""
WATCH_RETENTION_S = 900
"""The default time for which the changes after a watcher's position are kept when the watcher is away."""
WATCH_RETENTION_S_MAX = 259_200
"""Three days, which is about as much as the logical part of a fence can tell a successor."""
WATCH_BUCKETS = 128
"""The positions of watchers are grouped into this many buckets for each span of the retention."""

_Holds = dict[int, tuple[int, int]]
"""For each bucket, the oldest timestamp in it and until when that is held."""


class SafePoint:
    __slots__ = ("_held_until_ns", "_holds", "_positions", "_silent_until_ns", "value")

    def __init__(self) -> None:
        self.value = 0
        """The last safe point that was named, or 0 if there is none yet. It only increases."""
        self._holds: _Holds = {}
        self._positions: _Holds = {}
        self._silent_until_ns = 0
        self._held_until_ns = 0

    def begin(self, *, fresh: bool, now_ns: int, longest_hold_s: int = 0) -> None:
        """Start an era. `fresh` means that it is the first. `longest_hold_s` is the predecessor's, or 0 if unknown."""
        self.value = 0
        self._holds.clear()
        self._positions.clear()
        silent_ms = min(longest_hold_s, WATCH_RETENTION_S_MAX) * 1000 or HOLD_MS_MAX
        self._silent_until_ns = 0 if fresh else now_ns + silent_ms * 1_000_000
        self._held_until_ns = self._silent_until_ns

    def hold(self, timestamp: int, for_ms: int, now_ns: int) -> bool:
        """Keep the versions that a reader at `timestamp` sees for `for_ms`, or as long as possible if that is 0.

        Return False if they may be gone already.
        """
        if timestamp < self.value:
            return False
        until_ns = now_ns + min(for_ms or HOLD_MS_MAX, HOLD_MS_MAX) * 1_000_000
        self._add(self._holds, timestamp >> BUCKET_BITS, timestamp, until_ns)
        return True

    def hold_position(self, timestamp: int, retention_s: int, now_ns: int) -> None:
        """Keep the changes after a watcher's position for `retention_s`.

        A position below the safe point stops that where it is, because the stores may still have those changes.
        """
        timestamp = max(timestamp, self.value)
        bucket = timestamp // (compose(retention_s * 1000) // WATCH_BUCKETS)
        self._add(self._positions, bucket, timestamp, now_ns + retention_s * 1_000_000_000)

    def _add(self, holds: _Holds, bucket: int, timestamp: int, until_ns: int) -> None:
        oldest, known_until_ns = holds.get(bucket, (timestamp, 0))
        holds[bucket] = (min(oldest, timestamp), max(known_until_ns, until_ns))
        self._held_until_ns = max(self._held_until_ns, until_ns)

    def kept_for_watchers_s(self, newest: int, now_ns: int) -> int:
        """Return how many seconds the oldest position that is held for a watcher is before the timestamp `newest`."""
        oldest = min((oldest for oldest, until_ns in self._positions.values() if until_ns > now_ns), default=newest)
        return max(0, physical_ms(newest) - physical_ms(oldest)) // 1000

    def longest_hold_s(self, now_ns: int) -> int:
        """Return a number of seconds within which every present hold ends unless it is renewed."""
        return max(1, -((now_ns - self._held_until_ns) // (HOLD_STEP_S * 1_000_000_000))) * HOLD_STEP_S

    def unknown_for_ns(self, now_ns: int) -> int:
        """Return how much longer the holds of the predecessor may last."""
        return max(0, self._silent_until_ns - now_ns)

    def advance(self, newest: int, now_ns: int) -> int:
        """Update and return the safe point, or return 0 while it is unknown.

        It is the oldest timestamp that is held. Without holds it is `newest`, the last timestamp handed out.
        """
        oldest = newest
        for holds in (self._holds, self._positions):
            for bucket, (timestamp, until_ns) in list(holds.items()):
                if until_ns <= now_ns:
                    del holds[bucket]
                else:
                    oldest = min(oldest, timestamp)
        if now_ns < self._silent_until_ns:
            return 0
        self.value = max(self.value, oldest)
        return self.value
