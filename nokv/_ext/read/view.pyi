from collections.abc import Callable

from nokv._ext.base.merge import OwnedCursor
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv.env.ports import Buffer

SEQUENCE_MAX: int

class View:
    mem: MemTable
    immutables: tuple[MemTable, ...]
    version: Version
    def __init__(self, mem: MemTable, immutables: tuple[MemTable, ...], version: Version) -> None: ...

class Store:
    _view: View
    sequence: int
    _state: int
    _expiring: bool
    _family_count: int
    _now_ms: Callable[[], int]
    _family_id: Callable[[str], int]
    _newest_snapshot: int
    _gets: int
    _scans: int
    passed: int
    def _flushed_get(self, family: object, key: Buffer) -> bytes | None: ...
    def _snapshot_sequences(self) -> list[int]: ...
    @property
    def _held_moved(self) -> int: ...
    def _expired_ms(self) -> int: ...
    def _check_open(self) -> None: ...
    def _family_number(self, family: object) -> int: ...
    def _publish(self, view: View, sequence: int) -> None: ...
    def _stand_at(self, other: Store) -> None: ...
    def _memtable_cursor(self, mem: MemTable) -> OwnedCursor: ...
    def _scan_all(self, view: View) -> list[tuple[bytes, int, int, bytes]]: ...
