"""The coordinator's state: the rooted truth as replayed from the log's tail, and the views learnt from heartbeats.

Pure; times are passed in. All of it may be lost at any time, because the log can be replayed and heartbeats are
repeated. A heartbeat never changes the truth, and every answer says whether it is truth or a view.

The *truth* is the cluster's metadata according to the meta-roots' log, and the *tail* is the stream of that log's new
records. A *token* is a position in the log. An *incarnation* is the number of one start of a store.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from nokv.cluster.control import LeaderReport, StoreReport
from nokv.cluster.coordinator.disks import Disk, DiskSpeed
from nokv.cluster.metaroot.changes import Transition, transitions
from nokv.cluster.metaroot.events import (
    NO_TOKEN,
    PeerAdded,
    PeerAdditionPlanned,
    RegionBootstrapped,
    RegionMergeCommitted,
    RegionPublished,
    RegionSplitCommitted,
    RegionSplitPlanned,
    RegionTombstoned,
    RootEvent,
    RootRecord,
    RootToken,
    StoreJoined,
    TransitionPhase,
)
from nokv.cluster.metaroot.state import RootState
from nokv.rpc.region import Peer, Region, RegionEpoch, Store, StoreState

# A store without heartbeats for these times is shown as disconnected, and then as down.
DISCONNECTED_AFTER_NS = 20_000_000_000
DOWN_AFTER_NS = 300_000_000_000
STALL_NS = 5_000_000_000
"""The report of a stall counts for this long. A store that is still stalled repeats it several times meanwhile."""
MEASURED_WITHIN_NS = 15_000_000_000
"""For this long, a size of 0 from a new leader is ignored."""


class RegionSize(NamedTuple):
    """The size of a region, as its leader estimates it."""

    used_bytes: int = 0
    keys: int = 0


class RegionLoad(NamedTuple):
    """The load of a region, as its leader estimates it."""

    reads_per_s: int = 0
    writes_per_s: int = 0


NO_SIZE = RegionSize()
NO_LOAD = RegionLoad()


@dataclass(frozen=True, slots=True)
class Route:
    """The information that a client needs to reach a region.

    `region` and `stores`, the records of its peers' stores, come from the rooted truth. `leader`, `size` and `load`
    come from heartbeats. `leader` is None if it is unknown.
    """

    region: Region
    leader: Peer | None
    stores: tuple[Store, ...]
    size: RegionSize = NO_SIZE
    load: RegionLoad = NO_LOAD


@dataclass(slots=True)
class StoreReportView:
    """The newest heartbeat of a store, and when it arrived. It is not a part of the rooted truth."""

    report: StoreReport
    seen_ns: int
    seen_ms: int
    number_max: int = 0
    """The highest heartbeat number of the report's incarnation. Heartbeats may overtake each other."""
    speed: DiskSpeed = field(default_factory=DiskSpeed)

    @property
    def disk(self) -> Disk:
        return Disk(self.report.disk_free_bytes, self.report.disk_size_bytes, self.report.used_bytes)


@dataclass(slots=True)
class RegionReport:
    """A region's leader, according to the newest heartbeat of the highest term.

    It is not a part of the rooted truth.
    """

    leader: Peer
    epoch: RegionEpoch
    term: int
    applied_index: int
    seen_ns: int
    size: RegionSize = NO_SIZE
    load: RegionLoad = NO_LOAD
    since_ns: int = 0
    """The time at which this leader first reported the region."""
    measured: bool = True
    """True if this or an earlier leader has measured `size` for the range of `epoch`."""


class Liveness:
    """The names of a store's liveness states."""

    UNKNOWN = "unknown"
    UP = "up"
    DISCONNECTED = "disconnected"
    DOWN = "down"
    OFFLINE = "offline"  # from the rooted truth: the store is leaving
    TOMBSTONE = "tombstone"  # from the rooted truth: the store has left


class ClusterView:
    """The rooted truth and the latest heartbeats, as one coordinator knows them.

    `known` is True once any truth has arrived. `served` is the token of that truth, and `current` is the newest token
    that the coordinator has heard of.
    """

    __slots__ = ("_current", "busy", "known", "largest_id", "leaders", "regions", "stalls", "stores", "truth")

    def __init__(self) -> None:
        self.truth = RootState()
        self.known = False
        self.largest_id = 0  # the largest id of a store, region or peer ever seen in the truth
        self._current = NO_TOKEN
        self.stores: dict[int, StoreReportView] = {}
        self.stalls: dict[int, tuple[str, int]] = {}  # store -> why it stands still, and when it has said so
        self.regions: dict[int, RegionReport] = {}
        self.leaders: dict[int, dict[int, None]] = {}  # store -> the regions that it leads, as an ordered set
        self.busy: dict[int, dict[int, int]] = {}  # store -> non-idle region -> operations per second

    # -- truth --------------------------------------------------------------------------------------------------------
    @property
    def served(self) -> RootToken:
        return self.truth.last

    @property
    def current(self) -> RootToken:
        return max(self._current, self.truth.last)

    @property
    def lag(self) -> int:
        """The number of revisions that the log is known to have beyond this view."""
        return self.current.revision - self.served.revision

    def reset(self, state: RootState) -> bool:
        """Replace the truth with `state`, at bootstrap or on a reload. If `state` is older, just return False."""
        if self.known and state.last.revision < self.truth.last.revision:
            return False
        self.truth = state
        self.known = True
        self.largest_id = max(self.largest_id, state.largest_id())
        for region_id in [region_id for region_id in self.regions if state.region(region_id) is None]:
            self._forget(region_id)
        return True

    def advance(self, records: Sequence[RootRecord]) -> None:
        """Apply the next records of the log, and skip those already applied. Raises InvariantError on a gap."""
        for record in records:
            if record.token.revision > self.truth.last.revision:
                self.truth.replay(record)
                self.largest_id = max(self.largest_id, largest_id_of(record.event))
                match record.event:
                    case RegionTombstoned():
                        self._forget(record.event.region.region_id)
                    case RegionMergeCommitted():
                        self._forget(record.event.source.region_id)
        self.known = True

    def lost_starts(self) -> dict[int, int]:
        """Return the incarnation of each store that was declared lost and has not started since."""
        starts = self.truth.incarnations.items()
        return {store_id: start.number for store_id, start in starts if start.lost}

    def drains(self, store_id: int) -> bool:
        """Return True if the store drains. Its heartbeats may say so before the log does."""
        started, seen = self.truth.incarnations.get(store_id), self.stores.get(store_id)
        if started is not None and started.drains:
            return True
        return seen is not None and seen.report.drains

    def leaves(self, store: Store) -> bool:
        """Return True if the store is to keep no replica, because it drains, is being replaced or has been removed."""
        return store.state is not StoreState.UP or self.drains(store.store_id)

    def heard_of(self, token: RootToken) -> None:
        """Note that the log has reached `token`, even if its records have not arrived yet."""
        self._current = max(self._current, token)

    def _forget(self, region_id: int) -> None:
        """Drop what heartbeats have said about a region."""
        report = self.regions.pop(region_id, None)
        if report is not None:
            self.leaders[report.leader.store_id].pop(region_id, None)
            self.busy.get(report.leader.store_id, {}).pop(region_id, None)

    # -- heartbeats ---------------------------------------------------------------------------------------------------
    def store_heartbeat(self, report: StoreReport, *, now_ns: int, now_ms: int) -> None:
        """Record a store's report, and compare its sync time with those of the other live stores."""
        store_id = report.store.store_id
        number_max = max(report.number, self.heartbeat_number(store_id, report.incarnation))
        speed = self.stores[store_id].speed if store_id in self.stores else DiskSpeed()
        others_us = [
            seen.report.sync_us
            for other, seen in self.stores.items()
            if other != store_id and seen.report.sync_us and now_ns - seen.seen_ns < DISCONNECTED_AFTER_NS
        ]
        speed.report(report.sync_us, others_us, now_ns)
        self.stores[store_id] = StoreReportView(report, now_ns, now_ms, number_max, speed)
        self.stalls.pop(store_id, None)

    def slow_disk(self, store_id: int) -> str:
        """Return the evidence that the store's disk is far slower than the others, or "" if it is not."""
        seen = self.stores.get(store_id)
        return "" if seen is None else seen.speed.slow

    def stall_of(self, store_id: int, now_ns: int) -> str:
        """Return the reason why the store's event loop stands still, or "" unless it has just reported one."""
        detail, reported_ns = self.stalls.get(store_id, ("", 0))
        return detail if now_ns - reported_ns < STALL_NS else ""

    def heartbeat_number(self, store_id: int, incarnation: int) -> int:
        """Return the highest heartbeat number that this incarnation of the store has sent here, or 0."""
        seen = self.stores.get(store_id)
        if seen is None:
            return 0
        # The incarnation of a lost store belongs to the same directory as the one before it.
        is_same = seen.report.incarnation == incarnation or self.lost_starts().get(store_id) == incarnation
        return seen.number_max if is_same else 0

    def region_heartbeat(self, report: LeaderReport, now_ns: int) -> bool:
        """Record the report of a region's leader. Return False if the report is ignored.

        It is ignored if its term is older than the known one, or if the region does not exist. It is also ignored if
        the leader is not a member, which means that the report is about another region with the same id.
        """
        # 1. Ignore what is out of date. A report with a newer conf_version is ahead of the truth, which may not know
        # its leader yet.
        region, leader = report.region, report.leader
        truth = self.truth.region(region.region_id)
        if truth is None:
            if self.known:
                return False
        elif region.epoch.conf_version <= truth.epoch.conf_version and truth.peer(leader.peer_id) != leader:
            return False
        known = self.regions.get(region.region_id)
        if known is not None and report.term < known.term:
            return False

        # 2. List the region under the store that leads it now.
        since_ns = now_ns
        if known is None or known.leader.store_id != leader.store_id:
            self._forget(region.region_id)
            self.leaders.setdefault(leader.store_id, {})[region.region_id] = None
        else:
            since_ns = known.since_ns

        # 3. A new leader has not measured its region yet, so the last known size is the better estimate.
        size = RegionSize(report.used_bytes, report.keys)
        measured = not report.unmeasured
        is_early_zero = size == NO_SIZE and now_ns - since_ns < MEASURED_WITHIN_NS
        if known is not None and (not measured or is_early_zero):
            size = known.size
            measured = measured or (known.measured and known.epoch.version == region.epoch.version)

        # 4. Record the report.
        load = RegionLoad(report.reads_per_s, report.writes_per_s)
        # A seed is the one region of a directory that has just been promoted to a cluster. It has no other leader to
        # compete with, and its terms begin again if the promotion is rolled back and repeated.
        is_seed = len(region.peers) == 1 and region.epoch == RegionEpoch()
        term = 0 if is_seed else report.term
        self.regions[region.region_id] = RegionReport(
            leader, region.epoch, term, report.applied_index, now_ns, size, load, since_ns, measured
        )
        busy = self.busy.setdefault(leader.store_id, {})
        if load.reads_per_s or load.writes_per_s:
            busy[region.region_id] = load.reads_per_s + load.writes_per_s
        else:
            busy.pop(region.region_id, None)
        return True

    def is_measured(self, region_id: int) -> bool:
        """Return True if the reported size of a live region is that of its present range."""
        report = self.regions.get(region_id)
        return (
            report is not None
            and report.measured
            and report.epoch.version == self.truth.regions[region_id].epoch.version
        )

    def liveness(self, store_id: int, now_ns: int) -> str:
        """Return the name in `Liveness` that the age of the store's last heartbeat gives."""
        report = self.stores.get(store_id)
        if report is None:
            return Liveness.UNKNOWN
        silent_ns = now_ns - report.seen_ns
        if silent_ns >= DOWN_AFTER_NS:
            return Liveness.DOWN
        return Liveness.DISCONNECTED if silent_ns >= DISCONNECTED_AFTER_NS else Liveness.UP

    def store_state(self, store: Store, now_ns: int) -> str:
        """Return a store's state for operators.

        `offline` and `tombstone` are truth, and the rest is from heartbeats.
        """
        if store.state is StoreState.TOMBSTONE:
            return Liveness.TOMBSTONE
        return Liveness.OFFLINE if store.state is StoreState.OFFLINE else self.liveness(store.store_id, now_ns)

    # -- transitions --------------------------------------------------------------------------------------------------
    def transitions(self) -> Iterator[tuple[Transition, str]]:
        """Yield each transition with its source, "truth" or "view".

        A planned change that the region's leader reports as reached has the phase `admitted` and the source "view".
        """
        for change in transitions(self.truth):
            report = self.regions.get(change.region_id)
            if change.phase is TransitionPhase.PLANNED and change.target is not None and report is not None:
                if change.kind in ("split", "merge"):
                    reached = report.epoch.version >= change.target.epoch.version
                else:
                    reached = report.epoch.conf_version >= change.target.epoch.conf_version
                if reached:
                    yield replace(change, phase=TransitionPhase.ADMITTED), "view"
                    continue
            yield change, "truth"

    # -- routes -------------------------------------------------------------------------------------------------------
    def _route(self, region: Region) -> Route:
        """Combine a region of the truth with its leader's last report."""
        report = self.regions.get(region.region_id)
        leader = None if report is None else report.leader
        store_ids = [peer.store_id for peer in region.peers]
        if leader is not None and leader.store_id not in store_ids:
            store_ids.append(leader.store_id)  # a peer that the truth does not know yet
        stores = tuple(store for store in map(self.truth.stores.get, store_ids) if store is not None)
        if report is None:
            return Route(region, leader, stores)
        return Route(region, leader, stores, report.size, report.load)

    def route_by_key(self, key: bytes) -> Route | None:
        region = self.truth.region_by_key(key)
        return None if region is None else self._route(region)

    def route_by_id(self, region_id: int) -> Route | None:
        region = self.truth.region(region_id)
        return None if region is None else self._route(region)

    def scan(self, start_key: bytes, end_key: bytes, limit: int) -> list[Route]:
        """Return the routes of up to `limit` regions that overlap [start_key, end_key), in key order."""
        routes: list[Route] = []
        for region in self.truth.ranges.overlapping(start_key, end_key):
            if len(routes) >= limit:
                break
            routes.append(self._route(region))
        return routes


def largest_id_of(event: RootEvent) -> int:
    """Return the largest id that an event introduces, or 0."""
    match event:
        case StoreJoined():
            return event.store.store_id
        case RegionBootstrapped() | RegionPublished():
            return max(event.region.region_id, *(peer.peer_id for peer in event.region.peers))
        case RegionSplitPlanned() | RegionSplitCommitted():
            return max(event.child.region_id, *(peer.peer_id for peer in event.child.peers))
        case PeerAdditionPlanned() | PeerAdded():
            return event.peer.peer_id
    return 0
