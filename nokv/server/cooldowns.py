"""Keeps long work on an event loop from starving the process's other threads.

A loop that is never idle takes the GIL back before a waiting thread has woken up. CPython forces no switch either,
because the GIL was released within the switch interval. A read from the disk can then wait for seconds.
The engine's own handoff (gilhandoff.pyx) does not help here, because only writes yield, and only to the engine's tasks.
"""

import asyncio

WORK_S = 0.004
COOLDOWN_S = 0.001
"""After each WORK_S of work, the loop is idle for this long, in which a waiting thread can take the GIL."""


class Cooldowns:
    """Makes long work pause at intervals. The work calls `take` between its steps."""

    _working_since_s: float | None = None

    async def take(self) -> None:
        """Sleep if WORK_S have passed since the last sleep, or since the first call. Otherwise do not yield."""
        clock = asyncio.get_running_loop().time
        if self._working_since_s is None:
            self._working_since_s = clock()
        elif clock() - self._working_since_s >= WORK_S:
            await asyncio.sleep(COOLDOWN_S)  # This waits for no event. It only leaves the loop idle.
            self._working_since_s = clock()
