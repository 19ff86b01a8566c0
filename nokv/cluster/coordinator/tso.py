"""Allocates timestamps that increase strictly, even across restarts, hand-overs and bad clocks.

An *era* is one coordinator's tenure of the lease. Its *fence* is a bound that it has appended to the meta-roots' log
(the *rooted log*), and its *window* is the range of timestamps that is left below the fence.

Pure. `nokv.cluster.timestamps` has the layout of a timestamp. The caller makes sure that it holds the lease, and
passes the clocks in. Nothing is handed out at or above the era's fence in the rooted log, and a successor starts at
that fence, whatever its clock says. Within an era, time advances with the monotonic clock. A wall clock that is set
back therefore changes nothing, and one that is ahead is followed by at most a second per window.

A fence is up to one window in the future. A successor waits until that time has come, because starting at the fence at
once would move the cluster's time ahead and expire values early. It never waits longer than one window.
"""

from nokv.cluster.timestamps import LOGICAL_BITS, compose, physical_ms

TSO_COUNT_MAX = 1 << LOGICAL_BITS
FOLLOW_WALL_MS_MAX = 1_000
"""Maximum jump of the timestamps towards a wall clock that is ahead, each time a fence is considered."""


class TsoAllocator:
    """Allocates the timestamps of one era at a time.

    Call `begin` first. Then repeatedly append the result of `next_fence` to the log and pass it to `extend`. `take` may
    be called in between.
    """

    def __init__(self, *, window_ms: int = 2_400) -> None:
        assert window_ms > 0
        self.window_ms = window_ms
        self.last = 0
        """The newest timestamp that was handed out, or the one before the era's first."""
        self.fence = 0
        """The end of the window, or 0 until the era's first `extend`."""
        self._base_ms = 0  # the physical part of a timestamp at the monotonic time `_base_ns`
        self._base_ns = 0
        self._opens_ns = 0  # when the time of the predecessor's fence has come
        self._ends_ns: int | None = None  # the end of the last window, once this coordinator is stopping
        self._unused = False  # True if no timestamp was requested since `extend`, so no new fence is needed

    def closed_for_ns(self, now_ns: int) -> int:
        """Return how long this era must still wait for the time of its predecessor's fence."""
        return max(0, self._opens_ns - now_ns)

    def begin(self, frontier: int, now_ns: int, now_ms: int, *, inherited: bool = False) -> None:
        """Start an era, which hands out nothing below `frontier` and nothing before the first `extend`.

        `inherited` says that `frontier` is the fence of an earlier era.
        """
        self.last = max(self.last, frontier - 1)
        self.fence = 0
        # Time goes on from the wall clock, or from the next free timestamp (`last + 1`) if that is ahead of it.
        self._base_ms = max(now_ms, physical_ms(self.last + 1))
        wait_ms = min(self._base_ms - now_ms, self.window_ms) if inherited else 0
        self._base_ns = self._opens_ns = now_ns + wait_ms * 1_000_000

    def _physical(self, now_ns: int) -> int:
        """Return the physical part, in milliseconds, of a timestamp at the monotonic time `now_ns`."""
        return self._base_ms + (now_ns - self._base_ns) // 1_000_000

    def begin_last_window(self, now_ns: int) -> None:
        """Ask for no fence that is more than one window from now, because this coordinator is going to stop."""
        self._ends_ns = now_ns + self.window_ms * 1_000_000

    def half_left_in_ns(self, now_ns: int) -> int:
        """Return the time after which less than half a window is left, which may be negative."""
        return (physical_ms(self.fence) - self.window_ms // 2 - self._physical(now_ns) + 1) * 1_000_000

    def next_fence(self, now_ns: int, now_ms: int, *, early: bool = False) -> int | None:
        """Return the fence to append now, or None if no timestamps are wanted.

        It is also None while more than half the window is left, unless it may come `early`.
        """
        # 1. An idle era needs no further fence, and none may be appended before the predecessor's time has passed.
        if (self.fence and self._unused) or now_ns < self._opens_ns:
            return None

        # 2. Follow a wall clock that is ahead.
        ahead = now_ms - self._physical(now_ns)
        if ahead > 0:
            self._base_ms += min(ahead, FOLLOW_WALL_MS_MAX)

        # 3. The new fence is a window after the next timestamp, or at the end of the last window. It never goes back.
        physical = max(self._physical(now_ns), physical_ms(self.last + 1))
        end_ms = physical + self.window_ms if self._ends_ns is None else self._physical(self._ends_ns)
        has_half_left = self.fence > compose(physical + self.window_ms // 2)
        if (has_half_left and not early) or self.fence >= compose(end_ms):
            return None
        return compose(end_ms)

    def extend(self, fence: int) -> None:
        """Extend the window to `fence`, which the rooted log has recorded for this era."""
        self.fence = max(self.fence, fence)
        self._unused = True

    def take(self, count: int, now_ns: int) -> int | None:
        """Return the first of `count` consecutive timestamps, or None if the window does not reach that far."""
        if not 0 < count <= TSO_COUNT_MAX:
            raise ValueError(f"between 1 and {TSO_COUNT_MAX} timestamps at a time, not {count}")
        self._unused = False
        first = max(self.last + 1, compose(self._physical(now_ns)))
        if first + count > self.fence:
            return None
        self.last = first + count - 1
        return first
