"""Lets the tasks of one event loop share a call that each of them would otherwise make."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


class JoinedCall:
    """Calls a function unless a call is under way already, and waits for that one. All its callers get its error.

    A call that `begins_at_once` lets no other task run unless it has to wait."""

    def __init__(self, function: Callable[[], Coroutine[Any, Any, None]], *, begins_at_once: bool = False) -> None:
        self._function = function
        self._begins_at_once = begins_at_once
        self._task: asyncio.Task[None] | None = None

    async def __call__(self) -> None:
        task, loop = self._task, asyncio.get_running_loop()
        if task is None or task.done() or task.get_loop() is not loop:  # A directory may outlive an event loop.
            task = self._task = asyncio.Task(self._function(), loop=loop, eager_start=self._begins_at_once)
            task.add_done_callback(_retrieve_error)
        if not task.done():
            await asyncio.wait([task])  # Cancelling one caller must not end it.
        task.result()


def _retrieve_error(task: asyncio.Task[None]) -> None:
    """Keep asyncio from logging the error of a call whose callers have all been cancelled."""
    if not task.cancelled():
        task.exception()
