"""Computes LevelDB's sizes and properties from NoKV's tables."""

from itertools import chain
from typing import Any

from nokv.engine.db import DB as Engine

LEVELS = 7


def table_bytes(levels: Any, low: bytes, high: bytes) -> int:
    """Return the size of the tables in a range of keys. A table that only overlaps it counts half."""
    size = 0
    for meta in chain.from_iterable(levels) if low < high else ():
        if low <= meta.smallest and meta.largest < high:
            size += meta.size
        elif low <= meta.largest and meta.smallest < high:
            size += meta.size // 2
    return size


def property_of(db: Engine, name: bytes) -> bytes | None:
    """Return one of LevelDB's properties in LevelDB's layout, or None for an unknown name."""
    levels = list(db._view.version.files())
    levels += [[]] * (LEVELS - len(levels))
    if (digits := name.removeprefix(b"leveldb.num-files-at-level")) != name:
        return b"%d" % len(levels[int(digits)]) if digits.isdigit() and int(digits) < LEVELS else None
    if name == b"leveldb.stats":
        columns = "Level  Files Size(MB) Time(sec) Read(MB) Write(MB)"
        lines = [f"{'Compactions':>42}", columns, "-" * len(columns)]
        for number, tables in enumerate(levels):
            if tables:
                lines.append(f"{number:3} {len(tables):8} {sum(meta.size for meta in tables) / 1e6:8.0f}")
        return "\n".join([*lines, ""]).encode()
    if name == b"leveldb.sstables":
        lines = []
        for number, tables in enumerate(levels):
            lines.append(f"--- level {number} ---")
            lines += [f" {meta.number}:{meta.size}[{meta.smallest[1:]!r} .. {meta.largest[1:]!r}]" for meta in tables]
        return "\n".join([*lines, ""]).encode()
    if name == b"leveldb.approximate-memory-usage":
        return b"%d" % db.stats()["flush"]["memtable_allocated_bytes"]
    return None
