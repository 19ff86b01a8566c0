"""Eviction of the least recently used entries, without a list of all entries. Pure.

Each entry has a stamp, which is an integer that rises with the time of its last use. The owner walks over all entries
in rounds, a slice at a time. It removes those that the `Cutoff` names, and adds the others to a `Census`. At the end of
a round, the census gives the cutoff for the next one.
"""

from __future__ import annotations

__all__ = ["Census", "Cutoff"]

STAMPS_MAX = 256  # beyond this number, neighbouring stamps are counted together


class Cutoff:
    """Evicts all entries older than `stamp`, and the given share of those that have exactly this stamp."""

    def __init__(self, stamp: int = -1, share: float = 0.0, owed: float = 0.5) -> None:
        self.stamp = stamp
        self.share = share
        self.owed = owed

    def evicts(self, stamp: int) -> bool:
        if stamp != self.stamp:
            return stamp < self.stamp
        evicted, self.owed = divmod(self.owed + self.share, 1)
        return evicted > 0


class Census:
    """The number of bytes with each stamp."""

    def __init__(self, sizes: dict[int, int] | None = None) -> None:
        self.sizes = {} if sizes is None else sizes

    def add(self, stamp: int, size: int) -> None:
        self.sizes[stamp] = self.sizes.get(stamp, 0) + size
        if len(self.sizes) > STAMPS_MAX:
            stamps = sorted(self.sizes)
            for older, newer in zip(stamps[: STAMPS_MAX // 2 : 2], stamps[1::2], strict=False):
                self.sizes[older] += self.sizes.pop(newer)

    def cutoff(self, keep_bytes: int) -> Cutoff:
        """Return the cutoff that leaves the newest `keep_bytes` bytes."""
        for stamp, size in sorted(self.sizes.items(), reverse=True):
            if size > keep_bytes:
                return Cutoff(stamp, 1 - keep_bytes / size)
            keep_bytes -= size
        return Cutoff()
