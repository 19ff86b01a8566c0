"""The interface through which the state machine reads the stable log.

Its methods are called in the middle of a step, so they must be synchronous and as fast as memory. Only the driver
writes to the storage, between `ready` and `advance`. It is used by one thread.
"""

from typing import Protocol

from nokv.cluster.raft.types import ConfState, Entry, HardState, RaftSnapshot

_OVERHEAD_BYTES_MAX = 32
"""`entry_size_bytes` adds at most this much to the length of an entry's data."""


def entry_size_bytes(entry: Entry) -> int:
    """Return the size of an entry for the purpose of size limits, which is its size as a protobuf message.

    etcd-io/raft counts the same way, and its test cases depend on where a batch ends.
    """
    # Each field takes one byte for its tag, and a varint takes one byte for every 7 bits.
    size = 2 + (entry.term.bit_length() + 6) // 7 + (entry.index.bit_length() + 6) // 7  # two tags and two varints
    if entry.kind:
        size += 2  # a tag and one byte; the default kind, 0, is left out
    # The data has a tag and its length before it, and is left out if it is empty.
    length = len(entry.data)
    return size + 1 + (length.bit_length() + 6) // 7 + length if length else size


def limit_size(entries: list[Entry], max_size: int) -> list[Entry]:
    """Return the longest prefix of `entries` that fits in `max_size` bytes, but at least one entry.

    Without that exception, one entry above the limit would stop replication forever.
    """
    if len(entries) < 2:
        return entries

    # Most batches are far below the limit, which a cheap upper bound shows without computing exact sizes.
    total = _OVERHEAD_BYTES_MAX * len(entries)
    for entry in entries:
        total += len(entry.data)
    if total <= max_size:
        return entries

    total = 0
    for position, entry in enumerate(entries):
        total += entry_size_bytes(entry)
        if total > max_size and position > 0:
            return entries[:position]
    return entries


class LogStorage(Protocol):
    """The stable log of one group: the entries from `first_index()` to `last_index()`, and the term before them."""

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the stored term, vote and commit index, and the membership with which the member starts."""
        ...

    def entries(self, lo: int, hi: int, max_size: int) -> list[Entry]:
        """Return the entries [lo, hi), limited to `max_size` bytes but at least one.

        Raises Compacted or LogUnavailable if the log does not have them.
        """
        ...

    def term(self, index: int) -> int:
        """Return the term at `index`. Raises Compacted or LogUnavailable outside [first_index - 1, last_index]."""
        ...

    def last_index(self) -> int: ...
    def first_index(self) -> int: ...

    def snapshot(self) -> RaftSnapshot:
        """Return the newest snapshot, which reaches at least first_index - 1. Raises SnapshotTemporarilyUnavailable."""
        ...
