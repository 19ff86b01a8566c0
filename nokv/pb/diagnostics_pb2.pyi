from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class StatsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StatsResponse(_message.Message):
    __slots__ = ("json",)
    JSON_FIELD_NUMBER: _ClassVar[int]
    json: str
    def __init__(self, json: _Optional[str] = ...) -> None: ...

class HotKeysRequest(_message.Message):
    __slots__ = ("for_ms", "limit")
    FOR_MS_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    for_ms: int
    limit: int
    def __init__(self, for_ms: _Optional[int] = ..., limit: _Optional[int] = ...) -> None: ...

class HotKey(_message.Message):
    __slots__ = ("key", "count", "region_id", "client")
    KEY_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    count: int
    region_id: int
    client: str
    def __init__(self, key: _Optional[bytes] = ..., count: _Optional[int] = ..., region_id: _Optional[int] = ..., client: _Optional[str] = ...) -> None: ...

class HotKeyList(_message.Message):
    __slots__ = ("keys", "total")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedCompositeFieldContainer[HotKey]
    total: int
    def __init__(self, keys: _Optional[_Iterable[_Union[HotKey, _Mapping]]] = ..., total: _Optional[int] = ...) -> None: ...

class HotClient(_message.Message):
    __slots__ = ("client", "reads", "scanned", "writes", "scan_key")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    SCANNED_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    SCAN_KEY_FIELD_NUMBER: _ClassVar[int]
    client: str
    reads: int
    scanned: int
    writes: int
    scan_key: bytes
    def __init__(self, client: _Optional[str] = ..., reads: _Optional[int] = ..., scanned: _Optional[int] = ..., writes: _Optional[int] = ..., scan_key: _Optional[bytes] = ...) -> None: ...

class HotKeysResponse(_message.Message):
    __slots__ = ("reads", "writes", "conflicts", "clients")
    READS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    reads: HotKeyList
    writes: HotKeyList
    conflicts: HotKeyList
    clients: _containers.RepeatedCompositeFieldContainer[HotClient]
    def __init__(self, reads: _Optional[_Union[HotKeyList, _Mapping]] = ..., writes: _Optional[_Union[HotKeyList, _Mapping]] = ..., conflicts: _Optional[_Union[HotKeyList, _Mapping]] = ..., clients: _Optional[_Iterable[_Union[HotClient, _Mapping]]] = ...) -> None: ...

class SlowRequestsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SlowRequest(_message.Message):
    __slots__ = ("time_ms", "duration_us", "kind", "key", "keys", "region_id", "client", "error")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    DURATION_US_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    REGION_ID_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    duration_us: int
    kind: str
    key: bytes
    keys: int
    region_id: int
    client: str
    error: str
    def __init__(self, time_ms: _Optional[int] = ..., duration_us: _Optional[int] = ..., kind: _Optional[str] = ..., key: _Optional[bytes] = ..., keys: _Optional[int] = ..., region_id: _Optional[int] = ..., client: _Optional[str] = ..., error: _Optional[str] = ...) -> None: ...

class SlowRequestsResponse(_message.Message):
    __slots__ = ("requests", "total")
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    requests: _containers.RepeatedCompositeFieldContainer[SlowRequest]
    total: int
    def __init__(self, requests: _Optional[_Iterable[_Union[SlowRequest, _Mapping]]] = ..., total: _Optional[int] = ...) -> None: ...

class BlockersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TransactionLocks(_message.Message):
    __slots__ = ("start_ts", "key", "keys", "age_ms")
    START_TS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    start_ts: int
    key: bytes
    keys: int
    age_ms: int
    def __init__(self, start_ts: _Optional[int] = ..., key: _Optional[bytes] = ..., keys: _Optional[int] = ..., age_ms: _Optional[int] = ...) -> None: ...

class WatchedRange(_message.Message):
    __slots__ = ("start_key", "end_key", "client", "age_ms")
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    start_key: bytes
    end_key: bytes
    client: str
    age_ms: int
    def __init__(self, start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., client: _Optional[str] = ..., age_ms: _Optional[int] = ...) -> None: ...

class BlockersResponse(_message.Message):
    __slots__ = ("locks", "lock_clients", "watched")
    class LockClientsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    LOCKS_FIELD_NUMBER: _ClassVar[int]
    LOCK_CLIENTS_FIELD_NUMBER: _ClassVar[int]
    WATCHED_FIELD_NUMBER: _ClassVar[int]
    locks: _containers.RepeatedCompositeFieldContainer[TransactionLocks]
    lock_clients: _containers.ScalarMap[int, str]
    watched: _containers.RepeatedCompositeFieldContainer[WatchedRange]
    def __init__(self, locks: _Optional[_Iterable[_Union[TransactionLocks, _Mapping]]] = ..., lock_clients: _Optional[_Mapping[int, str]] = ..., watched: _Optional[_Iterable[_Union[WatchedRange, _Mapping]]] = ...) -> None: ...

class HoldsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class HeldTimestamp(_message.Message):
    __slots__ = ("kind", "client", "timestamp", "age_ms", "renewed", "ends_in_ms")
    KIND_FIELD_NUMBER: _ClassVar[int]
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    RENEWED_FIELD_NUMBER: _ClassVar[int]
    ENDS_IN_MS_FIELD_NUMBER: _ClassVar[int]
    kind: str
    client: str
    timestamp: int
    age_ms: int
    renewed: bool
    ends_in_ms: int
    def __init__(self, kind: _Optional[str] = ..., client: _Optional[str] = ..., timestamp: _Optional[int] = ..., age_ms: _Optional[int] = ..., renewed: _Optional[bool] = ..., ends_in_ms: _Optional[int] = ...) -> None: ...

class HoldsResponse(_message.Message):
    __slots__ = ("safe_point", "safe_point_age_ms", "unknown_for_ms", "holds")
    SAFE_POINT_FIELD_NUMBER: _ClassVar[int]
    SAFE_POINT_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_FOR_MS_FIELD_NUMBER: _ClassVar[int]
    HOLDS_FIELD_NUMBER: _ClassVar[int]
    safe_point: int
    safe_point_age_ms: int
    unknown_for_ms: int
    holds: _containers.RepeatedCompositeFieldContainer[HeldTimestamp]
    def __init__(self, safe_point: _Optional[int] = ..., safe_point_age_ms: _Optional[int] = ..., unknown_for_ms: _Optional[int] = ..., holds: _Optional[_Iterable[_Union[HeldTimestamp, _Mapping]]] = ...) -> None: ...

class ReleaseHoldsRequest(_message.Message):
    __slots__ = ("client", "watchers")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    WATCHERS_FIELD_NUMBER: _ClassVar[int]
    client: str
    watchers: bool
    def __init__(self, client: _Optional[str] = ..., watchers: _Optional[bool] = ...) -> None: ...

class ReleaseHoldsResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ElectionsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LeaderChange(_message.Message):
    __slots__ = ("time_ms", "group_id", "term", "previous", "leader", "reason")
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    group_id: int
    term: int
    previous: int
    leader: int
    reason: str
    def __init__(self, time_ms: _Optional[int] = ..., group_id: _Optional[int] = ..., term: _Optional[int] = ..., previous: _Optional[int] = ..., leader: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class ElectionsResponse(_message.Message):
    __slots__ = ("changes",)
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[LeaderChange]
    def __init__(self, changes: _Optional[_Iterable[_Union[LeaderChange, _Mapping]]] = ...) -> None: ...

class ReportStallRequest(_message.Message):
    __slots__ = ("store_id", "detail")
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    store_id: int
    detail: str
    def __init__(self, store_id: _Optional[int] = ..., detail: _Optional[str] = ...) -> None: ...

class ReportStallResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
