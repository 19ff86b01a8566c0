"""Flushes full memtables to tables of level 0, and releases the log segments that those tables replace."""

import contextlib
from collections.abc import Callable

from nokv._ext.base.merge import OwnedCursor, merge
from nokv._ext.db.apply import WritableStore
from nokv._ext.read.view import View
from nokv._ext.sst.packqueue import PackQueue
from nokv.engine.access import Access, lacks_space, without_tracebacks
from nokv.engine.background.compactor import Compactor
from nokv.engine.background.signal import Signal
from nokv.engine.background.tasks import Step, StepQueue
from nokv.engine.compaction.purge import frees_space
from nokv.engine.manifest.edit import VersionEdit
from nokv.engine.options import EngineOptions
from nokv.engine.sst.encoding import Encoding
from nokv.engine.tree.recovery import ENGINE
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal import Wal
from nokv.env.ports import Clock, Executor
from nokv.errors import NoKVError


class Flusher:
    """Runs the flushes of one directory, one at a time and oldest first, on `executor` or on a caller's thread."""

    def __init__(
        self,
        access: Access,
        versions: VersionSet,
        wal: Wal,
        compactor: Compactor,
        executor: Executor,
        clock: Clock,
        options: EngineOptions,
        on_flush: list[Callable[[], None]],
    ) -> None:
        self._access = access
        self._versions = versions
        self._wal = wal
        self._compactor = compactor
        self._steps = StepQueue(executor)
        self._clock = clock
        self._buffer_bytes = options.write_buffer_bytes
        self._on_flush = on_flush  # called after each flush
        self._queue: PackQueue | None = None  # the values of the running flush, if writers may pack them
        self._help_offered = False  # True if a writer has called `help` since the last flush chose its encoding
        self.executor = executor
        self.on_table: Step = lambda _: None  # called after each flush, before `on_flush`
        self.count = 0  # the number of finished flushes
        self.bytes = 0  # the total size of their memtables
        self.began_ns: int | None = None  # when the running flush began, after its training; None between flushes
        self.training = False  # True while the running flush trains a dictionary
        self.rate = 0.0  # bytes per second, smoothed; 0 until it has been measured
        self.idle = Signal()  # set while no memtable waits

    def submit(self, store: WritableStore) -> None:
        """Write all waiting memtables in the background."""
        self._steps.submit(store, self._run)

    def help(self, seconds: float) -> float:
        """Pack values for the running flush for up to `seconds`, on a writer's thread. Return the seconds spent.

        Listing the values has a cost, so a flush does that only if a writer had time during the one before."""
        self._help_offered = True
        queue = self._queue
        return 0.0 if queue is None else queue.work(seconds)

    def _share(self, queue: PackQueue) -> None:
        """Let pausing writers pack these values for the running flush."""
        self._queue = queue

    def _run(self, store: WritableStore) -> None:
        try:
            while self._access.allows_background_work(store) and self.flush_oldest(store):
                pass
        except (OSError, NoKVError, MemoryError) as error:
            # After a transient error, writers continue until too many memtables wait. Then they retry and report it.
            self._access.step_failed(store, "flush", error)

    def flush_all(self, store: WritableStore) -> None:
        """Write all waiting memtables now, on this thread."""
        while self.flush_oldest(store):
            pass

    def flush_oldest(self, store: WritableStore) -> bool:
        """Write the oldest waiting memtable to level 0. Return False if there is none."""
        with self._access.flush:
            if not store._view.immutables:
                return False
            self._wal.reserve.fill()
            # One memtable needs the least room, and its flush frees a part of the log for the next.
            disk_full_error = self._try_oldest(store)
            if disk_full_error is not None:
                # Keep merges out during the retry. Even one that is bound to fail would take the room of the flush.
                with self._compactor.awaited(), self._access.compaction:
                    self._flush_on_full_disk(store)
        self._compactor.size_reserve()
        self._wal.reserve.fill()
        self.on_table(store)
        self._compactor.submit(store)
        for callback in list(self._on_flush):
            callback()
        return True

    def _flush_on_full_disk(self, store: WritableStore) -> None:
        """Free space and flush again. Even if there is no garbage, a merge may have held the room at the first try."""
        self._compactor.free_space(store)
        self._wal.trim()
        error = self._try_oldest(store)
        if error is None:
            return
        if not any(map(frees_space, (store._view.mem, *store._view.immutables))):
            raise error
        has_deletes = any(map(frees_space, store._view.immutables))
        self._help_offered = False
        # Write all waiting memtables to a single table, which leaves out what the newer ones have deleted from the
        # older ones. A flush of deletes may use the disk space of the reserve.
        with self._wal.reserve.lend() if has_deletes else contextlib.nullcontext():
            self._write(store, len(store._view.immutables))

    def _try_oldest(self, store: WritableStore) -> BaseException | None:
        """Flush the oldest memtable. Return the error if the disk is full and nothing has changed."""
        waiting = len(store._view.immutables)
        try:
            self._write(store, 1)
        except OSError as error:
            if lacks_space(error) and len(store._view.immutables) >= waiting and not self._versions.failure:
                return without_tracebacks(error)  # its frames would keep removed tables mapped
            raise
        return None

    def _write(self, store: WritableStore, count: int) -> None:
        """Write the `count` oldest memtables to one table. The caller holds the flush lock."""
        view = store._view
        mems = view.immutables[-count:]  # they are listed newest first
        used = sum(mem.used_bytes for mem in mems)
        entries = sum(map(len, mems))
        # Afterwards the log is needed only from where the oldest remaining memtable begins.
        oldest_remaining = -count - 1  # an index into all memtables, newest first
        log_number = (view.mem, *view.immutables)[oldest_remaining].first_segment
        edit = VersionEdit(log_number=log_number, last_sequence=max(mem.largest_sequence for mem in mems))

        # 1. Write the table, and record it in the manifest.
        self.began_ns = self._clock.monotonic_ns()
        source = store._memtable_cursor(mems[0]) if count == 1 else merge([*map(store._memtable_cursor, mems)])
        del view  # it would keep tables alive that a compaction replaces meanwhile
        try:
            meta = self._versions.write_level0(
                source,
                ranges=[part for mem in mems for part in mem.ranges()],
                snapshots=store._snapshot_sequences(),
                expired_ms=store._expired_ms(),
                edit=edit,
                encoding=self._encoding(source, used / max(entries, 1)),
            )
        finally:
            self._queue = None
        if meta is not None:
            edit.added = [meta]
        self._versions.apply(edit)
        self._compactor.load.observe(store, source, meta, full=used > self._buffer_bytes // 2)

        # 2. Replace the memtables by the table in one step for readers, and free their memory and their log.
        with self._access.view:
            view = store._view
            store._view = View(view.mem, view.immutables[:-count], self._versions.current)
        del mems, source, view  # return the memory to the arena pool before a waiting writer is woken
        self._count(store, used)
        self._wal.retain(ENGINE, log_number)

    def _encoding(self, source: OwnedCursor, entry_bytes: float) -> Encoding | None:
        """Choose the encoding of the flush, and share its values if a writer has offered help.

        `entry_bytes` is the mean size of an entry in memory."""
        try:
            encoding = self._versions.flush_encoding(source, self._begin_training)
        finally:
            if self.training:  # restart the clock, because most flushes do not train and `rate` is to predict those
                self.began_ns = self._clock.monotonic_ns()
                self.training = False
        helped = self._help_offered
        self._help_offered = False
        if not helped or encoding is None or not encoding.needs_packing(self._versions.options, entry_bytes):
            return encoding
        queue = PackQueue(source, encoding.dictionary)
        self._share(queue)
        return encoding._replace(queue=queue)

    def _begin_training(self) -> None:
        self.training = True

    def _count(self, store: WritableStore, used: int) -> None:
        """Record the end of a flush of `used` bytes, and update the rate by which the pacer plans."""
        began_ns = self.began_ns
        self.began_ns = None
        if not store._view.immutables:
            self.idle.set()
        if began_ns is not None and used > self._buffer_bytes // 2:  # the time of a small flush is mostly its syncs
            rate = used * 1e9 / max(self._clock.monotonic_ns() - began_ns, 1)
            self.rate = (self.rate + rate) / 2 if self.rate else rate
        self.count += 1
        self.bytes += used
        self._access.last_error = None
