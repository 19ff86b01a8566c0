from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RaftBatch(_message.Message):
    __slots__ = ("from_node", "payload", "to_node")
    FROM_NODE_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_FIELD_NUMBER: _ClassVar[int]
    from_node: int
    payload: bytes
    to_node: int
    def __init__(self, from_node: _Optional[int] = ..., payload: _Optional[bytes] = ..., to_node: _Optional[int] = ...) -> None: ...

class RaftBatchAck(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SnapshotHeader(_message.Message):
    __slots__ = ("group_id", "from_node", "to_node", "message", "manifest", "total_bytes", "pieces", "port")
    GROUP_ID_FIELD_NUMBER: _ClassVar[int]
    FROM_NODE_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    MANIFEST_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    PIECES_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    group_id: int
    from_node: int
    to_node: int
    message: bytes
    manifest: bytes
    total_bytes: int
    pieces: _containers.RepeatedCompositeFieldContainer[SnapshotPiece]
    port: int
    def __init__(self, group_id: _Optional[int] = ..., from_node: _Optional[int] = ..., to_node: _Optional[int] = ..., message: _Optional[bytes] = ..., manifest: _Optional[bytes] = ..., total_bytes: _Optional[int] = ..., pieces: _Optional[_Iterable[_Union[SnapshotPiece, _Mapping]]] = ..., port: _Optional[int] = ...) -> None: ...

class SnapshotPiece(_message.Message):
    __slots__ = ("file", "size")
    FILE_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    file: str
    size: int
    def __init__(self, file: _Optional[str] = ..., size: _Optional[int] = ...) -> None: ...

class SnapshotChunk(_message.Message):
    __slots__ = ("header", "file", "data", "crc32c")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    CRC32C_FIELD_NUMBER: _ClassVar[int]
    header: SnapshotHeader
    file: str
    data: bytes
    crc32c: int
    def __init__(self, header: _Optional[_Union[SnapshotHeader, _Mapping]] = ..., file: _Optional[str] = ..., data: _Optional[bytes] = ..., crc32c: _Optional[int] = ...) -> None: ...

class SnapshotAck(_message.Message):
    __slots__ = ("accepted", "reason", "unframed")
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    UNFRAMED_FIELD_NUMBER: _ClassVar[int]
    accepted: bool
    reason: str
    unframed: bool
    def __init__(self, accepted: _Optional[bool] = ..., reason: _Optional[str] = ..., unframed: _Optional[bool] = ...) -> None: ...
