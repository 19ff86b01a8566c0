"""Versions count how many times a key was written. They begin at 1 and rise by 1, and a deleted key starts again. Pure.

A region counts from the time when a client first asks for a version in it (docs/internals/execution.md, "Versions").
Values that were written before have version 1.

Every replica computes the same versions, because they do not depend on garbage collection: a deleted or expired value
counts as absent whether or not its record still exists. For the same reason, a promoted value with a time to live
counts as absent from the start.

A *promoted* value is one that the directory held before it became a store. It has no commit record.
"""

from nokv._ext.base.batch import WriteBatch
from nokv._ext.base.crc32c import crc32c
from nokv._ext.cluster.command import unpack_batch, unpack_writes
from nokv._ext.cluster.mvcc import (
    SHORT_VALUE_MAX,
    TS_MAX,
    decode_write,
    encode_write,
    split_versioned_key,
    versioned_key,
    write_extras,
)
from nokv.cluster.mvcc.locks import KIND_DELETE, KIND_PUT
from nokv.cluster.mvcc.promoted import PromotedData
from nokv.cluster.mvcc.view import ReadView, RegionView, versions_of
from nokv.cluster.timestamps import physical_ms


def present_version(view: ReadView, key: bytes, now_ms: int, ts: int = TS_MAX) -> int:
    """Return the version of the key at `ts`, or 0 if it has no value or the value has expired by `now_ms`."""
    # The newest put or delete decides. Records of other kinds, such as rollbacks, are skipped.
    for _, record in versions_of(view, key, ts):
        kind, _, _ = decode_write(record)
        if kind == KIND_DELETE:
            return 0
        if kind == KIND_PUT:
            expires_ms, version = write_extras(record)
            return 0 if 0 < expires_ms <= now_ms else version or 1  # A put from before the counting has version 0.

    promoted = view.promoted if isinstance(view, RegionView) else PromotedData(view)
    return 0 if promoted.get(key) is None or promoted.expires(key) else 1


def present_token(view: ReadView, key: bytes, now_ms: int, ts: int = TS_MAX) -> int:
    """Return the version token, which identifies the write of the value at `ts`, or 0 if there is none at `now_ms`.

    That is the commit timestamp. A promoted value has none, so it gets a number from its checksum, which is below all
    timestamps and tells it from the value that a restore may put in its place. Only a leader uses tokens, so promoted
    values with a time to live have one too.
    """
    for place, record in versions_of(view, key, ts):
        kind, _, _ = decode_write(record)
        if kind == KIND_DELETE:
            return 0
        if kind == KIND_PUT:
            expires_ms, _ = write_extras(record)
            _, commit_ts = split_versioned_key(place)
            return 0 if 0 < expires_ms <= now_ms else commit_ts
    promoted = view.get(key)
    # The bit above the 32 bits of the checksum keeps the token from being 0.
    return 0 if promoted is None else 1 << 32 | crc32c(promoted)


def write_counted(payload: bytes, view: ReadView, batch: WriteBatch, write_family: int, default_family: int) -> None:
    """Add a write batch to `batch` like `apply_batch`, but with versions. The payload must be well formed."""
    known: dict[bytes, int] = {}  # the versions that this payload has written
    _, _, groups = unpack_batch(payload)
    for commit_ts, group in groups:
        for key, value in dict(unpack_writes(group)).items():  # Only the last write of a key in its group counts.
            place = versioned_key(key, commit_ts)
            if value is None:
                known[key] = 0
                batch.put(place, encode_write(KIND_DELETE, commit_ts), write_family)
                continue

            before = known[key] if key in known else present_version(view, key, physical_ms(commit_ts))
            version = known[key] = before + 1
            # A long value goes into the family `default`, and a short one into its commit record.
            if len(value) > SHORT_VALUE_MAX:
                batch.put(place, value, default_family)
                record = encode_write(KIND_PUT, commit_ts, version=version)
            else:
                record = encode_write(KIND_PUT, commit_ts, value, version=version)
            batch.put(place, record, write_family)
