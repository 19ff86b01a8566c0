"""Lets the tasks of one event loop share a call that each of them would otherwise make."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class JoinedCall:
    """Calls a function unless a call is under way already, and waits for that one. All its callers get its error."""

    def __init__(self, function: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._function = function
        self._task: asyncio.Task[None] | None = None

    async def __call__(self) -> None:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._function())
            self._task.add_done_callback(_retrieve_error)
        task = self._task
        await asyncio.wait([task])  # Cancelling one caller must not end it.
        task.result()


def _retrieve_error(task: asyncio.Task[None]) -> None:
    """Keep asyncio from logging the error of a call whose callers have all been cancelled."""
    if not task.cancelled():
        task.exception()
