"""Derived methods keep their signatures. `make lint` checks this file, and reports an `ignore` that is not needed."""

from datetime import timedelta
from typing import assert_type

import nokv
import nokv.aio
from nokv.api import AsyncStore, Store
from nokv.client import ClusterClient

HOUR = timedelta(hours=1)


def any_store(db: Store) -> None:
    assert_type(next(iter(db.scan())), tuple[bytes, bytes])
    view = db.typed(key=str, value=int)
    view.put("a", 1, ttl=HOUR, sync=True, expect=0)
    view.put("a", 1, tll=HOUR)  # type: ignore[call-arg]
    view.put_many({"a": 1}, atomic="no")  # type: ignore[arg-type]
    with db.watch(prefix=b"a", family="f") as changes, view.watch(prefix="a") as decoded:
        assert_type(next(changes).value, bytes | None)
        assert_type(next(decoded).value, int | None)
    db.family("f").watch(prefix="a")  # type: ignore[arg-type]


async def any_asyncio_store(db: AsyncStore) -> None:
    async with (await db.family("f")).watch() as changes, db.typed(key=(str, int), value=str).watch() as decoded:
        assert_type((await anext(changes)).key, bytes)
        assert_type((await anext(decoded)).key, tuple[str, int])


def directory(db: nokv.DB) -> None:
    assert_type(db.stats()["lsm"]["levels"][0]["files"], int)
    with db.transaction() as txn:
        assert_type(txn.pop(b"a"), bytes)
        assert_type(txn.pop(b"a", None, family=db.family("f")), bytes | None)


def cluster(db: ClusterClient) -> None:
    assert_type(db.pop(b"a", 0), bytes | int)
    assert_type(db.count(prefix=b"a"), int)
    db.scan(prefix=b"a", read="follower").close()
    db.scan(prefix="a")  # type: ignore[arg-type]
    db.put_many({b"a": b"1"}, tll=HOUR)  # type: ignore[call-arg]
    with db.transaction() as txn:
        assert_type(txn.closed, bool)
        txn.put(b"a", b"1", ttl=HOUR, family=db.family("f"))
        txn.put(b"a", b"1", ttl="1h")  # type: ignore[arg-type]
        txn.scan(prefx=b"a")  # type: ignore[call-arg]


async def asyncio_directory(db: nokv.aio.AsyncDB) -> None:
    assert_type(await db.ttl(b"a"), int | None)
    assert_type(await db.popitem(), tuple[bytes, bytes])
    await db.delete("a")  # type: ignore[arg-type]
    async with db.transaction() as txn:
        assert_type(await txn.count(family=await db.family("f")), int)
        assert_type(await txn.pop(b"a", 0), bytes | int)
        await txn.ttl("a")  # type: ignore[arg-type]
    await db.typed(key=str, value=int).delete("a", expct=1)  # type: ignore[call-arg]


def memoizing(cache: nokv.Cache) -> None:
    @cache.memoize()
    def report(year: int) -> str:
        return str(year)

    class Library:
        @cache.memoize(key=lambda _self, year: year)
        def books(self, year: int) -> int:
            return year

    assert_type(report(1843), str)
    assert_type(Library().books(1843), int)
    del cache[report.__cache_key__(1843)]
    report("1843")  # type: ignore[arg-type]
