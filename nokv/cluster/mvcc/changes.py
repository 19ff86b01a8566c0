"""The answer of a store to a watcher, and its packed form (docs/internals/formats/command.md). Pure."""

import struct
from typing import Any, NamedTuple

from nokv._ext.cluster.command import PackedPairs, pack_results, unpack_results
from nokv.errors import Corruption, KeyLocked, UsageError

SCAN_CHANGES = 32
"""The flag of a scan that asks for changes. Its limit is the timestamp after which they are wanted."""

WITH_EXPIRIES = 4
"""Beside SCAN_CHANGES, this flag asks for the expiry time of each put."""
EXPIRY = struct.Struct(">Q")
"""The Unix time in milliseconds at which a value expires, or 0 if it never does."""

WITH_UNDATED = 8
"""Beside SCAN_CHANGES, this flag asks for the spans of undated writes."""

INDEXING = 0
"""The `resolved_ts` of an empty page that says that the store is still indexing the changes of the range."""

_HEAD = struct.Struct(">BQ")  # kind, commit_ts
_SPAN = struct.Struct(">QQ")  # low, high
_PUT, _DELETE, _DELETE_RANGE, _PUT_WITH_EXPIRY = 1, 2, 3, 4  # the kinds of change


class RawChange(NamedTuple):
    """A put, a delete (`value` is None), or a delete of [key, end) (`end` is not None, and empty for no bound)."""

    commit_ts: int
    key: bytes
    value: bytes | None
    end: bytes | None


class ChangePage(NamedTuple):
    """Changes of the keys from the start of the requested range up to `end`, in no particular order.

    The page has every change of these keys after the requested timestamp and up to `resolved_ts`, and no other change
    can still commit there. It may have later changes too.
    """

    changes: list[RawChange]
    end: bytes
    resolved_ts: int
    lock: KeyLocked | None = None
    """A lock whose transaction keeps `resolved_ts` below the timestamp that the watcher asked for."""
    has_expiries: bool = False
    """True if the value of each put begins with its EXPIRY. A page without puts arrives with False."""
    undated: tuple[tuple[int, int], ...] = ()
    """The spans (low, high] within the page's timestamps in which the region was written without a coordinator.

    A write with such a timestamp was made at some unknown time in its span.
    """


def encode_page(page: ChangePage) -> bytes:
    """Pack a page as results of reads: the pairs of a scan, `end`, `resolved_ts`, `lock`, and each undated span."""
    put = _PUT_WITH_EXPIRY if page.has_expiries else _PUT
    # After its head, a range delete has the end of its range, a put has its value, and a delete has nothing.
    pairs = [
        (key, _HEAD.pack(_DELETE_RANGE, commit_ts) + end)
        if end is not None
        else (key, _HEAD.pack(_DELETE if value is None else put, commit_ts) + (value or b""))
        for commit_ts, key, value, end in page.changes
    ]
    has_more = False  # a part of every scan's result, which a page does not use
    spans = [_SPAN.pack(low, high) for low, high in page.undated]
    return pack_results([(PackedPairs(pairs), has_more), page.end, page.resolved_ts, page.lock, *spans])


def decode_page(packed: bytes) -> ChangePage:
    """Decode a store's answer. Raises Corruption."""
    try:
        results: list[Any] = unpack_results(packed)
    except UsageError as error:
        raise Corruption(f"a store's answer is malformed: {error}") from error
    match results:
        case [(list(pairs), _), bytes(end), int(resolved_ts), None | KeyLocked() as lock, *spans]:
            changes = [_decode_change(key, data) for key, data in pairs]
            kinds = {data[0] for _, data in pairs}  # A head begins with the kind.
            if not (_PUT in kinds and _PUT_WITH_EXPIRY in kinds):  # Either all puts of a page have an expiry, or none.
                has_expiries = _PUT_WITH_EXPIRY in kinds
                undated = tuple(map(_decode_span, spans))
                return ChangePage(changes, end, resolved_ts, lock, has_expiries, undated)
    raise Corruption("a request for changes was answered with something else")


def _decode_span(result: object) -> tuple[int, int]:
    """Decode one span of undated writes. Raises Corruption."""
    if not isinstance(result, bytes) or len(result) != _SPAN.size:
        raise Corruption("a store has sent a malformed span of timestamps")
    return _SPAN.unpack(result)


def _decode_change(key: bytes, data: bytes) -> RawChange:
    """Decode one pair of a page. Raises Corruption."""
    kind = data[0] if data else 0
    size_min = _HEAD.size + (EXPIRY.size if kind == _PUT_WITH_EXPIRY else 0)
    if not _PUT <= kind <= _PUT_WITH_EXPIRY or len(data) < size_min:
        raise Corruption(f"a store has sent a malformed change: {data[: _HEAD.size].hex()}")
    _, commit_ts = _HEAD.unpack_from(data)
    body = data[_HEAD.size :]  # the value of a put, or the end of a deleted range
    value = body if kind in (_PUT, _PUT_WITH_EXPIRY) else None
    return RawChange(commit_ts, key, value, body if kind == _DELETE_RANGE else None)
