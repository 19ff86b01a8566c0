"""The writes of one transaction to one family, until its commit. Directories and clusters use the same buffer.

A dict holds the writes. Their order is made only when a scan or a range delete asks for it, and is kept from then on,
so a transaction that only gets and puts never sorts, and a short scan does not depend on how much was written.

A scan shows the writes that came before it. Rather than copy them, it keeps the old value of each key that is written
while it is open.

That view of the pending writes, as they were when a scan began, is a *walk*.
"""

from __future__ import annotations

import weakref
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from operator import itemgetter
from typing import Any, Generic, TypeVar

from nokv.api.types import Range

__all__ = ["ABSENT", "PAUSE", "PendingWrites", "Walk", "merge"]

ABSENT: Any = object()
"""Returned instead of a value if the transaction has not written the key."""
PAUSE: Any = object()
"""In the place of a stored pair: the reader must fetch the next page from the cluster before it continues."""

_Expiry = TypeVar("_Expiry")
"""The form of expiry times, which the buffer only keeps. In a directory it is the Unix time in milliseconds."""

INSERTS_MAX = 16  # new keys that are inserted one by one; more are merged by a sort


class PendingWrites(Generic[_Expiry]):
    """The writes of a transaction that has not committed.

    `values` has None for a deleted key. `erased` has the deleted ranges, in order and disjoint; a key that was
    written after them is in `values`."""

    __slots__ = ("_fresh", "_keys", "_walks", "erased", "expiries", "values")

    def __init__(self) -> None:
        self.values: dict[bytes, bytes | None] = {}
        self.expiries: dict[bytes, _Expiry] = {}
        self.erased: list[Range] = []
        self._keys: list[bytes] = []  # of `values`, in order, without those in `_fresh`
        self._fresh: list[bytes] = []  # the keys that were added since the last sort
        self._walks: list[weakref.ref[Walk]] = []  # a walk is open until its scan drops it

    def get(self, key: bytes) -> bytes | None:
        """Return the value that was written, None if the key was deleted, and otherwise ABSENT."""
        value: bytes | None = self.values.get(key, ABSENT)
        if value is ABSENT and self.erased and _covering(self.erased, key) is not None:
            return None
        return value

    def write(self, key: bytes, value: bytes | None, expiry: _Expiry | None = None) -> None:
        """Put a value, or delete the key if `value` is None."""
        old = self.values.get(key, ABSENT)
        if self._walks:
            for walk in self._open_walks():
                walk.before.setdefault(key, old)
        if old is ABSENT:
            self._fresh.append(key)
        self.values[key] = value
        if expiry is not None:
            self.expiries[key] = expiry
        elif self.expiries:
            self.expiries.pop(key, None)

    def erase(self, first: bytes, last: bytes | None) -> None:
        """Delete first <= key < last. None as `last` means no upper bound."""
        self._sort_fresh_keys()
        # 1. Drop the pending writes of the range.
        walks = self._open_walks()
        if walks:  # running scans keep their old lists
            self._keys, self.erased = list(self._keys), list(self.erased)
        keys, erased = self._keys, self.erased
        inside = slice(bisect_left(keys, first), len(keys) if last is None else bisect_left(keys, last))
        for key in keys[inside]:
            for walk in walks:
                walk.before.setdefault(key, self.values[key])
            del self.values[key]
            self.expiries.pop(key, None)
        del keys[inside]

        # 2. Insert the range in place of erased[low:high], which are those that it overlaps or touches.
        low = bisect_left(erased, first, key=_FIRST)
        high = len(erased) if last is None else bisect_right(erased, last, key=_FIRST)
        if low:  # The previous range may reach this one.
            start, end = erased[low - 1]
            if end is None or end >= first:
                low, first = low - 1, start
        if low < high and last is not None:  # The last of the replaced ranges may reach further.
            _, end = erased[high - 1]
            last = None if end is None else max(last, end)
        erased[low:high] = [(first, last)]

    def walk(self, first: bytes, last: bytes | None, reverse: bool) -> Walk:
        """Return the writes up to now in first <= key < last (None: open)."""
        self._sort_fresh_keys()
        walk = Walk(self._keys, self.values, self.erased, (first, last), reverse)
        self._walks = [*map(weakref.ref, self._open_walks()), weakref.ref(walk)]
        return walk

    def _open_walks(self) -> list[Walk]:
        """Return the walks that are still in use. If there are none, forget the references, which speeds up `write`."""
        walks = [walk for reference in self._walks if (walk := reference()) is not None]
        if not walks:
            self._walks = []
        return walks

    def _sort_fresh_keys(self) -> None:
        if len(self._fresh) > INSERTS_MAX:
            self._keys.extend(self._fresh)
            self._keys.sort()
        else:
            for key in self._fresh:
                insort(self._keys, key)
        self._fresh.clear()


class Walk:
    """The pending writes of a range, as they were when a scan began."""

    __slots__ = ("__weakref__", "_erased", "_keys", "_range", "_reverse", "_values", "before")

    def __init__(
        self, keys: list[bytes], values: dict[bytes, bytes | None], erased: list[Range], bounds: Range, reverse: bool
    ) -> None:
        self._keys = keys
        self._values = values
        self._erased = erased
        self._range = bounds
        self._reverse = reverse
        self.before: dict[bytes, bytes | None] = {}  # the old values of the keys that were written since

    def __iter__(self) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the pending writes of the range in order, with None as the value of a delete.

        Each step searches its key again, because later scans insert keys into the same list.
        """
        keys, (first, last) = self._keys, self._range
        if self._reverse:
            index = (len(keys) if last is None else bisect_left(keys, last)) - 1
        else:
            index = bisect_left(keys, first)
        while 0 <= index < len(keys) and (key := keys[index]) >= first and (last is None or key < last):
            value = self._values.get(key, ABSENT)
            value = self.before.get(key, value)
            if value is not ABSENT:
                yield key, value
            index = bisect_left(keys, key) - 1 if self._reverse else bisect_right(keys, key)

    def erased_around(self, key: bytes) -> Range | None:
        """Return the deleted range that holds `key`, or None."""
        return _covering(self._erased, key) if self._erased else None


_FIRST = itemgetter(0)


def _covering(ranges: list[Range], key: bytes) -> Range | None:
    """Return the range that holds `key`, or None. `ranges` are in order and disjoint."""
    index = bisect_right(ranges, key, key=_FIRST) - 1  # the last range that begins at or before `key`
    if index < 0:
        return None
    _, end = ranges[index]
    return ranges[index] if end is None or key < end else None


def merge(
    stored: Iterator[tuple[bytes, bytes]], own: Iterator[tuple[bytes, bytes | None]], reverse: bool
) -> Iterator[tuple[bytes, bytes | None]]:
    """Merge two ordered streams. For a key that is in both, `own` wins. A value of None means deleted."""
    ours = next(own, None)
    for pair in stored:
        if pair is PAUSE:
            yield pair
            continue
        key, _ = pair
        # Own writes that come before the stored key go first. `ours[0]` is the key of the next own write.
        while ours is not None and (ours[0] > key if reverse else ours[0] < key):
            yield ours
            ours = next(own, None)
        if ours is not None and ours[0] == key:
            yield ours
            ours = next(own, None)
        else:
            yield pair
    if ours is not None:
        yield ours
        yield from own
