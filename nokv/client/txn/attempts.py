"""The attempts of `run`. All but the last may be lazy: they read without a timestamp, and commit by value.

A lazy attempt saves the request for a timestamp. Its commit by value succeeds if everything that it has read still has
the same value. If such an attempt is outdated, the inner loop of retries ends, and the outer one starts it again with
snapshots.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from nokv.api.derived import run_async_transaction, run_transaction
from nokv.api.types import Isolation, Timeout
from nokv.client.backend import Backend
from nokv.client.routing.retry import Backoff
from nokv.client.txn.transaction import AsyncClusterTransaction
from nokv.env.contention import KeyQueues, Turn
from nokv.errors import Conflict

__all__ = ["Attempts"]

_T = TypeVar("_T")


class Attempts:
    """Begins the transactions of one call of `run`, and decides when each may begin.

    A transaction without a timestamp is `outdated` if something that it has read changes before its last read. The
    result of its function then does not count, whatever that has done with the Conflict, and all further attempts
    read a snapshot. So does the last attempt, which leaves none that could make up for it.

    After a conflict the call queues for the key (env/contention.py). The first in the queue pauses instead."""

    _last: AsyncClusterTransaction | None = None
    _backoff: Backoff | None = None

    def __init__(
        self, backend: Backend, queues: KeyQueues, attempts_max: int, timeout_s: Timeout, isolation: Isolation
    ) -> None:
        self._backend = backend
        self._queues = queues
        self._turn = Turn(queues)  # this call's place in the queue of a key
        self._left = attempts_max  # the attempts that have not begun
        self._timeout_s = timeout_s
        self._isolation = isolation
        self._lazy = isolation != "snapshot" and backend.commits_by_value

    def run(self, function: Callable[[Any], _T], begun: Callable[[AsyncClusterTransaction], Any]) -> _T:
        """Run `function` on the blocking transactions that `begun` makes from those of asyncio."""

        def attempt(txn: Any) -> _T:
            with self:
                return function(txn)

        try:
            while True:
                try:
                    return run_transaction(lambda: begun(self._next()), attempt, self._left, self._pause)
                except Conflict as error:
                    self._give_up_laziness(error)
        finally:
            self._turn.leave()

    async def run_async(self, function: Callable[[Any], Awaitable[_T]]) -> _T:
        """Like `run`, for a coroutine function and the transactions of asyncio."""

        async def attempt(txn: Any) -> _T:
            with self:
                return await function(txn)

        try:
            while True:
                try:
                    return await run_async_transaction(self._next, attempt, self._left, self._pause_async)
                except Conflict as error:
                    self._give_up_laziness(error)
        finally:
            self._turn.leave()

    def _next(self) -> AsyncClusterTransaction:
        """Create the transaction of the next attempt."""
        self._left -= 1
        lazy = self._lazy and self._left > 0
        self._last = AsyncClusterTransaction(self._backend, self._timeout_s, self._isolation, lazy=lazy)
        return self._last

    def __enter__(self) -> None:
        """Do nothing. `with self` surrounds the caller's function only for the checks in `__exit__`."""

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        """End the caller's function. Neither its result nor its exception counts if the attempt is outdated."""
        last = self._last
        assert last is not None
        # `outdated` is the Conflict to raise. Ctrl-C and cancellation are no Exception, and pass unchanged.
        if last.outdated is not None and isinstance(error, Exception | None):
            raise last.outdated
        # The attempt must not overtake the calls that queue for one of its keys, unless it is the last one.
        if self._queues.queues and self._left and self._turn.may_queue:
            last.gives_way_on = self._queues.queues

    def _give_up_laziness(self, error: Conflict) -> None:
        """Raise `error` unless it says that the last attempt was outdated."""
        if self._last is None or error is not self._last.outdated:
            raise error
        self._lazy = False

    # -- between two attempts -----------------------------------------------------------------------------------------
    def _pause(self, _error: Conflict) -> None:
        """Wait in the queue of the key that was in conflict, or else back off."""
        if not self._turn.wait(self._lost_on()):
            time.sleep(self._pause_s())

    async def _pause_async(self, _error: Conflict) -> None:
        if not await self._turn.wait_async(self._lost_on()):
            await asyncio.sleep(self._pause_s())

    def _lost_on(self) -> bytes | None:
        """Return the key on which the latest attempt has had its conflict, or None if that is not known."""
        return None if self._last is None else self._last.lost_on

    def _pause_s(self) -> float:
        self._backoff = self._backoff or Backoff(self._backend.deadlines.randrange, base_ms=2, cap_ms=200)
        return self._backoff.next_s()
