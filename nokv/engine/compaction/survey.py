"""Measures the waste in a directory: the stored bytes that no reader can see any more, and the dead entries.

Counts cannot tell the bytes: a few deletes may hide most of them, and an overwrite looks like any other put. So every
stored byte, in a table or in a value file, gets the same chance to be drawn. The entry that it belongs to is garbage if
it has expired, or if every reader that would see it sees a newer version or a range delete of its key instead.

A table never changes, so it keeps its samples, and they are compared only with the tables that are new.
"""

import contextlib
import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from nokv._ext.base.merge import OwnedCursor
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv._ext.read.view import SEQUENCE_MAX
from nokv._ext.sst.sample import sample_ranges, sample_references, seek_each
from nokv._ext.sst.table import Table
from nokv.engine.compaction.cleanup import ENTRY_BYTES, MEMTABLES
from nokv.errors import Corruption

SAMPLES = 256  # a share of 15 % is then measured with a standard error of about 2 %
BLOCKS_MAX = 4096  # a table with more blocks is sampled in pieces of several
READ_TIMES_MAX = 8  # a table is searched for references only if it is at most this many times as large as their values
GOLDEN_RATIO = (1 + math.sqrt(5)) / 2  # the fractions of its multiples are spread evenly
KIND_DELETE = 0

Entry = tuple[bytes, int, int]  # family || user key, sequence, and expiry or 0


class Hider(NamedTuple):
    """The table whose compaction would drop some garbage.

    With `in_place`, the garbage is in that table itself. Otherwise the table hides it, and has to move down to it."""

    table: int  # its number, or MEMTABLES
    in_place: bool


HIDDEN_BY_MEMTABLES = Hider(MEMTABLES, in_place=False)


class Garbage(NamedTuple):
    """The bytes of garbage that a survey has found, in two views.

    `homes` has them by the number of the table that holds them or refers to them. `hidden` has them by `Hider`."""

    homes: Counter[int]
    hidden: Counter[tuple[int, bool]]


class _Sample(NamedTuple):
    key: bytes
    sequence: int
    expiry: int
    home: int  # the number of its table


class _Draw(NamedTuple):
    """Identifies a set of samples, which later surveys can use again."""

    table: int
    in_files: bool  # True for samples of the values that the table refers to, and False for those of its own bytes
    samples: int


class Survey:
    """The surveys of one directory, one at a time. They read tables.

    A damaged part counts as alive. The reads and compactions that need it report the damage."""

    def __init__(self) -> None:
        self._drawn: dict[_Draw, list[_Sample]] = {}
        self._draws = 0  # the number of calls of `redraw`
        # The result of the last comparison. A *reader* is the sequence of a snapshot, or of the newest write.
        self._hiders: dict[_Sample, int | None] = {}  # the table that hides each sample
        self._compared: set[int] = set()  # the tables that those samples were compared with
        self._readers: list[int] = []  # the readers for which they were compared

    def redraw(self) -> None:
        """Use other samples from now on. After a clean-up, the old ones would miss the garbage that it has missed."""
        self._drawn = {}
        self._draws += 1

    def measure(
        self,
        version: Version,
        mems: Sequence[MemTable],
        snapshots: Iterable[int],
        expired_ms: int,
        newest: int = SEQUENCE_MAX,
    ) -> Garbage:
        """Return the garbage, without that which the writes after the sequence `newest` have made.

        `mems` are the memtables that `version` does not hold yet."""
        weights = self._draw(version)
        readers = sorted({newest, *(sequence for sequence in snapshots if sequence < newest)})
        garbage = Garbage(homes=Counter(), hidden=Counter())
        overwritten: Counter[int] = Counter()
        for sample, hider in self._compare(version, weights, readers).items():
            if 0 < sample.expiry <= expired_ms:
                hider = sample.home
            elif hider is None and sample.sequence <= newest:
                # The oldest reader that could see the entry decides. If it sees a newer write, so do all later ones.
                visible = readers[bisect_left(readers, sample.sequence)]
                if deleted_in(mems, sample.key, visible):
                    hider = MEMTABLES
                elif any(mem.find(sample.key, visible) for mem in mems):
                    overwritten[sample.home] += weights[sample]
            if hider is not None:
                garbage.homes[sample.home] += weights[sample]
                garbage.hidden[Hider(hider, in_place=hider == sample.home)] += weights[sample]
        # Overwrites in memory are garbage only as far as they hide more than their flush would add.
        gain = overwritten.total() - sum(mem.used_bytes for mem in mems)
        if gain > 0:
            garbage.homes.update({home: size * gain // overwritten.total() for home, size in overwritten.items()})
            garbage.hidden[HIDDEN_BY_MEMTABLES] += gain
        return garbage

    def _compare(self, version: Version, samples: Iterable[_Sample], readers: list[int]) -> dict[_Sample, int | None]:
        """Return the table that hides each sample, or None. If several tables hide it, return the oldest."""
        tables = [table for level in version.levels for table in level]
        numbers = {table.meta.number for table in tables}
        last = max((table.meta.max_sequence for table in tables), default=0)
        # All readers that are newer than every table see the same, so new writes do not invalidate the last result.
        readers = sorted({sequence if sequence < last else SEQUENCE_MAX for sequence in readers})
        known = self._hiders if readers == self._readers else {}
        hiders: dict[_Sample, int | None] = {}
        # The samples that need a search, by their reader and by whether the last survey found them alive. Those that it
        # did are compared only with the new tables.
        groups: dict[tuple[int, bool], list[_Sample]] = defaultdict(list)
        for sample in sorted(samples):
            hider = known.get(sample)
            hiders[sample] = hider if hider in numbers else None
            if hider not in numbers and sample.sequence <= readers[-1]:
                was_alive = hider is None and sample in known
                oldest_reader = readers[bisect_left(readers, sample.sequence)]
                groups[oldest_reader, was_alive].append(sample)
        for (visible, was_alive), group in groups.items():
            entries = [(sample.key, sample.sequence) for sample in group]
            for table in tables:
                if not (was_alive and table.meta.number in self._compared):
                    with contextlib.suppress(Corruption):
                        hiders |= {group[index]: table.meta.number for index in hidden_by(table, entries, visible)}
        self._hiders = hiders
        self._compared = numbers
        self._readers = readers
        return hiders

    def _draw(self, version: Version) -> Counter[_Sample]:
        """Return the samples, with the bytes that each stands for."""
        # One sample is drawn for each `stride` bytes. It is rounded to a power of two, which changes seldom, so that
        # the tables keep their samples.
        stride = 1 << round(math.log2(max(version.stored_bytes() / SAMPLES, 1)))
        weights: Counter[_Sample] = Counter()
        drawn: dict[_Draw, list[_Sample]] = {}
        for table in (table for level in version.levels for table in level):
            meta = table.meta
            referenced = sum(table.properties["value_files"].values())
            # A fraction that varies by table and draw. It rounds the count without bias, and places the samples.
            offset = (meta.number + self._draws * GOLDEN_RATIO) * GOLDEN_RATIO % 1
            for in_files, size in ((False, meta.size), (True, referenced)):
                count = int(size / stride + offset)
                if not count or (in_files and size * READ_TIMES_MAX < meta.size):
                    continue
                key = _Draw(meta.number, in_files, count)
                samples = drawn[key] = self._drawn.get(key) or _sample(table, count, offset, in_files=in_files)
                for sample in samples:
                    # A table below the stride was drawn only by chance, so it also stands for those that were not.
                    weights[sample] += stride if size < stride else size // count
        self._drawn = drawn
        return weights


def dead_entries(version: Version, mems: Iterable[MemTable], oldest: int | None, expired_ms: int) -> Counter[int]:
    """Return the read weight of the dead entries that a compaction could drop, by table number and for MEMTABLES.

    A delete counts for itself and for one entry that it hides. `oldest` is the sequence of the oldest snapshot."""
    dead: Counter[int] = Counter()
    for mem in mems:
        dead[MEMTABLES] += 2 * mem.deletes + mem.dead_values(expired_ms)
    for table in (table for level in version.levels for table in level):
        properties = table.properties
        if oldest is None or table.meta.max_sequence <= oldest:
            dead[table.meta.number] = 2 * properties["deletes"]
        if times := properties["expiries"]:  # by each of these times, another equal part of the values has expired
            dead[table.meta.number] += properties["expiring"] * bisect_right(times, expired_ms) // len(times)
    return Counter({number: count * ENTRY_BYTES for number, count in dead.items() if count})


def hidden_by(table: Table, entries: Sequence[tuple[bytes, int]], visible: int) -> list[int]:
    """Return the indexes of the sorted (key, sequence) pairs that `table` hides from a reader at `visible`."""
    meta = table.meta
    ranges = table.ranges()
    # A tuple of only a key sorts before all pairs with that key.
    first = bisect_left(entries, (meta.smallest,))
    end = bisect_left(entries, (meta.largest + b"\0",))
    in_range = enumerate(entries[first:end], first)
    candidates = [(index, key, sequence) for index, (key, sequence) in in_range if sequence < meta.max_sequence]
    # For each key, the first entry at or after it that the reader sees.
    nearest = seek_each(table.cursor(), [key for _, key, _ in candidates], visible) if candidates else []
    hidden = []
    for (index, key, sequence), entry in zip(candidates, nearest, strict=True):
        entry_key, entry_sequence, _ = entry or (None, 0, 0)
        has_version = entry_key == key and entry_sequence > sequence
        if has_version or (ranges is not None and ranges.cover(key, visible) > sequence):
            hidden.append(index)
    return hidden


def deleted_in(mems: Iterable[MemTable], key: bytes, visible: int) -> bool:
    """Return True if a reader at `visible` sees a delete or a range delete of `key` in one of the memtables."""
    for mem in mems:
        found = mem.find(key, visible) if mem.deletes else None
        if (found is not None and found[0] == KIND_DELETE) or any(part.cover(key, visible) for part in mem.ranges()):
            return True
    return False


def _sample(table: Table, count: int, offset: float, *, in_files: bool) -> list[_Sample]:
    """Return the entries at `count` bytes that are spread over the table, or over the values that it refers to."""
    try:
        if in_files:
            referenced = sum(table.properties["value_files"].values())
            # List four times as many references as needed, at equal distances, and choose irregularly among them.
            found = sample_references(table.cursor(), max(referenced // (4 * count), 1))
            entries = [found[index] for index in _spread(len(found), count, offset)] if found else []
        else:
            entries = _stored_entries(table, count, offset)
    except Corruption:
        return []
    return [_Sample(*entry, table.meta.number) for entry in entries]


def _spread(size: int, count: int, offset: float) -> Iterator[int]:
    """Yield one index from each of `count` equal parts of `size`. Equal distances could meet a period of the data."""
    for part in range(count):
        fraction = (offset + (part + 1) * GOLDEN_RATIO) % 1  # the position within this part
        yield int(size * (part + fraction) / count)


def _stored_entries(table: Table, count: int, offset: float) -> list[Entry]:
    return entries_at(table, table.cursor(), lambda size: _spread(size, count, offset))


def entries_at(table: Table, cursor: OwnedCursor, choose: Callable[[int], Iterable[int]]) -> list[Entry]:
    """Return the entries that own some bytes of a table's blocks. `choose(size)` yields their ascending offsets."""
    blocks = table.outline(b"", b"", min(table.meta.entries, BLOCKS_MAX))  # empty bounds select the whole table
    if not blocks:
        return []
    bounds = [b"", *(key + b"\0" for key, _ in blocks)]
    starts = [0, *accumulate(size for _, size in blocks)]
    places = []  # the key range of a block, and the fraction of it that precedes the byte
    for byte in choose(starts[-1]):
        block = bisect_right(starts, byte) - 1
        fraction = (byte - starts[block]) / (starts[block + 1] - starts[block])
        places.append((bounds[block], bounds[block + 1], fraction))
    return [entry for entry in sample_ranges(cursor, places) if entry is not None]
