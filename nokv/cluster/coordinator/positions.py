"""The positions of watchers, each of which keeps the old versions of its own range of keys. Pure.

A watcher's *position* is the timestamp up to which it has read the changes. A *hold* keeps the versions of a timestamp
for a limited time, and its *owner* is the client that has asked for it. Holds of nearby timestamps share a *bucket*,
which the caller chooses. A range with an empty upper bound reaches to the last key.
"""

from itertools import pairwise

from nokv.api.arguments import successor
from nokv.cluster.control import RangeHistory
from nokv.cluster.keyspace import KeyRange

RANGES_MAX = 128
"""Maximum number of ranges. Beyond it, the most similar neighbours are joined, with the keys between them."""
BOUND_BYTES_MAX = 128
"""A range with a longer bound is widened, because every heartbeat carries all ranges."""
OWNED_MAX = 512
"""Beyond this many entries in one `Holds`, new holds have no owner. They cannot be released, and only run out."""


class Holds:
    """Timestamps that are held for a time.

    Those of one bucket and owner count as the oldest of them, until the last one ends. The owner "" is anonymous.
    """

    __slots__ = ("_buckets", "_oldest")

    def __init__(self) -> None:
        self._buckets: dict[tuple[int, str], tuple[int, int]] = {}  # (bucket, owner) -> (timestamp, end of the hold)
        self._oldest: tuple[int, int] | None = None  # the entry with the lowest timestamp, whose hold may have ended

    def add(self, bucket: int, timestamp: int, until_ns: int, owner: str) -> None:
        """Hold `timestamp` at least until `until_ns`."""
        key = (bucket, owner)
        if owner and len(self._buckets) >= OWNED_MAX and key not in self._buckets:
            key = (bucket, "")
        oldest, known_until_ns = self._buckets.get(key, (timestamp, 0))
        bucket_ts = min(oldest, timestamp)
        held = self._buckets[key] = (bucket_ts, max(known_until_ns, until_ns))
        oldest_ts, _ = self._oldest or held
        if bucket_ts <= oldest_ts:
            self._oldest = held

    def include(self, other: Holds) -> None:
        """Add all holds of `other`."""
        for (bucket, owner), (timestamp, until_ns) in other._buckets.items():
            self.add(bucket, timestamp, until_ns, owner)

    def release(self, owner: str) -> None:
        self._buckets = {(bucket, other): held for (bucket, other), held in self._buckets.items() if other != owner}
        self._oldest = min(self._buckets.values(), default=None)

    def oldest(self, now_ns: int) -> int | None:
        """Return the oldest timestamp that is still held, or None."""
        if self._oldest is None:
            return None
        timestamp, until_ns = self._oldest
        if until_ns > now_ns:
            return timestamp
        self.drop_ended(now_ns)
        return self.oldest(now_ns)  # no hold that is left has ended

    def drop_ended(self, now_ns: int) -> None:
        self._buckets = {key: (oldest, end_ns) for key, (oldest, end_ns) in self._buckets.items() if end_ns > now_ns}
        self._oldest = min(self._buckets.values(), default=None)


class Positions:
    """The holds of watchers, by key range. A range may be widened, which only keeps more versions than needed."""

    def __init__(self) -> None:
        self._ranges: dict[KeyRange, Holds] = {}

    def add(self, low: bytes, high: bytes, bucket: int, timestamp: int, until_ns: int, owner: str) -> None:
        """Hold a position for the keys of [low, high). Long bounds are cut so that the range only grows."""
        if high and high <= low:
            return
        if len(high) > BOUND_BYTES_MAX:
            high = successor(high[:BOUND_BYTES_MAX]) or b""
        self._ranges.setdefault((low[:BOUND_BYTES_MAX], high), Holds()).add(bucket, timestamp, until_ns, owner)
        if len(self._ranges) > RANGES_MAX:
            self._join_neighbours()

    def release(self, owner: str) -> None:
        for holds in self._ranges.values():
            holds.release(owner)

    def current(self, now_ns: int) -> list[RangeHistory]:
        """Return the oldest position in each range. The ranges may overlap."""
        positions = []
        for (low, high), holds in list(self._ranges.items()):
            if (oldest := holds.oldest(now_ns)) is None:
                del self._ranges[low, high]
            else:
                positions.append(RangeHistory(low, high, after_ts=oldest))
        return positions

    def _join_neighbours(self) -> None:
        """Halve the number of ranges. Those whose keys have the shortest common prefix stay apart."""
        # 1. Cut the sorted ranges into groups, between the neighbours that are least alike.
        ranges = sorted(self._ranges)
        neighbours = sorted(pairwise(ranges), key=lambda pair: _common_bytes(*pair))
        stay_apart = {right for _, right in neighbours[: RANGES_MAX // 2]}
        groups: list[list[KeyRange]] = []
        for bounds in ranges:
            if not groups or bounds in stay_apart:
                groups.append([])
            groups[-1].append(bounds)

        # 2. Replace each group by one range that covers it, and that has all of its holds.
        joined: dict[KeyRange, Holds] = {}
        for group in groups:
            highs = [high for _, high in group]
            first = group[0]
            low, _ = first
            high = max(highs) if all(highs) else b""
            holds = joined.setdefault((low, high), self._ranges[first])
            for bounds in group:
                if self._ranges[bounds] is not holds:
                    holds.include(self._ranges[bounds])
        self._ranges = joined


def _common_bytes(left: KeyRange, right: KeyRange) -> int:
    """Return the length of the common prefix of the two ranges' first keys."""
    (left_key, _), (right_key, _) = left, right
    shorter = min(len(left_key), len(right_key))
    return next((offset for offset in range(shorter) if left_key[offset] != right_key[offset]), shorter)
