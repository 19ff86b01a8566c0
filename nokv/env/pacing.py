"""Reads a program's iterable on the event loop's thread without starving the other tasks."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterable

STEP_S = 0.005  # `paced` holds the event loop for about this long at a time


async def paced[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items on the event loop's thread, and let other tasks run in between."""
    due = time.monotonic() + STEP_S
    for item in items:
        yield item
        if time.monotonic() > due:
            await asyncio.sleep(0)
            due = time.monotonic() + STEP_S
