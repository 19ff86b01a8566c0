"""Rebuilds the lost replicas of this store, by repeatedly taking the step that plans/rebuild.py chooses.

A step asks the region's leader for a membership change, as an operator would. After a crash, the next step is derived
from the region's current members. The data arrives between the steps, in an ordinary Raft snapshot. Everything runs on
one event loop.

A replica is *lost* if it may have forgotten votes or entries. The *truth* is the cluster's metadata in the meta-root.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from nokv.cluster.clients.store import StoreCalls
from nokv.cluster.control import ReplicaProblem
from nokv.cluster.raftstore.control.heartbeats import Heartbeats
from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.hosting.replicas import Replicas
from nokv.cluster.raftstore.operations.publisher import CHANGE_TIMEOUT_S
from nokv.cluster.raftstore.options import SizeLimits
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.plans.rebuild import LostReplica, RebuildStep, is_missed, next_step, split_off
from nokv.cluster.raftstore.storage import Storage
from nokv.cluster.raftstore.tasks import next_period
from nokv.errors import NoKVError, PreconditionFailed, RegionNotFound, Unavailable
from nokv.rpc.region import Peer, PeerRole, Region

logger = logging.getLogger("nokv.raftstore")

PAUSE_S = 0.5
"""The pause between two rounds, each of which takes one step for every lost replica."""


class ReplicaRebuilder:
    """Rebuilds the replicas in `storage.lost`, and remembers what keeps each from its next step."""

    def __init__(
        self,
        storage: Storage,
        replicas: Replicas,
        truth: ControlPort,
        heartbeats: Heartbeats,
        peers: PeerStores,
        limits: Callable[[], SizeLimits],
    ) -> None:
        self._storage = storage
        self._replicas = replicas
        self._truth = truth
        self._heartbeats = heartbeats
        self._peers = peers
        self._limits = limits
        self._obstacles: dict[int, str] = {}  # for each region, the reason why its last step failed

    async def run(self) -> None:
        """Run forever, once the meta-root has registered the store."""
        await self._heartbeats.registered.wait()
        while True:
            await next_period(PAUSE_S if self._storage.lost else 2 * PAUSE_S)
            try:
                await self._step_all()
            except Exception:  # the replica is still reported as lost, and the next round tries again
                logger.exception("filling lost replicas again failed in a way that is not known")

    def problems(self) -> list[ReplicaProblem]:
        """Return a description of each lost replica. Such replicas neither vote nor serve."""
        found = []
        for lost in self._storage.lost:
            obstacle = self._obstacles.get(lost.region_id, "")
            detail = f"{lost.text} (now: {obstacle})" if obstacle else lost.text
            found.append(ReplicaProblem(lost.region_id, lost.peer_id, detail))
        return found

    async def _step_all(self) -> None:
        """Take one step for each lost replica. A step that fails is tried again in the next call."""
        for lost in self._storage.lost:
            if not lost.needs_rebuild:
                continue
            try:
                await self._step(lost)
            except NoKVError as error:
                if self._obstacles.get(lost.region_id) != str(error):
                    logger.info("region %d cannot be rebuilt yet: %s", lost.region_id, error)
                self._obstacles[lost.region_id] = str(error)
            else:
                self._obstacles.pop(lost.region_id, None)

    async def _step(self, lost: LostReplica) -> None:
        """Take the next step for one lost replica. Raises a NoKVError if that is not possible now."""
        storage, region_id = self._storage, lost.region_id

        # 1. Record the wish for a new replica first. After the removal, nothing else shows that the store wants one.
        known = await self._truth.region_known(region_id)
        if known is not None and is_missed(known, lost.peer_id):
            storage.lost.asked(region_id, known)

        # 2. Find the leader. A region that was merged away has none, and needs no rebuild.
        try:
            region, leader = await self._leader(region_id, known)
        except NoKVError:
            if not await self._was_merged(region_id, known):
                raise
            await self._pass_on(lost, None)
            self._replicas.leave(lost)
            logger.info("region %d has become a part of its neighbour: peer %d is not needed", region_id, lost.peer_id)
            return

        # 3. Take the step that the leader's descriptor calls for.
        peer = self._replicas.router.find(region_id)
        hosted = peer.peer_id if peer is not None and peer.hosted else 0  # the local peer with data, or 0
        step = next_step(region, storage.store_id, lost, hosted_peer=hosted)
        match step:
            case RebuildStep.REMOVE if not self._heartbeats.has_reported_loss:
                # A coordinator that knows of no loss would take the removal for an operator's wish for fewer replicas.
                self._heartbeats.soon()
            case RebuildStep.REMOVE:
                await self._shrink(region_id, leader)
                async with self._peers.at(leader) as other:
                    await other.remove_peer(region_id, lost.peer_id)
                logger.info("region %d: peer %d, which forgot its log, has left", region_id, lost.peer_id)
            case RebuildStep.JOIN:
                learner = Peer(await self._truth.alloc_id(), storage.store_id, PeerRole.LEARNER)
                async with self._peers.at(leader) as other:
                    # Parts may have joined since the removal. As a move, the copy can be divided again.
                    is_large = await self._is_large(region_id, other)
                    stores = [*region.voter_stores(), storage.store_id] if is_large else []
                    await other.add_peer(region_id, learner, storage.address, destination=sorted(stores))
                logger.info("region %d: peer %d joins and gets the data", region_id, learner.peer_id)
            case RebuildStep.PROMOTE:
                async with self._peers.at(leader) as other:
                    await other.promote(region_id, hosted)
                logger.info("region %d: peer %d has the data and is a voter", region_id, hosted)
            case RebuildStep.DONE:
                await self._pass_on(lost, region)
                storage.lost.settled(region_id)
                logger.info("region %d has a full replica here again", region_id)
            case RebuildStep.LEFT:
                self._replicas.leave(lost)
                logger.info("region %d has left this store: peer %d was removed", region_id, lost.peer_id)
            case RebuildStep.STUCK:
                raise Unavailable("no other voter of the region has its data", hint="nokv region recover")

    async def _pass_on(self, lost: LostReplica, rebuilt: Region | None) -> None:
        """Begin to rebuild the other regions that have keys of the lost replica now, and lack a voter here.

        `rebuilt` is the leader's descriptor of its own region, or None if that was merged away.
        """
        storage, wanted = self._storage, lost.wanted
        if wanted is None or (rebuilt and (rebuilt.start_key, rebuilt.end_key) == (wanted.start_key, wanted.end_key)):
            return
        regions = await self._truth.all_regions()
        for own in (region for region in regions if region.region_id == lost.region_id):
            if rebuilt is None or own.epoch < rebuilt.epoch:
                raise Unavailable(f"the latest change of region {lost.region_id} is not in the rooted log yet")
        for region in split_off(wanted, regions, storage.store_id):
            keys = replace(region, peers=wanted.peers)
            if (known := storage.lost.find(region.region_id)) is None:
                storage.lost.add(LostReplica(region.region_id, lost.peer_id, lost.reason).wanting(keys))
            elif known.asked:
                storage.lost.asked(region.region_id, keys)

    async def _shrink(self, region_id: int, leader: str) -> None:
        """Have a large region halved while the lost peer is a member. Each new region is then rebuilt on its own."""
        async with self._peers.at(leader) as other:
            with suppress(PreconditionFailed):  # A region without a middle is copied in one piece.
                while await self._is_large(region_id, other):
                    # An empty key lets the leader choose the middle.
                    await other.split_region(region_id, b"", CHANGE_TIMEOUT_S, for_copy=True)

    async def _is_large(self, region_id: int, leader: StoreCalls) -> bool:
        """Return True if this store joins regions, and this one is too large to be copied in one piece."""
        limits = self._limits()
        return limits.join_bytes > 0 and (await leader.region_status(region_id)).used_bytes > limits.part_bytes

    async def _was_merged(self, region_id: int, known: Region | None) -> bool:
        """Return True if another store has seen the region being merged away, and no recovery has undone that."""
        here = self._storage.meta.region(region_id) or known
        members = set() if here is None else here.stores() - {self._storage.store_id}  # A tombstone names no others.
        for store_id in sorted(members) or self._storage.other_stores.ids():
            address = self._storage.other_stores.address_of(store_id)
            if store_id != self._storage.store_id and address:
                with suppress(NoKVError):  # another store may know
                    end = await self._peers.end_of(address, region_id)
                    if end is None:
                        continue
                    last_region, _target_id = end
                    if not (here and here.epoch.is_recovered_since(last_region.epoch)):
                        return True
        return False

    async def _leader(self, region_id: int, known: Region | None) -> tuple[Region, str]:
        """Return the region's descriptor as its leader has it, and the leader's address."""
        storage = self._storage
        here = storage.meta.region(region_id)
        stores = {peer.store_id for region in (known, here) if region is not None for peer in region.peers}
        stores.discard(storage.store_id)
        last: NoKVError = RegionNotFound(f"no other store is known to have region {region_id}", region_id=region_id)
        for store_id in sorted(stores):
            # Ask a member, and then the leader that it names. Only a store that names itself is believed.
            address = storage.other_stores.address_of(store_id)
            try:
                region, leader_store = await self._peers.leader_of(address, region_id)
                if region is None:
                    continue
                if leader_store not in (0, store_id):  # 0 means that the member knows no leader.
                    address, store_id = storage.other_stores.address_of(leader_store), leader_store
                    region, leader_store = await self._peers.leader_of(address, region_id)
                if region is not None and leader_store == store_id:
                    return region, address
                last = Unavailable(f"region {region_id} has no leader")
            except NoKVError as error:
                last = error
        raise last
