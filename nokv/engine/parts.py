"""The parts of a writable database other than the compiled read and write paths: log, tables, flusher, compactor, pacer
and threads.

Each part receives the parts that it calls in its constructor. None of them refers to the database, which is passed as
an argument (`background/tasks.py` explains why).

The *pacer* slows writers down while flushes or compactions are behind. *Waste* is the space of deleted, overwritten
or expired entries. The *cleaner* finds it, and the *reclaimer* is the timer that has it compacted away. `Access`
holds the database's locks, and its `refusal` is the reason why all writes are refused, if they are.
"""

import weakref
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from nokv._ext.base.arena import ArenaPool
from nokv._ext.base.prefault import Prefaulter
from nokv._ext.db.apply import WritableStore
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.view import Store, View
from nokv.engine.access import Access
from nokv.engine.background.bulk_load import Load
from nokv.engine.background.cleaner import MEASURE_S, Cleaner
from nokv.engine.background.compactor import Compactor
from nokv.engine.background.flusher import Flusher
from nokv.engine.background.reclaim import Reclaimer
from nokv.engine.background.timers import Timers
from nokv.engine.directory.ancestry import Recorder
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.manifest.edit import VersionEdit
from nokv.engine.options import EngineOptions
from nokv.engine.sst.options import LsmOptions
from nokv.engine.stats import Work, engine_stats
from nokv.engine.tree.recovery import ENGINE, recover
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal import Wal
from nokv.engine.write.syncer import sync_action
from nokv.engine.write.throttle import Pacer
from nokv.engine.write.writer import Writer
from nokv.env.executor import ThreadExecutor
from nokv.env.files import free_bytes
from nokv.env.ports import Clock, Executor, Files
from nokv.errors import ReadOnly

if TYPE_CHECKING:
    from nokv.api.stats import Stats

OLD_SEGMENTS_MAX = 5  # an open that had to replay more segments flushes, so that they can be freed


class Background:
    """Recovers a directory and runs its background work, on `executor` or, if that is None, on threads of its own."""

    def __init__(
        self,
        store: WritableStore,
        access: Access,
        *,
        files: Files,
        clock: Clock,
        executor: Executor | None,
        options: EngineOptions,
        lsm_options: LsmOptions,
        on_flush: list[Callable[[], None]],
        log_type: type[Wal],
        records_stretch: bool,
    ) -> None:
        self.access = access
        self.threads = [] if executor is not None else _own_threads()
        flushes, compactions, log_steps = self.threads if executor is None else (executor, executor, executor)
        # The pool keeps a freed memtable's memory for the next one, and a quarter more in case it has grown larger.
        self.arena = ArenaPool(
            limit_bytes=options.write_buffer_bytes * 5 // 4, memtable_bytes=options.write_buffer_bytes
        )
        self.prefaulter = Prefaulter(self.arena) if executor is None else None
        self.versions = VersionSet(access.path, files, lsm_options, clock=clock, lock=access.manifest)
        self.versions.avoids_damage = not options.wal_retainers  # a replica must stop, so that it is replaced
        self._recorder = (
            Recorder(files, access.path, clock).look() if records_stretch and not options.wal_retainers else None
        )
        self.wal = recover(store, self.versions, files, options, self.arena, self.prefaulter, log_type)

        # Create the parts, each after those that it calls. An *autonomous* directory cleans up and detects bulk loads
        # by itself. That needs working timers, and a log without other users such as Raft.
        self.timers = Timers(store, clock, executor)
        sync_timer = self.timers.add(sync_action(self.wal, self.arena, options.sync_interval_ms / 1000, self._recorder))
        autonomous = self.timers.can_wait and not options.wal_retainers
        self._cleans_at_close = autonomous
        factor = options.l0_load_factor if autonomous else 1  # only the reclaimer notices that a load has ended
        free = partial(free_bytes, files, access.path)
        load = Load(self.versions, clock, free, factor=factor, l0_files_slow=options.l0_files_slow)
        self.cleaner = Cleaner(store, self.versions)
        self.compactor = Compactor(access, self.versions, self.wal, load, self.cleaner, compactions, clock)
        self.compactor.size_reserve()
        self._l0_files_slow = options.l0_files_slow
        self.flusher = Flusher(access, self.versions, self.wal, self.compactor, flushes, clock, options, on_flush)
        self.pacer = Pacer(
            self.flusher,
            self.compactor,
            self.versions,
            clock,
            options,
            lsm_options,
            self.wal.prefault,
            has_threads=executor is None,
        )
        self.writer = Writer(
            access,
            self.versions,
            self.wal,
            self.arena,
            self.flusher,
            self.compactor,
            self.pacer,
            sync_timer,
            log_steps,
            options,
        )

        # The calls that lead back to a later part.
        self.compactor.flush_soon = partial(_flush_soon, weakref.ref(self.writer))
        # A directory with other users of its log is also opened by tools, which must leave its tables as they are.
        self.reclaimer = reclaimer = Reclaimer(self.timers, self.versions, self.compactor, enabled=autonomous)
        access.threads = [thread.thread for thread in self.threads] + self.timers.threads
        if self.timers.can_wait:
            self.writer.on_write = reclaimer.start
            self.flusher.on_table = reclaimer.start
        else:  # the reclaimer cannot run, so each flush counts as one step of time
            self.flusher.on_table = partial(self.compactor.advance, seconds=MEASURE_S)

    def begin(self, store: WritableStore) -> None:
        """Start the work that the open has found. The store must be open and have its write port."""
        if self._recorder is not None:
            self._recorder.begin(store.sequence)
            self._recorder.hold()
        if not self.wal.settled:  # sync what a killed process left, on the same schedule as new writes
            store._dirty = True
            self.writer.log_is_dirty(store)
        if self.versions.runner.unfinished is not None:  # its files use disk space until it has finished
            self.compactor.submit(store)
        if len(self.versions.current.levels[0]) >= self._l0_files_slow and self.compactor.load.resume():
            self.compactor.submit(store)  # the previous process was killed during a load
        self.shorten_log(store)
        if self._may_hold_waste(store):
            self.reclaimer.start(store)

    def _may_hold_waste(self, store: WritableStore) -> bool:
        """Return False if only a write could give the cleaner work, so that most opens need no timer."""
        version = self.versions.current
        if store._view.mem.ranges() or any(table.ranges() is not None for level in version.levels for table in level):
            return True
        if not self.cleaner.may_have_waste():
            return False
        # A single sorted run, without newer writes, has waste only if it has deletes or values that expire.
        # Each table of level 0 is a run, and so is each deeper level that has tables.
        runs = len(version.levels[0]) + sum(map(bool, version.levels[1:]))
        if runs > 1 or len(store._view.mem) or self.versions.values.dead_bytes():
            return True
        properties = (table.properties for level in version.levels for table in level)
        return any(each["deletes"] or each["expiring"] for each in properties)

    def shorten_log(self, store: WritableStore) -> None:
        """Free the segments that earlier processes have left, if the memtable has been read from many."""
        with self.access.write:
            if sum(number <= self.wal.active_segment for number in self.wal.segments()) <= OLD_SEGMENTS_MAX:
                return
            if len(store._view.mem):
                self.writer.replace_memtable(store)
            elif not store._view.immutables:  # otherwise their flush frees the segments
                store._view.mem.first_segment = self.wal.active_segment
                self.versions.apply(VersionEdit(log_number=self.wal.active_segment))
                self.wal.retain(ENGINE, self.wal.active_segment)

    # -- methods that `Reader` has too --------------------------------------------------------------------------------
    def family_id(self, name: str) -> int:
        return self.versions.family_id(name)

    def refresh(self, _store: Store) -> bool:
        """Return False, because a writable database is always up to date."""
        return False

    def snapshot_store(self, store: Store) -> Store:
        """Return the store that a new snapshot reads."""
        return store

    def stats(self, db: WritableStore) -> Stats:
        work = Work(
            waits=self.writer.waits,
            pauses=self.pacer.pauses,
            paused_s=self.pacer.paused_s,
            flushes=self.flusher.count,
            flushed_bytes=self.flusher.bytes,
            spare_bytes=self.arena.stats()["free_bytes"],
            refuses_writes=bool(self.access.refusal or self.wal.failure),
            last_error=self.access.last_error,
        )
        return engine_stats(db, self.versions, work)

    def forked(self) -> None:
        """Replace the locks in the child of a fork."""
        self.versions.lock = self.access.manifest
        self.wal.forked()
        self._release_stretch()

    # -- closing ------------------------------------------------------------------------------------------------------
    @property
    def idle(self) -> bool:
        """True if none of the database's own executors has started its thread."""
        return not any(thread.started for thread in self.threads)

    def stop_threads(self) -> None:
        self.timers.stop()
        for thread in self.threads:
            thread.close()

    def close(self, store: WritableStore) -> None:
        """Flush, sync and release everything.

        Raise ReadOnly if unlogged writes are lost, or for a failed sync of which no caller has learned yet."""
        # True if some write has already raised the failure, so that this call need not.
        has_refused = self.access.has_refused or (self.wal.has_refused and self.wal.failure is not None)
        self._end_stretch(store, is_final=True)
        self._finish(store)
        try:
            try:
                if self.access.refusal:  # The log may still be intact.
                    self.writer.sync_interval(store)
            finally:
                self.wal.close(sync=not self.access.refusal)
            if self.writer.has_unlogged_writes:
                cause = str(self.access.refusal or self.wal.failure or self.access.last_error)
                message = f"{self.access.path}: the last writes with bulk=True or log=False are lost: {cause}"
                raise ReadOnly(message, cause=cause, hint="make room on the disk, reopen, and write what is missing")
            loses_writes = self.wal.failure is not None and self.wal.stats()["unsynced_records"]
            # No later write can report this failure. A program that has removed the directory misses nothing.
            if loses_writes and not has_refused and self.versions.files.exists(f"{self.access.path}/{WAL_DIRECTORY}"):
                message = f"{self.access.path}: the last writes may not be on the disk: {self.wal.failure}"
                raise ReadOnly(message, cause=str(self.wal.failure), hint="check the disk, and reopen")
        finally:
            if self.prefaulter is not None:
                self.prefaulter.close()
            self.versions.close()
            with self.access.view:
                store._view = View(MemTable(seed=1), (), self.versions.current)
            self.arena.close()

    def exit(self, store: WritableStore) -> None:
        """Leave on disk what a close would leave, and stay open. The threads have been stopped."""
        self._end_stretch(store, is_final=False)
        self._finish(store)
        self.writer.sync_interval(store)
        if not self.access.refusal:
            self.wal.record_end()

    def _end_stretch(self, store: WritableStore, *, is_final: bool) -> None:
        """Record the end of this run's writes."""
        if self._recorder is not None:
            self._recorder.end(store.sequence, is_final=is_final)
            if is_final:
                self._release_stretch()

    def _release_stretch(self) -> None:
        recorder, self._recorder = self._recorder, None
        if recorder is not None:
            recorder.release()

    def _finish(self, store: WritableStore) -> None:
        """Do the last flush, and the last clean-up if one is due."""
        if self._cleans_at_close:
            self.cleaner.prepare_close(store, flushes=not self.writer.keeps_log(store))
        self.writer.finish(store)
        if self._cleans_at_close:
            self.compactor.clean_for_close(store, partial(self.writer.finish, store, even_if_small=True))

    def end_snapshots(self, _store: Store) -> None:
        """Do nothing. Snapshots read the store itself, and end with it."""

    def abandon(self) -> None:
        """Release the files of a database that was dropped without a close. With injected ports, nothing is synced."""
        self._release_stretch()
        self.wal.close(sync=bool(self.threads) and not self.access.refusal)
        if self.prefaulter is not None:
            self.prefaulter.close()


def _flush_soon(writer: weakref.ref[Writer], store: WritableStore) -> None:
    """The writer refers to the compactor, so the way back is weak. A cycle would keep a dropped database's files."""
    if (alive := writer()) is not None:
        alive.flush_soon(store)


def _own_threads() -> list[ThreadExecutor]:
    return [ThreadExecutor("nokv-flush"), ThreadExecutor("nokv-compaction"), ThreadExecutor("nokv-log")]
