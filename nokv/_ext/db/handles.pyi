from collections.abc import Iterable, Mapping
from types import TracebackType
from typing import Any, Literal, Protocol, Self, overload, type_check_only

from nokv._ext.base.batch import FamilyRef
from nokv._ext.read.iterator import Iterator
from nokv._ext.read.scan import Scan
from nokv._ext.read.view import Store
from nokv.api.types import BytesLike, Ttl
from nokv.env.ports import Buffer

Pairs = Iterable[tuple[Buffer, BytesLike]] | Mapping[bytes, bytes]

@type_check_only
class ComposedWrites(Protocol):
    """The writes that `put`, `delete` and `put_many` leave to the engine. A `family` of None is the plain one."""

    def write_expecting(
        self,
        db: Any,
        family: Any,
        key: bytes,
        value: bytes | None,
        ttl_ms: int | None,
        expected: int,
        sync: bool | None,
    ) -> int: ...
    def put_bulk(self, db: Any, family: Any, pairs: Pairs, ttl_ms: int | None, *, atomic: bool) -> None: ...
    def put_many_expiring(self, db: Any, family: Any, pairs: Pairs, ttl_ms: int | None, sync: bool | None) -> None: ...

composed: ComposedWrites | None

def use_composed_writes(writes: ComposedWrites) -> None: ...

class _Reads:
    @overload
    def get(self, key: Buffer) -> bytes | None: ...
    @overload
    def get[D](self, key: Buffer, default: D) -> bytes | D: ...
    def get_many(self, keys: Iterable[Buffer]) -> list[bytes | None]: ...
    @overload
    def scan(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        after: Buffer | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[True] = True,
    ) -> Scan[tuple[bytes, bytes]]: ...
    @overload
    def scan(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        after: Buffer | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[True] = True,
        values: Literal[False],
    ) -> Scan[bytes]: ...
    @overload
    def scan(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        after: Buffer | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: Literal[False],
        values: Literal[True] = True,
    ) -> Scan[bytes]: ...
    def iterator(
        self, start: Buffer | None = None, end: Buffer | None = None, *, prefix: Buffer | None = None
    ) -> Iterator: ...

class _Writes:
    @overload
    def put(
        self,
        key: Buffer,
        value: BytesLike,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expect: None = None,
        sync: bool | None = None,
    ) -> None: ...
    @overload
    def put(
        self,
        key: Buffer,
        value: BytesLike,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expect: int,
        sync: bool | None = None,
    ) -> int: ...
    def delete(self, key: Buffer, *, expect: int | None = None, sync: bool | None = None) -> None: ...
    def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        sync: bool | None = None,
    ) -> None: ...
    def put_many(
        self,
        pairs: Pairs,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        atomic: bool = True,
        bulk: bool = False,
        sync: bool | None = None,
    ) -> None: ...

class Snapshot(_Reads):
    sequence: int
    closed: bool
    def __init__(self, core: Store) -> None: ...
    def family(self, name: str | int) -> SnapshotFamily: ...
    def _has_family(self, name: str, number: int) -> bool: ...
    def _family_number(self, family: FamilyRef | str | int) -> int: ...
    def close(self) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

class SnapshotFamily(_Reads):
    name: str | int
    id: int
    @property
    def _snapshot(self) -> Snapshot: ...
    def __init__(self, snapshot: Snapshot, name: str | int, number: int) -> None: ...

class Family(FamilyRef, _Reads, _Writes):
    _follow_due_ns: int
    def __init__(self, core: Any, name: str, number: int) -> None: ...
