"""The rooted state, which always equals the result of applying the rooted log from the start: `state == fold(log)`.

The meta-roots have to tell every coordinator which stores and regions exist, and which ids and timestamps may be in
use. They store the *events* that led there, and derive the state from them, as in event sourcing. Each event that
changes the state gets the next *revision*. A coordinator follows the log and runs this same code, so its copy at a
revision equals that of the meta-roots, much as a client of etcd rebuilds a prefix from a watch.

Three rules follow from that, and from callers that must retry after a lost answer:

- Applying is deterministic, so every replica reaches the same verdict on an entry. An event is checked when it is
  applied, because other entries may commit between its proposal and its turn.
- A batch is atomic. `RootState.apply` either accepts all of its events, or raises and changes nothing. A copy of the
  catalog for each batch would be too slow, so each change of a collection records how to undo it, and the other fields
  are restored from a `summary`. `validate` uses the same rollback for a dry run.
- An event that is already in effect is no error and takes no revision, which makes it safe to repeat an append. Each
  handler returns ALREADY for such an event and NEW for a change, and raises if the event contradicts the state.

Pure: it does no IO and reads no clock.

This file handles the events about the cluster, stores, allocators and the lease. `region_events.py` handles regions.
A *fence* is the bound below which the lease holder may hand out ids or timestamps. The *frontiers* of an era are the
two fences at its start or at its end.

The lease passes through numbered eras (docs/internals/control_plane.md):

    granted(n) -> confirmed(n) -> renewed(n)* -> [released(n)] -> sealed(n)
                        -> granted(n+1) -> confirmed(n+1) -> closed(n+1)

The handlers of these events enforce four guarantees:

- Primacy: an era is granted only after the previous one is sealed.
- Inheritance: a successor's frontiers cover the sealed ones, so allocators never go back.
- Silence: a sealed era can no longer move a fence.
- Finality: a hand-over ends with `closed`. If a successor dies first, the next era reattaches that hand-over and closes
  it together with its own.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import MISSING, dataclass, field, fields, replace
from itertools import chain, pairwise

from nokv.cluster.metaroot import legacy
from nokv.cluster.metaroot.changes import FINISHED_MAX, FinishedTransition, PendingPeerChange, PendingRangeChange
from nokv.cluster.metaroot.events import (
    KINDS_OF_VERSION_1,
    KINDS_OF_VERSION_3,
    NO_TOKEN,
    Allocator,
    AllocatorFenced,
    ClusterNamed,
    HandoffClosed,
    HandoffConfirmed,
    HandoffReattached,
    HoldsAnnounced,
    HoldTimes,
    LeaseGranted,
    LeaseReleased,
    LeaseRenewed,
    LeaseSealed,
    ReplicasWanted,
    RootEvent,
    RootJoined,
    RootLeft,
    RootPeer,
    RootRecord,
    RootToken,
    StoreDrainSet,
    StoreJoined,
    StoreLeft,
    StoreLost,
    StoreStarted,
    TransitionPhase,
    TruthRecovered,
)
from nokv.cluster.metaroot.ranges import RangeIndex
from nokv.cluster.metaroot.region_events import ALREADY, NEW, apply_to_regions
from nokv.errors import EpochNotMatch, InvariantError, MemberRefused, NotFound, PreconditionFailed, UsageError
from nokv.rpc.region import Region, RegionState, Store, StoreState

FENCE_LIMIT = 1 << 63
"""The largest allowed fence of an allocator."""


@dataclass(frozen=True, slots=True)
class Lease:
    """The open era. A competitor must wait for `lease_ttl_ms`, while `lease_until_ms` is only informational."""

    holder: str
    address: str
    era: int
    lease_ttl_ms: int
    lease_until_ms: int = 0
    confirmed: bool = False
    released: bool = False
    incarnation: str = ""
    # The revision of the grant or the last renewal. A competitor's wait starts when it first sees this revision.
    revision: int = 0


@dataclass(frozen=True, slots=True)
class SealedEra:
    """The newest sealed era, which is kept until its successor closes the hand-over.

    `unended_era` is the oldest era whose hand-over the sealed era failed to close, or 0. The successor must reattach
    that hand-over before it closes its own.
    """

    holder: str
    era: int
    id_frontier: int
    tso_frontier: int
    unended_era: int = 0
    reattached: bool = False


@dataclass(frozen=True, slots=True)
class Incarnation:
    """The last accepted start of a store: its number, and the token that is saved in the store's directory."""

    number: int
    token: str
    lost: bool = False
    """True if no process owns this number, because the store was declared lost."""
    drains: bool = False

    @classmethod
    def of(cls, number: int, token: str, *, lost: bool = False, drains: bool = False) -> Incarnation:
        """Return an incarnation that also has the facts which are encoded in its token."""
        return cls(number, token, lost or legacy.says_lost(token), drains or legacy.says_drains(token))


@dataclass(slots=True)
class RootState:
    """The cluster's metadata at one revision of the log.

    `regions` includes tombstones, because ids are never reused. `ranges` indexes only the live regions.
    """

    last: RootToken = NO_TOKEN
    cluster_epoch: int = 0  # increases with every change of a region or its peers
    membership_epoch: int = 0  # increases with every change of a store
    id_fence: int = 0
    tso_fence: int = 0
    era: int = 0  # the newest era ever granted
    lease: Lease | None = None
    sealed: SealedEra | None = None
    stores: dict[int, Store] = field(default_factory=dict)
    regions: dict[int, Region] = field(default_factory=dict)
    pending: dict[int, PendingPeerChange] = field(default_factory=dict)  # by region
    finished: dict[str, FinishedTransition] = field(default_factory=dict)  # oldest first
    pending_ranges: dict[int, PendingRangeChange] = field(default_factory=dict)  # under both regions' ids
    cluster_id: str = ""  # empty until the first leader has named the cluster, and in a log of release 0.1.0
    incarnations: dict[int, Incarnation] = field(default_factory=dict)  # by store
    roots: dict[int, RootPeer] = field(default_factory=dict)  # by node id, including removed members
    format_v3: bool = False
    format_v4: bool = False
    format_v5: bool = False
    replicas: int = 0  # the wanted number of voters of each region, or 0 if none is recorded
    holds: HoldTimes | None = None  # how long readers and watchers may hold versions, as last announced
    ranges: RangeIndex = field(init=False, compare=False, repr=False)
    _undo: list[Callable[[], object]] = field(init=False, compare=False, repr=False, default_factory=list)

    def __post_init__(self) -> None:
        self.ranges = RangeIndex(self.regions)
        if self.regions:
            self.ranges.load([region for region in self.regions.values() if region.state is not RegionState.TOMBSTONE])

    # -- applying events -----------------------------------------------------------------------------------------------
    def apply(
        self,
        events: Sequence[RootEvent],
        *,
        term: int,
        index: int,
        expected_revision: int = 0,
        time_ms: int = 0,
        author: str = "",
    ) -> list[RootRecord]:
        """Apply `events` atomically, and return a record for each one that changed the state.

        If any event is rejected, its error is raised and the state is unchanged. If `expected_revision` is not 0, a
        batch that changes something is accepted only at that revision.
        """
        before = self.summary()
        records: list[RootRecord] = []
        revision = self.last.revision
        try:
            for event in events:
                result = self._apply(event, revision + 1)
                if result is NEW:
                    revision += 1
                    records.append(RootRecord(RootToken(revision, term, index), event, time_ms, author))
            # The revision is compared last, so that the retry of a batch that has taken effect still succeeds.
            if records and expected_revision and expected_revision != before.last.revision:
                raise PreconditionFailed(
                    f"the log is at revision {before.last.revision}, not at the expected {expected_revision}",
                    hint="read the state again and decide again",
                )
        except BaseException:
            self._rollback(before)
            raise
        self._undo.clear()
        if records:
            self.last = records[-1].token
        self._trim()
        return records

    def _trim(self) -> None:
        """Forget the oldest finished changes. This cannot be undone, so it runs only after a batch is accepted."""
        while len(self.finished) > FINISHED_MAX:
            del self.finished[next(iter(self.finished))]

    def validate(self, events: Sequence[RootEvent], *, expected_revision: int = 0) -> bool:
        """Return whether `apply` would change the state, or raise its error. The state stays unchanged."""
        before = self.summary()
        try:
            changed = [self._apply(event, self.last.revision + 1) for event in events]
        finally:
            self._rollback(before)
        if any(changed) and expected_revision and expected_revision != self.last.revision:
            raise PreconditionFailed(f"the log is at revision {self.last.revision}, not at {expected_revision}")
        return any(changed)

    def replay(self, record: RootRecord) -> None:
        """Apply one committed record.

        It has been accepted before, so a rejection here is a bug. It raises InvariantError and leaves the state
        unusable.
        """
        revision, folded = record.token.revision, record.folded
        # The `folded` records before this one were dropped by retention. This state may have seen some of them.
        if not revision - folded - 1 <= self.last.revision < revision:
            raise InvariantError(
                f"committed event {record.token} ({folded} folded) does not follow revision {self.last.revision}"
            )
        try:
            is_new = self._apply(record.event, revision)
        except (PreconditionFailed, EpochNotMatch, NotFound, UsageError) as error:
            raise InvariantError(f"committed event {record.token} does not fold: {error}") from error
        if not is_new:
            raise InvariantError(f"committed event {record.token} says nothing new after revision {self.last.revision}")
        self._undo.clear()
        self.last = record.token
        self._trim()

    # -- reads --------------------------------------------------------------------------------------------------------
    def region_by_key(self, key: bytes) -> Region | None:
        return self.ranges.find(key)

    @property
    def is_converted(self) -> bool:
        """True if the cluster has the newest format, which is the only one that servers serve in."""
        return self.format_v5

    @property
    def log_version(self) -> int:
        """The oldest version of the log's format that can hold this state."""
        # A cluster id needs version 2, cluster-v4 version 3, and cluster-v5 version 4. Each requires the one before.
        return 1 + bool(self.cluster_id) + self.format_v4 + self.format_v5

    def region(self, region_id: int) -> Region | None:
        """Return the region, or None if it is unknown or a tombstone."""
        region = self.regions.get(region_id)
        return None if region is None or region.state is RegionState.TOMBSTONE else region

    def largest_id(self) -> int:
        """Return the largest id of any store, region or peer, even a planned one. New ids must start above it."""
        largest = max(self.stores, default=0)
        for region in chain(self.regions.values(), (planned.other for planned in self.pending_ranges.values())):
            largest = max(largest, region.region_id, max((peer.peer_id for peer in region.peers), default=0))
        for change in self.pending.values():
            largest = max(largest, change.peer.peer_id)
        return largest

    def copy(self) -> RootState:
        copied = self.summary()
        copied.stores = dict(self.stores)
        copied.regions = dict(self.regions)
        copied.roots = dict(self.roots)
        copied.pending = dict(self.pending)
        copied.pending_ranges = dict(self.pending_ranges)
        copied.finished = dict(self.finished)
        copied.incarnations = dict(self.incarnations)
        copied.ranges = self.ranges.copy(copied.regions)
        return copied

    def summary(self) -> RootState:
        """Return a copy without the stores, regions, changes and meta-roots."""
        return RootState(**{name: getattr(self, name) for name in _SCALARS})

    def check(self) -> None:
        """Assert the state's invariants. Tests call this after every step."""
        live = [region for region in self.regions.values() if region.state is not RegionState.TOMBSTONE]
        assert len(self.ranges) == len(live)
        ordered = list(self.ranges.overlapping(b"", b""))
        assert sorted(region.region_id for region in live) == sorted(region.region_id for region in ordered)
        for left, right in pairwise(ordered):
            assert left.end_key, "only the last region may be unbounded"
            assert left.end_key <= right.start_key
        for region_id, change in self.pending.items():
            assert region_id == change.region_id
            assert self.region(region_id) is not None
            assert region_id not in self.pending_ranges
        for region_id, planned in self.pending_ranges.items():
            assert region_id in (planned.target.region_id, planned.other.region_id)
            assert self.pending_ranges[planned.target.region_id] is self.pending_ranges[planned.other.region_id]
            assert self.region(planned.region_id) is not None
            assert (self.region(planned.other.region_id) is not None) is planned.merge
        assert self.lease is None or self.lease.era == self.era
        assert self.era == 0 or self.lease is not None or (self.sealed is not None and self.sealed.era == self.era)
        assert self.sealed is None or self.sealed.era <= self.era
        if self.sealed is not None:
            assert self.sealed.id_frontier <= self.id_fence
            assert self.sealed.tso_frontier <= self.tso_fence
        assert len(self.finished) <= FINISHED_MAX
        assert not self._undo

    # -- one event ----------------------------------------------------------------------------------------------------
    def _apply(self, event: RootEvent, revision: int) -> bool:
        """Apply one event as `revision`, and return NEW or ALREADY. After an error the caller must roll back."""
        if not self._has_format_for(event):
            raise PreconditionFailed(
                f"{event.kind.name} needs a newer format of the cluster", hint="nokv upgrade status"
            )
        match event:
            case ClusterNamed():
                return self._named(event)
            case ReplicasWanted():
                return self._replicas_wanted(event.replicas)
            case RootJoined():
                return self._root_joined(event.root)
            case RootLeft():
                return self._root_left(event.node_id)
            case TruthRecovered():
                return self._recovered(event)
            case StoreJoined():
                return self._store_joined(event.store)
            case StoreLeft():
                return self._store_left(event.store_id)
            case StoreStarted():
                return self._store_started(event)
            case StoreLost():
                return self._store_lost(event)
            case StoreDrainSet():
                return self._drain_set(event)
            case HoldsAnnounced():
                return self._holds_announced(event)
            case AllocatorFenced():
                return self._fenced(event)
            case LeaseGranted():
                return self._granted(event, revision)
            case LeaseRenewed():
                return self._renewed(event, revision)
            case LeaseReleased():
                return self._released(event)
            case LeaseSealed():
                return self._sealed(event)
            case HandoffConfirmed():
                return self._confirmed(event)
            case HandoffClosed():
                return self._closed(event)
            case HandoffReattached():
                return self._reattached(event)
        return apply_to_regions(self, event, revision)

    def _has_format_for(self, event: RootEvent) -> bool:
        """Return False for an event that is newer than the log. A stored log may have entries that were so rejected."""
        if event.kind in KINDS_OF_VERSION_3:
            return self.format_v4
        return bool(self.cluster_id) or isinstance(event, ClusterNamed) or event.kind in KINDS_OF_VERSION_1

    # -- the cluster ---------------------------------------------------------------------------------------------------
    def _named(self, event: ClusterNamed) -> bool:
        """Give the cluster its id, or switch on a format. An id never changes, and a format is never switched off."""
        cluster_id = event.cluster_id
        if not cluster_id:
            raise UsageError("a cluster id must not be empty")
        format_v3 = self.format_v3 or event.format_v3
        format_v4 = self.format_v4 or event.format_v4
        format_v5 = self.format_v5 or event.format_v5
        named = (cluster_id, format_v3, format_v4, format_v5)
        if (self.cluster_id, self.format_v3, self.format_v4, self.format_v5) == named:
            return ALREADY
        if self.cluster_id not in ("", cluster_id):
            raise PreconditionFailed(f"this is cluster {self.cluster_id}: a cluster keeps its id")
        if not format_v3 >= format_v4 >= format_v5:
            raise PreconditionFailed("a format needs the formats before it")
        self.cluster_id, self.format_v3, self.format_v4, self.format_v5 = named
        return NEW

    def _replicas_wanted(self, replicas: int) -> bool:
        if replicas <= 0:
            raise UsageError("a region needs at least one replica")
        if replicas == self.replicas:
            return ALREADY
        self.replicas = replicas
        return NEW

    def _root_joined(self, root: RootPeer) -> bool:
        if root.node_id <= 0 or root.peer_id <= 0 or not root.address:
            raise UsageError("a meta-root needs a node id, a peer id and an address")
        known = self.roots.get(root.node_id)
        if known == root:
            return ALREADY
        if known is not None and root.peer_id < known.peer_id:
            raise MemberRefused(f"meta-root {root.node_id} has rejoined since then, with the peer id {known.peer_id}")
        if any(other.address == root.address for node_id, other in self.roots.items() if node_id != root.node_id):
            raise PreconditionFailed(f"another meta-root has the address {root.address}")
        self.put(self.roots, root.node_id, root)
        return NEW

    def _root_left(self, node_id: int) -> bool:
        """Remove a meta-root. Its record stays without an address, so that its peer id is never used again."""
        known = self.roots.get(node_id)
        if known is None:
            raise NotFound(f"no meta-root {node_id}")
        if not known.address:
            return ALREADY
        self.put(self.roots, node_id, replace(known, address="", directory=""))
        return NEW

    def _recovered(self, event: TruthRecovered) -> bool:
        """Raise the fences after a recovery that may have lost events, and seal the open era at the new fences."""
        if event.id_fence < self.id_fence or event.tso_fence < self.tso_fence:
            raise PreconditionFailed("a recovery must not lower the fences")
        if max(event.id_fence, event.tso_fence) > FENCE_LIMIT:
            raise UsageError("a fence is out of range")
        self.id_fence, self.tso_fence = event.id_fence, event.tso_fence
        self.holds = None  # A later announcement may be among the missing events.
        lease, before = self.lease, self.sealed
        if lease is not None:
            self._end_era(lease)
        elif before is not None:
            self.sealed = replace(before, id_frontier=event.id_fence, tso_frontier=event.tso_fence)
        return NEW

    # -- stores --------------------------------------------------------------------------------------------------------
    def _store_joined(self, store: Store) -> bool:
        if store.store_id <= 0:
            raise UsageError("a store id is a positive number")
        if not store.address:
            raise UsageError(f"store {store.store_id} has no address")
        if store.state is not StoreState.UP:
            raise UsageError(f"store {store.store_id} joins as up, not as {store.state.value}")
        known = self.stores.get(store.store_id)
        if known == store:
            return ALREADY
        if known is not None and known.state is StoreState.TOMBSTONE:
            raise PreconditionFailed(f"store {store.store_id} was removed permanently, and its id is not used again")
        # A store that is leaving stays offline even if its address changes.
        if known is not None and known.state is StoreState.OFFLINE:
            if known.address == store.address:
                return ALREADY
            store = replace(store, state=StoreState.OFFLINE)
        self.put(self.stores, store.store_id, store)
        self.membership_epoch += 1
        return NEW

    def _store_left(self, store_id: int) -> bool:
        """Mark the store offline if it still has peers, and as a tombstone otherwise."""
        known = self.stores.get(store_id)
        if known is None:
            raise NotFound(f"no store {store_id}")
        if known.state is StoreState.TOMBSTONE:
            return ALREADY
        has_peers = any(region.peer_on(store_id) is not None for region in self.ranges.overlapping(b"", b""))
        state = StoreState.OFFLINE if has_peers else StoreState.TOMBSTONE
        if known.state is state:
            return ALREADY
        self.put(self.stores, store_id, replace(known, state=state))
        self.membership_epoch += 1
        return NEW

    def _store_started(self, event: StoreStarted) -> bool:
        """Record a start by compare-and-set, so that only one of two processes on copies of a directory succeeds."""
        if event.store_id <= 0 or event.incarnation <= 0 or not event.token or not event.address:
            raise UsageError("a store starts with an id, the number of its start, a token and an address")
        store = self.stores.get(event.store_id)
        if store is not None and store.state is StoreState.TOMBSTONE:
            raise MemberRefused(f"store {event.store_id} was removed permanently, and its id is not used again")
        known = self.incarnations.get(event.store_id, Incarnation(number=0, token=""))
        started = Incarnation.of(event.incarnation, event.token)
        # A repetition of the recorded start changes at most the store's address.
        if (started.number, started.token, started.lost) != (known.number, known.token, known.lost):
            # The first recorded start may have any number, because the log may have been rebuilt from the stores.
            if known.number and event.incarnation != known.number + 1:
                raise MemberRefused(
                    f"store {event.store_id} has started {known.number} times: {event.incarnation} is not next",
                    hint="this directory is an older copy, or another process serves the store",
                )
            self.put(self.incarnations, event.store_id, started)
        elif store is not None and store.address == event.address:
            return ALREADY
        if store is None or store.address != event.address:
            state = StoreState.UP if store is None else store.state
            self.put(self.stores, event.store_id, Store(event.store_id, event.address, state))
            self.membership_epoch += 1
        return NEW

    def _store_lost(self, event: StoreLost) -> bool:
        """Declare a store lost. That takes its next incarnation number, which makes its running process outdated."""
        known = self._last_start(event.store_id)
        if known.lost and known.number == event.incarnation:
            return ALREADY
        if event.incarnation != known.number + 1:
            raise PreconditionFailed(f"store {event.store_id} has started meanwhile", hint="run this again")
        self.put(self.incarnations, event.store_id, replace(known, number=event.incarnation, lost=True))
        return NEW

    def _drain_set(self, event: StoreDrainSet) -> bool:
        known = self._last_start(event.store_id)
        changed = Incarnation.of(known.number, known.token, lost=known.lost, drains=event.drains)
        if changed == known:
            return ALREADY
        self.put(self.incarnations, event.store_id, changed)
        return NEW

    def _last_start(self, store_id: int) -> Incarnation:
        if store_id not in self.incarnations:
            raise NotFound(f"store {store_id} has never started")
        return self.incarnations[store_id]

    # -- allocators ----------------------------------------------------------------------------------------------------
    def _fenced(self, event: AllocatorFenced) -> bool:
        """Raise a fence. Only the era that is serving may, which keeps a deposed coordinator from getting a window."""
        lease = self._open_era(event.era)
        if not lease.confirmed or lease.released:
            raise PreconditionFailed(f"era {event.era} is not serving: it cannot fence")
        if not 0 < event.fence <= FENCE_LIMIT:
            raise UsageError(f"fence {event.fence} is out of range")
        current = self.id_fence if event.allocator is Allocator.ID else self.tso_fence
        if event.fence == current:
            return ALREADY
        if event.fence < current:
            raise PreconditionFailed(
                f"the {event.allocator.value} fence is {current}: it cannot go back to {event.fence}"
            )
        if event.allocator is Allocator.ID:
            self.id_fence = event.fence
        else:
            self.tso_fence = event.fence
        return NEW

    # -- the lease -----------------------------------------------------------------------------------------------------
    def _granted(self, event: LeaseGranted, revision: int) -> bool:
        """Open the next era, which requires that the previous one is sealed."""
        if not event.holder or event.lease_ttl_ms <= 0:
            raise UsageError("a lease needs a holder and a positive duration")
        lease = self.lease
        if lease is not None:
            if (lease.era, lease.holder, lease.incarnation) == (event.era, event.holder, event.incarnation):
                return ALREADY
            raise PreconditionFailed(f"era {lease.era} of {lease.holder} is not sealed")
        if event.era != self.era + 1:
            raise PreconditionFailed(f"the next era is {self.era + 1}, not {event.era}")
        self.era = event.era
        self.lease = Lease(
            event.holder,
            event.address,
            event.era,
            event.lease_ttl_ms,
            event.lease_until_ms,
            incarnation=event.incarnation,
            revision=revision,
        )
        return NEW

    def _renewed(self, event: LeaseRenewed, revision: int) -> bool:
        lease = self._held(event.holder, event.era)
        if lease.released:
            raise PreconditionFailed(f"era {event.era} was released: it cannot be renewed")
        if event.lease_ttl_ms <= 0:
            raise UsageError("a lease needs a positive duration")
        # A renewal always counts as a change, because competitors wait from the newest renewal that they have seen.
        self.lease = replace(
            lease, lease_ttl_ms=event.lease_ttl_ms, lease_until_ms=event.lease_until_ms, revision=revision
        )
        return NEW

    def _holds_announced(self, event: HoldsAnnounced) -> bool:
        self._open_era(event.era)
        self.holds = event.holds
        return NEW  # Even equal times count, because retention may drop the announcements between two equal ones.

    def _released(self, event: LeaseReleased) -> bool:
        lease = self._held(event.holder, event.era)
        if lease.released:
            return ALREADY
        self.lease = replace(lease, released=True)
        return NEW

    def _sealed(self, event: LeaseSealed) -> bool:
        """End the open era. The seal must name the current fences, which shows that its author has seen them."""
        if self.sealed is not None and self.sealed.era == event.era:
            return ALREADY
        lease = self._open_era(event.era)
        if (event.id_frontier, event.tso_frontier) != (self.id_fence, self.tso_fence):
            raise PreconditionFailed(
                f"era {event.era} ends at id {self.id_fence}, tso {self.tso_fence}: the seal says otherwise",
                hint="read the state again and decide again",
            )
        self._end_era(lease)
        return NEW

    def _end_era(self, lease: Lease) -> None:
        """Seal the era of `lease` at the current fences, and remember the oldest hand-over that is still open."""
        before = self.sealed  # set if this era never closed the hand-over into it
        unended = 0 if before is None else (before.unended_era or before.era)
        self.sealed = SealedEra(lease.holder, lease.era, self.id_fence, self.tso_fence, unended)
        self.lease = None

    def _confirmed(self, event: HandoffConfirmed) -> bool:
        """Let the open era serve, from frontiers that cover everything that its predecessors could hand out."""
        lease = self._held(event.holder, event.era)
        if lease.confirmed:
            return ALREADY
        if event.id_frontier < self.id_fence or event.tso_frontier < self.tso_fence:
            raise PreconditionFailed(f"era {event.era} would start below what was handed out before it")
        if max(event.id_frontier, event.tso_frontier) > FENCE_LIMIT:
            raise UsageError("a frontier is out of range")
        self.id_fence, self.tso_fence = event.id_frontier, event.tso_frontier
        self.lease = replace(lease, confirmed=True)
        return NEW

    def _closed(self, event: HandoffClosed) -> bool:
        """End the hand-over into the open era, and forget the sealed one."""
        lease = self._held(event.holder, event.era)
        if not lease.confirmed:
            raise PreconditionFailed(f"era {event.era} has not confirmed the hand-over: it cannot close it")
        if self.sealed is None:
            return ALREADY
        if self.sealed.unended_era and not self.sealed.reattached:
            raise PreconditionFailed(
                f"the hand-over of era {self.sealed.unended_era} has not ended: era {event.era} must reattach it first"
            )
        self.sealed = None
        return NEW

    def _reattached(self, event: HandoffReattached) -> bool:
        """Take over a hand-over that an earlier successor left unfinished, so that closing ends both."""
        lease = self._held(event.holder, event.era)
        if not lease.confirmed:
            raise PreconditionFailed(f"era {event.era} has not confirmed: it can take up no other hand-over")
        if self.sealed is None or self.sealed.reattached:
            return ALREADY
        if not self.sealed.unended_era:
            raise PreconditionFailed(f"era {self.sealed.era} left no hand-over open: there is nothing to reattach")
        self.sealed = replace(self.sealed, reattached=True)
        return NEW

    def _open_era(self, era: int) -> Lease:
        """Return the lease if `era` is the open one. Raises PreconditionFailed otherwise."""
        if self.lease is None or self.lease.era != era:
            raise PreconditionFailed(f"era {era} is not open; the newest is {self.era}")
        return self.lease

    def _held(self, holder: str, era: int) -> Lease:
        """Return the lease if `era` is open and belongs to `holder`. Raises PreconditionFailed otherwise."""
        lease = self._open_era(era)
        if lease.holder != holder:
            raise PreconditionFailed(f"era {era} belongs to {lease.holder}, not to {holder}")
        return lease

    # -- mutations, each of which records its undo action --------------------------------------------------------------
    def put[K, V](self, mapping: dict[K, V], key: K, value: V) -> None:
        """Set an item in one of the state's collections."""
        if key in mapping:
            old = mapping[key]
            self._undo.append(lambda: mapping.__setitem__(key, old))
        else:
            self._undo.append(lambda: mapping.__delitem__(key))
        mapping[key] = value

    def put_region(self, region: Region) -> None:
        self._swap_region(region.region_id, region)
        self.cluster_epoch += 1

    def _swap_region(self, region_id: int, region: Region | None) -> None:
        """Replace a region's descriptor, or remove it if `region` is None, and keep `ranges` in step."""
        old = self.regions.get(region_id)
        if old is not None and old.state is not RegionState.TOMBSTONE:
            self.ranges.remove(old)
        if region is None:
            del self.regions[region_id]
        else:
            self.regions[region_id] = region
            if region.state is not RegionState.TOMBSTONE:
                self.ranges.insert(region)
        self._undo.append(lambda: self._swap_region(region_id, old))

    def finish(self, transition_id: str, region_id: int, phase: TransitionPhase, revision: int) -> None:
        """Move a change from the pending ones to the finished ones, with the final `phase`."""
        change = self.pending.get(region_id)
        if change is not None and change.transition_id == transition_id:
            self._undo.append(lambda: self.pending.__setitem__(region_id, change))
            del self.pending[region_id]
        planned = self.pending_ranges.get(region_id)
        if planned is not None and planned.transition_id == transition_id:
            both = {planned.target.region_id: planned, planned.other.region_id: planned}
            self._undo.append(lambda: self.pending_ranges.update(both))
            for affected_id in both:
                del self.pending_ranges[affected_id]
        self.put(self.finished, transition_id, FinishedTransition(transition_id, region_id, phase, revision))

    def _rollback(self, before: RootState) -> None:
        """Undo the current batch. `before` is the summary from its beginning."""
        undo, self._undo = self._undo, []
        for step in reversed(undo):
            step()
        self._undo = []  # Undoing a `_swap_region` has recorded an undo action of its own.
        for name in _SCALARS:
            setattr(self, name, getattr(before, name))


_SCALARS = [attribute.name for attribute in fields(RootState) if attribute.default is not MISSING]
"""The fields of a state that are not collections. Only these have a plain default instead of a factory."""


def fold(records: Iterable[RootRecord], state: RootState | None = None) -> RootState:
    """Replay `records` on `state`, or on an empty state if it is None, and return the result."""
    state = RootState() if state is None else state
    for record in records:
        state.replay(record)
    return state
