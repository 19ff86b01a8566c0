"""Decides how much of a store's disk must stay free, and which disks are slow. Pure.

A store needs working room for its logs, flushes and snapshots, and its compactions need room in proportion to its
data. The larger of the two is its reserve. A store with less than that is nearly full, and gives replicas away. It gets
new ones only while twice the reserve stays free, so that replicas do not move back and forth.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low

WORKING_BYTES = 256 << 20
"""The working room of a store. On a disk of less than four times this size, it is a quarter of the disk."""
DATA_PER_RESERVED_BYTE = 8
"""Compactions are given one free byte for this many bytes of data."""
SLOW_FACTOR, SLOW_US_MIN = 5, 50_000
"""A slow disk's syncs take this many times as long as the other stores' median, and at least this long.

Shorter times also differ among healthy disks, because a busy store syncs more data than an idle one.
"""
VERDICT_NS = 10_000_000_000
"""A disk is slow, or has recovered, when all reports have said so for this long."""


@dataclass(frozen=True, slots=True)
class Disk:
    """The disk of a store. `size_bytes` is 0 if the store has not measured it."""

    free_bytes: int = 0
    size_bytes: int = 0
    used_bytes: int = 0
    """The size of the store's own tables and value files."""

    @property
    def working_bytes(self) -> int:
        return min(WORKING_BYTES, self.size_bytes // 4)

    @property
    def reserve_bytes(self) -> int:
        return max(self.working_bytes, self.used_bytes // DATA_PER_RESERVED_BYTE)

    @property
    def nearly_full(self) -> bool:
        return self.size_bytes > 0 and self.free_bytes < self.reserve_bytes

    def holds(self, new_bytes: int) -> bool:
        """Return True if the store keeps its working room after it has received `new_bytes`."""
        return not self.size_bytes or self.free_bytes - new_bytes >= self.working_bytes

    def has_room(self, new_bytes: int) -> bool:
        """Return True if the store is still far from full after it has received `new_bytes`.

        They count twice, because the size of a region is an estimate, and the first compactions rewrite it.
        """
        return not self.size_bytes or self.free_bytes - 2 * new_bytes >= 2 * self.reserve_bytes


@dataclass(slots=True)
class DiskSpeed:
    """The verdict on the speed of one store's disk."""

    slow: str = ""
    """The evidence that the disk is slow, or "" if it is not."""
    _doubted_ns: int | None = None  # since when the reports have contradicted the verdict

    def report(self, sync_us: int, others_us: Sequence[int], now_ns: int) -> None:
        """Compare the store's sync time with those of the other stores. To recover, it must be below half the limit."""
        evidence = ""
        if others_us:
            usual_us = median_low(others_us)
            limit_us = max(SLOW_US_MIN, SLOW_FACTOR * usual_us)
            if sync_us >= (limit_us // 2 if self.slow else limit_us):
                evidence = f"a sync takes {sync_us / 1000:,.0f} ms, and {usual_us / 1000:,.1f} ms on the other stores"

        # The verdict changes only when the reports have contradicted it for VERDICT_NS without a break. A report that
        # agrees with it ends the doubt, and brings the evidence up to date.
        if self._doubted_ns is None:
            self._doubted_ns = now_ns
        agrees = bool(evidence) == bool(self.slow)
        if agrees or now_ns - self._doubted_ns >= VERDICT_NS:
            self.slow, self._doubted_ns = evidence, None
