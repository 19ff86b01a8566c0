"""Range, Put, DeleteRange and Txn. Each returns its response without the header.

A request that raises has changed nothing. As in etcd, a transaction decides all comparisons, also the nested ones, and
checks all chosen operations before the first one runs.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Container, Iterator
from typing import TYPE_CHECKING, Any

from nokv.gateway.etcd import errors
from nokv.gateway.etcd.core.checks import DELETE, PUT, RANGE, TXN, operations
from nokv.gateway.etcd.core.encoding import nested, number
from nokv.gateway.etcd.core.keyspace import HEAD, Keyspace, value_of

if TYPE_CHECKING:
    from nokv.pb import etcd_pb2 as pb

__all__ = ["KeyValues"]

_Heads = list[tuple[bytes, bytes]]
_Plan = tuple[bool, list[tuple[str, Any]]]
"""Whether the comparisons held, and the chosen operations. A nested transaction stands there as its plan."""

_MODIFIED, _CREATED, _VERSION, _LEASE = 0, 2, 3, 4  # fields of a head
_SORT_FIELDS = {1: _VERSION, 2: _CREATED, 3: _MODIFIED}
_SORT_BY_VALUE, _DESCEND = 4, 2
_BY_KEY = (1, 0)  # the sort order and target in which keys are stored
_COMPARED = {
    0: (_VERSION, "version"),
    1: (_CREATED, "create_revision"),
    2: (_MODIFIED, "mod_revision"),
    4: (_LEASE, "lease"),
}
_COMPARE_VALUE = 3
_RELATIONS: dict[int, Callable[[Any, Any], bool]] = {0: operator.eq, 1: operator.gt, 2: operator.lt, 3: operator.ne}
_ABSENT = [(b"", bytes(HEAD.size))]


class KeyValues:
    def __init__(self, keyspace: Keyspace, leases: Container[int]) -> None:
        self._keyspace = keyspace
        self._leases = leases

    def range(self, request: pb.RangeRequest) -> bytes:
        keyspace, revision, limit = self._keyspace, request.revision, request.limit
        if revision > 0:
            keyspace.check_revision(revision)
        if request.count_only:
            return number(4, keyspace.page(request.key, request.range_end, revision, 0)[1])
        filters = (
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        )
        # Without a sort order etcd cuts before it sorts, even if it then sorts by another target than the key.
        if (
            limit > 0
            and not any(filters)
            and (not request.sort_order or (request.sort_order, request.sort_target) == _BY_KEY)
        ):
            heads, count = keyspace.page(request.key, request.range_end, revision, limit + 1)
        else:
            heads = keyspace.heads(request.key, request.range_end, revision)
            count = len(heads)
        end = number(4, count)
        if any(filters):
            heads = _between(_between(heads, _MODIFIED, *filters[:2]), _CREATED, *filters[2:])
        if len(heads) > 1:
            self._sort(heads, request.sort_target, reverse=request.sort_order == _DESCEND)
        if 0 < limit < len(heads):
            del heads[limit:]
            end = number(3, True) + end
        keys_only = request.keys_only
        return b"".join([nested(2, keyspace.encode(row[1:], head, keys_only=keys_only)) for row, head in heads]) + end

    def _sort(self, heads: _Heads, target: int, *, reverse: bool) -> None:
        if target == _SORT_BY_VALUE:
            heads.sort(key=self._value, reverse=reverse)
        elif target:
            heads.sort(key=lambda pair: HEAD.unpack(pair[1])[_SORT_FIELDS[target]], reverse=reverse)
        elif reverse:
            heads.reverse()

    def _value(self, pair: tuple[bytes, bytes]) -> bytes:
        return value_of(pair[0][1:], self._keyspace.record(pair[1]))

    def put(self, request: pb.PutRequest) -> bytes:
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
        return nested(2, keyspace.encode(key, old)) if old is not None and request.prev_kv else b""

    def delete(self, request: pb.DeleteRangeRequest) -> bytes:
        keyspace = self._keyspace
        heads = keyspace.heads(request.key, request.range_end)
        keyspace.delete(heads)
        previous = [nested(3, keyspace.encode(row[1:], head)) for row, head in heads] if request.prev_kv else ()
        return number(2, len(heads)) + b"".join(previous)

    def txn(self, request: pb.TxnRequest, *, answers: bool = True) -> bytes:
        """Without `answers` it only makes the changes: the client waits at another member."""
        keyspace, plan = self._keyspace, self._plan(request)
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
            return self._run(plan)
        for kind, write in chosen:
            if kind == PUT:
                self.put(write)
            elif kind == DELETE:
                self.delete(write)
        return b""

    def _plan(self, txn: pb.TxnRequest) -> _Plan:
        # Slices, because iterating over a repeated field ends with an IndexError, which is slow.
        succeeded = all(map(self._holds, txn.compare[:]))
        chosen = operations((txn.success if succeeded else txn.failure)[:])
        return succeeded, [(kind, self._plan(request) if kind == TXN else request) for kind, request in chosen]

    def _holds(self, compare: pb.Compare) -> bool:
        heads = self._keyspace.heads(compare.key, compare.range_end)
        target, relation = compare.target, _RELATIONS[compare.result]
        if target == _COMPARE_VALUE:
            return bool(heads) and all(relation(self._value(pair), compare.value) for pair in heads)
        field, name = _COMPARED[target]
        expected = getattr(compare, name)
        return all(relation(HEAD.unpack(head)[field], expected) for _, head in heads or _ABSENT)

    def _run(self, plan: _Plan) -> bytes:
        keyspace = self._keyspace
        parts = [number(2, plan[0])]
        for kind, request in plan[1]:
            if kind == PUT:
                field, body = 2, self.put(request)
            elif kind == RANGE:
                field, body = 1, self.range(request)
            elif kind == DELETE:
                field, body = 3, self.delete(request)
            else:
                field, body = 4, self._run(request)
            header = b"" if kind == TXN else number(3, keyspace.revision + bool(keyspace.changes))
            parts.append(nested(3, nested(field, nested(1, header) + body)))
        return b"".join(parts)


def _leaves(plan: _Plan) -> Iterator[tuple[str, Any]]:
    for kind, request in plan[1]:
        if kind == TXN:
            yield from _leaves(request)
        else:
            yield kind, request


def _between(heads: _Heads, field: int, lowest: int, highest: int) -> _Heads:
    """A bound of 0 is no bound."""
    return [pair for pair in heads if lowest <= HEAD.unpack(pair[1])[field] <= (highest or 1 << 63)]
