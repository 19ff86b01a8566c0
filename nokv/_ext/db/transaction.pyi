from collections.abc import Callable, Iterable
from types import TracebackType
from typing import Any, Self, final, overload

from nokv._ext.base.batch import FamilyRef
from nokv._ext.base.pending import PendingWrites
from nokv._ext.db.handles import Snapshot, SnapshotFamily
from nokv._ext.typed.scans import WrappedScan
from nokv.api.types import BytesLike, FamilyLike, Ttl
from nokv.env.ports import Buffer

@final
class UsedFamily(PendingWrites[int]):
    number: int
    handle: FamilyRef | None

class TransactionCore:
    _db: Any  # a DB
    _sync: bool | None
    _snapshot: Snapshot
    _keys: set[bytes]
    def __init__(self, db: Any, sync: bool | None) -> None: ...
    def _has_writes(self) -> bool: ...
    def _commit_inline(self) -> None: ...
    def _check(self) -> None: ...
    @property
    def _home(self) -> frozenset[str]: ...
    def _use(self, family: FamilyLike) -> UsedFamily: ...
    def _used(self) -> dict[int, UsedFamily]: ...
    def _reader(self, number: int) -> SnapshotFamily: ...
    def _expires_at_ms(self, key: bytes, family: FamilyLike) -> int | None: ...
    def _has_read_dropped(self) -> bool: ...
    def _scanned(self) -> list[tuple[bytes, bytes | None]]: ...
    @overload
    def get(self, key: Buffer, default: None = None, *, family: FamilyLike = None) -> bytes | None: ...
    @overload
    def get[D](self, key: Buffer, default: D, *, family: FamilyLike = None) -> bytes | D: ...
    def get_many(self, keys: Iterable[Buffer], *, family: FamilyLike = None) -> list[bytes | None]: ...
    def scan(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        *,
        prefix: Buffer | None = None,
        after: Buffer | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys: bool = True,
        values: bool = True,
        family: FamilyLike = None,
    ) -> WrappedScan[Any]: ...
    def put(
        self,
        key: Buffer,
        value: BytesLike,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expires_at_ms: int | None = None,
        family: FamilyLike = None,
    ) -> None: ...
    def delete(self, key: Buffer, *, family: FamilyLike = None) -> None: ...
    def increment(
        self, key: Buffer, by: float = 1, *, ttl: Ttl = None, ttl_ms: int | None = None, family: FamilyLike = None
    ) -> Any: ...
    def commit(self) -> None: ...
    def rollback(self) -> None: ...
    @property
    def sequence(self) -> int: ...
    @property
    def closed(self) -> bool: ...
    def __enter__(self) -> Self: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None: ...

def increment(
    db: Any, family: FamilyRef | None, key: Buffer, by: float, ttl: Ttl, ttl_ms: int | None, sync: bool | None
) -> Any: ...
def run[D](
    db: Any,
    function: Callable[..., D],
    arguments: tuple[Any, ...],
    attempts_max: int | None,
    sync: bool | None,
    is_program: bool = False,
) -> D: ...
