"""Decides what to compact next. These are pure functions from levels and options to a Compaction or None.

Compaction is leveled, as in LevelDB. Level 0 is bounded by its number of tables, because every read asks each of them.
The levels below are bounded in bytes, each at `level_growth` times the one above. The level that exceeds its bound the
most goes first. Below level 0 it gives up the table that rewrites the fewest bytes of the next level for each of its
own, as in RocksDB. A table that is spread thinly over much old data therefore waits until more has collected there.

A level within its bound may still be mostly garbage. `cleanup.py` decides about that.

The upper levels hold newer versions of the deepest one's keys, so their size is wasted space. When nothing is more
urgent, `pick_oversized` therefore sizes them from the bottom, each at a `level_growth`th of the one below.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Container, Mapping, Sequence
from itertools import pairwise, takewhile
from typing import NamedTuple

from nokv.engine.manifest.edit import FileMeta, touching
from nokv.engine.sst.options import LsmOptions, codec_for

Levels = Sequence[Sequence[FileMeta]]

COMPRESSED_LEVEL_MIN = 2  # tables get `compression` from this level on, and `upper_compression` above it
DEEP_REWRITE_MAX = 2  # bytes of other levels that a merge past level 1 may rewrite for each byte of level 0
MOVED_TABLE_PART = 4  # tables leave level 0 without a merge if they have this part of `table_bytes` on average


class Compaction(NamedTuple):
    """A merge of `inputs` into level `output_level`.

    `bottom` says that nothing below the output overlaps it, so deletes can be dropped. `move` says that the inputs
    change their level without being rewritten. `compress` selects `compression` instead of `upper_compression`.
    `rewrite` names value files whose values are moved, in addition to those with much garbage."""

    inputs: tuple[FileMeta, ...]
    output_level: int
    bottom: bool
    move: bool
    compress: bool
    reason: str
    rewrite: tuple[int, ...] = ()


def level_bytes_max(level: int, options: LsmOptions) -> int:
    return int(options.level_base_bytes * options.level_growth ** (level - 1))


def overlapping(files: Sequence[FileMeta], smallest: bytes, largest: bytes) -> Sequence[FileMeta]:
    """Return the tables that overlap the range. `files` must be sorted and disjoint."""
    first = bisect_left(files, smallest, key=lambda f: f.largest)
    return files[first : bisect_right(files, largest, lo=first, key=lambda f: f.smallest)]


def _range(files: Sequence[FileMeta]) -> tuple[bytes, bytes]:
    return min(f.smallest for f in files), max(f.largest for f in files)


def is_bottom(levels: Levels, level: int, files: Sequence[FileMeta]) -> bool:
    """Return True if nothing below `level` overlaps the range of `files`."""
    smallest, largest = _range(files)
    return not any(overlapping(deeper, smallest, largest) for deeper in levels[level + 1 :])


def merge_into(levels: Levels, upper: Sequence[FileMeta], output_level: int, reason: str) -> Compaction:
    """Return the merge of `upper` with the tables of `output_level` that it overlaps."""
    lower = overlapping(levels[output_level], *_range(upper)) if output_level < len(levels) else ()
    inputs = (*upper, *lower)
    bottom = is_bottom(levels, output_level, inputs)
    # A single table that overlaps nothing can move as it is. One of level 0 or of an ingest is rewritten all the same.
    move = len(upper) == 1 and not lower and upper[0].level > 0 and upper[0].global_sequence is None
    return Compaction(inputs, output_level, bottom, move, compress=output_level >= COMPRESSED_LEVEL_MIN, reason=reason)


def in_place(levels: Levels, table: FileMeta, reason: str) -> Compaction:
    """Return the rewrite of one table within its level."""
    bottom = table.level > 0 and is_bottom(levels, table.level, [table])
    return Compaction(
        (table,), table.level, bottom, move=False, compress=table.level >= COMPRESSED_LEVEL_MIN, reason=reason
    )


def _overlap_ratio(table: FileMeta, below: Sequence[FileMeta]) -> float:
    """Return the bytes of the level below that a merge rewrites for each byte of `table`."""
    return sum(f.size for f in overlapping(below, table.smallest, table.largest)) / table.size


def _last_level(levels: Levels, options: LsmOptions) -> int:
    """Return the level that has no bound. Deletes must also reach tables that a larger `levels_max` has left."""
    return max(options.levels_max, len(levels)) - 1


def pick_compaction(levels: Levels, options: LsmOptions, l0_tables: float | None = None) -> Compaction | None:
    """Return the most urgent step, or None if every level is within its bound.

    If `l0_tables` is given, level 0 counts as that many tables."""
    if not levels:
        return None
    best, best_score = 0, (len(levels[0]) if l0_tables is None else l0_tables) / options.l0_files_trigger
    for level in range(1, min(len(levels), _last_level(levels, options))):
        score = sum(f.size for f in levels[level]) / level_bytes_max(level, options)
        if score > best_score and score > 1:
            best, best_score = level, score
    if best_score < 1:
        return None
    if best == 0:
        step = merge_into(levels, levels[0], 1, f"level 0 holds {len(levels[0])} tables")
        return step._replace(move=_are_a_run(step.inputs, options))
    return _relieve(levels, best, f"level {best} is at {best_score:.2f} of its bound")


def _are_a_run(tables: Sequence[FileMeta], options: LsmOptions) -> bool:
    """Return True if a merge would only copy these tables, because they were flushed from keys that came in order.

    Small tables are merged all the same, so that their number stays low, and so are those above `table_bytes`. If the
    deeper levels have another compression, all tables are merged: a run would keep moving down, and never get it."""
    table_format = options.written_format
    if codec_for(options.compression, table_format) != codec_for(options.upper_compression, table_format):
        return False
    ordered = sorted(tables, key=lambda f: f.smallest)
    return (
        all(f.level == 0 and f.global_sequence is None and f.size <= options.table_bytes for f in tables)
        and all(before.largest < after.smallest for before, after in pairwise(ordered))
        and sum(f.size for f in tables) * MOVED_TABLE_PART >= len(tables) * options.table_bytes
    )


def pick_sinking(levels: Levels, arrived: Mapping[int, bool]) -> Compaction | None:
    """Return a move of `arrived` tables from level 0 to the deepest level that may hold them.

    `arrived` has the numbers of the ingested tables that need no merge, each with True if the table is linked."""
    depths = {
        table: _depth(levels, table, linked=arrived[table.number]) for table in levels[0] if table.number in arrived
    }
    level = max(depths.values(), default=0)
    if level < COMPRESSED_LEVEL_MIN:
        return None
    inputs = tuple(table for table in depths if depths[table] == level)
    return Compaction(inputs, level, bottom=False, move=True, compress=True, reason="ingested")


def _depth(levels: Levels, table: FileMeta, *, linked: bool) -> int:
    """Return the deepest level to which a table of level 0 can move.

    A linked table may pass any table, because the directory had none of its keys when it was ingested. Any other
    table stays above all older ones that it overlaps."""
    # For each level from 1 on, whether it has no table in this one's range.
    gaps = [not overlapping(files, table.smallest, table.largest) for files in levels[1:]]
    if linked:
        return max((level for level, free in enumerate(gaps, 1) if free), default=0)
    beside = touching(levels[0], table.smallest, table.largest + b"\0")
    if any(other.min_sequence < table.min_sequence for other in beside):
        return 0
    return len(list(takewhile(bool, gaps)))  # the last level before the first one without a gap


def _relieve(levels: Levels, level: int, reason: str) -> Compaction:
    """Return the merge of one table into the next level: the cheapest for its size, and of those the oldest."""
    below = levels[level + 1] if level + 1 < len(levels) else ()
    chosen = min(levels[level], key=lambda f: (_overlap_ratio(f, below), f.max_sequence))
    return merge_into(levels, [chosen], level + 1, reason)


def pick_oversized(levels: Levels, options: LsmOptions) -> Compaction | None:
    """Return a step that shrinks a level which exceeds both `level_base_bytes` and its share of the deepest one."""
    sizes = [sum(f.size for f in level) for level in levels]
    bottom = max((level for level, size in enumerate(sizes) if size), default=0)
    for level in range(bottom - 1, 0, -1):
        if sizes[level] > max(options.level_base_bytes, sizes[bottom] // options.level_growth ** (bottom - level)):
            return _relieve(levels, level, f"level {level} is too large for level {bottom}")
    return None


def pick_around(levels: Levels, options: LsmOptions, damaged: Container[int]) -> Compaction | None:
    """Return a step that relieves level 0 without reading a damaged table, so that writers can go on.

    If level 0 cannot be merged into level 1, its newest tables become one. A larger table joins only when as much has
    collected above it, so each byte is rewritten a logarithmic number of times."""
    if len(levels[0]) < max(options.l0_files_trigger, 2):
        return None
    step = merge_into(levels, levels[0], 1, f"level 0 holds {len(levels[0])} tables")
    if not any(f.number in damaged for f in step.inputs):
        return step
    inputs: list[FileMeta] = []
    for table in levels[0]:
        if table.number in damaged or (len(inputs) >= 2 and table.size > sum(f.size for f in inputs)):
            break
        inputs.append(table)
    if len(inputs) < 2:
        return None
    return Compaction(
        tuple(inputs), 0, bottom=False, move=False, compress=False, reason="a damaged table is in the way"
    )


def deepen(levels: Levels, step: Compaction, options: LsmOptions) -> Compaction:
    """Extend a merge of level 0 down to the first level that has room for its output. Return other steps unchanged.

    That saves rewriting the output for each level on the way. It stops above a level that would add too much input."""
    if step.move or step.inputs[0].level > 0 or step.output_level != 1:
        return step
    input_bytes_max = (1 + DEEP_REWRITE_MAX) * sum(f.size for f in levels[0])
    for level in range(1, options.levels_max - 1):
        deeper = merge_into(levels, step.inputs, level + 1, step.reason)
        fits = sum(f.size for f in step.inputs) <= level_bytes_max(level, options)
        if fits or sum(f.size for f in deeper.inputs) > input_bytes_max:
            break
        step = deeper
    return step


def due_bytes(levels: Levels, options: LsmOptions) -> float:
    """Estimate what compactions will read until level 0 is empty. Deeper levels above their bounds may go first."""
    sizes = [sum(f.size for f in level) for level in levels]
    due: float = sizes[0] + sizes[1]
    for level in range(1, options.levels_max - 1):
        if (excess := sizes[level] - level_bytes_max(level, options)) > 0:
            due += excess * (1 + sizes[level + 1] / sizes[level])
    return due


def pick_everything(levels: Levels) -> Compaction | None:
    """Return a merge of all tables into the deepest level in use."""
    inputs = tuple(f for level in levels for f in level)
    if not inputs:
        return None
    deepest = max(1, *(f.level for f in inputs))
    return Compaction(inputs, deepest, bottom=True, move=False, compress=True, reason="asked for")


def pick_range(
    levels: Levels,
    level: int,
    lower: bytes,
    upper: bytes | None,
    *,
    start: bytes = b"",
    done: Container[int] = (),
    bytes_max: float = float("inf"),
) -> Compaction | None:
    """Return the next step that rewrites the tables of `level` in the range, or None if there are no more.

    They go to the next level, or stay in place if no deeper level has keys of the range. Below level 0, a step begins
    at the key `start` and takes no further table once it has `bytes_max` of input. The tables with numbers in `done`
    are not rewritten in place."""
    in_range = touching(levels[level], max(lower, start), upper)
    if level == 0:  # its tables overlap, and none may sink below an older one
        return merge_into(levels, levels[0], 1, "asked for")._replace(compress=True) if in_range else None
    stays = not any(touching(deeper, lower, upper) for deeper in levels[level + 1 :])
    taken: list[FileMeta] = []
    step = None
    for table in in_range:
        if stays and table.number in done:
            if taken:  # the inputs of a step must be adjacent, or its outputs would overlap this table
                break
            continue
        taken.append(table)
        if stays:
            bottom = is_bottom(levels, level, taken)
            step = Compaction(tuple(taken), level, bottom, move=False, compress=True, reason="asked for")
        else:
            step = merge_into(levels, taken, level + 1, "asked for")._replace(move=False, compress=True)
        if sum(f.size for f in step.inputs) >= bytes_max:
            break
    return step
