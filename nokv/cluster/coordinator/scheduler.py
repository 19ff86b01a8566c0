"""Chooses the operations that stores receive in the answers to their heartbeats.

Pure; times and the view are passed in. Only the lease holder schedules, and an *era* is one tenure of the lease. The
*rooted truth* is the cluster's metadata according to the meta-roots' log.

The leaders of busy regions gather on few stores until one of these is saturated (gathering.py). Then they spread: a
store that has at least two leaders more than another hands one over, until no two stores that could take each other's
leaders differ by more than one, and loads.py balances their load. If that lowers the cluster's rate, the leaders go
back (trial.py). A store that is leaving, or whose disk is slow (disks.py), hands over all of its leaders. replicas.py
decides which replicas move, and asks relief.py for the moves that the load calls for.

An operation is sent to the store that leads the region, with every answer, until it ends in one of these ways:

- done: a heartbeat names the target as the leader, or the rooted truth shows the membership change.
- overtaken: the region is gone, has a leader elsewhere, or has changed in another way.
- refused, throttled, stale or unknown: the store has rejected the operation, and says why.
- expired: its deadline has passed.

After a leader transfer that did not merely expire, the region is left alone for the cooldown. Nothing here is durable.
An operation is only a hint, and a successor makes its own decisions.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice

from nokv.cluster.control import OperationOutcome, StoreReport
from nokv.cluster.coordinator.gathering import Saturation, gather_steps
from nokv.cluster.coordinator.loads import Led, handover, load_steps, voter_on
from nokv.cluster.coordinator.moves import ADD_LEARNER, REMOVE_PEER, SWAP_VOTERS, TRANSFER_LEADER, ReplicaStep
from nokv.cluster.coordinator.repairs import RepairRequest
from nokv.cluster.coordinator.replicas import ReplicaPlanner
from nokv.cluster.coordinator.trial import SpreadTrial
from nokv.cluster.coordinator.view import ClusterView
from nokv.rpc.region import PeerRole, Region, Store, StoreState

__all__ = ["TRANSFER_LEADER", "Operation", "Scheduler"]

EXAMINED_MAX = 256
"""Maximum number of regions that are examined for one heartbeat. The next heartbeat continues with others."""
ERA_SHIFT = 32
"""An operation's id has its era above this many bits of a counter, so no successor repeats an id."""
COOLDOWNS_MAX = 10_000
"""When more regions than this have a cooldown of their leader, those that have ended are removed."""
LEADER_GAP_MIN = 2
"""A leader moves only to a store that leads this many regions fewer. A difference of one would just be reversed."""
HEARD_WITHIN_NS = 6_000_000_000
"""A store that has been silent for longer gets no leaders."""
PLAN_NS, PLAN_IDLE_NS = 500_000_000, 3_000_000_000
"""The intervals for planning replica moves: while a move is running, and while none is."""
STEP_DEADLINE_MS = 30_000
"""The deadline of one step of a replica's move."""
REFUSED_COOLDOWN_NS = 5_000_000_000
"""The pause before a step of a move that the store has rejected is tried again."""
THROTTLED_COOLDOWN_NS = 2_000_000_000
"""The pause before a transfer that the store has throttled is tried again."""
LOAD_COOLDOWN_NS = 15_000_000_000
"""The pause in load balancing after a leader transfer. The new leader needs some seconds to report its load."""
SETTLED_NS = 60_000_000_000
"""A leader is gathered only after it has led for this long, so that an operator's transfer is not undone at once."""


@dataclass(frozen=True, slots=True)
class Operation:
    """An operation for the store `source_store` to carry out.

    If it is a part of a replica's move, `step` is set, and `conf_version` is the one that it was planned on. A leader
    transfer that only balances the stores has neither.
    """

    operation_id: int
    kind: str
    region_id: int
    source_store: int
    target_store: int
    target_peer_id: int
    era: int
    deadline_ns: int
    deadline_ms: int  # the same deadline by the wall clock, for the store
    since_ms: int = 0
    reason: str = ""
    step: ReplicaStep | None = None
    conf_version: int = 0


class Scheduler:
    """Creates and tracks the operations of one coordinator. It runs on one thread.

    One answer has at most `burst` new leader transfers, and one store has at most `pending_max` in progress. `replicas`
    is passed to ReplicaPlanner. With `spread_leaders`, leaders never gather.
    """

    def __init__(
        self,
        *,
        burst: int = 8,
        pending_max: int = 32,
        deadline_ms: int = 10_000,
        cooldown_ms: int = 30_000,
        replicas: int = 0,
        grace_ms: int = 300_000,
        spread_leaders: bool = False,
    ) -> None:
        self.spread_leaders = spread_leaders
        self.burst = burst
        self.pending_max = pending_max
        self.deadline_ns = deadline_ms * 1_000_000
        self.cooldown_ns = cooldown_ms * 1_000_000
        self.issued = 0
        self.ended: dict[str, int] = {}  # outcome -> the number of operations that have ended with it
        self._planner = ReplicaPlanner(replicas=replicas, grace_ms=grace_ms)
        self._plan_at_ns = 0  # when the moves of replicas are planned next; 0 is at the next heartbeat
        self._loads_known_at_ns = 0  # from then on, the reported loads reflect the last leader transfer
        self._saturation = Saturation()
        self._trial = SpreadTrial()
        self._trial_stores: set[int] = set()  # the stores whose reports the trial compares
        self._era = 0
        self._id_counter = 0  # the counter in the last id of this era
        self._dropped = 0  # the operations that were still pending when their era ended
        self._pending: dict[int, Operation] = {}  # by region
        self._leader_cooldowns: dict[int, int] = {}  # region -> until when its leader must not move
        self._move_cooldowns: dict[int, int] = {}  # region -> end of the pause after a refused membership change

    @property
    def replicas(self) -> int:
        """The number of replicas that each region should have, or 0 if replicas are not moved automatically."""
        return self._planner.replicas

    @property
    def replicas_to_record(self) -> int:
        """The wanted number of replicas that the rooted log should have, or 0 if its number can stay."""
        return self._planner.count.decided

    @property
    def pending(self) -> list[Operation]:
        return list(self._pending.values())

    def check(self) -> None:
        """Assert the invariants of the operations. The simulators call this after every step."""
        # Each operation is accounted for exactly once. So none has replaced another pending one of its region.
        assert self.issued == len(self._pending) + sum(self.ended.values()) + self._dropped, "an operation was lost"
        # A store ignores an id that it has seen, and its outcomes name only the id.
        assert len({operation.operation_id for operation in self._pending.values()}) == len(self._pending)
        for region_id, operation in self._pending.items():
            assert operation.region_id == region_id
            assert operation.era == operation.operation_id >> ERA_SHIFT == self._era, "an operation outlived its era"
            if operation.kind == TRANSFER_LEADER:
                assert operation.target_store != operation.source_store
            else:
                assert operation.step is not None, "only the move of a replica may change the members"
                assert operation.conf_version, "a change of members must name the version that it was planned on"

    def begin(self, era: int, now_ns: int = 0) -> None:
        """Start scheduling for `era`. If the era is new, operation ids restart and pending operations are dropped."""
        if era != self._era:
            self._era = era
            self._id_counter = 0
            self._dropped += len(self._pending)
            self._pending.clear()
            self._plan_at_ns = 0
            self._loads_known_at_ns = now_ns + LOAD_COOLDOWN_NS
            self._trial = SpreadTrial()
            self._planner.begin(now_ns)

    def request_repair(self, owner: str, request: RepairRequest | None, now_ns: int) -> None:
        """Pass the options of a repair command to the planner, or withdraw them."""
        self._planner.request_repair(owner, request, now_ns)
        self._plan_at_ns = min(self._plan_at_ns, now_ns + PLAN_NS)

    def pause_placement(self, owner: str, now_ns: int, *, is_paused: bool) -> None:
        self._planner.requests.set_pause(owner, now_ns, is_paused=is_paused)

    # -- reports from stores ------------------------------------------------------------------------------------------
    def leader_reported(self, region_id: int, store_id: int, now_ns: int) -> None:
        """Record that a region heartbeat names a leader on `store_id`. This may end the region's operation."""
        operation = self._pending.get(region_id)
        if operation is None or store_id == operation.source_store:
            return
        done = operation.kind == TRANSFER_LEADER and store_id == operation.target_store
        self._end(operation, "done" if done else "overtaken", now_ns)

    def outcomes_reported(self, outcomes: Iterable[OperationOutcome], now_ns: int) -> None:
        """End the operations that a store reports as failed.

        The outcome `applied` does not end an operation. The region's heartbeat or the rooted truth must confirm it.
        """
        known = {operation.operation_id: operation for operation in self._pending.values()} if outcomes else {}
        for reported in outcomes:
            operation = known.get(reported.operation_id)
            if operation is None or reported.outcome == "applied":
                continue
            self._end(operation, reported.outcome, now_ns)
            if operation.step is not None:
                self._move_cooldowns[operation.region_id] = now_ns + REFUSED_COOLDOWN_NS

    def _end(self, operation: Operation, outcome: str, now_ns: int) -> None:
        del self._pending[operation.region_id]
        self.ended[outcome] = self.ended.get(outcome, 0) + 1
        if operation.step is not None:
            self._plan_at_ns = 0  # plan this region's next step, or another region's move, at once
        if operation.kind == TRANSFER_LEADER:
            self._loads_known_at_ns = now_ns + LOAD_COOLDOWN_NS
            if outcome != "expired":
                cooldown_ns = THROTTLED_COOLDOWN_NS if outcome == "throttled" else self.cooldown_ns
                self._leader_cooldowns[operation.region_id] = now_ns + cooldown_ns
        if len(self._leader_cooldowns) > COOLDOWNS_MAX:
            self._leader_cooldowns = {
                region: until for region, until in self._leader_cooldowns.items() if until > now_ns
            }

    def _follow(self, view: ClusterView, now_ns: int) -> None:
        """End the operations whose deadline has passed, and those whose outcome the rooted truth shows."""
        for operation in list(self._pending.values()):
            region = view.truth.region(operation.region_id)
            if region is None:
                self._end(operation, "overtaken", now_ns)
            elif operation.conf_version and region.epoch.conf_version != operation.conf_version:
                # The members have changed since the step was planned, either by this step or by another change.
                done = _is_done(operation, region)
                if done:
                    self._trial = SpreadTrial()  # Its findings were about another placement.
                self._end(operation, "done" if done else "overtaken", now_ns)
            elif now_ns >= operation.deadline_ns or (
                operation.kind == TRANSFER_LEADER and not _is_heard(operation.target_store, view, now_ns)
            ):
                self._end(operation, "expired", now_ns)

    # -- decisions ----------------------------------------------------------------------------------------------------
    def operations_for(self, store_id: int, view: ClusterView, now_ns: int, now_ms: int) -> list[Operation]:
        """Return the operations for this store: those that are still pending, and any new ones."""
        assert self._era, "begin() first"
        self._follow(view, now_ns)
        store = view.truth.stores.get(store_id)
        if store is None or store.state is StoreState.TOMBSTONE:
            return []
        if now_ns >= self._plan_at_ns:
            self._plan_replicas(view, now_ns, now_ms)
        seen = view.stores.get(store_id)
        if seen is not None and seen.report.cpu_percent is not None:
            self._saturation.report(store_id, seen.report.cpu_percent, len(view.busy.get(store_id, ())), now_ns)
        if self._room(store_id) > 0:
            self._balance(store_id, _unfit(store, view), view, now_ns, now_ms)
        return self._pending_at(store_id)

    def _pending_at(self, store_id: int) -> list[Operation]:
        return [operation for operation in self._pending.values() if operation.source_store == store_id]

    def _room(self, store_id: int) -> int:
        """Return how many new leader transfers this store may get now."""
        return min(self.burst, self.pending_max - len(self._pending_at(store_id)))

    def _plan_replicas(self, view: ClusterView, now_ns: int, now_ms: int) -> None:
        """Begin the next steps of the replica moves in the whole cluster, and decide when to plan again."""
        under_way = {region_id for region_id, operation in self._pending.items() if operation.step is not None}
        for planned in self._planner.plan(view, under_way, now_ns):
            region, step = planned.region, planned.step
            if region.region_id in self._pending or self._move_cooldowns.get(region.region_id, 0) > now_ns:
                continue
            self._begin(region, planned.leader_store, step, now_ns, now_ms, move=True)
        self._move_cooldowns = {region_id: until for region_id, until in self._move_cooldowns.items() if until > now_ns}
        moving = any(operation.step is not None for operation in self._pending.values())
        self._plan_at_ns = now_ns + (PLAN_NS if moving else PLAN_IDLE_NS)

    def _begin(
        self, region: Region, source: int, step: ReplicaStep, now_ns: int, now_ms: int, *, move: bool = False
    ) -> None:
        """Create a pending operation. `move` says that the step is a part of a replica's move."""
        limit_ns = STEP_DEADLINE_MS * 1_000_000 if move else self.deadline_ns
        self._id_counter += 1
        self._pending[region.region_id] = Operation(
            operation_id=(self._era << ERA_SHIFT) | self._id_counter,
            kind=step.kind,
            region_id=region.region_id,
            source_store=source,
            target_store=step.store_id,
            target_peer_id=step.peer_id,
            era=self._era,
            deadline_ns=now_ns + limit_ns,
            deadline_ms=now_ms + limit_ns // 1_000_000,
            since_ms=now_ms,
            reason=step.reason,
            step=step if move else None,
            conf_version=region.epoch.conf_version if move else 0,
        )
        self.issued += 1

    # -- leaders ------------------------------------------------------------------------------------------------------
    def _balance(self, source: int, unfit: str, view: ClusterView, now_ns: int, now_ms: int) -> None:
        """Start the leader transfers of the store `source`. `unfit` is the reason why it must give up all, or ""."""
        led = view.leaders.get(source)
        if not led:
            return
        counts = self._counts(view, now_ns)
        self._follow_trial(source, counts, view, now_ns, now_ms)
        if self._planner.relief.holds_leaders(now_ns) and not (unfit or self.spread_leaders):
            return  # A transfer would interrupt the copies, and the leaders are about to move with their replicas.

        # 1. While nothing calls for spreading, busy leaders gather. That needs every store's use of its processor,
        # which early releases do not report.
        spreads = self._saturation.spreads(now_ns) and self._trial.allows_spreading(now_ns)
        if not (unfit or self.spread_leaders or spreads):
            reported = {store_id: view.stores[store_id].report.cpu_percent for store_id in counts}
            cpu_percent = {store_id: percent for store_id, percent in reported.items() if percent is not None}
            if len(cpu_percent) == len(reported):
                self._gather(source, cpu_percent, view, now_ns, now_ms)
                return

        # 2. Once the numbers of leaders are even, only their load is left to balance.
        if not unfit and counts.get(source, 0) - min(counts.values(), default=0) < LEADER_GAP_MIN:
            self._balance_load(source, counts, view, now_ns, now_ms)
            return

        # 3. Otherwise hand leaders over to the stores that have the fewest.
        room = self._room(source)
        for region_id in list(islice(led, EXAMINED_MAX)):
            if room <= 0:
                return
            led[region_id] = led.pop(region_id)  # the next heartbeat starts with the unexamined regions
            region = view.truth.region(region_id)
            transfer = None if region is None else self._target(region, source, unfit, counts, view, now_ns)
            if region is None or transfer is None:
                continue
            self._add_to_trial(region_id, source, view)
            self._begin(region, source, transfer, now_ns, now_ms)
            room -= 1
            counts[source] = counts.get(source, 0) - 1
            counts[transfer.store_id] += 1

    def _add_to_trial(self, region_id: int, source: int, view: ClusterView) -> None:
        """Note where a busy leader was before it is spread, so that it can go back if that does harm."""
        if not self.spread_leaders and source in self._trial_stores and region_id in view.busy.get(source, ()):
            self._trial.moves(region_id, source, self._trial_reports(view))

    def _trial_reports(self, view: ClusterView) -> Iterator[StoreReport]:
        return (view.stores[store_id].report for store_id in self._trial_stores)

    def _follow_trial(self, source: int, counts: dict[int, int], view: ClusterView, now_ns: int, now_ms: int) -> None:
        """Judge the last transfers once their effect is known. If they did harm, send the source's leaders back."""
        # Totals of different sets of stores cannot be compared, so a new set begins a new trial.
        if counts.keys() != self._trial_stores:
            self._trial = SpreadTrial()
            self._trial_stores = set(counts)
        if self._loads_are_known(now_ns):
            self._trial.judge(self._trial_reports(view), now_ns)

        # After a failed trial, each leader gets one attempt to go back, without waiting for its cooldown.
        returns = self._trial.returns
        led = [region_id for region_id in returns if region_id in view.leaders[source]]
        for region_id in led[: self._room(source)]:
            region = view.truth.region(region_id)
            origin = returns.pop(region_id)
            self._leader_cooldowns.pop(region_id, None)
            if region and origin != source and voter_on(region, origin) and self._may_move(region, view, now_ns):
                back = handover(region, source, origin, "spreading the leaders has lowered the cluster's rate")
                self._begin(region, source, back.step, now_ns, now_ms)

    def _gather(self, source: int, cpu_percent: dict[int, int], view: ClusterView, now_ns: int, now_ms: int) -> None:
        """Start transfers of the source's busy regions to stores that lead more load and have room for them."""
        if source not in cpu_percent or not view.busy.get(source) or not self._loads_are_known(now_ns):
            return
        loads = {store_id: sum(view.busy.get(store_id, {}).values()) for store_id in cpu_percent}
        led = [
            Led(region, load)
            for region_id, load in islice(view.busy[source].items(), EXAMINED_MAX)
            if (region := view.truth.region(region_id)) is not None
            and now_ns - view.regions[region_id].since_ns >= SETTLED_NS
            and self._may_move(region, view, now_ns)
        ]
        for transfer in gather_steps(source, led, loads, cpu_percent, self.burst):
            self._begin(transfer.region, transfer.source, transfer.step, now_ns, now_ms)

    def _loads_are_known(self, now_ns: int) -> bool:
        """Return True if no leader transfer is in progress, and the reports already show the effect of the last one."""
        return now_ns >= self._loads_known_at_ns and all(
            operation.kind != TRANSFER_LEADER for operation in self._pending.values()
        )

    def _balance_load(self, source: int, counts: dict[int, int], view: ClusterView, now_ns: int, now_ms: int) -> None:
        """Start one transfer or exchange that balances the load, unless a leader transfer is in progress."""
        if not view.busy.get(source) or not self._loads_are_known(now_ns):
            return
        loads = {store_id: sum(view.busy.get(store_id, {}).values()) for store_id in counts}

        def led_by(store_id: int, quiet: bool) -> list[Led]:
            """Return the store's busy regions whose leaders may move. With `quiet`, its idle ones come before them."""
            busy = view.busy.get(store_id, {})
            idle = (region_id for region_id in view.leaders.get(store_id, ()) if region_id not in busy)
            regions = map(view.truth.region, islice(chain(idle, busy) if quiet else busy, EXAMINED_MAX))
            return [
                Led(region, busy.get(region.region_id, 0))
                for region in regions
                if region is not None and self._may_move(region, view, now_ns)
            ]

        for transfer in load_steps(source, counts, loads, led_by):
            self._add_to_trial(transfer.region.region_id, transfer.source, view)
            self._begin(transfer.region, transfer.source, transfer.step, now_ns, now_ms)

    def _may_move(self, region: Region, view: ClusterView, now_ns: int) -> bool:
        """Return True if the region has no pending operation, no cooldown and no change in progress."""
        region_id, truth = region.region_id, view.truth
        if region_id in self._pending or self._leader_cooldowns.get(region_id, 0) > now_ns:
            return False
        # Do not move the leader while a change of the region is in progress.
        return not (region.former_voters or region_id in truth.pending or region_id in truth.pending_ranges)

    def _counts(self, view: ClusterView, now_ns: int) -> dict[int, int]:
        """Return the leader count of each store that may take more leaders, including the pending transfers."""
        counts = {
            store_id: len(view.leaders.get(store_id, ()))
            for store_id, store in view.truth.stores.items()
            if not _unfit(store, view) and _is_heard(store_id, view, now_ns)
        }
        for operation in self._pending.values():
            if operation.kind == TRANSFER_LEADER:
                for store_id, change in ((operation.source_store, -1), (operation.target_store, 1)):
                    if store_id in counts:
                        counts[store_id] += change
        return counts

    def _target(
        self, region: Region, source: int, unfit: str, counts: dict[int, int], view: ClusterView, now_ns: int
    ) -> ReplicaStep | None:
        """Return the step that transfers the region's leadership to a better store, or None if there is none."""
        if not self._may_move(region, view, now_ns):
            return None
        others = [peer for peer in region.voters() if peer.store_id != source and peer.store_id in counts]
        best = min(others, key=lambda peer: (counts[peer.store_id], peer.store_id), default=None)
        if best is None or (not unfit and counts.get(source, 0) - counts[best.store_id] < LEADER_GAP_MIN):
            return None
        state = unfit or f"leads {counts.get(source, 0)} regions"
        reason = f"store {source} {state}, store {best.store_id} leads {counts[best.store_id]}"
        return ReplicaStep(TRANSFER_LEADER, best.store_id, best.peer_id, reason)


def _unfit(store: Store, view: ClusterView) -> str:
    """Return why the store should lead no region, in words that follow its name, or "" if it may lead."""
    if view.leaves(store):
        return "is leaving"
    return "has a slow disk" if view.slow_disk(store.store_id) else ""


def _is_heard(store_id: int, view: ClusterView, now_ns: int) -> bool:
    """Return True if the store has sent a heartbeat recently enough to get leaders."""
    seen = view.stores.get(store_id)
    return seen is not None and now_ns - seen.seen_ns < HEARD_WITHIN_NS


def _is_done(operation: Operation, region: Region) -> bool:
    """Return True if the region's membership is what the operation was meant to achieve."""
    if operation.kind == SWAP_VOTERS and operation.step is not None:
        return region.voter_stores() == set(operation.step.destination)
    peer = region.peer_on(operation.target_store)
    if operation.kind == REMOVE_PEER:
        return peer is None or peer.peer_id != operation.target_peer_id
    if operation.kind == ADD_LEARNER:
        return peer is not None
    return peer is not None and peer.role is PeerRole.VOTER  # a promotion
