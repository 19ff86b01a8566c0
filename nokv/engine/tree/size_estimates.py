"""Estimates how data is distributed over key ranges, mostly from only the indexes and properties of the tables.

An index does not show which keys have their values in value files, although those may be nearly all of the bytes. A
table with such values is therefore read once, when an estimate first depends on where they are.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

from nokv._ext.sst.sample import list_references
from nokv.engine.compaction.picker import overlapping
from nokv.engine.sst.table import LOWEST_TRAILER
from nokv.errors import Corruption

if TYPE_CHECKING:
    from nokv._ext.sst.table import Table
    from nokv.engine.tree.versions import VersionSet

READ_ENTRIES_MAX = 2048
"""A table up to this size that refers to value files is always read. It has so few blocks that its index is too coarse
for counting its keys."""
REFERENCES_MAX = 4096
"""The keys of about this many large values are remembered for one table."""
_WEIGHT_MIN = 64 << 10  # A value that is stored in fewer bytes is compressed, and may be much larger.


class Reference(NamedTuple):
    """An entry with `size` bytes in a value file, which stands for `copies` such entries."""

    key: bytes  # after the id of its family
    sequence: int
    size: int
    copies: float = 1


# The large values of each table that has been read, in the order of their keys.
_references: WeakKeyDictionary[Table, list[Reference]] = WeakKeyDictionary()


class Piece(NamedTuple):
    """Consecutive blocks of one table, or values that it refers to.

    `key` is at or after their last key, and may be shortened. An `edge` has no size. It is the first key of a table,
    and no deeper table spans that key."""

    family: str
    key: bytes
    size: int
    entries: float
    edge: bool = False


def engine_bounds(family: int, start: bytes | None, end: bytes | None) -> tuple[bytes, bytes]:
    """Return the bounds of a range as tables store them, after the id of the family."""
    head = bytes((family,))
    return head + (start or b""), head + end if end else bytes((family + 1,))


def outline(
    versions: VersionSet, ranges: Sequence[tuple[str, bytes | None, bytes | None]], pieces: int, *, quick: bool
) -> list[Piece]:
    """Divide each table's part of each (family, start, end) into about `pieces`, and add its large values.

    With `quick`, no large table is read. Unless an earlier call has located its values, they count as evenly spread."""
    found: list[Piece] = []
    version = versions.current
    tables, metas = [table for level in version.levels for table in level], version.files()
    for name, start, end in ranges:
        low, high = engine_bounds(versions.families[name], start, end)
        near = [table for table in tables if table.meta.largest >= low and table.meta.smallest < high]
        inside = {table for table in near if low <= table.meta.smallest and table.meta.largest < high}
        piece_bytes = sum(table.meta.size + referenced_bytes(table) for table in inside) / pieces

        for table in near:
            first, deeper = table.meta.smallest, metas[table.meta.level + 1 :]
            # A table's first key is an edge (see `Piece`) if no deeper table spans it.
            if pieces > 1 and first > low and not any(overlapping(files, first, first) for files in deeper):
                found.append(Piece(name, first[1:], size=0, entries=0, edge=True))

            # A table that lies wholly inside the range need not be read if the places of its large values matter
            # little: only the total is wanted, or they fill at most one piece. The second reason does not hold in level
            # 0, whose tables overlap, so that their errors would add up.
            is_minor = pieces == 1 or (table.meta.level > 0 and referenced_bytes(table) <= piece_bytes)
            skips = quick or (table in inside and is_minor)
            found += _table_pieces(table, name, low, high, pieces, reads=not skips)
    return found


def _table_pieces(table: Table, name: str, low: bytes, high: bytes, pieces: int, *, reads: bool) -> list[Piece]:
    """Return the pieces of one table in [low, high). `reads` allows reading a large one to locate its large values."""
    meta = table.meta
    spread = referenced_bytes(table)  # the bytes in value files that have not been located
    is_small = meta.entries <= READ_ENTRIES_MAX
    found: list[Piece] = []

    # Locate the large values if that is allowed, is cheap, or has been done before.
    if spread and (reads or is_small or table in _references):
        with suppress(Corruption):  # Reads of the damaged block report it. The index still gives an estimate.
            references = references_between(table, low, high)
            found = [Piece(name, key[1:], int(size * copies), copies) for key, _, size, copies in references]
            spread = 0
            if is_small:  # list each key, and let the large values add only their sizes
                own = [Piece(name, key, meta.size // meta.entries, entries=1) for key in _keys(table, low, high)]
                return own + [piece._replace(entries=0) for piece in found]

    # The index gives the remaining pieces. Values that were not located are shared out in proportion to the blocks.
    # The outline from b"" to b"" covers the whole table.
    weight = 1 + spread / sum(size for _, size in table.outline(b"", b"", 1)) if spread else 1
    blocks = table.outline(low, high, pieces)
    block_bytes = sum(size for _, size in blocks)
    located = sum(piece.entries for piece in found)  # These entries must not count again in their blocks.
    density = max(meta.entries / meta.size - located / max(block_bytes, 1), 0)  # entries per byte of a block
    for key, size in blocks:
        found.append(Piece(name, key[1:], int(size * weight), size * density))
    return found


def referenced_bytes(table: Table) -> int:
    """Return the stored size of the table's values that are in value files."""
    return int(sum(table.properties["value_files"].values()))


def references_between(table: Table, low: bytes, high: bytes) -> list[Reference]:
    """Return the table's large values in [low, high), in order. The first call for a table reads all of its keys."""
    total = referenced_bytes(table)
    if not total:
        return []
    located = _references.get(table)
    if located is None:
        located = thinned([Reference(*entry) for entry in list_references(table.cursor(), total)], REFERENCES_MAX)
        _references[table] = located
    # A tuple with only a key sorts before all references with that key.
    return located[bisect_left(located, (low,)) : bisect_left(located, (high,))]


def thinned(references: list[Reference], count: int) -> list[Reference]:
    """Return about `count` references that stand for all, in their order. Larger values are more likely to be kept."""
    if len(references) <= count:
        return references
    weights = [max(reference.size, _WEIGHT_MIN) * reference.copies for reference in references]
    step = sum(weights) / count
    rng = Random(0)  # Equal distances could meet a period of the data.
    # The weights are laid end to end and cut into `count` steps. One random point in each step selects a reference.
    kept = []
    passed, due = 0.0, rng.random()
    for reference, weight in zip(references, weights, strict=True):
        passed += weight / step
        times = 0
        while due < passed:
            times += 1
            due = int(due) + 1 + rng.random()  # the point of the next step
        if times:
            kept.append(reference._replace(copies=reference.copies * times * step / weight))
    return kept


def _keys(table: Table, low: bytes, high: bytes) -> Iterator[bytes]:
    """Yield the user key of each entry in [low, high). The bounds begin with a family id."""
    cursor = table.cursor()
    cursor.seek(low + LOWEST_TRAILER)
    while cursor.valid and (prefix := cursor.entry[0]) < high:
        yield prefix[1:]
        cursor.next()
