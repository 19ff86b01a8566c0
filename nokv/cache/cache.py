"""`nokv.Cache`: a mapping with expiry and a size limit, which many processes use at once.

A cache differs from a database in what the program wants when something goes wrong. It can compute a lost entry again,
so it prefers a miss to an error, and it does not want to look after the disk space. And its users are many short-lived
workers, none of which can be relied on to run a cleaner. These rules follow:

1. All state is in ordinary rows of a database, and only calls that a directory and a cluster client have in common
   change it. The database's transactions make `add` and `incr` atomic, and its time to live expires the entries.
2. A hit is one `get`. diskcache updates a row on each read to keep the order of use. Here each process collects its
   reads and notes them in batches, so eviction is approximately LRU, as in Redis.
3. There is no cleaning thread and no leader. Each writer evicts in proportion to what it writes (sweeper.py).
4. With a size limit, the data may be lost anyway. A directory's failed read is then a miss, and a damaged directory is
   replaced by a new one (directory.py). Without a limit, nothing is given up, and errors are raised.
5. A call is repeated only after an error that proves that it wrote nothing (store.py), so `incr` never counts twice.

The code has three layers. `Cache` checks the arguments of the public methods. `Entries` (entries.py) turns keys and
values into rows. A `Store` (store.py) has the database, and deals with its failures, the settings and the size limit.
The common case of `get` is compiled (_ext/shared/cacheget.pyx), and goes straight to the database.

The functions after the class are the interface for nokv.compat.diskcache. They are not methods, because programs
should not see them.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import contextlib
import functools
import math
import os
import sys
import time
from collections.abc import Callable, Collection, ItemsView, Iterable, Iterator, Mapping, MutableMapping, ValuesView
from importlib import import_module
from time import monotonic
from typing import TYPE_CHECKING, Any, Self, cast

from nokv._ext.base.scopes import Outside
from nokv._ext.shared.cacheget import CacheCore
from nokv.api.arguments import several
from nokv.api.numeric import python_scalar
from nokv.api.units import byte_count, seconds
from nokv.cache.codec import MISSING, encode_key, make_serializer, renewed
from nokv.cache.directory import DirectoryStore
from nokv.cache.diskcache_files import NotImported
from nokv.cache.entries import Entries
from nokv.cache.memoize.leases import Leases
from nokv.cache.memoize.results import storable
from nokv.cache.settings import SIZE_LIMIT_MIN, Settings
from nokv.cache.store import FALLBACK, Batch, Store
from nokv.client.address import Address, AddressLike, locate
from nokv.engine.copies import Ticket, is_foreign, is_last_copy, shared_copy, ticket_of, withdraw
from nokv.engine.options import Options
from nokv.env.paths import local_path
from nokv.errors import NoKVError, NotFound, UsageError

if TYPE_CHECKING:
    from datetime import timedelta

    from nokv.api import Store as Database
    from nokv.api import Transaction
    from nokv.cache.memoize.memo import Memo, Memoized

type Expire = float | timedelta | None

STORED: Any = ...  # the default of a setting: what the cache has stored
EXPIRE_S_MAX = 1e10  # a longer time means that the entry never expires
CLIENT_OPTIONS = ("read", "shared", "timeout_s", "tls_dir", "versions")  # a directory ignores them
BATCH_BYTES = 128 << 10  # `set_many` writes about this much at a time, so that eviction keeps up with it
# The rows that `clear` removes: entries, notes of reads, the two directions of an Index's positions, and expiries.
CLEARED_KINDS = (b"e", b"u", b"o", b"p", b"x")


class Cache(CacheCore, MutableMapping[Any, Any]):
    """A cache that any number of threads and processes use at once.

    `location` is a directory, or any other address that `nokv.connect` takes. Beyond `size_limit`, which is bytes or
    text such as "1GB", the least recently used entries are evicted. The limit is stored with the cache, and is 1 GiB in
    a new one. With None, nothing is evicted, and damage raises an error instead of causing misses.

    Keys and values are objects of the standard types. Others need a `serializer`, which is "pickle" or an object with
    `dumps` and `loads`. With `read_only=True`, nothing is changed. `options` go to `nokv.open` or `nokv.connect`."""

    _store: Store  # in the view of a transaction, a Batch
    _entries: Entries
    # A process that unpickles the same cache several times gets one shared object (engine/copies.py).
    _ticket: Ticket | None = None  # identifies this cache in its pickles
    _copies = 0  # the number of times that this object was unpickled and has not been closed yet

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
            if not limit >= SIZE_LIMIT_MIN:  # written so that NaN is refused too
                hint = f'at least {SIZE_LIMIT_MIN}, which is "1MiB", or None'
                raise UsageError(f"size_limit={size_limit!r} is too small", hint=hint)
            changes = {"size_limit": int(limit), "eviction_policy": "least-recently-used", "cull_limit": 10}
        self._open(location, changes, serializer, namespace, options | {"read_only": read_only})

    def _open(
        self,
        location: Any,
        changes: Settings,
        serializer: Any,
        namespace: str,
        options: dict[str, Any],
        *,
        may_import: bool = False,
    ) -> None:
        """Open the store for a cluster or a directory. `changes` are the settings that replace the stored ones."""
        if "/" in namespace:
            raise UsageError(f"the namespace {namespace!r} contains a slash")
        self._serializer = make_serializer(serializer)
        self._given_serializer = serializer  # for a pickle of this cache

        place = locate(location, names_are_paths=True)
        if isinstance(place, Address):
            from nokv.cache.cluster import ClusterStore

            # Keep the caller's own text if it contains the address.
            is_spelled_out = isinstance(location, str) and place.hosts[0] in location
            self.location: str = location if is_spelled_out else place.url
            self._options = _client_options(options, place)
            store: Store = ClusterStore(self.location, namespace, changes, self._options)
        else:
            self.location = os.path.abspath(place)
            self._options = {name: value for name, value in options.items() if name not in CLIENT_OPTIONS}
            store = DirectoryStore(self.location, namespace, changes, self._options)

        self._store = store
        self.read_only = store.read_only
        self._entries = Entries(store, self._serializer)
        self._texts = self._entries.name_prefix + encode_key("")  # the prefix of text keys, for the compiled `get`
        self._leases = Leases(store)
        try:
            store.open()
        except NotImported:
            if not may_import:  # Otherwise each call raises this error, until the program has imported the entries.
                raise

    @property
    def size_limit(self) -> int | None:
        """The size limit in bytes, as the process that last gave one has stored it."""
        with contextlib.suppress(NoKVError):  # then it is the last one that this process has seen
            self._store.attend()
        return self._store.size_limit

    # -- reads --------------------------------------------------------------------------------------------------------
    def get_many(self, keys: Iterable[Any], default: Any = None) -> list[Any]:
        """Return the values of `keys` in their order, with `default` for each that is missing, in one request."""
        names = [self._entries.name(key) for key in several(keys)]
        entries: list[bytes | None] = self._store.look(lambda db: db.get_many(names), [None] * len(names))
        self._store.read.update([name for name, entry in zip(names, entries, strict=True) if entry])
        values = [self._entries.value(entry, MISSING) if entry else MISSING for entry in entries]
        misses = sum(value is MISSING for value in values)
        self._hits += len(values) - misses
        self._misses += misses
        return [default if value is MISSING else value for value in values]

    def stats(self) -> dict[str, int]:
        """Return the numbers of `hits` and `misses` of this object: of `get`, `get_many`, `[]` and memoized calls."""
        return {"hits": self._hits, "misses": self._misses}

    def peek(self, key: Any) -> tuple[Any, float | None, Any] | None:
        """Return (value, expiry in Unix seconds, tag), or None. This does not count as a use of the entry."""
        return self._entries.unpack(self._entries.fetch(self._entries.name(key)))

    def __getitem__(self, key: Any) -> Any:
        return _present(self.get(key, MISSING), key)

    def __contains__(self, key: object) -> bool:
        return self._entries.fetch(self._entries.name(key)) is not None

    def __iter__(self) -> Iterator[Any]:
        return (key for key, _ in self._entries.scan())

    def items(self) -> ItemsView[Any, Any]:
        """Return a view of the keys and values. An iteration sees one state, and does not count as a use."""
        return _Items(self)

    def values(self) -> ValuesView[Any]:
        """Return a view of the values. An iteration sees one state, and does not count as a use."""
        return _Values(self)

    def __len__(self) -> int:
        return self._store.look(lambda db: int(db.count(prefix=self._entries.name_prefix)), default=0)

    def __bool__(self) -> bool:
        return True

    # -- writes -------------------------------------------------------------------------------------------------------
    def set(self, key: Any, value: Any, expire: Expire = None, *, tag: Any = None) -> bool:
        """Store `value` for `expire` seconds, or without a time limit. Return False if it is too large to be kept."""
        name, store = self._entries.name(key), self._store
        if monotonic() > store.due:  # This and `_set` are `Store.run` written out, because `set` is the hot write.
            store.attend()
        expires_ms = 0 if expire is None else _deadline(expire)
        encoded_tag = b"" if tag is None else encode_key(tag, self._serializer)
        entry = self._entries.encode(key, name, value, expires_ms, encoded_tag)
        if len(entry) <= store.large_bytes:
            return self._set(store, name, entry, expires_ms)
        with store.room_for(name, len(entry)):
            return self._set(store, name, entry, expires_ms)

    def _set(self, store: Store, name: bytes, entry: bytes, expires_ms: int) -> bool:
        """Write an encoded entry, and count it towards the size limit. Return False if it is too large to be kept."""
        db = store.db
        try:
            if self.read_only:
                store.check_writable()
            with Outside():
                size = self._entries.put(db, name, entry, expires_ms)
        except NoKVError as error:
            put = functools.partial(self._entries.put, name=name, entry=entry, expires_ms=expires_ms)
            size = store.retry(put, db, error)
        store.wrote(size)
        return size > 0

    def set_many(
        self, items: Mapping[Any, Any] | Iterable[tuple[Any, Any]], expire: Expire = None, *, tag: Any = None
    ) -> bool:
        """Store a mapping or pairs as `set` does, in few writes. Return False if a value is too large to be kept.

        Each entry lives for `expire` seconds from its own write, however long `items` takes to yield it."""
        store = self._store
        expires_ms = _deadline(expire)  # `_set_together` replaces it
        encoded_tag = self._encode_tag(tag)
        batch: list[tuple[bytes, bytes]] = []
        batch_bytes = 0
        all_kept = True
        for key, value in items.items() if isinstance(items, Mapping) else items:
            name = self._entries.name(key)
            entry = self._entries.encode(key, name, value, expires_ms, encoded_tag)
            batch_bytes += len(name) + len(entry)
            if batch_bytes <= min(BATCH_BYTES, store.large_bytes):
                batch.append((name, entry))
                continue
            # The entry that overfills a batch is written alone, because it may be so large that it needs room first.
            all_kept &= self._set_together(batch, expire)
            batch, batch_bytes = [], 0
            with store.room_for(name, len(entry)) if len(entry) > store.large_bytes else contextlib.nullcontext():
                all_kept &= self._set_together([(name, entry)], expire)
        all_kept &= self._set_together(batch, expire)
        return all_kept

    def _set_together(self, batch: list[tuple[bytes, bytes]], expire: Expire) -> bool:
        """Write (name, entry) pairs in one transaction. Return False if one is too large to be kept."""

        def put_all(txn: Transaction) -> list[int]:
            expires_ms, access_time = _deadline(expire), self._entries.access_time()
            return [
                self._entries.put(
                    txn, name, renewed(entry, access_time, expires_ms) if expires_ms else entry, expires_ms
                )
                for name, entry in batch
            ]

        sizes = self._store.write(put_all)
        self._store.wrote(sum(sizes))
        return all(sizes)

    def add(self, key: Any, value: Any, expire: Expire = None, *, tag: Any = None) -> bool:
        """Store `value` unless `key` is present, atomically. Return True if it was stored."""
        is_stored, _ = self._entries.add(key, value, _deadline(expire), self._encode_tag(tag))
        return is_stored

    def _encode_tag(self, tag: Any) -> bytes:
        return b"" if tag is None else encode_key(tag, self._serializer)

    def touch(self, key: Any, expire: Expire = None) -> bool:
        """Give the entry a new time limit, or none. Return False if it is missing."""
        name = self._entries.name(key)
        expires_ms = _deadline(expire)

        def renew(txn: Transaction) -> int:
            if not (entry := txn.get(name)):
                return 0
            return self._entries.put(txn, name, renewed(entry, self._entries.access_time(), expires_ms), expires_ms)

        size = self._store.write(renew)
        self._store.wrote(size)
        return size > 0

    def incr(self, key: Any, delta: float = 1, default: float | None = 0, *, expire: Expire = None) -> Any:
        """Add `delta` atomically and return the sum. A missing key counts as `default`, or raises KeyError if that is
        None. `expire` applies only to a new entry. One that exists keeps its expiry and its tag."""
        delta, default = python_scalar(delta), python_scalar(default)

        def add(value: Any) -> Any:
            if value is not MISSING:
                return value + delta
            return MISSING if default is None else default + delta

        return _present(self._entries.change(key, add, _deadline(expire)), key)

    def decr(self, key: Any, delta: float = 1, default: float | None = 0, *, expire: Expire = None) -> Any:
        """Subtract `delta`, as `incr` adds it."""
        return self.incr(key, -python_scalar(delta), default, expire=expire)

    def pop(self, key: Any, default: Any = MISSING) -> Any:
        """Remove `key` atomically and return its value. If it is missing, return `default` or raise KeyError."""
        value, _expiry, _tag = self._entries.take(key) or (default, None, None)
        return _present(value, key)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """Return the value of `key`. If it is missing, store `default` atomically and return that."""
        _, existing = self._entries.add(key, default, expires_ms=0, tag=b"")
        return self._entries.value(existing, default) if existing else default

    def delete(self, key: Any) -> bool:
        """Remove `key`. Return False if it was missing."""
        name = self._entries.name(key)
        return self._store.write(lambda txn: self._entries.pop(txn, name)) is not None

    def __setitem__(self, key: Any, value: Any) -> None:
        self.set(key, value)

    def __delitem__(self, key: Any) -> None:
        if not self.delete(key):
            raise NotFound(f"no key {key!r}")

    def evict(self, tag: Any) -> int:
        """Remove all entries with this tag, and return their number. This scans the whole cache."""
        wanted = encode_key(tag, self._serializer)
        return self._entries.remove_where(lambda _expires_ms, entry_tag: entry_tag == wanted)

    def clear(self) -> None:
        """Remove all entries."""
        self._store.check_writable()
        for kind in CLEARED_KINDS:
            self._store.run(functools.partial(_delete_prefix, prefix=self._entries.prefix + kind))

    def memoize[**P, T](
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

        A result belongs to the function's code, the exact arguments, and the immutable values that the function and its
        decorators have captured or as defaults now. A nested function or a bound method that holds anything else has
        results of its own. `name` stands for the code. `key` returns what stands for the arguments. `ignore` leaves out
        the arguments with these names or positions, and the captured variables with these names.

        `function.__cache_key__(*args)` returns the key, and `function.cache_clear()` removes all results. If the cache
        fails, the function runs."""
        from nokv.cache.memoize.keys import Keys, ignored_names
        from nokv.cache.memoize.memo import Memo, memoized

        ignored = {ignore} if isinstance(ignore, str | int) else set(ignore or ())
        wait = None if wait is None else seconds(wait, "wait")
        if wait is not None and not wait >= 0:
            raise UsageError(f"wait={wait!r} is not a time", hint="seconds, 0 for no waiting, or None for no limit")
        _deadline(expire)  # so that a mistake raises here, and does not count as a failure of the cache
        encode_key(tag, self._serializer)

        def decorate(function: Callable[P, T]) -> Memoized[P, T]:
            keys = Keys(self, function, name, key, ignored_names(function, ignored, key) if ignored else ())
            memo = Memo(self, MemoBacking(), keys, expire, tag, wait)
            wrapper = memoized(memo)
            wrapper.cache_clear = functools.partial(_clear_results, memo)
            return cast("Memoized[P, T]", wrapper)

        return decorate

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
        store = self._store
        serializer = portable_serializer(self._given_serializer)
        store.mark_sent()
        options = self._options | {FALLBACK: store.settings}
        arguments = self.location, store.pending, serializer, store.namespace, options
        return _unpickled, (ticket_of(self), type(self), *arguments)

    def __eq__(self, other: object) -> bool:
        return self is other

    __hash__ = object.__hash__

    def __repr__(self) -> str:
        return f"<nokv.Cache {self.location!r}>"


class MemoBacking:
    """The `Backing` of a memoized function (memoize/memo.py) in a `Cache`."""

    def storable(self, cache: Cache, result: Any) -> Any:
        return storable(result, cache._serializer)

    def leases(self, cache: Cache) -> Leases:
        return cache._leases

    def uncount_miss(self, cache: Cache) -> None:
        if cache._misses:
            cache._misses -= 1


def _clear_results(memo: Memo) -> None:
    """Remove all results of a memoized function."""
    for first in "(=#":  # One of these follows the name in a key, so that `f` does not clear `f2`.
        entries_of(memo.cache).remove_where(lambda *_: True, encode_key(memo.keys.name + first))


def entries_of(cache: Cache) -> Entries:
    """Return the layer below a cache's methods. For the view of a transaction, it works inside that transaction."""
    return cache._entries


def atomically[T](cache: Cache, function: Callable[[Cache], T]) -> T:
    """Call `function` with a view of the cache whose calls form one transaction. It is repeated after a conflict."""
    store = cache._store

    def run(txn: Transaction) -> tuple[T, int]:
        batch = Batch(store, txn)
        return function(_view(cache, batch)), batch.written

    answer, size = store.write(run)
    store.wrote(size)
    return answer


@contextlib.contextmanager
def exclusively(cache: Cache) -> Iterator[Cache]:
    """Yield a view of a directory's cache whose calls form one transaction. Other writers wait until it ends."""
    with cast(DirectoryStore, cache._store).reserved() as batch:
        yield _view(cache, batch)


def _view(cache: Cache, batch: Batch) -> Cache:
    view = Cache.__new__(Cache)
    vars(view).update(vars(cache))
    # These are fields of the compiled base class, so `vars` does not have them.
    view._store = cast(Store, batch)
    view._entries = cache._entries.within(batch)
    view._texts = cache._texts
    return view


def open_cache(
    kind: type[Cache],
    location: Any,
    changes: Settings,
    serializer: Any,
    namespace: str,
    options: dict[str, Any],
    *,
    may_import: bool = False,
) -> Cache:
    """Open a cache, and store any `changes` of its settings. The constructor can only change the size limit.

    With `may_import`, a folder that has entries of diskcache is refused by the calls of the cache, not here."""
    cache = kind.__new__(kind)
    cache._open(location, changes, serializer, namespace, options, may_import=may_import)
    return cache


def portable_serializer(serializer: Any) -> Any:
    """Return a serializer in a form that can be pickled, which a module cannot."""
    return _Module(serializer.__name__) if isinstance(serializer, type(sys)) else serializer


def _unpickled(ticket: Ticket, kind: type[Cache], *arguments: Any) -> Cache:
    """Return this process's copy of a cache. Caches in one location may differ, so only the ticket identifies it."""
    copy = shared_copy(ticket, ticket, None, lambda: open_cache(kind, *arguments))
    if is_foreign(ticket):
        copy._store.keep_while_sent(copy)
    return copy


class _Module:
    """Becomes the module of this name when it is unpickled."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __reduce__(self) -> Any:
        return import_module, (self._name,)


class _Items(ItemsView[Any, Any]):
    _mapping: Cache

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        return self._mapping._entries.items()


class _Values(ValuesView[Any]):
    _mapping: Cache

    def __iter__(self) -> Iterator[Any]:
        return (value for _, value in self._mapping._entries.items())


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
