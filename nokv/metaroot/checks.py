"""Preconditions of region events. Each function raises if its condition does not hold. Pure: it does no IO."""

from __future__ import annotations

from nokv.errors import EpochNotMatch, NotFound, PreconditionFailed, UsageError
from nokv.metaroot.changes import RegionCatalog
from nokv.region import Region, RegionState, StoreState

__all__ = ["ALREADY", "NEW", "check_descriptor", "check_free", "check_newer", "check_no_pending", "known_region"]

ALREADY = False
"""The result of applying an event that was already in effect, so that the state did not change."""
NEW = True


def known_region(state: RegionCatalog, region_id: int) -> Region:
    """Return the live region `region_id`. Raises NotFound, or PreconditionFailed if it is a tombstone."""
    region = state.regions.get(region_id)
    if region is None:
        raise NotFound(f"no region {region_id}")
    if region.state is RegionState.TOMBSTONE:
        raise PreconditionFailed(f"region {region_id} is gone")
    return region


def check_descriptor(state: RegionCatalog, region: Region) -> None:
    if region.region_id <= 0:
        raise UsageError("a region id is a positive number")
    if region.end_key and region.start_key >= region.end_key:
        raise UsageError(f"region {region.region_id}: the range is empty or reversed")
    if region.state is RegionState.TOMBSTONE:
        raise UsageError(f"region {region.region_id}: tombstones have their own event")
    if not region.peers:
        raise UsageError(f"region {region.region_id} has no peers")
    peers: set[int] = set()
    homes: set[int] = set()
    for peer in region.peers:
        store = state.stores.get(peer.store_id)
        if store is None or store.state is StoreState.TOMBSTONE:
            raise PreconditionFailed(
                f"region {region.region_id}: peer {peer.peer_id} is on store {peer.store_id}, which has not joined",
                hint="register the store first",
            )
        peers.add(peer.peer_id)
        homes.add(peer.store_id)
    if len(peers) < len(region.peers):
        raise UsageError(f"region {region.region_id} names a peer twice")
    if not peers.issuperset(region.former_voters):
        raise UsageError(f"region {region.region_id} names a former voter that is not among its peers")
    if len(homes) < len(region.peers):
        raise UsageError(f"region {region.region_id} has two peers on one store")


def check_newer(state: RegionCatalog, known: Region, region: Region) -> None:
    """Check that `region` may replace `known`: the epoch must not go back, and must advance for whatever changed."""
    old, new = known.epoch, region.epoch
    if new.conf_version < old.conf_version or new.version < old.version:
        raise EpochNotMatch(f"region {known.region_id} is at {old}, not at {new}", regions=(known,))
    if region.peers != known.peers and new.conf_version == old.conf_version:
        raise EpochNotMatch(f"region {known.region_id}: other peers need a higher conf_version", regions=(known,))
    if (region.start_key, region.end_key) != (known.start_key, known.end_key):
        if new.version == old.version:
            raise EpochNotMatch(f"region {known.region_id}: another range needs a higher version", regions=(known,))
        check_free(state, region)


def check_free(state: RegionCatalog, region: Region) -> None:
    """Check that `region` overlaps no other live region."""
    for other in state.ranges.overlapping(region.start_key, region.end_key):
        if other.region_id != region.region_id:
            raise PreconditionFailed(f"region {region.region_id} would overlap region {other.region_id}")


def check_no_pending(state: RegionCatalog, region_id: int) -> None:
    current = state.pending.get(region_id) or state.pending_ranges.get(region_id)
    if current is not None:
        raise PreconditionFailed(
            f"region {region_id} already has the pending change {current.transition_id}",
            hint="wait for it to end, or cancel it",
        )
