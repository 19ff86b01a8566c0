"""The real clock."""

from __future__ import annotations

import time

from nokv.env.platform import LINUX

__all__ = ["SystemClock", "elapsed_ns"]

_EVEN_ASLEEP = time.CLOCK_BOOTTIME if LINUX else time.CLOCK_MONOTONIC  # on macOS the latter includes sleep


def elapsed_ns() -> int:
    """Return a monotonic time that also advances while the machine is suspended."""
    return time.clock_gettime_ns(_EVEN_ASLEEP)


class SystemClock:
    """`nokv.env.Clock` over the operating system."""

    __slots__ = ()

    def monotonic_ns(self) -> int:
        return time.monotonic_ns()

    def time_ms(self) -> int:
        return time.time_ns() // 1_000_000
