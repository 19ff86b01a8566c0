"""The positions of watchers, each of which keeps the old versions of its own range of keys. Pure."""

from __future__ import annotations

from itertools import pairwise

from nokv.api.arguments import successor
from nokv.control import RangeHistory
from nokv.keyspace import KeyRange

__all__ = ["Holds", "Positions"]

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
        self._oldest: tuple[int, int] | None = None  # the value with the lowest timestamp, which may have ended

    def add(self, bucket: int, timestamp: int, until_ns: int, owner: str) -> None:
        key = (bucket, owner)
        if owner and len(self._buckets) >= OWNED_MAX and key not in self._buckets:
            key = (bucket, "")
        oldest, known_until_ns = self._buckets.get(key, (timestamp, 0))
        held = self._buckets[key] = (min(oldest, timestamp), max(known_until_ns, until_ns))
        if self._oldest is None or held[0] <= self._oldest[0]:  # These are the timestamps.
            self._oldest = held

    def include(self, other: Holds) -> None:
        for (bucket, owner), held in other._buckets.items():
            self.add(bucket, *held, owner)

    def release(self, owner: str) -> None:
        self._buckets = {(bucket, other): held for (bucket, other), held in self._buckets.items() if other != owner}
        self._oldest = min(self._buckets.values(), default=None)

    def oldest(self, now_ns: int) -> int | None:
        """Return the oldest timestamp that is still held, or None."""
        if self._oldest is not None and self._oldest[1] <= now_ns:
            self.drop_ended(now_ns)
        return None if self._oldest is None else self._oldest[0]

    def drop_ended(self, now_ns: int) -> None:
        self._buckets = {key: (oldest, end_ns) for key, (oldest, end_ns) in self._buckets.items() if end_ns > now_ns}
        self._oldest = min(self._buckets.values(), default=None)


class Positions:
    """The holds of watchers, by key range. A range may be widened, which only keeps more versions than needed."""

    def __init__(self) -> None:
        self._ranges: dict[KeyRange, Holds] = {}

    def add(self, low: bytes, high: bytes, bucket: int, timestamp: int, until_ns: int, owner: str) -> None:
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
        for bounds, holds in list(self._ranges.items()):
            if (oldest := holds.oldest(now_ns)) is None:
                del self._ranges[bounds]
            else:
                positions.append(RangeHistory(*bounds, oldest))
        return positions

    def _join_neighbours(self) -> None:
        """Halve the number of ranges. Those whose keys have the shortest common prefix stay apart."""
        ranges = sorted(self._ranges)
        neighbours = sorted(pairwise(ranges), key=lambda pair: _common_bytes(*pair))
        stay_apart = {right for _, right in neighbours[: RANGES_MAX // 2]}
        groups: list[list[KeyRange]] = []
        for bounds in ranges:
            if not groups or bounds in stay_apart:
                groups.append([])
            groups[-1].append(bounds)
        joined: dict[KeyRange, Holds] = {}
        for group in groups:
            highs = [high for _, high in group]
            holds = joined.setdefault((group[0][0], max(highs) if all(highs) else b""), self._ranges[group[0]])
            for bounds in group:
                if self._ranges[bounds] is not holds:
                    holds.include(self._ranges[bounds])
        self._ranges = joined


def _common_bytes(left: KeyRange, right: KeyRange) -> int:
    """Return the length of the common prefix of the two ranges' first keys."""
    (left_key, _), (right_key, _) = left, right
    shorter = min(len(left_key), len(right_key))
    return next((offset for offset in range(shorter) if left_key[offset] != right_key[offset]), shorter)
