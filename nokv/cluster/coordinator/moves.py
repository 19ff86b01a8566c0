"""Gives the next step from a region's members to the wanted ones. The coordinator and all commands use this. Pure.

Each new store first gets a learner, which counts in no majority. Then one swap changes all voters together, by Raft's
joint consensus. It needs a majority of the old voters and one of the new voters, and nothing else. So at every step,
the region survives each failure that it survives both before and after the move, however its stores share machines
and zones.
"""

from collections.abc import Container, Set
from dataclasses import dataclass

from nokv.rpc.region import Peer, PeerRole, Region

TRANSFER_LEADER = "transfer-leader"
ADD_LEARNER = "add-learner"
PROMOTE = "promote"
REMOVE_PEER = "remove-peer"
SWAP_VOTERS = "swap-voters"
WAIT = "wait"
"""The region's leader is finishing a swap, which needs no request."""


@dataclass(frozen=True, slots=True)
class ReplicaStep:
    """One change to a region. `store_id` is the store of the affected peer, and `peer_id` is 0 for a new peer."""

    kind: str
    store_id: int
    peer_id: int
    reason: str
    destination: tuple[int, ...] = ()
    """ADD_LEARNER and SWAP_VOTERS only: the stores that are to have the voters."""


def next_step(
    region: Region, leader_store: int, stores: Set[int], *, silent: Container[int] = ()
) -> ReplicaStep | None:
    """Return the next step towards a voter on each of `stores` and no other replica, or None if that is reached.

    The result depends only on the arguments, so any caller can continue a move that another has begun. `silent` has
    the stores that are known not to answer.
    """
    # 1. A swap that has begun must end first.
    if region.former_voters:
        return ReplicaStep(WAIT, leader_store, peer_id=0, reason=f"region {region.region_id} is swapping its voters")

    # 2. Remove the learners that are not wanted, and add one on each wanted store that has no replica.
    destination = tuple(sorted(stores))
    learners = [peer for peer in region.peers if peer.role is PeerRole.LEARNER]
    for peer in learners:
        if peer.store_id not in stores:
            return _removal(peer)
    for store_id in destination:
        if region.peer_on(store_id) is None:
            reason = f"store {store_id} gets a replica"
            return ReplicaStep(ADD_LEARNER, store_id, peer_id=0, reason=reason, destination=destination)

    # 3. If more than one vote changes, swap them together. The step names the first of these peers.
    leaving = [peer for peer in region.peers if peer.store_id not in stores]
    staying = [peer for peer in region.peers if peer not in learners and peer not in leaving]
    changing = learners + leaving
    if len(changing) > 1:
        reason = f"the replicas on stores {', '.join(map(str, destination))} become the voters"
        return ReplicaStep(SWAP_VOTERS, changing[0].store_id, changing[0].peer_id, reason, destination)

    # 4. A single vote changes without a swap.
    if learners:
        first = learners[0]
        return ReplicaStep(
            PROMOTE, first.store_id, first.peer_id, f"the replica on store {first.store_id} does not vote yet"
        )
    if not leaving:
        return None

    # 5. The leader cannot remove itself, so it hands over first.
    removal = _removal(leaving[0])
    if removal.store_id != leader_store:
        return removal
    successor = min(reversed(staying), key=lambda peer: peer.store_id in silent)  # The newest voter is preferred.
    return ReplicaStep(TRANSFER_LEADER, successor.store_id, successor.peer_id, removal.reason)


def _removal(peer: Peer) -> ReplicaStep:
    return ReplicaStep(REMOVE_PEER, peer.store_id, peer.peer_id, f"store {peer.store_id} gives its replica up")
