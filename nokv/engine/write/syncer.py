"""The background sync for durability="interval". It runs one interval after the first write that is not synced."""

import contextlib

from nokv._ext.base.arena import ArenaPool
from nokv._ext.db.apply import WritableStore
from nokv.engine.background.timers import TimedAction
from nokv.engine.directory.ancestry import Recorder
from nokv.engine.wal import Wal
from nokv.errors import Closed, ReadOnly


def sync_interval(store: WritableStore, wal: Wal) -> None:
    """Sync everything that has been written so far, unless the log has failed."""
    store._dirty = False
    with contextlib.suppress(ReadOnly, Closed):  # the log remembers why; the next write raises it
        wal.sync(background=True)


def sync_action(wal: Wal, arena: ArenaPool, interval_s: float, recorder: Recorder | None = None) -> TimedAction:
    """Return the action of the timer that writers start. When they pause, it returns spare memory to the system."""

    def sync(store: WritableStore) -> None:
        if recorder is not None:
            recorder.note(store.sequence)
        sync_interval(store, wal)

    return TimedAction("nokv-sync", interval_s, sync, urgent=True, on_idle=arena.trim)
