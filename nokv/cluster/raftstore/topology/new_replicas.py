"""Starts the replicas that are new on this store: the children of splits, and those that leaders elsewhere add.

Applying a split creates the child's records, in one batch with the parent's new range (replica/applier.py). A store
that has missed the split has a gap instead (data/removal.py), and gets the child like any other replica from elsewhere.

A leader on another store first asks whether this one can take the replica (`prepare_target`), then adds the peer to its
region, and then sends messages to it. The first message creates an empty replica, which serves nothing until its first
snapshot and is dropped if none arrives. Everything runs on one thread.
"""

import logging
from collections.abc import Callable
from contextlib import suppress

from nokv.cluster.raft import Message, MessageType
from nokv.cluster.raftstore.hosting.replicas import Replicas
from nokv.cluster.raftstore.plans.rebuild import LossReason, LostReplica
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.storage import Storage
from nokv.errors import Corruption, PreconditionFailed
from nokv.rpc.region import Peer, Region

logger = logging.getLogger("nokv.raftstore")

EARLY_MAX = 256
"""Maximum number of vote requests that are kept for replicas which do not exist yet."""


class NewReplicas:
    """Decides which unknown replicas may start. One that has voted before must never start again with an empty log."""

    def __init__(self, storage: Storage, replicas: Replicas) -> None:
        self.on_unknown_peer: Callable[[int, int, int, bool], None] | None = None
        """Called with (from_store, region_id, peer_id, by_leader) for a message to a peer that was not announced.

        If this is None, a leader's message simply creates such a peer.
        """
        self._storage = storage
        self._replicas = replicas
        self._router = replicas.router
        self._announced: dict[int, int] = {}  # region id -> the peer that a leader announced, or a known learner
        self._early: dict[int, Message] = {}  # region id -> the newest vote request for it

    # -- the children of splits ---------------------------------------------------------------------------------------
    def start_child(self, parent: StorePeer, child: Region) -> StorePeer | None:
        """Start and return the local replica of `child`, which a split has just created. Return None if none starts."""
        storage, host = self._storage, parent.host
        own, early = child.peer_on(storage.store_id), self._early.pop(child.region_id, None)
        self._router.note_split(parent.region_id, child.region_id)

        # 1. Start nothing if the child has no replica here, has ended since, or runs already.
        if own is None or storage.merged.has_ended(child.region_id):
            return None
        if storage.removed.has(child.region_id, own.peer_id):  # this is a replay, and the replica was removed later
            storage.removed.clear(child)
            return None
        found = self._router.find(child.region_id)
        if found is not None and found.hosted:
            return None

        # 2. Open the replica.
        self._replicas.drop_empty_peer(child.region_id)  # a message may have created it before the split was applied
        self._replicas.open_peer(child)
        peer = self._router.find(child.region_id)
        if peer is None:
            return None

        # 3. Help it to a leader soon: begin the election, or answer a vote request that has come early.
        if parent.is_leader and len(child.peers) > 1:
            host.tell_commit(parent.region_id)  # the child's other replicas can vote once they apply the split
            host.campaign(child.region_id, "a split has created the region")  # Its clients need not wait for a timeout.
        if early is not None and early.to == peer.peer_id:
            host.step(child.region_id, early)
        return peer

    def _keep_vote(self, region_id: int, message: Message) -> None:
        """Keep a vote request for a replica that does not exist yet, because a split may be about to create it."""
        self._early.pop(region_id, None)
        self._early[region_id] = message
        if len(self._early) > EARLY_MAX:
            del self._early[next(iter(self._early))]

    # -- replicas that other leaders add ------------------------------------------------------------------------------
    def prepare_target(self, region: Region, peer: Peer, addresses: dict[int, str]) -> None:
        """Prepare for a leader to add `peer` on this store. Raises PreconditionFailed if the store cannot take it."""
        storage, region_id = self._storage, region.region_id

        # 1. The peer id must be new here, and no hosted region may have any of the keys.
        if peer.store_id != storage.store_id:
            raise PreconditionFailed(f"this is store {storage.store_id}, not store {peer.store_id}")
        if storage.removed.has(region_id, peer.peer_id):
            raise PreconditionFailed(
                f"peer {peer.peer_id} of region {region_id} was removed from this store; ids are not used again",
                hint="choose a new peer id",
            )
        mine = self._router.find(region_id)
        if mine is not None and mine.hosted:  # even with the same ids, which a separate promotion may have chosen too
            raise PreconditionFailed(
                f"this store is not empty: it hosts region {region_id} as peer {mine.peer_id}, with data of its own",
                hint="choose an empty store; what this one holds can be copied: nokv export, nokv import",
            )
        if storage.lost.is_lost(region_id, peer.peer_id):
            raise PreconditionFailed(
                f"peer {peer.peer_id} of region {region_id} lost its data on this store; ids are not used again",
                hint="choose a new peer id",
            )
        for other in self._router.overlapping(region):
            raise PreconditionFailed(f"this store is not empty: it hosts region {other.region_id}, which overlaps")

        # 2. Remove what earlier replicas have left, and allow the leader's first message to start the new one.
        storage.other_stores.learn_addresses(addresses)
        if mine is not None and mine.peer_id != peer.peer_id:
            # This learner was given up before its snapshot came. It would keep the new one from starting.
            self._replicas.drop_empty_peer(region_id)
        self._replicas.make_way(region)
        if storage.lost.find(region_id) is not None and mine is None:
            storage.raftlog.remove(region_id)  # drop the old peer's log; the new peer starts empty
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
        storage, peer = self._storage, region.peer(peer_id)
        if peer is None or peer.store_id != storage.store_id or self._router.find(region.region_id) is not None:
            return
        if self._router.overlapping(region):
            return
        if (by_leader and not region.may_have_voted(peer)) or storage.gaps.is_new(region):
            self.announced(region.region_id, peer_id)
        elif by_leader:
            replica = LostReplica(region.region_id, peer_id, LossReason.EMPTY)
            storage.lost.add(replica)
            logger.warning("%s", replica.text)

    def on_unknown_group(self, from_node: int, region_id: int, message: Message) -> None:
        """Handle a message for a replica that this store does not have, and start an empty one if that is safe.

        A candidate's message counts too, because a store that has missed a split may be needed to elect a leader.
        """
        storage, peer_id = self._storage, message.to
        by_leader = message.type in (MessageType.APP, MessageType.HEARTBEAT, MessageType.SNAP)

        # 1. Only a leader or a candidate can start a replica, and only one that this store has not lost or removed.
        if message.type in (MessageType.VOTE, MessageType.PRE_VOTE):
            self._keep_vote(region_id, message)
            if storage.meta.region(region_id) is not None or storage.lost.find(region_id) is not None:
                return  # an outdated candidate may mean an earlier peer, whose log is gone
        elif not by_leader:
            return
        if storage.lost.is_lost(region_id, peer_id):
            return  # a peer that has lost its Raft state never answers again
        if storage.removed.has(region_id, peer_id) or not self._replicas.takes_empty_peer:
            return

        # 2. A peer that was not announced is checked with the sender first. Raft repeats the dropped message.
        if self._announced.get(region_id) != peer_id:
            if self.on_unknown_peer is not None:
                self.on_unknown_peer(from_node, region_id, peer_id, by_leader)
            if self.on_unknown_peer is not None or not by_leader:
                return
        with suppress(Corruption):  # An old log is in the way, so the message is dropped.
            self._replicas.add_empty_peer(region_id, peer_id)
