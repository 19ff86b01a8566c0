"""The two steps of a transaction that deletes ranges: locking them, and turning the locks into tombstones. Pure.

Both may be repeated and may come late, like those in `steps.py`. A late lock of a finished transaction is harmless:
the next reader resolves it, which writes the same tombstone again or removes the lock.

A *step* is one command of a transaction for one region. A range *tombstone* is a record that hides all older versions
of the keys in its range (ranges.py).
"""

from collections.abc import Sequence
from dataclasses import replace

from nokv._ext.cluster.command import WRITE_KEY_MAX
from nokv._ext.cluster.mvcc import TS_MAX
from nokv.cluster.keyspace import AREA_END, FIRST_PROMOTED_ID, KeyRange, family_prefix
from nokv.cluster.mvcc.locks import decode_lock, encode_lock
from nokv.cluster.mvcc.ranges import RangeKind, RangeRecord, encode_range
from nokv.cluster.mvcc.steps import Answer, Batch, Mutation, Outcome, scan_locks
from nokv.cluster.mvcc.view import FAMILY_LOCK, RegionView
from nokv.errors import KeyNotInRegion, UsageError


def checked_ranges(mutations: Sequence[Mutation], region_end: bytes, *, drops: bool) -> list[KeyRange]:
    """Return the ranges that a step names. Raises UsageError or KeyNotInRegion unless the region can lock them."""
    ranges: list[KeyRange] = []
    for low, high in mutations:
        if high is None or len(high) > WRITE_KEY_MAX or (high and high <= low):
            raise UsageError("a range to delete is empty, or its end is too long")
        if region_end and (not high or high > region_end):
            raise KeyNotInRegion("a range to delete reaches beyond the region")
        if drops and not family_prefix(FIRST_PROMOTED_ID) <= low < AREA_END:
            raise UsageError("only a named family can be dropped")
        ranges.append((low, high))
    return ranges


def lock_ranges(
    view: RegionView,
    batch: Batch,
    ranges: Sequence[KeyRange],
    *,
    start_ts: int,
    primary: bytes,
    ttl_ms: int,
    min_commit_ts: int,
    collected_ts: int,
    drops: bool = False,
) -> Answer:
    """Lock `ranges`. With `drops`, the commit also marks their family as dropped.

    No other write of the region may be in flight. The answer is DONE only when no other transaction holds a key in the
    ranges. Until then it is LOCKED, but the range locks are taken anyway: they keep new transactions out, so a busy
    range cannot starve the delete.
    """
    if ranges and start_ts < collected_ts:
        # Records below `collected_ts` may be gone, including those that show whether this transaction has ended.
        first_key, _ = ranges[0]
        return Answer(Outcome.TOO_OLD, collected_ts, first_key)

    # 1. Take nothing while another transaction has locked an overlapping range.
    for low, high in ranges:
        other = view.ranges.lock_in(low, high, TS_MAX, (start_ts,))
        if other is not None:
            locked_key, other_lock = other
            return Answer(Outcome.LOCKED, decode_lock(other_lock).start_ts, locked_key, other_lock)

    # 2. Take the range locks that an earlier attempt has not taken.
    kind = RangeKind.DROP_LOCK if drops else RangeKind.LOCK
    for low, high in ranges:
        record = RangeRecord(kind, low, high, start_ts, primary=primary, ttl_ms=ttl_ms)
        if record.key not in view.ranges.locks:
            batch.put(record.key, encode_range(record), FAMILY_LOCK)

    # 3. Report a lock on a single key, which the client must wait for or resolve.
    for low, high in ranges:
        for key, lock in scan_locks(view, low, high):
            if lock.start_ts != start_ts:
                return Answer(Outcome.LOCKED, lock.start_ts, key, encode_lock(lock))

    # The answer names the earliest timestamp for the commit, which must be after the start.
    return Answer(Outcome.DONE, max(min_commit_ts, start_ts + 1))


def resolve_ranges(view: RegionView, batch: Batch, *, start_ts: int, commit_ts: int) -> None:
    """Commit the range locks that this transaction has in the region, or remove them if `commit_ts` is 0."""
    for key, lock in view.ranges.locks.items():
        if lock.start_ts != start_ts:
            continue
        batch.delete(key, FAMILY_LOCK)
        if commit_ts:
            tombstone = RangeRecord(RangeKind.TOMBSTONE, lock.low, lock.high, start_ts, commit_ts)
            dropped = [replace(tombstone, kind=RangeKind.DROPPED)] if lock.kind is RangeKind.DROP_LOCK else []
            for record in (tombstone, *dropped):
                batch.put(record.key, encode_range(record), FAMILY_LOCK)
            for fence in view.ranges.fences_in(lock.low, lock.high) if dropped else ():
                batch.delete(fence.key, FAMILY_LOCK)
