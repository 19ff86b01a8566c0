from collections.abc import Callable, Iterable
from typing import Protocol, final, type_check_only

from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.command import PackedPairs
from nokv._ext.read.view import Store

TS_MAX: int
SHORT_VALUE_MAX: int

def encode_key(key: bytes) -> bytes: ...
def decode_key(encoded: bytes) -> bytes: ...
def versioned_key(key: bytes, ts: int) -> bytes: ...
def split_versioned_key(encoded: bytes) -> tuple[bytes, int]: ...
def encode_write(
    kind: int, start_ts: int, short_value: bytes | None = None, *, expires_ms: int = 0, version: int = 0
) -> bytes: ...
def decode_write(record: bytes) -> tuple[int, int, bytes | None]: ...
def write_extras(record: bytes) -> tuple[int, int]: ...
def lock_start_ts(record: bytes) -> int: ...

class Lifetimes:
    now_ms: int
    next_ms: int
    def __init__(self, now_ms: int) -> None: ...

@final
class Budget:
    rows: int
    stopped_at: bytes | None
    def __init__(self, rows: int) -> None: ...

def resolve(
    key: bytes,
    versions: list[tuple[bytes, bytes]],
    default_get: Callable[[bytes], bytes | None],
    lifetimes: Lifetimes,
) -> tuple[bool, bytes | None]: ...

_Pairs = Iterable[tuple[bytes, bytes]]

@type_check_only
class _Sources(Protocol):
    versions_max: int
    dead_rows_min: int
    horizon_ts: int
    def from_deciding(self, key: bytes, /) -> _Pairs: ...
    def past_dead(self, key: bytes, /) -> tuple[_Pairs, _Pairs] | None: ...
    def found_dead(self, first: bytes, last: bytes, deaths: list[tuple[int, bytes]], /) -> None: ...

@final
class VisibleKeys:
    def __init__(
        self, source: _Pairs, ts: int, reverse: bool, budget: Budget | None = None, sources: _Sources | None = None
    ) -> None: ...

@final
class DeadStreak:
    def __new__(cls, sources: _Sources) -> DeadStreak: ...

def scan_visible(
    out: PackedPairs,
    write_pairs: Iterable[tuple[bytes, bytes]],
    plain_pairs: Iterable[tuple[bytes, bytes]],
    default_get: Callable[[bytes], bytes | None],
    ts: int,
    lifetimes: Lifetimes,
    *,
    reverse: bool = False,
    limit: int = 0,
    bytes_max: int = 0,
    floor: int = 0,
    budget: Budget | None = None,
    sources: _Sources | None = None,
) -> bool: ...
def keys_put(batch: WriteBatch, write_family: int, bounds: list[bytes] | None = None) -> list[bytes]: ...
def committed_many(
    core: Store,
    sequence: int,
    keys: Iterable[bytes],
    ts: int,
    write_family: int,
    default_family: int,
    lifetimes: Lifetimes,
    bytes_max: int = 0,
    unread: list[tuple[int, bytes]] | None = None,
) -> tuple[list[bytes | None], list[int]]: ...
def apply_batch(
    payload: bytes, batch: WriteBatch, write_family: int, default_family: int
) -> tuple[int, list[int], int] | None: ...
def pack_pairs_for_digest(pairs: list[tuple[bytes, bytes]]) -> bytes: ...
