"""Real `nokv etcd` processes on loopback, and an asyncio client for them."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

from nokv.local.cluster import LocalCluster
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.etcd import EtcdStub
from nokv.rpc.http2.status import RpcError
from nokv.rpc.transport import open_channel


@contextmanager
def started(directory: Path, size: int = 3) -> Iterator[LocalCluster]:
    cluster = LocalCluster.describe_new(directory, [])
    cluster.add_etcd(size)
    try:
        cluster.start_all()
        yield cluster
    finally:
        LocalCluster.load(directory).stop_all()


class Clients:
    def __init__(self, cluster: LocalCluster, timeout_s: float) -> None:
        self.channels = {r.id: open_channel(r.address, message_bytes_max=64 << 20) for r in cluster.role("etcd")}
        self.stubs = {node_id: EtcdStub(channel) for node_id, channel in self.channels.items()}
        self.ids = list(self.stubs)
        self.timeout_s = timeout_s

    async def call(self, node_id: int, method: str, request: Any) -> Any:
        return await getattr(self.stubs[node_id], method)(request, timeout=self.timeout_s)

    async def watch(self, node_id: int, requests: Any, take: Callable[[Any], None], method: str = "Watch") -> None:
        call = getattr(self.stubs[node_id], method)()

        async def send() -> None:
            with suppress(RpcError, asyncio.InvalidStateError):  # The reading side reports the error.
                async for request in requests:
                    await call.write(request)
                if method != "Watch":
                    await call.done_writing()

        sending = asyncio.create_task(send())
        try:
            async for response in call:
                take(response)
        finally:
            sending.cancel()
            call.cancel()

    async def leader(self) -> int:
        while True:
            for node_id in self.ids:
                with suppress(RpcError):
                    if (await self.call(node_id, "Status", pb.StatusRequest())).leader == node_id:
                        return node_id
            await asyncio.sleep(0.05)


@asynccontextmanager
async def clients_of(cluster: LocalCluster, timeout_s: float = 30.0) -> AsyncIterator[Clients]:
    clients = Clients(cluster, timeout_s)
    try:
        yield clients
    finally:
        for channel in clients.channels.values():
            await channel.close()
