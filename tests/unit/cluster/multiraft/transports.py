"""Connected Raft transports, and messages for them."""

import asyncio
import json
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from nokv.cluster.multiraft.endpoint import MESSAGE_BYTES_MAX, TransportOptions
from nokv.cluster.multiraft.transport import RaftTransport
from nokv.cluster.multiraft.wire import GroupMessage
from nokv.cluster.raft.types import Entry, Message, MessageType
from nokv.rpc.cluster import ClusterId
from nokv.rpc.server import open_server
from nokv.rpc.tls import Tls
from nokv.rpc.transport import bind
from tests.support.addresses import free_address

FAST = TransportOptions(send_timeout_s=1.0, backoff_initial_s=0.01, backoff_max_s=0.05, retries_max=1)


class Sink:
    """Records the messages that arrive. `until` waits for a change instead of polling."""

    def __init__(self) -> None:
        self.received: list[tuple[int, GroupMessage]] = []
        self.lost: list[tuple[int, GroupMessage]] = []
        self.changed = asyncio.Event()

    def receive(self, from_node: int, messages: list[GroupMessage]) -> None:
        self.received.extend((from_node, m) for m in messages)
        self.changed.set()

    def undelivered(self, node_id: int, messages: list[GroupMessage]) -> None:
        self.lost.extend((node_id, m) for m in messages)
        self.changed.set()

    async def until(self, condition: Callable[[], bool], timeout_s: float = 20.0) -> None:
        async with asyncio.timeout(timeout_s):
            while not condition():
                self.changed.clear()
                await self.changed.wait()


class Process:
    """One transport with its server."""

    def __init__(self, node_id: int, addresses: dict[int, str], options: TransportOptions, **kwargs: Any) -> None:
        self.node_id = node_id
        self.addresses = addresses
        self.sink = Sink()
        self.transport = RaftTransport(node_id, addresses.get, options=options, **kwargs)
        self.receiver: Any = None
        self.server: Any = None

    async def start(self, port: int = 0, tls: Tls | None = None) -> None:
        self.transport.attach(self.sink, self.receiver)
        self.server = open_server(MESSAGE_BYTES_MAX, ClusterId())
        self.transport.register(self.server)
        self.addresses[self.node_id] = bind(self.server, f"127.0.0.1:{port}" if port else free_address(), tls)
        await self.server.start()

    async def stop(self) -> None:
        await self.transport.close()
        if self.server is not None:
            await self.server.stop(None)
        if os.environ.get("CHAOS_TRACE_METRICS") == "1":
            print(f"node {self.node_id}: {json.dumps(self.transport.stats())}")

    @property
    def port(self) -> int:
        return int(self.addresses[self.node_id].rsplit(":", 1)[1])


@asynccontextmanager
async def processes(
    count: int = 2, options: TransportOptions = FAST, tls: Tls | None = None
) -> AsyncIterator[list[Process]]:
    addresses: dict[int, str] = {}
    made = [Process(i, addresses, options, tls=tls) for i in range(1, count + 1)]
    try:
        for process in made:
            await process.start(tls=tls)
        yield made
    finally:
        for process in made:
            await process.stop()


def heartbeat(number: int, group: int = 7) -> GroupMessage:
    return group, Message(MessageType.HEARTBEAT, to=2, sender=1, term=1, commit=number)


def append(number: int, size: int = 100) -> GroupMessage:
    entries = [Entry(1, number + 1, data=b"x" * size)]
    return 7, Message(MessageType.APP, to=2, sender=1, term=1, index=number, entries=entries)
