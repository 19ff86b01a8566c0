"""Starts, fills and ends the commit indexes of one store (data/commit_index.py). One thread."""

from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter
from typing import NamedTuple

from nokv._ext.base.batch import WriteBatch
from nokv.cluster.raftstore.data.commit_index import CommitIndex, Fill, IndexedRange, delete_index, stored_indexes
from nokv.cluster.raftstore.hosting.router import Router
from nokv.cluster.raftstore.replica.peer import StorePeer
from nokv.cluster.raftstore.replica.timestamps import HeardTimestamps
from nokv.cluster.raftstore.runtime import Runtime, ThreadPool
from nokv.engine.db import DB
from nokv.errors import Busy, NoKVError, ReadOnly

FORGET_NS = 30_000_000_000
"""The interval at which the indexes forget what no watcher needs any more."""
MARK_NS = 1_000_000_000
"""The interval between two marks, which let a fill skip the tables that are older than its watcher's position."""
MARKS_MAX = 128
"""At this number, every second one of the older marks is dropped."""

Filled = Callable[[StorePeer, IndexedRange, NoKVError | None], None]
"""Called when the fill of a range has ended, with an error if it has failed."""


class _Mark(NamedTuple):
    """The engine's entries up to `sequence` have no commit after `max_ts`."""

    max_ts: int
    sequence: int


class CommitIndexes:
    """The indexes of a store's replicas."""

    def __init__(self, db: DB, router: Router, timestamps: HeardTimestamps, runtime: Runtime) -> None:
        self.fills = 0
        """The number of passes over stored versions that have begun."""
        self._db = db
        self._router = router
        self._timestamps = timestamps
        self._runtime = runtime
        self._indexes: dict[StorePeer, CommitIndex] = {}
        self._ended = stored_indexes(db)  # the numbers of the indexes whose rows are still to be deleted
        self._last_number = max(self._ended, default=0)
        self._marks: list[_Mark] = []
        self._mark_due_ns = 0
        self._forget_due_ns = runtime.now_ns() + FORGET_NS

    def of(self, peer: StorePeer) -> CommitIndex:
        """Return the index of a replica, after starting it if necessary."""
        applier = peer.applier
        if applier.index is None:
            self._end(peer)
            self._last_number += 1
            applier.index = CommitIndex(self._db, self._last_number, applier.view.family_ids)
            self._indexes[peer] = applier.index
        return applier.index

    def _end(self, peer: StorePeer) -> None:
        peer.applier.index = None
        if (index := self._indexes.pop(peer, None)) is not None:
            self._ended.append(index.number)

    def tick(self) -> None:
        now_ns = self._runtime.now_ns()
        if now_ns >= self._mark_due_ns:
            self._mark_due_ns = now_ns + MARK_NS
            self._mark()
        with suppress(Busy, ReadOnly):  # the engine has no room for deletes now, so a later tick does them
            if now_ns >= self._forget_due_ns:
                self._forget_due_ns = now_ns + FORGET_NS
                self._forget()
            while self._ended:
                delete_index(self._db, self._ended[-1])
                self._ended.pop()

    def _forget(self) -> None:
        for peer, index in list(self._indexes.items()):
            is_current = peer.hosted and peer.applier.index is index
            if is_current:
                index.forget(self._timestamps.safe_point)
            if not (is_current and index.ranges):
                self._end(peer)

    # -- which tables a fill may skip ---------------------------------------------------------------------------------
    def _mark(self) -> None:
        marks, sequence = self._marks, self._db.sequence
        if marks and marks[-1].sequence == sequence:
            return
        max_ts = max((peer.applied.max_ts for peer in self._router.all_hosted()), default=0)
        marks.append(_Mark(max(max_ts, marks[-1].max_ts if marks else 0), sequence))
        if len(marks) >= MARKS_MAX:
            del marks[1 : MARKS_MAX // 2 : 2]

    def data_arrived(self) -> None:
        """Drop the marks, because they do not account for a replica that was opened or has received a snapshot."""
        self._marks.clear()

    def _old_sequence(self, after_ts: int) -> int:
        """Return a sequence up to which the engine has no commit after `after_ts`, or 0 if none is known."""
        older = bisect_right(self._marks, after_ts, key=attrgetter("max_ts"))
        return self._marks[older - 1].sequence if older else 0

    # -- fills --------------------------------------------------------------------------------------------------------
    def fill(self, peer: StorePeer, indexed: IndexedRange, after_ts: int, filled: Filled) -> None:
        """Begin to add the commits after this timestamp. If the range has an unfinished fill, continue that instead."""
        index, fill = self.of(peer), indexed.fill
        if fill is None:
            self.fills += 1
            fill = index.begin_fill(indexed, after_ts, self._old_sequence(after_ts))
        if not fill.running:
            self._fill_step(peer, index, indexed, fill, filled)

    def _fill_step(
        self, peer: StorePeer, index: CommitIndex, indexed: IndexedRange, fill: Fill, filled: Filled
    ) -> None:
        snapshot = self._db.snapshot()

        def work() -> tuple[WriteBatch, bytes | None]:
            with snapshot:
                return index.find_rows(indexed, fill, snapshot.sequence)

        def done(found: tuple[WriteBatch, bytes | None], error: BaseException | None) -> None:
            fill.running = False
            if not peer.is_leader or peer.applier.index is not index:
                return  # the change of the replica has sent its requests away, or has given them another index
            try:
                if error is not None:
                    raise error
                index.write_rows(indexed, fill, *found)
            except (Busy, ReadOnly) as refusal:
                filled(peer, indexed, Busy(f"the store has no room to index the changes: {refusal}"))
            except NoKVError as failure:
                filled(peer, indexed, failure)
            else:
                if indexed.fill is None:
                    filled(peer, indexed, None)
                else:
                    self._fill_step(peer, index, indexed, fill, filled)

        fill.running = True
        self._runtime.background(work, done, ThreadPool.CLIENTS)
