"""Carries out the merge of two neighbouring regions, on the store that leads the target.

1. Move the source's leadership to this store.
2. Publish the plan to the meta-root. Nothing is proposed without it.
3. Propose the entries to the Raft logs of both regions, which decide the outcome (topology/merges.py).

The *target* takes over the keys of the *source*. The source is *frozen* meanwhile, which means that it serves nothing,
and it *thaws* if the merge fails.

If the entries have no effect, the plan is cancelled. Everything runs on one event loop.
joiner.py chooses the automatic merges.
"""

import asyncio
from contextlib import suppress

from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.operations.publisher import CHANGE_TIMEOUT_S, ON_REQUEST, EventPublisher
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.plans.membership import HEARD_WITHIN_S, MembersMissing
from nokv.cluster.raftstore.plans.merge import MergePlan
from nokv.cluster.raftstore.tasks import wait_until
from nokv.cluster.raftstore.topology.changes import RegionTopology
from nokv.cluster.raftstore.topology.merges import Merges
from nokv.env import Clock
from nokv.errors import Busy, DeadlineExceeded, Indeterminate, NoKVError, NotLeader, PreconditionFailed
from nokv.rpc.region import Region

LEAD_S = 3.0
"""The time limit for moving the source's leadership to this store."""
THAW_S = 3.0
"""After a failed merge, the caller waits this long for the source to serve again."""
RETRY_S = 0.02


class Merger:
    """Merges regions into a target that this store leads."""

    def __init__(
        self,
        router: Router,
        topology: RegionTopology,
        merges: Merges,
        clock: Clock,
        peers: PeerStores,
        publisher: EventPublisher,
    ) -> None:
        self._router = router
        self._topology = topology
        self._merges = merges
        self._clock = clock
        self._peers = peers
        self._publisher = publisher

    async def merge(
        self, target_id: int, source_id: int, timeout_s: float = CHANGE_TIMEOUT_S, reason: str = ON_REQUEST
    ) -> Region:
        """Merge the source into the target, and return the merged region.

        Any error except Indeterminate means that the regions were not merged.
        """
        self._router.leading(target_id)  # This raises unless this store leads the target.
        source = self._router.find(source_id)
        if source is None or not source.hosted:
            raise PreconditionFailed(
                f"region {target_id} has a replica on store {self._router.store_id}, "
                f"and region {source_id} has none there",
                hint="only regions on the same stores can be merged: move the replicas of one of them first",
            )
        plan = await self._plan(target_id, source_id)
        try:
            return await self._publisher.carry_out(plan, plan.target, timeout_s, reason)
        except NoKVError as error:
            if not isinstance(error, Indeterminate):
                with suppress(DeadlineExceeded):  # The source's leader thaws it, now or later.
                    await wait_until(self._clock, lambda: not self._merges.is_frozen(source_id), THAW_S, "no thaw")
            raise

    async def _plan(self, target_id: int, source_id: int) -> MergePlan:
        """Return the plan once this store leads both regions and has heard from all of their replicas."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + HEARD_WITHIN_S
        while True:
            try:
                await self._lead(source_id)
                return self._topology.plan_merge(target_id, source_id)
            except MembersMissing, Busy:
                if loop.time() >= deadline:
                    raise
            await asyncio.sleep(RETRY_S)

    async def _lead(self, source_id: int) -> None:
        """Make this store the leader of the source. Raises Busy if that is not possible now."""
        source = self._router.hosted(source_id)
        if source.is_leader:
            return
        leader = source.leader
        address = source.address_of(leader)
        if not address:
            raise Busy(f"region {source_id} has no leader now")
        try:
            async with self._peers.at(address) as other:
                await other.transfer_leader(source_id, source.peer_id, reason="the region is about to be merged")
            await wait_until(self._clock, lambda: source.is_leader, LEAD_S, f"region {source_id} is not led from here")
        except (DeadlineExceeded, NotLeader) as error:
            raise Busy(str(error)) from error
