from nokv.pb import diagnostics_pb2 as _diagnostics_pb2
from nokv.pb import meta_pb2 as _meta_pb2
from nokv.pb import raft_pb2 as _raft_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RegionStatusRequest(_message.Message):
    __slots__ = ("region_id",)
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    def __init__(self, region_id: _Optional[int] = ...) -> None: ...

class RegionStatusResponse(_message.Message):
    __slots__ = ("hosted", "region", "local_peer_id", "leader_peer_id", "leader_store_id", "leader_address", "term", "commit_index", "applied_index", "applied_term", "progress", "mode", "used_bytes", "keys", "merged_into", "operations_per_s", "activity")
    HOSTED_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    LOCAL_PEER_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_PEER_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_STORE_ID_FIELD_NUMBER: _ClassVar[int]
    LEADER_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_TERM_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    MERGED_INTO_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_PER_S_FIELD_NUMBER: _ClassVar[int]
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    hosted: bool
    region: _meta_pb2.Region
    local_peer_id: int
    leader_peer_id: int
    leader_store_id: int
    leader_address: str
    term: int
    commit_index: int
    applied_index: int
    applied_term: int
    progress: _containers.RepeatedCompositeFieldContainer[PeerProgress]
    mode: str
    used_bytes: int
    keys: int
    merged_into: int
    operations_per_s: int
    activity: RegionActivity
    def __init__(self, hosted: _Optional[bool] = ..., region: _Optional[_Union[_meta_pb2.Region, _Mapping]] = ..., local_peer_id: _Optional[int] = ..., leader_peer_id: _Optional[int] = ..., leader_store_id: _Optional[int] = ..., leader_address: _Optional[str] = ..., term: _Optional[int] = ..., commit_index: _Optional[int] = ..., applied_index: _Optional[int] = ..., applied_term: _Optional[int] = ..., progress: _Optional[_Iterable[_Union[PeerProgress, _Mapping]]] = ..., mode: _Optional[str] = ..., used_bytes: _Optional[int] = ..., keys: _Optional[int] = ..., merged_into: _Optional[int] = ..., operations_per_s: _Optional[int] = ..., activity: _Optional[_Union[RegionActivity, _Mapping]] = ...) -> None: ...

class RegionActivity(_message.Message):
    __slots__ = ("reads_per_s", "writes_per_s", "unflushed_bytes", "unflushed_keys")
    READS_PER_S_FIELD_NUMBER: _ClassVar[int]
    WRITES_PER_S_FIELD_NUMBER: _ClassVar[int]
    UNFLUSHED_BYTES_FIELD_NUMBER: _ClassVar[int]
    UNFLUSHED_KEYS_FIELD_NUMBER: _ClassVar[int]
    reads_per_s: int
    writes_per_s: int
    unflushed_bytes: int
    unflushed_keys: int
    def __init__(self, reads_per_s: _Optional[int] = ..., writes_per_s: _Optional[int] = ..., unflushed_bytes: _Optional[int] = ..., unflushed_keys: _Optional[int] = ...) -> None: ...

class PeerProgress(_message.Message):
    __slots__ = ("peer_id", "state", "match_index", "next_index", "learner", "active")
    PEER_ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    MATCH_INDEX_FIELD_NUMBER: _ClassVar[int]
    NEXT_INDEX_FIELD_NUMBER: _ClassVar[int]
    LEARNER_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_FIELD_NUMBER: _ClassVar[int]
    peer_id: int
    state: str
    match_index: int
    next_index: int
    learner: bool
    active: bool
    def __init__(self, peer_id: _Optional[int] = ..., state: _Optional[str] = ..., match_index: _Optional[int] = ..., next_index: _Optional[int] = ..., learner: _Optional[bool] = ..., active: _Optional[bool] = ...) -> None: ...

class AddPeerRequest(_message.Message):
    __slots__ = ("region_id", "peer", "store_address", "destination")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    STORE_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    DESTINATION_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    peer: _meta_pb2.Peer
    store_address: str
    destination: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, region_id: _Optional[int] = ..., peer: _Optional[_Union[_meta_pb2.Peer, _Mapping]] = ..., store_address: _Optional[str] = ..., destination: _Optional[_Iterable[int]] = ...) -> None: ...

class PromotePeerRequest(_message.Message):
    __slots__ = ("region_id", "peer_id")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_ID_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    peer_id: int
    def __init__(self, region_id: _Optional[int] = ..., peer_id: _Optional[int] = ...) -> None: ...

class SwapVotersRequest(_message.Message):
    __slots__ = ("region_id", "store_ids", "conf_version")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    STORE_IDS_FIELD_NUMBER: _ClassVar[int]
    CONF_VERSION_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    store_ids: _containers.RepeatedScalarFieldContainer[int]
    conf_version: int
    def __init__(self, region_id: _Optional[int] = ..., store_ids: _Optional[_Iterable[int]] = ..., conf_version: _Optional[int] = ...) -> None: ...

class RemovePeerRequest(_message.Message):
    __slots__ = ("region_id", "peer_id")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_ID_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    peer_id: int
    def __init__(self, region_id: _Optional[int] = ..., peer_id: _Optional[int] = ...) -> None: ...

class TransferLeaderRequest(_message.Message):
    __slots__ = ("region_id", "peer_id", "reason")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    peer_id: int
    reason: str
    def __init__(self, region_id: _Optional[int] = ..., peer_id: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class MembershipResponse(_message.Message):
    __slots__ = ("region",)
    REGION_FIELD_NUMBER: _ClassVar[int]
    region: _meta_pb2.Region
    def __init__(self, region: _Optional[_Union[_meta_pb2.Region, _Mapping]] = ...) -> None: ...

class SplitRegionRequest(_message.Message):
    __slots__ = ("region_id", "key", "for_copy")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    FOR_COPY_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    key: bytes
    for_copy: bool
    def __init__(self, region_id: _Optional[int] = ..., key: _Optional[bytes] = ..., for_copy: _Optional[bool] = ...) -> None: ...

class SplitRegionResponse(_message.Message):
    __slots__ = ("region", "child")
    REGION_FIELD_NUMBER: _ClassVar[int]
    CHILD_FIELD_NUMBER: _ClassVar[int]
    region: _meta_pb2.Region
    child: _meta_pb2.Region
    def __init__(self, region: _Optional[_Union[_meta_pb2.Region, _Mapping]] = ..., child: _Optional[_Union[_meta_pb2.Region, _Mapping]] = ...) -> None: ...

class MergeRegionsRequest(_message.Message):
    __slots__ = ("target_id", "source_id")
    TARGET_ID_FIELD_NUMBER: _ClassVar[int]
    SOURCE_ID_FIELD_NUMBER: _ClassVar[int]
    target_id: int
    source_id: int
    def __init__(self, target_id: _Optional[int] = ..., source_id: _Optional[int] = ...) -> None: ...

class RegionDigestRequest(_message.Message):
    __slots__ = ("region_id", "at_least_applied_index", "timeout_ms", "at_index")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    AT_INDEX_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    at_least_applied_index: int
    timeout_ms: int
    at_index: int
    def __init__(self, region_id: _Optional[int] = ..., at_least_applied_index: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., at_index: _Optional[int] = ...) -> None: ...

class RegionDigestResponse(_message.Message):
    __slots__ = ("digest", "keys", "bytes", "applied_index")
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    digest: str
    keys: int
    bytes: int
    applied_index: int
    def __init__(self, digest: _Optional[str] = ..., keys: _Optional[int] = ..., bytes: _Optional[int] = ..., applied_index: _Optional[int] = ...) -> None: ...

class RangeChecksumRequest(_message.Message):
    __slots__ = ("region_id", "start_key", "end_key", "read_ts", "expired_ms", "at_least_applied_index")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    READ_TS_FIELD_NUMBER: _ClassVar[int]
    EXPIRED_MS_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    start_key: bytes
    end_key: bytes
    read_ts: int
    expired_ms: int
    at_least_applied_index: int
    def __init__(self, region_id: _Optional[int] = ..., start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., read_ts: _Optional[int] = ..., expired_ms: _Optional[int] = ..., at_least_applied_index: _Optional[int] = ...) -> None: ...

class RangeChecksumResponse(_message.Message):
    __slots__ = ("promoted", "visible", "next_key", "applied_index", "collected_ts", "time_ms")
    class Checksum(_message.Message):
        __slots__ = ("value", "keys", "size")
        VALUE_FIELD_NUMBER: _ClassVar[int]
        KEYS_FIELD_NUMBER: _ClassVar[int]
        SIZE_FIELD_NUMBER: _ClassVar[int]
        value: int
        keys: int
        size: int
        def __init__(self, value: _Optional[int] = ..., keys: _Optional[int] = ..., size: _Optional[int] = ...) -> None: ...
    PROMOTED_FIELD_NUMBER: _ClassVar[int]
    VISIBLE_FIELD_NUMBER: _ClassVar[int]
    NEXT_KEY_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    COLLECTED_TS_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    promoted: RangeChecksumResponse.Checksum
    visible: RangeChecksumResponse.Checksum
    next_key: bytes
    applied_index: int
    collected_ts: int
    time_ms: int
    def __init__(self, promoted: _Optional[_Union[RangeChecksumResponse.Checksum, _Mapping]] = ..., visible: _Optional[_Union[RangeChecksumResponse.Checksum, _Mapping]] = ..., next_key: _Optional[bytes] = ..., applied_index: _Optional[int] = ..., collected_ts: _Optional[int] = ..., time_ms: _Optional[int] = ...) -> None: ...

class ReachStoreRequest(_message.Message):
    __slots__ = ("address", "store_id")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    address: str
    store_id: int
    def __init__(self, address: _Optional[str] = ..., store_id: _Optional[int] = ...) -> None: ...

class ReachStoreResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DrainStoreRequest(_message.Message):
    __slots__ = ("undo",)
    UNDO_FIELD_NUMBER: _ClassVar[int]
    undo: bool
    def __init__(self, undo: _Optional[bool] = ...) -> None: ...

class DrainStoreResponse(_message.Message):
    __slots__ = ("drains", "regions", "used_bytes")
    DRAINS_FIELD_NUMBER: _ClassVar[int]
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    drains: bool
    regions: int
    used_bytes: int
    def __init__(self, drains: _Optional[bool] = ..., regions: _Optional[int] = ..., used_bytes: _Optional[int] = ...) -> None: ...

class PrepareTargetRequest(_message.Message):
    __slots__ = ("region", "peer", "stores")
    REGION_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    STORES_FIELD_NUMBER: _ClassVar[int]
    region: _meta_pb2.Region
    peer: _meta_pb2.Peer
    stores: _containers.RepeatedCompositeFieldContainer[_meta_pb2.Store]
    def __init__(self, region: _Optional[_Union[_meta_pb2.Region, _Mapping]] = ..., peer: _Optional[_Union[_meta_pb2.Peer, _Mapping]] = ..., stores: _Optional[_Iterable[_Union[_meta_pb2.Store, _Mapping]]] = ...) -> None: ...

class PrepareTargetResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ExportSnapshotRequest(_message.Message):
    __slots__ = ("region_id",)
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    def __init__(self, region_id: _Optional[int] = ...) -> None: ...

class ExpiriesRequest(_message.Message):
    __slots__ = ("region_id", "start_key", "end_key", "read_ts", "more_keys")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    READ_TS_FIELD_NUMBER: _ClassVar[int]
    MORE_KEYS_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    start_key: bytes
    end_key: bytes
    read_ts: int
    more_keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, region_id: _Optional[int] = ..., start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., read_ts: _Optional[int] = ..., more_keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Expiry(_message.Message):
    __slots__ = ("key", "expires_at_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    expires_at_ms: int
    def __init__(self, key: _Optional[bytes] = ..., expires_at_ms: _Optional[int] = ...) -> None: ...

class ExpiriesResponse(_message.Message):
    __slots__ = ("found", "next_key", "covers_more_keys")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    NEXT_KEY_FIELD_NUMBER: _ClassVar[int]
    COVERS_MORE_KEYS_FIELD_NUMBER: _ClassVar[int]
    found: _containers.RepeatedCompositeFieldContainer[Expiry]
    next_key: bytes
    covers_more_keys: bool
    def __init__(self, found: _Optional[_Iterable[_Union[Expiry, _Mapping]]] = ..., next_key: _Optional[bytes] = ..., covers_more_keys: _Optional[bool] = ...) -> None: ...

class ExecutionStatusRequest(_message.Message):
    __slots__ = ("region_id", "transition_id", "brief")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    TRANSITION_ID_FIELD_NUMBER: _ClassVar[int]
    BRIEF_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    transition_id: str
    brief: bool
    def __init__(self, region_id: _Optional[int] = ..., transition_id: _Optional[str] = ..., brief: _Optional[bool] = ...) -> None: ...

class StoreFigures(_message.Message):
    __slots__ = ("reads", "writes", "latencies_us", "compacted_bytes", "disk_bytes", "lags", "disk_free_bytes", "disk_size_bytes", "memory_bytes")
    class LatenciesUsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    READS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    LATENCIES_US_FIELD_NUMBER: _ClassVar[int]
    COMPACTED_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_BYTES_FIELD_NUMBER: _ClassVar[int]
    LAGS_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    reads: int
    writes: int
    latencies_us: _containers.ScalarMap[int, int]
    compacted_bytes: int
    disk_bytes: int
    lags: _containers.RepeatedCompositeFieldContainer[ReplicaLag]
    disk_free_bytes: int
    disk_size_bytes: int
    memory_bytes: int
    def __init__(self, reads: _Optional[int] = ..., writes: _Optional[int] = ..., latencies_us: _Optional[_Mapping[int, int]] = ..., compacted_bytes: _Optional[int] = ..., disk_bytes: _Optional[int] = ..., lags: _Optional[_Iterable[_Union[ReplicaLag, _Mapping]]] = ..., disk_free_bytes: _Optional[int] = ..., disk_size_bytes: _Optional[int] = ..., memory_bytes: _Optional[int] = ...) -> None: ...

class ReplicaLag(_message.Message):
    __slots__ = ("region_id", "store_id", "entries")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    store_id: int
    entries: int
    def __init__(self, region_id: _Optional[int] = ..., store_id: _Optional[int] = ..., entries: _Optional[int] = ...) -> None: ...

class Admission(_message.Message):
    __slots__ = ("kind", "outcome", "region_id", "time_ms", "detail")
    KIND_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    kind: str
    outcome: str
    region_id: int
    time_ms: int
    detail: str
    def __init__(self, kind: _Optional[str] = ..., outcome: _Optional[str] = ..., region_id: _Optional[int] = ..., time_ms: _Optional[int] = ..., detail: _Optional[str] = ...) -> None: ...

class Topology(_message.Message):
    __slots__ = ("transition_id", "kind", "region_id", "outcome", "publish", "detail", "time_ms", "publish_attempts")
    TRANSITION_ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    PUBLISH_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    PUBLISH_ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    transition_id: str
    kind: str
    region_id: int
    outcome: str
    publish: str
    detail: str
    time_ms: int
    publish_attempts: int
    def __init__(self, transition_id: _Optional[str] = ..., kind: _Optional[str] = ..., region_id: _Optional[int] = ..., outcome: _Optional[str] = ..., publish: _Optional[str] = ..., detail: _Optional[str] = ..., time_ms: _Optional[int] = ..., publish_attempts: _Optional[int] = ...) -> None: ...

class RestartPosture(_message.Message):
    __slots__ = ("state", "region_count", "raft_group_count", "missing_raft_pointers", "pending_root_events")
    STATE_FIELD_NUMBER: _ClassVar[int]
    REGION_COUNT_FIELD_NUMBER: _ClassVar[int]
    RAFT_GROUP_COUNT_FIELD_NUMBER: _ClassVar[int]
    MISSING_RAFT_POINTERS_FIELD_NUMBER: _ClassVar[int]
    PENDING_ROOT_EVENTS_FIELD_NUMBER: _ClassVar[int]
    state: str
    region_count: int
    raft_group_count: int
    missing_raft_pointers: _containers.RepeatedScalarFieldContainer[int]
    pending_root_events: int
    def __init__(self, state: _Optional[str] = ..., region_count: _Optional[int] = ..., raft_group_count: _Optional[int] = ..., missing_raft_pointers: _Optional[_Iterable[int]] = ..., pending_root_events: _Optional[int] = ...) -> None: ...

class ExecutionStatusResponse(_message.Message):
    __slots__ = ("store_id", "mode", "last_admission", "topology", "restart", "regions", "leader_region_ids", "incarnation", "cluster_id", "problems", "token", "newest_timestamp", "leaderless_region_ids", "waiting", "starts_known", "figures", "release", "overloaded", "unserved", "snapshot_bytes_owed", "catch_up", "waiting_writes", "heard_fence")
    class StartsKnownEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class SnapshotBytesOwedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    LAST_ADMISSION_FIELD_NUMBER: _ClassVar[int]
    TOPOLOGY_FIELD_NUMBER: _ClassVar[int]
    RESTART_FIELD_NUMBER: _ClassVar[int]
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    LEADER_REGION_IDS_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    NEWEST_TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    LEADERLESS_REGION_IDS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    STARTS_KNOWN_FIELD_NUMBER: _ClassVar[int]
    FIGURES_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    OVERLOADED_FIELD_NUMBER: _ClassVar[int]
    UNSERVED_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_BYTES_OWED_FIELD_NUMBER: _ClassVar[int]
    CATCH_UP_FIELD_NUMBER: _ClassVar[int]
    WAITING_WRITES_FIELD_NUMBER: _ClassVar[int]
    HEARD_FENCE_FIELD_NUMBER: _ClassVar[int]
    store_id: int
    mode: str
    last_admission: _containers.RepeatedCompositeFieldContainer[Admission]
    topology: _containers.RepeatedCompositeFieldContainer[Topology]
    restart: RestartPosture
    regions: _containers.RepeatedCompositeFieldContainer[_meta_pb2.Region]
    leader_region_ids: _containers.RepeatedScalarFieldContainer[int]
    incarnation: int
    cluster_id: str
    problems: _containers.RepeatedScalarFieldContainer[str]
    token: str
    newest_timestamp: int
    leaderless_region_ids: _containers.RepeatedScalarFieldContainer[int]
    waiting: _containers.RepeatedCompositeFieldContainer[_meta_pb2.Region]
    starts_known: _containers.ScalarMap[int, int]
    figures: StoreFigures
    release: _meta_pb2.Release
    overloaded: bool
    unserved: _containers.RepeatedCompositeFieldContainer[_meta_pb2.Region]
    snapshot_bytes_owed: _containers.ScalarMap[int, int]
    catch_up: CatchUp
    waiting_writes: _containers.RepeatedCompositeFieldContainer[WaitingWrites]
    heard_fence: int
    def __init__(self, store_id: _Optional[int] = ..., mode: _Optional[str] = ..., last_admission: _Optional[_Iterable[_Union[Admission, _Mapping]]] = ..., topology: _Optional[_Iterable[_Union[Topology, _Mapping]]] = ..., restart: _Optional[_Union[RestartPosture, _Mapping]] = ..., regions: _Optional[_Iterable[_Union[_meta_pb2.Region, _Mapping]]] = ..., leader_region_ids: _Optional[_Iterable[int]] = ..., incarnation: _Optional[int] = ..., cluster_id: _Optional[str] = ..., problems: _Optional[_Iterable[str]] = ..., token: _Optional[str] = ..., newest_timestamp: _Optional[int] = ..., leaderless_region_ids: _Optional[_Iterable[int]] = ..., waiting: _Optional[_Iterable[_Union[_meta_pb2.Region, _Mapping]]] = ..., starts_known: _Optional[_Mapping[int, int]] = ..., figures: _Optional[_Union[StoreFigures, _Mapping]] = ..., release: _Optional[_Union[_meta_pb2.Release, _Mapping]] = ..., overloaded: _Optional[bool] = ..., unserved: _Optional[_Iterable[_Union[_meta_pb2.Region, _Mapping]]] = ..., snapshot_bytes_owed: _Optional[_Mapping[int, int]] = ..., catch_up: _Optional[_Union[CatchUp, _Mapping]] = ..., waiting_writes: _Optional[_Iterable[_Union[WaitingWrites, _Mapping]]] = ..., heard_fence: _Optional[int] = ...) -> None: ...

class WaitingWrites(_message.Message):
    __slots__ = ("region_id", "state", "requests")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    state: str
    requests: int
    def __init__(self, region_id: _Optional[int] = ..., state: _Optional[str] = ..., requests: _Optional[int] = ...) -> None: ...

class CatchUp(_message.Message):
    __slots__ = ("done_bytes", "left_bytes", "left_s")
    DONE_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEFT_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEFT_S_FIELD_NUMBER: _ClassVar[int]
    done_bytes: int
    left_bytes: int
    left_s: int
    def __init__(self, done_bytes: _Optional[int] = ..., left_bytes: _Optional[int] = ..., left_s: _Optional[int] = ...) -> None: ...

class MeasureRequest(_message.Message):
    __slots__ = ("for_ms",)
    FOR_MS_FIELD_NUMBER: _ClassVar[int]
    for_ms: int
    def __init__(self, for_ms: _Optional[int] = ...) -> None: ...

class MeasuredStage(_message.Message):
    __slots__ = ("verb", "stage", "operations", "elapsed_ns", "processor_ns")
    VERB_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_NS_FIELD_NUMBER: _ClassVar[int]
    PROCESSOR_NS_FIELD_NUMBER: _ClassVar[int]
    verb: str
    stage: str
    operations: int
    elapsed_ns: int
    processor_ns: int
    def __init__(self, verb: _Optional[str] = ..., stage: _Optional[str] = ..., operations: _Optional[int] = ..., elapsed_ns: _Optional[int] = ..., processor_ns: _Optional[int] = ...) -> None: ...

class MeasureResponse(_message.Message):
    __slots__ = ("stages",)
    STAGES_FIELD_NUMBER: _ClassVar[int]
    stages: _containers.RepeatedCompositeFieldContainer[MeasuredStage]
    def __init__(self, stages: _Optional[_Iterable[_Union[MeasuredStage, _Mapping]]] = ...) -> None: ...

class ExplainGetRequest(_message.Message):
    __slots__ = ("region_id", "key")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    key: bytes
    def __init__(self, region_id: _Optional[int] = ..., key: _Optional[bytes] = ...) -> None: ...

class ExplainedStep(_message.Message):
    __slots__ = ("name", "elapsed_ns", "detail")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_NS_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    name: str
    elapsed_ns: int
    detail: str
    def __init__(self, name: _Optional[str] = ..., elapsed_ns: _Optional[int] = ..., detail: _Optional[str] = ...) -> None: ...

class ExplainGetResponse(_message.Message):
    __slots__ = ("steps", "found", "value_bytes", "elapsed_ns")
    STEPS_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    VALUE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_NS_FIELD_NUMBER: _ClassVar[int]
    steps: _containers.RepeatedCompositeFieldContainer[ExplainedStep]
    found: bool
    value_bytes: int
    elapsed_ns: int
    def __init__(self, steps: _Optional[_Iterable[_Union[ExplainedStep, _Mapping]]] = ..., found: _Optional[bool] = ..., value_bytes: _Optional[int] = ..., elapsed_ns: _Optional[int] = ...) -> None: ...

class MeetCoordinatorRequest(_message.Message):
    __slots__ = ("address", "coordinator_id", "cluster_id", "store_incarnation")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    STORE_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    address: str
    coordinator_id: str
    cluster_id: str
    store_incarnation: int
    def __init__(self, address: _Optional[str] = ..., coordinator_id: _Optional[str] = ..., cluster_id: _Optional[str] = ..., store_incarnation: _Optional[int] = ...) -> None: ...

class MeetCoordinatorResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class UsageRequest(_message.Message):
    __slots__ = ("region_ids", "spans", "prefix_bytes")
    class Span(_message.Message):
        __slots__ = ("low", "high")
        LOW_FIELD_NUMBER: _ClassVar[int]
        HIGH_FIELD_NUMBER: _ClassVar[int]
        low: bytes
        high: bytes
        def __init__(self, low: _Optional[bytes] = ..., high: _Optional[bytes] = ...) -> None: ...
    REGION_IDS_FIELD_NUMBER: _ClassVar[int]
    SPANS_FIELD_NUMBER: _ClassVar[int]
    PREFIX_BYTES_FIELD_NUMBER: _ClassVar[int]
    region_ids: _containers.RepeatedScalarFieldContainer[int]
    spans: _containers.RepeatedCompositeFieldContainer[UsageRequest.Span]
    prefix_bytes: int
    def __init__(self, region_ids: _Optional[_Iterable[int]] = ..., spans: _Optional[_Iterable[_Union[UsageRequest.Span, _Mapping]]] = ..., prefix_bytes: _Optional[int] = ...) -> None: ...

class PrefixUsage(_message.Message):
    __slots__ = ("prefix", "keys", "bytes")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    keys: float
    bytes: float
    def __init__(self, prefix: _Optional[bytes] = ..., keys: _Optional[float] = ..., bytes: _Optional[float] = ...) -> None: ...

class UsageResponse(_message.Message):
    __slots__ = ("prefixes",)
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    prefixes: _containers.RepeatedCompositeFieldContainer[PrefixUsage]
    def __init__(self, prefixes: _Optional[_Iterable[_Union[PrefixUsage, _Mapping]]] = ...) -> None: ...
