"""Background work that continues after a call has returned."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from nokv.errors import InvariantError, NoKVError


class Finishing:
    """Runs background tasks. The client waits for them before it closes."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Coroutine[Any, Any, object]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(self._run(work))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: work.close())  # If it never began, Python would warn of it.
        return task

    async def _run(self, work: Coroutine[Any, Any, object]) -> None:
        try:
            await work
        except InvariantError:
            raise  # the event loop reports it
        except NoKVError:
            return  # a reader that meets a leftover lock will finish it

    async def wait(self) -> None:
        while self._tasks:
            await asyncio.wait(self._tasks)
