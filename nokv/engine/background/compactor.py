"""Schedules the compactions of an open directory: in the background when a level has grown, and on demand.

This module decides when a step runs and shows its result to readers. compaction/picker.py chooses the tables of a
step, and tree/versions.py runs it.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from nokv._ext.db.apply import WritableStore
from nokv._ext.read.view import Store, View
from nokv.engine.access import Access, lacks_space, without_tracebacks
from nokv.engine.background.tasks import StepQueue
from nokv.engine.compaction.garbage import covered_tables
from nokv.engine.tree.versions import VersionSet
from nokv.engine.wal import Wal
from nokv.engine.write.bulk_load import Load
from nokv.env.ports import Clock, Executor
from nokv.errors import NoKVError

__all__ = ["Compactor", "LiveSequences"]

Merge = Callable[[Iterable[int], int, Callable[[], None]], bool]
"""A manual compaction, with the arguments and the result of `VersionSet.compact_all`."""

RATE_GUESS = 300e6  # bytes of input per second, until a compaction has been measured
MEASURED_BYTES_MIN = 4 << 20  # the time of a smaller compaction is mostly its syncs


class LiveSequences:
    """Yields the sequences that snapshots, scans and transactions read at, each time it is iterated.

    A compaction iterates it after choosing its inputs. A reader that begins later is newer than all of those inputs."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def __iter__(self) -> Iterator[int]:
        return iter(self._store._snapshot_sequences())


class Compactor:
    def __init__(
        self, access: Access, versions: VersionSet, wal: Wal, load: Load, executor: Executor, clock: Clock
    ) -> None:
        self._wal = wal
        self._access = access
        self._versions = versions
        self._steps = StepQueue(executor)
        self._awaited_l0_files = 0  # a writer waits until level 0 has fewer tables
        self._clock = clock
        self._next_in_line = threading.Lock()  # held while waiting for the compaction lock, which makes that lock fair
        self._idle_sequence = -1  # the store is idle while this is its sequence
        self._scanned = False  # the next step may merge level 0 for the sake of scans
        self.rate = RATE_GUESS  # bytes of input per second, smoothed
        self.executor = executor
        self.load = load

    def submit(self, store: WritableStore) -> None:
        """Look for work in the background."""
        self._steps.submit(store, self._run)

    def submit_idle(self, store: WritableStore) -> None:
        """Look for work in the background, including work that only pays until the next write."""
        self._idle_sequence = store.sequence
        self.submit(store)

    def submit_for_scans(self, store: WritableStore) -> None:
        """Look for work in the background, including an early merge of level 0."""
        self._scanned = True
        self.submit(store)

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

    def _run(self, store: WritableStore) -> None:
        try:
            more = True
            while more and store._state == 0 and not self._access.refusal:
                if self.load.tables_for_writers < self._awaited_l0_files:
                    return
                with self._turn():
                    more = self._with_space(store, partial(self._step, store))
        except (OSError, NoKVError, MemoryError) as error:
            self._access.step_failed(store, "compaction", error)

    @contextlib.contextmanager
    def _turn(self) -> Iterator[None]:
        with self._next_in_line:
            self._access.compaction.acquire()
        try:
            yield
        finally:
            self._access.compaction.release()

    def _step(self, store: WritableStore) -> bool:
        versions = self._versions
        began, before = self._clock.monotonic_ns(), versions.compacted_bytes_read
        idle = store.sequence == self._idle_sequence
        loaded = self.load.tables_for_compaction
        scanned, self._scanned = self._scanned, False
        snapshots = LiveSequences(store)
        more = versions.maybe_compact(snapshots, store._expired_ms(), idle=idle, scanned=scanned, loaded=loaded)
        self.show(store)
        if (read := versions.compacted_bytes_read - before) >= MEASURED_BYTES_MIN:
            self.rate = (self.rate + read * 1e9 / max(self._clock.monotonic_ns() - began, 1)) / 2
        if more:
            versions.remove_inputs()  # otherwise the next flush removes them, which delays writers
        return more

    def merge(self, store: WritableStore, merge: Merge) -> None:
        """Run a manual compaction on this thread. The caller has flushed."""
        with self._access.compaction:
            try:
                after_step = partial(self._after_manual_step, store)
                if self._with_space(store, partial(merge, LiveSequences(store), store._expired_ms(), after_step)):
                    self.show(store)
                self._versions.remove_inputs()  # until `show`, the view kept the replaced tables alive
            except OSError as error:
                raise self._access.failed(store, "compaction", error) from error

    def _after_manual_step(self, store: WritableStore) -> None:
        """Free the step's inputs, and let the background thread run a step if writers have filled level 0."""
        self.show(store)
        self._versions.remove_inputs()
        crowded = len(self._versions.current.levels[0]) >= self._versions.options.l0_files_trigger
        if (crowded or self._awaited_l0_files) and self._next_in_line.locked():
            self._access.compaction.release()
            with self._next_in_line:
                self._access.compaction.acquire()
            self._access.check_writable(store)

    def _with_space(self, store: WritableStore, step: Callable[[], bool]) -> bool:
        """Run a compaction. If the disk is full and `drop_deleted` frees something, run it once more."""
        try:
            return step()
        except OSError as error:
            if not lacks_space(error) or self._versions.failure:
                raise
            failure = without_tracebacks(error)  # its frames would keep the dropped tables mapped
        if not self.drop_deleted(store):
            raise failure
        return step()

    def drop_deleted(self, store: WritableStore) -> bool:
        """Remove the tables that range deletes cover wholly, which needs no room for a new table. Return True if there
        were any."""
        if len(self._wal.retainers) > 1:  # the deletes of a replicated store are not in the log that is synced here
            return False
        with self._access.compaction:
            ranges = [part for mem in (store._view.mem, *store._view.immutables) for part in mem.ranges()]
            covered = covered_tables(self._versions.current, ranges, min(store._snapshot_sequences(), default=None))
            if not covered:
                return False
            self._wal.release_reserve()  # for the manifest
            self._wal.sync()  # otherwise a power loss could keep a part of the deleted keys, or older values
            self._versions.drop_tables(covered)
            del covered
            self.show(store)
            self._versions.remove_inputs()
            return True

    def show(self, store: WritableStore) -> None:
        """Make the current set of tables visible to readers."""
        with self._access.view:
            view = store._view
            store._view = View(view.mem, view.immutables, self._versions.current)
