"""Serves `DataService` on a port, with roles, limits, health and reflection. One event loop."""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import aclosing, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from google.protobuf.message import DecodeError

from nokv.api.protocols import AsyncStore
from nokv.errors import Busy, Indeterminate, NoKVError, NotAllowed, Unavailable, UsageError
from nokv.gateways.grpc.families import Families
from nokv.gateways.grpc.health import Health
from nokv.gateways.grpc.service import DataService
from nokv.gateways.grpc.statuses import status_of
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

logger = logging.getLogger("nokv.grpc")

SERVICE: str = pb.DESCRIPTOR.services_by_name["Data"].full_name
SERVER_STREAMS_MAX = 4096
"""Maximum numbers of open scans, and of open watches. A further scan waits, and a watch is refused.

There is no lower limit for a connection, because a proxy puts the calls of all its clients on one.
"""
CONNECTION_REQUEST_BYTES_MAX = 128 << 20
"""Maximum size of one connection's unanswered requests. The next one is refused."""
SCAN_STALL_S = 60.0
SCAN_STALL_S_MAX = 3600.0
"""A scan that is not read ends, because its snapshot keeps old versions on the disk.

Client libraries buffer megabytes, and report nothing while their program reads those. So the caller gets SCAN_STALL_S
for each response that it may still have, up to this limit.
"""
SMALL_RESPONSE_BYTES = 4096
"""After a larger response, a stream waits until the other streams have had their turns."""
STOP_GRACE_S = 5.0


@dataclass(frozen=True, slots=True)
class _Unary:
    """A unary method: the role that it needs, the parser of its request, and the function that serves it."""

    name: str
    role: Role
    parse: Callable[[bytes], Any]
    run: Callable[[Any], Awaitable[Any]]


@dataclass(slots=True)
class _Client:
    """The identity of a connection, and the size of its unanswered requests."""

    caller: Caller
    request_bytes: int = 0

    def add_request(self, size: int) -> None:
        """Count an unanswered request, or raise Busy."""
        if self.request_bytes >= CONNECTION_REQUEST_BYTES_MAX:
            raise Busy(f"the unanswered requests of this connection have {self.request_bytes:,} bytes")
        self.request_bytes += size


class DataServer:
    """The daemon of `nokv grpc`. The caller opens `store`, and closes it after `stop`."""

    def __init__(self, store: AsyncStore, address: str, tls: Tls | None = None, limits: Limits | None = None) -> None:
        self.address = address
        self._store = store
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._families = Families(store)
        self._service = DataService(store, self._families)
        self._health: Health | None = None
        self._server = Server(message_bytes_max=REQUEST_BYTES_MAX, limits=limits)
        self._clients: WeakKeyDictionary[Connection, _Client] = WeakKeyDictionary()
        self._running: dict[UnaryCall, asyncio.Task[None]] = {}
        self._streams = 0  # the number of open scans and watches
        self._watches: set[TaskCall] = set()
        self._scan_slots = asyncio.Semaphore(SERVER_STREAMS_MAX)
        self._large_response_lock = asyncio.Lock()
        self._failures: Counter[str] = Counter()  # by the name of the status code
        # `stop` sets these two in this order, before and after the grace period.
        self._is_draining = False  # New watches are refused.
        self._stopping = False  # All new calls are refused.

    async def start(self) -> None:
        """Register the methods, check the database once, and listen. `address` then has the real port."""
        server, service = self._server, self._service
        for method in (
            _Unary("Get", Role.READER, pb.GetRequest.FromString, service.Get),
            _Unary("Put", Role.WRITER, pb.PutRequest.FromString, service.Put),
            _Unary("Delete", Role.WRITER, pb.DeleteRequest.FromString, service.Delete),
            _Unary("DeleteRange", Role.WRITER, pb.DeleteRangeRequest.FromString, service.DeleteRange),
            _Unary("CreateFamily", Role.WRITER, pb.CreateFamilyRequest.FromString, service.CreateFamily),
            _Unary("Txn", Role.WRITER, pb.TxnRequest.FromString, service.Txn),
        ):
            server.add_unary(f"/{SERVICE}/{method.name}", partial(self._begin, method))
        for name, serve, parse in (
            ("Scan", self._scan, pb.ScanRequest.FromString),
            ("Watch", self._watch, pb.WatchRequest.FromString),
        ):
            behavior = partial(self._stream, name, serve)
            server.add_method(f"/{SERVICE}/{name}", behavior, response_streaming=True, deserialize=parse)

        self._health = Health(self._store, await add_common_services(server, SERVICE), SERVICE)
        await self._health.start()
        self.address = bind(server, self.address, self._tls)
        await server.start()

    async def stop(self) -> None:
        """Send the clients to other servers, and give their calls and scans STOP_GRACE_S to finish."""
        if self._health is not None:
            await self._health.stop()
        await self._server.announce_stop()
        self._is_draining = True
        for watch in list(self._watches):  # It would never finish, and can resume on another server.
            watch.abandon(StatusCode.UNAVAILABLE, "the server stops")
        await self._server.drain(STOP_GRACE_S)

        # The grace period is over, so end the calls that are left.
        self._stopping = True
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
        assert self._health is not None
        problem = await self._health.check()
        status = 503 if problem else 200
        return status, "text/plain", f"{problem or 'ok'}\n".encode()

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
        """Admit a unary call, and start the task that answers it. The task is cancelled if the caller goes away."""
        try:
            client = self._admit(call, method.name, method.role)
            client.add_request(len(data))
        except NoKVError as error:
            self._fail(call, error)
            return

        def ended(_task: asyncio.Task[None]) -> None:
            client.request_bytes -= len(data)
            del self._running[call]

        task = self._running[call] = self._loop.create_task(self._answer(method, data, call))
        task.add_done_callback(ended)
        call.on_gone = task.cancel

    async def _answer(self, method: _Unary, data: bytes, call: UnaryCall) -> None:
        """Parse and run a request, and send its response or its error."""
        try:
            request = method.parse(data)
        except DecodeError as error:
            self._fail(call, UsageError(f"the request cannot be read: {error}"))
            return
        try:
            if method.role is Role.WRITER:
                call.answer((await self._families.retrying(method.run, request)).SerializeToString())
                return
            # A read keeps its slot until the response has been sent, which bounds the memory of unsent responses.
            async with call.connection.read_slots:
                call.answer((await self._families.retrying(method.run, request)).SerializeToString())
                await call.sent()
        except NoKVError as error:
            self._fail(call, error)
        except Exception as error:  # a bug, after which a write may or may not have happened
            logger.exception("%s failed", method.name)
            self._fail(call, Indeterminate(f"{type(error).__name__}: {error}"))

    # -- streams ------------------------------------------------------------------------------------------------------
    async def _stream(self, name: str, serve: Callable[..., Awaitable[None]], request: Any, call: TaskCall) -> None:
        """Admit a scan or a watch, run it with `serve`, and report its error."""
        self._streams += 1
        try:
            await serve(self._admit(call, name, Role.READER), request, call)
        except NoKVError as error:
            self._fail(call, error)
        finally:
            self._streams -= 1

    async def _scan(self, client: _Client, request: pb.ScanRequest, call: TaskCall) -> None:
        """Send the responses of a scan. End it if the caller stops taking them; see SCAN_STALL_S."""
        size = request.ByteSize()
        client.add_request(size)
        due_s = 0.0  # the time of the loop by which the caller must have taken all responses so far
        try:
            async with self._scan_slots, aclosing(self._service.Scan(request)) as responses:
                async for response in responses:
                    now_s = self._loop.time()
                    due_s = min(max(due_s, now_s) + SCAN_STALL_S, now_s + SCAN_STALL_S_MAX)
                    async with asyncio.timeout_at(due_s):
                        await self._send(call, response.SerializeToString())
        except TimeoutError:
            self._failures["deadline_exceeded"] += 1
            call.fail(StatusCode.DEADLINE_EXCEEDED, "the caller has stopped taking the responses of this scan")
        finally:
            client.request_bytes -= size

    async def _watch(self, _client: _Client, request: pb.WatchRequest, call: TaskCall) -> None:
        if self._is_draining:
            raise Unavailable("the server stops")
        if len(self._watches) >= SERVER_STREAMS_MAX:
            raise Busy(f"too many watches: the server takes {SERVER_STREAMS_MAX:,}")
        self._watches.add(call)
        try:
            async with aclosing(self._service.Watch(request)) as responses:
                async for response in responses:
                    await self._send(call, response.SerializeToString())
        finally:
            self._watches.remove(call)

    async def _send(self, call: TaskCall, response: bytes) -> None:
        """Send a response, and let other calls run even if the next one is ready.

        An iteration of the event loop lets only one stream go on after a large response. A Get needs several
        iterations, and would otherwise wait in each of them for a page of every scan.
        """
        await call.write(response)
        async with self._large_response_lock if len(response) > SMALL_RESPONSE_BYTES else nullcontext():
            await asyncio.sleep(0)
