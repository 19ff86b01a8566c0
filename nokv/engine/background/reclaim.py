"""The timer that lets time pass for the cleaner (cleaner.py), and notices when a bulk load has slowed down.

Garbage grows old, values expire, and snapshots end, without any flush that would start a compaction.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable

from nokv._ext.db.apply import WritableStore
from nokv._ext.threads.process import QuietLock
from nokv.engine.background.compactor import Compactor
from nokv.engine.background.signal import Wakeup
from nokv.engine.tree.versions import VersionSet
from nokv.env.executor import DaemonThread
from nokv.env.locks import interrupt_safe

__all__ = ["Reclaimer"]

TICK_S = 1.0  # the real time that counts as one second
BUSY_TICKS = 4  # ticks per second while the store is being written


class Reclaimer:
    """Its thread starts when the directory has tables and something that may become garbage.

    While `enabled` is false, it does not start."""

    def __init__(self, store: WritableStore, versions: VersionSet, compactor: Compactor, *, enabled: bool) -> None:
        self._store = weakref.ref(store)
        self._versions = versions
        self._compactor = compactor
        self._mutex = interrupt_safe(QuietLock())
        self._ends = Wakeup()
        self._stopping = False
        self.enabled = enabled
        self.thread = DaemonThread("nokv-reclaim", self._run)

    def start(self) -> None:
        """Start the timer from any thread. If no thread can be started, a later call tries again."""
        if self.enabled and not self.thread.started and any(self._versions.current.levels):
            with self._mutex, contextlib.suppress(RuntimeError):
                if not self._stopping:
                    self.thread.ensure()

    def stop(self) -> None:
        """Stop the timer and wait for it. This is idempotent, and must be called again after an interrupt."""
        with self._mutex:
            self._stopping = True
        self._ends.send()
        self.thread.join()

    def _run(self, in_charge: Callable[[], bool]) -> None:
        seen, seconds = -1, 1 / BUSY_TICKS
        while in_charge() and not self._stopping:
            self._ends.take(seconds * TICK_S)
            store = self._store()
            if store is None or self._stopping or store._state != 0:
                return
            with contextlib.suppress(RuntimeError, MemoryError):  # no thread or no memory, so the next tick tries again
                self.tick(store, seconds)
            seconds, seen = 1.0 if store.sequence == seen else 1 / BUSY_TICKS, store.sequence
            del store

    def tick(self, store: WritableStore, seconds: float) -> None:
        """Start the work that has become due in this many seconds."""
        if self._compactor.load.expire():
            self._compactor.submit(store)
        self._compactor.advance(store, seconds)
        self._versions.remove_obsolete()
