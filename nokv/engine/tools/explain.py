"""Explains where a key is stored, and what each step to it costs: the memtables, then the filter, index and block of
each table.

This is a separate lookup through the same structures and cache as a get, so ordinary gets pay nothing for it. Each time
includes one call from Python. Any thread may use it.
"""

import os
from collections.abc import Iterator
from itertools import islice
from time import perf_counter_ns
from typing import TYPE_CHECKING, NamedTuple

from nokv._ext.read import probe

if TYPE_CHECKING:
    from nokv._ext.sst.table import Table
    from nokv.engine.db import DB

Entry = tuple[bytes, int, bytes]
"""An entry as (family || key, kind, value)."""
# The outcome for each kind of entry: 0 is a delete, 2 an expiring put, and 4 and 5 refer to a value file. The kind 1, a
# plain put, is just "found".
_KINDS = {0: "a delete", 2: "found, with a time to live", 4: "found, in a value file", 5: "found, in a value file"}


class ExplainedStep(NamedTuple):
    name: str
    elapsed_ns: int
    detail: str


class Lookup:
    """Looks up keys in one view of the database. Each call appends to `steps`."""

    def __init__(self, db: DB) -> None:
        self.steps: list[ExplainedStep] = []
        self._view = db._view
        self._sequence = db.sequence
        self._families = db._stored_families()
        # The current lookup.
        self._prefix = b""  # the id of the family, and then the key or the prefix
        self._exact = True  # it is a whole key
        self._label = ""  # the caller's text for the steps in the memtables

    def key(self, family: str, key: bytes, label: str = "") -> Entry | None:
        """Return the newest entry of a key, or None. It may have expired, or be hidden by a range delete."""
        self._prefix = bytes((self._families[family],)) + key
        self._exact = True
        self._label = label
        return next(self._entries(), None)

    def first_with_prefix(self, family: str, prefix: bytes, label: str = "") -> Entry | None:
        """Return the first entry with this prefix, or None. Filters do not apply to prefixes, so every level is
        searched."""
        self._prefix = bytes((self._families[family],)) + prefix
        self._exact = False
        self._label = label
        return min(self._entries(), key=lambda entry: entry[0], default=None)

    def _entries(self) -> Iterator[Entry]:
        """Yield the matching entry of each memtable and table, newest first, and record the steps on the way."""
        prefix = self._prefix
        for mem in (self._view.mem, *self._view.immutables):
            began = perf_counter_ns()
            if self._exact:
                found = mem.find(prefix, self._sequence)
                entry = None if found is None else (prefix, *found)
            else:
                entry = probe.first_in_memtable(mem, prefix)
            yield from self._judge("memtable", perf_counter_ns() - began, self._label, entry)

        for number, tables in enumerate(self._view.version.levels):
            began = perf_counter_ns()
            tables_max = 1 if number else None  # only the tables of level 0 overlap each other
            covering = list(islice(filter(self._covers, tables), tables_max))
            if tables and not covering:
                self._note(f"level {number}", perf_counter_ns() - began, "no table covers the key")
            for table in covering:
                yield from self._in_table(f"level {number}", table)

    def _covers(self, table: Table) -> bool:
        """Return True if the table's range of keys may include the key, or a key with the prefix."""
        smallest = table.meta.smallest if self._exact else table.meta.smallest[: len(self._prefix)]
        return bool(smallest <= self._prefix <= table.meta.largest)

    def _in_table(self, level: str, table: Table) -> Iterator[Entry]:
        """Yield the table's matching entry, if any. The search for the block and the read of it are two steps."""
        name = os.path.basename(table.path)
        began = perf_counter_ns()
        passes = not self._exact or probe.may_hold(table, self._prefix)
        block = probe.block_of(table, self._prefix) if passes else None
        elapsed_ns = perf_counter_ns() - began
        if block is None:
            self._note(level, elapsed_ns, f"{name}: its {'index' if passes else 'filter'} says no")
            return
        number, blocks, size, cached = block
        self._note(level, elapsed_ns, f"{name}, block {number + 1:,} of {blocks:,}")

        began = perf_counter_ns()
        entry = probe.first_in_table(table, self._prefix)
        elapsed_ns = perf_counter_ns() - began
        yield from self._judge("block", elapsed_ns, "in the cache" if cached else f"{size:,} bytes read", entry)

    def _judge(self, name: str, elapsed_ns: int, where: str, entry: Entry | None) -> list[Entry]:
        """Note the step that has led to `entry`. Return the entry if it is a match, and otherwise nothing."""
        matches, outcome = [], "not here"
        if entry is not None:
            key, kind, _ = entry
            if key == self._prefix or (not self._exact and key.startswith(self._prefix)):
                matches, outcome = [entry], _KINDS.get(kind, "found")
        self._note(name, elapsed_ns, f"{where}: {outcome}" if where else outcome)
        return matches

    def _note(self, name: str, elapsed_ns: int, detail: str) -> None:
        self.steps.append(ExplainedStep(name, elapsed_ns, detail))
