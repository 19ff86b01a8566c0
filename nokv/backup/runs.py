"""Writes and reads runs. A run is what one backup adds: the rows and deletes that turn its parent's data into its own.

Run 0 is a base, which holds every row. Besides its tables, a run has a short fingerprint of each row, so that a later
backup can find the changed rows without downloading values. All keys here begin with the id of their family.

The fingerprints are stored in *blocks* of keys, each key with an *item*: the fingerprint of a row, or the last key of a
delete. The run's "keys" files hold the blocks, and its "blocks" file is their index.
"""

import mmap
import struct
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from itertools import islice
from typing import NamedTuple

from nokv._ext.base.ranges import Ranges
from nokv._ext.base.rows import Delete, add_rows, apply_entries, entry_keys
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

# A row is a plain tuple, because compiled loops (nokv/_ext/base/rows.pyx) build and read one for each row of a backup.
Row = tuple[bytes, bytes, int | None]
"""(key, value, expires_at_ms)"""

TABLE_BYTES_MIN = 4 << 20
TABLE_BYTES_MORE = 2 << 20
"""Above the minimum, a hash of each key decides whether the table ends. It grows by this much more on average."""
TABLE_BYTES_MAX = 8 << 20
KEYS_FILE_BYTES = 4 << 20
BLOCK_ENTRIES = 256
"""Entries in a block of a base. Later runs have half as many, because one changed key needs a block of each run."""
STEP_BLOCKS_MAX = 16
"""Maximum number of blocks of each run that one step of a comparison holds in memory."""
READ_AHEAD_BYTES_MAX = 1 << 20
"""Maximum size of a download that reads ahead in a base."""
LATER_RUN_READ_AHEAD_DIVISOR = 8
"""The later runs are all open at once, so each reads ahead less than the base, by this factor."""
READ_GAP_BYTES = 64 << 10
"""A block that begins less than this far after the previous download counts as a sequential read."""
_LOCATION = struct.Struct("<III")
"""The location of a block: the number of its file, its offset and its size."""


class RunWriter:
    """Takes puts and deletes in key order, and passes each file to `store(name, data)` as soon as it is complete.

    Where a table ends depends only on its rows. Two bases of nearly the same data therefore have most tables in common,
    byte for byte, and the repository stores these once."""

    def __init__(self, run: int, store: Callable[[str, Buffer], None]) -> None:
        self.row_bytes = 0
        self._run = run
        self._store = store
        self._sequence = run + 1  # later runs override earlier ones
        self._table_count = 0
        self._table_bytes = 0
        self._begin_table()
        self._keys: list[bytes] = []
        self._items: list[bytes] = []
        self._keys_file = _MemoryFile()
        self._keys_file_count = 0
        self._blocks = FrameWriter()

    def add(self, entries: list[Row | Delete], items: list[bytes]) -> None:
        """Add entries, each with its item for the blocks, which for a row is its fingerprint."""
        start = 0
        limits = (TABLE_BYTES_MIN, TABLE_BYTES_MORE, TABLE_BYTES_MAX)
        while start < len(entries):
            start, self._table_bytes, ends = add_rows(
                self._builder.add, self._ranges, entries, start, self._sequence, self._table_bytes, limits
            )
            if ends:
                self._end_table()
        self._keys += entry_keys(entries)
        self._items += items
        self._end_blocks(entries_min=BLOCK_ENTRIES)

    def finish(self) -> None:
        self._end_table()
        self._end_blocks(entries_min=1)
        self._end_keys_file()
        if blocks := self._blocks.finish():
            self._store(run_file(self._run, "blocks"), blocks)

    def _begin_table(self) -> None:
        self._file = _MemoryFile()
        self._table_bytes = 0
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
        self._table_count += 1
        self.row_bytes += self._table_bytes
        name = run_file(self._run, "sst", self._table_count)
        data = self._file.getvalue()
        Table(data, name, BlockCache(0)).verify()
        self._store(name, data)
        self._begin_table()

    def _end_blocks(self, entries_min: int) -> None:
        """Write the waiting keys and items as blocks, until fewer than `entries_min` are left."""
        keys, items = self._keys, self._items
        while len(keys) >= entries_min:
            count = max(BLOCK_ENTRIES // 2, 1) if self._run else BLOCK_ENTRIES
            while sum(map(len, keys[:count] + items[:count])) > FRAME_BYTES:
                count //= 2
            frame = encode_frame(keys[:count], items[:count], are_hashes=not self._run)  # A base has no deletes.
            offset = len(self._keys_file.getvalue())
            self._blocks.add(keys[0], _LOCATION.pack(self._keys_file_count + 1, offset, len(frame)))
            self._keys_file.write(frame)
            del keys[:count], items[:count]
            if offset + len(frame) >= KEYS_FILE_BYTES:
                self._end_keys_file()

    def _end_keys_file(self) -> None:
        if data := self._keys_file.getvalue():
            self._keys_file_count += 1
            self._store(run_file(self._run, "keys", self._keys_file_count), data)
            self._keys_file = _MemoryFile()


class _MemoryFile:
    """A file in an anonymous mapping. Its memory is free as soon as it is dropped, whereas malloc would keep it."""

    def __init__(self) -> None:
        self._map = mmap.mmap(-1, 2 * TABLE_BYTES_MAX, mmap.MAP_PRIVATE)

    def write(self, data: Buffer) -> int:
        if (end := self._map.tell() + len(data)) > len(self._map):
            written = self.getvalue()
            self._map = mmap.mmap(-1, 2 * end, mmap.MAP_PRIVATE)
            self._map.write(written)
        return self._map.write(data)

    def getvalue(self) -> memoryview:
        return memoryview(self._map)[: self._map.tell()]


class _IndexEntry(NamedTuple):
    first_key: bytes
    location: bytes  # see `_LOCATION`


class _Download(NamedTuple):
    """The bytes of a file from the offset `start` on."""

    path: str
    start: int
    data: bytes

    def holds(self, path: str, offset: int, size: int) -> bool:
        return path == self.path and self.start <= offset and offset + size <= self.start + len(self.data)

    def is_continued_at(self, path: str, offset: int) -> bool:
        """Return True if a read at `offset` begins within these bytes or shortly after them."""
        return path == self.path and self.start <= offset < self.start + len(self.data) + READ_GAP_BYTES


class RunKeys:
    """Reads the fingerprints and deletes of one run for rising key ranges, and downloads only the blocks that these
    need. Raises Corruption for a damaged or missing file."""

    def __init__(self, storage: Storage, files: Mapping[str, BackupFile], run: int) -> None:
        self._storage = storage
        self._files = files
        self._run = run
        self._index = (_IndexEntry(first_key, location) for first_key, location in self.blocks())
        self._ahead: deque[_IndexEntry] = deque()  # the blocks that follow the current one
        self._location: bytes | None = None  # of the current block, or None before the first one
        self._block: tuple[list[bytes], list[bytes]] | None = None  # its keys and items, once they have been read
        self._last_download = _Download(path="", start=0, data=b"")

    def step_end(self, low: bytes, high: bytes) -> bytes:
        """Move on to `low`. Return `high`, or a lower bound if the range has more than STEP_BLOCKS_MAX blocks."""
        while True:
            self._ahead.extend(islice(self._index, STEP_BLOCKS_MAX - len(self._ahead)))
            if not self._ahead or self._ahead[0].first_key > low:
                break
            self._advance()
        return min(high, self._ahead[-1].first_key) if len(self._ahead) == STEP_BLOCKS_MAX else high

    def apply(self, low: bytes, high: bytes, fingerprints: dict[bytes, bytes]) -> None:
        """Change `fingerprints` as this run changes the keys with low <= key < high, a range within `step_end`."""
        keys: list[bytes] = []
        items: list[bytes] = []
        while True:
            if self._location is not None:
                self._block = self._block or self.read_block(self._location)
                block_keys, block_items = self._block
                start = max(bisect_left(block_keys, low) - 1, 0)  # a delete below `low` may reach into the range
                stop = bisect_left(block_keys, high)
                keys += block_keys[start:stop]
                items += block_items[start:stop]
            if not self._ahead or self._ahead[0].first_key >= high:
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
        self._location = self._ahead.popleft().location
        self._block = None

    def read_block(self, location: bytes, *, read_ahead: bool = True) -> tuple[list[bytes], list[bytes]]:
        """Return the keys and the items of a block."""
        number, offset, size = _LOCATION.unpack(location)
        file = self._file(run_file(self._run, "keys", number))
        if not size or offset + size > file.size:
            raise Corruption("a block lies outside its file", path=file.path, offset=offset)
        if not self._last_download.holds(file.path, offset, size):
            ahead_bytes = self._read_ahead_bytes(file, offset) if read_ahead else 0
            self._last_download = self._download(file, offset, max(size, ahead_bytes))
        keys, items, _ = decode_frame(self._last_download.data, offset - self._last_download.start, file.path)
        return keys, items

    def _read_ahead_bytes(self, file: BackupFile, offset: int) -> int:
        """Return how much to download at `offset`. While blocks are read in sequence, each download doubles in size."""
        if not self._last_download.is_continued_at(file.path, offset):
            return 0
        bytes_max = READ_AHEAD_BYTES_MAX if self._run == 0 else READ_AHEAD_BYTES_MAX // LATER_RUN_READ_AHEAD_DIVISOR
        return min(2 * len(self._last_download.data), bytes_max, file.size - offset)

    def _download(self, file: BackupFile, offset: int, size: int) -> _Download:
        try:
            return _Download(file.path, offset, self._storage.read_part(file.path, offset, size))
        except FileNotFoundError:
            raise Corruption(f"{file.name} of a backup is missing", path=file.path) from None
