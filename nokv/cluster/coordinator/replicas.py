"""Plans the replica moves of the whole cluster: repairs, moves to emptier stores, and moves that allow a merge.

Pure; times and the view are passed in. `placement.py` chooses the stores of one region, and `moves.py` the steps that
lead there. This module looks at all regions: it adds up each store's load, enforces the limits, and notices where an
operator may be at work. A region's descriptor records its move, so this planner also finishes the
moves that an earlier coordinator or an interrupted command has begun.

Neighbours on the same stores form a *run*, which those stores can join into one region. Fewer regions are faster, so
the planner keeps runs long. A leader that is asked to add a learner first cuts its region down to the lowest part. Data
therefore moves part by part, from the beginning of a run, for as long as the reason for the move holds.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import pairwise

from nokv.cluster.control import STORE_SILENT_MS
from nokv.cluster.coordinator.disks import Disk
from nokv.cluster.coordinator.moves import WAIT, ReplicaStep, next_step
from nokv.cluster.coordinator.placement import (
    Candidate,
    Move,
    balancing_move,
    following_move,
    gathering_move,
    host_of,
    needed_move,
    obstacle_to,
    spreading_move,
)
from nokv.cluster.coordinator.relief import Relief
from nokv.cluster.coordinator.repairs import RepairRequest, ReplicaCount, voter_counts, wanted_replicas
from nokv.cluster.coordinator.requests import Requests
from nokv.cluster.coordinator.view import DISCONNECTED_AFTER_NS, ClusterView
from nokv.rpc.region import SMALL_REGION_BYTES, Boundary, Region, RegionEpoch, StoreState

REGION_BYTES = 1 << 20
"""The weight of a region without data, so that empty regions are spread over the stores as well."""
SLACK = 0.03
"""Differences below this fraction of the mean load of a store are not balanced."""
RUN_SLACK = 0.15
"""Replaces SLACK for a move that would cut a run in two."""
HANDS_OFF_MS = 30_000
"""A region that an operator has changed is left alone for this long."""
MOVES_MAX = 8
"""Maximum number of regions that move at the same time."""
ARRIVING_MAX = 3
"""Maximum number of regions that move to one store at the same time."""
LISTENING_NS = 60_000_000_000
"""After this time a new lease holder stops waiting for the regions that no store has reported."""
DORMANT_NS = 600_000_000_000
"""Small neighbours that have had no load for this long are moved to the same stores, which then merge them."""


_Ages = dict[int, tuple[int | str, int]]
"""For each region, a value and the time at which the planner first saw it."""


@dataclass(frozen=True, slots=True)
class PlannedStep:
    """The next step of a region's move, for the store that leads it."""

    region: Region
    leader_store: int
    step: ReplicaStep


@dataclass(slots=True)
class _Survey:
    """The state of one call of `plan`. The loads of `candidates` are those after all moves that are counted."""

    view: ClusterView
    now_ns: int
    candidates: dict[int, Candidate]
    weights: dict[int, int]  # region -> the bytes that its next move copies
    lower: dict[int, Region] = field(default_factory=dict)  # region -> its lower neighbour, if the two may join
    large: set[int] = field(default_factory=set)  # the regions that move in several parts
    planned: dict[int, Set[int]] = field(default_factory=dict)  # moving region -> its stores afterwards
    copying: int = 0  # the regions that get new replicas
    arriving: Counter[int] = field(default_factory=Counter)  # store -> its new replicas

    def find_parts(self, regions: list[Region]) -> None:
        """Fill in `lower` and `large`, and reduce the weight of each large region to that of its first part."""
        live = {store.store_id for store in self.candidates.values() if store.live}
        reports = [seen.report for store_id, seen in self.view.stores.items() if store_id in live]
        part_bytes = min((report.part_bytes for report in reports), default=0)
        if not part_bytes:
            return  # Some store does not divide regions, so they move as a whole.
        self.lower = {
            upper.region_id: lower for lower, upper in pairwise(regions) if upper.boundary is Boundary.AUTOMATIC
        }
        for region in regions:
            region_id = region.region_id
            # Estimate the first part by halving the region's data until it is no larger than a part.
            while self.weights[region_id] > REGION_BYTES + part_bytes:
                if region.destination and self.view.is_measured(region_id):
                    break  # An operator moves all of it.
                self.weights[region_id] = (self.weights[region_id] + REGION_BYTES) // 2
                self.large.add(region_id)

    def count(self, region: Region, stores: Set[int]) -> None:
        """Count the move of a region to `stores`."""
        weight = self.weights[region.region_id]
        self.planned[region.region_id] = stores
        for store_id in stores - region.stores():
            self.candidates[store_id].receive(weight)
        for store_id in region.stores() - stores:
            self.candidates[store_id].load -= weight
        if new := stores - region.voter_stores():
            self.copying += 1
            self.arriving.update(new)

    def stores_below(self, region: Region) -> Set[int]:
        """Return the stores on which the region could join its lower neighbour, once that has moved."""
        lower = self.lower.get(region.region_id)
        return frozenset() if lower is None else self.planned.get(lower.region_id) or lower.voter_stores()

    def in_runs(self, regions: list[Region]) -> set[int]:
        """Return the ids of the regions that have the same stores as their lower neighbour, and of those neighbours."""
        upper = {region.region_id for region in regions if self.stores_below(region) == region.voter_stores()}
        return upper | {self.lower[region_id].region_id for region_id in upper}

    def mean_load(self) -> int:
        """Return the load that each store would have if those that take replicas shared all data evenly."""
        stores = self.candidates.values()
        return sum(store.load for store in stores) // max(1, sum(store.takes for store in stores))


class ReplicaPlanner:
    """Plans the steps that move replicas between stores.

    `replicas` is the number of voters that each region should have. A store may be silent for `grace_ms` before its
    replicas are replaced.

    If `replicas` is 0, and during a repair or a pause, placement is not automatic. The planner then only finishes
    moves, empties the stores that leave, and adds the replicas that the command asks for.
    """

    def __init__(self, *, replicas: int, grace_ms: int = 300_000) -> None:
        self.replicas = replicas
        self.grace_ns = grace_ms * 1_000_000
        self.hands_off_ns = min(HANDS_OFF_MS, grace_ms) * 1_000_000
        self.begin(0)

    def begin(self, now_ns: int) -> None:
        """Forget all earlier state, which may be outdated, because this coordinator has just got the lease."""
        self.relief = Relief()
        self.count = ReplicaCount(self.replicas)
        self._began_ns = now_ns
        self._moves: dict[int, Move] = {}  # by region: the running moves that this planner has chosen
        self._members_since: _Ages = {}  # of each region's conf_version
        self._plans_since: _Ages = {}  # of each region's pending change in the rooted log
        self._own_conf_versions: dict[int, int] = {}  # region -> its conf_version after a move of this planner
        self._idle_since: dict[int, int] = {}  # small region -> since when it has had no load
        self._surveyed_epoch = -1  # the cluster epoch for which the next two are valid
        self._voter_counts: set[int] = set()
        self._regions_with_moves: set[int] = set()  # the regions whose descriptors record a move
        self.requests = Requests()
        self._repair_replicas = 0  # the number with which a repair began

    def request_repair(self, owner: str, request: RepairRequest | None, now_ns: int) -> None:
        """Follow the options of a repair command, or stop doing so if `request` is None."""
        self.requests.expire(now_ns)
        self.requests.set_repair(owner, request, now_ns)
        self._repair_replicas = self.requests.replicas

    def plan(self, view: ClusterView, under_way: Set[int], now_ns: int) -> list[PlannedStep]:
        """Return the new steps to start. `under_way` has the ids of the regions with an unfinished step."""
        # 1. Without automatic placement there is usually nothing to do, which must not cost a pass over all regions.
        candidates = self._candidates(view, now_ns)
        self.requests.expire(now_ns)
        self._observe_regions(view, candidates, now_ns)
        any_leaves = any(store.leaves and not store.removed for store in candidates.values())
        if not (self._is_automatic or any_leaves or self.requests.replicas or self._moves or self._regions_with_moves):
            self._repair_replicas = 0
            return []

        # 2. Work out each store's load as it will be after the running moves.
        regions = list(view.truth.ranges.overlapping(b"", b""))
        survey = _Survey(view, now_ns, candidates, self._weigh(regions, view, candidates))
        survey.find_parts(regions)
        running = self._follow_moves(survey, under_way)

        # 3. Find the regions that have the wrong replicas, and how many they should have.
        unmoving = [
            region for region in regions if region.region_id not in running and region.region_id not in under_way
        ]
        misplaced = (
            self._misplaced(unmoving, candidates) if self._is_automatic else self._to_repair(unmoving, candidates)
        )
        misplaced_ids = {region.region_id for region in misplaced}
        self._forget_all_but(misplaced_ids | running.keys(), view)
        wanted = self.replicas if self._is_automatic else self._repair_replicas
        if misplaced and not wanted:
            wanted, _ = wanted_replicas(0, view.truth.replicas, voter_counts(regions, candidates), candidates)
        self._repair_replicas = wanted if misplaced or running or self.requests.replicas else 0

        # 4. Begin new moves. Repairs come first, so that they get the limited number of copies.
        self._repair(survey, misplaced, wanted)
        if self._is_automatic:
            self._improve(survey, [region for region in unmoving if region.region_id not in misplaced_ids], misplaced)
        return list(self._steps(survey, running | self._moves, under_way))

    @property
    def _is_automatic(self) -> bool:
        return self.replicas > 0 and not self.requests.pause_placement

    # -- running moves ------------------------------------------------------------------------------------------------
    def _follow_moves(self, survey: _Survey, under_way: Set[int]) -> dict[int, Move]:
        """Return and count the running moves. Those that cannot be finished are turned back."""
        running: dict[int, Move] = {}
        chosen, self._moves = self._moves, {}
        for region_id in sorted(chosen.keys() | self._regions_with_moves):
            region, own = survey.view.truth.region(region_id), chosen.get(region_id)
            if region is None:
                continue
            move = _running_move(region, own, is_requested=region_id in under_way)
            if move is None:
                # If the planner's own move has just ended, the change is no sign of an operator at work.
                if own is not None and own.stores == region.stores():
                    self._own_conf_versions[region_id] = region.epoch.conf_version
                continue
            if obstacle := self._obstacle(survey, region, move.stores, is_own=move is own):
                # Turning back is a move to the present voters, which removes the learners.
                move = own = Move(region, region.voter_stores(), obstacle)
            if move is own:
                self._moves[region_id] = move
            running[region_id] = move
            survey.count(region, move.stores)
        return running

    def _obstacle(self, survey: _Survey, region: Region, stores: Set[int], *, is_own: bool) -> str:
        """Return the reason why the region's running move to `stores` must be turned back, or ""."""
        is_unheard = stores <= survey.candidates.keys() and not stores <= survey.view.stores.keys()
        if is_unheard and survey.now_ns - self._began_ns < DISCONNECTED_AFTER_NS:
            return ""  # A coordinator that has just started cannot tell yet whether the store is silent.
        # An operator may fill a disk so far that it seems to have no room once a part of the data has arrived.
        needs_room = is_own or self._unchanged_ns(region, survey.now_ns) >= self.grace_ns
        weight = survey.weights[region.region_id] if needs_room else 0
        return obstacle_to(region, stores, survey.candidates, weight, automatic=self._is_automatic)

    def _steps(self, survey: _Survey, moves: Mapping[int, Move], under_way: Set[int]) -> Iterator[PlannedStep]:
        """Yield the next step of each move, unless it has one under way or waits for a leader or a silent store."""
        truth = survey.view.truth
        silent = {store_id for store_id, candidate in survey.candidates.items() if not candidate.live}
        for region_id, move in moves.items():
            region = truth.regions[region_id]
            if region_id in under_way or not (leader_store := self._leader_of(survey, region)):
                continue
            if (move.stores - region.voter_stores()) & silent:
                continue
            step = next_step(region, leader_store, move.stores, silent=silent)
            if step is not None and step.kind != WAIT:
                yield PlannedStep(region, leader_store, replace(step, reason=move.reason))

    # -- new moves ----------------------------------------------------------------------------------------------------
    def _begin(self, survey: _Survey, move: Move | None) -> None:
        """Begin a move, unless that would exceed the limits or its region cannot change now."""
        if move is None or move.region.region_id in self._moves or not self._leader_of(survey, move.region):
            return
        if all(self._may_receive(survey, store_id) for store_id in move.stores - move.region.stores()):
            self._moves[move.region.region_id] = move
            survey.count(move.region, move.stores)

    def _may_receive(self, survey: _Survey, store_id: int) -> bool:
        return survey.copying < MOVES_MAX and survey.arriving[store_id] < ARRIVING_MAX

    def _repair(self, survey: _Survey, misplaced: list[Region], wanted: int) -> None:
        """Begin the moves that give each misplaced region `wanted` voters on suitable stores."""
        was_recovered = any(not survey.candidates[store_id].removed for store_id in survey.view.lost_starts())
        mean = survey.mean_load()
        chosen: frozenset[int] = frozenset()  # the stores of the previous move
        for region in misplaced:
            # Parts follow each other to the same store until that has its share, even if they have to wait for it.
            beside = survey.stores_below(region) | chosen if region.region_id in survey.lower else ()
            is_ours = self._own_conf_versions.get(region.region_id) == region.epoch.conf_version
            idle_ns = self._unchanged_ns(region, survey.now_ns)
            # The lost stores may have started again already, and then only the epoch shows the recovery.
            is_last_copy = len(region.peers) == 1 and region.epoch.is_recovered_since(RegionEpoch())
            move = needed_move(
                region,
                survey.candidates,
                wanted,
                weight=survey.weights[region.region_id],
                successor=self.requests.successor_for(region),
                preferred={store_id for store_id in beside if survey.candidates[store_id].load < mean},
                automatic=self._is_automatic,
                settled=is_ours or idle_ns >= self.hands_off_ns,
                abandoned=was_recovered or is_last_copy or is_ours or idle_ns >= self.grace_ns,
            )
            if move is not None:
                chosen = move.stores
            self._begin(survey, move)

    def _improve(self, survey: _Survey, regular: list[Region], misplaced: list[Region]) -> None:
        """Begin moves of the `regular` regions, which need none: for their load, for merges, and for their size."""
        dormant = self._dormant_groups(survey.view, survey.now_ns)
        if not self._knows_all(survey.view, survey.candidates, survey.now_ns):
            return
        movable = {region.region_id for region in regular}

        # 1. Relieve saturated stores. Parts of a run that are being written are about to join, and must stay together.
        reports = survey.view.regions
        written = [
            region for region in regular if region.region_id in reports and reports[region.region_id].load.writes_per_s
        ]
        joining = (survey.in_runs(written) & {region.region_id for region in written}) - survey.large
        for move in self.relief.moves(survey.view, survey.candidates, survey.weights, movable, survey.now_ns, joining):
            self._begin(survey, move)

        # 2. Bring dormant neighbours to the stores of the first one, which then merge them.
        for first, *others in dormant:
            for region in others:
                if survey.copying < MOVES_MAX and {first.region_id, region.region_id} <= movable:
                    self._begin(
                        survey, gathering_move(region, first, survey.candidates, survey.weights[region.region_id])
                    )

        # 3. Even out the stores' bytes with the other regions. This waits while a region has too many replicas, because
        # the loads are then about to change.
        if all(len(region.peers) <= self.replicas for region in misplaced):
            placed = {region.region_id for group in dormant for region in group} | self.relief.placed
            self._balance(survey, [region for region in regular if region.region_id not in placed])

    # -- the current state --------------------------------------------------------------------------------------------
    def _observe_regions(self, view: ClusterView, candidates: Mapping[int, Candidate], now_ns: int) -> None:
        """Find the recorded moves, and follow the number of replicas. This is cheap while no region changes."""
        truth = view.truth
        if self._surveyed_epoch != truth.cluster_epoch:
            self._surveyed_epoch = truth.cluster_epoch
            regions = list(truth.ranges.overlapping(b"", b""))
            self._regions_with_moves = {
                region.region_id for region in regions if region.destination or region.former_voters
            }
            self._voter_counts = {len(region.voter_stores()) for region in regions}

        def is_healthy(candidate: Candidate) -> bool:
            seen = view.stores.get(candidate.store_id)
            is_heard = seen is not None and now_ns - seen.seen_ns < STORE_SILENT_MS * 1_000_000
            return is_heard and candidate.takes and not view.stores[candidate.store_id].report.problems

        healthy = all(store.removed or is_healthy(store) for store in candidates.values())
        self.count.observe(self._voter_counts, self.requests.replicas, truth.replicas, healthy=healthy)

    def _candidates(self, view: ClusterView, now_ns: int) -> dict[int, Candidate]:
        """Describe each store for placement. Silence counts only from the time at which this planner began."""
        candidates = {}
        lost = view.lost_starts()
        for store_id, store in view.truth.stores.items():
            seen = view.stores.get(store_id)
            silent_ns = now_ns - (self._began_ns if seen is None else max(seen.seen_ns, self._began_ns))
            is_heard = seen is not None and now_ns - seen.seen_ns < min(DISCONNECTED_AFTER_NS, self.grace_ns)
            removed = store.state is StoreState.TOMBSTONE
            candidates[store_id] = Candidate(
                store_id,
                zone="" if seen is None else seen.report.labels.get("zone", ""),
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
            weights[region.region_id] = weight = REGION_BYTES + (0 if report is None else report.size.used_bytes)
            for peer in region.peers:
                candidate = candidates[peer.store_id]
                candidate.load += weight
                candidate.replica_count += 1
                if not region.may_have_voted(peer):
                    candidate.arriving += weight
                else:
                    data[peer.store_id] += weight - REGION_BYTES
        for candidate in candidates.values():  # A move may have ended since the store's last heartbeat.
            candidate.arriving += max(0, data[candidate.store_id] - candidate.disk.used_bytes)
        return weights

    def _misplaced(self, regions: list[Region], candidates: Mapping[int, Candidate]) -> list[Region]:
        """Return the regions that need a move of automatic placement."""
        # Many regions have the same stores, so the verdict on each set of stores is computed once.
        suits: dict[frozenset[int], bool] = {}

        def is_placed(region: Region) -> bool:
            voters = region.voter_stores()
            if voters not in suits:
                stay = len(voters) == self.replicas and all(candidates[store_id].stays for store_id in voters)
                suits[voters] = stay and spreading_move(region, candidates, REGION_BYTES) is None
            return suits[voters] and len(region.peers) == self.replicas

        return [region for region in regions if not is_placed(region)]

    def _to_repair(self, regions: list[Region], candidates: Mapping[int, Candidate]) -> list[Region]:
        """Return the regions that are on leaving stores, or lack voters that a command asks for."""
        voters_min = self.requests.replicas
        return [
            region
            for region in regions
            if len(region.voter_stores()) < voters_min or any(candidates[peer.store_id].leaves for peer in region.peers)
        ]

    def _leader_of(self, survey: _Survey, region: Region) -> int:
        """Return the id of the store that can change the region now, or 0 if there is none or a change is running."""
        view, candidates, now_ns = survey.view, survey.candidates, survey.now_ns
        report = view.regions.get(region.region_id)
        if report is None or report.epoch.conf_version != region.epoch.conf_version:
            return 0
        store_id, truth = report.leader.store_id, view.truth
        if store_id not in candidates or not candidates[store_id].live:
            return 0
        plan = truth.pending.get(region.region_id) or truth.pending_ranges.get(region.region_id)
        if plan is None:
            return store_id
        # The leader that made the plan may have died. The current leader cancels the plan when it is asked for another
        # change.
        pending_ns = _age_ns(self._plans_since, region.region_id, plan.transition_id, now_ns)
        return store_id if pending_ns >= self.hands_off_ns else 0

    def _knows_all(self, view: ClusterView, candidates: Mapping[int, Candidate], now_ns: int) -> bool:
        """Return True if enough is known about the placement of the data to balance it.

        That is not so while a store is temporarily silent, or shortly after the lease holder has changed.
        """
        if any(not candidate.live and not candidate.gone for candidate in candidates.values()):
            return False
        return len(view.regions) >= len(view.truth.ranges) or now_ns - self._began_ns >= LISTENING_NS

    # -- merges -------------------------------------------------------------------------------------------------------
    def _dormant_groups(self, view: ClusterView, now_ns: int) -> list[list[Region]]:
        """Return the groups of two or more adjacent regions that have long been idle, and are small even together.

        This also records since when each small region has been idle.
        """
        before, self._idle_since = self._idle_since, {}
        groups: list[list[Region]] = []
        room: int | None = None  # the bytes that the last group can still take, or None if it has ended
        for region in view.truth.ranges.overlapping(b"", b""):
            report = view.regions.get(region.region_id)
            since_ns = now_ns
            if report is not None and not any(report.load) and report.size.used_bytes <= SMALL_REGION_BYTES:
                since_ns = self._idle_since[region.region_id] = before.get(region.region_id, now_ns)
            if report is None or now_ns - since_ns < DORMANT_NS:
                room = None
                continue
            if room is None or report.size.used_bytes > room or region.boundary is Boundary.OPERATOR:
                groups.append([])
                room = SMALL_REGION_BYTES
            groups[-1].append(region)
            room -= report.size.used_bytes
        return [group for group in groups if len(group) > 1]

    # -- balance ------------------------------------------------------------------------------------------------------
    def _balance(self, survey: _Survey, regular: list[Region]) -> None:
        """Begin moves from fuller stores to emptier ones, cutting as few runs as possible."""
        candidates, weights = survey.candidates, survey.weights
        staying = [candidate for candidate in candidates.values() if candidate.takes]
        if len(staying) <= self.replicas:
            return  # every store has every region
        # An unmeasured region may be as large as any other. It stays, and so does a difference that it could explain.
        unmeasured = {region_id for region_id in weights if not survey.view.is_measured(region_id)}
        if unmeasured and survey.lower:
            return  # A region of unknown size may weigh many times as much as a part.
        mean = survey.mean_load()
        slack = int(SLACK * mean) + 2 * len(unmeasured) * max(weights.values(), default=0)

        # Moves that extend a run come first. After them, only the first region of a run is considered, starting with
        # those whose stores differ most from the emptiest other store. A store is *engaged* while a move that extends
        # or cuts a run involves it. The loop below leaves such stores alone.
        engaged = self._extend_runs(survey, regular, slack)
        in_runs = survey.in_runs(regular) | survey.large
        movable = {region.region_id for region in regular}

        def begins_run(region: Region) -> bool:
            return (
                survey.stores_below(region) != region.voter_stores()
                or survey.lower[region.region_id].region_id not in movable
            )

        @cache
        def widest_gap(members: frozenset[int]) -> int:
            others = [store.load for store in staying if store.store_id not in members]
            return max(candidates[store_id].load for store_id in members) - min(others)

        def urgency(region: Region) -> tuple[int, int]:
            return widest_gap(region.stores()), weights[region.region_id]

        for region in sorted(filter(begins_run, regular), key=urgency, reverse=True):
            weight = weights[region.region_id]
            fullest = max(candidate.load for candidate in staying)
            emptiest = min((store.load for store in staying if store.has_room(REGION_BYTES)), default=fullest)
            widest = fullest - emptiest
            # `balancing_move` needs a gap of one and a half times the region's weight. Stop if not even an empty region
            # could move, and skip this one if it is too heavy.
            if survey.copying >= MOVES_MAX or widest < max(slack, 3 * REGION_BYTES // 2):
                break
            if 2 * widest < 3 * weight or region.region_id in unmeasured or engaged & region.stores():
                continue
            open_places = {
                candidate.store_id: candidate
                for candidate in candidates.values()
                if region.peer_on(candidate.store_id) is not None
                or (candidate.store_id not in engaged and self._may_receive(survey, candidate.store_id))
            }
            cuts_run = region.region_id in in_runs
            move = balancing_move(region, weight, open_places, int(RUN_SLACK * mean) if cuts_run else slack)
            if move is not None and engaged and not _approaches(mean, move, survey):
                continue  # The engaged stores may offer a better move afterwards.
            self._begin(survey, move)
            if cuts_run and region.region_id in survey.planned:
                engaged |= region.stores() | survey.planned[region.region_id]

    def _extend_runs(self, survey: _Survey, regular: list[Region], slack: int) -> set[int]:
        """Let regions follow their lower neighbours where that helps the balance, and return the stores involved.

        Those stores cut no other run meanwhile, so that their next move can use the same boundaries.
        """
        engaged: set[int] = set()
        has_upper_neighbour = {lower.region_id for lower in survey.lower.values()}
        for region_id in survey.planned.keys() & (has_upper_neighbour | survey.large):
            engaged |= survey.view.truth.regions[region_id].stores() | survey.planned[region_id]
        mean = survey.mean_load()
        for region in regular:
            lower = survey.lower.get(region.region_id)
            if lower is None or (lower.region_id in survey.large and lower.region_id in survey.planned):
                continue  # The rest of that neighbour comes first.
            weight, stores = survey.weights[region.region_id], survey.stores_below(region)
            if move := following_move(region, weight, stores, survey.candidates, mean, slack):
                self._begin(survey, move)
                engaged |= region.stores() | stores
        return engaged

    # -- remembered state ---------------------------------------------------------------------------------------------
    def _unchanged_ns(self, region: Region, now_ns: int) -> int:
        """Return for how long the planner has seen the region with its present members."""
        return _age_ns(self._members_since, region.region_id, region.epoch.conf_version, now_ns)

    def _forget_all_but(self, kept: set[int], view: ClusterView) -> None:
        """Drop what is remembered about regions, except for those in `kept` and those with a pending change."""
        kept |= view.truth.pending.keys() | view.truth.pending_ranges.keys()
        self._members_since = {region_id: age for region_id, age in self._members_since.items() if region_id in kept}
        self._plans_since = {region_id: age for region_id, age in self._plans_since.items() if region_id in kept}
        self._own_conf_versions = {
            region_id: version for region_id, version in self._own_conf_versions.items() if region_id in kept
        }


def _age_ns(ages: _Ages, region_id: int, value: int | str, now_ns: int) -> int:
    """Return for how long the region has had `value`. A value that differs from the recorded one has the age 0."""
    known, since_ns = ages.get(region_id, (None, 0))
    if known != value:
        since_ns = now_ns
        ages[region_id] = (value, now_ns)
    return now_ns - since_ns


def _approaches(mean: int, move: Move, survey: _Survey) -> bool:
    """Return True if the move of one replica takes neither of its stores past the mean load."""
    (source,) = move.region.stores() - move.stores
    (target,) = move.stores - move.region.stores()
    weight = survey.weights[move.region.region_id]
    return survey.candidates[source].load - weight >= mean >= survey.candidates[target].load + weight


def _running_move(region: Region, own: Move | None, *, is_requested: bool) -> Move | None:
    """Return the region's move, or None. `own` is the planner's last choice for it."""
    if region.former_voters or region.destination:
        # The descriptor's record wins, also over a different choice of this planner.
        stores = frozenset(region.destination) or region.voter_stores()
        return own if own is not None and own.stores == stores else Move(region, stores, "its move is unfinished")
    if own is None or own.stores == region.voter_stores() == region.stores():
        return None

    # The descriptor records no move yet, or none is needed. The planner's choice stands while the members are somewhere
    # between its origin and its destination. Anything else is the work of an operator.
    origin = own.region.stores()
    staying, involved = origin & own.stores, origin | own.stores
    is_on_course = staying <= region.stores() <= involved
    has_begun = is_requested or region.stores() != own.region.voter_stores()
    return own if is_on_course and has_begun else None
