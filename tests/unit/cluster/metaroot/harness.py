"""Runs real meta-roots and coordinators on loopback in one event loop. Tests poll with deadlines and do not sleep."""

import random
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from nokv.cluster.metaroot.client import RootClient
from nokv.cluster.metaroot.server import RootConfig, RootServer, ServerPorts
from nokv.errors import NoKVError
from tests.support import waiting
from tests.support.addresses import free_addresses

eventually = partial(waiting.async_until, limit_s=30, retry_on=NoKVError)


class Roots:
    """`count` meta-roots in `directory`. `kill` abandons one; `start` brings it back from its disk."""

    def __init__(self, directory: Path, count: int, **options: object) -> None:
        self.directory = directory
        self.peers = dict(enumerate(free_addresses(count), start=1))
        self.options: dict[str, object] = {"tick_interval_s": 0.02, "tail_heartbeat_s": 0.1, **options}
        self.servers: dict[int, RootServer] = {}
        self.starts = 0

    async def __aenter__(self) -> Roots:
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self.close)
            for node_id in self.peers:
                await self.start(node_id)
            await eventually(self.named, "the cluster has its id and its members, which are its first events")
            stack.pop_all()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    async def close(self) -> None:
        for node_id in list(self.servers):
            await self.stop(node_id)

    def config(self, node_id: int) -> RootConfig:
        return RootConfig(
            node_id=node_id,
            address=self.peers[node_id],
            workdir=str(self.directory / f"root-{node_id}"),
            peers=self.peers,
            **self.options,  # type: ignore[arg-type]
        )

    async def start(self, node_id: int) -> RootServer:
        self.starts += 1
        rng = random.Random(f"{node_id} {self.starts}")
        server = RootServer(self.config(node_id), ports=ServerPorts(rng=rng))
        await server.start()
        self.servers[node_id] = server
        return server

    def named(self) -> bool:
        nodes = [server.node for server in self.servers.values()]
        return all(node is not None and len(node.machine.state.roots) == len(self.peers) for node in nodes)

    async def stop(self, node_id: int) -> None:
        await self.servers.pop(node_id).stop()

    async def checkpoints_written(self) -> None:
        """Call this after each append. A checkpoint that becomes due while another one is written is left out."""
        await eventually(lambda: all(server._checkpoint_task is None for server in self.servers.values()))

    async def leader(self) -> int:
        def leading() -> int:
            found = [i for i, s in self.servers.items() if s.node is not None and s.node.leads]
            return found[0] if len(found) == 1 else 0

        return await eventually(leading, "one meta-root leads")

    def client(self, timeout_s: float = 10.0) -> RootClient:
        return RootClient(list(self.peers.values()), timeout_s=timeout_s)


async def healthy_services(address: str) -> set[str]:
    """Return the services that a server lists by reflection, after checking that each is reported as serving."""
    async with grpc.aio.insecure_channel(address) as channel:
        info = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo()
        await info.write(reflection_pb2.ServerReflectionRequest(list_services=""))
        answer: Any = await info.read()
        info.cancel()
        names = {service.name for service in answer.list_services_response.service}
        for name in ("", *(n for n in names if n.startswith("nokv."))):
            found = await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(service=name))
            assert found.status == health_pb2.HealthCheckResponse.SERVING
        return names
