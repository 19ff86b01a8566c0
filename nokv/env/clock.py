"""The real clock."""

import time

from nokv.env.platform import LINUX

_EVEN_ASLEEP = time.CLOCK_BOOTTIME if LINUX else time.CLOCK_MONOTONIC  # on macOS the latter includes sleep


def elapsed_ns() -> int:
    """Return a monotonic time that also advances while the machine is suspended."""
    return time.clock_gettime_ns(_EVEN_ASLEEP)


def aligned_delay_s(now_s: float, period_s: float) -> float:
    """Return the delay to the multiple of `period_s` that is nearest to one period from now.

    Periodic work that waits in this way shares its wake-ups, which are the main cost of an idle server.
    """
    return (round(now_s / period_s) + 1) * period_s - now_s


class SystemClock:
    """`nokv.env.Clock` over the operating system."""

    __slots__ = ()

    def monotonic_ns(self) -> int:
        return time.monotonic_ns()

    def time_ms(self) -> int:
        return time.time_ns() // 1_000_000
