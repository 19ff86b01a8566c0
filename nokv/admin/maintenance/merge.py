"""`nokv region merge`, which merges two adjacent regions and waits until the coordinators know the result."""

from __future__ import annotations

from dataclasses import replace

from nokv.admin.maintenance.facts import gather
from nokv.admin.maintenance.health import region_json
from nokv.admin.maintenance.leader import NotYet, Waiter, leader_status, route_of, with_leader
from nokv.admin.maintenance.move import gather_led, led_region, move_region
from nokv.admin.maintenance.reports import Merge
from nokv.cluster.clients.blocking import AdminClient
from nokv.cluster.clients.store import RegionStatus
from nokv.cluster.raftstore.plans.merge import MergePlan
from nokv.errors import UsageError
from nokv.rpc.region import Region
from nokv.rpc.tls import Tls

__all__ = ["merge_regions", "regions_at"]


def merge_regions(
    coordinators: list[str], target_id: int, source_id: int, waiter: Waiter, tls: Tls | None = None
) -> Merge:
    """Merge the source region into the target, after moving the source to the target's stores if necessary.

    The target keeps its id. Unless waiting is off, it has a leader on return and the coordinators route to it.
    """
    # 1. A merge needs both regions on the same stores.
    facts = gather_led(coordinators, {target_id, source_id}, waiter, tls)
    target, source = led_region(facts, target_id), led_region(facts, source_id)
    stores = target.voter_stores()
    if stores != source.stores():
        MergePlan(target, replace(source, peers=target.peers))  # This raises if a move would not help.
        source = move_region(coordinators, source_id, stores, waiter, tls)
    MergePlan(target, source)  # This raises if the two cannot be merged.

    # 2. Ask the target's leader. `with_leader` may call `merge` several times, and the last result counts.
    address = facts.leaders[target_id].address
    made: list[Region] = []

    def merge(leader: AdminClient, status: RegionStatus) -> None:
        assert status.region is not None
        if status.region.contains(source.start_key):  # An attempt with an unknown outcome has taken effect.
            made.append(status.region)
        else:
            made.append(leader.merge_regions(target_id, source_id, waiter.left()))

    with_leader(address, target_id, waiter, merge, tls)

    # 3. Wait until a client would find the merged region.
    def check_routed() -> None:
        known, _ = route_of(coordinators, source.start_key, tls)
        if known.region_id == source_id:
            raise NotYet(f"the coordinators have not heard yet that region {source_id} is a part of region {target_id}")
        leader_status(address, target_id, tls)  # This raises while the region has no leader.

    if waiter.wait_s:
        waiter.poll(check_routed)
    return {"region": region_json(made[-1]), "merged": source_id}


def regions_at(coordinators: list[str], border: bytes, tls: Tls | None = None) -> tuple[int, int]:
    """Return the ids of the regions that end and begin at the key `border`."""
    regions = gather(coordinators, tls=tls).regions
    left = next((region for region in regions if border and region.end_key == border), None)
    right = next((region for region in regions if border and region.start_key == border), None)
    if left is None or right is None:
        raise UsageError("no region begins at this key", hint="nokv regions")
    return left.region_id, right.region_id
