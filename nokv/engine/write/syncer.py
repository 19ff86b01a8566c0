"""The background sync for durability="interval". It runs one interval after the first write that is not synced."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable

from nokv._ext.base.arena import ArenaPool
from nokv._ext.db.apply import WritableStore
from nokv._ext.threads import gilhandoff
from nokv.engine.background.signal import Wakeup
from nokv.engine.wal import Wal
from nokv.env.executor import DaemonThread
from nokv.env.locks import interrupt_safe
from nokv.errors import Closed, ReadOnly

__all__ = ["IntervalSyncer", "sync_interval"]

IDLE_S = 10.0  # after this time without a write, spare memory is returned to the system


def sync_interval(store: WritableStore, wal: Wal) -> None:
    """Sync everything that has been written so far, unless the log has failed."""
    store._dirty = False
    with contextlib.suppress(ReadOnly, Closed):  # the log remembers why; the next write raises it
        wal.sync(background=True)


class IntervalSyncer:
    """The thread that syncs the log periodically. It ends when the store is freed.

    Writers call `wake`, also from the main thread. Like nokv/env/executor.py, it uses no lock that is implemented in
    Python."""

    def __init__(
        self, store: WritableStore, wal: Wal, arena: ArenaPool, interval_s: float, idle_s: float = IDLE_S
    ) -> None:
        self._store = weakref.ref(store)
        self._wal = wal
        self._arena = arena
        self._idle_s = idle_s
        self._interval_s = interval_s
        self._mutex = interrupt_safe(threading.Lock())
        self._wakes = Wakeup()
        self._ends = Wakeup()
        self._stopping = False
        self.thread = DaemonThread("nokv-sync", self._run)

    def wake(self) -> None:
        """Schedule a sync. Raises RuntimeError if no thread can be started, and the next write then tries again."""
        with self._mutex:
            if not self._stopping:
                self.thread.ensure()
            self._wakes.send()

    def stop(self) -> None:
        """Stop the thread and wait for it. This is idempotent, and should be called again after an interrupt."""
        self._stopping = True
        self._ends.send()
        self._wakes.send()
        self.thread.join()

    def _run(self, in_charge: Callable[[], bool]) -> None:
        while in_charge():
            if not self._wakes.take(self._idle_s):
                self._arena.trim()
                self._wakes.take(None)
            # The interval starts at the first write, and only `stop` cuts it short.
            if self._stopping or self._ends.take(self._interval_s):
                return
            self._wakes.take()
            if self._stopping:  # the wake-up of `stop` may just have been taken, and none comes after it
                return
            store = self._store()
            if store is None:
                return
            gilhandoff.begin()
            try:
                sync_interval(store, self._wal)
            finally:
                gilhandoff.end()
            del store
