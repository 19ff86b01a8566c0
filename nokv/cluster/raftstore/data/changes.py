"""Turns stored commit records and range tombstones into the changes that a watcher gets. Pure."""

from nokv._ext.cluster.mvcc import decode_write, versioned_key
from nokv.cluster.keyspace import intersection
from nokv.cluster.mvcc.changes import RawChange
from nokv.cluster.mvcc.locks import KIND_PUT
from nokv.cluster.mvcc.ranges import RangeDeletes
from nokv.cluster.mvcc.view import FAMILY_DEFAULT, ReadView
from nokv.errors import Corruption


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
