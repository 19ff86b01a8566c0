"""Estimates how data is distributed over key ranges, mostly from only the indexes and properties of the tables."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from nokv.engine.compaction.picker import overlapping

if TYPE_CHECKING:
    from nokv._ext.sst.table import Table
    from nokv.engine.tree.versions import VersionSet

__all__ = ["Piece", "outline"]

READ_ENTRIES_MAX = 2048
"""The keys of a table up to this size are read if it refers to value files. One of its few blocks can stand for many
megabytes, so its index is too coarse."""
_FIRST_TRAILER = b"\xff" * 8


class Piece(NamedTuple):
    """Consecutive blocks of one table.

    `key` is at or after their last key, and may be shortened. `size` includes their share of the value files. An
    `edge` has no size. It is the first key of a table, and no deeper table spans that key."""

    family: str
    key: bytes
    size: int
    entries: float
    edge: bool = False


def outline(versions: VersionSet, ranges: Sequence[tuple[str, bytes | None, bytes | None]], pieces: int) -> list[Piece]:
    found: list[Piece] = []
    version = versions.current
    tables, metas = [table for level in version.levels for table in level], version.files()
    for name, start, end in ranges:
        family = versions.families[name]
        low = bytes((family,)) + (start or b"")
        high = bytes((family,)) + end if end else bytes((family + 1,))
        for table in tables:
            if table.meta.largest < low or table.meta.smallest >= high:
                continue
            first, deeper = table.meta.smallest, metas[table.meta.level + 1 :]
            if pieces > 1 and first > low and not any(overlapping(files, first, first) for files in deeper):
                found.append(Piece(name, first[1:], 0, 0, edge=True))
            values = sum(table.properties["value_files"].values())
            if values and table.meta.entries <= READ_ENTRIES_MAX:
                share = (table.meta.size + values) // table.meta.entries
                found += (Piece(name, key, share, 1) for key in _keys(table, low, high))
                continue
            weight = 1 + values / table.meta.size
            density = table.meta.entries / table.meta.size
            for prefix, size in table.outline(low, high, pieces):
                found.append(Piece(name, prefix[1:], int(size * weight), size * density))
    return found


def _keys(table: Table, low: bytes, high: bytes) -> Iterator[bytes]:
    """Yield the user key of each entry in [low, high). The bounds begin with a family id."""
    cursor = table.cursor()
    cursor.seek(low + _FIRST_TRAILER)
    while cursor.valid and (prefix := cursor.entry[0]) < high:
        yield prefix[1:]
        cursor.next()
