"""Makes two requests in one round."""

import asyncio
from collections.abc import Awaitable, Coroutine
from typing import Any


async def together[A, B](first: Awaitable[A], second: Coroutine[Any, Any, B]) -> tuple[A, B]:
    """Await both at once. An error of the first counts, and ends the second."""
    task = asyncio.ensure_future(second)
    task.add_done_callback(lambda _: task.cancelled() or task.exception())  # Its error may be of no concern.
    try:
        return await first, await task
    finally:
        task.cancel()
