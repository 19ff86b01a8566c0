"""`Cache.memoize`. When several callers miss the same key, the one that gets a lease computes, and the others wait.

A lease is a key with a short time to live that a thread renews. It therefore ends soon after its process dies or is
stopped. A caller that stores no result leaves FAILED in its place, and the waiters then compute side by side.

No failure of the cache reaches the caller of a memoized function: the function is called instead. The same holds for
arguments that the cache cannot tell from others.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from nokv.api.numeric import python_scalar
from nokv.cache.codec import SCALARS, Serializer, converts_numpy, encode_key, stable_repr
from nokv.cache.objects import Use
from nokv.cache.store import Store, log
from nokv.env.hosts import threads_are_safe
from nokv.env.locks import interrupt_safe
from nokv.errors import NoKVError, Unavailable, UsageError

__all__ = ["MISSING", "Leases", "Memo", "ignored_arguments", "memoized"]

MISSING: Any = object()
LEASE_MS = 3000
FAILED = b"failed"  # stored in place of a lease whose owner has no result
FAILED_MS = 1000  # how long that stays
NO_LEASE = b"no lease"  # stands in for the token of a caller that computes without a lease
PAUSE_MIN_S = 0.001  # a waiter's first pause, which then doubles
PAUSE_MAX_S = 0.05
KEY_CHARACTERS_MAX = 200  # longer arguments are replaced by their hash
BYPASS_FACTOR = 4  # an unreachable cache is bypassed for this multiple of the time that the failed call took
RECEIVED_MAX = 16  # at this size, `_received` is emptied
RENEWALS_PER_LEASE = 4
TOKEN_BYTES = 12  # earlier.py recognises a lease by this size

_all_scalars = SCALARS.issuperset
_computing: ContextVar[tuple[str, ...]] = ContextVar("computing", default=())
"""The keys that this thread or task is computing. A nested call for one of them must not wait for its own lease."""
_received: dict[bytes, Any] = {}
"""The caches of functions that other processes have sent. A worker gets the same function again with each task."""
_leases: weakref.WeakSet[Leases] = weakref.WeakSet()


class Leases:
    """The leases that this process holds in one cache."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._prefix = store.prefix + b"l"  # of the leases' keys
        self.forked()
        _leases.add(self)

    def forked(self) -> None:
        """Start without leases. Those of a fork's parent stay the parent's."""
        self._held: dict[bytes, bytes] = {}  # the key of each lease, by its token
        self._mutex = interrupt_safe(threading.RLock())  # a finalizer may call a memoized function
        self._renewing = False

    def take(self, name: str) -> bytes | None:
        """Return a token for `release`, None if another caller has the lease, or NO_LEASE if the last one failed."""
        key = self._prefix + name.encode(errors="surrogatepass")
        token = os.urandom(TOKEN_BYTES)
        found = self._swap(key, old=None, new=token)
        if found is not None:
            return NO_LEASE if found == FAILED else None
        with self._mutex:
            self._held[token] = key
            needs_thread = not self._renewing and threads_are_safe()
            self._renewing |= needs_thread
        if needs_thread:
            with contextlib.suppress(RuntimeError):  # Python is shutting down: the lease lasts LEASE_MS
                threading.Thread(target=self._renew, name="nokv-leases", daemon=True).start()
        return token

    def release(self, token: bytes, *, failed: bool = False) -> None:
        """End a lease. With `failed`, tell the waiters that no result is coming."""
        if (key := self._held.pop(token, None)) is not None:
            with contextlib.suppress(NoKVError):  # the lease ends by itself
                self._swap(key, token, FAILED if failed else None)

    def _swap(self, key: bytes, old: bytes | None, new: bytes | None) -> bytes | None:
        """Replace the lease if it is `old`. Return what was found."""

        def swap(txn: Any) -> bytes | None:
            found: bytes | None = txn.get(key)
            if found == old and new is None:
                txn.delete(key)
            elif found == old:
                txn.put(key, new, ttl_ms=FAILED_MS if new == FAILED else LEASE_MS)
            return found

        return self._store.write(swap)

    def _renew(self) -> None:
        """Renew this process's leases until it has none. This runs on a thread of its own."""
        while True:
            time.sleep(LEASE_MS / 1000 / RENEWALS_PER_LEASE)
            with self._mutex:
                if not (held := self._held.copy()):
                    self._renewing = False
                    return
            for token, key in held.items():
                with contextlib.suppress(NoKVError):  # at worst the lease ends, and another caller computes too
                    self._swap(key, token, token)


class Memo:
    """A function and the cache of its results. `cache` has `get`, `set`, `_serializer` and, unless `wait` is 0,
    `_leases`. It can be pickled."""

    ignored: frozenset[str | int] = frozenset()
    """The names and the positions of the arguments that are no part of a key."""

    def __init__(
        self,
        cache: Any,
        function: Callable[..., Any],
        name: str | None = None,
        key: Callable[..., Any] | None = None,
        expire: Any = None,
        tag: Any = None,
        wait: float | None = 0,
    ) -> None:
        self.cache = cache
        self.function = function
        self.key = key
        self.expire = expire
        self.tag = tag
        self.name = _full_name(function) if name is None else name
        self.wait_s = float("inf") if wait is None else wait
        self._serializer: Serializer | None = cache._serializer
        self._id = os.urandom(16)  # the key in `_received`
        self._bypass_until = 0.0  # calls do without an unreachable cache until this time
        self._logged = False

    def key_of(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return the key of a call. Raise UsageError, or an error of the serializer, if it cannot have one."""
        return self._encode(self.key(*args, **kwargs) if self.key is not None else args, kwargs)

    def entry_of(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str | None:
        """Return the key of a call, or None if it must run without the cache. Errors of `key` reach the caller."""
        identity = self.key(*args, **kwargs) if self.key is not None else args
        try:
            return self._encode(identity, kwargs)
        except Exception as error:  # a serializer may raise anything
            self._failed(error, time.monotonic())
            return None

    def _encode(self, args: Any, kwargs: dict[str, Any]) -> str:
        """Return the key for these arguments. If there is a function `key`, `args` is its result."""
        serializer = self._serializer
        if self.ignored:
            args = tuple(value for position, value in enumerate(args) if position not in self.ignored)
            kwargs = {name: value for name, value in kwargs.items() if name not in self.ignored}
        if self.key is not None:
            text = f"={stable_repr(args, serializer, Use.ARGUMENT)}"
        else:
            may_have_numpy = "numpy" in sys.modules and converts_numpy(serializer, Use.ARGUMENT)
            if may_have_numpy and not _all_scalars(map(type, args)):
                args = tuple(map(python_scalar, args))  # A tuple of scalars has a shorter text than others.
            text = repr(args) if _all_scalars(map(type, args)) else stable_repr(args, serializer, Use.ARGUMENT)
            if kwargs:
                text += stable_repr(dict(sorted(kwargs.items())), serializer, Use.ARGUMENT)
        if len(text) > KEY_CHARACTERS_MAX:
            import hashlib

            text = f"#{hashlib.sha256(text.encode()).hexdigest()}"
        return self.name + text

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

    def clear(self) -> None:
        """Remove all results of the function."""
        for first in "(=#":  # One of these follows the name in a key, so that `f` does not clear `f2`.
            self.cache._entries.remove_where(lambda *_: True, encode_key(self.name + first))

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
        if again and self.cache._misses:
            self.cache._misses -= 1
        return value

    def put(self, entry: str, value: Any) -> bool:
        """Store a result. Return False if the next caller will not find it."""
        began = time.monotonic()
        if began < self._bypass_until or self.expire == 0 or self.cache.read_only:
            return False
        try:
            return bool(self.cache.set(entry, value, self.expire, tag=self.tag))
        except Exception as error:
            self._failed(error, began)
            return False

    def _take(self, entry: str, deadline: float) -> bytes | None:
        """Return a lease's token, NO_LEASE if the caller should compute without one, or None if it should wait."""
        began = time.monotonic()
        if began >= deadline or self._bypass_until > began or self.cache.read_only or entry in _computing.get():
            return NO_LEASE
        try:
            token: bytes | None = self.cache._leases.take(entry)
        except NoKVError as error:
            self._failed(error, began)
            return NO_LEASE
        return token

    def _release(self, token: bytes, failed: bool) -> None:
        if token != NO_LEASE:
            self.cache._leases.release(token, failed=failed)

    def _failed(self, error: Exception, began: float) -> None:
        """Deal with an error of a call of the cache that started at the time `began`. Only the first one is logged."""
        if isinstance(error, Unavailable):
            now = time.monotonic()
            self._bypass_until = now + BYPASS_FACTOR * (now - began)
        if not self._logged:
            self._logged = True
            log("%s runs without its cache: %s: %s", self.name, type(error).__name__, error)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"cache": self.cache.__reduce__(), "_serializer": None, "_bypass_until": 0.0}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if (cache := _received.get(self._id)) is None:
            if len(_received) >= RECEIVED_MAX:
                _received.clear()
            make, arguments = state["cache"]
            cache = _received[self._id] = make(*arguments)
        self.cache = cache
        self._serializer = cache._serializer


if TYPE_CHECKING:
    from typing import ParamSpec, Protocol, Self, TypeVar, overload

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
    import inspect

    def call(*args: Any, **kwargs: Any) -> Any:
        return memo.call(args, kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await memo.call_async(args, kwargs)

    wrapper: Any = functools.wraps(memo.function)(call_async if inspect.iscoroutinefunction(memo.function) else call)
    wrapper.__cache_key__ = lambda *args, **kwargs: memo.key_of(args, kwargs)
    return wrapper


def ignored_arguments(function: Callable[..., Any], wanted: set[str | int]) -> frozenset[str | int]:
    """Return both the names and the positions of the arguments in `wanted`, which callers may pass either way."""
    import inspect

    unknown, found = set(wanted), set(wanted)
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.kind is parameter.VAR_POSITIONAL:
            unknown = {item for item in unknown if isinstance(item, str)}
        elif parameter.kind is parameter.VAR_KEYWORD:
            unknown = {item for item in unknown if not isinstance(item, str)}
        else:
            forms: set[str | int] = {parameter.name}
            if parameter.kind is not parameter.KEYWORD_ONLY:
                forms.add(position)
            unknown -= forms
            if forms & wanted:
                found |= forms
    if unknown:
        raise UsageError(f"ignore names {unknown.pop()!r}, which is no parameter of the function")
    return frozenset(found)


def _full_name(function: Callable[..., Any]) -> str:
    import inspect

    if not hasattr(function, "__qualname__"):
        raise UsageError(f"a {type(function).__name__} has no name for its cache keys", hint="pass name= to memoize")
    module, inner = function.__module__, inspect.unwrap(function)
    # The file name tells scripts apart, and is the same in a spawned child. A class has no globals.
    if module in ("__main__", "__mp_main__"):
        names = getattr(inner, "__globals__", None) or vars(sys.modules[module])
        module = os.path.basename(names.get("__file__", "__main__"))
    line = f":{inner.__code__.co_firstlineno}" if function.__name__ == "<lambda>" else ""
    return f"{module}.{function.__qualname__}{line}"


def _after_fork_in_child() -> None:
    for leases in list(_leases):
        leases.forked()


os.register_at_fork(after_in_child=_after_fork_in_child)
