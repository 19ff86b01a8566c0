"""Counts and summaries that the stores compute equal those of a scan, and move no rows."""

import asyncio
import enum
import math
import random
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID

import pytest

import nokv
from nokv._ext.cluster import command
from nokv.client.txn.tallies import Tally
from nokv.cluster.keyspace import RESERVED
from nokv.cluster.raftstore.kv import admission
from nokv.errors import SchemaMismatch, UsageError
from tests.sim.cluster.stage import Stage, Tap, play
from tests.support.knobs import knobs

SMALL_PAGES = {"client.txn.pages.FIRST_ROWS": 2, "cluster.raftstore.data.scans.ROWS_PER_SLICE": 16}
ROWS = 60


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclass
class Sale:
    id: int
    shop: str
    color: Color | None
    units: int
    weight: float | None
    price: Decimal
    at: datetime
    day: date
    token: UUID
    data: bytes
    paid: bool = True


def sale(rng: random.Random, number: int) -> Sale:
    zone = rng.choice((UTC, timezone(timedelta(hours=2))))
    return Sale(
        number,
        rng.choice(("", "a", 'ü"\n')),
        rng.choice((None, *Color)),
        rng.choice((1, -5, 2**62, 10**30)),
        {1: 1e17, ROWS - 1: -1e17}.get(number, rng.choice((None, 0.25, 3.0))),  # They cancel across regions.
        Decimal(rng.randrange(10_000)) / 100,
        datetime(2026, 1, 1, rng.randrange(3), tzinfo=zone),
        date(2026, 1, rng.randrange(1, 3)),
        UUID(int=rng.randrange(3)),
        rng.choice((b"", b"\xff")),
        rng.random() < 0.5,
    )


async def sales_in_regions(stage: Stage) -> tuple[Any, Any]:
    db, rng = await stage.client(), random.Random(1)
    indexes = {"shop": ("shop", "color", "day"), "slot": nokv.Index("color", "id", unique=True)}
    sales = await db.declare("sales", key="id", value=Sale, indexes=indexes)
    await sales.put_many({number: sale(rng, number) for number in range(1, ROWS)})
    border = sales.raw._space.wrap(sales.key_bytes(ROWS // 2))
    await stage.sim._patiently(border, partial(stage.sim.operator.split, key=border))
    return db, sales


@pytest.fixture
def moved(monkeypatch) -> list[int]:
    """The number of rows in each page that a store has sent to a tally."""
    counts: list[int] = []
    add_pairs = Tally.add_pairs
    monkeypatch.setattr(Tally, "add_pairs", lambda tally, pairs: (counts.append(len(pairs)), add_pairs(tally, pairs)))
    with knobs(SMALL_PAGES):
        yield counts


async def compare(db: Any, view: Any, *field: str, **arguments: Any) -> Any:
    """Return a summary, after comparing it with that of a transaction, which scans the rows."""
    found = await view.summary(*field, **arguments)
    async with db.transaction() as txn:
        assert repr(found) == repr(await view.within(txn).summary(*field, **arguments))
    return found


@pytest.mark.long(ci=True)
def test_the_stores_answer_as_a_scan_does(moved):
    async def script(stage: Stage) -> None:
        db, sales = await sales_in_regions(stage)
        for name in ("units", "weight", "price", "at", "day", "token", "data", "shop", "paid", "id"):
            await compare(db, sales, name)
            await compare(db, sales, name, by=("color", "shop"), start=3, end=ROWS - 3)
        for name in ("price", "at", "day", "token", "data", "paid", "color", ("weight",)):
            await compare(db, sales, "units", by=name)
        weights = [weight for weight in await sales.scan(fields="weight", keys=False) if weight is not None]
        assert (await sales.summary("weight")).sum == math.fsum(weights)
        assert await sales.count() == await sales.index("shop").count() == ROWS - 1

        await compare(db, sales.index("shop"), "day", by="color", prefix="a")
        await compare(db, sales.index("shop"), "id", by="shop")
        red = await sales.index("slot").scan(prefix=Color.RED, values=False)
        for start, expected in (((Color.RED, red[1], red[1]), red[1:]), ((Color.RED, red[1], red[1] + 1), red[2:])):
            assert await sales.index("slot").count(start) == len(expected)
        await compare(db, sales.index("slot"), "id", by="color")
        assert sum(moved) == 0

        # Only the program can compare the members of an enum, and only the client can join entries with records.
        await compare(db, sales.index("shop"), "units", by="shop")
        assert (await sales.summary("units", start=ROWS)).count == 0

    play(script)


def test_pages_that_a_store_cannot_summarize_come_as_rows(moved):
    @dataclass
    class Reading:
        value: float
        amount: Decimal
        color: Color = Color.RED

    async def script(stage: Stage) -> None:
        db = await stage.client()
        readings = db.typed(key=(bytes, int), value=Reading)
        await db.clear()
        await readings.put_many({(b"", number): Reading(number, Decimal(1)) for number in range(ROWS)})
        await readings.put((b"", 20), Reading(math.inf, Decimal("1e40")))
        for name in ("value", "amount"):
            await compare(db, readings, name)
            assert 0 < sum(moved) < ROWS
            moved.clear()

        await db.put(readings.key_bytes((b"", 40)), b'{"value": 1, "amount": "1", "color": "green"}')
        with pytest.raises(SchemaMismatch, match="40"):
            await readings.summary(by="color")

        # The plain family has keys on both sides of the named ones, and escapes some.
        await db.clear()
        await (await db.family("named", create=True)).put(b"key", b"1")
        numbers, keys = db.typed(key=bytes, value=int), [b"a", b"b", b"c", RESERVED + b"x", b"\xff\xff\xff"]
        await numbers.put_many(dict.fromkeys(keys, 2))
        assert list(await compare(db, numbers, by="key")) == keys
        assert await db.count() == len(keys)

    play(script)


@pytest.mark.long
def test_a_group_that_the_programs_enum_lacks_raises_as_in_a_scan(moved):
    async def script(stage: Stage) -> None:
        db = await stage.client()
        family = await db.family("colors", create=True)
        await family.typed(key=(str, int), value=int).put_many(
            {(name, n): 1 for name in ["red", "z"] for n in range(9)}
        )
        view = family.typed(key=(Color, int), value=int)
        assert (await view.summary(by="key.0", prefix=(Color.RED,)))[Color.RED].sum == 9
        async with db.transaction() as txn:
            with pytest.raises(Exception, match="'z'") as scanned:
                await view.within(txn).summary(by="key.0")
        with pytest.raises(scanned.type):
            await view.summary(by="key.0")

    play(script)


def test_a_summary_is_of_one_snapshot_and_respects_locks_and_expiry(moved):
    async def script(stage: Stage) -> None:
        db, sales = await sales_in_regions(stage)
        await sales.put_many({number: sale(random.Random(0), number) for number in (100, 101)}, ttl_ms=500)
        async with db.snapshot() as snapshot:
            await asyncio.sleep(1)
            assert (await sales.within(snapshot).summary("id")).max == 101
            assert (await sales.summary("id")).max == ROWS - 1

        # A client commits, and then leaves its locks in both regions.
        writer = await stage.client()
        tap = Tap(writer).apart()
        others = await writer.declare("sales", key="id", value=Sale)
        writer.backend.finishing.start = lambda work: work.close() or asyncio.ensure_future(asyncio.sleep(0))
        await others.delete_many([1, ROWS - 1])
        assert stage.locks(), tap.requests
        summary = await sales.summary("id")
        assert (summary.count, summary.min, summary.max) == (ROWS - 3, 2, ROWS - 2)
        assert await sales.index("shop").count() == ROWS - 3

    play(script)


def test_stores_that_know_no_questions_send_their_rows(moved, monkeypatch):
    def as_in_the_last_release(group: bytes, start: bytes, end: bytes) -> Any:
        reads, all_gets = command.unpack_reads(group, start, end)
        if not all_gets and any(flags > 63 for *_, flags in reads):
            raise UsageError("malformed reads")
        return reads, all_gets

    async def script(stage: Stage) -> None:
        db, sales = await sales_in_regions(stage)
        monkeypatch.setattr(admission, "unpack_reads", as_in_the_last_release)
        await compare(db, sales, "units", by="color")
        assert await sales.count() == ROWS - 1
        assert sum(moved) == 2 * (ROWS - 1)

    play(script)
