"""Plans the replica moves of the whole cluster: repairs, moves to emptier stores, and moves that allow a merge.

Pure; times and the view are passed in. `placement.py` decides for one region. This module looks at all of them: it adds
up each store's load, enforces the limits, and notices where an operator may be at work. Its memory only makes moves
faster or less frequent, so a planner that has forgotten everything reaches the same result.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache

from nokv.coordinator.disks import Disk
from nokv.coordinator.placement import (
    ADD_LEARNER,
    Candidate,
    ReplicaStep,
    balance_step,
    gathering_step,
    host_of,
    replica_step,
    spreading_step,
    voters_of,
)
from nokv.coordinator.relief import Relief
from nokv.coordinator.repairs import RepairRequest, voter_counts, wanted_replicas
from nokv.coordinator.view import DISCONNECTED_AFTER_NS, ClusterView
from nokv.region import SMALL_REGION_BYTES, PeerRole, Region, StoreState

__all__ = ["PlannedStep", "ReplicaPlanner"]

REGION_BYTES = 1 << 20
"""The weight of a region without data, so that empty regions are spread over the stores as well."""
SLACK = 0.03
"""Differences below this fraction of the mean load of a store are not balanced."""
LISTENING_NS = 60_000_000_000
"""After this time a new lease holder stops waiting for the regions that no store has reported."""
REQUEST_NS = 30_000_000_000
"""The options of a repair command expire after this time, unless the command sends them again."""
DORMANT_NS = 600_000_000_000
"""Small neighbours that have had no load for this long are moved to the same stores, which then merge them."""


@dataclass(frozen=True, slots=True)
class PlannedStep:
    region: Region
    leader_store: int
    step: ReplicaStep


@dataclass(slots=True)
class _Moves:
    """The moves that are in progress, counted so that the limits can be checked."""

    count: int
    arriving: dict[int, int]  # store -> learners

    def add(self, store_id: int) -> None:
        self.count += 1
        self.arriving[store_id] = self.arriving.get(store_id, 0) + 1


class ReplicaPlanner:
    """Plans the steps that move replicas between stores.

    `replicas` is the number of voters that each region should have. A store may be silent for `grace_ms` before its
    replicas are replaced. A region that an operator has changed is left alone for `hands_off_ms`. At most `moves_max`
    regions move at the same time, and at most `arriving_max` of them to one store.

    If `replicas` is 0, and while a repair command runs, placement is not automatic. The planner then only empties the
    stores that leave, and adds the replicas that the command asks for.
    """

    def __init__(
        self,
        *,
        replicas: int,
        grace_ms: int = 300_000,
        hands_off_ms: int = 30_000,
        moves_max: int = 8,
        arriving_max: int = 3,
    ) -> None:
        self.replicas = replicas
        self.grace_ns = grace_ms * 1_000_000
        self.hands_off_ns = min(hands_off_ms, grace_ms) * 1_000_000
        self.moves_max = moves_max
        self.arriving_max = arriving_max
        self._began_ns = 0
        self._request: RepairRequest | None = None
        self._requested_ns = 0
        self._repair_replicas = 0  # the number of voters with which the running repair began, or 0
        self._odd_since: dict[int, tuple[object, int]] = {}  # region -> (its state, since when it has had that state)
        self._ours: dict[int, int] = {}  # region -> the conf_version that came from one of our steps
        self._sources: dict[int, int] = {}  # region -> the store that its move began from
        self._idle_since: dict[int, int] = {}  # small region -> since when it has had no load
        self.relief = Relief()

    def begin(self, now_ns: int) -> None:
        """Forget all earlier state, which may be outdated, because this coordinator has just got the lease."""
        self._began_ns = now_ns
        self._odd_since.clear()
        self._ours.clear()
        self._sources.clear()
        self._idle_since.clear()
        self.relief = Relief()
        self.request_repair(None, now_ns)

    def request_repair(self, request: RepairRequest | None, now_ns: int) -> None:
        """Follow the options of a repair command for the next REQUEST_NS, or stop doing so if `request` is None."""
        self._request = request
        self._requested_ns = now_ns
        self._repair_replicas = 0 if request is None else request.replicas

    def done(self, region: Region) -> None:
        """Record that the region's current membership is the result of one of this planner's steps."""
        self._ours[region.region_id] = region.epoch.conf_version

    def plan(self, view: ClusterView, under_way: Mapping[int, ReplicaStep], now_ns: int) -> list[PlannedStep]:
        """Return the new steps to start. `under_way` maps regions to their unfinished steps."""
        candidates = self._candidates(view, now_ns)
        if now_ns - self._requested_ns >= REQUEST_NS:
            self._request = None
        automatic = self.replicas > 0 and self._request is None
        any_leaves = any(one.leaves and not one.removed for one in candidates.values())
        if not (automatic or any_leaves or self._request or self._ours):
            self._repair_replicas = 0
            return []
        regions = list(view.truth.ranges.overlapping(b"", b""))
        weights = self._weigh(regions, view, candidates)
        odd = self._misplaced(regions, candidates) if automatic else self._to_repair(regions, candidates)
        self._forget_all_but(odd, under_way, view)
        wanted = self.replicas if automatic else self._repair_replicas
        if odd and not wanted:
            wanted, _ = wanted_replicas(0, voter_counts(regions, candidates), candidates)
        self._repair_replicas = wanted if odd or self._request else 0
        was_recovered = any(not candidates[store_id].removed for store_id in view.lost_starts())
        moves = self._project(odd, wanted, weights, under_way, candidates, view)
        planned: list[PlannedStep] = []
        for region in odd:
            ready = self._leader_of(region, view, candidates, now_ns)
            if not ready or region.region_id in under_way:
                continue
            key = (region.epoch.conf_version, len(region.peers))
            idle_ns = now_ns - self._since(region.region_id, key, now_ns)
            step = replica_step(
                region,
                ready,
                candidates,
                wanted,
                weight=weights[region.region_id],
                source=self._sources.get(region.region_id, 0),
                successor=self._request.successor if self._request else 0,
                automatic=automatic,
                settled=self._is_ours(region) or idle_ns >= self.hands_off_ns,
                abandoned=was_recovered or self._is_ours(region) or idle_ns >= self.grace_ns,
            )
            if step is not None and self._admit(step, weights[region.region_id], moves, candidates):
                planned.append(PlannedStep(region, ready, step))
        if not automatic:
            return planned
        runs = self._dormant_runs(view, now_ns)
        if self._knows_all(view, candidates, now_ns):
            odd_ids = {region.region_id for region in odd}
            regular = [region for region in regions if region.region_id not in odd_ids]
            movable = {region.region_id for region in regular} - under_way.keys()
            for region, step, source in self.relief.steps(view, candidates, weights, movable, now_ns):
                ready = self._leader_of(region, view, candidates, now_ns)
                if ready and self._admit(step, weights[region.region_id], moves, candidates):
                    self._sources[region.region_id] = source
                    planned.append(PlannedStep(region, ready, step))
            planned += self._gather(runs, movable, weights, candidates, moves, view, now_ns)
            placed = {region.region_id for run in runs for region in run} | self.relief.placed
            regular = [region for region in regular if region.region_id not in placed]
            planned += self._balance(regular, weights, candidates, moves, view, under_way, now_ns)
        return planned

    def _admit(self, step: ReplicaStep, weight: int, moves: _Moves, candidates: Mapping[int, Candidate]) -> bool:
        """Return False if the step would begin a move beyond the limits. Otherwise count the move that it begins."""
        if step.kind == ADD_LEARNER:
            if not self._may_start(moves, step.store_id):
                return False
            moves.add(step.store_id)
            candidates[step.store_id].receive(weight)
        return True

    # -- the current state --------------------------------------------------------------------------------------------
    def _candidates(self, view: ClusterView, now_ns: int) -> dict[int, Candidate]:
        candidates, lost = {}, view.lost_starts()
        for store_id, store in view.truth.stores.items():
            seen = view.stores.get(store_id)
            silent_ns = now_ns - (self._began_ns if seen is None else max(seen.seen_ns, self._began_ns))
            is_heard = seen is not None and now_ns - seen.seen_ns < min(DISCONNECTED_AFTER_NS, self.grace_ns)
            removed = store.state is StoreState.TOMBSTONE
            candidates[store_id] = Candidate(
                store_id,
                "" if seen is None else seen.report.labels.get("zone", ""),
                live=is_heard and store_id not in lost,
                gone=removed or store_id in lost or silent_ns >= self.grace_ns,
                leaves=view.leaves(store),
                removed=removed,
                host=host_of(store.address),
                disk=Disk() if seen is None else seen.disk,
            )
        return candidates

    def _weigh(self, regions: list[Region], view: ClusterView, candidates: dict[int, Candidate]) -> dict[int, int]:
        """Return the weight of each region.

        This also adds the weights to the loads of `candidates`, and notes the data that their disks do not show yet.
        """
        weights: dict[int, int] = {}
        data = dict.fromkeys(candidates, 0)  # the bytes of the replicas that vote
        for region in regions:
            report = view.regions.get(region.region_id)
            weights[region.region_id] = weight = REGION_BYTES + (0 if report is None else report.size[0])
            for peer in region.peers:
                candidate = candidates[peer.store_id]
                candidate.load += weight
                candidate.replica_count += 1
                if peer.role is PeerRole.LEARNER:
                    candidate.arriving += weight
                else:
                    data[peer.store_id] += weight - REGION_BYTES
        for candidate in candidates.values():  # A move may have ended since the store's last heartbeat.
            candidate.arriving += max(0, data[candidate.store_id] - candidate.disk.used_bytes)
        return weights

    def _misplaced(self, regions: list[Region], candidates: Mapping[int, Candidate]) -> list[Region]:
        """Return the regions that need a step of automatic placement."""

        @cache
        def suit(voters: frozenset[int]) -> bool:
            if len(voters) != self.replicas or not all(candidates[store_id].stays for store_id in voters):
                return False
            return spreading_step(voters, candidates, REGION_BYTES) is None

        return [
            region
            for region in regions
            if len(region.peers) != self.replicas or not suit(frozenset(peer.store_id for peer in voters_of(region)))
        ]

    def _to_repair(self, regions: list[Region], candidates: Mapping[int, Candidate]) -> list[Region]:
        """Return the regions that are on leaving stores, lack voters that a command asks for, or have our learner."""
        voters_min = self._request.replicas if self._request else 0

        def needs_step(region: Region) -> bool:
            voters = len(voters_of(region))
            has_our_learner = voters < len(region.peers) and self._is_ours(region) and not self.replicas
            return (
                voters < voters_min or has_our_learner or any(candidates[one.store_id].leaves for one in region.peers)
            )

        return list(filter(needs_step, regions))

    def _project(
        self,
        odd: list[Region],
        wanted: int,
        weights: Mapping[int, int],
        under_way: Mapping[int, ReplicaStep],
        candidates: dict[int, Candidate],
        view: ClusterView,
    ) -> _Moves:
        """Adjust the loads of `candidates` to what they will be after the running moves, and count those moves."""
        moves = _Moves(0, {})
        for region_id, step in under_way.items():
            region = view.truth.region(region_id)
            if step.kind == ADD_LEARNER and region is not None and region.peer_on(step.store_id) is None:
                moves.add(step.store_id)
                candidates[step.store_id].receive(weights[region_id])
                if region_id in self._sources:
                    candidates[self._sources[region_id]].load -= weights[region_id]
        for region in odd:
            learners = [peer for peer in region.peers if peer.role is PeerRole.LEARNER]
            if learners:
                moves.add(learners[0].store_id)
            elif len(region.peers) > wanted:
                moves.count += 1
            if len(region.peers) > wanted:
                members = [peer.store_id for peer in region.peers]
                source = self._sources.get(region.region_id, 0)
                if source not in members:
                    source = max(
                        members, key=lambda store_id: (not candidates[store_id].stays, candidates[store_id].load)
                    )
                candidates[source].load -= weights[region.region_id]
        return moves

    def _leader_of(self, region: Region, view: ClusterView, candidates: Mapping[int, Candidate], now_ns: int) -> int:
        """Return the id of the store that can change the region now, or 0 if there is none or a change is running."""
        report = view.regions.get(region.region_id)
        if report is None or report.epoch.conf_version != region.epoch.conf_version:
            return 0
        store_id, truth = report.leader.store_id, view.truth
        if store_id not in candidates or not candidates[store_id].live:
            return 0
        plan = truth.pending.get(region.region_id) or truth.pending_ranges.get(region.region_id)
        if plan is None:
            return store_id
        if getattr(plan, "merge", False):
            return 0
        # The leader that made the plan may have died. The current leader cancels the plan when it is asked for another
        # change.
        since = self._since(-region.region_id, plan.transition_id, now_ns)
        return store_id if now_ns - since >= self.hands_off_ns else 0

    def _knows_all(self, view: ClusterView, candidates: Mapping[int, Candidate], now_ns: int) -> bool:
        """Return True if enough is known about the placement of the data to balance it.

        That is not so while a store is temporarily silent, or shortly after the lease holder has changed.
        """
        if any(not candidate.live and not candidate.gone for candidate in candidates.values()):
            return False
        return len(view.regions) >= len(view.truth.ranges) or now_ns - self._began_ns >= LISTENING_NS

    # -- merges -------------------------------------------------------------------------------------------------------
    def _dormant_runs(self, view: ClusterView, now_ns: int) -> list[list[Region]]:
        """Return the runs of two or more adjacent regions that have long been idle, and are small even together."""
        before, self._idle_since = self._idle_since, {}
        runs: list[list[Region]] = []
        room = -1  # the bytes that the last run can still take
        for region in view.truth.ranges.overlapping(b"", b""):
            report, since_ns = view.regions.get(region.region_id), now_ns
            if report is not None and not any(report.load) and report.size[0] <= SMALL_REGION_BYTES:
                since_ns = self._idle_since[region.region_id] = before.get(region.region_id, now_ns)
            if report is None or now_ns - since_ns < DORMANT_NS:
                room = -1
                continue
            if report.size[0] > room:
                runs.append([])
                room = SMALL_REGION_BYTES
            runs[-1].append(region)
            room -= report.size[0]
        return [run for run in runs if len(run) > 1]

    def _gather(
        self,
        runs: list[list[Region]],
        movable: set[int],
        weights: Mapping[int, int],
        candidates: Mapping[int, Candidate],
        moves: _Moves,
        view: ClusterView,
        now_ns: int,
    ) -> list[PlannedStep]:
        """Move the regions of each run to the stores of its first one. `movable` have no other change to make."""
        planned: list[PlannedStep] = []
        for first, *others in runs:
            for region in others if first.region_id in movable else ():
                if moves.count >= self.moves_max:
                    return planned
                weight = weights[region.region_id]
                found = gathering_step(region, first, candidates, weight) if region.region_id in movable else None
                if found is None or not self._may_start(moves, found[0].store_id):
                    continue
                leader_store = self._leader_of(region, view, candidates, now_ns)
                if leader_store:
                    step, self._sources[region.region_id] = found
                    moves.add(step.store_id)
                    candidates[step.store_id].arriving += weight
                    planned.append(PlannedStep(region, leader_store, step))
        return planned

    # -- balance ------------------------------------------------------------------------------------------------------
    def _balance(
        self,
        regular: list[Region],
        weights: Mapping[int, int],
        candidates: dict[int, Candidate],
        moves: _Moves,
        view: ClusterView,
        under_way: Mapping[int, ReplicaStep],
        now_ns: int,
    ) -> list[PlannedStep]:
        staying = [candidate for candidate in candidates.values() if candidate.takes]
        if len(staying) <= self.replicas:
            return []  # every store has every region
        slack = int(SLACK * sum(candidate.load for candidate in staying) / len(staying))
        planned: list[PlannedStep] = []
        for region in sorted(regular, key=lambda region: -weights[region.region_id]):
            weight = weights[region.region_id]
            fullest = max(candidate.load for candidate in staying)
            emptiest = min((one.load for one in staying if one.has_room(REGION_BYTES)), default=fullest)
            widest = fullest - emptiest
            if moves.count >= self.moves_max or widest < max(slack, 3 * REGION_BYTES // 2):
                break
            if 2 * widest < 3 * weight or region.region_id in under_way:
                continue
            open_places = {
                candidate.store_id: candidate
                for candidate in candidates.values()
                if region.peer_on(candidate.store_id) is not None or self._may_start(moves, candidate.store_id)
            }
            found = balance_step(region, weight, open_places, slack)
            leader_store = self._leader_of(region, view, candidates, now_ns) if found is not None else 0
            if found is None or not leader_store:
                continue
            step, giver = found
            self._sources[region.region_id] = giver
            candidates[giver].load -= weight
            candidates[step.store_id].receive(weight)
            moves.add(step.store_id)
            planned.append(PlannedStep(region, leader_store, step))
        return planned

    def _may_start(self, moves: _Moves, store_id: int) -> bool:
        return moves.count < self.moves_max and moves.arriving.get(store_id, 0) < self.arriving_max

    # -- remembered state ---------------------------------------------------------------------------------------------
    def _since(self, region_id: int, state: object, now_ns: int) -> int:
        known = self._odd_since.get(region_id)
        if known is None or known[0] != state:
            known = self._odd_since[region_id] = (state, now_ns)
        return known[1]

    def _is_ours(self, region: Region) -> bool:
        return self._ours.get(region.region_id) == region.epoch.conf_version

    def _forget_all_but(self, odd: list[Region], under_way: Mapping[int, ReplicaStep], view: ClusterView) -> None:
        kept = {region.region_id for region in odd} | under_way.keys()
        kept |= view.truth.pending.keys() | view.truth.pending_ranges.keys()
        self._odd_since = {key: since for key, since in self._odd_since.items() if abs(key) in kept}
        self._ours = {region_id: version for region_id, version in self._ours.items() if region_id in kept}
        self._sources = {region_id: store for region_id, store in self._sources.items() if region_id in kept}
