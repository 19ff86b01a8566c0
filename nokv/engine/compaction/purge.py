"""Finds exactly what can be removed from the tables when the disk has no room for a merge.

A merge drops an entry when it meets the newer one that hides it, so it needs room for all the live data of its inputs.
A *purge* rewrites one table without its hidden entries, and needs room only for the rest of that table. A table that
range deletes cover wholly needs no room at all.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from nokv._ext.base.ranges import Ranges
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv._ext.read.view import SEQUENCE_MAX
from nokv._ext.sst.table import Table
from nokv.engine.compaction import cleanup
from nokv.engine.compaction.survey import deleted_in, hidden_by
from nokv.engine.manifest.edit import FileMeta

DELETES_PART = 4  # a memtable frees space if more than one in this many of its entries is a delete
KEYS_AT_ONCE = 4096  # this many keys of a table are compared with the other tables at a time
STEP_PART = 16  # about this part of the stored bytes is kept free for a purge
RESERVED_FROM_BYTES = 4 << 20  # a smaller database keeps no room, because the whole reserve would exceed its data


def step_bytes(stored: int, table_bytes: int) -> int:
    """Return the room to keep for one purge. It grows in powers of two, so that the reserve seldom changes."""
    if stored < RESERVED_FROM_BYTES:
        return 0
    wanted = max(stored // STEP_PART, cleanup.WASTE_BYTES_MIN)
    return min(1 << (wanted.bit_length() - 1), table_bytes)  # rounded down to a power of two


def frees_space(mem: MemTable) -> bool:
    """Return True if a memtable has range deletes, or if a good part of its entries are deletes."""
    return bool(mem.ranges()) or mem.deletes * DELETES_PART > len(mem)


def covered_tables(version: Version, newer: Iterable[Ranges], oldest: int | None) -> list[Table]:
    """Return the tables whose whole key range has been deleted, for every snapshot. This is exact, not an estimate.

    `newer` are the range deletes of the memtables, and `oldest` is the sequence of the oldest snapshot."""
    visible = SEQUENCE_MAX if oldest is None else oldest
    fragments = Ranges.merged([*newer, *version.ranges()], [visible]).fragments()
    # A fragment is (start, end, sequences of the deletes that cover it). They are sorted, and do not overlap.
    starts = [start for start, _, _ in fragments]

    def is_covered(meta: FileMeta) -> bool:
        """Return True if fragments without a gap lead from the table's smallest key beyond its largest."""
        reached = meta.smallest
        first = max(bisect_right(starts, reached) - 1, 0)  # the last fragment that starts at or before that key
        for start, end, sequences in islice(fragments, first, None):
            if not start <= reached < end:
                return False  # a gap
            if not any(meta.max_sequence < each <= visible for each in sequences):
                return False  # no delete is newer than the whole table, and also seen by every snapshot
            if end > meta.largest:
                return True
            reached = end
        return False

    return [table for level in version.levels for table in level if is_covered(table.meta)]


def hidden_ranges(table: Table, version: Version, mems: Sequence[MemTable], visible: int) -> Ranges:
    """Return range deletes that hide only those keys of `table` which no reader at `visible` or later finds there.

    They apply to this table alone, and are never stored. `mems` are the memtables that `version` does not hold yet.
    Only their deletes count, because a put may have bypassed the log, and a crash must then show the older value."""
    runs: list[tuple[bytes, bytes, int]] = []  # (start, end, sequence) of each range delete
    in_run = False  # the previous key was hidden, so the last range can be extended
    newest = _newest_entries(table)
    while entries := list(islice(newest, KEYS_AT_ONCE)):
        # Find the positions in `entries` of the keys that any table hides.
        others = (other for level in version.levels for other in level)
        hidden = {index for other in others for index in hidden_by(other, entries, visible)}
        for index, (key, _) in enumerate(entries):
            is_hidden = index in hidden or deleted_in(mems, key, visible)
            if is_hidden:  # consecutive hidden keys share one range
                first = key
                if in_run:
                    first, _end, _sequence = runs.pop()
                runs.append((first, key + b"\0", visible))
            in_run = is_hidden
    return Ranges.of(runs)


def _newest_entries(table: Table) -> Iterator[tuple[bytes, int]]:
    """Yield each key of the table with the sequence of its newest version."""
    cursor, last = table.cursor(), None
    cursor.seek_first()
    while cursor.valid:
        key, sequence, *_ = cursor.entry
        if key != last:
            yield key, sequence
        last = key
        cursor.next()
