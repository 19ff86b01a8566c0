"""Commands give their usual answers on both sides of each limit on the size of a step."""

import asyncio
import contextlib

import pytest

import nokv
from nokv._ext.redis.heads import Space
from nokv.client import AsyncClusterClient
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.server.cluster import ClusterDatabase
from nokv.gateways.redis.server.database import DirectoryDatabase
from nokv.gateways.redis.server.listener import RedisServer
from tests.support.knobs import knobs
from tests.support.waiting import until
from tests.unit.gateways.redis.wire import Wire

pytestmark = [pytest.mark.e2e, pytest.mark.long(ci=True)]

SMALL = {
    "_ext.redis.keyspace.DELETED_AT_ONCE_MAX": 0,
    "gateways.redis.lua.runtime.LOOP_US_MAX": 1,
    "gateways.redis.server.cluster.DROPPED_ONE_BY_ONE_MAX": 200,
    "gateways.redis.server.cluster.PREFETCHED_KEY_BYTES_MAX": 0,
    "gateways.redis.server.cluster.ROUND_BYTES_MAX": 1,
    "gateways.redis.server.cluster.SCAN_BYTES_MAX": 1,
    "gateways.redis.server.connection.PIPELINE_MAX": 1,
    "gateways.redis.server.database.DELETED_ONE_BY_ONE_MAX": 200,
    "gateways.redis.server.database.DELETED_PER_ITERATION_MAX": 200,
}
LOOP = "redis.call('incr', KEYS[1]) for i = 1, 10000000 do end return redis.call('get', KEYS[1])"


def run_commands(port, store):
    with Wire(port) as wire, Wire(port) as other:
        assert wire.many(["EVAL", LOOP, 1, "counter"]) == [b"1"]

        for key, length in (("short", 20), ("long", 300)):
            items = [b"%d" % number for number in range(length)]
            assert wire("RPUSH", key, *items) == length and wire("LRANGE", key, 0, -1) == items
            assert wire("DEL", key) == 1
            until(lambda: not store.count(prefix=Space(0).members), "the rows of the list are removed")

        other.send("BLPOP queue 0")
        until(lambda: b"blocked_clients:1\r" in wire("INFO clients"))
        assert wire("RPUSH queue job") == 1 and other.read() == [b"queue", b"job"]

        channels = [b"a", b"b", b"c"]
        assert [reply[1] for reply in other.many(*(["SUBSCRIBE", name] for name in channels))] == channels
        assert wire("PUBLISH c hello") == 1 and other.read() == [b"message", b"c", b"hello"]


@pytest.mark.parametrize("values", [SMALL, {}], ids=["small", "default"])
@pytest.mark.parametrize("back_end", ["directory", "cluster"])
async def test_both_sides_of_the_limits(back_end, values, tmp_path, nokv_cluster):
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(knobs(values))
        if back_end == "directory":
            store = stack.enter_context(nokv.open(tmp_path))
            database = DirectoryDatabase(store)
        else:
            cluster = await asyncio.to_thread(nokv_cluster, stores=1)
            store = cluster.connect(timeout_s=60)
            database = ClusterDatabase(AsyncClusterClient(cluster.coordinators, timeout_s=60))
        settings = Settings()
        server = RedisServer(database, "127.0.0.1:0", settings)
        await server.start()
        stack.push_async_callback(server.stop)
        await asyncio.to_thread(run_commands, settings.port, store)
