"""The cache's methods. They use only what a directory and a cluster client have in common."""

from __future__ import annotations

import contextlib
import functools
import math
import os
import re
import time
import weakref
from collections.abc import Callable, ItemsView, Iterator, MutableMapping, ValuesView
from datetime import timedelta
from itertools import islice
from time import monotonic
from typing import Any, Literal, Self, TypeVar, cast

import nokv
from nokv.cache.codec import BYTES, decode_key, decode_value, encode_entry, encode_key, entry_details
from nokv.cache.memoize import MISSING, Leases, memoized
from nokv.cache.sweeper import ENTRY_OVERHEAD, Sweeper, engine_options
from nokv.env.paths import local_path
from nokv.errors import NoKVError, NotFound, UsageError

__all__ = ["Cache"]

F = TypeVar("F", bound=Callable[..., Any])
Expire = float | timedelta | None

SIZE_LIMIT_MIN = 1 << 20
NOTE_S = 0.02  # a process collects the keys that it reads for this long, and then records them in one batch
STAMP_S = 0.25  # a process that only writes fetches the current stamp this rarely, because that makes it read the log
EXPIRE_S_MAX = 1e10  # a longer time means that the entry never expires
ADDRESS = re.compile(r"[a-z]+://.+|[^/]+:\d+")

_caches: weakref.WeakValueDictionary[int, Cache] = weakref.WeakValueDictionary()


class Cache(MutableMapping[Any, Any]):
    """A cache that any number of threads and processes use at once.

    `location` is a directory, or the "host:port" of a cluster's coordinators. Beyond `size_limit` bytes, the least
    recently used entries are evicted. Values are bytes, text, numbers, None and collections of these; other objects
    need `serializer="pickle"`. `options` go to `nokv.open` or `nokv.connect`."""

    def __init__(
        self,
        location: str | os.PathLike[str],
        *,
        size_limit: int | None = 1 << 30,
        serializer: Literal["json", "pickle"] = "json",
        namespace: str = "cache",
        **options: Any,
    ) -> None:
        if serializer not in ("json", "pickle"):
            raise UsageError(f"unknown serializer {serializer!r}", hint="json | pickle")
        if size_limit is not None and not size_limit >= SIZE_LIMIT_MIN:
            raise UsageError(f"size_limit={size_limit!r} is too small", hint=f"at least {SIZE_LIMIT_MIN}, or None")
        if "/" in namespace:
            raise UsageError(f"the namespace {namespace!r} contains a slash")
        self.size_limit = size_limit = None if size_limit is None else int(size_limit)
        self._db: Any
        if isinstance(location, str) and ADDRESS.fullmatch(location):
            self.location = location
            self._db = nokv.connect(location, **options)
        else:
            self.location = os.path.abspath(local_path(location))
            self._db = nokv.open(location, shared=True, **engine_options(size_limit) | options)
        self._arguments = {"size_limit": size_limit, "serializer": serializer, "namespace": namespace, **options}
        self._pickles = serializer == "pickle"
        self._prefix = prefix = f"{namespace}/".encode()
        self._entries, self._texts = prefix + b"e", prefix + b"es"
        self._fetch = self._db.get
        self._leases = Leases(self._db, prefix + b"l")
        self._sweeper = None if size_limit is None else Sweeper(self._db, prefix, size_limit)
        self._read: set[bytes] = set()
        self._note_at = 0.0
        _caches[id(self)] = self

    # -- reads --------------------------------------------------------------------------------------------------------
    def get(self, key: Any, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is missing or has expired."""
        try:
            name = self._texts + key.encode() if type(key) is str else self._name(key)
        except UnicodeEncodeError:
            name = self._name(key)
        entry = self._fetch(name)
        if not entry:
            return default
        self._read.add(name)
        if monotonic() > self._note_at:
            self._note_reads()
        return entry[5:] if entry[0] == BYTES else decode_value(entry, self._pickles)

    def peek(self, key: Any) -> tuple[Any, float | None, Any] | None:
        """Return (value, expiry in Unix seconds, tag), or None. This does not count as a use of the entry."""
        entry = self._fetch(self._name(key))
        return None if entry is None else self._unpack(entry)

    def __getitem__(self, key: Any) -> Any:
        return _present(self.get(key, MISSING), key)

    def __contains__(self, key: object) -> bool:
        return self._fetch(self._name(key)) is not None

    def __iter__(self) -> Iterator[Any]:
        return (decode_key(name[len(self._entries) :]) for name, _ in self._db.scan(prefix=self._entries))

    def items(self) -> ItemsView[Any, Any]:
        """Return a view of the keys and values. An iteration sees one state, and does not count as a use."""
        return _Items(self)

    def values(self) -> ValuesView[Any]:
        return _Values(self)

    def _scan(self) -> Iterator[tuple[Any, Any]]:
        for name, entry in self._db.scan(prefix=self._entries):
            yield decode_key(name[len(self._entries) :]), decode_value(entry, self._pickles)

    def __len__(self) -> int:
        return int(self._db.count(prefix=self._entries))

    def __bool__(self) -> bool:
        return True

    # -- writes -------------------------------------------------------------------------------------------------------
    def set(self, key: Any, value: Any, expire: Expire = None, *, tag: Any = None) -> bool:
        """Store `value` for `expire` seconds, or without a time limit. Return False if it is too large to be kept."""
        name = self._name(key)
        size = self._store(self._db, name, value, _deadline(expire), b"" if tag is None else encode_key(tag))
        return self._wrote(size)

    def add(self, key: Any, value: Any, expire: Expire = None, *, tag: Any = None) -> bool:
        """Store `value` unless `key` is present, atomically. Return True if it was stored."""
        name, details = self._name(key), (_deadline(expire), b"" if tag is None else encode_key(tag))
        return self._wrote(self._db.run(lambda txn: 0 if txn.get(name) else self._store(txn, name, value, *details)))

    def touch(self, key: Any, expire: Expire = None) -> bool:
        """Give the entry a new time limit, or none. Return False if it is missing."""
        name = self._name(key)

        def renew(txn: Any) -> int:
            if (entry := txn.get(name)) is None:
                return 0
            value = decode_value(entry, self._pickles)
            return self._store(txn, name, value, _deadline(expire), entry_details(entry)[1])

        return self._wrote(self._db.run(renew))

    def incr(self, key: Any, delta: float = 1, default: float | None = 0) -> Any:
        """Add `delta` atomically and return the sum. A missing key counts as `default`, or raises KeyError if that is
        None. The entry keeps its expiry and its tag."""
        name = self._name(key)

        def add(txn: Any) -> tuple[Any, int]:
            entry = txn.get(name)
            if entry is None and default is None:
                raise NotFound(f"no key {key!r}")
            total = (default if entry is None else decode_value(entry, self._pickles)) + delta  # type: ignore[operator]
            return total, self._store(txn, name, total, *entry_details(entry or b""))

        total, size = self._db.run(add)
        self._wrote(size)
        return total

    def decr(self, key: Any, delta: float = 1, default: float | None = 0) -> Any:
        """Subtract `delta`, as `incr` adds it."""
        return self.incr(key, -delta, default)

    def pop(self, key: Any, default: Any = MISSING) -> Any:
        """Remove `key` atomically and return its value. If it is missing, return `default` or raise KeyError."""
        entry = self._take(key)
        return _present(default, key) if entry is None else decode_value(entry, self._pickles)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """Return the value of `key`. If it is missing, store `default` atomically and return that."""
        name = self._name(key)
        found = self._db.run(lambda txn: txn.get(name) or self._store(txn, name, default, 0, b""))
        if isinstance(found, bytes):
            return decode_value(found, self._pickles)
        self._wrote(found)
        return default

    def delete(self, key: Any) -> bool:
        """Remove `key`. Return False if it was missing."""
        return self._take(key) is not None

    def __setitem__(self, key: Any, value: Any) -> None:
        self.set(key, value)

    def __delitem__(self, key: Any) -> None:
        if self._take(key) is None:
            raise NotFound(f"no key {key!r}")

    def evict(self, tag: Any) -> int:
        """Remove all entries with this tag, and return their number. This scans the whole cache."""
        wanted, count = encode_key(tag), 0
        names = (name for name, entry in self._db.scan(prefix=self._entries) if entry_details(entry)[1] == wanted)

        def remove(txn: Any, batch: list[bytes]) -> int:
            tagged = [name for name in batch if entry_details(txn.get(name) or b"")[1] == wanted]
            for name in tagged:
                txn.delete(name)
            return len(tagged)

        while batch := list(islice(names, 256)):
            count += self._db.run(functools.partial(remove, batch=batch))
        return count

    def clear(self) -> None:
        """Remove all entries."""
        for kind in (b"e", b"u"):
            self._db.delete_range(prefix=self._prefix + kind)

    def memoize(
        self, *, expire: Expire = None, tag: Any = None, name: str | None = None, key: Callable[..., Any] | None = None
    ) -> Callable[[F], F]:
        """Return a decorator that caches the results of a function or coroutine function. While one caller in any
        process computes a result, the others wait for it.

        The cache key consists of `name` (by default the function's full name) and the arguments, or what `key` returns
        for them. `function.__cache_key__(*args)` returns it."""
        put = functools.partial(self.set, expire=expire, tag=tag)
        return lambda function: memoized(function, name, key, self.get, put, self._leases)

    # -- the parts of these methods -----------------------------------------------------------------------------------
    def _name(self, key: Any) -> bytes:
        return self._entries + encode_key(key)

    def _unpack(self, entry: bytes) -> tuple[Any, float | None, Any]:
        expires_ms, tag = entry_details(entry)
        return decode_value(entry, self._pickles), expires_ms / 1000 or None, decode_key(tag) if tag else None

    def _take(self, key: Any) -> bytes | None:
        return cast("bytes | None", self._db.pop(self._name(key), None))

    def _store(self, target: Any, name: bytes, value: Any, expires_ms: int, tag: bytes) -> int:
        """Write an entry to the database or a transaction. Return its size, or 0 if it is too large."""
        sweeper = self._sweeper
        if sweeper is not None and monotonic() > self._note_at + (0 if self._read else STAMP_S):
            self._note_reads()
        entry = encode_entry(value, sweeper.stamp if sweeper else 0, expires_ms, tag, self._pickles)
        size = len(name) + len(entry) + ENTRY_OVERHEAD
        if self.size_limit is not None and size > self.size_limit // 4:
            target.delete(name)  # otherwise the old value would be mistaken for the new one
            return 0
        if not expires_ms:
            target.put(name, entry)
        elif (ttl := expires_ms - time.time_ns() // 1_000_000) > 0:
            target.put(name, entry, ttl=ttl)
        else:
            target.delete(name)
        return size

    def _wrote(self, size: int) -> bool:
        if (sweeper := self._sweeper) is not None:
            sweeper.credit -= size
            if sweeper.credit < 0:
                self._note_reads()
                sweeper.pay()
        return size > 0

    def _note_reads(self) -> None:
        read, self._read = self._read, set()
        self._note_at = monotonic() + NOTE_S
        if self._sweeper is not None:
            # Reads continue when the disk is full. Only the order of eviction suffers.
            with contextlib.suppress(NoKVError):
                self._sweeper.note(read)

    # -- the handle ---------------------------------------------------------------------------------------------------
    def close(self) -> None:
        if self._read:
            self._note_reads()
        self._db.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def __reduce__(self) -> Any:
        return functools.partial(type(self), self.location, **self._arguments), ()

    def __eq__(self, other: object) -> bool:
        return self is other

    __hash__ = object.__hash__

    def __repr__(self) -> str:
        return f"<nokv.Cache {self.location!r}>"


class _Items(ItemsView[Any, Any]):
    _mapping: Cache

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        return self._mapping._scan()


class _Values(ValuesView[Any]):
    _mapping: Cache

    def __iter__(self) -> Iterator[Any]:
        return (value for _, value in self._mapping._scan())


def _deadline(expire: Expire) -> int:
    """Return the expiry in Unix ms, or 0 for none."""
    if expire is None:
        return 0
    seconds = expire.total_seconds() if isinstance(expire, timedelta) else expire
    if math.isnan(seconds):
        raise UsageError("expire is not a number")
    return 0 if seconds > EXPIRE_S_MAX else time.time_ns() // 1_000_000 + math.ceil(1000 * max(seconds, 0))


def _present(value: Any, key: Any) -> Any:
    if value is MISSING:
        raise NotFound(f"no key {key!r}")
    return value


def _after_fork_in_child() -> None:
    for cache in list(_caches.values()):
        cache._leases.forked()
        if cache._sweeper is not None:
            cache._sweeper.restart()


os.register_at_fork(after_in_child=_after_fork_in_child)
