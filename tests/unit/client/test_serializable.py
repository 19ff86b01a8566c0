"""Transactions check what they have only read. The real client and stores, in the simulator's virtual time."""

import asyncio
import json
import pickle

import pytest

import nokv.aio
from nokv.errors import Conflict
from tests.sim.cluster.clients import connect
from tests.sim.cluster.world import ClusterSim
from tests.support.fakes.clock import FakeClock


async def rows(source, prefix, **options):
    return [key async for key, _ in source.scan(prefix=prefix, **options)]


async def bookings(db, prefix, isolation):
    """Two transactions book a room if it is free, and commit at the same time."""
    both = [db.transaction(isolation=isolation) for _ in range(2)]
    for number, txn in enumerate(both):
        await txn.begin()
        assert await rows(txn, prefix) == []
        txn.put(prefix + b"%d" % number, b"")
    outcomes = await asyncio.gather(*(txn.commit() for txn in both), return_exceptions=True)
    assert all(outcome is None or isinstance(outcome, Conflict) for outcome in outcomes), outcomes
    assert len(await rows(db, prefix)) == outcomes.count(None)
    return outcomes.count(None)


async def program(db):
    assert await bookings(db, b"room:", None) == 1
    assert await bookings(db, b"hall:", "snapshot") == 2

    with pytest.raises(Conflict):
        async with db.transaction() as txn:
            assert await txn.get(b"0-absent") is None
            txn.put(b"z", b"")
            with txn.outside():
                await db.put(b"0-absent", b"")
    assert await db.get(b"z") is None

    await db.put_many({b"job:1": b"", b"job:2": b""})
    async with db.transaction() as txn:  # a write behind the part that was scanned is no conflict
        assert await rows(txn, b"job:", limit=1) == [b"job:1"]
        txn.delete(b"job:1")
        with txn.outside():
            await db.put(b"job:3", b"")

    async with db.write_batch() as batch:  # the range is emptied at the commit
        batch.put(b"job:0", b"")
        await batch.delete_range(prefix=b"job:")
        batch.put(b"job:9", b"")
        await db.put(b"job:4", b"")
    assert await rows(db, b"job:") == [b"job:9"]

    async with db.transaction() as txn:
        await txn.delete_range(prefix=b"job:")
        txn.put(b"job:a", b"")
        assert await txn.get(b"job:9") is None and await rows(txn, b"job:", limit=1) == [b"job:a"]
    assert await rows(db, b"job:") == [b"job:a"]


def test_write_skew_phantoms_and_range_deletes():
    sim = ClusterSim(1)
    with sim.founded():
        sim.finish("the program", program(connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())), 30)


def test_a_version_does_not_match_a_later_life_of_its_key():
    async def lives(db):
        from_put = await db.put(b"lock", b"A", expect=0)
        _, from_get = await db.get_versioned(b"lock")
        await db.delete(b"lock")
        await db.put(b"lock", b"B")
        for stale in (from_put, from_get, pickle.loads(pickle.dumps(from_get))):  # noqa: S301
            with pytest.raises(Conflict) as caught:
                await db.delete(b"lock", expect=stale)
            assert stale == caught.value.version == 1
        assert await db.put(b"lock", b"C", expect=caught.value.version) == 2
        version = await db.put(b"lock", b"D", expect=(await db.get_versioned(b"lock"))[1])
        assert await db.put(b"lock", b"E", expect=version) == 4
        assert await db.put(b"lock", b"F", expect=4) == 5

    sim = ClusterSim(1)
    with sim.founded():
        db = connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng(), versions="counted")
        sim.finish("the program", lives(db), 30)


def test_a_unique_version_is_a_plain_integer_that_never_comes_back():
    async def lives(db, counting):
        seen = [await db.put(b"lock", b"A", expect=0, ttl_ms=100)]
        assert await db.get_versioned(b"lock") == (b"A", seen[0])
        for end_its_life in (lambda: asyncio.sleep(0.5), lambda: db.delete(b"lock"), db.clear):
            await end_its_life()
            assert await counting.put(b"lock", b"A", expect=0) == 1
            for stale in json.loads(json.dumps([1, *seen])):
                with pytest.raises(Conflict) as caught:
                    await db.delete(b"lock", expect=stale)
                assert ('versions="counted"' in str(getattr(caught.value, "__notes__", ""))) == (stale == 1)
            seen.append(caught.value.version)
        seen.append(await db.put(b"lock", b"B", expect=seen[-1]))
        assert seen == sorted(set(seen)) and {type(version) for version in seen} == {int}
        await db.delete(b"lock", expect=seen[-1])
        assert await db.get_versioned(b"lock") == (None, 0)

    sim = ClusterSim(1)
    with sim.founded():
        cluster = sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng()
        sim.finish("the program", lives(connect(*cluster), connect(*cluster, versions="counted")), 30)


def test_a_time_to_live_that_was_read_is_checked():
    async def warn(db, meanwhile):
        async with db.transaction() as txn:
            await txn.ttl(b"lease")
            with txn.outside():
                await db.put(meanwhile, b"mine", ttl_ms=60_000)
            txn.put(b"ends soon", b"")

    async def program(db):
        await db.put(b"lease", b"mine", ttl_ms=30_000)
        await warn(db, b"another lease")
        with pytest.raises(Conflict, match="time to live"):
            await warn(db, b"lease")

    sim = ClusterSim(1)
    with sim.founded():
        sim.finish("the program", program(connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())), 30)


@pytest.mark.parametrize("on_cluster", [False, True])
def test_when_the_expiry_of_a_key_that_was_read_conflicts(tmp_path, on_cluster):
    async def program(db, wait):
        async def commits(written, *, taken_over=False):
            await db.put(b"lease", b"mine", ttl_ms=1000)
            try:
                async with db.transaction() as txn:
                    assert await txn.get(b"lease") == b"mine"
                    await wait(2)
                    assert await db.get(b"lease") is None
                    if taken_over:
                        with txn.outside():
                            await db.put(b"lease", b"theirs", expect=0)
                    txn.put(written, b"")
            except Conflict:
                return False
            return True

        assert await commits(b"work") != on_cluster
        assert await commits(b"lease")
        assert not await commits(b"work", taken_over=True) and not await commits(b"lease", taken_over=True)
        version = await db.put(b"renewed", b"", expect=0, ttl_ms=1000)
        await wait(2)
        with pytest.raises(Conflict):
            await db.put(b"renewed", b"", expect=version, ttl_ms=1000)

    async def in_a_directory(clock):
        async def wait(seconds):
            clock.advance_ms(seconds * 1000)

        async with nokv.aio.open(tmp_path, clock=clock) as db:
            await program(db, wait)

    if on_cluster:
        sim = ClusterSim(1)
        with sim.founded():
            db = connect(sim.rpc, sim.judge, sim.coordinator_addresses, sim._rng())
            sim.finish("the program", program(db, asyncio.sleep), 30)
    else:
        asyncio.run(in_a_directory(FakeClock()))
