"""Gives every region its full number of replicas, for `nokv store replace` and `nokv region replicate`.

Each round chooses the stores of all regions from their current members, and then moves a few regions at a time. Nothing
is recorded, so repeating an interrupted repair continues it. Coordinators may move replicas at the same time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from nokv.admin.blocking import AdminClient
from nokv.coordinator.disks import Disk
from nokv.coordinator.placement import Candidate, best_target, host_of
from nokv.errors import DeadlineExceeded, NotFound, PreconditionFailed, Unavailable, UsageError
from nokv.operator.facts import Facts, gather
from nokv.operator.health import USUAL_REPLICAS
from nokv.operator.leader import Waiter
from nokv.operator.move import ELECTION_S, RegionMove, disk_of
from nokv.operator.reports import Repaired
from nokv.region import PeerRole, Region
from nokv.rpc.tls import Tls

__all__ = ["Goal", "Plan", "Repair", "plan_repair"]

MOVES_MAX = 3
"""The number of regions that move at the same time."""
STALLED_S = 10.0
"""A round ends if no region has finished for this long, because one may have been split or merged meanwhile."""


@dataclass(frozen=True, slots=True)
class Goal:
    """What the operator has asked for. A field is 0 if it was left open."""

    lost: int = 0
    """The store that is to keep no replica."""
    successor: int = 0
    """The store that gets the new replicas, unless it has the region already."""
    replicas: int = 0


@dataclass(slots=True)
class Plan:
    replicas: int
    moves: dict[int, frozenset[int]] = field(default_factory=dict)
    """The future stores of each region that can be repaired now."""
    obstacle: PreconditionFailed | None = None
    """The reason why another region cannot be repaired now."""


def plan_repair(facts: Facts, disks: Mapping[int, Disk], goal: Goal) -> Plan:
    """Choose the stores of each region that has too few voters, or a replica on the lost store. Pure."""
    regions = [_newest(facts, region) for region in facts.regions]
    sizes = {region.region_id: facts.sizes.get(region.region_id, (0, 0))[0] for region in regions}
    candidates = _candidates(facts, disks, goal)
    for region in regions:
        for peer in region.peers:
            candidates.setdefault(peer.store_id, Candidate(peer.store_id, live=False)).load += sizes[region.region_id]
    plan = Plan(_replicas(facts, regions, goal))
    for region in regions:
        if region.peer_on(goal.lost) is None and len(_voters(region)) >= plan.replicas:
            continue
        try:
            if region.region_id not in facts.leaders:
                raise PreconditionFailed(
                    f"region {region.region_id} has no leader, so its replicas cannot be changed",
                    hint="start a majority of its stores. If that is impossible: nokv region recover --help",
                )
            stores = _future_stores(region, sizes[region.region_id], candidates, goal, plan.replicas)
        except PreconditionFailed as error:
            plan.obstacle = plan.obstacle or error
        else:
            plan.moves[region.region_id] = stores
    return plan


def _newest(facts: Facts, region: Region) -> Region:
    leader = facts.leaders.get(region.region_id)
    return region if leader is None or leader.region is None else leader.region


def _voters(region: Region) -> set[int]:
    return {peer.store_id for peer in region.peers if peer.role is PeerRole.VOTER}


def _candidates(facts: Facts, disks: Mapping[int, Disk], goal: Goal) -> dict[int, Candidate]:
    return {
        store_id: Candidate(
            store_id,
            store.zone,
            live=store_id in disks,
            leaves=store.drains or store_id == goal.lost,
            host=host_of(store.address),
            disk=disks.get(store_id, Disk()),
        )
        for store_id, store in facts.stores.items()
    }


def _replicas(facts: Facts, regions: list[Region], goal: Goal) -> int:
    """Return the number of replicas that was asked for, or else the largest that a region has."""
    asked = goal.replicas or max((coordinator.replicas for coordinator in facts.coordinators), default=0)
    if asked:
        return asked
    most = max((len(_voters(region)) for region in regions), default=1)
    if most == 1 and goal.lost:
        return 1
    # An interrupted move leaves an even number of voters, and one voter fewer tolerates as many failures.
    odd = most - 1 if most % 2 == 0 else most
    return max(odd, USUAL_REPLICAS)


def _future_stores(
    region: Region, size: int, candidates: Mapping[int, Candidate], goal: Goal, replicas: int
) -> frozenset[int]:
    """Keep the region's voters and its running learners, and add stores. Raises PreconditionFailed if none is left."""
    stores = _voters(region) | {peer.store_id for peer in region.peers if candidates[peer.store_id].live}
    stores.discard(goal.lost)
    while len(stores) < replicas:
        target: Candidate | None
        if goal.successor and goal.successor not in stores:
            target = _successor(candidates, goal.successor, region, size)
        else:
            target = best_target(stores, candidates, size)
        if target is None:
            raise PreconditionFailed(
                f"region {region.region_id} needs {replicas} replicas, and no other running store has room for one",
                hint="start another store with an empty directory and a new id, and run this again",
            )
        target.receive(size)
        stores.add(target.store_id)
    return frozenset(stores)


def _successor(candidates: Mapping[int, Candidate], store_id: int, region: Region, size: int) -> Candidate:
    """Return the store that the operator has named. It may fill more of its disk than a store that is chosen."""
    found = candidates.get(store_id)
    if found is None or not found.takes:
        raise PreconditionFailed(
            f"store {store_id} does not run in this cluster, or is leaving it",
            hint=f"start it with an empty directory: nokv serve --store-id {store_id} ...",
        )
    if not found.disk.holds(found.arriving + size):
        raise PreconditionFailed(
            f"store {store_id} has no room for region {region.region_id}: its disk has "
            f"{found.disk.free_bytes / 1e6:,.0f} MB free",
            hint="give it a larger disk, or start another store and leave out --with",
        )
    return found


class Repair:
    """Plans and carries out the repair of one cluster. `say` receives a line for each finished region."""

    def __init__(
        self, coordinators: list[str], goal: Goal, waiter: Waiter, say: Callable[[str], None], tls: Tls | None = None
    ) -> None:
        if goal.lost and goal.lost == goal.successor:
            raise UsageError(
                f"store {goal.lost} cannot replace itself",
                hint="a store that is started with an empty directory and its old id is rebuilt without a command",
            )
        self._coordinators = coordinators
        self._goal = goal
        self._waiter = waiter
        self._say = say
        self._tls = tls
        self._repaired: list[int] = []

    def plan(self) -> tuple[Facts, Plan]:
        """Return the next round's plan. Raises the obstacle if no region can move, even after ELECTION_S."""
        waiter, lost = self._waiter, self._goal.lost
        deadline = waiter.monotonic() + min(waiter.wait_s, ELECTION_S)
        while True:
            facts = gather(self._coordinators, tls=self._tls)
            if all(coordinator.error for coordinator in facts.coordinators):
                raise Unavailable(facts.coordinators[0].error, hint="start a coordinator, and run this again")
            if lost and lost not in facts.stores:
                raise NotFound(f"no store {lost}", hint="nokv stores")
            plan = plan_repair(facts, self._disks(facts), self._goal)
            if plan.moves or plan.obstacle is None:
                return facts, plan
            if waiter.monotonic() >= deadline:
                raise plan.obstacle
            waiter.sleep(waiter.poll_interval_s)

    def run(self) -> Repaired:
        """Repair all regions. Return the number of replicas that each has, and the ids of those that were changed.

        Raises DeadlineExceeded if no region finishes within the waiter's time.
        """
        waiter = self._waiter
        deadline = waiter.monotonic() + waiter.wait_s
        while True:
            facts, plan = self.plan()
            if not plan.moves:
                return {"replicas": plan.replicas, "regions": self._repaired}
            repaired_before = len(self._repaired)
            reason = self._round(facts, plan)
            if len(self._repaired) > repaired_before:
                deadline = waiter.monotonic() + waiter.wait_s
            elif waiter.monotonic() >= deadline:
                raise DeadlineExceeded(
                    f"after {waiter.wait_s:g} s: {reason}", hint="run the same command again to resume, or raise --wait"
                )

    def _round(self, facts: Facts, plan: Plan) -> str:
        """Move the planned regions until all have finished or none progresses. Return what the rest waits for."""
        waiter, reason = self._waiter, ""
        waiting = deque(
            RegionMove(self._coordinators, facts, region_id, stores, self._tls)
            for region_id, stores in plan.moves.items()
        )
        moving: list[RegionMove] = []
        progressed_at = waiter.monotonic()
        while waiting or moving:
            while waiting and len(moving) < MOVES_MAX:
                moving.append(waiting.popleft())
            for move in list(moving):
                if waits_for := move.advance(STALLED_S):
                    reason = f"region {move.region.region_id}: {waits_for}"
                    continue
                moving.remove(move)
                progressed_at = waiter.monotonic()
                self._finished(move.region, left=len(waiting) + len(moving))
            if waiter.monotonic() - progressed_at >= min(STALLED_S, waiter.wait_s):
                break
            waiter.sleep(waiter.poll_interval_s)
        return reason

    def _finished(self, region: Region, *, left: int) -> None:
        self._repaired.append(region.region_id)
        stores = ", ".join(map(str, sorted(_voters(region))))
        self._say(f"region {region.region_id} is on stores {stores}; {left} left")

    def _disks(self, facts: Facts) -> dict[int, Disk]:
        """Return the disks of the stores that answer."""
        disks = {}
        for store in facts.stores.values():
            if store.error or store.state == "tombstone":
                continue
            try:
                with AdminClient(store.address, tls=self._tls) as client:
                    disks[store.store_id] = disk_of(client)
            except Unavailable:
                continue  # The store has just stopped, so it gets no replica.
        return disks
