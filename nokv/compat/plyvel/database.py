"""plyvel's DB, PrefixedDB and Snapshot.

Programs depend on the type and the text of plyvel's errors, so each method checks its arguments as plyvel does
(arguments.py), and translates the engine's errors (errors.py). Options that only tune LevelDB are checked too, even
where they have no effect here.

Keys in byte order go straight to the engine. With a comparator they go through an `Order` (nokv/compat/order.py), which
has the same methods. `_store` is whichever of the two a database uses.
"""

import os
from collections.abc import Callable
from types import TracebackType
from typing import Any, Literal, NoReturn

from nokv.compat.order import Order, create_order, find_order
from nokv.compat.plyvel.arguments import (
    BYTEWISE,
    check_not_none,
    checked_bytes,
    checked_comparator,
    engine_options,
    flag,
    path_of,
    read_flags,
    value_bytes,
    wrong,
)
from nokv.compat.plyvel.batch import WriteBatch
from nokv.compat.plyvel.directories import open_engine
from nokv.compat.plyvel.errors import (
    DB_CLOSED,
    SNAPSHOT_CLOSED,
    Error,
    database_errors,
    iterator_errors,
    snapshot_errors,
)
from nokv.compat.plyvel.iterators import Iterated, Iterator, RawIterator, between
from nokv.compat.plyvel.sizes import property_of, table_bytes
from nokv.engine.db import DB as Engine
from nokv.errors import UsageError


class DB(Iterated):
    """A directory of NoKV with the interface of `plyvel.DB`. Any thread may use it."""

    def __init__(
        self,
        name: str | bytes | os.PathLike[str],
        *,
        create_if_missing: bool = False,
        error_if_exists: bool = False,
        paranoid_checks: bool | None = None,
        write_buffer_size: int | None = None,
        max_open_files: int | None = None,
        lru_cache_size: int | None = None,
        block_size: int | None = None,
        block_restart_interval: int | None = None,
        max_file_size: int | None = None,
        compression: str | bytes | None = "snappy",
        bloom_filter_bits: int = 0,
        comparator: Callable[[bytes, bytes], Any] | None = None,
        comparator_name: bytes | None = None,
    ) -> None:
        path = path_of(name)
        create = flag(create_if_missing, "create_if_missing")
        must_be_new = flag(error_if_exists, "error_if_exists")
        options = engine_options(
            write_buffer_size=write_buffer_size,
            max_open_files=max_open_files,
            lru_cache_size=lru_cache_size,
            block_size=block_size,
            block_restart_interval=block_restart_interval,
            max_file_size=max_file_size,
            compression=compression,
            bloom_filter_bits=bloom_filter_bits,
        )
        function, order_name = checked_comparator(comparator, comparator_name)
        if must_be_new and os.path.exists(os.path.join(path, "CURRENT")):
            raise Error(f"Invalid argument: {path}: exists (error_if_exists is true)")
        self._name = name
        self._db = open_engine(path, create, options)
        try:
            with database_errors:
                self._order = ordered(self._db, function, order_name)
        except BaseException:
            self._db.close()
            raise
        self._store: Any = self._order or self._db

    @property
    def name(self) -> Any:
        """The path, as it was passed to the constructor."""
        return self._name

    @property
    def closed(self) -> bool:
        return self._db.closed

    def _compare(self, a: bytes, b: bytes) -> int:
        return compare_bytes(a, b) if self._order is None else self._order.compare(a, b)

    def _check(self) -> None:
        """Raise plyvel's error if the database is closed."""
        if self._db.closed:
            raise RuntimeError(DB_CLOSED)

    def close(self) -> None:
        with database_errors:
            self._db.close()

    def __enter__(self) -> DB:
        return self

    def __exit__(self, kind: Any, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError("an open database cannot be pickled or copied")

    def __repr__(self) -> str:
        return f"<plyvel.DB with name {self._name!r}{' (closed)' if self.closed else ''} at {hex(id(self))}>"

    def get(self, key: bytes, default: Any = None, *, verify_checksums: bool = False, fill_cache: bool = True) -> Any:
        if type(key) is not bytes:
            wrong("key", "bytes", key)
        read_flags(verify_checksums, fill_cache)
        with database_errors:
            return self._store.get(key, default)

    def put(self, key: bytes, value: Any, *, sync: bool = False) -> None:
        if type(key) is not bytes:
            wrong("key", "bytes", key)
        check_not_none(value)
        sync = flag(sync, "sync")
        self._check()
        with database_errors:
            self._store.put(key, value_bytes(value), sync=sync)

    def delete(self, key: bytes, *, sync: bool = False) -> None:
        if type(key) is not bytes:
            wrong("key", "bytes", key)
        sync = flag(sync, "sync")
        with database_errors:
            self._store.delete(key, sync=sync)

    def write_batch(self, *, transaction: bool = False, sync: bool = False) -> WriteBatch:
        transaction, sync = flag(transaction, "transaction"), flag(sync, "sync")
        self._check()
        return WriteBatch(self, prefix=None, transaction=transaction, sync=sync)

    def __iter__(self) -> Iterator:
        self._check()
        return self.iterator()

    def _data(self) -> tuple[DB, Any, bytes | None]:
        return self, self._store, None

    def raw_iterator(self, *, verify_checksums: bool = False, fill_cache: bool = True) -> RawIterator:
        read_flags(verify_checksums, fill_cache)
        with iterator_errors:
            position = between(self, self._store, low=None, high=None, include_low=True, include_high=False)
            return RawIterator(self, position)

    def snapshot(self) -> Snapshot:
        return Snapshot(db=self)

    def prefixed_db(self, prefix: bytes) -> PrefixedDB:
        return PrefixedDB(db=self, prefix=prefix)

    def compact_range(self, *, start: bytes | None = None, stop: bytes | None = None) -> None:
        for name, value in (("start", start), ("stop", stop)):
            if value is not None:
                checked_bytes(value, name)
        self._check()
        with database_errors:
            if self._order is not None:
                self._order.compact(start, stop)
            elif start is None or stop is None or start < stop:
                self._db.compact(start, stop)

    def approximate_size(self, start: bytes, stop: bytes) -> int:
        (size,) = self.approximate_sizes((checked_bytes(start, "start"), checked_bytes(stop, "stop")))
        return size

    def approximate_sizes(self, *ranges: tuple[bytes, bytes]) -> list[int]:
        """Estimate the bytes in table files for each range. A table that only overlaps the range counts half. Data in
        memory and values of 64 KiB or more do not count."""
        self._check()
        with database_errors:
            levels = self._db._view.version.files()
            return [self._size(levels, start, stop) for start, stop in ranges]

    def _size(self, levels: Any, start: bytes, stop: bytes) -> int:
        """Estimate the bytes of start <= key < stop in the tables of `levels`."""
        if type(start) is not bytes or type(stop) is not bytes:
            raise TypeError("Start and stop of range must be byte strings")
        if self._order is None:  # In a table, a key begins with the id of its family, which is 0 here.
            return table_bytes(levels, b"\0" + start, b"\0" + stop)

        # An `Order` stores each key under a label, a number with the same rank, and the values apart from these. Only
        # the labels of a range are adjacent, so assume that the range has the same share of the values.
        family = bytes((self._order.family_id,))
        low, high = (family + bound for bound in self._order.bounds(start, stop))
        first, last = (family + bound for bound in self._order.bounds(start=None, stop=None))
        labels = table_bytes(levels, first, last)
        everything = table_bytes(levels, family, family + b"\xff")
        return everything * table_bytes(levels, low, high) // labels if labels else 0

    def get_property(self, name: bytes) -> bytes | None:
        """Return `leveldb.num-files-at-level<N>`, `leveldb.stats`, `leveldb.sstables` or
        `leveldb.approximate-memory-usage`, or None for any other name."""
        checked_bytes(name, "name")
        with database_errors:
            self._db._check_open()
            return property_of(self._db, name)


class PrefixedDB(Iterated):
    """The keys of a database that begin with a prefix. Its methods take and return keys without that prefix."""

    def __init__(self, *, db: DB, prefix: bytes) -> None:
        if not isinstance(db, DB):
            wrong("db", "plyvel.DB", db)
        self._db = db
        self._prefix = checked_bytes(prefix, "prefix")

    @property
    def db(self) -> DB:
        return self._db

    @property
    def prefix(self) -> bytes:
        return self._prefix

    def __repr__(self) -> str:
        return f"<plyvel.PrefixedDB with prefix {self._prefix!r} at {hex(id(self))}>"

    def get(self, key: bytes, default: Any = None, *, verify_checksums: bool = False, fill_cache: bool = True) -> Any:
        key = self._prefix + checked_bytes(key, "key")
        return self._db.get(key, default, verify_checksums=verify_checksums, fill_cache=fill_cache)

    def put(self, key: bytes, value: Any, *, sync: bool = False) -> None:
        self._db.put(self._prefix + checked_bytes(key, "key"), value, sync=sync)

    def delete(self, key: bytes, *, sync: bool = False) -> None:
        self._db.delete(self._prefix + checked_bytes(key, "key"), sync=sync)

    def write_batch(self, *, transaction: bool = False, sync: bool = False) -> WriteBatch:
        return WriteBatch(self._db, self._prefix, transaction, flag(sync, "sync"))

    def __iter__(self) -> Iterator:
        return self.iterator()

    def _data(self) -> tuple[DB, Any, bytes | None]:
        return self._db, self._db._store, self._prefix

    def snapshot(self) -> Snapshot:
        return Snapshot(db=self._db, prefix=self._prefix)

    def prefixed_db(self, prefix: bytes) -> PrefixedDB:
        return PrefixedDB(db=self._db, prefix=self._prefix + checked_bytes(prefix, "prefix"))


class Snapshot(Iterated):
    """A consistent view of a database. Its iterators stay usable after it is closed."""

    def __init__(self, *, db: DB, prefix: bytes | None = None) -> None:
        if not isinstance(db, DB):
            wrong("db", "plyvel.DB", db)
        if db.closed:
            raise RuntimeError("Cannot operate on closed LevelDB database")
        self._db = db
        self._prefix = None if prefix is None else checked_bytes(prefix, "prefix")
        with snapshot_errors:
            self._snapshot: Any = db._store.snapshot()

    def _source(self) -> Any:
        """Return the snapshot of the engine or of the `Order`. Raise plyvel's error after a close."""
        if self._snapshot is None or self._db.closed:
            raise RuntimeError(SNAPSHOT_CLOSED)
        return self._snapshot

    def close(self) -> None:
        self._snapshot = None  # the engine's snapshot ends with its last iterator

    def release(self) -> None:
        self.close()

    def __enter__(self) -> Snapshot:
        return self

    def __exit__(self, kind: Any, error: BaseException | None, trace: TracebackType | None) -> Literal[False]:
        self.close()
        return False

    def __reduce__(self) -> NoReturn:
        raise TypeError("a snapshot cannot be pickled or copied")

    def get(self, key: bytes, default: Any = None, *, verify_checksums: bool = False, fill_cache: bool = True) -> Any:
        checked_bytes(key, "key")
        read_flags(verify_checksums, fill_cache)
        source = self._source()
        with snapshot_errors:
            return source.get((self._prefix or b"") + key, default)

    def __iter__(self) -> Iterator:
        return self.iterator()

    def _data(self) -> tuple[DB, Any, bytes | None]:
        return self._db, self._source(), self._prefix

    def raw_iterator(self, *, verify_checksums: bool = False, fill_cache: bool = True) -> RawIterator:
        """Return a raw iterator over the whole database, even for the snapshot of a PrefixedDB."""
        read_flags(verify_checksums, fill_cache)
        source = self._source()
        with snapshot_errors:
            position = between(self._db, source, low=None, high=None, include_low=True, include_high=False)
            return RawIterator(self._db, position)


def ordered(db: Engine, function: Callable[[bytes, bytes], Any] | None, name: bytes) -> Order | None:
    """Return the directory's custom order, or None for byte order. A directory without keys accepts any order."""
    family, existing = find_order(db) or (None, BYTEWISE)
    if family is None and name != BYTEWISE and not any(True for _ in db.scan(values=False, limit=1)):
        family, existing = create_order(db, name), name
    if existing != name:
        raise UsageError(
            f"{existing.decode('latin-1')} does not match existing comparator : {name.decode('latin-1')}",
            hint=f"{db.path} is ordered by the first; open it with that comparator and name",
        )
    return None if family is None else Order(db, family, function or compare_bytes)


def compare_bytes(a: bytes, b: bytes) -> int:
    """Return -1, 0 or 1 as `a` is before, equal to or after `b` in byte order."""
    return (a > b) - (a < b)
