"""Draws a sample of the live entries of key ranges, from which `nokv du` estimates their keys and bytes.

The indexes alone (`tree/size_estimates.py`) would count compressed bytes, old versions and deleted keys, and miss the
memtables. So a fixed number of blocks is read, spread evenly over the tables, and entries are drawn from them, from the
memtables and from the references to value files, in proportion to their sizes. Entries that no reader sees are dropped.
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from math import ceil
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from nokv._ext.base.merge import OwnedCursor, merge
from nokv._ext.sst.sample import list_references, measure_ranges, referenced_size, sample_bytes, seek_each
from nokv.engine.tree.size_estimates import Reference, engine_bounds, referenced_bytes, references_between, thinned

if TYPE_CHECKING:
    from nokv._ext.read.view import View
    from nokv._ext.sst.table import Table
    from nokv.engine.db import DB

BLOCKS = 1200
"""About this many blocks are read for all ranges together."""
ENTRIES = 4000
"""About this many entries are drawn for all ranges together."""
SHARE_MIN = 0.05
"""A range gets at least this share of both, so that a small family is also estimated well."""
SEARCHED_ENTRIES_MAX = 50_000
"""In a larger table that lies within one group, the first sixteenth of the large values stands for all of them."""
SEARCHED_PART = 16
_FAN_OUT = 16  # `_choose_block` narrows its range by this factor at a time


class Sample(NamedTuple):
    """A live entry, which stands for `copies` entries of its size."""

    family: str
    key: bytes
    value_bytes: int
    copies: float


class _Drawn(NamedTuple):
    key: bytes  # with the id of its family
    sequence: int
    value_bytes: int
    copies: float


class _Source:
    """Intervals (low, high, scale) of a table or a memtable. Each stands for `scale` times its own content."""

    def __init__(self, cursor: Callable[[], OwnedCursor], intervals: list[tuple[bytes, bytes, float]]) -> None:
        self._cursor = cursor
        self._intervals = intervals
        sizes = measure_ranges(cursor(), [(low, high) for low, high, _ in intervals])
        self.size = sum(size * scale for size, (_, _, scale) in zip(sizes, intervals, strict=True))

    def draw(self, step: float, visible: int, rng: Random) -> Iterator[_Drawn]:
        """Yield an entry for every `step` bytes, without the references to value files.

        `visible` is the sequence of the reader's snapshot."""
        places = [(low, high, step / scale) for low, high, scale in self._intervals]
        found = Counter(sample_bytes(self._cursor(), places, visible, rng.random()))
        for (key, sequence, value_bytes), times in found.items():
            yield _Drawn(key, sequence, value_bytes, times * step / (len(key) + value_bytes))


def sample_live(
    db: DB, ranges: Sequence[tuple[str, bytes | None, bytes | None]], group_of: Callable[[str, bytes], Hashable]
) -> list[Sample]:
    """Sample each (family, start, end) of a database that is not opened as shared. Any thread may call this.

    `group_of(family, key)` names the run of adjacent keys over which the caller will sum. Where a table lies within one
    such group, its large values need not be located."""
    rng = Random(0)  # The same data gives the same answer.
    found: list[Sample] = []
    with db.snapshot() as snapshot:  # It keeps writers from replacing the entries of the memtables in place.
        view = db._view
        bounds = [engine_bounds(db._stored_families()[name], start, end) for name, start, end in ranges]
        tables = [_tables_between(view, low, high) for low, high in bounds]

        # 1. Share out the blocks by the guessed sizes of the ranges, and measure them.
        shares = _shares([sum(sizes.values()) for sizes in tables])
        sources = [
            _sources(view, tables[index], *bounds[index], BLOCKS * share, rng) for index, share in enumerate(shares)
        ]

        # 2. Share out the entries by the measured sizes, draw them, and keep those that are alive.
        sizes = [sum(source.size for source in listed) for listed in sources]
        for index, share in enumerate(_shares(sizes)):
            name, _, _ = ranges[index]
            step = max(sizes[index] / (ENTRIES * share), 1)  # one entry is drawn for this many bytes
            drawn = [entry for source in sources[index] for entry in source.draw(step, snapshot.sequence, rng)]
            references = {table: _references(table, *bounds[index], partial(group_of, name)) for table in tables[index]}
            drawn += _draw_references(view, references)
            live = _live(view, drawn, snapshot.sequence, db._now_ms())
            found += (Sample(name, entry.key[1:], entry.value_bytes, entry.copies) for entry in live)
    return found


def _shares(sizes: list[float]) -> list[float]:
    """Return each size's share of the total, but at least SHARE_MIN, or less if there are very many."""
    total = max(sum(sizes), 1)
    return [max(size / total, min(SHARE_MIN, 2 / len(sizes))) for size in sizes]


def _tables_between(view: View, low: bytes, high: bytes) -> dict[Table, float]:
    """Return the tables that overlap [low, high), each with a positive guess of its bytes there before compression."""
    found = {}
    for table in (table for level in view.version.levels for table in level):
        if table.meta.largest >= low and table.meta.smallest < high:
            # The ratio of the raw values to the file's size estimates the compression.
            # Adding 1 keeps the guess positive.
            expansion = max(table.properties.get("value_bytes", 0) / table.meta.size, 1)
            found[table] = expansion * (1 + sum(size for _, size in table.outline(low, high, 1)))
    return found


def _sources(
    view: View, tables: dict[Table, float], low: bytes, high: bytes, blocks: float, rng: Random
) -> list[_Source]:
    """Return the memtables, and about `blocks` random blocks of the tables, for one range."""
    sources = [_Source(mem.owned_cursor, [(low, high, 1)]) for mem in (view.mem, *view.immutables)]
    total = sum(tables.values())
    for table, size in tables.items():
        parts = _divide(table, low, high, ceil(blocks * size / total))
        sources.append(_Source(table.cursor, [_choose_block(table, first, last, rng) for first, last, _ in parts]))
    return sources


def _divide(table: Table, low: bytes, high: bytes, count: int) -> list[tuple[bytes, bytes, int]]:
    """Divide all of [low, high) at the ends of blocks into about `count` parts. Return (low, high, size) of each."""
    parts = []
    size = 0
    # Each piece is a run of blocks, given by a key at or after its end and by its size.
    for key, piece_size in table.outline(low + b"\0", high + b"\0", count):
        size += piece_size
        if key > low:  # The versions of one key may fill several blocks.
            parts.append((low, key, size))
            low, size = key, 0
    # Extend the last part to `high`. If there is none, the whole range becomes one part, with a size above 0.
    first, _, last_size = parts.pop() if parts else (low, high, 1)
    return [*parts, (first, high, last_size + size)]


def _choose_block(table: Table, low: bytes, high: bytes, rng: Random) -> tuple[bytes, bytes, float]:
    """Return the bounds of a random block in [low, high), and the inverse of the probability of that choice."""
    scale = 1.0
    while len(parts := _divide(table, low, high, _FAN_OUT)) > 1:
        sizes = [size for _, _, size in parts]
        low, high, size = rng.choices(parts, sizes)[0]
        scale *= sum(sizes) / size
    return low, high, scale


def _references(table: Table, low: bytes, high: bytes, group_of: Callable[[bytes], Hashable]) -> list[Reference]:
    """Return the table's large values in [low, high), or a part that stands for them (SEARCHED_ENTRIES_MAX)."""
    first, last = table.meta.smallest, table.meta.largest
    total = referenced_bytes(table)
    is_slow = total and table.meta.entries > SEARCHED_ENTRIES_MAX
    # Reading a part is enough if the whole table lies within the range and within one group. The first byte of a stored
    # key is the id of its family.
    if is_slow and low <= first and last < high and group_of(first[1:]) == group_of(last[1:]):
        entries = list_references(table.cursor(), total // SEARCHED_PART + 1)
        listed = sum(size for _, _, size in entries)
        return [Reference(*entry, total / listed) for entry in entries]
    return references_between(table, low, high)


def _draw_references(view: View, references: dict[Table, list[Reference]]) -> Iterator[_Drawn]:
    """Yield about BLOCKS of the references, each with the size of the value that it refers to."""
    tables = {(ref.key, ref.sequence): table for table, listed in references.items() for ref in listed}
    for key, sequence, _, copies in thinned(sorted(chain(*references.values())), BLOCKS):
        entry = tables[key, sequence].get(key, sequence)
        assert entry is not None, "the reference was read from this table"
        yield _Drawn(key, sequence, referenced_size(view.version.values, *entry), copies)


def _live(view: View, drawn: Iterable[_Drawn], sequence: int, now_ms: int) -> Iterator[_Drawn]:
    """Yield the entries that a reader at `sequence` sees."""
    ordered = sorted(drawn)
    mems = (view.mem, *view.immutables)
    deletes = [*view.version.ranges(), *(ranges for mem in mems for ranges in mem.ranges())]
    cursor = merge([*(mem.owned_cursor() for mem in mems), view.version.cursor()])
    for entry, newest in zip(ordered, seek_each(cursor, [entry.key for entry in ordered], sequence), strict=True):
        newest_key, newest_sequence, expires_at_ms = newest or (None, 0, 0)
        if (newest_key, newest_sequence) != (entry.key, entry.sequence) or 0 < expires_at_ms <= now_ms:
            continue  # overwritten, deleted or expired
        if all(ranges.cover(entry.key, sequence) <= entry.sequence for ranges in deletes):
            yield entry
