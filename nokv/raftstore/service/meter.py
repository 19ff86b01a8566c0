"""Counts a store's operations and their latencies, on the store's thread.

The counts only increase, so any number of observers can compute differences.
"""

from __future__ import annotations

from collections import Counter

from nokv.raftstore.kv.calls import KvRequest

__all__ = ["Meter", "bucket_of"]

SIGNIFICANT_BITS = 4


def bucket_of(microseconds: int) -> int:
    """Return the bucket of a duration, which is the duration rounded up by at most an eighth."""
    dropped = max(microseconds.bit_length() - SIGNIFICANT_BITS, 0)
    return -(-microseconds >> dropped) << dropped


class Meter:
    def __init__(self) -> None:
        self.reads = 0
        self.writes = 0
        self.latencies_us: Counter[int] = Counter()
        """The number of operations in each latency bucket, measured from arrival to answer."""

    def count(self, request: KvRequest, took_s: float) -> None:
        """Count a request that has succeeded."""
        if request.write:
            operations = request.count or 1  # a step of a transaction counts as one
            self.writes += operations
        else:
            operations = len(request.reads)
            self.reads += operations
        self.latencies_us[bucket_of(int(took_s * 1e6))] += operations
