"""The replicated state machine, which turns committed Raft entries into event records and the current state.

It uses no IO and no clock, and is not thread-safe. Every replica applies the same entries, so all have the same state
and the same records. The newest records are retained for readers and subscribers (retention.py).
"""

from dataclasses import dataclass

from nokv.cluster.metaroot.events import RootRecord, RootToken
from nokv.cluster.metaroot.retention import RecordLog
from nokv.cluster.metaroot.state import RootState
from nokv.cluster.metaroot.wire import Checkpoint, RootBatch, decode_batch
from nokv.errors import EpochNotMatch, NoKVError, NotFound, PreconditionFailed, UsageError

REFUSALS = (PreconditionFailed, EpochNotMatch, NotFound, UsageError)
"""The errors with which the state rejects a batch. A rejection is deterministic, so every replica reaches it."""


@dataclass(slots=True)
class AppliedBatch:
    """The outcome of one entry: the new records (empty if nothing changed), or the error that rejected the batch."""

    batch: RootBatch
    records: list[RootRecord]
    error: NoKVError | None


class RootMachine:
    """Applies Raft entries to a `RootState`. `applied_index` is that of the last entry, accepted or rejected."""

    __slots__ = ("applied_index", "applied_term", "records", "state")

    def __init__(self, *, retain_max: int = 100_000) -> None:
        self.state = RootState()
        self.applied_index = 0
        self.applied_term = 0
        self.records = RecordLog(retain_max=retain_max)

    @property
    def last(self) -> RootToken:
        return self.state.last

    @property
    def first_revision(self) -> int:
        """The oldest revision that `read` can return, or the last revision plus one if no record is retained."""
        return self.records.first_revision or self.state.last.revision + 1

    def apply_entry(self, term: int, index: int, data: bytes) -> AppliedBatch | None:
        """Apply one committed entry and return its outcome.

        Returns None for an empty entry, such as a new leader's, and for one that was applied before. Raises Corruption
        if the entry cannot be decoded.
        """
        if index <= self.applied_index:
            return None
        outcome = None
        if data:
            batch = decode_batch(data, f"root entry {index}")
            outcome = AppliedBatch(batch, [], None)
            try:
                outcome.records = self.state.apply(
                    batch.events,
                    term=term,
                    index=index,
                    expected_revision=batch.expected_revision,
                    time_ms=batch.time_ms,
                    author=batch.author,
                )
            except REFUSALS as error:
                outcome.error = error
            self.records.extend(outcome.records)
        self.applied_index = index
        self.applied_term = term
        return outcome

    def read(self, from_revision: int, limit: int) -> list[RootRecord]:
        """Return up to `limit` records starting at `from_revision`. Raises NotFound below `first_revision`."""
        if not len(self.records) and from_revision <= self.state.last.revision:
            raise NotFound(f"revision {from_revision} is no longer kept")
        return self.records.read(from_revision, limit)

    def checkpoint(self) -> Checkpoint:
        """Return a copy of the machine that later entries do not change.

        Copying is cheap compared with encoding, which the caller may do in another thread.
        """
        return Checkpoint(self.applied_index, self.applied_term, self.state.copy(), list(self.records))

    def reset(self) -> None:
        """Return to the empty state, because the log is being discarded."""
        self.state = RootState()
        self.records.load(())
        self.applied_index = self.applied_term = 0

    def restore(self, checkpoint: Checkpoint) -> None:
        """Replace the state and the records with those of `checkpoint`."""
        self.state = checkpoint.state
        self.records.load(checkpoint.records)
        self.applied_index = checkpoint.index
        self.applied_term = checkpoint.term
