"""diskcache's `Cache`, and the names that programs import from `diskcache.core`."""

from __future__ import annotations

import atexit
import contextlib
import functools
import math
import os
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Collection, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any, Self, TypeVar, cast

from nokv._ext.shared.cacheget import FrontCore
from nokv.api.units import byte_count
from nokv.cache import cache as native
from nokv.cache.codec import PICKLE, Pickled, Record, encode_key, make_serializer, stable_repr
from nokv.cache.directory import DirectoryStore
from nokv.cache.memoize import MISSING, Memo, memoized
from nokv.cache.objects import Use
from nokv.cache.store import FALLBACK, scan
from nokv.compat.diskcache.disk import (
    ENOVAL,
    MODE_BINARY,
    MODE_NONE,
    MODE_PICKLE,
    MODE_RAW,
    MODE_TEXT,
    UNKNOWN,
    Disk,
    JSONDisk,
)
from nokv.env.paths import local_path
from nokv.errors import Busy as Timeout
from nokv.errors import NoKVError, NotSupported, ReadOnly, UsageError

if TYPE_CHECKING:
    from nokv.compat.diskcache.importing import Row
    from nokv.compat.diskcache.sql import Connection, Cursor

__all__ = [
    "DEFAULT_SETTINGS",
    "ENOVAL",
    "EVICTION_POLICY",
    "MODE_BINARY",
    "MODE_NONE",
    "MODE_PICKLE",
    "MODE_RAW",
    "MODE_TEXT",
    "UNKNOWN",
    "Cache",
    "Disk",
    "EmptyDirWarning",
    "JSONDisk",
    "Timeout",
    "UnknownFileWarning",
    "args_to_key",
    "full_name",
]

T = TypeVar("T")
Found = tuple[Any, Any, Any] | None  # the value, expiry and tag of an entry

DEFAULT_SETTINGS: dict[str, Any] = {
    "statistics": 0,
    "tag_index": 0,
    "eviction_policy": "least-recently-stored",
    "size_limit": 1 << 30,
    "cull_limit": 10,
    "sqlite_auto_vacuum": 1,
    "sqlite_cache_size": 8192,
    "sqlite_journal_mode": "wal",
    "sqlite_mmap_size": 1 << 26,
    "sqlite_synchronous": 1,
    "disk_min_file_size": 1 << 15,
    "disk_pickle_protocol": 5,
}
EVICTION_POLICY: dict[str, Any] = {
    name: {} for name in ("none", "least-recently-stored", "least-recently-used", "least-frequently-used")
}
OWN_ARGUMENTS = ("serializer", "namespace", "read_only", "durability", "create", "families", "clock")
NOT_RAW = "\0not raw"  # the first item of the stored form of a key that a Disk has marked so
QUEUE_START, QUEUE_DIGITS = 500_000_000_000_000, 15
QUEUE_BOUNDS = b"49990", b"50010"  # the first digits of a queue's keys, which leave 10**11 places on each side
COUNT_S = 1.0  # a process adds its hits and misses to the stored ones this often

_counting: weakref.WeakSet[Cache] = weakref.WeakSet()


class UnknownFileWarning(UserWarning):
    """diskcache's `check` reports other files with this. Here they are not the cache's concern."""


class EmptyDirWarning(UserWarning):
    """diskcache's `check` reports empty folders with this. Here they are not the cache's concern."""


class _NoDirectory(ReadOnly, OSError):
    """Programs written for diskcache expect an OSError if the directory cannot be created."""


class _Current(threading.local):
    """The cache that a thread's calls go to. Inside a transaction, it is a view of that transaction."""

    def __init__(self, cache: native.Cache) -> None:
        self.cache = cache


class _Setting:
    """An attribute that shows a stored setting."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, cache: Cache | None, _owner: type) -> Any:
        return self if cache is None else cache.reset(self._name)


class Cache(FrontCore):
    """As `diskcache.Cache`, but objects are pickled only with `serializer="pickle"`. Setting the class attribute
    `serializer` does that for all caches of a process, including those that a library opens."""

    serializer: Any = "json"
    _cache: native.Cache
    _patient = False  # whether every write acts as with `retry=True`
    _arguments: dict[str, Any] = {}  # noqa: RUF012 - those of `nokv.Cache`; an instance replaces the dict

    def __init__(self, directory: Any = None, timeout: float = 60, disk: type[Disk] = Disk, **settings: Any) -> None:
        if not (isinstance(disk, type) and issubclass(disk, Disk)):
            raise UsageError("disk must subclass diskcache.Disk")
        if directory is None or directory == "":
            import tempfile

            directory = tempfile.mkdtemp(prefix="nokv-cache-")
        name = str(directory) if isinstance(directory, int) else os.fsdecode(directory)
        self._directory = os.path.expandvars(os.path.expanduser(name))
        self._timeout = timeout
        arguments = {name: settings.pop(name) for name in list(settings) if _is_own_argument(name)}
        self._arguments = {"serializer": self.serializer} | self._arguments | arguments
        options = dict(self._arguments)
        self._arguments.pop(FALLBACK, None)
        serializer, namespace = options.pop("serializer"), options.pop("namespace", "cache")
        self._serializer = make_serializer(serializer)
        self._pickles = self._serializer is not None and self._serializer.kind == PICKLE
        self._hooked = disk is not Disk
        if self._hooked and self._pickles:  # the Disk decides which pickles are loaded
            serializer = "json"
        path = os.path.abspath(local_path(self._directory))
        if not options.get("read_only") and options.get("create", True) and not os.path.lexists(path):
            try:
                os.makedirs(path, exist_ok=True)
            except OSError as error:
                raise _NoDirectory(f"{path} cannot be created: {error}", hint="check the path") from error
        self._cache = native._reopen(native.Cache, path, _checked(settings), serializer, namespace, options)
        self._store = cast(DirectoryStore, self._cache._store)
        self._store.set_timeout(timeout)
        self._current, self._views, self._record_type = _Current(self._cache), set(), Record
        self.read_only = self._cache.read_only
        known = DEFAULT_SETTINGS | (self._store.settings if self._hooked else {}) | settings
        self._disk = disk(self._directory, **{key[5:]: known[key] for key in known if key.startswith("disk_")})
        self._disk._pickles = self._pickles
        self._counts, self._count_at = [0, 0], 0.0
        self._follow_settings()

    @property
    def directory(self) -> str:
        return self._directory

    @property
    def timeout(self) -> float:
        """How long a write waits for another thread's or process's `transact` before it raises Timeout."""
        return self._timeout

    @property
    def disk(self) -> Disk:
        return self._disk

    @property
    def _con(self) -> Connection:
        from nokv.compat.diskcache.sql import Connection

        return Connection(lambda: self._current.cache)

    def _sql(self, statement: str, parameters: Any = ()) -> Cursor:
        return self._con.execute(statement, parameters)

    # -- single keys --------------------------------------------------------------------------------------------------
    def _get(self, key: Any, default: Any, read: bool, expire_time: bool, tag: bool) -> Any:
        """Do the work of `get` in the cases that the compiled method leaves."""
        cache, stored = self._current.cache, self._stored_key(key)
        found: Found = None if (value := cache.get(stored, MISSING)) is MISSING else (value, None, None)
        found = self._fetched(cache.peek(stored) if found and (expire_time or tag) else found, read)
        if self._statistics:
            self._count(missed=found is None)
        return _selected(found, default, expire_time, tag)

    def read(self, key: Any, retry: bool = False) -> Any:
        """Return the bytes of `key` as a binary file. Raises KeyError."""
        return _present(self.get(key, ENOVAL, read=True), key)

    def set(
        self, key: Any, value: Any, expire: Any = None, read: bool = False, tag: Any = None, retry: bool = False
    ) -> bool:
        if self._hooked or read:
            key, value = self._stored_key(key), self._stored_value(value, read, key)
        while True:  # this is `_write` without its two calls, because `set` is the most frequent write
            try:
                return self._current.cache.set(key, value, expire, tag=tag)
            except Timeout:
                if not (retry or self._patient):
                    raise

    def add(
        self, key: Any, value: Any, expire: Any = None, read: bool = False, tag: Any = None, retry: bool = False
    ) -> bool:
        key, value = self._stored_key(key), self._stored_value(value, read, key)
        return self._write(retry, lambda cache: cache.add(key, value, expire, tag=tag))

    def touch(self, key: Any, expire: Any = None, retry: bool = False) -> bool:
        return self._write(retry, lambda cache: cache.touch(self._stored_key(key), expire))

    def incr(self, key: Any, delta: float = 1, default: float | None = 0, retry: bool = False) -> Any:
        def add(stored: Any) -> Any:
            if stored is MISSING and default is None:
                raise KeyError(key)
            value: Any = default if stored is MISSING else self._load(stored)
            return self._stored_value(value + delta, False, key)

        return self._load(self._write(retry, lambda cache: cache._change(self._stored_key(key), add)))

    def decr(self, key: Any, delta: float = 1, default: float | None = 0, retry: bool = False) -> Any:
        return self.incr(key, -delta, default, retry)

    def pop(
        self, key: Any, default: Any = None, expire_time: bool = False, tag: bool = False, retry: bool = False
    ) -> Any:
        stored = self._stored_key(key)
        found = self._atomically(lambda cache: self._fetched(cache._take(stored)), retry)
        return _selected(found, default, expire_time, tag)

    def delete(self, key: Any, retry: bool = False) -> bool:
        return self._write(retry, lambda cache: cache.delete(self._stored_key(key)))

    def __contains__(self, key: Any) -> bool:
        return self._stored_key(key) in self._current.cache

    def __getitem__(self, key: Any) -> Any:
        return _present(self.get(key, ENOVAL), key)

    def __setitem__(self, key: Any, value: Any) -> None:
        self.set(key, value, retry=True)

    def __delitem__(self, key: Any, retry: bool = True) -> None:
        if not self.delete(key, retry):
            raise KeyError(key)

    @contextlib.contextmanager
    def transact(self, retry: bool = False) -> Iterator[None]:
        """Make this thread's calls in the block one transaction. Other writers wait until it ends, and readers see
        none of it until then. An exception discards its writes. Blocks may be nested."""
        if self._current.cache is not self._cache:
            yield
            return
        with contextlib.ExitStack() as stack:
            view = self._write(retry, lambda cache: stack.enter_context(cache._exclusively()))
            stack.enter_context(self._through(view))
            yield

    # -- queues -------------------------------------------------------------------------------------------------------
    def push(
        self,
        value: Any,
        prefix: str | None = None,
        side: str = "back",
        expire: Any = None,
        read: bool = False,
        tag: Any = None,
        retry: bool = False,
    ) -> Any:
        """Add a value to one side of the queue `prefix`, and return its key."""
        stored = self._stored_value(value, read)

        def push(cache: native.Cache) -> Any:
            number = QUEUE_START
            if (end := next(self._queue(prefix, side), None)) is not None:
                number = int(str(end[0])[-QUEUE_DIGITS:]) + (1 if side == "back" else -1)
            key = number if prefix is None else f"{prefix}-{number}"
            if not cache.set(key, stored, expire, tag=tag):
                raise UsageError("the value is larger than a quarter of the size limit", hint="raise size_limit")
            return key

        return self._atomically(push, retry)

    def pull(
        self,
        prefix: str | None = None,
        default: Any = (None, None),
        side: str = "front",
        expire_time: bool = False,
        tag: bool = False,
        retry: bool = False,
    ) -> Any:
        """Remove and return (key, value) from one side of the queue `prefix`, or return `default`."""

        def pull(cache: native.Cache) -> Any:
            for key, _ in self._queue(prefix, side):
                if found := self._fetched(cache._take(key)):
                    return _item(key, found, default, expire_time, tag)
            return _item(None, None, default, expire_time, tag)

        return self._atomically(pull, retry)

    def peek(
        self,
        prefix: str | None = None,
        default: Any = (None, None),
        side: str = "front",
        expire_time: bool = False,
        tag: bool = False,
        retry: bool = False,
    ) -> Any:
        """Return what `pull` would, and leave it in the queue."""
        return _item(*self._first(self._queue(prefix, side)), default, expire_time, tag)

    def _queue(self, prefix: str | None, side: str) -> Iterator[tuple[Any, bytes]]:
        """Return the keys and entries of a queue, beginning at one side."""
        if side not in ("front", "back"):
            raise UsageError(f"unknown side {side!r}", hint="front | back")
        head, skipped = (b"r", 0) if prefix is None else (encode_key(f"{prefix}-"), len(f"{prefix}-"))
        pairs = self._current.cache._scan(head + QUEUE_BOUNDS[0], head + QUEUE_BOUNDS[1], reverse=side == "back")
        return (pair for pair in pairs if len(text := str(pair[0])[skipped:]) == QUEUE_DIGITS and text.isdigit())

    # -- all keys -----------------------------------------------------------------------------------------------------
    def iterkeys(self, reverse: bool = False) -> Iterator[Any]:
        """Iterate over the keys: numbers, text and bytes in their order, and then all others."""
        keys: Iterator[Any] = (key for key, _ in self._sorted(reverse))
        if self._lists_expiries():
            keys = iter(sorted(self._with_expired(), key=_sort_key, reverse=reverse))
        return map(self._key, keys)

    def __iter__(self) -> Iterator[Any]:
        return self.iterkeys()

    def __reversed__(self) -> Iterator[Any]:
        return self.iterkeys(reverse=True)

    def __len__(self) -> int:
        return len(self._with_expired() if self._lists_expiries() else self._current.cache)

    def _lists_expiries(self) -> bool:
        """Return True if expired keys may have to be listed. With `cull_limit=0` they are, until `expire` is called."""
        store, start = self._current.cache._store, self._store.prefix + b"x"
        return store.lists_expired and any(scan(store, start, start + b"\xff"))

    def _with_expired(self) -> Collection[Any]:
        cache = self._current.cache
        start = cache._entries[:-1] + b"x"
        listed = {cache._entries + key[cache._cut :] for key, _ in scan(cache._store, start, start + b"\xff")}
        others = (
            pair for pair in scan(cache._store, cache._entries, cache._entries + b"\xff") if pair[0] not in listed
        )
        return [key for key, _ in cache._decoded(chain(others, ((name, b"") for name in listed)))]

    def _listed(self, now: float) -> list[bytes]:
        cache = self._current.cache
        start = cache._entries[:-1] + b"x"
        pairs = scan(cache._store, start, start + b"\xff")
        due = (key for key, at in pairs if int.from_bytes(at, "little") <= math.ceil(now * 1000) + 1)
        return [name for key in due if cache._fetch(name := cache._entries + key[cache._cut :]) is None]

    def peekitem(self, last: bool = True, expire_time: bool = False, tag: bool = False, retry: bool = False) -> Any:
        """Return the last or the first (key, value) of an iteration. Raises KeyError."""
        key, found = self._first(self._sorted(last))
        if found is None:
            raise KeyError("dictionary is empty")
        return _item(self._key(key), found, None, expire_time, tag)

    def _sorted(self, reverse: bool) -> Iterator[tuple[Any, bytes]]:
        """Return the stored keys with their entries. The first of them is read now, which fixes the state."""
        cache = self._current.cache

        def numbers() -> Iterator[tuple[Any, bytes]]:
            ranges = (b"r-", b"r:"), (b"rinf", b"ring")
            queue = [b"r" + bound for bound in QUEUE_BOUNDS]
            others = (b"r-", queue[0]), (queue[1], b"r:"), ranges[1]
            ends = (next(cache._scan(*queue, reverse=last), (0,))[0] for last in (False, True))
            if all(len(str(key)) == QUEUE_DIGITS for key in ends) and not any(any(cache._scan(*at)) for at in others):
                yield from cache._scan(*queue, reverse=reverse)  # the keys of a queue are stored in their order
                return
            keys = sorted((key for bounds in ranges for key, _ in cache._scan(*bounds)), reverse=reverse)
            yield from ((key, entry) for key in keys if (entry := cache._fetch(cache._name(key))))

        ranges = (b"s", b"t"), (b"b", b"c"), (b"c", b"r-"), (b"r:", b"rinf"), (b"ring", b"s")
        parts = [numbers(), *(cache._scan(*bounds, reverse=reverse) for bounds in ranges)]
        started = [chain([first], part) for part in parts if (first := next(part, None)) is not None]
        return chain.from_iterable(reversed(started) if reverse else started)

    def evict(self, tag: Any, retry: bool = False) -> int:
        return self._write(retry, lambda cache: cache.evict(tag))

    def clear(self, retry: bool = False) -> int:
        count = len(self)
        self._write(retry, native.Cache.clear)
        return count

    def expire(self, now: float | None = None, retry: bool = False) -> int:
        """Remove the entries that have expired at the Unix time `now`, and return their number. Those that are not
        listed have gone by themselves, and are not counted."""
        at = time.time() if now is None else now

        def unlist(cache: native.Cache, names: list[bytes]) -> None:
            for name in names:
                if cache._fetch(name) is None:
                    cache._list_expiry(cache._store.db, name, 0)

        names = self._listed(at)
        for start in range(0, len(names), 256):
            self._atomically(functools.partial(unlist, names=names[start : start + 256]), retry)
        if at * 1e9 <= time.time_ns():
            return len(names)
        return len(names) + self._write(retry, lambda cache: cache._remove_where(lambda ms, _: 0 < ms < int(at * 1000)))

    def cull(self, retry: bool = False) -> int:
        """Remove expired entries, and evict others if `volume` exceeds the size limit. Return their number."""
        self._outside_transact("cull")
        return self.expire(retry=retry) + self._write(retry, lambda _: self._store.cull())

    def volume(self) -> int:
        """Return the size of the stored data in bytes."""
        return self._store.volume()

    def check(self, fix: bool = False, retry: bool = False) -> list[warnings.WarningMessage]:
        """Read all stored data, and return a warning for each damage. With `fix`, a cache that evicts also heals."""
        problems = self._store.check(heal=fix)
        return [warnings.WarningMessage(UserWarning(text), UserWarning, self._directory, 0) for text in problems]

    def import_diskcache(self, directory: Any = None) -> tuple[int, int]:
        """Copy the entries that diskcache has stored in `directory`, by default this cache's own. Return the numbers of
        copied and skipped entries. Nothing is unpickled without `serializer="pickle"`, so pickled keys are skipped."""
        return self._import(directory, None)

    def _import(self, directory: Any, added: Callable[[native.Cache, Any], None] | None) -> tuple[int, int]:
        """Copy the entries whose keys are missing here. `added` is called in the transaction of each."""
        from nokv.compat.diskcache.importing import read_rows, read_settings

        self._outside_transact("import_diskcache")
        path = self._cache.location if directory is None else local_path(directory)
        theirs, ours = read_settings(path), DEFAULT_SETTINGS | self._store.settings
        for name in ("eviction_policy", "size_limit", "cull_limit"):
            known = name != "eviction_policy" or theirs.get(name) in EVICTION_POLICY
            if known and name in theirs and ours[name] == DEFAULT_SETTINGS[name]:
                Cache.reset(self, name, theirs[name])
        counts = [0, 0]
        for row in read_rows(path):
            counts[row is None or not self._import_row(row, added)] += 1
        self.reset("imported", True)
        return counts[0], counts[1]

    def _import_row(self, row: Row, added: Callable[[native.Cache, Any], None] | None) -> bool:
        key, value, expire = row.key, row.value, None if row.expires_at is None else row.expires_at - time.time()
        if (expire is not None and expire <= 0) or not (row.raw or self._pickles):
            return False
        if not row.raw:
            try:
                key = self._stored_key(self._disk.get(key, False))
            except Exception:  # loading a pickle may raise anything, for example if its class is gone
                return False
        if row.mode == MODE_PICKLE and not self._hooked:
            value = Pickled(value)
        elif not MODE_RAW <= row.mode <= MODE_TEXT:
            value = Record(row.mode, value)

        def add(cache: native.Cache) -> bool:
            if (done := cache.add(key, value, expire, tag=row.tag)) and added is not None:
                added(cache, key)
            return done

        return self._atomically(add)

    def memoize(
        self,
        name: str | None = None,
        typed: bool = False,
        expire: Any = None,
        tag: Any = None,
        ignore: Collection[int | str] = (),
    ) -> Callable[[Any], Any]:
        """Return a decorator that caches a function's results. Callers never wait for each other."""
        if callable(name):
            raise TypeError("name cannot be callable")
        key = functools.partial(kept_arguments, ignore) if ignore else None
        return lambda function: memoized(
            _Memo(self, function, name, key, expire, tag).also_imported(name, typed, ignore)
        )

    # -- settings and statistics --------------------------------------------------------------------------------------
    def reset(self, key: str, value: Any = ENOVAL, update: bool = True) -> Any:
        """Store a setting for all processes, or without `value` read it. Return its value."""
        if key in ("hits", "misses"):
            counts = self._add_counts(None if value is ENOVAL else {key: value})
            return counts[key == "misses"] if value is ENOVAL else value
        if value is ENOVAL:
            if key in ("count", "size"):
                return len(self) if key == "count" else self.volume()
            self._store.look(self._store.load_settings, None)
            value = (DEFAULT_SETTINGS | self._store.settings)[key]
        else:
            if update:
                self._outside_transact("reset")
                self._write(True, lambda _: self._store.configure(_checked({key: value})))
            if key.startswith("disk_"):
                setattr(self._disk, key[5:], value)
        self._follow_settings()
        return value

    def create_tag_index(self) -> None:
        """Store the setting `tag_index`. It has no effect: `evict` always scans the cache."""
        self.reset("tag_index", 1)

    def drop_tag_index(self) -> None:
        self.reset("tag_index", 0)

    def stats(self, enable: bool = True, reset: bool = False) -> tuple[int, int]:
        """Return the hits and misses of all processes, and switch their counting on or off."""
        counts = self._add_counts({"hits": 0, "misses": 0} if reset else None)
        if bool(enable) != self._statistics and not self.read_only:
            self.reset("statistics", int(enable))
        return counts

    def _follow_settings(self) -> None:
        self._statistics = bool(self._store.settings.get("statistics")) and not self.read_only
        self._plain_disk = None if self._hooked or self._statistics else self._disk
        if self._statistics:
            _counting.add(self)

    def _count(self, *, missed: bool) -> None:
        self._counts[missed] += 1
        if time.monotonic() > self._count_at:
            self._save_counts()

    def _save_counts(self) -> None:
        if any(self._counts) and not self._store.is_reserved():
            with contextlib.suppress(NoKVError):  # a read does not fail because of its statistics
                self._add_counts(None)

    def _add_counts(self, replaced: dict[str, int] | None) -> tuple[int, int]:
        """Add this process's counts to the stored ones, and return the sums. Then apply `replaced`."""
        counts, self._counts, self._count_at = self._counts, [0, 0], time.monotonic() + COUNT_S
        key, store = self._store.prefix + b"t", self._current.cache._store

        def add(txn: Any) -> tuple[int, int]:
            stored = txn.get(key) or b""
            hits, misses = (int.from_bytes(stored[8 * at : 8 * at + 8], "little") + counts[at] for at in (0, 1))
            if any(counts) or replaced:
                new = {"hits": hits, "misses": misses} | (replaced or {})
                txn.put(key, b"".join(count.to_bytes(8, "little") for count in new.values()))
            return hits, misses

        return store.write(add) if any(counts) or replaced else store.run(add)

    # -- the parts of these methods -----------------------------------------------------------------------------------
    def _write(self, retry: bool, call: Callable[[native.Cache], T]) -> T:
        """Return `call(cache)`. With `retry`, repeat it after a Timeout, which proves that it has written nothing."""
        while True:
            try:
                return call(self._current.cache)
            except Timeout:
                if not (retry or self._patient):
                    raise

    def _atomically(self, step: Callable[[native.Cache], T], retry: bool = True) -> T:
        """Return `step(cache)`, and make all its calls of this object one transaction. It may be called repeatedly."""

        def run(view: native.Cache) -> T:
            with self._through(view):
                return step(view)

        return self._write(retry, lambda cache: cache._atomically(run) if cache is self._cache else step(cache))

    @contextlib.contextmanager
    def _through(self, view: native.Cache) -> Iterator[None]:
        try:
            self._views.add(view)
            self._current.cache = view
            yield
        finally:
            self._current.cache = self._cache
            self._views.discard(view)

    def _outside_transact(self, what: str) -> None:
        if self._current.cache is not self._cache:
            raise UsageError(f"{what} cannot be part of a transaction", hint="call it before or after transact")

    def _stored_key(self, key: Any) -> Any:
        if not self._hooked or _is_queued(key):
            return key
        stored, raw = self._disk.put(key)
        return _plain(stored) if raw else (NOT_RAW, _plain(stored))

    def _key(self, stored: Any) -> Any:
        if type(stored) is tuple and len(stored) == 2 and stored[0] == NOT_RAW:
            return self._disk.get(stored[1], False)
        return self._disk.get(stored, True) if self._hooked and not _is_queued(stored) else stored

    def _stored_value(self, value: Any, read: bool = False, key: Any = UNKNOWN) -> Any:
        if not self._hooked:
            return value.read() if read else value
        _, mode, filename, stored = self._disk.store(value, read, key=key)
        if filename is not None:
            raise NotSupported("values do not have files of their own", hint="return the bytes from Disk.store")
        return _plain(stored) if mode == MODE_RAW else Record(mode, _plain(stored))

    def _load(self, stored: Any, read: bool = False) -> Any:
        mode, value = (stored.mode, stored.value) if type(stored) is Record else (MODE_RAW, stored)
        return self._disk.fetch(mode, None, value, read)

    def _fetched(self, found: Found, read: bool = False) -> Found:
        """Pass the value through the Disk. An OSError there says that it cannot be read, which is a miss."""
        try:
            return found and (self._load(found[0], read), found[1], found[2])
        except OSError:
            return None

    def _first(self, pairs: Iterator[tuple[Any, bytes]]) -> tuple[Any, Found]:
        """Return the first key whose value can be read, and what was found. An entry that cannot is looked up once
        more, because it may have been replaced meanwhile."""
        cache = self._current.cache
        for key, entry in pairs:
            if found := self._fetched(cache._unpack(entry)) or self._fetched(cache.peek(key)):
                return key, found
        return None, None

    # -- the handle ---------------------------------------------------------------------------------------------------
    def close(self) -> None:
        """Close the directory. As in diskcache, the next call opens it again."""
        self._save_counts()
        getattr(self._disk, "_readers", []).clear()
        self._store.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def __getstate__(self) -> tuple[Any, ...]:
        return self._cache.location, self._timeout, type(self._disk)

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self.__init__(*state)  # type: ignore[misc]

    def __reduce__(self) -> Any:
        arguments = self._arguments | {"serializer": native._portable(self._arguments["serializer"])}
        return _restore, (type(self), arguments | {FALLBACK: self._store.settings}, self.__getstate__())


for _name in (*DEFAULT_SETTINGS, "hits", "misses", "count", "size"):
    setattr(Cache, _name, _Setting(_name))


class _Memo(Memo):
    """Also finds the results that diskcache has stored, after they were imported."""

    _imported: tuple[Any, ...] | None = None

    def also_imported(self, name: str | None, typed: bool, ignore: Collection[int | str]) -> Self:
        self._imported = (full_name(self.function) if name is None else name,), typed, ignore
        return self

    def call(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if (entry := self.entry_of(args, kwargs)) is None:
            return self.function(*args, **kwargs)
        if (value := self.get(entry)) is MISSING and (value := self._get_imported(args, kwargs)) is MISSING:
            self.put(entry, value := self.function(*args, **kwargs))
        return value

    def _get_imported(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if self._imported is None or not self.cache._store.settings.get("imported"):
            return MISSING
        key = args_to_key(self._imported[0], args, kwargs, *self._imported[1:])
        with contextlib.suppress(Exception):  # the serializer refuses a part, so the import has stored no such key
            # As a key, a dict stands for all its orders.
            if stable_repr(key, self._serializer) == stable_repr(key, self._serializer, Use.ARGUMENT):
                return self.get(key)
        return MISSING


def full_name(func: Callable[..., Any]) -> str:
    """Return the module and the qualified name of a function."""
    return f"{func.__module__}.{func.__qualname__}"


def args_to_key(
    base: tuple[Any, ...], args: tuple[Any, ...], kwargs: dict[str, Any], typed: bool, ignore: Collection[int | str]
) -> tuple[Any, ...]:
    """Return the key that diskcache gives to a call of a memoized function."""
    values, named = kept_arguments(ignore, *args, **kwargs)
    types = [type(value) for value in (*values, *named.values())] if typed else []
    return (*base, *values, None, *chain.from_iterable(named.items()), *types)


def kept_arguments(ignore: Collection[int | str], /, *args: Any, **kwargs: Any) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments whose positions and names are not in `ignore`."""
    named = {word: kwargs[word] for word in sorted(kwargs) if word not in ignore}
    return [value for place, value in enumerate(args) if place not in ignore], named


def _is_own_argument(name: str) -> bool:
    if name in DEFAULT_SETTINGS or name.startswith(("disk_", "sqlite_")):
        return False
    if name in OWN_ARGUMENTS:
        return True
    from nokv.engine.options import Options

    return name in Options.__annotations__


def _checked(settings: dict[str, Any]) -> dict[str, Any]:
    if settings.get("eviction_policy", "none") not in EVICTION_POLICY:
        raise UsageError(f"unknown eviction_policy {settings['eviction_policy']!r}", hint=" | ".join(EVICTION_POLICY))
    if (limit := settings.get("size_limit")) is not None:
        limit = byte_count(limit, "size_limit")
        return settings | {"size_limit": None if limit == float("inf") else int(limit)}
    return settings


def _sort_key(key: Any) -> tuple[int, Any]:
    kinds = (int, float), (str,), (bytes,)
    return next(((rank, key) for rank, kind in enumerate(kinds) if type(key) in kind), (len(kinds), repr(key)))


def _is_queued(key: Any) -> bool:
    """Return True for a key that `push` may have returned. Such keys bypass the Disk, because their order matters."""
    if type(key) is int:
        return 499_900_000_000_000 <= key < 500_100_000_000_000
    number = key.rpartition("-")[2] if type(key) is str and "-" in key else ""
    return len(number) == QUEUE_DIGITS and number.isdecimal() and _is_queued(int(number))


def _plain(value: Any) -> Any:
    return bytes(value) if isinstance(value, memoryview) else value


def _present(value: Any, key: Any) -> Any:
    if value is ENOVAL:
        raise KeyError(key)
    return value


def _selected(found: Found, default: Any, expire_time: bool, tag: bool) -> Any:
    value, expiry, label = found or (default, None, None)
    return (value, *[expiry] * bool(expire_time), *[label] * bool(tag)) if expire_time or tag else value


def _item(key: Any, found: Found, default: Any, expire_time: bool, tag: bool) -> Any:
    return _selected(found and ((key, found[0]), found[1], found[2]), default, expire_time, tag)


def _restore(kind: type[Cache], arguments: dict[str, Any], state: tuple[Any, ...]) -> Cache:
    cache = kind.__new__(kind)
    cache._arguments = arguments
    cache.__setstate__(state)
    return cache


@atexit.register
def _at_exit() -> None:
    for cache in list(_counting):
        cache._save_counts()


def _after_fork_in_child() -> None:
    for cache in list(_counting):
        cache._counts = [0, 0]


os.register_at_fork(after_in_child=_after_fork_in_child)
