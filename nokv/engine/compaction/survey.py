"""Measures how many stored bytes no reader can see any more, from a sample of the entries.

Counts cannot tell that: a few deletes may hide most of the bytes, and an overwrite looks like any other put. So every
stored byte, in a table or in a value file, gets the same chance to be drawn. The entry that it belongs to is garbage if
it has expired, or if a newer table has a version or a range delete of its key that every snapshot sees.
"""

import contextlib
import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator
from itertools import accumulate
from typing import NamedTuple

from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv._ext.read.view import SEQUENCE_MAX
from nokv._ext.sst.sample import sample_ranges, sample_references, seek_each
from nokv._ext.sst.table import Table
from nokv.engine.compaction.picker import read_weight
from nokv.errors import Corruption

__all__ = ["Survey", "is_worth_a_survey", "stored_bytes"]

SAMPLES = 256  # a share of 15 % is then measured with a standard error of about 2 %
STORED_BYTES_MIN = 8 << 20  # a survey needs this many stored bytes, or tables with this `read_weight`
BLOCKS_MAX = 4096  # a table with more blocks is sampled in pieces of several
READ_TIMES_MAX = 8  # a table is searched for references only if it is at most this many times as large as their values
GOLDEN_RATIO = (1 + math.sqrt(5)) / 2  # the fractions of its multiples are spread evenly

Entry = tuple[bytes, int, int]  # family || user key, sequence, and expiry or 0


def stored_bytes(version: Version) -> int:
    """Return the size of the tables and value files."""
    tables = sum(int(table.meta.size) for level in version.levels for table in level)
    return tables + sum(int(value.size) for value in version.values.values())


def is_worth_a_survey(version: Version) -> bool:
    """Return True if the database is so large that its garbage could waste much space, or slow down scans."""
    weight = read_weight(meta for level in version.files() for meta in level)
    return max(stored_bytes(version), weight) >= STORED_BYTES_MIN


class _Result(NamedTuple):
    state: object  # the tables and the oldest snapshot
    until_ms: float  # when the next sampled value expires
    hidden: Counter[tuple[int, bool]]


class Survey:
    """The surveys of one directory. Any thread may call the methods, which read tables.

    A damaged part counts as alive. The reads and compactions that need it report the damage."""

    def __init__(self) -> None:
        self._references: dict[int, list[Entry]] = {}  # by table, because finding them means reading all of it
        self._drawn: dict[tuple[int, int], list[Entry]] = {}  # by table and count, because a table never changes
        self._last = _Result(None, 0, Counter())

    def hidden(self, version: Version, oldest: int | None, expired_ms: int) -> Counter[tuple[int, bool]]:
        """Return the bytes of garbage by the table whose compaction would drop them.

        A key is (table number, in place). In place means that the garbage is in that table itself. Otherwise the table
        hides it, and has to move down. `oldest` is the sequence of the oldest snapshot."""
        tables = [table for level in version.levels for table in level]
        state, last = ([(table.meta.number, table.meta.level) for table in tables], oldest), self._last
        if last.state == state and expired_ms < last.until_ms:
            return last.hidden
        weight, samples = self._draw(version)
        visible = SEQUENCE_MAX if oldest is None else oldest
        hidden: Counter[tuple[int, bool]] = Counter()
        until_ms = min((entry[2] for _, entry in samples if entry[2] > expired_ms), default=math.inf)
        for home, (_, _, expiry) in samples:
            hidden[home, True] += weight * (0 < expiry <= expired_ms)
        left = [(home, key, sequence) for home, (key, sequence, expiry) in samples if not 0 < expiry <= expired_ms]
        for table in reversed(tables):  # the oldest of several hiding tables is the nearest one
            gone = _hidden_by(table, [(key, sequence) for _, key, sequence in left], visible)
            for index in gone:
                hidden[table.meta.number, left[index][0] == table.meta.number] += weight
            left = [sample for index, sample in enumerate(left) if index not in gone] if gone else left
        self._last = _Result(state, until_ms, +hidden)
        return +hidden

    def hidden_by_memtable(self, version: Version, mem: MemTable) -> int:
        """Return the stored bytes that the writes in `mem` have deleted or overwritten."""
        if not len(mem):
            return 0
        (weight, samples), ranges = self._draw(version), mem.ranges()
        keys = (key for _, (key, _, _) in samples)
        return weight * sum(
            mem.find(key, SEQUENCE_MAX) is not None or any(r.cover(key) for r in ranges) for key in keys
        )

    def _draw(self, version: Version) -> tuple[int, list[tuple[int, Entry]]]:
        """Return the bytes that each sample stands for, and the samples with the numbers of their tables."""
        if not is_worth_a_survey(version):
            return 0, []
        step = max(stored_bytes(version) // SAMPLES, 1)
        samples: list[tuple[int, Entry]] = []
        passed, known, kept = step // 2, self._references, {}
        earlier = self._drawn
        drawn: dict[tuple[int, int], list[Entry]] = {}
        for table in (table for level in version.levels for table in level):
            number, referenced = table.meta.number, sum(table.properties["value_files"].values())
            count, passed = divmod(passed + table.meta.size, step)
            # A change of another table may move the count by one.
            drawn |= {key: earlier[key] for near in (-1, 0, 1) if (key := (number, count + near)) in earlier}
            if (number, count) not in drawn:
                with contextlib.suppress(Corruption):
                    drawn[number, count] = _stored_entries(table, count)
            samples += ((number, entry) for entry in drawn.get((number, count), ()))
            count, passed = divmod(passed + referenced, step)
            found = known.get(number, [])
            if len(found) < count and referenced * READ_TIMES_MAX >= table.meta.size:
                with contextlib.suppress(Corruption):
                    found = sample_references(table.cursor(), max(referenced // (2 * count), 1))
            if found:
                kept[number] = found
                samples += ((number, found[index]) for index in _spread(len(found), count))
        self._references, self._drawn = kept, drawn
        return step, samples


def _spread(size: int, count: int) -> Iterator[int]:
    """Yield one index from each of `count` equal parts of `size`. Equal distances could meet a period of the data."""
    return (int(size * (turn + (turn + 1) * GOLDEN_RATIO % 1) / count) for turn in range(count))


def _stored_entries(table: Table, count: int) -> list[Entry]:
    """Return the entries at `count` bytes that are spread over the table."""
    blocks = table.outline(b"", b"", min(table.meta.entries, BLOCKS_MAX)) if count else []
    if not blocks:
        return []
    bounds = [b"", *(key + b"\0" for key, _ in blocks)]
    offsets = [0, *accumulate(size for _, size in blocks)]
    places = []
    for offset in _spread(offsets[-1], count):
        block = bisect_right(offsets, offset) - 1
        places.append((bounds[block], bounds[block + 1], (offset - offsets[block]) / blocks[block][1]))
    return [entry for entry in sample_ranges(table.cursor(), places) if entry is not None]


def _hidden_by(table: Table, samples: list[tuple[bytes, int]], visible: int) -> set[int]:
    """Return the indexes of the (key, sequence) pairs that `table` hides from a reader at `visible`."""
    meta, ranges = table.meta, table.ranges()
    near = [
        (index, key, sequence)
        for index, (key, sequence) in enumerate(samples)
        if sequence < meta.max_sequence and meta.smallest <= key <= meta.largest
    ]
    try:
        found = seek_each(table.cursor(), [key for _, key, _ in near], visible) if near else []
    except Corruption:
        return set()
    return {
        index
        for (index, key, sequence), entry in zip(near, found, strict=True)
        if (entry is not None and entry[0] == key and entry[1] > sequence)
        or (ranges is not None and ranges.cover(key, visible) > sequence)
    }
