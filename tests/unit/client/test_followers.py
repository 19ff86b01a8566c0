"""Follower reads in the client: which stores are asked, and the fallback to the leader after any problem."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

import nokv
from nokv.client.aio import AsyncClusterClient
from nokv.client.blocking import ClusterClient
from nokv.client.routing import followers
from nokv.errors import UsageError
from nokv.pb import kv_pb2
from tests.support.waiting import async_until

PAIRS = {b"k%d" % n: b"v%d" % n for n in range(10)}


@pytest.fixture(autouse=True)
def no_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the counts of requests independent of the machine's speed."""
    monkeypatch.setattr(followers, "SILENCE_S", 60.0)
    monkeypatch.setattr(followers, "LEFT_OUT_S", 60.0)


def asked(cluster: Any) -> list[int]:
    """Return the number of groups that each store has received since the last call."""
    counts = [store.groups for store in cluster.stores.values()]
    for store in cluster.stores.values():
        store.groups = 0
    return counts


async def filled(cluster: Any, **options: Any) -> AsyncClusterClient:
    db = AsyncClusterClient([cluster.coordinator_address], **options)
    await db.put_many(PAIRS)
    asked(cluster)
    return db


async def test_reads_are_spread_over_the_followers(cluster: Any) -> None:
    async with await filled(cluster) as db:
        for _ in range(20):
            assert await db.get(b"k1", read="follower") == b"v1"
            assert await db.get_many([b"k2", b"no"], read="follower") == [b"v2", None]
        leader, *others = asked(cluster)
        assert leader == 0 and sum(others) == 40 and min(others) > 5
        assert db.stats["follower_reads"] == 40
        assert await db.contains(b"k1", read="follower") and asked(cluster)[0] == 0
        assert await db.get(b"k1") == b"v1"
        assert asked(cluster) == [1, 0, 0]


async def test_a_default_for_the_whole_client(cluster: Any) -> None:
    async with await filled(cluster, read="follower") as db:
        assert await asyncio.gather(*(db.get(key) for key in PAIRS)) == list(PAIRS.values())
        assert asked(cluster)[0] == 0
        assert await db.get(b"k1", read="leader") == b"v1"
        assert asked(cluster) == [1, 0, 0]
        await db.put(b"k1", b"new")
        assert asked(cluster) == [1, 0, 0]


async def test_the_leader_fixes_a_timestamp_before_followers_answer_at_it(cluster: Any) -> None:
    async with await filled(cluster) as db:
        rows = [row async for row in db.scan(read="follower")]  # the fake answers with 3 rows at a time
        assert rows == sorted(PAIRS.items())
        leader, *others = asked(cluster)
        assert leader == 1 and sum(others) == 3
        snapshot = await db.snapshot()
        for n in range(4):
            assert await snapshot.get(b"k1", read="follower") == b"v1"
            assert asked(cluster)[0] == (n == 0)
        assert [row async for row in snapshot.scan(prefix=b"k9", read="follower")] == [(b"k9", b"v9")]
        assert asked(cluster)[0] == 0
        await db.timestamp()
        later = await db.snapshot()
        assert await later.get_many([b"k1"], read="follower") == [b"v1"]
        assert asked(cluster) == [1, 0, 0]


async def test_followers_that_refuse_to_read(cluster: Any) -> None:
    """These stores answer NotLeader, so the client soon stops asking them."""
    for store in cluster.stores.values():
        store.answers_as_follower = False
    async with await filled(cluster, read="follower") as db:
        for _ in range(20):
            assert await db.get(b"k1") == b"v1"
        leader, *others = asked(cluster)
        assert leader == 20 and others == [1, 1]
        assert db.stats["follower_reads"] == 0 and db.stats["retries"] == 0


@pytest.mark.sample(1)
@pytest.mark.parametrize("trouble", ["silence", "break", kv_pb2.REGION_ERROR_CORRUPTION, kv_pb2.REGION_ERROR_TOO_OLD])
async def test_any_trouble_with_a_follower_ends_at_the_leader(
    cluster: Any, monkeypatch: pytest.MonkeyPatch, trouble: Any
) -> None:
    async with await filled(cluster, read="follower") as db:
        followers_only = [cluster.stores[2], cluster.stores[3]]
        while not all(store.groups for store in followers_only):  # Connecting must not count as silence.
            assert await db.get(b"k1") == b"v1"
        asked(cluster)
        if trouble == "silence":
            monkeypatch.setattr(followers, "SILENCE_S", 0.05)
        told = trouble if isinstance(trouble, str) else kv_pb2.RegionError(kind=trouble, message="a bad disk")
        for store in followers_only:
            store.hook = lambda group: told
        for _ in range(4):
            assert await db.get(b"k1") == b"v1"
        await async_until(lambda: all(store.groups for store in followers_only))
        assert asked(cluster) == [4, 1, 1]


async def test_a_follower_that_recovers_is_asked_again(cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(followers, "LEFT_OUT_S", 0.01)
    for store in cluster.stores.values():
        store.answers_as_follower = False
    async with await filled(cluster, read="follower") as db:
        assert await db.get(b"k1") == b"v1"
        for store in cluster.stores.values():
            store.answers_as_follower = True
        async with asyncio.timeout(10):
            while not db.stats["follower_reads"]:
                assert await db.get(b"k1") == b"v1"


async def test_a_region_without_followers(cluster: Any) -> None:
    cluster.regions = [replace(region, peers=region.peers[:1]) for region in cluster.regions]
    async with await filled(cluster, read="follower") as db:
        assert await db.get(b"k1") == b"v1"


async def test_a_wrong_word(cluster: Any) -> None:
    choices = 'read is "leader" or "follower", not \'nearest\''
    with pytest.raises(UsageError, match=choices):
        AsyncClusterClient([cluster.coordinator_address], read="nearest")  # type: ignore[arg-type]
    with pytest.raises(UsageError, match=choices):
        nokv.connect(cluster.coordinator_address, read="nearest")  # type: ignore[arg-type]
    async with await filled(cluster) as db:
        for call in (lambda: db.get(b"k", read="nearest"), lambda: db.get_many([b"k"], read="nearest")):  # type: ignore[arg-type]
            with pytest.raises(UsageError, match=choices):
                await call()
        with pytest.raises(UsageError, match=choices):
            db.scan(read="nearest")  # type: ignore[arg-type]


async def test_the_blocking_client(cluster: Any) -> None:
    def use() -> None:
        with ClusterClient(cluster.coordinator_address, read="follower") as db:
            db.put_many(PAIRS)
            asked(cluster)
            assert db.get(b"k1") == b"v1" and db.get_many([b"k2"]) == [b"v2"]
            assert asked(cluster)[0] == 0
            assert db.get(b"k1", read="leader") == b"v1"
            assert list(db.scan(read="leader")) == sorted(PAIRS.items())
            assert asked(cluster)[1:] == [0, 0]
            with db.snapshot() as moment:
                assert moment.get(b"k1") == b"v1" and moment.get_many([b"k1"]) == [b"v1"]
                assert list(moment.scan(prefix=b"k1")) == [(b"k1", b"v1")]
            assert sum(asked(cluster)[1:]) == 2
            assert db.stats()["follower_reads"] == 4
            assert b"k1" in db and asked(cluster)[0] == 0
            assert db.count(read="leader") == len(PAIRS) and asked(cluster)[1:] == [0, 0]

    await asyncio.to_thread(use)
