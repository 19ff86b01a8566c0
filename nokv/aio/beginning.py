"""Scans, snapshots and transactions of a shared directory that cannot begin at once.

Plain methods create them, because they show the state at the time of the call. If the handle first has to wait for the
helper process, a thread begins them instead, and all later calls of the handle wait for that thread. They then miss all
later writes of their own handle, as on a cluster, but may see what other handles write during the wait.
"""

from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any

from nokv._ext.base.budget import WouldWait
from nokv.aio.threads import outcome


class PendingScan:
    """The source of an `AsyncScan` whose blocking scan a thread is beginning."""

    def __init__(self, begun: Future[Any]) -> None:
        self._begun = begun

    def _next_chunk(self) -> tuple[list[Any], bool]:
        if not self._begun.done():
            raise WouldWait
        chunk: tuple[list[Any], bool] = self._begun.result()._next_chunk()
        return chunk

    def fetch(self, count: int) -> list[Any]:
        items: list[Any] = self._begun.result().fetch(count)
        return items

    def close(self) -> None:
        if self._begun.exception() is None:
            self._begun.result().close()


def awaiting_begun[C: type](cls: C) -> C:
    """Make every coroutine method of a subclass first wait for the future in its attribute `_begun`."""

    def after_wait(method: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Coroutine[Any, Any, Any]]:
        @wraps(method)
        async def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            if not self._begun.done():
                await outcome(self._begun)
            return await method(self, *args, **kwargs)

        return call

    for name in dir(cls):
        if iscoroutinefunction(method := getattr(cls, name)):
            setattr(cls, name, after_wait(method))
    return cls
