"""Compare single calls of each interface with LMDB and SQLite: python -m bench.engine.interfaces [--size 10]

The stores hold 200,000 orders, 20 for each customer, and the calls pick random ones. No store syncs a write. The rivals
run the code that a user would write by hand, with `struct` for keys, and msgspec or pydantic for values. With asyncio
they are called directly, which is their fastest way, although it blocks the event loop while they wait for the disk.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import random
import sqlite3
import struct
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import lmdb
import msgspec
import pydantic

import nokv
import nokv.aio
from bench.harness import contest
from bench.harness.contest import Contest, Step

ORDERS, CALLS, ORDERS_PER_CUSTOMER = 200_000, 20_000, 20
NUMBER = struct.Struct(">Q")

Key = tuple[str, int]
Pair = tuple[bytes, bytes]


@dataclasses.dataclass
class Order:
    item: str
    cents: int
    tags: list[str]
    note: str | None = None


class OrderModel(pydantic.BaseModel):
    item: str
    cents: int
    tags: list[str]
    note: str | None = None


encode_order, decode_order = msgspec.json.Encoder().encode, msgspec.json.Decoder(Order).decode


def encode_key(key: Key) -> bytes:
    customer, number = key
    return customer.encode() + b"\0" + NUMBER.pack(number)


def decode_key(data: bytes) -> Key:
    return data[: -NUMBER.size - 1].decode(), NUMBER.unpack(data[-NUMBER.size :])[0]


def encode_rows(rows: Iterable[tuple[Key, Order]]) -> list[Pair]:
    return [(encode_key(key), encode_order(order)) for key, order in rows]


class Nokv:
    """Each method of `Rival`, as a method of one of NoKV's handles."""

    def __init__(self, loop: asyncio.AbstractEventLoop, path: str) -> None:
        self._loop = loop
        self._db = db = nokv.open(f"{path}-plain", families=["orders", "texts", "counters"])
        self._shared = shared = nokv.open(f"{path}-shared", shared=True)
        self._aio = loop.run_until_complete(nokv.aio.open(f"{path}-aio"))
        self._orders = orders = db.family("orders").typed(key=(str, int), value=Order)
        models = db.family("orders").typed(key=(str, int), value=OrderModel)
        texts = db.family("texts").typed(key=str, value=str)
        self.get, self.put, self.increment = db.get, db.put, db.family("counters").increment
        self.shared_get, self.shared_put, self.shared_increment = shared.get, shared.put, shared.increment
        self.get_text, self.put_text = texts.get, texts.put
        self.get_order, self.put_order, self.put_orders = orders.get, orders.put, orders.put_many
        self.get_model, self.put_model = models.get, models.put
        self.async_get, self.async_put = self._aio.get, self._aio.put
        self.all_orders = orders.scan

    def load(self, rows: list[tuple[Key, Order]], pairs: list[Pair]) -> None:
        self._orders.put_many(rows)
        self._db.put_many(pairs)
        self._shared.put_many(pairs)
        self._loop.run_until_complete(self._aio.put_many(pairs))

    def count(self, prefix: bytes) -> int:
        return self._db.count(prefix=prefix)

    def orders_of(self, customer: str) -> list[tuple[Key, Order]]:
        return list(self._orders.scan(prefix=(customer,)))

    def rewrite(self, key: Key) -> None:
        with self._db.transaction() as txn:
            orders = self._orders.within(txn)
            orders[key] = orders[key]

    async def async_scan(self, prefix: bytes) -> list[Pair]:
        return await self._aio.scan(prefix=prefix)

    def close(self) -> None:
        self._loop.run_until_complete(self._aio.close())
        self._shared.close()
        self._db.close()


class Rival:
    """The methods that a program builds on a store of bytes. Several processes can share each rival as it is."""

    get: Callable[[bytes], Any]
    put: Callable[[bytes, bytes], None]
    put_many: Callable[[list[Pair]], None]
    increment: Callable[[bytes], int]
    scan: Callable[[bytes], Iterable[Pair]]

    def __init__(self) -> None:
        self.shared_get, self.shared_put = self.get, self.put

    def load(self, _rows: object, pairs: list[Pair]) -> None:
        self.put_many(pairs)

    def shared_increment(self, key: bytes) -> int:
        return self.increment(key)

    def get_order(self, key: Key) -> Order:
        return decode_order(self.get(encode_key(key)))

    def put_order(self, key: Key, order: Order) -> None:
        self.put(encode_key(key), encode_order(order))

    def put_orders(self, rows: list[tuple[Key, Order]]) -> None:
        self.put_many(encode_rows(rows))

    def get_model(self, key: Key) -> OrderModel:
        return OrderModel.model_validate_json(self.get(encode_key(key)))

    def put_model(self, key: Key, model: OrderModel) -> None:
        self.put(encode_key(key), model.model_dump_json().encode())

    def orders_of(self, customer: str) -> list[tuple[Key, Order]]:
        return [(decode_key(key), decode_order(value)) for key, value in self.scan(customer.encode() + b"\0")]

    def all_orders(self) -> Iterator[tuple[Key, Order]]:
        return ((decode_key(key), decode_order(value)) for key, value in self.scan(b""))

    async def async_get(self, key: bytes) -> Any:
        return self.get(key)

    async def async_put(self, key: bytes, value: bytes) -> None:
        self.put(key, value)

    async def async_scan(self, prefix: bytes) -> list[Pair]:
        return list(self.scan(prefix))


class Lmdb(Rival):
    def __init__(self, path: str) -> None:
        super().__init__()
        self._env = lmdb.open(path, map_size=1 << 36, sync=False, writemap=True, max_dbs=3)
        self._orders, self._texts, self._counters = map(self._env.open_db, (b"orders", b"texts", b"counters"))

    def get(self, key: bytes) -> Any:
        with self._env.begin(self._orders) as txn:
            return txn.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        with self._env.begin(self._orders, write=True) as txn:
            txn.put(key, value)

    def put_many(self, pairs: list[Pair]) -> None:
        with self._env.begin(self._orders, write=True) as txn:
            txn.cursor().putmulti(pairs)

    def increment(self, key: bytes) -> int:
        with self._env.begin(self._counters, write=True) as txn:
            total = int(txn.get(key, b"0")) + 1
            txn.put(key, b"%d" % total)
        return total

    def scan(self, prefix: bytes) -> Iterator[Pair]:
        with self._env.begin(self._orders) as txn:
            cursor = txn.cursor()
            for pair in cursor if cursor.set_range(prefix) else ():
                if not pair[0].startswith(prefix):
                    return
                yield pair

    def count(self, prefix: bytes) -> int:
        with self._env.begin(self._orders) as txn:
            cursor = txn.cursor()
            keys = cursor.iternext(values=False) if cursor.set_range(prefix) else ()
            return sum(1 for _ in itertools.takewhile((prefix + b"\xff").__gt__, keys))

    def get_text(self, key: str) -> Any:
        with self._env.begin(self._texts) as txn:
            return txn.get(key.encode()).decode()

    def put_text(self, key: str, text: str) -> None:
        with self._env.begin(self._texts, write=True) as txn:
            txn.put(key.encode(), text.encode())

    def rewrite(self, key: Key) -> None:
        stored = encode_key(key)
        with self._env.begin(self._orders, write=True) as txn:
            txn.put(stored, encode_order(decode_order(txn.get(stored))))

    def close(self) -> None:
        self._env.close()


class Sqlite(Rival):
    def __init__(self, path: str) -> None:
        super().__init__()
        self._db = sqlite3.connect(path, isolation_level=None)
        self._db.executescript("pragma journal_mode = wal; pragma synchronous = off")
        for table in ("orders", "texts", "counters"):
            self._db.execute(f"create table {table} (key primary key, value) without rowid")

    @contextlib.contextmanager
    def _transaction(self) -> Iterator[None]:
        self._db.execute("begin immediate")
        yield
        self._db.execute("commit")

    def get(self, key: bytes) -> Any:
        return self._db.execute("select value from orders where key = ?", (key,)).fetchone()[0]

    def put(self, key: bytes, value: bytes) -> None:
        self._db.execute("insert or replace into orders values (?, ?)", (key, value))

    def put_many(self, pairs: list[Pair]) -> None:
        with self._transaction():
            self._db.executemany("insert or replace into orders values (?, ?)", pairs)

    def increment(self, key: bytes) -> Any:
        upsert = "insert into counters values (?, 1) on conflict do update set value = value + 1 returning value"
        return self._db.execute(upsert, (key,)).fetchall()[0][0]

    def scan(self, prefix: bytes) -> Iterator[Pair]:
        return self._db.execute("select * from orders where key >= ? and key < ?", (prefix, prefix + b"\xff"))

    def count(self, prefix: bytes) -> Any:
        query = "select count(*) from orders where key >= ? and key < ?"
        return self._db.execute(query, (prefix, prefix + b"\xff")).fetchone()[0]

    def get_text(self, key: str) -> Any:
        return self._db.execute("select value from texts where key = ?", (key,)).fetchone()[0]

    def put_text(self, key: str, text: str) -> None:
        self._db.execute("insert or replace into texts values (?, ?)", (key, text))

    def rewrite(self, key: Key) -> None:
        stored = encode_key(key)
        with self._transaction():
            self.put(stored, encode_order(decode_order(self.get(stored))))

    def close(self) -> None:
        self._db.close()


def make_orders(count: int) -> list[tuple[Key, Order]]:
    rng = random.Random(1)
    words = ["".join(rng.choices("etaoinshrdlu", k=rng.randint(3, 9))) for _ in range(2000)]
    places = (divmod(number, ORDERS_PER_CUSTOMER) for number in range(count))
    return [
        (
            (f"customer-{customer:07d}", number),
            Order(" ".join(rng.choices(words, k=6)), rng.randrange(100_000), rng.choices(words, k=3)),
        )
        for customer, number in places
    ]


def each(name: str, call: Callable[..., object], *columns: Sequence[Any]) -> Step:
    """Return a step that makes one call for each row of the columns."""
    return Step(name, len(columns[0]), lambda: [call(*arguments) for arguments in zip(*columns, strict=True)])


def awaited(
    loop: asyncio.AbstractEventLoop, name: str, call: Callable[..., Awaitable[object]], *columns: Sequence[Any]
) -> Step:
    """Like `each`, for a coroutine function."""

    async def calls() -> list[object]:
        return [await call(*arguments) for arguments in zip(*columns, strict=True)]

    return Step(name, len(columns[0]), lambda: loop.run_until_complete(calls()))


def program(loop: asyncio.AbstractEventLoop, rows: list[tuple[Key, Order]], store: Any) -> Iterator[Step]:
    store.load(rows, encode_rows(rows))
    picked = random.Random(2).choices(rows, k=CALLS)
    keys, orders = zip(*picked, strict=True)
    raw_keys, values = zip(*encode_rows(picked), strict=True)
    customers = [customer for customer, _ in keys]
    counters = [customer.encode() for customer in customers]
    models = [OrderModel(**dataclasses.asdict(order)) for order in orders]
    prefixes = [counter + b"\0" for counter in counters[: CALLS // 10]]

    yield each("bytes: get", store.get, raw_keys)
    yield each("bytes: put", store.put, raw_keys, values)
    yield each("bytes: increment", store.increment, counters)
    yield Step("bytes: count a range, each key", len(rows), lambda: store.count(b"customer"))
    yield each("shared: get", store.shared_get, raw_keys)
    yield each("shared: put", store.shared_put, raw_keys, values)
    yield each("shared: increment", store.shared_increment, [b"shared " + counter for counter in counters])
    yield each("text: put", store.put_text, customers, [order.item for order in orders])
    yield each("text: get", store.get_text, customers)
    yield each("dataclass: get", store.get_order, keys)
    yield each("dataclass: put", store.put_order, keys, orders)
    yield Step("dataclass: put_many", CALLS, lambda: store.put_orders(picked))
    yield each(f"dataclass: scan of {ORDERS_PER_CUSTOMER}", store.orders_of, customers[: len(prefixes)])
    yield Step("dataclass: scan all", len(rows), lambda: sum(order.cents for _, order in store.all_orders()))
    yield each("dataclass: transaction", store.rewrite, keys[: CALLS // 4])
    yield each("pydantic: get", store.get_model, keys)
    yield each("pydantic: put", store.put_model, keys, models)
    yield awaited(loop, "asyncio: get", store.async_get, raw_keys)
    yield awaited(loop, "asyncio: put", store.async_put, raw_keys, values)
    yield awaited(loop, f"asyncio: scan of {ORDERS_PER_CUSTOMER}", store.async_scan, prefixes)


def measure(found: Contest, size: float, rounds: int) -> None:
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        rows = make_orders(int(ORDERS * size))
        found.run(partial(program, loop, rows), [partial(Nokv, loop), Lmdb, Sqlite], repeats=rounds)


if __name__ == "__main__":
    contest.main(__doc__, "interfaces", measure, rounds=5, stores=["NoKV", "LMDB", "SQLite"])
