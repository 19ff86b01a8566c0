"""Times the calls on families without a declaration, and prints their microseconds of processor time as JSON.

bench.records.declarations starts this file with two releases, so it imports nothing else of `bench`. A release that can
declare a family first does so in the same database.
"""

import asyncio
import gc
import json
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import nokv

SCAN_ROWS = 20
PART = 500


@dataclass
class Order:
    id: int
    customer: str
    cents: int
    items: list[str]


def make_orders(count: int) -> list[Order]:
    return [Order(number, f"customer{number % 977}", number * 7 % 9973, ["tea", "milk"]) for number in range(count)]


def timed(work: Callable[[], object], count: int) -> float:
    """Return the microseconds that the calling thread spends on each of the `count` operations of `work`."""
    gc.collect()
    gc.disable()
    began = time.thread_time()
    work()
    seconds = time.thread_time() - began
    gc.enable()
    return seconds / count * 1e6


def fastest(work: Callable[[list[Order]], object], orders: list[Order]) -> float:
    """Give `work` the orders in parts, and return the microseconds for each order of the part that was fastest."""
    parts = (orders[first : first + PART] for first in range(0, len(orders), PART))
    gc.freeze()  # so that the collection before each part is short
    return min(timed(partial(work, part), len(part)) for part in parts)


def blocking_times(db: Any, orders: list[Order]) -> dict[str, float]:
    if hasattr(db, "declare"):
        db.declare("declared", key="id", value=Order, indexes={"customer": "customer"})
    raw, view = db.family("raw", create=True), db.family("orders", create=True).typed(key=int, value=Order)
    keys = [b"%08d" % order.id for order in orders]

    def rewrite(order: Order) -> None:
        with db.transaction() as txn:
            inside = view.within(txn)
            inside.put(order.id, inside.get(order.id))

    steps: dict[str, Callable[[list[Order]], object]] = {
        "bytes: put": lambda part: [raw.put(keys[order.id], b"value") for order in part],
        "bytes: get": lambda part: [raw.get(keys[order.id]) for order in part],
        "view: put": lambda part: [view.put(order.id, order) for order in part],
        "view: get": lambda part: [view.get(order.id) for order in part],
        "view: scan of 20": lambda part: [len(list(view.scan(order.id, limit=SCAN_ROWS))) for order in part],
        "view: get and put in a transaction": lambda part: list(map(rewrite, part)),
        "view: pop": lambda part: [view.pop(order.id) for order in part],
    }
    return {name: fastest(work, orders) for name, work in steps.items()}


def asyncio_times(runner: asyncio.Runner, db: Any, orders: list[Order]) -> dict[str, float]:
    view = runner.run(db.family("orders", create=True)).typed(key=int, value=Order)

    async def put(part: list[Order]) -> None:
        for order in part:
            await view.put(order.id, order)

    async def get(part: list[Order]) -> None:
        for order in part:
            await view.get(order.id)

    async def scan(part: list[Order]) -> None:
        for order in part:
            async for _ in view.scan(order.id, limit=SCAN_ROWS):
                pass

    async def rewrite(part: list[Order]) -> None:
        for order in part:
            async with db.transaction() as txn:
                inside = view.within(txn)
                inside.put(order.id, await inside.get(order.id))

    def run(work: Callable[[list[Order]], Any], part: list[Order]) -> None:
        runner.run(work(part))

    steps = {"put": put, "get": get, "scan of 20": scan, "get and put in a transaction": rewrite}
    return {f"asyncio: {name}": fastest(partial(run, work), orders) for name, work in steps.items()}


async def _opened(path: str) -> Any:
    return await nokv.aio.open(path)


def main(count: int) -> None:
    orders = make_orders(count)
    with tempfile.TemporaryDirectory() as folder, asyncio.Runner() as runner:
        with nokv.open(folder) as db:
            times = blocking_times(db, orders)
        opened = runner.run(_opened(folder))
        times |= asyncio_times(runner, opened, orders)
        runner.run(opened.close())
    print(json.dumps(times))


if __name__ == "__main__":
    main(int(sys.argv[1]))
