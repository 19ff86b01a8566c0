"""Decides which records of the rooted log are retained for readers, audits and subscribers.

Pure: it does no IO. The newest `retain_max` records are kept. Except among the very newest, a fence or renewal is
discarded ("folded") when a later one of the same era supersedes it.

An *era* is the tenure of one coordinator as the lease holder. A *fence* is a record that raises the bound below which
it may hand out ids or timestamps, and a *renewal* extends its lease.

A busy lease holder writes a fence every 1.2 s and a renewal every few seconds, which would push the history of regions
and leases out of the log within two days. Folding does not change the meaning of the log. The fences of an era only
grow and a renewal only restarts a timer, so the remaining records produce the same state, and the audit still sees
every grant, seal, confirmation and closure. The next retained record counts the discarded ones (`RootRecord.folded`),
which distinguishes folding from a gap.

Retention depends only on the log, so every replica keeps the same records, even after restoring a checkpoint.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise

from nokv.cluster.metaroot.events import AllocatorFenced, HoldsAnnounced, LeaseRenewed, RootRecord
from nokv.errors import NotFound


def check_chain(records: Sequence[RootRecord], last_revision: int) -> bool:
    """Return True if `records` lead up to `last_revision` without gaps, taking folded records into account."""
    for before, record in pairwise(records):
        first_covered = record.token.revision - record.folded  # the oldest revision that this record accounts for
        if first_covered != before.token.revision + 1:
            return False
    return not records or (records[-1].token.revision == last_revision and records[0].folded >= 0)


def _superseding(record: RootRecord) -> tuple[object, ...] | None:
    """Return a key under which only the newest record matters, or None if the record is never superseded."""
    event = record.event
    if isinstance(event, AllocatorFenced):
        return (event.allocator, event.era)
    if isinstance(event, LeaseRenewed):
        return (event.holder, event.era)
    if isinstance(event, HoldsAnnounced):
        return (event.kind, event.era)
    return None


def _without(records: Iterable[RootRecord], is_gone: Callable[[RootRecord], bool]) -> Iterator[RootRecord]:
    """Leave some records out, and count them as folded in the next one that stays."""
    folded = 0
    for record in records:
        if is_gone(record):
            folded += 1 + record.folded  # the record itself, and those that it has counted
            continue
        yield replace(record, folded=record.folded + folded) if folded else record
        folded = 0


class RecordLog:
    """The retained records. The newest `unfolded` revisions are never folded. Not thread-safe."""

    __slots__ = ("_fold_every", "_head", "_records", "retain_max", "unfolded")

    def __init__(self, *, retain_max: int = 100_000, unfolded: int | None = None) -> None:
        assert retain_max > 0
        self.retain_max = retain_max
        self.unfolded = max(1, retain_max // 10) if unfolded is None else unfolded
        self._fold_every = max(1, self.unfolded // 8)
        self._records: list[RootRecord] = []
        self._head = 0  # records before this index were dropped

    def __len__(self) -> int:
        return len(self._records) - self._head

    def __iter__(self) -> Iterator[RootRecord]:
        return iter(self._records[self._head :])

    @property
    def first_revision(self) -> int:
        """The oldest revision that `read` can return, or 0 if the log is empty."""
        return self._records[self._head].token.revision if len(self) else 0

    def load(self, records: Iterable[RootRecord]) -> None:
        self._records, self._head = list(records), 0

    def extend(self, records: Sequence[RootRecord]) -> None:
        """Append `records`, then fold and drop old records as needed."""
        self._records.extend(records)
        if records:
            first, last = records[0].token.revision, records[-1].token.revision
            # Fold at fixed revisions, so that the result does not depend on how the records were batched.
            due = last - last % self._fold_every
            if due >= first:
                self._fold(due - self.unfolded)
        if len(self) > self.retain_max:
            self._head = len(self._records) - self.retain_max
            if self._head > self.retain_max // 2:  # Deleting shifts the whole list, so it is done rarely.
                del self._records[: self._head]
                self._head = 0

    def read(self, from_revision: int, limit: int) -> list[RootRecord]:
        """Return up to `limit` records starting at `from_revision`. Raises NotFound below `first_revision`."""
        first = self.first_revision
        if from_revision < first:
            raise NotFound(f"revision {from_revision} is no longer kept; the oldest is {first}")
        position = bisect_left(self._records, from_revision, self._head, key=lambda record: record.token.revision)
        return self._records[position : position + limit]

    def _fold(self, boundary: int) -> None:
        """Discard the superseded records with revisions up to `boundary`."""
        end = bisect_left(self._records, boundary + 1, self._head, key=lambda record: record.token.revision)
        old = self._records[self._head : end]
        newest = {_superseding(record): record for record in old}

        def is_superseded(record: RootRecord) -> bool:
            return (key := _superseding(record)) is not None and newest[key] is not record

        self._records[:end] = _without(old, is_superseded)
        self._head = 0
