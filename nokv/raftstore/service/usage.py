"""Answers `Admin/Usage`: estimates the keys and bytes that a reader finds in a store's regions, by prefix."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence

from nokv._ext.cluster.mvcc import TS_MAX, decode_write, encode_key, split_versioned_key, write_extras
from nokv.engine.db import DB
from nokv.engine.live_sample import Sample, sample_live
from nokv.errors import UsageError
from nokv.keyspace import FAMILIES_MAX, PLAIN, PREFIX_BYTES, disjoint, in_area, intersection
from nokv.keytext import next_prefix
from nokv.mvcc.locks import KIND_DELETE, KIND_PUT
from nokv.mvcc.view import FAMILY_DEFAULT, FAMILY_LOCK, FAMILY_WRITE, RegionView
from nokv.pb import admin_pb2
from nokv.raftstore.data.sizes import user_key
from nokv.raftstore.data.views import region_ranges, region_view
from nokv.region import Region

__all__ = ["estimate_usage"]

SPANS_MAX = FAMILIES_MAX + 2  # The plain family has two.
GROUP_BYTES_MAX = 128
"""A prefix in the answer has at most this many more bytes than the requested one, which bounds the message."""


def estimate_usage(
    db: DB, regions: Sequence[Region], request: admin_pb2.UsageRequest, now_ms: int
) -> admin_pb2.UsageResponse:
    """Estimate the data of `regions` within the request's spans. This reads the disk, and any thread may call it."""
    if not regions or len(request.spans) > SPANS_MAX:
        raise UsageError(f"a request for usage names at least one region, and at most {SPANS_MAX} spans")

    # Sample from the first region to the last. The keys in between that belong to other regions are skipped below.
    owned = disjoint([(region.start_key, region.end_key) for region in regions])
    starts = [low for low, _ in owned]
    spans = (intersection(span.low, span.high, owned[0][0], owned[-1][1]) for span in request.spans)
    ranges = [one for span in spans if span for one in region_ranges(db, Region(0, *span)) if one[0] != FAMILY_LOCK]
    keys: defaultdict[bytes, float] = defaultdict(float)
    sizes: defaultdict[bytes, float] = defaultdict(float)
    with db.snapshot() as snapshot:
        view = region_view(snapshot, Region(0))

        def group_of(family: str, stored_key: bytes) -> bytes:
            """Return the raw prefix under which the answer counts a stored key."""
            raw = user_key(family, stored_key, view.promoted)
            key = _within_family(raw)
            prefix = next_prefix(key, request.prefix_bytes)[: request.prefix_bytes + GROUP_BYTES_MAX]
            return raw[:PREFIX_BYTES] + prefix if in_area(raw) else PLAIN.wrap(prefix)

        for sample in sample_live(db, ranges, group_of):
            raw = user_key(sample.family, sample.key, view.promoted)
            _, high = owned[bisect_right(starts, raw) - 1]
            if (not high or raw < high) and (value_bytes := _visible_bytes(view, raw, sample, now_ms)) is not None:
                group = group_of(sample.family, sample.key)
                keys[group] += sample.copies
                sizes[group] += sample.copies * (len(_within_family(raw)) + value_bytes)
    response = admin_pb2.UsageResponse()
    for group, size in sizes.items():
        response.prefixes.add(prefix=group, keys=keys[group], bytes=size)
    return response


def _within_family(raw: bytes) -> bytes:
    return raw[PREFIX_BYTES:] if in_area(raw) else PLAIN.unwrap(raw)


def _visible_bytes(view: RegionView, raw: bytes, sample: Sample, now_ms: int) -> int | None:
    """Return the size of the present value of `raw` if the sampled entry holds it, and otherwise None."""
    floor = view.ranges.floor(raw, TS_MAX)

    # The newest put or delete decides, and says where the present value is stored.
    for versioned, record in view.engine.family(FAMILY_WRITE).scan(encode_key(raw), encode_key(raw + b"\0")):
        kind, start_ts, inline = decode_write(record)
        if kind not in (KIND_PUT, KIND_DELETE):
            continue
        if kind == KIND_DELETE or split_versioned_key(versioned)[1] < floor or 0 < write_extras(record)[0] <= now_ms:
            return None
        if inline is not None:
            return len(inline) if (sample.family, sample.key) == (FAMILY_WRITE, versioned) else None
        is_long_value = sample.family == FAMILY_DEFAULT and split_versioned_key(sample.key)[1] == start_ts
        return sample.value_bytes if is_long_value else None

    # The cluster has not written the key, so its promoted value shows, unless a range tombstone hides it.
    is_promoted = sample.family not in (FAMILY_WRITE, FAMILY_DEFAULT)
    return sample.value_bytes if is_promoted and not floor else None
