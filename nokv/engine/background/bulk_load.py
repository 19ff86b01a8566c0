"""Recognises a bulk load, during which level 0 may hold more tables than usual.

Level 0 is kept small for two reasons: reads visit each of its tables, and overwritten values stay on the disk until
they are merged. Neither matters while a program only adds new keys. Merging many tables at once then rewrites the data
once, where leveled compaction would rewrite it several times and compete with the writer.

So during a load, a table counts as a fraction of a table towards `l0_files_trigger` and `l0_files_slow`. When the load
ends, tables count fully towards the trigger, which starts their merge. The limit for writers returns to `l0_files_slow`
only gradually, because a long load also leaves the deeper levels too large. Writers would otherwise get a few tables
of room for all that work. Each flush of a load raises the limit by at least one table, up to `l0_load_factor + 1` times
`l0_files_slow`. Each other flush lowers it by at least one, and resets it if the compactions have caught up.
"""

from collections.abc import Callable, Iterator

from nokv._ext.base.merge import OwnedCursor
from nokv._ext.read.view import Store
from nokv._ext.sst.table import Table
from nokv.engine.compaction.picker import pick_compaction
from nokv.engine.manifest.edit import FileMeta
from nokv.engine.sst.table import LOWEST_TRAILER
from nokv.engine.tree.versions import VersionSet
from nokv.env.ports import Clock
from nokv.errors import Corruption

FLUSH_GAP_NS = 2 * 10**9  # a load ends when no memtable has been filled for this long
ENTRIES_PER_GET = 32  # a load writes at least this many entries for each get,
ENTRIES_PER_SCAN = 512  # and for each scan; more reads would lose more time than the writes gain
SAMPLE_KEYS = 16  # keys of a new table that are looked up in the older ones
OVERWRITES_MAX = 2  # at most this many of the sampled keys may exist in older tables
FREE_TIMES = 4  # a load needs this many times the size of level 0 free on the disk, for its merge and further writes


class Load:
    """The state of one directory. `factor` tables of a load count as one, and a factor of 1 recognises no load.

    The flush calls `observe`. Any thread may call the other methods, because a stale answer only moves a compaction."""

    def __init__(
        self, versions: VersionSet, clock: Clock, free_bytes: Callable[[], int], *, factor: int, l0_files_slow: int
    ) -> None:
        self._versions = versions
        self._clock = clock
        self._free_bytes = free_bytes
        self._factor = factor
        self._slow = l0_files_slow
        self._limit = l0_files_slow  # the tables that level 0 may hold when no load is running
        self._reads = (0, 0)  # the gets and scans at the last flush
        self._flushed_ns = 0
        self.running = False

    def observe(self, store: Store, source: OwnedCursor, meta: FileMeta | None, *, full: bool) -> None:
        """Decide whether a load is running, after the memtable under `source` has become the table `meta`."""
        before, self._reads = self._reads, (store._gets, store._scans)
        if self._factor == 1 or meta is None:
            self.running = False
            return
        gets, scans = (now - then for now, then in zip(self._reads, before, strict=True))
        level0 = self._versions.current.levels[0]
        self._flushed_ns = self._clock.monotonic_ns()
        may_grow = (
            full
            and gets * ENTRIES_PER_GET + scans * ENTRIES_PER_SCAN <= meta.entries
            and self._free_bytes() >= FREE_TIMES * sum(table.meta.size for table in level0)
        )
        near_compaction = len(level0) > self._versions.options.l0_files_trigger // 2
        running = may_grow and near_compaction and self._adds_keys(source, meta)
        # The limit comes first, because writers use it as soon as the load has ended.
        self._limit = self._raised_limit() if running else self._lowered_limit(may_grow=may_grow)
        self.running = running

    def _raised_limit(self) -> int:
        """Return the limit after a flush of a load. It leaves some room even if the load has filled level 0."""
        return min(max(self._limit + 1, self._roomy_limit()), (self._factor + 1) * self._slow)

    def _lowered_limit(self, *, may_grow: bool) -> int:
        """Return the limit after a flush that is not part of a load.

        `may_grow` is False after many reads, after a small flush, or on a nearly full disk. The limit then follows
        level 0 down as it is merged."""
        versions = self._versions
        if self._limit == self._slow or pick_compaction(versions.current.files(), versions.options) is None:
            return self._slow  # the compactions have caught up
        return self._limit - 1 if may_grow else min(self._limit - 1, self._roomy_limit())

    def _roomy_limit(self) -> int:
        """Return the limit that leaves room for `l0_files_slow` flushes. Each adds a table and lowers the limit."""
        return len(self._versions.current.levels[0]) + 2 * self._slow

    def _adds_keys(self, source: OwnedCursor, meta: FileMeta) -> bool:
        """Return True if the table deletes nothing, and a sample shows that it overwrites little."""
        version = self._versions.current
        table = next((table for table in version.levels[0] if table.meta.number == meta.number), None)
        if table is None or table.properties["deletes"] or table.properties["range_deletes"]:
            return False
        overwrites = 0
        try:
            for key in _sample_keys(table, source):
                overwrites += version.lookup(key, meta.min_sequence - 1) is not None
                if overwrites > OVERWRITES_MAX:
                    return False
        except Corruption:  # the flush has succeeded; the read or the compaction that needs the damaged part reports it
            return False
        return True

    def resume(self) -> bool:
        """Raise the limit as if a load had just ended. Return False if loads are not recognised."""
        if self._factor > 1:
            self._limit = self._raised_limit()
        return self._factor > 1

    def expire(self) -> bool:
        """End the load if it has not filled a memtable for a while. Return True if this call has ended it."""
        if not self.running or self._clock.monotonic_ns() - self._flushed_ns < FLUSH_GAP_NS:
            return False
        self.running = False
        return True

    @property
    def tables_for_writers(self) -> float:
        """The number of tables in level 0, as writers compare it with `l0_files_trigger` and `l0_files_slow`."""
        # The writes between two loads may have filled level 0 beyond the limit of a load. That must not stop writers.
        limit = max(self._limit, self._factor * self._slow) if self.running else self._limit
        return len(self._versions.current.levels[0]) * self._slow / limit

    @property
    def tables_for_compaction(self) -> float | None:
        """The number of tables in level 0, as the picker compares it with the trigger.

        It is None unless a load has raised the limit."""
        tables = len(self._versions.current.levels[0])
        if self.running:
            return tables / self._factor
        return tables if self._limit > self._slow else None

    @property
    def flushes_left(self) -> float:
        """The number of further flushes over which the pacer spreads the time of the compactions that are due."""
        tables = len(self._versions.current.levels[0])
        if self.running:
            return self._factor * self._slow - tables
        return max((self._limit - tables) / 2, self._slow - tables)


def _sample_keys(table: Table, source: OwnedCursor) -> Iterator[bytes]:
    """Yield about `SAMPLE_KEYS` keys of a new table, from its memtable `source`. A table of references to large values
    may have only one block, so several keys in a row are taken if there are few."""
    starts = [b"", *(key for key, _ in table.outline(b"", b"", SAMPLE_KEYS))][:-1]
    for start in starts:
        source.seek(start + LOWEST_TRAILER)
        for _ in range(max(SAMPLE_KEYS // len(starts), 1)):
            if source.valid:
                yield source.entry[0]
                source.next()
