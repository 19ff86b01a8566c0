"""Writes and reads runs. A run is what one backup adds: the rows and deletes that turn its parent's data into its own.

Run 0 is a base, which holds every row. Besides its tables, a run has a short fingerprint of each row, so that a later
backup can find the changed rows without downloading values. All keys here begin with the id of their family.
"""

from __future__ import annotations

import mmap
import struct
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from itertools import islice

from nokv._ext.base.ranges import Ranges
from nokv._ext.base.rows import add_rows, apply_entries
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv._ext.sst.tablebuilder import TableBuilder
from nokv.backup.frames import FRAME_BYTES, FrameWriter, decode_frame, encode_frame, read_frames
from nokv.backup.listing import BackupFile, run_file
from nokv.backup.storage import Storage, read_checked
from nokv.engine.sst.options import LsmOptions
from nokv.engine.sst.writing import new_builder
from nokv.env.ports import Buffer
from nokv.errors import Corruption

__all__ = ["Delete", "Row", "RunKeys", "RunWriter"]

Row = tuple[bytes, bytes, int | None]
"""(key, value, expires_at_ms)"""
Delete = tuple[bytes, None, bytes, int]
"""(first key, None, last key, number of keys) for consecutive keys of one family"""

TABLE_BYTES_MIN = 4 << 20
TABLE_BYTES_MORE = 2 << 20  # on average, before the next end
TABLE_BYTES_MAX = 8 << 20
KEYS_FILE_BYTES = 4 << 20
BLOCK_ENTRIES = 256  # in a base. Later runs have half as many, because one changed key needs a block of each run
STEP_BLOCKS_MAX = 16  # of each run, whose keys are in memory at a time
READ_AHEAD_BYTES_MAX = 1 << 20  # for a base. The later runs, which are all open at once, get an eighth each
READ_GAP_BYTES = 64 << 10  # blocks that are closer than this count as a sequential read
_LOCATION = struct.Struct("<III")  # of a block: the number of its file, its offset and its size


class RunWriter:
    """Takes puts and deletes in key order, and passes each file to `store(name, data)` as soon as it is complete.

    Where a table ends depends only on its rows. Two bases of nearly the same data therefore have most tables in common,
    byte for byte, and the repository stores these once."""

    def __init__(self, run: int, store: Callable[[str, Buffer], None]) -> None:
        self.row_bytes = 0
        self._run, self._store = run, store
        self._sequence = run + 1  # later runs override earlier ones
        self._tables = self._table_bytes = 0
        self._begin_table()
        self._keys: list[bytes] = []
        self._items: list[bytes] = []
        self._keys_file, self._keys_files = _MemoryFile(), 0
        self._blocks = FrameWriter()

    def add(self, entries: list[Row | Delete], items: list[bytes]) -> None:
        """Add entries, each with its item for the blocks, which for a row is its fingerprint."""
        start, limits = 0, (TABLE_BYTES_MIN, TABLE_BYTES_MORE, TABLE_BYTES_MAX)
        while start < len(entries):
            start, self._table_bytes, ends = add_rows(
                self._builder.add, self._ranges, entries, start, self._sequence, self._table_bytes, limits
            )
            if ends:
                self._end_table()
        self._keys += [entry[0] for entry in entries]
        self._items += items
        self._end_blocks(BLOCK_ENTRIES)

    def finish(self) -> None:
        self._end_table()
        self._end_blocks(1)
        self._end_keys_file()
        if blocks := self._blocks.finish():
            self._store(run_file(self._run, "blocks"), blocks)

    def _begin_table(self) -> None:
        self._file, self._table_bytes = _MemoryFile(), 0
        self._ranges: list[tuple[bytes, bytes, int]] = []
        self._builder: TableBuilder = new_builder(
            self._file, LsmOptions(bloom_bits=0), compression="zstd", created_ms=0
        )

    def _end_table(self) -> None:
        if not self._table_bytes:
            return
        if self._ranges:
            self._builder.set_ranges(Ranges.of(self._ranges))
        self._builder.finish()
        self._tables += 1
        self.row_bytes += self._table_bytes
        name, data = run_file(self._run, "sst", self._tables), self._file.getvalue()
        Table(data, name, BlockCache(0)).verify()
        self._store(name, data)
        self._begin_table()

    def _end_blocks(self, entries_min: int) -> None:
        keys, items = self._keys, self._items
        while len(keys) >= entries_min:
            count = max(BLOCK_ENTRIES // 2, 1) if self._run else BLOCK_ENTRIES
            while sum(map(len, keys[:count] + items[:count])) > FRAME_BYTES:
                count //= 2
            frame = encode_frame(keys[:count], items[:count])
            offset = len(self._keys_file.getvalue())
            self._blocks.add(keys[0], _LOCATION.pack(self._keys_files + 1, offset, len(frame)))
            self._keys_file.write(frame)
            del keys[:count], items[:count]
            if offset + len(frame) >= KEYS_FILE_BYTES:
                self._end_keys_file()

    def _end_keys_file(self) -> None:
        if data := self._keys_file.getvalue():
            self._keys_files += 1
            self._store(run_file(self._run, "keys", self._keys_files), data)
            self._keys_file = _MemoryFile()


class _MemoryFile:
    """A file in an anonymous mapping. Its memory is free as soon as it is dropped, whereas malloc would keep it."""

    def __init__(self) -> None:
        self._map = mmap.mmap(-1, 2 * TABLE_BYTES_MAX, mmap.MAP_PRIVATE)

    def write(self, data: Buffer) -> int:
        if (end := self._map.tell() + len(data)) > len(self._map):
            written, self._map = self.getvalue(), mmap.mmap(-1, 2 * end, mmap.MAP_PRIVATE)
            self._map.write(written)
        return self._map.write(data)

    def getvalue(self) -> memoryview:
        return memoryview(self._map)[: self._map.tell()]


class RunKeys:
    """Reads the fingerprints and deletes of one run for rising key ranges, and downloads only the blocks that these
    need. Raises Corruption for a damaged or missing file."""

    def __init__(self, storage: Storage, files: Mapping[str, BackupFile], run: int) -> None:
        self._storage, self._files, self._run = storage, files, run
        self._index = self.blocks()
        self._ahead: deque[tuple[bytes, bytes]] = deque()  # the first key and the location of the next blocks
        self._location = b""  # of the current block, or empty before the first one
        self._block: tuple[list[bytes], list[bytes]] | None = None
        self._window: tuple[str, int, bytes] = ("", 0, b"")  # the last download: its path, offset and bytes

    def step_end(self, low: bytes, high: bytes) -> bytes:
        """Move on to `low`. Return `high`, or a lower bound if the range has more than STEP_BLOCKS_MAX blocks."""
        while True:
            self._ahead.extend(islice(self._index, STEP_BLOCKS_MAX - len(self._ahead)))
            if not self._ahead or self._ahead[0][0] > low:
                break
            self._advance()
        return min(high, self._ahead[-1][0]) if len(self._ahead) == STEP_BLOCKS_MAX else high

    def apply(self, low: bytes, high: bytes, fingerprints: dict[bytes, bytes]) -> None:
        """Change `fingerprints` as this run changes the keys with low <= key < high, a range within `step_end`."""
        keys: list[bytes] = []
        items: list[bytes] = []
        while True:
            if self._location:
                self._block = self._block or self.read_block(self._location)
                block_keys, block_items = self._block
                start = max(bisect_left(block_keys, low) - 1, 0)  # a delete below `low` may reach into the range
                stop = bisect_left(block_keys, high)
                keys += block_keys[start:stop]
                items += block_items[start:stop]
            if not self._ahead or self._ahead[0][0] >= high:
                break
            self._advance()
        apply_entries(fingerprints, keys, items, low)

    def blocks(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the first key and the location of each block."""
        yield from read_frames(self._index_data, self._file(run_file(self._run, "blocks")).path, _LOCATION.size)

    @cached_property
    def _index_data(self) -> bytes:
        return b"".join(read_checked(self._storage, self._file(run_file(self._run, "blocks"))))

    def _file(self, name: str) -> BackupFile:
        if name not in self._files:
            raise Corruption(f"a backup lacks {name}", path=self._storage.name)
        return self._files[name]

    def _advance(self) -> None:
        self._location, self._block = self._ahead.popleft()[1], None

    def read_block(self, location: bytes, *, read_ahead: bool = True) -> tuple[list[bytes], list[bytes]]:
        """Return the keys and the items of a block."""
        number, offset, size = _LOCATION.unpack(location)
        file = self._file(run_file(self._run, "keys", number))
        path, start, data = self._window
        if not size or offset + size > file.size:
            raise Corruption("a block lies outside its file", path=file.path, offset=offset)
        if path != file.path or not start <= offset <= start + len(data) - size:
            # The last download lacks the block. While the blocks are read in sequence, each download is twice as large.
            sequential = read_ahead and path == file.path and 0 <= offset - start < len(data) + READ_GAP_BYTES
            ahead = min(2 * len(data), READ_AHEAD_BYTES_MAX // (8 if self._run else 1), file.size - offset)
            wanted = max(size, ahead if sequential else 0)
            try:
                _, start, data = self._window = file.path, offset, self._storage.read_part(file.path, offset, wanted)
            except FileNotFoundError:
                raise Corruption(f"{file.name} of a backup is missing", path=file.path) from None
        keys, items, _ = decode_frame(data, offset - start, file.path)
        return keys, items
