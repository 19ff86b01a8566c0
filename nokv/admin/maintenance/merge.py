"""`nokv region merge`, which merges two adjacent regions and waits until the coordinators know the result."""

from dataclasses import replace

from nokv.admin.core.admin import Admin, NotYet
from nokv.admin.maintenance.facts import gather
from nokv.admin.maintenance.health import region_json
from nokv.admin.maintenance.leader import leader_status, route_of, with_leader
from nokv.admin.maintenance.move import gather_led, led_region, move_region
from nokv.admin.maintenance.reports import Merge
from nokv.cluster.clients.store import RegionStatus, StoreCalls
from nokv.cluster.raftstore.plans.merge import MergePlan
from nokv.errors import UsageError
from nokv.rpc.region import Region


async def merge_regions(admin: Admin, target_id: int, source_id: int) -> Merge:
    """Merge the source region into the target, after moving the source to the target's stores if necessary.

    The target keeps its id. Unless waiting is off, it has a leader on return and the coordinators route to it.
    """
    # 1. A merge needs both regions on the same stores.
    facts = await gather_led(admin, {target_id, source_id})
    target, source = led_region(facts, target_id), led_region(facts, source_id)
    stores = target.voter_stores()
    if stores != source.stores():
        MergePlan(target, replace(source, peers=target.peers))  # This raises if a move would not help.
        source = await move_region(admin, source_id, stores)
    MergePlan(target, source)  # This raises if the two cannot be merged.

    # 2. Ask the target's leader. `with_leader` may call `merge` several times, and the last result counts.
    address = facts.leaders[target_id].address
    made: list[Region] = []

    async def merge(leader: StoreCalls, status: RegionStatus) -> None:
        assert status.region is not None
        if status.region.contains(source.start_key):  # An attempt with an unknown outcome has taken effect.
            made.append(status.region)
        else:
            made.append(await leader.merge_regions(target_id, source_id, admin.commit_s))

    await with_leader(admin, address, target_id, merge)

    # 3. Wait until a client would find the merged region.
    async def check_routed() -> None:
        known, _ = await route_of(admin, source.start_key)
        if known.region_id == source_id:
            raise NotYet(f"the coordinators have not heard yet that region {source_id} is a part of region {target_id}")
        await leader_status(admin, address, target_id)  # This raises while the region has no leader.

    if admin.wait_s:
        await admin.until(check_routed)
    return {"region": region_json(made[-1]), "merged": source_id}


async def regions_at(admin: Admin, border: bytes) -> tuple[int, int]:
    """Return the ids of the regions that end and begin at the key `border`."""
    regions = (await gather(admin)).regions
    left = next((region for region in regions if border and region.end_key == border), None)
    right = next((region for region in regions if border and region.start_key == border), None)
    if left is None or right is None:
        raise UsageError("no region begins at this key", hint="nokv regions")
    return left.region_id, right.region_id
