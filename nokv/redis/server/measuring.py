"""Measures the sizes of keys for an eviction. It reads all of their rows from a snapshot, in short steps."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from nokv._ext.base import lz4
from nokv._ext.redis.keyspace import Space, decode_head
from nokv._ext.redis.snapshot import RowsMissing
from nokv.redis.core.call import Call
from nokv.redis.server.database import SnapshotReader
from nokv.redis.storage.layout import SHORT_STRING, Pair, span
from nokv.redis.storage.sizes import HEAD_BYTES, ROW_BYTES

ROWS_AT_ONCE = 1024
"""The number of rows that one step reads, of all its keys together."""
ROWS_PER_KEY_MIN = 16
"""A step reads at least this many rows of a key, because the first page of a walk has as many."""
BYTES_PER_KEY_MAX = 1 << 20
"""A step leaves a key once it has read this much of it."""


@dataclass(slots=True)
class _Unread:
    """The rows of a key that have not been measured yet. They begin with `prefix`, and the first is at `start`."""

    place: int
    """The key's index in the result."""
    prefix: bytes
    start: bytes


@dataclass(slots=True)
class _Piece:
    """The size of some rows of a key. More rows may follow from `next_start` on, unless that is None."""

    size: int
    next_start: bytes | None


class Measurer:
    """With `compressed`, data counts with the size that LZ4 gives it. A key that compresses well then does not seem to
    free more of a directory than it does."""

    def __init__(self, read: SnapshotReader, *, compressed: bool) -> None:
        self._read = read
        self._compressed = compressed

    async def sizes(self, space: Space, heads: list[Pair], string_sizes: list[int | None]) -> list[int]:
        """Return the size of each key. `string_sizes` are the sizes before compression that the heads tell."""
        sizes: list[int] = []
        unread: deque[_Unread] = deque()
        prefix_bytes = len(space.heads)
        for (row, head), string_size in zip(heads, string_sizes, strict=True):
            if string_size is not None and not self._compressed:
                sizes.append(HEAD_BYTES + string_size)
            elif head[0] == SHORT_STRING:  # the head contains the value
                sizes.append(len(row) + self._size_of(head))
            else:
                entry = decode_head(space, row[prefix_bytes:], head)
                unread.append(_Unread(place=len(sizes), prefix=entry.rows, start=entry.rows))
                sizes.append(HEAD_BYTES + len(entry.key))
        while unread:
            count = min(len(unread), ROWS_AT_ONCE // ROWS_PER_KEY_MIN)
            keys = [unread.popleft() for _ in range(count)]
            pieces = await self._read(partial(self._next_pieces, keys))
            for key, piece in zip(keys, pieces, strict=True):
                sizes[key.place] += piece.size
                if piece.next_start is not None:
                    key.start = piece.next_start
                    unread.append(key)
        return sizes

    def _next_pieces(self, keys: list[_Unread], call: Call) -> list[_Piece]:
        pieces = []
        for key in keys:
            with suppress(RowsMissing):  # A dry run goes on, so that the rows of all keys are fetched together.
                pieces.append(self._next_piece(call, key, rows_max=ROWS_AT_ONCE // len(keys)))
        return pieces

    def _next_piece(self, call: Call, key: _Unread, rows_max: int) -> _Piece:
        _, end = span(key.prefix)
        prefix_bytes = len(key.prefix)
        rows: list[bytes] = []
        read_bytes = 0
        next_start = None
        for row, value in call.step.walk(key.start, end):
            rows.append(row[prefix_bytes:] + value)
            read_bytes += len(row) + len(value)
            if len(rows) == rows_max or read_bytes >= BYTES_PER_KEY_MAX:
                next_start = row + b"\0"
                break
        return _Piece(ROW_BYTES * len(rows) + self._size_of(b"".join(rows)), next_start)

    def _size_of(self, data: bytes) -> int:
        if not self._compressed:
            return len(data)
        return len(lz4.compress(data, room=len(data)) or data)
