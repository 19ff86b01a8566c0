"""Collects the current status of every coordinator, meta-root and store of a cluster, concurrently.

An operator needs the status most when a part of the cluster is down. A process that does not answer is therefore
recorded as such, and causes no error. This module only collects, and `health.py` evaluates the result.

The coordinators are asked first, because they name the meta-roots, the stores and the regions. Their view may be
several seconds old, so each of those processes is then asked about itself, and each leader about its region. These
answers are no snapshot. Where they do not fit together, `gather` asks again before it lets an ordinary split or merge
look like a failure.
"""

import operator
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from nokv.admin.core.admin import Admin
from nokv.admin.core.state import ClusterState
from nokv.admin.maintenance.probes import LedRegion, Probes, run_probes
from nokv.cluster.clients.store import RegionStatus, StoreCalls
from nokv.cluster.control import CatchUpProgress, Reach
from nokv.cluster.coordinator.disks import Disk
from nokv.cluster.coordinator.placement import Candidate, host_of
from nokv.cluster.coordinator.wire import reach_from_pb
from nokv.cluster.metaroot.client import RootCalls
from nokv.errors import DeadlineExceeded, NoKVError, Unavailable, WrongCluster
from nokv.pb.admin_pb2 import ExecutionStatusResponse
from nokv.pb.coordinator_pb2 import CoordinatorStatusResponse, OperationUnderWay, StoreView
from nokv.pb.root_pb2 import RootStatusResponse
from nokv.rpc.folder import SiteFolder
from nokv.rpc.region import Region
from nokv.rpc.region_wire import region_from_pb
from nokv.rpc.tls import RENEW_DAYS, URGENT_DAYS, expiry_text, split_address

DAY_S = 86_400
TIMEOUT_S = 1.5
"""A process that takes longer to answer counts as silent."""
SLOW_COORDINATOR_S = 5.0
"""The timeout of a second attempt, which is made if no coordinator has answered and no other process is known."""
HEARTBEAT_DUE_MS = 2_500
"""A running store sends its next heartbeat within this time, even if one of its coordinators does not answer."""
HEARTBEAT_POLL_S = 0.25
CHANGE_S = 1.5
"""A region that seems to lack a leader or a replica is asked again for this long, in case it is only changing."""
CHANGE_POLL_S = 0.1
CHANGING_MAX = 64
"""If more regions than this seem to lack something, the cause is no split or merge, and they are not asked again."""


class NoMetaRoot(Unavailable):
    """The coordinators that answer have reached no meta-root yet, so nothing is known about the cluster."""

    coordinator = ""
    """The address of one of them."""


@dataclass(frozen=True, slots=True)
class OperationFacts:
    """An unfinished operation that a coordinator has assigned to a store."""

    operation_id: int
    kind: str
    region_id: int
    store_id: int  # the store of the affected peer
    reason: str
    since_ms: int  # wall clock


@dataclass(slots=True)
class CoordinatorFacts:
    """A coordinator, as it describes itself. One that has not answered has only an address and an error."""

    address: str
    error: str = ""  # set if it did not answer
    wrong_cluster: WrongCluster | None = None  # set as well if the error is that it serves another cluster
    awaits_log: bool = False  # it runs, but has no view to show, because it has reached no meta-root
    answer: Any = field(default=None, repr=False, compare=False)  # its own message, with the details for the dashboard
    holder: str = ""  # the lease holder that it knows of
    holder_address: str = ""
    holds: bool = False  # True if it holds the lease itself
    degraded: str = ""  # "healthy", or one of the states in `health.DEGRADED`
    replicas: int = 0  # the target number of replicas per region; 0 turns automatic moves off
    rooted_replicas: int = 0  # the wanted number in the rooted log, or 0
    replicas_up_to: bool = False  # True if one replica on each store is enough while there are fewer stores
    operations: tuple[OperationFacts, ...] = ()  # empty except on the lease holder
    reach: Reach | None = None  # None if it does not know how many stores reach it
    advertised: str = ""  # the address at which stores and clients are told to reach it
    awaits_conversion: bool = False  # True if it does not serve, because the cluster has an older format
    peers: tuple[str, ...] = ()  # the addresses of all coordinators that it knows of
    client_expiries: dict[tuple[str, str], int] = field(default_factory=dict)
    """The time at which each client's certificate expires, in Unix seconds, by the client's name and host."""


@dataclass(slots=True)
class RootFacts:
    """A member of the meta-root."""

    node_id: int
    address: str
    error: str = ""  # set if it did not answer
    answer: Any = field(default=None, repr=False, compare=False)  # its own message, with the details for the dashboard
    leads: bool = False
    knows_leader: bool = False
    standing: str = ""  # "voter", "learner", or the state that keeps it from taking part
    reason: str = ""  # the explanation of `standing`
    is_invited: bool = False  # True if the rooted log expects it to join, as it does after a recovery
    has_log: bool = True  # False if it has answered that it has none
    term: int = 0
    voters: frozenset[int] = frozenset()  # the node ids of the voters, as far as it knows
    leaving: frozenset[int] = frozenset()  # those of the voters whose removal its log has recorded

    def update(self, answer: RootStatusResponse) -> None:
        self.answer = answer
        self.leads = answer.leader_id == answer.node_id
        self.knows_leader = bool(answer.leader_id)
        self.standing = answer.standing
        self.reason = answer.reason
        self.has_log = answer.last_term > 0
        self.term = answer.term
        self.voters = frozenset(member.node_id for member in answer.members if member.voter)
        self.leaving = self.voters & {root.node_id for root in answer.roots if not root.address}


@dataclass(slots=True)
class StoreFacts:
    """A store, as a coordinator describes it and, if it has answered, as it describes itself."""

    store_id: int
    address: str = ""
    error: str = ""  # set if it did not answer
    answer: Any = field(default=None, repr=False, compare=False)  # its own message, with the details for the dashboard
    state: str = "up"  # "up", "offline" or "tombstone", from the rooted log
    heard_ms: int = 0  # wall-clock time of its last known heartbeat, or 0
    used_bytes: int = 0
    disk: Disk = field(default_factory=Disk)
    drains: bool = False  # True if it is giving its replicas away
    zone: str = ""
    regions: dict[int, Region] = field(default_factory=dict)
    waiting: frozenset[int] = frozenset()  # the regions whose replicas it starts once a coordinator has confirmed it
    replica_count: int = 0  # the number of its replicas, which is used only if `regions` is empty
    leads: tuple[int, ...] = ()  # the ids of the regions that it leads
    problems: tuple[str, ...] = ()
    silent_ms: int | None = None  # the time since its last heartbeat, if the coordinator has measured that
    stall: str = ""  # the reason why its event loop stands still, if it has reported one
    sends_heartbeats: bool = False  # True if it did not answer, but has sent a heartbeat since it was asked
    timed_out: bool = False  # True if `error` is only a timeout, which a slow store causes too
    starting_log: str = ""  # the path of its log, if its process runs on this machine and does not listen yet
    overloaded: bool = False
    unserved: tuple[Region, ...] = ()  # the ranges whose data it keeps without serving them
    catch_up: CatchUpProgress = field(default_factory=CatchUpProgress)
    slow_disk: str = ""  # the evidence, if its disk is far slower than those of the other stores

    @property
    def is_removed(self) -> bool:
        """True if the store has left the cluster for good."""
        return self.state == "tombstone"

    def update(self, answer: ExecutionStatusResponse) -> None:
        """Add what the store says about itself to what a coordinator has said."""
        self.answer = answer
        self.regions = {region.region_id: region for region in map(region_from_pb, answer.regions)}
        self.leads = tuple(answer.leader_region_ids)
        self.waiting = frozenset(region.region_id for region in answer.waiting)
        self.problems = tuple(answer.problems)
        self.overloaded = answer.overloaded
        self.unserved = tuple(map(region_from_pb, answer.unserved))
        self.catch_up = CatchUpProgress(answer.catch_up.done_bytes, answer.catch_up.left_bytes, answer.catch_up.left_s)

    def candidate(self, *, live: bool) -> Candidate:
        """Return the store as the planner sees it, without its load."""
        return Candidate(
            self.store_id,
            self.zone,
            live=live,
            leaves=self.drains or self.state != "up",
            removed=self.is_removed,
            host=host_of(self.address),
            disk=self.disk,
            replica_count=len(self.regions) or self.replica_count,
        )


@dataclass(slots=True)
class Facts:
    """Everything that was found out about a cluster at about the time `now_ms`."""

    now_ms: int
    coordinators: list[CoordinatorFacts] = field(default_factory=list)
    meta_roots: list[RootFacts] = field(default_factory=list)
    stores: dict[int, StoreFacts] = field(default_factory=dict)
    regions: list[Region] = field(default_factory=list)
    leaders: dict[int, RegionStatus] = field(default_factory=dict)  # the leader's status, by region
    sizes: dict[int, tuple[int, int]] = field(default_factory=dict)  # the coordinator's (bytes, keys), by region
    loads: dict[int, tuple[int, int]] = field(default_factory=dict)  # (reads, writes) per second, by region
    certificates: list[str] = field(default_factory=list)  # expiry warnings of coordinators and meta-roots
    probes: Probes = field(default_factory=Probes)
    coverage: list[str] = field(default_factory=list)  # the result of `coverage_problems`
    revision: int = 0  # the regions show the rooted log at least up to this revision; 0 if no coordinator gave them
    is_site: bool = False  # True if `nokv cluster init` has prepared the cluster's machines

    def members(self) -> list[StoreFacts]:
        """Return the stores that have not been removed, in the order of their ids."""
        return [store for _, store in sorted(self.stores.items()) if not store.is_removed]


class _Answer(NamedTuple):
    """The result of asking one coordinator. `view` is None if it has not answered."""

    coordinator: CoordinatorFacts
    view: ClusterState | None


async def gather(
    admin: Admin,
    stores: Mapping[int, str] | None = None,
    meta_roots: Mapping[int, str] | None = None,
    *,
    timeout_s: float = TIMEOUT_S,
    probe: bool = False,
    stopped: Collection[int] = (),
    all_coordinators: bool = False,
) -> Facts:
    """Query all processes of the cluster and return their status. With `probe`, also take a timestamp and read.

    `stores` and `meta_roots` map ids to addresses that are queried even if no coordinator knows them. Raises
    Unavailable if no process answers, unless `stores` was given, since that caller knows what should be running.
    `stopped` has the ids of the stores whose processes are known to have ended. With `all_coordinators`, those that the
    given ones know of are queried too.
    """
    admin = admin.using(timeout_s=timeout_s)
    facts = await collect(admin, stores, meta_roots, probe=probe, all_coordinators=all_coordinators)
    if probe:
        await _await_heartbeats(admin, facts, stopped)
        running = {number for number, store in facts.stores.items() if store.sends_heartbeats}
        if running:  # These stores did not answer. Ask again, because they may only just have started.
            facts = await collect(admin, stores, meta_roots, probe=True, all_coordinators=all_coordinators)
            for store in facts.stores.values():
                store.sends_heartbeats = bool(store.error) and store.store_id in running
        await admin.observe(lambda: _follow_changes(admin, facts), operator.not_, wait_s=CHANGE_S, poll_s=CHANGE_POLL_S)
    if admin.tls is not None:
        facts.certificates = await _check_certificates(admin, facts)
    return facts


async def collect(
    admin: Admin,
    stores: Mapping[int, str] | None = None,
    meta_roots: Mapping[int, str] | None = None,
    *,
    probe: bool = False,
    all_coordinators: bool = False,
) -> Facts:
    """Ask each process once. This is the first step of `gather`."""
    facts = Facts(
        admin.time_ms(),
        meta_roots=[RootFacts(number, address) for number, address in (meta_roots or {}).items()],
        stores={number: StoreFacts(number, address) for number, address in (stores or {}).items()},
        is_site=SiteFolder.of(admin.tls, admin.coordinators) is not None,
    )

    # 1. Learn the members from the coordinators.
    knows_stores = stores is not None
    await _ask_coordinators(admin, list(admin.coordinators), facts, insist=not knows_stores, ask_peers=all_coordinators)
    living = [store for store in facts.stores.values() if not store.is_removed]
    retired = retired_hosts(facts.stores.values(), (root.address for root in facts.meta_roots))
    facts.coordinators = [c for c in facts.coordinators if not (c.error and host_of(c.address) in retired)]

    # 2. Ask each store and meta-root about itself.
    asked = [_ask_store(admin, store) for store in living]
    asked += [_ask_root(admin, root) for root in facts.meta_roots]
    await admin.each(asked)
    errors = [process.error for role in (facts.coordinators, living, facts.meta_roots) for process in role]
    if not knows_stores and all(errors):
        for coordinator in facts.coordinators:
            if coordinator.wrong_cluster:
                raise coordinator.wrong_cluster
        if waiting := next((c.address for c in facts.coordinators if c.awaits_log), None):
            error = NoMetaRoot(
                f"the coordinator at {waiting} has reached no meta-root since its start",
                hint="start a majority of the meta-roots. If that is impossible: nokv root recover --help",
            )
            error.coordinator = waiting
            raise error
        hint = "start a coordinator; `nokv execution HOST:PORT` asks a store without one"
        raise Unavailable(errors[0] if errors else "no address to ask", hint=hint)
    if meta_roots is None and roots_out_of_reach(facts):
        facts.meta_roots = []
    if all(store.error for store in living):  # The addresses that the cluster uses may not work from here.
        facts.coordinators = [c for c in facts.coordinators if not c.error or c.address in admin.coordinators]

    # 3. Find the regions. A cluster in which neither a coordinator nor a store knows one has no data to recover.
    has_view = any(not coordinator.error for coordinator in facts.coordinators)
    if has_view and (facts.regions or any(store.regions for store in living)):
        facts.coverage = coverage_problems(facts.regions)
    if not facts.regions:  # No coordinator knows the regions, so use those that the stores host.
        facts.regions = _hosted(living)

    # 4. Ask the leaders. They come after the probes, because a read does not count as failed if its leader has stepped
    # down.
    if probe:
        await _probe(admin, facts)
    leading = (_ask_replica(admin, store, region_id) for store in living for region_id in store.leads)
    for status in await admin.each(leading):
        _note_leader(facts, status)
    return facts


async def _probe(admin: Admin, facts: Facts) -> None:
    if (reporter := lease_reporter(facts.coordinators)) is not None:
        addresses = {number: store.address for number, store in facts.stores.items()}
        led = _led(list(facts.stores.values()))
        facts.probes = await run_probes(admin, reporter.holder, reporter.holder_address, led, addresses)


async def _follow_changes(admin: Admin, facts: Facts) -> bool:
    """Ask the stores again about the regions that seem incomplete or busy. Return True if some still seem so.

    The coordinator, the stores and the leaders answer one after the other. If a region is split, merged or handed over
    in between, their answers do not fit together, although nothing is wrong.
    """
    if facts.probes.met_busy:
        await _probe(admin, facts)
    changing = _changing(facts)
    asked = [(store, region.region_id) for region in changing for store in _answering_stores(region, facts)]
    answers = await admin.each(_ask_replica(admin, store, region_id) for store, region_id in asked)
    merged: set[int] = set()
    for (store, region_id), status in zip(asked, answers, strict=True):
        if status is not None and status.merged_into:
            merged.add(region_id)
            facts.leaders.pop(status.merged_into, None)  # It may have the range from before the merge.
        elif status is not None and status.region is not None:
            store.regions[region_id] = status.region
            _note_leader(facts, status)
    facts.regions = [region for region in facts.regions if region.region_id not in merged]
    # Ask again at once, because the regions that have absorbed the merged ones now lack their leaders' status.
    if merged:
        return await _follow_changes(admin, facts)
    return facts.probes.met_busy or bool(_changing(facts))


def _changing(facts: Facts) -> list[Region]:
    """Return the regions whose stores all answer, but among which the leader or a replica was not found."""
    changing = []
    for region in facts.regions:
        leader = facts.leaders.get(region.region_id)
        region = region if leader is None or leader.region is None else leader.region
        stores = _answering_stores(region, facts)
        lacks_replica = any(region.region_id not in store.regions for store in stores)
        if len(stores) == len(region.voter_stores()) and (leader is None or lacks_replica):
            changing.append(region)
    return changing if len(changing) <= CHANGING_MAX else []


def _answering_stores(region: Region, facts: Facts) -> list[StoreFacts]:
    stores = map(facts.stores.get, sorted(region.voter_stores()))
    return [store for store in stores if store is not None and not store.error and not store.is_removed]


def _note_leader(facts: Facts, status: RegionStatus | None) -> None:
    """Record `status` if it comes from its region's leader, unless a leader of a later term is known."""
    if status is not None and status.is_leader and status.region is not None:
        before = facts.leaders.get(status.region.region_id)
        if before is None or status.term >= before.term:
            facts.leaders[status.region.region_id] = status


async def _await_heartbeats(admin: Admin, facts: Facts, stopped: Collection[int]) -> None:
    """Set `sends_heartbeats` of the stores that did not answer.

    A store that has just died has a recent heartbeat too, so only the next one shows that a store still runs.
    """
    doubtful = {
        number: store
        for number, store in facts.stores.items()
        if store.error and number not in stopped and _has_recent_heartbeat(store, facts.now_ms)
    }
    answering = [coordinator for coordinator in facts.coordinators if not coordinator.error]
    answering.sort(key=lambda coordinator: not coordinator.holds)  # The lease holder comes first.

    async def count_doubtful() -> int:
        views = (await admin.coordinator(answering[0].address).stores_message()).stores
        for newer in map(store_facts, views):
            if (store := doubtful.get(newer.store_id)) is not None:
                store.sends_heartbeats = newer.heard_ms > store.heard_ms
                store.stall = newer.stall
                if store.sends_heartbeats or not _has_recent_heartbeat(newer, facts.now_ms):
                    del doubtful[store.store_id]
        return len(doubtful)

    if doubtful and answering:
        with suppress(NoKVError):  # Without the coordinator, the stores count as silent.
            await admin.observe(count_doubtful, operator.not_, wait_s=HEARTBEAT_DUE_MS / 1000, poll_s=HEARTBEAT_POLL_S)


def _has_recent_heartbeat(store: StoreFacts, now_ms: int) -> bool:
    """Return True if the store's last heartbeat is so recent that the next one is not overdue yet."""
    silent_ms = now_ms - store.heard_ms if store.silent_ms is None else store.silent_ms
    return store.heard_ms > 0 and silent_ms < HEARTBEAT_DUE_MS


def coverage_problems(regions: Iterable[Region]) -> list[str]:
    """Describe where the regions fail to cover every key exactly once. Keys are left out, as /readyz shows the text."""
    problems = []
    furthest: Region | None = None  # the region that reaches furthest so far
    for region in sorted(regions, key=lambda region: region.start_key):
        if furthest is None:
            if region.start_key:
                problems.append(f"no region covers the keys before region {region.region_id}")
        elif not furthest.end_key or region.start_key < furthest.end_key:
            problems.append(f"regions {furthest.region_id} and {region.region_id} overlap")
        elif region.start_key > furthest.end_key:
            problems.append(f"no region covers the keys between regions {furthest.region_id} and {region.region_id}")
        # An empty end key stands for the end of all keys.
        if furthest is None or (furthest.end_key and (not region.end_key or region.end_key > furthest.end_key)):
            furthest = region
    if furthest is None:
        problems.append("no region covers any key")
    elif furthest.end_key:
        problems.append(f"no region covers the keys after region {furthest.region_id}")
    return problems


def expiring_clients(facts: Facts) -> list[str]:
    """Describe the certificates of programs and operators that expire within RENEW_DAYS, one sentence for each name."""
    latest: dict[tuple[str, str], int] = {}  # A renewed certificate may have reached only one coordinator.
    for coordinator in facts.coordinators:
        for client, end_s in coordinator.client_expiries.items():
            latest[client] = max(end_s, latest.get(client, 0))
    by_name: dict[str, list[tuple[float, str]]] = {}
    for (name, host), end_s in latest.items():
        if (left_s := end_s - facts.now_ms / 1000) < RENEW_DAYS * DAY_S:
            by_name.setdefault(name, []).append((left_s, host))
    warnings = []
    for name, uses in sorted(by_name.items()):
        left_s, host = min(uses)
        hosts = host if len(uses) == 1 else f"{host} and {len(uses) - 1} more"
        warnings.append(f"the certificate of the client {name} at {hosts} {expiry_text(left_s)}; renew it, and copy it")
    return warnings


async def any_store_runs(admin: Admin, stores: Mapping[int, str]) -> bool:
    """Return True if one of these stores answers. `stores` maps ids to addresses."""

    async def runs(store_id: int) -> bool:
        try:
            await store_status(admin.store(stores[store_id], TIMEOUT_S), store_id, brief=True)
        except NoKVError:
            return False
        return True

    return any(await admin.each(map(runs, stores)))


def lease_reporter(coordinators: list[CoordinatorFacts]) -> CoordinatorFacts | None:
    """Return the coordinator that claims the lease, or else one that names a holder which was not queried."""
    asked = {coordinator.address for coordinator in coordinators}
    claiming = [coordinator for coordinator in coordinators if coordinator.holds]
    naming = [coordinator for coordinator in coordinators if coordinator.holder_address not in asked]
    return next((coordinator for coordinator in claiming or naming if coordinator.holder), None)


def coordinator_facts(address: str, status: CoordinatorStatusResponse) -> CoordinatorFacts:
    """Return the facts of the coordinator at `address`, which has answered with `status`."""
    return CoordinatorFacts(
        address,
        answer=status,
        holder=status.lease.holder,
        holder_address=status.lease.address,
        holds=status.lease_holder,
        degraded=status.view.degraded,
        replicas=status.replicas,
        rooted_replicas=status.rooted_replicas,
        replicas_up_to=status.replicas_up_to,
        operations=tuple(map(_operation, status.operations)),
        reach=reach_from_pb(status.reach) if status.HasField("reach") else None,
        advertised=status.address or address,
        awaits_conversion=status.awaits_conversion,
        peers=tuple(status.view.coordinators),
        client_expiries={(client.name, client.host): client.expires_at_s for client in status.clients},
    )


def store_facts(view: StoreView) -> StoreFacts:
    """Return the facts that a coordinator knows about a store."""
    return StoreFacts(
        view.store.store_id,
        view.store.address,
        state=view.liveness if view.liveness in ("offline", "tombstone") else "up",
        drains=view.drains or view.liveness == "offline",
        zone=view.labels.get("zone", ""),
        heard_ms=view.last_heartbeat_ms,
        silent_ms=view.silent_ms if view.HasField("silent_ms") else None,
        stall=view.stall,
        slow_disk=view.slow_disk,
        used_bytes=view.stats.used_bytes,
        disk=Disk(view.stats.disk_free_bytes, view.stats.disk_size_bytes, view.stats.used_bytes),
    )


def voting_roots(roots: list[RootFacts]) -> list[RootFacts]:
    """Return the meta-roots that count for a majority. The others have yet to join, or to catch up."""
    leaders = [root for root in roots if root.leads and root.voters and not root.is_invited]
    if not leaders:
        return [root for root in roots if not root.is_invited]
    voters = max(leaders, key=lambda root: root.term).voters
    return [root for root in roots if root.node_id in voters]


def leaving_roots(roots: list[RootFacts]) -> set[int]:
    """Return the ids of the meta-roots that are no longer listed, but vote until the others can do without them."""
    # A learner never campaigns, so it goes on naming a leader that is gone.
    informed = [root for root in roots if root.knows_leader and root.standing == "voter" and not root.is_invited]
    return {node_id for root in informed for node_id in root.leaving}


def retired_hosts(stores: Collection[StoreFacts], root_addresses: Iterable[str]) -> set[str]:
    """Return the hosts that have a removed store, and no member.

    A caller's list of coordinators may be older than the replacement of a machine. A coordinator that is silent on one
    of these hosts is therefore not missed.
    """
    members = [*root_addresses, *(store.address for store in stores if not store.is_removed)]
    return {host_of(store.address) for store in stores if store.is_removed} - set(map(host_of, members))


def roots_out_of_reach(facts: Facts) -> bool:
    """Return True if the meta-roots seem to be on a network that is unreachable from here.

    That is assumed when at least half of them do not answer although a coordinator is in contact with them. A
    coordinator notices a loss only after some seconds, so two signs count against it: a meta-root that answers and
    knows no leader, and a store that is silent on the machine of a silent meta-root.
    """
    voting = voting_roots(facts.meta_roots)
    silent = [host_of(root.address) for root in voting if root.error]
    if any(not root.error and not root.knows_leader for root in facts.meta_roots):
        return False
    down = [store for store in facts.stores.values() if store.error and not store.sends_heartbeats]
    if any(host_of(store.address) in silent for store in down):
        return False
    voters = len(voting) + len(leaving_roots(facts.meta_roots))
    return 2 * len(silent) >= voters and any(c.degraded == "healthy" for c in facts.coordinators)


def _hosted(stores: list[StoreFacts]) -> list[Region]:
    """Return the newest descriptor of each region that one of the stores hosts."""
    newest: dict[int, Region] = {}
    for store in stores:
        for region in store.regions.values():
            known = newest.get(region.region_id)
            if known is None or known.epoch < region.epoch:
                newest[region.region_id] = region
    return [newest[region_id] for region_id in sorted(newest)]


def _led(stores: list[StoreFacts]) -> Iterator[LedRegion]:
    """Yield the regions that the stores claim to lead."""
    for store in stores:
        for region_id in sorted(store.regions.keys() & store.leads):
            yield LedRegion(region_id, store.store_id, store.regions[region_id].voter_stores())


async def _check_certificates(admin: Admin, facts: Facts) -> list[str]:
    """Check the certificates of the coordinators and meta-roots. A store reports its own among its problems."""
    names = {c.address: "the coordinator" for c in facts.coordinators if not c.error}
    names |= {root.address: f"meta-root-{root.node_id}" for root in facts.meta_roots if not root.error}
    asked = (_expiry_warning(admin, name, address, facts.now_ms) for address, name in names.items())
    return [warning for warning in await admin.each(asked) if warning]


async def _expiry_warning(admin: Admin, name: str, address: str, now_ms: int) -> str:
    """Return a warning if the certificate at `address` expires within URGENT_DAYS, and otherwise ""."""
    end_s = await admin.network.certificate_expiry_s(address, admin.timeout_s)
    if end_s is None or (left_s := end_s - now_ms / 1000) >= URGENT_DAYS * DAY_S:
        return ""
    return f"the certificate of {name} at {address} {expiry_text(left_s)}"


async def _ask_coordinators(admin: Admin, addresses: list[str], facts: Facts, *, insist: bool, ask_peers: bool) -> None:
    """Add the coordinators and their view to `facts`. With `insist`, ask again more patiently if none answers."""
    for address in addresses:
        split_address(address)  # A malformed address is the caller's error, so let it raise.
    answers = await admin.each(_ask_coordinator(admin, address) for address in addresses)
    if insist and all(coordinator.error for coordinator, _ in answers):
        patiently = (_ask_coordinator(admin, address, SLOW_COORDINATOR_S) for address in addresses)
        answers = await admin.each(patiently)
    if ask_peers:
        asked = {address for one, _ in answers for address in (one.address, one.advertised)}
        peers = sorted({address for one, _ in answers for address in one.peers} - asked)
        further = await admin.each(_ask_coordinator(admin, address) for address in peers)
        # Another cluster may have taken the port of a former coordinator.
        cluster_ids = {view.status.view.cluster_id for _, view in answers if view is not None}
        answers += [one for one in further if one.view is None or one.view.status.view.cluster_id in cluster_ids]
    facts.coordinators = [coordinator for coordinator, _ in answers]
    # One view is used as a whole, because views of different ages would contradict each other. The lease holder's is
    # preferred.
    views = [view for _, view in sorted(answers, key=lambda answer: not answer.coordinator.holds) if view is not None]
    for view in views:
        if view.stores or view.roots():
            facts.stores.update({number: store_facts(store) for number, store in view.stores.items()})
            facts.revision = view.status.view.served.revision
            facts.regions = [route.region for route in view.routes]
            facts.sizes = {route.region.region_id: route.size for route in view.routes}
            facts.loads = {route.region.region_id: route.load for route in view.routes}
            break
    # A coordinator that has no news from the meta-roots may list those of long ago.
    views.sort(key=lambda view: (not view.status.lease_holder, view.status.view.degraded != "healthy"))
    if named := next((view.status.meta_roots for view in views if view.roots()), None):
        facts.meta_roots = [
            RootFacts(root.node_id, root.address, is_invited=root.peer_id > root.node_id and not root.directory)
            for root in sorted(named, key=lambda root: root.node_id)
        ]


async def _ask_coordinator(admin: Admin, address: str, timeout_s: float | None = None) -> _Answer:
    admin = admin.using(timeout_s=timeout_s or admin.timeout_s)
    awaits_log = False
    try:
        status = await admin.coordinator(address).status_message()
        awaits_log = status.view.catch_up == "bootstrapping"
        view = await admin.view(address, status)
    except WrongCluster as error:
        return _Answer(CoordinatorFacts(address, error=str(error), wrong_cluster=error), view=None)
    except NoKVError as error:
        return _Answer(CoordinatorFacts(address, error=str(error), awaits_log=awaits_log), view=None)
    return _Answer(coordinator_facts(address, view.status), view)


def _operation(running: OperationUnderWay) -> OperationFacts:
    op = running.operation
    return OperationFacts(op.operation_id, op.kind, op.region_id, op.target_store_id, op.reason, running.since_ms)


async def root_status(client: RootCalls, node_id: int) -> RootStatusResponse:
    """Return the status of the meta-root `node_id`. Raises Unavailable if another one answers in its place."""
    answer = await client.status()
    if answer.node_id != node_id:
        raise Unavailable(f"meta-root {answer.node_id} answers there")
    return answer


async def store_status(client: StoreCalls, store_id: int, *, brief: bool = False) -> ExecutionStatusResponse:
    """Return the status of the store `store_id`. Raises Unavailable if another one answers in its place."""
    answer = await client.execution_status(brief=brief)
    if answer.store_id != store_id:
        raise Unavailable(f"store {answer.store_id} answers there")
    return answer


async def _ask_root(admin: Admin, root: RootFacts) -> None:
    try:
        client = admin.root(root.address)
        root.update(await root_status(client, root.node_id))
    except NoKVError as error:
        root.error = str(error)


async def _ask_store(admin: Admin, store: StoreFacts) -> None:
    try:
        client = admin.store(store.address)
        store.update(await store_status(client, store.store_id))
    except NoKVError as error:
        store.error = str(error)
        store.timed_out = isinstance(error, DeadlineExceeded)


async def _ask_replica(admin: Admin, store: StoreFacts, region_id: int) -> RegionStatus | None:
    try:
        client = admin.store(store.address)
        return await client.region_status(region_id)
    except NoKVError:
        return None  # The store has just gone, so the region is shown without a leader.
