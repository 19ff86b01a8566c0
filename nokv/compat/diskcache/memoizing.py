"""`memoize` and `memoize_stampede`. They follow the rule of `nokv.Cache.memoize`, but their callers never wait.

`cache` is a Cache of core.py throughout.
"""

import contextlib
import inspect
import math
import random
import time
from collections.abc import Callable, Collection
from typing import Any, Protocol

from nokv.cache.codec import MISSING, SCALARS, stable_repr
from nokv.cache.memoize.fingerprint import Fingerprint
from nokv.cache.memoize.keys import Keys
from nokv.cache.memoize.memo import Backing, Memo, memoized
from nokv.compat.diskcache.call_keys import args_to_key, full_name
from nokv.env.threads import ShieldedThread
from nokv.errors import NoKVError

Ignore = Collection[int | str]


class _Backing(Backing, Protocol):
    def settings(self, cache: Any) -> dict[str, Any]:
        """Return the cache's stored settings as this process has last read them."""


def memoize(
    cache: Any, backing: _Backing, name: str | None, typed: bool, expire: Any, tag: Any, ignore: Ignore
) -> Callable[[Any], Any]:
    """Return the decorator of `Cache.memoize`."""

    def decorate(function: Any) -> Any:
        return memoized(_ImportingMemo(cache, backing, Keys(cache, function, name, ignored=ignore), expire, tag, typed))

    return decorate


def memoize_stampede(
    cache: Any, backing: Backing, name: str | None, expire: float, tag: Any, beta: float, ignore: Ignore
) -> Callable[[Any], Any]:
    """Return the decorator of the recipe `memoize_stampede`."""

    def decorate(function: Any) -> Any:
        keys = Keys(cache, function, name, ignored=ignore)
        keys.name += "~"  # its entries differ from those of `memoize`
        return memoized(_EarlyMemo(cache, backing, keys, expire, tag, beta))

    return decorate


class _ImportingMemo(Memo):
    """Also finds the results that diskcache has stored, after they were imported."""

    backing: _Backing

    def __init__(self, cache: Any, backing: _Backing, keys: Keys, expire: Any, tag: Any, typed: bool) -> None:
        super().__init__(cache, backing, keys, expire, tag)
        self._typed = typed

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if (entry := self.entry_of(args, kwargs)) is None:
            return self.function(*args, **kwargs)
        value = self.get(entry)
        if value is MISSING and self.backing.settings(self.cache).get("imported"):
            value = self._get_imported(args, kwargs)
        if value is MISSING:
            value = self.function(*args, **kwargs)
            self.put(entry, value)
        return value

    def _get_imported(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Return the result that diskcache has stored for this call, or MISSING."""
        keys = self.keys
        name = keys.name if keys.is_named else full_name(self.function)
        key = args_to_key((name,), args, kwargs, self._typed, keys.ignored)
        with contextlib.suppress(Exception):  # the serializer refuses a part, so the import has stored no such key
            if self._is_exact(args, kwargs) and self._owns_imported(name):
                return self.get(key)
        return MISSING

    def _is_exact(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
        """Return True if diskcache's key for a call says all that ours does, apart from the code. It has no captured
        values and no `self`, and records neither the order of a dict nor that of keywords."""
        if getattr(inspect.unwrap(self.function), "__closure__", None) or inspect.ismethod(self.function):
            return False
        if self.keys.sees_order and len(kwargs) > 1:
            return False
        fingerprint = Fingerprint(self.cache)
        values = args_to_key((), args, kwargs, False, self.keys.ignored)
        return all(type(value) in SCALARS or fingerprint.text(value) == stable_repr(value) for value in values)

    def _owns_imported(self, name: str) -> bool:
        """Return True if the imported results of this name belong to this function.

        diskcache has not recorded which code computed them. They go to the first function that asks for them, so that a
        later change of that function gets new results."""
        setting, prefix = f"imported:{name}", self.keys.prefix
        if setting not in self.backing.settings(self.cache):
            self.cache.reset("imported")  # This reads all settings again.
        if setting not in self.backing.settings(self.cache):
            self.cache.reset(setting, prefix)
        return bool(self.backing.settings(self.cache)[setting] == prefix)


class _EarlyMemo(Memo):
    """Stores the list of a result, the seconds that it took, and the time of its expiry."""

    def __init__(self, cache: Any, backing: Backing, keys: Keys, expire: float, tag: Any, beta: float) -> None:
        super().__init__(cache, backing, keys, expire, tag)
        self._beta = beta

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if (entry := self.entry_of(args, kwargs)) is None:
            return self.function(*args, **kwargs)
        if (found := self.get(entry)) is MISSING:
            return self._compute(entry, args, kwargs)

        # Return the stored result. If a random time ahead reaches its expiry, also compute it again.
        value, took_s, expires_at = found
        head_start_s = -took_s * self._beta * math.log(1 - random.random())  # exponentially distributed
        if time.time() + head_start_s >= expires_at:
            try:  # Only the caller that adds this marker starts a thread. It lasts as long as the last computation.
                first = self.cache.add(f"{entry}~", None, took_s, retry=True)
            except NoKVError:
                first = False
            if first:
                ShieldedThread(target=self._compute, args=(entry, args, kwargs), daemon=True).start()
        return value

    def _compute(self, entry: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call the function, and store and return its result."""
        began = time.monotonic()
        value = self.function(*args, **kwargs)
        self.put(entry, [value, time.monotonic() - began, time.time() + (self.expire or math.inf)])
        return value
