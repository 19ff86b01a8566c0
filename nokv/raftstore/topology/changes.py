"""Plans and proposes changes of a region, and queues the events that the rooted log needs about them.

This module has the checks before a change, leader transfers, and the publishing of the resulting events.
membership/plan.py computes the new descriptor, and applier.py applies it. Everything runs on one thread.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

from nokv._ext.base.batch import WriteBatch
from nokv.control import FORMAT_V4
from nokv.errors import Busy, NoKVError, PreconditionFailed, ReadOnly
from nokv.metaroot.events import (
    RegionBootstrapped,
    RegionMergeCommitted,
    RegionPublished,
    RegionSplitCommitted,
    RootEvent,
)
from nokv.raftstore.diagnostics import AdmissionKind, AdmissionOutcome, PublishState, TopologyOutcome, admission_outcome
from nokv.raftstore.plans.membership import (
    MemberProgress,
    MembershipChange,
    MembersMissing,
    check_majority,
    plan_addition,
    plan_promotion,
    plan_removal,
    plan_swap,
    successor,
)
from nokv.raftstore.plans.merge import MergePlan
from nokv.raftstore.plans.split import RegionSplit
from nokv.raftstore.topology.outbox import PendingEvent
from nokv.raftstore.topology.swaps import Swaps
from nokv.region import Peer, PeerRole, Region, RegionEpoch, RegionState

if TYPE_CHECKING:
    from nokv.raftstore.hosting.replicas import Replicas
    from nokv.raftstore.replica.applier import AppliedChange, AppliedMerge, AppliedSplit
    from nokv.raftstore.replica.peer import ChangeDone, StorePeer
    from nokv.raftstore.runtime import StoreContext
    from nokv.raftstore.topology.children import Children
    from nokv.raftstore.topology.merges import Merges

__all__ = ["Change", "RegionTopology"]

Change = MembershipChange | RegionSplit | MergePlan


class RegionTopology:
    """Handles membership changes, splits, merges and leader transfers for all regions of one store."""

    def __init__(
        self,
        store: StoreContext,
        replicas: Replicas,
        children: Children,
        merges: Merges,
        region_changed: Callable[[StorePeer], None],
    ) -> None:
        self._store = store
        self._replicas = replicas
        self._children = children
        self._merges = merges
        self._region_changed = region_changed
        self.swaps = Swaps(store, self.hand_over)

    # -- membership ---------------------------------------------------------------------------------------------------
    def plan_addition(
        self, region_id: int, peer: Peer, address: str = "", destination: Collection[int] = ()
    ) -> MembershipChange:
        """Plan the addition of `peer` as a learner. With cluster-v4, the descriptor records the move's `destination`.

        Like every plan, it is checked against the applied descriptor of the local replica, which must be the leader. A
        NoKVError says why the change is not possible.
        """
        recorded = destination if self._store.meta.format_v4() else ()
        return self._plan(region_id, lambda mine: plan_addition(mine.region, peer, address, recorded))

    def plan_promotion(self, region_id: int, peer_id: int) -> MembershipChange:
        def decide(mine: StorePeer) -> MembershipChange:
            change = plan_promotion(mine.region, peer_id)
            self._check_caught_up(mine, peer_id)
            check_majority(mine.region, change, self.members(mine))
            return change

        return self._plan(region_id, decide)

    def plan_removal(self, region_id: int, peer_id: int) -> MembershipChange:
        def decide(mine: StorePeer) -> MembershipChange:
            change = plan_removal(mine.region, peer_id, leader_peer_id=mine.peer_id)
            check_majority(mine.region, change, self.members(mine))
            return change

        return self._plan(region_id, decide)

    def plan_swap(self, region_id: int, store_ids: Collection[int], conf_version: int) -> MembershipChange:
        def decide(mine: StorePeer) -> MembershipChange:
            if not self._store.meta.format_v4():
                raise PreconditionFailed(f"a swap of voters needs the format {FORMAT_V4}", hint="nokv upgrade status")
            region, members = mine.region, self.members(mine)
            if region.epoch.conf_version != conf_version:
                raise Busy(f"the members of region {region_id} have changed meanwhile")
            change = plan_swap(region, store_ids, mine.peer_id)
            for peer in region.peers:
                if peer.store_id in store_ids and peer.role is PeerRole.LEARNER:
                    self._check_caught_up(mine, peer.peer_id)
                    if not any(member.active for member in members if member.peer_id == peer.peer_id):
                        raise Busy(f"learner {peer.peer_id} on store {peer.store_id} does not answer")
            check_majority(region, change, members)
            return change

        return self._plan(region_id, decide)

    def _plan(self, region_id: int, decide: Callable[[StorePeer], MembershipChange]) -> MembershipChange:
        with self._admitting(region_id):
            mine = self._leading(region_id)
            if mine.region.former_voters:
                raise Busy(f"region {region_id} is swapping its voters")
            change = decide(mine)
            if mine.pending_change is not None or not mine.serves_own_term:
                raise Busy(f"region {region_id}: another membership change is in flight, or the leader is new")
        self._store.diagnostics.transition(change.transition_id, kind=change.kind.value, region_id=region_id)
        return change

    # -- splits -------------------------------------------------------------------------------------------------------

    def plan_split(self, region_id: int, key: bytes, first_id: int) -> RegionSplit:
        """Plan a split at `key`. The unused ids from `first_id` on go to the new region and to each of its peers."""
        with self._admitting(region_id):
            split = RegionSplit.of(self._unchanging(region_id).region, key, first_id)
        self._store.diagnostics.transition(split.transition_id, kind="split", region_id=region_id)
        return split

    def check_split(self, region_id: int) -> Region:
        """Return the region, or raise a NoKVError if this store cannot split it now."""
        with self._admitting(region_id):
            return self._unchanging(region_id).region

    def split_applied(self, peer: StorePeer, applied: AppliedSplit) -> None:
        self._note_applied(peer, applied.split.transition_id, "split")
        self._region_changed(peer)
        self._children.begin(peer, applied.child)
        if peer.is_leader:
            self._publish(peer.region_id, applied.parent.epoch, applied.event)

    # -- merges -------------------------------------------------------------------------------------------------------
    def plan_merge(self, target_id: int, source_id: int) -> MergePlan:
        """Plan a merge of the source into its neighbour, the target. Raises NotLeader unless this store leads both."""
        with self._admitting(source_id):
            source, target = self._unchanging(source_id), self._unchanging(target_id)
            plan = MergePlan(target.region, source.region)
            self._check_all_follow(target)
            self._check_all_follow(source)
        self._store.diagnostics.transition(plan.transition_id, kind="merge", region_id=target_id)
        return plan

    def _check_all_follow(self, mine: StorePeer) -> None:
        """Raise MembersMissing unless all replicas are up to date, as each one merges with its local neighbour."""
        ready = {member.peer_id for member in self.members(mine) if member.ready}
        absent = [peer.store_id for peer in mine.region.peers if peer.peer_id not in ready]
        if absent:
            stores = ", ".join(map(str, absent))
            raise MembersMissing(
                f"region {mine.region_id} cannot be merged now: its replicas on these stores do not answer, or lag "
                f"behind: {stores}",
                hint="start these stores, or remove their replicas",
            )

    def merge_applied(self, peer: StorePeer, applied: AppliedMerge) -> None:
        self._merges.applied(peer, applied)
        if isinstance(applied.event, RegionMergeCommitted):
            self._note_applied(peer, applied.event.transition_id, "merge")
        self._region_changed(peer)
        if peer.is_leader and applied.event is not None:
            self._publish(peer.region_id, applied.region.epoch, applied.event)

    # -- every kind of change -----------------------------------------------------------------------------------------

    def propose(self, change: Change, region_id: int, timeout_ms: int, done: ChangeDone) -> None:
        """Propose a planned change, and call `done(error, region)` when it ends. Raises if it cannot be proposed.

        `region_id` is the region that keeps its id, and `done` receives its new descriptor.
        """
        note = partial(self._store.diagnostics.transition, change.transition_id)
        deadline_ns = self._store.now_ns() + timeout_ms * 1_000_000

        def ended(error: NoKVError | None, region: Region | None) -> None:
            if error is not None:
                note(outcome=TopologyOutcome.FAILED, detail=str(error))
            done(error, region)

        try:
            if isinstance(change, MergePlan):
                self._merges.begin(change, deadline_ns, ended)
            elif isinstance(change, RegionSplit):
                self._leading(region_id).propose_split(change, deadline_ns, ended)
            else:
                self._leading(region_id).propose_change(change, deadline_ns, ended)
        except NoKVError as error:
            note(outcome=TopologyOutcome.REJECTED, detail=str(error))
            raise
        note(outcome=TopologyOutcome.PROPOSED)

    @contextmanager
    def _admitting(self, region_id: int) -> Iterator[None]:
        """Record whether the checks in the block allow a change of the region."""
        try:
            yield
        except NoKVError as error:
            self._store.diagnostics.admit(AdmissionKind.TOPOLOGY, admission_outcome(error), region_id, str(error))
            raise
        self._store.diagnostics.admit(AdmissionKind.TOPOLOGY, AdmissionOutcome.ACCEPTED, region_id)

    def _note_applied(self, peer: StorePeer, transition_id: str, kind: str) -> None:
        if peer.applied_index <= peer.last_index_at_start:
            return  # The log is replayed after a restart, and does not say when the change happened.
        publish = PublishState.TERMINAL_PENDING if peer.is_leader else PublishState.NOT_REQUIRED
        self._store.diagnostics.transition(
            transition_id, kind=kind, region_id=peer.region_id, outcome=TopologyOutcome.APPLIED, publish=publish
        )

    def _leading(self, region_id: int) -> StorePeer:
        mine = self._store.router.hosted(region_id)
        if not mine.is_leader:
            raise mine.not_leader()
        return mine

    def _unchanging(self, region_id: int) -> StorePeer:
        mine = self._leading(region_id)
        if not mine.changes_nothing:
            raise Busy(f"region {region_id}: another change is in flight, or the leader is new")
        return mine

    def _check_caught_up(self, mine: StorePeer, peer_id: int) -> None:
        progress = mine.raw.status().progress.get(peer_id)
        if progress is None or progress.match == 0:
            raise Busy(f"learner {peer_id} has not installed its snapshot yet")
        lag = mine.log.last_index() - progress.match
        if lag > self._store.options.promote_lag_entries:
            raise Busy(f"learner {peer_id} is {lag} entries behind")

    def members(self, mine: StorePeer) -> list[MemberProgress]:
        """Return the progress of each member of the region, as its leader `mine` sees it."""
        last = mine.log.last_index()
        return [
            MemberProgress(
                peer_id,
                not progress.is_learner,
                peer_id == mine.peer_id
                or self._is_active(mine, peer_id, progress.recent_active or progress.was_active),
                0 if peer_id == mine.peer_id else last - progress.match,
            )
            for peer_id, progress in mine.raw.status().progress.items()
        ]

    def _is_active(self, mine: StorePeer, peer_id: int, recent: bool) -> bool:
        """Return whether a member counts as alive.

        The leader of a hibernated region has not contacted its members recently, so in that case the answer also
        depends on whether the member's process is known to be running.
        """
        return recent and (not mine.raw.quiet or self._store.host.hears(mine.region_id, peer_id))

    # -- leadership ---------------------------------------------------------------------------------------------------
    def hand_over(self, peer: StorePeer, reason: str, stores: Container[int] | None = None) -> bool:
        """Start a leader transfer to the best successor, on one of `stores` if given. Return False if there is none."""
        if not peer.is_leader:
            return False
        eligible = {one.peer_id for one in peer.region.peers if stores is None or one.store_id in stores}
        target = successor([member for member in self.members(peer) if member.peer_id in eligible], peer.peer_id)
        if target:
            self._store.host.transfer_leader(peer.region_id, target, reason)
        return bool(target)

    def transfer_leader(self, region_id: int, peer_id: int, reason: str = "") -> None:
        mine = self._leading(region_id)
        target = mine.region.peer(peer_id)
        if target is None:
            raise PreconditionFailed(f"peer {peer_id} is not a member of region {region_id}")
        if peer_id not in mine.applied.conf_state.voters:
            raise PreconditionFailed(f"peer {peer_id} is a learner: promote it first")
        if peer_id == mine.peer_id:
            return
        member = next((m for m in self.members(mine) if m.peer_id == peer_id), None)
        if member is None or not member.ready:
            raise MembersMissing(
                f"peer {peer_id} on store {target.store_id} does not answer or lags behind: it cannot lead region "
                f"{region_id} now",
                hint="choose another voter, or start that store",
            )
        self._store.host.transfer_leader(region_id, peer_id, reason)

    # -- callbacks from replicas (PeerStore in peer.py) ---------------------------------------------------------------

    def change_applied(self, peer: StorePeer, applied: AppliedChange) -> None:
        self._store.raftlog.sync()  # After a power loss, the replica must not wait for a member that has left.
        change, region = applied.change, applied.region
        if change.address:
            self._store.other_stores.learn_address(change.peer.store_id, change.address)
        self._note_applied(peer, change.transition_id, change.kind.value)
        if region.state is RegionState.TOMBSTONE:
            self._replicas.remove_peer(peer, region)
            return
        self._region_changed(peer)
        self.swaps.follow(peer)
        if peer.is_leader:
            self._publish(peer.region_id, region.epoch, applied.event)

    # -- events for the rooted log ------------------------------------------------------------------------------------
    def publish_waiting(self, peer: StorePeer) -> None:
        """Queue the region's unpublished events, because this peer has just become its leader.

        These are the changes that were applied here and never seen published. The leader at that time may have died
        before it could publish them.
        """
        for epoch, event in self._store.meta.events(peer.region_id):
            self._publish(peer.region_id, epoch, event)

    def _publish(self, region_id: int, epoch: RegionEpoch, event: RootEvent) -> None:
        store = self._store

        def published() -> None:
            batch = WriteBatch()
            store.meta.delete_event(batch, region_id, epoch)
            if isinstance(event, RegionSplitCommitted):  # the event is stored under both regions
                for region in (event.parent, event.child):
                    store.meta.delete_event(batch, region.region_id, region.epoch)
            with suppress(ReadOnly):  # publishing twice is harmless, so the delete is not synced
                store.db.write(batch, log=False)

        transition_id = getattr(event, "transition_id", "")  # the event of a recovered region has none
        store.publisher.add(PendingEvent(event, transition_id, terminal=True, published=published))

    def publish_bootstrap(self) -> None:
        """Publish the regions that were bootstrapped here and never changed, and the others that this store leads."""
        for peer in self._store.hosted():
            if peer.region.epoch == RegionEpoch() and len(peer.region.peers) == 1:
                self._store.publisher.add(PendingEvent(RegionBootstrapped(peer.region)))
            elif peer.is_leader:
                self._store.publisher.add(PendingEvent(RegionPublished(peer.region)))
