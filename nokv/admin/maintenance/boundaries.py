"""Keeps the boundaries that operators have made when the format cluster-v5 is switched on.

With that format, stores remove every boundary whose region does not record that an operator has made it. Without the
format no region can record that, but the rooted log has the reason of each split that release 0.8.0 or later has
carried out. So those boundaries are made again once the format is on. Everything is derived from the log and from the
present regions, so an interrupted command continues when it is repeated.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from nokv.admin.maintenance.leader import Waiter, route_of, with_leader
from nokv.admin.maintenance.merge import merge_regions, regions_at
from nokv.cluster.clients.blocking import AdminClient
from nokv.cluster.clients.store import RegionStatus
from nokv.cluster.metaroot.events import (
    ClusterNamed,
    RegionMergeCommitted,
    RegionMergePlanned,
    RegionSplitCommitted,
    RegionSplitPlanned,
    RootEvent,
)
from nokv.cluster.raftstore.operations.publisher import ON_REQUEST
from nokv.errors import NotFound, PreconditionFailed, RetryError, UsageError
from nokv.rpc.region import Boundary, Region
from nokv.rpc.tls import Tls

__all__ = ["Boundaries", "keep_boundary", "unrecorded_boundaries"]


class Boundaries(NamedTuple):
    """The keys of the boundaries that stores may remove, although no store is known to have made them."""

    requested: list[bytes]  # The log shows that an operator has asked for them.
    unknown: list[bytes]  # The log no longer shows their reason.


def unrecorded_boundaries(events: Iterable[RootEvent], regions: Iterable[Region]) -> Boundaries:
    """Sort the boundaries by their origin, given the retained events of the rooted log and the present regions."""
    plans: dict[str, str] = {}  # transition id -> reason
    reasons: dict[bytes, str] = {}  # boundary -> reason, which is "" if an earlier release has dropped it
    is_on = False  # True from the event on that has switched cluster-v5 on
    for event in events:
        if isinstance(event, ClusterNamed):
            is_on = is_on or event.format_v5
        elif isinstance(event, RegionSplitPlanned | RegionMergePlanned):
            plans[event.transition_id] = event.reason
        elif isinstance(event, RegionSplitCommitted):
            reason = plans.pop(event.transition_id, "")
            key = event.child.start_key
            if event.child.boundary is Boundary.OPERATOR:  # The region records the request itself.
                reasons.pop(key, None)
            elif not is_on or reason == ON_REQUEST:  # A store learns of the format a little later.
                reasons[key] = reason
        elif isinstance(event, RegionMergeCommitted):
            reason = plans.pop(event.transition_id, "")
            source = event.source
            # With the format on, merges by the stores or by `keep_boundary` do not withdraw the request.
            is_single_key = source.end_key == source.start_key + b"\0"
            if not is_on or (reason == ON_REQUEST and not is_single_key):
                is_lower = source.start_key == event.target.start_key
                reasons.pop(source.end_key if is_lower else source.start_key, None)

    present = (region.start_key for region in regions if region.start_key and region.boundary is Boundary.AUTOMATIC)
    requested = sorted(key for key, reason in reasons.items() if reason == ON_REQUEST)
    return Boundaries(requested, sorted(key for key in present if not reasons.get(key)))


def keep_boundary(coordinators: list[str], key: bytes, waiter: Waiter, tls: Tls | None) -> None:
    """Make a region begin at `key`, and record that an operator wants that.

    Only a split records a boundary, so an existing one has to be merged away first, and a merge moves a region to its
    neighbour's stores. To leave the data where it is, only a region with the single key `key` goes there and back.
    """
    above = key + b"\0"

    def split(at: bytes, *, for_copy: bool) -> None:
        region, address = route_of(coordinators, at, tls)

        def ask(leader: AdminClient, _: RegionStatus) -> None:
            leader.split_region(region.region_id, at, waiter.left(), for_copy=for_copy)

        with_leader(address, region.region_id, waiter, ask, tls)

    def step() -> str:
        """Take the next of four steps. Each looks at the routes again, because stores may join regions meanwhile."""
        region, _ = route_of(coordinators, key, tls)
        upper, _ = route_of(coordinators, above, tls)
        try:
            if region.start_key != key:  # 3. There is no boundary at `key`, so make the recorded one.
                split(key, for_copy=False)
            elif region.boundary is Boundary.OPERATOR:
                if upper.start_key != above or upper.boundary is Boundary.OPERATOR:
                    return ""
                # 4. Remove the temporary boundary above the key.
                merge_regions(coordinators, upper.region_id, region.region_id, waiter, tls)
            elif upper.start_key != above:  # 1. Split the single key off.
                split(above, for_copy=True)
            else:  # 2. Merge it into its left neighbour, which removes the unrecorded boundary.
                merge_regions(coordinators, *regions_at(coordinators, key, tls), waiter, tls)
        except (NotFound, PreconditionFailed, RetryError, UsageError) as error:  # The routes were outdated.
            return str(error)
        return "a boundary is being made again"

    waiter.until(step)
