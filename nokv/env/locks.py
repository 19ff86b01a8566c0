"""Keeps Ctrl-C from leaving a lock held.

Python may run a signal handler after a compiled `__enter__` has returned, but before the `with` block has begun.
If the handler raises, `__exit__` is never called.
"""

from contextlib import AbstractContextManager
from operator import attrgetter, methodcaller
from typing import Any, cast

from nokv._ext.threads import process


def interrupt_safe[Lock: AbstractContextManager[Any]](lock: Lock) -> Lock:
    """Return `lock` in a form that `with` always releases. Use it for each lock that the main thread may take."""
    return cast(Lock, _SafeLock(lock))


class _Method(property):
    """A property that returns a bound method, and can also be called through its class, as `ExitStack` does."""

    def __call__(self, instance: object, *arguments: object) -> Any:
        return self.__get__(instance)(*arguments)


class _SafeLock:
    """A proxy of a lock that gives the interpreter no occasion to run a signal handler at either end of a block.

    Handlers run after a call of compiled code and at the start of a Python function. They do not run after an attribute
    is read or when a Python function returns. So `__enter__` is a Python function that takes the lock by reading a
    property, and `__exit__` is the lock's own compiled method.
    """

    __slots__ = ("_lock", "_take")

    def __init__(self, lock: AbstractContextManager[Any]) -> None:
        self._lock = lock
        self._take = lock.__enter__

    _taken = property(methodcaller("_take"))

    def __enter__(self) -> Any:
        return self._taken

    __exit__ = _Method(attrgetter("_lock.__exit__"))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._lock, name)


collector_paused = interrupt_safe(process.collector_paused)
"""Suspends automatic garbage collection in all threads during a `with` block."""
