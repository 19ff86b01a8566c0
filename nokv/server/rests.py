"""Keeps long work on an event loop from starving the process's other threads.

A loop that is never idle takes the GIL back before a waiting thread has woken up. CPython forces no switch either,
because the GIL was released within the switch interval. A read from the disk can then wait for seconds.
"""

from __future__ import annotations

import asyncio

__all__ = ["Rests"]

WORK_S = 0.004
REST_S = 0.001


class Rests:
    """The rests of one piece of work."""

    _rested_s: float | None = None

    async def take(self) -> None:
        """Sleep briefly if the last rest, or else the first call, was WORK_S ago. Otherwise return without yielding."""
        clock = asyncio.get_running_loop().time
        if self._rested_s is None:
            self._rested_s = clock()
        elif clock() - self._rested_s >= WORK_S:
            await asyncio.sleep(REST_S)
            self._rested_s = clock()
