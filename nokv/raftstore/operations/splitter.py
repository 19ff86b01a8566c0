"""Carries out the split of a region that this store leads.

1. Get new ids from the coordinator.
2. Publish the plan to the meta-root. Nothing is proposed without it.
3. Propose the entry to the region's Raft log, which decides the outcome (replica/applier.py).

If the entry has no effect, the plan is cancelled. events.py handles the consequences of applying it. Everything runs on
one event loop.
"""

from __future__ import annotations

import asyncio
import logging

from nokv.errors import Busy, Indeterminate, NoKVError, NotSupported, PreconditionFailed
from nokv.raftstore.control_port import ControlPort
from nokv.raftstore.data.sizes import middle_key, region_size
from nokv.raftstore.operations.hotkeys import NOTED_MIN, KeyNotes, load_middle
from nokv.raftstore.operations.publisher import CHANGE_TIMEOUT_S, ON_REQUEST, EventPublisher
from nokv.raftstore.plans.catch_up import Copy, CopyState
from nokv.raftstore.replica.peer import StorePeer
from nokv.raftstore.store import RegionStore
from nokv.raftstore.tasks import StoreTasks
from nokv.region import Boundary, Region

__all__ = ["Splitter"]

logger = logging.getLogger("nokv.raftstore")

CHECK_S = 1.0
REST_NS = 60_000_000_000
"""A region that could not be split is tried again after this time."""
BUSY_CHECKS = 5
"""A region must be busy in this many consecutive checks before it is split."""
NOTE_S = 1.0
HOT_REST_NS = 300_000_000_000
"""If a split would not divide a region's load, the region is checked again after this time."""


class Splitter:
    """Splits the regions that this store leads, on request or automatically."""

    def __init__(self, store: RegionStore, tasks: StoreTasks, ids: ControlPort, publisher: EventPublisher) -> None:
        self._store = store
        self._tasks = tasks
        self._ids = ids
        self._publisher = publisher
        self._rests_until_ns: dict[int, int] = {}  # regions whose automatic split has failed
        self._hot_until_ns: dict[int, int] = {}  # regions whose load cannot be divided
        self._one = asyncio.Lock()  # a region may be both large and busy, so automatic splits run one at a time

    async def split(
        self,
        region_id: int,
        key: bytes,
        timeout_s: float = CHANGE_TIMEOUT_S,
        boundary: Boundary = Boundary.OPERATOR,
        reason: str = ON_REQUEST,
    ) -> tuple[Region, Region]:
        """Split a region at `key`, and return its new descriptor and that of the child.

        An empty key splits the region into halves of equal size. Any error except Indeterminate means that the region
        is unchanged.
        """
        topology = self._store.topology
        region = topology.check_split(region_id)
        if not key:
            key = await self._tasks.in_thread(lambda: middle_key(self._store.storage.db, region))
        first_id = await self._ids.alloc_id(1 + len(region.peers))
        split = topology.plan_split(region_id, key, first_id, boundary)
        if split.epoch != region.epoch:
            raise Busy(f"region {region_id} has changed meanwhile")
        await self._publisher.carry_out(split, region, timeout_s, reason)
        children = [region for region in self._store.router.out_of(region_id) if region.region_id == split.child_id]
        if not children:
            raise Indeterminate(f"region {region_id} was split, and its other part is not here any more")
        return self._store.router.hosted(region_id).region, children[0]

    # -- dividing for a copy ------------------------------------------------------------------------------------------
    async def split_for_copy(
        self, region_id: int, key: bytes = b"", timeout_s: float = CHANGE_TIMEOUT_S
    ) -> tuple[Region, Region]:
        """Like `split`, but the two regions may join again."""
        return await self.split(region_id, key, timeout_s, Boundary.AUTOMATIC, "the region is copied in parts")

    async def shrink(self, region_id: int) -> bool:
        """Halve a region until it is small enough to be copied. Return False if it cannot become that small."""
        store = self._store

        def is_large() -> bool:
            size = region_size(store.storage.db, store.router.hosted(region_id).region, quick=True)
            return 0 < store.size_limits().part_bytes < size.used_bytes

        while is_large():
            try:
                async with self._one:
                    if is_large():
                        await self.split_for_copy(region_id)
            except (PreconditionFailed, NotSupported) as error:
                logger.warning("region %d is replicated in one piece: %s", region_id, error)
                return False
        return True

    async def divide(self, copy: Copy) -> None:
        """Shrink the region of a copy in the state DIVIDING, and try again for as long as it stays in that state."""
        catch_ups = self._store.exports.catch_ups
        while copy.state is CopyState.DIVIDING:
            try:
                is_small = await self.shrink(copy.region_id)
            except NoKVError as error:
                catch_ups.division_failed(copy, self._store.runtime.now_ns(), may_retry=True)
                if copy.cannot_be_divided:
                    logger.warning("region %d is replicated in one piece: %s", copy.region_id, error)
                await asyncio.sleep(CHECK_S)
                continue
            if is_small:
                catch_ups.divided(copy)
            else:
                catch_ups.division_failed(copy, self._store.runtime.now_ns(), may_retry=False)

    # -- automatic splits ---------------------------------------------------------------------------------------------
    async def split_large(self) -> None:
        """Run forever, and halve the regions that are too large to serve, one at a time."""
        while True:
            await asyncio.sleep(CHECK_S)
            above_bytes = self._store.size_limits().split_bytes
            for peer in self._store.leaders.led():
                if 0 < above_bytes < self._store.sizes.of(peer.region_id).used_bytes and self._may_grow_apart(peer):
                    await self._split_if_large(peer, above_bytes)

    def _may_grow_apart(self, peer: StorePeer) -> bool:
        """Return True if the region may be split automatically now.

        A region that is still getting its replicas, for example after a promotion, has to finish that first.
        """
        if not peer.hosted:
            return False
        rested = self._rests_until_ns.get(peer.region_id, 0) <= self._store.runtime.now_ns()
        return rested and peer.changes_nothing and 1 < len(peer.region.voters()) == len(peer.region.peers)

    async def _split_if_large(self, peer: StorePeer, above_bytes: int) -> None:
        db, region = self._store.storage.db, peer.region
        size = await self._tasks.in_thread(lambda: region_size(db, region))  # the cached size may be outdated
        if size.used_bytes <= above_bytes:
            return
        await self._split_by_itself(peer, region, b"", Boundary.AUTOMATIC, f"{size.used_bytes // 1_000_000} MB")

    async def split_busy(self, above_ops: int) -> None:
        """Run forever, and split the regions with more than `above_ops` operations per second, one at a time."""
        checks: dict[int, int] = {}  # busy region -> the number of consecutive checks that found it busy
        while True:
            await asyncio.sleep(CHECK_S)
            checks = {region_id: checks.get(region_id, 0) + 1 for region_id in self._store.loads.busy(above_ops)}
            for region_id in [region_id for region_id, seen in checks.items() if seen >= BUSY_CHECKS]:
                peer = self._store.router.find(region_id)
                if peer is not None and self._may_split_load(peer):
                    await self._split_load(peer)
                    checks[region_id] = 0

    def _may_split_load(self, peer: StorePeer) -> bool:
        rested = self._hot_until_ns.get(peer.region_id, 0) <= self._store.runtime.now_ns()
        return rested and self._may_grow_apart(peer)

    async def _split_load(self, peer: StorePeer) -> None:
        region, notes = peer.region, KeyNotes()
        peer.requests.note = notes.note
        try:
            await asyncio.sleep(NOTE_S)
        finally:
            peer.requests.note = None
        if len(notes.keys) < NOTED_MIN:
            return  # the load has gone
        key, problem = load_middle(notes.keys)
        operations = f"{sum(self._store.loads.of(region.region_id)):,} operations a second"
        if problem:
            self._hot_until_ns[region.region_id] = self._store.runtime.now_ns() + HOT_REST_NS
            text = "region %d has %s, and a split would not help: %s; `nokv hot` lists its busiest keys"
            logger.warning(text, region.region_id, operations, problem)
        else:
            await self._split_by_itself(peer, region, key, Boundary.LOAD, operations)

    async def _split_by_itself(
        self, peer: StorePeer, region: Region, key: bytes, boundary: Boundary, what: str
    ) -> None:
        """Make an automatic split and log its result. `what` describes the region's size or load for the log."""
        async with self._one:
            if not self._may_grow_apart(peer) or peer.region.epoch != region.epoch:
                return
            try:
                _, child = await self.split(region.region_id, key, boundary=boundary, reason=f"the region has {what}")
            except NoKVError as error:
                self._rests_until_ns[region.region_id] = self._store.runtime.now_ns() + REST_NS
                logger.warning("region %d has %s and cannot be split now: %s", region.region_id, what, error)
            else:
                self._rests_until_ns.pop(region.region_id, None)
                logger.info("region %d had %s: region %d has a part of it now", region.region_id, what, child.region_id)
