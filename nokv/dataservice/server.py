"""Serves `DataService` on a port, with roles, limits, health and reflection. One event loop."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from google.protobuf.message import DecodeError

from nokv.api.protocols import AsyncStore
from nokv.dataservice.families import Families
from nokv.dataservice.service import DataService
from nokv.dataservice.statuses import status_of
from nokv.errors import Busy, Indeterminate, NoKVError, NotAllowed, Unavailable, UsageError
from nokv.pb import data_pb2 as pb
from nokv.rpc.access import Caller, caller_of
from nokv.rpc.http2.calls import Call, TaskCall, UnaryCall
from nokv.rpc.http2.connection import Connection
from nokv.rpc.http2.server import Server
from nokv.rpc.http2.status import StatusCode
from nokv.rpc.limits import Limits
from nokv.rpc.roles import Role
from nokv.rpc.server import REQUEST_BYTES_MAX
from nokv.rpc.service import add_common_services
from nokv.rpc.tls import Tls
from nokv.rpc.transport import bind

if TYPE_CHECKING:
    from nokv.server.metrics import Page
    from nokv.server.stats import ServerStats

__all__ = ["DataServer"]

logger = logging.getLogger("nokv.grpc")

SERVICE: str = pb.DESCRIPTOR.services_by_name["Data"].full_name
CONNECTION_STREAMS_MAX = 256
SERVER_STREAMS_MAX = 4096
"""Maximum numbers of open scans and watches. Each has a buffer, and a watch of a directory also has a thread."""
CONNECTION_REQUEST_BYTES_MAX = 128 << 20
"""Maximum size of one connection's unanswered requests. The next one is refused."""
SCAN_STALL_S = 60.0
"""A scan ends if its caller takes nothing for this long, because its snapshot keeps old versions on the disk."""
STOP_GRACE_S = 5.0


@dataclass(frozen=True, slots=True)
class _Unary:
    name: str
    role: Role
    parse: Callable[[bytes], Any]
    run: Callable[[Any], Awaitable[Any]]


@dataclass(slots=True)
class _Client:
    """The identity of a connection, and its use of the limits."""

    caller: Caller
    streams: int = 0
    request_bytes: int = 0


class DataServer:
    """The daemon of `nokv grpc`. The caller opens `store`, and closes it after `stop`."""

    def __init__(self, store: AsyncStore, address: str, tls: Tls | None = None, limits: Limits | None = None) -> None:
        self.address = address
        self._store = store
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._families = Families(store)
        self._server = Server(message_bytes_max=REQUEST_BYTES_MAX, limits=limits)
        self._clients: WeakKeyDictionary[Connection, _Client] = WeakKeyDictionary()
        self._running: dict[UnaryCall, asyncio.Task[None]] = {}
        self._streams = 0
        self._failures: Counter[str] = Counter()
        self._stopping = False

    async def start(self) -> None:
        server, service = self._server, DataService(self._store, self._families)
        for method in (
            _Unary("Get", Role.READER, pb.GetRequest.FromString, service.Get),
            _Unary("Put", Role.WRITER, pb.PutRequest.FromString, service.Put),
            _Unary("Delete", Role.WRITER, pb.DeleteRequest.FromString, service.Delete),
            _Unary("Txn", Role.WRITER, pb.TxnRequest.FromString, service.Txn),
        ):
            server.add_unary(f"/{SERVICE}/{method.name}", partial(self._begin, method))
        scan = partial(self._stream, "Scan", service.Scan)
        server.add_method(f"/{SERVICE}/Scan", scan, response_streaming=True, deserialize=pb.ScanRequest.FromString)
        watch = partial(self._stream, "Watch", service.Watch)
        server.add_method(f"/{SERVICE}/Watch", watch, response_streaming=True, deserialize=pb.WatchRequest.FromString)
        await add_common_services(server, SERVICE)
        self.address = bind(server, self.address, self._tls)
        await server.start()

    async def stop(self) -> None:
        """Refuse new calls, let the unary ones finish, and end the streams."""
        self._stopping = True
        if self._running:
            await asyncio.wait(self._running.values(), timeout=STOP_GRACE_S)
        for call, task in list(self._running.items()):
            # `Server.stop` would answer UNAVAILABLE, which invites the caller to write a second time.
            self._fail(call, Indeterminate("the server has stopped before the database answered"))
            task.cancel()
        await asyncio.gather(*self._running.values(), return_exceptions=True)
        await self._server.stop()

    def stats(self) -> ServerStats:
        return {"grpc": {"calls": len(self._running), "streams": self._streams, "failures": dict(self._failures)}}

    async def readiness(self, _query: str) -> Page:
        """Answer /readyz, by reading from the database."""
        try:
            await self._store.get(b"")
        except NoKVError as error:
            return 503, "text/plain", f"{error}\n".encode()
        return 200, "text/plain", b"ok\n"

    def _admit(self, call: Call, name: str, role: Role) -> _Client:
        """Return the client that makes this call, or raise the reason why it is refused."""
        if self._stopping:
            raise Unavailable("the server stops")
        client = self._clients.get(call.connection)
        if client is None:
            client = self._clients[call.connection] = _Client(caller_of(call))
        if not client.caller.may(role):
            client.caller.refused(f"Data/{name}", role)
            raise NotAllowed(client.caller.lacks(f"Data/{name}", role))
        return client

    def _fail(self, call: Call, error: NoKVError) -> None:
        code, details, trailers = status_of(error)
        self._failures[code.name.lower()] += 1
        call.fail(code, details, trailers)

    # -- unary calls --------------------------------------------------------------------------------------------------
    def _begin(self, method: _Unary, data: bytes, call: UnaryCall) -> None:
        try:
            client = self._admit(call, method.name, method.role)
            if client.request_bytes >= CONNECTION_REQUEST_BYTES_MAX:
                raise Busy(f"the unanswered requests of this connection have {client.request_bytes:,} bytes")
        except NoKVError as error:
            self._fail(call, error)
            return

        def ended(_task: asyncio.Task[None]) -> None:
            client.request_bytes -= len(data)
            del self._running[call]

        client.request_bytes += len(data)
        task = self._running[call] = self._loop.create_task(self._answer(method, data, call))
        task.add_done_callback(ended)
        call.on_gone = task.cancel

    async def _answer(self, method: _Unary, data: bytes, call: UnaryCall) -> None:
        try:
            request = method.parse(data)
        except DecodeError as error:
            self._fail(call, UsageError(f"the request cannot be read: {error}"))
            return
        try:
            if method.role is Role.WRITER:
                call.answer((await self._families.retrying(method.run, request)).SerializeToString())
                return
            async with call.connection.read_slots:
                call.answer((await self._families.retrying(method.run, request)).SerializeToString())
                await call.sent()
        except NoKVError as error:
            self._fail(call, error)
        except Exception as error:
            logger.exception("%s failed", method.name)
            self._fail(call, Indeterminate(f"{type(error).__name__}: {error}"))

    # -- streams ------------------------------------------------------------------------------------------------------
    async def _stream(
        self, name: str, run: Callable[[Any], AsyncGenerator[Any, None]], request: Any, call: TaskCall
    ) -> None:
        try:
            client = self._admit(call, name, Role.READER)
            if client.streams >= CONNECTION_STREAMS_MAX or self._streams >= SERVER_STREAMS_MAX:
                raise Busy(
                    f"too many scans and watches: a connection may have {CONNECTION_STREAMS_MAX}, "
                    f"and the server {SERVER_STREAMS_MAX}"
                )
        except NoKVError as error:
            self._fail(call, error)
            return
        stall_s = SCAN_STALL_S if name == "Scan" else None
        client.streams += 1
        self._streams += 1
        try:
            async with aclosing(run(request)) as responses:
                async for response in responses:
                    async with asyncio.timeout(stall_s):
                        await call.write(response.SerializeToString())
                    await asyncio.sleep(0)  # Other calls get their turn, even if the next response is ready.
        except TimeoutError:
            self._failures["deadline_exceeded"] += 1
            call.fail(StatusCode.DEADLINE_EXCEEDED, f"the caller has taken no response for {stall_s} seconds")
        except NoKVError as error:
            self._fail(call, error)
        finally:
            client.streams -= 1
            self._streams -= 1
