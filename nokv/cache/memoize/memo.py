"""The calls of a memoized function: from the cache, from another caller that is computing the result, or by computing.

No failure of the cache reaches the caller of a memoized function: the function is called instead. The same holds for
arguments that the cache cannot tell from others, and for a result that it cannot store.
"""

import functools
import inspect
import os
import time
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Protocol

from nokv.cache.codec import MISSING
from nokv.cache.memoize.keys import Keys
from nokv.cache.memoize.leases import NO_LEASE, Leases
from nokv.cache.store import log
from nokv.errors import NoKVError, Unavailable

PAUSE_MIN_S = 0.001  # a waiter's first pause, which then doubles
PAUSE_MAX_S = 0.05
BYPASS_FACTOR = 4  # an unreachable cache is bypassed for this multiple of the time that the failed call took
RECEIVED_MAX = 16  # at this size, `_received` is emptied

_computing: ContextVar[tuple[str, ...]] = ContextVar("computing", default=())
"""The keys that this thread or task is computing. A nested call for one of them must not wait for its own lease."""
_received: dict[bytes, Any] = {}
"""The caches of functions that other processes have sent. A worker gets the same function again with each task."""


class Backing(Protocol):
    """What a memoized function needs of its cache beyond `get`, `set` and `read_only`. It has no state of its own."""

    def storable(self, cache: Any, result: Any) -> Any:
        """Return what to store for a result. Raise an error if a hit would not behave like it."""

    def leases(self, cache: Any) -> Leases:
        """Return the leases that this process holds in the cache."""

    def uncount_miss(self, cache: Any) -> None:
        """Take one miss out of the statistics."""


class Memo:
    """A function and the cache of its results. It can be pickled."""

    def __init__(self, cache: Any, backing: Backing, keys: Keys, expire: Any, tag: Any, wait: float | None = 0) -> None:
        self.backing = backing
        self.cache = cache
        self.keys = keys
        self.function = keys.function
        self.expire = expire
        self.tag = tag
        self.wait_s = float("inf") if wait is None else wait
        self._id = os.urandom(16)  # the key in `_received`
        self._bypass_until = 0.0  # calls do without an unreachable cache until this time
        self._logged = False

    def key_of(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return the key of a call. Raise UsageError, or any error of an argument's class, if it cannot have one."""
        keys = self.keys
        identity = keys.key(*args, **kwargs) if keys.key is not None else args
        return keys.of_call(identity, kwargs, self.cache)

    def entry_of(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str | None:
        """Return the key of a call, or None if it must run without the cache. Errors of `key` reach the caller."""
        keys = self.keys
        identity = keys.key(*args, **kwargs) if keys.key is not None else args
        try:
            return keys.of_call(identity, kwargs, self.cache)
        except Exception as error:  # a class may raise anything when it is asked for its state
            self._failed(error, time.monotonic())
            return None

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the result of a call: from the cache, from another caller that is computing it, or by computing it."""
        # 1. Look it up.
        if (entry := self.entry_of(args, kwargs)) is None:
            return self.function(*args, **kwargs)
        if (value := self.get(entry)) is not MISSING:
            return value

        # 2. Wait until this caller gets the lease, or another one has stored the result.
        deadline = time.monotonic() + self.wait_s
        pause_s = PAUSE_MIN_S
        while (token := self._take(entry, deadline)) is None:
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
            if (value := self.get(entry, again=True)) is not MISSING:
                return value

        # 3. Compute it. With a lease, look once more: its last owner may have stored the result just before it let go.
        outer = _computing.get()
        _computing.set((*outer, entry))
        failed = False  # after an interrupt, the next waiter gets the lease
        try:
            if token == NO_LEASE or (value := self.get(entry, again=True)) is MISSING:
                value = self.function(*args, **kwargs)
                failed = not self.put(entry, value)
            return value
        except Exception:
            failed = True
            raise
        finally:
            _computing.set(outer)
            self._release(token, failed)

    async def call_async(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Do what `call` does, for a coroutine function. The calls of the cache block, so they run on threads."""
        import asyncio

        def release_later(taking: asyncio.Future[bytes | None]) -> None:
            if not taking.cancelled() and not taking.exception() and (token := taking.result()):
                self._release(token, failed=False)

        if (entry := self.entry_of(args, kwargs)) is None:
            return await self.function(*args, **kwargs)
        deadline = time.monotonic() + self.wait_s
        pause_s = PAUSE_MIN_S
        has_missed = False
        while True:
            if (value := await asyncio.to_thread(self.get, entry, again=has_missed)) is not MISSING:
                return value
            has_missed = True
            taking = asyncio.ensure_future(asyncio.to_thread(self._take, entry, deadline))
            try:
                if (token := await asyncio.shield(taking)) is not None:
                    break
            except asyncio.CancelledError:  # The thread goes on, and a lease that it gets would be renewed forever.
                taking.add_done_callback(release_later)
                raise
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)

        outer = _computing.get()
        _computing.set((*outer, entry))
        failed = False
        try:
            if token == NO_LEASE or (value := await asyncio.to_thread(self.get, entry, again=True)) is MISSING:
                value = await self.function(*args, **kwargs)
                failed = not await asyncio.to_thread(self.put, entry, value)
            return value
        except Exception:
            failed = True
            raise
        finally:
            _computing.set(outer)
            if token != NO_LEASE:
                await asyncio.shield(asyncio.to_thread(self._release, token, failed))

    def get(self, entry: Any, *, again: bool = False) -> Any:
        """Return the stored result, or MISSING.

        `again` says that this call has missed before. That miss is taken back, so that `stats` counts a call once."""
        began = time.monotonic()
        if began < self._bypass_until:
            return MISSING
        try:
            value = self.cache.get(entry, MISSING)
        except Exception as error:  # a serializer may raise anything
            self._failed(error, began)
            return MISSING
        if again:
            self.backing.uncount_miss(self.cache)
        return value

    def put(self, entry: str, value: Any) -> bool:
        """Store a result. Return False if the next caller will not find it."""
        began = time.monotonic()
        if began < self._bypass_until or self.expire == 0 or self.cache.read_only:
            return False
        try:
            return bool(self.cache.set(entry, self.backing.storable(self.cache, value), self.expire, tag=self.tag))
        except Exception as error:  # a serializer may raise anything
            self._failed(error, began)
            return False

    def _take(self, entry: str, deadline: float) -> bytes | None:
        """Return a lease's token, NO_LEASE if the caller should compute without one, or None if it should wait."""
        began = time.monotonic()
        if began >= deadline or self._bypass_until > began or self.cache.read_only or entry in _computing.get():
            return NO_LEASE
        try:
            token: bytes | None = self.backing.leases(self.cache).take(entry)
        except NoKVError as error:
            self._failed(error, began)
            return NO_LEASE
        return token

    def _release(self, token: bytes, failed: bool) -> None:
        if token != NO_LEASE:
            self.backing.leases(self.cache).release(token, failed=failed)

    def _failed(self, error: Exception, began: float) -> None:
        """Deal with an error of a call of the cache that started at the time `began`. Only the first one is logged."""
        if isinstance(error, Unavailable):
            now = time.monotonic()
            self._bypass_until = now + BYPASS_FACTOR * (now - began)
        if not self._logged:
            self._logged = True
            log("%s runs without its cache: %s: %s", self.keys.name, type(error).__name__, error)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"cache": self.cache.__reduce__(), "_bypass_until": 0.0}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if (cache := _received.get(self._id)) is None:
            if len(_received) >= RECEIVED_MAX:
                _received.clear()
            make, arguments = state["cache"]
            cache = _received[self._id] = make(*arguments)
        self.cache = cache


if TYPE_CHECKING:
    from typing import ParamSpec, Self, TypeVar, overload

    P = ParamSpec("P")
    R = TypeVar("R", covariant=True)

    class Memoized(Protocol[P, R]):
        """The result of `Cache.memoize`, for type checkers. It is a plain function."""

        __name__: str
        __qualname__: str

        def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...
        def __cache_key__(self, *args: P.args, **kwargs: P.kwargs) -> str: ...
        def cache_clear(self) -> None: ...
        def __wrapped__(self, *args: P.args, **kwargs: P.kwargs) -> R: ...
        @overload
        def __get__(self, instance: None, owner: type, /) -> Self: ...
        @overload
        def __get__(self, instance: object, owner: type | None = None, /) -> Memoized[..., R]: ...


def memoized(memo: Memo) -> Any:
    """Return the function that callers use. It refers to nothing but `memo`, because cloudpickle copies all that."""

    def call(*args: Any, **kwargs: Any) -> Any:
        return memo.call(args, kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await memo.call_async(args, kwargs)

    wrapper: Any = functools.wraps(memo.function)(call_async if inspect.iscoroutinefunction(memo.function) else call)
    wrapper.__cache_key__ = lambda *args, **kwargs: memo.key_of(args, kwargs)
    return wrapper
