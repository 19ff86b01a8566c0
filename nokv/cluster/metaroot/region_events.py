"""Applies events to the regions and to their pending and finished changes. Pure: it does no IO.

A region changes through its own Raft log, and the rooted log only learns of that. Its leader first *plans* a change. A
plan is checked strictly, because refusing it still prevents the change. A report that a change was applied states a
fact, so it is refused only if it contradicts the state, and it ends any plan that it has made impossible.

Reports may be repeated or arrive out of order, for example after a change of leader. The region's epoch orders them:
`conf_version` for its members and `version` for its range. A descriptor never goes back to an earlier epoch.
"""

from dataclasses import replace

from nokv.cluster.metaroot.changes import PendingPeerChange, PendingRangeChange, RegionCatalog, union
from nokv.cluster.metaroot.events import (
    PeerAdded,
    PeerAdditionCancelled,
    PeerAdditionPlanned,
    PeerRemovalCancelled,
    PeerRemovalPlanned,
    PeerRemoved,
    RegionBootstrapped,
    RegionMergeCancelled,
    RegionMergeCommitted,
    RegionMergePlanned,
    RegionPublished,
    RegionSplitCancelled,
    RegionSplitCommitted,
    RegionSplitPlanned,
    RegionTombstoned,
    RootEvent,
    SwapBegun,
    SwapEnded,
    TransitionPhase,
)
from nokv.errors import EpochNotMatch, NotFound, PreconditionFailed, UsageError
from nokv.rpc.region import Peer, Region, RegionState, StoreState

ALREADY = False
"""The result of applying an event that was already in effect, so that the state did not change."""
NEW = True
"""The result of applying an event that has changed the state."""


def apply_to_regions(state: RegionCatalog, event: RootEvent, revision: int) -> bool:
    """Apply a region event, and return True if it changed the state.

    An error may leave partial changes, which `RootState` rolls back.
    """
    match event:
        case RegionBootstrapped():
            return _bootstrapped(state, event.region)
        case RegionPublished():
            return _published(state, event.region, revision)
        case RegionTombstoned():
            return _tombstoned(state, event.region, revision)
        case PeerAdditionPlanned():
            return _peer_change_planned(state, event.transition_id, event.peer, event.target, removal=False)
        case PeerRemovalPlanned():
            return _peer_change_planned(state, event.transition_id, event.peer, event.target, removal=True)
        case PeerAdded():
            return _peer_changed(state, event.transition_id, event.peer, event.region, revision, removal=False)
        case PeerRemoved():
            return _peer_changed(state, event.transition_id, event.peer, event.region, revision, removal=True)
        case PeerAdditionCancelled():
            return _peer_change_cancelled(state, event.transition_id, event.region_id, revision, removal=False)
        case PeerRemovalCancelled():
            return _peer_change_cancelled(state, event.transition_id, event.region_id, revision, removal=True)
        case SwapBegun() | SwapEnded():
            return _swapped(state, event, revision)
        case RegionSplitPlanned():
            return _split_planned(state, event)
        case RegionSplitCommitted():
            return _split_committed(state, event, revision)
        case RegionSplitCancelled():
            return _range_change_cancelled(state, event.transition_id, event.region_id, revision, merge=False)
        case RegionMergePlanned():
            return _merge_planned(state, event)
        case RegionMergeCommitted():
            return _merge_committed(state, event, revision)
        case RegionMergeCancelled():
            return _range_change_cancelled(state, event.transition_id, event.region_id, revision, merge=True)
    raise UsageError(f"not an event of the rooted log: {event!r}")


def _bootstrapped(state: RegionCatalog, region: Region) -> bool:
    """Add a new region. Repeating this is harmless while the region has the same range, even at a later epoch."""
    _check_descriptor(state, region)
    known = state.regions.get(region.region_id)
    if known is not None:
        is_same_or_later = region.epoch <= known.epoch and known.state is not RegionState.TOMBSTONE
        if is_same_or_later and (region.start_key, region.end_key) == (known.start_key, known.end_key):
            return ALREADY
        raise PreconditionFailed(f"region {region.region_id} exists already, with another descriptor")
    _check_no_pending(state, region.region_id)  # A planned split may have reserved this id.
    _check_free(state, region)
    state.put_region(region)
    return NEW


def _published(state: RegionCatalog, region: Region, revision: int) -> bool:
    """Replace a region's descriptor with a newer one, without naming the change that led to it."""
    known = _known_region(state, region.region_id)
    if region == known:
        return ALREADY
    _check_descriptor(state, region)
    _check_newer(state, known, region)
    state.put_region(region)
    _settle(state, region, revision)
    return NEW


def _tombstoned(state: RegionCatalog, region: Region, revision: int) -> bool:
    """Remove a region. Its descriptor stays as a tombstone, so that its id is never used again."""
    known = state.regions.get(region.region_id)
    if known is None:
        raise NotFound(f"no region {region.region_id}")
    if known.state is RegionState.TOMBSTONE:
        return ALREADY
    _check_newer(state, known, region)
    _abort(state, region.region_id, revision)
    state.put_region(replace(known, state=RegionState.TOMBSTONE))
    return NEW


# -- peer changes -----------------------------------------------------------------------------------------------------
def _peer_change_planned(
    state: RegionCatalog, transition_id: str, peer: Peer, target: Region, *, removal: bool
) -> bool:
    """Record the plan to add or remove `peer`. `target` is the descriptor that the region will then have."""
    if not transition_id:
        raise UsageError("a planned change needs a transition id")
    plan = PendingPeerChange(transition_id, target.region_id, peer, removal, target)
    known = _known_region(state, target.region_id)
    current = state.pending.get(target.region_id)
    if current == plan:
        return ALREADY
    ended = state.finished.get(transition_id)
    if ended is not None and ended.phase is TransitionPhase.COMPLETED:
        return ALREADY

    _check_no_pending(state, target.region_id)
    _check_descriptor(state, target)
    if target.epoch.conf_version <= known.epoch.conf_version or target.epoch.version < known.epoch.version:
        raise EpochNotMatch(
            f"region {target.region_id} is at {known.epoch}; the plan aims at {target.epoch}", regions=(known,)
        )
    _check_effect(target, peer, removal=removal)
    if not removal and state.stores[peer.store_id].state is StoreState.OFFLINE:
        raise PreconditionFailed(f"store {peer.store_id} is leaving: it takes no new peers")
    if removal and known.peer(peer.peer_id) is None:
        raise PreconditionFailed(f"region {target.region_id} has no peer {peer.peer_id} to remove")
    state.put(state.pending, target.region_id, plan)
    return NEW


def _peer_changed(
    state: RegionCatalog, transition_id: str, peer: Peer, region: Region, revision: int, *, removal: bool
) -> bool:
    """Record a change that the region's Raft log has applied. It is rejected only if it contradicts the state."""
    known = _known_region(state, region.region_id)
    _check_effect(region, peer, removal=removal)
    if region.epoch.conf_version <= known.epoch.conf_version:
        if region.epoch.conf_version == known.epoch.conf_version and region.peers != known.peers:
            raise EpochNotMatch(f"region {region.region_id} has other peers at {known.epoch}", regions=(known,))
        # The known descriptor already includes this change, so only the change's recorded phase may need fixing.
        return _mark_completed(state, transition_id, region.region_id, revision)
    _check_descriptor(state, region)
    _check_newer(state, known, region)
    state.finish(transition_id, region.region_id, TransitionPhase.COMPLETED, revision)
    state.put_region(region)
    _settle(state, region, revision)
    return NEW


def _swapped(state: RegionCatalog, event: SwapBegun | SwapEnded, revision: int) -> bool:
    """Record that a region has entered or left the joint configuration of a swap of voters."""
    region = event.region
    if bool(region.former_voters) != isinstance(event, SwapBegun):
        raise UsageError(f"region {region.region_id} has former voters exactly from the beginning of a swap to its end")
    if region.epoch.conf_version <= _known_region(state, region.region_id).epoch.conf_version:
        return ALREADY
    if isinstance(event, SwapEnded):
        state.finish(event.transition_id, region.region_id, TransitionPhase.COMPLETED, revision)
    return _published(state, region, revision)


def _peer_change_cancelled(
    state: RegionCatalog, transition_id: str, region_id: int, revision: int, *, removal: bool
) -> bool:
    change = state.pending.get(region_id)
    if change is None or change.transition_id != transition_id:
        return _cancelled_before(state, transition_id, region_id)
    if change.removal is not removal:
        raise UsageError(f"the change {transition_id} is {'a removal' if change.removal else 'an addition'}")
    state.finish(transition_id, region_id, TransitionPhase.CANCELLED, revision)
    return NEW


def _cancelled_before(state: RegionCatalog, transition_id: str, region_id: int) -> bool:
    """Handle the cancellation of a change that is not pending. Only a repeated cancellation is no error."""
    ended = state.finished.get(transition_id)
    if ended is not None and ended.phase is TransitionPhase.CANCELLED:
        return ALREADY
    status = f"has ended already: {ended.phase.value}" if ended is not None else "is not pending"
    raise PreconditionFailed(f"the change {transition_id} of region {region_id} {status}")


# -- splits and merges, where `target` is the region whose log carries the change --------------------------------------
def _split_planned(state: RegionCatalog, event: RegionSplitPlanned) -> bool:
    """Record the plan of a split, which also reserves the child's id. `parent` is the part that keeps its id."""
    parent, child = event.parent, event.child
    known = _known_region(state, parent.region_id)
    plan = PendingRangeChange(event.transition_id, merge=False, target=parent, other=child)
    if _range_plan_known(state, plan):
        return ALREADY
    if child.region_id in state.regions:
        raise PreconditionFailed(f"region {child.region_id} exists already: a split makes a new one")
    _check_range_plan(state, plan, known, known.epoch.version)
    if union(parent, child) != (known.start_key, known.end_key):
        raise UsageError(f"the two parts are not what region {known.region_id} covers")
    if child.stores() != known.stores():
        raise UsageError(f"region {child.region_id} would live on other stores than region {known.region_id}")
    if {peer.peer_id for peer in child.peers} & {peer.peer_id for peer in known.peers}:
        raise UsageError(f"regions {known.region_id} and {child.region_id} would share a peer id")
    _plan_range(state, plan)
    return NEW


def _merge_planned(state: RegionCatalog, event: RegionMergePlanned) -> bool:
    """Record the plan of a merge. `target` is the descriptor after it, and `source` that of the absorbed region."""
    target, source = event.target, event.source
    known, neighbour = _known_region(state, target.region_id), _known_region(state, source.region_id)
    plan = PendingRangeChange(event.transition_id, merge=True, target=target, other=source)
    if _range_plan_known(state, plan):
        return ALREADY
    if source != neighbour:
        raise EpochNotMatch(
            f"region {source.region_id} is at {neighbour.epoch}, and the plan has a different descriptor of it",
            regions=(neighbour,),
        )
    _check_range_plan(state, plan, known, max(known.epoch.version, neighbour.epoch.version))
    if union(known, neighbour) != (target.start_key, target.end_key):
        raise UsageError(f"regions {known.region_id} and {neighbour.region_id} do not make up the planned range")
    if neighbour.stores() != known.stores():
        raise PreconditionFailed(
            f"regions {known.region_id} and {neighbour.region_id} live on different stores",
            hint="move the peers of one of them first",
        )
    _plan_range(state, plan)
    return NEW


def _range_plan_known(state: RegionCatalog, plan: PendingRangeChange) -> bool:
    """Return True if the plan is a repetition, because it is pending already or has been completed."""
    if not plan.transition_id:
        raise UsageError("a planned change needs a transition id")
    ended = state.finished.get(plan.transition_id)
    is_completed = ended is not None and ended.phase is TransitionPhase.COMPLETED
    return is_completed or state.pending_ranges.get(plan.region_id) == plan


def _check_range_plan(state: RegionCatalog, plan: PendingRangeChange, known: Region, version: int) -> None:
    """Check what splits and merges share. The plan must aim above `version`, and must keep the peers of `known`."""
    target, other = plan.target, plan.other
    if target.region_id == other.region_id:
        raise UsageError(f"region {target.region_id} cannot be both sides of a change")
    _check_no_pending(state, target.region_id)
    _check_no_pending(state, other.region_id)
    _check_descriptor(state, target)
    _check_descriptor(state, other)
    if target.epoch.version <= version or target.epoch.conf_version != known.epoch.conf_version:
        raise EpochNotMatch(
            f"region {known.region_id} is at {known.epoch}; the plan aims at {target.epoch}", regions=(known,)
        )
    if target.peers != known.peers:
        raise UsageError(f"a split or merge changes no peers of region {known.region_id}")


def _plan_range(state: RegionCatalog, plan: PendingRangeChange) -> None:
    """Record the plan under both regions, so that neither can begin another change."""
    state.put(state.pending_ranges, plan.target.region_id, plan)
    state.put(state.pending_ranges, plan.other.region_id, plan)


def _split_committed(state: RegionCatalog, event: RegionSplitCommitted, revision: int) -> bool:
    """Record a split that the parent's Raft log has applied.

    If a newer descriptor of the parent arrived first, the child fills the gap that the parent left.
    """
    parent, child, transition_id = event.parent, event.child, event.transition_id
    parent_is_gone = state.regions.get(parent.region_id, parent).state is RegionState.TOMBSTONE
    if parent_is_gone and child.region_id in state.regions:
        return ALREADY  # A new leader of the child repeats the event, and the parent has been merged away since.
    known = _known_region(state, parent.region_id)
    _check_descriptor(state, parent)
    _check_descriptor(state, child)
    union(parent, child)  # This raises unless the two are adjacent.

    if parent.epoch.version <= known.epoch.version:
        # The parent is already known as split, so at most the child is missing.
        if child.region_id in state.regions:
            return _mark_completed(state, transition_id, parent.region_id, revision)
        _check_free(state, child)
    else:
        if child.region_id in state.regions:
            raise PreconditionFailed(f"region {child.region_id} exists already: a split makes a new one")
        if not (_covers(known, parent) and _covers(known, child)):
            raise EpochNotMatch(
                f"region {known.region_id} (epoch {known.epoch}) no longer covers the range of this split",
                regions=(known,),
            )
        _check_newer(state, known, parent)
        state.put_region(parent)
    state.finish(transition_id, parent.region_id, TransitionPhase.COMPLETED, revision)
    state.put_region(child)
    _settle(state, parent, revision)
    _abort(state, child.region_id, revision)  # Another plan may have reserved this id.
    return NEW


def _merge_committed(state: RegionCatalog, event: RegionMergeCommitted, revision: int) -> bool:
    """Record a merge that the target's Raft log has applied, and turn the source into a tombstone."""
    target, source, transition_id = event.target, event.source, event.transition_id
    known = _known_region(state, target.region_id)
    if source.region_id == target.region_id:
        raise UsageError(f"region {target.region_id} cannot be both sides of a change")
    _check_descriptor(state, target)
    neighbour = state.regions.get(source.region_id)
    gone = neighbour is not None and neighbour.state is RegionState.TOMBSTONE
    if target.epoch.version <= known.epoch.version:
        # The target is already known at or after this version, so this can only be a repetition.
        if neighbour is not None and not gone:
            raise EpochNotMatch(
                f"region {known.region_id} is at {known.epoch}, and region {source.region_id} is not in it",
                regions=(known,),
            )
        return _mark_completed(state, transition_id, target.region_id, revision)

    if not _covers(target, source) or (neighbour is not None and not gone and not _covers(target, neighbour)):
        raise UsageError(f"region {target.region_id} does not cover region {source.region_id}, so this is not a merge")
    state.finish(transition_id, target.region_id, TransitionPhase.COMPLETED, revision)
    _abort(state, source.region_id, revision)
    # The source goes first, because the target's new range must overlap no live region.
    if not gone:
        state.put_region(replace(neighbour or source, state=RegionState.TOMBSTONE))
    _check_newer(state, known, target)
    state.put_region(target)
    _settle(state, target, revision)
    return NEW


def _range_change_cancelled(
    state: RegionCatalog, transition_id: str, region_id: int, revision: int, *, merge: bool
) -> bool:
    change = state.pending_ranges.get(region_id)
    if change is None or change.transition_id != transition_id or change.region_id != region_id:
        return _cancelled_before(state, transition_id, region_id)
    if change.merge is not merge:
        raise UsageError(f"the change {transition_id} is a {'merge' if change.merge else 'split'}")
    state.finish(transition_id, region_id, TransitionPhase.CANCELLED, revision)
    return NEW


# -- the effect of applied changes on plans ----------------------------------------------------------------------------
def _settle(state: RegionCatalog, region: Region, revision: int) -> None:
    """Finish any plan for `region` that its new descriptor has either completed or made impossible."""
    change = state.pending.get(region.region_id)
    if change is not None:
        aimed = change.target.epoch.conf_version
        if _has_effect(region, change.peer, removal=change.removal):
            state.finish(change.transition_id, region.region_id, TransitionPhase.COMPLETED, revision)
        elif region.epoch.conf_version >= aimed:
            phase = _overtaken(region.epoch.conf_version, aimed)
            state.finish(change.transition_id, region.region_id, phase, revision)

    planned = state.pending_ranges.get(region.region_id)
    if planned is None:
        return
    version, target = region.epoch.version, planned.target
    if region.region_id != target.region_id:
        if version != planned.other.epoch.version:  # The range of the merge source has changed.
            state.finish(planned.transition_id, target.region_id, TransitionPhase.SUPERSEDED, revision)
        return
    has_other_range = (region.start_key, region.end_key) != (target.start_key, target.end_key)
    if version > target.epoch.version or (version == target.epoch.version and has_other_range):
        state.finish(planned.transition_id, target.region_id, _overtaken(version, target.epoch.version), revision)


def _mark_completed(state: RegionCatalog, transition_id: str, region_id: int, revision: int) -> bool:
    """Mark a change as completed when its effect is already in the state. Return True if its phase changed."""
    pending = state.pending.get(region_id) or state.pending_ranges.get(region_id)
    ended = state.finished.get(transition_id)
    is_pending = pending is not None and pending.transition_id == transition_id
    ended_otherwise = ended is not None and ended.phase is not TransitionPhase.COMPLETED
    if not (is_pending or ended_otherwise):
        return ALREADY
    state.finish(transition_id, region_id, TransitionPhase.COMPLETED, revision)
    return NEW


def _abort(state: RegionCatalog, region_id: int, revision: int) -> None:
    """Abort the pending changes of a region that no longer exists."""
    for change in (state.pending.get(region_id), state.pending_ranges.get(region_id)):
        if change is not None:
            state.finish(change.transition_id, change.region_id, TransitionPhase.ABORTED, revision)


# -- preconditions, each of which raises if it does not hold -----------------------------------------------------------
def _known_region(state: RegionCatalog, region_id: int) -> Region:
    """Return the live region `region_id`. Raises NotFound, or PreconditionFailed if it is a tombstone."""
    region = state.regions.get(region_id)
    if region is None:
        raise NotFound(f"no region {region_id}")
    if region.state is RegionState.TOMBSTONE:
        raise PreconditionFailed(f"region {region_id} is gone")
    return region


def _check_descriptor(state: RegionCatalog, region: Region) -> None:
    """Check that a descriptor is well formed, and that all of its stores belong to the cluster."""
    if region.region_id <= 0:
        raise UsageError("a region id is a positive number")
    if region.end_key and region.start_key >= region.end_key:
        raise UsageError(f"region {region.region_id}: the range is empty or reversed")
    if region.state is RegionState.TOMBSTONE:
        raise UsageError(f"region {region.region_id}: tombstones have their own event")
    if not region.peers:
        raise UsageError(f"region {region.region_id} has no peers")
    for peer in region.peers:
        store = state.stores.get(peer.store_id)
        if store is None or store.state is StoreState.TOMBSTONE:
            raise PreconditionFailed(
                f"region {region.region_id}: peer {peer.peer_id} is on store {peer.store_id}, which has not joined",
                hint="register the store first",
            )
    peers = {peer.peer_id for peer in region.peers}
    if len(peers) < len(region.peers):
        raise UsageError(f"region {region.region_id} names a peer twice")
    if not peers.issuperset(region.former_voters):
        raise UsageError(f"region {region.region_id} names a former voter that is not among its peers")
    if len(region.stores()) < len(region.peers):
        raise UsageError(f"region {region.region_id} has two peers on one store")


def _check_newer(state: RegionCatalog, known: Region, region: Region) -> None:
    """Check that `region` may replace `known`: the epoch must not go back, and must advance for whatever changed."""
    old, new = known.epoch, region.epoch
    if new.conf_version < old.conf_version or new.version < old.version:
        raise EpochNotMatch(f"region {known.region_id} is at {old}, not at {new}", regions=(known,))
    if region.peers != known.peers and new.conf_version == old.conf_version:
        raise EpochNotMatch(f"region {known.region_id}: other peers need a higher conf_version", regions=(known,))
    if (region.start_key, region.end_key) != (known.start_key, known.end_key):
        if new.version == old.version:
            raise EpochNotMatch(f"region {known.region_id}: another range needs a higher version", regions=(known,))
        _check_free(state, region)


def _check_free(state: RegionCatalog, region: Region) -> None:
    """Check that `region` overlaps no other live region."""
    for other in state.ranges.overlapping(region.start_key, region.end_key):
        if other.region_id != region.region_id:
            raise PreconditionFailed(f"region {region.region_id} would overlap region {other.region_id}")


def _check_no_pending(state: RegionCatalog, region_id: int) -> None:
    current = state.pending.get(region_id) or state.pending_ranges.get(region_id)
    if current is not None:
        raise PreconditionFailed(
            f"region {region_id} already has the pending change {current.transition_id}",
            hint="wait for it to end, or cancel it",
        )


def _check_effect(region: Region, peer: Peer, *, removal: bool) -> None:
    if not _has_effect(region, peer, removal=removal):
        what = "still names" if removal else "does not name"
        raise UsageError(
            f"region {region.region_id} {what} peer {peer.peer_id}, so it cannot be the result of this change"
        )


# -- comparing descriptors ---------------------------------------------------------------------------------------------
def _overtaken(epoch: int, aimed: int) -> TransitionPhase:
    """Return the final phase of a plan that aimed at epoch `aimed`, when another change has reached `epoch`."""
    return TransitionPhase.CONFLICTED if epoch == aimed else TransitionPhase.SUPERSEDED


def _covers(outer: Region, inner: Region) -> bool:
    """Return True if the key range of `outer` contains that of `inner`."""
    return outer.start_key <= inner.start_key and (
        not outer.end_key or (bool(inner.end_key) and inner.end_key <= outer.end_key)
    )


def _has_effect(region: Region, peer: Peer, *, removal: bool) -> bool:
    """Return True if `region` already reflects the change: it has `peer` in its role or, for a removal, lacks it."""
    found = region.peer(peer.peer_id)
    return found is None if removal else found == peer
