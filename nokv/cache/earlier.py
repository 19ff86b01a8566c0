"""The caches of releases 0.3.0 and 0.4.0, whose keys have no mark and are among the program's own.

Such a cache stays where it is, because processes of the previous release also use it there. Its prefix does not prove
that a key is the cache's, so each row is also checked for the form that a cache gives it. Any other row is the
program's: the cache does not see it, and never changes it.

The *mark* is the bytes with which all keys of a newer cache begin (keyspace.py). The *sweep* is the eviction, whose
state has the cache's clock for access times (sweeper.py).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any

from nokv.api.arguments import successor
from nokv.cache.codec import BYTES, DETAILED, DETAILS, HEAD_BYTES, entry_details
from nokv.cache.keyspace import MARK, Adapter
from nokv.cache.settings import decode_settings
from nokv.cache.sweeper import stored_access_time
from nokv.errors import PreconditionFailed

__all__ = ["EarlierKeys", "copying_steps", "is_cache_row"]

# An access time is never this far above the stored one. Four bytes of text or of noise nearly always are.
ACCESS_TIME_SLACK = 1 << 24
NUMBER_MAX = 1 << 48  # expiries and positions are below this
BATCH_ROWS_MAX, BATCH_BYTES_MAX = 256, 1 << 20
HASHED_KEY_BYTES = 33  # "h" and a SHA-256
TOKEN_BYTES = 12  # of a lease

Row = tuple[bytes, bytes]


def is_cache_row(name: bytes, value: bytes, read_state: Callable[[], bytes | None]) -> bool:
    """Return True if a cache can have written this row. `name` is the part of the key after the namespace and its
    slash, and `read_state` returns the state of the namespace's sweep.

    docs/internals/formats/cache.md lists the kinds of rows."""
    kind, key = name[:1], name[1:]
    if kind == b"e":  # an entry
        return _is_key(key) and _is_entry(value, read_state)
    if kind == b"u":  # the access time of an entry's last read
        return _is_key(key) and len(value) == 4 and _is_access_time(value, read_state)
    if kind == b"x":  # the expiry of an entry
        return _is_key(key) and len(value) == 8 and int.from_bytes(value, "little") < NUMBER_MAX
    if kind == b"o":  # the position of a key in diskcache's Index, or without a key the last position
        return (not key or _is_key(key)) and _is_position(value)
    if kind == b"p":  # the key at a position
        return _is_position(key) and _is_key(value)
    if kind == b"l":  # the lease of the caller that computes a memoized result
        return len(value) == TOKEN_BYTES or value == b"failed"
    if name == b"c":  # the settings
        return decode_settings(value) is not None
    if name == b"s":  # the state of the sweep
        return stored_access_time(value) is not None
    return name == b"t" and len(value) == 16  # diskcache's counts of hits and misses


def _is_key(key: bytes) -> bool:
    """Return True for an encoded key. Its first byte says that it is text, bytes, a repr, or a hash."""
    return key[:1] in (b"s", b"b", b"r") or (key[:1] == b"h" and len(key) == HASHED_KEY_BYTES)


def _is_entry(value: bytes, read_state: Callable[[], bytes | None]) -> bool:
    """Return True if `value` has the head of an entry: a kind of this format, and a plausible access time."""
    if len(value) < HEAD_BYTES or value[0] & 0xF0 != BYTES:  # all kinds have the same high four bits
        return False
    if value[0] & DETAILED and len(value) < HEAD_BYTES + DETAILS.size:
        return False
    # An access time whose highest byte is 0 is below the slack, which saves the call.
    return value[HEAD_BYTES - 1] == 0 or _is_access_time(value[1:HEAD_BYTES], read_state)


def _is_position(data: bytes) -> bool:
    return len(data) == 8 and int.from_bytes(data) < NUMBER_MAX


def _is_access_time(data: bytes, read_state: Callable[[], bytes | None]) -> bool:
    access_time = int.from_bytes(data, "little")
    return access_time < ACCESS_TIME_SLACK or access_time < ACCESS_TIME_SLACK + (stored_access_time(read_state()) or 0)


class EarlierKeys(Adapter):
    """The rows of such a cache. The methods take and return keys with the mark, which the database does not have."""

    key_bytes_added = -len(MARK)

    def __init__(self, handle: Any, prefix: bytes) -> None:
        super().__init__(handle)
        self._prefix = prefix
        self._text_entries = prefix + b"es"  # the prefix of the entries whose keys are text
        self._read_state = partial(handle.get, _unmarked(prefix) + b"s")

    def within(self, txn: Any) -> Adapter:
        return EarlierKeys(txn, self._prefix)

    def _owns(self, key: bytes, value: bytes) -> bool:
        if key.startswith(self._text_entries):  # the common case, which needs no look at the rest of the key
            return _is_entry(value, self._read_state)
        return is_cache_row(key[len(self._prefix) :], value, self._read_state)

    def _is_foreign(self, key: bytes, value: bytes | None) -> bool:
        return value is not None and not self._owns(key, value)

    def get(self, key: bytes) -> bytes | None:
        value: bytes | None = self.handle.get(key.removeprefix(MARK))
        return value if value is None or self._owns(key, value) else None

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        values = self.handle.get_many(list(map(_unmarked, keys)))
        return [None if self._is_foreign(key, value) else value for key, value in zip(keys, values, strict=True)]

    def scan(
        self, start: bytes, end: bytes, *, reverse: bool = False, values: bool = True, limit: int | None = None
    ) -> Iterator[Any]:
        rows = (
            (MARK + key, value) for key, value in self.handle.scan(_unmarked(start), _unmarked(end), reverse=reverse)
        )
        return islice(((key, value) if values else key for key, value in rows if self._owns(key, value)), limit)

    def _rows(self, prefix: bytes) -> Iterator[Row]:
        return self.scan(prefix, successor(prefix) or b"")

    def count(self, *, prefix: bytes) -> int:
        return sum(1 for _ in self._rows(prefix))

    def put(self, key: bytes, value: bytes, *, ttl_ms: int | None = None) -> None:
        stored = _unmarked(key)
        if self._is_foreign(key, self.handle.get(stored)):
            raise PreconditionFailed(
                f"the key {stored[:64]!r} belongs to the program, and this cache of an earlier release would need it",
                hint="open the cache with a new namespace, which keeps its keys apart",
            )
        self.handle.put(stored, value, ttl_ms=ttl_ms)

    def put_many(self, pairs: list[Row], *, atomic: bool) -> None:
        """Store the pairs whose keys are not the program's. Only the notes of reads come here, and may be left out."""
        found = self.handle.get_many([_unmarked(key) for key, _ in pairs])
        free = [(key, value) for (key, value), old in zip(pairs, found, strict=True) if not self._is_foreign(key, old)]
        self.handle.put_many([(_unmarked(key), value) for key, value in free], atomic=atomic)

    def delete(self, key: bytes) -> None:
        if self.get(key) is not None:
            self.handle.delete(_unmarked(key))

    def delete_range(self, *, prefix: bytes) -> None:
        """Delete the rows one by one, because the range may also hold keys of the program."""
        for rows in _batches(self._rows(prefix)):
            delete = partial(_delete_rows, rows)
            if hasattr(self.handle, "commit"):  # it is a transaction already
                delete(self.handle)
            else:
                self.handle.run(delete)


def copying_steps(db: Any, prefix: bytes) -> Iterator[Callable[[Any], None]]:
    """Yield functions that each copy some rows of a cache without settings into a transaction of its new keyspace.

    Release 0.3.0 stored no settings, and a state only once it had swept. Without either, nothing proves that the rows
    are a cache's, so the originals stay."""
    rows = EarlierKeys(db, prefix)._rows(prefix)
    wanted = (prefix + b"e", prefix + b"o", prefix + b"p")  # the entries, and their positions in an Index
    copied = ((key, value) for key, value in rows if key.startswith(wanted))
    return (partial(_put_rows, batch, prefix + b"e") for batch in _batches(copied))


def _put_rows(rows: list[Row], entries: bytes, txn: Any) -> None:
    """Write the rows. The keys with the prefix `entries` keep their expiry, and are left out if that has passed."""
    for key, value in rows:
        expires_ms, _tag = entry_details(value) if key.startswith(entries) else (0, b"")
        if not expires_ms:
            txn.put(key, value)
        elif 0 < (ttl_ms := expires_ms - time.time_ns() // 1_000_000) < NUMBER_MAX:
            txn.put(key, value, ttl_ms=ttl_ms)


def _delete_rows(rows: list[Row], txn: Any) -> None:
    for key, _ in rows:
        txn.delete(_unmarked(key))


def _batches(rows: Iterable[Row]) -> Iterator[list[Row]]:
    batch: list[Row] = []
    size = 0
    for key, value in rows:
        batch.append((key, value))
        size += len(key) + len(value)
        if len(batch) == BATCH_ROWS_MAX or size >= BATCH_BYTES_MAX:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _unmarked(key: bytes) -> bytes:
    return key.removeprefix(MARK)
