"""An event loop whose clock stands still while its thread does not run.

If both ends of a connection live on one loop, a short timeout then expires only because the other end is silent. It
does not expire because of a slow sync, a garbage collection or a busy machine. A folder's conftest.py turns this on for
its coroutine tests by importing both fixtures. It is not for code that compares the loop's time with another clock.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator

import pytest

TICK_S = 0.005
STEP_S_MAX = 2 * TICK_S  # The clock advances by at most this much between two readings.


@pytest.fixture
async def steady_clock() -> AsyncIterator[None]:
    loop = asyncio.get_running_loop()
    real = loop.time
    read_s = now_s = real()

    def time() -> float:
        nonlocal read_s, now_s
        before_s, read_s = read_s, real()
        now_s += min(read_s - before_s, STEP_S_MAX)
        return now_s

    def tick() -> None:
        """Wake an idle loop, so that the time in which it waits counts in full."""
        nonlocal timer
        timer = loop.call_later(TICK_S, tick)

    loop.time = time
    timer = loop.call_later(TICK_S, tick)
    yield
    timer.cancel()


@pytest.fixture(autouse=True)
def steady_clock_for_coroutines(request: pytest.FixtureRequest) -> None:
    if inspect.iscoroutinefunction(request.function):
        request.getfixturevalue("steady_clock")
