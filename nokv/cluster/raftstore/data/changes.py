"""Finds the writes between two timestamps among the stored versions, which takes a scan of their range.

This serves the polls of clients of release 0.3.0. Later clients get their changes from an index (commit_index.py).
"""

from __future__ import annotations

from typing import NamedTuple

from nokv._ext.cluster.mvcc import TS_MAX, decode_key, decode_write, encode_key, versioned_key
from nokv.cluster.keyspace import intersection
from nokv.cluster.mvcc.changes import RawChange
from nokv.cluster.mvcc.locks import KIND_DELETE, KIND_PUT
from nokv.cluster.mvcc.ranges import RangeDeletes
from nokv.cluster.mvcc.steps import scan_locks
from nokv.cluster.mvcc.view import FAMILY_DEFAULT, FAMILY_WRITE, ReadView, RegionView
from nokv.engine.db import DB
from nokv.errors import Corruption

__all__ = ["Changes", "changes", "range_deletes", "value_of"]

ROWS_MAX = 50_000
BYTES_MAX = 2 << 20
"""An answer ends with the key at which it has looked at ROWS_MAX records or has collected this many bytes."""
_TS_BYTES = 8  # A versioned key ends with its timestamp, which is inverted.


class Changes(NamedTuple):
    """One page of writes. The next page begins at `next_key`."""

    found: list[RawChange]
    next_key: bytes
    locked: bool
    """True if the range has locks of an unfinished transaction, which may still add writes to this list."""


def changes(db: DB, region: tuple[bytes, bytes], low: bytes, high: bytes, after_ts: int, read_ts: int) -> Changes:
    """Return the writes to [low, high) with after_ts < commit_ts <= read_ts. Any thread may call this.

    The range must be within the bounds of `region`. `next_key` is `high` when the range is finished.
    """
    found: list[RawChange] = []
    with db.snapshot() as snapshot:
        # 1. Collect the puts and deletes. A full page ends between two keys, never among the versions of one.
        size, previous = 0, b""
        rows = snapshot.family(FAMILY_WRITE).scan(encode_key(low), encode_key(high) if high else None)
        for looked_at, (versioned, record) in enumerate(rows):
            encoded = versioned[:-_TS_BYTES]
            if encoded != previous and (looked_at >= ROWS_MAX or size >= BYTES_MAX):
                high = decode_key(encoded)
                break
            previous = encoded
            commit_ts = TS_MAX - int.from_bytes(versioned[-_TS_BYTES:], "big")
            if not after_ts < commit_ts <= read_ts:
                continue
            kind, _, _ = decode_write(record)
            if kind in (KIND_PUT, KIND_DELETE):
                key = decode_key(encoded)
                value = value_of(snapshot, key, record)
                found.append(RawChange(commit_ts, key, value, end=None))
                size += len(key) + len(value or b"")

        # 2. Look for a range lock, or a lock on a key, whose transaction may still commit at or below `read_ts`.
        region_start, region_end = region
        deletes = RegionView(snapshot, region_start, region_end).ranges
        locked = deletes.lock_in(low, high, read_ts, ()) or any(
            lock.min_commit_ts <= read_ts for _, lock in scan_locks(snapshot, low, high, max_ts=read_ts)
        )
    return Changes(found + range_deletes(deletes, low, high, after_ts, read_ts), high, bool(locked))


def value_of(view: ReadView, key: bytes, record: bytes) -> bytes | None:
    """Return the value that a commit record has put, or None if it is a delete."""
    kind, start_ts, value = decode_write(record)
    if kind == KIND_PUT and value is None:
        value = view.family(FAMILY_DEFAULT).get(versioned_key(key, start_ts))
        if value is None:
            raise Corruption(f"the value of a commit record is missing: {key[:64]!r}")
    return value


def range_deletes(deletes: RangeDeletes, low: bytes, high: bytes, after_ts: int, read_ts: int) -> list[RawChange]:
    """Return the parts in [low, high) of the range deletes with after_ts < commit_ts <= read_ts."""
    found = []
    for record in deletes.tombstones.values():
        if after_ts < record.commit_ts <= read_ts and (common := intersection(low, high, record.low, record.high)):
            start, end = common
            found.append(RawChange(record.commit_ts, start, value=None, end=end))
    return found
