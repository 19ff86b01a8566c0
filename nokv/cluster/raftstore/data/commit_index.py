"""The index by commit timestamp of the watched ranges of one replica (docs/internals/formats/mvcc.md).

The stored versions are ordered by key, and a watcher needs them by time. The index has a row without a value for each
put and delete, in the engine's family `local`. The engine sorts the rows and keeps them on disk, so neither the cost of
a page nor the store's memory grows with the backlog.

A range is indexed from the first request for it: its new commits get their rows in the batch that applies them. Older
commits are *filled in* when a watcher asks for them, by one pass over the stored versions. The index is never
replicated and does not outlive its process, because it can always be filled in again. One thread, unless stated.

A watcher's *position* is the timestamp after which it wants changes. The *safe point* is the timestamp below which old
versions may be removed.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

from nokv._ext.base.batch import WriteBatch
from nokv._ext.cluster.mvcc import TS_MAX, decode_key, encode_key
from nokv._ext.cluster.sweep import find_commits, index_batch
from nokv.cluster.keyspace import KeyRange
from nokv.cluster.raftstore.meta.localmeta import FAMILY_LOCAL
from nokv.engine.db import DB

FILL_ENTRIES = 200_000
"""One slice of a fill reads at most this many stored versions."""
FILL_BYTES = 256 << 10
"""One slice of a fill writes at most about this many bytes of rows."""
TOUCHED_MAX = 4096
"""A batch that writes more watched keys than this wakes all watchers of its region."""
IDLE_RANGES_MAX = 64
"""Maximum number of ranges that stay indexed for watchers that are away. The others need a fill when theirs return."""

_PREFIX = b"commits/"
# The key of a row is the prefix, the index's number, the commit timestamp and the written key.
_TS_OFFSET = len(_PREFIX) + 8
_ROW_HEAD_BYTES = _TS_OFFSET + 8

_OUTDATED_NUMBER = 1 << 63
OUTDATED_PREFIX = _PREFIX + _OUTDATED_NUMBER.to_bytes(8, "big")
"""The records of outdated.py are stored as if they were the rows of an index with this number.

That is only their place in the stored format. They are not an index, and stay when the indexes are deleted.
"""


@dataclass(slots=True, eq=False)
class Fill:
    """A pass over the stored versions of a range, which adds the commits with after_ts < commit_ts <= until_ts."""

    after_ts: int
    until_ts: int
    old_sequence: int
    """The engine's entries up to this sequence have no commit after `after_ts`, so their tables are skipped."""
    next_key: bytes
    """The versioned key at which the pass goes on."""
    running: bool = False
    """True while a slice of the fill is under way, so that its range must not be forgotten."""


@dataclass(slots=True, eq=False)
class IndexedRange:
    """The index has every applied commit in [low, high) whose timestamp is above `floor`."""

    low: bytes
    high: bytes
    floor: int
    fill: Fill | None = None
    is_asked: bool = False
    """True if a watcher has asked since the last `forget`."""
    position_ts: int = 0
    """The newest position that a watcher has asked from."""

    def contains(self, low: bytes, high: bytes) -> bool:
        return self.low <= low and (not self.high or (high != b"" and high <= self.high))

    def will_have(self, after_ts: int) -> bool:
        """Return True if the index has all commits after `after_ts`, or will once the unfinished fill has ended."""
        return after_ts >= (self.floor if self.fill is None else self.fill.after_ts)


class CommitIndex:
    """The index of one replica.

    `number` is unique in the store. `families` are the engine's ids of the families lock, write and default.
    """

    def __init__(self, db: DB, number: int, families: tuple[int, int, int]) -> None:
        self.number = number
        self.ranges: dict[KeyRange, IndexedRange] = {}
        self._db = db
        self._local = db.family(FAMILY_LOCAL)
        self._prefix = _prefix_of(number)
        self._lock_family, self._write_family, _ = families
        self._borders: list[bytes] = []  # the encoded keys at which the indexed keys alternately begin and end
        self._touched: list[bytes] | None = []  # None if there were too many to list; see `take_touched`
        self._oldest_asked_ts = TS_MAX  # since the last `forget`
        self._has_new_rows = False  # since the last `forget`

    def range_for(self, low: bytes, high: bytes, after_ts: int, max_ts: int) -> IndexedRange:
        """Return the indexed range that serves a watcher. `max_ts` is the largest applied timestamp of the region."""
        indexed = self.ranges.get((low, high))
        # A wider range serves too if it reaches back far enough. Otherwise the watcher gets a range of its own.
        if indexed is None and _is_inside(bisect_right(self._borders, encode_key(low))):
            wider = (other for other in self.ranges.values() if other.contains(low, high) and other.will_have(after_ts))
            indexed = next(wider, None)
        if indexed is None:
            indexed = self.ranges[low, high] = IndexedRange(low, high, max_ts)
            self._add_borders(low, high)
        indexed.is_asked = True
        indexed.position_ts = max(indexed.position_ts, after_ts)
        self._oldest_asked_ts = min(self._oldest_asked_ts, after_ts)
        return indexed

    def _add_borders(self, low: bytes, high: bytes) -> None:
        """Add [low, high) to the indexed keys. It replaces the borders inside it, and joins adjacent ranges."""
        if high and high <= low:
            return
        borders = self._borders
        start = encode_key(low)
        end = encode_key(high)
        first = bisect_left(borders, start)
        last = bisect_right(borders, end) if high else len(borders)
        added = [] if _is_inside(first) else [start]
        if high and not _is_inside(last):
            added.append(end)
        borders[first:last] = added

    # -- new commits --------------------------------------------------------------------------------------------------
    def add_rows(self, batch: WriteBatch) -> None:
        """Add the rows of its own commits to a batch that is about to be applied."""
        count = len(batch)
        touched = index_batch(
            batch, self._write_family, self._lock_family, self._local.id, self._prefix, self._borders, TOUCHED_MAX
        )
        if len(batch) > count:
            self._has_new_rows = True
        if touched is None:
            self._touched = None
        elif self._touched is not None:
            self._touched += touched

    def take_touched(self) -> list[bytes] | None:
        """Return the sorted keys that were locked or written since the last call. None stands for any key."""
        touched, self._touched = self._touched, []
        return None if touched is None else sorted(map(decode_key, touched))

    # -- older commits ------------------------------------------------------------------------------------------------
    def begin_fill(self, indexed: IndexedRange, after_ts: int, old_sequence: int) -> Fill:
        """Plan to lower the floor of `indexed` to `after_ts`. `find_rows` and `write_rows` carry that out."""
        indexed.fill = Fill(after_ts, indexed.floor, old_sequence, encode_key(indexed.low))
        return indexed.fill

    def find_rows(self, indexed: IndexedRange, fill: Fill, sequence: int) -> tuple[WriteBatch, bytes | None]:
        """Return the next rows of a fill, and the key at which it goes on, or None at its end.

        Any thread may call this. The caller holds a snapshot at `sequence`.
        """
        batch = WriteBatch()
        next_key = find_commits(
            self._db,
            sequence,
            fill.next_key,
            encode_key(indexed.high) if indexed.high else b"",
            self._write_family,
            batch,
            self._local.id,
            self._prefix,
            after_ts=fill.after_ts,
            until_ts=fill.until_ts,
            old_sequence=fill.old_sequence,
            entries_max=FILL_ENTRIES,
            bytes_max=FILL_BYTES,
        )
        return batch, next_key

    def write_rows(self, indexed: IndexedRange, fill: Fill, batch: WriteBatch, next_key: bytes | None) -> None:
        """Store a result of `find_rows`. Raises Busy or ReadOnly if the engine has no room."""
        if len(batch):
            self._db.write(batch, log=False)
            self._has_new_rows = True
        if next_key is None:
            indexed.floor = fill.after_ts
            indexed.fill = None
        else:
            fill.next_key = next_key

    # -- reading and forgetting ---------------------------------------------------------------------------------------
    def rows(self, engine: Any, after_ts: int, first_key: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield (commit_ts, key) of all indexed ranges, in this order, from (after_ts + 1, first_key) on.

        `engine` is the DB or a snapshot. Any thread may call this.
        """
        if after_ts < TS_MAX:
            start = self._prefix + (after_ts + 1).to_bytes(8, "big") + first_key
            for row in engine.family(FAMILY_LOCAL).scan(start, _prefix_of(self.number + 1), values=False):
                yield int.from_bytes(row[_TS_OFFSET:_ROW_HEAD_BYTES], "big"), row[_ROW_HEAD_BYTES:]

    def forget(self, safe_point: int) -> None:
        """Remove the ranges and rows below the safe point that no watcher has asked for since the last call.

        The safe point stays at the position of a watcher that is away. Raises Busy or ReadOnly.
        """
        self._forget_ranges(safe_point)

        # Keep the rows that a recent watcher or an unfinished fill still needs.
        fills = [indexed.fill.after_ts for indexed in self.ranges.values() if indexed.fill is not None]
        until_ts = min(safe_point, self._oldest_asked_ts, *fills)
        self._oldest_asked_ts = TS_MAX
        if until_ts and self._has_new_rows and self.ranges:
            _delete_rows(self._db, self._prefix, self._prefix + (until_ts + 1).to_bytes(8, "big"))
            self._has_new_rows = False
            for indexed in self.ranges.values():
                indexed.floor = max(indexed.floor, until_ts)

    def _forget_ranges(self, safe_point: int) -> None:
        """Drop the idle ranges whose position is below the safe point, or is not among the IDLE_RANGES_MAX newest."""
        idle = []
        for indexed in self.ranges.values():
            is_filling = indexed.fill is not None and indexed.fill.running
            if not (indexed.is_asked or is_filling):
                idle.append(indexed)
            indexed.is_asked = False
        idle.sort(key=attrgetter("position_ts"), reverse=True)
        ended = [old for rank, old in enumerate(idle) if rank >= IDLE_RANGES_MAX or old.position_ts < safe_point]
        for indexed in ended:
            del self.ranges[indexed.low, indexed.high]
        if ended:
            self._borders = []
            for low, high in sorted(self.ranges):
                self._add_borders(low, high)


def stored_indexes(db: DB) -> list[int]:
    """Return the numbers of the indexes that have rows in the engine, in rising order. Number 0 is no index."""
    numbers: list[int] = []
    local = db.family(FAMILY_LOCAL)
    end = _prefix_of(TS_MAX)
    last = 0
    while rows := list(local.scan(_prefix_of(last + 1), end, values=False, limit=1)):  # one seek for each index
        last = int.from_bytes(rows[0][len(_PREFIX) : _TS_OFFSET], "big")
        numbers.append(last)
    return [number for number in numbers if number != _OUTDATED_NUMBER]


def delete_index(db: DB, number: int) -> None:
    """Delete all rows of an index. Raises Busy or ReadOnly if the engine has no room."""
    _delete_rows(db, _prefix_of(number), _prefix_of(number + 1))


def _is_inside(borders_before: int) -> bool:
    """Return True if a key is indexed, given the number of borders before it, which begin and end ranges in turn."""
    return borders_before % 2 == 1


def _prefix_of(number: int) -> bytes:
    return _PREFIX + number.to_bytes(8, "big")


def _delete_rows(db: DB, start: bytes, end: bytes) -> None:
    batch = WriteBatch()
    batch.delete_range(start, end, db.family(FAMILY_LOCAL).id)
    db.write(batch, log=False)
