"""Asks other stores and the rooted log about the membership of regions, in three cases.

- A local replica finds no leader. It may have been removed in the meantime, which it would not be told. If another
  member knows nothing of the region or was declared lost, the rooted log is asked too. The region may have other
  members by now, or a recovery may have undone the split that created it.
- A message arrives for an unknown peer. If that peer is a learner, it is new. If it is a voter, it has voted and
  acknowledged entries that this directory does not know about, so its state was lost.
- The store has missed splits, so it does not know which replicas it still lacks. It is not ready without them.

This module decides when to ask and acts on the answers. peer_stores.py makes the calls. No answer deletes any
data, which is the job of cleaner.py. Everything runs on one event loop.

The *rooted log* holds the cluster's metadata in the meta-root. A *gap* is a range whose split this store has missed,
and *outdated* data is what it still has of such a range.
"""

import asyncio
import contextlib
import logging

from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.raftstore.control_port import ControlPort
from nokv.cluster.raftstore.hosting.replicas import Replicas
from nokv.cluster.raftstore.peer_stores import PeerStores
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.storage import Storage
from nokv.cluster.raftstore.tasks import StoreTasks
from nokv.cluster.raftstore.topology.new_replicas import NewReplicas
from nokv.errors import NoKVError

logger = logging.getLogger("nokv.raftstore")

LEADERLESS_TICKS_MAX = 30
"""After this many ticks without a leader, a peer asks the other stores whether it is still a member."""
ASK_TIMEOUT_S = 4.0
"""The time limit for asking the other stores of one region. They are asked concurrently."""


class StalePeerChecker:
    """Asks the questions of one store. Call `tick` once per Raft tick."""

    def __init__(
        self,
        storage: Storage,
        replicas: Replicas,
        new_replicas: NewReplicas,
        host: MultiRaftHost,
        peers: PeerStores,
        control: ControlPort,
        tasks: StoreTasks,
    ) -> None:
        self._storage = storage
        self._replicas = replicas
        self._new_replicas = new_replicas
        self._router = replicas.router
        self._host = host
        self._peers = peers
        self._control = control
        self._tasks = tasks
        self._leaderless: dict[int, int] = {}  # region id -> ticks without a leader
        self._to_ask: dict[int, StorePeer] = {}  # in the order in which they became due
        self._asking: asyncio.Task[None] | None = None
        self._unknown_peers: set[tuple[int, int]] = set()  # (region id, peer id) of those being identified
        self._ticks = 0
        self._checked_group_ticks = -1  # the host's `group_ticks` when all replicas were last checked

    # -- replicas without a leader ------------------------------------------------------------------------------------
    def tick(self) -> None:
        """Start the questions that are due. At most one task asks at a time, so this never waits."""
        self._ticks += 1
        leaderless = self._router.leaders.leaderless()
        self._leaderless = {peer.region_id: self._leaderless.get(peer.region_id, 0) + 1 for peer in leaderless}
        for peer in leaderless:
            if self._leaderless[peer.region_id] % LEADERLESS_TICKS_MAX == 0:
                self._to_ask[peer.region_id] = peer

        # A replica may also know a leader from which it hears nothing. Finding those means looking at every replica,
        # which is needless if no group has been ticked, because a quiet replica hears from its leader by other means.
        group_ticks = self._host.group_ticks
        if self._ticks % LEADERLESS_TICKS_MAX == 0 and group_ticks != self._checked_group_ticks:
            self._checked_group_ticks = group_ticks
            silent = [peer for peer in self._router.all_hosted() if peer.leader is not None and peer.isolated]
            self._to_ask.update({peer.region_id: peer for peer in silent})

        # The first tick after a start already looks for missing regions, because the store is not ready before that.
        checks_gaps = self._misses_regions() and self._ticks % LEADERLESS_TICKS_MAX == 1
        if (self._to_ask or checks_gaps) and (self._asking is None or self._asking.done()):
            self._asking = self._tasks.spawn(self._ask_memberships())

    async def _ask_memberships(self) -> None:
        """Ask about each replica that is due and still hears no leader, and then about the missing regions."""
        while self._to_ask:
            peer = self._to_ask.pop(next(iter(self._to_ask)))
            if not peer.removed and peer.isolated:
                await self._ask_membership(peer)
        if self._misses_regions():
            await self._find_awaited()

    async def _ask_membership(self, peer: StorePeer) -> None:
        """Ask the region's other stores about the peer, and the rooted log if one knows nothing or is lost."""
        stores = [other.store_id for other in peer.region.peers if other.store_id != self._storage.store_id]
        addresses = [address for address in map(self._storage.other_stores.address_of, stores) if address]
        unknown_at: list[str] = []
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ASK_TIMEOUT_S), asyncio.TaskGroup() as asking:
                for address in addresses:
                    asking.create_task(self._ask_store(address, peer, unknown_at))
        if not peer.removed and (unknown_at or any(store_id in self._control.lost_starts for store_id in stores)):
            await self._ask_rooted_log(peer)

    async def _ask_rooted_log(self, peer: StorePeer) -> None:
        """Remove the peer if its region has dropped it, or if its keys were recovered on other stores."""
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S):
                region = await self._control.region_known(peer.region_id)
                known = await self._control.all_regions() if region is None else []
        except (NoKVError, TimeoutError) as error:
            logger.debug("the next round asks again whether region %d exists: %s", peer.region_id, error)
            return
        if region is None:
            self._replicas.remove_if_recovered_elsewhere(peer, known)
        else:
            self._replicas.peer_was_removed(region)

    async def _ask_store(self, address: str, peer: StorePeer, unknown_at: list[str]) -> None:
        """Act on what a store knows about the peer's region. If it knows nothing, add it to `unknown_at`."""
        try:
            found, _leader = await self._peers.leader_of(address, peer.region_id)
            end = await self._peers.end_of(address, peer.region_id) if found is None else None
        except NoKVError, ValueError:
            return  # another store may know, and the next round asks again
        if found is None and end is None:
            unknown_at.append(address)
        if found is not None and not peer.removed:
            self._replicas.peer_was_removed(found)
            if peer.removed:
                logger.info("peer %d of region %d was removed meanwhile", peer.peer_id, peer.region_id)
        if end is not None and not peer.removed:
            last_region, target_id = end
            self._replicas.peer_was_merged(last_region, target_id)
            if peer.removed:
                logger.info("region %d was merged meanwhile, without its replica here", peer.region_id)

    # -- replicas that have not arrived -------------------------------------------------------------------------------
    def _misses_regions(self) -> bool:
        """Return True if a gap awaits replicas, or if a former replica has not followed its log to its own removal."""
        storage = self._storage
        return bool(storage.gaps.awaited) or any(one.region.peer_on(storage.store_id) for one in storage.outdated)

    async def _find_awaited(self) -> None:
        """Note the regions in which this store votes, and whose range no local replica has yet."""
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S):
                known = await self._control.all_regions()
        except (NoKVError, TimeoutError) as error:
            logger.debug("the next round asks again which replicas are missing: %s", error)
            return

        # The awaited replicas that have arrived still have to catch up.
        gaps, hosted = self._storage.gaps, {peer.region_id: peer for peer in self._router.all_hosted()}
        self._replicas.catching_up.add(hosted[region_id] for region_id in sorted(gaps.awaited & hosted.keys()))
        gaps.awaited = {
            region.region_id
            for region in known
            if self._storage.store_id in region.voter_stores()
            and (region.region_id not in hosted or hosted[region.region_id].region.end_key != region.end_key)
        }

    # -- peers that were not announced --------------------------------------------------------------------------------
    def on_unknown_peer(self, from_store: int, region_id: int, peer_id: int, by_leader: bool) -> None:
        """Ask the sender of a message about the unknown peer that it addresses, unless that is being done already.

        `by_leader` is True if the message is of a type that only a leader sends.
        """
        if (region_id, peer_id) not in self._unknown_peers:
            self._unknown_peers.add((region_id, peer_id))
            self._tasks.spawn(self._identify_peer(from_store, region_id, peer_id, by_leader))

    async def _identify_peer(self, from_store: int, region_id: int, peer_id: int, by_leader: bool) -> None:
        try:
            region, _leader = await self._peers.leader_of(self._storage.other_stores.address_of(from_store), region_id)
            if region is not None:
                self._new_replicas.introduced(region, peer_id, by_leader)
        except (NoKVError, ValueError) as error:
            logger.debug("store %d does not say what peer %d is: %s", from_store, peer_id, error)
        finally:
            self._unknown_peers.discard((region_id, peer_id))
