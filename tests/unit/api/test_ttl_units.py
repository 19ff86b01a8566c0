"""Every handle refuses a bare number as `ttl` and writes nothing. `ttl_ms` and a timedelta mean the same."""

import asyncio
import inspect
from datetime import timedelta

import numpy
import pytest

import nokv
from tests.unit.client.conftest import cluster  # noqa: F401

HOUR_MS = 3_600_000
SPELLINGS = [{"ttl_ms": HOUR_MS}, {"ttl": timedelta(hours=1)}]
BARE_NUMBERS = [3600, 0, 1.5, True, "3600", numpy.int64(3600), numpy.timedelta64(3600)]
WRITES = {
    "put": lambda handle, key, **options: handle.put(key, b"v", **options),
    "put_many": lambda handle, key, **options: handle.put_many({key: b"v"}, **options),
    "setdefault": lambda handle, key, **options: handle.setdefault(key, b"v", **options),
    "increment": lambda handle, key, **options: handle.increment(key, **options),
    "put with expect": lambda handle, key, **options: handle.put(key, b"v", expect=0, **options),
    "streamed put_many": lambda handle, key, **options: handle.put_many(iter([(key, b"v")]), atomic=False, **options),
}
OF_TRANSACTIONS = ["put", "put_many", "setdefault"]
OF_VIEWS = [name for name in WRITES if name != "increment"]


async def result_of(call):
    return await call if inspect.isawaitable(call) else call


async def check_writes(handle, names, keys):
    """Write in every spelling, and add the keys to `keys`."""
    for name in names:
        for spelling in SPELLINGS:
            keys.append(b"%d" % len(keys))
            await result_of(WRITES[name](handle, keys[-1], **spelling))
        for number in BARE_NUMBERS:
            with pytest.raises(nokv.UsageError, match="must be a timedelta"):
                await result_of(WRITES[name](handle, b"refused", ttl=number))
        with pytest.raises(nokv.UsageError, match="twice"):
            await result_of(WRITES[name](handle, b"both", ttl=timedelta(1), ttl_ms=1))


async def check_store(db):
    keys = []
    await check_writes(db, WRITES, keys)
    await check_writes(db.typed(key=bytes, value=bytes), OF_VIEWS, keys)
    txn = db.transaction()
    await check_writes(txn, OF_TRANSACTIONS, keys)
    await check_writes(db.typed(key=bytes, value=bytes).within(txn), OF_TRANSACTIONS, keys)
    for handle in (db, txn, db.typed(key=bytes, value=int)):
        for key in (keys[0], b"refused"):
            for method in (handle.touch, handle.increment):
                with pytest.raises(nokv.UsageError, match="must be a timedelta"):
                    await result_of(method(key, ttl=60))
    await result_of(txn.commit())
    assert await result_of(db.get(b"refused")) is None
    for key in keys:
        assert 0.9 * HOUR_MS < await result_of(db.ttl(key)) < 1.1 * HOUR_MS


@pytest.mark.parametrize("shared", [False, pytest.param(True, marks=pytest.mark.long(ci=True))])
async def test_a_directory(memory_path, shared):
    async with nokv.aio.open(memory_path, shared=shared, durability="process") as db:
        await check_store(db)
        await db.clear()
    with nokv.open(memory_path, shared=shared, durability="process") as db:
        await check_store(db)
        await check_writes(db.family("other", create=True), WRITES, [])
        with db.write_batch() as batch:
            await check_writes(batch, ["put"], [])


@pytest.mark.long(ci=True)
async def test_a_cluster(cluster):  # noqa: F811
    def check_blocking_client():
        with nokv.connect(cluster.coordinator_address, timeout_s=60) as db:
            asyncio.run(check_store(db))

    async with nokv.connect_async(cluster.coordinator_address, timeout_s=60) as db:
        await check_store(db)
        await db.clear()
    await asyncio.to_thread(check_blocking_client)


def test_the_refusal_names_both_forms(memory_path):
    with nokv.open(memory_path) as db, pytest.raises(nokv.UsageError) as caught:
        db.put(b"k", b"v", ttl=3600)
    assert "ttl=timedelta(seconds=3600)" in caught.value.hint and "ttl_ms=3600" in caught.value.hint
