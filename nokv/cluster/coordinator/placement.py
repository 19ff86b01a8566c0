"""Decides on which stores the replicas of one region should be. `moves.py` gives the steps that lead there. Pure.

Each decision depends only on the current state: the region's members and what is known of their stores.

A region's *weight* is its size in bytes. *Slack* is the smallest difference between two stores' sizes that is worth a
move. *Crowding* says how much a region's replicas share zones and machines, and lower is better.
"""

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Set
from dataclasses import dataclass, field
from itertools import product

from nokv.cluster.coordinator.disks import Disk
from nokv.rpc.region import Region, RegionEpoch


@dataclass(slots=True)
class Candidate:
    """A store as a candidate for replicas. `load` is its size in bytes once all running moves have ended."""

    store_id: int
    zone: str = ""
    live: bool = True
    gone: bool = False
    """True if the store has been silent for longer than the grace period, or was declared lost."""
    leaves: bool = False
    """True if the store is to give up all its replicas."""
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
        """True if the store may get new replicas, provided that it has room."""
        return self.live and not self.leaves

    @property
    def stays(self) -> bool:
        """True if the replicas on this store do not need to be replaced."""
        return not (self.gone or self.leaves or self.disk.nearly_full)

    @property
    def departure(self) -> str:
        """The reason why the replicas on this store do not stay."""
        if self.gone:
            return f"store {self.store_id} is gone"
        return f"store {self.store_id} is {'leaving' if self.leaves else 'nearly full'}"


@dataclass(frozen=True, slots=True)
class Move:
    """The decision that `region` is to have a voter on each of `stores`, and no other replica."""

    region: Region
    stores: frozenset[int]
    reason: str

    @classmethod
    def of_replica(cls, region: Region, source: int, target: int, reason: str) -> Move:
        """Return the move that replaces the voter on `source` with one on `target`."""
        return cls(region, region.voter_stores() - {source} | {target}, reason)


def host_of(address: str) -> str:
    """Return the host of a host:port."""
    host, _, _port = address.rpartition(":")
    return host


def needed_move(
    region: Region,
    candidates: Mapping[int, Candidate],
    wanted: int,
    *,
    weight: int = 0,
    successor: int = 0,
    preferred: Container[int] = (),
    automatic: bool = True,
    settled: bool = True,
    abandoned: bool = True,
) -> Move | None:
    """Return the move towards `wanted` voters in different zones, on stores that stay, or None.

    `weight` is the region's size in bytes. `successor` and `preferred` are passed to `best_target`. Unless placement is
    `automatic`, the move only carries out an operator's decision: it adds missing voters, and removes none except from
    the stores that leave.

    Automatic placement waits for operators. `settled` says that the last change was the coordinator's own or is some
    time ago. `abandoned` says that the region has been left to the coordinator, although it lacks replicas.
    """
    voters = region.voter_stores()
    learners = region.stores() - voters
    if automatic:
        if len(voters) == 1 and wanted > 1 and region.epoch.conf_version == RegionEpoch().conf_version:
            return None  # a promoted directory gets its first replicas from `nokv migrate expand`
        if len(voters) < wanted and not abandoned:
            return None  # an operator may be adding or replacing replicas
        if (learners or len(voters) > wanted) and not settled:
            return None  # an operator may be in the middle of a move

    # 1. Start from the voters, and from the learners that may become voters, because their data is already there.
    leaving = {voter for voter in voters if candidates[voter].leaves or (automatic and not candidates[voter].stays)}
    stores = set(voters)
    stores.update(learner for learner in learners if not _obstacle(candidates[learner], weight, automatic=automatic))

    # 2. Add stores until enough of them stay, or until no store can take a replica.
    while len(stores - leaving) < wanted:
        target = best_target(stores - leaving, candidates, weight, successor=successor, preferred=preferred)
        if target is None or target.store_id in stores:
            break
        stores.add(target.store_id)

    # 3. Give up only the surplus, so a leaving store keeps its replica as long as it has no replacement.
    while len(stores) > wanted:
        removable = stores if automatic else stores & leaving
        if not removable:
            break
        stores.remove(max(removable, key=lambda store_id: _uselessness(store_id, stores, voters, candidates)))

    # 4. If the members are right in number, they may still be spread better.
    if stores == voters and not learners:
        return spreading_move(region, candidates, weight) if automatic and not leaving else None
    if leaving:
        return Move(region, frozenset(stores), candidates[min(leaving)].departure)
    return Move(region, frozenset(stores), f"the region has {len(region.peers)} replicas, {wanted} are wanted")


def obstacle_to(
    region: Region, stores: Set[int], candidates: Mapping[int, Candidate], weight: int, *, automatic: bool
) -> str:
    """Return the reason why a running move to `stores` has to be taken back, or "" if it can go on."""
    for store_id in sorted(stores - region.voter_stores()):
        if store_id not in candidates:
            return f"the cluster has no store {store_id}"
        has_learner = region.peer_on(store_id) is not None  # Without one, there is nothing worth waiting for.
        if obstacle := _obstacle(candidates[store_id], weight, automatic=automatic and has_learner):
            return obstacle
    # At least half of the wanted stores are gone.
    if 2 * sum(candidates[store_id].gone for store_id in stores) >= len(stores):
        return "the new voters would have no majority"
    return ""


def balancing_move(region: Region, weight: int, candidates: Mapping[int, Candidate], slack: int) -> Move | None:
    """Choose a move from a fuller store to an emptier one, or return None.

    A move is chosen only if it reduces the difference between the two stores. The reverse move would need a difference
    in the other direction, so replicas do not move back and forth.
    """
    members = [peer.store_id for peer in region.peers]
    crowding = _crowding(candidates, members)
    best: Move | None = None
    best_gap = -1

    # Among all pairs of a target and a member, take the widest gap whose move does not crowd the region more.
    for target in candidates.values():
        if not target.has_room(weight) or target.store_id in members:
            continue
        for source in (candidates[store_id] for store_id in members):
            # The move changes the gap by twice the weight. A gap below 1.5 times the weight is not worth a copy.
            gap = source.load - target.load
            if 2 * gap < 3 * weight or gap < slack or gap <= best_gap:
                continue
            moved = [target.store_id if member == source.store_id else member for member in members]
            if _crowding(candidates, moved) <= crowding:
                reason = f"{_describe_load(source)}, {_describe_load(target)}"
                best = Move.of_replica(region, source.store_id, target.store_id, reason)
                best_gap = gap
    return best


def following_move(
    region: Region, weight: int, stores: Set[int], candidates: Mapping[int, Candidate], mean: int, slack: int
) -> Move | None:
    """Return the move of one replica that puts the region on its neighbour's `stores`, or None.

    The move must bring both stores closer to the `mean` load, so that no data has to move again for the balance.
    """
    members = region.voter_stores()
    # Exactly one replica must be on a different store.
    if len(members - stores) != 1 or len(stores - members) != 1:
        return None
    (source,) = members - stores
    (target,) = stores - members
    above = candidates[source].load - mean
    below = mean - candidates[target].load
    # A store gets closer to the mean only if it is more than half the weight away from it. Their gap must also be as
    # large as `balancing_move` requires.
    if 2 * min(above, below) <= weight or above + below < max(slack, 3 * weight // 2):
        return None
    if not may_replace(members, source, target, candidates, weight):
        return None
    return Move.of_replica(
        region, source, target, f"store {target} has its neighbour, and less data than store {source}"
    )


def gathering_move(
    region: Region, neighbour: Region, candidates: Mapping[int, Candidate], weight: int = 0
) -> Move | None:
    """Choose a move towards the stores of `neighbour`, or return None."""
    members, wanted = region.stores(), neighbour.stores()
    for target, source in product(sorted(wanted - members), sorted(members - wanted)):
        if may_replace(members, source, target, candidates, weight):
            return Move.of_replica(region, source, target, f"it is small and idle, like region {neighbour.region_id}")
    return None


def may_replace(members: Set[int], source: int, target: int, candidates: Mapping[int, Candidate], weight: int) -> bool:
    """Return True if `target` has room for the replica on `source`, and the region stays as well spread as it is."""
    if target in members or not candidates[target].has_room(weight):
        return False
    return _crowding(candidates, members - {source} | {target}) <= _crowding(candidates, members)


def best_target(
    members: Set[int],
    candidates: Mapping[int, Candidate],
    weight: int,
    *,
    replaced: int = 0,
    successor: int = 0,
    preferred: Container[int] = (),
) -> Candidate | None:
    """Return the best store for a new replica of a region on the stores `members`, or None if no store can take it.

    `replaced` is the member whose place the new replica takes, if there is one. `successor` is a store that an operator
    has named. It is the only choice unless it is a member, and may fill more of its disk than other stores.
    Among the stores that spread the region equally well, the `preferred` ones come before the emptiest.
    """
    if successor and successor not in members:
        named = candidates.get(successor)
        return named if named is not None and named.takes and named.disk.holds(named.arriving + weight) else None
    staying = members - {replaced}
    free = [store for store in candidates.values() if store.has_room(weight) and store.store_id not in members]

    def rank(candidate: Candidate) -> tuple[tuple[int, int], bool, int, int]:
        store_id = candidate.store_id
        return _crowding(candidates, [*staying, store_id]), store_id not in preferred, candidate.load, store_id

    return min(free, key=rank, default=None)


def spreading_move(region: Region, candidates: Mapping[int, Candidate], weight: int) -> Move | None:
    """Return a move that spreads a region over more zones or machines, or None if there is none."""
    members = region.voter_stores()
    crowding = _crowding(candidates, members)
    # This is the best possible score: each replica has a zone and a machine of its own.
    if crowding == (len(members), len(members)):
        return None
    for store_id in sorted(members, key=lambda store_id: (-candidates[store_id].load, store_id)):
        target = best_target(members, candidates, weight, replaced=store_id)
        if target is None:
            return None
        if _crowding(candidates, members - {store_id} | {target.store_id}) < crowding:
            crowded, emptier = _zone(candidates[store_id]), _zone(target)
            if crowded == emptier:
                crowded, emptier = _host(candidates[store_id]), _host(target)
            return Move.of_replica(region, store_id, target.store_id, f"{crowded} has more replicas than {emptier}")
    return None


def _obstacle(candidate: Candidate, weight: int, *, automatic: bool) -> str:
    """Return the reason why a learner on this store must not become a voter, or ""."""
    if candidate.leaves or (automatic and not candidate.stays):
        return candidate.departure
    if not (candidate.live or automatic):
        return f"store {candidate.store_id} is silent"
    if not candidate.disk.holds(weight):
        return f"store {candidate.store_id} has no room for the region"
    return ""


def _uselessness(
    store_id: int, stores: Set[int], voters: Set[int], candidates: Mapping[int, Candidate]
) -> tuple[int, ...]:
    """Rank a region's replica among those on `stores`. The one with the highest rank is given up first.

    That is one on a store that is gone, leaving, nearly full or silent. Next comes one that shares its zone with
    others, and then the voter on the fullest store.
    """
    candidate = candidates[store_id]
    zones, hosts = _crowding(candidates, stores - {store_id})
    return (
        candidate.gone,
        candidate.leaves,
        candidate.disk.nearly_full,
        not candidate.live,
        -zones,
        -hosts,
        store_id in voters,
        candidate.load,
        store_id,
    )


def _crowding(candidates: Mapping[int, Candidate], store_ids: Iterable[int]) -> tuple[int, int]:
    """Score how the stores cluster in zones, and then on machines.

    A score is lower if the stores are spread over more places, or more evenly.
    """
    stores = [candidates[store_id] for store_id in store_ids]
    return _clustering(map(_zone, stores)), _clustering(map(_host, stores))


def _clustering(places: Iterable[str]) -> int:
    """Return the sum of the squared numbers of stores in each place, which is lowest for an even spread."""
    return sum(count * count for count in Counter(places).values())


def _zone(candidate: Candidate) -> str:
    """Return the name of the store's zone. Without a label, that is its machine."""
    return f"zone {candidate.zone}" if candidate.zone else _host(candidate)


def _host(candidate: Candidate) -> str:
    return f"host {candidate.host}" if candidate.host else f"store {candidate.store_id}"


def _describe_load(candidate: Candidate) -> str:
    return f"store {candidate.store_id} has {candidate.load / 1e6:,.0f} MB"
