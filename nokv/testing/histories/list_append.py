"""The model `list-append`: checks that transactions which append to lists and read them have snapshot isolation.

    {"process": 1, "call": 10, "return": 14, "txn": [["append", "x", 1], ["r", "y", []]]}
    {"process": 2, "call": 16, "return": 19, "txn": [["r", "x", [1]], ["append", "x", 2]]}

No value is appended twice to a list, so each list that is read shows which appends preceded the read, and in which
order (Kingsbury and Alvaro, "Elle", 2020). The check looks for these anomalies, in this order:

1. A value that was never appended, was appended by a failed transaction, or appears twice.
2. A transaction that does not see its own appends, or that reads two states of a list.
3. Two reads of a list, neither of which is a prefix of the other.
4. A cycle between transactions.

Every transaction has a read point, and a later commit point at which all its appends become visible. A transaction that
sees an append, or appends after it, reads after that append's commit point. One that does not see the append reads
before it. A transaction that returned before another was called commits before the other one reads. If these
constraints form a cycle, no such points exist and the history violates snapshot isolation. A lost append and a stale
read are examples of such cycles. With `serializable`, the two points coincide.
"""

import json
from collections.abc import Hashable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from nokv.testing.histories.graph import cycle
from nokv.testing.histories.records import Finding, Record, malformed, needed, said


@dataclass(slots=True)
class _Transaction:
    record: Record
    reads: dict[Hashable, list[Any]] = field(default_factory=dict)
    """For each list, the appends of other transactions that the first read saw."""
    appends: dict[Hashable, list[Any]] = field(default_factory=dict)


def check(records: list[Record], *, serializable: bool = False) -> Finding | None:
    """Return the first anomaly in the history, or None if it has none."""
    writers: dict[tuple[Hashable, Any], Record] = {}
    transactions = []
    for record in records:
        transaction = _Transaction(record)
        transactions.append(transaction)
        for kind, key, value in _operations(record):
            if kind == "append":
                first = writers.setdefault((key, value), record)
                if first is not record or value in transaction.appends.get(key, ()):
                    malformed(record, f"{json.dumps(value)} is appended to {json.dumps(key)} in line {first.line}, too")
                transaction.appends.setdefault(key, []).append(value)
    for transaction in transactions:
        if transaction.record.ret is not None and not transaction.record.failed:
            finding = _read(transaction, writers)
            if finding is not None:
                return finding
    orders, finding = _orders(transactions)
    return finding if finding is not None else _cycle(transactions, orders, writers, serializable)


def _operations(record: Record) -> list[tuple[str, Hashable, Any]]:
    """Return the operations of a record as (kind, key, value), after checking their form."""
    operations = needed(record, "txn")
    if not isinstance(operations, list):
        malformed(record, '"txn" is a list of ["append", key, value] and ["r", key, list]')
    for operation in operations:
        if not (isinstance(operation, list) and len(operation) == 3 and operation[0] in ("append", "r")):
            malformed(record, f'{json.dumps(operation)} is neither ["append", key, value] nor ["r", key, list]')
        kind, key, value = operation
        if not isinstance(key, (str, int)) or (kind == "append" and isinstance(value, (list, dict))):
            malformed(record, f"{json.dumps(operation)}: keys are texts or numbers, and so are values")
        seen = value if kind == "r" and value is not None else []
        if not isinstance(seen, list) or any(isinstance(item, (list, dict)) for item in seen):
            malformed(record, f"{json.dumps(operation)}: what was read is a list of texts and numbers, or null")
    return [(kind, key, value) for kind, key, value in operations]


def _read(transaction: _Transaction, writers: dict[tuple[Hashable, Any], Record]) -> Finding | None:
    """Record the transaction's reads, and return an anomaly that they show without regard to other reads, or None."""
    record = transaction.record
    own: dict[Hashable, list[Any]] = {}
    for kind, key, value in _operations(record):
        if kind == "append":
            own.setdefault(key, []).append(value)
            continue
        seen = value or []
        mine = own.get(key, [])
        name = json.dumps(key)
        if mine and seen[-len(mine) :] != mine:
            return Finding(record.line, f"the transaction does not see its own append to {name}", [said(record)])
        others = seen[: len(seen) - len(mine)]
        if transaction.reads.setdefault(key, others) != others:
            return Finding(record.line, f"the transaction reads two states of {name}", [said(record)])
        if len(set(others)) < len(others):
            twice = next(each for each in others if others.count(each) > 1)
            return Finding(record.line, f"{json.dumps(twice)} is there twice in {name}", [said(record)])
        for each in others:
            writer = writers.get((key, each))
            if writer is None:
                return Finding(record.line, f"{json.dumps(each)} was never appended to {name}", [said(record)])
            if writer.failed:
                what = f"{json.dumps(each)} is in {name}, and its transaction failed"
                return Finding(record.line, what, [said(writer), said(record)])
    return None


def _orders(transactions: list[_Transaction]) -> tuple[dict[Hashable, list[Any]], Finding | None]:
    """Return the longest state of each list that was read, and a finding if another read is not a prefix of it."""
    longest: dict[Hashable, tuple[list[Any], Record]] = {}
    for transaction in transactions:
        for key, seen in transaction.reads.items():
            known, who = longest.get(key, ([], transaction.record))
            shorter, longer = sorted((seen, known), key=len)
            if longer[: len(shorter)] != shorter:
                what = f"{json.dumps(key)} was read in two orders: neither list is the beginning of the other"
                line = max(transaction.record.line, who.line)
                return {}, Finding(line, what, [said(who), said(transaction.record)])
            if len(seen) > len(known) or key not in longest:
                longest[key] = seen, transaction.record
    return {key: seen for key, (seen, _) in longest.items()}, None


def _cycle(
    transactions: list[_Transaction],
    orders: dict[Hashable, list[Any]],
    writers: dict[tuple[Hashable, Any], Record],
    serializable: bool,
) -> Finding | None:
    """Build the dependency graph, and return a finding if it has a cycle.

    Nodes 2n and 2n + 1 are the read point and the commit point of transaction n. Later nodes are points in real time.
    `edges[a][b]` says in words why node a precedes node b. It is empty within a transaction and for real time.
    """
    # A transaction without an answer counts as committed if another one has seen an append of it.
    positions = {key: {value: index for index, value in enumerate(order)} for key, order in orders.items()}
    committed = [
        t for t in transactions if not t.record.failed and (t.record.ret is not None or _was_seen(t, positions))
    ]
    number = {id(each.record): index for index, each in enumerate(committed)}
    edges: list[dict[int, str]] = [{} for _ in range(2 * len(committed))]
    for index in range(len(committed)):
        edges[_read_point(index)][_commit_point(index)] = ""

    def after(first: int, second: int, why: str) -> None:
        """Add the constraint that `first` commits before `second` reads."""
        if first != second:
            edges[_commit_point(first)].setdefault(_read_point(second), why)

    # 1. The appends to a list are ordered as the longest read shows them, and those that no read has seen follow.
    unseen: dict[Hashable, list[int]] = {}
    for index, transaction in enumerate(committed):
        for key, values in transaction.appends.items():
            known = positions.get(key, {})
            if any(value not in known for value in values):
                unseen.setdefault(key, []).append(index)
    for key, order in orders.items():
        chain = [number[id(writers[key, value])] for value in order]
        for first, second in pairwise(chain):
            after(first, second, f"appended to {json.dumps(key)} before")
        if chain:
            for index in unseen.get(key, ()):
                after(chain[-1], index, f"appended to {json.dumps(key)} before")

    # 2. A read follows the last append that it has seen, and precedes the next.
    for index, transaction in enumerate(committed):
        for key, seen in transaction.reads.items():
            order = orders[key]
            if seen:
                after(number[id(writers[key, seen[-1]])], index, f"appended {json.dumps(seen[-1])}, which was read by")
            end = positions[key][seen[-1]] + 1 if seen else 0
            following = [number[id(writers[key, order[end]])]] if end < len(order) else unseen.get(key, ())
            for other in following:
                why = f"read {json.dumps(key)} without the append of"
                if serializable:
                    after(index, other, why)
                elif other != index:
                    edges[_read_point(index)].setdefault(_commit_point(other), why)

    # 3. A transaction precedes those that were called after its return.
    _add_time(committed, edges)
    nodes = cycle(edges)
    return None if nodes is None else _explained(committed, edges, nodes, serializable)


def _read_point(index: int) -> int:
    return 2 * index


def _commit_point(index: int) -> int:
    return 2 * index + 1


def _was_seen(transaction: _Transaction, positions: dict[Hashable, dict[Any, int]]) -> bool:
    return any(value in positions.get(key, {}) for key, values in transaction.appends.items() for value in values)


def _add_time(committed: list[_Transaction], edges: list[dict[int, str]]) -> None:
    """Add the real-time order with few edges, by using a chain of nodes that has one for each return."""
    events = [(each.record.call, False, index) for index, each in enumerate(committed)]
    events += [(each.record.ret, True, index) for index, each in enumerate(committed) if each.record.ret is not None]
    last_return: int | None = None  # the node of the latest return so far
    for _time, is_return, index in sorted(events):  # at equal times calls come first, so both overlap
        if is_return:
            node = len(edges)
            edges.append({})
            if last_return is not None:
                edges[last_return][node] = ""
            edges[_commit_point(index)].setdefault(node, "")
            last_return = node
        elif last_return is not None:
            edges[last_return].setdefault(_read_point(index), "")


def _explained(
    committed: list[_Transaction], edges: list[dict[int, str]], nodes: list[int], serializable: bool
) -> Finding:
    """Describe a cycle in words: each of its transactions, and why it precedes the next."""
    parts: list[str] = []
    records: list[Record] = []
    for node, following in pairwise([*nodes, nodes[0]]):
        if node >= 2 * len(committed):
            continue  # a point in real time
        record = committed[node // 2].record
        records.append(record)
        if following // 2 != node // 2:  # An edge between the two points of one transaction needs no words.
            parts.append(f"line {record.line} {edges[node][following] or 'returned before the call of'}")
    verdict = "not serializable" if serializable else "no snapshot isolation"
    near = {record.line: said(record) for record in records}
    return Finding(max(near), f"{verdict}: {', '.join(parts)} line {records[0].line}", sorted(near.values()))
