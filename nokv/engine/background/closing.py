"""Decides whether a close surveys the garbage of its directory, which costs more than a short run does.

The rule is that a run pays in proportion to its own writes. It *earns* a fraction of a survey in these ways:

- Overwriting or deleting 1/32 of the stored bytes earns a whole survey, and less than that earns a part of one.
- If the tables' properties suggest that many values have expired, each write earns 1/32 of a survey. If they prove
  it, any write earns a whole survey.
- A run with so many writes that looking up their keys would cost as much as a survey earns a whole one.

A run that has earned a fifth of a survey does one with a chance of a fifth. Many small runs therefore find their
garbage as soon as one large run would, on average, and none has to read what the others have written. The chance is
drawn from the sequence number, so the same history gives the same result.
"""

import contextlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import chain
from typing import NamedTuple

from nokv._ext.base.batch import decode_batch
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv._ext.sst.sample import referenced_size
from nokv._ext.wal.segment import TYPE_BATCH, SegmentReader
from nokv.engine.compaction.cleanup import is_due_at_close
from nokv.engine.sst.table import LOWEST_TRAILER
from nokv.engine.tree.versions import VersionSet
from nokv.errors import Corruption

STEPS = 32  # hiding one part in this many of the stored bytes earns a survey
STEP_BYTES_MIN = 256 << 10  # hiding fewer bytes never earns a whole survey; a quarter of `WASTE_BYTES_MIN`
EXPIRY_WRITES = 32  # this many writes earn a survey while expired values seem to be due
FEW_ENTRIES_MAX = 1024  # reading more entries than this one by one costs as much as a survey
FEW_KEYS_MAX = 8192  # looking up more keys than this costs as much as a survey
INLINE_BYTES = 64 << 10  # by default, no larger value is stored in a table
KIND_RANGE_DELETE = 3
KINDS_OF_REFERENCES = (4, 5)  # the entries whose value is in a value file
GOLDEN_64 = 0x9E3779B97F4A7C15  # 2**64 divided by the golden ratio


class Written(NamedTuple):
    """The number of a run's writes, its sorted keys, and its deleted ranges. Each key begins with its family's id."""

    writes: int
    keys: list[bytes]
    ranges: list[tuple[bytes, bytes]]


def written_in(mem: MemTable, after: int) -> Written | None:
    """Return the writes after a sequence number, or None if there are too many to look them up.

    Keys that the memtable had hidden before are left out, so that a job which repeats a delete earns nothing."""
    if len(mem) > FEW_KEYS_MAX:
        return None
    oldest = {key: sequence for key, sequence, _, _ in mem.walk()}  # The oldest version comes last.
    fragments = (fragment for part in mem.ranges() for fragment in part.fragments())
    ranges = [(start, end) for start, end, sequences in fragments if max(sequences) > after]
    writes = min(mem.largest_sequence - after, len(mem) + len(ranges))
    return Written(writes, [key for key, sequence in oldest.items() if sequence > after], ranges)


def written_to(segment: SegmentReader, end: int) -> Written | None:
    """Like `written_in`, for the records of the log from the reader's position up to the offset `end`."""
    records = segment.records((TYPE_BATCH,), end, FEW_KEYS_MAX + 1)
    batches = (decode_batch(payload) for _, _, payload in records)
    writes = [write for _first_sequence, operations in batches for write in operations]
    if len(writes) > FEW_KEYS_MAX:
        return None
    keys = set()
    ranges = []
    for kind, family, key, value in writes:
        if kind == KIND_RANGE_DELETE:  # Its value is the end, which begins with a family's id already.
            ranges.append((bytes((family,)) + key, value or b""))
        else:
            keys.add(bytes((family,)) + key)
    return Written(len(writes), sorted(keys), ranges)


def earns_survey(versions: VersionSet, written: Written | None, sequence: int, expired_ms: int) -> bool:
    """Return True if a run whose last write has this `sequence` should survey the garbage. It reads no large value."""
    stored = versions.current.stored_bytes()
    percent = versions.options.table_garbage_percent
    certain, likely = _expired_bytes(versions, expired_ms)
    if written is None or is_due_at_close(certain, stored, percent):
        return True
    # Draw the fraction of a survey that this run needs to have earned, in (0, 1], by Fibonacci hashing. The sequence is
    # squared so that the draws are spread evenly even if all runs make the same number of writes.
    needed = (sequence**2 * GOLDEN_64 % 2**64 + 1) / 2**64
    if is_due_at_close(likely, stored, percent):
        needed -= written.writes / EXPIRY_WRITES
    bytes_per_survey = max(stored / STEPS, STEP_BYTES_MIN)
    return needed <= 0 or _hides(versions.current, written, enough=needed * bytes_per_survey)


def _expired_bytes(versions: VersionSet, expired_ms: int) -> tuple[int, int]:
    """Return a low and a likely estimate of the bytes that have expired, without reading a file.

    A table records how many of its entries have expired, but not their sizes. The low estimate assumes that those
    which never expire are the large ones."""
    files = versions.values.metas.values()
    mean_value_bytes = sum(file.value_bytes for file in files) // max(sum(file.records for file in files), 1)
    certain = likely = 0
    for table in chain.from_iterable(versions.current.levels):
        meta = table.meta
        properties = table.properties
        times = properties["expiries"]  # by each of these times, another equal part of the values has expired
        if times:
            share = bisect_right(times, expired_ms) / len(times)
            referenced = sum(properties["value_files"].values())
            expired = properties["expiring"] * share
            lasting = meta.entries - properties["expiring"]  # the entries that never expire
            lasting_bytes_max = lasting * max(mean_value_bytes, INLINE_BYTES)
            certain += int(share * max(meta.size + referenced - lasting_bytes_max, 0))
            likely_in_table = meta.size * expired / meta.entries
            likely_in_value_files = min(referenced * share, expired * mean_value_bytes)
            likely += int(likely_in_table + likely_in_value_files)
    return certain, likely


def _hides(version: Version, written: Written, enough: float) -> bool:
    """Return True if the writes hide `enough` bytes of the tables, or too many entries to add them up."""
    if not written.ranges and _hidden_bytes_max(version, written.keys) < enough:
        return False
    found = ((key, version.lookup(key)) for key in written.keys)
    entries = chain(((key, *entry) for key, entry in found if entry), _entries_in(version, written.ranges))
    size = 0
    with contextlib.suppress(Corruption):  # After damage the answer is True, because a survey can pass over it.
        for count, (key, kind, value) in enumerate(entries):
            is_reference = kind in KINDS_OF_REFERENCES
            size += len(key) + (referenced_size(version.values, kind, value) if is_reference else len(value))
            if size >= enough or count >= FEW_ENTRIES_MAX:
                return True
        return False
    return True


def _hidden_bytes_max(version: Version, keys: list[bytes]) -> float:
    """Estimate an upper bound of what writes of these sorted keys hide, without reading a file."""
    inline = float(INLINE_BYTES)  # the most that one key may hide in a table
    referenced = 0  # the most that all keys may hide in value files
    for table in chain.from_iterable(version.levels):
        meta = table.meta
        count = bisect_right(keys, meta.largest) - bisect_left(keys, meta.smallest)  # the keys in the table's range
        if count:
            inline = max(inline, meta.size / max(meta.entries, 1))
            # At worst, each key hides all that the table has in one value file, and these are the largest such amounts.
            referenced += sum(sorted(table.properties["value_files"].values())[-count:])
    return len(keys) * inline + referenced


def _entries_in(version: Version, ranges: list[tuple[bytes, bytes]]) -> Iterator[tuple[bytes, int, bytes]]:
    """Yield the key, the kind and the stored value of the tables' entries in these ranges."""
    if not ranges:
        return
    cursor = version.cursor()
    for start, end in ranges:
        cursor.seek(start + LOWEST_TRAILER)
        while cursor.valid:
            key, _, kind, value = cursor.entry
            if key >= end:
                break
            yield key, kind, value
            cursor.next()
