"""Starts and stops the replicas of a store, with their Raft groups and logs. One thread.

A replica is in one of these states:

- It is *waiting* after a start, until the directory is known to be the store's newest (control/claim.py).
- It is *empty* if a leader has announced it, and its first snapshot has not arrived.
- It is *hosted* while it has data, votes and serves.
- It is *lost* if it may have forgotten a vote or an entry. Its data stays until it is rebuilt (plans/rebuild.py).
- It is *removed* once it has a tombstone. Its log stays until that is flushed, together with the data that it leaves.

Two invariants shape the transitions. Raft is safe only if a peer remembers what it has promised, so a peer id that is
lost or removed never starts again. And the other copies of a region may be lost at any time, so nothing here deletes
data: a replica that ends leaves all its keys behind as outdated ranges (data/outdated.py). Tombstones and empty
replicas work as in TiKV, which calls the latter uninitialized peers.
"""

import logging
from collections.abc import Sequence
from functools import partial
from typing import Protocol

from nokv._ext.base.batch import WriteBatch
from nokv.cluster.multiraft.history import step_logger
from nokv.cluster.multiraft.host import MultiRaftHost
from nokv.cluster.raft import LogLost, RaftConfig, RawNode
from nokv.cluster.raftstore.data.outdated import OutdatedRange, key_ranges
from nokv.cluster.raftstore.diagnostics import TopologyOutcome
from nokv.cluster.raftstore.hosting.catching_up import CatchingUp
from nokv.cluster.raftstore.hosting.promises import VotePromises
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.meta.collected import read_collected
from nokv.cluster.raftstore.meta.localmeta import ApplyState
from nokv.cluster.raftstore.plans.merge import MergeEntry
from nokv.cluster.raftstore.plans.rebuild import LossReason, LostReplica
from nokv.cluster.raftstore.replica.applier import Applier
from nokv.cluster.raftstore.replica.leftover import apply_writes_left, as_outdated
from nokv.cluster.raftstore.replica.peer import ReplicaListener, StorePeer
from nokv.cluster.raftstore.replica.rounds import Rounds
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.raftstore.storage import Storage
from nokv.errors import Corruption
from nokv.rpc.region import Region, RegionState

logger = logging.getLogger("nokv.raftstore")

HELD_FAST_TICKS_MAX = 32
"""A busy leader holds entries back from the members outside its quorum for this many fast ticks (raft/thrift.py).

No client waits for them there, because watchers wait at the leader, and a follower read fetches what it needs.
"""
EMPTY_MAX = 1024
"""Maximum number of empty replicas. Messages for further ones are dropped, and their leaders send them again."""
EMPTY_TICKS_MAX = 600
"""An empty replica is dropped if it has received no snapshot after this many ticks."""


class HostingListener(ReplicaListener, Protocol):
    """Also receives the start and the removal of replicas, and supplies the sources of their merges."""

    def started(self, peer: StorePeer, /) -> None:
        """Called before Raft drives the new replica."""

    def replica_ended(self) -> None:
        """Called after a replica has got its tombstone, so that a flush can begin."""

    def source_of(self, step: MergeEntry, /) -> Applier:
        """Return the applier of a merge's source, applied up to FREEZE. Raises LogLost if the source is incomplete."""


class Replicas:
    """Starts and stops the replicas in `router`. Set `listener` before the first one starts."""

    listener: HostingListener

    def __init__(
        self,
        storage: Storage,
        router: Router,
        host: MultiRaftHost,
        timestamps: HeardTimestamps,
        runtime: Runtime,
        vote_promise_ns: int,
    ) -> None:
        self.router = router
        self.trusted = True
        """False until the directory is known to be the store's newest. No replica may be created before that."""
        self.waiting: list[Region] = []
        """The regions whose replicas wait for `trust`."""
        self.catching_up = CatchingUp()
        self.rounds = Rounds(
            lambda act: runtime.schedule(partial(host.run_with_cycle, act)), runtime.now_ns, runtime.busy_clock
        )
        self._storage = storage
        self._host = host
        self._timestamps = timestamps
        self._runtime = runtime
        self._promises = VotePromises(storage.meta, runtime.lease_clock, vote_promise_ns)
        self._empty: dict[StorePeer, int] = {}  # the ticks for which each empty replica still waits for a snapshot
        self._ending: dict[int, Region] = {}  # the removed replicas whose tombstones are not flushed yet, by id

    def open(self, *, trusted: bool) -> None:
        """Start the replicas that the local metadata describes.

        If `trusted` is false, it is not known yet whether this directory is the store's newest. Replicas that have
        other members then wait until `trust` is called. So do all replicas until the cluster is converted, because
        they would write in the newest format.
        """
        storage = self._storage
        restart_stats = self._runtime.diagnostics.restart
        self.trusted = trusted
        self._promises.open()
        restart_stats.raft_group_count = len(storage.raftlog.group_ids())
        for region in storage.meta.all_regions():
            if region.state is RegionState.TOMBSTONE:
                storage.removed.found(region, clear=True)
                if storage.raftlog.has_group(region.region_id):
                    storage.raftlog.group(region.region_id).remove()
                continue
            restart_stats.region_count += 1
            if trusted or (len(region.peers) == 1 and storage.meta.is_converted()):
                self.open_peer(region)
            else:
                self.waiting.append(region)
        self.catching_up.add(self.router.all_hosted())
        if trusted:
            storage.gaps.clear()

    def trust(self, removed: Sequence[Region]) -> None:
        """Start the waiting replicas, except lost ones, because the directory is known to be the store's newest.

        `removed` lists the regions that no longer have a peer on this store, as the meta-root describes them.
        """
        storage = self._storage
        self.trusted = True
        # A replica that is the only voter in this directory has not waited, and may turn out to be lost or removed.
        for lost in storage.lost:
            peer = self.router.find(lost.region_id)
            if peer is not None and peer.peer_id == lost.peer_id:
                self._host.remove_group(lost.region_id)
                self._stop_peer(peer, "its directory is an older copy")
        for region in removed:
            if (peer := self.router.find(region.region_id)) is not None and peer.hosted:
                self._leave_behind(peer)
        waited, self.waiting = self.waiting, []
        gone = {region.region_id for region in removed}
        for region in waited:
            own = region.peer_on(storage.store_id)
            loss = storage.lost.find(region.region_id)
            if region.region_id not in gone or own is None:
                self.open_peer(region)
                continue
            if loss is not None and loss.asked and loss.peer_id == own.peer_id:
                continue  # This store has asked for the removal itself, as a step of a rebuild, which now continues.
            if loss is None:  # The region may have been split before it removed this replica.
                storage.gaps.add_range(region)
            self.leave(LostReplica(region.region_id, own.peer_id, LossReason.OLDER))
        self.catching_up.add(self.router.all_hosted())
        storage.gaps.clear()

    def unserved(self) -> list[Region]:
        """Return the ranges in which the store has data that no running replica owns."""
        storage = self._storage
        lost = [storage.meta.region(old.region_id) for old in storage.lost if self.router.find(old.region_id) is None]
        kept = [region for region in lost if region is not None and region.state is not RegionState.TOMBSTONE]
        return [*self.waiting, *kept, *(outdated.region for outdated in storage.outdated)]

    def tick(self) -> None:
        """Do the periodic work, and drop the empty replicas whose snapshot has not come."""
        self._promises.tick()
        self.router.leaders.tick()
        self.catching_up.tick()
        self._remove_flushed_logs()
        for peer, left in list(self._empty.items()):
            if peer.hosted or peer.removed:
                del self._empty[peer]
            elif left > 1:
                self._empty[peer] = left - 1
            else:
                self.drop_empty_peer(peer.region_id)

    # -- starting peers -----------------------------------------------------------------------------------------------
    def open_peer(self, region: Region) -> None:
        """Start the replica that the local metadata describes, unless it is lost."""
        own = region.peer_on(self._storage.store_id)
        if own is not None and self._storage.lost.is_lost(region.region_id, own.peer_id):
            return  # a lost peer id never starts again (plans/rebuild.py)
        try:
            self._start_peer(region)
        except Corruption as error:
            # The log ends before the data, so this replica must not vote. The other regions are not affected.
            self._runtime.diagnostics.restart.missing_raft_pointers.append(region.region_id)
            self._runtime.diagnostics.transition(
                f"restart/{region.region_id}",
                kind="restart",
                region_id=region.region_id,
                outcome=TopologyOutcome.FAILED,
                detail=str(error),
            )
            if own is not None and len(region.peers) > 1:
                self._storage.lost.add(LostReplica(region.region_id, own.peer_id, LossReason.DAMAGED, str(error)))

    def _start_peer(self, region: Region) -> None:
        own = region.peer_on(self._storage.store_id)
        if own is None:
            raise Corruption(
                f"region {region.region_id} in local metadata has no peer on store {self._storage.store_id}"
            )
        applied = self._storage.meta.applied(region.region_id)
        if applied is None:
            raise Corruption(f"region {region.region_id} has no apply state in local metadata")
        if not self._storage.raftlog.has_group(region.region_id) and not applied.from_snapshot:
            raise Corruption(f"region {region.region_id} has no raft log")
        log = self._storage.raftlog.group(region.region_id)
        log.recover_applied(applied.index, applied.term, applied.conf_state, from_snapshot=applied.from_snapshot)
        self._add_peer(region.region_id, own.peer_id, region, applied)

    @property
    def takes_empty_peer(self) -> bool:
        return self.trusted and len(self._empty) < EMPTY_MAX

    def add_empty_peer(self, region_id: int, peer_id: int) -> None:
        """Start a replica that serves nothing until its first snapshot. Raises Corruption if an old log prevents it."""
        if region_id in self._ending:
            self._finish_removals()
        peer = self._add_peer(region_id, peer_id, region=None, applied=ApplyState())
        self._empty[peer] = EMPTY_TICKS_MAX

    def _add_peer(self, region_id: int, peer_id: int, region: Region | None, applied: ApplyState) -> StorePeer:
        storage, options, listener = self._storage, self._runtime.options, self.listener
        log = storage.raftlog.group(region_id)
        config = RaftConfig(
            id=peer_id,
            logger=step_logger(region_id),
            election_ticks=options.election_ticks,
            heartbeat_ticks=options.heartbeat_ticks,
            grace_ticks=partial(self._host.grace_ticks, region_id),
            applied=applied.index,
            max_size_per_msg=options.max_size_per_msg,
            max_inflight_msgs=options.max_inflight_msgs,
            max_inflight_bytes=options.max_inflight_bytes,
            max_uncommitted_entries_size=options.max_uncommitted_bytes,
            skip_bcast_commit=True,
            thrifty=True,
            held_fast_ticks_max=HELD_FAST_TICKS_MAX,
            appends_as_heartbeats=True,
            reads_ask_quorum=True,
            disable_proposal_forwarding=True,
            step_down_on_removal=True,
            commit_in_votes=True,
            quiet_after_ticks=options.quiet_after_ticks,
        )
        self._promises.configure(config)
        raw = RawNode(config, log, self._runtime.randrange)
        applier = Applier(
            db=storage.db,
            meta=storage.meta,
            region_id=region_id,
            peer_id=peer_id,
            region=region,
            state=applied,
            apply_conf_change=raw.apply_conf_change,
            locked_keys=storage.locked_keys,
            source_of=listener.source_of,
        )
        peer = StorePeer(
            raw,
            log,
            applier,
            runtime=self._runtime,
            timestamps=self._timestamps,
            host=self._host,
            rounds=self.rounds,
            address_of=storage.other_stores.address_of,
            listener=listener,
        )
        self.router.add(peer)
        self.router.leaders.follow(peer)
        listener.started(peer)
        self._host.add_group(region_id, peer.raw, peer)
        if region is not None and [p.peer_id for p in region.peers] == [peer_id]:
            self._host.campaign(region_id)  # the only voter need not wait for the election timeout
        return peer

    # -- stopping peers -----------------------------------------------------------------------------------------------
    def replica_lost(self, peer: StorePeer, error: LogLost) -> None:
        """Record a replica as lost after its Raft group was stopped. Its data is kept, but no longer served."""
        reason = LossReason.DIVERGED if error.diverged else LossReason.SHORTER
        replica = LostReplica(peer.region_id, peer.peer_id, reason, str(error))
        self._storage.lost.add(replica)
        logger.error("%s: %s", replica.text, error)
        self._stop_peer(peer, "its log was lost")

    def end_peer(self, peer: StorePeer, tombstone: Region) -> None:
        """Stop a replica whose region was merged into its neighbour. The data now belongs to that neighbour."""
        self._host.remove_group(peer.region_id)
        self._storage.removed.found(tombstone, clear=False)
        self._stop_peer(peer, "the region has become a part of its neighbour")

    def _stop_peer(self, peer: StorePeer, why: str) -> None:
        """Stop a replica and answer its pending requests. Its data is kept, but no longer served."""
        peer.mark_removed()
        peer.close(why)
        self.router.remove(peer.region_id)
        self.router.leaders.follow(peer)

    def remove_peer(self, peer: StorePeer) -> None:
        """Remove a replica that has applied its own removal from the region."""
        self._stop_removed(peer)
        self._end(peer.region, peer.peer_id, as_outdated(peer.applier), stays_lost=True)

    def _stop_removed(self, peer: StorePeer) -> None:
        self._host.remove_group(peer.region_id)
        self._stop_peer(peer, "the peer was removed")

    def drop_empty_peer(self, region_id: int) -> None:
        """Drop a replica that has received no snapshot. Its hard state is kept, in case the leader tries again."""
        peer = self.router.find(region_id)
        if peer is not None and not peer.hosted:
            peer.mark_removed()
            self._host.remove_group(region_id)
            self.router.remove(region_id)

    def leave(self, lost: LostReplica) -> None:
        """End a replica that does not run, because it was removed from its region."""
        region = self._storage.meta.region(lost.region_id)
        if region is None or self.router.find(lost.region_id) is not None:
            self._storage.lost.settled(lost.region_id)
        else:
            self._end(region, lost.peer_id, self._left_by(region, lost.peer_id))

    def make_way(self, region: Region) -> None:
        """Turn the lost replicas that a new replica of `region` will replace into outdated ranges.

        The new replica needs the old one's log and records for itself, and may replace only a part of its data.
        """
        storage = self._storage

        def is_in_the_way(old: Region) -> bool:
            return old.region_id == region.region_id or old.overlaps(region)

        for lost in storage.lost:
            old = storage.meta.region(lost.region_id)
            if old is None or old.state is RegionState.TOMBSTONE or old.peer(lost.peer_id) is None:
                continue
            if is_in_the_way(old):
                self._end(old, lost.peer_id, self._left_by(old, lost.peer_id), stays_lost=True)
        if any(map(is_in_the_way, self._ending.values())):
            self._finish_removals()

    # -- keeping the data of replicas that end ------------------------------------------------------------------------
    def _left_by(self, region: Region, peer_id: int) -> OutdatedRange | None:
        """Apply the rest of a stopped replica's log, and describe its data. Return None if it has ended already."""
        storage = self._storage
        if region.state is RegionState.TOMBSTONE:
            return None
        state = storage.meta.applied(region.region_id) or ApplyState()
        if self._overlapping(region):  # The old log must not change the data of a newer replica.
            return OutdatedRange(region, state, read_collected(storage.db, region.region_id))
        # The replica applies entries that may be uncommitted, so it must not start again after a crash.
        storage.lost.add(LostReplica(region.region_id, peer_id, LossReason.OLDER))
        return apply_writes_left(storage.db, storage.meta, storage.raftlog, region, state)

    def _overlapping(self, region: Region) -> list[Region]:
        """Return the other replicas in the range of this one, which a directory of release 0.8.0 may have."""
        stored = self._storage.meta.regions()
        return [other for other in stored if other.region_id != region.region_id and other.overlaps(region)]

    def _end(self, region: Region, peer_id: int, left: OutdatedRange | None, *, stays_lost: bool = False) -> None:
        """Give a stopped replica its tombstone, and keep the data `left`.

        With `stays_lost`, a rebuild of the region's replica on this store continues.
        """
        storage, batch = self._storage, WriteBatch()
        kept = storage.outdated.plan()
        if left is not None:
            kept = storage.outdated.plan(added=[left], given_up=key_ranges(self._overlapping(region)))
        if not stays_lost:
            storage.lost.settled_by(batch, region.region_id)
        storage.removed.add(region, peer_id, kept, batch)
        self._ending[region.region_id] = region
        self.listener.replica_ended()

    def _finish_removals(self) -> None:
        """Flush at once, because a new replica needs the place of one that a crash could still bring back."""
        self._storage.db.flush()
        self._remove_flushed_logs()

    def _remove_flushed_logs(self) -> None:
        """Remove the logs of the removed replicas whose data, splits and merges no longer depend on them."""
        raftlog = self._storage.raftlog
        flushed = [region_id for region_id in self._ending if self._storage.meta.flushed_gone(region_id)]
        for region_id in flushed:
            if self.router.find(region_id) is None:  # Otherwise the log is already that of a new, empty replica.
                raftlog.remove(region_id, sync=False)  # The next start does it again if this is lost.
            del self._ending[region_id]
        if flushed and raftlog.oldest_needed() is None:  # No further write would free the old segments.
            raftlog.maintain()

    # -- replicas that the others have left behind ---------------------------------------------------------------------
    def peer_was_removed(self, region: Region) -> None:
        """Remove the local peer if `region`, a descriptor from elsewhere, is newer and does not list it."""
        peer = self.router.find(region.region_id)
        if peer is None or not peer.hosted or region.state is RegionState.TOMBSTONE:
            return
        if region.epoch.conf_version > peer.region.epoch.conf_version and region.peer(peer.peer_id) is None:
            self._leave_behind(peer)

    def peer_was_merged(self, region: Region, target_id: int) -> None:
        """Handle another store's report that a region was merged into `target_id`. `region` is its last descriptor."""
        peer, target = self.router.find(region.region_id), self.router.find(target_id)
        if peer is None or not peer.hosted or peer.region.epoch.is_recovered_since(region.epoch):
            return
        if region.peer(peer.peer_id) is not None and target is not None and target.hosted:
            return  # the target's log or its next snapshot will end this replica
        self._leave_behind(peer)

    def remove_if_recovered_elsewhere(self, peer: StorePeer, known: Sequence[Region]) -> None:
        """Remove a replica whose keys have all been recovered on other stores. `known` has the rooted regions."""
        if not peer.hosted:
            return
        mine = peer.region
        owners = [region for region in known if region.overlaps(mine)]
        for owner in owners:
            if owner.peer_on(self._storage.store_id) is not None or not owner.epoch.is_recovered_since(mine.epoch):
                return
        if owners:
            logger.info("region %d is removed, because its keys were recovered on other stores", mine.region_id)
            self._leave_behind(peer)

    def _leave_behind(self, peer: StorePeer) -> None:
        """Remove a lagging replica. Its range becomes a gap, because it may have missed splits."""
        self._storage.gaps.add_range(peer.region)
        self._stop_removed(peer)
        self._end(peer.region, peer.peer_id, self._left_by(peer.region, peer.peer_id))
