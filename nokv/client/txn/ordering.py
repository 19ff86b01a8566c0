"""Puts the changes that the regions report into commit order. Pure.

Each answer of a region says that a range is *resolved* up to a timestamp: it has no other changes up to there. A change
is released when the whole watched range is resolved up to it. Answers may overlap and repeat, so they stay valid across
splits, merges and elections.

Only the ranges that keep the oldest change back are asked for more, so about one page of each region waits here. A
commit that is too large for that is fetched and released in the order of its keys.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field
from heapq import heappop, heappush
from operator import attrgetter

from nokv.cluster.keyspace import AREA_END, AREA_START, KeyRange, disjoint, intersection
from nokv.cluster.mvcc.changes import ChangePage, RawChange

CHANGE_BYTES = 200  # the memory of a change beside its key and value
COMMIT_BYTES_MAX = 8 << 20
"""A commit whose changes take more memory than this is released in parts."""

_UNWATCHED = 1 << 64
"""The resolved timestamp of keys outside the watched ranges. It is above all others, so they keep nothing back."""


@dataclass(slots=True)
class _Commit:
    changes: list[RawChange] = field(default_factory=list)
    size_bytes: int = 0
    """The size of all its changes that have arrived, including those that were released."""


class ChangeOrder:
    """The changes of disjoint raw `ranges` after `after_ts` that have arrived and are not released yet."""

    def __init__(self, ranges: list[KeyRange], after_ts: int) -> None:
        self.released_ts = after_ts
        """Every change up to this timestamp has been released."""
        # The key space is divided into segments. Each has its first key, and the timestamp up to which it is resolved.
        self._starts, self._resolved = [b""], [_UNWATCHED]
        self._commits: dict[int, _Commit] = {}  # by timestamp, all above `released_ts`
        self._timestamps: list[int] = []  # the keys of `_commits`, as a heap
        for low, high in ranges:
            for index in self._segments(low, high):
                self._resolved[index] = after_ts

    def add(self, low: bytes, high: bytes, page: ChangePage) -> list[RawChange]:
        """Add the answer for the range [low, high), and return the changes that it releases, in order."""
        # 1. Keep the new changes, and record how far the keys of the page are resolved.
        segments = self._segments(low, page.end)
        for change in page.changes:
            if change.commit_ts <= page.resolved_ts:  # a later one comes again
                self._add_if_new(change, segments)
        if page.end != high and page.resolved_ts > self.released_ts:
            self._commit_at(page.resolved_ts)  # so that the rest of the range is asked for next
        for index in segments:
            self._resolved[index] = max(self._resolved[index], page.resolved_ts)

        # 2. Release the commits up to which every segment is resolved now.
        released: list[RawChange] = []
        if (resolved_ts := min(self._resolved)) > self.released_ts:
            self.released_ts = resolved_ts
            self._join_segments()
            while self._timestamps and self._timestamps[0] <= resolved_ts:
                released += _one_commit(self._commits.pop(heappop(self._timestamps)).changes)

        # 3. Of a commit that is too large to wait here, release the keys that have arrived in order.
        if self.is_within_large_commit:
            self._join_segments()
            released += self._release_first_keys()
        return released

    def _add_if_new(self, change: RawChange, segments: range) -> None:
        """Keep the change, or those parts of a range delete, whose keys are not resolved up to it yet."""
        if change.end is None:  # a change of one key
            segment = bisect_right(self._starts, change.key) - 1
            if self._resolved[segment] < change.commit_ts:
                self._keep(change)
            return
        for index in segments:
            end = self._starts[index + 1] if index + 1 < len(self._starts) else b""
            common = intersection(self._starts[index], end, change.key, change.end)
            if common and self._resolved[index] < change.commit_ts:
                low, high = common
                self._keep(RawChange(change.commit_ts, low, value=None, end=high))

    def _keep(self, change: RawChange) -> None:
        commit = self._commit_at(change.commit_ts)
        commit.changes.append(change)
        commit.size_bytes += CHANGE_BYTES + len(change.key) + len(change.value or b"")

    def _commit_at(self, timestamp: int) -> _Commit:
        """Return the waiting commit with this timestamp, after creating an empty one if there is none."""
        commit = self._commits.get(timestamp)
        if commit is None:
            commit = self._commits[timestamp] = _Commit()
            heappush(self._timestamps, timestamp)
        return commit

    @property
    def is_within_large_commit(self) -> bool:
        """True if the next commit is released in parts. Only the first of the `next_ranges` should be fetched then."""
        # Its parts can go out only when nothing can come before it, that is, if it has the very next timestamp.
        commit = self._commits.get(self.released_ts + 1)
        return commit is not None and commit.size_bytes > COMMIT_BYTES_MAX

    def _release_first_keys(self) -> Iterator[RawChange]:
        """Release the changes of the next commit that are below the first key which is not resolved up to it."""
        commit = self._commits[self.released_ts + 1]
        unresolved_key = self._starts[self._resolved.index(self.released_ts)]
        first = [change for change in commit.changes if change.key < unresolved_key]
        commit.changes = [change for change in commit.changes if change.key >= unresolved_key]
        return _one_commit(first)

    def next_ranges(self, wanted_ts: int) -> list[KeyRange]:
        """Return the ranges to fetch on the way to `wanted_ts`: those that keep the oldest waiting change back."""
        if not self._timestamps or wanted_ts < self._timestamps[0]:
            return self.unresolved(wanted_ts)
        oldest_ts = self._timestamps[0]
        if self._commits[oldest_ts].size_bytes > COMMIT_BYTES_MAX and self.released_ts < oldest_ts - 1:
            return self.unresolved(oldest_ts - 1)  # fetch no more of it until its parts can be released
        return self.unresolved(oldest_ts)

    def resolved_ts(self, low: bytes, high: bytes) -> int:
        """Return the timestamp up to which all of [low, high) is resolved."""
        end = bisect_left(self._starts, high) if high else len(self._starts)
        return min(self._resolved[bisect_right(self._starts, low) - 1 : end])

    def unresolved(self, timestamp: int) -> list[KeyRange]:
        """Return the ranges that are not resolved up to this timestamp."""
        segments = zip(self._starts, [*self._starts[1:], b""], self._resolved, strict=True)
        return disjoint([(low, high) for low, high, resolved_ts in segments if resolved_ts < timestamp])

    def _join_segments(self) -> None:
        """Join adjacent segments that are resolved up to the same timestamp."""
        kept = [index for index, ts in enumerate(self._resolved) if not index or ts != self._resolved[index - 1]]
        if len(kept) == len(self._resolved):
            return
        self._starts = [self._starts[index] for index in kept]
        self._resolved = [self._resolved[index] for index in kept]

    def _segments(self, low: bytes, high: bytes) -> range:
        """Make segments begin at both bounds, and return the positions of those between them."""
        return range(self._cut(low), self._cut(high) if high else len(self._starts))

    def _cut(self, key: bytes) -> int:
        """Make a segment begin at `key`, and return its position."""
        index = bisect_left(self._starts, key)
        if index == len(self._starts) or self._starts[index] != key:
            self._starts.insert(index, key)
            self._resolved.insert(index, self._resolved[index - 1])
        return index


def _one_commit(changes: list[RawChange]) -> Iterator[RawChange]:
    """Yield the range deletes of a commit, joined across regions, and then the other changes that have an effect."""
    if len(changes) == 1:
        yield changes[0]
        return
    changes.sort(key=attrgetter("key"))
    parts = disjoint([(change.key, change.end) for change in changes if change.end is not None])
    ranges: list[KeyRange] = []
    for low, high in parts:
        # The named families lie in [AREA_START, AREA_END), between the plain keys. A delete of plain keys leaves them
        # out, so its two halves are joined again.
        if ranges and low == AREA_END:
            earlier_low, earlier_high = ranges[-1]
            if earlier_high == AREA_START:
                ranges.pop()
                low = earlier_low
        ranges.append((low, high))
    for low, high in ranges:
        yield RawChange(changes[0].commit_ts, low, value=None, end=high)

    # The delete of a single key has no effect of its own if a range delete of the commit covers it.
    for change in changes:
        key = change.key
        is_repeated = change.value is None and any(low <= key and (not high or key < high) for low, high in parts)
        if change.end is None and not is_repeated:
            yield change
