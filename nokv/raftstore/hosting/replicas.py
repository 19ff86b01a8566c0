"""Starts and stops the replicas of a store, with their Raft groups and logs. One thread."""

from __future__ import annotations

import logging
from typing import Protocol

from nokv.errors import Corruption
from nokv.multiraft.history import step_logger
from nokv.raft import LogLost, RaftConfig, RawNode
from nokv.raftstore.diagnostics import TopologyOutcome
from nokv.raftstore.hosting.promises import VotePromises
from nokv.raftstore.meta.localmeta import ApplyState
from nokv.raftstore.plans.rebuild import LossReason, LostReplica
from nokv.raftstore.replica.peer import PeerStore, StorePeer
from nokv.raftstore.runtime import StoreContext
from nokv.region import Region

__all__ = ["ReplicaOwner", "Replicas"]

logger = logging.getLogger("nokv.raftstore")


class ReplicaOwner(PeerStore, Protocol):
    def peer_started(self, peer: StorePeer, /) -> None:
        """Called before Raft drives the new replica."""
        ...

    def peer_stopped(self, peer: StorePeer, /) -> None: ...
    def keep_changes(self, region_id: int, /) -> None:
        """Make durable what the region's log has done to other regions, because that log is about to be removed."""
        ...


class Replicas:
    def __init__(self, store: StoreContext, owner: ReplicaOwner, promises: VotePromises) -> None:
        self.trusted = True
        """False until the directory is known to be the store's newest. No replica may be created before that."""
        self._store = store
        self._owner = owner
        self._promises = promises

    # -- starting peers -----------------------------------------------------------------------------------------------
    def open_peer(self, region: Region) -> None:
        """Start the replica that the local metadata describes, unless it is lost."""
        own = region.peer_on(self._store.store_id)
        if own is not None and self._store.lost.is_lost(region.region_id, own.peer_id):
            return  # a lost peer id never starts again (membership/lost_replicas.py)
        try:
            self._start_peer(region)
        except Corruption as error:
            # The log ends before the data, so this replica must not vote. The other regions are not affected.
            self._store.diagnostics.restart.missing_raft_pointers.append(region.region_id)
            self._store.diagnostics.transition(
                f"restart/{region.region_id}",
                kind="restart",
                region_id=region.region_id,
                outcome=TopologyOutcome.FAILED,
                detail=str(error),
            )
            if own is not None and len(region.peers) > 1:
                self._store.lost.add(LostReplica(region.region_id, own.peer_id, LossReason.DAMAGED, str(error)))

    def _start_peer(self, region: Region) -> None:
        own = region.peer_on(self._store.store_id)
        if own is None:
            raise Corruption(f"region {region.region_id} in local metadata has no peer on store {self._store.store_id}")
        applied = self._store.meta.applied(region.region_id)
        if applied is None:
            raise Corruption(f"region {region.region_id} has no apply state in local metadata")
        if not self._store.raftlog.has_group(region.region_id) and not applied.from_snapshot:
            raise Corruption(f"region {region.region_id} has no raft log")
        log = self._store.raftlog.group(region.region_id)
        log.recover_applied(applied.index, applied.term, applied.conf_state, from_snapshot=applied.from_snapshot)
        self._add_peer(region.region_id, own.peer_id, region, applied)

    def add_empty_peer(self, region_id: int, peer_id: int) -> None:
        """Start a replica that serves nothing until its first snapshot. Raises Corruption if an old log prevents it."""
        self._add_peer(region_id, peer_id, None, ApplyState())

    def _add_peer(self, region_id: int, peer_id: int, region: Region | None, applied: ApplyState) -> None:
        log = self._store.raftlog.group(region_id)
        options = self._store.options
        config = RaftConfig(
            id=peer_id,
            logger=step_logger(region_id),
            election_ticks=options.election_ticks,
            heartbeat_ticks=options.heartbeat_ticks,
            applied=applied.index,
            max_size_per_msg=options.max_size_per_msg,
            max_inflight_msgs=options.max_inflight_msgs,
            max_inflight_bytes=options.max_inflight_bytes,
            max_uncommitted_entries_size=options.max_uncommitted_bytes,
            skip_bcast_commit=True,
            thrifty=True,
            held_pulses_max=10,  # Watchers wait at the leader, and a follower read fetches what it needs.
            appends_as_heartbeats=True,
            reads_ask_quorum=True,
            disable_proposal_forwarding=True,
            step_down_on_removal=True,
            commit_in_votes=True,
            quiet_after_ticks=options.quiet_after_ticks,
        )
        self._promises.configure(config)
        raw = RawNode(config, log, self._store.randrange)
        peer = StorePeer(self._owner, region_id, peer_id, raw, log, region, applied)
        self._store.router.add(peer)
        self._store.leaders.follow(peer)
        self._owner.peer_started(peer)
        self._store.host.add_group(region_id, peer.raw, peer)
        if region is not None and [p.peer_id for p in region.peers] == [peer_id]:
            self._store.host.campaign(region_id)  # the only voter need not wait for the election timeout

    # -- stopping peers -----------------------------------------------------------------------------------------------
    def replica_lost(self, peer: StorePeer, error: LogLost) -> None:
        """Record a replica as lost after its Raft group was stopped. Its data is kept, but no longer served."""
        reason = LossReason.DIVERGED if error.diverged else LossReason.SHORTER
        replica = LostReplica(peer.region_id, peer.peer_id, reason, str(error))
        self._store.lost.add(replica)
        logger.error("%s: %s", replica.text, error)
        self.stop_peer(peer, "its log was lost")

    def source_lost(self, peer: StorePeer, error: LogLost) -> None:
        """Record a replica as lost because the data of its merge's source is missing here. It will be rebuilt."""
        self._store.host.remove_group(peer.region_id)
        self.replica_lost(peer, error)

    def end_peer(self, peer: StorePeer, tombstone: Region) -> None:
        """Stop a replica whose region was merged into its neighbour. The data now belongs to that neighbour."""
        self._store.host.remove_group(peer.region_id)
        self._store.removed.found(tombstone, clear=False)
        self.stop_peer(peer, "the region has become a part of its neighbour")

    def stop_peer(self, peer: StorePeer, why: str) -> None:
        """Stop a replica and answer its pending requests. Its data is kept, but no longer served."""
        peer.mark_removed()
        peer.close(why)
        self._store.router.remove(peer.region_id)
        self._owner.peer_stopped(peer)
        self._store.leaders.follow(peer)

    def remove_peer(self, peer: StorePeer, region: Region) -> None:
        """Remove a replica that is no longer a member of its region.

        The tombstone is made durable first, and then the log is removed. The data is deleted at the next tick.
        """
        self._owner.keep_changes(peer.region_id)
        peer.mark_removed()
        self._store.removed.add(region, peer.peer_id)
        peer.close("the peer was removed")
        self._store.host.remove_group(peer.region_id)
        peer.log.remove()
        if self._store.raftlog.oldest_needed() is None:  # No further write would free the old segments.
            self._store.raftlog.maintain()
        self._store.router.remove(peer.region_id)
        self._store.leaders.follow(peer)

    def drop_empty_peer(self, region_id: int) -> None:
        """Drop a replica that has received no snapshot. Its hard state is kept, in case the leader tries again."""
        peer = self._store.router.find(region_id)
        if peer is not None and not peer.hosted:
            peer.mark_removed()
            self._store.host.remove_group(region_id)
            self._store.router.remove(region_id)

    def leave(self, lost: LostReplica) -> None:
        """Clean up a lost replica that was removed from its region, and delete its data as for any removed replica."""
        region = self._store.meta.region(lost.region_id)
        if region is not None and self._store.router.find(lost.region_id) is None:
            self._owner.keep_changes(lost.region_id)
            self._store.removed.add(region, lost.peer_id)
            self._store.raftlog.remove(lost.region_id)
        self._store.lost.settled(lost.region_id)
