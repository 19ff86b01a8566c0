"""Decides where the replicas of one region should be, and the next step towards that placement. Pure.

Each step depends only on the current state: the region's members and what is known of their stores. A coordinator that
has lost its memory therefore continues where the last one stopped. A replica moves in three steps: a learner is added
on the new store, it is promoted, and the old replica is removed. The region never has fewer voters than before.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field
from itertools import product

from nokv.coordinator.disks import Disk
from nokv.region import Peer, PeerRole, Region, RegionEpoch

__all__ = [
    "ADD_LEARNER",
    "PROMOTE",
    "REMOVE_PEER",
    "SPLIT",
    "TRANSFER_LEADER",
    "Candidate",
    "ReplicaStep",
    "balance_step",
    "best_target",
    "gathering_step",
    "host_of",
    "may_replace",
    "replica_step",
    "spreading_step",
    "step_towards",
    "voters_of",
]

TRANSFER_LEADER = "transfer-leader"
ADD_LEARNER = "add-learner"
PROMOTE = "promote"
REMOVE_PEER = "remove-peer"
SPLIT = "split"


@dataclass(slots=True)
class Candidate:
    """A store as a candidate for replicas. `load` is its size in bytes once all running moves have ended."""

    store_id: int
    zone: str = ""
    live: bool = True
    gone: bool = False
    """True if the store has been silent for longer than the grace period, or was declared lost."""
    leaves: bool = False
    load: int = 0
    host: str = ""
    """The machine in the store's address. It is the zone of a store without a label."""
    disk: Disk = field(default_factory=Disk)
    arriving: int = 0
    """The bytes of the replicas that the store has been given, but that `disk` may not show yet."""
    replica_count: int = 0
    removed: bool = False
    """True if the store has left the cluster permanently."""

    def has_room(self, weight: int) -> bool:
        """Return True if the store may get a new replica of `weight` bytes."""
        return self.takes and self.disk.has_room(self.arriving + weight)

    def receive(self, weight: int) -> None:
        """Count a new replica of `weight` bytes."""
        self.load += weight
        self.arriving += weight

    @property
    def takes(self) -> bool:
        return self.live and not self.leaves

    @property
    def stays(self) -> bool:
        """True if the replicas on this store do not need to be replaced."""
        return not (self.gone or self.leaves or self.disk.nearly_full)

    @property
    def departure(self) -> str:
        """The reason why the replicas on this store do not stay."""
        state = "gone" if self.gone else "leaving" if self.leaves else "nearly full"
        return f"store {self.store_id} is {state}"


@dataclass(frozen=True, slots=True)
class ReplicaStep:
    """One change to a region. `store_id` is the store of the affected peer, and `peer_id` is 0 for a new peer."""

    kind: str
    store_id: int
    peer_id: int
    reason: str
    share_percent: int = 0
    """SPLIT only: the share of the region's load that the upper part gets."""


def host_of(address: str) -> str:
    return address.rpartition(":")[0]


def voters_of(region: Region) -> list[Peer]:
    return [peer for peer in region.peers if peer.role is PeerRole.VOTER]


def replica_step(
    region: Region,
    leader_store: int,
    candidates: Mapping[int, Candidate],
    wanted: int,
    *,
    weight: int = 0,
    source: int = 0,
    successor: int = 0,
    automatic: bool = True,
    settled: bool = True,
    abandoned: bool = True,
) -> ReplicaStep | None:
    """Return the next step towards `wanted` voters in different zones, on stores that stay, or None.

    `weight` is the region's size in bytes. `source` is the store from which the current move began, if that is known.
    `successor` is passed to `best_target`. Unless placement is `automatic`, the steps only carry out an operator's
    decision: they add missing voters, and remove none except from the stores that leave.

    Automatic placement waits for operators. `settled` says that the last change was the coordinator's own or is some
    time ago. `abandoned` says that the region has been left to the coordinator, although it lacks replicas.
    """
    voters = voters_of(region)
    learners = [peer for peer in region.peers if peer.role is PeerRole.LEARNER]
    if automatic:
        if len(voters) == 1 < wanted and region.epoch.conf_version == RegionEpoch().conf_version:
            return None  # a promoted directory gets its first replicas from `nokv migrate expand`
        if len(voters) < wanted and not abandoned:
            return None  # an operator may be adding or replacing replicas
        if (learners or len(voters) > wanted) and not settled:
            return None
        leaving = [peer for peer in voters if not candidates[peer.store_id].stays]
    else:
        leaving = [peer for peer in voters if candidates[peer.store_id].leaves]
    # If all voters leave, none of them can take the leadership over, so a new one has to be added first.
    has_spare = len(voters) > wanted and not all(candidates[peer.store_id].leaves for peer in voters)
    if learners:
        return _settle_learner(learners[0], candidates, weight, automatic=automatic, is_needed=not has_spare)
    if has_spare:
        return _give_up_one(voters if automatic else leaving, voters, leader_store, candidates, wanted, source)
    members = {peer.store_id for peer in voters}
    if leaving or len(voters) < wanted:
        replaced = leaving[0].store_id if leaving else 0
        target = best_target(members, candidates, weight, replaced=replaced, successor=successor)
        if target is None:
            return None
        if leaving:
            reason = candidates[replaced].departure
        else:
            reason = f"the region has {len(voters)} replicas, {wanted} are wanted"
        return ReplicaStep(ADD_LEARNER, target.store_id, 0, reason)
    return spreading_step(members, candidates, weight) if automatic else None


def balance_step(
    region: Region, weight: int, candidates: Mapping[int, Candidate], slack: int
) -> tuple[ReplicaStep, int] | None:
    """Choose a move from a fuller store to an emptier one. Return its first step and the fuller store, or None.

    A move is chosen only if it reduces the difference between the two stores. The reverse move would need a difference
    in the other direction, so replicas do not move back and forth.
    """
    members = [peer.store_id for peer in region.peers]
    crowding = _crowding(candidates, members)
    best: tuple[int, int, int] | None = None
    for target in candidates.values():
        if not target.has_room(weight) or target.store_id in members:
            continue
        for source in members:
            gap = candidates[source].load - target.load
            if 2 * gap < 3 * weight or gap < slack or (best is not None and gap <= best[0]):
                continue
            if _crowding(candidates, [target.store_id if one == source else one for one in members]) <= crowding:
                best = (gap, source, target.store_id)
    if best is None:
        return None
    _, giver, taker = best
    reason = (
        f"store {giver} has {_megabytes(candidates[giver])} MB, store {taker} has {_megabytes(candidates[taker])} MB"
    )
    return ReplicaStep(ADD_LEARNER, taker, 0, reason), giver


def gathering_step(
    region: Region, neighbour: Region, candidates: Mapping[int, Candidate], weight: int = 0
) -> tuple[ReplicaStep, int] | None:
    """Choose a move towards the stores of `neighbour`. Return its first step and the store that it leaves, or None."""
    members, wanted = ({peer.store_id for peer in one.peers} for one in (region, neighbour))
    for target, source in product(sorted(wanted - members), sorted(members - wanted)):
        if may_replace(members, source, target, candidates, weight):
            return ReplicaStep(
                ADD_LEARNER, target, 0, f"it is small and idle, like region {neighbour.region_id}"
            ), source
    return None


def may_replace(members: Set[int], source: int, target: int, candidates: Mapping[int, Candidate], weight: int) -> bool:
    """Return True if `target` has room for the replica on `source`, and the region stays as well spread as it is."""
    if target in members or not candidates[target].has_room(weight):
        return False
    return _crowding(candidates, members - {source} | {target}) <= _crowding(candidates, members)


def step_towards(region: Region, leader_store: int, stores: Set[int]) -> ReplicaStep | None:
    """Return the next step towards one voter on each of `stores`, which an operator has chosen, or None."""
    unwanted = [peer for peer in region.peers if peer.store_id not in stores]
    missing = [store_id for store_id in stores if region.peer_on(store_id) is None]
    for peer in region.peers:
        if peer.role is PeerRole.LEARNER:
            kind = REMOVE_PEER if peer in unwanted else PROMOTE
            return ReplicaStep(
                kind, peer.store_id, peer.peer_id, f"the replica on store {peer.store_id} does not vote yet"
            )
    if len(region.peers) > len(stores):
        victim = min(unwanted, key=lambda peer: peer.store_id == leader_store)
        reason = f"store {victim.store_id} gives its replica up"
        if victim.store_id != leader_store:
            return ReplicaStep(REMOVE_PEER, victim.store_id, victim.peer_id, reason)
        successor = next(peer for peer in region.peers if peer.store_id in stores)
        return ReplicaStep(TRANSFER_LEADER, successor.store_id, successor.peer_id, reason)
    if missing:
        return ReplicaStep(ADD_LEARNER, min(missing), 0, f"store {min(missing)} gets a replica")
    return None


def best_target(
    members: Set[int], candidates: Mapping[int, Candidate], weight: int, *, replaced: int = 0, successor: int = 0
) -> Candidate | None:
    """Return the best store for a new replica of a region on the stores `members`, or None if no store can take it.

    `replaced` is the member whose place the new replica takes, if there is one. `successor` is a store that an operator
    has named. It is the only choice unless it is a member, and may fill more of its disk than other stores.
    """
    if successor and successor not in members:
        named = candidates.get(successor)
        return named if named is not None and named.takes and named.disk.holds(named.arriving + weight) else None
    staying = members - {replaced}
    free = [one for one in candidates.values() if one.has_room(weight) and one.store_id not in members]

    def rank(candidate: Candidate) -> tuple[tuple[int, int], int, int]:
        return _crowding(candidates, [*staying, candidate.store_id]), candidate.load, candidate.store_id

    return min(free, key=rank, default=None)


def spreading_step(members: Set[int], candidates: Mapping[int, Candidate], weight: int) -> ReplicaStep | None:
    """Return the first step of a move that spreads a region over more zones or machines, or None if there is none."""
    now = _crowding(candidates, members)
    if now == (len(members), len(members)):
        return None
    for store_id in sorted(members):
        target = best_target(members, candidates, weight, replaced=store_id)
        if target is None:
            return None
        if _crowding(candidates, members - {store_id} | {target.store_id}) < now:
            crowded, emptier = _zone(candidates[store_id]), _zone(target)
            if crowded == emptier:
                crowded, emptier = _host(candidates[store_id]), _host(target)
            return ReplicaStep(ADD_LEARNER, target.store_id, 0, f"{crowded} has more replicas than {emptier}")
    return None


def _settle_learner(
    learner: Peer, candidates: Mapping[int, Candidate], weight: int, *, automatic: bool, is_needed: bool
) -> ReplicaStep | None:
    candidate = candidates[learner.store_id]
    obstacle = ""
    if candidate.leaves or (automatic and not candidate.stays):
        obstacle = candidate.departure
    elif not (candidate.live or automatic):
        obstacle = f"store {candidate.store_id} is silent"
    elif not candidate.disk.holds(weight):
        obstacle = f"store {candidate.store_id} has no room for the region"
    elif not is_needed:
        obstacle = "the region has enough voters already"
    if obstacle:
        return ReplicaStep(REMOVE_PEER, learner.store_id, learner.peer_id, obstacle)
    if not candidate.live:
        return None
    return ReplicaStep(PROMOTE, learner.store_id, learner.peer_id, f"store {learner.store_id} gets a replica")


def _give_up_one(
    choices: list[Peer],
    voters: list[Peer],
    leader_store: int,
    candidates: Mapping[int, Candidate],
    wanted: int,
    source: int,
) -> ReplicaStep | None:
    """Return the step that removes the least useful of `choices`, or first moves the leadership away from it.

    The preferred voter is on a store that is gone, silent, leaving or nearly full. Next comes one that shares its zone
    with others, and then the one on the fullest store.
    """

    def uselessness(peer: Peer) -> tuple[object, ...]:
        candidate = candidates[peer.store_id]
        zones, hosts = _crowding(candidates, [other.store_id for other in voters if other is not peer])
        return (
            candidate.gone,
            not candidate.live,
            candidate.leaves,
            candidate.disk.nearly_full,
            -zones,
            -hosts,
            peer.store_id == source,
            candidate.load,
            peer.store_id,
        )

    victim = max(choices, key=uselessness, default=None)
    if victim is None:
        return None
    reason = f"the region has {len(voters)} voters, {wanted} are wanted"
    if victim.store_id != leader_store:
        return ReplicaStep(REMOVE_PEER, victim.store_id, victim.peer_id, reason)
    successors = [peer for peer in voters if peer is not victim and candidates[peer.store_id].takes]
    if not successors:
        return None
    successor = min(successors, key=lambda peer: (candidates[peer.store_id].load, peer.store_id))
    return ReplicaStep(
        TRANSFER_LEADER, successor.store_id, successor.peer_id, f"store {victim.store_id} gives its replica up"
    )


def _crowding(candidates: Mapping[int, Candidate], store_ids: Iterable[int]) -> tuple[int, int]:
    """Score how the stores cluster in zones, and then on machines.

    A score is lower if the stores are spread over more places, or more evenly.
    """
    stores = [candidates[store_id] for store_id in store_ids]
    return _clustering(map(_zone, stores)), _clustering(map(_host, stores))


def _clustering(places: Iterable[str]) -> int:
    return sum(count * count for count in Counter(places).values())


def _zone(candidate: Candidate) -> str:
    """Return the name of the store's zone. Without a label, that is its machine."""
    return f"zone {candidate.zone}" if candidate.zone else _host(candidate)


def _host(candidate: Candidate) -> str:
    return f"host {candidate.host}" if candidate.host else f"store {candidate.store_id}"


def _megabytes(candidate: Candidate) -> str:
    return f"{candidate.load / 1e6:,.0f}"
