"""Answers `Admin/Usage`: estimates the keys and bytes that a reader finds in a store's regions, by prefix.

The engine's entries are sampled, and an entry counts only if it holds the present value of its key. A *raw* key is a
key as regions see it (nokv/cluster/keyspace.py). The raw keys of all named families form one range, the *area*, and
begin with their family's prefix. Those of the plain family are on both sides of it. *Promoted* values are those that
the directory had before it became a part of a cluster.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence

from nokv._ext.cluster.mvcc import TS_MAX, decode_write, encode_key, split_versioned_key, write_extras
from nokv.cluster.keyspace import FAMILIES_MAX, PLAIN, PREFIX_BYTES, disjoint, in_area, intersection
from nokv.cluster.keytext import next_prefix
from nokv.cluster.mvcc.locks import KIND_DELETE, KIND_PUT
from nokv.cluster.mvcc.view import FAMILY_DEFAULT, FAMILY_LOCK, FAMILY_WRITE, RegionView
from nokv.cluster.raftstore.data.sizes import user_key
from nokv.cluster.raftstore.data.views import EngineRange, region_ranges, region_view
from nokv.engine.db import DB
from nokv.engine.live_sample import Sample, sample_live
from nokv.errors import UsageError
from nokv.pb import admin_pb2
from nokv.rpc.region import Region

SPANS_MAX = FAMILIES_MAX + 2
"""Maximum number of key ranges in a request: one for each named family, and two for the plain keys around the area."""
GROUP_BYTES_MAX = 128
"""A prefix in the answer has at most this many more bytes than the requested one, which bounds the message."""


def estimate_usage(
    db: DB, regions: Sequence[Region], request: admin_pb2.UsageRequest, now_ms: int
) -> admin_pb2.UsageResponse:
    """Estimate the data of `regions` within the request's spans. This reads the disk, and any thread may call it."""
    if not regions or len(request.spans) > SPANS_MAX:
        raise UsageError(f"a request for usage names at least one region, and at most {SPANS_MAX} spans")

    # 1. Choose the engine's ranges, from the first region to the last. Keys of other regions are skipped below.
    owned = disjoint([(region.start_key, region.end_key) for region in regions])
    starts = [low for low, _ in owned]
    first_key, _ = owned[0]
    _, end_key = owned[-1]
    ranges: list[EngineRange] = []
    for span in request.spans:
        if common := intersection(span.low, span.high, first_key, end_key):
            low, high = common
            stored = region_ranges(db, Region(region_id=0, start_key=low, end_key=high))
            ranges += [(family, start, end) for family, start, end in stored if family != FAMILY_LOCK]

    # 2. Add up the samples by prefix.
    keys: defaultdict[bytes, float] = defaultdict(float)
    sizes: defaultdict[bytes, float] = defaultdict(float)
    with db.snapshot() as snapshot:
        view = region_view(snapshot, Region(region_id=0))  # A region without bounds covers all keys.

        def group_of(family: str, stored_key: bytes) -> bytes:
            """Return the raw prefix under which the answer counts a stored key."""
            raw = user_key(family, stored_key, view.promoted)
            key = _within_family(raw)
            prefix = next_prefix(key, request.prefix_bytes)[: request.prefix_bytes + GROUP_BYTES_MAX]
            return raw[:PREFIX_BYTES] + prefix if in_area(raw) else PLAIN.wrap(prefix)

        for sample in sample_live(db, ranges, group_of):
            raw = user_key(sample.family, sample.key, view.promoted)
            _, owned_end = owned[bisect_right(starts, raw) - 1]
            if owned_end and raw >= owned_end:
                continue  # The key is in a gap between the regions.
            value_bytes = _visible_bytes(view, raw, sample, now_ms)
            if value_bytes is not None:
                group = group_of(sample.family, sample.key)
                keys[group] += sample.copies
                sizes[group] += sample.copies * (len(_within_family(raw)) + value_bytes)

    response = admin_pb2.UsageResponse()
    for group, size in sizes.items():
        response.prefixes.add(prefix=group, keys=keys[group], bytes=size)
    return response


def _within_family(raw: bytes) -> bytes:
    """Return the key as its client wrote it, without the prefix of a named family or the escape of a plain key."""
    return raw[PREFIX_BYTES:] if in_area(raw) else PLAIN.unwrap(raw)


def _visible_bytes(view: RegionView, raw: bytes, sample: Sample, now_ms: int) -> int | None:
    """Return the size of the present value of `raw` if the sampled entry holds it, and otherwise None."""
    # The timestamp of the newest range delete that covers the key, or 0. It hides all older versions.
    range_deleted_ts = view.ranges.floor(raw, TS_MAX)

    # The newest put or delete decides, and says where the present value is stored.
    for versioned, record in view.engine.family(FAMILY_WRITE).scan(encode_key(raw), encode_key(raw + b"\0")):
        kind, start_ts, inline = decode_write(record)
        if kind not in (KIND_PUT, KIND_DELETE):
            continue
        if kind == KIND_DELETE:
            return None
        _, commit_ts = split_versioned_key(versioned)
        if commit_ts < range_deleted_ts:
            return None
        expires_ms, _version = write_extras(record)  # 0 means that the value never expires.
        if 0 < expires_ms <= now_ms:
            return None

        # A short value is in the commit record itself. A long one is in the default family, under its start_ts.
        if inline is not None:
            return len(inline) if (sample.family, sample.key) == (FAMILY_WRITE, versioned) else None
        if sample.family != FAMILY_DEFAULT:
            return None
        _, sampled_ts = split_versioned_key(sample.key)
        return sample.value_bytes if sampled_ts == start_ts else None

    # The cluster has not written the key, so its promoted value shows, unless a range tombstone hides it.
    is_promoted = sample.family not in (FAMILY_WRITE, FAMILY_DEFAULT)
    return sample.value_bytes if is_promoted and not range_deleted_ts else None
