"""The entries of a cache as rows of its store (docs/internals/formats/cache.md).

`nokv.Cache` and nokv.compat.diskcache are both built on this class. Three words are kept apart here: a *key* is the
program's object, a *name* is the bytes under which the database has it, and an *entry* is the encoded value together
with its access time, its expiry and its tag.

An `expires_ms` is a Unix time, or 0 for an entry that does not expire. A `tag` is encoded, and empty if there is none.
"""

import functools
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, cast

from nokv.cache.codec import (
    MISSING,
    Malformed,
    Serializer,
    decode_key,
    decode_value,
    encode_entry,
    encode_key,
    entry_details,
    long_key,
)
from nokv.cache.objects import UnknownClass
from nokv.cache.store import Batch, Store, scan
from nokv.cache.sweeper import ENTRY_OVERHEAD
from nokv.errors import NoKVError

if TYPE_CHECKING:
    from nokv.api import Store as Database
    from nokv.api import Transaction

type Unpacked = tuple[Any, float | None, Any]  # the value, the expiry in Unix seconds, and the tag

SHORT_NAME_BYTES = 50_000  # a name of this length fits wherever the cache is
HASHED = ord("h")  # the first byte of an encoded key that stands for a long one
ROWS_PER_TRANSACTION = 256  # a removal of many rows commits this often, so that a conflict repeats little


class Entries:
    """Reads and writes the entries of one cache. Any thread may call it.

    A method that takes a `target` or a `txn` works on that database or transaction. Each of the others is one call of
    the store, which deals with failures."""

    def __init__(self, store: Store, serializer: Serializer | None) -> None:
        self.store = store  # a Batch inside a transaction
        self.serializer = serializer
        self.prefix = store.prefix  # of all rows of this cache
        self.name_prefix = store.prefix + b"e"
        self._expiry_prefix = store.prefix + b"x"
        self._key_start = len(self.name_prefix)  # where the encoded key begins in a name
        self._name_bytes_max = store.name_bytes_max

    def within(self, batch: Batch) -> Entries:
        """Return the same entries as a transaction sees them."""
        entries = Entries.__new__(Entries)
        vars(entries).update(vars(self), store=batch)
        return entries

    # -- encoding -----------------------------------------------------------------------------------------------------
    def name(self, key: Any) -> bytes:
        """Return the name of a key. One that is too long for the database is replaced by its hash."""
        name = self.name_prefix + encode_key(key, self.serializer)
        if len(name) <= SHORT_NAME_BYTES or len(name) <= self._name_bytes_max():
            return name
        import hashlib

        return self.name_prefix + b"h" + hashlib.sha256(name[self._key_start :]).digest()

    def access_time(self) -> int:
        """Return the access time for an entry that is written now."""
        sweeper = self.store.sweeper
        return 0 if sweeper is None else sweeper.access_time

    def encode(self, key: Any, name: bytes, value: Any, expires_ms: int, tag: bytes) -> bytes:
        """Return the entry for a value. It includes the key if `name` has only its hash."""
        whole_key = encode_key(key, self.serializer) if name[self._key_start] == HASHED else b""
        return encode_entry(value, self.access_time(), expires_ms, tag, self.serializer, whole_key)

    def value(self, entry: bytes, default: Any) -> Any:
        """Decode a value. One that this process cannot restore is a miss, unless the cache has no size limit."""
        try:
            return decode_value(entry, self.serializer)
        except Malformed, UnknownClass:
            if self.store.size_limit is None:
                raise
            return default

    def unpack(self, entry: bytes | None) -> Unpacked | None:
        """Decode a whole entry. Return None for a miss."""
        if entry is None or (value := self.value(entry, MISSING)) is MISSING:
            return None
        expires_ms, tag = entry_details(entry)
        expiry = expires_ms / 1000 if expires_ms else None
        return value, expiry, decode_key(tag, self.serializer) if tag else None

    def with_keys(self, rows: Iterable[tuple[bytes, bytes]]) -> Iterator[tuple[Any, bytes]]:
        """Turn (name, entry) into (key, entry). A key that cannot be restored is treated as `value` treats a value."""
        for name, entry in rows:
            encoded = name[self._key_start :]
            try:
                key = decode_key(long_key(entry) if encoded[0] == HASHED else encoded, self.serializer)
            except Malformed, UnknownClass:
                if self.store.size_limit is None:
                    raise
            else:
                yield key, entry

    # -- reads --------------------------------------------------------------------------------------------------------
    def get(self, key: Any, default: Any) -> Any:
        """Return the value of a key, or `default`, in the cases that the cache's compiled `get` leaves."""
        name = self.name(key)
        if not (entry := self.fetch(name)):
            return default
        self.store.read.add(name)
        return self.value(entry, default)

    def fetch(self, name: bytes) -> bytes | None:
        """Return the entry with this name, or None for a miss."""
        return self.store.look(lambda db: cast("bytes | None", db.get(name)), default=None)

    def fetch_again(self, name: bytes, db: Database, error: NoKVError) -> bytes | None:
        """Continue a `fetch` whose first attempt, which the compiled `get` has made on `db`, raised `error`."""
        try:
            return self.store.retry(lambda db: cast("bytes | None", db.get(name)), db, error)
        except NoKVError as last:
            self.store.excuse(last)
            return None

    def rows(self, prefix: bytes, *, reverse: bool = False, strict: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of the store that begin with `prefix`. See `scan` in store.py."""
        return scan(self.store, prefix, prefix + b"\xff", reverse=reverse, strict=strict)

    def scan(self, start: bytes = b"", end: bytes = b"\xff", *, reverse: bool = False) -> Iterator[tuple[Any, bytes]]:
        """Yield the keys and the entries in a range of encoded keys."""
        return self.with_keys(scan(self.store, self.name_prefix + start, self.name_prefix + end, reverse=reverse))

    def items(self) -> Iterator[tuple[Any, Any]]:
        """Yield all keys with their values."""
        return ((key, value) for key, entry in self.scan() if (value := self.value(entry, MISSING)) is not MISSING)

    # -- writes -------------------------------------------------------------------------------------------------------
    def put(self, target: Any, name: bytes, entry: bytes, expires_ms: int) -> int:
        """Write an entry. Return its size, which the caller passes to `Store.wrote`, or 0 if it is too large."""
        size, limit = len(name) + len(entry) + ENTRY_OVERHEAD, self.store.size_limit
        if limit is not None and size > limit // 4:
            target.delete(name)  # otherwise the old value would be mistaken for the new one
            return 0
        if self.store.lists_expired:
            self._list_expiry(target, name, expires_ms)
        if not expires_ms:
            target.put(name, entry)
        elif (ttl_ms := expires_ms - time.time_ns() // 1_000_000) > 0:
            target.put(name, entry, ttl_ms=ttl_ms)
        else:  # it has expired already
            target.delete(name)
        return size

    def pop(self, txn: Transaction, name: bytes) -> bytes | None:
        """Remove an entry and return it, or None if it is missing."""
        entry: bytes | None = txn.get(name)
        if entry is not None:
            txn.delete(name)
            expires_ms, _ = entry_details(entry)
            if expires_ms:
                self._list_expiry(txn, name, expires_ms=0)
        return entry

    def add(self, key: Any, value: Any, expires_ms: int, tag: bytes) -> tuple[bool, bytes | None]:
        """Store a value if its key is missing. Return whether it was stored, and the entry that was in the way."""
        name = self.name(key)

        def add(txn: Transaction) -> tuple[int, bytes | None]:
            if existing := txn.get(name):
                return 0, existing
            return self.put(txn, name, self.encode(key, name, value, expires_ms, tag), expires_ms), None

        size, existing = self.store.write(add)
        self.store.wrote(size)
        return size > 0, existing

    def change(self, key: Any, change: Callable[[Any], Any], new_expires_ms: int = 0) -> Any:
        """Atomically replace a value by `change(value)`, and return the result. An entry keeps its expiry and its tag.

        `change` gets MISSING for a missing key, and returns MISSING if nothing should be written."""
        name = self.name(key)

        def replace(txn: Transaction) -> tuple[Any, int]:
            entry = txn.get(name)
            value = change(self.value(entry, MISSING) if entry else MISSING)
            if value is MISSING:
                return value, 0
            expires_ms, tag = entry_details(entry) if entry else (new_expires_ms, b"")
            return value, self.put(txn, name, self.encode(key, name, value, expires_ms, tag), expires_ms)

        value, size = self.store.write(replace)
        self.store.wrote(size)
        return value

    def take(self, key: Any) -> Unpacked | None:
        """Atomically remove an entry and return its contents. It stays if decoding it raises an error."""
        name = self.name(key)
        return self.store.write(lambda txn: self.unpack(self.pop(txn, name)))

    def remove_where(self, wanted: Callable[[int, bytes], bool], prefix: bytes = b"") -> int:
        """Remove the entries for whose expiry and encoded tag `wanted` returns True, and return their number.

        `prefix` limits this to the keys that begin with a text. It is the encoded form of that text."""

        def remove(txn: Transaction, batch: list[bytes]) -> int:
            # The scan is not part of the transaction, so an entry may have been replaced since.
            chosen = [name for name in batch if wanted(*entry_details(txn.get(name) or b""))]
            for name in chosen:
                self.pop(txn, name)
            return len(chosen)

        rows = self.rows(self.name_prefix + prefix, strict=True)
        names = (name for name, entry in rows if wanted(*entry_details(entry)))
        count = 0
        while batch := list(islice(names, ROWS_PER_TRANSACTION)):
            count += self.store.write(functools.partial(remove, batch=batch))
        return count

    # -- the list of expiries -----------------------------------------------------------------------------------------
    # The engine drops an expired entry by itself. But with `cull_limit=0`, diskcache shows its key until the program
    # calls `expire`. In such a cache, each entry that expires has a second row, which outlives it.
    def _list_expiry(self, target: Any, name: bytes, expires_ms: int) -> None:
        """Write the expiry of an entry to the list, or with 0 remove it from there."""
        row = self._expiry_prefix + name[self._key_start :]
        if expires_ms and name[self._key_start] != HASHED:  # a hashed key cannot be restored without its entry
            target.put(row, expires_ms.to_bytes(8, "little"))
        elif target.get(row) is not None:
            target.delete(row)

    def _listed(self) -> Iterator[tuple[bytes, int]]:
        """Yield the name and the expiry in Unix ms of each listed entry."""
        for row, expiry in self.rows(self._expiry_prefix):
            yield self.name_prefix + row.removeprefix(self._expiry_prefix), int.from_bytes(expiry, "little")

    def may_have_expired_keys(self) -> bool:
        """Return True if the list has any row."""
        return self.store.lists_expired and any(self._listed())

    def keys_with_expired(self) -> list[Any]:
        """Return all keys in no order, including the listed ones whose entries have expired."""
        listed = {name: b"" for name, _ in self._listed()}
        others = ((name, entry) for name, entry in self.rows(self.name_prefix) if name not in listed)
        return [key for key, _ in self.with_keys(chain(others, listed.items()))]

    def expired_names(self, until_ms: int) -> list[bytes]:
        """Return the listed names whose entries were due by this Unix time, and are gone."""
        return [name for name, expires_ms in self._listed() if expires_ms <= until_ms and self.fetch(name) is None]

    def unlist(self, names: list[bytes]) -> None:
        """Remove these names from the list, unless their entries exist again. Call this inside a transaction."""
        for name in names:
            if self.fetch(name) is None:
                self._list_expiry(self.store.db, name, expires_ms=0)
