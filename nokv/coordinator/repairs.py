"""Decides how many replicas a region should have, and the steps that take it off leaving stores and refill it. Pure.

These steps follow from an operator's decision, so they are taken even by coordinators that do not balance replicas.
They never remove a voter from a store that stays.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from nokv.coordinator.placement import (
    ADD_LEARNER,
    PROMOTE,
    REMOVE_PEER,
    TRANSFER_LEADER,
    Candidate,
    ReplicaStep,
    best_target,
)
from nokv.region import Peer, PeerRole, Region

__all__ = [
    "USUAL_REPLICAS",
    "RepairRequest",
    "inferred_replicas",
    "prevailing_replicas",
    "repair_step",
    "repair_target",
    "voters_of",
]

USUAL_REPLICAS = 3


@dataclass(frozen=True, slots=True)
class RepairRequest:
    """The options of a running repair command."""

    replicas: int
    """Every region is to have at least this many voters."""
    successor: int = 0
    """The store that gets the new replicas unless it has the region already, or 0 to let the planner choose."""


def voters_of(region: Region) -> list[Peer]:
    return [peer for peer in region.peers if peer.role is PeerRole.VOTER]


def prevailing_replicas(counts: Collection[int]) -> int:
    """Return the number of voters that all regions should have, given the numbers that they have now."""
    most = max(counts, default=1)
    if most > USUAL_REPLICAS and most % 2 == 0 and most - 1 in counts:  # A move adds a voter before it removes one.
        return most - 1
    return most


def inferred_replicas(regions: Iterable[Region], leaving: Collection[int]) -> int:
    """Return the number of voters for a repair if no option names one. `leaving` has the ids of the leaving stores."""
    counts = set()
    for region in regions:
        voters = voters_of(region)
        has_successor = len(voters) > USUAL_REPLICAS and len(voters) % 2 == 0
        counts.add(len(voters) - (has_successor and any(peer.store_id in leaving for peer in voters)))
    most = prevailing_replicas(counts)
    return 1 if most == 1 and leaving else max(most, USUAL_REPLICAS)


def repair_step(
    region: Region, leader_store: int, candidates: Mapping[int, Candidate], request: RepairRequest, weight: int
) -> ReplicaStep | None:
    """Return the next step towards enough voters and none on a leaving store, or None if none is possible or needed."""
    for peer in region.peers:
        if peer.role is PeerRole.LEARNER:
            candidate = candidates[peer.store_id]
            if candidate.takes and candidate.disk.holds(weight):
                return ReplicaStep(PROMOTE, peer.store_id, peer.peer_id, f"store {peer.store_id} gets a replica")
            return ReplicaStep(REMOVE_PEER, peer.store_id, peer.peer_id, f"store {peer.store_id} cannot take a replica")
    staying = [peer for peer in region.peers if not candidates[peer.store_id].leaves]
    leaving = [peer for peer in region.peers if candidates[peer.store_id].leaves]
    if leaving and len(region.peers) > request.replicas and staying:
        victim = min(leaving, key=lambda peer: (candidates[peer.store_id].live, peer.store_id == leader_store))
        reason = f"store {victim.store_id} is leaving"
        if victim.store_id != leader_store:
            return ReplicaStep(REMOVE_PEER, victim.store_id, victim.peer_id, reason)
        successor = next((peer for peer in staying if candidates[peer.store_id].live), None)
        if successor is None:
            return None
        return ReplicaStep(TRANSFER_LEADER, successor.store_id, successor.peer_id, reason)
    if len(staying) >= request.replicas:
        return None
    target = repair_target({peer.store_id for peer in staying}, candidates, request, weight)
    if target is None:
        return None
    reason = f"the region has {len(staying)} replicas on stores that stay, {request.replicas} are wanted"
    return ReplicaStep(ADD_LEARNER, target.store_id, 0, reason)


def repair_target(
    staying: set[int], candidates: Mapping[int, Candidate], request: RepairRequest, weight: int
) -> Candidate | None:
    """Return the store for the next replica of a region on the stores `staying`, or None if there is none.

    A successor that the operator has named may fill more of its disk than a store that is chosen.
    """
    if not request.successor or request.successor in staying:
        return best_target(staying, candidates, weight)
    named = candidates.get(request.successor)
    return named if named is not None and named.takes and named.disk.holds(named.arriving + weight) else None
