"""The durable logs of all Raft groups in this process, stored as typed records in the engine's write-ahead log.

Each write to a group must be synced before it is acknowledged. With a file for each group, a process would need one
sync per group, so all groups append to one shared log, as in TiKV's Raft Engine. The engine's Wal handles segments,
checksums and syncing. This module keeps each group's live entries in memory, so that the WAL is read only at a restart,
and tracks the segments that hold them. It is not thread-safe. docs/internals/formats/raft_log.md has the layout.

A shared log can only grow at its end and be freed in whole segments at its start. So a group replaces entries by
appending others with the same indexes, and truncates its log by appending a *mark*, a record that names the entry after
which the log starts. The invariant is that the retained segments always suffice to rebuild every group: they have its
newest mark, its newest hard state and all of its live entries. There are three kinds of mark: a *reset* discards the
whole log, a *compaction* discards the entries up to its index, and a *checkpoint* begins a rewrite of the live entries.

Saving: the records of all groups in one Ready cycle are written with at most one sync. Responses may be sent only after
that.

Recovery: records are replayed in order. Entries overwrite the log from their first index on, and a mark record says
where a log starts. A group is damaged if it has a gap, a decreasing index or term, or a commit index beyond its log.
`group` then raises Corruption, so that group cannot vote, while the others continue.

Retention: the WAL keeps the segments from `oldest_needed()` on. If a group's records are more than
`rewrite_lag_segments` behind, its mark, hard state and live entries are written again at the end, so that an idle group
does not pin old segments. Rewrites are limited to a quarter of the appended bytes. The rewrite of a long log would
stall the caller, so it waits three times as long, in which the owner can truncate the log up to `stale_index()`.

An owner that keeps applied data in the engine, such as a store, must follow these rules:

- Write the applied index in the same batch as the data. After a restart, call `group.recover_applied` before creating
  the RawNode. It refuses a log that does not reach that index.
- Compact only up to an applied index that would survive a crash (`server_api.flushed_get`).
- To install a snapshot, first publish its data durably, together with a note that the applied index came from a
  snapshot. The host then calls `save`. After a crash in between, `recover_applied(..., from_snapshot=True)` completes
  the installation.
"""

import dataclasses
import enum
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Protocol

from nokv._ext.cluster.grouplog import ENTRY_BYTES, LiveLog, append_plain
from nokv._ext.cluster.raftcodec import (
    OP_CHECKPOINT,
    OP_COMPACTED,
    OP_ENTRIES,
    OP_REMOVED,
    OP_RESET,
    RECORD_ENTRIES,
    RECORD_HARD_STATE,
    RECORD_MARK,
    RECORD_REMOVED,
)
from nokv.cluster.multiraft.wire import CODEC
from nokv.cluster.raft.types import ConfState, Entry, HardState, RaftSnapshot, SnapshotMetadata
from nokv.errors import Corruption, InvariantError, UsageError

RECORD_TYPES = {RECORD_ENTRIES, RECORD_HARD_STATE, RECORD_MARK, RECORD_REMOVED}
RETAINER = "raft"
REWRITE_SHARE = 4
"""One byte may be rewritten for this many appended bytes."""
REWRITE_CREDIT_BYTES = 1 << 20
"""This many bytes may be rewritten in addition to that share."""
REWRITE_STEP_BYTES = 4 << 20
"""No more than this is rewritten at a time, unless a single log is longer. Such a log is called *long*."""
# The age of a long log, in multiples of `rewrite_lag_segments`, at which its owner should truncate it, and at which it
# is rewritten if the owner has not.
LONG_LOG_TRUNCATE_LAGS = 2
LONG_LOG_REWRITE_LAGS = 3
NOWHERE = -1
"""Takes the place of a segment's number if there is no such segment yet."""

SaveItem = tuple[int, HardState | None, list[Entry], SnapshotMetadata | None]
"""The part of one Ready to persist: (group id, changed hard state, new entries, installed snapshot's metadata)."""


class LogPositionLike(Protocol):
    @property
    def segment(self) -> int: ...
    @property
    def offset(self) -> int: ...


class WalPort(Protocol):
    """The operations needed from the engine's Wal. `append` survives a process crash, and `sync` a power loss."""

    def append(self, record_type: int, payload: bytes, /) -> LogPositionLike: ...
    def append_many(self, records: Sequence[tuple[int, bytes]], /) -> Sequence[LogPositionLike]: ...
    def sync(self) -> None: ...
    def replay(self, types: set[int], /) -> Iterator[tuple[LogPositionLike, int, bytes]]: ...
    def retain(self, name: str, oldest_segment_needed: int | None, /) -> None: ...
    @property
    def active_segment(self) -> int: ...


class _Replayed(enum.Enum):
    """How much of a group's history recovery has seen.

    If the group's oldest records were in freed segments, the remaining ones may start anywhere, and may have gaps among
    entries that a later mark discards.
    """

    UNANCHORED = enum.auto()  # No mark leads up to the entries. If that is still so at the end, the group is damaged.
    ANCHORED = enum.auto()  # The entries start directly after a mark, but a harmless gap may still follow.
    COMPLETE = enum.auto()  # Everything since a reset or a checkpoint is there, so any gap is damage.


class GroupLog(LiveLog):
    """The log of one group, with all live entries in memory. It is a `raft.LogStorage`, created by `RaftLog.group`.

    The compiled base class has the fields that every append needs. `_entries` holds the live entries, and `_offset` and
    `_term` are the index and term of the entry before them. `_runs` says which segments hold them (`record_segment`).
    """

    __slots__ = (
        "_conf_state",
        "_log",
        "_mark_segment",
        "_newest_mark",
        "_replayed",
        "group_id",
        "is_partly_rewritten",
        "snapshot_source",
    )

    def __init__(self, log: RaftLog, group_id: int) -> None:
        self._log = log
        self.group_id = group_id
        self.snapshot_source: Callable[[], RaftSnapshot] | None = None
        """Creates the snapshot for a lagging follower, or raises SnapshotTemporarilyUnavailable.

        If it is None, the snapshot is the position at which the log starts, without data.
        """
        self.is_partly_rewritten = False
        """True if recovery has found a checkpoint that only some of the live entries follow."""
        self._hard_state = HardState()
        self._conf_state = ConfState()
        self._replayed = _Replayed.COMPLETE
        self._newest_mark: SnapshotMetadata | None = None  # in recovery, a mark that later entries may follow
        self._mark_segment = 0  # the segment of the newest mark
        self._state_segment = NOWHERE  # the segment of the newest hard state

    # -- raft.LogStorage ----------------------------------------------------------------------------------------------
    def initial_state(self) -> tuple[HardState, ConfState]:
        return dataclasses.replace(self._hard_state), self._conf_state

    def snapshot(self) -> RaftSnapshot:
        if self.snapshot_source is not None:
            return self.snapshot_source()
        return RaftSnapshot(SnapshotMetadata(self._offset, self._term, self._conf_state))

    # -- operations for the group's owner ------------------------------------------------------------------------------
    @property
    def hard_state(self) -> HardState:
        return self._hard_state

    def initialise(self, index: int, term: int, conf_state: ConfState, *, sync: bool = True) -> None:
        """Start an empty group as if a snapshot at (index, term) had been installed. Durable on return if `sync`.

        Raises UsageError if the group already has stored records.
        """
        if self.stored:
            raise UsageError(f"raft group {self.group_id} has a log already: it cannot be initialised again")
        metadata = SnapshotMetadata(index, term, conf_state)
        self._log.save([(self.group_id, HardState(term=term, vote=0, commit=index), [], metadata)], sync=sync)

    def set_conf_state(self, conf_state: ConfState) -> None:
        """Set the membership as of the applied index, before the RawNode is created. The owner must persist it."""
        self._conf_state = conf_state

    def suffix_start(self, size: int, *, after: int = 0) -> int:
        """Return the first index of the longest suffix of the log that fits in `size` bytes and follows `after`."""
        index = self.last_index() + 1
        for entry in reversed(self._entries):
            size -= ENTRY_BYTES + len(entry.data)
            if size < 0 or entry.index <= after:
                break
            index = entry.index
        return index

    def stale_index(self) -> int:
        """Return the index up to which a long log should be truncated so that it need not be rewritten, or else 0."""
        limit = self._log.segment_behind(LONG_LOG_TRUNCATE_LAGS)
        if self.live_bytes <= REWRITE_STEP_BYTES or self.oldest_segment() >= limit:
            return 0
        recent = next((start for start, segment in self._runs if segment >= limit), self.last_index() + 1)
        return max(recent - 1, self.first_index() + 1)  # If only the mark is old, any truncation replaces it.

    def recover_applied(
        self, index: int, term: int, conf_state: ConfState | None = None, *, from_snapshot: bool = False
    ) -> None:
        """After a restart, reconcile the log with the owner's data, which includes entries up to (index, term).

        The commit index is raised to `index`, because it is synced less often than the data is flushed. `from_snapshot`
        means that an installed snapshot ended at (index, term). If the process died between publishing that snapshot
        and `save`, the log is reset to start after it. In any other case, a log that ends before `index`, starts after
        it or has a different term there raises Corruption, and the group must not start.
        """
        if from_snapshot and (index > self.last_index() or index < self._offset or self.term(index) != term):
            # Finish the installation. The vote is kept unless the snapshot brings a later term.
            if index < self._offset:
                raise self._corrupt(f"the log starts after {self._offset}, the data ends at {index}")
            metadata = SnapshotMetadata(index, term, conf_state if conf_state is not None else self._conf_state)
            old = self._hard_state
            vote = old.vote if old.term >= term else 0
            hard_state = HardState(term=max(old.term, term), vote=vote, commit=max(old.commit, index))
            self._log.save([(self.group_id, hard_state, [], metadata)], sync=True)
        if index > self.last_index():
            raise self._corrupt(f"the log ends at {self.last_index()}, before the applied index {index}")
        if index < self._offset:
            raise self._corrupt(f"the log starts after {self._offset}, after the applied index {index}")
        if self.term(index) != term:
            raise self._corrupt(f"entry {index} has term {self.term(index)}, it was applied with term {term}")
        if conf_state is not None:
            self._conf_state = conf_state
        if self._hard_state.commit < index:
            self._hard_state = dataclasses.replace(self._hard_state, commit=index)

    def compact(self, index: int, conf_state: ConfState | None = None) -> bool:
        """Discard the entries up to and including `index`. Return False if they were already discarded.

        `conf_state` is the membership as of `index` or any later applied index. The record is not synced, because
        losing it is harmless.
        """
        if index <= self._offset:
            return False
        if index > self.last_index():
            raise InvariantError(f"raft group {self.group_id}: compaction to {index}, last index {self.last_index()}")
        metadata = SnapshotMetadata(index, self.term(index), conf_state or self._conf_state)
        self._log.write_mark(self, OP_COMPACTED, metadata)
        return True

    def remove(self, *, sync: bool = True) -> None:
        """Remove the group, and write a tombstone record so that recovery does not restore it."""
        self._log.remove(self.group_id, sync=sync)

    # -- operations for RaftLog ----------------------------------------------------------------------------------------
    def oldest_segment(self) -> int:
        """Return the oldest segment that is needed to recover this group."""
        oldest = self._mark_segment
        if self._state_segment != NOWHERE:
            oldest = min(oldest, self._state_segment)
        for _, segment in self._runs:
            if segment < oldest:
                oldest = segment
        return oldest

    def replay(self, op: int, metadata: SnapshotMetadata | None, state: HardState | None, entries: list[Entry]) -> None:
        """Replay one record during recovery. An inconsistency sets `damaged`, so that other groups can continue."""
        if op == OP_ENTRIES:
            self._replay_entries(entries)
        elif op == OP_COMPACTED and self._replayed is not _Replayed.COMPLETE and metadata is not None:
            self._replay_partial_mark(metadata)
        elif metadata is not None:
            self.set_mark(op, metadata)

        # A checkpoint is followed by a copy of all live entries. It is unfinished until that copy reaches the last one.
        if op == OP_CHECKPOINT:
            self.is_partly_rewritten = bool(self._entries)
        elif entries and entries[-1].index == self.last_index():
            self.is_partly_rewritten = False

        # Raft never lowers its term or commit index, and never changes a vote within a term.
        if state is not None:
            if state.term < self._hard_state.term:
                self.damage(f"the term goes back from {self._hard_state.term} to {state.term}")
            elif state.term == self._hard_state.term and self._hard_state.vote not in (0, state.vote):
                self.damage(f"two votes in term {state.term}")
            elif state.commit < self._hard_state.commit:
                self.damage(f"the commit index goes back from {self._hard_state.commit} to {state.commit}")
            self._hard_state = state

    def _replay_entries(self, entries: list[Entry]) -> None:
        """Replay a record of entries, which must be consecutive and must not leave a gap in a complete log."""
        for previous, entry in itertools.pairwise(entries):
            if entry.index != previous.index + 1 or entry.term < previous.term:
                self.damage(f"entry {entry.index} of term {entry.term} follows {previous.index} of {previous.term}")
                return
        if not entries:
            return
        first = entries[0].index
        hole = first > self.last_index() + 1
        restarts = self._replayed is _Replayed.UNANCHORED and (not self._entries or first <= self._offset)
        if self._replayed is not _Replayed.COMPLETE and (hole or restarts):
            # Some of the group's records were in freed segments, so its log restarts here. Unless the newest mark
            # reaches these entries, the term before them stays unknown until a later mark names it.
            self._clear()
            self._replayed = _Replayed.UNANCHORED
            self._offset, self._term = first - 1, 0
            mark = self._newest_mark
            if mark is not None and first <= mark.index + 1:
                self._replayed = _Replayed.ANCHORED
                self._offset, self._term = mark.index, mark.term
        elif hole:
            self.damage(f"entries {self.last_index() + 1} to {first - 1} are missing")
            return
        self.append(entries)

    def _replay_partial_mark(self, metadata: SnapshotMetadata) -> None:
        """Replay a compaction mark when some of the earlier records were in freed segments."""
        index = metadata.index
        self._conf_state = metadata.conf_state
        self._newest_mark = metadata
        if self._entries and index < self._offset:
            return  # A later mark must reach the entries. Those in between were live at the time, but no longer are.
        if self._entries and index == self._offset and self._replayed is _Replayed.UNANCHORED:
            self._term = metadata.term
        elif self._offset < index <= self.last_index() and self.term(index) != metadata.term:
            self.damage(f"entry {index} has a different term from the mark that follows it")
        self._replayed = _Replayed.ANCHORED
        self.set_mark(OP_COMPACTED, metadata)

    def check_recovered(self) -> None:
        """After the last record, mark the group as damaged if its log is incomplete or inconsistent."""
        if self._replayed is _Replayed.UNANCHORED:
            self.damage(f"no mark leads up to entry {self._offset + 1}: older segments are missing")
        elif self._hard_state.commit > self.last_index():
            self.damage(f"the log ends at {self.last_index()}, before the commit index {self._hard_state.commit}")
        elif self._entries and self._entries[0].term < self._term:
            self.damage(f"entry {self._offset + 1} has an older term than what precedes it")

    def set_mark(self, op: int, metadata: SnapshotMetadata) -> None:
        """Make the log start after `metadata.index`."""
        index = metadata.index
        # The entries after the mark stay only if the log has the marked entry, which proves that they follow it.
        may_keep = op != OP_RESET and self._replayed is not _Replayed.UNANCHORED
        if may_keep and self._offset <= index <= self.last_index() and self.term(index) == metadata.term:
            self._forget(0, index - self._offset)
            self._offset = index
            self._drop_runs_before(index + 1)
        else:
            self._clear()
        if op != OP_COMPACTED:
            self._replayed = _Replayed.COMPLETE
        self._offset, self._term = index, metadata.term
        self._conf_state = metadata.conf_state
        if op == OP_RESET and self._hard_state.commit < index:
            self._hard_state = dataclasses.replace(self._hard_state, commit=index)

    def append(self, entries: list[Entry]) -> None:
        """Add `entries`, replacing any conflicting suffix of the log. The caller has ruled out a gap."""
        # 1. Leave out the entries that a mark has discarded already.
        skip = self._offset + 1 - entries[0].index
        if skip > 0:
            entries = entries[skip:]
            if not entries:
                return

        # 2. Leave out those that the log has, as after a rewrite, and truncate it only at the first different term.
        position = entries[0].index - self._offset - 1
        live = self._entries
        if position < len(live):
            same = 0
            limit = min(len(entries), len(live) - position)
            while same < limit and live[position + same].term == entries[same].term:
                same += 1
            if same == len(entries):
                return
            entries = entries[same:]
            position += same
            if position < len(live):
                if entries[0].index <= self._hard_state.commit:
                    raise self._corrupt(f"entry {entries[0].index} is committed and cannot change")
                self._forget(position, len(live))
        live.extend(entries)
        self.live_bytes += _size(entries)

    def _forget(self, start: int, end: int) -> None:
        """Drop the live entries at the list positions [start, end)."""
        self.live_bytes -= _size(self._entries[start:end])
        del self._entries[start:end]

    def _clear(self) -> None:
        self._entries.clear()
        self._runs.clear()
        self.live_bytes = 0

    def record_segment(self, first: int, last: int, segment: int) -> None:
        """Record that the entries [first, last] are now stored in `segment`. Indexes outside the log are ignored.

        A *run* is a series of consecutive entries in one segment. `_runs` has the (first index, segment) of each.
        """
        runs = self._runs
        end = self.last_index()
        first = max(first, self._offset + 1)
        last = min(last, end)
        if first > last:
            return
        if runs and last == end:
            last_run_start, last_run_segment = runs[-1]
            if last_run_segment == segment and last_run_start <= first:
                return  # In the common case, the last run just grows.
        kept = [(start, where) for start, where in runs if start < first]
        kept.append((first, segment))
        if last < end:
            # Older entries were rewritten, and those after `last` stay where they were.
            segments_up_to_next = [where for start, where in runs if start <= last + 1]
            if segments_up_to_next:
                kept.append((last + 1, segments_up_to_next[-1]))
            kept.extend((start, where) for start, where in runs if start > last + 1)
        self._runs = kept

    def _drop_runs_before(self, first: int) -> None:
        """Forget where the entries before `first` are stored. The run that contains `first` then starts there."""
        begun = [segment for start, segment in self._runs if start <= first]
        later = [(start, segment) for start, segment in self._runs if start > first]
        if first > self.last_index():
            self._runs = []
        elif begun:
            self._runs = [(first, begun[-1]), *later]

    def mark_at(self, segment: int) -> None:
        """Record that the newest mark is stored in `segment`."""
        self._mark_segment = segment

    def state_at(self, segment: int) -> None:
        """Record that the newest hard state is stored in `segment`."""
        self._state_segment = segment

    def set_hard_state(self, hard_state: HardState) -> None:
        self._hard_state = hard_state

    def begin_partial(self) -> None:
        """Note that the group's earliest records are no longer in the WAL."""
        self._replayed = _Replayed.UNANCHORED

    def damage(self, message: str) -> None:
        """Mark the group as damaged. The first finding is kept, because later ones may only follow from it."""
        if self.damaged is None:
            self.damaged = self._corrupt(message)

    def live(self) -> tuple[SnapshotMetadata, HardState, list[Entry]]:
        """Return everything that is needed to rewrite this group."""
        return SnapshotMetadata(self._offset, self._term, self._conf_state), self._hard_state, self._entries

    def _corrupt(self, message: str) -> Corruption:
        return Corruption(
            f"raft group {self.group_id}: {message}",
            hint="this replica cannot vote: remove it from its group and add a new one",
        )


def _size(entries: list[Entry]) -> int:
    return ENTRY_BYTES * len(entries) + sum([len(entry.data) for entry in entries])


class RaftLog:
    """The logs of all groups in one Wal. Create it with `RaftLog.open`, and use it only on the host's thread."""

    def __init__(self, wal: WalPort, *, rewrite_lag_segments: int = 4) -> None:
        if rewrite_lag_segments < 1:
            raise UsageError("rewrite_lag_segments must be at least 1")
        self.retain: Callable[[str, int | None], None] = wal.retain
        """The owner may replace this with a function that leaves the removal of segments to another thread."""
        self._wal = wal
        self._groups: dict[int, GroupLog] = {}
        self._rewrite_lag_segments = rewrite_lag_segments
        self._maintained_segment = NOWHERE  # the active segment when `maintain` last finished its rewrites
        self._retained: int | None = 0  # the oldest segment that the WAL was told to keep, or None for none
        # The value of `records` at the start of the last completed sync. It begins below 0, because the records of a
        # previous process may not be synced either.
        self._synced_records = -1
        self.saves = 0
        self.syncs = 0
        self.records = 0
        self.rewrites = 0
        self.appended_bytes = 0
        self.rewritten_bytes = 0

    @classmethod
    def open(cls, wal: WalPort, *, rewrite_lag_segments: int = 4) -> RaftLog:
        """Replay all Raft records.

        A corrupt WAL raises Corruption, but an inconsistent group is only marked as damaged.
        """
        log = cls(wal, rewrite_lag_segments=rewrite_lag_segments)
        for position, record_type, payload in wal.replay(RECORD_TYPES):
            log._replay(position.segment, record_type, payload)
        for group in log._groups.values():
            group.check_recovered()
            if group.is_partly_rewritten and group.damaged is None:
                # Once older segments are freed, recovery takes a checkpoint and its entries for the whole log.
                log._rewrite(group)
        log.maintain()
        return log

    # -- groups -------------------------------------------------------------------------------------------------------
    def group(self, group_id: int) -> GroupLog:
        """Return the group's log, creating an empty one if needed. Raises Corruption if the group is damaged."""
        group = self._groups.get(group_id)
        if group is None:
            group = self._groups[group_id] = GroupLog(self, group_id)
        if group.damaged is not None:
            raise group.damaged
        return group

    def has_group(self, group_id: int) -> bool:
        """Return True if anything is stored for the group, even if it is damaged."""
        group = self._groups.get(group_id)
        return group is not None and (group.stored or group.damaged is not None)

    def group_ids(self) -> list[int]:
        return sorted(group_id for group_id in self._groups if self.has_group(group_id))

    def damaged(self) -> dict[int, Corruption]:
        return {group_id: log.damaged for group_id, log in sorted(self._groups.items()) if log.damaged is not None}

    # -- writing ------------------------------------------------------------------------------------------------------
    def save(self, items: Iterable[SaveItem], *, sync: bool) -> None:
        """Append the records of several groups, and then sync once if `sync` is true.

        After an OSError or ReadOnly, the caller must stop the process.
        """
        records_before = self.records
        items = list(items)
        position = 0
        while position < len(items):
            # Compiled code saves the items that only extend a log, and stops at the first one that does more.
            position, records, size = append_plain(
                items, position, self._groups, CODEC.encode_entries, self._wal.append
            )
            self.records += records
            self.appended_bytes += size
            if position < len(items):
                self._save_one(*items[position])
                position += 1
        self.saves += 1
        if sync:
            self.sync()
        wrote = self.records > records_before
        if self._wal.active_segment != self._maintained_segment or (wrote and self._retained is None):
            self.maintain()

    def _save_one(
        self, group_id: int, hard_state: HardState | None, entries: list[Entry], metadata: SnapshotMetadata | None
    ) -> None:
        """Save an item of any kind, such as a snapshot, a group's first record, or entries that replace others."""
        group = self.group(group_id)
        if metadata is None and not group.stored:
            # A group's first record is always a reset, by which recovery knows that no earlier record is missing.
            _, conf_state = group.initial_state()
            metadata = SnapshotMetadata(index=0, term=0, conf_state=conf_state)
        if metadata is not None:
            group.mark_at(self._append(*CODEC.encode_mark(OP_RESET, group_id, metadata)))
            group.set_mark(OP_RESET, metadata)
            group.stored = True
        if entries and entries[0].index > group.last_index() + 1:
            raise InvariantError(
                f"raft group {group_id}: append at {entries[0].index}, the log ends at {group.last_index()}"
            )
        segments = []
        for record_type, payload in CODEC.encode_entries(group_id, hard_state, entries):
            segments.append(self._append(record_type, payload))
        if entries:
            group.append(entries)
            # The records may span segments. Naming the oldest for all entries keeps every one of them.
            group.record_segment(entries[0].index, entries[-1].index, segments[0])
        if hard_state is not None:
            group.set_hard_state(hard_state)
            group.state_at(segments[-1])

    def _append(self, record_type: int, payload: bytes) -> int:
        """Append one record, and return the number of its segment."""
        segment = self._wal.append(record_type, payload).segment
        self.records += 1
        self.appended_bytes += len(payload)
        return segment

    def sync(self) -> None:
        """Make all saved records survive a power loss. Unlike the other methods, this may run on another thread."""
        records = self.records  # A record is counted only after its append, so the sync covers all of these.
        self._wal.sync()
        self._synced_records = records
        self.syncs += 1

    def write_mark(self, group: GroupLog, op: int, metadata: SnapshotMetadata) -> None:
        """Append a mark without a sync, and make the group's log start after it."""
        position = self._wal.append(*CODEC.encode_mark(op, group.group_id, metadata))
        self.records += 1
        group.set_mark(op, metadata)
        group.mark_at(position.segment)
        group.stored = True
        if self._retained is None:
            self.maintain()

    def remove(self, group_id: int, *, sync: bool = True) -> None:
        """Remove the group, even if it is damaged, and write a tombstone so that recovery does not restore it."""
        group = self._groups.pop(group_id, None)
        if group is not None and (group.stored or group.damaged is not None):
            self._wal.append(*CODEC.encode_removed(group_id))
            self.records += 1
            if sync:
                self.sync()

    # -- retention ----------------------------------------------------------------------------------------------------
    def oldest_needed(self) -> int | None:
        """Return the oldest WAL segment that any group needs, or None if nothing is stored."""
        return min((group.oldest_segment() for group in self._groups.values() if group.stored), default=None)

    def segment_behind(self, lags: int) -> int:
        """Return the segment that is `lags` times `rewrite_lag_segments` older than the active one."""
        return self._wal.active_segment - lags * self._rewrite_lag_segments

    def maintain(self) -> None:
        """Rewrite lagging groups, and tell the WAL which segments are still needed.

        This is called when a segment fills up. It is also called when the first group is stored, because the engine
        frees segments that are not retained, for example when it closes.
        """
        # 1. Rewrite the lagging groups, the oldest first, as far as the allowance and the size of one step permit.
        limit = self.segment_behind(1)
        rewritten_before = self.rewritten_bytes
        finished = True
        lagging = [
            group
            for group in self._groups.values()
            if group.stored and not group.damaged and group.oldest_segment() < limit
        ]
        for group in sorted(lagging, key=GroupLog.oldest_segment):
            credit = REWRITE_CREDIT_BYTES + self.appended_bytes // REWRITE_SHARE - self.rewritten_bytes
            is_long = group.live_bytes > REWRITE_STEP_BYTES
            awaits_truncation = is_long and group.oldest_segment() >= self.segment_behind(LONG_LOG_REWRITE_LAGS)
            if group.live_bytes > credit or awaits_truncation:
                break  # This group pins the segments that rewriting the others would free.
            step_bytes = self.rewritten_bytes - rewritten_before
            if step_bytes and step_bytes + group.live_bytes > REWRITE_STEP_BYTES:
                finished = False  # The next save continues.
                break
            self._rewrite(group)
        self._maintained_segment = self._wal.active_segment if finished else NOWHERE

        # 2. Release the segments that no group needs.
        oldest = self.oldest_needed()
        if any(group.damaged for group in self._groups.values()):
            oldest = 0  # Keep all segments for diagnosis until `remove` is called.
        if self._synced_records < self.records and oldest != self._retained:
            self.sync()  # A mark or rewrite must be durable before it frees any segment.
        self._retained = oldest
        self.retain(RETAINER, oldest)

    def _rewrite(self, group: GroupLog) -> None:
        """Append a checkpoint of the group and a copy of its live entries, so that it needs no older segment."""
        metadata, hard_state, entries = group.live()
        records = [CODEC.encode_mark(OP_CHECKPOINT, group.group_id, metadata, hard_state)]
        records.extend(CODEC.encode_entries(group.group_id, None, entries))
        positions = self._wal.append_many(records)
        self.records += len(records)
        self.rewrites += 1
        group.is_partly_rewritten = False
        self.rewritten_bytes += sum(len(payload) for _, payload in records)
        group.mark_at(positions[0].segment)
        group.state_at(positions[0].segment)
        if entries:
            group.record_segment(entries[0].index, entries[-1].index, positions[1].segment)

    # -- recovery -----------------------------------------------------------------------------------------------------
    def _replay(self, segment: int, record_type: int, payload: bytes) -> None:
        """Apply one record of the WAL to its group, and note that `segment` holds it."""
        group_id, op, metadata, hard_state, entries = CODEC.decode_record(record_type, payload)
        if op == OP_REMOVED:
            self._groups.pop(group_id, None)
            return
        group = self._groups.get(group_id)
        if group is None:
            group = self._groups[group_id] = GroupLog(self, group_id)
            group.stored = True
            if op != OP_RESET:
                group.begin_partial()
        if group.damaged is not None:
            return  # Ignore its records until a tombstone.
        try:
            group.replay(op, metadata, hard_state, entries)
        except Corruption as error:
            group.damaged = error
            return
        if metadata is not None:
            group.mark_at(segment)
        if hard_state is not None:
            group.state_at(segment)
        if entries:
            group.record_segment(entries[0].index, entries[-1].index, segment)
