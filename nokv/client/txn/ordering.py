"""Puts the changes that the regions report into commit order. Pure.

Each answer of a region says that a range is *resolved* up to a timestamp: it has no other changes up to there. A change
is released when the whole watched range is resolved up to it. Answers may overlap and repeat, so they stay valid across
splits, merges and elections.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter

from nokv.keyspace import AREA_END, AREA_START, KeyRange, disjoint
from nokv.mvcc.changes import ChangePage, RawChange

__all__ = ["ChangeOrder"]

_UNWATCHED = 1 << 64


class ChangeOrder:
    """The changes of disjoint raw `ranges` after `after_ts` that have arrived and are not released yet."""

    def __init__(self, ranges: list[KeyRange], after_ts: int) -> None:
        self.released_ts = after_ts
        """Every change up to this timestamp has been released."""
        self._starts, self._resolved = [b""], [_UNWATCHED]  # a step function from keys to timestamps
        self._pending: dict[tuple[int, bytes, bytes | None], RawChange] = {}
        for low, high in ranges:
            for at in self._steps(low, high):
                self._resolved[at] = after_ts

    def add(self, low: bytes, page: ChangePage) -> list[RawChange]:
        """Add the answer for a range that begins at `low`, and return the changes that it releases, in order."""
        for change in page.changes:
            if change.commit_ts > self.released_ts:
                self._pending[change.commit_ts, change.key, change.end] = change
        for at in self._steps(low, page.end):
            self._resolved[at] = max(self._resolved[at], page.resolved_ts)
        if (resolved_ts := min(self._resolved)) == self.released_ts:
            return []
        self.released_ts = resolved_ts
        kept = [at for at, ts in enumerate(self._resolved) if not at or ts != self._resolved[at - 1]]
        self._starts, self._resolved = [self._starts[at] for at in kept], [self._resolved[at] for at in kept]
        due = [self._pending.pop(name) for name in list(self._pending) if name[0] <= resolved_ts]
        due.sort(key=attrgetter("commit_ts", "key"))
        return [change for _, commit in groupby(due, attrgetter("commit_ts")) for change in _one_commit(list(commit))]

    def resolved_ts(self, low: bytes, high: bytes) -> int:
        """Return the timestamp up to which all of [low, high) is resolved."""
        end = bisect_left(self._starts, high) if high else len(self._starts)
        return min(self._resolved[bisect_right(self._starts, low) - 1 : end])

    def unresolved(self, timestamp: int) -> list[KeyRange]:
        """Return the ranges that are not resolved up to this timestamp."""
        steps = zip(self._starts, [*self._starts[1:], b""], self._resolved, strict=True)
        return disjoint([(low, high) for low, high, resolved_ts in steps if resolved_ts < timestamp])

    def _steps(self, low: bytes, high: bytes) -> range:
        """Make steps begin at both bounds, and return the positions of those between them."""
        return range(self._cut(low), self._cut(high) if high else len(self._starts))

    def _cut(self, key: bytes) -> int:
        at = bisect_left(self._starts, key)
        if at == len(self._starts) or self._starts[at] != key:
            self._starts.insert(at, key)
            self._resolved.insert(at, self._resolved[at - 1])
        return at


def _one_commit(changes: list[RawChange]) -> Iterator[RawChange]:
    """Yield the range deletes of a commit, joined across regions, and then the other changes that have an effect."""
    ranges: list[KeyRange] = []
    for low, high in disjoint([(change.key, change.end) for change in changes if change.end is not None]):
        if ranges and (ranges[-1][1], low) == (AREA_START, AREA_END):  # the named families lie between plain keys
            low = ranges.pop()[0]
        ranges.append((low, high))
    for low, high in ranges:
        yield RawChange(changes[0].commit_ts, low, None, high)
    for change in changes:
        is_repeated = change.value is None and any(a <= change.key and (not b or change.key < b) for a, b in ranges)
        if change.end is None and not is_repeated:
            yield change
