from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Protocol

from nokv._ext.typed.kinds import Kind
from nokv._ext.typed.within import TransactionFamily
from nokv.api.types import BytesLike, Ttl
from nokv.env.ports import Buffer
from nokv.errors import Conflict

KEY_BYTES_LIMIT: int
VALUE_BYTES_LIMIT: int
TTL_MS_LIMIT: int
EXPIRY_MS_LIMIT: int

class HasId(Protocol):
    @property
    def id(self) -> int: ...

class StaleBatch(Conflict): ...

class FamilyRef:
    name: str
    _dropped: bool
    _refusal: Callable[[], Exception] | None
    _version: int
    _known: Kind | None
    def _check(self) -> None: ...
    @property
    def id(self) -> int: ...

class ForeignFamily(FamilyRef):
    def __init__(self, name: str, number: int) -> None: ...

class WriteBatch:
    size_bytes: int
    _only_deletes: bool
    _handles: list[FamilyRef]
    _home: frozenset[str] | None
    _kind: str
    _can_summarize: bool
    _as_is: bool
    @property
    def _classes(self) -> dict[int, list[Kind]]: ...
    def family(self, name: HasId | str | int | None) -> TransactionFamily: ...
    def _check_owner(self, db: object) -> None: ...
    def __init__(
        self,
        *,
        resolve: Callable[[str], int] | None = None,
        find: Callable[[str | int | FamilyRef], FamilyRef | None] | None = None,
        now_ms: Callable[[], int] | None = None,
    ) -> None: ...
    def put(
        self,
        key: Buffer,
        value: BytesLike,
        family: HasId | str | int | None = None,
        *,
        ttl: Ttl = None,
        ttl_ms: int | None = None,
        expires_at_ms: int | None = None,
    ) -> None: ...
    def delete(self, key: Buffer, family: HasId | str | int | None = None) -> None: ...
    def delete_many(self, keys: Iterable[Buffer], family: HasId | str | int | None = None) -> None: ...
    def delete_range(
        self,
        start: Buffer | None = None,
        end: Buffer | None = None,
        family: HasId | str | int | None = None,
        *,
        prefix: Buffer | None = None,
    ) -> None: ...
    def put_many(
        self, pairs: Iterable[tuple[Buffer, BytesLike]] | Mapping[bytes, bytes], family: HasId | str | int | None = None
    ) -> None: ...
    def clear(self) -> None: ...
    def __len__(self) -> int: ...
    def payload(self, first_sequence: int) -> bytes: ...

def checked_slices(pairs: object, count_max: int, bytes_max: int) -> Iterator[list[tuple[bytes, bytes]]]: ...
def checked_pairs(pairs: Iterable[tuple[Buffer, BytesLike]] | Mapping[bytes, bytes]) -> list[tuple[bytes, bytes]]: ...
def expiry_after(now_ms: int, ttl_ms: int) -> int: ...
def decode_batch(payload: Buffer) -> tuple[int, list[tuple[int, int, bytes, bytes | None]]]: ...
