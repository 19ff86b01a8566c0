"""Lets one coroutine work with blocking handles and with those of asyncio.

The procedures on declarations have many steps, and are written once. They pass the result of each call through
`resolved`. With a blocking handle they never suspend, so `finish` can run them without an event loop.
"""

from collections.abc import Awaitable, Callable, Coroutine
from inspect import isawaitable, iscoroutinefunction
from typing import Any, cast

from nokv.errors import InvariantError


async def resolved(result: Any) -> Any:
    """Return the result of a call, which is awaited if the handle is one of asyncio."""
    return await result if isawaitable(result) else result


async def listed(scan: Any) -> list[Any]:
    """Return all items of a scan."""
    return cast("list[Any]", await scan) if isawaitable(scan) else list(scan)


async def run[T](db: Any, step: Callable[[Any], Coroutine[Any, Any, T]]) -> T:
    """Await `step(transaction)` and commit, again after each conflict."""
    if iscoroutinefunction(db.run):
        return await cast("Awaitable[T]", db.run(step))
    return cast(T, db.run(lambda txn: finish(step(txn))))


def finish[T](procedure: Coroutine[Any, Any, T]) -> T:
    """Run a procedure on a blocking handle, and return its result."""
    try:
        procedure.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    procedure.close()
    raise InvariantError("a procedure has waited for an event loop, although its handle is blocking")
