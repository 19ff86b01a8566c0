"""A Raft log in memory, on which tests run the state machine without a WAL."""

from nokv.cluster.raft.errors import Compacted, LogUnavailable, StorageError
from nokv.cluster.raft.storage import limit_size
from nokv.cluster.raft.types import ConfState, Entry, HardState, RaftSnapshot, SnapshotMetadata
from nokv.errors import InvariantError


class SnapshotOutOfDate(StorageError):
    """The snapshot is older than the stored one."""

    def __init__(self, message: str = "the stored snapshot is at least as new as this one") -> None:
        super().__init__(message)


class MemoryStorage:
    """A LogStorage backed by a list. Position 0 is a placeholder with the index and term before the first entry."""

    __slots__ = ("_entries", "_hard_state", "_snapshot")

    def __init__(self) -> None:
        self._hard_state = HardState()
        self._snapshot = RaftSnapshot(SnapshotMetadata())
        self._entries: list[Entry] = [Entry(0, 0)]

    # -- reads by the state machine ------------------------------------------------------------------------------------
    def initial_state(self) -> tuple[HardState, ConfState]:
        return self._hard_state, self._snapshot.metadata.conf_state

    def entries(self, lo: int, hi: int, max_size: int) -> list[Entry]:
        offset = self._entries[0].index
        if lo <= offset:
            raise Compacted
        if hi > offset + len(self._entries):
            raise LogUnavailable
        return limit_size(self._entries[lo - offset : hi - offset], max_size)

    def term(self, index: int) -> int:
        offset = self._entries[0].index
        if index < offset:
            raise Compacted
        if index - offset >= len(self._entries):
            raise LogUnavailable
        return self._entries[index - offset].term

    def last_index(self) -> int:
        return self._entries[0].index + len(self._entries) - 1

    def first_index(self) -> int:
        return self._entries[0].index + 1

    def snapshot(self) -> RaftSnapshot:
        return self._snapshot

    # -- writes by the driver ------------------------------------------------------------------------------------------
    def set_hard_state(self, hard_state: HardState) -> None:
        self._hard_state = HardState(hard_state.term, hard_state.vote, hard_state.commit)

    def append(self, entries: list[Entry]) -> None:
        """Replace the log from `entries[0].index` on. Entries that are already compacted are skipped."""
        if not entries:
            return
        first = self.first_index()
        if entries[-1].index < first:
            return
        if entries[0].index < first:
            entries = entries[first - entries[0].index :]
        position = entries[0].index - self._entries[0].index
        if position > len(self._entries):
            raise InvariantError(f"log has a hole: last index {self.last_index()}, append at {entries[0].index}")
        del self._entries[position:]
        self._entries.extend(entries)

    def apply_snapshot(self, snapshot: RaftSnapshot) -> None:
        """Replace the whole log with `snapshot`. Raises SnapshotOutOfDate."""
        if self._snapshot.metadata.index >= snapshot.metadata.index:
            raise SnapshotOutOfDate
        self._snapshot = snapshot
        self._entries = [Entry(snapshot.metadata.term, snapshot.metadata.index)]

    def create_snapshot(self, index: int, conf_state: ConfState | None, data: bytes) -> RaftSnapshot:
        """Store and return a snapshot at `index`, without changing the log. Raises SnapshotOutOfDate."""
        if index <= self._snapshot.metadata.index:
            raise SnapshotOutOfDate
        if index > self.last_index():
            raise InvariantError(f"snapshot at {index} is beyond the last index {self.last_index()}")
        if conf_state is None:
            conf_state = self._snapshot.metadata.conf_state
        self._snapshot = RaftSnapshot(SnapshotMetadata(index, self.term(index), conf_state), data)
        return self._snapshot

    def compact(self, index: int) -> None:
        """Discard the entries up to and including `index`. Raises Compacted if they were already discarded."""
        offset = self._entries[0].index
        if index <= offset:
            raise Compacted
        if index > self.last_index():
            raise InvariantError(f"compaction to {index} is beyond the last index {self.last_index()}")
        kept = self._entries[index - offset :]
        kept[0] = Entry(kept[0].term, kept[0].index)
        self._entries = kept
