"""`nokv store replace` and `nokv region replicate`, which record an operator's decision and show its progress.

The rooted log records that a store leaves, and the coordinator that holds the lease plans the moves
(`nokv/cluster/coordinator/replicas.py`). A command first checks that the repair is possible, because the record is
permanent.
"""

from contextlib import suppress
from dataclasses import dataclass

from nokv.admin.core.admin import Admin, NotYet
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.facts import gather, store_facts
from nokv.admin.maintenance.health import RECOVER_REGIONS, judge
from nokv.admin.maintenance.liveness import (
    POLL_S,
    publish_departure,
    store_runs,
)
from nokv.admin.maintenance.move import ELECTION_S
from nokv.admin.maintenance.probes import HOLD_MS
from nokv.admin.maintenance.reports import Repaired
from nokv.cluster.control import STORE_SILENT_MS
from nokv.cluster.coordinator.placement import Candidate, best_target
from nokv.cluster.coordinator.repairs import USUAL_REPLICAS, RepairRequest, voter_counts, wanted_replicas
from nokv.cluster.coordinator.view import Route
from nokv.errors import (
    KeyLocked,
    NoKVError,
    NotTrusted,
    PreconditionFailed,
    RetryError,
    Unavailable,
    UsageError,
)
from nokv.rpc.region import PART_BYTES, Peer, Region

RENEW_S = 10.0
"""A command repeats its request this often, well before the coordinator forgets it."""
IDLE_S = 60.0
"""If the coordinator begins no step for this long, the stores are asked whether the regions have a majority."""


@dataclass(frozen=True, slots=True)
class Goal:
    """The operator's arguments. A field is 0 if it was left open."""

    leaving: int = 0
    """The store that is to keep no replica."""
    successor: int = 0
    """The store that gets the new replicas, unless it has the region already."""
    replicas: int = 0


@dataclass(slots=True)
class Progress:
    """The regions that a repair still has to change."""

    possible: list[Route]
    obstacles: dict[int, PreconditionFailed]
    """For each of the others, the reason why it cannot be repaired now."""

    @property
    def region_ids(self) -> set[int]:
        return {route.region.region_id for route in self.possible} | self.obstacles.keys()


def assess(state: ClusterState, leaving: int, request: RepairRequest) -> Progress:
    """Return the regions that have too few voters, or a replica on the store `leaving`. Pure."""
    candidates = _candidates(state, leaving)
    progress = Progress(possible=[], obstacles={})
    for route in state.routes:
        region = route.region
        has_enough_voters = len(region.voters()) >= request.replicas
        if has_enough_voters and region.peer_on(leaving) is None and not region.former_voters:
            continue
        if not _has_majority(region, state, candidates):
            progress.obstacles[region.region_id] = _no_majority(region.region_id)
            continue
        try:
            used_bytes, _ = route.size
            parts = used_bytes // PART_BYTES + 1  # A large region is copied in parts, which may go to different stores.
            for _ in range(parts):
                _check_possible(region, used_bytes // parts, candidates, request)
        except PreconditionFailed as error:
            progress.obstacles[route.region.region_id] = error
        else:
            progress.possible.append(route)
    return progress


def default_replicas(state: ClusterState, leaving: int) -> int:
    """Return the planner's number of replicas once the store `leaving` leaves.

    `leaving` is 0 for `region replicate`, which must not report success merely because too few stores run.
    """
    candidates = _candidates(state, leaving)
    counts = voter_counts((route.region for route in state.routes), candidates)
    wanted, _ = wanted_replicas(state.status.replicas, state.status.rooted_replicas, counts, candidates)
    return wanted if leaving or state.status.replicas else max(wanted, USUAL_REPLICAS)


def _candidates(state: ClusterState, leaving: int) -> dict[int, Candidate]:
    """Return the stores as the planner will see them once the store `leaving` leaves."""
    candidates = {}
    for store_id, view in state.stores.items():
        store = store_facts(view)
        is_heard = store.heard_ms > 0 and view.silent_ms < STORE_SILENT_MS
        candidates[store_id] = store.candidate(live=is_heard and view.liveness in ("up", "offline"))
        candidates[store_id].leaves |= store_id == leaving
    for route in state.routes:
        used_bytes, _ = route.size
        for peer in route.region.peers:
            candidates[peer.store_id].load += used_bytes
            candidates[peer.store_id].replica_count += 1
    return candidates


def _has_majority(region: Region, state: ClusterState, candidates: dict[int, Candidate]) -> bool:
    """Return True if enough voters run. One that has lost its log, as with a new disk, does not vote."""

    def is_lost(peer: Peer) -> bool:
        problems = state.stores[peer.store_id].problems
        return any((one.region_id, one.peer_id) == (region.region_id, peer.peer_id) for one in problems)

    return region.has_majority(
        {one.store_id for one in region.peers if candidates[one.store_id].live and not is_lost(one)}
    )


def _no_majority(region_id: int) -> PreconditionFailed:
    return PreconditionFailed(
        f"region {region_id} has no leader, so its replicas cannot be changed",
        hint="start a majority of its stores. If that is impossible: nokv region recover --help",
    )


def _check_possible(region: Region, size: int, candidates: dict[int, Candidate], request: RepairRequest) -> None:
    """Raise PreconditionFailed unless the region can get its replicas. Their room is reserved in `candidates`."""
    staying = {peer.store_id for peer in region.voters() if not candidates[peer.store_id].leaves}
    staying |= {peer.store_id for peer in region.peers if candidates[peer.store_id].takes}
    while len(staying) < request.replicas:
        target = best_target(staying, candidates, size, successor=request.successor)
        if target is None:
            break
        target.receive(size)
        staying.add(target.store_id)
    if len(staying) >= request.replicas:
        return
    if not request.successor or request.successor in staying:
        raise PreconditionFailed(
            f"region {region.region_id} needs {request.replicas} replicas, and no other running store has room for one",
            hint="start another store with an empty directory and a new id, and run this again",
        )
    named = candidates.get(request.successor)
    if named is None or not named.takes:
        raise PreconditionFailed(
            f"store {request.successor} does not run in this cluster, or is leaving it",
            hint=f"start it with an empty directory: nokv serve --store-id {request.successor} ...",
        )
    raise PreconditionFailed(
        f"store {named.store_id} has no room for region {region.region_id}: its disk has "
        f"{named.disk.free_bytes / 1e6:,.0f} MB free",
        hint="give it a larger disk, or start another store and leave out --with",
    )


async def check_repair(admin: Admin, goal: Goal) -> tuple[ClusterState, Progress]:
    """Return what is left to do. Raises the obstacle if no region can move, even after ELECTION_S."""
    return await _Repair(admin, goal).look()


async def repair(admin: Admin, goal: Goal) -> Repaired:
    """Wait until all regions are repaired and have been read. Return the replica count and the changed ids.

    It gives up if no region is finished for the time to wait.
    """
    return await _Repair(admin, goal).run()


class _Repair:
    def __init__(self, admin: Admin, goal: Goal) -> None:
        if goal.leaving and goal.leaving == goal.successor:
            raise UsageError(
                f"store {goal.leaving} cannot replace itself",
                hint="a store that is started with an empty directory and its old id is rebuilt without a command",
            )
        self._admin = admin.using(poll_s=POLL_S, progress=None)
        self._goal = goal
        self._request = RepairRequest(goal.replicas, goal.successor)
        self._sent: tuple[int, RepairRequest] | None = None  # the last request, with the era of the lease at the time
        self._renew_at = 0.0
        self._idle_since = admin.now_s()
        self._pending: set[int] = set()
        self._repaired: list[int] = []
        self._readable: set[int] = set()  # the regions from which a read has succeeded

    async def look(self) -> tuple[ClusterState, Progress]:
        admin, leaving = self._admin, self._goal.leaving

        async def attempt() -> tuple[ClusterState, Progress]:
            state = await admin.state()
            if leaving:
                state.store(leaving)  # This raises NotFound for an unknown id.
            if not self._request.replicas:
                self._request = RepairRequest(default_replicas(state, leaving), self._goal.successor)
            progress = assess(state, leaving, self._request)
            if progress.obstacles and not progress.possible:
                raise NotYet("no region can move") from next(iter(progress.obstacles.values()))
            return state, progress

        return await admin.until(attempt, wait_s=min(admin.wait_s, ELECTION_S), retry=(), reraise=True)

    async def run(self) -> Repaired:
        async def finished_count() -> int:
            return len(self._repaired)

        await self.look()
        await self._admin.until(self._step, progress=finished_count, retry=(Unavailable, RetryError))
        return {"replicas": self._request.replicas, "regions": self._repaired}

    async def _step(self) -> None:
        """Renew the request and report the progress. Raises NotYet until the repair has finished."""
        state, progress = await self.look()
        self._report(state, progress.region_ids)
        # A request for no replicas withdraws the earlier one.
        await self._send_request(state, self._request if progress.possible else RepairRequest(replicas=0))
        await self._record_departure(state)
        if not progress.possible:
            return await self._read_regions(state)
        under_way = [
            listed.operation for listed in state.status.operations if listed.operation.region_id in self._pending
        ]
        if under_way:
            self._idle_since = self._admin.now_s()
            raise NotYet(f"region {under_way[0].region_id}: {under_way[0].reason}")
        if self._admin.now_s() - self._idle_since >= IDLE_S:
            self._idle_since = self._admin.now_s()
            await self._check_any_majority(state, progress.possible)
        raise NotYet(f"region {min(self._pending)} waits for its next step")

    async def _check_any_majority(self, state: ClusterState, routes: list[Route]) -> None:
        """Raise PreconditionFailed if the status finds that all these regions need a recovery.

        `assess` counts the stores that send heartbeats. Such a store may still lack the replica, as it does after a
        recovery that was interrupted.
        """
        health = judge(await gather(self._admin.using(coordinators=[state.holder]), probe=True))
        waiting = {route.region.region_id for route in routes}
        without_majority = {region["id"] for region in health["regions"] if not region["majority"]}
        if waiting <= without_majority and any(hint.words == RECOVER_REGIONS.words for hint in health["next"]):
            raise _no_majority(min(waiting))

    async def _send_request(self, state: ClusterState, request: RepairRequest) -> None:
        """Send the request, unless this lease holder has got the same one recently."""
        now = self._admin.now_s()
        era = state.status.lease.era
        leaving = self._goal.leaving
        owner = f"the repair of store {leaving}" if leaving else "the repair of all regions"
        if self._sent != (era, request) or now >= self._renew_at:
            coordinator = self._admin.coordinator(state.holder)
            await coordinator.request_repair(owner, request.replicas, request.successor, leaving)
            self._sent = (era, request)
            self._renew_at = now + RENEW_S

    async def _record_departure(self, state: ClusterState) -> None:
        """Make the store of the goal give up its replicas, unless it does so already."""
        store_id = self._goal.leaving
        if not store_id or state.store(store_id).liveness in ("offline", "tombstone"):
            return
        if state.regions_on(store_id):
            await publish_departure(self._admin, state, store_id)
        elif not state.store(store_id).drains and await store_runs(self._admin, state, store_id):
            # The event would remove an empty store at once, although it runs.
            await self._admin.store(state.store(store_id).store.address).drain()

    def _report(self, state: ClusterState, pending: set[int]) -> None:
        finished = self._pending - pending
        self._pending = pending
        for region in (route.region for route in state.routes if route.region.region_id in finished):
            self._repaired.append(region.region_id)
            self._idle_since = self._admin.now_s()
            stores = ", ".join(map(str, sorted(region.voter_stores())))
            self._admin.say(f"region {region.region_id} is on stores {stores}; {len(pending)} left")
        self._admin.show("copying", len(self._repaired), len(self._repaired) + len(pending), "regions")

    async def _read_regions(self, state: ClusterState) -> None:
        """Read from each region as a client would. Raises NotYet for the first failure.

        An earlier run may have repaired any region, so only those that are down for another reason are left out.
        """
        candidates = _candidates(state, self._goal.leaving)
        for route in state.routes:
            region_id = route.region.region_id
            should_serve = region_id in self._repaired or _has_majority(route.region, state, candidates)
            if region_id in self._readable or not should_serve:
                continue
            try:
                await self._read_region(state, route)
            except NotTrusted:
                raise
            except NoKVError as error:
                raise NotYet(f"region {region_id} has its replicas, but cannot be read from here: {error}") from error
            self._readable.add(region_id)

    async def _read_region(self, state: ClusterState, route: Route) -> None:
        if route.leader is None:
            raise Unavailable("it has no leader")
        admin = self._admin
        timestamp = await admin.coordinator(state.holder).tso(hold_ms=HOLD_MS)
        # Only a working leader reports a lock.
        leader = admin.store(state.store(route.leader.store_id).store.address)
        with suppress(KeyLocked):
            await leader.read_at(route.region.region_id, route.region.start_key, timestamp)
