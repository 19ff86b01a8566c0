"""Carries out the merge of two neighbouring regions, on the store that leads the target.

1. Move the source's leadership to this store.
2. Publish the plan to the meta-root. Nothing is proposed without it.
3. Propose the entries to the Raft logs of both regions, which decide the outcome (apply.py).

If the entries have no effect, the plan is cancelled. apply.py handles the consequences of applying them. Everything
runs on one event loop.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

from nokv.errors import Busy, DeadlineExceeded, Indeterminate, NoKVError, NotLeader, PreconditionFailed, Unavailable
from nokv.metaroot.events import RegionMergeCancelled
from nokv.raftstore.membership.plan import HEARD_WITHIN_S, MembersMissing
from nokv.raftstore.tasks import wait_until

if TYPE_CHECKING:
    from nokv.raftstore.control.publisher import EventPublishing
    from nokv.raftstore.merge.plan import MergePlan
    from nokv.raftstore.peer_stores import PeerStores
    from nokv.raftstore.store import RegionStore
    from nokv.region import Region

__all__ = ["Merger"]

logger = logging.getLogger("nokv.raftstore")

LEAD_S = 3.0
"""The time limit for moving the source's leadership to this store."""
THAW_S = 3.0
AGAIN_S = 0.02


class Merger:
    """Merges regions into a target that this store leads."""

    def __init__(self, store: RegionStore, peers: PeerStores, publishing: EventPublishing) -> None:
        self._store = store
        self._peers = peers
        self._publishing = publishing

    async def merge(self, target_id: int, source_id: int, timeout_ms: int) -> Region:
        """Merge the source into the target, and return the merged region.

        Any error except Indeterminate means that the regions were not merged.
        """
        store = self._store
        target = store.router.hosted(target_id)
        if not target.is_leader:
            raise target.not_leader()
        source = store.router.find(source_id)
        if source is None or not source.hosted:
            raise PreconditionFailed(
                f"region {target_id} has a replica on store {store.store_id}, and region {source_id} has none there",
                hint="only regions on the same stores can be merged: move the replicas of one of them first",
            )
        plan = await self._plan(target_id, source_id)
        try:
            await self._publishing.publish_planned(plan, plan.target, needed=True)
            return await self._propose(plan, timeout_ms)
        except NoKVError as error:
            if not isinstance(error, Indeterminate):
                await self._take_back(plan, error)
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
            await self._peers.transfer_leader(address, source_id, source.peer_id)
            await wait_until(store.clock, lambda: source.is_leader, LEAD_S, f"region {source_id} is not led from here")
        except (DeadlineExceeded, NotLeader) as error:
            raise Busy(str(error)) from error

    async def _propose(self, plan: MergePlan, timeout_ms: int) -> Region:
        ended: asyncio.Future[Region] = asyncio.get_running_loop().create_future()

        def done(error: NoKVError | None, region: Region | None) -> None:
            if ended.done():
                return  # the caller has given up
            if error is not None:
                ended.set_exception(error)
            else:
                assert region is not None
                ended.set_result(region)

        self._store.topology.propose_merge(plan, timeout_ms, done)
        return await ended

    async def _take_back(self, plan: MergePlan, cause: NoKVError) -> None:
        """Cancel the plan of a failed merge, and wait briefly for the source to serve again.

        The source's leader thaws the source. If the cancellation fails, the meta-root drops the plan when it learns of
        the thaw.
        """
        merge, store = plan.merge, self._store
        logger.info("region %d does not become a part of region %d: %s", merge.source_id, merge.target_id, cause)
        try:
            await self._publishing.cancel(RegionMergeCancelled(plan.transition_id, merge.target_id))
            frozen = store.merges.is_frozen
            await wait_until(store.clock, lambda: not frozen(merge.source_id), THAW_S, "the source waits")
        except (DeadlineExceeded, Unavailable, PreconditionFailed) as error:
            logger.info("region %d: the plan to merge it stays for now: %s", merge.source_id, error)
