"""The newest commits of a watched region, as its replica has applied them from the log. Pure.

They are an index by commit timestamp, so that the cost of a watcher follows the number of changes. Long values stay
in the engine, and range deletes in the region's view. Older commits are found among the stored versions (changes.py).
"""

from __future__ import annotations

from bisect import bisect_right, insort
from collections.abc import Iterable
from operator import itemgetter
from typing import NamedTuple

from nokv._ext.base.batch import WriteBatch, decode_batch
from nokv._ext.cluster.command import unpack_batch
from nokv._ext.cluster.mvcc import apply_batch, decode_key, split_versioned_key
from nokv._ext.cluster.transaction import apply_records, holds_records
from nokv.mvcc.locks import KIND_DELETE, KIND_PUT, is_lock
from nokv.mvcc.ranges import is_range_record
from nokv.raft import Entry, EntryKind

__all__ = ["Commit", "RecentCommits"]

COMMITS_MAX = 16_384
BYTES_MAX = 8 << 20
"""At either bound, `trim` forgets the older half of the commits."""
LOOK_BACK_ENTRIES = 256
LOOK_BACK_BYTES = 256 << 10
"""A new index begins with this much of the log, which covers the time that a watcher needs to find a new leader."""

_TIMESTAMP = itemgetter(0)


class Commit(NamedTuple):
    """A put or delete, with its record in the family `write`."""

    commit_ts: int
    key: bytes
    record: bytes


class RecentCommits:
    """Every applied put and delete of a region whose timestamp is above `floor`.

    `families` are the engine's ids of the families lock, write and default. `max_ts` is that of the apply state, and
    `tail` has the last applied entries, newest first.
    """

    def __init__(self, families: tuple[int, int, int], max_ts: int, tail: Iterable[Entry]) -> None:
        self.floor = max_ts
        self._families = families
        self._commits: list[Commit] = []  # by timestamp; the keys of a transaction may be committed late
        self._bytes = 0
        self._touched: list[bytes] | None = []
        batches = self._look_back(tail)
        for batch in reversed(batches):
            self.add(batch, max_ts)

    def _look_back(self, tail: Iterable[Entry]) -> list[WriteBatch]:
        """Return the writes of the entries up to the first one that is not an ordinary write, and lower `floor`.

        A leader dates each entry at or above all commits before it, so the timestamp of an entry is a valid floor.
        """
        batches, size = [], 0
        for entry in tail:
            size += len(entry.data)
            if entry.kind is not EntryKind.NORMAL or not entry.data:
                continue
            if size > LOOK_BACK_BYTES:
                break
            batch = WriteBatch()
            if holds_records(entry.data):
                records = apply_records(entry.data, batch, *self._families, set())
                floor = None if records is None else records[2]
            elif apply_batch(entry.data, batch, *self._families[1:]) is not None:
                floor = min((commit_ts - 1 for commit_ts, _ in unpack_batch(entry.data)[2]), default=self.floor)
            else:
                floor = None
            if floor is None:
                break
            self.floor = min(self.floor, floor)
            batches.append(batch)
        return batches

    def add(self, batch: WriteBatch, max_ts: int) -> None:
        """Add the commits of an applied batch, after which the region's largest timestamp is `max_ts`."""
        if len(batch) > 4 * COMMITS_MAX:  # reading it would stop the store for too long
            self.floor, self._commits, self._bytes, self._touched = max_ts, [], 0, None
            return
        lock_family, write_family, _ = self._families
        touched: list[bytes] = []
        for _, family, encoded, record in decode_batch(batch.payload(1))[1] if len(batch) else ():
            if family == write_family and record:
                key, commit_ts = split_versioned_key(encoded)
                touched.append(key)
                if commit_ts > self.floor and record[0] & 15 in (KIND_PUT, KIND_DELETE):
                    self._insert(Commit(commit_ts, key, record))
            elif family == lock_family and record and is_lock(record):
                touched.append(decode_key(encoded))
            elif family == lock_family and record and is_range_record(record):
                self._touched = None
        if self._touched is not None:
            self._touched += touched

    def _insert(self, commit: Commit) -> None:
        self._bytes += len(commit.key) + len(commit.record)
        if self._commits and commit.commit_ts < self._commits[-1].commit_ts:
            insort(self._commits, commit, key=_TIMESTAMP)
        else:
            self._commits.append(commit)

    def take_touched(self) -> list[bytes] | None:
        """Return the sorted keys that were locked or written since the last call. None stands for any key."""
        touched, self._touched = self._touched, []
        return None if touched is None else sorted(touched)

    def since(self, after_ts: int, low: bytes, high: bytes) -> list[Commit]:
        """Return the commits in [low, high) after a timestamp, which must not be below `floor`."""
        assert after_ts >= self.floor
        newer = self._commits[bisect_right(self._commits, after_ts, key=_TIMESTAMP) :]
        return [commit for commit in newer if low <= commit.key and (not high or commit.key < high)]

    @property
    def is_full(self) -> bool:
        return len(self._commits) > COMMITS_MAX or self._bytes > BYTES_MAX

    def trim(self) -> None:
        while self.is_full:
            self.floor = self._commits[len(self._commits) // 2].commit_ts
            del self._commits[: bisect_right(self._commits, self.floor, key=_TIMESTAMP)]
            self._bytes = sum(len(commit.key) + len(commit.record) for commit in self._commits)
