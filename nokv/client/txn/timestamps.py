"""Gets new timestamps from the coordinator. Callers in the same event-loop iteration share one request.

A read at a new timestamp must see every write that had returned before. Leaders date writes from the newest timestamp
that they have heard, so a write's timestamp may be slightly above it. A request therefore takes `AHEAD` more timestamps
than it needs, and uses the last ones (docs/internals/execution.md).
"""

from __future__ import annotations

import asyncio
import copy

from nokv.client.transport import Coordinators
from nokv.errors import DeadlineExceeded, NoKVError

__all__ = ["AHEAD", "FOR_LONG", "UNREAD_MS", "Timestamps"]

AHEAD = 1024
"""More than the writes that one region can acknowledge within a millisecond of the coordinator's clock."""
TOGETHER_MAX = 4096
FOR_LONG = 0
"""A value of `hold_ms` that means ten minutes, for a timestamp that the program may store and read at later."""
UNREAD_MS = 1
"""The value of `hold_ms` for a timestamp that is never read at, so that it does not delay garbage collection."""


class Timestamps:
    """Batches the timestamp requests of one client."""

    def __init__(self, control: Coordinators) -> None:
        self._control = control
        self._open: dict[int, list[tuple[asyncio.Future[int], float]]] = {}  # the waiting callers, by `hold_ms`
        self._tasks: set[asyncio.Task[None]] = set()

    async def take(self, timeout_s: float, hold_ms: int) -> int:
        """Return a new timestamp. The versions that are visible at it are kept for `hold_ms`."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        while True:
            try:
                return await self._join(deadline, hold_ms)
            except DeadlineExceeded:
                if asyncio.get_running_loop().time() >= deadline:
                    raise
                # The shared request ran into another caller's earlier deadline, so try again.

    async def _join(self, deadline: float, hold_ms: int) -> int:
        loop = asyncio.get_running_loop()
        waiting = self._open.get(hold_ms)
        if waiting is None or len(waiting) >= TOGETHER_MAX:
            waiting = self._open[hold_ms] = []
            loop.call_soon(self._send, hold_ms, waiting)
        future: asyncio.Future[int] = loop.create_future()
        waiting.append((future, deadline))
        return await future

    def _send(self, hold_ms: int, waiting: list[tuple[asyncio.Future[int], float]]) -> None:
        if self._open.get(hold_ms) is waiting:
            del self._open[hold_ms]
        task = asyncio.get_running_loop().create_task(self._ask(hold_ms, waiting))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _ask(self, hold_ms: int, waiting: list[tuple[asyncio.Future[int], float]]) -> None:
        timeout_s = min(deadline for _, deadline in waiting) - asyncio.get_running_loop().time()
        try:
            first = await self._control.timestamps(len(waiting) + AHEAD, timeout_s, hold_ms)
        except NoKVError as error:
            for future, _ in waiting:
                if not future.done():
                    future.set_exception(copy.copy(error))  # each caller adds a traceback
            return
        except BaseException as error:  # the client is closing, or this is a bug; no caller may wait forever
            for future, _ in waiting:
                future.cancel()
            if not isinstance(error, asyncio.CancelledError):
                raise
            return
        for number, (future, _) in enumerate(waiting):
            if not future.done():
                future.set_result(first + AHEAD + number)

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
