"""The database behind a cache, with its stored settings and its size limit. cluster.py and directory.py
add what each kind of database needs.

A call is repeated only after an error that proves that it wrote nothing. Work that follows a write, such as eviction,
never raises, because the caller would take that for a failure of the write.

An *operation* is a function that does the work of one call on a database or a transaction. To *note* a read is to
record that an entry was used, so that eviction spares it. The *sweeper* evicts, and has the clock for access times
(sweeper.py).
"""

import contextlib
import os
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from time import monotonic
from typing import TYPE_CHECKING, Any

import nokv
from nokv._ext.base.scopes import Outside
from nokv._ext.shared.cacheget import StoreCore
from nokv.cache.keyspace import FAMILY_KEY_BYTES, database_of, is_family, key_prefix, run_in
from nokv.cache.placement import SETTINGS, find_keyspace, has_unmarked_keys, make_keyspace
from nokv.cache.settings import (
    SIZE_LIMIT_DEFAULT,
    SIZE_LIMIT_MIN,
    Settings,
    cull_limit_of,
    decode_settings,
    encode_settings,
    limit_of,
)
from nokv.cache.sweeper import Sweeper
from nokv.env.exit import after_atexit
from nokv.env.locks import interrupt_safe
from nokv.errors import (
    Closed,
    Indeterminate,
    NoKVError,
    NotFound,
    PreconditionFailed,
    ReadOnly,
    Unavailable,
    UsageError,
)

if TYPE_CHECKING:
    from nokv.api import Store as Database
    from nokv.api import Transaction


NOTE_S = 0.02  # a process collects the keys that it reads for this long, and then records them in one batch
# The interval at which a process fetches the settings and the access time. It is long, because each fetch makes a
# process that otherwise only writes read the log.
REFRESH_S = 0.25
LOG_S = 60.0  # a failure that lasts is logged this often
ATTEMPTS_MAX = 8  # maximum number of times that a call is repeated because its database has been replaced
# An unpickled cache gets this option. It holds the sender's settings, which are used if the database has none.
FALLBACK = "_fallback"
NAMESPACE_DEFAULT = "cache"

_stores: weakref.WeakSet[Store] = weakref.WeakSet()


def log(message: str, *arguments: object) -> None:
    import logging

    logging.getLogger("nokv.cache").warning(message, *arguments)


class _Unopened:
    """Stands in for the database while none is open, so that the fast paths need no check."""

    _kind = "store"

    def __getattr__(self, name: str) -> Any:
        raise Closed("the cache is closed", hint="open it again with nokv.Cache")


UNOPENED: Any = _Unopened()


class Store(StoreCore):
    """The database and the settings of one cache. Any thread may use it.

    `changes` are the settings that the caller has given, which replace the stored ones.

    `db` is the cache's part of the database (keyspace.py). The fast paths use it directly, after calling `attend` if
    the time `due` has passed. If that raises a NoKVError, they pass it to `retry`."""

    key_bytes_max = 58_232  # in a cluster
    hides_failures = False  # a read that fails is a miss
    large_bytes = sys.maxsize  # a larger entry is written inside `room_for`

    def __init__(self, location: str, namespace: str, changes: Settings, options: dict[str, Any]) -> None:
        self.location = location
        self.namespace = namespace
        self.prefix = key_prefix(namespace)
        self.options = dict(options)
        self.read_only = bool(self.options.pop("read_only", False))
        self.db = UNOPENED
        self.settings: Settings = {"size_limit": SIZE_LIMIT_DEFAULT} | self.options.pop(FALLBACK, {}) | changes
        self.size_limit = limit_of(self.settings)
        self.sweeper: Sweeper | None = None
        self.lists_expired = False  # the key of an entry that expires is kept until diskcache's `expire` removes it
        self.read = set()  # the entries that were read, and have not been noted yet
        self.due = 0.0  # the next call after this time begins with `attend`
        self.closed = False
        self.mutex = interrupt_safe(threading.RLock())  # held while `db` is replaced
        self.pending = changes  # the constructor's settings, until they are stored
        self._loaded = False  # the stored settings have been read
        self._stored: bytes | None = None  # the encoded settings that were last read, or None if none were stored
        self._refresh_due = 0.0  # the time of the next `load_settings`
        self._log_due = 0.0  # no failure is logged before this time
        _stores.add(self)

    def open(self) -> None:
        """Open the directory, or create the client."""
        raise NotImplementedError

    def locate(self, db: Any) -> Any:
        """Return the part of a database that holds this cache's keys. Create the cache if it does not exist."""
        with Outside():
            if has_unmarked_keys(db, self.prefix):
                self._convert_unmarked(db)
            if (keyspace := find_keyspace(db, self.prefix)) is not None:
                return keyspace
            # A reader has misses among the plain keys, until `_exchange` finds that a writer has created the cache.
            return db if self.read_only else make_keyspace(db, self.prefix, encode_settings(self.settings))

    def _convert_unmarked(self, db: Any) -> None:
        """Convert the cache that release 0.3.0 or 0.4.0 may have left, or finish an interrupted conversion."""
        from nokv.cache import conversion

        is_converted = find_keyspace(db, self.prefix) is not None
        if self.read_only:
            settings = decode_settings(conversion.unmarked_settings(db, self.prefix))
            if not is_converted and settings is not None and limit_of(settings) is None:  # It must have no misses.
                message = f"the cache {self.location} has the layout of release 0.4.0"
                raise PreconditionFailed(message, hint="open it once without read_only, which converts it")
            return
        if not is_converted:
            self._copy_unmarked(db)
        if conversion.is_unmarked_cache(db, self.prefix):
            conversion.delete_unmarked(db, self.prefix)

    def _copy_unmarked(self, db: Any) -> None:
        from nokv.cache.conversion import copy_unmarked

        copy_unmarked(db, self.prefix, encode_settings(self.settings), is_only_writer=False)

    def _relocate(self, db: Any) -> None:
        """Look for the cache's keys again, unless another thread has replaced `db` meanwhile."""
        keyspace = self.locate(database_of(db))
        with self.mutex:
            if self.db is db:
                self.db = keyspace

    def name_bytes_max(self) -> int:
        """Return the length of the longest key that the cache can give to `db`."""
        return self.key_bytes_max - FAMILY_KEY_BYTES * self.look(is_family, default=False)

    # -- calls --------------------------------------------------------------------------------------------------------
    def run[T](self, operation: Callable[[Any], T]) -> T:
        """Return `operation(db)`. If the database has to be opened or replaced, do that, and call it again."""
        with Outside():  # The program may be inside a transaction of the same database.
            if monotonic() > self.due:
                self.attend()
            db = self.db
            try:
                return operation(db)
            except NoKVError as error:
                return self.retry(operation, db, error)

    def write[T](self, operation: Callable[[Any], T]) -> T:
        """Return `operation(transaction)`, and commit."""
        self.check_writable()
        return self.run(lambda db: run_in(db, operation))

    def retry[T](self, operation: Callable[[Any], T], db: Database, error: NoKVError) -> T:
        """Continue `run` after `operation(db)` has raised `error`."""
        for attempt in range(ATTEMPTS_MAX):
            if not self.recover(db, error, attempt):
                break
            db = self.db
            try:
                with Outside():
                    return operation(db)
            except NoKVError as again:
                error = again
        raise error

    def recover(self, db: Database, error: NoKVError, attempt: int = 0) -> bool:
        """Return True if a call that failed on `db` has written nothing, and may succeed on the current database."""
        if isinstance(error, NotFound) and is_family(db):  # the program has dropped the family
            self._relocate(db)
            return True
        return False

    def look[T](self, operation: Callable[[Any], T], default: T) -> T:
        """Run an operation that only reads. Return `default` if it fails in a cache whose failures are misses."""
        try:
            return self.run(operation)
        except NoKVError as error:
            self.excuse(error)
            return default

    def excuse(self, error: NoKVError) -> None:
        """Log the error of a read if it counts as a miss, and otherwise raise it."""
        if not self.hides_failures or self.closed or isinstance(error, UsageError):
            raise error
        self.report("a read", error)

    def report(self, what: str, error: Exception) -> None:
        """Log that `what` has failed, at most once in LOG_S."""
        if monotonic() > self._log_due:
            self._log_due = monotonic() + LOG_S
            log("the cache %s goes on after %s has failed: %s", self.location, what, error)

    def check_writable(self) -> None:
        if self.read_only:
            raise ReadOnly(f"the cache {self.location} is read-only", cause="read_only=True")

    # -- settings -----------------------------------------------------------------------------------------------------
    def configure(self, changes: Settings) -> None:
        """Store these settings. Other processes adopt them with their next calls."""
        self.check_writable()
        self.run(lambda db: self.load_settings(db, changes))

    def load_settings(self, db: Database, changes: Settings | None = None) -> None:
        """Adopt the stored settings, after applying `changes` and those of the constructor. If none are stored, store
        the ones that this process knows."""
        key = self.prefix + b"c"  # the row with the settings; see docs/internals/formats/cache.md
        changes = self.pending | (changes or {})
        data = db.get(key)
        if data is not None and data == self._stored and not changes:  # nothing is new
            return

        def merged(data: bytes | None) -> Settings:
            return (decode_settings(data) or self.settings) | changes

        def store(txn: Transaction) -> bytes:
            encoded = encode_settings(merged(txn.get(key)))
            txn.put(key, encoded)
            return encoded

        # Write only if that changes something. The transaction reads again, so that no other process's change is lost.
        if merged(data) != decode_settings(data) and not self.read_only:
            data = run_in(db, store)
        self.settings = merged(data)
        self._stored = data
        self.pending = {}
        self._loaded = True

        # A cache that does not evict by itself may still have a limit for diskcache's `cull`, and counts its writes.
        self.size_limit = limit_of(self.settings)
        limit = cull_limit_of(self.settings)
        self.lists_expired = self.settings.get("cull_limit") == 0
        if limit is None or self.read_only:
            self.sweeper = None
        else:
            sweeper = Sweeper(self.prefix, max(limit, SIZE_LIMIT_MIN), evicts=self.size_limit is not None)
            sweeper.note(db, keys=set())  # fetch the access time before another thread stamps an entry with it
            self.sweeper = sweeper

    # -- the work between calls ---------------------------------------------------------------------------------------
    def attend(self) -> None:
        """Note the recent reads, and fetch the current access time and the settings.

        Raises Unavailable if the cluster does not answer, so that the call that follows need not wait for it too."""
        self.due = monotonic() + NOTE_S
        try:
            with Outside():
                self._exchange(self.db)
        except Indeterminate as error:  # The caller's own write has not begun, so its outcome is not in doubt.
            if not self._loaded:
                self.due = 0.0
            raise Unavailable(f"the cache {self.location} does not answer", hint=error.hint) from error
        except NoKVError as error:
            if not self._loaded:  # without its settings, a write might evict what has to stay
                self.due = self._refresh_due = 0.0
            if not self._loaded or self.closed or isinstance(error, Unavailable):
                raise
            self.report("noting its reads", error)

    def _exchange(self, db: Database) -> None:
        """Do the work of `attend`, without its handling of errors."""
        # Another process may have created or converted the cache meanwhile.
        may_move = self._loaded and not is_family(db) and self._may_move()
        if may_move and db.get(self.prefix + SETTINGS) is None:
            self._relocate(db)
            db = self.db
        read, self.read = self.read, set()
        must_refresh = monotonic() > self._refresh_due or not self._loaded
        if must_refresh:
            self._refresh_due = monotonic() + REFRESH_S
            self.load_settings(db)
        if (read or must_refresh) and (sweeper := self.sweeper) is not None:
            sweeper.note(db, read)

    def _may_move(self) -> bool:
        """Return True if a cache that this process has found among the plain keys can appear in the family."""
        return self.read_only and self._stored is None

    def wrote(self, size: int) -> None:
        """Count a write of `size` bytes. Once enough have accumulated, record them and evict as much."""
        if (sweeper := self.sweeper) is not None:
            sweeper.credit -= size
            if sweeper.credit < 0:
                try:
                    self.run(self._sweep)
                except NoKVError as error:
                    self.report("an eviction", error)

    def _sweep(self, db: Database) -> None:
        """Fetch the settings, and then let the sweeper record this process's writes and evict for them."""
        self._refresh_due = 0.0  # another process may have raised the limit, so never evict by old settings
        self._exchange(db)
        if (sweeper := self.sweeper) is not None and sweeper.credit < 0:
            self._pay(sweeper, db)

    def _pay(self, sweeper: Sweeper, db: Database) -> None:
        sweeper.pay(db)

    def room_for(self, name: bytes, size: int) -> contextlib.AbstractContextManager[None]:
        """Return a context in which to write an entry of more than `large_bytes`."""
        return contextlib.nullcontext()

    def note_reads(self) -> None:
        """Note the last reads before the database is closed. If that fails, only the order of eviction suffers."""
        if self.read and self.sweeper is not None:
            with contextlib.suppress(NoKVError):
                self._exchange(self.db)

    # -- the handle ---------------------------------------------------------------------------------------------------
    def mark_sent(self) -> None:
        """Note that the cache has been pickled. Only a directory needs this and `keep_while_sent`."""

    def keep_while_sent(self, copy: object) -> None:
        """Keep `copy`, which is the unpickled cache of this store, only until its sender closes."""

    def release(self) -> None:
        """Close the database. Unless `closed` is set, a directory is opened again by the next call."""
        with self.mutex:
            self.note_reads()
            db, self.db = self.db, UNOPENED
            self.due = 0.0
            if db is not UNOPENED:
                database_of(db).close()

    def forked(self) -> None:
        """Forget the parent's lock and its unrecorded work. The child of a fork calls this."""
        self.mutex = interrupt_safe(threading.RLock())
        self.read = set()
        if self.sweeper is not None:
            self.sweeper.restart()

    def __del__(self) -> None:
        # Only for a directory: the collector may run this on a thread of the cluster's client, which would deadlock.
        if not sys.is_finalizing() and isinstance(database_of(self.db), nokv.DB):
            self.note_reads()


class Batch:
    """Takes the place of a `Store`, and of its database, inside a transaction. Errors are left to the owner of the
    transaction, who also calls `Store.wrote(written)` after the commit."""

    due = float("inf")
    large_bytes = sys.maxsize

    def __init__(self, store: Store, txn: Transaction) -> None:
        self.db = txn
        self.written = 0
        self.size_limit = store.size_limit
        self.sweeper = store.sweeper
        self.read = store.read
        self.read_only = store.read_only
        self.check_writable = store.check_writable
        self.lists_expired = store.lists_expired

    def run[T](self, operation: Callable[[Any], T]) -> T:
        return operation(self.db)

    def write[T](self, operation: Callable[[Any], T]) -> T:
        self.check_writable()
        return operation(self.db)

    def look[T](self, operation: Callable[[Any], T], default: T) -> T:
        return operation(self.db)

    def retry[T](self, operation: Callable[[Any], T], db: Database, error: NoKVError) -> T:
        raise error

    def recover(self, db: Database, error: NoKVError, attempt: int = 0) -> bool:
        return False

    def excuse(self, error: NoKVError) -> None:
        raise error

    def wrote(self, size: int) -> None:
        self.written += size


def scan(
    store: Store, start: bytes, end: bytes, *, reverse: bool = False, strict: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the pairs of a range. If the database is replaced meanwhile, continue in the new one. With `strict`, a
    failure is never taken for the end of the range."""
    for attempt in range(ATTEMPTS_MAX + 1):
        db = store.run(lambda db: db)  # the current database, which is opened if necessary
        try:
            for name, entry in db.scan(start, end, reverse=reverse):
                start, end = (start, name) if reverse else (name + b"\0", end)  # what is left to scan
                yield name, entry
            return
        except NoKVError as error:
            # If the store cannot recover, this error or that of the recovery is raised, or ends the scan as a miss.
            try:
                if attempt == ATTEMPTS_MAX or not store.recover(db, error, attempt):
                    raise
            except NoKVError as last:
                if strict:
                    raise
                store.excuse(last)
                return


def _after_fork_in_child() -> None:
    for store in list(_stores):
        store.forked()


def _at_exit() -> None:
    for store in list(_stores):
        store.note_reads()


os.register_at_fork(after_in_child=_after_fork_in_child)
after_atexit(_at_exit)
