"""A typical program. `make lint` checks it with mypy and pyright, and tests run it on a directory and a cluster."""

import json
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, timedelta
from typing import Any, assert_type
from uuid import UUID

import nokv
import nokv.aio
from nokv.api import AsyncStore, AsyncTransaction, Store, Transaction
from nokv.client import AsyncClusterClient


@dataclass(frozen=True)
class Order:
    item: str
    cents: int
    placed: datetime
    paid: bool = False


NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)


def shop(db: Store) -> None:
    orders = db.family("orders", create=True).typed(key=(str, int), value=Order)
    takings = db.family("takings", create=True).typed(key=date, value=int)
    orders.put_many({("ada", 10): Order("tea", 450, NOON), ("ada", 9): Order("ink", 200, NOON)})
    orders.put(("adam", 1), Order("pen", 100, NOON), ttl=timedelta(days=1))

    def pay(txn: Transaction) -> int:
        mine, total = orders.within(txn), 0
        for key, order in mine.scan(prefix=("ada",)):
            mine[key] = replace(order, paid=True)
            total += order.cents
        takings.within(txn)[NOON.date()] = takings.within(txn).get(NOON.date(), 0) + total
        return total

    with db.snapshot() as before:
        assert db.run(pay) == 650
        assert not assert_type(orders.within(before)["ada", 9], Order).paid
        assert_type(before.typed(key=(UUID, float, bytes), value=str), nokv.Typed[tuple[UUID, float, bytes], str])
    assert assert_type(list(orders), list[tuple[str, int]]) == [("ada", 9), ("ada", 10), ("adam", 1)]
    assert [order.paid for order in orders.values()] == [True, True, False]
    assert assert_type(takings.pop(date(2026, 3, 1)), int) == 650
    with db.write_batch() as batch:
        orders.within(batch).delete_range(prefix=("ada",))
    with db.transaction() as txn:
        assert txn.typed(key=(str, int), value=Order).family("orders").popitem()[0] == ("adam", 1)
    assert not len(orders) and not db.count()

    people = db.typed(key=str, value=json)
    people["Ada"] = {"born": 1815}
    assert assert_type(people.pop("Ada"), Any)["born"] == 1815


def declared_shop(db: Store) -> None:
    indexes = {"item": "item", "time": nokv.Index("placed", unique=True)}
    orders = assert_type(db.declare("declared", key=int, value=Order, indexes=indexes), nokv.Typed[int, Order])
    number = assert_type(orders.add(Order("tea", 450, NOON)), int)
    assert assert_type(orders.patch(number, paid=True), Order).paid
    assert assert_type(list(orders.index("item").scan(prefix="tea", values=False)), list[int]) == [number]
    assert assert_type(orders.index("time").find(NOON), tuple[int, Order] | None) == (number, orders[number])
    assert assert_type(orders.summary("cents", by="item"), dict[Any, nokv.Summary])["tea"].sum == 450
    db.drop_family("declared")


async def async_declared_shop(db: AsyncStore) -> None:
    orders = await db.declare("declared", key=("item", "placed"), value=Order, indexes={"cents": "cents"})
    await orders.add(Order("tea", 450, NOON))
    assert assert_type(await orders.index("cents").scan(keys=False), list[Order]) == [Order("tea", 450, NOON)]
    assert assert_type(await orders.summary("cents"), nokv.Summary).max == 450
    await db.drop_family("declared")


async def async_shop(db: AsyncStore) -> None:
    orders = (await db.family("orders", create=True)).typed(key=(str, int), value=Order)
    await orders.put_many([(("ada", 10), Order("tea", 450, NOON)), (("adam", 1), Order("pen", 100, NOON))])

    async def pay(txn: AsyncTransaction) -> None:
        mine = orders.within(txn)
        async for key, order in mine.scan(prefix=("ada",)):
            mine.put(key, replace(order, paid=True))
        assert (await mine.pop(("adam", 1))).item == "pen"

    async with db.snapshot() as before:
        await db.run(pay)
        assert await orders.within(before).count() == 2
    assert assert_type(await orders.get(("ada", 10)), Order | None) == Order("tea", 450, NOON, paid=True)
    async with db.write_batch() as batch:
        orders.within(batch).delete(("ada", 10))
    assert [key async for key in orders] == [] and not await db.count()


async def every_store_fits(path: str) -> None:
    """This is only checked, not run. Both checkers report an `ignore` that is not needed."""
    shop(nokv.open(path))
    shop(nokv.connect(path))
    await async_shop(await nokv.aio.open(path))
    await async_shop(AsyncClusterClient(path))
    orders = nokv.connect(path).typed(key=(str, int), value=Order)
    orders["ada", "1"] = Order("tea", 1, NOON)  # type: ignore[index]
    orders["ada", 1] = "tea"  # type: ignore[assignment]
    assert_type(nokv.open(path).transaction().typed(key=int, value=list[str]), nokv.Typed[int, list[str]])
