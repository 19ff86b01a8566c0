"""Tasks that use one transaction through typed views get the results of calls that ran one after another."""

import asyncio

import pytest

import nokv
import nokv.aio


async def check_views(db):
    family = await db.family("jobs", create=True)
    for keyspace in (db, family):
        view = keyspace.typed(key=int, value=int)
        await view.put_many({number: -number for number in range(1, 5)})
        async with db.transaction() as txn:
            # Each call has a view of its own, so the transaction has to keep them apart.
            assert sorted(await asyncio.gather(*(view.within(txn).popitem() for _ in range(3)))) == [
                (1, -1),
                (2, -2),
                (3, -3),
            ]
            assert sorted(await asyncio.gather(*(view.within(txn).pop(4, 0) for _ in range(3)))) == [-4, 0, 0]
            assert len(set(await asyncio.gather(*(view.within(txn).setdefault(5, each) for each in range(3))))) == 1
            assert sorted(await asyncio.gather(*(view.within(txn).increment(6) for _ in range(3)))) == [1, 2, 3]
        assert [key async for key in view] == [5, 6]

        await keyspace.put(view.key_bytes(0), b"not a number")
        async with db.transaction() as txn:
            for call in (view.within(txn).pop(0), view.within(txn).popitem(), view.pop(0), view.popitem()):
                with pytest.raises(nokv.Corruption), txn.outside():
                    await call
        assert await view.count() == 3


async def test_a_directory(memory_path):
    async with nokv.aio.open(memory_path) as db:
        await check_views(db)


@pytest.mark.e2e
@pytest.mark.long(ci=True)
def test_a_cluster(nokv_cluster):
    async def main():
        async with nokv.connect_async(cluster.coordinators, timeout_s=60) as db:
            await check_views(db)

    cluster = nokv_cluster(stores=1)
    asyncio.run(main())
