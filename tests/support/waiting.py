"""Polling for a condition that another thread or process makes true without any notification."""

import asyncio
import inspect
import time
from collections.abc import Callable, Iterator
from typing import Any

from nokv.errors import Unavailable

Errors = type[Exception] | tuple[type[Exception], ...]

# An attempt counts for at most this long, so that a starved or stopped machine does not cause a timeout.
ATTEMPT_S_MAX = 1.0


def until(condition: Callable[[], Any], what: str = "", *, limit_s: float = 60, retry_on: Errors = ()) -> Any:
    """Poll `condition` and return its first true result. An exception in `retry_on` counts as "not yet"."""
    last = None
    for pause_s in _pauses(limit_s):
        try:
            if last := condition():
                return last
        except retry_on as error:
            last = error
        time.sleep(pause_s)
    raise AssertionError(f"never came true: {what or condition}; last seen: {last!r}")


def until_resolved(problem: Callable[[], object], *, limit_s: float = 60) -> None:
    """Poll until `problem` returns nothing, and fail with the last one otherwise. Unavailable counts as a problem."""

    def is_resolved() -> bool:
        if found := problem():
            raise Unavailable(str(found))
        return True

    until(is_resolved, "no problem is left", limit_s=limit_s, retry_on=Unavailable)


async def async_until(
    condition: Callable[[], Any], what: str = "", *, limit_s: float = 60, retry_on: Errors = ()
) -> Any:
    """Like `until`, while the event loop runs. The condition may be a coroutine function."""
    last = None
    for pause_s in _pauses(limit_s):
        try:
            last = condition()
            if inspect.isawaitable(last):
                last = await last
            if last:
                return last
        except retry_on as error:
            last = error
        await asyncio.sleep(pause_s)
    raise AssertionError(f"never came true: {what or condition}; last seen: {last!r}")


def _pauses(limit_s: float) -> Iterator[float]:
    """Yield the pause after each attempt. Pauses grow with the time spent, so that a long wait costs little."""
    spent_s = 0.0
    while spent_s < limit_s:
        began = time.monotonic()
        yield min(spent_s / 20, 0.2)
        spent_s += min(time.monotonic() - began, ATTEMPT_S_MAX)
