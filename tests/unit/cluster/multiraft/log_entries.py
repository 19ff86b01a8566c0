"""Entries and a membership for a Raft log."""

from nokv.cluster.raft.types import ConfState, Entry, EntryKind

CONF = ConfState(voters=(1, 2, 3))


def entries(first: int, last: int, term: int, size: int = 8) -> list[Entry]:
    return [Entry(term, i, EntryKind.NORMAL, bytes([i % 251]) * size) for i in range(first, last + 1)]
