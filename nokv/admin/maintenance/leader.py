"""Finds the store that leads a region, and runs requests against it with retries."""

from collections.abc import Awaitable, Callable, Iterable

from nokv.admin.core.admin import Admin
from nokv.admin.core.state import ClusterState
from nokv.cluster.clients.store import RegionStatus, StoreCalls
from nokv.errors import Busy, EpochNotMatch, NotLeader, NotTrusted, PreconditionFailed, Unavailable
from nokv.rpc.region import Region

LEADER_HOPS_MAX = 5
"""Maximum number of leader hints that `leader_status` follows."""


class NoLeader(Unavailable):
    """The stores answer, but none leads the region. This is temporary if a majority of its voters is running."""

    def __init__(self, message: str) -> None:
        super().__init__(message, hint="if this persists, find the missing members: nokv regions --db HOST:PORT")


async def route_of(admin: Admin, key: bytes) -> tuple[Region, str]:
    """Return the region of `key` and the address of its leader, or of another of its stores if that is unknown."""
    route, _view = await admin.ask_coordinators(lambda coordinator: coordinator.region_by_key(key))
    addresses = {store.store_id: store.address for store in route.stores}
    leader = addresses.get(route.leader.store_id) if route.leader is not None else None
    return route.region, leader or next(iter(addresses.values()))


async def leader_status(admin: Admin, address: str, region_id: int) -> RegionStatus:
    """Follow leader hints from the store at `address`, and return the region's status as its leader reports it."""
    found = await admin.store(address).region_status(region_id)
    if not found.hosted:
        raise PreconditionFailed(
            f"the store at {address} does not host region {region_id}",
            hint="give the --addr of a store that does; to list them: nokv regions --db HOST:PORT",
        )
    seen = [address]
    while not found.is_leader:
        # Follow this store's hint, unless it has none, or the hints go in a circle or on for too long.
        if not found.leader_peer_id:
            raise NoLeader(f"region {region_id} has no leader now (asked {seen[-1]})")
        if not found.leader_address:
            raise NoLeader(f"the leader of region {region_id} is store {found.leader_store_id}, address unknown")
        if found.leader_address in seen or len(seen) > LEADER_HOPS_MAX:
            raise NoLeader(f"the stores disagree about the leader of region {region_id}: asked {', '.join(seen)}")
        seen.append(found.leader_address)
        found = await _hinted_status(admin.store(found.leader_address), region_id)
    return found


async def _hinted_status(store: StoreCalls, region_id: int) -> RegionStatus:
    """Ask the store that another one named as the leader. Followers name a lost leader until they start an election."""
    try:
        found = await store.region_status(region_id)
    except NotTrusted:
        raise
    except Unavailable as error:
        raise NoLeader(f"the last leader of region {region_id} is unreachable: {error}") from error
    if not found.hosted:
        raise NoLeader(f"the last leader of region {region_id}, at {store.address}, no longer hosts it")
    return found


async def leader_among(admin: Admin, addresses: Iterable[str], region_id: int) -> RegionStatus:
    """Like `leader_status`, from the first of these stores that leads to one. Raises Unavailable if none does."""
    try:
        return await admin.first_answer(addresses, lambda address: leader_status(admin, address, region_id))
    except PreconditionFailed as error:  # The last store that was asked is still waiting for its replica.
        raise Unavailable(str(error)) from error


async def leader_of(admin: Admin, state: ClusterState, region: Region) -> tuple[RegionStatus, Region]:
    """Return the status of the region's leader, and its descriptor, which may be newer than that in `state`."""
    addresses = [state.store(peer.store_id).store.address for peer in region.peers]
    status = await leader_among(admin, addresses, region.region_id)
    assert status.region is not None
    return status, status.region


async def leader_soon(
    admin: Admin, address: str, region_id: int, check: Callable[[RegionStatus], Awaitable[None]] | None = None
) -> RegionStatus:
    """Return the status from the region's leader. Wait for an election, and while `check` raises NotYet for it."""

    async def attempt() -> RegionStatus:
        status = await leader_status(admin, address, region_id)
        if check is not None:
            await check(status)
        return status

    return await admin.until(attempt)


async def with_leader(
    admin: Admin, address: str, region_id: int, act: Callable[[StoreCalls, RegionStatus], Awaitable[object]]
) -> RegionStatus:
    """Run `act` against the leader, and return the leader's status from just before the successful attempt.

    `act` must be safe to repeat, because it is retried if the leader or the region changes, or if the leader is busy.
    """

    async def attempt() -> RegionStatus:
        found = await leader_status(admin, address, region_id)
        await act(admin.store(found.address), found)
        return found

    # Busy means a lagging learner, or another change.
    return await admin.until(attempt, wait_s=admin.commit_s, retry=(Unavailable, NotLeader, Busy, EpochNotMatch))
