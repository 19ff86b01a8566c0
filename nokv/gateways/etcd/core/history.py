"""An index of the history by key, shared by all watchers that are behind.

The history is stored in revision order. Without an index, each resuming watcher would read all changes since its
revision, mostly those of other keys. Instead, the first watcher to read a part of the history builds a block with that
part's keys in sorted order, and later ones use binary search in it. The history never changes above the compacted
revision, so a block never becomes stale.

A *position* is the encoded revision of a change and its index within that revision. A *cost* measures work, in units
of about one key (`steps.py`).
"""

from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from operator import attrgetter

from nokv.gateways.etcd.core.keyspace import OPEN_END, POSITION, Keyspace
from nokv.gateways.etcd.core.steps import BYTES_PER_UNIT

BLOCK_CHANGES = 1000
BLOCK_BYTES = 2 << 20
"""The limits on the changes and bytes that one call reads."""
INDEX_BYTES_MAX = 64 << 20
"""The index is cleared when it exceeds this size."""
ENTRY_BYTES = 150
"""The memory used by one indexed change, excluding its key."""

_start_of = attrgetter("start")


@dataclass(slots=True)
class _Block:
    """The sorted (key, position) of all changes with start <= position < end."""

    start: bytes
    end: bytes
    changes: list[tuple[bytes, bytes]]


class HistoryIndex:
    """The blocks that have been read so far. They need not cover the history without gaps."""

    def __init__(self) -> None:
        self._blocks: list[_Block] = []  # in order, without overlaps
        self._size_bytes = 0

    def clear(self) -> None:
        self._blocks, self._size_bytes = [], 0

    def find(self, keyspace: Keyspace, key: bytes, end: bytes, start: bytes) -> tuple[list[bytes], bytes, int]:
        """Search the next part of the history, from the position `start`, for changes to a range of keys.

        Return their positions in order, the position at which that part ends, and the cost of the search.
        """
        if self._size_bytes > INDEX_BYTES_MAX:
            self.clear()

        # 1. Find the block that contains `start`, or read it. `at` is the index of the first block that begins later.
        at = bisect_right(self._blocks, start, key=_start_of)
        if at and start < self._blocks[at - 1].end:
            block, cost = self._blocks[at - 1], 1
        else:
            block, cost = self._read(keyspace, start, at)
            self._insert(block, at)

        # 2. Cut out the range. A tuple with only a key sorts before all changes of that key.
        first = bisect_left(block.changes, (key,))
        # An empty `end` means the single key, so the range ends at the next possible key.
        stop = len(block.changes) if end == OPEN_END else bisect_left(block.changes, (end or key + b"\0",))
        positions = sorted(position for _, position in block.changes[first:stop] if position >= start)
        return positions, block.end, cost

    def _read(self, keyspace: Keyspace, start: bytes, at: int) -> tuple[_Block, int]:
        """Read a block from `start`, at most up to the block with index `at`, and return it with its cost."""
        # Without a later block, the limit is the first position after the current revision.
        end = self._blocks[at].start if at < len(self._blocks) else POSITION.pack(keyspace.revision + 1, 0)
        changes: list[tuple[bytes, bytes]] = []
        size = 0
        # One change more than fits is read, because its position is where a full block ends.
        for position, key, record in keyspace.history(start, BLOCK_CHANGES + 1):
            if position >= end or len(changes) == BLOCK_CHANGES or size >= BLOCK_BYTES:
                end = min(end, position)
                break
            changes.append((key, position))
            size += len(record)
            self._size_bytes += ENTRY_BYTES + len(key)
        return _Block(start, end, sorted(changes)), 1 + len(changes) + size // BYTES_PER_UNIT

    def _insert(self, block: _Block, at: int) -> None:
        """Insert a block and merge it with small adjacent ones, because each block costs every watcher a search."""
        blocks = self._blocks
        if at < len(blocks) and _fit_together(block, blocks[at]):
            after = blocks.pop(at)
            block.end, block.changes = after.end, sorted(block.changes + after.changes)
        if at and _fit_together(blocks[at - 1], block):
            at -= 1
            before = blocks.pop(at)
            block.start, block.changes = before.start, sorted(before.changes + block.changes)
        blocks.insert(at, block)


def _fit_together(first: _Block, second: _Block) -> bool:
    return first.end == second.start and len(first.changes) + len(second.changes) <= BLOCK_CHANGES
