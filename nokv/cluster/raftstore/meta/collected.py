"""The local records of the timestamp below which a region's versions may be gone, and of the ranges that kept more.

A *sweep* is a run of garbage collection. It removes old versions below the region's *collected* timestamp, except in
the *kept* ranges, whose older versions a watcher still needs.
"""

import struct
from functools import partial
from typing import Any

from nokv.cluster.control import RangeHistory, RangeSafePoints
from nokv.cluster.raftstore.meta.localmeta import (
    decode_number,
    decode_record,
    encode_number,
    encode_record,
    stored_record,
)
from nokv.errors import Corruption

_KIND_COLLECTED = 16
_KIND_KEPT = 32
_TIMESTAMP = struct.Struct("<Q")
_RANGE = struct.Struct("<QII")  # after_ts, and the lengths of the two bounds

_Records = list[tuple[bytes, bytes | None]]


def collected_key(region_id: int) -> bytes:
    """Return the key, in the family `local`, of the region's collected timestamp."""
    return b"collected/" + region_id.to_bytes(8, "big")


encode_collected = partial(encode_number, _KIND_COLLECTED)
decode_collected = partial(decode_number, _KIND_COLLECTED, what="what was collected")


def read_collected(view: Any, region_id: int) -> int:
    """Return the timestamp below which versions of the region may be missing in `view`, a DB or a snapshot."""
    record = stored_record(view, collected_key(region_id))
    return 0 if record is None else decode_collected(record)


def kept_key(region_id: int) -> bytes:
    """Return the key, in the family `local`, of the ranges that the region's sweeps have kept for watchers.

    The stored format puts it among the rows of the commit indexes, under the number 0, which no index has.
    """
    return b"commits/" + bytes(8) + region_id.to_bytes(8, "big")


def encode_kept(range_safe_points: RangeSafePoints) -> bytes:
    """Encode the collected timestamp, followed by the head and the two bounds of each kept range."""
    ranges = (_RANGE.pack(after_ts, len(low), len(high)) + low + high for low, high, after_ts in range_safe_points.kept)
    return encode_record(_KIND_KEPT, _TIMESTAMP.pack(range_safe_points.timestamp) + b"".join(ranges))


def decode_kept(data: bytes) -> RangeSafePoints:
    """Decode the result of `encode_kept`. Raises Corruption."""
    body = decode_record(_KIND_KEPT, data, "the ranges kept for watchers")
    kept, at = [], _TIMESTAMP.size
    while at + _RANGE.size <= len(body):
        after_ts, low_bytes, high_bytes = _RANGE.unpack_from(body, at)
        low_at = at + _RANGE.size
        high_at = low_at + low_bytes
        at = high_at + high_bytes
        kept.append(RangeHistory(body[low_at:high_at], body[high_at:at], after_ts))
    if at != len(body):
        raise Corruption("local metadata of the ranges kept for watchers is malformed", expected=at, found=len(body))
    (timestamp,) = _TIMESTAMP.unpack_from(body)
    return RangeSafePoints(timestamp, tuple(kept))


def read_kept(view: Any, region_id: int) -> tuple[RangeHistory, ...]:
    """Return the ranges that have older versions than `read_collected` says. A record of another timestamp is stale."""
    record = stored_record(view, kept_key(region_id))
    if record is None:
        return ()
    range_safe_points = decode_kept(record)
    return range_safe_points.kept if range_safe_points.timestamp == read_collected(view, region_id) else ()


def collected_records(region_id: int, range_safe_points: RangeSafePoints, *, had_kept: bool) -> _Records:
    """Return the puts and deletes in the family `local` that make `range_safe_points` the region's.

    `had_kept` says that a record of kept ranges exists, which must then be replaced or deleted.
    """
    records: _Records = [(collected_key(region_id), encode_collected(range_safe_points.timestamp))]
    if range_safe_points.kept or had_kept:
        records.append((kept_key(region_id), encode_kept(range_safe_points) if range_safe_points.kept else None))
    return records


def removed_records(view: Any, region_id: int) -> _Records:
    """Return the deletes in the family `local` for a replica that ends."""
    records: _Records = [(collected_key(region_id), None)]
    if has_kept(view, region_id):
        records.append((kept_key(region_id), None))
    return records


def has_kept(view: Any, region_id: int) -> bool:
    return stored_record(view, kept_key(region_id)) is not None
