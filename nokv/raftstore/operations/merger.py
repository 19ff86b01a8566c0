"""Carries out the merge of two neighbouring regions, on the store that leads the target.

1. Move the source's leadership to this store.
2. Publish the plan to the meta-root. Nothing is proposed without it.
3. Propose the entries to the Raft logs of both regions, which decide the outcome (topology/merges.py).

If the entries have no effect, the plan is cancelled. Everything runs on one event loop.

Small neighbours are merged automatically once they have not been written for a while. The leader of the left region
decides from its own replicas, so only regions on the same stores are merged. The coordinator brings idle ones together
(coordinator/replicas.py). Any entry in a region's log, including the one that split it, restarts its waiting time.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from nokv.errors import Busy, DeadlineExceeded, Indeterminate, NoKVError, NotLeader, PreconditionFailed
from nokv.raftstore.operations.publisher import CHANGE_TIMEOUT_S, EventPublisher
from nokv.raftstore.peer_stores import PeerStores
from nokv.raftstore.plans.membership import HEARD_WITHIN_S, MembersMissing
from nokv.raftstore.plans.merge import MergePlan
from nokv.raftstore.replica.peer import StorePeer
from nokv.raftstore.store import RegionStore
from nokv.raftstore.tasks import wait_until
from nokv.region import PeerRole, Region

__all__ = ["Merger", "SmallRegions"]

logger = logging.getLogger("nokv.raftstore")

LEAD_S = 3.0
"""The time limit for moving the source's leadership to this store."""
THAW_S = 3.0
AGAIN_S = 0.02
CHECKS = 10
"""A small region must be unchanged in this many consecutive checks."""


class Merger:
    """Merges regions into a target that this store leads."""

    def __init__(self, store: RegionStore, peers: PeerStores, publisher: EventPublisher) -> None:
        self._store = store
        self._peers = peers
        self._publisher = publisher

    async def merge(self, target_id: int, source_id: int, timeout_s: float = CHANGE_TIMEOUT_S) -> Region:
        """Merge the source into the target, and return the merged region.

        Any error except Indeterminate means that the regions were not merged.
        """
        store = self._store
        store.router.leading(target_id)
        source = store.router.find(source_id)
        if source is None or not source.hosted:
            raise PreconditionFailed(
                f"region {target_id} has a replica on store {store.router.store_id}, "
                f"and region {source_id} has none there",
                hint="only regions on the same stores can be merged: move the replicas of one of them first",
            )
        plan = await self._plan(target_id, source_id)
        try:
            return await self._publisher.carry_out(plan, plan.target, timeout_s)
        except NoKVError as error:
            if not isinstance(error, Indeterminate):
                with suppress(DeadlineExceeded):  # The source's leader thaws it, now or later.
                    await wait_until(
                        store.runtime.clock, lambda: not store.merges.is_frozen(source_id), THAW_S, "no thaw"
                    )
            raise

    async def _plan(self, target_id: int, source_id: int) -> MergePlan:
        """Return the plan once this store leads both regions and has heard from all of their replicas."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + HEARD_WITHIN_S
        while True:
            try:
                await self._lead(source_id)
                return self._store.topology.plan_merge(target_id, source_id)
            except (MembersMissing, Busy):
                if loop.time() >= deadline:
                    raise
            await asyncio.sleep(AGAIN_S)

    async def _lead(self, source_id: int) -> None:
        store, source = self._store, self._store.router.hosted(source_id)
        if source.is_leader:
            return
        leader = source.leader
        address = source.address_of(leader)
        if not address:
            raise Busy(f"region {source_id} has no leader now")
        try:
            async with self._peers.at(address) as other:
                await other.transfer_leader(source_id, source.peer_id, reason="the region is about to be merged")
            await wait_until(
                store.runtime.clock, lambda: source.is_leader, LEAD_S, f"region {source_id} is not led from here"
            )
        except (DeadlineExceeded, NotLeader) as error:
            raise Busy(str(error)) from error


class SmallRegions:
    """Merges two regions whose sizes add up to at most `below_bytes`. `merge(target, source)` returns the result."""

    def __init__(
        self,
        hosted: Callable[[], list[StorePeer]],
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
        target: StorePeer | None = None
        for replica in replicas:
            index, checks = self._unchanged[replica.region.region_id]
            if checks < CHECKS or index != replica.applied_index:
                target = None
            elif target is None or not await self._absorb(target, replica):
                target = replica if replica.is_leader else None

    async def _absorb(self, target: StorePeer, source: StorePeer) -> bool:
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
