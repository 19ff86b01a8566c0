"""Measures elapsed time together with the thread's processor time. The difference is time spent waiting."""

import time
from dataclasses import dataclass

Instant = tuple[int, int]
"""A reading of both clocks: elapsed nanoseconds, and this thread's processor time in nanoseconds."""


def now() -> Instant:
    return time.perf_counter_ns(), time.thread_time_ns()


@dataclass(slots=True)
class Passed:
    """Times summed over operations."""

    operations: int = 0
    elapsed_ns: int = 0
    processor_ns: int = 0
    """The part of `elapsed_ns` in which the thread computed, for these operations or for concurrent ones."""

    def add(self, operations: int, begin: Instant, end: Instant) -> None:
        """Count `operations` operations that each lasted from `begin` to `end`."""
        (began_ns, began_processor_ns), (ended_ns, ended_processor_ns) = begin, end
        self.operations += operations
        self.elapsed_ns += operations * (ended_ns - began_ns)
        self.processor_ns += operations * (ended_processor_ns - began_processor_ns)
