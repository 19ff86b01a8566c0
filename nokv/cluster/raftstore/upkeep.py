"""The periodic work of a store: ticks, and truncating the Raft logs after flushes. It runs on one event loop."""

import asyncio
import contextlib
import itertools
import logging

from nokv.cluster.raftstore.control.cleaner import OutdatedCleaner
from nokv.cluster.raftstore.control.stale_peers import StalePeerChecker
from nokv.cluster.raftstore.hosting.logs import logs_need_flush
from nokv.cluster.raftstore.store import RegionStore
from nokv.cluster.raftstore.tasks import StoreTasks
from nokv.engine import server_api
from nokv.errors import Busy, ReadOnly

logger = logging.getLogger("nokv.raftstore")

UPKEEP_TICKS = 50
"""The logs are checked once in this many ticks, even if nothing is flushed."""
UPKEEP_IDLE_TICKS = 20 * UPKEEP_TICKS
"""The same interval for a store without writes. A follower that has caught up may still allow a truncation."""
SAVED_TICKS_MAX = 10
"""An idle store does its periodic work once it has saved up this many ticks."""


class Upkeep:
    def __init__(self, store: RegionStore, tasks: StoreTasks) -> None:
        self._store = store
        self._storage = store.storage
        self._tasks = tasks
        self._due_ticks = self._saved_ticks = 0
        self._ticked = asyncio.Event()
        self._flushing: asyncio.Task[None] | None = None
        self._stopped = False
        loop = asyncio.get_running_loop()
        server_api.call_after_flush(self._storage.db, lambda: self._after_flush(loop))
        self._storage.raftlog.retain = self._retain

    def stop(self) -> None:
        self._stopped = True

    async def run(self, stale_peers: StalePeerChecker, cleaner: OutdatedCleaner) -> None:
        """Tick forever. This awaits nothing but the next tick, as all deadlines and log truncations depend on it."""
        self._store.host.after_ticks = self._note_ticks
        checked_saves = -1
        for ticks in itertools.count(1):
            if not self._due_ticks:
                self._ticked.clear()
                await self._ticked.wait()
            self._due_ticks -= 1
            is_upkeep = ticks % UPKEEP_TICKS == 0
            try:
                self._store.tick()
            except (Busy, ReadOnly) as error:  # The deletion of removed data has to wait.
                if is_upkeep:
                    logger.warning("the store cannot clear removed data: %s", error)
            saves = self._storage.raftlog.saves
            if is_upkeep and (saves != checked_saves or ticks % UPKEEP_IDLE_TICKS == 0):
                checked_saves = saves
                self._shorten_logs()
            stale_peers.tick()
            cleaner.tick()

    def _note_ticks(self, count: int) -> None:
        """Let `run` do these ticks. While the host rests and no request waits, they are saved up and done together."""
        self._saved_ticks += count
        is_resting = count > 1 and not self._store.has_waiting_requests
        if not is_resting or self._saved_ticks >= SAVED_TICKS_MAX:
            # Work that has begun since the ticks were saved must not seem to have lasted for them.
            self._due_ticks += self._saved_ticks if is_resting else count
            self._saved_ticks = 0
            self._ticked.set()

    def _shorten_logs(self) -> None:
        """Truncate the logs, and start a flush if they are still too long because their entries are not flushed."""
        store = self._store
        store.cut_logs()
        is_flushing = self._flushing is not None and not self._flushing.done()
        if logs_need_flush(store.hosted(), self._storage.meta, store.runtime.options) and not is_flushing:
            self._flushing = self._tasks.spawn(self._flush())

    async def _flush(self) -> None:
        try:
            await self._tasks.in_thread(self._storage.db.flush)
        except (Busy, ReadOnly) as error:  # reads go on; the next round tries again
            logger.warning("the store cannot flush to cut its logs: %s", error)

    def _retain(self, name: str, oldest: int | None) -> None:
        """Free segments of the log in the background, because a disk can take long to remove them."""
        wal = server_api.wal_of(self._storage.db)
        wal.declare_needed(name, oldest)
        if not self._stopped and (oldest is None or wal.segments()[0] < oldest):
            self._tasks.spawn(self._free_segments())

    async def _free_segments(self) -> None:
        await self._tasks.in_thread(server_api.wal_of(self._storage.db).free_unneeded)

    def _after_flush(self, loop: asyncio.AbstractEventLoop) -> None:
        """Schedule the truncation of the logs after a flush. This is called on the engine's thread."""
        if not self._stopped:
            with contextlib.suppress(RuntimeError):  # the loop closed meanwhile
                loop.call_soon_threadsafe(self._flushed)

    def _flushed(self) -> None:
        if not self._stopped:
            self._store.cut_logs()
