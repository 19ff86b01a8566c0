"""Carries out the split of a region that this store leads.

1. Get new ids from the coordinator.
2. Publish the plan to the meta-root. Nothing is proposed without it.
3. Propose the entry to the region's Raft log, which decides the outcome (replica/applier.py).

If the entry has no effect, the plan is cancelled. events.py handles the consequences of applying it. Everything runs on
one event loop.

A *copy* is the transfer of a region's data to a replica that needs a snapshot. A large region is first divided into
*parts*, which are copied one by one (plans/catch_up.py).
"""

import asyncio
import logging
import math
from collections.abc import Callable
from dataclasses import dataclass

from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.data.sizes import middle_key, region_size
from nokv.cluster.raftstore.hosting.loads import RegionLoads
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.hosting.sizes import RegionSizes
from nokv.cluster.raftstore.operations.hotkeys import NOTED_MIN, KeyNotes, load_middle
from nokv.cluster.raftstore.operations.publisher import CHANGE_TIMEOUT_S, ON_REQUEST, EventPublisher
from nokv.cluster.raftstore.options import SizeLimits
from nokv.cluster.raftstore.plans.catch_up import CatchUps, Copy, CopyState
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.raftstore.tasks import StoreTasks, next_period
from nokv.cluster.raftstore.topology.changes import RegionTopology
from nokv.engine.db import DB
from nokv.errors import Busy, Indeterminate, NoKVError, NotSupported, PreconditionFailed
from nokv.rpc.region import Boundary, Region

logger = logging.getLogger("nokv.raftstore")

CHECK_S = 1.0
PART_FILL = 0.9
"""A part is cut to this share of its limit, because its size is an estimate, and it grows until it is exported."""
COOLDOWN_NS = 60_000_000_000
"""A region that could not be split is tried again after this time."""
BUSY_CHECKS = 5
"""A region must be busy in this many consecutive checks before it is split."""
NOTE_S = 1.0
"""The keys of a busy region's requests are sampled for this long, to find the middle of its load."""
HOT_COOLDOWN_NS = 300_000_000_000
"""If a split would not divide a region's load, the region is checked again after this time."""


@dataclass(eq=False, repr=False, kw_only=True)
class Splitter:
    """Splits the regions that this store leads, on request or automatically."""

    db: DB
    router: Router
    topology: RegionTopology
    catch_ups: CatchUps
    sizes: RegionSizes
    loads: RegionLoads
    size_limits: Callable[[], SizeLimits]
    runtime: Runtime
    tasks: StoreTasks
    control: ControlPort
    publisher: EventPublisher

    def __post_init__(self) -> None:
        self._cooldown_until_ns: dict[int, int] = {}  # regions whose automatic split has failed
        self._hot_until_ns: dict[int, int] = {}  # regions whose load cannot be divided
        self._automatic_split = asyncio.Lock()  # A region may be both large and busy, so these splits take turns.

    async def split(
        self,
        region_id: int,
        key: bytes,
        timeout_s: float = CHANGE_TIMEOUT_S,
        boundary: Boundary = Boundary.OPERATOR,
        reason: str = ON_REQUEST,
        share: float = 0.5,
    ) -> tuple[Region, Region]:
        """Split a region at `key`, and return its new descriptor and that of the child.

        An empty key leaves this `share` of the bytes in the region. Any error except Indeterminate means that the
        region is unchanged.
        """
        region = self.topology.check_split(region_id)
        if not key:
            key = await self.tasks.in_thread(lambda: middle_key(self.db, region, share))
        first_id = await self.control.alloc_id(1 + len(region.peers))  # for the child, and for each of its peers
        split = self.topology.plan_split(region_id, key, first_id, boundary)
        if split.epoch != region.epoch:
            raise Busy(f"region {region_id} has changed meanwhile")
        await self.publisher.carry_out(split, region, timeout_s, reason)
        children = [region for region in self.router.descendants_of(region_id) if region.region_id == split.child_id]
        if not children:
            raise Indeterminate(f"region {region_id} was split, and its other part is not here any more")
        return self.router.hosted(region_id).region, children[0]

    # -- dividing for a copy ------------------------------------------------------------------------------------------
    async def split_for_copy(
        self, region_id: int, key: bytes = b"", timeout_s: float = CHANGE_TIMEOUT_S, share: float = 0.5
    ) -> tuple[Region, Region]:
        """Like `split`, but the two regions may join again."""
        return await self.split(region_id, key, timeout_s, Boundary.AUTOMATIC, "the region is copied in parts", share)

    async def shrink(self, region_id: int, *, one_part: bool = False) -> bool:
        """Split a region until it is small enough to be copied. Return False if it cannot become that small.

        Halving leaves regions of all sizes, from which a coordinator can choose what to move. With `one_part`, the
        region keeps only its lowest part, and the rest becomes a single new region. That suits a copy of all keys: it
        needs the fewest parts, and the writes to the rest still share their Raft entries.
        """

        def parts_needed() -> int:
            size = region_size(self.db, self.router.hosted(region_id).region, quick=True).used_bytes
            part_bytes = self.size_limits().part_bytes
            return math.ceil(size / (PART_FILL * part_bytes)) if 0 < part_bytes < size else 1

        while parts_needed() > 1:
            try:
                async with self._automatic_split:
                    if (parts := parts_needed()) > 1:
                        await self.split_for_copy(region_id, share=1 / parts if one_part else 0.5)
            except (PreconditionFailed, NotSupported) as error:
                logger.warning("region %d is replicated in one piece: %s", region_id, error)
                return False
        return True

    async def divide(self, copy: Copy) -> None:
        """Shrink the region of a copy in the state DIVIDING, and try again for as long as it stays in that state."""
        while copy.state is CopyState.DIVIDING:
            try:
                is_small = await self.shrink(copy.region_id, one_part=True)
            except NoKVError as error:
                self.catch_ups.division_failed(copy, self.runtime.now_ns(), may_retry=True)
                if copy.cannot_be_divided:
                    logger.warning("region %d is replicated in one piece: %s", copy.region_id, error)
                await next_period(CHECK_S)
                continue
            if is_small:
                self.catch_ups.divided(copy)
            else:
                self.catch_ups.division_failed(copy, self.runtime.now_ns(), may_retry=False)

    # -- automatic splits ---------------------------------------------------------------------------------------------
    async def split_large(self) -> None:
        """Run forever, and halve the regions that are too large to serve, one at a time."""
        while True:
            await next_period(CHECK_S)
            above_bytes = self.size_limits().split_bytes
            for peer in self.router.leaders.led():
                if 0 < above_bytes < self.sizes.of(peer.region_id).used_bytes and self._may_split(peer):
                    await self._split_if_large(peer, above_bytes)

    def _may_split(self, peer: StorePeer) -> bool:
        """Return True if the region may be split automatically now.

        A region that is still getting its replicas, for example after a promotion, has to finish that first.
        """
        if not peer.hosted:
            return False
        has_cooled_down = self._cooldown_until_ns.get(peer.region_id, 0) <= self.runtime.now_ns()
        if not has_cooled_down or not peer.changes_nothing:
            return False
        voters = len(peer.region.voters())
        has_learner = voters != len(peer.region.peers)
        return voters > 1 and not has_learner

    async def _split_if_large(self, peer: StorePeer, above_bytes: int) -> None:
        db, region = self.db, peer.region
        size = await self.tasks.in_thread(lambda: region_size(db, region))  # the cached size may be outdated
        if size.used_bytes <= above_bytes:
            return
        await self._split_by_itself(peer, region, b"", Boundary.AUTOMATIC, f"{size.used_bytes // 1_000_000} MB")

    async def split_busy(self, above_ops: int) -> None:
        """Run forever, and split the regions with more than `above_ops` operations per second, one at a time."""
        checks: dict[int, int] = {}  # busy region -> the number of consecutive checks that found it busy
        while True:
            await next_period(CHECK_S)
            checks = {region_id: checks.get(region_id, 0) + 1 for region_id in self.loads.busy(above_ops)}
            for region_id in [region_id for region_id, seen in checks.items() if seen >= BUSY_CHECKS]:
                peer = self.router.find(region_id)
                if peer is not None and self._may_split_load(peer):
                    await self._split_load(peer)
                    checks[region_id] = 0

    def _may_split_load(self, peer: StorePeer) -> bool:
        has_cooled_down = self._hot_until_ns.get(peer.region_id, 0) <= self.runtime.now_ns()
        return has_cooled_down and self._may_split(peer)

    async def _split_load(self, peer: StorePeer) -> None:
        """Sample the keys of a busy region, and split it at the middle of its load if that would help."""
        region, notes = peer.region, KeyNotes()
        peer.requests.note = notes.note
        try:
            await asyncio.sleep(NOTE_S)
        finally:
            peer.requests.note = None
        if len(notes.keys) < NOTED_MIN:
            return  # the load has gone
        key, problem = load_middle(notes.keys)
        operations = f"{sum(self.loads.of(region.region_id)):,} operations a second"
        if problem:
            self._hot_until_ns[region.region_id] = self.runtime.now_ns() + HOT_COOLDOWN_NS
            text = "region %d has %s, and a split would not help: %s; `nokv hot` lists its busiest keys"
            logger.warning(text, region.region_id, operations, problem)
        else:
            await self._split_by_itself(peer, region, key, Boundary.LOAD, operations)

    async def _split_by_itself(
        self, peer: StorePeer, region: Region, key: bytes, boundary: Boundary, what: str
    ) -> None:
        """Make an automatic split and log its result. `what` describes the region's size or load for the log.

        An empty `key` halves the region by size. Nothing happens if it has changed since `region` was its descriptor.
        """
        async with self._automatic_split:
            if not self._may_split(peer) or peer.region.epoch != region.epoch:
                return
            try:
                _, child = await self.split(region.region_id, key, boundary=boundary, reason=f"the region has {what}")
            except NoKVError as error:
                self._cooldown_until_ns[region.region_id] = self.runtime.now_ns() + COOLDOWN_NS
                logger.warning("region %d has %s and cannot be split now: %s", region.region_id, what, error)
            else:
                self._cooldown_until_ns.pop(region.region_id, None)
                logger.info("region %d had %s: region %d has a part of it now", region.region_id, what, child.region_id)
