from nokv._ext.base.batch import WriteBatch
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.view import Store
from nokv._ext.typed.entries import Keeper
from nokv._ext.wal.segment import LiveSegmentReader, SegmentReader, WalCore
from nokv.api.types import Range
from nokv.engine.write.writer import RoomPort

def skip_batches(segment: SegmentReader, end: int, path: str) -> int: ...

class WritableStore(Store):
    _port: RoomPort
    _wal: WalCore
    _ready: bool
    _exclusive: bool
    _durability: int
    _dirty: bool
    _room_bytes: int
    _puts: int
    _deletes: int
    _range_deletes: int
    _batches: int
    _written_bytes: int
    def _set_keepers(self, keepers: dict[int, Keeper], hidden_id: int, sequence: int) -> None: ...
    def _must_keep(self, batch: WriteBatch) -> bool: ...
    def write(self, batch: WriteBatch, *, sync: bool | None = None, log: bool = True) -> None: ...
    def _write_after(
        self,
        batch: WriteBatch,
        sequence: int | None,
        keys: set[bytes] | None,
        ranges: list[Range] | None,
        sync: bool | None,
    ) -> bool | None: ...
    def _append(self, batch: WriteBatch, log: bool, nested: bool, after: int | None) -> bool: ...
    def _replay_segment(self, segment: SegmentReader, end: int, flushed: int, path: str) -> None: ...
    def _hold_and_follow(
        self,
        segment: LiveSegmentReader,
        mem: MemTable,
        end: int,
        flushed: int,
        last: int,
        room: int,
        held: list[int],
        path: str,
    ) -> tuple[int, int, bool]: ...
