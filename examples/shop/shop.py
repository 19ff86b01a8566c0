"""The records of a small shop, and all that is done with them. Nothing here depends on the kind of store."""

import random
from collections import Counter
from functools import partial
from uuid import UUID

from pydantic import BaseModel, Field

import nokv

CHOICES = 100
"""A worker takes any of the first so many jobs, and adds to any of so many shares. Workers then rarely meet."""


class Order(BaseModel):
    customer: str = Field(max_length=200)
    item: str = Field(max_length=200)
    cents: int = Field(ge=0, le=1_000_000_000)


class Shop:
    def __init__(self, db: nokv.api.Store) -> None:
        self.db = db
        self.orders = db.family("orders", create=True).typed(key=UUID, value=Order)
        self.by_customer = db.family("by_customer", create=True).typed(key=(str, UUID), value=bytes)
        self.unbilled = db.family("unbilled", create=True).typed(key=UUID, value=Order)  # the queue of jobs
        self.takings = db.family("takings", create=True).typed(key=(str, int), value=int)  # cents by item and share

    def place(self, number: UUID, order: Order) -> None:
        """Store an order with its index entry and its job. Placing it again changes nothing."""

        def change(txn: nokv.api.Transaction) -> None:
            if number not in self.orders.within(txn):
                self.orders.within(txn)[number] = order
                self.by_customer.within(txn)[order.customer, number] = b""
                self.unbilled.within(txn)[number] = order

        self.db.run(change)

    def hand_over(self, number: UUID, customer: str) -> None:
        """Give an order to another customer, and move its index entry. Raise NotFound if there is no such order."""

        def change(txn: nokv.api.Transaction) -> None:
            order = self.orders.within(txn)[number]
            self.by_customer.within(txn).delete((order.customer, number))
            self.by_customer.within(txn)[customer, number] = b""
            self.orders.within(txn)[number] = order.model_copy(update={"customer": customer})

        self.db.run(change)

    def orders_of(self, customer: str) -> dict[UUID, Order | None]:
        """Return a customer's orders. The index and the records are read from one snapshot, so they agree."""
        with self.db.snapshot() as snapshot:
            numbers = [number for (_, number), _ in self.by_customer.within(snapshot).scan(prefix=(customer,))]
            return dict(zip(numbers, self.orders.within(snapshot).get_many(numbers), strict=True))

    def bill_one(self) -> bool:
        """Do one job, and return False if there is none. The job goes in the transaction that has its effect."""

        def bill(number: UUID, txn: nokv.api.Transaction) -> bool:
            order = self.unbilled.within(txn).pop(number, None)
            if order is None:
                return False  # Another worker was faster.
            takings, share = self.takings.within(txn), (order.item, random.randrange(CHOICES))
            takings[share] = takings.get(share, 0) + order.cents
            return True

        # The scan is outside the transaction, which would otherwise conflict with every change of these jobs.
        while numbers := list(self.unbilled.scan(limit=CHOICES, values=False)):
            if self.db.run(partial(bill, random.choice(numbers))):
                return True
        return False

    def cents_by_item(self) -> Counter[str]:
        """Return the takings, with the shares of each item added up."""
        totals: Counter[str] = Counter()
        for (item, _), cents in self.takings.items():
            totals[item] += cents
        return totals
