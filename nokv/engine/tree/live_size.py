"""Measures how many of a directory's stored bytes a new reader can see, without reading or rewriting all of them.

Each table records its size when it is written. That size is divided among entries which are drawn at even distances of
its stored bytes, and an entry's share counts until a newer write hides it. So the result is exact while nothing is
hidden. Unlike the survey of garbage, this ignores snapshots, and does not count deletes as data.
"""

import contextlib
from collections.abc import Callable, Iterable
from random import Random
from typing import NamedTuple

from nokv._ext.base.batch import VALUE_BYTES_LIMIT
from nokv._ext.db.apply import WritableStore
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.version import Version
from nokv._ext.read.view import SEQUENCE_MAX
from nokv._ext.sst.dictionary import DIGEST_SIZE
from nokv._ext.sst.sample import sample_references
from nokv._ext.sst.table import Table
from nokv.engine.compaction.picker import pick_range
from nokv.engine.compaction.survey import KIND_DELETE, Entry, deleted_in, entries_at, hidden_by
from nokv.engine.tree.versions import VersionSet
from nokv.errors import Corruption

SHARES_MAX = 8192
"""A directory that would have more shares than this gets larger ones."""


class Share(NamedTuple):
    """A drawn entry, and the `size` in stored bytes that it stands for."""

    key: bytes
    """The family and the user key of the entry. It is empty for a table that cannot be read."""
    sequence: int
    size: float


class LiveSize:
    """Divides the tables into shares of about `share_bytes`. One thread at a time may measure."""

    def __init__(self, share_bytes: int) -> None:
        self._share_bytes = max(share_bytes, 1)
        self._shares: dict[int, list[Share]] = {}  # those that no table hides, by the number of their table

    def measure(self, store: WritableStore, versions: VersionSet) -> list[Share]:
        """Return the shares of the tables that are alive. Data that is only in a memtable has none.

        A table never changes, so the work depends mostly on the tables that are new since the last call."""
        view = store._view  # It is taken first, so that a flush cannot move writes out of sight.
        version = versions.current
        tables = {table.meta.number: table for level in version.levels for table in level}
        new_tables = [table for number, table in tables.items() if number not in self._shares]
        share_bytes = max(self._share_bytes, version.stored_bytes() // SHARES_MAX)
        shares = {}
        for number, table in tables.items():
            if number in self._shares:
                shares[number] = _not_hidden(self._shares[number], new_tables)
            else:
                shares[number] = _not_hidden(_draw(table, version, share_bytes), tables.values())
        self._shares = shares
        flushed = max((table.meta.max_sequence for table in tables.values()), default=0)
        mems = [mem for mem in (view.mem, *view.immutables) if mem.largest_sequence > flushed]
        return [share for of_table in shares.values() for share in of_table if not _is_written_in(mems, share.key)]


def merge_level_0(
    versions: VersionSet, snapshots: Iterable[int], expired_ms: int, _after_step: Callable[[], None]
) -> bool:
    """Merge the flushed tables into level 1, where they share a dictionary. Return False if there are none."""
    step = pick_range(versions.current.files(), 0, b"", None)
    if step is not None:
        versions.run(step, snapshots, expired_ms)
    return step is not None


def _is_written_in(mems: list[MemTable], key: bytes) -> bool:
    if not key or not mems:
        return False
    return any(mem.find(key, SEQUENCE_MAX) for mem in mems) or deleted_in(mems, key, SEQUENCE_MAX)


def _not_hidden(shares: list[Share], tables: Iterable[Table]) -> list[Share]:
    entries = [(share.key, share.sequence) for share in shares]
    hidden: set[int] = set()
    for table in tables:
        with contextlib.suppress(Corruption):  # A damaged table hides nothing. The reads that need it report it.
            hidden.update(hidden_by(table, entries, SEQUENCE_MAX))
    return [share for index, share in enumerate(shares) if index not in hidden]


def _draw(table: Table, version: Version, share_bytes: int) -> list[Share]:
    """Return the sorted shares of a table and of the values that it refers to, without those of its deletes."""
    referenced_bytes = sum(table.properties["value_files"].values())
    alone = Version([[table]], version.values)
    try:
        entries = _entries_by_stored_bytes(table, alone, count=table.meta.size // share_bytes + 1)
        shares = _divide(table.meta.size, entries)
        if table.properties["deletes"]:
            shares = [share for share in shares if not _is_delete(alone, share)]
        if referenced_bytes:
            shares += _divide(referenced_bytes, sample_references(table.cursor(), min(share_bytes, referenced_bytes)))
    except Corruption:  # A damaged table counts as alive.
        return [Share(b"", 0, table.meta.size + referenced_bytes)]
    return sorted(shares)


def _divide(size: int, entries: list[Entry]) -> list[Share]:
    return [Share(key, sequence, size / len(entries)) for key, sequence, _ in entries]


def _is_delete(version: Version, share: Share) -> bool:
    found = version.lookup(share.key, share.sequence)
    return found is None or found[0] == KIND_DELETE


def _entries_by_stored_bytes(table: Table, alone: Version, count: int) -> list[Entry]:
    """Return the entry at a random byte of each of `count` equal parts of a table. `alone` holds only that table."""
    rng = Random(table.meta.number)
    # Values stay packed, or one that compresses well would get the shares of the others in its block.
    dictionary = table.dictionary()
    digest = bytes(DIGEST_SIZE) if dictionary is None else dictionary.digest
    cursor = alone.cursor(digest, VALUE_BYTES_LIMIT + 1)
    return entries_at(
        table, cursor, lambda size: ((part * size + rng.randrange(size)) // count for part in range(count))
    )
