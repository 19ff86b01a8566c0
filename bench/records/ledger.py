"""The books of a payment service beside SQLite: python -m bench.records.ledger [--size 10]

There are 2,000 accounts and 100,000 payments, as pydantic models. A payment has a unique reference, so that a repeated
request is not booked twice. Both stores return validated models.
"""

import random
import sqlite3
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import batched
from typing import Any

from pydantic import BaseModel

import nokv
from bench.harness import contest
from bench.harness.contest import Contest, Step
from bench.harness.sqlite import Sqlite

ACCOUNTS, PAYMENTS, CALLS = 2000, 100_000, 2000
START = datetime(2026, 1, 1, tzinfo=UTC)
CATEGORIES = ("food", "rent", "travel", "health", "books", "power", "fees", "gifts")


class Payment(BaseModel):
    id: int
    reference: str
    account: int
    at: datetime
    cents: int
    category: str
    state: str
    note: str


def make_payments(count: int, accounts: int) -> list[Payment]:
    """Return payments in the order of their times. The last two in a hundred are still pending."""
    rng = random.Random(1)
    words = ["".join(rng.choices("etaoinshrdlu", k=rng.randint(3, 9))) for _ in range(3000)]
    return [
        Payment(
            id=number + 1,
            reference=f"{rng.getrandbits(96):024x}",
            account=int(accounts * rng.random() ** 2),
            at=START + timedelta(minutes=number),
            cents=rng.randrange(100, 50_000),
            category=rng.choice(CATEGORIES),
            state="settled" if number < 0.98 * count else "pending",
            note=" ".join(rng.choices(words, k=5)),
        )
        for number in range(count)
    ]


class NokvLedger:
    def __init__(self, path: str) -> None:
        self.db = nokv.open(path)
        indexes = {
            "reference": nokv.Index("reference", unique=True),
            "statement": ("account", "at"),
            "state": "state",
        }
        self.payments = self.db.declare("payments", key="id", value=Payment, indexes=indexes)
        self.balances = self.db.declare("balances", key=int, value=int)
        self.references, self.statements, self.states = map(self.payments.index, indexes)

    def load(self, payments: tuple[Payment, ...]) -> None:
        self.payments.put_many({payment.id: payment for payment in payments})

    def book(self, payment: Payment) -> int | None:
        """Store a payment and return the new balance, or return None if it has been booked before."""

        def add(txn: nokv.Transaction) -> int:
            self.payments.within(txn).add(payment)
            return self.balances.within(txn).increment(payment.account, -payment.cents)

        try:
            return self.db.run(add)
        except nokv.Duplicate:
            return None

    def find(self, reference: str) -> Payment | None:
        found = self.references.find(reference)
        return found and found[1]

    def statement(self, account: int) -> list[Payment]:
        return list(self.statements.scan(prefix=account, reverse=True, limit=20, keys=False))

    def spent(self, start: datetime, end: datetime, account: int) -> Any:
        return self.statements.summary("cents", start=(account, start), end=(account, end)).sum

    def count_pending(self) -> int:
        return self.states.count(prefix="pending")

    def settle(self, number: int) -> Payment:
        return self.payments.patch(number, state="settled")

    def by_category(self) -> dict[str, int]:
        return {category: one.sum for category, one in self.payments.summary("cents", by="category").items()}

    def search(self, word: str) -> list[int]:
        return [number for number, note in self.payments.scan(fields="note") if word in note]

    def archive(self, end: int) -> None:
        self.payments.delete_range(end=end)

    def close(self) -> None:
        self.db.close()


class SqliteLedger(Sqlite):
    schema = """
        create table payments (
            id integer primary key, reference text unique, account int, at text, cents int, category text, state text,
            note text
        ) strict;
        create index statement on payments (account, at);
        create index state on payments (state);
        create table balances (account integer primary key, cents int) strict;
    """
    _INSERT = "insert into payments values (?, ?, ?, ?, ?, ?, ?, ?)"

    @staticmethod
    def _row(one: Payment) -> tuple[object, ...]:
        return one.id, one.reference, one.account, one.at.isoformat(), one.cents, one.category, one.state, one.note

    def _select(self, query: str, *parameters: object) -> list[Payment]:
        return [
            Payment(
                id=number,
                reference=reference,
                account=account,
                at=at,
                cents=cents,
                category=kind,
                state=state,
                note=note,
            )
            for number, reference, account, at, cents, kind, state, note in self.db.execute(query, parameters)
        ]

    def load(self, payments: tuple[Payment, ...]) -> None:
        with self.transaction():
            self.db.executemany(self._INSERT, map(self._row, payments))

    def book(self, payment: Payment) -> Any:
        balance = """insert into balances values (?, ?)
            on conflict do update set cents = cents + excluded.cents returning cents"""
        try:
            with self.transaction():
                self.db.execute(self._INSERT, self._row(payment))
                return self.column(balance, payment.account, -payment.cents)[0]
        except sqlite3.IntegrityError:
            return None

    def find(self, reference: str) -> Payment | None:
        return next(iter(self._select("select * from payments where reference = ?", reference)), None)

    def statement(self, account: int) -> list[Payment]:
        return self._select("select * from payments where account = ? order by at desc limit 20", account)

    def spent(self, start: datetime, end: datetime, account: int) -> Any:
        query = "select total(cents) from payments where account = ? and at >= ? and at < ?"
        return self.column(query, account, start.isoformat(), end.isoformat())[0]

    def count_pending(self) -> Any:
        return self.column("select count(*) from payments where state = 'pending'")[0]

    def settle(self, number: int) -> Payment:
        return self._select("update payments set state = 'settled' where id = ? returning *", number)[0]

    def by_category(self) -> dict[str, int]:
        return dict(self.db.execute("select category, sum(cents) from payments group by 1"))

    def search(self, word: str) -> list[int]:
        return self.column("select id from payments where instr(note, ?)", word)

    def archive(self, end: int) -> None:
        self.db.execute("delete from payments where id < ?", (end,))


def program(payments: list[Payment], store: NokvLedger | SqliteLedger) -> Iterator[Step]:
    history, new = payments[:-CALLS], payments[-CALLS:]
    some = random.Random(1).sample(history, CALLS)
    accounts, tenth = [payment.account for payment in some], len(history) // 10
    repeated = [payment.model_copy(update={"id": payment.id + CALLS}) for payment in new[:200]]
    in_january = partial(store.spent, START, START + timedelta(days=31))
    yield Step("import a payment", len(history), lambda: list(map(store.load, batched(history, 1000, strict=False))))
    yield Step("book a payment", CALLS, lambda: list(map(store.book, new)))
    yield Step("refuse a repeated payment", len(repeated), lambda: list(map(store.book, repeated)))
    yield Step("find by reference", CALLS, lambda: [store.find(payment.reference) for payment in some])
    yield Step("the last 20 of an account", CALLS, lambda: list(map(store.statement, accounts)))
    yield Step("an account's sum in a month", CALLS, lambda: list(map(in_january, accounts)))
    yield Step("count the pending payments", 100, lambda: [store.count_pending() for _ in range(100)])
    yield Step("settle a payment", CALLS, lambda: [store.settle(payment.id) for payment in new])
    yield Step("sums by category", 1, store.by_category)
    yield Step("search the notes, without an index", 1, lambda: store.search(some[0].note.split()[0]))
    yield Step("archive an old payment", tenth, lambda: store.archive(tenth))


def measure(found: Contest, size: float, rounds: int) -> None:
    payments = make_payments(int(PAYMENTS * size), int(ACCOUNTS * size))
    for _ in range(rounds):
        found.run(partial(program, payments), [NokvLedger, SqliteLedger])


if __name__ == "__main__":
    contest.main(__doc__, "ledger", measure, rounds=3)
