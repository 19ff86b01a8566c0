"""The Watch service. It moves requests and responses between a call and its `WatchStream` (`core/watches.py`)."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import closing, contextmanager
from functools import partial

from nokv._ext.sst.residency import without_waiting
from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.core.auth import READ
from nokv.gateways.etcd.core.checks import check_key
from nokv.gateways.etcd.core.watches import WatchStream
from nokv.gateways.etcd.services.duplex import Duplex
from nokv.gateways.etcd.services.gate import Gate, require
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.http2.status import RpcError
from nokv.rpc.roles import Role
from nokv.server.cooldowns import Cooldowns


class WatchService:
    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self._node = gate.node
        self._cooldowns = Cooldowns()

    def register(self) -> None:
        self._gate.add_stream("Watch", self.watch)

    async def watch(self, requests: AsyncIterator[bytes], caller: Caller) -> AsyncGenerator[bytes]:
        """Serve a Watch call. Events continue after the client has sent its last request."""
        node = self._node
        require(caller, Role.READER)
        await self._gate.ready(caller)
        stream = WatchStream(node.watches, lambda: duplex.wake(), caller.push)
        duplex: Duplex = Duplex(node, caller, requests, partial(self._handle, stream, caller), lambda: stream.full)
        with closing(stream), closing(duplex), self._notifying(stream):
            while True:
                await duplex.wait()
                if stream.behind:
                    await asyncio.sleep(0)  # A long history must not block the loop.
                    await self._cooldowns.take()
                    await self._catch_up(stream)
                while (response := stream.take()) is not None:
                    yield response

    async def _catch_up(self, stream: WatchStream) -> None:
        """Let the watchers that are behind read some history. What they miss is loaded for their next turn."""
        without_waiting(stream.catch_up)
        if stream.missed is not None:
            loaded = asyncio.Event()
            self._node.load(stream.missed, loaded.set)
            await loaded.wait()

    @contextmanager
    def _notifying(self, stream: WatchStream) -> Iterator[None]:
        """Send progress notifications at the configured interval while the block runs."""
        timer: asyncio.TimerHandle

        def notify() -> None:
            nonlocal timer
            timer = later()
            stream.notify_idle()

        later = partial(asyncio.get_running_loop().call_later, self._node.config.progress_interval_s, notify)
        timer = later()
        try:
            yield
        finally:
            timer.cancel()

    async def _handle(self, stream: WatchStream, caller: Caller, data: bytes) -> None:
        request: pb.WatchRequest = self._gate.parse(pb.WatchRequest, data)
        if request.HasField("create_request"):
            await self._create(stream, caller, request.create_request)
        elif request.HasField("cancel_request"):
            stream.cancel(request.cancel_request.watch_id)
        elif request.HasField("progress_request"):
            stream.request_progress()

    async def _create(self, stream: WatchStream, caller: Caller, request: pb.WatchCreateRequest) -> None:
        key = request.key or b"\0"
        try:
            check_key(key, request.range_end)
            if self._node.machine.accounts.enabled:
                user = await self._gate.admit(caller)
                self._node.machine.accounts.check(user, READ, key, request.range_end)
        except RpcError as error:
            code = error.code().name.title().replace("_", "")
            stream.refuse(f"rpc error: code = {code} desc = {error.details()}")  # Go's client compares this text
        else:
            stream.create(request)
