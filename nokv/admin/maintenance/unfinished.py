"""Describes a move that a region has not finished, from what one store knows of it. Pure."""

from collections.abc import Iterable, Sequence

from nokv.admin.maintenance.reports import MoveRow
from nokv.cluster.clients.store import Progress
from nokv.rpc.region import PeerRole, Region


def is_moving(region: Region) -> bool:
    """Return True during a move. The only sign of an expansion is a learner."""
    return bool(region.destination or region.former_voters or region.stores() - region.voter_stores())


def move_row(region: Region, progress: Sequence[Progress], *, has_leader: bool) -> MoveRow:
    """Return where the region moves, and what it waits for. Only the leader's store knows the members' `progress`."""
    learners = {peer.store_id for peer in region.peers if peer.role is PeerRole.LEARNER}
    # During a swap, the voters are the new ones already. An expansion records no destination.
    stores = region.voter_stores() if region.former_voters else (set(region.destination) or learners)
    by_store = {peer.store_id: member for member in progress if (peer := region.peer(member.peer_id)) is not None}
    silent = {number for number in stores if number in by_store and not by_store[number].active}
    copying = {number for number in stores & learners if number in by_store and not by_store[number].match_index}
    # A silent voter does not hold up the copy, but it may hold up the swap that follows.
    is_stuck = not has_leader or bool(silent & learners or (silent and not copying))

    if not has_leader:
        state = "the region has no leader"
    elif is_stuck:
        state = f"no answer from {_names(silent)}"
    elif not progress:
        state = "the store that leads the region knows its progress"
    elif copying:
        state = f"copying the data to {_names(copying)}"
    elif region.former_voters:
        state = "swapping the voters"
    else:
        state = "waiting for the next step of the coordinator or of `nokv region move`"
    text = f"the move of region {region.region_id} to {_names(stores)} is {'stuck' if is_stuck else 'unfinished'}"
    return {"region_id": region.region_id, "store_ids": sorted(stores), "stuck": is_stuck, "text": f"{text}: {state}"}


def _names(store_ids: Iterable[int]) -> str:
    return ", ".join(f"store-{number}" for number in sorted(store_ids))
