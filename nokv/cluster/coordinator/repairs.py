"""Decides how many replicas each region should have. The planner, the commands and the status use this. Pure.

The *rooted* number is the one that the meta-roots' log has recorded, or 0 if it has none. The *option* is the
coordinators' `--replicas`, or 0 if it was not given.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, auto

from nokv.cluster.coordinator.placement import Candidate
from nokv.rpc.region import Region

USUAL_REPLICAS = 3


@dataclass(frozen=True, slots=True)
class RepairRequest:
    """The options of a running repair command."""

    replicas: int
    """Every region is to have at least this many voters."""
    successor: int = 0
    """The store that gets the new replicas unless it has the region already, or 0 to let the planner choose."""
    leaving: int = 0
    """The store whose replicas the successor is to get, or 0."""


class Basis(Enum):
    """The fact from which the wanted number of replicas follows."""

    OPTION = auto()  # the coordinators were started with it
    ROOTED = auto()  # the log has recorded it
    EMPTY_STORES = auto()  # the regions have one replica, although other stores have none
    LEAVING_STORE = auto()  # the regions have too few replicas, and a store is leaving
    REMOVED_STORE = auto()  # the regions have too few replicas, and a store has been removed
    OTHER_REGIONS = auto()  # it is the most that a region has


class ReplicaCount:
    """Decides the number of replicas that a lease holder records in the rooted log.

    That is the coordinator's `option`, or else an operator's last decision: the number of a repair command, or the one
    to which all regions of a healthy cluster were brought by hand. A loss, a recovery or a move never changes it.
    """

    def __init__(self, option: int) -> None:
        self.decided = option
        """The number to record, or 0 if the recorded one can stay."""
        self._option = option
        self._common = 0  # the number of voters when all regions last had the same

    def observe(self, counts: Collection[int], requested: int, rooted: int, *, healthy: bool) -> None:
        """Note the regions' numbers of voters. `requested` is the number that a repair asks for, or 0.

        `healthy` says that no store is silent, leaves or lacks a replica.
        """
        if self._option or not counts:
            return
        fewest = min(counts)
        is_common = fewest == max(counts)
        if requested:
            if requested >= fewest:  # A lower number asks for nothing.
                self.decided = requested
        elif is_common and healthy and fewest > 1:
            # All regions agree without a repair command, so a change of their number was made by hand.
            was_raised = fewest > (self.decided or rooted) and not _is_moving(fewest)
            if was_raised or fewest < self._common:
                self.decided = fewest
        if is_common:
            self._common = fewest


def wanted_replicas(
    option: int, rooted: int, counts: Collection[int], candidates: Mapping[int, Candidate]
) -> tuple[int, Basis]:
    """Return the number of voters that each region should have, and its basis.

    `option` is the coordinators' `--replicas`, and `rooted` is the number in the rooted log. Each may be 0.
    `counts` has the numbers of voters that the regions have now. They decide while an operator raises the number by
    hand, and in a cluster that has shrunk or never had three replicas.
    """
    # The most voters that a region has, without the extra one of a move that is under way.
    most = max(counts, default=1)
    if _is_moving(most) and most - 1 in counts:
        most -= 1

    # 1. The recorded number holds if it is at least the usual one, no region has more, and there are enough stores.
    remaining = sum(not store.removed for store in candidates.values())
    if not option and max(most, USUAL_REPLICAS) <= rooted <= remaining:
        return rooted, Basis.ROOTED

    # 2. Single replicas beside empty stores are an unfinished migration or recovery, unless one replica is wanted or
    # the empty stores are there to take over from one that leaves.
    usable = sum(store.takes for store in candidates.values())
    leaving = [store for store in candidates.values() if store.leaves and not store.removed]
    only_copies_move = most == 1 and any(store.replica_count for store in leaving)
    if most == 1 and option != 1 and not only_copies_move and empty_stores(candidates):
        return option or min(usable, USUAL_REPLICAS), Basis.EMPTY_STORES

    # 3. Otherwise the option decides.
    if option:
        return option, Basis.OPTION

    # 4. Without one, fewer replicas than usual count as a loss if a store is leaving or has been removed.
    if 1 < most < USUAL_REPLICAS and leaving:
        return USUAL_REPLICAS, Basis.LEAVING_STORE
    if most < USUAL_REPLICAS <= usable and not only_copies_move and any(store.removed for store in candidates.values()):
        return USUAL_REPLICAS, Basis.REMOVED_STORE

    # 5. Nothing suggests a loss, so each region should have as many as the best one.
    return most, Basis.OTHER_REGIONS


def empty_stores(candidates: Mapping[int, Candidate]) -> list[int]:
    """Return the ids of the stores that could take replicas, and have none."""
    return sorted(store.store_id for store in candidates.values() if store.takes and not store.replica_count)


def voter_counts(regions: Iterable[Region], candidates: Mapping[int, Candidate]) -> set[int]:
    """Return the regions' numbers of voters. A leaving voter whose successor votes already does not count."""
    counts = set()
    for voters in map(Region.voters, regions):
        has_successor = _is_moving(len(voters)) and any(candidates[peer.store_id].leaves for peer in voters)
        counts.add(len(voters) - 1 if has_successor else len(voters))
    return counts


def _is_moving(voters: int) -> bool:
    """Return True if this number of voters suggests a move without a swap, which adds a voter before it removes one."""
    return voters > USUAL_REPLICAS and voters % 2 == 0
