"""The cluster simulator with declared families, whose indexes are built and dropped beside writers and faults.

items   Every way to write, through declared views and through handles that were opened before the declaration. In each
        snapshot, a complete index has exactly the entries of the records, with their expiry. No unique value has two
        owners, and no number of `add` is given twice.
scores  The same for a family of numbers, which `increment` changes.
prices  Two versions of a program run side by side. Each record is converted exactly once, and keeps its expiry and the
        field that the oldest class lacks. Neither version reads a record of the other.

A client that changes a declaration is often killed in the middle. The expected entries are worked out here, from
`json.loads` of the stored records.
"""

import asyncio
import json
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any

import nokv
from nokv._ext.typed.rows import decode_int, encode_int
from nokv.api.hidden import RECORDS_FAMILY, counter_key, declaration_key, index_prefix, own_prefix
from nokv.api.schema import procedures
from nokv.api.schema.codec import decode_declaration
from nokv.api.schema.model import Declaration, State, StoredIndex
from nokv.api.view_codecs import Codecs
from nokv.client import AsyncClusterClient
from nokv.client.backend import Scan
from nokv.client.declarations import Declarations, Known
from nokv.client.hold import Hold
from nokv.client.readset import RangeRead
from nokv.client.txn import fences, keeping
from nokv.cluster.keyspace import Keyspace
from nokv.errors import Duplicate, NotFound, PreconditionFailed, SchemaMismatch
from tests.sim.cluster.clients import NOT_NOW, SimClient, Told, connect
from tests.sim.cluster.operator import REGIONS_MAX, Operator
from tests.sim.cluster.world import LAST_S, PREPARE_S, ClusterReport, ClusterSim
from tests.sim.values import Violation
from tests.support.knobs import knobs

IDS = range(1, 13)
GROUPS = ("a", "b", "c")
NAMES = [f"{letter}{number}" for letter in "nN" for number in range(12)]
LONG_TTL_MS = 10**8
FACTOR = 1000
"""The upgrade multiplies each price by this. The prices of the first version are below it."""
LEASE_S = 0.4
SMALL_READS = {"client.txn.keeping.READ_AT_ONCE": 2, "engine.own_entries.PAGE_ROWS_FIRST": 2}
"""With these, most commits count as long, and the scan of an index has several pages."""


@dataclass
class Item:
    id: int
    group: str
    size: int
    name: str | None = None
    tags: list[str] = field(default_factory=list)


@dataclass
class OldestPrice:
    id: int
    amount: int


@dataclass
class Price:
    id: int
    amount: int
    note: str = ""


INDEXES: dict[str, dict[str, Any]] = {
    "items": {"group": ("group", "size"), "tag": "tags", "name": nokv.Index("name", unique=True, casefold=True)},
    "scores": {"score": "value"},
    "prices": {"amount": "amount"},
}
PARTS: dict[str, tuple[tuple[Any, ...], Callable[[Any], list[tuple[Any, ...]]]]] = {
    "group": ((str, int), lambda item: [(item["group"], item["size"])]),
    "tag": ((str,), lambda item: [(tag,) for tag in set(item["tags"])]),
    "name": ((str | None,), lambda item: [(item["name"] and item["name"].casefold(),)]),
    "score": ((int,), lambda score: [(score,)]),
    "amount": ((int,), lambda price: [(price["amount"],)]),
}
"""The types of each index's parts, and the parts of a decoded record."""
ENCODERS = {name: Codecs(types, bytes).rows.key_bytes for name, (types, _) in PARTS.items()}

type Rows = dict[bytes, tuple[bytes, int | None]]
"""The value and the expiry of each key."""


def converted(fields: dict[str, Any]) -> dict[str, Any]:
    return fields | {"amount": fields["amount"] * FACTOR}


async def declare_items(db: AsyncClusterClient, names: list[str]) -> Any:
    return await db.declare("items", key="id", value=Item, indexes={name: INDEXES["items"][name] for name in names})


async def declare_prices(db: AsyncClusterClient, version: int, kind: type = Price) -> Any:
    upgrade = {2: converted} if version == 2 else None
    return await db.declare("prices", key="id", value=kind, indexes=INDEXES["prices"], version=version, upgrade=upgrade)


def random_item(rng: random.Random, number: int) -> Item:
    name = rng.choice(NAMES) if rng.random() < 0.6 else None
    return Item(number, rng.choice(GROUPS), rng.randrange(3), name, rng.choices(GROUPS, k=rng.randrange(3)))


# -- the checks -------------------------------------------------------------------------------------------------------
@dataclass
class Stored:
    """One family as a snapshot has it, without the program's classes and without its indexes' code."""

    name: str
    declaration: Declaration | None
    records: Rows
    hidden: Rows

    @classmethod
    async def read(cls, db: AsyncClusterClient, spaces: dict[str, Keyspace], name: str, timestamp: int) -> Stored:
        backend, hold, hidden = db.backend, Hold(timestamp), spaces[RECORDS_FAMILY]

        async def rows(space: Keyspace, prefix: bytes) -> Rows:
            bounds = space.bounds(prefix, prefix and prefix + b"\xff")
            pairs = [pair async for pair in backend.scan(Scan(*bounds), hold, None)]
            expiries = await backend.expiries(*bounds, hold, backend.deadlines.deadline(None))
            return {space.unwrap(key): (value, expiries.get(key)) for key, value in pairs}

        row = hidden.wrap(declaration_key(name))
        (data,) = await backend.read_keys([row], timestamp, backend.deadlines.deadline(None), False)
        declaration = None if data is None else decode_declaration(data, name)
        return cls(name, declaration, await rows(spaces[name], b""), await rows(hidden, own_prefix(name)))

    def decoded(self) -> dict[int, Any]:
        decode = decode_int if self.name == "scores" else json.loads
        return {decode_int(key): decode(value) for key, (value, _) in self.records.items()}

    def complete_indexes(self) -> list[StoredIndex]:
        return [] if self.declaration is None else self.declaration.indexes_in(State.READY)

    def order_of(self, name: str) -> list[tuple[bytes, int, tuple[Any, ...]]]:
        """Return the encoded parts, the key and the parts of each entry that an index should have, in its order."""
        _, parts_of = PARTS[name]
        records = self.decoded().items()
        return sorted((ENCODERS[name](parts), key, parts) for key, record in records for parts in parts_of(record))

    def check_indexes(self) -> None:
        for index in self.complete_indexes():
            name, prefix = index.definition.name, index_prefix(self.name, index.number)
            expected: Rows = {}
            for encoded, number, parts in self.order_of(name):
                key = encode_int(number)
                _, expiry = self.records[key]
                entry, value = (encoded, key) if index.definition.unique and None not in parts else (encoded + key, b"")
                if entry in expected:
                    raise Violation(f"the unique value {parts} has two owners: {self.decoded()}")
                expected[entry] = value, expiry
            found = {key.removeprefix(prefix): row for key, row in self.hidden.items() if key.startswith(prefix)}
            if found != expected:
                missing, dangling = sorted(expected.items() - found.items()), sorted(found.items() - expected.items())
                raise Violation(f"the index {name!r} lacks {missing}, and has the dangling entries {dangling}")

    def check_no_other_rows(self) -> None:
        prefixes = [index_prefix(self.name, index.number) for index in self.complete_indexes()]
        if others := [key for key in self.hidden if not key.startswith((counter_key(self.name), *prefixes))]:
            raise Violation(f"entries of dropped indexes are left: {others}")

    def check_prices(self, expiring: set[int]) -> None:
        declaration, prices = self.declaration, self.decoded()
        assert declaration is not None
        if list(prices) != list(IDS):
            raise Violation(f"only the prices {list(prices)} are left")
        for number, price in prices.items():
            key = encode_int(number)
            is_outdated = declaration.version == 1 or (declaration.outdated and key >= declaration.cursor)
            check_amount(price["amount"], 1 if is_outdated else 2)
            if price.get("note") != f"note {number}":
                raise Violation(f"a field is lost: {price}")
            _, expiry = self.records[key]
            if number in expiring and expiry is None:
                raise Violation(f"the expiry of the price {number} is lost")


def check_amount(amount: int, version: int) -> None:
    if not FACTOR ** (version - 1) <= amount < FACTOR**version:
        raise Violation(f"the amount {amount} is taken for one of version {version}")


class RecordsTold(Told):
    def __init__(self, sim: RecordsSim) -> None:
        super().__init__(sim.loop)
        self.sim = sim
        self.spaces: dict[str, Keyspace] = {}
        self.given: set[int] = set()
        """The numbers that `add` has returned."""
        self.expiring: set[int] = set()
        """The prices that have been given a time to live. Only the even ones get one, and none of them is put."""
        self.ttls_ms: tuple[int | None, ...] = (None,)
        self.upgrades_from_s = 0.0
        self.seen: Counter[str] = Counter()


# -- the clients ------------------------------------------------------------------------------------------------------
class RecordsClient(SimClient):
    told: RecordsTold

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.pause_s = self.rng.choice((0.02, 0.05, 0.1))
        self._table = [
            ("write", 12, self._write),
            ("price", self.rng.choice((4, 24)), self._price),
            ("audit", 2, self._audit),
        ]
        self._table += [("declare", 2, self._declare)] * (self.rng.random() < 0.7)
        self._price_reads = self.rng.choice((0.5, 1.0))  # A program that only reads meets no fence.
        self._views: dict[str, Any] = {}  # They are not declared, and may be older than the declaration.
        self._items: Any = None
        self._prices: tuple[int, Any] | None = None

    async def _view(self, db: AsyncClusterClient, name: str) -> Any:
        if name not in self._views:
            self._views[name] = (await db.family(name)).typed(key=int, value=Item if name == "items" else int)
        return self._views[name]

    def _may_be_killed(self) -> None:
        if self.rng.random() < 0.3:
            self.life.loop.world_later(self.rng.expovariate(5.0), self.told.sim.replace_client, self)

    # -- items and scores ---------------------------------------------------------------------------------------------
    async def _write(self, db: AsyncClusterClient) -> None:
        ways = [self._put, self._put, self._put_raw, self._put_many, self._expect, self._patch, self._patch]
        ways += [self._touch, self._delete, self._delete_range, self._batch, self._swap, self._swap, self._increment]
        items = await self._view(db, "items")
        if self._items is not None and self.rng.random() < 0.7:
            items = self._items
            ways += [self._add, self._add, self._move_group]
        try:
            await self.rng.choice(ways)(db, items)
        except Duplicate:
            self.told.seen["duplicates"] += 1

    def _item(self) -> Item:
        return random_item(self.rng, self.rng.choice(IDS))

    def _ttl_ms(self) -> int | None:
        return self.rng.choice(self.told.ttls_ms)

    async def _put(self, _db: AsyncClusterClient, items: Any) -> None:
        item = self._item()
        item = (self.rng.random() < 0.4 and await items.get(item.id)) or item  # Only the expiry may change.
        await items.put(item.id, item, ttl_ms=self._ttl_ms())

    async def _put_raw(self, _db: AsyncClusterClient, items: Any) -> None:
        item = self._item()
        await items.raw.put(encode_int(item.id), json.dumps(asdict(item), sort_keys=True).encode())

    async def _put_many(self, _db: AsyncClusterClient, items: Any) -> None:
        pairs = {item.id: item for item in (self._item(), self._item(), self._item())}
        await items.put_many(pairs, ttl_ms=self._ttl_ms(), atomic=self.rng.random() < 0.7)

    async def _expect(self, _db: AsyncClusterClient, items: Any) -> None:
        item = self._item()
        _, version = await items.get_versioned(item.id)
        await (items.put(item.id, item, expect=version) if item.size else items.delete(item.id, expect=version))

    async def _patch(self, _db: AsyncClusterClient, items: Any) -> None:
        item, name = self._item(), self.rng.choice(("group", "name", "tags"))
        with suppress(NotFound):
            await items.patch(item.id, **{name: getattr(item, name)})

    async def _touch(self, _db: AsyncClusterClient, items: Any) -> None:
        await items.touch(self.rng.choice(IDS), ttl_ms=self._ttl_ms())

    async def _delete(self, _db: AsyncClusterClient, items: Any) -> None:
        number = self.rng.choice(IDS)
        await (items.delete(number) if number % 2 else items.pop(number, None))

    async def _delete_range(self, _db: AsyncClusterClient, items: Any) -> None:
        first = self.rng.choice(IDS)
        end = first + 3 if first < IDS[-3] else None
        await (items.clear() if self.rng.random() < 0.15 else items.delete_range(first, end))

    async def _batch(self, db: AsyncClusterClient, items: Any) -> None:
        """Write without reading, in a batch or in a transaction."""

        async def write(writer: Any) -> None:
            inside = items.within(writer)
            for item in (self._item(), self._item(), self._item()):
                choice = self.rng.random()
                if choice < 0.7:
                    inside.put(item.id, item, ttl_ms=self._ttl_ms())
                elif choice < 0.85:
                    inside.delete(item.id)
                else:
                    inside.clear() if choice > 0.98 else inside.delete_range(item.id, item.id + 2)

        if self.rng.random() < 0.5:
            await self._in_transaction(db, write)
        else:
            async with db.write_batch() as batch:
                await write(batch)

    async def _in_transaction(self, db: AsyncClusterClient, function: Any) -> None:
        isolation = self.rng.choice((None, None, "snapshot"))
        if self.rng.random() < 0.6:
            await db.run(function, attempts_max=6, isolation=isolation)
        else:
            async with db.transaction(isolation=isolation) as txn:
                await function(txn)

    async def _swap(self, db: AsyncClusterClient, items: Any) -> None:
        async def swap(txn: Any) -> None:
            inside = items.within(txn)
            one, other = await inside.get_many(self.rng.sample(IDS, 2))
            if one and other:
                inside.put_many({one.id: replace(one, name=other.name), other.id: replace(other, name=one.name)})

        await self._in_transaction(db, swap)

    async def _move_group(self, db: AsyncClusterClient, items: Any) -> None:
        """Change the records that an index finds, and see the change through that index."""

        async def move(txn: Any) -> None:
            inside, (source, target) = items.within(txn), self.rng.sample(GROUPS, 2)
            for number, item in await inside.index("group").scan(prefix=source):
                inside.put(number, replace(item, group=target))
            if left := await inside.index("group").scan(prefix=source):
                raise Violation(f"a transaction has emptied the group {source!r}, and still finds {left}")

        with suppress(NotFound):
            await self._in_transaction(db, move)

    async def _add(self, _db: AsyncClusterClient, items: Any) -> None:
        number = await items.add(random_item(self.rng, 0))
        if number in self.told.given:
            raise Violation(f"add has given the number {number} twice")
        self.told.given.add(number)

    async def _increment(self, db: AsyncClusterClient, _items: Any) -> None:
        scores = await self._view(db, "scores")
        change = scores.increment if self.rng.random() < 0.7 else scores.put
        await change(self.rng.choice(IDS[:4]), 1, ttl_ms=self._ttl_ms())

    # -- declarations -------------------------------------------------------------------------------------------------
    async def _declare(self, db: AsyncClusterClient) -> None:
        self._may_be_killed()
        choice, name = self.rng.random(), self.rng.choice(list(INDEXES["items"]))
        try:
            if choice < 0.6 or self.told.healed_ns:
                names = self.rng.sample(list(INDEXES["items"]), self.rng.randrange(4))
                if "name" in names:
                    await self._remove_duplicates(db)
                self._items = await declare_items(db, names)
            elif choice < 0.7:
                await db.declare("scores", key=int, value=int, indexes=INDEXES["scores"])
            else:
                with suppress(NotFound):
                    change = procedures.drop_index if choice < 0.9 else procedures.rebuild_index
                    await change(db, "items", name)
        except Duplicate:
            self.told.seen["failed_builds"] += 1
        except PreconditionFailed:  # A new coordinator has not heard from a store yet.
            self.told.seen["refused_declarations"] += 1

    async def _remove_duplicates(self, db: AsyncClusterClient) -> None:
        items, names = await self._view(db, "items"), set()
        for number, item in await items.scan():
            if item.name is not None and item.name.casefold() in names:
                await items.put(number, replace(item, name=None))
            names.add(item.name and item.name.casefold())

    # -- prices -------------------------------------------------------------------------------------------------------
    async def _price(self, db: AsyncClusterClient) -> None:
        """Use the prices. A program that is refused is replaced by the second version."""
        is_due = self.life.loop.time() > self.told.upgrades_from_s
        with suppress(PreconditionFailed):
            if is_due and (self._prices is None or self._prices[0] == 1) and self.rng.random() < 0.15:
                self._may_be_killed()
                self._prices = 2, await declare_prices(db, 2)
        try:
            self._prices = self._prices or (1, await declare_prices(db, 1, self.rng.choice((OldestPrice, Price))))
        except SchemaMismatch, PreconditionFailed:
            return
        version, prices = self._prices
        try:
            await (self._read_prices if self.rng.random() < self._price_reads else self._write_price)(
                db, version, prices
            )
        except SchemaMismatch:
            if version == 2:
                raise
            self.told.seen["old_programs_refused"] += 1

    async def _read_prices(self, db: AsyncClusterClient, version: int, prices: Any) -> None:
        way = self.rng.randrange(6)
        if way == 0:
            amounts = [(await prices.get(IDS[0])).amount]
        elif way == 1:
            amounts = [price.amount for price in await prices.get_many(IDS)]
        elif way == 2:
            amounts = await prices.scan(fields="amount", keys=False)
        elif way == 3:
            summary = await prices.summary("amount")
            amounts = [summary.min, summary.max]
        elif way == 4:
            amounts = [price.amount for _, price in await prices.index("amount").scan(limit=5)]
        else:
            amounts = [(await db.run(lambda txn: prices.within(txn).get(IDS[0]))).amount]
        for amount in amounts:
            check_amount(amount, version)

    async def _write_price(self, _db: AsyncClusterClient, version: int, prices: Any) -> None:
        number, amount = self.rng.choice(IDS[:6]), self.rng.randrange(1, FACTOR) * FACTOR ** (version - 1)
        if number % 2 == 0 and self.rng.random() < 0.3:
            await prices.touch(number, ttl_ms=LONG_TTL_MS)
            self.told.expiring.add(number)
        elif number % 2 == 0:
            await prices.patch(number, amount=amount)
        else:
            await prices.put(number, replace(await prices.get(number), amount=amount))

    # -- audits -------------------------------------------------------------------------------------------------------
    async def _audit(self, db: AsyncClusterClient) -> None:
        name, expiring = self.rng.choice(("items", "items", "items", "scores", "prices")), set(self.told.expiring)
        async with db.snapshot() as snapshot:
            stored = await Stored.read(db, self.told.spaces, name, snapshot.timestamp)
            stored.check_indexes()
            self.told.seen["indexes_checked"] += len(stored.complete_indexes())
            if name == "prices":
                stored.check_prices(expiring)
            elif name == "items" and self._items is not None:
                await self._compare_answers(self._items.within(snapshot), stored)

    async def _compare_answers(self, items: Any, stored: Stored) -> None:
        """Compare the answers of a view in a snapshot with what that has stored."""
        records = stored.decoded()
        sizes = {group: [item["size"] for item in records.values() if item["group"] == group] for group in GROUPS}
        expected: list[Any] = [len(records), {group: (len(each), sum(each)) for group, each in sizes.items() if each}]
        summaries = await items.summary("size", by="group")
        found = [await items.count(), {group: (each.count, each.sum) for group, each in summaries.items()}]
        for name in (index.definition.name for index in stored.complete_indexes()):
            try:
                index = items.index(name)
            except NotFound:  # It was built after this view was declared.
                continue
            rows = [(number, records[number]) for _, number, _ in stored.order_of(name)]
            expected += [rows, len(rows)]
            found += [[(number, asdict(item)) for number, item in await index.scan()], await index.count()]
        if found != expected:
            raise Violation(f"a snapshot answers {found}, and not {expected}")


# -- the schedule -----------------------------------------------------------------------------------------------------
class RecordsOperator(Operator):
    sim: RecordsSim

    async def _split(self, store: Any, peer: Any) -> None:
        inside = [key for key in self.sim.split_keys() if peer.region.contains(key) and key != peer.region.start_key]
        if inside and len(self.leaders()) < REGIONS_MAX:
            await self.split(store, peer.region, self.rng.choice(inside))


class RecordsSim(ClusterSim):
    client_type = RecordsClient
    store_count = 3
    told: RecordsTold

    def __init__(self, seed: int) -> None:
        super().__init__(seed, seconds=3.0)
        self.told = RecordsTold(self)
        self.told.ttls_ms = self.random.choice(((None,), (None,) * 8 + (LONG_TTL_MS,), (None, None, 300, LONG_TTL_MS)))
        self.operator = RecordsOperator(self, self._rng())
        self.borders = []
        self.faults.gap_s = self.random.choice((0.5, 1.0, 2.0))
        self.faults.delay_s = self.random.choice(((0.0002, 0.001), (0.0005, 0.005)))

    def run(self) -> ClusterReport:
        step_rows = self.random.choice((2, 5, 2048))
        sizes = {"api.schema.procedures.STEP_ROWS_MAX": step_rows} | (SMALL_READS if self.seed % 3 == 1 else {})
        with knobs({**sizes, "client.declarations.LEASE_S": LEASE_S}):
            report = super().run()
        report.faults |= self.told.seen
        return report

    def split_keys(self) -> Iterator[bytes]:
        spaces = self.told.spaces
        for name in INDEXES:
            yield from (spaces[name].wrap(encode_int(number)) for number in (0, 3, 8))
        hidden = spaces[RECORDS_FAMILY]
        yield from (hidden.prefix, hidden.wrap(own_prefix("items")), hidden.wrap(own_prefix("prices")))
        for number in (1, 2, 3, 5):
            yield hidden.wrap(index_prefix("items", number) + ENCODERS["tag"](("b",)))

    def replace_client(self, client: SimClient) -> None:
        if client in self.clients and not self.faults.healing:
            self.faults.counts["killed_in_declare"] += 1
            self.kill_client(client)
            self.new_client()

    def _stepped(self, process: Any) -> None:
        """Leave the stores' invariants, which take a quarter of the time, to the other schedules."""
        if (process.disk if process in self.stores else process.files).crashed:
            self.faults.down(process)

    def _served(self, since_ns: int) -> bool:
        """End each client once it has been served, because the others may have to wait for much longer.

        The operator ends too. A new leader takes no client for dead at first, so constant changes keep locks alive."""
        self.operator_life.kill()
        for client in [client for client in self.clients if client.served_since(since_ns)]:
            self.kill_client(client)
        return super()._served(since_ns)

    async def _prepare(self) -> None:
        await super()._prepare()
        db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
        db.timeout_s, rng = PREPARE_S, self._rng()
        for name in (*INDEXES, RECORDS_FAMILY):
            self.told.spaces[name] = (await db.family(name, create=True))._space

        items = (await db.family("items")).typed(key=int, value=Item)
        ttl_ms = rng.choice(self.told.ttls_ms) and LONG_TTL_MS
        await items.put_many({each: replace(random_item(rng, each), name=f"n{each}") for each in IDS}, ttl_ms=ttl_ms)
        if rng.random() < 0.5:
            await declare_items(db, list(INDEXES["items"]))
        prices = await declare_prices(db, 1)
        await prices.put_many({number: Price(number, number, f"note {number}") for number in IDS})

        for key in rng.sample(list(self.split_keys()), rng.choice((1, 2, 3))):
            await self._patiently(key, partial(self.operator.split, key=key))
        self.told.upgrades_from_s = self.loop.time() + rng.choice((0.3, 1.0, 2.0, 60.0))

    async def _last_look(self) -> None:
        """Finish what killed clients have left unfinished, and check everything."""
        db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
        db.timeout_s = LAST_S
        while True:
            with suppress(*NOT_NOW):
                return await self._check_all(db)
            await asyncio.sleep(0.1)

    async def _check_all(self, db: AsyncClusterClient) -> None:
        declaration = await procedures.read_declaration(db, "prices")
        assert declaration is not None
        await declare_prices(db, declaration.version)
        self.told.seen["upgrades"] = declaration.version - 1
        await declare_items(db, ["group"])
        timestamp = await db.timestamp()
        for name in INDEXES:
            stored = await Stored.read(db, self.told.spaces, name, timestamp)
            stored.check_indexes()
            if name == "prices":
                stored.check_prices(self.told.expiring)
            if stored.declaration is not None and stored.complete_indexes() == list(stored.declaration.indexes):
                stored.check_no_other_rows()


async def _nothing(*_arguments: Any, **_options: Any) -> None:
    pass


def _forgetting_reads(result: Any) -> Any:
    def forget_and_return(attempt: Any, **options: Any) -> Any:
        attempt._reads.values.clear()
        return result(attempt, **options)

    return forget_and_return


def _without_waiting(announce: Any) -> Any:
    return lambda declarations, space, outlasts_readers: announce(declarations, space, outlasts_readers=False)


RECORDS_MUTANTS = {
    "stale_writers_are_not_fenced": ((fences, "fence", lambda _: _nothing),),
    "old_values_are_not_checked": ((keeping._Attempt, "result", _forgetting_reads),),
    "scanned_records_are_not_checked": ((RangeRead, "same_pairs", lambda _: lambda read, other: True),),
    "upgrades_overtake_readers": ((Declarations, "announce", _without_waiting),),
    "expiries_are_not_announced": ((Known, "never_expires", lambda _: lambda known, space: True),),
}
