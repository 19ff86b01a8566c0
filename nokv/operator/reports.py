"""The records that `nokv.operator` returns. They are plain dicts, whose keys are the fields of `--json`. Pure."""

from typing import Literal, NotRequired, TypedDict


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
    problems: list[str]  # the worst first
    warnings: list[str]  # those problems that do not go away by waiting


class _Cluster(Verdict):
    healthy: bool
    root_leader: str | None
    lease_holder: str | None
    meta_roots: list[RootRow]
    stores: list[StoreRow]
    operations: list[OperationRow]


class Health(_Cluster):
    source: Literal["truth", "stores"]
    degraded: str
    coordinators: list[CoordinatorRow]
    regions: list[RegionRow]


class Overview(_Cluster):
    next: list[str]  # commands that fix the problems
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


class TopologyRow(TypedDict):
    transition_id: str
    kind: str
    region_id: int
    outcome: str
    publish: str
    publish_attempts: int
    detail: str
    time_ms: int


class RestartRow(TypedDict):
    state: str
    region_count: int
    raft_group_count: int
    missing_raft_pointers: list[int]
    pending_root_events: int


class Execution(TypedDict):
    address: str
    store_id: int
    mode: str
    problems: list[str]
    last_admission: list[AdmissionRow]
    topology: list[TopologyRow]
    restart: RestartRow
    regions: list[RegionRow]
    leader_region_ids: list[int]


class Drain(TypedDict):
    store_id: int
    drains: bool
    regions: int
    used_bytes: int
    obstacle: str


# -- the meta-root ----------------------------------------------------------------------------------------------------
class RootRecovery(TypedDict):
    node_id: NotRequired[int]
    cluster_id: str
    keeps: list[str]
    loses: list[str]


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
    formats: list[FormatRow]
    processes: list[ReleaseRow]
