"""The model `bank`: accounts, transfers between them, and reads that see all accounts at one instant.

    {"call": 0, "return": 1, "op": "open", "accounts": {"a": 100, "b": 100}}
    {"process": 1, "call": 10, "return": 14, "op": "transfer", "from": "a", "to": "b", "amount": 30}
    {"process": 2, "call": 12, "return": 19, "op": "read", "accounts": {"a": 70, "b": 130}}

Each read must show the total that the accounts were opened with. Each balance must include every transfer that returned
before the read was called. It may differ from that only by transfers that overlapped the read or were never answered. A
transfer that was lost or applied twice is therefore found by the next read that overlaps few others.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import accumulate
from typing import Any

from nokv.histories.records import Finding, Record, around, is_number, malformed, needed

__all__ = ["check"]


def check(records: list[Record]) -> Finding | None:
    opened: Record | None = None
    transfers: list[Record] = []
    reads: list[Record] = []
    for record in records:
        match needed(record, "op"):
            case "open" if opened is None:
                opened = record
            case "open":
                malformed(record, f"the accounts were opened in line {opened.line if opened else 0} already")
            case "transfer":
                _check_transfer(record)
                if not record.failed:
                    transfers.append(record)
            case "read":
                if record.ret is not None and not record.failed:
                    reads.append(record)
            case other:
                malformed(record, f'"op" is open, transfer or read, not {other!r}')
    if opened is None:
        malformed(records[0], 'no line says {"op": "open", "accounts": {...}}') if records else None
        return None
    accounts = _accounts(opened)
    flows = {name: _Flow(amount) for name, amount in accounts.items()}
    for transfer in transfers:
        for side, sign in (("from", -1), ("to", 1)):
            if transfer.fields[side] not in flows:
                malformed(transfer, f"account {transfer.fields[side]!r} was never opened")
            flows[transfer.fields[side]].add(transfer, sign * transfer.fields["amount"])
    for flow in flows.values():
        flow.close()
    for read in sorted(reads, key=lambda each: each.ret or 0.0):
        why = _wrong(_accounts(read), sum(accounts.values()), flows, read)
        if why:
            return Finding(read.line, why, around(records, read))
    return None


def _accounts(record: Record) -> dict[str, Any]:
    accounts = needed(record, "accounts")
    if not isinstance(accounts, dict) or not all(map(is_number, accounts.values())):
        malformed(record, '"accounts" is an object of names and amounts')
    return accounts


def _check_transfer(record: Record) -> None:
    if not is_number(needed(record, "amount")):
        malformed(record, '"amount" is a number')
    if not isinstance(needed(record, "from"), str) or not isinstance(needed(record, "to"), str):
        malformed(record, '"from" and "to" are names of accounts')


class _Flow:
    """The transfers of one account, as prefix sums over time so that a read can be checked quickly."""

    def __init__(self, opening: float) -> None:
        self.opening = opening
        self._calls: tuple[list[tuple[float, float]], list[tuple[float, float]]] = ([], [])  # (out, in)
        self._returns: tuple[list[tuple[float, float]], list[tuple[float, float]]] = ([], [])
        self._sums: list[tuple[list[float], list[float]]] = []

    def add(self, transfer: Record, amount: float) -> None:
        gets = amount > 0
        self._calls[gets].append((transfer.call, amount))
        if transfer.ret is not None:
            self._returns[gets].append((transfer.ret, amount))

    def close(self) -> None:
        for events in (*self._calls, *self._returns):
            events.sort()
            self._sums.append(([time for time, _ in events], [0, *accumulate(amount for _, amount in events)]))

    def between(self, read: Record) -> tuple[float, float]:
        """Return the lowest and the highest balance that this read may show."""
        assert read.ret is not None
        lost_called, got_called = (sums[bisect_right(times, read.ret)] for times, sums in self._sums[:2])
        lost_surely, got_surely = (sums[bisect_left(times, read.call)] for times, sums in self._sums[2:])
        return self.opening + lost_called + got_surely, self.opening + lost_surely + got_called


def _wrong(found: dict[str, Any], total: float, flows: dict[str, _Flow], read: Record) -> str:
    if missing := [name for name in flows if name not in found]:
        return f"the read does not show account {missing[0]!r}"
    if (held := sum(found.values())) != total:
        return f"the accounts hold {held:,}, and were opened with {total:,}"
    for name, flow in flows.items():
        least, most = flow.between(read)
        if not least <= found[name] <= most:
            span = f"{least:,}" if least == most else f"{least:,} to {most:,}"
            return f"account {name!r} holds {found[name]:,}; with all transfers until then it holds {span}"
    return ""
