"""Decides when waste is cleaned up although no level exceeds its bound, and with which step. Pure.

There are two kinds of *waste*. *Garbage* is the disk space of deleted, overwritten or expired data. *Dead entries* are
those that a scan has to step over, which slow it down however small they are. A *step* is one compaction, or a flush.

`is_due` judges both kinds by their amount and their age. Cleaning up costs a rewrite of the live data around the waste,
so it pays to wait while the waste grows quickly: a later pass removes more for the same cost, and under heavy writing
the ordinary compactions get there first. So waste is due when it has almost stopped growing, when it is old, or when
there is very much of it. Whether the store is being written does not matter.

The tables of level 0 slow down every seek. They too are merged early when they have almost stopped growing.

A range delete slows down every seek a little, even if it hides nothing. It is removed once the store is quiet.
"""

import enum
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from nokv.engine.compaction.picker import Compaction, Levels, in_place, is_bottom, merge_into
from nokv.engine.manifest.edit import FileMeta

PATIENCE_S = 20.0  # waste of this age is old, and so is waste that would need this long to double
TOLERATED_PART = 0.3  # of `table_garbage_percent`; this much waste may stay forever
WASTE_BYTES_MIN = 1 << 20  # less waste is never worth a flush or a compaction
ENTRY_BYTES = 64  # for readers an entry counts as this many bytes, even if it is stored in fewer
LEVEL0_BYTES_MIN = 8 << 20  # a level 0 with a smaller `read_weight` costs readers too little to be worth a merge
LEVEL0_PATIENCE = 30  # merging level 0 frees no space, so it waits for writes that are this many times slower
QUIET_BYTES_PER_S = 256 << 10  # a step that only removes range deletes may read this much for each quiet second
MEMTABLES = 0  # stands for the memtables where a table's number is expected

REASON = "deleted, overwritten or expired"


class Flush(enum.Enum):
    """The step that writes the memtable to a table."""

    FLUSH = enum.auto()


FLUSH = Flush.FLUSH


class Waste(NamedTuple):
    """An amount of waste in bytes.

    `lasting` is the part that the previous measurement has found too, and `old` the part that has been there for
    PATIENCE_S. `growth` is in bytes per second."""

    size: float = 0
    lasting: float = 0
    old: float = 0
    growth: float = 0

    def plus(self, other: Waste) -> Waste:
        return Waste(*(mine + theirs for mine, theirs in zip(self, other, strict=True)))


def tolerated(total: float, percent: int) -> float:
    """Return how much waste may stay among `total` bytes. `percent` is the option `table_garbage_percent`."""
    return total * percent / 100 * TOLERATED_PART


def is_due(waste: Waste, total: float, percent: int) -> bool:
    """Return True if `waste` should be cleaned up now, at the cost of reading `total` bytes."""
    if percent == 100:  # this turns cleaning up off
        return False
    if waste.size < WASTE_BYTES_MIN or waste.size <= tolerated(total, percent):
        return False
    is_old = waste.old > tolerated(total, percent)
    is_very_much = waste.lasting * 100 > total * percent
    return has_settled(waste) or is_old or is_very_much


def is_due_at_close(garbage: int, total: int, percent: int) -> bool:
    """Return True if this much garbage among `total` bytes is worth delaying a close."""
    return percent < 100 and garbage >= WASTE_BYTES_MIN and garbage * 100 > total * percent


def read_weight(files: Iterable[FileMeta]) -> int:
    """Return the size of tables as readers feel it, which is at least ENTRY_BYTES for each entry."""
    return sum(max(f.size, ENTRY_BYTES * f.entries) for f in files)


def pick_for_garbage(levels: Levels, hidden: Mapping[tuple[int, bool], int], first_new: int) -> Compaction | None:
    """Return the step that brings the most garbage nearer to its removal, for the bytes that it reads.

    `hidden` has bytes of garbage by (table number, is_own). If `is_own` is true, rewriting that table in place removes
    them. Otherwise they are in deeper tables, and this one hides them. The tables from number `first_new` on were
    written by this clean-up, and are not rewritten in place again."""
    tables = {f.number: f for level in levels for f in level}
    gains: Counter[Compaction] = Counter()
    for (number, is_own), size in hidden.items():
        if (table := tables.get(number)) is not None:
            step = _step(levels, table, is_own=is_own)
            if step.output_level > table.level or number < first_new:
                gains[step] += size
    return max(gains, key=lambda step: gains[step] / sum(f.size for f in step.inputs), default=None)


def pick_for_dead_entries(levels: Levels, dead: Mapping[int, Waste], percent: int) -> Compaction | Flush | None:
    """Return a step whose input has too many dead entries, trying the upper levels first.

    `dead` has their `read_weight` by table number, and for MEMTABLES. This cannot pick a table forever, because a step
    moves the deletes down, and drops them at the bottom."""
    if MEMTABLES in dead:
        weight = sum(map(read_weight, levels)) + dead[MEMTABLES].size
        if is_due(dead[MEMTABLES], weight, percent):
            return FLUSH
    # A step takes all of level 0, or a single table of a deeper level.
    single_tables = [[f] for level in levels[1:] for f in level if f.number in dead]
    for upper in (levels[0], *single_tables):
        waste = Waste()
        for table in upper:
            waste = waste.plus(dead.get(table.number, Waste()))
        if is_due(waste, total=0, percent=percent):  # most tables fail even this test, which needs no step
            step = _step(levels, upper[0], is_own=False)
            if is_due(waste, read_weight(step.inputs), percent):
                return step
    return None


def pick_for_range_deletes(
    levels: Levels, tables: Iterable[FileMeta], quiet_s: float, first_new: int
) -> Compaction | None:
    """Return a step that takes the range deletes of one of `tables` towards the bottom, which drops them.

    The store has not been written for `quiet_s`. A larger step needs a longer time, so that a program which deletes a
    small range every minute does not rewrite large tables every minute. `first_new` is as in `pick_for_garbage`."""
    for table in tables:
        step = _step(levels, table, is_own=False)
        is_progress = step.output_level > table.level or table.number < first_new
        if is_progress and sum(f.size for f in step.inputs) <= quiet_s * QUIET_BYTES_PER_S:
            return step
    return None


def pick_for_seeks(levels: Levels, writes_per_s: float) -> Compaction | None:
    """Return the merge that soonest leaves a seek few tables of level 0 to visit, if that is due.

    `writes_per_s` counts only the writes that exceed the scans, because one scan pays for the early merge of one write.
    While level 1 would be most of the work, the tables of level 0 become one, except for old and large ones."""
    inputs = list(levels[0])
    if len(inputs) < 2:
        return None
    step = merge_into(levels, inputs, 1, "level 0 slows down seeks")
    # Stay in level 0 if level 1 would be more than half of the input. The oldest table is then left out as long as it
    # is more than twice as large as the newer ones together.
    if sum(f.size for f in step.inputs) > 2 * sum(f.size for f in inputs):
        while inputs and inputs[-1].size > 2 * sum(f.size for f in inputs[:-1]):
            inputs.pop()
        step = Compaction(tuple(inputs), output_level=0, bottom=False, move=False, compress=False, reason=step.reason)

    # Level 0 grows by the average weight of its entries with each write. Merge it once that has almost stopped.
    weight = read_weight(inputs)
    if weight < LEVEL0_BYTES_MIN:
        return None
    growth = max(writes_per_s, 0) * weight / max(sum(f.entries for f in inputs), 1)
    return step if has_settled(Waste(weight, growth=growth * LEVEL0_PATIENCE)) else None


def has_settled(waste: Waste) -> bool:
    """Return True if `waste` has almost stopped growing."""
    return waste.growth * PATIENCE_S <= waste.size


def _step(levels: Levels, table: FileMeta, *, is_own: bool) -> Compaction:
    """Return the step that drops the table's own garbage, or else takes it towards the entries that it hides."""
    if table.level == 0:
        return merge_into(levels, levels[0], 1, REASON)
    if is_own or is_bottom(levels, table.level, [table]):
        return in_place(levels, table, REASON)
    return merge_into(levels, [table], table.level + 1, REASON)
