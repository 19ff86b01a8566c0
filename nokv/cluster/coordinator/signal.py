"""A signal that wakes all tasks which wait for it, again and again."""

import asyncio
from collections.abc import Awaitable


class Signal:
    """Like `asyncio.Event`, but `notify` wakes only the present waiters, so that no task has to clear it."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        event, self._event = self._event, asyncio.Event()
        event.set()

    def wait(self) -> Awaitable[object]:
        return self._event.wait()
