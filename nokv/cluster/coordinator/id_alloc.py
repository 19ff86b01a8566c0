"""Allocates strictly increasing ids for regions, peers and stores, from windows that are fenced in the rooted log.

Pure. No id is handed out twice. A new lease holder starts at the fence, so the rest of its predecessor's window is lost
and ids have gaps.
"""

ID_COUNT_MAX = 1 << 16
"""Maximum number of ids in one request."""


class IdAllocator:
    """Hands out the ids from `next` up to the fence, which its owner moves about `window` ids at a time."""

    def __init__(self, *, window: int = 1_000) -> None:
        assert window > 0
        self.window = window
        self.next = 1
        self._fence = 0

    def begin(self, frontier: int) -> None:
        """Start an era, which hands out no id below `frontier` and none at all before the first `extend`."""
        self.next = max(self.next, frontier)
        self._fence = 0

    def skip_to(self, floor: int) -> None:
        """Never hand out ids below `floor`, because some of them were chosen elsewhere and are in use."""
        self.next = max(self.next, floor)

    def next_fence(self, count: int = 0) -> int | None:
        """Return the fence to append for `count` ids plus one window, or None if half a window would still be left."""
        if self._fence >= self.next + count + self.window // 2:
            return None
        return self.next + count + self.window

    def extend(self, fence: int) -> None:
        """Extend the window to `fence`, which the rooted log has recorded for this era."""
        self._fence = max(self._fence, fence)

    def take(self, count: int) -> int | None:
        """Return the first of `count` consecutive ids, or None if the window does not reach that far."""
        if not 0 < count <= ID_COUNT_MAX:
            raise ValueError(f"between 1 and {ID_COUNT_MAX} ids at a time, not {count}")
        if self.next + count > self._fence:
            return None
        first = self.next
        self.next += count
        return first
