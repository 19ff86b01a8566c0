from collections.abc import Callable, Mapping
from typing import Any

from nokv.cluster.raft.types import Entry, HardState
from nokv.errors import Corruption

ENTRY_BYTES: int

class LiveLog:
    _entries: list[Entry]
    _offset: int
    _term: int
    _runs: list[tuple[int, int]]
    _hard_state: HardState
    _state_segment: int
    live_bytes: int
    stored: bool
    damaged: Corruption | None
    def entries(self, lo: int, hi: int, max_size: int) -> list[Entry]: ...
    def term(self, index: int) -> int: ...
    def last_index(self) -> int: ...
    def first_index(self) -> int: ...

def append_plain(
    items: list[Any],
    start: int,
    groups: Mapping[int, LiveLog],
    encode: Callable[[int, Any, list[Any]], list[tuple[int, bytes]]],
    append: Callable[[int, bytes], Any],
) -> tuple[int, int, int]: ...
