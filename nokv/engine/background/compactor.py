"""Schedules the compactions of an open directory: in the background when a level has grown, and on demand.

This module decides when a step runs and shows its result to readers. compaction/picker.py and cleaner.py choose the
tables of a step, and tree/versions.py runs it. A *step* is one compaction with one manifest edit.

Only one step runs at a time, under the compaction lock. The background thread takes that lock for each step. A manual
compaction keeps it throughout, but lets the background thread in between two steps if writers need that.

The *cleaner* proposes steps that remove garbage although no level is too large. A *load* is a bulk load, during which
level 0 may have more tables than usual (bulk_load.py).

On a full disk a merge has no room for its output. `free_space` then removes garbage in steps that need little or no
room, and borrows that from the *reserve*, disk space that the write-ahead log keeps for this purpose.
"""

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from nokv._ext.db.apply import WritableStore
from nokv._ext.read.view import Store, View
from nokv.engine.access import Access, lacks_space, without_tracebacks
from nokv.engine.background.bulk_load import Load
from nokv.engine.background.cleaner import Cleaner, unflushed
from nokv.engine.background.cooldown import Cooldown
from nokv.engine.background.tasks import Step, StepQueue
from nokv.engine.compaction.cleanup import FLUSH
from nokv.engine.compaction.picker import Compaction, merge_into
from nokv.engine.compaction.purge import covered_tables, hidden_ranges, step_bytes
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal import Wal
from nokv.env.ports import Clock, Executor
from nokv.errors import Corruption, NoKVError

Merge = Callable[[Iterable[int], int, Callable[[], None]], bool]
"""A manual compaction, with the arguments and the result of `VersionSet.compact_all`."""

RATE_GUESS = 300e6  # bytes of input per second, until a compaction has been measured
MEASURED_BYTES_MIN = 4 << 20  # the time of a smaller compaction is mostly its syncs
CLOSE_BYTES_MAX = 256 << 20  # a close begins no further step of cleaning up when it has read and written this much
CLOSE_STEP_BYTES_MAX = 1 << 30  # and it begins no step that may read more than this


class LiveSequences:
    """Yields the sequences that snapshots, scans and transactions read at, each time it is iterated.

    A compaction iterates it after choosing its inputs. A reader that begins later is newer than all of those inputs."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def __iter__(self) -> Iterator[int]:
        return iter(self._store._snapshot_sequences())


class Compactor:
    """Runs the compactions of one directory. Any thread may call `submit`, and the steps then run on `executor`."""

    def __init__(
        self,
        access: Access,
        versions: VersionSet,
        wal: Wal,
        load: Load,
        cleaner: Cleaner,
        executor: Executor,
        clock: Clock,
    ) -> None:
        self._wal = wal
        self._access = access
        self._versions = versions
        self._steps = StepQueue(executor)
        self._cleanups = StepQueue(executor)
        self._awaited_l0_files = 0  # a writer waits until level 0 has fewer tables than this; 0 if none waits
        self._clock = clock
        self._next_in_line = threading.Lock()  # held while waiting for the compaction lock, which makes that lock fair
        self._cleaned_last = False  # the last step was one of the cleaner's
        self._waiting_threads: set[int] = set()  # the ids of the threads that are inside `awaited`
        self.rate = RATE_GUESS  # bytes of input per second, smoothed
        self.executor = executor
        self.load = load
        self.cleaner = cleaner
        self.flush_soon: Step = lambda _: None  # starts a flush for the cleaner, without waiting

    def submit(self, store: WritableStore) -> None:
        """Look for work in the background."""
        self._steps.submit(store, self._run)

    def advance(self, store: WritableStore, seconds: float) -> None:
        """Let this much time pass for the cleaner, and look for its work in the background."""
        if self.cleaner.advance(store, seconds):
            self._cleanups.submit(store, self._clean)

    def leave_disk_to_log(self) -> None:
        """Make the background compactions pause beside writes from now on (cooldown.py)."""
        self._versions.runner.pacing = Cooldown(self._clock, lambda: self._wal.appended_bytes, self._is_awaited)

    def _is_replicated(self) -> bool:
        """Return True if another component, which is the Raft log, shares the log with the engine."""
        return len(self._wal.retainers) > 1

    def _is_awaited(self) -> bool:
        """Return True if other work waits for the running compaction to end, or if writers are about to."""
        versions = self._versions
        if versions.runner.stopped or self._awaited_l0_files or self._waiting_threads or self._next_in_line.locked():
            return True
        # Data that an ingest has replaced keeps its disk space until this thread removes it.
        return bool(versions.replacements) or len(versions.current.levels[0]) >= versions.options.l0_files_trigger

    def wait_for_level0(self, store: WritableStore, files: int) -> None:
        """Wait until level 0 has fewer than `files` tables, or nothing can be done. The caller holds the write lock.

        Deeper levels may need minutes more. Their compaction continues after the next flush."""
        try:
            self._awaited_l0_files = files
            self.submit(store)
            self.executor.drain()
        finally:
            self._awaited_l0_files = 0

    def relieve_level0(self, store: WritableStore, files: int) -> None:
        """Like `wait_for_level0`, but do the work on this thread, because the store's threads have ended.

        The tables of a load count fully, because the next open may be read-only and unable to merge them."""
        self.load.running = False
        while len(self._versions.current.levels[0]) >= files:
            loaded = self.load.tables_for_compaction
            if not self._versions.maybe_compact(LiveSequences(store), store._expired_ms(), loaded=loaded):
                return
            self.show(store)

    def shrink_level0(self, store: WritableStore, files: int) -> None:
        """Compact on this thread until level 0 has at most `files` tables, although it may be within its bound."""
        versions = self._versions

        def step(snapshots: Iterable[int], expired_ms: int, _after_step: Callable[[], None]) -> bool:
            levels = versions.current.files()
            if len(levels[0]) <= files or self._drop_deleted(store):
                return False
            merge = merge_into(levels, levels[0], 1, "tables are about to be ingested")  # into level 1
            return versions.maybe_compact(snapshots, expired_ms, cleanup=merge, first=True)

        before = None  # the count of compactions, which stays the same if a step can do nothing
        while len(versions.current.levels[0]) > files and versions.compactions != before:
            before = versions.compactions
            with self._fair_lock():
                self.merge(store, step)

    def clean_for_close(self, store: WritableStore, flush: Callable[[], None]) -> None:
        """Remove garbage on this thread if there is very much of it. The store's threads have ended."""
        versions = self._versions
        if self._access.refusal or self._wal.failure is not None or versions.runner.stopped:
            return
        try:
            if not self.cleaner.begin_last_round(store):
                return
            flush()

            # Run the cleaner's steps until none is left, or until they would delay the close too much.
            stop_at = self._moved_bytes() + CLOSE_BYTES_MAX
            while self._moved_bytes() < stop_at:
                step = self.cleaner.pick_in_round(store)
                if step is None or step is FLUSH:  # the latter means that the flush has failed
                    return
                if self._read_bytes_max(step) > CLOSE_STEP_BYTES_MAX:
                    return
                if not versions.maybe_compact(LiveSequences(store), store._expired_ms(), cleanup=step, first=True):
                    return
                self._free_inputs(store)
        except (OSError, NoKVError, MemoryError) as error:
            self._access.warnings.warn("cleaning up at the close failed", error)

    def _moved_bytes(self) -> int:
        """Return the bytes that all compactions have read and written. A moved value counts for both."""
        versions = self._versions
        return versions.compacted_bytes_read + versions.compacted_bytes_written + 2 * versions.values.rewritten_bytes

    def _read_bytes_max(self, step: Compaction) -> int:
        """Return the size of a step's tables, and of the live values in the files that it may collect."""
        values = self._versions.values
        files = [values.metas[number] for number in {*step.rewrite, *values.garbage()} if number in values.metas]
        return sum(table.size for table in step.inputs) + sum(file.live_bytes for file in files)

    def _clean(self, store: WritableStore) -> None:
        """Like `_run`, but only if the cleaner has work, so that the timer does not repeat a compaction that fails."""
        self._run(store, only_if_due=True)

    def _run(self, store: WritableStore, *, only_if_due: bool = False) -> None:
        """Run steps on the background thread until none is due, or until the database is closed or has failed."""
        try:
            more = True
            if only_if_due and self._access.allows_background_work(store):
                with self._fair_lock():
                    more = self._pick_cleanup(store) is not None
            while more and self._access.allows_background_work(store):
                if self.load.tables_for_writers < self._awaited_l0_files:
                    return  # the stalled writer waits for the end of this task, and level 0 has room for it now
                with self._fair_lock():
                    more = self._with_space(store, partial(self._step, store))
        except (OSError, NoKVError, MemoryError) as error:
            self.cleaner.failed()
            self._access.step_failed(store, "compaction", error)

    @contextlib.contextmanager
    def _fair_lock(self) -> Iterator[None]:
        """Hold the compaction lock. A thread that releases it and asks again gets behind one that is waiting."""
        with self._next_in_line:
            self._access.compaction.acquire()
        try:
            yield
        finally:
            self._access.compaction.release()

    def _step(self, store: WritableStore) -> bool:
        """Run the most urgent step, and return False if there was none. The caller holds the compaction lock."""
        if self._drop_deleted(store):
            return True

        versions = self._versions
        began_ns = self._clock.monotonic_ns()
        read_before = versions.compacted_bytes_read
        loaded = self.load.tables_for_compaction
        cleanup = None if self._awaited_l0_files else self._pick_cleanup(store)
        # The cleaner's steps and the levels' steps take turns, so that neither waits forever under heavy writing.
        first = cleanup is not None and not self._cleaned_last and loaded is None
        self._cleaned_last = first
        snapshots = LiveSequences(store)
        more = versions.maybe_compact(snapshots, store._expired_ms(), cleanup=cleanup, first=first, loaded=loaded)
        self.show(store)

        # Average the speed of this step into `rate`.
        read_bytes = versions.compacted_bytes_read - read_before
        if read_bytes >= MEASURED_BYTES_MIN:
            took_s = max(self._clock.monotonic_ns() - began_ns, 1) / 1e9
            self.rate = (self.rate + read_bytes / took_s) / 2
        if more:
            versions.remove_inputs()  # otherwise the next flush removes them, which delays writers
        return more

    def _drop_deleted(self, store: WritableStore) -> bool:
        """Remove data that flushed range deletes hide, without a merge. Return True if there was any.

        The tables that they cover wholly go first, unread. Then follows the remainder of what an ingest has replaced.
        Only a replicated store looks for them before each step, because its range deletes are few and large."""
        if not self._is_replicated() or not self._versions.current.ranges():
            return False
        snapshots = sorted({store.sequence, *store._snapshot_sequences()})
        oldest_reader = snapshots[0]
        if covered := covered_tables(self._versions.current, newer=(), oldest=oldest_reader):
            self._versions.drop_tables(covered)
        elif not self._remove_replaced(store, snapshots):
            return False
        del covered  # this frame would count as a reader, and keep the files
        self._free_inputs(store)
        return True

    def _remove_replaced(self, store: WritableStore, snapshots: list[int]) -> bool:
        """Remove data that an ingest has replaced from the tables. Return False if there is none, or after damage."""
        from nokv.engine.tree.replaced import remove_replaced

        try:
            return remove_replaced(self._versions, snapshots, partial(self._free_inputs, store))
        except Corruption as error:  # The ordinary compactions go around a damaged table.
            self._access.warnings.warn("replaced data cannot be removed from a table", error)
            return False

    def _pick_cleanup(self, store: WritableStore) -> Compaction | None:
        """Return the cleaner's next compaction. If it needs a flush first, start that and return None."""
        step = self.cleaner.pick(store)
        if step is FLUSH:
            self.flush_soon(store)  # the flush ends by asking for a compaction
            return None
        return step

    def merge(self, store: WritableStore, merge: Merge) -> None:
        """Run a manual compaction on this thread. The caller has flushed."""
        with self.awaited(), self._access.compaction:
            try:
                after_step = partial(self._after_manual_step, store)
                if self._with_space(store, partial(merge, LiveSequences(store), store._expired_ms(), after_step)):
                    self.show(store)
                self._versions.remove_inputs()  # until `show`, the view kept the replaced tables alive
            except OSError as error:
                raise self._access.failed(store, "compaction", error) from error

    @contextlib.contextmanager
    def awaited(self) -> Iterator[None]:
        """Keep compactions from pausing, because this thread waits for their lock or runs one itself."""
        self._waiting_threads.add(threading.get_ident())
        try:
            yield
        finally:
            self._waiting_threads.discard(threading.get_ident())

    def _after_manual_step(self, store: WritableStore) -> None:
        """Free the step's inputs, and let the background thread run a step if writers have filled level 0."""
        self._free_inputs(store)
        crowded = len(self._versions.current.levels[0]) >= self._versions.options.l0_files_trigger
        if (crowded or self._awaited_l0_files) and self._next_in_line.locked():
            # The waiting thread holds `_next_in_line` until it has the compaction lock, so it goes before us.
            self._access.compaction.release()
            with self._next_in_line:
                self._access.compaction.acquire()
            self._access.check_writable(store)  # the database may have been closed meanwhile

    def _with_space(self, store: WritableStore, step: Callable[[], bool]) -> bool:
        """Run a compaction. If the disk is full and `free_space` frees something, run it once more."""
        try:
            return step()
        except OSError as error:
            if not lacks_space(error) or self._versions.failure:
                raise
            failure = without_tracebacks(error)  # its frames would keep the dropped tables mapped
        if not self.free_space(store):
            raise failure
        with self._wal.reserve.lend():
            return step()

    def free_space(self, store: WritableStore) -> bool:
        """Remove garbage from a full disk, in the small steps of compaction/purge.py. Return True if there was any."""
        if self._is_replicated():  # the deletes of a replicated store are not in the log that is synced here
            return False
        with self._access.compaction, contextlib.ExitStack() as loans:
            versions, reserve = self._versions, self._wal.reserve
            before = versions.compactions

            # 1. Drop whole tables, which needs room only for the manifest's edit.
            self._drop_covered(store, loans)

            # 2. Rewrite single tables without their garbage. Each one frees room for the next.
            for number in self.cleaner.cheapest_tables(store):
                if not self._if_it_fits(store, partial(self._purge, store, number, loans)):
                    break

            # 3. Collect value files, as many at a time as surely fit.
            after_step = partial(self._free_inputs, store)
            while files := self.cleaner.cheapest_value_files(reserve.room_bytes() // 2):
                collect = partial(versions.collect_values, files, LiveSequences(store), store._expired_ms())
                loans.enter_context(reserve.lend())
                if not self._if_it_fits(store, partial(collect, after_step)):
                    break
            return versions.compactions > before

    def _drop_covered(self, store: WritableStore, loans: contextlib.ExitStack) -> None:
        """Drop the tables that range deletes cover wholly, including those that are still in memory."""
        ranges = [part for mem in (store._view.mem, *store._view.immutables) for part in mem.ranges()]
        covered = covered_tables(self._versions.current, ranges, min(store._snapshot_sequences(), default=None))
        if covered:
            self._prepare_removal(loans)
            self._versions.drop_tables(covered)
            del covered  # this frame would count as a reader, and keep the files
            self._free_inputs(store)

    def _purge(self, store: WritableStore, number: int, loans: contextlib.ExitStack) -> None:
        """Rewrite the table with this number without its hidden and expired entries, if it may have any."""
        version = self._versions.current
        visible = min([store.sequence, *store._snapshot_sequences()])
        table = next(table for level in version.levels for table in level if table.meta.number == number)
        try:
            hidden = hidden_ranges(table, version, unflushed(store, self._versions), visible)
            if hidden or table.properties["expiring"]:
                self._prepare_removal(loans)
                self._versions.purge(table.meta, hidden, LiveSequences(store), store._expired_ms())
        except Corruption as error:
            self._access.warnings.warn("the garbage of a table cannot be removed", error)

    def _prepare_removal(self, loans: contextlib.ExitStack) -> None:
        """Borrow the reserve until `loans` closes, and make the deletes durable whose data is about to be removed."""
        loans.enter_context(self._wal.reserve.lend())
        self._wal.sync()  # otherwise a power loss could keep a part of the deleted keys, or older values

    def _if_it_fits(self, store: WritableStore, step: Callable[[], None]) -> bool:
        """Run a step and free its inputs. Return False if the disk had no room for it."""
        try:
            step()
        except OSError as error:
            if not lacks_space(error) or self._versions.failure:
                raise
            return False
        finally:
            self._free_inputs(store)
        return True

    def _free_inputs(self, store: WritableStore) -> None:
        """Show a step's result, and remove its inputs, which the previous view has kept alive."""
        self.show(store)
        self._versions.remove_inputs()

    def show(self, store: WritableStore) -> None:
        """Make the current set of tables visible to readers."""
        with self._access.view:
            view = store._view
            store._view = View(view.mem, view.immutables, self._versions.current)
        self.size_reserve()

    def size_reserve(self) -> None:
        """Tell the log how much room a purge may need."""
        if not self._is_replicated():
            stored = self._versions.current.stored_bytes()
            self._wal.reserve.step_bytes = step_bytes(stored, self._versions.options.table_bytes)
