"""One program uses families through the public API, on a directory and on a simulated cluster."""

import asyncio
import re

import pytest

import nokv
import nokv.aio
from nokv._ext.cluster.command import WRITE_KEY_MAX
from nokv.client.keyspaces import batch_family, family_of_batch_id
from nokv.cluster.keyspace import RESERVED, Keyspace
from nokv.errors import Conflict, NotFound, UsageError
from tests.sim.cluster.clients import connect
from tests.sim.cluster.world import ClusterSim


async def rows(source, **options):
    return [pair async for pair in source.scan(**options)]


async def names(db):
    return set(await db.families()) - {"default", "lock", "write"}


async def write_batch(db, family):
    batch = nokv.WriteBatch()
    batch.put(b"batch", b"", family=family)
    await db.write(batch)


async def program(db):
    await db.clear()  # the simulated cluster begins with some keys
    with pytest.raises(NotFound):
        await db.family("a")
    a, b = await db.family("a", create=True), await db.family("b", create=True)
    assert await names(db) == {"plain", "a", "b"}

    plain = [(b"k", b"plain"), (RESERVED + b"\0\0\1\0k", b"looks like a key of a family"), (b"\xff" * 3, b"last")]
    await db.put_many(plain)
    async with db.transaction() as txn:
        assert await txn.get(b"k", family=a) is None
        txn.put(b"k", b"a", family=a)
        txn.put(b"k", b"b", family="b")
    assert (await rows(db), await rows(a), await rows(b)) == (plain, [(b"k", b"a")], [(b"k", b"b")])
    assert await rows(db, reverse=True) == plain[::-1]

    with pytest.raises(Conflict):
        async with db.transaction() as txn:
            await txn.get(b"k", family=a)
            txn.put(b"lost", b"", family=b)
            with txn.outside():
                await a.delete_range(b"j", b"l")
    assert (await rows(a), await rows(b)) == ([], [(b"k", b"b")])

    with pytest.raises(Conflict) as changed:
        async with db.transaction() as txn:
            txn.put(b"k", await txn.get(b"k", family=b), family=b)
            with txn.outside():
                await b.put(b"k", b"b")
    with pytest.raises(Conflict) as unexpected:
        await b.put(b"k", b"lost", expect=0)
    for conflict in (changed.value, unexpected.value):
        assert (conflict.first, conflict.end) == (b"k", b"k\0")

    async with db.snapshot() as snapshot:
        batch = nokv.WriteBatch()
        batch.put(b"batch", b"a", family=a)
        batch.delete_range(b"a", b"z", family=b)
        batch.put(b"m", b"b", family=b)
        await db.write(batch)
        await db.clear()
        assert (await rows(db), await rows(a), await rows(b)) == ([], [(b"batch", b"a")], [(b"m", b"b")])

        await db.drop_family("b")
        assert await names(db) == {"plain", "a"}
        assert (await rows(snapshot), await rows(snapshot.family("b"))) == (plain, [(b"k", b"b")])

    successor = await db.family("b", create=True)
    for late in (
        lambda: b.put(b"late", b""),
        lambda: b.get(b"m"),
        lambda: rows(b),
        b.clear,
        lambda: db.write(batch),
        lambda: write_batch(db, b),
    ):
        with pytest.raises(NotFound):
            await late()
    assert await rows(successor) == []


async def long_keys(db):
    family = await db.family("long", create=True)
    with pytest.raises(UsageError, match="a key has at most"):
        async with db.transaction() as txn:
            txn.put(b"k" * WRITE_KEY_MAX, b"", family=family)


async def keys_of_an_older_client(db):
    await db.put(RESERVED + b"escaped", b"")
    catalog = await db.backend.catalog(0, db.backend.deadlines.deadline(None))
    catalog.add("in the catalog")
    raw = catalog.find("in the catalog").prefix + b"not escaped"
    await db.backend.write_one(raw, b"", None)
    with pytest.raises(nokv.PreconditionFailed, match=re.escape(repr(raw))):
        await db.family("in the catalog", create=True)
    await db.backend.write_one(raw, None, None)
    await (await db.family("in the catalog", create=True)).put(b"k", b"")
    await db.drop_family("in the catalog")


def test_batches_do_not_use_up_the_numbers_of_families():
    kept = batch_family(Keyspace("a", 256), frozenset(), 0)
    for number in range(257, 1000):
        assert family_of_batch_id(batch_family(Keyspace("a", number), frozenset(), 0).id) != kept.space
    assert family_of_batch_id(kept.id) is kept.space


def test_on_a_directory(tmp_path):
    async def main():
        async with nokv.aio.open(tmp_path / "db") as db:
            await program(db)

    asyncio.run(main())


def test_on_a_cluster():
    sim = ClusterSim(1)
    with sim.founded():
        db = connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())
        sim.finish("reserved keys", keys_of_an_older_client(db), 30)
        sim.finish("the program", program(db), 30)
        sim.finish("long keys", long_keys(db), 30)
