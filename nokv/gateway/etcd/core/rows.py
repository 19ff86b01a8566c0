"""The sorted rows that hold the state, with the writes that the engine has not been given yet."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

__all__ = ["Rows", "Source"]


class Source(Protocol):
    """A database, or a snapshot of one."""

    def get(self, key: bytes, /) -> bytes | None: ...
    def scan(self, start: bytes, end: bytes, /, *, limit: int | None = None) -> Iterable[tuple[bytes, bytes]]: ...


class Rows:
    """Reads see `pending`, where None is a deleted row. The owner writes `pending` as one batch and then clears it."""

    __slots__ = ("pending", "source")

    def __init__(self, source: Source) -> None:
        self.source = source
        self.pending: dict[bytes, bytes | None] = {}

    def get(self, key: bytes) -> bytes | None:
        pending = self.pending
        return pending[key] if key in pending else self.source.get(key)

    def scan(self, start: bytes, end: bytes, limit: int | None = None) -> Iterable[tuple[bytes, bytes]]:
        if start >= end:
            return ()
        changed = {key: value for key, value in self.pending.items() if start <= key < end}
        if not changed:
            return self.source.scan(start, end, limit=limit)
        stored = self.source.scan(start, end, limit=None if limit is None else limit + len(changed))
        merged = {**dict(stored), **changed}
        return sorted((key, value) for key, value in merged.items() if value is not None)[:limit]
