"""Fences, which keep clients that do not know a family's newest declaration from writing to it. Pure.

Clients maintain the indexes of a declared family, so a write by any other client would break them. A *fence* is a range
record (ranges.py) over the part of the family that a region has. It holds a timestamp, and only ever rises. A step
names the timestamp at which its client has read the declarations, and is *stale* if that is below the fence. The region
thus checks a write where it is applied, and no commit has to read a common key.

A client places a fence in two rounds (nokv/client/txn/fences.py), whose steps are here. Both may be repeated and may
come late. docs/internals/transactions.md explains why a refusal proves that nothing was written.
"""

from nokv._ext.cluster.command import WRITE_KEY_MAX
from nokv._ext.cluster.mvcc import decode_key, lock_start_ts
from nokv.cluster.keyspace import AREA_END, FIRST_PROMOTED_ID, KeyRange, family_around, family_prefix, intersection
from nokv.cluster.mvcc.locks import decode_lock, is_lock, lock_key
from nokv.cluster.mvcc.ranges import RangeKind, RangeRecord, encode_range, is_range_record
from nokv.cluster.mvcc.steps import Answer, Batch, Outcome
from nokv.cluster.mvcc.view import FAMILY_LOCK, RegionView
from nokv.errors import UsageError

RECORDS_SEEN_MAX = 4096
"""Maximum number of records that one search for locks reads."""
_TIMESTAMP_BYTES = 8  # at the end of the key of an outcome


def fence_record(keys: KeyRange, fence_ts: int) -> RangeRecord:
    """Return the fence over these keys. It belongs to no transaction, so its key stays the same when it rises."""
    low, high = keys
    return RangeRecord(RangeKind.FENCE, low, high, start_ts=0, commit_ts=fence_ts)


def check_in_one_family(keys: KeyRange) -> None:
    """Raise UsageError unless the range lies within one named family."""
    low, high = keys
    _, family_end = family_around(low)
    if not family_prefix(FIRST_PROMOTED_ID) <= low < AREA_END or not high or high > family_end:
        raise UsageError("a fence belongs to one named family")


def raise_fence(view: RegionView, batch: Batch, key: bytes, region: KeyRange, *, fence_ts: int) -> Answer:
    """Fence the region's part of the family of `key` at `fence_ts`, unless it is fenced at that or a later timestamp.

    No other write of the region may be in flight. The pieces that a merge has brought together become one record.
    """
    keys = intersection(*family_around(key), *region)
    assert keys is not None
    pieces = view.ranges.fences_in(*keys)
    fence = fence_record(keys, max([fence_ts, *(piece.commit_ts for piece in pieces)]))
    if pieces != [fence]:
        for piece in pieces:
            if piece.key != fence.key:
                batch.delete(piece.key, FAMILY_LOCK)
        batch.put(fence.key, encode_range(fence), FAMILY_LOCK)
    return Answer(Outcome.DONE, fence.commit_ts)


def find_earlier_lock(view: RegionView, keys: KeyRange, *, before_ts: int) -> Answer:
    """Look for a lock on a key or a range whose transaction began before `before_ts`.

    The answer is LOCKED for such a lock, and DONE if there is none. ALIVE means that the search has stopped at its
    limit, and must go on at the key of the answer.
    """
    low, high = keys
    range_lock = view.ranges.lock_in(low, high, before_ts - 1, ())
    if range_lock is not None:
        key, record = range_lock
        return Answer(Outcome.LOCKED, decode_lock(record).start_ts, key, record)

    stored = view.family(FAMILY_LOCK).scan(lock_key(low), lock_key(high))
    for seen, (encoded, record) in enumerate(stored, 1):
        if is_lock(record) and lock_start_ts(record) < before_ts:
            return Answer(Outcome.LOCKED, lock_start_ts(record), decode_key(encoded), record)
        if seen >= RECORDS_SEEN_MAX and not is_range_record(record):
            # The outcomes of a key follow its lock, so the search is done with this key.
            key = decode_key(encoded if is_lock(record) else encoded[:-_TIMESTAMP_BYTES])
            if len(key) < WRITE_KEY_MAX:  # A step can name no longer key.
                return Answer(Outcome.ALIVE, key=key + b"\0")
    return Answer(Outcome.DONE)
