"""Lists the times at which values expire, so that a copy of the cluster's data can keep them.

A *promoted* value is one that the directory held before it became a store. Later writes have commit records.
"""

from collections.abc import Iterator

from nokv._ext.cluster.mvcc import TS_MAX, encode_key, split_versioned_key, write_extras
from nokv._ext.cluster.walk import Walk
from nokv.cluster.mvcc import FAMILY_WRITE
from nokv.cluster.mvcc.locks import KIND_DELETE
from nokv.cluster.mvcc.view import FamilyView, Pair, ReadView
from nokv.cluster.raftstore.data.views import promoted_data
from nokv.engine import server_api
from nokv.engine.db import DB
from nokv.engine.handles import Snapshot

ROWS_MAX = 50_000
"""Maximum number of records that one call reads of each promoted family, and of the commit records."""
FOUND_MAX = 5_000
"""Maximum number of results of one call among the promoted values, and among the later ones."""
READ_BYTES_MAX = 32 << 20
OLD_VERSIONS_MAX = 8
"""After this many older versions of one key, a seek to the next key is cheaper than stepping over the rest."""

# A commit record begins with its kind and flags, and its key ends with a timestamp (docs/internals/formats/mvcc.md).
_KIND_AT, _FLAGS_AT = 0, 1
_KIND_MASK = 0x0F
_FLAG_EXPIRES = 0x02
_TS_BYTES = 8
_AFTER_ALL_VERSIONS = b"\xff" * (_TS_BYTES + 1)

Found = list[tuple[bytes, int]]
"""Raw keys, each with the Unix time in milliseconds at which its value expires."""


def expiries(db: DB, low: bytes, high: bytes, ts: int) -> tuple[Found, bytes]:
    """Return (raw key, expires_at_ms) for the values that a reader at `ts` sees in [low, high), and where to continue.

    The second result is `high` when the range is finished. An empty `high` means no bound. The list may also name keys
    that a range delete has hidden. Any thread may call this.
    """
    with db.snapshot() as snapshot:
        promoted: Found = []
        if server_api.may_expire(db):
            promoted, high = _promoted(db, snapshot, low, high)
        written, rewritten, high = _written(snapshot, low, high, ts)

    # Each of the two searches may have lowered `high`. A promoted value counts only if no later write has replaced it.
    kept = [(key, at_ms) for key, at_ms in promoted if (not high or key < high) and encode_key(key) not in rewritten]
    return kept + written, high


def _promoted(db: DB, snapshot: Snapshot, low: bytes, high: bytes) -> tuple[Found, bytes]:
    """Like `expiries`, for the values from before the promotion, even if they have been replaced since."""
    found: Found = []
    for segment in promoted_data(snapshot).segments(low, high):
        if (space := segment.space) is None:
            continue
        if len(found) == FOUND_MAX:
            return found, segment.low
        start, end = segment.engine_range()
        walk = Walk(
            db, snapshot.sequence, space.id, start, end, bytes_max=READ_BYTES_MAX, expired_ms=server_api.expired_ms(db)
        )
        found += [(space.wrap(key), at_ms) for key, at_ms in walk.expiring(ROWS_MAX, FOUND_MAX - len(found))]
        if walk.next_key is not None:
            return found, space.wrap(walk.next_key)
    return found, high


def _written(view: ReadView, low: bytes, high: bytes, ts: int) -> tuple[Found, set[bytes], bytes]:
    """Like `expiries`, for the values that were written after the promotion.

    The second result has the encoded keys for which the reader sees a put or a delete."""
    found: Found = []
    decided: set[bytes] = set()
    reader_suffix = ~ts & TS_MAX  # Timestamps are stored inverted, so that the newest version of a key sorts first.
    first = encode_key(low)
    rows = _without_long_histories(view.family(FAMILY_WRITE), first, encode_key(high) if high else None, decided)
    for looked_at, (versioned, record) in enumerate(rows):
        key = versioned[:-_TS_BYTES]
        is_newer_than_reader = int.from_bytes(versioned[-_TS_BYTES:], "big") < reader_suffix
        is_put_or_delete = record[_KIND_AT] & _KIND_MASK <= KIND_DELETE
        if key in decided or is_newer_than_reader or not is_put_or_delete:
            continue  # Only the newest put or delete that the reader sees decides.

        # A call never stops at the key at which it began, because the next one would then make no progress.
        if key != first and (looked_at >= ROWS_MAX or len(found) >= FOUND_MAX):
            next_key, _ = split_versioned_key(versioned)
            return found, decided, next_key
        decided.add(key)
        if record[_FLAGS_AT] & _FLAG_EXPIRES:
            raw_key, _ = split_versioned_key(versioned)
            expires_ms, _ = write_extras(record)
            found.append((raw_key, expires_ms))
    return found, decided, high


def _without_long_histories(writes: FamilyView, start: bytes, end: bytes | None, decided: set[bytes]) -> Iterator[Pair]:
    """Yield the commit records in [start, end), except most of those whose key the caller has added to `decided`.

    A hot key, such as a counter, has thousands of versions until they are swept."""
    rows = writes.scan(start, end)
    passed = 0  # the number of consecutive records whose key is decided
    while (row := next(rows, None)) is not None:
        versioned, _ = row
        key = versioned[:-_TS_BYTES]
        passed = passed + 1 if key in decided else 0
        if passed <= OLD_VERSIONS_MAX:
            yield row
        else:
            rows = writes.scan(key + _AFTER_ALL_VERSIONS, end)
