"""The slow path of a write, for when the memtable or the log segment is full, or the log is not memory-mapped.

An ordinary put never comes here. The compiled write path (_ext/db/apply.pyx) stores a record into the mapped log and an
entry into the memtable without releasing the GIL, so it needs no lock and no queue of writers, as LevelDB has. It can
do that only while the store is `_ready`, the memtable is below `_room_bytes`, and the active segment has room.
Otherwise it calls `make_room`, and tries again. That method corresponds to LevelDB's `MakeRoomForWrite`.

Python code steers the compiled path through those same fields. A commit clears `_ready`, so that all other writers come
here and wait for the write lock. The pacer (throttle.py) lowers `_room_bytes`, so that they come here to pause.

These invariants hold:

1. Only the holder of the write lock replaces the memtable. Memtables are flushed in the order of their writes, and each
   records the first log segment that it needs.
2. Memory and the tables of level 0 are bounded. A writer that would exceed a bound is slowed down first, and then
   stalls until the flush or the compaction has caught up.
3. A nested write, which a finalizer or a signal handler makes, waits for no background work, because it may have
   interrupted that work (access.py). It is the exception to the bound on memory.

A full disk is not a permanent failure. Writes raise ReadOnly until there is room, but deletes may use a reserve
(wal/reserve.py), because they are how a program makes that room.

`WritePort` lists the calls that the compiled path makes. `Writer` implements it for a directory that is open for
writing, and `ReadOnlyPort` in reader.py for a read-only one.
"""

import contextlib
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from nokv._ext.base.arena import ArenaPool
from nokv._ext.base.batch import WriteBatch
from nokv._ext.base.budget import refuse_inline
from nokv._ext.db.apply import WritableStore
from nokv._ext.memtable.memtable import MemTable
from nokv._ext.read.view import View
from nokv._ext.threads import gilhandoff
from nokv.engine.access import Access, is_held, lacks_space, remedy_for, without_tracebacks
from nokv.engine.background.compactor import Compactor
from nokv.engine.background.flusher import Flusher
from nokv.engine.background.signal import Signal
from nokv.engine.background.tasks import submit
from nokv.engine.background.timers import Timer
from nokv.engine.claims import Claims
from nokv.engine.compaction.purge import frees_space
from nokv.engine.options import DURABILITY_INTERVAL, DURABILITY_SYNC, EngineOptions
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal import Wal
from nokv.engine.wal.log import FIRST_SEGMENT_BYTES, NEVER
from nokv.engine.write.kept import write_kept
from nokv.engine.write.pause_policy import OVERSHOOT
from nokv.engine.write.syncer import sync_interval
from nokv.engine.write.throttle import Pacer
from nokv.env.ports import Executor
from nokv.errors import Conflict, NoKVError, ReadOnly

CLOSE_FLUSH_BYTES = 64 << 10  # a close leaves less than this to be replayed by the next open
CHECKS_MAX = 1000  # maximum number of checks in one commit
BUFFER_BYTES_PER_SLOT = 32  # a fresh memtable's hash index has at most one slot for this many bytes of the buffer
LOG_BUFFERS_MAX = 3  # even a small memtable is flushed when its log is this many times `write_buffer_bytes`


class RoomPort(Protocol):
    """The first call of the compiled write path when it cannot continue. A port may refuse every write here."""

    def make_room(self, store: WritableStore, size: int, deletes: bool, /) -> bool | None:
        """Wait until a record of `size` bytes and its operations fit. `size` is 0 if nothing is logged. `deletes` says
        that it only deletes.

        Raises if nothing may be written. Return True for a nested write (see access.py), which continues although the
        memtable is full.
        """


class WritePort(RoomPort, Protocol):
    """All calls of the compiled write path, which it makes on the writer's thread. An ordinary write makes none."""

    unlogged_sequence: int
    """The sequence of the last write that has bypassed the log, or 0. The compiled write path assigns it."""

    def admit(self, store: WritableStore, batch: WriteBatch, arrival: int = 0) -> int:
        """Wait for the transactions with priority that `batch` would defeat. See `Claims.admit`."""

    def write_kept(self, store: WritableStore, batch: WriteBatch, sync: bool | None, log: bool) -> None:
        """Write a batch that has not been held to the declarations yet."""

    def append_unmapped(self, store: WritableStore, batch: WriteBatch, log: bool) -> None:
        """Write the batch to a log that is not memory-mapped, where appends are serialized."""

    def log_is_dirty(self, store: WritableStore) -> None:
        """Report the first record after a sync, so that `durability="interval"` can schedule the next sync."""

    def prepare_segment(self, store: WritableStore) -> None:
        """Prepare the next log segment, because the active one has been filled up to `soft_limit`."""

    def sync_log(self, store: WritableStore) -> None:
        """Sync everything that has been logged."""

    def refuse_writes(self, store: WritableStore, reason: str) -> None:
        """Refuse all further writes, because a record reached the log but not the memtable."""


class Writer(WritePort):
    """The WritePort of a directory that is open for writing."""

    def __init__(
        self,
        access: Access,
        versions: VersionSet,
        wal: Wal,
        arena: ArenaPool,
        flusher: Flusher,
        compactor: Compactor,
        pacer: Pacer,
        sync_timer: Timer,
        log_executor: Executor,
        options: EngineOptions,
    ) -> None:
        self._access = access
        self._versions = versions
        self._wal = wal
        self._arena = arena
        self._flusher = flusher
        self._compactor = compactor
        self._pacer = pacer
        self._sync_timer = sync_timer
        self._log_executor = log_executor
        self._options = options
        self.watchers: set[weakref.ref[Signal]] = set()
        self.on_write: Callable[[WritableStore], None] = lambda _: None  # called at the first write, and later ones
        self.unlogged_sequence = 0
        self.waits = 0  # the number of times a writer has stalled for a flush or a compaction

    def admit(self, store: Any, batch: WriteBatch, arrival: int = 0) -> int:
        claims: Claims = store._claims
        if claims.is_empty:
            return arrival
        self._access.check_writable(store)  # Refuse before waiting: in the child of a fork, no thread ends the claims.
        if self.is_nested():  # a nested write must not wait
            return arrival
        return claims.admit(store, batch, arrival)

    def write_kept(self, store: WritableStore, batch: WriteBatch, sync: bool | None, log: bool) -> None:
        write_kept(store, batch, sync, log)

    # -- room for the next record -------------------------------------------------------------------------------------
    def make_room(self, store: WritableStore, size: int, deletes: bool) -> bool:
        """Rotate the log, replace the memtable, or wait, until a record of `size` bytes fits."""
        refuse_inline()
        if self.is_nested():
            self._room_for_nested(store, size)
            return True
        with self._access.write:
            self._access.check_writable(store)
            # No other thread is keeping writers out, as a commit does, because we hold the lock. An interrupt may have
            # kept the last one that did from restoring the store's flags.
            store._exclusive = False
            self._access.let_writers_in(store)
        self._wait_for_room(store, size, deletes=deletes)
        return False

    def is_nested(self) -> bool:
        """Return True if this thread's write has interrupted other work of the engine or the log (see access.py)."""
        return self._access.is_nested() or self._wal.is_interrupted()

    def _room_for_nested(self, store: WritableStore, size: int) -> None:
        self._access.admit_nested(store, self._wal.is_locked())
        self._room_in_log(size)

    def _room_for(self, store: WritableStore, size: int) -> None:
        """Make room for an ordinary write. The memtable may be full, or may only have reached the pacer's limit."""
        with self._access.write:
            self._access.check_writable(store)
            used = store._view.mem.used_bytes
            full = used >= self._options.write_buffer_bytes
            if full and self._access.last_error is None:  # after an error, the writer must retry the flush or report it
                # The pacer may let a full memtable grow a little more, while the one before it is being flushed.
                full = not self._pacer.overshoots(store)
            elif not full and used >= store._room_bytes:
                self._pacer.pace(store)
            fits = not size or self._fits_in_log(size)
        if full or not fits:
            self._access.undisturbed(partial(self._renew, store, full, size))  # shielded from Ctrl-C
            self.on_write(store)
        gilhandoff.hold_on()  # this write has been delayed already, so it should not also yield the GIL

    def _wait_for_room(self, store: WritableStore, size: int, *, deletes: bool) -> None:
        """Like `_room_for`, but on a full disk let `deletes` use the log's reserve and a memtable that is full already.

        The memtable grows only as long as the deletes free more space than their log takes."""
        logs_deletes = deletes and size > 0
        is_flush_stuck = store._view.immutables and lacks_space(self._access.last_error)
        # Trying that flush again for every delete would be slow, so it is tried only when a segment is full.
        if not (logs_deletes and is_flush_stuck and self._fits_in_log(size)):
            try:
                return self._room_for(store, size)
            except ReadOnly as error:
                if not logs_deletes or not lacks_space(error.__cause__):
                    raise
        self._access.undisturbed(partial(self._admit_deletes, store, size))

    def _fits_in_log(self, size: int) -> bool:
        segment = self._wal.active
        return segment is not None and segment.fits(size)

    def _admit_deletes(self, store: WritableStore, size: int) -> None:
        """Let one more write of deletes through on a full disk, however large the memtable is."""
        with self._access.write:
            self._access.check_writable(store)
            if not self._fits_in_log(size):
                self.prepare_for_deletes(store)
            self._room_in_log(size, deletes=True)
            # One byte above the used size lets exactly one more write pass the compiled path's check.
            store._room_bytes = max(store._room_bytes, store._view.mem.used_bytes + 1)

    def prepare_for_deletes(self, store: WritableStore) -> None:
        """Make room for a log segment of deletes on a full disk.

        Before that segment would take the room that a purge needs, the earlier deletes free their space."""
        try:
            if self._wal.reserve.room_bytes() < self._wal.reserve.step_bytes + FIRST_SEGMENT_BYTES:
                with self._access.flush:  # a flush that cannot succeed would still take the room of the purge
                    self._compactor.free_space(store)
        except OSError as error:
            raise self._access.failed(store, "compaction", error) from error

    def _renew(self, store: WritableStore, full: bool, size: int) -> None:
        """Replace the memtable if it is still `full` or retains too much log, and make room for `size` bytes."""
        with self._access.write:
            self._access.check_writable(store)
            mem = store._view.mem
            full = full and mem.used_bytes >= self._options.write_buffer_bytes
            if not full and size and len(mem) and self._log_is_long(mem):
                self._flusher.executor.drain()  # the last flush ends by freeing its part of the log
                full = True
            if full:
                self.replace_memtable(store)
            self._room_in_log(size)

    def _room_in_log(self, size: int, *, deletes: bool = False) -> None:
        """Rotate the log if a record of `size` bytes does not fit. A size of 0 stands for an unlogged write."""
        try:
            if size:
                self._wal.make_room(size, deletes=deletes)
        except OSError as error:
            raise ReadOnly(
                f"{self._access.path}: no new WAL segment: {error}",
                cause=str(error),
                hint="free some space, then retry",
            ) from error

    def _log_is_long(self, mem: MemTable) -> bool:
        """Return True if the memtable retains too much log, as it does when the same keys are overwritten.

        Whole segments count, because large values leave much of each empty. The memtable's first segment was counted
        for the memtable before it."""
        bytes_max = max(LOG_BUFFERS_MAX * self._options.write_buffer_bytes, self._options.wal_segment_bytes)
        return self._wal.bytes_after(mem.first_segment) >= bytes_max

    def replace_memtable(self, store: WritableStore) -> None:
        """Start a fresh memtable and queue the old one for its flush. The caller holds the write lock."""
        while self._pacer.backlog_is_full(store):
            self._wait_for_flush(store)
        if self._level0_is_full():
            self._stall("the compaction of level 0")
            self._compactor.wait_for_level0(store, self._options.l0_files_slow)
        # Begin with a hash index of the last one's size, so that no writer has to wait while it grows. The bound keeps
        # the index alone from filling the buffer.
        slots = min(store._view.mem.slots, self._options.write_buffer_bytes // BUFFER_BYTES_PER_SLOT)
        self._begin_memtable(store, slots)
        self._flusher.idle.clear()
        self._pacer.begin(store)
        self._flusher.submit(store)

    def _level0_is_full(self) -> bool:
        return self._compactor.load.tables_for_writers >= self._options.l0_files_slow

    def nears_stall(self, store: WritableStore) -> bool:
        """Return True if a few more writes would make `replace_memtable` wait. This takes no lock."""
        used, capacity = store._view.mem.used_bytes, self._options.write_buffer_bytes
        margin = capacity // (2 * OVERSHOOT)  # half of what the pacer lets a full memtable grow by
        if used < capacity - margin or self._access.last_error is not None:  # the writer should get that error
            return False
        if self._level0_is_full():
            return True
        return used >= capacity + margin and self._pacer.backlog_is_full(store)

    def room_for_tables(self, store: WritableStore, tables: int) -> None:
        """Compact until level 0 can take this many tables, and a few flushes, before writers have to wait."""
        headroom = self._options.l0_files_slow // 4  # tables of level 0 that are left for flushes
        self._compactor.shrink_level0(store, max(self._options.l0_files_slow - headroom - tables, headroom))

    def _stall(self, awaited: str) -> None:
        """Count and report that a writer is about to wait for `awaited`."""
        self.waits += 1
        self._access.warnings.warn("writes are stalled", f"they wait for {awaited}")

    def _wait_for_flush(self, store: WritableStore) -> None:
        """Wait for the flush thread, which tries again if it has failed before. Raise ReadOnly if it fails now."""
        self._stall("a flush")
        self._access.last_error = None
        self._flusher.submit(store)
        self._flusher.executor.drain()
        self._access.check_writable(store)
        if (error := self._access.last_error) is not None:
            hint = remedy_for(error)
            raise ReadOnly(f"{self._access.path}: flush failed: {error}", cause=str(error), hint=hint) from error

    def _begin_memtable(self, store: WritableStore, slots: int = 0) -> None:
        """Make the memtable immutable, and publish an empty one with `slots` slots in its hash index."""
        seed = self._flusher.count + 2  # for the heights of the skiplist; the memtable of the open has the seed 1
        fresh = MemTable(seed, slots, self._arena)
        fresh.first_segment = self._wal.active_segment
        with self._access.view:
            view = store._view
            store._view = View(fresh, (view.mem, *view.immutables), view.version)

    def flush(self, store: WritableStore) -> None:
        """Write all that is in memory to tables. The caller holds the write lock, or lets others write meanwhile."""
        if self._pacer.backlog_is_full(store):  # Waiting for that flush with the write lock would stop all writers.
            self._flusher.executor.drain()
        with self._access.write:
            self._access.check_writable(store)
            if len(store._view.mem) and not self._queue_deletes(store):
                try:
                    self.replace_memtable(store)
                except ReadOnly:  # the flush that it waited for may have just found the disk full
                    if not self._queue_deletes(store):
                        raise
        self._flusher.flush_all(store)

    def _queue_deletes(self, store: WritableStore) -> bool:
        """On a full disk, queue a memtable of deletes although the backlog is full. Return True if it was queued.

        The flusher can then write it together with the older ones, which leaves out what it has deleted from them."""
        if not (store._view.immutables and lacks_space(self._access.last_error) and frees_space(store._view.mem)):
            return False
        self._access.check_writable(store)
        self._begin_memtable(store)
        self._pacer.begin(store)
        return True

    def flush_soon(self, store: WritableStore) -> None:
        """Hand the memtable to the flush thread, unless that would have to wait for anything."""
        if is_held(self._access.write) or not self._access.write.acquire(blocking=False):
            return
        try:
            if store._state != 0 or self._access.exiting_thread:  # not open (STATE_OPEN is 0), or Python is exiting
                return
            self._access.check_writable(store)
            if len(store._view.mem) and not store._view.immutables and not self._level0_is_full():
                self.replace_memtable(store)
            elif self._queue_deletes(store) or store._view.immutables:
                self._flusher.submit(store)
        finally:
            self._access.write.release()

    @property
    def has_unlogged_writes(self) -> bool:
        """True if some writes are only in memory, so that syncing the log does not make them durable.

        The unlogged writes of a server do not count, because it repeats them from its own records in the log."""
        return self.unlogged_sequence > self._versions.last_sequence and not self._options.wal_retainers

    def keeps_log(self, store: WritableStore) -> bool:
        """Return True if a close would leave the memtable in the log, because it is small."""
        view = store._view
        is_small = view.mem.used_bytes < CLOSE_FLUSH_BYTES and not view.immutables and not self._wal.grown
        return is_small and not self.has_unlogged_writes

    def finish(self, store: WritableStore, *, even_if_small: bool = False) -> None:
        """Flush for a close. A small memtable stays in the log, and so does everything if the flush fails.

        With `even_if_small`, such a memtable is flushed too. Its log stays, so that a watcher can resume."""
        view = store._view
        if self._access.refusal or self._wal.failure is not None:
            return
        try:
            # 1. Decide whether to flush, and prepare the log: sync it if it stays, and otherwise shrink it.
            self._wal.trim()
            keeps_log = self.keeps_log(store)
            if keeps_log and not (even_if_small and len(view.mem)):
                return
            if keeps_log:
                self._wal.sync()
            else:
                self._wal.shrink()

            # 2. Flush. That frees the segments before the next memtable's first one, so it is needed even if the
            # present memtable is empty.
            self._begin_memtable(store)
            if keeps_log:
                store._view.mem.first_segment = view.mem.first_segment
            self._flusher.flush_all(store)
            self._wal.trim()  # the flush may have kept a segment for recycling

            # 3. Keep level 0 small. A program that never fills a memtable starts no compaction, and each of its runs
            # adds a table here.
            self._compactor.relieve_level0(store, self._options.l0_files_slow)
        except (OSError, NoKVError, MemoryError) as error:
            self._access.last_error = without_tracebacks(error)
            outcome = "unlogged writes are lost" if self.has_unlogged_writes else "the data stays in the log"
            self._access.warnings.warn(f"the flush at the close failed, so {outcome}", error)
        finally:
            # 4. In any case, resize the disk space that is kept for deletes to suit a closed directory.
            needs_reserve = not self._options.wal_retainers
            size = self._versions.current.stored_bytes() + self._wal.disk_bytes
            self._wal.reserve.close(size if needs_reserve else 0)

    # -- the log ------------------------------------------------------------------------------------------------------
    def append_unmapped(self, store: WritableStore, batch: WriteBatch, log: bool) -> None:
        refuse_inline()
        nested = self.is_nested()
        with contextlib.nullcontext() if nested else self._access.write:
            self.append(store, batch, log=log, nested=nested)

    def append(
        self,
        store: WritableStore,
        batch: WriteBatch,
        *,
        log: bool = True,
        nested: bool = False,
        after: int | None = None,
    ) -> bool:
        """Write the batch, for a caller that holds the write lock or is `nested`. Return False, and write nothing, if
        `after` is no longer the newest sequence."""
        size = batch.size_bytes if log else 0
        while True:
            if nested:
                self._room_for_nested(store, size)
            else:
                self._access.check_writable(store)
            try:
                written = store._append(batch, log, nested, after)
            except OSError as error:
                self._wal.failure = f"append failed: {error}"
                self._access.has_refused = True
                raise ReadOnly(f"{self._access.path} is read-only: {self._wal.failure}", cause=str(error)) from error
            if written:
                return True
            if after is not None and store.sequence != after:
                return False
            if not nested:  # The memtable or the segment had no room.
                self._wait_for_room(store, size, deletes=batch._only_deletes)

    def commit(self, store: WritableStore, batch: WriteBatch, check: Callable[[], None]) -> None:
        """Write the batch right after `check` has returned.

        Other writers wait meanwhile. A nested write cannot wait, so after one of those `check` is called again.
        """
        nested = self.is_nested()
        with contextlib.nullcontext() if nested else self._access.write:
            self._access.check_writable(store)
            try:
                if not nested:
                    store._ready = False  # every other writer now asks for room, and waits for the lock
                for _ in range(CHECKS_MAX):
                    sequence = store.sequence
                    check()
                    if self.append(store, batch, nested=nested, after=sequence):
                        return
            finally:
                if not nested:
                    self._access.let_writers_in(store)
        raise Conflict("other writes kept coming between the check of a commit and its write", hint="run it again")

    def logged(self, store: WritableStore, sync: bool | None) -> None:
        """Sync a logged record, or schedule its sync, as the compiled path does. Call this after `append`."""
        if not store._dirty:
            store._dirty = True
            self.log_is_dirty(store)
        if sync or (sync is None and store._durability == DURABILITY_SYNC):
            self._wal.sync()

    def wake_watchers(self) -> None:
        for watcher in tuple(self.watchers):
            if (signal := watcher()) is not None:
                signal.set()

    def log_is_dirty(self, store: WritableStore) -> None:
        """Wake the watchers, and schedule the next sync if the durability is "interval"."""
        self.wake_watchers()
        self.on_write(store)
        if store._durability != DURABILITY_INTERVAL:
            return
        try:
            if self._access.exiting_thread:
                self.sync_interval(store)
            else:
                self._sync_timer.start()
        except BaseException as error:
            store._dirty = False  # the next write asks again
            if not isinstance(error, RuntimeError) or "shutdown" not in str(error):
                raise
            self.sync_interval(store)  # the interpreter is exiting and starts no threads, so sync here

    def sync_interval(self, store: WritableStore) -> None:
        sync_interval(store, self._wal)

    def prepare_segment(self, store: WritableStore) -> None:
        self._wal.soft_limit = NEVER  # so that no further write asks, until `attend` has set the next limit
        submit(self._log_executor, store, self._attend)

    def _attend(self, _store: WritableStore) -> None:
        """Do the log's background work, such as preparing the next segment."""
        # Errors are ignored here. A full disk is reported by the append that needs the segment, and a failed sync by
        # the next write.
        with contextlib.suppress(OSError, ReadOnly):
            self._wal.attend()
            if not self._options.wal_retainers:  # the deletes of a replicated store do not come through this path
                self._wal.keep_reserve()

    def sync_log(self, _store: WritableStore) -> None:
        self._wal.sync()

    def refuse_writes(self, store: WritableStore, reason: str) -> None:
        self._access.refuse_writes(store, reason)
