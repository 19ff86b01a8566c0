from collections.abc import Sequence
from typing import Any, final

from nokv._ext.redis.step import Step

WRONG_TYPE: str
SPACES: bytes
TRASH: bytes
WATCH_MARKERS: bytes

def slice_bounds(start: int, stop: int, size: int) -> tuple[int, int]: ...
def encode_head(entry: Entry) -> bytes: ...
def decode_head(space: Space, key: bytes, head: bytes) -> Entry: ...

@final
class Space:
    number: int
    prefix: bytes
    counters: bytes
    expiries: bytes
    field_expiries: bytes
    heads: bytes
    members: bytes
    def __init__(self, number: int) -> None: ...

@final
class Entry:
    key: bytes
    value: bytes
    rows: bytes
    kind: int
    version_token: int
    size: int
    expires_ms: int
    stored_expiry: int
    field_expiry_ms: int
    stored_field_expiry: int
    fields: list[int]
    def __init__(self, key: bytes, kind: int, rows: bytes) -> None: ...

@final
class Stats:
    hits: int
    misses: int
    def of_command(self, index: int) -> tuple[int, int, int, int]: ...
    def record(self, index: int, *, ns: int = 0, rejected: bool = False, failed: bool = False) -> None: ...
    def add(self, other: Stats) -> None: ...

@final
class UseTable:
    def __init__(self, bits: int) -> None: ...
    def __len__(self) -> int: ...
    def ranks(self, now_ms: int, by_count: bool) -> bytes: ...
    def forget_count(self, head_row: bytes) -> None: ...
    def key_ranks(
        self, head_rows: list[bytes], now_ms: int, by_count: bool, peer_ranks: Sequence[bytes]
    ) -> list[int]: ...

class KeyHeld(Exception): ...

class SharedState:
    has_peers: bool
    spaces: tuple[Space, ...]
    events: str
    refusal: str | None
    throttled: bool
    slow_ns: int
    room_bytes: int
    stats: Stats
    uses: UseTable | None
    held_keys: frozenset[bytes] | None
    expired_keys: int
    changes: int
    def __init__(self, first_id: int, *, has_peers: bool) -> None: ...
    def new_id(self) -> bytes: ...

class Keyspace:
    state: SharedState
    step: Step
    stats: Stats
    spaces: tuple[Space, ...]
    space: Space
    db: int
    slot: bytes
    events: str
    heads_read: dict[bytes, bytes | None] | None
    changed: list[tuple[int, bytes | None]]
    expired: list[tuple[int, bytes | None]]
    messages: list[Any]
    needs_write: bool
    has_watch_markers: bool
    counts_hits: bool
    now_ms: int
    def __init__(self, state: SharedState, step: Step) -> None: ...
    def select(self, db: int) -> None: ...
    def find(self, key: bytes, kind: int | None = None) -> Entry | None: ...
    def open(self, key: bytes, kind: int) -> Entry: ...
    def lookup(self, entry: Entry, tag: bytes, names: Sequence[bytes]) -> list[bytes | None]: ...
    def present(self, entry: Entry, tag: bytes, names: Sequence[bytes]) -> dict[bytes, bytes]: ...
    def replace(self, key: bytes, kind: int, old: Entry | None) -> Entry: ...
    def new_rows(self) -> bytes: ...
    def save(self, entry: Entry, event: bytes = b"", *, new_version: bool = True) -> None: ...
    def delete(self, entry: Entry) -> None: ...
    def remove(self, entry: Entry) -> None: ...
    def remove_head(self, entry: Entry) -> None: ...
    def discard(self, prefix: bytes, after_ms: int = 0) -> None: ...
    def notify(self, event_class: str, event: bytes, key: bytes) -> None: ...
