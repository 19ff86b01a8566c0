"""Executes Range, Put, DeleteRange and Txn. Each returns its response without the header.

A request over a range of keys can be paused (`steps.py`), and returns its response as a list of pieces. A request that
raises has changed nothing. As in etcd, a transaction evaluates all comparisons, including nested ones, and validates
all chosen operations before it runs the first.

A pausable request is a generator. Each `yield` gives the cost of the work since the last, in units of about one key.
A *head* is the packed metadata of a key's version, and `Heads` is a list of (row key, head) pairs (`keyspace.py`).
Responses are encoded by hand: `number` and `nested` return one protobuf field each.
"""

import heapq
import operator
from collections.abc import Callable, Container, Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any

from nokv._ext.cluster.etcdwire import nested, number, pop_key_values, varint
from nokv.gateways.etcd import errors
from nokv.gateways.etcd.core.checks import DELETE, PUT, RANGE, TXN, operations
from nokv.gateways.etcd.core.keyspace import HEAD, SLICE_KEYS, Heads, Keyspace, slice_cost, value_of
from nokv.gateways.etcd.core.steps import BYTES_PER_UNIT, Steps

if TYPE_CHECKING:
    from nokv.pb import etcd_pb2 as pb

DELETED_AT_ONCE_MAX = 1000
"""Maximum number of keys that a range deletion removes between two pauses."""
_Plan = tuple[bool, list[tuple[str, Any]]]
"""Whether the comparisons succeeded, and the chosen operations. A nested transaction appears as its own plan."""

_MODIFIED, _CREATED, _VERSION, _LEASE = 0, 2, 3, 4  # the positions of fields in an unpacked head

# The enums of the requests, by their numbers in etcd.proto: a SortTarget, a SortOrder, a CompareTarget and a
# CompareResult. The sort target 0 is the key, and the sort order 0 is none.
_SORT_FIELDS = {1: _VERSION, 2: _CREATED, 3: _MODIFIED}
_SORT_BY_VALUE, _DESCEND = 4, 2
_COMPARED = {
    0: (_VERSION, "version"),
    1: (_CREATED, "create_revision"),
    2: (_MODIFIED, "mod_revision"),
    4: (_LEASE, "lease"),
}
_COMPARE_VALUE = 3
_RELATIONS: dict[int, Callable[[Any, Any], bool]] = {0: operator.eq, 1: operator.gt, 2: operator.lt, 3: operator.ne}

# The protobuf fields of the responses.
_HEADER, _HEADER_REVISION = 1, 3
_RANGE_KVS, _RANGE_MORE, _RANGE_COUNT = 2, 3, 4
_PUT_PREVIOUS = 2
_DELETE_COUNT, _DELETE_PREVIOUS = 2, 3
_TXN_SUCCEEDED, _TXN_RESPONSES = 2, 3
_OP_FIELDS = {RANGE: 1, PUT: 2, DELETE: 3, TXN: 4}  # of a ResponseOp
_LENGTH_DELIMITED = 2  # the wire type of a nested message

_ABSENT = [(b"", bytes(HEAD.size))]
"""As in etcd, a comparison takes the numbers of an absent key to be 0."""
PIECE_BYTES = 256 << 10
ENCODED_KEYS_MAX, ENCODED_PER_UNIT = 200, 2
"""A piece of a response ends at this many keys or PIECE_BYTES. Encoding ENCODED_PER_UNIT keys costs one unit."""
SORTED_RUN_KEYS = 2000
"""The number of keys that are sorted without a pause."""


class KeyValues:
    """Runs requests on a keyspace. `leases` has the ids of the leases that exist."""

    def __init__(self, keyspace: Keyspace, leases: Container[int]) -> None:
        self._keyspace = keyspace
        self._leases = leases

    def get(self, request: pb.RangeRequest) -> bytes:
        """Answer a Range request for a single key."""
        keyspace, revision = self._keyspace, request.revision
        if revision > 0:
            keyspace.check_revision(revision)
        heads = keyspace.heads(request.key, b"", revision)
        if not heads or request.count_only or not _filtered(heads, request):
            return number(_RANGE_COUNT, len(heads))
        [(_, head)] = heads
        key_value = keyspace.encode(request.key, head, keys_only=request.keys_only)
        return nested(_RANGE_KVS, key_value) + number(_RANGE_COUNT, 1)

    def range(self, request: pb.RangeRequest) -> Steps[list[bytes]]:
        """Answer a Range request. Its limit and its revision are ignored unless they are positive."""
        keyspace, revision = self._keyspace, request.revision
        limit = max(request.limit, 0)
        key, end = request.key, request.range_end
        order, target = request.sort_order, request.sort_target  # The order 0 is none, and the target 0 is the key.

        # A single key and a count need no list of keys.
        if not end:
            body = self.get(request)
            yield 1 + len(body) // BYTES_PER_UNIT
            return [body]
        if revision > 0:
            keyspace.check_revision(revision)
        if request.count_only:
            return [number(_RANGE_COUNT, (yield from keyspace.count(key, end, revision)))]

        # The usual list wants the first keys in their own order. Any other may have to read the whole range.
        if limit and not target and order != _DESCEND and not _has_filters(request):
            heads, count = yield from keyspace.page(key, end, revision, limit)
            more = count > limit
        else:
            # Without a sort order, etcd applies the limit before it sorts, even if the sort target is not the key.
            if limit and not order and not _has_filters(request):
                heads, count = yield from keyspace.page(key, end, revision, limit + 1)
            else:
                heads, count = [], 0
                for found in keyspace.slices(key, end, revision):
                    heads += _filtered(found, request)
                    count += len(found)
                    yield slice_cost(found, revision) // 2 + 1
            more = 0 < limit < len(heads)
            if target:
                heads = yield from self._sorted(heads, target, limit or len(heads), reverse=order == _DESCEND)
            elif order == _DESCEND:
                heads.reverse()
            if more:
                del heads[limit:]
        parts = yield from self._encode(_RANGE_KVS, heads, keys_only=request.keys_only)
        return [*parts, number(_RANGE_MORE, more) + number(_RANGE_COUNT, count)]

    def _encode(self, field: int, heads: Heads, *, keys_only: bool = False) -> Steps[list[bytes]]:
        """Encode `heads` as a repeated field.

        The list is emptied gradually, as freeing it at once would stall the loop.
        """
        rows, parts = self._keyspace.rows, []
        heads.reverse()
        while left := len(heads):
            get = rows.get if rows.pending else rows.source.get  # The source's own method saves a call for each key.
            parts.append(pop_key_values(field, heads, None if keys_only else get, ENCODED_KEYS_MAX, PIECE_BYTES))
            yield (left - len(heads)) // ENCODED_PER_UNIT + 1 + len(parts[-1]) // BYTES_PER_UNIT
        return parts

    def _sorted(self, heads: Heads, target: int, limit: int, *, reverse: bool) -> Steps[Heads]:
        """Return the first `limit` keys of a stable sort, by sorting short runs and merging them."""
        # 1. Sort each run of (sort key, pair), and keep as much of it as the limit may need.
        runs = []
        first = operator.itemgetter(0)
        for start in range(0, len(heads), SORTED_RUN_KEYS):
            run: list[tuple[Any, tuple[bytes, bytes]]] = []
            for pair in heads[start : start + SORTED_RUN_KEYS]:
                if target == _SORT_BY_VALUE:
                    value = self._value(pair)
                    run.append((value, pair))
                    yield 1 + len(value) // BYTES_PER_UNIT
                else:
                    _, head = pair
                    run.append((HEAD.unpack(head)[_SORT_FIELDS[target]], pair))
            runs.append(sorted(run, key=first, reverse=reverse)[:limit])
            yield len(run) // 4

        # 2. Merge the runs, a slice at a time.
        merged = islice(heapq.merge(*runs, key=first, reverse=reverse), min(limit, len(heads)))
        result: Heads = []
        while piece := [pair for _, pair in islice(merged, SLICE_KEYS)]:
            result += piece
            yield len(piece) // 2
        return result

    def _value(self, pair: tuple[bytes, bytes]) -> bytes:
        row, head = pair
        return value_of(row[1:], self._keyspace.record(head))

    def put(self, request: pb.PutRequest) -> bytes:
        """Write one key, and return the PutResponse."""
        keyspace, key, value, lease = self._keyspace, request.key, request.value, request.lease
        if lease and lease not in self._leases:
            raise errors.LEASE_NOT_FOUND()
        old = keyspace.head(key)
        if request.ignore_value or request.ignore_lease:
            # In a transaction the key existed at the start, but an earlier operation may have deleted it.
            kept = old or keyspace.head_at(key, keyspace.revision)
            if kept is None:
                raise errors.KEY_NOT_FOUND()
            if request.ignore_value:
                value = value_of(key, keyspace.record(kept))
            if request.ignore_lease:
                lease = HEAD.unpack(kept)[_LEASE]
        keyspace.put(key, value, lease, old)
        return nested(_PUT_PREVIOUS, keyspace.encode(key, old)) if old is not None and request.prev_kv else b""

    def delete(self, request: pb.DeleteRangeRequest, *, answers: bool = True) -> Steps[list[bytes]]:
        """Delete a key or a range. If `answers` is false, the previous values are left out of the response."""
        keyspace, count = self._keyspace, 0
        previous: list[bytes] = []
        for heads in keyspace.slices(request.key, request.range_end, size_max=DELETED_AT_ONCE_MAX):
            keyspace.delete(heads)
            count += len(heads)
            yield len(heads)
            if answers and request.prev_kv:
                previous += yield from self._encode(_DELETE_PREVIOUS, heads)
        return [number(_DELETE_COUNT, count), *previous]

    def txn(self, request: pb.TxnRequest, *, answers: bool = True) -> Steps[list[bytes]]:
        """Run a transaction. If `answers` is false, only make its changes, because another member has the client."""
        keyspace = self._keyspace
        plan = yield from self._plan(request)

        # Raise every error before the first change. Like etcd, report those of the puts first.
        chosen = list(_leaves(plan))
        for kind, put in chosen:
            if kind == PUT:
                if (put.ignore_value or put.ignore_lease) and keyspace.head(put.key) is None:
                    raise errors.KEY_NOT_FOUND()
                if put.lease and put.lease not in self._leases:
                    raise errors.LEASE_NOT_FOUND()
        for kind, read in chosen:
            if kind == RANGE and read.revision:
                keyspace.check_revision(read.revision)

        if answers:
            return (yield from self._run(plan))

        # Without a response, the reads can be skipped.
        for kind, write in chosen:
            if kind == PUT:
                self.put(write)
            elif kind == DELETE:
                yield from self.delete(write, answers=False)
        return []

    def _plan(self, txn: pb.TxnRequest) -> Steps[_Plan]:
        """Evaluate the comparisons of a transaction and of those that it nests, and return what they choose."""
        succeeded = True
        # Slices, because iterating over a repeated field ends with an IndexError, which is slow.
        for compare in txn.compare[:]:
            if compare.range_end:
                succeeded = yield from self._holds_for_range(compare)
            else:
                succeeded = self._holds(compare, self._keyspace.heads(compare.key, b""))
            if not succeeded:
                break
        chosen = operations((txn.success if succeeded else txn.failure)[:])
        for at, (kind, request) in enumerate(chosen):
            if kind == TXN:
                chosen[at] = kind, (yield from self._plan(request))
        return succeeded, chosen

    def _holds_for_range(self, compare: pb.Compare) -> Steps[bool]:
        """Return True if a comparison holds for every key of its range. An empty range counts as one absent key."""
        empty = True
        for heads in self._keyspace.slices(compare.key, compare.range_end):
            if heads and not self._holds(compare, heads):
                return False
            empty = empty and not heads
            yield len(heads)
        return not empty or self._holds(compare, [])

    def _holds(self, compare: pb.Compare, heads: Heads) -> bool:
        """Return True if a comparison holds for all `heads`. As in etcd, an absent key fails any comparison of
        values."""
        target, relation = compare.target, _RELATIONS[compare.result]
        if target == _COMPARE_VALUE:
            return bool(heads) and all(relation(self._value(pair), compare.value) for pair in heads)
        field, name = _COMPARED[target]
        expected = getattr(compare, name)
        return all(relation(HEAD.unpack(head)[field], expected) for _, head in heads or _ABSENT)

    def _run(self, plan: _Plan) -> Steps[list[bytes]]:
        """Run the chosen operations, and return the TxnResponse."""
        keyspace = self._keyspace
        succeeded, chosen = plan
        parts = [number(_TXN_SUCCEEDED, succeeded)]
        for kind, request in chosen:
            if kind == PUT:
                body = [self.put(request)]
            elif kind == RANGE:
                body = yield from self.range(request)
            elif kind == DELETE:
                body = yield from self.delete(request)
            else:
                body = yield from self._run(request)
            # As in etcd, an inner header has only the revision so far, and that of a nested transaction is empty.
            revision = keyspace.revision + bool(keyspace.changes)
            header = nested(_HEADER, b"" if kind == TXN else number(_HEADER_REVISION, revision))
            if len(body) == 1:
                parts.append(nested(_TXN_RESPONSES, nested(_OP_FIELDS[kind], header + body[0])))
            else:
                parts += _nested_parts(_TXN_RESPONSES, _nested_parts(_OP_FIELDS[kind], [header, *body]))
        return parts


def _nested_parts(field: int, parts: list[bytes]) -> list[bytes]:
    """Like `nested`, for a message that is a list of pieces and too large to copy."""
    return [varint(field << 3 | _LENGTH_DELIMITED) + varint(sum(map(len, parts))), *parts]


def _leaves(plan: _Plan) -> Iterator[tuple[str, Any]]:
    """Yield the chosen operations, with those of a nested transaction in its place."""
    _, chosen = plan
    for kind, request in chosen:
        if kind == TXN:
            yield from _leaves(request)
        else:
            yield kind, request


def _has_filters(request: pb.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _filtered(heads: Heads, request: pb.RangeRequest) -> Heads:
    """Keep the heads that are within the request's bounds on the mod revision and the create revision."""
    if not _has_filters(request):
        return heads
    heads = _between(heads, _MODIFIED, request.min_mod_revision, request.max_mod_revision)
    return _between(heads, _CREATED, request.min_create_revision, request.max_create_revision)


def _between(heads: Heads, field: int, lowest: int, highest: int) -> Heads:
    """Keep the heads whose `field` is within the bounds. A bound of 0 is ignored."""
    return [(row, head) for row, head in heads if lowest <= HEAD.unpack(head)[field] <= (highest or 1 << 63)]
