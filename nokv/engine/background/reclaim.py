"""Starts the flushes and compactions that are due while nothing is written.

Deletes that wait in the memtable free no space until they are flushed. Values expire, and snapshots and scans end,
without any write. So a timer looks at the directory once a second. When writes have just stopped, or are fewer than
scans, it also merges level 0, so that reads have fewer tables to visit. It notices when a bulk load has
slowed down.
"""

from __future__ import annotations

import contextlib
import queue
import weakref
from collections.abc import Callable

from nokv._ext.db.apply import WritableStore
from nokv._ext.threads.process import QuietLock
from nokv.engine.access import Access, without_tracebacks
from nokv.engine.background.compactor import Compactor
from nokv.engine.compaction.garbage import partly_hidden
from nokv.engine.compaction.picker import pick_for_scans, pick_idle
from nokv.engine.compaction.survey import stored_bytes
from nokv.engine.tree.versions import VersionSet
from nokv.env.executor import DaemonThread
from nokv.errors import NoKVError

__all__ = ["Reclaimer", "deletes_much"]

TICK_S = 1.0
IDLE_CHECKS = 5  # per tick, while the store is being written
FLUSH_PART = 4  # an idle memtable is flushed if its deletes may hide this part of the tables' entries
FLUSH_BYTES_PART = 16  # or if its writes hide this part of the stored bytes


class Reclaimer:
    """Its thread starts when the directory has tables and something that may become garbage."""

    def __init__(
        self,
        store: WritableStore,
        access: Access,
        versions: VersionSet,
        compactor: Compactor,
        flush: Callable[[WritableStore], None],
    ) -> None:
        self._store = weakref.ref(store)
        self._access = access
        self._versions = versions
        self._compactor = compactor
        self._flush = flush
        self._mutex = QuietLock()
        self._ends: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._stopping = False
        self._sequence = -1  # at the last tick
        self._judged: object = None  # the state in which the memtable was last found not to be worth a flush
        self._state: object = None  # the state of the tables and their readers at the last request for compaction
        self.thread = DaemonThread("nokv-reclaim", self._run)

    def start(self) -> None:
        """Start the timer from any thread. If no thread can be started, space comes back after the next flush."""
        if not self.thread.started and any(self._versions.current.levels):
            with self._mutex, contextlib.suppress(RuntimeError):
                if not self._stopping:
                    self.thread.ensure()

    def stop(self) -> None:
        """Stop the timer and wait for it. This is idempotent, and must be called again after an interrupt."""
        with self._mutex:
            self._stopping = True
        self._ends.put(None)
        self.thread.join()

    def _run(self, in_charge: Callable[[], bool]) -> None:
        seen, scans, idle, checks = -1, 0, False, 0
        while in_charge() and not self._stopping:
            with contextlib.suppress(queue.Empty):
                self._ends.get(timeout=TICK_S if idle else TICK_S / IDLE_CHECKS)
            checks += IDLE_CHECKS if idle else 1
            store = self._store()
            if store is None or self._stopping or store._state != 0:
                return
            idle, scanned = store.sequence == seen, seen >= 0 and store._scans - scans > store.sequence - seen
            seen, scans = store.sequence, store._scans
            if (idle or scanned) and self.merge_is_due(idle=idle) and self._access.last_error is None:
                with contextlib.suppress(RuntimeError):  # no thread can be started, so the next check tries again
                    (self._compactor.submit_idle if idle else self._compactor.submit_for_scans)(store)
            if self._compactor.load.expire():
                with contextlib.suppress(RuntimeError):  # the next flush asks again
                    self._compactor.submit(store)
            if checks >= IDLE_CHECKS:
                checks = 0
                self.tick(store)
            del store

    def merge_is_due(self, *, idle: bool = True) -> bool:
        """Return True if level 0 should be merged once writes pause, or else once scans outnumber them."""
        return (pick_idle if idle else pick_for_scans)(self._versions.current.files()) is not None

    def tick(self, store: WritableStore) -> None:
        """Start the work that is due if nothing was written since the last call."""
        sequence, idle, self._sequence = store.sequence, store.sequence == self._sequence, store.sequence
        if not idle or self._access.refusal:
            return
        versions = self._versions
        judged, self._judged = self._judged, (sequence, versions.compactions, versions.last_sequence)
        try:
            if judged != self._judged and deletes_much(store, versions):
                self._flush(store)
            state = (
                sequence,
                versions.compactions,
                versions.last_sequence,
                min(store._snapshot_sequences(), default=None),
            )
            if state != self._state or versions.expiring:
                self._state = state
                self._compactor.submit_idle(store)
            versions.remove_obsolete()
        except (OSError, NoKVError, MemoryError, RuntimeError) as error:
            if store._state == 0:
                self._access.last_error = without_tracebacks(error)
                self._access.warnings.warn("reclaiming space failed", error)


def deletes_much(store: WritableStore, versions: VersionSet) -> bool:
    """Return True if the memtable's deletes and overwrites may hide enough of the tables to be worth a flush."""
    mem, version = store._view.mem, versions.current
    tables = [table for level in version.levels for table in level]
    entries = sum(table.meta.entries for table in tables)
    hidden = mem.deletes
    for part in mem.ranges():
        fragments = part.fragments()
        for table in tables:
            meta = table.meta
            whole = part.cover(meta.smallest) and part.cover(meta.largest)
            hidden += meta.entries if whole else partly_hidden(table, fragments)
    if entries and hidden * FLUSH_PART >= entries:
        return True
    return versions.survey.hidden_by_memtable(version, mem) * FLUSH_BYTES_PART > stored_bytes(version)
