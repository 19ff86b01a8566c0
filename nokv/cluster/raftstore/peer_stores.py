"""The calls that one store makes to another. Failures are raised as PreconditionFailed or Unavailable."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from nokv.cluster.clients.store import StoreCalls
from nokv.errors import NoKVError, PreconditionFailed, Unavailable, UsageError
from nokv.pb import admin_pb2_grpc, kv_pb2, kv_pb2_grpc
from nokv.rpc.callers import Endpoint
from nokv.rpc.errors import error_of_status
from nokv.rpc.http2.status import RpcError
from nokv.rpc.region import Region
from nokv.rpc.region_wire import region_from_pb
from nokv.rpc.tls import Tls, split_address
from nokv.rpc.transport import open_channel, short_details


class PeerStores:
    """Calls other stores by address. These calls are rare, so each opens its own channel."""

    def __init__(
        self, *, timeout_s: float = 3.0, tls: Tls | None = None, dial: Callable[[str, Tls | None], Any] = open_channel
    ) -> None:
        self._timeout_s = timeout_s
        self._tls = tls
        self._dial = dial

    async def end_of(self, address: str, region_id: int) -> tuple[Region, int] | None:
        """If that store saw the region being merged, return its last descriptor and the id of the merge target."""
        async with self.at(address) as store:
            answer = await store.region_status_message(region_id)
        return (region_from_pb(answer.region), answer.merged_into) if answer.merged_into else None

    async def leader_of(self, address: str, region_id: int) -> tuple[Region | None, int]:
        """Return that store's descriptor of the region, or None, and the id of the store that leads it, or 0."""
        async with self.at(address) as store:
            answer = await store.region_status_message(region_id)
        return (region_from_pb(answer.region), answer.leader_store_id) if answer.hosted else (None, 0)

    async def hosted_regions(self, address: str, store_id: int, cluster_id: str) -> list[Region]:
        """Return the regions whose replicas run on a store. Raises PreconditionFailed if another store answers."""
        async with self.at(address) as store:
            answer = await store.execution_status()
        if (answer.store_id, answer.cluster_id) != (store_id, cluster_id):
            raise PreconditionFailed(f"{address} is store {answer.store_id} of cluster {answer.cluster_id}")
        return [region_from_pb(region) for region in answer.regions]

    async def start_known(self, address: str, store_id: int) -> int:
        """Return the newest incarnation of `store_id` that the store at `address` knows of, or 0."""
        async with self.at(address) as store:
            answer = await store.execution_status()
        return int(answer.starts_known.get(store_id, 0))

    async def heard_timestamp(self, address: str) -> int:
        """Return the newest timestamp that the store has from a coordinator."""
        return int((await self.call_kv(address, "About", kv_pb2.AboutRequest())).heard_timestamp)

    async def call_kv(self, address: str, name: str, request: Any) -> Any:
        """Call a unary method of that store's Kv service."""
        async with self._dial(address, self._tls) as channel:
            try:
                return await getattr(kv_pb2_grpc.KvStub(channel), name)(request, timeout=self._timeout_s)
            except RpcError as error:
                raise _translate(error, address) from error

    async def is_store(self, address: str, store_id: int) -> bool | None:
        """Return whether store `store_id` is at `address`, or None if that is unknown because nothing answers."""
        host, port = split_address(address)
        try:
            async with asyncio.timeout(self._timeout_s):
                _reader, writer = await asyncio.open_connection(host, port)
            writer.close()
        except ConnectionRefusedError:
            return False
        except OSError, TimeoutError:
            return None
        try:
            async with self.at(address) as store:
                answer = await store.execution_status()
        except NoKVError:
            return None
        return bool(answer.store_id == store_id)

    @asynccontextmanager
    async def at(self, address: str) -> AsyncIterator[StoreCalls]:
        """Connect to the Admin service of a store."""
        async with self._dial(address, self._tls) as channel:
            stub = admin_pb2_grpc.AdminStub(channel)
            yield StoreCalls(Endpoint(address, stub, self._timeout_s, lambda error: _translate(error, address)))


def _translate(error: RpcError, address: str) -> NoKVError:
    details = f"store at {address}: {short_details(error.details() or '')}"
    refused = issubclass(error_of_status(error.code().name), (PreconditionFailed, UsageError))
    return PreconditionFailed(details) if refused else Unavailable(details)
