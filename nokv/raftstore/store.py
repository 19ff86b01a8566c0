"""`RegionStore` assembles the parts of one store and connects them to its replicas.

context.py has the resources that they share, replicas.py starts and stops replicas, and admission.py takes requests.
node.py has the process with its sockets and its event loop. Everything runs on one thread, which also receives the
results of background work.

A region's local descriptor changes in four places only: when an entry is applied, when a snapshot is published, when
the replica is removed, and when `open` loads it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from nokv._ext.rpc.metering import Meter
from nokv.env import Files
from nokv.errors import PreconditionFailed, ReadOnly
from nokv.raftstore.activity.requests import RequestActivity
from nokv.raftstore.data.sizes import RegionSizes
from nokv.raftstore.garbage import GarbageCollector
from nokv.raftstore.hosting.catching_up import CatchingUp
from nokv.raftstore.hosting.loads import RegionLoads
from nokv.raftstore.hosting.logs import cut_logs, logs_need_flush
from nokv.raftstore.hosting.promises import VotePromises
from nokv.raftstore.hosting.replicas import Replicas
from nokv.raftstore.kv.admission import Admission
from nokv.raftstore.kv.checked_reads import CheckedReads
from nokv.raftstore.locks.cleanup import CommitCleanup
from nokv.raftstore.meta.localmeta import StoreIdent
from nokv.raftstore.options import StoreOptions
from nokv.raftstore.plans.rebuild import LossReason, LostReplica
from nokv.raftstore.replica.peer import StorePeer
from nokv.raftstore.runtime import StoreContext
from nokv.raftstore.topology.changes import RegionTopology
from nokv.raftstore.topology.children import Children
from nokv.raftstore.topology.merges import Merges
from nokv.raftstore.topology.snapshots import RegionSnapshots
from nokv.raftstore.topology.uninitialized import UninitializedPeers
from nokv.raftstore.watch.watchers import Watchers
from nokv.region import Region, RegionState

if TYPE_CHECKING:
    from nokv.raft import RaftSnapshot
    from nokv.raftstore.meta.localmeta import ApplyState

__all__ = ["RegionStore", "StoreOptions"]

logger = logging.getLogger("nokv.raftstore")


@dataclass(eq=False, repr=False, kw_only=True)
class RegionStore(StoreContext):
    """One store. It is also the `PeerStore` of its replicas. After creating it, call `attach(host)` and `open()`."""

    files: Files
    lease_clock: Callable[[], int]
    """The host must use the same one."""
    vote_promise_ns: int
    """Enables read leases unless it is 0."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.on_close: Callable[[], None] = lambda: None
        self.on_leadership: Callable[[StorePeer], None] = lambda peer: None
        self.waiting: list[Region] = []
        """The regions whose replicas wait for `trust`."""
        self.drains = self.meta.drains()
        """True if the store was told to give all its replicas away. Every heartbeat reports this."""
        self._promises = VotePromises(self.meta, self.lease_clock, self.vote_promise_ns)
        self.replicas = Replicas(self, self, self._promises)
        self.cleanup = CommitCleanup(lambda *group: self.admission.submit_group(*group), self.schedule)
        self.checked_reads = CheckedReads(self)
        self.watchers = Watchers(self, self.cleanup)
        self.admission: Admission = Admission(self, self.cleanup, self.checked_reads, self.watchers)
        self.garbage = GarbageCollector(self)
        self.children = Children(
            self,
            self.replicas,
            self.garbage,
            has_ended=lambda region_id: self.merges.has_ended(region_id),
            settled=lambda region_id: self.uninitialized.settled(region_id),
        )
        self.uninitialized: UninitializedPeers = UninitializedPeers(self, self.replicas, self.children)
        self.merges: Merges = Merges(self, self.replicas, self.children, self.garbage, lambda: self.topology)
        self.topology: RegionTopology = RegionTopology(
            self, self.replicas, self.children, self.merges, self.region_changed
        )
        self.snapshots = RegionSnapshots(self, self.children, self.merges, self.garbage, self.files)
        self.sizes = RegionSizes(self)
        self.loads = RegionLoads(self)
        self.meter = Meter()
        self.activity = RequestActivity(self.meter, self.clock)
        self.catching_up = CatchingUp(lambda peer: self.read_index(peer.region_id, self.new_id().to_bytes(8, "big")))
        # Every request passes through these, so they are bound directly.
        self.submit, self.commits_applied = self.admission.submit, self.watchers.applied
        self.replica_lost, self.source_lost = self.replicas.replica_lost, self.replicas.source_lost
        self.snapshot_payload = self.snapshots.payload
        self.written, self.keep_versions = self.garbage.written, self.garbage.promise
        self.change_applied, self.split_applied = self.topology.change_applied, self.topology.split_applied
        self.merge_applied, self.source_of = self.topology.merge_applied, self.merges.source_of
        self.router.successor_of = self.merges.successor_of

    # -- start and stop -----------------------------------------------------------------------------------------------
    def open(self, *, trusted: bool = True) -> None:
        """Check the store's identity, load the catalog, and start the peers.

        If `trusted` is false, it is not known yet whether this directory is the store's newest. Replicas that have
        other members then wait until `trust` is called. So do all replicas that an earlier release has left without
        the format cluster-v3, because their first write may rule out the way back.
        """
        self.replicas.trusted = trusted
        self._check_identity()
        self._promises.open()
        self.snapshots.open()
        posture = self.diagnostics.restart
        posture.raft_group_count = len(self.raftlog.group_ids())
        for region in self.meta.all_regions():
            if region.state is RegionState.TOMBSTONE:
                self.removed.found(region, clear=True)
                if self.raftlog.has_group(region.region_id):
                    self.raftlog.group(region.region_id).remove()
                continue
            posture.region_count += 1
            if trusted or (len(region.peers) == 1 and self.meta.format_v3()):
                self.replicas.open_peer(region)
            else:
                self.waiting.append(region)
        if self.waiting and not self.meta.format_v3():
            self.db._set_table_format(2)  # Every release reads it, so a flush does not rule out the way back.
        self.catching_up.add(self.hosted())
        if trusted:
            self.children.clear_gaps()

    def trust(self, removed: Sequence[Region] = ()) -> None:
        """Start the waiting replicas, except lost ones, because the directory is known to be the store's newest.

        `removed` lists the regions that no longer have a peer on this store, as the meta-root describes them.
        """
        self.replicas.trusted = True
        for lost in self.lost:
            peer = self.router.find(lost.region_id)
            if peer is not None and peer.peer_id == lost.peer_id:  # it did not wait, being the only voter in this copy
                self.host.remove_group(lost.region_id)
                self.replicas.stop_peer(peer, "its directory is an older copy")
        held, self.waiting = self.waiting, []
        gone = {region.region_id: region for region in removed}
        for region in held:
            own = region.peer_on(self.store_id)
            if region.region_id in gone and own is not None:
                if self.lost.find(region.region_id) is None:  # an older copy may not know what was created in its range
                    self.children.leaves(region)
                self.replicas.leave(LostReplica(region.region_id, own.peer_id, LossReason.OLDER))
            else:
                self.replicas.open_peer(region)
        self.catching_up.add(self.hosted())
        self.children.clear_gaps()
        self.watchers.indexes.data_arrived()

    def close(self) -> None:
        """Answer all pending requests and refuse new ones. The host must have stopped already."""
        self.admission.closed = True
        self.admission.backlog.close()
        if self.gate is not None:
            self.gate.release_all()
        for peer in self.router:
            peer.close("the store stops")
        self.watchers.close()
        self.host.end_checks()
        self.on_close()

    def _check_identity(self) -> None:
        known = self.meta.ident()
        if known is None:
            self.meta.save_ident(StoreIdent(self.store_id, self.address))
        elif known.store_id != self.store_id:
            raise PreconditionFailed(
                f"{self.db.path} belongs to store {known.store_id}, not to store {self.store_id}",
                hint=f"use --store-id {known.store_id}, or another directory",
            )
        elif known.address != self.address and self.address:
            self.meta.save_ident(StoreIdent(self.store_id, self.address))

    def peer_was_removed(self, region: Region) -> None:
        """Remove the local peer if `region`, a descriptor from elsewhere, is newer and does not list it."""
        peer = self.router.find(region.region_id)
        if peer is None or not peer.hosted or region.state is RegionState.TOMBSTONE:
            return
        if region.epoch.conf_version > peer.region.epoch.conf_version and region.peer(peer.peer_id) is None:
            self._leave_behind(peer, region)

    def peer_was_merged(self, region: Region, target_id: int) -> None:
        """Handle another store's report that a region was merged into `target_id`. `region` is its last descriptor."""
        peer, target = self.router.find(region.region_id), self.router.find(target_id)
        if peer is None or not peer.hosted or peer.region.epoch.is_recovered_since(region.epoch):
            return
        if region.peer(peer.peer_id) is not None and target is not None and target.hosted:
            return  # the target's log or its next snapshot will end this replica
        self._leave_behind(peer, region)

    def remove_if_recovered_elsewhere(self, peer: StorePeer, known: Sequence[Region]) -> None:
        """Remove a replica whose keys have all been recovered on other stores. `known` has the rooted regions."""
        if not peer.hosted:
            return
        mine = peer.region
        owners = [region for region in known if region.overlaps(mine)]
        for owner in owners:
            if owner.peer_on(self.store_id) is not None or not owner.epoch.is_recovered_since(mine.epoch):
                return
        if owners:
            logger.info("region %d is removed, because its keys were recovered on other stores", mine.region_id)
            self._leave_behind(peer, mine)

    def _leave_behind(self, peer: StorePeer, region: Region) -> None:
        """Remove a lagging replica. Its tombstone keeps the replica's own epoch, as later changes are unknown here."""
        self.children.leaves(peer.region)
        self.replicas.remove_peer(peer, replace(region, epoch=peer.region.epoch))
        self.children.clear_gaps()

    # -- other callbacks from peers -----------------------------------------------------------------------------------
    def peer_started(self, peer: StorePeer) -> None:
        peer.log.snapshot_source = lambda: self.snapshots.source(peer)
        self.merges.opened(peer)
        self.garbage.opened(peer)

    def install_snapshot(self, peer: StorePeer, snapshot: RaftSnapshot) -> tuple[Region, ApplyState]:
        self.watchers.indexes.data_arrived()
        return self.snapshots.publish(peer, snapshot)

    def peer_stopped(self, peer: StorePeer) -> None:
        self.uninitialized.settled(peer.region_id)

    def keep_changes(self, region_id: int) -> None:
        if self.children.depend_on(region_id) or self.merges.depend_on(region_id):
            self.db.flush()

    def leadership_changed(self, peer: StorePeer, was_leader: bool) -> None:
        if peer.is_leader and not was_leader:
            self.topology.publish_waiting(peer)
            self.topology.swaps.follow(peer)
        self.leaders.follow(peer)
        self.watchers.changed(peer)
        self.on_leadership(peer)

    def region_changed(self, peer: StorePeer) -> None:
        self.leaders.follow(peer)
        self.uninitialized.settled(peer.region_id)
        self.removed.hosted_again(peer.region)
        self.watchers.changed(peer)

    # -- housekeeping -------------------------------------------------------------------------------------------------
    def tick(self) -> None:
        """Do the periodic work. Call this about once per Raft tick. It costs nothing for an idle region."""
        self.rounds.tick()
        self.expire_requests()
        self.admission.backlog.tick()
        self.cleanup.tick()
        self.watchers.tick()
        self._promises.tick()
        self.leaders.tick()
        self.catching_up.tick()
        self.uninitialized.tick()
        self.snapshots.tick()
        self.garbage.tick()
        self.sizes.tick()
        self.loads.tick()
        self.merges.tick()
        self.topology.swaps.tick()
        self.removed.tick()

    def cut_logs(self) -> None:
        """Truncate the Raft logs that are too long. Call this after a flush, and periodically."""
        try:
            self.merges.flushed()
            cut_logs(self.hosted(), self.meta, self.options, self.snapshots.exported)
        except (ReadOnly, OSError) as error:  # for example a full disk; reads continue
            logger.warning("the store cannot cut its logs: %s", error)

    def logs_need_flush(self) -> bool:
        return logs_need_flush(self.hosted(), self.options)

    def drain(self, wanted: bool) -> None:
        """Record durably whether the store is to give all its replicas away."""
        self.meta.save_drains(wanted)
        self.drains = wanted
