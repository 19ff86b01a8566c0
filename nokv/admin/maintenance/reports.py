"""The records that this package returns. They are ordinary dicts, whose keys are the fields of `--json`. Pure.

Scripts read that output, so a key is never renamed or removed. The classes only let a type checker compare the code
that builds a record with the code that prints it. A class whose name ends in `Row` is a part of a larger record, and a
private one holds the keys that several records share.
"""

from typing import Literal, NotRequired, Required, TypedDict

from nokv.api.hints import Hint


# -- regions ----------------------------------------------------------------------------------------------------------
class EpochRow(TypedDict):
    conf_version: int
    version: int


class PeerId(TypedDict):
    peer_id: int
    store_id: int


class PeerRow(PeerId):
    name: str
    role: str
    voter: bool
    there: NotRequired[bool]  # This and the next are only in a health report.
    behind: NotRequired[int | None]


class _Region(TypedDict):
    id: int
    start_key: bytes
    end_key: bytes
    boundary: str
    epoch: EpochRow
    state: str
    leader_peer: int | None
    peers: list[PeerRow]
    majority: NotRequired[bool]  # This and the following are only in a health report.
    term: NotRequired[int | None]
    used_bytes: NotRequired[int]
    keys: NotRequired[int]
    reads_per_s: NotRequired[int]
    writes_per_s: NotRequired[int]


class RegionRow(_Region):
    leader: PeerId | None


class NamedRegionRow(_Region):
    leader: str | None  # a process name, such as "store-1"


class Split(TypedDict):
    region: RegionRow
    child: RegionRow
    split_key: bytes


class Merge(TypedDict):
    region: RegionRow
    merged: int  # the id that is gone


class ReplicaCheck(TypedDict):
    store_id: int
    digest: str | None
    keys: int | None
    applied_index: int | None
    error: str


class RegionCheck(TypedDict):
    id: int
    state: Literal["equal", "different", "not compared"]
    applied_index: int | None
    differs: list[int]
    replicas: list[ReplicaCheck]


class Check(TypedDict):
    """The result of comparing the digests of replicas."""

    ok: bool
    regions: list[RegionCheck]


# -- health -----------------------------------------------------------------------------------------------------------
class RootRow(TypedDict):
    id: int
    address: str
    state: Literal["up", "silent"]
    leads: bool
    votes: bool


class CoordinatorRow(TypedDict):
    address: str
    lease_holder: bool
    error: str | None


class StoreRow(TypedDict):
    id: int
    address: str
    state: str
    silent_s: int | None
    regions: int
    leaders: int
    used_bytes: int
    drains: bool
    zone: str
    problems: list[str]


class OperationRow(TypedDict):
    id: int
    kind: str
    region: int
    store: int
    reason: str
    for_s: int


class Verdict(TypedDict):
    """The findings of a health check."""

    problems: list[str]  # missing processes first, and then the worst
    warnings: list[str]  # those problems that do not go away by waiting, and then risks that are no problems


class _Cluster(Verdict):
    healthy: bool
    next: list[Hint]  # the commands to run next, in the order of the problems
    root_leader: str | None
    lease_holder: str | None
    meta_roots: list[RootRow]
    stores: list[StoreRow]
    operations: list[OperationRow]


class Health(_Cluster):
    """The result of `health.judge`. `source` is "stores" if no coordinator has answered."""

    disrupted: bool  # True if some requests fail now
    source: Literal["truth", "stores"]
    degraded: str
    coordinators: list[CoordinatorRow]
    regions: list[RegionRow]


class Overview(_Cluster):
    """A health report in which each region names its leader's process."""

    regions: list[NamedRegionRow]


class Regions(TypedDict):
    source: str
    regions: list[RegionRow]
    workdir: NotRequired[str]  # Regions that were read from a store's directory have this, and none of the following.
    degraded: NotRequired[str]
    problems: NotRequired[list[str]]
    operations: NotRequired[list[OperationRow]]


class Stores(TypedDict):
    problems: list[str]
    stores: list[StoreRow]
    operations: list[OperationRow]


# -- one store --------------------------------------------------------------------------------------------------------
class AdmissionRow(TypedDict):
    kind: str
    outcome: str
    region_id: int
    time_ms: int
    detail: str


class WaitingWritesRow(TypedDict):
    region_id: int
    state: str
    requests: int


class TopologyRow(TypedDict):
    transition_id: str
    kind: str
    region_id: int
    outcome: str
    publish: str
    publish_attempts: int
    detail: str
    time_ms: int


class MoveRow(TypedDict):
    region_id: int
    store_ids: list[int]
    stuck: bool
    text: str


class RestartRow(TypedDict):
    state: str
    region_count: int
    raft_group_count: int
    missing_raft_pointers: list[int]
    pending_root_events: int


class Execution(TypedDict):
    """The status that one store reports of itself, for `nokv execution`."""

    address: str
    store_id: int
    mode: str
    problems: list[str]
    last_admission: list[AdmissionRow]
    waiting_writes: list[WaitingWritesRow]
    topology: list[TopologyRow]
    moves: list[MoveRow]
    restart: RestartRow
    regions: list[RegionRow]
    leader_region_ids: list[int]


class StoreReplacement(TypedDict, total=False):
    """A dry run has `effect` instead of `removed`, `replicas` and `regions`."""

    store_id: int
    removed: bool
    replicas: int
    regions: list[int]
    dry_run: bool
    effect: str


class Repaired(TypedDict):
    """The result of a repair: the wanted number of replicas, and the ids of the regions that have changed."""

    replicas: int
    regions: list[int]


class Drain(TypedDict):
    """The data that a draining store still holds. `obstacle` says why its replicas cannot move, or is empty."""

    store_id: int
    drains: bool
    regions: int
    used_bytes: int
    obstacle: str


# -- the meta-root ----------------------------------------------------------------------------------------------------
# These mirror protobuf messages, which leave out a field that has its default value.
class Token(TypedDict, total=False):
    """A position in the rooted log."""

    term: int
    index: int
    revision: int


class Release(TypedDict, total=False):
    """The version of a process, the formats that it supports, and those that it knows to be switched on."""

    version: str
    formats: list[str]
    enabled: list[str]


class RootPeer(TypedDict, total=False):
    node_id: int
    peer_id: int
    address: str
    directory: str


class RootMember(TypedDict, total=False):
    node_id: int
    address: str
    voter: bool
    peer_id: int
    match_index: int
    active: bool


class RootMembers(TypedDict):
    cluster_id: str
    leader_id: int
    members: list[RootMember]
    next: str
    done: NotRequired[str]


class _Answer(TypedDict, total=False):
    """The status of a meta-root or a coordinator. One that did not answer has only `address` and `error`."""

    address: Required[str]
    error: str
    cluster_id: str
    format: int
    release: Release


class RootStatus(_Answer, total=False):
    node_id: int
    leader_id: int
    leader_address: str
    term: int
    commit_index: int
    applied_index: int
    last: Token
    members: list[RootMember]
    first_revision: int
    standing: str
    reason: str
    directory: str
    peer_id: int
    last_index: int
    last_term: int
    roots: list[RootPeer]
    copied: bool
    founders: list[RootPeer]
    incarnations: dict[str, int]


class RootEventRow(TypedDict, total=False):
    """The fields that all events of the rooted log have. Each kind adds some of the message `RootEvent`."""

    kind: str
    token: Token
    time_ms: int
    author: str
    summary: str  # Only in the row that stands for a run of routine events.


class TruthSource(TypedDict, total=False):
    source: Required[Literal["running", "stopped"]]
    node_id: int
    members: list[int]
    undecided: int
    damage: list[str]


class RootRecovery(TypedDict):
    node_id: NotRequired[int]
    cluster_id: str
    keeps: list[str]
    loses: list[str]


# -- coordinators -----------------------------------------------------------------------------------------------------
class LeaseRow(TypedDict, total=False):
    holder: str
    era: int
    lease_until_ms: int
    sealed: bool
    address: str
    lease_ttl_ms: int
    released: bool
    confirmed: bool
    id_frontier: int
    tso_frontier: int
    incarnation: str
    revision: int
    unended_era: int
    reattached: bool


class ViewRow(TypedDict, total=False):
    served: Token
    current: Token
    root_lag: int
    degraded: str
    served_by_lease_holder: bool
    source: str
    catch_up: str
    freshness: str
    cluster_id: str
    coordinators: list[str]


class CoordinatorStatus(_Answer, total=False):
    coordinator_id: str
    lease_holder: bool
    lease: LeaseRow
    view: ViewRow
    id_next: int
    tso_last: int
    reads_served: int
    region_count: int
    store_count: int
    operations_pending: int
    operations_issued: int
    operations_ended: dict[str, int]
    meta_roots: list[RootPeer]
    operations: list[dict[str, object]]
    replicas: int
    replicas_up_to: bool
    awaits_conversion: bool
    rooted_replicas: int
    coordinators: list[str]
    reach: dict[str, int]
    clients: list[dict[str, object]]


class Leases(TypedDict):
    problems: list[str]
    coordinators: list[CoordinatorStatus]


# -- upgrades ---------------------------------------------------------------------------------------------------------
class FormatRow(TypedDict):
    format: str
    enabled: bool
    blockers: list[str]


class ReleaseRow(TypedDict):
    name: str
    role: str
    address: str
    release: str | None  # None if the process does not answer
    formats: list[str]
    formats_enabled: list[str]
    error: NotRequired[str]
    enabled: NotRequired[bool]


class UpgradeStatus(FormatRow):
    """The inherited keys describe the newest format."""

    missing: list[str]  # the names of the silent processes that a conversion waits for
    formats: list[FormatRow]
    processes: list[ReleaseRow]
