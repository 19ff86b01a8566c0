"""Checks the fields of requests to the service `TxnKv`, and converts results to its messages (txn.proto).

Keys here are *raw*: the key of a named family begins with that family's prefix. All such keys form one range, the
*area*, and the keys of the plain family are on both sides of it (nokv/cluster/keyspace.py).
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from nokv._ext.base.batch import KEY_BYTES_LIMIT, expiry_after
from nokv._ext.cluster.protowire import RegionCommands
from nokv.cluster.keyspace import (
    AREA_END,
    AREA_START,
    FIRST_PROMOTED_ID,
    PREFIX_BYTES,
    RESERVED,
    family_prefix,
    in_area,
)
from nokv.cluster.mvcc.locks import Lock, decode_lock
from nokv.cluster.mvcc.steps import Answer, Mutation, Outcome
from nokv.cluster.timestamps import physical_ms
from nokv.errors import KeyLocked, KeyNotInRegion, UsageError
from nokv.pb import kv_pb2
from nokv.pb import txn_pb2 as pb
from nokv.rpc.region import Region

if TYPE_CHECKING:
    from nokv._ext.cluster.command import Result

KEYS_MAX = 4096
"""Maximum number of keys in a call or a page. The store's event loop handles them without a pause."""
OTHER_KEYS_MAX = 16_384
IGNORED_LOCKS_MAX = 256
VALUE_BYTES_MAX = 8 << 20
LOCK_TTL_MS = 3_000
LOCK_TTL_MS_MAX = 20_000
"""A caller that has died blocks the keys that it has locked for at most this long."""
TIMESTAMP_MIN = 1 << 56
"""A timestamp of 1978. Counters, and Unix times in seconds, milliseconds or microseconds, are below it."""
TIMESTAMP_HINT = "get one from Coordinator.GetTimestamp"

_ERRORS = {
    Outcome.LOCKED: (pb.TXN_ERROR_LOCKED, "another transaction has locked the key"),
    Outcome.CONFLICT: (pb.TXN_ERROR_WRITE_CONFLICT, "the key was written after the transaction began"),
    Outcome.ROLLED_BACK: (pb.TXN_ERROR_ROLLED_BACK, "the transaction was rolled back, or has never locked the key"),
    Outcome.COMMITTED: (pb.TXN_ERROR_COMMITTED, "the transaction has already committed"),
    Outcome.TOO_EARLY: (pb.TXN_ERROR_COMMIT_TS_EXPIRED, "a reader or a prewrite came after commit_ts; get a new one"),
    Outcome.ALIVE: (pb.TXN_ERROR_UNDECIDED, "the primary key must be committed or rolled back first"),
    Outcome.TOO_OLD: (pb.TXN_ERROR_TOO_OLD, "the transaction is so old that its records may have been removed"),
}


# -- requests ---------------------------------------------------------------------------------------------------------
def group_of(context: kv_pb2.RegionContext, commands: bytes = b"") -> RegionCommands:
    """Return the group in which `Batch` would carry these commands."""
    if not context.region_id or not context.store_id:
        raise UsageError("context needs a region_id and a store_id", hint="Coordinator.GetRegionByKey returns them")
    epoch = context.epoch
    return RegionCommands(commands, context.region_id, context.store_id, epoch.conf_version, epoch.version)


def check_count(field: str, items: Sequence[object], least: int, most: int) -> None:
    if not least <= len(items) <= most:
        raise UsageError(f"{field} must have {least} to {most:,} items, not {len(items):,}")


def check_timestamp(field: str, timestamp: int) -> None:
    """Raise UsageError for a number that is too small to be a timestamp."""
    if timestamp < TIMESTAMP_MIN:
        raise UsageError(f"no coordinator has handed out the {field} {timestamp}", hint=TIMESTAMP_HINT)


def check_key_size(key: bytes, bytes_max: int) -> None:
    if len(key) > bytes_max:
        raise UsageError(f"a key has at most {bytes_max:,} bytes, not {len(key):,}")


def family_id_of(key: bytes) -> int:
    """Return the id of a raw key's family, which is 0 for the plain one. Raise UsageError for an internal key."""
    if not key.startswith(RESERVED):
        return 0
    family_id = int.from_bytes(key[len(RESERVED) : PREFIX_BYTES], "big")
    if len(key) < PREFIX_BYTES or 0 < family_id < FIRST_PROMOTED_ID:
        raise UsageError(f"the key {key[:64]!r} is internal", hint="KvFamily returns the prefix of a family")
    return family_id


def without_values(keys: Sequence[bytes]) -> list[Mutation]:
    return [(key, None) for key in keys]


def mutations_of(messages: Sequence[pb.KvMutation]) -> list[Mutation]:
    """Check the mutations of a prewrite, and return them as (key, value). A value of None is a delete."""
    check_count("mutations", messages, 1, KEYS_MAX)
    mutations: list[Mutation] = []
    for message in messages:
        value = message.put if message.HasField("put") else None
        if value is None and (not message.delete or message.ttl_ms):
            raise UsageError(f"the mutation of {message.key[:64]!r} must be a put, or a delete without ttl_ms")
        if value is not None and len(value) > VALUE_BYTES_MAX:
            raise UsageError(f"a value has at most {VALUE_BYTES_MAX:,} bytes, not {len(value):,}")
        mutations.append((message.key, value))
    return mutations


def expiries_of(messages: Sequence[pb.KvMutation], now_ms: int) -> dict[bytes, int]:
    """Return the time at which each key with a `ttl_ms` expires."""
    return {message.key: expiry_after(now_ms, message.ttl_ms) for message in messages if message.ttl_ms}


def lock_ttl_ms(request: pb.KvPrewriteRequest | pb.KvTxnHeartBeatRequest, now_ms: int) -> int:
    """Convert a request's time to live, which counts from now, to that of a lock, which counts from its start_ts."""
    if request.lock_ttl_ms > LOCK_TTL_MS_MAX:
        raise UsageError(
            f"lock_ttl_ms is at most {LOCK_TTL_MS_MAX:,}, not {request.lock_ttl_ms:,}",
            hint="KvTxnHeartBeat keeps a longer transaction alive",
        )
    ttl_ms = now_ms - physical_ms(request.start_ts) + (request.lock_ttl_ms or LOCK_TTL_MS)
    if ttl_ms >= 1 << 32:  # It must fit into 32 bits, which last for 49 days.
        raise UsageError(f"the start_ts {request.start_ts} is many weeks old", hint=TIMESTAMP_HINT)
    return ttl_ms


# -- scans ------------------------------------------------------------------------------------------------------------
def scan_bounds(request: pb.KvScanRequest, region: Region) -> tuple[bytes, bytes]:
    """Return the bounds of a scan within the family of its start. Raise KeyNotInRegion if it begins elsewhere."""
    low, high = request.start_key, request.end_key
    check_key_size(low, KEY_BYTES_LIMIT)
    check_key_size(high, KEY_BYTES_LIMIT)
    if high and low > high:
        raise UsageError("start_key is after end_key", hint="the bounds keep their meaning in a reverse scan")

    # A scan of a named family ends where the next family begins. A plain scan must not end inside the area.
    if in_area(low):
        family_end = family_prefix(family_id_of(low) + 1)
        high = min(high or family_end, family_end)
    elif in_area(high):
        high = AREA_START

    # A reverse scan begins just below `high`, or in the last region if it has no upper bound.
    if not request.reverse:
        begins_here = region.contains(low)
    elif high:
        begins_here = region.start_key < high <= (region.end_key or high)
    else:
        begins_here = not region.end_key
    if not begins_here:
        raise KeyNotInRegion(f"the scan does not begin in the range of region {region.region_id}")
    return low, high


def resume_key(low: bytes, high: bytes, region: Region, stopped_at: bytes | None, *, reverse: bool) -> bytes | None:
    """Return the bound at which a scan of [low, high) continues, or None if it is complete.

    `stopped_at` is the page's last key, or None if the page has reached the end of the region. A scan of the plain
    family skips the keys of all others.
    """
    if reverse:
        key = region.start_key if stopped_at is None else stopped_at
        if in_area(key) and not in_area(low):
            key = AREA_START
        return key if key > low else None
    key = region.end_key if stopped_at is None else stopped_at + b"\0"
    if in_area(key) and not in_area(low):
        key = AREA_END
    return key if key and (not high or key < high) else None


# -- responses --------------------------------------------------------------------------------------------------------
def result_fields(result: Result) -> dict[str, Any]:
    """Return the fields `locked`, `found` and `value` of a response for the result of a read."""
    if isinstance(result, KeyLocked):
        assert isinstance(result.lock, tuple)
        key, record = result.lock
        return {"locked": _lock_to_pb(key, decode_lock(record))}
    return {"found": result is not None, "value": result}


def txn_error(answer: Answer, success: Outcome = Outcome.DONE) -> pb.TxnError | None:
    """Return the error that the answer to a step stands for, or None if its outcome is `success`."""
    if answer.outcome is success:
        return None
    kind, message = _ERRORS[answer.outcome]
    error = pb.TxnError(kind=kind, message=message, key=answer.key)
    if answer.lock:
        error.lock.CopyFrom(_lock_to_pb(answer.key, decode_lock(answer.lock)))
    if answer.outcome in (Outcome.CONFLICT, Outcome.COMMITTED):
        error.commit_ts = answer.ts
    return error


def txn_status(answer: Answer) -> pb.TxnStatus:
    if answer.outcome is Outcome.ALIVE:
        return pb.TxnStatus(state=pb.TXN_STATE_ALIVE, min_commit_ts=answer.ts)
    if answer.outcome is Outcome.COMMITTED:
        return pb.TxnStatus(state=pb.TXN_STATE_COMMITTED, commit_ts=answer.ts)
    return pb.TxnStatus(state=pb.TXN_STATE_ROLLED_BACK)


def _lock_to_pb(key: bytes, lock: Lock) -> pb.LockInfo:
    return pb.LockInfo(key=key, primary_key=lock.primary, start_ts=lock.start_ts, expires_at_ms=lock.expires_ms())
