"""Lets the function of a `run` cause a conflict. A write of its own would be taken for a mistake, and end the call."""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any


def as_another_writer[T](write: Callable[..., T], *arguments: Any) -> T:
    """Make a blocking call as if another thread had made it."""
    return Context().run(write, *arguments)


def as_another_task[T](write: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a coroutine as a task that the caller has nothing to do with."""
    return asyncio.create_task(write, context=Context())
