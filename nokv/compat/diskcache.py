"""The commonly used part of diskcache's `Cache` and `FanoutCache`, on `nokv.Cache`. See docs/cache.md."""

from __future__ import annotations

import contextlib
import functools
import os
import tempfile
from collections.abc import Callable, Collection, Iterator
from typing import Any, Self

from nokv import cache
from nokv.cache.memoize import MISSING
from nokv.env.paths import local_path
from nokv.errors import Busy as Timeout
from nokv.errors import NotSupported

__all__ = ["Cache", "FanoutCache", "Timeout"]

IGNORED = ("sqlite_", "disk_", "cull_limit", "tag_index", "statistics")  # settings that mean nothing here


class Cache:
    """As `diskcache.Cache`, but objects are pickled only with `serializer="pickle"`. `retry` is ignored."""

    def __init__(self, directory: Any = None, timeout: float = 60, **settings: Any) -> None:
        self.directory = os.path.expandvars(os.path.expanduser(directory or tempfile.mkdtemp(prefix="nokv-cache-")))
        self.timeout = timeout
        if "disk" in settings:
            raise NotSupported("disk= is not supported", hint='values are JSON-like, or pass serializer="pickle"')
        if settings.pop("eviction_policy", None) == "none":
            settings["size_limit"] = None
        self._settings = {name: value for name, value in settings.items() if not name.startswith(IGNORED)}
        self._cache = cache.Cache(os.path.abspath(local_path(self.directory)), **self._settings)
        self.size_limit = self._cache.size_limit

    def get(
        self,
        key: Any,
        default: Any = None,
        read: bool = False,
        expire_time: bool = False,
        tag: bool = False,
        retry: bool = False,
    ) -> Any:
        _refuse_files(read)
        value = self._cache.get(key, default)
        return _selected(self._cache.peek(key), default, expire_time, tag) if expire_time or tag else value

    def set(
        self, key: Any, value: Any, expire: Any = None, read: bool = False, tag: Any = None, retry: bool = False
    ) -> bool:
        _refuse_files(read)
        return self._cache.set(key, value, expire, tag=tag)

    def add(
        self, key: Any, value: Any, expire: Any = None, read: bool = False, tag: Any = None, retry: bool = False
    ) -> bool:
        _refuse_files(read)
        return self._cache.add(key, value, expire, tag=tag)

    def pop(
        self, key: Any, default: Any = None, expire_time: bool = False, tag: bool = False, retry: bool = False
    ) -> Any:
        entry = self._cache._take(key)
        return _selected(None if entry is None else self._cache._unpack(entry), default, expire_time, tag)

    def touch(self, key: Any, expire: Any = None, retry: bool = False) -> bool:
        return self._cache.touch(key, expire)

    def incr(self, key: Any, delta: float = 1, default: float | None = 0, retry: bool = False) -> Any:
        return self._cache.incr(key, delta, default)

    def decr(self, key: Any, delta: float = 1, default: float | None = 0, retry: bool = False) -> Any:
        return self._cache.decr(key, delta, default)

    def delete(self, key: Any, retry: bool = False) -> bool:
        return self._cache.delete(key)

    def evict(self, tag: Any, retry: bool = False) -> int:
        return self._cache.evict(tag)

    def clear(self, retry: bool = False) -> int:
        count = len(self._cache)
        self._cache.clear()
        return count

    def expire(self, now: float | None = None, retry: bool = False) -> int:
        """Return 0: expired entries are invisible at once, and every write does its share of the eviction."""
        return 0

    def cull(self, retry: bool = False) -> int:
        return self.expire()

    def volume(self) -> int:
        """Return the size of the directory in bytes."""
        total = 0
        for folder, _, names in os.walk(self._cache.location):
            for name in names:
                with contextlib.suppress(FileNotFoundError):  # a compaction has just removed it
                    total += os.path.getsize(f"{folder}/{name}")
        return total

    def memoize(
        self,
        name: str | None = None,
        typed: bool = False,
        expire: Any = None,
        tag: Any = None,
        ignore: Collection[int | str] = (),
    ) -> Callable[[Any], Any]:
        if callable(name):
            raise TypeError("name cannot be callable")

        def key(*args: Any, **kwargs: Any) -> Any:
            kept = {word: value for word, value in kwargs.items() if word not in ignore}
            return [value for place, value in enumerate(args) if place not in ignore], kept

        return self._cache.memoize(expire=expire, tag=tag, name=name, key=key if ignore else None)

    def iterkeys(self, reverse: bool = False) -> Iterator[Any]:
        return reversed(list(self._cache)) if reverse else iter(self._cache)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._cache)

    def __reversed__(self) -> Iterator[Any]:
        return self.iterkeys(reverse=True)

    def __len__(self) -> int:
        return len(self._cache)

    def __contains__(self, key: Any) -> bool:
        return key in self._cache

    def __getitem__(self, key: Any) -> Any:
        if (value := self._cache.get(key, MISSING)) is MISSING:
            raise KeyError(key)
        return value

    def __setitem__(self, key: Any, value: Any) -> None:
        self._cache.set(key, value)

    def __delitem__(self, key: Any) -> None:
        del self._cache[key]

    def close(self) -> None:
        """Sync the cache. As in diskcache it stays usable, so the directory is open until the object is dropped."""
        self._cache._db.sync()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def __reduce__(self) -> Any:
        return functools.partial(type(self), self._cache.location, **self._settings), ()


class FanoutCache(Cache):
    """As `diskcache.FanoutCache`. Writers do not block each other here, so there are no shards."""

    def __init__(self, directory: Any = None, shards: int = 8, timeout: float = 0.01, **settings: Any) -> None:
        super().__init__(directory, timeout, **settings)


def _refuse_files(read: bool) -> None:
    if read:
        raise NotSupported("read=True is not supported", hint="store the file's bytes")


def _selected(found: tuple[Any, Any, Any] | None, default: Any, expire_time: bool, tag: bool) -> Any:
    value, expiry, label = found or (default, None, None)
    return (value, *[expiry] * expire_time, *[label] * tag) if expire_time or tag else value
