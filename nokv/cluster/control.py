"""The messages between stores and coordinators, as dataclasses. This module is pure.

A store reports its own state, the regions that it leads, and the outcomes of the operations that the coordinator
requested. The coordinator answers with operations and with the safe points of garbage collection, and says which
process owns a store id. The names of the cluster's formats are here too, because all kinds of processes compare them.

An *incarnation* is the number of one start of a store, which the meta-root records. An *era* is one coordinator's
tenure of the lease. A *move* is a series of operations that takes a region's replicas to other stores.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from nokv.errors import MemberRefused
from nokv.rpc.region import Peer, Region, Store

NO_TIMESTAMPS = "this store gets no timestamps, because none of the coordinators that it reaches holds the lease"
"""The problem that every store reports while the cluster has no lease holder."""
STORE_SILENT_MS = 5_000
"""A store counts as running until no coordinator has had a heartbeat from it for this long."""

FORMATS = ("cluster-v2", "cluster-v3", "cluster-v4", "cluster-v5")
"""The formats that clusters have been stored in, oldest first. Each includes those before it."""
NEWEST_FORMAT = FORMATS[-1]
"""The only format in which servers serve. A cluster is *converted* once its rooted log has recorded this one."""
PREVIOUS_RELEASE = "0.10.0"
"""The oldest release whose servers can be in one cluster with those of this release."""


def is_too_old(version: str) -> bool:
    """Return True for a release before PREVIOUS_RELEASE. The first releases report an empty version."""
    return _major_and_minor(version) < _major_and_minor(PREVIOUS_RELEASE)


def _major_and_minor(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:2]]


def no_rolling_upgrade(process: str) -> MemberRefused:
    """Return the error for a process of this release that meets `process`, whose release is too old."""
    return MemberRefused(
        f"{process} runs an earlier release than {PREVIOUS_RELEASE}, and this release cannot run beside it",
        hint="stop every process of the cluster, and then start them all with this release. To upgrade without a stop, "
        f"first upgrade to {PREVIOUS_RELEASE}, as its manual describes",
    )


def no_way_back(process: str) -> MemberRefused:
    """Return the error for `process`, whose release is too old for a cluster that has been upgraded."""
    return MemberRefused(
        f"the cluster has been upgraded, and {process} runs an earlier release than {PREVIOUS_RELEASE}",
        hint="upgrade it to the release of the other servers, and start it again on the same directory",
    )


@dataclass(frozen=True, slots=True, order=True)
class Reach:
    """The number of stores that reach a coordinator, and of those that do so at the address that it advertises."""

    stores: int = 0
    advertised: int = 0

    @property
    def is_whole(self) -> bool:
        """True if a store reaches the coordinator, and none of those that do has failed at its advertised address."""
        return 0 < self.stores == self.advertised


@dataclass(frozen=True, slots=True)
class OperationOutcome:
    """The outcome of an operation: applied, refused, expired, throttled, stale or unknown."""

    operation_id: int
    outcome: str
    detail: str = ""


@dataclass(frozen=True, slots=True)
class CatchUpProgress:
    """The sizes of the snapshots with which a store catches up. All fields are 0 while it needs none."""

    done_bytes: int = 0
    left_bytes: int = 0
    left_s: int = 0
    """The time that the rest takes at the rate so far, or 0 while nothing has arrived."""


@dataclass(frozen=True, slots=True)
class ReplicaProblem:
    """A replica that does not vote or serve, and why, in a sentence."""

    region_id: int
    peer_id: int
    detail: str


@dataclass(slots=True)
class StoreReport:
    """The content of a store's heartbeat. It describes the current state, and is never stored as cluster metadata."""

    store: Store
    region_count: int = 0
    leader_count: int = 0
    used_bytes: int = 0
    mode: str = "cluster"  # the mode of the store's directory
    outcomes: tuple[OperationOutcome, ...] = ()
    incarnation: int = 0
    problems: tuple[ReplicaProblem, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    drains: bool = False
    """True if the store gives its replicas away."""
    cpu_percent: int | None = None
    """How busy the store's event loop has been recently, if it knows that yet. At 100, it can do no more work."""
    disk_free_bytes: int = 0
    disk_size_bytes: int = 0
    """The size of the store's disk, or 0 if the store has not measured it."""
    number: int = 0
    """The heartbeat's number. The store's directory has recorded it, so a copy with a lower number is outdated."""
    operations_per_s: int | None = None
    """The load of all regions that the store leads, or None if it is not known."""
    sync_us: int = 0
    """The usual time of a sync of its log, or 0 if that is not known."""
    part_bytes: int = 0
    """The store copies a larger region in parts, which join again. It is 0 if no region grows beyond a part."""
    version: str = ""
    """The store's release. It is empty for 0.10.0, which cannot read the fences of declared families."""


@dataclass(frozen=True, slots=True)
class LeaderReport:
    """The current state of a region that this store leads."""

    region: Region
    leader: Peer
    term: int
    applied_index: int
    used_bytes: int = 0
    """An estimate, like `keys`, of the region's data in this store's tables."""
    keys: int = 0
    reads_per_s: int = 0
    """An estimate, like `writes_per_s`, of the keys and scans that clients request from this leader."""
    writes_per_s: int = 0
    unmeasured: bool = False
    """True if the leader has not measured the region's present range yet, so that the size may be far off."""


@dataclass(slots=True)
class StoreOperation:
    """A coordinator's request to a store: transfer-leader, add-learner, promote, swap-voters or remove-peer.

    A new learner has no peer id yet, and `target_store` is the store that will host it.
    """

    operation_id: int
    kind: str
    region_id: int
    target_peer_id: int
    deadline_ms: int = 0  # a Unix time
    era: int = 0
    target_store: int = 0
    reason: str = ""
    destination: tuple[int, ...] = ()
    """For add-learner and swap-voters, the stores that are to have the voters."""
    conf_version: int = 0
    """For a step of a move, the region's conf_version when the step was chosen. Otherwise it is 0."""


@dataclass(frozen=True, slots=True)
class StoreRecord:
    """The information that the meta-root and the coordinators have about a store id.

    `incarnation` is 0 if the store has never started in a cluster with an id. `heard_ms` is the time since a
    coordinator last received, or may have received, its heartbeat, or None if that is unknown.
    """

    cluster_id: str
    incarnation: int = 0
    token: str = ""
    address: str = ""
    heard_ms: int | None = None
    is_converted: bool = False
    """True if the cluster has the newest format."""
    has_old_coordinator: bool = False
    """True if a coordinator has answered whose release is too old to run beside this one."""
    heartbeat_number: int = 0
    """The highest number that a coordinator has seen in a heartbeat of this incarnation, or 0."""
    lost: bool = False
    """True if the store was declared lost, and has not started since."""
    forgotten_starts: int = 0
    """An upper bound on the incarnations that a recovery of the meta-root has lost."""


def declared_lost(store_id: int) -> MemberRefused:
    """Return the error that ends a process whose store was declared lost while it ran."""
    return MemberRefused(
        f"store {store_id} was declared lost, and regions have been recovered without it",
        hint="start it again while a coordinator answers; it then deletes its replicas of those regions",
    )


class RangeHistory(NamedTuple):
    """The keys of [low, high) keep every version after `after_ts`. An empty `high` means no bound."""

    low: bytes
    high: bytes
    after_ts: int


class RangeSafePoints(NamedTuple):
    """A timestamp for each key, below which its old versions may go.

    That is the lowest of `timestamp` and those of the `kept` ranges that contain the key.
    """

    timestamp: int = 0
    kept: tuple[RangeHistory, ...] = ()
