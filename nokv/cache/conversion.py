"""Moves the caches that earlier releases have left in the plain family into the family of the caches.

    1. copy the rows in batches. The copy has no settings yet, so no process takes it for a cache
    2. write the settings, which is the one step that makes all processes use the copy
    3. delete the old rows

A kill before step 2 leaves the old cache whole, and the next open begins again. One after it leaves rows that the next
open deletes. In a directory, the caller keeps all other writers out.

A cache of the releases 0.5.0 to 0.10.0 has the *mark*, with which all keys of a cache begin today (keyspace.py). The
keys of the releases 0.3.0 and 0.4.0 are *unmarked*, and are among the program's own. Their prefix does not prove that a
key is the cache's, so each row is also checked for the form that a cache gives it. Any other row is never changed.

The *sweep* is the eviction, whose state has the cache's clock for access times (sweeper.py).
"""

import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from nokv.cache.codec import BYTES, DETAILED, DETAILS, HEAD_BYTES, entry_details
from nokv.cache.keyspace import FAMILY_KEY_BYTES, MARK, run_in
from nokv.cache.placement import SETTINGS, SWEEP_STATE, new_keyspace, unless_created
from nokv.cache.settings import decode_settings
from nokv.cache.sweeper import stored_access_time

# An access time is never this far above the stored one. Four bytes of text or of noise nearly always are.
ACCESS_TIME_SLACK = 1 << 24
NUMBER_MAX = 1 << 48  # expiries and positions are below this
BATCH_ROWS_MAX, BATCH_BYTES_MAX = 256, 1 << 20
HASHED_KEY_BYTES = 33  # "h" and a SHA-256
TOKEN_BYTES = 12  # of a lease

Row = tuple[bytes, bytes]


def move_marked(db: Any, prefix: bytes, key_bytes_max: int, is_in_use: Callable[[], bool]) -> None:
    """Move a marked cache of a directory. It stays if `is_in_use()` becomes True, or a key is too long for a family."""
    keyspace = new_keyspace(db, create=True)
    if not unless_created(db, keyspace, prefix, lambda _, target: target.delete_range(prefix=prefix)):
        return
    key_bytes_max -= FAMILY_KEY_BYTES
    for rows in _batches(db.scan(prefix=prefix)):
        if is_in_use() or any(len(key) > key_bytes_max for key, _ in rows):
            break
        run_in(keyspace, partial(_copy_rows, rows, prefix), sync=False)
    else:

        def switch(txn: Any, target: Any) -> None:
            target.put(prefix + SETTINGS, txn.get(prefix + SETTINGS))
            txn.delete_range(prefix=prefix)

        if not is_in_use():
            unless_created(db, keyspace, prefix, switch)
            return
    keyspace.delete_range(prefix=prefix)


def unmarked_settings(db: Any, prefix: bytes) -> bytes | None:
    """Return the encoded settings of an unmarked cache, or None."""
    data: bytes | None = db.get(prefix.removeprefix(MARK) + SETTINGS)
    return data if decode_settings(data) is not None else None


def is_unmarked_cache(db: Any, prefix: bytes) -> bool:
    """Return True if the rows prove that there is an unmarked cache.

    Release 0.3.0 stored no settings, and a state only once it had swept. Without either, the rows might be the
    program's, so they are copied but not deleted."""
    state = db.get(prefix.removeprefix(MARK) + SWEEP_STATE)
    return unmarked_settings(db, prefix) is not None or stored_access_time(state) is not None


def copy_unmarked(db: Any, prefix: bytes, settings: bytes, *, is_only_writer: bool) -> None:
    """Do steps 1 and 2 for an unmarked cache, which gets `settings` if it has none. Several processes may do that at
    once. The only writer also removes what an interrupted copy has left."""
    keyspace = new_keyspace(db, create=True)
    if is_only_writer:
        unless_created(db, keyspace, prefix, lambda _, target: target.delete_range(prefix=prefix))
    for rows in _batches((MARK + key, value) for key, value in _unmarked_rows(db, prefix)):
        if not unless_created(db, keyspace, prefix, lambda _, target: _copy_rows(rows, prefix, target)):  # noqa: B023
            return
    settings = unmarked_settings(db, prefix) or settings
    unless_created(db, keyspace, prefix, lambda _, target: target.put(prefix + SETTINGS, settings))


def delete_unmarked(db: Any, prefix: bytes) -> None:
    """Do step 3 for an unmarked cache. The rows that prove it go last, so that an interrupted call is repeated."""
    last = [prefix.removeprefix(MARK) + name for name in (SETTINGS, SWEEP_STATE)]
    proofs = []
    for rows in _batches(_unmarked_rows(db, prefix)):
        proofs += [row for row in rows if row[0] in last]
        db.run(partial(_delete_rows, [row for row in rows if row[0] not in last]))
    db.run(partial(_delete_rows, proofs))


def _unmarked_rows(db: Any, prefix: bytes) -> Iterator[Row]:
    unmarked = prefix.removeprefix(MARK)
    state = db.get(unmarked + SWEEP_STATE)
    rows = db.scan(prefix=unmarked)
    return ((key, value) for key, value in rows if is_cache_row(key[len(unmarked) :], value, lambda: state))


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


def _copy_rows(rows: list[Row], prefix: bytes, txn: Any) -> None:
    """Write the rows, except for the settings and leases. Entries keep their expiry, unless that has passed."""
    for key, value in rows:
        if key == prefix + SETTINGS or key.startswith(prefix + b"l"):
            continue
        expires_ms, _tag = entry_details(value) if key.startswith(prefix + b"e") else (0, b"")
        if not expires_ms:
            txn.put(key, value)
        elif 0 < (ttl_ms := expires_ms - time.time_ns() // 1_000_000) < NUMBER_MAX:
            txn.put(key, value, ttl_ms=ttl_ms)


def _delete_rows(rows: list[Row], txn: Any) -> None:
    for key, value in rows:
        if txn.get(key) == value:  # otherwise the program has taken the key meanwhile
            txn.delete(key)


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
