"""Rebuilds the lost replicas of this store, by repeatedly taking the step that `lost_replicas.py` chooses.

A step asks the region's leader for a membership change, as an operator would. This also works with leaders of the
previous release, and after a crash the next step is derived from the region's current members. The data arrives between
the steps, in an ordinary Raft snapshot. This module has no timer: the caller calls `run` periodically while a replica
is lost.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from nokv.errors import NoKVError, RegionNotFound, Unavailable
from nokv.raftstore.plans.rebuild import LostReplica, RebuildStep, is_missed, next_step
from nokv.region import Peer, PeerRole, Region

if TYPE_CHECKING:
    from nokv.raftstore.control_port import ControlPort
    from nokv.raftstore.peer_stores import PeerStores
    from nokv.raftstore.store import RegionStore

__all__ = ["ReplicaRebuilder"]

logger = logging.getLogger("nokv.raftstore")


class ReplicaRebuilder:
    def __init__(self, store: RegionStore, truth: ControlPort, peers: PeerStores) -> None:
        self._store = store
        self._truth = truth
        self._peers = peers
        self.obstacles: dict[int, str] = {}
        """For each region, the reason why its last step failed."""

    @property
    def has_work(self) -> bool:
        return any(replica.needs_rebuild for replica in self._store.lost)

    async def run(self) -> None:
        """Take one step for each lost replica. A step that fails is tried again in the next call."""
        for lost in self._store.lost:
            if not lost.needs_rebuild:
                continue
            try:
                await self._step(lost)
            except NoKVError as error:
                if self.obstacles.get(lost.region_id) != str(error):
                    logger.info("region %d cannot be rebuilt yet: %s", lost.region_id, error)
                self.obstacles[lost.region_id] = str(error)
            else:
                self.obstacles.pop(lost.region_id, None)

    async def _step(self, lost: LostReplica) -> None:
        store, region_id = self._store, lost.region_id
        known = await self._truth.region_known(region_id)
        if known is not None and is_missed(known, lost.peer_id):
            store.lost.asked(region_id)
        try:
            region, leader = await self._leader(region_id, known)
        except NoKVError:
            if not await self._was_merged(region_id):
                raise
            store.replicas.leave(lost)
            logger.info("region %d has become a part of its neighbour: peer %d is not needed", region_id, lost.peer_id)
            return
        peer = store.router.find(region_id)
        hosted = peer.peer_id if peer is not None and peer.hosted else 0
        step = next_step(region, store.store_id, lost, hosted_peer=hosted)
        match step:
            case RebuildStep.REMOVE:
                async with self._peers.at(leader) as other:
                    await other.remove_peer(region_id, lost.peer_id)
                logger.info("region %d: peer %d, which forgot its log, has left", region_id, lost.peer_id)
            case RebuildStep.JOIN:
                learner = Peer(await self._truth.alloc_id(), store.store_id, PeerRole.LEARNER)
                async with self._peers.at(leader) as other:
                    await other.add_peer(region_id, learner, store.address)
                logger.info("region %d: peer %d joins and gets the data", region_id, learner.peer_id)
            case RebuildStep.PROMOTE:
                async with self._peers.at(leader) as other:
                    await other.promote(region_id, hosted)
                logger.info("region %d: peer %d has the data and is a voter", region_id, hosted)
            case RebuildStep.DONE:
                store.lost.settled(region_id)
                logger.info("region %d has a full replica here again", region_id)
            case RebuildStep.LEFT:
                store.replicas.leave(lost)
                logger.info("region %d has left this store: peer %d was removed", region_id, lost.peer_id)
            case RebuildStep.STUCK:
                raise Unavailable("no other voter of the region has its data", hint="nokv region recover")

    async def _was_merged(self, region_id: int) -> bool:
        here = self._store.meta.region(region_id)
        if here is None:
            return False
        for peer in here.peers:
            address = self._store.address_of(peer.store_id)
            if peer.store_id != self._store.store_id and address:
                with suppress(NoKVError):  # another store may know
                    end = await self._peers.end_of(address, region_id)
                    if end is not None and not here.epoch.is_recovered_since(end[0].epoch):
                        return True
        return False

    async def _leader(self, region_id: int, known: Region | None) -> tuple[Region, str]:
        """Return the region's descriptor as its leader has it, and the leader's address."""
        store = self._store
        here = store.meta.region(region_id)
        stores = {peer.store_id for region in (known, here) if region is not None for peer in region.peers}
        stores.discard(store.store_id)
        last: NoKVError = RegionNotFound(f"no other store is known to have region {region_id}", region_id=region_id)
        for store_id in sorted(stores):
            address = store.address_of(store_id)
            try:
                region, leader_store = await self._peers.leader_of(address, region_id)
                if region is None:
                    continue
                if leader_store not in (0, store_id):
                    address, store_id = store.address_of(leader_store), leader_store
                    region, leader_store = await self._peers.leader_of(address, region_id)
                if region is not None and leader_store == store_id:
                    return region, address
                last = Unavailable(f"region {region_id} has no leader")
            except NoKVError as error:
                last = error
        raise last
