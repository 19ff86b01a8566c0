"""Values of any size in one family, for the adapters of LangGraph and zarr. It uses only the public API.

A cluster's transaction takes values of up to 8 MiB, and no store can read a part of a value. So each value is stored
in pieces, with its size in a separate row:

    ("size", *key)          the size in bytes
    ("data", *key, number)  a piece. All but the last have PIECE_BYTES, and an empty value has one empty piece

A listing therefore reads only sizes, and a byte range only its pieces. Writes are part of a transaction, and one scan
is consistent, so a reader never sees pieces of two values.
"""

from collections.abc import Iterator
from copy import copy
from itertools import groupby
from operator import itemgetter
from typing import Any, Self

__all__ = ["Blobs", "Key"]

Key = tuple[Any, ...]

PIECE_BYTES = 128 << 10
"""The size of a piece. It is a part of the stored layout, so it must never change."""
_SIZE, _DATA = "size", "data"
_PIECES_MAX = 1 << 62


class Blobs:
    """The values in `family`, a family of any blocking handle. Their keys are tuples of `key_types`."""

    def __init__(self, family: Any, *key_types: type) -> None:
        self._sizes = family.typed(key=(str, *key_types), value=int)
        self._pieces = family.typed(key=(str, *key_types, int), value=bytes)

    def within(self, handle: object) -> Self:
        """Return the same values as a transaction or a snapshot sees them."""
        view = copy(self)
        view._sizes, view._pieces = self._sizes.within(handle), self._pieces.within(handle)
        return view

    def size(self, key: Key) -> int | None:
        size: int | None = self._sizes.get((_SIZE, *key))
        return size

    def sizes(
        self, start: Key, end: Key | None = None, *, reverse: bool = False, limit: int | None = None
    ) -> Iterator[tuple[Key, int]]:
        """Yield the keys in [start, end) with their sizes. Without `end`, yield those that begin with `start`."""
        bounds = {"prefix": (_SIZE, *start)} if end is None else {"start": (_SIZE, *start), "end": (_SIZE, *end)}
        return ((key[1:], size) for key, size in self._sizes.scan(**bounds, reverse=reverse, limit=limit))

    def items(self, start: Key, end: Key | None = None, *, reverse: bool = False) -> Iterator[tuple[Key, bytes]]:
        """Yield the keys that `sizes` lists for the same bounds, with their values."""
        bounds = {"prefix": (_DATA, *start)} if end is None else {"start": (_DATA, *start), "end": (_DATA, *end)}
        rows = self._pieces.scan(**bounds, reverse=reverse)
        pieces = ((tuple(key), piece) for (_kind, *key, _number), piece in rows)
        for key, of_key in groupby(pieces, itemgetter(0)):
            found = [piece for _, piece in of_key]
            yield key, b"".join(reversed(found) if reverse else found)

    def read(self, key: Key, start: int = 0, stop: int | None = None) -> bytes | None:
        """Return `value[start:stop]`, or None if the key is missing. Neither bound may be negative."""
        first = start // PIECE_BYTES
        end = _PIECES_MAX if stop is None else max(first + 1, _piece_count(stop))
        pieces = [piece for _, piece in self._pieces.scan(start=(_DATA, *key, first), end=(_DATA, *key, end))]
        if not pieces:  # The key is missing, or `start` is beyond its last piece.
            return None if first == 0 or self.size(key) is None else b""
        skipped = first * PIECE_BYTES
        return b"".join(pieces)[start - skipped : None if stop is None else max(0, stop - skipped)]

    def write(self, key: Key, value: bytes) -> None:
        """Store a value. Call this within a transaction."""
        count = _piece_count(len(value))
        self._delete_pieces(key, count)
        for number in range(count):
            self._pieces.put((_DATA, *key, number), value[number * PIECE_BYTES : (number + 1) * PIECE_BYTES])
        self._sizes.put((_SIZE, *key), len(value))

    def delete(self, key: Key) -> None:
        """Delete a value if it exists. Call this within a transaction."""
        self._delete_pieces(key, 0)
        self._sizes.delete((_SIZE, *key))

    def delete_range(self, start: Key, end: Key | None = None) -> None:
        """Delete the values that `sizes` lists for the same bounds. Call this within a transaction."""
        for view, kind in ((self._sizes, _SIZE), (self._pieces, _DATA)):
            if end is None:
                view.delete_range(prefix=(kind, *start))
            else:
                view.delete_range((kind, *start), (kind, *end))

    def _delete_pieces(self, key: Key, first: int) -> None:
        """Delete the pieces of the stored value from number `first` on."""
        size = self.size(key)
        for number in () if size is None else range(first, _piece_count(size)):
            self._pieces.delete((_DATA, *key, number))


def _piece_count(size: int) -> int:
    return max(1, (size + PIECE_BYTES - 1) // PIECE_BYTES)
