from nokv.pb import diagnostics_pb2 as _diagnostics_pb2
from nokv.pb import meta_pb2 as _meta_pb2
from nokv.pb import root_pb2 as _root_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Freshness(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    FRESHNESS_BEST_EFFORT: _ClassVar[Freshness]
    FRESHNESS_BOUNDED: _ClassVar[Freshness]
    FRESHNESS_STRONG: _ClassVar[Freshness]

class TsoPurpose(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TSO_READS: _ClassVar[TsoPurpose]
    TSO_IDS: _ClassVar[TsoPurpose]
    TSO_WATCH: _ClassVar[TsoPurpose]
FRESHNESS_BEST_EFFORT: Freshness
FRESHNESS_BOUNDED: Freshness
FRESHNESS_STRONG: Freshness
TSO_READS: TsoPurpose
TSO_IDS: TsoPurpose
TSO_WATCH: TsoPurpose

class ViewInfo(_message.Message):
    __slots__ = ("served", "current", "root_lag", "degraded", "served_by_lease_holder", "source", "catch_up", "freshness", "cluster_id", "coordinators")
    SERVED_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    ROOT_LAG_FIELD_NUMBER: _ClassVar[int]
    DEGRADED_FIELD_NUMBER: _ClassVar[int]
    SERVED_BY_LEASE_HOLDER_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    CATCH_UP_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    COORDINATORS_FIELD_NUMBER: _ClassVar[int]
    served: _meta_pb2.RootToken
    current: _meta_pb2.RootToken
    root_lag: int
    degraded: str
    served_by_lease_holder: bool
    source: str
    catch_up: str
    freshness: Freshness
    cluster_id: str
    coordinators: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, served: _Optional[_Union[_meta_pb2.RootToken, _Mapping]] = ..., current: _Optional[_Union[_meta_pb2.RootToken, _Mapping]] = ..., root_lag: _Optional[int] = ..., degraded: _Optional[str] = ..., served_by_lease_holder: _Optional[bool] = ..., source: _Optional[str] = ..., catch_up: _Optional[str] = ..., freshness: _Optional[_Union[Freshness, str]] = ..., cluster_id: _Optional[str] = ..., coordinators: _Optional[_Iterable[str]] = ...) -> None: ...

class Route(_message.Message):
    __slots__ = ("region", "leader", "stores", "used_bytes", "keys", "reads_per_s", "writes_per_s")
    REGION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    STORES_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    READS_PER_S_FIELD_NUMBER: _ClassVar[int]
    WRITES_PER_S_FIELD_NUMBER: _ClassVar[int]
    region: _meta_pb2.Region
    leader: _meta_pb2.Peer
    stores: _containers.RepeatedCompositeFieldContainer[_meta_pb2.Store]
    used_bytes: int
    keys: int
    reads_per_s: int
    writes_per_s: int
    def __init__(self, region: _Optional[_Union[_meta_pb2.Region, _Mapping]] = ..., leader: _Optional[_Union[_meta_pb2.Peer, _Mapping]] = ..., stores: _Optional[_Iterable[_Union[_meta_pb2.Store, _Mapping]]] = ..., used_bytes: _Optional[int] = ..., keys: _Optional[int] = ..., reads_per_s: _Optional[int] = ..., writes_per_s: _Optional[int] = ...) -> None: ...

class GetRegionByKeyRequest(_message.Message):
    __slots__ = ("key", "freshness", "at_least", "max_lag")
    KEY_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    MAX_LAG_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    freshness: Freshness
    at_least: _meta_pb2.RootToken
    max_lag: int
    def __init__(self, key: _Optional[bytes] = ..., freshness: _Optional[_Union[Freshness, str]] = ..., at_least: _Optional[_Union[_meta_pb2.RootToken, _Mapping]] = ..., max_lag: _Optional[int] = ...) -> None: ...

class GetRegionByIdRequest(_message.Message):
    __slots__ = ("region_id", "freshness", "at_least", "max_lag")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    MAX_LAG_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    freshness: Freshness
    at_least: _meta_pb2.RootToken
    max_lag: int
    def __init__(self, region_id: _Optional[int] = ..., freshness: _Optional[_Union[Freshness, str]] = ..., at_least: _Optional[_Union[_meta_pb2.RootToken, _Mapping]] = ..., max_lag: _Optional[int] = ...) -> None: ...

class RouteResponse(_message.Message):
    __slots__ = ("route", "view")
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    VIEW_FIELD_NUMBER: _ClassVar[int]
    route: Route
    view: ViewInfo
    def __init__(self, route: _Optional[_Union[Route, _Mapping]] = ..., view: _Optional[_Union[ViewInfo, _Mapping]] = ...) -> None: ...

class ScanRegionsRequest(_message.Message):
    __slots__ = ("start_key", "end_key", "limit", "freshness", "at_least", "max_lag")
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    MAX_LAG_FIELD_NUMBER: _ClassVar[int]
    start_key: bytes
    end_key: bytes
    limit: int
    freshness: Freshness
    at_least: _meta_pb2.RootToken
    max_lag: int
    def __init__(self, start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., limit: _Optional[int] = ..., freshness: _Optional[_Union[Freshness, str]] = ..., at_least: _Optional[_Union[_meta_pb2.RootToken, _Mapping]] = ..., max_lag: _Optional[int] = ...) -> None: ...

class ScanRegionsResponse(_message.Message):
    __slots__ = ("routes", "view")
    ROUTES_FIELD_NUMBER: _ClassVar[int]
    VIEW_FIELD_NUMBER: _ClassVar[int]
    routes: _containers.RepeatedCompositeFieldContainer[Route]
    view: ViewInfo
    def __init__(self, routes: _Optional[_Iterable[_Union[Route, _Mapping]]] = ..., view: _Optional[_Union[ViewInfo, _Mapping]] = ...) -> None: ...

class StoreStats(_message.Message):
    __slots__ = ("store_id", "region_count", "leader_count", "used_bytes", "mode", "disk_free_bytes", "disk_size_bytes", "sync_us", "version")
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    REGION_COUNT_FIELD_NUMBER: _ClassVar[int]
    LEADER_COUNT_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    MODE_FIELD_NUMBER: _ClassVar[int]
    DISK_FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    DISK_SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    SYNC_US_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    store_id: int
    region_count: int
    leader_count: int
    used_bytes: int
    mode: str
    disk_free_bytes: int
    disk_size_bytes: int
    sync_us: int
    version: str
    def __init__(self, store_id: _Optional[int] = ..., region_count: _Optional[int] = ..., leader_count: _Optional[int] = ..., used_bytes: _Optional[int] = ..., mode: _Optional[str] = ..., disk_free_bytes: _Optional[int] = ..., disk_size_bytes: _Optional[int] = ..., sync_us: _Optional[int] = ..., version: _Optional[str] = ...) -> None: ...

class ReplicaProblem(_message.Message):
    __slots__ = ("region_id", "peer_id", "detail")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_ID_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    peer_id: int
    detail: str
    def __init__(self, region_id: _Optional[int] = ..., peer_id: _Optional[int] = ..., detail: _Optional[str] = ...) -> None: ...

class Reach(_message.Message):
    __slots__ = ("stores", "advertised")
    STORES_FIELD_NUMBER: _ClassVar[int]
    ADVERTISED_FIELD_NUMBER: _ClassVar[int]
    stores: int
    advertised: int
    def __init__(self, stores: _Optional[int] = ..., advertised: _Optional[int] = ...) -> None: ...

class ReachedCoordinator(_message.Message):
    __slots__ = ("id", "reach", "at_advertised", "address")
    ID_FIELD_NUMBER: _ClassVar[int]
    REACH_FIELD_NUMBER: _ClassVar[int]
    AT_ADVERTISED_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    id: str
    reach: Reach
    at_advertised: bool
    address: str
    def __init__(self, id: _Optional[str] = ..., reach: _Optional[_Union[Reach, _Mapping]] = ..., at_advertised: _Optional[bool] = ..., address: _Optional[str] = ...) -> None: ...

class ReachedCoordinators(_message.Message):
    __slots__ = ("answered", "configured")
    ANSWERED_FIELD_NUMBER: _ClassVar[int]
    CONFIGURED_FIELD_NUMBER: _ClassVar[int]
    answered: _containers.RepeatedCompositeFieldContainer[ReachedCoordinator]
    configured: int
    def __init__(self, answered: _Optional[_Iterable[_Union[ReachedCoordinator, _Mapping]]] = ..., configured: _Optional[int] = ...) -> None: ...

class StoreHeartbeatRequest(_message.Message):
    __slots__ = ("store", "stats", "outcomes", "incarnation", "membership_epoch", "problems", "labels", "drains", "cpu_percent", "operations_per_s", "part_bytes", "standbys", "number", "reached")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    STORE_FIELD_NUMBER: _ClassVar[int]
    STATS_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    MEMBERSHIP_EPOCH_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    DRAINS_FIELD_NUMBER: _ClassVar[int]
    CPU_PERCENT_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_PER_S_FIELD_NUMBER: _ClassVar[int]
    PART_BYTES_FIELD_NUMBER: _ClassVar[int]
    STANDBYS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    REACHED_FIELD_NUMBER: _ClassVar[int]
    store: _meta_pb2.Store
    stats: StoreStats
    outcomes: _containers.RepeatedCompositeFieldContainer[OperationOutcome]
    incarnation: int
    membership_epoch: int
    problems: _containers.RepeatedCompositeFieldContainer[ReplicaProblem]
    labels: _containers.ScalarMap[str, str]
    drains: bool
    cpu_percent: int
    operations_per_s: int
    part_bytes: int
    standbys: int
    number: int
    reached: ReachedCoordinators
    def __init__(self, store: _Optional[_Union[_meta_pb2.Store, _Mapping]] = ..., stats: _Optional[_Union[StoreStats, _Mapping]] = ..., outcomes: _Optional[_Iterable[_Union[OperationOutcome, _Mapping]]] = ..., incarnation: _Optional[int] = ..., membership_epoch: _Optional[int] = ..., problems: _Optional[_Iterable[_Union[ReplicaProblem, _Mapping]]] = ..., labels: _Optional[_Mapping[str, str]] = ..., drains: _Optional[bool] = ..., cpu_percent: _Optional[int] = ..., operations_per_s: _Optional[int] = ..., part_bytes: _Optional[int] = ..., standbys: _Optional[int] = ..., number: _Optional[int] = ..., reached: _Optional[_Union[ReachedCoordinators, _Mapping]] = ...) -> None: ...

class Operation(_message.Message):
    __slots__ = ("operation_id", "kind", "region_id", "target_peer_id", "deadline_ms", "era", "target_store_id", "reason", "destination", "conf_version")
    OPERATION_ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    TARGET_PEER_ID_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_MS_FIELD_NUMBER: _ClassVar[int]
    ERA_FIELD_NUMBER: _ClassVar[int]
    TARGET_STORE_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    DESTINATION_FIELD_NUMBER: _ClassVar[int]
    CONF_VERSION_FIELD_NUMBER: _ClassVar[int]
    operation_id: int
    kind: str
    region_id: int
    target_peer_id: int
    deadline_ms: int
    era: int
    target_store_id: int
    reason: str
    destination: _containers.RepeatedScalarFieldContainer[int]
    conf_version: int
    def __init__(self, operation_id: _Optional[int] = ..., kind: _Optional[str] = ..., region_id: _Optional[int] = ..., target_peer_id: _Optional[int] = ..., deadline_ms: _Optional[int] = ..., era: _Optional[int] = ..., target_store_id: _Optional[int] = ..., reason: _Optional[str] = ..., destination: _Optional[_Iterable[int]] = ..., conf_version: _Optional[int] = ...) -> None: ...

class RangeHistory(_message.Message):
    __slots__ = ("start_key", "end_key", "after_ts")
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    AFTER_TS_FIELD_NUMBER: _ClassVar[int]
    start_key: bytes
    end_key: bytes
    after_ts: int
    def __init__(self, start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., after_ts: _Optional[int] = ...) -> None: ...

class Horizon(_message.Message):
    __slots__ = ("timestamp", "kept")
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    timestamp: int
    kept: _containers.RepeatedCompositeFieldContainer[RangeHistory]
    def __init__(self, timestamp: _Optional[int] = ..., kept: _Optional[_Iterable[_Union[RangeHistory, _Mapping]]] = ...) -> None: ...

class StoreHeartbeatResponse(_message.Message):
    __slots__ = ("operations", "timestamp", "safe_point", "horizon", "stores", "membership_epoch", "view", "format_v5", "timestamp_fence", "coordinator_id", "address", "reach", "lost_starts", "has_holes")
    class LostStartsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    SAFE_POINT_FIELD_NUMBER: _ClassVar[int]
    HORIZON_FIELD_NUMBER: _ClassVar[int]
    STORES_FIELD_NUMBER: _ClassVar[int]
    MEMBERSHIP_EPOCH_FIELD_NUMBER: _ClassVar[int]
    VIEW_FIELD_NUMBER: _ClassVar[int]
    FORMAT_V5_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FENCE_FIELD_NUMBER: _ClassVar[int]
    COORDINATOR_ID_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    REACH_FIELD_NUMBER: _ClassVar[int]
    LOST_STARTS_FIELD_NUMBER: _ClassVar[int]
    HAS_HOLES_FIELD_NUMBER: _ClassVar[int]
    operations: _containers.RepeatedCompositeFieldContainer[Operation]
    timestamp: int
    safe_point: int
    horizon: Horizon
    stores: _containers.RepeatedCompositeFieldContainer[_meta_pb2.Store]
    membership_epoch: int
    view: str
    format_v5: bool
    timestamp_fence: int
    coordinator_id: str
    address: str
    reach: Reach
    lost_starts: _containers.ScalarMap[int, int]
    has_holes: bool
    def __init__(self, operations: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ..., timestamp: _Optional[int] = ..., safe_point: _Optional[int] = ..., horizon: _Optional[_Union[Horizon, _Mapping]] = ..., stores: _Optional[_Iterable[_Union[_meta_pb2.Store, _Mapping]]] = ..., membership_epoch: _Optional[int] = ..., view: _Optional[str] = ..., format_v5: _Optional[bool] = ..., timestamp_fence: _Optional[int] = ..., coordinator_id: _Optional[str] = ..., address: _Optional[str] = ..., reach: _Optional[_Union[Reach, _Mapping]] = ..., lost_starts: _Optional[_Mapping[int, int]] = ..., has_holes: _Optional[bool] = ...) -> None: ...

class OperationOutcome(_message.Message):
    __slots__ = ("operation_id", "outcome", "detail")
    OPERATION_ID_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    operation_id: int
    outcome: str
    detail: str
    def __init__(self, operation_id: _Optional[int] = ..., outcome: _Optional[str] = ..., detail: _Optional[str] = ...) -> None: ...

class LeaderReport(_message.Message):
    __slots__ = ("region", "leader", "term", "applied_index", "used_bytes", "keys", "reads_per_s", "writes_per_s", "unmeasured")
    REGION_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    READS_PER_S_FIELD_NUMBER: _ClassVar[int]
    WRITES_PER_S_FIELD_NUMBER: _ClassVar[int]
    UNMEASURED_FIELD_NUMBER: _ClassVar[int]
    region: _meta_pb2.Region
    leader: _meta_pb2.Peer
    term: int
    applied_index: int
    used_bytes: int
    keys: int
    reads_per_s: int
    writes_per_s: int
    unmeasured: bool
    def __init__(self, region: _Optional[_Union[_meta_pb2.Region, _Mapping]] = ..., leader: _Optional[_Union[_meta_pb2.Peer, _Mapping]] = ..., term: _Optional[int] = ..., applied_index: _Optional[int] = ..., used_bytes: _Optional[int] = ..., keys: _Optional[int] = ..., reads_per_s: _Optional[int] = ..., writes_per_s: _Optional[int] = ..., unmeasured: _Optional[bool] = ...) -> None: ...

class RegionHeartbeatRequest(_message.Message):
    __slots__ = ("regions",)
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    regions: _containers.RepeatedCompositeFieldContainer[LeaderReport]
    def __init__(self, regions: _Optional[_Iterable[_Union[LeaderReport, _Mapping]]] = ...) -> None: ...

class RegionHeartbeatResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RemoveRegionRequest(_message.Message):
    __slots__ = ("region_id",)
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    def __init__(self, region_id: _Optional[int] = ...) -> None: ...

class RemoveRegionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RecoverRegionsRequest(_message.Message):
    __slots__ = ("regions", "lost_store_ids")
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    LOST_STORE_IDS_FIELD_NUMBER: _ClassVar[int]
    regions: _containers.RepeatedCompositeFieldContainer[_meta_pb2.Region]
    lost_store_ids: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, regions: _Optional[_Iterable[_Union[_meta_pb2.Region, _Mapping]]] = ..., lost_store_ids: _Optional[_Iterable[int]] = ...) -> None: ...

class RecoverRegionsResponse(_message.Message):
    __slots__ = ("lost_starts",)
    class LostStartsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    LOST_STARTS_FIELD_NUMBER: _ClassVar[int]
    lost_starts: _containers.ScalarMap[int, int]
    def __init__(self, lost_starts: _Optional[_Mapping[int, int]] = ...) -> None: ...

class RequestRepairRequest(_message.Message):
    __slots__ = ("replicas", "successor_store_id", "owner", "leaving_store_id")
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    SUCCESSOR_STORE_ID_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    LEAVING_STORE_ID_FIELD_NUMBER: _ClassVar[int]
    replicas: int
    successor_store_id: int
    owner: str
    leaving_store_id: int
    def __init__(self, replicas: _Optional[int] = ..., successor_store_id: _Optional[int] = ..., owner: _Optional[str] = ..., leaving_store_id: _Optional[int] = ...) -> None: ...

class RequestRepairResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class PausePlacementRequest(_message.Message):
    __slots__ = ("owner", "paused")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    owner: str
    paused: bool
    def __init__(self, owner: _Optional[str] = ..., paused: _Optional[bool] = ...) -> None: ...

class PausePlacementResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class AllocIdRequest(_message.Message):
    __slots__ = ("count",)
    COUNT_FIELD_NUMBER: _ClassVar[int]
    count: int
    def __init__(self, count: _Optional[int] = ...) -> None: ...

class AllocIdResponse(_message.Message):
    __slots__ = ("first", "count", "era")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    ERA_FIELD_NUMBER: _ClassVar[int]
    first: int
    count: int
    era: int
    def __init__(self, first: _Optional[int] = ..., count: _Optional[int] = ..., era: _Optional[int] = ...) -> None: ...

class WatchedKeys(_message.Message):
    __slots__ = ("ranges",)
    class Range(_message.Message):
        __slots__ = ("start_key", "end_key")
        START_KEY_FIELD_NUMBER: _ClassVar[int]
        END_KEY_FIELD_NUMBER: _ClassVar[int]
        start_key: bytes
        end_key: bytes
        def __init__(self, start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ...) -> None: ...
    RANGES_FIELD_NUMBER: _ClassVar[int]
    ranges: _containers.RepeatedCompositeFieldContainer[WatchedKeys.Range]
    def __init__(self, ranges: _Optional[_Iterable[_Union[WatchedKeys.Range, _Mapping]]] = ...) -> None: ...

class TsoRequest(_message.Message):
    __slots__ = ("count", "hold_ms", "held", "purpose", "relay", "client", "watched", "never_resumes")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    HOLD_MS_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    PURPOSE_FIELD_NUMBER: _ClassVar[int]
    RELAY_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    WATCHED_FIELD_NUMBER: _ClassVar[int]
    NEVER_RESUMES_FIELD_NUMBER: _ClassVar[int]
    count: int
    hold_ms: int
    held: int
    purpose: TsoPurpose
    relay: bool
    client: str
    watched: WatchedKeys
    never_resumes: bool
    def __init__(self, count: _Optional[int] = ..., hold_ms: _Optional[int] = ..., held: _Optional[int] = ..., purpose: _Optional[_Union[TsoPurpose, str]] = ..., relay: _Optional[bool] = ..., client: _Optional[str] = ..., watched: _Optional[_Union[WatchedKeys, _Mapping]] = ..., never_resumes: _Optional[bool] = ...) -> None: ...

class TsoResponse(_message.Message):
    __slots__ = ("first", "count", "era", "relayed")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    ERA_FIELD_NUMBER: _ClassVar[int]
    RELAYED_FIELD_NUMBER: _ClassVar[int]
    first: int
    count: int
    era: int
    relayed: bool
    def __init__(self, first: _Optional[int] = ..., count: _Optional[int] = ..., era: _Optional[int] = ..., relayed: _Optional[bool] = ...) -> None: ...

class DateWritesRequest(_message.Message):
    __slots__ = ("count", "released", "lease_ms")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    count: int
    released: bool
    lease_ms: int
    def __init__(self, count: _Optional[int] = ..., released: _Optional[bool] = ..., lease_ms: _Optional[int] = ...) -> None: ...

class DateWritesResponse(_message.Message):
    __slots__ = ("first", "lease_ms", "recall")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    LEASE_MS_FIELD_NUMBER: _ClassVar[int]
    RECALL_FIELD_NUMBER: _ClassVar[int]
    first: int
    lease_ms: int
    recall: bool
    def __init__(self, first: _Optional[int] = ..., lease_ms: _Optional[int] = ..., recall: _Optional[bool] = ...) -> None: ...

class PutStoreRequest(_message.Message):
    __slots__ = ("store",)
    STORE_FIELD_NUMBER: _ClassVar[int]
    store: _meta_pb2.Store
    def __init__(self, store: _Optional[_Union[_meta_pb2.Store, _Mapping]] = ...) -> None: ...

class PutStoreResponse(_message.Message):
    __slots__ = ("store", "token")
    STORE_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    store: _meta_pb2.Store
    token: _meta_pb2.RootToken
    def __init__(self, store: _Optional[_Union[_meta_pb2.Store, _Mapping]] = ..., token: _Optional[_Union[_meta_pb2.RootToken, _Mapping]] = ...) -> None: ...

class GetStoreRequest(_message.Message):
    __slots__ = ("store_id",)
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    store_id: int
    def __init__(self, store_id: _Optional[int] = ...) -> None: ...

class GetStoreResponse(_message.Message):
    __slots__ = ("store", "view")
    STORE_FIELD_NUMBER: _ClassVar[int]
    VIEW_FIELD_NUMBER: _ClassVar[int]
    store: _meta_pb2.Store
    view: ViewInfo
    def __init__(self, store: _Optional[_Union[_meta_pb2.Store, _Mapping]] = ..., view: _Optional[_Union[ViewInfo, _Mapping]] = ...) -> None: ...

class StoreView(_message.Message):
    __slots__ = ("store", "liveness", "last_heartbeat_ms", "stats", "incarnation", "problems", "labels", "drains", "stall", "silent_ms", "slow_disk")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    STORE_FIELD_NUMBER: _ClassVar[int]
    LIVENESS_FIELD_NUMBER: _ClassVar[int]
    LAST_HEARTBEAT_MS_FIELD_NUMBER: _ClassVar[int]
    STATS_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    DRAINS_FIELD_NUMBER: _ClassVar[int]
    STALL_FIELD_NUMBER: _ClassVar[int]
    SILENT_MS_FIELD_NUMBER: _ClassVar[int]
    SLOW_DISK_FIELD_NUMBER: _ClassVar[int]
    store: _meta_pb2.Store
    liveness: str
    last_heartbeat_ms: int
    stats: StoreStats
    incarnation: int
    problems: _containers.RepeatedCompositeFieldContainer[ReplicaProblem]
    labels: _containers.ScalarMap[str, str]
    drains: bool
    stall: str
    silent_ms: int
    slow_disk: str
    def __init__(self, store: _Optional[_Union[_meta_pb2.Store, _Mapping]] = ..., liveness: _Optional[str] = ..., last_heartbeat_ms: _Optional[int] = ..., stats: _Optional[_Union[StoreStats, _Mapping]] = ..., incarnation: _Optional[int] = ..., problems: _Optional[_Iterable[_Union[ReplicaProblem, _Mapping]]] = ..., labels: _Optional[_Mapping[str, str]] = ..., drains: _Optional[bool] = ..., stall: _Optional[str] = ..., silent_ms: _Optional[int] = ..., slow_disk: _Optional[str] = ...) -> None: ...

class ListStoresRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListStoresResponse(_message.Message):
    __slots__ = ("stores", "view")
    STORES_FIELD_NUMBER: _ClassVar[int]
    VIEW_FIELD_NUMBER: _ClassVar[int]
    stores: _containers.RepeatedCompositeFieldContainer[StoreView]
    view: ViewInfo
    def __init__(self, stores: _Optional[_Iterable[_Union[StoreView, _Mapping]]] = ..., view: _Optional[_Union[ViewInfo, _Mapping]] = ...) -> None: ...

class StoreIdentityRequest(_message.Message):
    __slots__ = ("store_id", "supports_v4", "supports_v5")
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    SUPPORTS_V4_FIELD_NUMBER: _ClassVar[int]
    SUPPORTS_V5_FIELD_NUMBER: _ClassVar[int]
    store_id: int
    supports_v4: bool
    supports_v5: bool
    def __init__(self, store_id: _Optional[int] = ..., supports_v4: _Optional[bool] = ..., supports_v5: _Optional[bool] = ...) -> None: ...

class StoreIdentityResponse(_message.Message):
    __slots__ = ("cluster_id", "incarnation", "token", "address", "heard_ms", "format_v5", "lost", "heartbeat_number", "version", "forgotten_starts")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    HEARD_MS_FIELD_NUMBER: _ClassVar[int]
    FORMAT_V5_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_NUMBER_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    FORGOTTEN_STARTS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    incarnation: int
    token: str
    address: str
    heard_ms: int
    format_v5: bool
    lost: bool
    heartbeat_number: int
    version: str
    forgotten_starts: int
    def __init__(self, cluster_id: _Optional[str] = ..., incarnation: _Optional[int] = ..., token: _Optional[str] = ..., address: _Optional[str] = ..., heard_ms: _Optional[int] = ..., format_v5: _Optional[bool] = ..., lost: _Optional[bool] = ..., heartbeat_number: _Optional[int] = ..., version: _Optional[str] = ..., forgotten_starts: _Optional[int] = ...) -> None: ...

class PublishRootEventRequest(_message.Message):
    __slots__ = ("events",)
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[_root_pb2.RootEvent]
    def __init__(self, events: _Optional[_Iterable[_Union[_root_pb2.RootEvent, _Mapping]]] = ...) -> None: ...

class PublishRootEventResponse(_message.Message):
    __slots__ = ("token", "already")
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    ALREADY_FIELD_NUMBER: _ClassVar[int]
    token: _meta_pb2.RootToken
    already: bool
    def __init__(self, token: _Optional[_Union[_meta_pb2.RootToken, _Mapping]] = ..., already: _Optional[bool] = ...) -> None: ...

class AssessRootEventRequest(_message.Message):
    __slots__ = ("events", "expected_revision")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_REVISION_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[_root_pb2.RootEvent]
    expected_revision: int
    def __init__(self, events: _Optional[_Iterable[_Union[_root_pb2.RootEvent, _Mapping]]] = ..., expected_revision: _Optional[int] = ...) -> None: ...

class Transition(_message.Message):
    __slots__ = ("transition_id", "kind", "region_id", "phase", "revision", "source", "target")
    TRANSITION_ID_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    transition_id: str
    kind: str
    region_id: int
    phase: str
    revision: int
    source: str
    target: _meta_pb2.Region
    def __init__(self, transition_id: _Optional[str] = ..., kind: _Optional[str] = ..., region_id: _Optional[int] = ..., phase: _Optional[str] = ..., revision: _Optional[int] = ..., source: _Optional[str] = ..., target: _Optional[_Union[_meta_pb2.Region, _Mapping]] = ...) -> None: ...

class ListTransitionsRequest(_message.Message):
    __slots__ = ("region_id", "phase", "freshness")
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    region_id: int
    phase: str
    freshness: Freshness
    def __init__(self, region_id: _Optional[int] = ..., phase: _Optional[str] = ..., freshness: _Optional[_Union[Freshness, str]] = ...) -> None: ...

class ListTransitionsResponse(_message.Message):
    __slots__ = ("transitions", "view")
    TRANSITIONS_FIELD_NUMBER: _ClassVar[int]
    VIEW_FIELD_NUMBER: _ClassVar[int]
    transitions: _containers.RepeatedCompositeFieldContainer[Transition]
    view: ViewInfo
    def __init__(self, transitions: _Optional[_Iterable[_Union[Transition, _Mapping]]] = ..., view: _Optional[_Union[ViewInfo, _Mapping]] = ...) -> None: ...

class OperationUnderWay(_message.Message):
    __slots__ = ("operation", "source_store_id", "since_ms")
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    SOURCE_STORE_ID_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    operation: Operation
    source_store_id: int
    since_ms: int
    def __init__(self, operation: _Optional[_Union[Operation, _Mapping]] = ..., source_store_id: _Optional[int] = ..., since_ms: _Optional[int] = ...) -> None: ...

class ClientCertificate(_message.Message):
    __slots__ = ("name", "host", "expires_at_s")
    NAME_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_S_FIELD_NUMBER: _ClassVar[int]
    name: str
    host: str
    expires_at_s: int
    def __init__(self, name: _Optional[str] = ..., host: _Optional[str] = ..., expires_at_s: _Optional[int] = ...) -> None: ...

class CoordinatorStatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CoordinatorStatusResponse(_message.Message):
    __slots__ = ("coordinator_id", "lease_holder", "lease", "view", "id_next", "tso_last", "reads_served", "region_count", "store_count", "operations_pending", "operations_issued", "operations_ended", "cluster_id", "meta_roots", "operations", "replicas", "format", "release", "reach", "address", "replicas_up_to", "rooted_replicas", "coordinators", "clients", "awaits_conversion")
    class OperationsEndedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    COORDINATOR_ID_FIELD_NUMBER: _ClassVar[int]
    LEASE_HOLDER_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    VIEW_FIELD_NUMBER: _ClassVar[int]
    ID_NEXT_FIELD_NUMBER: _ClassVar[int]
    TSO_LAST_FIELD_NUMBER: _ClassVar[int]
    READS_SERVED_FIELD_NUMBER: _ClassVar[int]
    REGION_COUNT_FIELD_NUMBER: _ClassVar[int]
    STORE_COUNT_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_PENDING_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_ISSUED_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_ENDED_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    META_ROOTS_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    FORMAT_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    REACH_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_UP_TO_FIELD_NUMBER: _ClassVar[int]
    ROOTED_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    COORDINATORS_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    AWAITS_CONVERSION_FIELD_NUMBER: _ClassVar[int]
    coordinator_id: str
    lease_holder: bool
    lease: _root_pb2.RootLease
    view: ViewInfo
    id_next: int
    tso_last: int
    reads_served: int
    region_count: int
    store_count: int
    operations_pending: int
    operations_issued: int
    operations_ended: _containers.ScalarMap[str, int]
    cluster_id: str
    meta_roots: _containers.RepeatedCompositeFieldContainer[_root_pb2.RootPeer]
    operations: _containers.RepeatedCompositeFieldContainer[OperationUnderWay]
    replicas: int
    format: int
    release: _meta_pb2.Release
    reach: Reach
    address: str
    replicas_up_to: bool
    rooted_replicas: int
    coordinators: _containers.RepeatedScalarFieldContainer[str]
    clients: _containers.RepeatedCompositeFieldContainer[ClientCertificate]
    awaits_conversion: bool
    def __init__(self, coordinator_id: _Optional[str] = ..., lease_holder: _Optional[bool] = ..., lease: _Optional[_Union[_root_pb2.RootLease, _Mapping]] = ..., view: _Optional[_Union[ViewInfo, _Mapping]] = ..., id_next: _Optional[int] = ..., tso_last: _Optional[int] = ..., reads_served: _Optional[int] = ..., region_count: _Optional[int] = ..., store_count: _Optional[int] = ..., operations_pending: _Optional[int] = ..., operations_issued: _Optional[int] = ..., operations_ended: _Optional[_Mapping[str, int]] = ..., cluster_id: _Optional[str] = ..., meta_roots: _Optional[_Iterable[_Union[_root_pb2.RootPeer, _Mapping]]] = ..., operations: _Optional[_Iterable[_Union[OperationUnderWay, _Mapping]]] = ..., replicas: _Optional[int] = ..., format: _Optional[int] = ..., release: _Optional[_Union[_meta_pb2.Release, _Mapping]] = ..., reach: _Optional[_Union[Reach, _Mapping]] = ..., address: _Optional[str] = ..., replicas_up_to: _Optional[bool] = ..., rooted_replicas: _Optional[int] = ..., coordinators: _Optional[_Iterable[str]] = ..., clients: _Optional[_Iterable[_Union[ClientCertificate, _Mapping]]] = ..., awaits_conversion: _Optional[bool] = ...) -> None: ...
