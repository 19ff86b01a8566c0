"""Decides how much of a store's disk must stay free. Pure.

A store needs working room for its logs, flushes and snapshots, and its compactions need room in proportion to its
data. The larger of the two is its reserve. A store with less than that is nearly full, and gives replicas away. It gets
new ones only while twice the reserve stays free, so that replicas do not move back and forth.
"""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["Disk"]

WORKING_BYTES = 256 << 20
"""The working room of a store. On a disk of less than four times this size, it is a quarter of the disk."""
DATA_PER_RESERVED_BYTE = 8


@dataclass(frozen=True, slots=True)
class Disk:
    """The disk of a store. `size_bytes` is 0 if the store has not measured it, as in release 0.4.0."""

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
