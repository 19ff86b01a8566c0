"""Combines the concurrent increments of one key into one transaction. It belongs to one event loop.

A key takes one commit at a time, so separate transactions would wait for each other or conflict. Instead, the
increments that arrive while one transaction is under way form the next one. Each caller gets the sum that it would have
got in the order of arrival.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from copy import copy
from typing import Any, NamedTuple

from nokv.errors import Corruption, NoKVError, UsageError

__all__ = ["Counters"]

Addition = Callable[[Any], Awaitable[Any]]
"""Takes a transaction, and does its work there."""


class _Call(NamedTuple):
    addition: Addition
    result: asyncio.Future[Any]


class Counters:
    """The increments of one client that wait for a transaction."""

    def __init__(self) -> None:
        self._waiting: dict[Hashable, list[_Call]] = {}  # has an entry while a task serves that counter
        self._tasks: set[asyncio.Task[None]] = set()

    async def increment(self, counter: Hashable, addition: Addition, run: Callable[[Addition], Awaitable[Any]]) -> Any:
        """Return the result of `addition` after its commit. `run` commits an addition, and repeats it after a conflict.

        A call that is cancelled before its transaction has begun has no effect. A later one may have.

        `counter` identifies the increments that may share a transaction.
        """
        call = _Call(addition, asyncio.get_running_loop().create_future())
        if counter not in self._waiting:
            self._waiting[counter] = []
            task = asyncio.create_task(self._serve(counter, run))  # Cancelling one caller must not end it.
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        self._waiting[counter].append(call)
        return await call.result

    async def _serve(self, counter: Hashable, run: Callable[[Addition], Awaitable[Any]]) -> None:
        """Commit the waiting increments of one counter, a transaction at a time, until none is left."""
        calls: list[_Call] = []
        try:
            # A call whose future is done already has been cancelled by its caller.
            while calls := [call for call in self._waiting[counter] if not call.result.done()]:
                self._waiting[counter] = []
                for call, outcome in zip(calls, await _outcomes(calls, run), strict=True):
                    if call.result.done():
                        continue
                    if isinstance(outcome, Exception):
                        call.result.set_exception(outcome)
                    else:
                        call.result.set_result(outcome)
                await asyncio.sleep(0)  # The callers that have just been woken may join the next transaction.
        finally:
            for call in (*calls, *self._waiting.pop(counter)):  # These are unanswered only at a shutdown.
                call.result.cancel()


async def _outcomes(calls: list[_Call], run: Callable[[Addition], Awaitable[Any]]) -> list[Any]:
    """Commit the calls together, and return the result or the error of each."""

    async def together(txn: Any) -> list[Any]:
        outcomes = []
        for call in calls:
            try:
                outcomes.append(await call.addition(txn))
            except Exception as error:
                # An error such as a conflict or a timeout concerns the whole transaction.
                if isinstance(error, NoKVError) and not isinstance(error, UsageError | Corruption):
                    raise
                outcomes.append(error)  # Its number or its codec is at fault, which does not concern the others.
        return outcomes

    try:
        outcomes: list[Any] = await run(together)
    except NoKVError as error:
        return [copy(error) for _ in calls]  # Each caller adds its own traceback.
    except Exception as error:  # The callers must not wait forever.
        return [error] * len(calls)
    return outcomes
