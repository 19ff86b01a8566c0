"""Moves the replicas of a region to the given stores, for `nokv region move`, `region merge` and `migrate expand`.

Each step is chosen from the region's current state, so repeating an interrupted move continues it. The
coordinator takes the same steps, so it finishes the move even without the command.

The leader divides a large region for the copy. Its parts inherit the move, and the command merges them again.
"""

from collections.abc import Awaitable, Callable, Set
from dataclasses import replace
from itertools import dropwhile, takewhile

from nokv.admin.core.admin import Admin, NotYet
from nokv.admin.maintenance.facts import Facts, gather
from nokv.admin.maintenance.leader import leader_among, route_of
from nokv.admin.maintenance.meter import CopyMeter
from nokv.cluster.clients.store import RegionStatus, StoreCalls
from nokv.cluster.coordinator.disks import Disk
from nokv.cluster.coordinator.moves import (
    ADD_LEARNER,
    PROMOTE,
    REMOVE_PEER,
    SWAP_VOTERS,
    TRANSFER_LEADER,
    WAIT,
    ReplicaStep,
    next_step,
)
from nokv.errors import (
    Busy,
    EpochNotMatch,
    NotFound,
    NotLeader,
    PreconditionFailed,
    RegionNotFound,
    Unavailable,
    UsageError,
)
from nokv.rpc.region import Boundary, PeerRole, Region

ELECTION_S = 10.0
"""How long a command waits for its regions to elect leaders before it begins."""


async def move_region(admin: Admin, region_id: int, stores: Set[int]) -> Region:
    """Move the region until it has a voter on each of `stores` and no other replica, and return it."""
    facts = await gather_led(admin, {region_id})
    region = led_region(facts, region_id)
    whole = _with_earlier_parts(region, stores, facts)
    address = facts.leaders[region_id].address
    await _check_stores(admin, facts, region, stores)
    addresses = {number: store.address for number, store in facts.stores.items()}

    async def new_peer(store_id: int) -> tuple[int, str]:
        return await admin.ask_coordinators(lambda coordinator: coordinator.alloc_id()), addresses[store_id]

    async def advance() -> None:
        nonlocal region, address
        members = [addresses[one] for one in sorted(region.stores() | stores) if one in addresses]
        status = await leader_among(admin, [address, *members], region_id)
        assert status.region is not None
        region, address = status.region, status.address
        step = await take_next_step(admin.store(address), status, stores, admin.commit_s, new_peer)
        if step is not None:
            raise NotYet(step.reason)
        await finish_parts(admin.store(address))

    async def finish_parts(leader: StoreCalls) -> None:
        """Merge the parts into the region once they have all moved. Raises NotYet until then."""
        nonlocal region
        parts = [region]
        while parts[-1].end_key and whole.contains(parts[-1].end_key):
            part, _ = await route_of(admin, parts[-1].end_key)
            if part.start_key != parts[-1].end_key or part.destination or part.former_voters:
                raise NotYet(f"the part in region {part.region_id} is still moving")
            if part.stores() != stores:
                raise PreconditionFailed(f"the part in region {part.region_id} has not moved", hint="move it too")
            parts.append(part)
        try:
            for part in takewhile(lambda part: part.boundary is Boundary.AUTOMATIC, parts[1:]):
                region = await leader.merge_regions(region_id, part.region_id, admin.commit_s)
        except PreconditionFailed as error:  # A member may lag for a moment.
            raise NotYet(f"the data has moved, but its parts are not merged yet: {error}") from error

    targets = [addresses[number] for number in stores - region.voter_stores()]
    meter = CopyMeter(admin, targets, len(targets) * facts.leaders[region_id].used_bytes)
    await admin.until(
        advance, progress=meter.arrived, retry=(Unavailable, NotLeader, Busy, EpochNotMatch, RegionNotFound)
    )
    return region


def _with_earlier_parts(region: Region, stores: Set[int], facts: Facts) -> Region:
    """Return the region with its range from before an interrupted move, so that the parts of that are merged too."""
    whole = region
    for part in dropwhile(lambda one: one.start_key <= region.start_key, facts.regions):
        has_same_goal = stores in (part.voter_stores(), set(part.destination))
        if part.boundary is not Boundary.AUTOMATIC or not has_same_goal:
            break
        if part.destination:  # An interrupted call has left this part.
            whole = replace(whole, end_key=part.end_key)
    return whole


async def take_next_step(
    leader: StoreCalls,
    status: RegionStatus,
    stores: Set[int],
    timeout_s: float,
    new_peer: Callable[[int], Awaitable[tuple[int, str]]],
    *,
    keeps_learners: bool = False,
) -> ReplicaStep | None:
    """Make the leader take the next step towards a voter on each of `stores`, and return it. None means finished.

    `new_peer` returns the peer id and the address for a store that has no replica yet. With `keeps_learners`, those on
    other stores stay. Raises Busy if the step has to wait, or if the members have changed since `status`.
    """
    region = status.region
    assert region is not None
    region_id = region.region_id
    inactive = {member.peer_id for member in status.progress if not member.active}
    if keeps_learners:
        considered = stores | region.voter_stores()
        region = replace(region, peers=tuple(peer for peer in region.peers if peer.store_id in considered))
    silent = {peer.store_id for peer in region.peers if peer.peer_id in inactive}
    step = next_step(region, status.leader_store_id, stores, silent=silent)
    if step is None:
        return None
    if step.kind == WAIT:
        raise Busy(step.reason)
    try:
        if step.kind == ADD_LEARNER:
            peer_id, address = await new_peer(step.store_id)
            await leader.add_learner(
                region_id, peer_id, step.store_id, address, timeout_s, destination=step.destination
            )
        elif step.kind == SWAP_VOTERS:
            await leader.swap_voters(region, step.destination, timeout_s)
        elif step.kind == PROMOTE:
            await leader.promote(region_id, step.peer_id, timeout_s)
        elif step.kind == REMOVE_PEER:
            await leader.remove_peer(region_id, step.peer_id, timeout_s)
        elif step.kind == TRANSFER_LEADER:
            await leader.transfer_leader(region_id, step.peer_id, timeout_s, reason="an operator moves the region")
    except PreconditionFailed as error:
        if (await leader.region_status(region_id)).region == status.region:
            raise
        raise Busy(str(error)) from error  # A coordinator has changed the members since the step was chosen.
    return step


async def disk_of(store: StoreCalls) -> Disk:
    """Return the present state of a store's disk."""
    figures = (await store.execution_status(brief=True)).figures
    return Disk(figures.disk_free_bytes, figures.disk_size_bytes, figures.disk_bytes)


async def check_room(store: StoreCalls, store_id: int, size: int) -> None:
    """Raise PreconditionFailed if the store would refuse replicas of `size` bytes."""
    disk = await disk_of(store)
    if not disk.holds(size):
        raise PreconditionFailed(
            f"store {store_id} has no room: it needs {(size + disk.working_bytes) / 1e6:,.0f} MB, and its disk has "
            f"{disk.free_bytes / 1e6:,.0f} MB free",
            hint="give it a larger disk, or choose another store",
        )


async def gather_led(admin: Admin, region_ids: Set[int] | None) -> Facts:
    """Return the cluster's status once these regions, or all if None, have leaders, or after ELECTION_S."""

    def has_leaders(facts: Facts) -> bool:
        leaderless = {region.region_id for region in facts.regions} - facts.leaders.keys()
        return not (leaderless if region_ids is None else leaderless & region_ids)

    return await admin.observe(lambda: gather(admin), has_leaders, wait_s=min(admin.wait_s, ELECTION_S))


def led_region(facts: Facts, region_id: int) -> Region:
    """Return the region's descriptor as its leader has it. Raises if the region is unknown or has no leader."""
    if not any(region.region_id == region_id for region in facts.regions):
        raise NotFound(f"the cluster has no region {region_id}", hint="nokv regions")
    leader = facts.leaders.get(region_id)
    if leader is None or leader.region is None:
        raise PreconditionFailed(f"no leader of region {region_id} answers", hint="nokv regions")
    return leader.region


async def _check_stores(admin: Admin, facts: Facts, region: Region, stores: Set[int]) -> None:
    if unknown := stores - facts.stores.keys():
        raise NotFound(f"the cluster has no store {min(unknown)}", hint="nokv stores")
    voters = sum(peer.role is PeerRole.VOTER for peer in region.peers)
    # A move without a swap may stop at an even number of voters, and one voter fewer tolerates as many failures.
    stores_min = voters - 1 if voters > 2 and voters % 2 == 0 else voters
    if len(stores) < stores_min:
        raise UsageError(
            f"region {region.region_id} has {voters} replicas, and would be left with {len(stores)}",
            hint="name all stores that are to have one; nokv migrate remove-peer takes a replica away",
        )
    for number in sorted(stores):  # Do not give up a working replica while a target store is unreachable.
        store = admin.store(facts.stores[number].address)
        await store.region_status(region.region_id)
        if region.peer_on(number) is None:
            await check_room(store, number, facts.leaders[region.region_id].used_bytes)
