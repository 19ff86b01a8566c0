"""The round trips of rounds on a cluster, and which clients wait for them. A directory stands in for the cluster."""

import asyncio
import threading
from unittest import mock

import pytest

import nokv
from nokv._ext.redis.heads import Space
from nokv.gateways.redis.core.table import resolve
from nokv.gateways.redis.rdb.dumping import has_expiring_fields, stored_keys
from nokv.gateways.redis.server.cluster import ClusterDatabase, _Snapshot
from nokv.gateways.redis.server.sweeper import EXPIRED_COLLECTIONS_MAX, Sweeper
from tests.unit.gateways.redis.client import Client
from tests.unit.gateways.redis.commands import command


@pytest.fixture
def database(tmp_path):
    with nokv.open(tmp_path) as db:
        yield ClusterDatabase(Client(db))


@pytest.fixture
def no_threads(monkeypatch):
    """A round that moves to a thread has used up its dry runs, and makes a round trip for each further row."""
    monkeypatch.delattr(_Snapshot, "run_on_thread")


async def pipeline(database, *lines):
    requests = [line.encode().split() for line in lines]
    return await database.run(lambda call: [call.attempt(resolve(words), words) for words in requests])


@pytest.mark.parametrize("line", ["HSET k {0} x", "SADD k {0}", "ZADD k {0} {0}", "HSETEX k EX 9 FIELDS 1 {0} x"])
async def test_the_rows_of_a_new_collection_are_not_fetched(database, no_threads, line):
    assert await pipeline(database, *map(line.format, range(20)), "DEL k", line.format(1), line.format(2)) == [1] * 23


@pytest.mark.parametrize(
    "lines", ["HSETEX {} PX 5 FIELDS 1 f x", "SADD {0} a,PEXPIRE {0} 5", "RPUSH {0} a,PEXPIRE {0} 5"]
)
async def test_collections_that_expire_together_share_their_round_trips(database, no_threads, lines):
    client, sweeper = database.client, Sweeper(database)
    await pipeline(database, *(line for key in range(100) for line in lines.format(key).split(",")))
    client.now_ms += 10
    while await sweeper.remove_expired():
        pass
    assert not list(client.db.scan(prefix=Space(0).heads)) + list(client.db.scan(prefix=Space(0).members))
    assert max(client.scans) == EXPIRED_COLLECTIONS_MAX


async def test_a_collection_that_dbsize_has_not_counted_is_gone(database):
    await pipeline(database, *(line for key in range(100) for line in (f"SADD {key} a", f"PEXPIRE {key} 5")))
    database.client.now_ms += 10
    assert await command(database, "DBSIZE") == 0 and not list(database.client.db.scan(prefix=Space(0).heads))


async def test_reads_go_on_beside_a_long_read(database):
    def read(line):
        return database.run(lambda call: call.run(*line.encode().split()), writes=False)

    def long_read(call):
        if call.on_thread:
            loop.call_soon_threadsafe(on_thread.set)
            finish.wait()
        return call.run(b"LRANGE", b"list", b"0", b"-1")

    loop, on_thread, finish = asyncio.get_running_loop(), asyncio.Event(), threading.Event()
    await pipeline(database, "SET k v", "RPUSH list " + "x " * 12_000)
    long, same_round = (
        asyncio.ensure_future(database.run(long_read, writes=False)),
        asyncio.ensure_future(read("GET k")),
    )
    try:
        await on_thread.wait()
        assert await asyncio.wait_for(asyncio.gather(same_round, read("GET k")), 30) == [b"v", b"v"]
    finally:
        finish.set()
    assert len(await long) == 12_000


@pytest.mark.parametrize(
    "line", ["HSET {} f x", "SADD {} a", "ZADD {} 1 a", "RPUSH {} a", "XADD {} * f x", "HSETEX {} EX 9 FIELDS 1 f x"]
)
async def test_an_export_needs_no_round_trip_for_each_collection(database, line):
    def export(call):
        fetch = call.unit.source.fetch = mock.Mock(wraps=call.unit.source.fetch)
        return sum(bool(list(key.items)) for key in stored_keys(call)), fetch.call_count

    await database.start()
    await pipeline(database, *map(line.format, range(100)))
    exported, round_trips = await database.read_snapshot(export)
    assert exported == 100 and round_trips < 30


async def test_a_field_that_no_longer_expires_needs_no_newer_receiver(database):
    await pipeline(database, "HSETEX h EX 9 FIELDS 1 f x")
    assert await database.read_snapshot(has_expiring_fields)
    await pipeline(database, "HPERSIST h FIELDS 1 f")
    assert not await database.read_snapshot(has_expiring_fields)
