"""A range never compares datetimes with and without a time zone, on any handle."""

import asyncio
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import pytest

import nokv
import nokv.aio
from tests.e2e.helpers.commands import call, ok

NAIVE = datetime(2026, 1, 10)
AWARE = NAIVE.replace(tzinfo=UTC)
DAY = timedelta(days=1)
BOTH_WAYS = pytest.mark.parametrize(("stored", "other"), [(NAIVE, AWARE), (AWARE, NAIVE)])


class Reading(NamedTuple):
    sensor: str
    at: datetime


KEYS = {
    "alone": (datetime, lambda time: time),
    "last": ((str, datetime), lambda time: ("boiler", time)),
    "first": ((datetime, int), lambda time: (time, 7)),
    "second of two": ((datetime, bytes, datetime), lambda time: (AWARE, b"\0", time)),
    "named": (Reading, lambda time: Reading("boiler", time)),
}


def refused():
    return pytest.raises(nokv.UsageError, match="time zone")


def readings(time):
    return {("boiler", time + days * DAY): days for days in range(-2, 3)}


def check_blocking(db, stored, other):
    view = db.family("readings", create=True).typed(key=(str, datetime), value=int)
    view.put_many(readings(stored))
    wrong, right = ("boiler", other), ("boiler", stored)
    with refused():
        view.delete_range(("boiler",), wrong)
    with refused():
        view.watch(prefix=wrong)
    with db.snapshot() as snapshot, refused():
        view.within(snapshot).count(wrong)
    for begin in (db.transaction, db.write_batch):
        with begin() as writes, refused():
            view.within(writes).delete_range(end=wrong)
    with db.transaction() as txn, refused():
        txn.typed(key=(str, datetime), value=int).delete_range(wrong, family="readings")
    assert len(view) == 5

    with db.write_batch() as batch:
        view.within(batch).delete_range(end=right)
    assert list(view.scan(right, keys=False)) == [0, 1, 2] and len(view) == 3
    view.clear()


async def check_asyncio(db, stored, other):
    view = (await db.family("readings", create=True)).typed(key=(str, datetime), value=int)
    await view.put_many(readings(stored))
    wrong, right = ("boiler", other), ("boiler", stored)
    with refused():
        await view.delete_range(("boiler",), wrong)
    with refused():
        await view.count(wrong)
    with refused():
        await view.scan(end=wrong).fetch(10)
    with refused():
        async with view.watch(prefix=wrong):
            pass
    async with db.snapshot() as snapshot:
        with refused():
            await anext(view.within(snapshot).scan(after=wrong))
    for begin in (db.transaction, db.write_batch):
        with refused():
            async with begin() as writes:
                view.within(writes).put(("pump", stored), 1)
                view.within(writes).delete_range(end=wrong)  # it is not awaited
    async with db.transaction() as txn:
        with refused():
            await anext(view.within(txn).scan(wrong))
        with refused():
            await view.within(txn).delete_range(wrong)
        await txn.rollback()
    assert await view.count() == 5

    for days, begin in enumerate((db.transaction, db.write_batch)):
        async with begin() as writes:
            view.within(writes).delete_range(end=("boiler", stored + days * DAY))
    assert await view.scan(right, keys=False).fetch(10) == [1, 2] and await view.count() == 2
    await view.clear()


@BOTH_WAYS
@pytest.mark.parametrize("shape", KEYS)
def test_every_bound_in_every_part_of_a_key(memory_path, shape, stored, other):
    kind, key = KEYS[shape]
    with nokv.open(memory_path) as db:
        view = db.typed(key=kind, value=int)
        view.put_many({key(stored + days * DAY): days for days in range(-2, 3)})
        for argument in ("start", "end", "prefix"):
            for method in (view.scan, view.count, view.delete_range):
                with refused():
                    method(**{argument: key(other)})
        with refused():
            view.scan(after=key(other), reverse=True, limit=1)
        assert (view.count(key(stored)), view.count(end=key(stored)), view.count(prefix=key(stored))) == (3, 2, 1)


def test_only_keys_with_the_same_leading_parts_are_compared(memory_path):
    with nokv.open(memory_path) as db:
        view = db.typed(key=(str, datetime), value=int)
        view.put_many({("a", NAIVE): 1, ("b", AWARE): 2, ("c", NAIVE): 3})
        assert list(view.scan(("a", NAIVE), ("b", AWARE + DAY), keys=False)) == [1, 2]
        with refused():
            view.scan(("none", NAIVE), ("none", AWARE))


def test_keys_of_both_kinds_can_be_converted(memory_path):
    with nokv.open(memory_path) as db:
        view = db.typed(key=(str, datetime), value=int)
        view.put_many({("a", NAIVE): 1, ("a", AWARE + DAY): 2})
        for time in (NAIVE, AWARE):
            with refused():
                view.count(("a", time))
        assert view.count(prefix=("a", NAIVE)) == 1
        for sensor, time in view.scan(prefix=("a",), values=False):
            view[sensor, time.replace(tzinfo=UTC)] = view.pop((sensor, time))
        assert view.count(("a", AWARE)) == 2


def test_a_text_that_begins_like_a_datetime_is_not_one(memory_path):
    with nokv.open(memory_path) as db:
        db.put_many({b"type": b"", b"token": b""})
        view = db.typed(key=datetime, value=int)
        view[NAIVE] = 1
        assert view.count(NAIVE, NAIVE + DAY) == 1


def test_a_transaction_is_checked_against_its_own_puts(memory_path):
    with nokv.open(memory_path) as db, db.transaction() as txn:
        view = txn.typed(key=datetime, value=int)
        view[NAIVE] = 1
        with refused():
            view.delete_range(end=AWARE)


@BOTH_WAYS
@pytest.mark.parametrize("shared", [False, True])
def test_the_handles_of_a_directory(memory_path, shared, stored, other):
    async def with_asyncio():
        async with nokv.aio.open(memory_path, shared=shared) as db:
            await check_asyncio(db, stored, other)

    with nokv.open(memory_path, shared=shared) as db:
        check_blocking(db, stored, other)
    asyncio.run(with_asyncio())


def test_the_commands(memory_path):
    with nokv.open(memory_path) as db:
        db.typed(key=(str, datetime), value=int).put_many(readings(NAIVE))
    right, wrong = (f'("boiler", datetime("{time.isoformat()}"))' for time in (NAIVE, AWARE))
    for command in (["scan", "--start", wrong], ["count", "--end", wrong], ["del", "--end", wrong]):
        assert "time zone" in call(*command, "--db", memory_path).stderr
    ok("del", "--end", right, "--db", memory_path)
    with nokv.open(memory_path) as db:
        assert len(db) == 3


@pytest.mark.e2e
@pytest.mark.long(ci=True)
def test_the_handles_of_a_cluster(nokv_cluster):
    async def with_asyncio():
        async with nokv.connect_async(cluster.coordinators, timeout_s=60) as db:
            await check_asyncio(db, NAIVE, AWARE)
            await check_asyncio(db, AWARE, NAIVE)
            with pytest.raises(nokv.UsageError, match="write_batch"):
                db.typed(key=datetime, value=int).within(nokv.WriteBatch()).delete_range(end=AWARE)

    cluster = nokv_cluster(stores=1)
    check_blocking(cluster.connect(timeout_s=60), NAIVE, AWARE)
    asyncio.run(with_asyncio())
