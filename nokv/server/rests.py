"""Keeps long work on an event loop from starving the process's other threads.

A loop that is never idle takes the GIL back before a waiting thread has woken up. CPython forces no switch either,
because the GIL was released within the switch interval. A read from the disk can then wait for seconds.
The engine's own handoff (gilhandoff.pyx) does not help here, because only writes yield, and only to the engine's tasks.
"""

from __future__ import annotations

import asyncio

__all__ = ["Rests"]

WORK_S = 0.004
REST_S = 0.001


class Rests:
    """Makes long work pause at intervals. The work calls `take` between its steps."""

    _rested_s: float | None = None

    async def take(self) -> None:
        """Sleep if WORK_S have passed since the last sleep, or since the first call. Otherwise do not yield."""
        clock = asyncio.get_running_loop().time
        if self._rested_s is None:
            self._rested_s = clock()
        elif clock() - self._rested_s >= WORK_S:
            await asyncio.sleep(REST_S)  # This waits for no event. It only leaves the loop idle.
            self._rested_s = clock()
