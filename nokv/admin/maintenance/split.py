"""`nokv region split`, which splits a region in two and waits until the coordinators know the result."""

from nokv.admin.core.admin import Admin, NotYet
from nokv.admin.maintenance.health import region_json
from nokv.admin.maintenance.leader import leader_status, route_of, with_leader
from nokv.admin.maintenance.move import gather_led
from nokv.admin.maintenance.reports import Split
from nokv.cluster.clients.store import RegionStatus, StoreCalls
from nokv.errors import Busy, NotFound, PreconditionFailed
from nokv.rpc.region import Region


async def split_region(admin: Admin, key: bytes, region_id: int = 0) -> Split:
    """Split a region at `key`, or in the middle by size if `key` is empty.

    If `region_id` is 0, split the region of the key or, without a key, the largest region. Unless waiting is off, the
    new region has a leader on return and the coordinators route to it.
    """
    # 1. Find the region.
    if key:
        region, address = await route_of(admin, key)
        if region_id not in (0, region.region_id):
            raise PreconditionFailed(f"the key belongs to region {region.region_id}, not to region {region_id}")
    else:
        region, address = await _chosen(admin, region_id)

    # 2. Ask its leader. `with_leader` may call `split` several times, and the last result counts.
    made: list[tuple[Region, Region]] = []  # the parent and the child
    tried: list[Region] = []  # the region before each attempt

    async def split(leader: StoreCalls, status: RegionStatus) -> None:
        assert status.region is not None
        border = status.region.end_key
        has_shrunk = tried and border and tried[0].contains(border)
        if has_shrunk and key in (b"", border):  # An attempt with an unknown outcome has taken effect.
            made.append((status.region, await _hosted_at(leader, border)))
        else:
            tried.append(status.region)
            made.append(await leader.split_region(region.region_id, key, admin.commit_s))

    # The leader has the new region already, whereas the store that was asked first may be a follower that lags.
    address = (await with_leader(admin, address, region.region_id, split)).address
    parent, child = made[-1]

    # 3. Wait until a client would find the new region.
    async def check_routed() -> None:
        known, _ = await route_of(admin, child.start_key)
        if known.region_id != child.region_id and known.epoch.version < child.epoch.version:
            raise NotYet(f"the coordinators have not heard of region {child.region_id} yet")
        await leader_status(admin, address, child.region_id)  # This raises while the region has no leader.

    if admin.wait_s:
        await admin.until(check_routed)
    return {"region": region_json(parent), "child": region_json(child), "split_key": child.start_key}


async def _hosted_at(store: StoreCalls, start_key: bytes) -> Region:
    for region in await store.hosted_regions():
        if region.start_key == start_key:
            return region
    raise Busy(f"the region was split, but the store at {store.address} does not host the new one")


async def _chosen(admin: Admin, region_id: int) -> tuple[Region, str]:
    """Return the region `region_id`, or the largest if that is 0, and its leader's address."""
    leaders = (await gather_led(admin, {region_id} if region_id else None)).leaders
    if region_id:
        status = leaders.get(region_id)
        if status is None:
            raise NotFound(f"no leader of region {region_id} answers", hint="nokv regions")
    else:
        status = max(leaders.values(), key=lambda leader: leader.used_bytes, default=None)
        if status is None:
            raise NotFound("no leader of any region answers", hint="nokv regions")
    assert status.region is not None
    return status.region, status.address
