"""Combines the concurrent increments of one key into one commit. It belongs to one event loop.

A key takes one commit at a time, so separate commits would wait for each other or conflict. Instead, the increments
that arrive while one commit is under way form the next one. Each caller gets the sum that it would have got in the
order of arrival.

A store of a cluster adds decimal numbers and 64-bit integers itself, in one request. Counters of any other codec, and
those of a family with indexes, of etcd and of TiKV, need a transaction.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from copy import copy
from functools import partial
from typing import Any

from nokv.api.numeric import Addition, CounterFormat, apply_all
from nokv.client.routing.deadlines import Deadlines
from nokv.cluster.keyspace import Keyspace
from nokv.errors import Corruption, Indeterminate, NoKVError, NotFound, UsageError

CALLS_MAX = 1024
"""Maximum number of increments in one commit. A store accepts no more."""
CANCELLED_WAIT_S = 0.5
"""Writes wait this long for the commit of a cancelled increment. By then it has been sent, or its store is failing."""
ANY_INT64 = bytes(8)
"""Stands for the sum, which is not known yet, in the check of a declared counter."""
_is_serving = ContextVar("is_serving", default=False)

_Add = Callable[[bytes, list[Addition], int | None, float, int], Awaitable[bytes | None]]
"""`Backend.add`"""
_Run = Callable[[Callable[[Any], Awaitable[Any]]], Awaitable[Any]]
"""Calls a function with a transaction and commits it, and repeats that after a conflict."""


_Counter = tuple[bytes, float, Any]
"""A raw key, a timeout, and the handle of a declared family or None. Only the increments that agree in all three share
a commit."""


Increment = tuple[Keyspace, bytes, Addition, int | None]
"""The arguments of one call: the family, the key, what to add, and the ttl of a new counter in milliseconds."""
_Call = tuple[Increment, asyncio.Future[Any]]


class _Commit:
    """A commit that is under way. The writes that follow a cancelled call of it must not overtake it."""

    def __init__(self, calls: list[_Call]) -> None:
        loop = asyncio.get_running_loop()
        self.calls = calls
        self.ended: asyncio.Future[None] = loop.create_future()
        self._until_s = loop.time() + CANCELLED_WAIT_S

    async def wait(self) -> None:
        left_s = self._until_s - self.ended.get_loop().time()
        if left_s > 0 and not _is_serving.get():  # Its own transaction must not wait for it.
            await asyncio.wait([self.ended], timeout=left_s)


class Counters:
    """The increments of one client that wait for a commit."""

    def __init__(self, add: _Add, deadlines: Deadlines, unfixed: dict[Callable[[], Awaitable[None]], None]) -> None:
        """`unfixed` is `Backend.unfixed`, which lists what every write waits for."""
        self._add = add
        self._deadlines = deadlines
        self._unfixed = unfixed
        self._under_way: dict[_Counter, _Commit] = {}
        self._waiting: dict[_Counter, list[_Call]] = {}  # has an entry while a task serves that counter
        self._tasks: set[asyncio.Task[None]] = set()

    async def increment(self, increment: Increment, timeout_s: float, run: _Run, declared: Any = None) -> Any:
        """Return the sum after its commit. `declared` is the family's handle, if the commit has to check its version.

        A call that is cancelled before its commit has begun has no effect. A later one may have, but before
        the client's next writes.
        """
        space, key, _, _ = increment
        counter = space.wrap(key), timeout_s, declared
        result = asyncio.get_running_loop().create_future()
        call = increment, result
        if counter in self._waiting:
            self._waiting[counter].append(call)
        else:
            self._waiting[counter] = [call]  # An eager task looks for it at once.
            self._start_serving(counter, run)
        try:
            return await result
        except asyncio.CancelledError:
            commit = self._under_way.get(counter)
            if commit is not None and any(other is result for _, other in commit.calls):
                self._unfixed[commit.wait] = None
            raise

    def _start_serving(self, counter: _Counter, run: _Run) -> None:
        task = asyncio.create_task(self._serve(counter, run))  # Cancelling one caller must not end it.
        self._tasks.add(task)
        task.add_done_callback(partial(self._served, counter, run))

    def _served(self, counter: _Counter, run: _Run, task: asyncio.Task[None]) -> None:
        """Replace a task that the program has cancelled, perhaps before it began, if calls still wait for it."""
        self._tasks.discard(task)
        if not task.cancelled():
            return
        if all(result.done() for _, result in self._waiting[counter]):
            del self._waiting[counter]
        else:
            self._start_serving(counter, run)

    async def _serve(self, counter: _Counter, run: _Run) -> None:
        """Commit the waiting increments of one counter, a commit at a time, until none is left."""
        _is_serving.set(True)
        # A call whose future is done already has been cancelled by its caller.
        while waiting := [(increment, result) for increment, result in self._waiting[counter] if not result.done()]:
            calls, self._waiting[counter] = waiting[:CALLS_MAX], waiting[CALLS_MAX:]
            commit = self._under_way[counter] = _Commit(calls)
            try:
                _answer(calls, await self._outcomes(counter, [increment for increment, _ in calls], run))
            except asyncio.CancelledError:
                message = "the task that committed this increment was cancelled"
                _answer(calls, [Indeterminate(message, hint="read the counter") for _ in calls])
                raise
            finally:
                del self._under_way[counter]
                self._unfixed.pop(commit.wait, None)
                commit.ended.set_result(None)
            await asyncio.sleep(0)  # The callers that have just been woken may join the next commit.
        del self._waiting[counter]

    async def _outcomes(self, counter: _Counter, increments: list[Increment], run: _Run) -> list[Any]:
        """Commit the increments together, and return the result or the error of each."""
        _, _, declared = counter
        try:
            add_in_store = self._add_in_store if declared is None else self._add_to_declared
            outcomes = await add_in_store(counter, increments)
            if outcomes is None:
                outcomes = list(await run(partial(_add_in_transaction, increments, declared)))
        except NoKVError as error:
            return [copy(error) for _ in increments]  # Each caller adds its own traceback.
        except Exception as error:  # The callers must not wait forever.
            return [error] * len(increments)
        return outcomes

    async def _add_to_declared(self, counter: _Counter, increments: list[Increment]) -> list[Any] | None:
        """Like `_add_in_store`, if every possible sum fits the declaration. A transaction finds the reason of a
        refusal."""
        _, _, handle = counter
        _, key, addition, ttl_ms = increments[0]
        declarations = handle.backend.declarations
        if declarations is None or addition.format is not CounterFormat.INT64:
            return None
        if not declarations.has_int_values(handle._space):
            return None
        if declared_ts := declarations.admit(handle, key, ANY_INT64, ttl_ms):
            with contextlib.suppress(NotFound):  # The family has a newer fence, or was dropped.
                return await self._add_in_store(counter, increments, declared_ts)
        return None

    async def _add_in_store(
        self, counter: _Counter, increments: list[Increment], declared_ts: int = 0
    ) -> list[Any] | None:
        """Return each sum, or None if the store has written nothing because it cannot make these additions."""
        raw, timeout_s, _ = counter
        deadline = self._deadlines.deadline(timeout_s)
        _, key, _, ttl_ms = increments[0]  # Only the first one can create the counter.
        additions = [addition for _, _, addition, _ in increments]
        stored = await self._add(raw, additions, ttl_ms, deadline, declared_ts)
        if stored is None:
            return None
        _, sums = apply_all(additions, key, stored or None)
        return sums


def _answer(calls: list[_Call], outcomes: list[Any]) -> None:
    """Give each call that still waits its sum or its error."""
    for (_, result), outcome in zip(calls, outcomes, strict=True):
        if result.done():
            continue
        if isinstance(outcome, Exception):
            result.set_exception(outcome)
        else:
            result.set_result(outcome)


async def _add_in_transaction(increments: list[Increment], declared: Any, txn: Any) -> list[Any]:
    outcomes = []
    space, key, _, _ = increments[0]  # They all have the same key.
    txn._expect_rewrite(space, key)
    for space, key, addition, ttl_ms in increments:
        try:
            outcomes.append(
                await txn.increment(key, addition, ttl_ms=ttl_ms, family=space if declared is None else declared)
            )
        except Exception as error:
            # An error such as a conflict or a timeout concerns the whole transaction.
            if isinstance(error, NoKVError) and not isinstance(error, UsageError | Corruption):
                raise
            outcomes.append(error)  # Its number or its codec is at fault, which does not concern the others.
    return outcomes
