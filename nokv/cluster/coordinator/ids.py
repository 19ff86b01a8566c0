"""Hands out the ids of the lease holder, from a window below a fence in the rooted log (`id_alloc.py`).

A request never appends by itself. If its window is used up, it wakes the task that does, and waits.
"""

import asyncio

from nokv.cluster.coordinator.campaign import Campaign
from nokv.cluster.coordinator.follower import LogFollower
from nokv.cluster.coordinator.id_alloc import ID_COUNT_MAX, IdAllocator
from nokv.env.ports import Clock
from nokv.errors import (
    DeadlineExceeded,
    UsageError,
)


class IdSource:
    """The ids of one coordinator. It hands out none below `id_start`."""

    def __init__(self, follower: LogFollower, campaign: Campaign, clock: Clock, *, id_start: int, window: int) -> None:
        self.id_start = id_start
        self._allocator = IdAllocator(window=window)
        self._follower = follower
        self._campaign = campaign
        self._clock = clock
        self._era = 0  # the era that the allocator belongs to
        self._wanted = 0  # the size of the largest request that waits for a window

    @property
    def next(self) -> int:
        return self._allocator.next

    def begin_era(self, era: int, fence: int) -> None:
        """Start at the predecessor's `fence`."""
        self._era = era
        self._allocator.begin(fence)

    def next_fence(self) -> int | None:
        """Return the fence to append now, or None if the window is large enough."""
        self._allocator.skip_to(self._follower.view.largest_id + 1)
        return self._allocator.next_fence(self._wanted)

    def extend(self, fence: int) -> None:
        """Extend the window to `fence`, which the rooted log has recorded for this era."""
        self._allocator.extend(fence)
        self._wanted = 0

    async def alloc_id(self, count: int, *, timeout_s: float = 2.0) -> tuple[int, int]:
        """Allocate `count` consecutive ids, and return the first one and the era.

        Raises NotLeaseHolder, or DeadlineExceeded if no window could be fenced in time.
        """
        if not 0 < count <= ID_COUNT_MAX:
            raise UsageError(f"between 1 and {ID_COUNT_MAX} ids at a time, not {count}")
        try:
            async with asyncio.timeout(timeout_s):
                while True:
                    era = self._campaign.serving_era(self._clock.monotonic_ns())
                    self._allocator.skip_to(self._follower.view.largest_id + 1)
                    # Until `begin_era` is called, the allocator still has the window of an earlier one.
                    first = self._allocator.take(count) if era == self._era else None
                    # Ask for the next window before this one is used up, so that few requests have to wait.
                    if self._allocator.next_fence() is not None:
                        self._campaign.wanted.set()
                    if first is not None:
                        return first, era
                    self._wanted = max(self._wanted, count)
                    self._campaign.wanted.set()
                    await self._follower.changed.wait()
        except TimeoutError:
            raise DeadlineExceeded("no window of ids could be fenced in time") from None
