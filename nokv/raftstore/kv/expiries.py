"""Lists the times at which values expire, so that a copy of the cluster's data can keep them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from nokv._ext.cluster.mvcc import TS_MAX, encode_key, split_versioned_key, write_extras
from nokv.mvcc import FAMILY_WRITE, MvccReader
from nokv.mvcc.locks import LockedKeys
from nokv.mvcc.view import RegionView
from nokv.raftstore.kv.views import promoted_families

if TYPE_CHECKING:
    from nokv.engine.db import DB
    from nokv.mvcc.view import ReadView

__all__ = ["expiries"]

ROWS_MAX = 50_000
"""Maximum number of records that one call reads of each kind, promoted and written."""
FOUND_MAX = 5_000

Found = list[tuple[bytes, int]]


def expiries(db: DB, low: bytes, high: bytes, ts: int) -> tuple[Found, bytes]:
    """Return (raw key, expires_at_ms) for the values that a reader at `ts` sees in [low, high), and where to continue.

    The second result is `high` when the range is finished. An empty `high` means no bound. The list may also name keys
    that a range delete has hidden. Any thread may call this.
    """
    with db.snapshot() as snapshot:
        written, high = _written(snapshot, low, high, ts)
        if not db._expiring:
            return written, high
        promoted, high = _promoted(RegionView(snapshot, promoted=promoted_families(snapshot)), low, high, ts)
    return promoted + [(key, at_ms) for key, at_ms in written if not high or key < high], high


def _promoted(view: RegionView, low: bytes, high: bytes, ts: int) -> tuple[Found, bytes]:
    """Like `expiries`, for the values from before the promotion."""
    found: Found = []
    reader, looked_at = MvccReader(view, LockedKeys()), 0
    for segment in view.promoted.segments(low, high):
        if segment.space is None:
            continue
        with view.promoted.family(segment.space).iterator(*segment.engine_range()) as rows:
            there = rows.seek_first()
            while there:
                if looked_at == ROWS_MAX or len(found) == FOUND_MAX:
                    return found, segment.space.wrap(rows.key)
                if rows.expires_at_ms is not None and not reader.rewritten(key := segment.space.wrap(rows.key), ts):
                    found.append((key, rows.expires_at_ms))
                looked_at += 1
                there = rows.next()
    return found, high


def _written(view: ReadView, low: bytes, high: bytes, ts: int) -> tuple[Found, bytes]:
    """Like `expiries`, for the values that were written after the promotion."""
    found: Found = []
    decided = b""  # the encoded key whose newest visible record has been seen
    place = ~ts & TS_MAX
    first = encode_key(low)
    rows = view.family(FAMILY_WRITE).scan(first, encode_key(high) if high else None)
    for looked_at, (versioned, record) in enumerate(rows):
        key = versioned[:-8]
        if key == decided or int.from_bytes(versioned[-8:], "big") < place or record[0] & 15 > 2:
            continue  # older than the record that decides, newer than the reader, or neither a put nor a delete
        if key != first and (looked_at >= ROWS_MAX or len(found) >= FOUND_MAX):
            return found, split_versioned_key(versioned)[0]
        decided = key
        if record[1] & 2:
            found.append((split_versioned_key(versioned)[0], write_extras(record)[0]))
    return found, high
