"""Handles the replicas that leaders on other stores create on this one, until they have their data.

A leader first asks whether the store can take the replica (`prepare_target`), then adds the peer to its region, and
then sends messages to it. The first message creates an empty replica, which serves nothing until its first snapshot and
is dropped if none arrives. Everything runs on one thread.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from nokv.errors import Corruption, PreconditionFailed
from nokv.raft import Message, MessageType
from nokv.raftstore.plans.rebuild import LossReason, LostReplica
from nokv.region import Peer, Region

if TYPE_CHECKING:
    from nokv.raftstore.hosting.replicas import Replicas
    from nokv.raftstore.runtime import StoreContext
    from nokv.raftstore.topology.children import Children

__all__ = ["UninitializedPeers"]

logger = logging.getLogger("nokv.raftstore")

EMPTY_MAX = 1024
EMPTY_TICKS_MAX = 600
"""An empty replica is dropped if it has received no snapshot after this many ticks."""


class UninitializedPeers:
    def __init__(self, store: StoreContext, replicas: Replicas, children: Children) -> None:
        self.on_unknown_peer: Callable[[int, int, int, bool], None] | None = None
        """Called with (from_store, region_id, peer_id, by_leader) for a message to a peer that was not announced.

        If this is None, a leader's message simply creates such a peer.
        """
        self._store = store
        self._replicas = replicas
        self._children = children
        self._announced: dict[int, int] = {}  # region id -> the peer that a leader announced, or a known learner
        self._empty: dict[int, int] = {}  # region id -> ticks left

    def prepare_target(self, region: Region, peer: Peer, addresses: dict[int, str]) -> None:
        """Prepare for a leader to add `peer` on this store. Raises PreconditionFailed if the store cannot take it."""
        store, region_id = self._store, region.region_id
        if peer.store_id != store.store_id:
            raise PreconditionFailed(f"this is store {store.store_id}, not store {peer.store_id}")
        if store.removed.has(region_id, peer.peer_id):
            raise PreconditionFailed(
                f"peer {peer.peer_id} of region {region_id} was removed from this store; ids are not used again",
                hint="choose a new peer id",
            )
        mine = store.router.find(region_id)
        if mine is not None and mine.hosted:  # even with the same ids, which a separate promotion may have chosen too
            raise PreconditionFailed(
                f"this store is not empty: it hosts region {region_id} as peer {mine.peer_id}, with data of its own",
                hint="choose an empty store; what this one holds can be copied: nokv export, nokv import",
            )
        if store.lost.is_lost(region_id, peer.peer_id):
            raise PreconditionFailed(
                f"peer {peer.peer_id} of region {region_id} lost its data on this store; ids are not used again",
                hint="choose a new peer id",
            )
        for other in store.router.overlapping(region):
            raise PreconditionFailed(f"this store is not empty: it hosts region {other.region_id}, which overlaps")
        store.other_stores.learn_addresses(addresses)
        if mine is not None and mine.peer_id != peer.peer_id:
            # This learner was given up before its snapshot came. It would keep the new one from starting.
            self.settled(region_id)
            self._replicas.drop_empty_peer(region_id)
        if store.lost.find(region_id) is not None and mine is None:
            store.raftlog.remove(region_id)  # drop the old peer's log; the new peer starts empty
        self.announced(region_id, peer.peer_id)

    def announced(self, region_id: int, peer_id: int) -> None:
        """Allow this peer to start with an empty log, because it is new and has never voted or acknowledged."""
        self._announced[region_id] = peer_id

    def introduced(self, region: Region, peer_id: int, by_leader: bool) -> None:
        """Classify an unknown peer, given the descriptor of its region from the store that wrote to it.

        It may belong to a local region whose split has not been applied yet, and is then ignored. It may be new, and is
        then announced. Otherwise it has voted and acknowledged entries before, and is recorded as lost. A candidate
        cannot prove that, because its descriptor may be long outdated.
        """
        store, peer = self._store, region.peer(peer_id)
        if peer is None or peer.store_id != store.store_id or store.router.find(region.region_id) is not None:
            return
        if store.router.overlapping(region):
            return
        if (by_leader and not region.may_have_voted(peer)) or self._children.is_new(region):
            self.announced(region.region_id, peer_id)
        elif by_leader:
            replica = LostReplica(region.region_id, peer_id, LossReason.EMPTY)
            store.lost.add(replica)
            logger.warning("%s", replica.text)

    def on_unknown_group(self, from_node: int, region_id: int, message: Message) -> None:
        """Handle a message for a replica that this store does not have, and start an empty one if that is safe.

        A candidate's message counts too, because a store that has missed a split may be needed to elect a leader.
        """
        store, peer_id = self._store, message.to
        by_leader = message.type in (MessageType.APP, MessageType.HEARTBEAT, MessageType.SNAP)
        if message.type in (MessageType.VOTE, MessageType.PRE_VOTE):
            self._children.vote_asked(region_id, message)
            if store.meta.region(region_id) is not None or store.lost.find(region_id) is not None:
                return  # an outdated candidate may mean an earlier peer, whose log is gone
        elif not by_leader:
            return
        if not self._replicas.trusted or store.lost.is_lost(region_id, peer_id):
            return  # a peer that has lost its Raft state never answers again
        if store.removed.has(region_id, peer_id) or len(self._empty) >= EMPTY_MAX:
            return
        if self._announced.get(region_id) != peer_id:
            if self.on_unknown_peer is not None:
                self.on_unknown_peer(from_node, region_id, peer_id, by_leader)
            if self.on_unknown_peer is not None or not by_leader:
                return
        try:
            self._replicas.add_empty_peer(region_id, peer_id)
        except Corruption:
            return
        self._empty[region_id] = EMPTY_TICKS_MAX

    def settled(self, region_id: int) -> None:
        """Stop waiting for the replica's first snapshot, because it has its data or was removed."""
        self._empty.pop(region_id, None)

    def tick(self) -> None:
        for region_id, left in list(self._empty.items()):
            self._empty[region_id] = left - 1
            if left <= 1:
                del self._empty[region_id]
                self._replicas.drop_empty_peer(region_id)
