"""Moves busy regions from saturated stores to stores that have processor time to spare. Pure.

The *work* of a store is the load of all regions of which it has a replica, whichever store leads them. A replica moves
only to a store that then has clearly less work than its source had, so the moves come to an end under a steady load.

Only whole regions move, though a large one goes part by part. A lasting split can make transactions much more
expensive, so it is the operator's decision.

`plan_relief` decides. `Relief` remembers the decisions until they are carried out, and replicas.py makes the moves.
"""

import math
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass

from nokv.cluster.coordinator.gathering import GATHERED_PERCENT, SATURATED_PERCENT
from nokv.cluster.coordinator.placement import Candidate, Move, may_replace
from nokv.cluster.coordinator.view import ClusterView
from nokv.rpc.region import PeerRole, Region

WORK_MIN = 100
"""A store with fewer operations per second is saturated by something that no move would take from it."""
GAIN_MIN = 0.2
"""After a move, its target must have at least this fraction less work than its source had."""
RELOCATIONS_MAX = 8
"""Maximum number of regions in one plan."""
EXAMINED_MAX = 16
"""Maximum number of regions that are examined for one store, starting with the busiest."""
SMOOTHING_NS = 10_000_000_000
"""The time constant of the averages of the reports. A short peak moves no data."""
COUNTED_NS = 8_000_000_000
"""A new leader starts its counters at zero, so for this long its reports understate the region's load."""
SETTLE_NS = 20_000_000_000
"""The pause before a new plan, after the last one has ended or the set of stores has changed. The averages catch up."""
HOLD_NS = 90_000_000_000
"""Maximum time for which a plan delays the balancing of leaders. Its copies may take much longer."""
STUCK_NS = 40_000_000_000
"""A relocation is given up if its region has neither changed nor had a learner for this long."""
COOLDOWN_NS = 300_000_000_000
"""The pause before such a region is tried again."""
KEEP_NS = 3_600_000_000_000
"""Regions that were placed by load are not moved for their size until no store has been saturated for this long."""


@dataclass(frozen=True, slots=True)
class BusyRegion:
    """A region with `load` operations per second, and `weight` bytes."""

    region: Region
    load: float
    weight: int
    movable: bool


@dataclass(frozen=True, slots=True)
class Relocation:
    """The moves of a region's replicas, as pairs of a source and a target store."""

    region: Region
    moves: tuple[tuple[int, int], ...]
    whole: Relocation | None = None
    """The planned relocation, if this is what remains to be done for one of its parts."""


def plan_relief(
    busy: Sequence[BusyRegion], candidates: Mapping[int, Candidate], percent: Mapping[int, float]
) -> list[Relocation]:
    """Return the relocations that relieve the saturated stores. `percent` is each store's use of its processor."""
    plan = _Plan(busy, candidates, percent)
    for source in sorted(percent, key=lambda store_id: (-plan.work[store_id], store_id)):
        if percent[source] >= SATURATED_PERCENT and plan.work[source] >= WORK_MIN:
            plan.relieve(source)
    return list(plan.relocations.values())[:RELOCATIONS_MAX]


class _Plan:
    """The relocations that have been chosen so far, and the work that each store will have after them."""

    def __init__(
        self, busy: Sequence[BusyRegion], candidates: Mapping[int, Candidate], percent: Mapping[int, float]
    ) -> None:
        self.relocations: dict[int, Relocation] = {}
        self.work = dict.fromkeys(candidates, 0.0)
        self._candidates = candidates
        self._hosted: dict[int, list[BusyRegion]] = {}
        for busy_region in sorted(busy, key=lambda busy_region: (-busy_region.load, busy_region.region.region_id)):
            for peer in busy_region.region.peers:
                self.work[peer.store_id] += busy_region.load
                self._hosted.setdefault(peer.store_id, []).append(busy_region)
        self._targets = [store for store in percent if candidates[store].takes and percent[store] < GATHERED_PERCENT]

    def relieve(self, source: int) -> None:
        """Relocate those of the store's busiest regions for which a better store exists."""
        hosted = self._hosted[source]
        load_min = self.work[source] / len(hosted) / 2  # Moving a quiet region would cost more than it relieves.
        hosted = [busy for busy in hosted[:EXAMINED_MAX] if busy.load >= load_min]
        for busy in hosted:
            if self._is_free(busy) and (moves := self._moves(busy, source)):
                self._add(Relocation(busy.region, moves), busy.load)

    def _is_free(self, busy: BusyRegion) -> bool:
        return busy.movable and busy.region.region_id not in self.relocations

    def _moves(self, busy: BusyRegion, first: int) -> tuple[tuple[int, int], ...]:
        """Find a better store for each replica of a region. Return no move if there is none for `first`."""
        members = {peer.store_id for peer in busy.region.peers}
        targets = sorted(set(self._targets) - members, key=lambda store_id: (self.work[store_id], store_id))
        moves = []
        for source in (first, *sorted(members - {first})):
            for target in targets:
                gains = self.work[target] + busy.load <= (1 - GAIN_MIN) * self.work[source]
                if gains and may_replace(members, source, target, self._candidates, busy.weight):
                    moves.append((source, target))
                    members = members - {source} | {target}
                    break
            if not moves:
                break  # The replica on `first` cannot move, so moving the others would not relieve that store.
        return tuple(moves)

    def _add(self, relocation: Relocation, load: float) -> None:
        self.relocations[relocation.region.region_id] = relocation
        for source, target in relocation.moves:
            self.work[source] -= load
            self.work[target] += load


class Relief:
    """Follows the load of a cluster, and carries out one plan at a time. It may be forgotten at any moment."""

    def __init__(self) -> None:
        self.placed: set[int] = set()
        """The regions that were placed by load. Balancing them by size would undo that."""
        self._percent: dict[int, float] = {}  # store -> the average use of its processor
        self._loads: dict[int, float] = {}  # region -> its average operations per second
        self._observed_ns = 0  # when the averages were last updated
        self._saturated_ns = 0  # when a store was last saturated
        self._next_plan_ns = 0  # no new plan is made before this time
        self._planned_ns = 0  # when the last plan was made
        self._running: list[tuple[Relocation, int]] = []  # each with the time of its last progress
        self._cooldowns: dict[int, int] = {}  # region -> the end of its pause

    def holds_leaders(self, now_ns: int) -> bool:
        """Return True if the balancing of leaders should wait for the running plan."""
        return bool(self._running) and now_ns - self._planned_ns < HOLD_NS

    def moves(
        self,
        view: ClusterView,
        candidates: Mapping[int, Candidate],
        weights: Mapping[int, int],
        movable: Set[int],
        now_ns: int,
        joining: Set[int] = frozenset(),
    ) -> list[Move]:
        """Return the moves to begin. Call this every few seconds.

        `movable` are the regions that have no other change to make. A move is repeated until it has begun.
        `joining` are parts that are about to become one region, and must not be scattered.
        """
        # The averages are exponential. The newest reports weigh more the longer ago the last call was.
        report_weight = 1 - math.exp(-min(1, (now_ns - self._observed_ns) / SMOOTHING_NS))
        self._observed_ns = now_ns
        self._observe_stores(view, candidates, report_weight, now_ns)
        self._observe_regions(view, report_weight, now_ns)
        if any(percent >= SATURATED_PERCENT for percent in self._percent.values()):
            self._saturated_ns = now_ns
            if not self._running and now_ns >= self._next_plan_ns:
                self._plan(view, candidates, weights, movable - joining, now_ns)
        elif now_ns - self._saturated_ns >= KEEP_NS:
            self.placed.clear()
        if self._running:
            self._next_plan_ns = now_ns + SETTLE_NS
            self._follow(view, now_ns)
        return [
            move
            for relocation, _ in self._running
            if relocation.region.region_id in movable and (move := _next_move(relocation, candidates, weights))
        ]

    def _observe_stores(
        self, view: ClusterView, candidates: Mapping[int, Candidate], report_weight: float, now_ns: int
    ) -> None:
        """Update how busy each store is on average. `report_weight` is the weight of the latest report."""
        before, self._percent = self._percent, {}
        for store_id, candidate in candidates.items():
            if candidate.live and (percent := view.stores[store_id].report.cpu_percent) is not None:
                self._percent[store_id] = report_weight * percent + (1 - report_weight) * before.get(store_id, 0)
        if self._percent.keys() != before.keys():
            self._next_plan_ns = now_ns + SETTLE_NS

    def _observe_regions(self, view: ClusterView, report_weight: float, now_ns: int) -> None:
        """Update the average loads. Stores sample at different moments, so single reports cannot be compared."""
        loads: dict[int, float] = {}
        for store_id in self._percent:
            # The loads of regions are reported in coarse steps, but their sum is exact.
            led = view.busy.get(store_id, {})
            exact = view.stores[store_id].report.operations_per_s
            scale = exact / sum(led.values()) if exact and led else 1
            loads |= {region_id: load * scale for region_id, load in led.items()}
        for region_id, average in self._loads.items():
            report, load = view.regions.get(region_id), loads.get(region_id, 0)
            if report is not None and now_ns - report.since_ns < COUNTED_NS:
                load = max(load, average)
            if load:
                loads[region_id] = report_weight * load + (1 - report_weight) * average
        self._loads = loads

    def _plan(
        self,
        view: ClusterView,
        candidates: Mapping[int, Candidate],
        weights: Mapping[int, int],
        movable: Set[int],
        now_ns: int,
    ) -> None:
        self._cooldowns = {region_id: until for region_id, until in self._cooldowns.items() if until > now_ns}
        self._planned_ns = now_ns
        self.placed &= self._loads.keys()
        busy = [
            BusyRegion(
                region, load, weights[region_id], movable=region_id in movable and region_id not in self._cooldowns
            )
            for region_id, load in self._loads.items()
            if region_id in weights and (region := view.truth.region(region_id)) is not None
        ]
        self._running = [(relocation, now_ns) for relocation in plan_relief(busy, candidates, self._percent)]

    def _follow(self, view: ClusterView, now_ns: int) -> None:
        """Bring the running relocations up to date, and drop those that are finished or stuck."""
        running, self._running = self._running, []
        for before, progress_ns in running:
            relocation = _remainder(before, view)
            if relocation is None:
                continue
            region_id = relocation.region.region_id
            self.placed.update(part.region_id for part in _parts(relocation, view))
            if relocation != before or any(peer.role is PeerRole.LEARNER for peer in relocation.region.peers):
                self._running.append((relocation, now_ns))
            elif now_ns - progress_ns < STUCK_NS:
                self._running.append((relocation, progress_ns))
            else:
                self._cooldowns[region_id] = now_ns + COOLDOWN_NS


def _remainder(relocation: Relocation, view: ClusterView) -> Relocation | None:
    """Return the part of a relocation that is still to be done, or None."""
    whole = relocation.whole or relocation
    for part in _parts(whole, view):
        if moves := tuple((source, target) for source, target in whole.moves if part.peer_on(source) is not None):
            return Relocation(part, moves, whole)
    return None


def _parts(relocation: Relocation, view: ClusterView) -> Iterable[Region]:
    """Return the regions that now cover the planned range. A large region is split as it moves."""
    planned = (relocation.whole or relocation).region
    return view.truth.ranges.overlapping(planned.start_key, planned.end_key)


def _next_move(relocation: Relocation, candidates: Mapping[int, Candidate], weights: Mapping[int, int]) -> Move | None:
    """Return the next move, or None if its target can no longer take the replica."""
    region = relocation.region
    source, target = relocation.moves[0]
    if not may_replace(region.stores(), source, target, candidates, weights[region.region_id]):
        return None
    reason = f"the region loads a saturated store, and store {target} has less work than store {source}"
    return Move.of_replica(region, source, target, reason)
