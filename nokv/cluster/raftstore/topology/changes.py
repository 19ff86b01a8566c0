"""Checks and proposes the changes of a region: of its members, its range and its leader.

`nokv.cluster.raftstore.plans` computes the new descriptors, replica/applier.py applies them, and events.py handles the
consequences for the store. Everything runs on one thread.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial

from nokv.cluster.raftstore.diagnostics import AdmissionKind, AdmissionOutcome, TopologyOutcome, admission_outcome
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.plans.membership import (
    MembershipChange,
    MembersMissing,
    check_majority,
    plan_addition,
    plan_promotion,
    plan_removal,
    plan_swap,
)
from nokv.cluster.raftstore.plans.merge import MergePlan
from nokv.cluster.raftstore.plans.split import RegionSplit
from nokv.cluster.raftstore.replica.leadership import members_seen_by, transfer_leader
from nokv.cluster.raftstore.replica.peer import ChangeDone, StorePeer
from nokv.cluster.raftstore.runtime import Runtime
from nokv.cluster.raftstore.topology.merges import Merges
from nokv.errors import Busy, NoKVError
from nokv.rpc.region import Boundary, Peer, PeerRole, Region

Change = MembershipChange | RegionSplit | MergePlan


class RegionTopology:
    """Plans membership changes, splits, merges and leader transfers for all regions of one store."""

    def __init__(self, router: Router, merges: Merges, runtime: Runtime) -> None:
        self._router = router
        self._merges = merges
        self._runtime = runtime
        self._diagnostics = runtime.diagnostics

    # -- membership ---------------------------------------------------------------------------------------------------
    def plan_addition(
        self, region_id: int, peer: Peer, address: str = "", destination: Collection[int] = ()
    ) -> MembershipChange:
        """Plan the addition of `peer` as a learner. The descriptor records the move's `destination`.

        Like every plan, it is checked against the applied descriptor of the local replica, which must be the leader. A
        NoKVError says why the change is not possible.
        """
        return self._plan(region_id, lambda leader: plan_addition(leader.region, peer, address, destination))

    def plan_promotion(self, region_id: int, peer_id: int) -> MembershipChange:
        def decide(leader: StorePeer) -> MembershipChange:
            change = plan_promotion(leader.region, peer_id)
            self._check_caught_up(leader, peer_id)
            check_majority(leader.region, change, members_seen_by(leader))
            return change

        return self._plan(region_id, decide)

    def plan_removal(self, region_id: int, peer_id: int) -> MembershipChange:
        def decide(leader: StorePeer) -> MembershipChange:
            change = plan_removal(leader.region, peer_id, leader_peer_id=leader.peer_id)
            check_majority(leader.region, change, members_seen_by(leader))
            return change

        return self._plan(region_id, decide)

    def plan_swap(self, region_id: int, store_ids: Collection[int], conf_version: int) -> MembershipChange:
        def decide(leader: StorePeer) -> MembershipChange:
            region, members = leader.region, members_seen_by(leader)
            if region.epoch.conf_version != conf_version:
                raise Busy(f"the members of region {region_id} have changed meanwhile")
            change = plan_swap(region, store_ids, leader.peer_id)
            for peer in region.peers:
                if peer.store_id in store_ids and peer.role is PeerRole.LEARNER:
                    self._check_caught_up(leader, peer.peer_id)
                    if not any(member.active for member in members if member.peer_id == peer.peer_id):
                        raise Busy(f"learner {peer.peer_id} on store {peer.store_id} does not answer")
            check_majority(region, change, members)
            return change

        return self._plan(region_id, decide)

    def _plan(self, region_id: int, decide: Callable[[StorePeer], MembershipChange]) -> MembershipChange:
        with self._admitting(region_id):
            leader = self._router.leading(region_id)
            if leader.region.former_voters:
                raise Busy(f"region {region_id} is swapping its voters")
            change = decide(leader)
            if leader.pending_change is not None or not leader.serves_own_term:
                raise Busy(f"region {region_id}: another membership change is in flight, or the leader is new")
        self._diagnostics.transition(change.transition_id, kind=change.kind.value, region_id=region_id)
        return change

    # -- splits -------------------------------------------------------------------------------------------------------
    def plan_split(
        self, region_id: int, key: bytes, first_id: int, boundary: Boundary = Boundary.AUTOMATIC
    ) -> RegionSplit:
        """Plan a split at `key`. The unused ids from `first_id` on go to the new region and to each of its peers."""
        with self._admitting(region_id):
            split = RegionSplit.of(self._unchanging(region_id).region, key, first_id, boundary)
        self._diagnostics.transition(split.transition_id, kind="split", region_id=region_id)
        return split

    def check_split(self, region_id: int) -> Region:
        """Return the region, or raise a NoKVError if this store cannot split it now."""
        with self._admitting(region_id):
            return self._unchanging(region_id).region

    # -- merges -------------------------------------------------------------------------------------------------------
    def plan_merge(self, target_id: int, source_id: int) -> MergePlan:
        """Plan a merge of the source into its neighbour, the target. Raises NotLeader unless this store leads both."""
        with self._admitting(source_id):
            source, target = self._unchanging(source_id), self._unchanging(target_id)
            plan = MergePlan(target.region, source.region)
            self._check_all_follow(target)
            self._check_all_follow(source)
        self._diagnostics.transition(plan.transition_id, kind="merge", region_id=target_id)
        return plan

    def _check_all_follow(self, leader: StorePeer) -> None:
        """Raise MembersMissing unless all replicas are up to date, as each one merges with its local neighbour."""
        ready = {member.peer_id for member in members_seen_by(leader) if member.ready}
        absent = [peer.store_id for peer in leader.region.peers if peer.peer_id not in ready]
        if absent:
            stores = ", ".join(map(str, absent))
            raise MembersMissing(
                f"region {leader.region_id} cannot be merged now: its replicas on these stores do not answer, or lag "
                f"behind: {stores}",
                hint="start these stores, or remove their replicas",
            )

    # -- every kind of change -----------------------------------------------------------------------------------------
    def propose(self, change: Change, region_id: int, timeout_ms: int, done: ChangeDone) -> None:
        """Propose a planned change, and call `done(error, region)` when it ends. Raises if it cannot be proposed.

        `region_id` is the region that keeps its id, and `done` receives its new descriptor.
        """
        note = partial(self._diagnostics.transition, change.transition_id)
        deadline_ns = self._runtime.deadline_ns(timeout_ms)

        def ended(error: NoKVError | None, region: Region | None) -> None:
            if error is not None:
                note(outcome=TopologyOutcome.FAILED, detail=str(error))
            done(error, region)

        try:
            if isinstance(change, MergePlan):
                self._merges.begin(change, deadline_ns, ended)
            elif isinstance(change, RegionSplit):
                self._router.leading(region_id).propose_split(change, deadline_ns, ended)
            else:
                self._router.leading(region_id).propose_change(change, deadline_ns, ended)
        except NoKVError as error:
            note(outcome=TopologyOutcome.REJECTED, detail=str(error))
            raise
        note(outcome=TopologyOutcome.PROPOSED)

    def changes_nothing(self, region_id: int) -> bool:
        return self._router.hosted(region_id).changes_nothing

    @contextmanager
    def _admitting(self, region_id: int) -> Iterator[None]:
        """Record whether the checks in the block allow a change of the region."""
        try:
            yield
        except NoKVError as error:
            self._diagnostics.admit(AdmissionKind.TOPOLOGY, admission_outcome(error), region_id, str(error))
            raise
        self._diagnostics.admit(AdmissionKind.TOPOLOGY, AdmissionOutcome.ACCEPTED, region_id)

    def _unchanging(self, region_id: int) -> StorePeer:
        """Return the region's leader. Raises Busy while the region has another change, so that plans never overlap."""
        leader = self._router.leading(region_id)
        if not leader.changes_nothing:
            raise Busy(f"region {region_id}: another change is in flight, or the leader is new")
        return leader

    def _check_caught_up(self, leader: StorePeer, peer_id: int) -> None:
        progress = leader.raw.status().progress.get(peer_id)
        if progress is None or progress.match == 0:
            raise Busy(f"learner {peer_id} has not installed its snapshot yet")
        lag = leader.log.last_index() - progress.match
        if lag > self._runtime.options.promote_lag_entries:
            raise Busy(f"learner {peer_id} is {lag} entries behind")

    # -- leadership ---------------------------------------------------------------------------------------------------
    def transfer_leader(self, region_id: int, peer_id: int, reason: str = "") -> None:
        transfer_leader(self._router.leading(region_id), peer_id, reason)
