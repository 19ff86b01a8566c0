from typing import final

from nokv._ext.redis.heads import Space
from nokv._ext.redis.uses import UseTable

@final
class Stats:
    hits: int
    misses: int
    def of_command(self, index: int) -> tuple[int, int, int, int]: ...
    def record(self, index: int, *, ns: int = 0, rejected: bool = False, failed: bool = False) -> None: ...
    def add(self, other: Stats) -> None: ...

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
