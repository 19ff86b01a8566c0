"""The gateway's background jobs do not disturb its clients."""

import asyncio
import contextlib

import nokv
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.server.database import DirectoryDatabase
from nokv.gateways.redis.server.listener import RedisServer


@contextlib.asynccontextmanager
async def connected(path, settings):
    server = RedisServer(DirectoryDatabase(nokv.open(path)), "127.0.0.1:0", settings)
    await server.start()
    await asyncio.sleep(0)
    for task in server._tasks:  # the tests say when a job runs
        task.cancel()
    reader, writer = await asyncio.open_connection("127.0.0.1", settings.port)
    try:
        yield server, reader, writer
    finally:
        writer.close()
        await server.stop()


def test_a_client_that_is_reading_a_long_reply_is_not_idle(tmp_path):
    async def run():
        async with connected(tmp_path, Settings(idle_s_max=100)) as (server, reader, writer):
            writer.write(b"SETRANGE k 60000000 x\nGET k\n")
            await reader.readexactly(1 << 20)
            (client,) = server.clients.values()
            for reading in (True, False):
                client.heard_s -= 200
                await server.close_idle()
                assert client.closing != reading

    asyncio.run(run())


def test_removing_a_key_that_had_expired_before_watch_is_no_change(tmp_path):
    async def run():
        async with connected(tmp_path, Settings()) as (_, reader, writer):
            writer.write(b"SET k 1 PXAT 1\nWATCH k\nDEL k\nMULTI\nEXEC\nQUIT\n")
            assert (await reader.read()).split() == [b"+OK", b"+OK", b":0", b"+OK", b"*0", b"+OK"]

    asyncio.run(run())


async def test_a_full_table_of_tracked_keys_invalidates_the_oldest(tmp_path, monkeypatch):
    monkeypatch.setattr("nokv.gateways.redis.core.tracking.TRACKED_BYTES_MAX", 800)
    async with connected(tmp_path, Settings()) as (server, reader, writer):
        writer.write(b"HELLO 3\nCLIENT TRACKING ON\nMGET a b c\nPING\n")
        await reader.readuntil(b"PONG\r\n")
        assert not server.tracker.trim(1)
        assert (await reader.readuntil(b"\na\r\n")).split()[2::3] == [b"invalidate", b"a"]
