"""The model `bank`: accounts, transfers between them, and reads that see all accounts at one instant.

    {"call": 0, "return": 1, "op": "open", "accounts": {"a": 100, "b": 100}}
    {"process": 1, "call": 10, "return": 14, "op": "transfer", "from": "a", "to": "b", "amount": 30}
    {"process": 2, "call": 12, "return": 19, "op": "read", "accounts": {"a": 70, "b": 130}}

Each read must show the total that the accounts were opened with. Each balance must include every transfer that returned
before the read was called. It may differ from that only by transfers that overlapped the read or were never answered. A
transfer that was lost or applied twice is therefore found by the next read that overlaps few others.
"""

from bisect import bisect_left, bisect_right
from functools import cached_property
from itertools import accumulate
from typing import Any

from nokv.testing.histories.records import Finding, Record, around, is_number, malformed, needed


def check(records: list[Record]) -> Finding | None:
    """Return the earliest read that shows an impossible balance, or None if there is none."""
    if not records:
        return None

    # 1. Sort the records by their kind.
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
        malformed(records[0], 'no line says {"op": "open", "accounts": {...}}')

    # 2. Book each transfer on its two accounts.
    accounts = _accounts(opened)
    flows = {name: _Flow(amount) for name, amount in accounts.items()}
    for transfer in transfers:
        for side, sign in (("from", -1), ("to", 1)):
            if transfer.fields[side] not in flows:
                malformed(transfer, f"account {transfer.fields[side]!r} was never opened")
            flows[transfer.fields[side]].add(transfer, sign * transfer.fields["amount"])

    # 3. Check the reads, in the order of their returns.
    for read in sorted(reads, key=lambda record: record.ret or 0.0):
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


class _Totals:
    """Amounts at points in time, as prefix sums so that a read can be checked quickly. Add all before the first sum."""

    def __init__(self) -> None:
        self.events: list[tuple[float, float]] = []  # (time, amount)

    @cached_property
    def _index(self) -> tuple[list[float], list[float]]:
        self.events.sort()
        return [time for time, _ in self.events], [0, *accumulate(amount for _, amount in self.events)]

    def until(self, time: float, *, inclusive: bool) -> float:
        times, sums = self._index
        return sums[bisect_right(times, time) if inclusive else bisect_left(times, time)]


class _Flow:
    """The transfers of one account. Debits have negative amounts."""

    def __init__(self, opening: float) -> None:
        self.opening = opening
        self._debits_called, self._debits_returned = _Totals(), _Totals()
        self._credits_called, self._credits_returned = _Totals(), _Totals()

    def add(self, transfer: Record, amount: float) -> None:
        called = self._credits_called if amount > 0 else self._debits_called
        returned = self._credits_returned if amount > 0 else self._debits_returned
        called.events.append((transfer.call, amount))
        if transfer.ret is not None:
            returned.events.append((transfer.ret, amount))

    def between(self, read: Record) -> tuple[float, float]:
        """Return the lowest and the highest balance that this read may show.

        It may see each transfer that was called until its return, and must see each that returned before its call.
        """
        assert read.ret is not None
        possible_debits = self._debits_called.until(read.ret, inclusive=True)
        possible_credits = self._credits_called.until(read.ret, inclusive=True)
        certain_debits = self._debits_returned.until(read.call, inclusive=False)
        certain_credits = self._credits_returned.until(read.call, inclusive=False)
        return self.opening + possible_debits + certain_credits, self.opening + certain_debits + possible_credits


def _wrong(balances: dict[str, Any], total: float, flows: dict[str, _Flow], read: Record) -> str:
    """Return why the balances of this read are impossible, or "" if they are possible."""
    if missing := [name for name in flows if name not in balances]:
        return f"the read does not show account {missing[0]!r}"
    if (held := sum(balances.values())) != total:
        return f"the accounts hold {held:,}, and were opened with {total:,}"
    for name, flow in flows.items():
        least, most = flow.between(read)
        if not least <= balances[name] <= most:
            span = f"{least:,}" if least == most else f"{least:,} to {most:,}"
            return f"account {name!r} holds {balances[name]:,}; with all transfers until then it holds {span}"
    return ""
