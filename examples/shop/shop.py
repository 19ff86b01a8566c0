"""The records of a small shop, and all that is done with them. Nothing here depends on the kind of store."""

import random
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
        self.orders = db.declare("orders", key=UUID, value=Order, indexes={"customer": "customer"})
        self.unbilled = db.declare("unbilled", key=UUID, value=Order)  # the queue of jobs
        self.takings = db.declare("takings", key=(str, int), value=int)  # cents by item and share

    def place(self, number: UUID, order: Order) -> None:
        """Store an order with its job. Placing it again changes nothing."""

        def change(txn: nokv.api.Transaction) -> None:
            if number not in self.orders.within(txn):
                self.orders.within(txn)[number] = order
                self.unbilled.within(txn)[number] = order

        self.db.run(change)

    def hand_over(self, number: UUID, customer: str) -> None:
        """Give an order to another customer. Raise NotFound if there is no such order."""
        self.orders.patch(number, customer=customer)

    def orders_of(self, customer: str) -> dict[UUID, Order]:
        return dict(self.orders.index("customer").scan(prefix=(customer,)))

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

    def cents_by_item(self) -> dict[str, int]:
        """Return the takings, with the shares of each item added up."""
        return {item: shares.sum for item, shares in self.takings.summary(by="key.0").items()}
