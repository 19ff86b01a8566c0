"""The events of the rooted log, with one frozen class for each kind, and the record that the log keeps of an event.

Pure: it does no IO. `wire.py` encodes these classes (docs/internals/formats/root_event.md). An event describes a change
that its author requests. It gets a position in the log (`RootToken`) once a quorum has stored it and `state.py` has
accepted it. `time_ms` and `lease_until_ms` are informational, and no decision depends on them.

An *era* is the numbered tenure of one coordinator as the lease holder. A *fence* is the bound below which it may hand
out ids or timestamps, and the *frontiers* of an era are the two fences at its start or at its end.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, IntEnum
from typing import ClassVar, NamedTuple, dataclass_transform

from nokv.cluster.multiraft.membership.decide import MemberEntry
from nokv.rpc.region import Peer, Region, Store


class EventKind(IntEnum):
    """The kinds of event. The numbers are stored on disk and must never change their meaning."""

    STORE_JOINED = 1
    STORE_LEFT = 2
    ALLOCATOR_FENCED = 3
    STORE_STARTED = 4
    STORE_LOST = 5
    STORE_DRAIN_SET = 6
    REGION_BOOTSTRAPPED = 10
    REGION_PUBLISHED = 11
    REGION_TOMBSTONED = 12
    PEER_ADDITION_PLANNED = 20
    PEER_ADDED = 21
    PEER_ADDITION_CANCELLED = 22
    PEER_REMOVAL_PLANNED = 23
    PEER_REMOVED = 24
    PEER_REMOVAL_CANCELLED = 25
    SWAP_BEGUN = 26
    SWAP_ENDED = 27
    SPLIT_PLANNED = 30
    SPLIT_COMMITTED = 31
    SPLIT_CANCELLED = 32
    MERGE_PLANNED = 33
    MERGE_COMMITTED = 34
    MERGE_CANCELLED = 35
    LEASE_GRANTED = 40
    LEASE_RENEWED = 41
    LEASE_RELEASED = 42
    LEASE_SEALED = 43
    HANDOFF_CONFIRMED = 44
    HANDOFF_CLOSED = 45
    HANDOFF_REATTACHED = 46
    HOLDS_ANNOUNCED = 47
    CLUSTER_NAMED = 50
    ROOT_JOINED = 51
    ROOT_LEFT = 52
    TRUTH_RECOVERED = 53
    REPLICAS_WANTED = 54


KINDS_OF_VERSION_3 = frozenset(
    {
        EventKind.STORE_LOST,
        EventKind.STORE_DRAIN_SET,
        EventKind.SWAP_BEGUN,
        EventKind.SWAP_ENDED,
        EventKind.HOLDS_ANNOUNCED,
        EventKind.REPLICAS_WANTED,
    }
)
"""The event kinds of the format cluster-v4. They are refused until that is on."""
KINDS_OF_VERSION_1 = (
    frozenset(kind for kind in EventKind if kind < EventKind.CLUSTER_NAMED)
    - {EventKind.STORE_STARTED}
    - KINDS_OF_VERSION_3
)
"""The event kinds of a log that release 0.1.0 has stored. Other kinds are refused until the cluster has an id."""


class Allocator(Enum):
    ID = "id"
    TSO = "tso"


class TransitionPhase(Enum):
    """The phase of a planned change. A change finishes exactly once.

    `ADMITTED` appears only in the coordinator's view, never in the rooted log.
    """

    PLANNED = "planned"
    ADMITTED = "admitted"  # The region's leader reports it as done, but the terminal event is not logged yet.
    COMPLETED = "completed"
    CANCELLED = "cancelled"  # Its author cancelled it.
    CONFLICTED = "conflicted"  # Another change of the region took the epoch that the plan aimed at.
    SUPERSEDED = "superseded"  # The region's epoch is beyond the one that the plan aimed at.
    ABORTED = "aborted"  # The region no longer exists.


@dataclass(frozen=True, slots=True, order=True)
class RootToken:
    """A position in the rooted log.

    Revisions count 1, 2, 3, ... without gaps and determine the order. Revision 0 is the empty log. `term` and `index`
    identify the Raft entry that carried the event.
    """

    revision: int = 0
    term: int = 0
    index: int = 0


NO_TOKEN = RootToken()


class RootEvent:
    """The base of all events."""

    __slots__ = ()
    kind: ClassVar[EventKind]


EVENT_CLASSES: dict[EventKind, type[RootEvent]] = {}


@dataclass_transform(frozen_default=True)
def _event[E: RootEvent](kind: EventKind) -> Callable[[type[E]], type[E]]:
    """Make a frozen data class, and register it as the event of this kind."""

    def register(declared: type[E]) -> type[E]:
        declared.kind = kind
        event_class = dataclass(frozen=True, slots=True)(declared)
        EVENT_CLASSES[kind] = event_class
        return event_class

    return register


# -- the cluster -------------------------------------------------------------------------------------------------------
@_event(EventKind.CLUSTER_NAMED)
class ClusterNamed(RootEvent):
    """Sets the cluster id. The first leader generates it, it never changes, and every connection presents it."""

    cluster_id: str
    format_v3: bool = False
    """Switches the format cluster-v3 on. For that, the event may be repeated with the same id."""
    format_v4: bool = False
    """Switches the format cluster-v4 on in the same way."""
    format_v5: bool = False

    @classmethod
    def newest(cls, cluster_id: str) -> ClusterNamed:
        """Return the event that founds a cluster in the newest format, or converts an older one to it."""
        return cls(cluster_id, format_v3=True, format_v4=True, format_v5=True)


@_event(EventKind.REPLICAS_WANTED)
class ReplicasWanted(RootEvent):
    """Sets the number of voters that each region should have."""

    replicas: int


# -- meta-root membership ----------------------------------------------------------------------------------------------
RootPeer = MemberEntry
"""The membership record of a meta-root."""


@_event(EventKind.ROOT_JOINED)
class RootJoined(RootEvent):
    """A meta-root has joined, changed its address or been invited. The Raft membership decides whether it votes."""

    root: RootPeer


@_event(EventKind.ROOT_LEFT)
class RootLeft(RootEvent):
    """A meta-root was removed from the cluster."""

    node_id: int


@_event(EventKind.TRUTH_RECOVERED)
class TruthRecovered(RootEvent):
    """The log was recovered after the loss of a majority of the meta-roots.

    The newest events may be missing, so the fences jump above any value that those events could have allowed, and the
    open era ends.
    """

    id_fence: int
    tso_fence: int


# -- stores -----------------------------------------------------------------------------------------------------------
@_event(EventKind.STORE_JOINED)
class StoreJoined(RootEvent):
    """A store registers, or an existing one moves to another address."""

    store: Store


@_event(EventKind.STORE_LEFT)
class StoreLeft(RootEvent):
    """A store is being removed permanently. Its id is never reused."""

    store_id: int


@_event(EventKind.STORE_STARTED)
class StoreStarted(RootEvent):
    """A process starts to serve as the store.

    `incarnation` counts the store's starts and must be the next number. `token` is a random value that the store saves
    in its directory before it sends the event. This distinguishes a retry after a crash from a request by a second
    process or from a copied directory.
    """

    store_id: int
    incarnation: int
    token: str
    address: str


@_event(EventKind.STORE_LOST)
class StoreLost(RootEvent):
    """Regions are recovered without the store. No process owns `incarnation`, which must be the next number."""

    store_id: int
    incarnation: int


@_event(EventKind.STORE_DRAIN_SET)
class StoreDrainSet(RootEvent):
    """Says whether the store gives its replicas away. It holds until the next start, so it accompanies each start."""

    store_id: int
    drains: bool


# -- allocators -------------------------------------------------------------------------------------------------------
@_event(EventKind.ALLOCATOR_FENCED)
class AllocatorFenced(RootEvent):
    """The lease holder of `era` may allocate values below `fence`. Its successor starts at `fence`."""

    allocator: Allocator
    fence: int
    era: int


# -- regions ----------------------------------------------------------------------------------------------------------
@_event(EventKind.REGION_BOOTSTRAPPED)
class RegionBootstrapped(RootEvent):
    """The first descriptor of a region over a range that no region covers yet."""

    region: Region


@_event(EventKind.REGION_PUBLISHED)
class RegionPublished(RootEvent):
    """A newer descriptor of a known region, as produced by the region's own Raft log."""

    region: Region


@_event(EventKind.REGION_TOMBSTONED)
class RegionTombstoned(RootEvent):
    """The region was removed and its range is free. `region` is its last descriptor."""

    region: Region


@_event(EventKind.PEER_ADDITION_PLANNED)
class PeerAdditionPlanned(RootEvent):
    """Plans to add a peer or to promote a learner. `target` is the descriptor that the change will produce."""

    transition_id: str
    peer: Peer
    target: Region
    reason: str = ""


@_event(EventKind.PEER_ADDED)
class PeerAdded(RootEvent):
    """The region's Raft log has applied the addition. `region` is the resulting descriptor."""

    transition_id: str
    peer: Peer
    region: Region


@_event(EventKind.PEER_ADDITION_CANCELLED)
class PeerAdditionCancelled(RootEvent):
    """The author of a planned addition has withdrawn it."""

    transition_id: str
    region_id: int


@_event(EventKind.PEER_REMOVAL_PLANNED)
class PeerRemovalPlanned(RootEvent):
    """Plans to remove a peer. `target` is the descriptor that the change will produce."""

    transition_id: str
    peer: Peer
    target: Region
    reason: str = ""


@_event(EventKind.PEER_REMOVED)
class PeerRemoved(RootEvent):
    """The region's Raft log has applied the removal. `region` is the resulting descriptor."""

    transition_id: str
    peer: Peer
    region: Region


@_event(EventKind.PEER_REMOVAL_CANCELLED)
class PeerRemovalCancelled(RootEvent):
    """The author of a planned removal has withdrawn it."""

    transition_id: str
    region_id: int


@_event(EventKind.SWAP_BEGUN)
class SwapBegun(RootEvent):
    """The region needs majorities of both its former and its new voters. A swap cannot be cancelled."""

    transition_id: str
    region: Region


@_event(EventKind.SWAP_ENDED)
class SwapEnded(RootEvent):
    """The new voters decide alone, and the other former voters have left. `region` is the resulting descriptor."""

    transition_id: str
    region: Region


@_event(EventKind.SPLIT_PLANNED)
class RegionSplitPlanned(RootEvent):
    """Plans a split. `parent` keeps its id and one part of its range, and the new region `child` gets the rest."""

    transition_id: str
    parent: Region
    child: Region
    reason: str = ""


@_event(EventKind.SPLIT_COMMITTED)
class RegionSplitCommitted(RootEvent):
    """The parent's Raft log has applied the split. `parent` and `child` are the resulting descriptors."""

    transition_id: str
    parent: Region
    child: Region


@_event(EventKind.SPLIT_CANCELLED)
class RegionSplitCancelled(RootEvent):
    """Cancels a planned split. `region_id` is the id of the parent."""

    transition_id: str
    region_id: int


@_event(EventKind.MERGE_PLANNED)
class RegionMergePlanned(RootEvent):
    """Plans a merge. `target` will cover both ranges, and the adjacent region `source` will disappear."""

    transition_id: str
    target: Region
    source: Region
    reason: str = ""


@_event(EventKind.MERGE_COMMITTED)
class RegionMergeCommitted(RootEvent):
    """The target's Raft log has applied the merge. `source` no longer exists, and its id is never reused."""

    transition_id: str
    target: Region
    source: Region


@_event(EventKind.MERGE_CANCELLED)
class RegionMergeCancelled(RootEvent):
    """Cancels a planned merge. `region_id` is the id of the target region."""

    transition_id: str
    region_id: int


# -- the coordinator's lease ------------------------------------------------------------------------------------------
@_event(EventKind.LEASE_GRANTED)
class LeaseGranted(RootEvent):
    """Opens a new era for `holder`. The previous era must be sealed.

    The holder does not serve until it has confirmed the hand-over. `incarnation` distinguishes processes with the same
    name, because an era belongs to exactly one process.
    """

    holder: str
    address: str
    era: int
    lease_ttl_ms: int
    lease_until_ms: int = 0
    incarnation: str = ""


@_event(EventKind.LEASE_RENEWED)
class LeaseRenewed(RootEvent):
    """The lease holder is still alive. Each competitor begins its wait of `lease_ttl_ms` again."""

    holder: str
    era: int
    lease_ttl_ms: int
    lease_until_ms: int = 0


@_event(EventKind.LEASE_RELEASED)
class LeaseReleased(RootEvent):
    """The holder has stopped serving voluntarily, so a successor need not wait for the lease to expire."""

    holder: str
    era: int


@_event(EventKind.LEASE_SEALED)
class LeaseSealed(RootEvent):
    """Ends an era. All values that it allocated are below the frontiers, and it can no longer move a fence."""

    era: int
    id_frontier: int
    tso_frontier: int


@_event(EventKind.HANDOFF_CONFIRMED)
class HandoffConfirmed(RootEvent):
    """The successor declares the frontiers that it starts from, and may then serve.

    They must be at least as high as those of the sealed era.
    """

    holder: str
    era: int
    id_frontier: int
    tso_frontier: int


@_event(EventKind.HANDOFF_CLOSED)
class HandoffClosed(RootEvent):
    """The hand-over into `era` is finished, and the state can forget the sealed predecessor."""

    holder: str
    era: int


@_event(EventKind.HANDOFF_REATTACHED)
class HandoffReattached(RootEvent):
    """`era` takes over a hand-over that its sealed predecessor left unfinished. Its `HandoffClosed` then ends both."""

    holder: str
    era: int


class HoldTimes(NamedTuple):
    """The seconds within which the present holds of timestamps end, unless they are renewed."""

    readers_s: int = 0
    watchers_s: int = 0
    """0 if watchers hold no longer than readers."""

    def covers(self, other: HoldTimes) -> bool:
        """Return True if a successor that waits for these times also outlasts the holds of `other`."""
        return self.readers_s >= other.readers_s and max(self.readers_s, self.watchers_s) >= other.watchers_s


@_event(EventKind.HOLDS_ANNOUNCED)
class HoldsAnnounced(RootEvent):
    """The holder of `era` says how long a successor must wait before it names a safe point."""

    era: int
    holds: HoldTimes


assert set(EVENT_CLASSES) == set(EventKind)


def version_of(event: RootEvent) -> int:
    """Return the oldest version of the log's format that has this event."""
    if isinstance(event, ClusterNamed) and event.format_v5:
        return 4
    if event.kind in KINDS_OF_VERSION_3 or (isinstance(event, ClusterNamed) and event.format_v4):
        return 3
    return 1 if event.kind in KINDS_OF_VERSION_1 else 2


@dataclass(frozen=True, slots=True)
class RootRecord:
    """A committed event, with its position in the log, its author and the time on the author's clock.

    `folded` is the number of records directly before this one that were discarded, because each was a fence or renewal
    that a later one of the same era superseded (retention.py). The last record of a log is never discarded.
    """

    token: RootToken
    event: RootEvent
    time_ms: int = 0
    author: str = ""
    folded: int = 0

    @property
    def kind(self) -> EventKind:
        return self.event.kind


def addition_id(region: Region, peer: Peer) -> str:
    """Return the deterministic transition id for adding `peer` to, or promoting it in, the current `region`."""
    return f"add-peer/{region.region_id}/{peer.peer_id}/{peer.role.value}/{region.epoch.conf_version}"


def removal_id(region: Region, peer: Peer) -> str:
    """Return the transition id for removing `peer` from the current `region`."""
    return f"remove-peer/{region.region_id}/{peer.peer_id}/{region.epoch.conf_version}"


def swap_id(region_id: int, conf_version: int) -> str:
    """Return the transition id for the swap of voters that begins at this `conf_version`."""
    return f"swap-voters/{region_id}/{conf_version}"


def split_id(region: Region, split_key: bytes) -> str:
    """Return the transition id for splitting the current `region` at `split_key`."""
    return f"split/{region.region_id}/{region.epoch.version}/{split_key.hex()[:512]}"


def merge_id(target: Region, source: Region) -> str:
    """Return the transition id for merging the current `source` into the current `target`."""
    return f"merge/{target.region_id}/{source.region_id}/{target.epoch.version}/{source.epoch.version}"
