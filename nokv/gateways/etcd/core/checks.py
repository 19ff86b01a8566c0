"""Validates requests without looking at the state. Each check raises the error that etcd would."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from nokv.gateways.etcd import errors
from nokv.gateways.etcd.errors import KEY_BYTES_MAX

if TYPE_CHECKING:
    from nokv.pb import etcd_pb2 as pb

# The kinds of operation, which are the names of the fields of a RequestOp.
RANGE, PUT, DELETE, TXN = "request_range", "request_put", "request_delete_range", "request_txn"


def operations(branch: Iterable[pb.RequestOp]) -> list[tuple[str, Any]]:
    """Return the kind and the request of each operation in a branch."""
    pairs = []
    for operation in branch:
        kind = operation.WhichOneof("request")
        if kind is None:  # This is etcd's error for an empty operation.
            raise errors.KEY_NOT_FOUND()
        pairs.append((kind, getattr(operation, kind)))
    return pairs


def walk(txn: pb.TxnRequest) -> Iterator[tuple[str, Any]]:
    """Yield every operation that the transaction may run, at any depth. A comparison counts as a range."""
    for compare in txn.compare:
        yield RANGE, compare
    for kind, request in operations((*txn.success, *txn.failure)):
        if kind == TXN:
            yield from walk(request)
        else:
            yield kind, request


def check_key(key: bytes, end: bytes = b"") -> None:
    """Validate a key, or the range from `key` to `end`."""
    if not key:
        raise errors.EMPTY_KEY()
    # Either bound of a range may be a key plus a zero byte, which is the next possible key, and so one byte longer.
    if len(key) > KEY_BYTES_MAX + bool(end) or len(end) > KEY_BYTES_MAX + 1:
        raise errors.KEY_TOO_LONG()


def check_range(request: pb.RangeRequest) -> None:
    check_key(request.key, request.range_end)
    # Protobuf accepts any number for an enum. These are the ranges of SortOrder and SortTarget.
    if not (0 <= request.sort_order <= 2 and 0 <= request.sort_target <= 4):
        raise errors.INVALID_SORT()


def check_put(request: pb.PutRequest) -> None:
    check_key(request.key)
    if request.ignore_value and request.value:
        raise errors.VALUE_PROVIDED()
    if request.ignore_lease and request.lease:
        raise errors.LEASE_PROVIDED()


def check_txn(txn: pb.TxnRequest, operations_max: int) -> set[str]:
    """Validate a transaction, and return the kinds of its operations at any depth."""
    kinds: set[str] = set()
    longest_list = _check_parts(txn, operations_max, kinds)
    # Writes can collide only among several operations, or in a nested transaction. `_writes` raises the error.
    if longest_list > 1 or TXN in kinds:
        _writes(txn.success)
        _writes(txn.failure)
    return kinds


def _check_parts(txn: pb.TxnRequest, operations_max: int, kinds: set[str]) -> int:
    """Validate the comparisons and operations, add their kinds to `kinds`, and return the longest list's length."""
    # Slices are lists, which are faster to iterate than repeated fields.
    compares, success, failure = txn.compare[:], txn.success[:], txn.failure[:]
    count = max(len(compares), len(success), len(failure))
    if count > operations_max:
        raise errors.TOO_MANY_OPS()
    for compare in compares:
        check_key(compare.key, compare.range_end)
        if not (0 <= compare.result <= 3 and 0 <= compare.target <= 4):  # the ranges of these enums
            raise errors.INVALID_COMPARE()
    for kind, request in operations(success + failure):
        kinds.add(kind)
        if kind == PUT:
            check_put(request)
        elif kind == RANGE:
            check_range(request)
        elif kind == DELETE:
            check_key(request.key, request.range_end)
        else:  # A nested transaction may use what this one leaves of the limit.
            _check_parts(request, operations_max - count, kinds)
    return count


def _writes(branch: Iterable[pb.RequestOp]) -> tuple[set[bytes], list[tuple[bytes, bytes]]]:
    """Return the keys that a branch may put and the ranges that it may delete.

    Raises if a key is put twice, or both put and deleted. As in etcd, two cases are not detected: a delete with an open
    end, and a nested delete that follows a nested put.
    """
    own = operations(branch)
    puts: set[bytes] = set()
    deletes = [(request.key, request.range_end or request.key + b"\0") for kind, request in own if kind == DELETE]

    def add(keys: list[bytes]) -> None:
        """Add sorted keys to `puts`, unless one of them is put already or is in a deleted range."""
        expected = len(puts) + len(keys)
        puts.update(keys)
        # A duplicate makes the set grow by too little. A range holds a key if its bounds sort to different places.
        if len(puts) < expected or any(bisect_left(keys, start) < bisect_left(keys, end) for start, end in deletes):
            raise errors.DUPLICATE_KEY()

    for kind, request in own:
        if kind == TXN:
            # Only one branch of a nested transaction runs, so both may put the same key.
            then_puts, then_deletes = _writes(request.success)
            else_puts, else_deletes = _writes(request.failure)
            add(sorted(then_puts | else_puts))
            deletes += then_deletes + else_deletes
    add(sorted(request.key for kind, request in own if kind == PUT))
    return puts, deletes
