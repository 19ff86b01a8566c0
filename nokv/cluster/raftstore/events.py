"""Passes the events of a store's replicas on to the parts that they concern. One thread.

This is the only way from a replica to the layers above it. A region's local descriptor changes in four places only:
when an entry is applied, when a snapshot is published, when the replica is removed, and when the store loads it.

To *publish* a snapshot is to make its data the replica's own. To publish an event is to queue it for the meta-root,
which only a leader does.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from nokv.cluster.metaroot.events import RootEvent
from nokv.cluster.multiraft.ports import SnapshotPayload
from nokv.cluster.raft import LogLost, Message, RaftSnapshot
from nokv.cluster.raftstore.diagnostics import PublishState, TopologyOutcome
from nokv.cluster.raftstore.garbage import GarbageCollector
from nokv.cluster.raftstore.hosting.replicas import Replicas
from nokv.cluster.raftstore.plans.merge import MergeEntry
from nokv.cluster.raftstore.replica.applier import Applied, AppliedChange, AppliedMerge, AppliedSplit, Applier
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.raftstore.storage import Storage
from nokv.cluster.raftstore.topology.exports import RegionExports
from nokv.cluster.raftstore.topology.merges import Merges
from nokv.cluster.raftstore.topology.new_replicas import NewReplicas
from nokv.cluster.raftstore.topology.outbox import EventOutbox
from nokv.cluster.raftstore.topology.snapshots import RegionSnapshots
from nokv.cluster.raftstore.topology.swaps import Swaps
from nokv.cluster.raftstore.watch.watchers import Watchers
from nokv.errors import Busy, ReadOnly
from nokv.rpc.region import Region, RegionState

logger = logging.getLogger("nokv.raftstore")


@dataclass(eq=False, repr=False, kw_only=True)
class ReplicaEvents:
    """The `HostingListener` of a store's replicas."""

    storage: Storage
    runtime: Runtime
    replicas: Replicas
    new_replicas: NewReplicas
    merges: Merges
    swaps: Swaps
    exports: RegionExports
    snapshots: RegionSnapshots
    outbox: EventOutbox
    garbage: GarbageCollector
    watchers: Watchers
    on_leadership: Callable[[], None] = lambda: None
    """Called after the role or the leader of a replica has changed."""

    def started(self, peer: StorePeer) -> None:
        """Connect a replica that has just been opened to the exports, the merges and the garbage collector."""
        peer.log.snapshot_source = partial(self.exports.source, peer)
        self.merges.opened(peer)
        self.garbage.opened(peer)

    def applied(self, peer: StorePeer, done: Applied) -> None:
        """Wake the watchers of the region, if it has an index for them, and count the writes that were applied."""
        if peer.applier.index is not None:
            self.watchers.applied(peer)
        if done.writes:
            commands = size = 0
            for writes in done.writes:
                commands += writes.commands
                size += writes.size_bytes
            peer.commands_applied += commands
            self.garbage.written(peer, commands, size, done.batch)

    def leadership_changed(self, peer: StorePeer, was_leader: bool) -> None:
        """Handle a new role or leader. A new leader resumes the publishing and the swaps of voters in its region."""
        if peer.is_leader and not was_leader:
            self.outbox.add_unpublished(peer.region_id)
            self.swaps.follow(peer)
        self.replicas.router.leaders.follow(peer)
        self.watchers.changed(peer)
        self.on_leadership()

    def lost(self, peer: StorePeer, error: LogLost) -> None:
        self.replicas.replica_lost(peer, error)

    def replica_ended(self) -> None:
        self._flush_soon()

    # -- snapshots ----------------------------------------------------------------------------------------------------
    def snapshot_requested(self, peer: StorePeer, message: Message) -> SnapshotPayload:
        return self.exports.payload(peer.region_id, message)

    def snapshot_received(self, peer: StorePeer, snapshot: RaftSnapshot) -> None:
        """Replace the replica's data and descriptor with those of a snapshot that has arrived."""
        self.watchers.indexes.data_arrived()
        region, state = self.snapshots.publish(peer, snapshot)
        self.garbage.opened(peer)
        peer.installed(region, state)
        self._region_changed(peer)

    # -- changes of the region ----------------------------------------------------------------------------------------
    def change_applied(self, peer: StorePeer, applied: AppliedChange) -> None:
        """Handle an applied change of the members, which may have removed this replica."""
        self.storage.raftlog.sync()  # After a power loss, the replica must not wait for a member that has left.
        change, region = applied.change, applied.region
        if change.address:
            self.storage.other_stores.learn_address(change.peer.store_id, change.address)
        self._note_applied(peer, change.transition_id, change.kind.value)
        if region.state is RegionState.TOMBSTONE:
            self.replicas.remove_peer(peer)
            return
        self._region_changed(peer)
        self.swaps.follow(peer)
        self._publish(peer, region, applied.event)

    def split_applied(self, peer: StorePeer, applied: AppliedSplit) -> None:
        """Handle an applied split, and start the replica of the new region."""
        self._note_applied(peer, applied.split.transition_id, "split")
        self._region_changed(peer)
        child = self.new_replicas.start_child(peer, applied.child)
        if child is not None:
            self.garbage.split(peer, child)
            self._flush_soon()
        self._publish(peer, applied.parent, applied.event)

    def source_of(self, step: MergeEntry) -> Applier:
        """Return the applier of the local replica that this entry merges into its neighbour."""
        return self.merges.source_of(step)

    def merge_applied(self, peer: StorePeer, applied: AppliedMerge) -> None:
        """Handle an applied entry of a merge. `source` is the absorbed replica, if this entry completes the merge."""
        source = self.merges.applied(peer, applied)
        if source is not None:
            assert applied.source is not None
            self.garbage.merged(peer, source, applied.source)
            self._flush_soon()
            self._note_applied(peer, applied.entry.transition_id, "merge")
        self._region_changed(peer)
        if applied.event is not None:
            self._publish(peer, applied.region, applied.event)

    def _region_changed(self, peer: StorePeer) -> None:
        self.replicas.router.leaders.follow(peer)
        self.storage.removed.hosted_again(peer.region)
        self.watchers.changed(peer)

    def _note_applied(self, peer: StorePeer, transition_id: str, kind: str) -> None:
        """Record in the diagnostics that a change of the region has been applied."""
        if peer.applied_index <= peer.last_index_at_start:
            return  # The log is replayed after a restart, and does not say when the change happened.
        publish = PublishState.TERMINAL_PENDING if peer.is_leader else PublishState.NOT_REQUIRED
        self.runtime.diagnostics.transition(
            transition_id, kind=kind, region_id=peer.region_id, outcome=TopologyOutcome.APPLIED, publish=publish
        )

    def _publish(self, peer: StorePeer, region: Region, event: RootEvent) -> None:
        if peer.is_leader:
            self.outbox.add(event, (peer.region_id, region.epoch))

    def _flush_soon(self) -> None:
        """Flush the engine in the background after a split, a merge or the removal of a replica.

        Until a split is flushed, the child can be recovered only from the parent's log. In the same way, a merge
        depends on the logs of both regions, and the data that a removed replica leaves depends on its log.
        """

        def done(_result: object, error: BaseException | None) -> None:
            if isinstance(error, (Busy, ReadOnly)):
                logger.warning("the store cannot flush after a change of its regions: %s", error)
            elif error is not None:
                raise error

        self.runtime.background(self.storage.db.flush, done)
