"""Computes the GC safe point: the timestamp below which no client reads, so that stores may drop older versions.

Pure; it covers one era of the lease at a time. A timestamp that is handed out for reading is *held* for a while, and a
client that still reads at it renews the hold. A new lease holder does not know the holds of its predecessor. It only
knows how long they may last (`longest_hold_s`, which is stored in the timestamp fence), and names no safe point until
that time has passed.
"""

from __future__ import annotations

from nokv.timestamps import LOGICAL_BITS

__all__ = ["HOLD_MS_MAX", "SafePoint"]

HOLD_MS_MAX = 600_000
"""Maximum duration of a hold without a renewal. A client that names no duration gets this one."""
HOLD_STEP_S = 15
"""`longest_hold_s` is a multiple of this, so that it rarely changes."""
BUCKET_BITS = LOGICAL_BITS + 10
"""Holds are grouped into buckets of about one second of timestamps, so many clients cost no more than one."""


class SafePoint:
    __slots__ = ("_held_until_ns", "_holds", "_silent_until_ns", "value")

    def __init__(self) -> None:
        self.value = 0
        """The last safe point that was named, or 0 if there is none yet. It only increases."""
        self._holds: dict[int, tuple[int, int]] = {}  # bucket -> (oldest timestamp in it, held until)
        self._silent_until_ns = 0
        self._held_until_ns = 0

    def begin(self, *, fresh: bool, now_ns: int, longest_hold_s: int = 0) -> None:
        """Start an era. `fresh` means that it is the first. `longest_hold_s` is the predecessor's, or 0 if unknown."""
        self.value = 0
        self._holds.clear()
        self._silent_until_ns = (
            0 if fresh else now_ns + min(longest_hold_s * 1000 or HOLD_MS_MAX, HOLD_MS_MAX) * 1_000_000
        )
        self._held_until_ns = self._silent_until_ns

    def hold(self, timestamp: int, for_ms: int, now_ns: int) -> bool:
        """Keep the versions that a reader at `timestamp` sees for `for_ms`, or as long as possible if that is 0.

        Return False if they may be gone already.
        """
        if timestamp < self.value:
            return False
        until_ns = now_ns + min(for_ms or HOLD_MS_MAX, HOLD_MS_MAX) * 1_000_000
        bucket = timestamp >> BUCKET_BITS
        oldest, known_until_ns = self._holds.get(bucket, (timestamp, 0))
        self._holds[bucket] = (min(oldest, timestamp), max(known_until_ns, until_ns))
        self._held_until_ns = max(self._held_until_ns, until_ns)
        return True

    def longest_hold_s(self, now_ns: int) -> int:
        """Return a number of seconds within which every present hold ends unless it is renewed."""
        return max(1, -((now_ns - self._held_until_ns) // (HOLD_STEP_S * 1_000_000_000))) * HOLD_STEP_S

    def advance(self, newest: int, now_ns: int) -> int:
        """Update and return the safe point, or return 0 while it is unknown.

        It is the oldest timestamp that is held. Without holds it is `newest`, the last timestamp handed out.
        """
        if now_ns < self._silent_until_ns:
            return 0
        for bucket in [bucket for bucket, (_, until_ns) in self._holds.items() if until_ns <= now_ns]:
            del self._holds[bucket]
        oldest = min((oldest for oldest, _ in self._holds.values()), default=newest)
        self.value = max(self.value, min(oldest, newest))
        return self.value
