"""Asks a running store about a region, for `nokv migrate status` and `report`.

A *rollout* is the operator's last command that changes the members of a region, and its *stage* says how far that has
come (checkpoint.py).
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from nokv.admin.promotion.checkpoint import Stage
from nokv.admin.promotion.remaining import StoreRegions
from nokv.admin.promotion.reports import Member, RegionMembers, membership
from nokv.errors import NoKVError, NotFound, Unavailable

if TYPE_CHECKING:
    from nokv.admin.core.admin import Admin

NO_REGION = "the cluster has no region yet"


@dataclass(slots=True, frozen=True)
class ClusterView:
    """The answer of the store at `address`. If it does not answer, only `error` is set."""

    address: str
    region_id: int
    error: str = ""
    leader_peer: int = 0
    leader_store: int = 0
    leader_address: str = ""
    local_hosted: bool = False
    local_peer: int = 0
    membership_size: int = 0
    membership: tuple[Member, ...] = ()
    applied_index: int = 0
    applied_term: int = 0
    regions: tuple[RegionMembers, ...] = ()
    """All regions of this store, because a large directory is promoted in parts."""
    remaining: str = ""
    """The work that the last command has left in the other regions, with the command that does it."""


async def view_at(admin: Admin, address: str, region_id: int, stage: str, cluster: str) -> ClusterView:
    """Ask the store for its state. If it does not answer, the error is part of the result.

    For a region that was merged away, the view describes the region that has its keys now.
    `stage` is the last rollout's stage, and `cluster` is the value of --db in commands.
    """
    client = admin.store(address)
    try:
        status = await client.region_status(region_id)
        while status.merged_into:
            region_id = status.merged_into
            status = await client.region_status(region_id)
        store = await StoreRegions.ask(client, cluster)
    except NoKVError as error:
        return ClusterView(address, region_id, error=str(error))

    # Name one piece of unfinished work in the other regions: a removal, else an expansion, else a transfer.
    remaining = store.after_removal(region_id) if stage in (Stage.REMOVAL_STARTED, Stage.REMOVAL_FINISHED) else ""
    remaining = remaining or store.after_expansion()
    if stage in (Stage.TRANSFER_STARTED, Stage.TRANSFER_FINISHED):
        remaining = remaining or store.after_transfer(status.leader_store_id)

    peers = status.region.peers if status.region is not None else ()
    return ClusterView(
        address=address,
        region_id=region_id,
        leader_peer=status.leader_peer_id,
        leader_store=status.leader_store_id,
        leader_address=status.leader_address,
        local_hosted=status.hosted,
        local_peer=status.local_peer_id,
        membership_size=len(peers),
        membership=tuple(membership(status.region)),
        applied_index=status.applied_index,
        applied_term=status.applied_term,
        regions=tuple(
            {"region_id": region.region_id, "leads": region.region_id in store.led, "membership": membership(region)}
            for region in store.regions
        ),
        remaining=remaining,
    )


async def view_through(admin: Admin, region_id: int | None) -> ClusterView:
    """Return the view of the region's leader, or else of another of its stores. The default is the first region."""
    from nokv.admin.maintenance.facts import gather

    name = ",".join(admin.coordinators)
    try:
        facts = await gather(admin)
    except Unavailable as error:
        return ClusterView(name, region_id or 1, error=str(error))  # A promotion creates region 1 by default.

    regions = [region for region in facts.regions if region_id in (None, region.region_id)]
    if not regions:
        if region_id is not None:
            raise NotFound(f"the cluster has no region {region_id}", hint="nokv regions")
        return ClusterView(name, region_id=0, error=NO_REGION)

    # Prefer the leader, and then any store that has answered.
    region = regions[0]
    stores = [facts.stores[peer.store_id] for peer in region.peers]
    best = max(stores, key=lambda store: (region.region_id in store.leads, not store.error))
    return await view_at(admin, best.address, region.region_id, stage="", cluster=name)
