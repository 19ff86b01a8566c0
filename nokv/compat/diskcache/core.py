"""diskcache's `Cache`, and the names that programs import from `diskcache.core`.

The class forwards to a `nokv.Cache`, and adds what diskcache has beyond that. A subclass of `Disk` may convert each key
and value on the way, which gives their *stored* forms. Queues and the order of keys are in ordering.py.

diskcache's transactions are implicit: inside `with cache.transact()`, the thread's calls of the same object belong to
the transaction. So each thread has a *current* native cache, which is the view of a transaction during such a block,
and every method goes through it.
"""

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
from typing import TYPE_CHECKING, Any, Self, cast

from nokv._ext.shared.cacheget import FrontCore
from nokv.api.units import byte_count
from nokv.cache import cache as native
from nokv.cache.codec import MISSING, PICKLE, Pickled, Record, make_serializer
from nokv.cache.directory import FOLDER_MODE, DirectoryStore
from nokv.cache.entries import ROWS_PER_TRANSACTION, Entries, Unpacked
from nokv.cache.memoize.leases import Leases
from nokv.cache.memoize.results import storable
from nokv.cache.store import FALLBACK
from nokv.compat.diskcache.call_keys import args_to_key, full_name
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
from nokv.compat.diskcache.ordering import QUEUE_DIGITS, QUEUE_START, is_queue_key, scan_queue, scan_sorted, sort_key
from nokv.engine.directory.contents import refuse_inside_cluster
from nokv.env.files import OsFiles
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
# The keywords that the constructor passes on to `nokv.Cache`, besides the engine's options.
OWN_ARGUMENTS = ("serializer", "namespace", "read_only", "durability", "create", "families", "clock")
MEASURES = ("count", "size")  # diskcache reads these like settings; here they are computed on demand
# The statistics are one row, whose key is the cache's prefix and COUNTERS_ROW. Its value has a little-endian number of
# COUNTER_BYTES for each of the COUNTERS, in this order. See docs/internals/formats/cache.md.
COUNTERS = ("hits", "misses")
COUNTERS_ROW = b"t"
COUNTER_BYTES = 8
NOT_RAW = "\0not raw"  # if `Disk.put` returns (key, False), the stored form is (NOT_RAW, key)
COUNT_S = 1.0  # a process adds its hits and misses to the stored ones this often

_counting: weakref.WeakSet[Cache] = weakref.WeakSet()  # the caches that may have unsaved hits and misses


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

    # Three independent choices are fixed when the object is created.
    _hooked: bool  # the program has passed its own subclass of Disk, which then converts each key and value
    _pickles: bool  # the program has asked for `serializer="pickle"`, so the Disk may write and load pickles
    _patient = False  # every write acts as with `retry=True`; only FanoutCache sets this

    # One choice follows a stored setting, and `_follow_settings` updates it. That also sets FrontCore's `_plain_disk`,
    # which is no further choice: it tells the compiled `get` that both `_hooked` and `_statistics` are false.
    _statistics: bool  # `get` counts its hits and misses

    # The arguments for `nokv.Cache`, which a pickle of this object and the parts of a FanoutCache use again.
    # `_restore` sets them before `__init__` runs, so the class has a default.
    _arguments: dict[str, Any] = {}  # noqa: RUF012 - an instance replaces the dict, and never changes this one

    def __init__(self, directory: Any = None, timeout: float = 60, disk: type[Disk] = Disk, **settings: Any) -> None:
        if not (isinstance(disk, type) and issubclass(disk, Disk)):
            raise UsageError("disk must subclass diskcache.Disk")
        if directory is None or directory == "":
            import tempfile

            directory = tempfile.mkdtemp(prefix="nokv-cache-")
        unexpanded = str(directory) if isinstance(directory, int) else os.fsdecode(directory)
        self._directory = os.path.expandvars(os.path.expanduser(unexpanded))
        self._timeout = timeout

        # 1. Separate the arguments of `nokv.Cache` from diskcache's settings. The caller's arguments override those of
        # an unpickled object, and these override the class's serializer.
        given = {name: value for name, value in settings.items() if _is_own_argument(name)}
        settings = {name: value for name, value in settings.items() if name not in given}
        options = {"serializer": self.serializer} | self._arguments | given
        # An unpickled object has FALLBACK among them: the sender's settings, in case the directory has none. They are
        # meant for this open only, and must not reach the parts of a FanoutCache, which have their own settings.
        self._arguments = {name: value for name, value in options.items() if name != FALLBACK}

        # 2. Decide who serializes. `open_cache` takes these two arguments apart from the other options.
        serializer = options.pop("serializer")
        namespace = options.pop("namespace", "cache")
        self._serializer = make_serializer(serializer)
        self._pickles = self._serializer is not None and self._serializer.kind == PICKLE
        self._hooked = disk is not Disk
        if self._hooked and self._pickles:  # the Disk decides which pickles are loaded
            serializer = "json"

        # 3. Open the cache.
        path = os.path.abspath(local_path(self._directory))
        if not options.get("read_only") and options.get("create", True) and not os.path.lexists(path):
            refuse_inside_cluster(OsFiles(), path)
            try:
                os.makedirs(path, FOLDER_MODE, exist_ok=True)
            except OSError as error:
                raise _NoDirectory(f"{path} cannot be created: {error}", hint="check the path") from error
        changes = _checked(settings)
        self._cache = native.open_cache(native.Cache, path, changes, serializer, namespace, options, may_import=True)
        self._store = cast(DirectoryStore, native.entries_of(self._cache).store)
        self._store.set_timeout(timeout)
        self.read_only = self._cache.read_only
        self._current = _Current(self._cache)
        self._views = set()  # the views of the open transactions; while there is one, the compiled `get` calls `_get`
        self._full_get = Cache._get
        self._record_type = Record  # the compiled `get` passes values of this type to the Disk

        # 4. Create the Disk, whose arguments are the settings that begin with "disk_".
        known = DEFAULT_SETTINGS | (self._store.settings if self._hooked else {}) | settings
        disk_settings = {key.removeprefix("disk_"): value for key, value in known.items() if key.startswith("disk_")}
        self._disk: Disk = disk(self._directory, **disk_settings)
        self._disk._pickles = self._pickles

        # 5. Prepare the statistics.
        self._unsaved = dict.fromkeys(COUNTERS, 0)  # what this process has counted since it last saved
        self._save_at = 0.0  # the monotonic time after which a `get` saves them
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
    def _current_entries(self) -> Entries:
        """The entries as this thread sees them."""
        return native.entries_of(self._current.cache)

    @property
    def _is_inside_transact(self) -> bool:
        return self._current.cache is not self._cache

    @property
    def _con(self) -> Connection:
        """A stand-in for diskcache's private SQLite connection. See sql.py."""
        from nokv.compat.diskcache.sql import Connection

        return Connection(lambda: self._current.cache)

    def _sql(self, statement: str, parameters: Any = ()) -> Cursor:
        return self._con.execute(statement, parameters)

    # -- single keys --------------------------------------------------------------------------------------------------
    def _get(self, key: Any, default: Any, read: bool, expire_time: bool, tag: bool) -> Any:
        """Do the work of `get` in the cases that the compiled method leaves."""
        cache, stored = self._current.cache, self._stored_key(key)
        found: Unpacked | None = None
        if (value := cache.get(stored, MISSING)) is not MISSING:  # unlike `peek`, this counts as a use of the entry
            needs_details = expire_time or tag
            found = self._fetched(cache.peek(stored) if needs_details else (value, None, None), read)
        if self._statistics:
            self._unsaved["misses" if found is None else "hits"] += 1
            if time.monotonic() > self._save_at:
                self._save_counts()
        return _selected(found, default, expire_time, tag)

    def read(self, key: Any, retry: bool = False) -> Any:
        """Return the bytes of `key` as a binary file. Raises KeyError."""
        return _present(self.get(key, ENOVAL, read=True), key)

    def set(
        self, key: Any, value: Any, expire: Any = None, read: bool = False, tag: Any = None, retry: bool = False
    ) -> bool:
        """Store a value, which expires after `expire` seconds. With `read`, `value` is a binary file to read it from.

        With `retry`, this and every other write waits for a `transact` of another thread instead of raising Timeout."""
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
        """Like `set`, but return False and store nothing if the key exists."""
        key, value = self._stored_key(key), self._stored_value(value, read, key)
        return self._write(retry, lambda cache: cache.add(key, value, expire, tag=tag))

    def touch(self, key: Any, expire: Any = None, retry: bool = False) -> bool:
        """Give an entry a new expiry, or none. Return False if the key is missing."""
        return self._write(retry, lambda cache: cache.touch(self._stored_key(key), expire))

    def incr(self, key: Any, delta: float = 1, default: float | None = 0, retry: bool = False) -> Any:
        """Add `delta` atomically, and return the sum. A missing key counts as `default`; None raises KeyError."""

        def add(stored: Any) -> Any:
            if stored is MISSING and default is None:
                raise KeyError(key)
            value: Any = default if stored is MISSING else self._load(stored)
            return self._stored_value(value + delta, key=key)

        stored_sum = self._write(retry, lambda _: self._current_entries.change(self._stored_key(key), add))
        return self._load(stored_sum)

    def decr(self, key: Any, delta: float = 1, default: float | None = 0, retry: bool = False) -> Any:
        return self.incr(key, -delta, default, retry)

    def pop(
        self, key: Any, default: Any = None, expire_time: bool = False, tag: bool = False, retry: bool = False
    ) -> Any:
        """Remove an entry and return its value. `expire_time` and `tag` add these to the result, as for `get`."""
        stored = self._stored_key(key)
        found = self._atomically(lambda _: self._fetched(self._current_entries.take(stored)), retry)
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
        if self._is_inside_transact:
            yield
            return
        with contextlib.ExitStack() as stack:
            view = self._write(retry, lambda cache: stack.enter_context(native.exclusively(cache)))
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
            end_key, _ = next(scan_queue(self._current_entries, prefix, side), (None, b""))
            if end_key is not None:
                end_number = int(str(end_key)[-QUEUE_DIGITS:])  # a key is the number, or ends with it
                number = end_number + 1 if side == "back" else end_number - 1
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

        def pull(_view: native.Cache) -> Any:
            for key, _ in scan_queue(self._current_entries, prefix, side):
                if found := self._fetched(self._current_entries.take(key)):
                    return _item(key, found, default, expire_time, tag)
            return _selected(None, default, expire_time, tag)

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
        key, found = self._first(scan_queue(self._current_entries, prefix, side))
        return _item(key, found, default, expire_time, tag)

    # -- all keys -----------------------------------------------------------------------------------------------------
    def iterkeys(self, reverse: bool = False) -> Iterator[Any]:
        """Iterate over the keys: numbers, text and bytes in their order, and then all others.

        With `cull_limit=0`, this includes the keys of expired entries until `expire` is called."""
        entries = self._current_entries
        if entries.may_have_expired_keys():
            return map(self._key, sorted(entries.keys_with_expired(), key=sort_key, reverse=reverse))
        return map(self._key, (key for key, _ in scan_sorted(entries, reverse=reverse)))

    def __iter__(self) -> Iterator[Any]:
        return self.iterkeys()

    def __reversed__(self) -> Iterator[Any]:
        return self.iterkeys(reverse=True)

    def __len__(self) -> int:
        entries = self._current_entries
        return len(entries.keys_with_expired() if entries.may_have_expired_keys() else self._current.cache)

    def peekitem(self, last: bool = True, expire_time: bool = False, tag: bool = False, retry: bool = False) -> Any:
        """Return the last or the first (key, value) of an iteration. Raises KeyError."""
        key, found = self._first(scan_sorted(self._current_entries, reverse=last))
        if found is None:
            raise KeyError("dictionary is empty")
        return _item(self._key(key), found, default=None, expire_time=expire_time, tag=tag)

    def evict(self, tag: Any, retry: bool = False) -> int:
        """Remove the entries that have this tag, and return their number."""
        return self._write(retry, lambda cache: cache.evict(tag))

    def clear(self, retry: bool = False) -> int:
        count = len(self)
        self._write(retry, native.Cache.clear)
        return count

    def expire(self, now: float | None = None, retry: bool = False) -> int:
        """Remove the entries that have expired at the Unix time `now`, and return their number.

        The engine drops an expired entry by itself. Only with `cull_limit=0` does its key stay in a list (entries.py),
        so that it can be counted here."""
        now = time.time() if now is None else now

        def unlist(_view: native.Cache, names: list[bytes]) -> None:
            self._current_entries.unlist(names)

        def is_due(expires_ms: int, _tag: bytes) -> bool:
            return 0 < expires_ms < int(now * 1000)  # 0 means that it never expires

        # 1. Remove the listed names (encoded keys) of the entries that are gone. Times to live are rounded up to whole
        # milliseconds, so round `now` up too, and add one as a margin. Looking too far is harmless, because the names
        # of entries that still exist are left out.
        until_ms = math.ceil(now * 1000) + 1
        names = self._current_entries.expired_names(until_ms)
        for start in range(0, len(names), ROWS_PER_TRANSACTION):
            self._atomically(functools.partial(unlist, names=names[start : start + ROWS_PER_TRANSACTION]), retry)

        # 2. A time in the future also removes entries that the engine has not dropped yet.
        is_in_future = now * 1e9 > time.time_ns()
        if not is_in_future:
            return len(names)
        return len(names) + self._write(retry, lambda _: self._current_entries.remove_where(is_due))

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
        return [warnings.WarningMessage(UserWarning(text), UserWarning, self._directory, lineno=0) for text in problems]

    def import_diskcache(self, directory: Any = None) -> tuple[int, int]:
        """Copy the entries that diskcache has stored in `directory`, by default this cache's own. Return the numbers of
        copied and skipped entries. Nothing is unpickled without `serializer="pickle"`, so pickled keys are skipped.

        If this cache's own directory has such entries, every other call raises UsageError until they are copied."""
        return self._import(directory, added=None)

    def _import(self, directory: Any, added: Callable[[native.Cache, Any], None] | None) -> tuple[int, int]:
        """Copy the entries whose keys are missing here. `added` is called in the transaction of each."""
        self._outside_transact("import_diskcache")
        path = self._cache.location if directory is None else local_path(directory)
        is_own = os.path.realpath(path) == os.path.realpath(self._cache.location)
        with self._store.importing() if is_own else contextlib.nullcontext():
            return self._copy(path, added)

    def _copy(self, path: str, added: Callable[[native.Cache, Any], None] | None) -> tuple[int, int]:
        """Do the work of `_import` on the open cache."""
        from nokv.compat.diskcache.importing import read_rows, read_settings

        # diskcache's limits replace the defaults, but not the limits that the program has chosen here.
        theirs, ours = read_settings(path), DEFAULT_SETTINGS | self._store.settings
        for name in ("eviction_policy", "size_limit", "cull_limit"):
            is_supported = name != "eviction_policy" or theirs.get(name) in EVICTION_POLICY
            if is_supported and name in theirs and ours[name] == DEFAULT_SETTINGS[name]:
                # Not `self.reset`, because a FanoutCache would take the limit for that of one shard.
                Cache.reset(self, name, theirs[name])

        copied = total = 0
        for row in read_rows(path):
            total += 1
            if row is not None and self._import_row(row, added):
                copied += 1
        self.reset("imported", True)  # memoized functions look for diskcache's keys from now on
        return copied, total - copied

    def _import_row(self, row: Row, added: Callable[[native.Cache, Any], None] | None) -> bool:
        """Copy one entry. Return False if it has expired, its key cannot be loaded, or the key exists here."""
        key, value = row.key, row.value
        expire = None if row.expires_at is None else row.expires_at - time.time()
        if (expire is not None and expire <= 0) or not (row.raw or self._pickles):
            return False
        if not row.raw:  # The key is a pickle.
            try:
                key = self._stored_key(self._disk.get(key, False))  # raw=False
            except Exception:  # loading a pickle may raise anything, for example if its class is gone
                return False

        # The value is not decoded. A pickle stays one, and any mode that only a Disk understands is kept with it.
        if row.mode == MODE_PICKLE and not self._hooked:
            value = Pickled(value)
        elif not MODE_RAW <= row.mode <= MODE_TEXT:
            value = Record(row.mode, value)

        def add(cache: native.Cache) -> bool:
            done = cache.add(key, value, expire, tag=row.tag)
            if done and added is not None:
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
        from nokv.compat.diskcache.memoizing import memoize

        return memoize(self, MemoBacking(), name, typed, expire, tag, ignore)

    # -- settings and statistics --------------------------------------------------------------------------------------
    def reset(self, key: str, value: Any = ENOVAL, update: bool = True) -> Any:
        """Store a setting for all processes, or without `value` read it. Return its value.

        diskcache keeps its COUNTERS and MEASURES among its settings, so `key` may name one of those too. With
        `update=False`, a setting is not stored, and only one that begins with "disk_" has an effect."""
        is_read = value is ENOVAL

        # The counters have a row of their own.
        if key in COUNTERS:
            counts = self._add_counts(replaced={} if is_read else {key: value})
            return counts[key] if is_read else value

        # The measures are computed.
        if is_read and key in MEASURES:
            return len(self) if key == "count" else self.volume()

        # Any other key is a real setting.
        if is_read:
            # Reload the settings, because another process may have changed them. `look` passes the database to
            # `load_settings`. If this cache treats a failed read as a miss, the settings that are known stay in use.
            self._store.look(self._store.load_settings, default=None)
            value = (DEFAULT_SETTINGS | self._store.settings)[key]
        else:
            if update:
                self._outside_transact("reset")
                self._write(retry=True, call=lambda _: self._store.configure(_checked({key: value})))
            if key.startswith("disk_"):
                setattr(self._disk, key.removeprefix("disk_"), value)
        self._follow_settings()
        return value

    def create_tag_index(self) -> None:
        """Store the setting `tag_index`. It has no effect: `evict` always scans the cache."""
        self.reset("tag_index", 1)

    def drop_tag_index(self) -> None:
        self.reset("tag_index", 0)

    def stats(self, enable: bool = True, reset: bool = False) -> tuple[int, int]:
        """Return the hits and misses of all processes, and switch their counting on or off."""
        counts = self._add_counts(dict.fromkeys(COUNTERS, 0) if reset else {})
        if bool(enable) != self._statistics and not self.read_only:
            self.reset("statistics", int(enable))
        return counts["hits"], counts["misses"]

    def _follow_settings(self) -> None:
        """Adopt the setting `statistics`, which also decides whether the compiled `get` can do all the work."""
        self._statistics = bool(self._store.settings.get("statistics")) and not self.read_only
        self._plain_disk = None if self._hooked or self._statistics else self._disk
        if self._statistics:
            _counting.add(self)

    def _save_counts(self) -> None:
        """Add this process's counts to the stored ones, unless that write might have to wait for a transaction."""
        if any(self._unsaved.values()) and not self._store.is_reserved():
            with contextlib.suppress(NoKVError):  # a read does not fail because of its statistics
                self._add_counts(replaced={})

    def _add_counts(self, replaced: dict[str, int]) -> dict[str, int]:
        """Add this process's counts to the stored ones, and return the sums. `replaced` is stored in their place."""
        unsaved, self._unsaved = self._unsaved, dict.fromkeys(COUNTERS, 0)
        self._save_at = time.monotonic() + COUNT_S
        key = self._store.prefix + COUNTERS_ROW
        store = self._current_entries.store
        must_write = any(unsaved.values()) or bool(replaced)

        def add(txn: Any) -> dict[str, int]:
            stored = txn.get(key) or b""
            sums = {
                "hits": int.from_bytes(stored[:COUNTER_BYTES], "little") + unsaved["hits"],
                "misses": int.from_bytes(stored[COUNTER_BYTES:], "little") + unsaved["misses"],
            }
            if must_write:
                counts = sums | replaced
                txn.put(key, b"".join(counts[name].to_bytes(COUNTER_BYTES, "little") for name in COUNTERS))
            return sums

        return store.write(add) if must_write else store.run(add)

    # -- the parts of these methods -----------------------------------------------------------------------------------
    def _write[T](self, retry: bool, call: Callable[[native.Cache], T]) -> T:
        """Return `call(cache)`. With `retry`, repeat it after a Timeout, which proves that it has written nothing."""
        while True:
            try:
                return call(self._current.cache)
            except Timeout:
                if not (retry or self._patient):
                    raise

    def _atomically[T](self, operation: Callable[[native.Cache], T], retry: bool = True) -> T:
        """Return `operation(cache)`, and make its calls of this object one transaction. It may be repeated."""

        def run(view: native.Cache) -> T:
            with self._through(view):
                return operation(view)

        return self._write(
            retry, lambda cache: operation(cache) if self._is_inside_transact else native.atomically(cache, run)
        )

    @contextlib.contextmanager
    def _through(self, view: native.Cache) -> Iterator[None]:
        """Make `view` this thread's current cache during the block."""
        try:
            self._views.add(view)
            self._current.cache = view
            yield
        finally:
            self._current.cache = self._cache
            self._views.discard(view)

    def _outside_transact(self, what: str) -> None:
        """Raise UsageError if this thread is inside `transact`. `what` names the refused method."""
        if self._is_inside_transact:
            raise UsageError(f"{what} cannot be part of a transaction", hint="call it before or after transact")

    def _stored_key(self, key: Any) -> Any:
        """Return the stored form of a key. The keys of queues bypass the Disk, because their order matters."""
        if not self._hooked or is_queue_key(key):
            return key
        stored, raw = self._disk.put(key)
        return _plain(stored) if raw else (NOT_RAW, _plain(stored))

    def _key(self, stored: Any) -> Any:
        """Undo `_stored_key`."""
        if type(stored) is tuple and len(stored) == 2 and stored[0] == NOT_RAW:
            _marker, pickled = stored
            return self._disk.get(pickled, False)  # raw=False; not a keyword, because a subclass may rename it
        if not self._hooked or is_queue_key(stored):
            return stored
        return self._disk.get(stored, True)  # raw=True

    def _stored_value(self, value: Any, read: bool = False, key: Any = UNKNOWN) -> Any:
        """Return the stored form of a value. With `read`, the value is a file whose contents are stored."""
        if not self._hooked:
            return value.read() if read else value
        _, mode, filename, stored = self._disk.store(value, read, key=key)
        if filename is not None:
            raise NotSupported("values do not have files of their own", hint="return the bytes from Disk.store")
        return _plain(stored) if mode == MODE_RAW else Record(mode, _plain(stored))

    def _load(self, stored: Any, read: bool = False) -> Any:
        """Undo `_stored_value`. With `read`, return a file."""
        mode, value = (stored.mode, stored.value) if type(stored) is Record else (MODE_RAW, stored)
        return self._disk.fetch(mode, None, value, read)  # None is the file name

    def _fetched(self, found: Unpacked | None, read: bool = False) -> Unpacked | None:
        """Pass the value through the Disk. An OSError there says that it cannot be read, which is a miss."""
        if found is None:
            return None
        stored, expiry, tag = found
        try:
            return self._load(stored, read), expiry, tag
        except OSError:
            return None

    def _first(self, pairs: Iterator[tuple[Any, bytes]]) -> tuple[Any, Unpacked | None]:
        """Return the first key whose value can be read, and what was found. An entry that cannot is looked up once
        more, because it may have been replaced meanwhile."""
        cache = self._current.cache
        for key, entry in pairs:
            found = self._fetched(self._current_entries.unpack(entry)) or self._fetched(cache.peek(key))
            if found:
                return key, found
        return None, None

    # -- the handle ---------------------------------------------------------------------------------------------------
    def close(self) -> None:
        """Close the directory. As in diskcache, the next call opens it again."""
        self._save_counts()
        getattr(self._disk, "_readers", []).clear()  # temporary files; a subclass may have skipped `Disk.__init__`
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
        arguments = self._arguments | {"serializer": native.portable_serializer(self._arguments["serializer"])}
        return _restore, (type(self), arguments | {FALLBACK: self._store.settings}, self.__getstate__())


# As in diskcache, each standard setting, counter and measure is also an attribute, such as `cache.size_limit`.
for _name in (*DEFAULT_SETTINGS, *COUNTERS, *MEASURES):
    setattr(Cache, _name, _Setting(_name))


class MemoBacking:
    """The `Backing` of a memoized function (memoizing.py) in a `Cache`, whose results pass through its Disk."""

    def storable(self, cache: Cache, result: Any) -> Any:
        return result if cache._hooked else storable(result, cache._serializer)  # A Disk is the program's serializer.

    def leases(self, cache: Cache) -> Leases:
        return native.MemoBacking().leases(cache._cache)

    def uncount_miss(self, cache: Cache) -> None:
        if cache._unsaved["misses"]:
            cache._unsaved["misses"] -= 1

    def settings(self, cache: Cache) -> dict[str, Any]:
        """Return the stored settings as this process has last read them."""
        return cache._store.settings


def _is_own_argument(name: str) -> bool:
    """Return True if a keyword of the constructor is an argument of `nokv.Cache`, and not a setting of diskcache."""
    if name in DEFAULT_SETTINGS or name.startswith(("disk_", "sqlite_")):
        return False
    if name in OWN_ARGUMENTS:
        return True
    from nokv.engine.options import Options

    return name in Options.__annotations__


def _checked(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings with the size limit in bytes. Raises UsageError."""
    if settings.get("eviction_policy", "none") not in EVICTION_POLICY:
        raise UsageError(f"unknown eviction_policy {settings['eviction_policy']!r}", hint=" | ".join(EVICTION_POLICY))
    if (limit := settings.get("size_limit")) is not None:
        limit = byte_count(limit, "size_limit")
        return settings | {"size_limit": None if limit == float("inf") else int(limit)}
    return settings


def _plain(value: Any) -> Any:
    """Turn a memoryview, which is how a Disk hands a blob to SQLite, into bytes."""
    return bytes(value) if isinstance(value, memoryview) else value


def _present(value: Any, key: Any) -> Any:
    """Return the result of a `get` whose default was ENOVAL, or raise KeyError if it is that default."""
    if value is ENOVAL:
        raise KeyError(key)
    return value


def _selected(found: Unpacked | None, default: Any, expire_time: bool, tag: bool) -> Any:
    """Return the value or `default`. If the expiry or the tag is asked for too, return a tuple, as diskcache does."""
    value, expiry, label = found or (default, None, None)
    if expire_time:
        return (value, expiry, label) if tag else (value, expiry)
    return (value, label) if tag else value


def _item(key: Any, found: Unpacked | None, default: Any, expire_time: bool, tag: bool) -> Any:
    """Like `_selected`, with (key, value) in place of the value."""
    if found is not None:
        value, expiry, label = found
        found = (key, value), expiry, label
    return _selected(found, default, expire_time, tag)


def _restore(kind: type[Cache], arguments: dict[str, Any], state: tuple[Any, ...]) -> Cache:
    """Unpickle a cache. `state` has diskcache's positional arguments, and `arguments` those of `nokv.Cache`."""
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
        cache._unsaved = dict.fromkeys(COUNTERS, 0)  # the parent saves them


os.register_at_fork(after_in_child=_after_fork_in_child)
