"""Decides when a store may delete its outdated data (data/outdated.py). Pure.

The rooted log says which stores *should* have a region, and says the same after their disks are lost. So its regions
only tell a store whom to ask. The evidence is the answer of the voters themselves: a majority of them must report a
running replica of the region, whose descriptor is at least as new as the outdated data and has no member on this store.
A replica runs only if it has the region's data, so a store that has come back with an empty disk confirms nothing.

An outdated range may span several regions by now, and each of them is confirmed on its own. control/cleaner.py makes
the calls.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass

from nokv.cluster.keyspace import KeyRange, intersection
from nokv.rpc.region import Region

SAFE_VOTERS = 3
"""With this many voters elsewhere, a region does not need this store's outdated data, even if it once had more."""


@dataclass(frozen=True, slots=True)
class Handover:
    """The outdated `ranges` that a store may delete once the voters of `region` have confirmed that they have it."""

    region: Region
    ranges: list[KeyRange]


def plan_handovers(
    store_id: int, outdated: Iterable[Region], rooted: Iterable[Region], rebuilt_ids: Container[int]
) -> list[Handover]:
    """Return the rooted regions that have taken over outdated data of this store, and will not come back to it.

    `outdated` has the descriptors of the outdated ranges. `rebuilt_ids` are the regions whose replicas the store is
    rebuilding. A rebuild removes the old member before it adds the new one, and the keys may change their region
    meanwhile.
    """
    candidates = sorted((old for old in outdated if old.region_id not in rebuilt_ids), key=lambda old: old.start_key)
    starts = [old.start_key for old in candidates]
    handovers = []
    for region in rooted:
        if region.peer_on(store_id) is not None or region.region_id in rebuilt_ids:
            continue
        # Outdated ranges do not overlap, so only the last one that starts at or below the region can reach into it.
        first = max(bisect_right(starts, region.start_key) - 1, 0)
        end = bisect_left(starts, region.end_key) if region.end_key else len(starts)
        replaced = (old for old in candidates[first:end] if _replaces(region, old))
        shared = (intersection(old.start_key, old.end_key, region.start_key, region.end_key) for old in replaced)
        if ranges := [keys for keys in shared if keys is not None]:
            handovers.append(Handover(region, ranges))
    return handovers


def _replaces(region: Region, old: Region) -> bool:
    """Return True if `region`, which has no member on this store, makes up for the former replica `old`."""
    if (region.epoch.version, region.epoch.conf_version) < (old.epoch.version, old.epoch.conf_version):
        return False  # The rooted log is behind this store, and describes the time before the replica came here.
    if region.region_id == old.region_id or region.epoch.is_recovered_since(old.epoch):
        return True
    # A region that was split off between the two steps of a rebuild lacks a voter, although none was meant to go.
    return len(region.voters()) >= min(len(old.voters()), SAFE_VOTERS)


def confirming_stores(store_id: int, region: Region, hosted: Mapping[int, Mapping[int, Region]]) -> list[int]:
    """Return the stores that confirm that they have the rooted `region`, or [] unless they are a majority of it.

    `hosted` has the answers of other stores: for each store's id, the descriptors of its running replicas by their ids.
    """
    confirming = []
    for voter in filter(region.may_have_voted, region.peers):
        held = hosted.get(voter.store_id, {}).get(region.region_id)
        if held is None or held.epoch.version != region.epoch.version:
            continue  # The store has no replica, or one with another range.
        is_current = held.epoch.conf_version >= region.epoch.conf_version and voter in held.peers
        if is_current and held.peer_on(store_id) is None:
            confirming.append(voter.store_id)
    return sorted(confirming) if region.has_majority(confirming) else []
