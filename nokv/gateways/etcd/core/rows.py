"""The sorted rows that hold the state, overlaid with the writes that have not reached the engine yet."""

from bisect import bisect_left, insort
from collections.abc import Iterable
from itertools import islice
from typing import Protocol

from nokv._ext.cluster.etcdrows import keys_of_kinds

INSERTS_MAX = 100
"""More new keys than this are cheaper to sort than to insert."""


class Source(Protocol):
    """A database, or a snapshot of one."""

    def get(self, key: bytes, /) -> bytes | None: ...
    def scan(self, start: bytes, end: bytes, /, *, limit: int | None = None) -> Iterable[tuple[bytes, bytes]]: ...


class Rows:
    """A source plus the `pending` writes, where None marks a deletion.

    Only the `take` methods may remove keys from `pending`. A scan relies on that to find the keys that are new."""

    __slots__ = ("_ordered", "pending", "source")

    def __init__(self, source: Source) -> None:
        self.source = source
        self.pending: dict[bytes, bytes | None] = {}
        self._ordered: list[bytes] = []  # the keys that `pending` had at the last scan

    def take(self) -> dict[bytes, bytes | None]:
        """Return the pending writes, and begin again without any."""
        taken, self.pending, self._ordered = self.pending, {}, []
        return taken

    def take_except(self, kinds: bytes) -> dict[bytes, bytes | None]:
        """Like `take`, but the rows whose first byte is in `kinds` stay pending."""
        taken = self.take()
        self.pending = {key: taken.pop(key) for key in keys_of_kinds(taken, kinds)}
        return taken

    def _pending_between(self, start: bytes, end: bytes) -> list[bytes]:
        """Return the pending keys of a range in order. They are sorted only when a scan needs them."""
        ordered = self._ordered
        # A dict keeps the order of insertion, so the keys that `ordered` lacks are its last ones.
        new = list(islice(reversed(self.pending), len(self.pending) - len(ordered)))
        if len(new) > INSERTS_MAX:
            ordered += new
            ordered.sort()
        else:
            for key in new:
                insort(ordered, key)
        return ordered[bisect_left(ordered, start) : bisect_left(ordered, end)]

    def get(self, key: bytes) -> bytes | None:
        pending = self.pending
        return pending[key] if key in pending else self.source.get(key)

    def scan(self, start: bytes, end: bytes, limit: int | None = None) -> Iterable[tuple[bytes, bytes]]:
        if start >= end:
            return ()
        changed = {key: self.pending[key] for key in self._pending_between(start, end)} if self.pending else None
        if not changed:
            return self.source.scan(start, end, limit=limit)
        # Each pending write may hide one stored row, so that many more are read.
        stored = self.source.scan(start, end, limit=None if limit is None else limit + len(changed))
        merged = {**dict(stored), **changed}
        return sorted((key, value) for key, value in merged.items() if value is not None)[:limit]
