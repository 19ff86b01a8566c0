"""The model `register`: checks that the puts, deletes and gets of each key are linearizable.

    {"process": 1, "call": 10, "return": 14, "op": "put", "key": "k", "value": 5}
    {"process": 2, "call": 12, "return": 19, "op": "get", "key": "k", "value": 5}
    {"process": 1, "call": 20, "return": null, "op": "delete", "key": "k"}

If no two puts of a key have the same value and nothing is deleted, each read identifies the write that it saw. It is
then enough to compare the intervals of the values (Gibbons and Korach, "Testing shared memories", 1997). Otherwise the
check searches for an order.
"""

import json
from bisect import bisect_left
from collections.abc import Hashable, Sequence
from itertools import pairwise
from typing import Any

from nokv.testing.histories.linearizability import Operation, register_step, search
from nokv.testing.histories.records import Finding, Record, around, malformed, needed

INFINITY = float("inf")


def check(records: list[Record]) -> Finding | None:
    """Return the violation with the lowest line number, or None if every key is linearizable."""
    keys: dict[Hashable, list[Record]] = {}
    for record in records:
        kind = needed(record, "op")
        if kind not in ("get", "put", "delete"):
            malformed(record, f'"op" is get, put or delete, not {kind!r}')
        if kind == "put" or (kind == "get" and record.ret is not None):
            needed(record, "value")  # This raises if the field is missing.
        # A failed operation and a get without an answer say nothing about the key.
        if not record.failed and (kind != "get" or record.ret is not None):
            keys.setdefault(_frozen(needed(record, "key")), []).append(record)
    findings = [finding for history in keys.values() if (finding := _check_key(history)) is not None]
    return min(findings, key=lambda finding: finding.line, default=None)


def _frozen(value: Any) -> Hashable:
    """Return a JSON value in a form that can be the key of a dict."""
    return value if isinstance(value, (str, int, type(None))) else json.dumps(value, sort_keys=True)


def _check_key(history: list[Record]) -> Finding | None:
    """Describe the first operation in the history of one key that cannot be explained, or return None."""
    wrong = _impossible(history)
    if wrong is None:
        return None
    key, kind = json.dumps(wrong.fields["key"]), wrong.fields["op"]
    if kind == "get":
        value = wrong.fields["value"]
        was_put = any(record.fields["op"] == "put" and record.fields["value"] == value for record in history)
        if value is None or was_put:
            what = f"no order of events explains that key {key} is read as {json.dumps(value)}"
        else:
            what = f"key {key} is read as {json.dumps(value)}, which was never put"
    else:
        what = f"no order of events explains this {kind} of key {key}, and what was read before it returned"
    return Finding(wrong.line, what, around(history, wrong))


def _impossible(history: list[Record]) -> Record | None:
    """Return the earliest-returning operation that cannot be explained together with those before it, or None."""
    puts = [_frozen(record.fields["value"]) for record in history if record.fields["op"] == "put"]
    has_deletes = None in puts or any(record.fields["op"] == "delete" for record in history)
    if has_deletes or len(set(puts)) < len(puts):  # A read then does not identify the write that it saw.
        stuck = search([_operation(record) for record in history], register_step, initial=None)
        return None if stuck is None else history[stuck.number]

    if _explained(history, INFINITY):
        return None
    ends = sorted((record for record in history if record.ret is not None), key=lambda record: record.ret or 0.0)
    # A history that is inconsistent at some time stays inconsistent, so bisection finds the first such time.
    # The key is False before that time and True from then on.
    first_wrong = bisect_left(ends, True, key=lambda record: not _explained(history, record.ret or 0.0))
    return ends[first_wrong]


def _operation(record: Record) -> Operation:
    """Convert a record for `search`."""
    fields = record.fields
    argument = ("put", _frozen(fields["value"])) if fields["op"] == "put" else (fields["op"],)
    result = _frozen(fields["value"]) if fields["op"] == "get" else None
    return Operation(record.call, argument, record.ret, result)  # type: ignore[arg-type]


def _explained(history: Sequence[Record], until: float) -> bool:
    """Return True if all operations answered by the time `until` are linearizable. No value may be put twice.

    Each value has an interval between the first return and the last call of its operations. If the first return comes
    first, the register held the value for that whole interval, which must not overlap such an interval of another
    value. If all operations of a value overlap, the value needs only one instant, which must not be within another
    value's interval.
    """
    # 1. Find the interval of each value. None stands for the missing key, which was "put" before all time.
    first_return: dict[Hashable, float] = {None: -INFINITY}
    last_call: dict[Hashable, float] = {None: -INFINITY}
    put_call: dict[Hashable, float] = {None: -INFINITY}
    reads: list[tuple[Hashable, float, float]] = []
    for record in history:
        if record.call > until:
            continue
        ret = record.ret if record.ret is not None and record.ret <= until else INFINITY
        value = _frozen(record.fields["value"])
        if record.fields["op"] == "put":
            put_call[value] = record.call
            if ret < INFINITY:
                first_return[value], last_call[value] = ret, record.call
        elif ret < INFINITY:
            reads.append((value, record.call, ret))
    for value, call, ret in reads:
        if value not in put_call or ret < put_call[value]:
            return False  # The value was never put, or the read returned before its put was called.
        first_return[value] = min(first_return.get(value, INFINITY), ret)
        last_call[value] = max(last_call.get(value, put_call[value]), call)

    # 2. The intervals that a value must fill do not overlap.
    intervals = ((first_return[value], last_call[value]) for value in first_return)
    filled = sorted((start, end) for start, end in intervals if start < end)
    if any(next_start < end for (_, end), (next_start, _) in pairwise(filled)):
        return False

    # 3. Each other value has an instant outside of those.
    starts, ends = [start for start, _ in filled], [end for _, end in filled]
    for value, end in first_return.items():
        begin = last_call[value]
        if begin <= end and value is not None:
            earlier = bisect_left(starts, begin) - 1  # the last filled interval that starts before `begin`
            if earlier >= 0 and end < ends[earlier]:
                return False
    return True
