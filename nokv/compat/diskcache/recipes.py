"""diskcache's recipes: locks, an average and three decorators for all threads and processes that use a cache.

They assume that their keys are not evicted, which `eviction_policy="none"` guarantees.
"""

import functools
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from typing import Any

from nokv.compat.diskcache.call_keys import full_name
from nokv.compat.diskcache.core import Cache, MemoBacking

NO_VALUES = (0.0, 0)  # the (total, count) of an Averager to which nothing was added
UNOWNED = (None, 0)  # the (owner, depth) of an RLock that was never acquired
PAUSE_S = 0.001  # between two attempts to acquire a lock


class _Recipe:
    """A state that is stored under one key."""

    def __init__(self, cache: Cache, key: Any, expire: float | None = None, tag: Any = None) -> None:
        self._cache, self._key, self._expire, self._tag = cache, key, expire, tag

    def _update(self, initial: Any, change: Callable[[Any], Any]) -> bool:
        """Atomically replace the state by `change(state)`. Return False, and change nothing, if that is None."""

        def update(_view: object) -> bool:
            state = change(self._cache.get(self._key, initial))
            return state is not None and self._cache.set(self._key, state, self._expire, tag=self._tag)

        return self._cache._atomically(update)


class Averager(_Recipe):
    """A running average. Its state is the total and the count."""

    def add(self, value: float) -> None:
        def add(state: tuple[float, int]) -> tuple[float, int]:
            total, count = state
            return total + value, count + 1

        self._update(NO_VALUES, add)

    def get(self) -> float | None:
        """Return the average, or None if nothing was added."""
        total, count = self._cache.get(self._key, NO_VALUES)
        return total / count if count else None

    def pop(self) -> float | None:
        """Return the average, and start again."""
        total, count = self._cache.pop(self._key, NO_VALUES, retry=True)
        return total / count if count else None


class _Mutex(_Recipe, ABC):
    """The base of the locks. `acquire` polls until `_try` succeeds."""

    def acquire(self) -> None:
        while not self._try():
            time.sleep(PAUSE_S)

    @abstractmethod
    def _try(self) -> bool:
        """Acquire the lock and return True, or return False at once."""

    @abstractmethod
    def release(self) -> None: ...

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *_error: object) -> None:
        self.release()


class Lock(_Mutex):
    """A lock, which is held while its key exists. Without `expire`, it stays locked if its owner dies."""

    def _try(self) -> bool:
        return self._cache.add(self._key, None, self._expire, tag=self._tag, retry=True)

    def release(self) -> None:
        self._cache.delete(self._key, retry=True)

    def locked(self) -> bool:
        return self._key in self._cache


class RLock(_Mutex):
    """A lock that the thread which has it may acquire again."""

    def _try(self) -> bool:
        me = _this_thread()

        def acquire(state: tuple[str | None, int]) -> tuple[str, int] | None:
            owner, depth = state
            return (me, depth + 1) if owner == me or not depth else None

        return self._update(UNOWNED, acquire)

    def release(self) -> None:
        me = _this_thread()

        def release(state: tuple[str | None, int]) -> tuple[str, int] | None:
            owner, depth = state
            return (me, depth - 1) if owner == me and depth else None

        if not self._update(UNOWNED, release):
            raise AssertionError("cannot release un-acquired lock")


class BoundedSemaphore(_Mutex):
    """A lock that `value` callers may have at once. Its state is the number of free places."""

    def __init__(self, cache: Cache, key: Any, value: int = 1, expire: float | None = None, tag: Any = None) -> None:
        super().__init__(cache, key, expire, tag)
        self._value = value

    def _try(self) -> bool:
        return self._update(self._value, lambda free: free - 1 if free > 0 else None)

    def release(self) -> None:
        if not self._update(self._value, lambda free: free + 1 if free < self._value else None):
            raise AssertionError("cannot release un-acquired semaphore")


def _this_thread() -> str:
    return f"{os.uname().nodename}-{os.getpid()}-{threading.get_ident()}"  # containers may have equal process ids


def throttle(
    cache: Cache,
    count: float,
    seconds: float,
    name: str | None = None,
    expire: float | None = None,
    tag: Any = None,
    time_func: Callable[[], float] = time.time,
    sleep_func: Callable[[float], Any] = time.sleep,
) -> Callable[[Any], Any]:
    """Return a decorator that delays calls, so that `count` of them begin in each `seconds`. It is a token bucket."""
    rate, capacity = count / seconds, max(count, 1)

    def decorate(function: Callable[..., Any]) -> Any:
        key = full_name(function) if name is None else name

        def take(_view: object) -> float:
            """Take a token and return 0, or return the time until there is one."""
            now = time_func()
            filled_at, tokens = cache.get(key, (now, capacity))
            tokens = min(capacity, tokens + max(now - filled_at, 0) * rate)
            if tokens < 1 - 1e-6:  # a smaller shortfall is a rounding error of the clock
                return float((1 - tokens) / rate)
            cache.set(key, (now, tokens - 1), expire, tag=tag)
            return 0

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            while delay_s := cache._atomically(take):
                sleep_func(delay_s)
            return function(*args, **kwargs)

        return call

    return decorate


def barrier(
    cache: Cache, lock_factory: Any, name: str | None = None, expire: float | None = None, tag: Any = None
) -> Callable[[Any], Any]:
    """Return a decorator that runs a function under a `Lock`, an `RLock` or a `BoundedSemaphore`."""

    def decorate(function: Callable[..., Any]) -> Any:
        lock = lock_factory(cache, full_name(function) if name is None else name, expire=expire, tag=tag)

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            with lock:
                return function(*args, **kwargs)

        return call

    return decorate


def memoize_stampede(
    cache: Cache,
    expire: float,
    name: str | None = None,
    typed: bool = False,
    tag: Any = None,
    beta: float = 1,
    ignore: Collection[int | str] = (),
) -> Callable[[Any], Any]:
    """Return a decorator like `Cache.memoize` that computes a result again, on a thread, shortly before it expires.

    The chance of that rises with the time that the function takes, and with `beta` (Vattani, Chierichetti and
    Lowenstein, "Optimal Probabilistic Cache Stampede Prevention", 2015)."""
    if callable(name):
        raise TypeError("name cannot be callable")
    from nokv.compat.diskcache import memoizing

    return memoizing.memoize_stampede(cache, MemoBacking(), name, expire, tag, beta, ignore)
