"""Commits that follow each other can keep a key locked without a gap. No other call may starve behind them."""

import asyncio
from contextlib import suppress
from itertools import count

import pytest

from nokv.errors import Conflict
from tests.sim.cluster.stage import A, B, Z, play

LATEST = b"1000000"


async def versioned(db):
    value, version = await db.get_versioned(A)
    assert version
    return value


async def expecting(db):
    value, version = await db.get_versioned(A)
    with suppress(Conflict):
        await db.put(A, LATEST, expect=version)
    return value


async def many(db):
    return (await db.get_many([A, B]))[0]


async def scanned(db):
    (value,) = [value async for _, value in db.scan(A, limit=1)]
    return value


async def writing(db):
    await db.put(A, LATEST)
    await db.put(A, LATEST, ttl_ms=3_600_000)
    return await db.get(A)


async def updating(db, keys):
    async def update(txn):
        await txn.get_many(keys)
        txn.put_many(dict.fromkeys(keys, LATEST))

    with suppress(Conflict):
        await db.run(update, attempts_max=2)
    return await db.get(A)


CALLS = {
    "get": lambda db: db.get(A),
    "run": lambda db: db.run(lambda txn: txn.get(A)),
    **{call.__name__: call for call in (versioned, expecting, many, scanned, writing)},
    "updating one region": lambda db: updating(db, [A]),
    "updating two regions": lambda db: updating(db, [A, Z]),
}


@pytest.mark.sample(1)
@pytest.mark.parametrize("name", CALLS)
def test_a_call_ends_while_its_key_is_locked_again_and_again(name):
    async def script(stage):
        writer, db = await stage.client(), await stage.client()
        await db.put(A, b"0")
        await db.get_versioned(A)
        written = [0]

        async def write():
            for number in count(1):
                await writer.put_many(dict.fromkeys((A, Z), b"%d" % number))
                written.append(number)

        task = asyncio.create_task(write())
        while len(written) < 5:
            await asyncio.sleep(0.01)
        for _ in range(8):
            before = written[-1]
            async with asyncio.timeout(1):
                assert int(await CALLS[name](db)) >= before
        task.cancel()

    play(script)
