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
        while True:
            task = self._running()
            if not task.done():
                await asyncio.wait([task])  # Cancelling one caller must not end it.
            if not task.cancelled():  # A program may cancel all tasks that it finds, and then make further calls.
                return task.result()

    def _running(self) -> asyncio.Task[None]:
        """Return the task of the call that is under way, or of a new one."""
        task, loop = self._task, asyncio.get_running_loop()
        if task is None or task.done() or task.get_loop() is not loop:  # A directory may outlive an event loop.
            task = self._task = asyncio.Task(self._function(), loop=loop, eager_start=self._begins_at_once)
            task.add_done_callback(_retrieve_error)
        return task


def _retrieve_error(task: asyncio.Task[None]) -> None:
    """Keep asyncio from logging the error of a call whose callers have all been cancelled."""
    if not task.cancelled():
        task.exception()
