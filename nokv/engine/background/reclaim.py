"""The timer that lets time pass for the cleaner (cleaner.py), and notices when a bulk load has slowed down.

Garbage grows old, values expire, and snapshots end, without any flush that would start a compaction.
"""

import contextlib

from nokv._ext.db.apply import WritableStore
from nokv.engine.background.compactor import Compactor
from nokv.engine.background.timers import TimedAction, Timers
from nokv.engine.tree.versions import VersionSet

TICK_S = 1.0  # the real time that counts as one second
MEMTABLE_BYTES_MIN = 128 << 10  # a directory without tables needs the timer once its memtable has this size
BUSY_TICKS = 4  # ticks per second while the store is being written


class Reclaimer:
    """Its timer starts when the directory has tables or a large memtable, and something that may become waste.

    While `enabled` is false, it does not start."""

    def __init__(self, timers: Timers, versions: VersionSet, compactor: Compactor, *, enabled: bool) -> None:
        self._versions = versions
        self._compactor = compactor
        self._seconds = 1 / BUSY_TICKS  # from the last tick to the next
        self._sequence = -1  # the store's sequence number at the last tick
        self._timer = timers.add(TimedAction("nokv-reclaim", self._seconds * TICK_S, self._run))
        self._started = False
        self.enabled = enabled

    def start(self, store: WritableStore) -> None:
        """Start the timer from any thread. If no thread can be started, a later call tries again."""
        if not self.enabled or self._started:
            return
        if any(self._versions.current.levels) or store._view.mem.used_bytes >= MEMTABLE_BYTES_MIN:
            with contextlib.suppress(RuntimeError):
                self._timer.start()
                self._started = True

    def _run(self, store: WritableStore) -> float | None:
        if store._state != 0:
            return None
        with contextlib.suppress(RuntimeError, MemoryError):  # no thread or no memory, so the next tick tries again
            self.tick(store, self._seconds)
        self._seconds = 1.0 if store.sequence == self._sequence else 1 / BUSY_TICKS
        self._sequence = store.sequence
        return self._seconds * TICK_S

    def tick(self, store: WritableStore, seconds: float) -> None:
        """Start the work that has become due in this many seconds."""
        if self._compactor.load.expire():
            self._compactor.submit(store)
        self._compactor.advance(store, seconds)
        self._versions.remove_obsolete()
