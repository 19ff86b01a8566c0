from nokv.pb import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class TxnErrorKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TXN_ERROR_UNSPECIFIED: _ClassVar[TxnErrorKind]
    TXN_ERROR_LOCKED: _ClassVar[TxnErrorKind]
    TXN_ERROR_WRITE_CONFLICT: _ClassVar[TxnErrorKind]
    TXN_ERROR_ROLLED_BACK: _ClassVar[TxnErrorKind]
    TXN_ERROR_COMMITTED: _ClassVar[TxnErrorKind]
    TXN_ERROR_COMMIT_TS_EXPIRED: _ClassVar[TxnErrorKind]
    TXN_ERROR_UNDECIDED: _ClassVar[TxnErrorKind]
    TXN_ERROR_TOO_OLD: _ClassVar[TxnErrorKind]

class TxnState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TXN_STATE_UNSPECIFIED: _ClassVar[TxnState]
    TXN_STATE_ALIVE: _ClassVar[TxnState]
    TXN_STATE_COMMITTED: _ClassVar[TxnState]
    TXN_STATE_ROLLED_BACK: _ClassVar[TxnState]
TXN_ERROR_UNSPECIFIED: TxnErrorKind
TXN_ERROR_LOCKED: TxnErrorKind
TXN_ERROR_WRITE_CONFLICT: TxnErrorKind
TXN_ERROR_ROLLED_BACK: TxnErrorKind
TXN_ERROR_COMMITTED: TxnErrorKind
TXN_ERROR_COMMIT_TS_EXPIRED: TxnErrorKind
TXN_ERROR_UNDECIDED: TxnErrorKind
TXN_ERROR_TOO_OLD: TxnErrorKind
TXN_STATE_UNSPECIFIED: TxnState
TXN_STATE_ALIVE: TxnState
TXN_STATE_COMMITTED: TxnState
TXN_STATE_ROLLED_BACK: TxnState

class LockInfo(_message.Message):
    __slots__ = ("key", "primary_key", "start_ts", "expires_at_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_KEY_FIELD_NUMBER: _ClassVar[int]
    START_TS_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    primary_key: bytes
    start_ts: int
    expires_at_ms: int
    def __init__(self, key: _Optional[bytes] = ..., primary_key: _Optional[bytes] = ..., start_ts: _Optional[int] = ..., expires_at_ms: _Optional[int] = ...) -> None: ...

class TxnError(_message.Message):
    __slots__ = ("kind", "message", "key", "lock", "commit_ts")
    KIND_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    COMMIT_TS_FIELD_NUMBER: _ClassVar[int]
    kind: TxnErrorKind
    message: str
    key: bytes
    lock: LockInfo
    commit_ts: int
    def __init__(self, kind: _Optional[_Union[TxnErrorKind, str]] = ..., message: _Optional[str] = ..., key: _Optional[bytes] = ..., lock: _Optional[_Union[LockInfo, _Mapping]] = ..., commit_ts: _Optional[int] = ...) -> None: ...

class TxnStatus(_message.Message):
    __slots__ = ("state", "commit_ts", "min_commit_ts")
    STATE_FIELD_NUMBER: _ClassVar[int]
    COMMIT_TS_FIELD_NUMBER: _ClassVar[int]
    MIN_COMMIT_TS_FIELD_NUMBER: _ClassVar[int]
    state: TxnState
    commit_ts: int
    min_commit_ts: int
    def __init__(self, state: _Optional[_Union[TxnState, str]] = ..., commit_ts: _Optional[int] = ..., min_commit_ts: _Optional[int] = ...) -> None: ...

class KvGetRequest(_message.Message):
    __slots__ = ("context", "key", "read_ts", "ignored_locks")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    READ_TS_FIELD_NUMBER: _ClassVar[int]
    IGNORED_LOCKS_FIELD_NUMBER: _ClassVar[int]
    context: _kv_pb2.RegionContext
    key: bytes
    read_ts: int
    ignored_locks: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, context: _Optional[_Union[_kv_pb2.RegionContext, _Mapping]] = ..., key: _Optional[bytes] = ..., read_ts: _Optional[int] = ..., ignored_locks: _Optional[_Iterable[int]] = ...) -> None: ...

class KvGetResponse(_message.Message):
    __slots__ = ("region_error", "locked", "found", "value")
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    LOCKED_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    region_error: _kv_pb2.RegionError
    locked: LockInfo
    found: bool
    value: bytes
    def __init__(self, region_error: _Optional[_Union[_kv_pb2.RegionError, _Mapping]] = ..., locked: _Optional[_Union[LockInfo, _Mapping]] = ..., found: _Optional[bool] = ..., value: _Optional[bytes] = ...) -> None: ...

class KvBatchGetRequest(_message.Message):
    __slots__ = ("context", "keys", "read_ts", "ignored_locks")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    READ_TS_FIELD_NUMBER: _ClassVar[int]
    IGNORED_LOCKS_FIELD_NUMBER: _ClassVar[int]
    context: _kv_pb2.RegionContext
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    read_ts: int
    ignored_locks: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, context: _Optional[_Union[_kv_pb2.RegionContext, _Mapping]] = ..., keys: _Optional[_Iterable[bytes]] = ..., read_ts: _Optional[int] = ..., ignored_locks: _Optional[_Iterable[int]] = ...) -> None: ...

class KvBatchGetResponse(_message.Message):
    __slots__ = ("region_error", "results", "more")
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    region_error: _kv_pb2.RegionError
    results: _containers.RepeatedCompositeFieldContainer[KvResult]
    more: bool
    def __init__(self, region_error: _Optional[_Union[_kv_pb2.RegionError, _Mapping]] = ..., results: _Optional[_Iterable[_Union[KvResult, _Mapping]]] = ..., more: _Optional[bool] = ...) -> None: ...

class KvResult(_message.Message):
    __slots__ = ("locked", "found", "value")
    LOCKED_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    locked: LockInfo
    found: bool
    value: bytes
    def __init__(self, locked: _Optional[_Union[LockInfo, _Mapping]] = ..., found: _Optional[bool] = ..., value: _Optional[bytes] = ...) -> None: ...

class KvScanRequest(_message.Message):
    __slots__ = ("context", "start_key", "end_key", "read_ts", "limit", "reverse", "keys_only", "ignored_locks")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    START_KEY_FIELD_NUMBER: _ClassVar[int]
    END_KEY_FIELD_NUMBER: _ClassVar[int]
    READ_TS_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    IGNORED_LOCKS_FIELD_NUMBER: _ClassVar[int]
    context: _kv_pb2.RegionContext
    start_key: bytes
    end_key: bytes
    read_ts: int
    limit: int
    reverse: bool
    keys_only: bool
    ignored_locks: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, context: _Optional[_Union[_kv_pb2.RegionContext, _Mapping]] = ..., start_key: _Optional[bytes] = ..., end_key: _Optional[bytes] = ..., read_ts: _Optional[int] = ..., limit: _Optional[int] = ..., reverse: _Optional[bool] = ..., keys_only: _Optional[bool] = ..., ignored_locks: _Optional[_Iterable[int]] = ...) -> None: ...

class KvScanResponse(_message.Message):
    __slots__ = ("region_error", "locked", "pairs", "more", "resume_key")
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    LOCKED_FIELD_NUMBER: _ClassVar[int]
    PAIRS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    RESUME_KEY_FIELD_NUMBER: _ClassVar[int]
    region_error: _kv_pb2.RegionError
    locked: LockInfo
    pairs: _containers.RepeatedCompositeFieldContainer[KvPair]
    more: bool
    resume_key: bytes
    def __init__(self, region_error: _Optional[_Union[_kv_pb2.RegionError, _Mapping]] = ..., locked: _Optional[_Union[LockInfo, _Mapping]] = ..., pairs: _Optional[_Iterable[_Union[KvPair, _Mapping]]] = ..., more: _Optional[bool] = ..., resume_key: _Optional[bytes] = ...) -> None: ...

class KvPair(_message.Message):
    __slots__ = ("key", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...

class KvFamilyRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class KvFamilyResponse(_message.Message):
    __slots__ = ("region_error", "prefix")
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    region_error: _kv_pb2.RegionError
    prefix: bytes
    def __init__(self, region_error: _Optional[_Union[_kv_pb2.RegionError, _Mapping]] = ..., prefix: _Optional[bytes] = ...) -> None: ...

class KvMutation(_message.Message):
    __slots__ = ("key", "put", "delete", "ttl_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    put: bytes
    delete: bool
    ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., put: _Optional[bytes] = ..., delete: _Optional[bool] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class KvPrewriteRequest(_message.Message):
    __slots__ = ("context", "start_ts", "mutations", "primary_key", "lock_ttl_ms")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    START_TS_FIELD_NUMBER: _ClassVar[int]
    MUTATIONS_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_KEY_FIELD_NUMBER: _ClassVar[int]
    LOCK_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    context: _kv_pb2.RegionContext
    start_ts: int
    mutations: _containers.RepeatedCompositeFieldContainer[KvMutation]
    primary_key: bytes
    lock_ttl_ms: int
    def __init__(self, context: _Optional[_Union[_kv_pb2.RegionContext, _Mapping]] = ..., start_ts: _Optional[int] = ..., mutations: _Optional[_Iterable[_Union[KvMutation, _Mapping]]] = ..., primary_key: _Optional[bytes] = ..., lock_ttl_ms: _Optional[int] = ...) -> None: ...

class KvPrewriteResponse(_message.Message):
    __slots__ = ("region_error", "error")
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    region_error: _kv_pb2.RegionError
    error: TxnError
    def __init__(self, region_error: _Optional[_Union[_kv_pb2.RegionError, _Mapping]] = ..., error: _Optional[_Union[TxnError, _Mapping]] = ...) -> None: ...

class KvCommitRequest(_message.Message):
    __slots__ = ("context", "start_ts", "commit_ts", "keys", "other_keys")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    START_TS_FIELD_NUMBER: _ClassVar[int]
    COMMIT_TS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    OTHER_KEYS_FIELD_NUMBER: _ClassVar[int]
    context: _kv_pb2.RegionContext
    start_ts: int
    commit_ts: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    other_keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, context: _Optional[_Union[_kv_pb2.RegionContext, _Mapping]] = ..., start_ts: _Optional[int] = ..., commit_ts: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ..., other_keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class KvCommitResponse(_message.Message):
    __slots__ = ("region_error", "error", "commit_ts")
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    COMMIT_TS_FIELD_NUMBER: _ClassVar[int]
    region_error: _kv_pb2.RegionError
    error: TxnError
    commit_ts: int
    def __init__(self, region_error: _Optional[_Union[_kv_pb2.RegionError, _Mapping]] = ..., error: _Optional[_Union[TxnError, _Mapping]] = ..., commit_ts: _Optional[int] = ...) -> None: ...

class KvBatchRollbackRequest(_message.Message):
    __slots__ = ("context", "start_ts", "keys")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    START_TS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    context: _kv_pb2.RegionContext
    start_ts: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, context: _Optional[_Union[_kv_pb2.RegionContext, _Mapping]] = ..., start_ts: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class KvBatchRollbackResponse(_message.Message):
    __slots__ = ("region_error", "error")
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    region_error: _kv_pb2.RegionError
    error: TxnError
    def __init__(self, region_error: _Optional[_Union[_kv_pb2.RegionError, _Mapping]] = ..., error: _Optional[_Union[TxnError, _Mapping]] = ...) -> None: ...

class KvResolveLockRequest(_message.Message):
    __slots__ = ("context", "start_ts", "key", "reader_ts")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    START_TS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    READER_TS_FIELD_NUMBER: _ClassVar[int]
    context: _kv_pb2.RegionContext
    start_ts: int
    key: bytes
    reader_ts: int
    def __init__(self, context: _Optional[_Union[_kv_pb2.RegionContext, _Mapping]] = ..., start_ts: _Optional[int] = ..., key: _Optional[bytes] = ..., reader_ts: _Optional[int] = ...) -> None: ...

class KvResolveLockResponse(_message.Message):
    __slots__ = ("region_error", "status", "resolved")
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    RESOLVED_FIELD_NUMBER: _ClassVar[int]
    region_error: _kv_pb2.RegionError
    status: TxnStatus
    resolved: int
    def __init__(self, region_error: _Optional[_Union[_kv_pb2.RegionError, _Mapping]] = ..., status: _Optional[_Union[TxnStatus, _Mapping]] = ..., resolved: _Optional[int] = ...) -> None: ...

class KvCheckTxnStatusRequest(_message.Message):
    __slots__ = ("context", "start_ts", "primary_key", "reader_ts", "rollback_if_missing")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    START_TS_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_KEY_FIELD_NUMBER: _ClassVar[int]
    READER_TS_FIELD_NUMBER: _ClassVar[int]
    ROLLBACK_IF_MISSING_FIELD_NUMBER: _ClassVar[int]
    context: _kv_pb2.RegionContext
    start_ts: int
    primary_key: bytes
    reader_ts: int
    rollback_if_missing: bool
    def __init__(self, context: _Optional[_Union[_kv_pb2.RegionContext, _Mapping]] = ..., start_ts: _Optional[int] = ..., primary_key: _Optional[bytes] = ..., reader_ts: _Optional[int] = ..., rollback_if_missing: _Optional[bool] = ...) -> None: ...

class KvCheckTxnStatusResponse(_message.Message):
    __slots__ = ("region_error", "status")
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    region_error: _kv_pb2.RegionError
    status: TxnStatus
    def __init__(self, region_error: _Optional[_Union[_kv_pb2.RegionError, _Mapping]] = ..., status: _Optional[_Union[TxnStatus, _Mapping]] = ...) -> None: ...

class KvTxnHeartBeatRequest(_message.Message):
    __slots__ = ("context", "start_ts", "primary_key", "lock_ttl_ms")
    CONTEXT_FIELD_NUMBER: _ClassVar[int]
    START_TS_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_KEY_FIELD_NUMBER: _ClassVar[int]
    LOCK_TTL_MS_FIELD_NUMBER: _ClassVar[int]
    context: _kv_pb2.RegionContext
    start_ts: int
    primary_key: bytes
    lock_ttl_ms: int
    def __init__(self, context: _Optional[_Union[_kv_pb2.RegionContext, _Mapping]] = ..., start_ts: _Optional[int] = ..., primary_key: _Optional[bytes] = ..., lock_ttl_ms: _Optional[int] = ...) -> None: ...

class KvTxnHeartBeatResponse(_message.Message):
    __slots__ = ("region_error", "error", "expires_at_ms")
    REGION_ERROR_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_AT_MS_FIELD_NUMBER: _ClassVar[int]
    region_error: _kv_pb2.RegionError
    error: TxnError
    expires_at_ms: int
    def __init__(self, region_error: _Optional[_Union[_kv_pb2.RegionError, _Mapping]] = ..., error: _Optional[_Union[TxnError, _Mapping]] = ..., expires_at_ms: _Optional[int] = ...) -> None: ...
