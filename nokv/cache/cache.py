"""The cache's methods. They use only what a directory and a cluster client have in common."""

from __future__ import annotations

import contextlib
import functools
import math
import os
import sys
import time
from collections.abc import Callable, Collection, ItemsView, Iterable, Iterator, Mapping, MutableMapping, ValuesView
from importlib import import_module
from itertools import islice
from time import monotonic
from typing import TYPE_CHECKING, Any, ParamSpec, Self, TypeAlias, TypeVar, cast

from nokv._ext.shared.cacheget import CacheCore
from nokv.api.arguments import several
from nokv.api.numeric import python_scalar
from nokv.api.units import byte_count, seconds
from nokv.cache.codec import (
    Malformed,
    decode_key,
    decode_value,
    encode_entry,
    encode_key,
    entry_details,
    long_key,
    make_serializer,
    renewed,
)
from nokv.cache.directory import DirectoryStore
from nokv.cache.memoize import MISSING, Leases, Memo, ignored_arguments, memoized
from nokv.cache.objects import UnknownClass
from nokv.cache.settings import SIZE_LIMIT_MIN, Settings
from nokv.cache.store import FALLBACK, Batch, Store, scan
from nokv.cache.sweeper import ENTRY_OVERHEAD
from nokv.client.address import Address, AddressLike, locate
from nokv.engine.copies import Ticket, is_foreign, is_last_copy, shared_copy, ticket_of, withdraw
from nokv.engine.options import Options
from nokv.env.paths import local_path
from nokv.errors import NoKVError, NotFound, UsageError

if TYPE_CHECKING:
    from datetime import timedelta

    from nokv.api import Store as Database
    from nokv.api import Transaction
    from nokv.cache.memoize import Memoized

__all__ = ["Cache"]

P = ParamSpec("P")
T = TypeVar("T")
Expire: TypeAlias = "float | timedelta | None"

STORED: Any = ...  # the default of a setting: what the cache has stored
EXPIRE_S_MAX = 1e10  # a longer time means that the entry never expires
SHORT_NAME_BYTES = 50_000  # a name of this length fits wherever the cache is
CLIENT_OPTIONS = ("read", "shared", "timeout_s", "tls_dir", "versions")  # a directory ignores them
BATCH_BYTES = 128 << 10  # `set_many` writes about this much at a time, so that eviction keeps up with it
HASHED = ord("h")  # the first byte of a key that stands for a long one


class Cache(CacheCore, MutableMapping[Any, Any]):
    """A cache that any number of threads and processes use at once.

    `location` is a directory, or any other address that `nokv.connect` takes. Beyond `size_limit`, which is bytes or
    text such as "1GB", the least recently used entries are evicted. The limit is stored with the cache, and is 1 GiB in
    a new one. With None, nothing is evicted, and damage raises an error instead of causing misses.

    Keys and values are objects of the standard types. Others need a `serializer`, which is "pickle" or an object with
    `dumps` and `loads`. With `read_only=True`, nothing is changed. `options` go to `nokv.open` or `nokv.connect`."""

    _store: Store  # in the view of a transaction, a Batch
    _ticket: Ticket | None = None  # see engine/copies.py
    _copies = 0

    def __init__(
        self,
        location: AddressLike,
        *,
        size_limit: int | str | None = STORED,
        serializer: Any = "json",
        namespace: str = "cache",
        read_only: bool = False,
        **options: Any,
    ) -> None:
        changes: Settings = {}
        if size_limit is None:
            changes = {"size_limit": None}
        elif size_limit is not STORED:
            limit = byte_count(size_limit, "size_limit")
            if not limit >= SIZE_LIMIT_MIN:
                hint = f'at least {SIZE_LIMIT_MIN}, which is "1MiB", or None'
                raise UsageError(f"size_limit={size_limit!r} is too small", hint=hint)
            changes = {"size_limit": int(limit), "eviction_policy": "least-recently-used", "cull_limit": 10}
        self._open(location, changes, serializer, namespace, options | {"read_only": read_only})

    def _open(self, location: Any, changes: Settings, serializer: Any, namespace: str, options: dict[str, Any]) -> None:
        if "/" in namespace:
            raise UsageError(f"the namespace {namespace!r} contains a slash")
        self._serializer, self._given_serializer = make_serializer(serializer), serializer
        found = locate(location, names_are_paths=True)
        if isinstance(found, Address):
            from nokv.cache.cluster import ClusterStore

            is_spelled_out = isinstance(location, str) and found.hosts[0] in location
            self.location: str = location if is_spelled_out else found.url
            self._options = _client_options(options, found)
            store: Store = ClusterStore(self.location, namespace, changes, self._options)
        else:
            self.location = os.path.abspath(found)
            self._options = {name: value for name, value in options.items() if name not in CLIENT_OPTIONS}
            store = DirectoryStore(self.location, namespace, changes, self._options)
        self._store = store
        self.read_only = store.read_only
        self._entries, self._texts = store.prefix + b"e", store.prefix + b"es"
        self._cut, self._name_bytes_max = len(self._entries), store.name_bytes_max
        self._leases = Leases(store)
        store.open()

    @property
    def size_limit(self) -> int | None:
        """The size limit in bytes, as the process that last gave one has stored it."""
        with contextlib.suppress(NoKVError):  # then it is the last one that this process has seen
            self._store.attend()
        return self._store.size_limit

    # -- reads --------------------------------------------------------------------------------------------------------
    def _get(self, key: Any, default: Any) -> Any:
        """Do the work of `get` in the cases that the compiled method leaves."""
        if not (entry := self._fetch(name := self._name(key))):
            return default
        self._store.read.add(name)
        return self._value(entry, default)

    def get_many(self, keys: Iterable[Any], default: Any = None) -> list[Any]:
        """Return the values of `keys` in their order, with `default` for each that is missing, in one request."""
        names = [self._name(key) for key in several(keys)]
        entries: list[bytes | None] = self._store.look(lambda db: db.get_many(names), [None] * len(names))
        self._store.read.update([name for name, entry in zip(names, entries, strict=True) if entry])
        values = [self._value(entry, MISSING) if entry else MISSING for entry in entries]
        misses = sum(value is MISSING for value in values)
        self._hits, self._misses = self._hits + len(values) - misses, self._misses + misses
        return [default if value is MISSING else value for value in values]

    def stats(self) -> dict[str, int]:
        """Return the numbers of `hits` and `misses` of this object: of `get`, `get_many`, `[]` and memoized calls."""
        return {"hits": self._hits, "misses": self._misses}

    def peek(self, key: Any) -> tuple[Any, float | None, Any] | None:
        """Return (value, expiry in Unix seconds, tag), or None. This does not count as a use of the entry."""
        return self._unpack(self._fetch(self._name(key)))

    def __getitem__(self, key: Any) -> Any:
        return _present(self.get(key, MISSING), key)

    def __contains__(self, key: object) -> bool:
        return self._fetch(self._name(key)) is not None

    def __iter__(self) -> Iterator[Any]:
        return (key for key, _ in self._scan())

    def items(self) -> ItemsView[Any, Any]:
        """Return a view of the keys and values. An iteration sees one state, and does not count as a use."""
        return _Items(self)

    def values(self) -> ValuesView[Any]:
        """Return a view of the values. An iteration sees one state, and does not count as a use."""
        return _Values(self)

    def __len__(self) -> int:
        return self._store.look(lambda db: int(db.count(prefix=self._entries)), 0)

    def __bool__(self) -> bool:
        return True

    # -- writes -------------------------------------------------------------------------------------------------------
    def set(self, key: Any, value: Any, expire: Expire = None, *, tag: Any = None) -> bool:
        """Store `value` for `expire` seconds, or without a time limit. Return False if it is too large to be kept."""
        name, store = self._name(key), self._store
        if monotonic() > store.due:
            store.attend()
        expires_ms = 0 if expire is None else _deadline(expire)
        entry = self._entry(key, name, value, expires_ms, b"" if tag is None else encode_key(tag, self._serializer))
        if len(entry) <= store.large_bytes:
            return self._set(store, name, entry, expires_ms)
        with store.room_for(name, len(entry)):
            return self._set(store, name, entry, expires_ms)

    def _set(self, store: Store, name: bytes, entry: bytes, expires_ms: int) -> bool:
        db = store.db
        try:
            if self.read_only:
                store.check_writable()
            size = self._put(db, name, entry, expires_ms)
        except NoKVError as error:
            size = store.retry(functools.partial(self._put, name=name, entry=entry, expires_ms=expires_ms), db, error)
        store.wrote(size)
        return size > 0

    def set_many(
        self, items: Mapping[Any, Any] | Iterable[tuple[Any, Any]], expire: Expire = None, *, tag: Any = None
    ) -> bool:
        """Store a mapping or pairs as `set` does, in few writes. Return False if a value is too large to be kept."""
        store, expires_ms = self._store, _deadline(expire)
        label = b"" if tag is None else encode_key(tag, self._serializer)
        batch: list[tuple[bytes, bytes]] = []
        kept, size = True, 0
        for key, value in items.items() if isinstance(items, Mapping) else items:
            entry = self._entry(key, name := self._name(key), value, expires_ms, label)
            size += len(name) + len(entry)
            if size > min(BATCH_BYTES, store.large_bytes):
                kept &= self._set_together(batch, expires_ms)
                batch, size = [], 0
                with store.room_for(name, len(entry)) if len(entry) > store.large_bytes else contextlib.nullcontext():
                    kept &= self._set_together([(name, entry)], expires_ms)
            else:
                batch.append((name, entry))
        return self._set_together(batch, expires_ms) and kept

    def _set_together(self, batch: list[tuple[bytes, bytes]], expires_ms: int) -> bool:
        sizes = self._store.write(lambda txn: [self._put(txn, name, entry, expires_ms) for name, entry in batch])
        self._store.wrote(sum(sizes))
        return all(sizes)

    def add(self, key: Any, value: Any, expire: Expire = None, *, tag: Any = None) -> bool:
        """Store `value` unless `key` is present, atomically. Return True if it was stored."""
        return self._add(key, value, _deadline(expire), b"" if tag is None else encode_key(tag, self._serializer))[0]

    def touch(self, key: Any, expire: Expire = None) -> bool:
        """Give the entry a new time limit, or none. Return False if it is missing."""
        name, expires_ms = self._name(key), _deadline(expire)

        def renew(txn: Transaction) -> int:
            entry = txn.get(name)
            return self._put(txn, name, renewed(entry, self._access_time(), expires_ms), expires_ms) if entry else 0

        self._store.wrote(size := self._store.write(renew))
        return size > 0

    def incr(self, key: Any, delta: float = 1, default: float | None = 0, *, expire: Expire = None) -> Any:
        """Add `delta` atomically and return the sum. A missing key counts as `default`, or raises KeyError if that is
        None. `expire` applies only to a new entry. One that exists keeps its expiry and its tag."""
        delta, default = python_scalar(delta), python_scalar(default)

        def add(value: Any) -> Any:
            if value is not MISSING:
                return value + delta
            return MISSING if default is None else default + delta

        return _present(self._change(key, add, _deadline(expire)), key)

    def decr(self, key: Any, delta: float = 1, default: float | None = 0, *, expire: Expire = None) -> Any:
        """Subtract `delta`, as `incr` adds it."""
        return self.incr(key, -python_scalar(delta), default, expire=expire)

    def pop(self, key: Any, default: Any = MISSING) -> Any:
        """Remove `key` atomically and return its value. If it is missing, return `default` or raise KeyError."""
        found = self._take(key)
        return _present(default, key) if found is None else found[0]

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """Return the value of `key`. If it is missing, store `default` atomically and return that."""
        found = self._add(key, default, 0, b"")[1]
        return self._value(found, default) if found else default

    def delete(self, key: Any) -> bool:
        """Remove `key`. Return False if it was missing."""
        name = self._name(key)
        return self._store.write(lambda txn: self._pop(txn, name)) is not None

    def __setitem__(self, key: Any, value: Any) -> None:
        self.set(key, value)

    def __delitem__(self, key: Any) -> None:
        if not self.delete(key):
            raise NotFound(f"no key {key!r}")

    def evict(self, tag: Any) -> int:
        """Remove all entries with this tag, and return their number. This scans the whole cache."""
        wanted = encode_key(tag, self._serializer)
        return self._remove_where(lambda _, found: found == wanted)

    def clear(self) -> None:
        """Remove all entries."""
        self._store.check_writable()
        for kind in (b"e", b"u", b"o", b"p", b"x"):
            self._store.run(functools.partial(_delete_prefix, prefix=self._entries[:-1] + kind))

    def memoize(
        self,
        *,
        expire: Expire = None,
        tag: Any = None,
        name: str | None = None,
        key: Callable[..., Any] | None = None,
        ignore: Collection[str | int] | int = (),
        wait: Expire = 60,
    ) -> Callable[[Callable[P, T]], Memoized[P, T]]:
        """Return a decorator that caches the results of a function or coroutine function. While one caller in any
        process computes a result, the others wait for it for up to `wait` seconds. None means no limit.

        The cache key consists of `name` (by default the function's full name) and the arguments, or what `key` returns
        for them. `ignore` leaves out the arguments with these names or positions. `function.__cache_key__(*args)`
        returns the key, and `function.cache_clear()` removes all results. If the cache fails, the function runs."""
        ignored = {ignore} if isinstance(ignore, str | int) else set(ignore or ())
        if ignored and key is not None:
            raise UsageError("key and ignore both say what identifies a call", hint="give one of them")
        wait = None if wait is None else seconds(wait, "wait")
        if wait is not None and not wait >= 0:
            raise UsageError(f"wait={wait!r} is not a time", hint="seconds, 0 for no waiting, or None for no limit")
        _deadline(expire)  # so that a mistake raises here, and does not count as a failure of the cache
        encode_key(tag, self._serializer)

        def decorate(function: Callable[P, T]) -> Memoized[P, T]:
            memo = Memo(self, function, name, key, expire, tag, wait)
            memo.ignored = ignored_arguments(function, ignored) if ignored else frozenset()
            wrapper = memoized(memo)
            wrapper.cache_clear = memo.clear
            return cast("Memoized[P, T]", wrapper)

        return decorate

    # -- the parts of these methods, which nokv.compat.diskcache uses too ---------------------------------------------
    def _name(self, key: Any) -> bytes:
        name = self._entries + encode_key(key, self._serializer)
        if len(name) <= SHORT_NAME_BYTES or len(name) <= self._name_bytes_max():
            return name
        import hashlib

        return self._entries + b"h" + hashlib.sha256(name[self._cut :]).digest()

    def _fetch(self, name: bytes) -> bytes | None:
        return self._store.look(lambda db: cast("bytes | None", db.get(name)), None)

    def _fetch_again(self, name: bytes, db: Database, error: NoKVError) -> bytes | None:
        try:
            return self._store.retry(lambda db: cast("bytes | None", db.get(name)), db, error)
        except NoKVError as last:
            self._store.excuse(last)
            return None

    def _value(self, entry: bytes, default: Any) -> Any:
        """Decode a value. One that this process cannot restore is a miss, unless the cache has no size limit."""
        try:
            return decode_value(entry, self._serializer)
        except (Malformed, UnknownClass):
            if self._store.size_limit is None:
                raise
            return default

    def _unpack(self, entry: bytes | None) -> tuple[Any, float | None, Any] | None:
        if entry is None or (value := self._value(entry, MISSING)) is MISSING:
            return None
        expires_ms, tag = entry_details(entry)
        return value, expires_ms / 1000 or None, decode_key(tag, self._serializer) if tag else None

    def _scan(self, start: bytes = b"", end: bytes = b"\xff", *, reverse: bool = False) -> Iterator[tuple[Any, bytes]]:
        """Return the keys and the entries in a range of encoded keys."""
        return self._decoded(scan(self._store, self._entries + start, self._entries + end, reverse=reverse))

    def _decoded(self, pairs: Iterator[tuple[bytes, bytes]]) -> Iterator[tuple[Any, bytes]]:
        for name, entry in pairs:
            try:
                key = decode_key(long_key(entry) if name[self._cut] == HASHED else name[self._cut :], self._serializer)
            except (Malformed, UnknownClass):
                if self._store.size_limit is None:
                    raise
            else:
                yield key, entry

    def _pairs(self) -> Iterator[tuple[Any, Any]]:
        return ((key, value) for key, entry in self._scan() if (value := self._value(entry, MISSING)) is not MISSING)

    def _access_time(self) -> int:
        sweeper = self._store.sweeper
        return 0 if sweeper is None else sweeper.access_time

    def _entry(self, key: Any, name: bytes, value: Any, expires_ms: int, tag: bytes) -> bytes:
        whole = encode_key(key, self._serializer) if name[self._cut] == HASHED else b""
        return encode_entry(value, self._access_time(), expires_ms, tag, self._serializer, whole)

    def _put(self, target: Any, name: bytes, entry: bytes, expires_ms: int) -> int:
        """Write an entry to the database or a transaction. Return its size, or 0 if it is too large."""
        size, limit = len(name) + len(entry) + ENTRY_OVERHEAD, self._store.size_limit
        if limit is not None and size > limit // 4:
            target.delete(name)  # otherwise the old value would be mistaken for the new one
            return 0
        if self._store.lists_expired:
            self._list_expiry(target, name, expires_ms)
        if not expires_ms:
            target.put(name, entry)
        elif (ttl_ms := expires_ms - time.time_ns() // 1_000_000) > 0:
            target.put(name, entry, ttl_ms=ttl_ms)
        else:
            target.delete(name)
        return size

    def _pop(self, txn: Transaction, name: bytes) -> bytes | None:
        entry: bytes | None = txn.get(name)
        if entry is not None:
            txn.delete(name)
            if entry_details(entry)[0]:
                self._list_expiry(txn, name, 0)
        return entry

    def _list_expiry(self, target: Any, name: bytes, expires_ms: int) -> None:
        listed = self._entries[:-1] + b"x" + name[self._cut :]
        if expires_ms and name[self._cut] != HASHED:
            target.put(listed, expires_ms.to_bytes(8, "little"))
        elif target.get(listed) is not None:
            target.delete(listed)

    def _add(self, key: Any, value: Any, expires_ms: int, tag: bytes) -> tuple[bool, bytes | None]:
        """Store a value if its key is missing. Return whether it was stored, and the entry that was found."""
        name = self._name(key)

        def add(txn: Transaction) -> tuple[int, bytes | None]:
            if found := txn.get(name):
                return 0, found
            return self._put(txn, name, self._entry(key, name, value, expires_ms, tag), expires_ms), None

        size, found = self._store.write(add)
        self._store.wrote(size)
        return size > 0, found

    def _change(self, key: Any, change: Callable[[Any], Any], new_expires_ms: int = 0) -> Any:
        """Atomically replace the value, or MISSING, by `change(value)`, unless that is MISSING. Return the result."""
        name = self._name(key)

        def replace(txn: Transaction) -> tuple[Any, int]:
            entry = txn.get(name)
            if (value := change(self._value(entry, MISSING) if entry else MISSING)) is MISSING:
                return value, 0
            expires_ms, tag = entry_details(entry) if entry else (new_expires_ms, b"")
            return value, self._put(txn, name, self._entry(key, name, value, expires_ms, tag), expires_ms)

        value, size = self._store.write(replace)
        self._store.wrote(size)
        return value

    def _take(self, key: Any) -> tuple[Any, float | None, Any] | None:
        """Remove an entry, and return it as `peek` does. It stays if decoding it raises an error."""
        name = self._name(key)
        return self._store.write(lambda txn: self._unpack(self._pop(txn, name)))

    def _remove_where(self, wanted: Callable[[int, bytes], bool], prefix: bytes = b"") -> int:
        """Remove the entries for whose expiry and encoded tag `wanted` returns True, and return their number.

        `prefix` limits this to the keys that begin with a text. It is the encoded form of that text."""
        pairs = scan(self._store, self._entries + prefix, self._entries + prefix + b"\xff", strict=True)
        names, count = (name for name, entry in pairs if wanted(*entry_details(entry))), 0

        def remove(txn: Transaction, batch: list[bytes]) -> int:
            chosen = [name for name in batch if wanted(*entry_details(txn.get(name) or b""))]
            for name in chosen:
                self._pop(txn, name)
            return len(chosen)

        while batch := list(islice(names, 256)):
            count += self._store.write(functools.partial(remove, batch=batch))
        return count

    def _atomically(self, step: Callable[[Cache], T]) -> T:
        """Call `step` with a view of the cache whose calls form one transaction. It is repeated after a conflict."""

        def run(txn: Transaction) -> tuple[T, int]:
            batch = Batch(self._store, txn)
            return step(self._view(batch)), batch.written

        answer, size = self._store.write(run)
        self._store.wrote(size)
        return answer

    @contextlib.contextmanager
    def _exclusively(self) -> Iterator[Cache]:
        """Yield a view of the cache whose calls form one transaction. Other writers wait until it ends."""
        with cast(DirectoryStore, self._store).reserved() as batch:
            yield self._view(batch)

    def _view(self, batch: Batch) -> Cache:
        view = Cache.__new__(Cache)
        vars(view).update(vars(self))
        view._store, view._texts = cast(Store, batch), self._texts
        return view

    # -- the handle ---------------------------------------------------------------------------------------------------
    def close(self) -> None:
        """Release the directory or the connection."""
        if self._copies and not is_last_copy(self):
            return
        if self._ticket is not None:
            withdraw(self._ticket)
        self._store.closed = True
        self._store.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def __reduce__(self) -> Any:
        store, serializer = self._store, _portable(self._given_serializer)
        store.mark_sent()
        options = self._options | {FALLBACK: store.settings}
        arguments = self.location, store.pending, serializer, store.namespace, options
        return _unpickled, (ticket_of(self), type(self), *arguments)

    def __eq__(self, other: object) -> bool:
        return self is other

    __hash__ = object.__hash__

    def __repr__(self) -> str:
        return f"<nokv.Cache {self.location!r}>"


def _unpickled(ticket: Ticket, kind: type[Cache], *arguments: Any) -> Cache:
    """Return this process's copy of a cache. Caches in one location differ in many ways, so the ticket is the place."""
    copy = shared_copy(ticket, ticket, None, lambda: _reopen(kind, *arguments))
    if is_foreign(ticket):
        copy._store.keep_while_sent(copy)
    return copy


def _reopen(kind: type[Cache], *arguments: Any) -> Cache:
    """Open a cache with the arguments of `Cache._open`."""
    cache = kind.__new__(kind)
    cache._open(*arguments)
    return cache


def _portable(serializer: Any) -> Any:
    return _Module(serializer.__name__) if isinstance(serializer, type(sys)) else serializer


class _Module:
    """Becomes the module of this name when it is unpickled."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __reduce__(self) -> Any:
        return import_module, (self._name,)


class _Items(ItemsView[Any, Any]):
    _mapping: Cache

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        return self._mapping._pairs()


class _Values(ValuesView[Any]):
    _mapping: Cache

    def __iter__(self) -> Iterator[Any]:
        return (value for _, value in self._mapping._pairs())


def _client_options(options: dict[str, Any], address: Address) -> dict[str, Any]:
    """Return the options without those that only a directory has. `tls_dir` is made absolute, for other processes."""
    ignored = {"create", "durability", "families", *Options.__annotations__}
    kept = {name: value for name, value in options.items() if name not in ignored}
    if isinstance(tls_dir := kept.get("tls_dir") or address.tls_dir, str | os.PathLike):
        kept["tls_dir"] = os.path.abspath(local_path(tls_dir))
    return kept


def _deadline(expire: Expire) -> int:
    """Return the expiry in Unix ms, or 0 for none."""
    if expire is None:
        return 0
    span = expire.total_seconds() if hasattr(expire, "total_seconds") else seconds(expire, "expire")
    if math.isnan(span):
        raise UsageError("expire is not a number")
    return 0 if span > EXPIRE_S_MAX else time.time_ns() // 1_000_000 + math.ceil(1000 * max(span, 0))


def _delete_prefix(db: Database, prefix: bytes) -> None:
    db.delete_range(prefix=prefix)


def _present(value: Any, key: Any) -> Any:
    if value is MISSING:
        raise NotFound(f"no key {key!r}")
    return value
