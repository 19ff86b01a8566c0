"""Estimates the garbage in each table for the picker, from properties, indexes and range deletes. It reads no data.

The number of expired values comes from the property `expiries`. It is rounded down, so it never overestimates. The
number of entries that a range delete hides is a guess. It counts the whole of a table whose first and last key are both
covered by newer ranges. For other tables it counts the blocks that are within such ranges.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from itertools import islice
from typing import Any

from nokv._ext.base.ranges import Ranges
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv._ext.read.view import SEQUENCE_MAX
from nokv._ext.sst.table import Table
from nokv.engine.compaction.picker import Garbage, overlapping
from nokv.engine.manifest.edit import FileMeta

__all__ = ["covered_tables", "frees_space", "partly_hidden", "tables_garbage"]

FRAGMENTS_MAX = 64  # maximum number of a table's range deletes that are compared with other tables' indexes
DELETES_PART = 4


def tables_garbage(version: Version, expired_ms: int) -> dict[int, Garbage]:
    """Return the garbage by table number. No reader sees values that had expired at `expired_ms`, which may be 0."""
    levels = version.files()
    by_number = {table.meta.number: table for tables in version.levels for table in tables}
    found = {}
    for level, tables in enumerate(version.levels):
        for table in tables:
            p = table.properties
            garbage = Garbage(
                p["deletes"],
                _expired(p, expired_ms),
                _hides(levels, level, table, by_number) if p["range_deletes"] else 0,
            )
            if garbage != Garbage():
                found[table.meta.number] = garbage
    return found


def _expired(properties: dict[str, Any], expired_ms: int) -> int:
    moments = properties["expiries"]
    if not moments:
        return 0  # no value expires, or the table's writer did not record the times
    passed = sum(moment <= expired_ms for moment in moments)
    return int(properties["expiring"] * passed // len(moments))


def _hides(levels: list[list[Any]], level: int, table: Table, tables: dict[int, Table]) -> int:
    ranges = table.ranges()
    if ranges is None:
        return 0
    smallest, largest = table.meta.smallest, table.meta.largest
    others: Iterable[Any] = [f for f in levels[0] if f.number != table.meta.number] if level == 0 else ()
    hidden, fragments = 0, ranges.fragments()[:FRAGMENTS_MAX]
    for files in (others, *(overlapping(deeper, smallest, largest) for deeper in levels[level + 1 :])):
        for f in files:
            if ranges.cover(f.smallest) > f.max_sequence and ranges.cover(f.largest) > f.max_sequence:
                hidden += f.entries
            else:
                hidden += partly_hidden(tables[f.number], fragments)
    return hidden


def partly_hidden(table: Table, fragments: list[tuple[bytes, bytes, tuple[int, ...]]]) -> int:
    """Estimate how many entries of `table` newer range deletes hide, from the blocks within those ranges."""
    meta = table.meta
    size = sum(
        part
        for start, end, sequences in fragments
        if max(sequences) > meta.max_sequence and start <= meta.largest and end > meta.smallest
        for _, part in table.outline(start, end, 1)
    )
    return int(meta.entries * size // meta.size)


def frees_space(mem: MemTable) -> bool:
    """Return True if a memtable has range deletes, or if a good part of its entries are deletes."""
    return bool(mem.ranges()) or mem.deletes * DELETES_PART > len(mem)


def covered_tables(version: Version, newer: Iterable[Ranges], oldest: int | None) -> list[Table]:
    """Return the tables whose whole key range has been deleted, for every snapshot. This is exact, not an estimate.

    `newer` are the range deletes of the memtables, and `oldest` is the sequence of the oldest snapshot."""
    visible = SEQUENCE_MAX if oldest is None else oldest
    fragments = Ranges.merged([*newer, *version.ranges()], [visible]).fragments()
    starts = [start for start, _, _ in fragments]

    def is_covered(meta: FileMeta) -> bool:
        reached = meta.smallest
        for start, end, sequences in islice(fragments, max(bisect_right(starts, reached) - 1, 0), None):
            if not start <= reached < end or not any(meta.max_sequence < each <= visible for each in sequences):
                return False
            if end > meta.largest:
                return True
            reached = end
        return False

    return [table for level in version.levels for table in level if is_covered(table.meta)]
