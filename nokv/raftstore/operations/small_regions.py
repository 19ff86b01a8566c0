"""Merges neighbouring regions that are small and have not been written for a while.

The leader of the left region decides from its own replicas, so only regions on the same stores are merged. The
coordinator brings idle ones together (coordinator/replicas.py). Any entry in a region's log, including the one that
split it, restarts its waiting time. Everything runs on one event loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

from nokv.errors import NoKVError
from nokv.region import PeerRole, Region

__all__ = ["Replica", "SmallRegions"]

logger = logging.getLogger("nokv.raftstore")

CHECKS = 10
"""A region must be unchanged in this many consecutive checks."""


class Replica(Protocol):
    @property
    def region(self) -> Region: ...
    @property
    def is_leader(self) -> bool: ...
    @property
    def applied_index(self) -> int: ...


class SmallRegions:
    """Merges two regions whose sizes add up to at most `below_bytes`. `merge(target, source)` returns the result."""

    def __init__(
        self,
        hosted: Callable[[], list[Replica]],
        size_of: Callable[[Region], Awaitable[int]],
        merge: Callable[[int, int], Awaitable[Region]],
        below_bytes: int,
    ) -> None:
        self._hosted = hosted
        self._size_of = size_of
        self._merge = merge
        self._below_bytes = below_bytes
        self._unchanged: dict[int, tuple[int, int]] = {}  # region id -> (applied index, checks without a change)

    async def run(self, after_s: float) -> None:
        while True:
            await asyncio.sleep(after_s / CHECKS)
            await self.check()

    async def check(self) -> None:
        replicas = sorted(self._hosted(), key=lambda replica: replica.region.start_key)
        before, self._unchanged = self._unchanged, {}
        for replica in replicas:
            index, checks = before.get(replica.region.region_id, (0, 0))
            checks = checks + 1 if index == replica.applied_index else 0
            self._unchanged[replica.region.region_id] = (replica.applied_index, checks)
        target: Replica | None = None
        for replica in replicas:
            index, checks = self._unchanged[replica.region.region_id]
            if checks < CHECKS or index != replica.applied_index:
                target = None
            elif target is None or not await self._absorb(target, replica):
                target = replica if replica.is_leader else None

    async def _absorb(self, target: Replica, source: Replica) -> bool:
        """Merge `source` into `target` if they fit together, and return whether that happened."""
        left, right = target.region, source.region
        if left.end_key != right.start_key or _stores(left) != _stores(right) or None in _stores(left):
            return False
        try:
            if await self._size_of(left) + await self._size_of(right) > self._below_bytes:
                return False
            await self._merge(left.region_id, right.region_id)
        except NoKVError as error:
            logger.info("regions %d and %d cannot be merged now: %s", left.region_id, right.region_id, error)
            self._unchanged.pop(left.region_id, None)
            return False
        logger.info("region %d was small, and is a part of region %d now", right.region_id, left.region_id)
        return True


def _stores(region: Region) -> set[int | None]:
    """Return the stores of the voters, and None if there is a learner."""
    return {peer.store_id if peer.role is PeerRole.VOTER else None for peer in region.peers}
