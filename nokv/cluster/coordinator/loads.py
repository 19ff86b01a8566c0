"""Chooses the leaders to move when one store has much more load than another. Pure.

The leader counts are already about even, and stay so. A store with more leaders hands over a busy region, and any other
store exchanges a busy region for a quiet one. Each step reduces the difference between the two stores, so the moves
come to an end under a steady load.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from nokv.cluster.coordinator.moves import TRANSFER_LEADER, ReplicaStep
from nokv.rpc.region import Peer, PeerRole, Region

GAP_MIN = 500
"""Minimum difference between two stores, in operations per second, for a leader to move."""


@dataclass(frozen=True, slots=True)
class Led:
    """A region whose leader may be moved now. `load` is its reads and writes per second."""

    region: Region
    load: int


@dataclass(frozen=True, slots=True)
class Handover:
    """The transfer of a region's leadership away from the store `source`. `step` names the target."""

    region: Region
    source: int
    step: ReplicaStep


def load_steps(
    source: int, counts: Mapping[int, int], loads: Mapping[int, int], led_by: Callable[[int, bool], list[Led]]
) -> list[Handover]:
    """Return the leader transfers that relieve the store `source`: none, one, or the two of an exchange.

    `counts` and `loads` give the number of leaders and their operations per second for each store that may take more
    leaders. `led_by(store, quiet)` returns some regions that a store leads, the quiet ones first if `quiet` is true and
    the busy ones otherwise.
    """
    if source not in counts:
        return []
    source_load = loads.get(source, 0)
    source_regions = None  # listed only when a target needs them

    # Try the targets with the least load first.
    for target in sorted(counts, key=lambda store_id: (loads.get(store_id, 0), store_id)):
        gap = source_load - loads.get(target, 0)
        # The source must have at least twice the load of the target.
        if target == source or gap < GAP_MIN or 2 * gap < source_load:
            return []  # the remaining stores have even more load
        if source_regions is None:
            source_regions = led_by(source, False)  # quiet=False

        back: Led | None = None
        # One more leader would make the counts uneven, so the target gives its quietest one in exchange.
        if counts[source] <= counts[target]:
            quiet = [led for led in led_by(target, True) if voter_on(led.region, source)]  # quiet=True
            if not quiet:
                continue
            back = min(quiet, key=lambda led: (led.load, led.region.region_id))

        # Choose the region to give among those that the target can lead.
        movable = [led for led in source_regions if voter_on(led.region, target)]
        given = _nearest(movable, gap, back=back.load if back else 0)
        if given is not None:
            reason = f"store {source} has {source_load:,} operations a second, store {target} has {source_load - gap:,}"
            steps = [handover(given.region, source, target, reason)]
            return steps if back is None else [*steps, handover(back.region, target, source, reason)]
    return []


def _nearest(regions: list[Led], gap: int, back: int) -> Led | None:
    """Return the region whose move leaves the smallest gap, or None unless the gap shrinks by at least a quarter.

    `gap` is the difference between the two stores' loads, and `back` is the load that moves in the other direction."""

    def gain(led: Led) -> int:
        moved = led.load - back
        return min(moved, gap - moved)  # more than half the gap opens one in the other direction

    best = max(regions, key=gain, default=None)
    # The gap shrinks by twice the gain, so a quarter of it needs a gain of an eighth.
    return best if best is not None and 8 * gain(best) >= gap else None


def voter_on(region: Region, store_id: int) -> Peer | None:
    """Return the region's voter on this store, or None."""
    peer = region.peer_on(store_id)
    return peer if peer is not None and peer.role is PeerRole.VOTER else None


def handover(region: Region, source: int, target: int, reason: str) -> Handover:
    """Return the transfer of the leadership from `source` to `target`, which must have a voter."""
    peer = voter_on(region, target)
    assert peer is not None
    return Handover(region, source, ReplicaStep(TRANSFER_LEADER, target, peer.peer_id, reason))
