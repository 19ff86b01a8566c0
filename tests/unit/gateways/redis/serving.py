"""Serves a Redis gateway, and reads its replies."""

import asyncio
import contextlib

import nokv
from nokv.gateways.redis.server.database import DirectoryDatabase
from nokv.gateways.redis.server.listener import RedisServer
from tests.unit.gateways.redis.wire import Wire


@contextlib.asynccontextmanager
async def serving(path, settings, tls=None):
    server = RedisServer(DirectoryDatabase(nokv.open(path)), "127.0.0.1:0", settings, tls)
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


async def replies(server, *requests):
    def ask():
        with Wire(server.settings.port) as wire:
            return wire.many(*requests)

    return await asyncio.to_thread(ask)
