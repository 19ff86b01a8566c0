"""The state machine's view of the log: the entries in storage, followed by those that are not stable yet.

    first_index        applied   applying   committed            offset    in_progress      last_index
    |                        |          |           |                 |              |               |
    [ storage .........................................................][ unstable ....................]
                                                                          handed out      not handed out

`offset` is the first index that is not known to be stable. Unstable entries below `in_progress` have been handed out in
a Ready and are being written. applied <= applying <= committed <= last_index always holds. An unstable snapshot
replaces everything in storage.

Raft cannot wait for the disk in the middle of a step, so new entries first go into the *unstable* part, in memory. They
can be read and sent from there at once. A Ready hands them to the driver, and when the driver reports them as written,
they are dropped from this part and read from storage instead.

The two parts may overlap, because a new leader can replace entries that are stored already. The unstable part then
starts at the first replaced index, and hides the stored entries from there on until the driver has overwritten them.

Entries up to `committed` never change. A leader that contradicts one proves that some member has lost data, which Raft
assumes never to happen. This module then raises LogLost instead of guessing which side is right.
"""

from nokv.cluster.raft.config import RaftLogger
from nokv.cluster.raft.errors import Compacted, LogLost, LogUnavailable, StorageError
from nokv.cluster.raft.storage import LogStorage, entry_size_bytes, limit_size
from nokv.cluster.raft.types import Entry, EntryKind, RaftSnapshot
from nokv.errors import InvariantError


class Unstable:
    """The entries, and at most one snapshot, that are not in storage yet."""

    __slots__ = ("_logger", "entries", "in_progress", "offset", "snapshot", "snapshot_in_progress")

    def __init__(self, offset: int, logger: RaftLogger | None) -> None:
        self.snapshot: RaftSnapshot | None = None
        self.entries: list[Entry] = []
        self.offset = offset
        self.snapshot_in_progress = False
        self.in_progress = offset
        self._logger = logger

    def maybe_term(self, index: int) -> int | None:
        """Return the term at `index`, or None unless it is an unstable entry or the end of the unstable snapshot."""
        if index < self.offset:
            snapshot = self.snapshot
            if snapshot is not None and snapshot.metadata.index == index:
                return snapshot.metadata.term
            return None
        position = index - self.offset
        return self.entries[position].term if position < len(self.entries) else None

    def hand_out(self) -> tuple[list[Entry], RaftSnapshot | None]:
        """Return the entries and snapshot that have not been handed out yet, and mark them as in progress."""
        entries = self.entries[self.in_progress - self.offset :]
        self.in_progress += len(entries)
        if self.snapshot is None or self.snapshot_in_progress:
            return entries, None
        self.snapshot_in_progress = True
        return entries, self.snapshot

    def stable_to(self, index: int, term: int) -> None:
        """Drop the entries up to `index`, which storage now has.

        Nothing is dropped unless the entry at `index` still has `term`. A new leader may have replaced it during the
        write, and the replacement is not durable yet.
        """
        count, entries = index + 1 - self.offset, self.entries
        if 0 < count <= len(entries) and entries[count - 1].term == term:
            del entries[:count]
            self.offset = index + 1
            if self.in_progress <= index:
                self.in_progress = index + 1
        elif self._logger is not None:
            self._logger.info(self._why_not_stable(index, term))

    def _why_not_stable(self, index: int, term: int) -> str:
        found = self.maybe_term(index)
        if found is None:
            return f"entry {index} was written, but is no longer waiting to become durable"
        if index < self.offset:
            return f"entry {index} was written, but a snapshot has replaced it"
        # These entries were replaced while they were being written. A later write will cover the new ones.
        return f"entry {index} of term {term} was written, but one of term {found} has replaced it"

    def stable_snapshot_to(self, index: int) -> None:
        """Drop the snapshot at `index`, which storage now has, unless a newer one has replaced it."""
        if self.snapshot is not None and self.snapshot.metadata.index == index:
            self.snapshot = None
            self.snapshot_in_progress = False

    def restore(self, snapshot: RaftSnapshot) -> None:
        self.offset = self.in_progress = snapshot.metadata.index + 1
        self.entries = []
        self.snapshot = snapshot
        self.snapshot_in_progress = False

    def truncate_and_append(self, entries: list[Entry]) -> None:
        """Append `entries`, replacing any that have the same or a higher index."""
        start = entries[0].index
        end = self.offset + len(self.entries)
        logger = self._logger
        if start == end:
            self.entries.extend(entries)
        elif start <= self.offset:
            if logger is not None:
                logger.info(f"all entries that are not durable yet are replaced by new ones from entry {start} on")
            # Lowering `offset` also hides the stored entries from `start` on, until the driver overwrites them.
            self.entries = list(entries)
            self.offset = self.in_progress = start
        elif start < end:
            if logger is not None:
                logger.info(f"the entries from {start} on are replaced before they have become durable")
            del self.entries[start - self.offset :]
            self.entries.extend(entries)
            # The replaced entries may have been handed out already, but the new ones have not.
            if self.in_progress > start:
                self.in_progress = start
        else:
            raise InvariantError(f"log has a hole: entries up to {end - 1}, append at {start}")

    def slice(self, lo: int, hi: int) -> list[Entry]:
        if lo < self.offset or hi > self.offset + len(self.entries):
            raise InvariantError(f"unstable slice [{lo}, {hi}) out of [{self.offset}, +{len(self.entries)})")
        return self.entries[lo - self.offset : hi - self.offset]


class RaftLog:
    """The whole log of a member, with its commit index and the progress of applying it.

    Entries up to `applying` have been handed to the driver, which has confirmed those up to `applied`.
    """

    __slots__ = (
        "_applying_bytes",
        "_applying_bytes_max",
        "_applying_paused",
        "_logger",
        "applied",
        "applying",
        "committed",
        "storage",
        "unstable",
    )

    def __init__(self, storage: LogStorage, logger: RaftLogger | None, applying_bytes_max: int) -> None:
        first = storage.first_index()
        self.storage = storage
        self.unstable = Unstable(storage.last_index() + 1, logger)
        self._logger = logger
        # Compacted entries must have been committed and applied.
        self.committed = self.applying = self.applied = first - 1
        self._applying_bytes = 0
        self._applying_bytes_max = applying_bytes_max
        self._applying_paused = False

    def __str__(self) -> str:
        return f"last entry {self.last_index()}, committed up to {self.committed}, applied up to {self.applied}"

    def check(self) -> None:
        """Assert the log's invariants. Tests and the simulator call this after every step."""
        assert self.applied <= self.applying <= self.committed <= self.last_index()
        assert self.first_index() <= self.committed + 1
        assert self.unstable.offset <= self.unstable.in_progress <= self.unstable.offset + len(self.unstable.entries)

    # -- reading -------------------------------------------------------------------------------------------------------
    def first_index(self) -> int:
        snapshot = self.unstable.snapshot
        return snapshot.metadata.index + 1 if snapshot is not None else self.storage.first_index()

    def last_index(self) -> int:
        # `offset` is always one past the last stable index.
        unstable = self.unstable
        return unstable.offset + len(unstable.entries) - 1

    def last_id(self) -> tuple[int, int]:
        """Return (term, index) of the last entry."""
        index = self.last_index()
        return self.term(index), index

    def term(self, index: int) -> int:
        """Return the term of an entry. Raises Compacted or LogUnavailable outside [first_index - 1, last_index].

        The term of the last compacted entry is kept, because an append of the first live entry has to name it.
        """
        unstable = self.unstable
        if index < unstable.offset and unstable.snapshot is None:
            return self.storage.term(index)
        found = unstable.maybe_term(index)
        if found is None:
            raise Compacted if index < unstable.offset else LogUnavailable
        return found

    def term_or_zero(self, index: int) -> int:
        try:
            return self.term(index)
        except Compacted, LogUnavailable:
            return 0

    def matches(self, index: int, term: int) -> bool:
        """Return True if this log has an entry of `term` at `index`. A compacted entry does not match."""
        try:
            return self.term(index) == term
        except StorageError:
            return False

    def is_up_to_date(self, last_term: int, last_index: int) -> bool:
        """Return True if a log with this last entry is at least as up to date as this one (paper, section 5.4.1).

        The term decides before the length. A longer log with an earlier last term has only more entries of a deposed
        leader, and may lack what a later leader has committed.
        """
        our_term, our_index = self.last_id()
        return last_term > our_term or (last_term == our_term and last_index >= our_index)

    def entries(self, lo: int, max_size: int) -> list[Entry]:
        """Return the entries from `lo` on, limited to `max_size` bytes but at least one. Raises Compacted."""
        unstable = self.unstable
        if lo >= unstable.offset:
            return limit_size(unstable.entries[lo - unstable.offset :], max_size)
        return self.slice(lo, self.last_index() + 1, max_size)

    def slice(self, lo: int, hi: int, max_size: int) -> list[Entry]:
        """Return the entries [lo, hi), limited to `max_size` bytes but at least one. Raises Compacted."""
        if lo < hi <= self.unstable.offset and self.unstable.snapshot is None:
            return self.storage.entries(lo, hi, max_size)
        if lo < self.first_index():
            raise Compacted
        if hi > self.last_index() + 1 or lo > hi:
            raise InvariantError(f"slice [{lo}, {hi}) out of [{self.first_index()}, {self.last_index()}]")
        if lo == hi:
            return []
        offset = self.unstable.offset
        if lo >= offset:
            return limit_size(self.unstable.slice(lo, hi), max_size)

        # The range begins in storage. Unstable entries may follow only if the size limit has not cut that part short.
        cut = min(hi, offset)
        stable = self.storage.entries(lo, cut, max_size)
        if hi <= offset or len(stable) < cut - lo:
            return stable
        size = sum(map(entry_size_bytes, stable))
        if size >= max_size:
            return stable
        tail = limit_size(self.unstable.slice(offset, hi), max_size - size)
        # `limit_size` returns one entry even if it does not fit, but the result is not empty without it.
        if len(tail) == 1 and size + entry_size_bytes(tail[0]) > max_size:
            return stable
        return stable + tail

    def snapshot(self) -> RaftSnapshot:
        return self.unstable.snapshot or self.storage.snapshot()

    def has_conf_change(self, lo: int, hi: int, page_size: int) -> bool:
        """Return True if [lo, hi) contains a configuration change. It reads `page_size` bytes at a time."""
        while lo < hi:
            page = self.slice(lo, hi, page_size)
            for entry in page:
                if entry.kind != EntryKind.NORMAL:
                    return True
            lo += len(page)
        return False

    # -- appending -----------------------------------------------------------------------------------------------------
    def append(self, entries: list[Entry]) -> int:
        """Store `entries` at their indexes, replacing any conflicting suffix, and return the last index."""
        if entries:
            if entries[0].index <= self.committed:
                raise InvariantError(f"append at {entries[0].index} would change committed entries ({self.committed})")
            self.unstable.truncate_and_append(entries)
        return self.last_index()

    def maybe_append(self, prev_term: int, prev_index: int, entries: list[Entry], committed: int) -> int | None:
        """Append the entries that follow (prev_term, prev_index), and return the last index that they cover.

        Returns None if this log does not contain that previous entry.
        """
        # This is Raft's consistency check. If the previous entry matches, then so do all entries before it.
        try:
            if self.term(prev_index) != prev_term:
                return None
        except StorageError:
            return None
        last_new, unstable = prev_index + len(entries), self.unstable
        # Commit only as far as this message has verified, because later entries may be from another leader.
        if committed > last_new:
            committed = last_new
        if entries and entries[0].index == unstable.offset + len(unstable.entries):  # They just extend the log.
            unstable.entries += entries
            if committed > self.committed:
                self.committed = committed
            return last_new

        # Skip the entries that this log has already, and truncate only at a real conflict. A delayed or duplicated
        # message must not remove later entries, which this member may have acknowledged (paper, figure 2).
        if conflict := self.find_conflict(entries):
            # Uncommitted entries may be replaced, because no member has applied them. Committed ones may not.
            if conflict <= self.committed:
                raise LogLost(
                    f"entry {conflict} conflicts with a committed entry (committed {self.committed})", diverged=True
                )
            self.append(entries[conflict - prev_index - 1 :])
        self.commit_to(committed)
        return last_new

    def check_committed(self, prev_term: int, prev_index: int, entries: list[Entry]) -> None:
        """Check a leader's entries that start at or before the commit index, and raise LogLost if they conflict.

        Every leader has every committed entry, unless a member that voted for it had lost data.
        """
        index, term = prev_index, prev_term
        if entries:
            # If the newest locally committed entry matches, so do all earlier ones.
            newest = entries[min(len(entries), self.committed - prev_index) - 1]
            index, term = newest.index, newest.term
        ours = self.term_or_zero(index)
        if ours and ours != term:
            raise LogLost(
                f"the leader has another entry {index} (term {term}) than the committed one of term {ours}",
                diverged=True,
            )

    def find_conflict(self, entries: list[Entry]) -> int:
        """Return the index of the first entry that this log lacks or has with another term, or 0 if there is none."""
        last_index = self.last_index()
        for entry in entries:
            if entry.index > last_index:
                return entry.index
            if not self.matches(entry.index, entry.term):
                if self._logger is not None:
                    self._logger.info(
                        f"the leader's entry {entry.index} of term {entry.term} replaces the one of term "
                        f"{self.term_or_zero(entry.index)}"
                    )
                return entry.index
        return 0

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Return the last (index, term) at or before `index` whose term is at most `term`. No later entry can match.

        The returned term is 0 if it is unknown, for example because it was compacted. A match is then still possible.
        """
        while index > 0:
            try:
                ours = self.term(index)
            except StorageError:
                return index, 0
            if ours <= term:
                return index, ours
            index -= 1
        return 0, 0

    def commit_to(self, index: int) -> None:
        """Raise the commit index to `index`. It never goes back. Raises LogLost if the log ends before `index`."""
        if self.committed < index:
            if index > self.last_index():
                raise LogLost(
                    f"this member has lost entries: it acknowledged {index}, but its log ends at {self.last_index()}"
                )
            self.committed = index

    def maybe_commit(self, term: int, index: int) -> bool:
        """Commit up to `index` if that entry is from `term`, and return True if so (paper, section 5.4.2)."""
        if index > self.committed and term and self.matches(index, term):
            self.committed = index
            return True
        return False

    def restore(self, snapshot: RaftSnapshot) -> None:
        """Replace the whole log with `snapshot`, whose contents are committed by definition."""
        if self._logger is not None:
            metadata = snapshot.metadata
            self._logger.info(f"a snapshot at entry {metadata.index} of term {metadata.term} replaces the log ({self})")
        self.committed = snapshot.metadata.index
        self.unstable.restore(snapshot)

    # -- handing out work to the driver --------------------------------------------------------------------------------
    def has_next(self, allow_unstable: bool) -> bool:
        """Return True if anything remains to be handed out for saving or applying.

        An entry can be committed by the other members before it is stable here. With `allow_unstable` it may be handed
        out for applying in the Ready that saves it, because that driver saves before it applies.
        """
        unstable = self.unstable
        if unstable.in_progress < unstable.offset + len(unstable.entries):
            return True
        if unstable.snapshot is not None:
            # No entry may be applied before the snapshot is.
            return not unstable.snapshot_in_progress
        if self.applying >= self.committed or self._applying_paused:
            return False
        return allow_unstable or self.applying < unstable.offset - 1

    def has_unstable_snapshot(self) -> bool:
        return self.unstable.snapshot is not None

    def take_committed(self) -> list[Entry]:
        """Hand out the next entries to apply, to a driver that applies them before it asks again.

        There are none while a snapshot is pending, because it must go first.
        """
        unstable, end = self.unstable, self.committed + 1
        if unstable.snapshot is not None or self._applying_paused:
            return []
        source = self.storage.entries if end <= unstable.offset else self.slice
        entries = source(self.applying + 1, end, self._applying_bytes_max)
        if entries:
            self.applying = entries[-1].index
        return entries

    def pause_applying(self, paused: bool, /) -> None:
        """Stop or resume handing out committed entries. Replication and commits go on meanwhile."""
        self._applying_paused = paused

    def take_stable_committed(self) -> list[Entry]:
        """Like `take_committed` for an apply thread, which gets only stable entries, and a limited amount at a time."""
        last = min(self.committed, self.unstable.offset - 1)
        if self.applying >= last or self._applying_paused or self.unstable.snapshot is not None:
            return []
        entries = self.slice(self.applying + 1, last + 1, self._applying_bytes_max - self._applying_bytes)
        self.applying = entries[-1].index
        self._applying_bytes += sum(map(entry_size_bytes, entries))
        # The second condition means that the limit truncated this batch, so another would not fit either.
        self._applying_paused = self._applying_bytes >= self._applying_bytes_max or self.applying < last
        return entries

    def applied_to(self, index: int, size_bytes: int) -> None:
        """Record that the entries up to `index` are applied, which frees `size_bytes` of the apply thread's limit."""
        if not self.applied <= index <= self.committed:
            raise InvariantError(f"applied {index} is out of [{self.applied}, {self.committed}]")
        self.applied = index
        if self.applying < index:
            self.applying = index
        if self._applying_bytes:
            self._applying_bytes = max(self._applying_bytes - size_bytes, 0)
            self._applying_paused = self._applying_bytes >= self._applying_bytes_max
