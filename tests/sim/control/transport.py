"""Simulated gRPC channels and servers in virtual time, and the network for Raft's messages.

Generated stubs and `add_..._to_server` accept these objects in place of those of `grpc.aio`, so services and clients
run unmodified. Serializers, status codes, trailers, deadlines and the cancellation of handlers all work as usual.

A call can suffer these faults:

    late      Each direction has a random delay. The messages of a stream stay in order, but calls do not.
    lost      The request is lost, or the response of a call that was executed. The caller sees a deadline or
              UNAVAILABLE. A lost request may still arrive seconds later, after its caller has moved on.
    repeated  A request is executed twice, and the second response is dropped.
    blocked   One direction between two processes is cut.
    reset     The server dies. Open calls end with UNAVAILABLE or get no response.
"""

import asyncio
import errno
import random
from collections import deque
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any, NoReturn

from nokv.cluster.multiraft.ports import MessageSink, SnapshotPayload, SnapshotReceiver
from nokv.cluster.multiraft.wire import GroupMessage
from nokv.cluster.raft.types import Message
from nokv.errors import WrongCluster
from nokv.rpc.cluster import ClusterId
from nokv.rpc.errors import control_error_form
from nokv.rpc.http2.status import EOF, RpcError, StatusCode
from nokv.rpc.server import refusal_of
from tests.sim.control.host import Life, VirtualLoop
from tests.support.fakes.network import SimEndpoint, SimNetwork

STREAM_WINDOW = 8
LATE_S_MAX = 5.0
Observer = Callable[[str, str, Any], None]
"""Called with the server's process name, the method and the response whenever a handler of a live server returns."""


class Links:
    """The current state of the network between each pair of processes."""

    def __init__(self, loop: VirtualLoop, rng: random.Random) -> None:
        self.loop = loop
        self.rng = rng
        self.loss = 0.0
        self.duplication = 0.0
        self.delay_s = (0.0005, 0.002)
        self.blocked: set[tuple[int, int]] = set()
        self.lost = 0
        self.repeated = 0
        self.late = 0

    def delay(self) -> float:
        return self.rng.uniform(*self.delay_s)

    def open(self, sender: int, receiver: int) -> bool:
        return (sender, receiver) not in self.blocked

    def carries(self, sender: int, receiver: int) -> bool:
        """Return True if the next message gets through."""
        if not self.open(sender, receiver):
            return False
        if self.loss and self.rng.random() < self.loss:
            self.lost += 1
            return False
        return True


class RpcNetwork:
    """All servers by their address."""

    def __init__(self, links: Links, observe: Observer) -> None:
        self.links = links
        self.loop = links.loop
        self.observe = observe
        self.servers: dict[str, RpcServer] = {}

    def server(self, life: Life) -> RpcServer:
        return RpcServer(self, life)

    def channel(self, life: Life, address: str) -> RpcChannel:
        return RpcChannel(self, life, address)

    def dead(self, life: Life) -> None:
        """Remove the servers of a dead process. Its kernel resets their connections, unless the machine died too."""
        for address, server in list(self.servers.items()):
            if server.life is life:
                del self.servers[address]
                server.reset()


class _Abort(Exception):
    def __init__(self, code: StatusCode, details: str, trailers: tuple[tuple[str, str | bytes], ...]) -> None:
        super().__init__(details)
        self.code = code
        self.details = details
        self.trailers = trailers


class _Context:
    """The part of a ServicerContext that the services use."""

    def __init__(self, loop: VirtualLoop, timeout_s: float | None) -> None:
        self._loop = loop
        self._ends_at = None if timeout_s is None else loop.time() + timeout_s

    def time_remaining(self) -> float | None:
        return None if self._ends_at is None else max(0.0, self._ends_at - self._loop.time())

    def auth_context(self) -> dict[str, Any]:
        return {}

    def peer(self) -> str:
        return "simulated"

    async def abort(
        self, code: StatusCode, details: str = "", trailing_metadata: tuple[tuple[str, str | bytes], ...] = ()
    ) -> NoReturn:
        raise _Abort(code, details, trailing_metadata)


# -- servers ----------------------------------------------------------------------------------------------------------
class RpcServer:
    """A simulated `nokv.rpc` server."""

    def __init__(self, network: RpcNetwork, life: Life) -> None:
        self._network = network
        self.life = life
        self.handlers: dict[str, Any] = {}
        self.open_calls: dict[_Call, None] = {}
        self.cluster = ClusterId()
        self._address = ""

    def listen(self, address: tuple[str, int], context: Any = None) -> int:
        host, port = address
        self._address = f"{host}:{port}"
        if self._address in self._network.servers:
            raise OSError(errno.EADDRINUSE, "the address is in use")
        return port

    def add_generic_rpc_handlers(self, handlers: Any) -> None:
        """Do nothing, because the same handlers are also passed to `add_registered_method_handlers`."""

    def add_registered_method_handlers(self, service: str, handlers: dict[str, Any]) -> None:
        for name, handler in handlers.items():
            self.handlers[f"/{service}/{name}"] = handler

    def add_method(
        self, path: str, behavior: Any, *, response_streaming: bool, deserialize: Any, serialize: Any
    ) -> None:
        """Register a unary method. Those that write to their call are not simulated, and answer UNIMPLEMENTED."""
        if not response_streaming:
            self.handlers[path] = SimpleNamespace(
                unary_unary=behavior, request_deserializer=deserialize, response_serializer=serialize
            )

    async def start(self) -> None:
        self._network.servers[self._address] = self

    async def stop(self, grace: float | None = None) -> None:
        """Stop listening, and give the running calls `grace` seconds to finish, as the real server does."""
        if self._network.servers.get(self._address) is self:
            del self._network.servers[self._address]
        now = self._network.loop.time
        ends_at = now() + (grace or 0)
        while self.open_calls and now() < ends_at:
            await asyncio.sleep(0.005)
        self.reset()

    def reset(self) -> None:
        calls, self.open_calls = self.open_calls, {}
        for call in calls:
            call.connection_lost()


# -- clients ----------------------------------------------------------------------------------------------------------
class RpcChannel:
    """A simulated `nokv.rpc` channel."""

    def __init__(self, network: RpcNetwork, life: Life, address: str) -> None:
        self.network = network
        self.life = life
        self.address = address
        self.closed = False

    def unary_unary(
        self,
        path: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: Any = None,
    ) -> Callable[..., asyncio.Future[Any]]:
        def call(request: Any, *, timeout: float | None = None, metadata: Any = None) -> asyncio.Future[Any]:
            return _Unary(self, path, request_serializer(request), response_deserializer, timeout, metadata).answer

        return call

    def unary_stream(
        self,
        path: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: Any = None,
    ) -> Callable[..., _Stream]:
        def call(request: Any, *, timeout: float | None = None, metadata: Any = None) -> _Stream:
            return _Stream(self, path, request_serializer(request), response_deserializer, timeout, metadata)

        return call

    def stream_stream(self, path: str, *serializers: Any, **named: Any) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> NoReturn:
            raise NotImplementedError(f"{path}: the simulator carries no client streams")

        return call

    stream_unary = stream_stream

    async def close(self, grace: float | None = None) -> None:
        self.closed = True


class _Call:
    """One call: the client's half and the server's half, joined by messages."""

    repeatable = False

    def __init__(
        self,
        channel: RpcChannel,
        path: str,
        payload: bytes,
        deserialize: Callable[[bytes], Any],
        timeout: float | None,
        metadata: Any,
    ) -> None:
        self.network = channel.network
        self.links = self.network.links
        self.loop = self.network.loop
        self.client = channel.life
        self.address = channel.address
        self.path = path
        self.payload = payload
        self.deserialize = deserialize
        self.timeout = timeout
        self.metadata = metadata
        self.ended = False  # for the client
        self.server: RpcServer | None = None
        self.tasks: list[asyncio.Task[None]] = []
        if timeout is not None:
            self.loop.call_later(timeout, self.fail, StatusCode.DEADLINE_EXCEEDED, "deadline exceeded")
        target = self.network.servers.get(self.address)
        self._server_id = target.life.node_id if target is not None else None
        if target is None:
            self._later(self.links.delay(), self.fail, StatusCode.UNAVAILABLE, "connection refused")
        elif not self.links.carries(self.client.node_id, target.life.node_id):
            self._vanished()
            if self.repeatable and self.links.rng.random() < 0.3:
                self.links.late += 1
                self.loop.world_later(self.links.rng.uniform(0.3, LATE_S_MAX), self._arrive)
        else:
            self.loop.world_later(self.links.delay(), self._arrive)
            if self.repeatable and self.links.duplication and self.links.rng.random() < self.links.duplication:
                self.links.repeated += 1
                self.loop.world_later(self.links.delay() * 8, self._arrive)

    def _later(self, delay: float, callback: Callable[..., None], *args: Any) -> None:
        """Deliver a network event to the client after `delay`, in the client's life."""
        self.loop.world_later(delay, lambda: self.client.call_soon(callback, *args))

    def _vanished(self) -> None:
        """Handle a lost message. Half of the time, the client sees a broken connection before its deadline."""
        if self.links.rng.random() < 0.5:
            self._later(self.links.delay() * 4, self.fail, StatusCode.UNAVAILABLE, "connection reset")

    def connection_lost(self) -> None:
        """The server's side is gone."""
        for task in self.tasks:
            task.cancel()
        told = self._server_id is not None and self.links.open(self._server_id, self.client.node_id)
        if told and self.links.rng.random() < 0.7:
            self._later(self.links.delay(), self.fail, StatusCode.UNAVAILABLE, "connection reset by peer")

    # -- the server's half --------------------------------------------------------------------------------------------
    def _arrive(self) -> None:
        server = self.network.servers.get(self.address)
        if server is None or not server.life.alive:
            self._later(self.links.delay(), self.fail, StatusCode.UNAVAILABLE, "connection refused")
            return
        if not self.links.open(self.client.node_id, server.life.node_id):
            self._vanished()
            return
        server.life.call_soon(self._begin, server)

    def _begin(self, server: RpcServer) -> None:
        handler = server.handlers.get(self.path)
        if handler is None:
            self.respond(server, self.fail, StatusCode.UNIMPLEMENTED, f"no {self.path}")
            return
        reason = refusal_of(server.cluster, self.metadata)  # as `ClusterGuard` does
        if reason:
            name, status = control_error_form(WrongCluster(reason))
            self.respond(server, self.fail, StatusCode[status], reason, (("nokv-error", name),))
            return
        self.server = server
        server.open_calls[self] = None
        task = self.loop.create_task(self._serve(server, handler))
        self.tasks.append(task)
        if self.timeout is not None:
            self.loop.call_later(self.timeout, task.cancel)  # The deadline is sent with the request.

    async def _serve(self, server: RpcServer, handler: Any) -> None:
        request = handler.request_deserializer(self.payload)
        try:
            await self.handle(server, handler, request)
        except _Abort as abort:
            code = StatusCode[abort.code.name]  # Services use the grpc package's status codes.
            self.respond(server, self.fail, code, abort.details, abort.trailers)
        except asyncio.CancelledError:
            raise
        except Exception as error:
            self.loop.problems.append(f"{server.life.name} {self.path} raised {type(error).__name__}: {error}")
            self.respond(server, self.fail, StatusCode.UNKNOWN, str(error))
        finally:
            server.open_calls.pop(self, None)

    async def handle(self, server: RpcServer, handler: Any, request: Any) -> None:
        raise NotImplementedError

    def respond(self, server: RpcServer, callback: Callable[..., None], *args: Any) -> None:
        if self.links.carries(server.life.node_id, self.client.node_id):
            self._later(self.links.delay(), callback, *args)
        else:
            self._vanished()

    # -- the client's half --------------------------------------------------------------------------------------------
    def fail(self, code: StatusCode, details: str, trailers: tuple[tuple[str, str | bytes], ...] = ()) -> None:
        raise NotImplementedError

    def hang_up(self) -> None:
        """Give up on the call. The handler is cancelled if the message gets through."""
        self.ended = True
        if self._server_id is not None and self.links.carries(self.client.node_id, self._server_id):
            self.loop.world_later(self.links.delay(), self._cancel_handlers)

    def _cancel_handlers(self) -> None:
        if self.server is not None:
            for task in self.tasks:
                if not task.done():
                    self.server.life.call_soon(task.cancel)


class _Unary(_Call):
    repeatable = True

    def __init__(
        self, channel: RpcChannel, path: str, payload: bytes, deserialize: Any, timeout: float | None, metadata: Any
    ) -> None:
        self.answer: asyncio.Future[Any] = channel.network.loop.create_future()
        super().__init__(channel, path, payload, deserialize, timeout, metadata)
        self.answer.add_done_callback(self._done)

    def _done(self, future: asyncio.Future[Any]) -> None:
        if not self.ended:  # cancelled by the caller
            self.hang_up()

    async def handle(self, server: RpcServer, handler: Any, request: Any) -> None:
        response = await handler.unary_unary(request, _Context(self.loop, self.timeout))
        self.network.observe(server.life.name, self.path, response)
        self.respond(server, self._answered, handler.response_serializer(response))

    def _answered(self, payload: bytes) -> None:
        if not self.answer.done():
            self.ended = True
            self.answer.set_result(self.deserialize(payload))

    def fail(self, code: StatusCode, details: str, trailers: tuple[tuple[str, str | bytes], ...] = ()) -> None:
        if self.answer.done():
            return
        if code is StatusCode.DEADLINE_EXCEEDED:
            self.hang_up()
        self.ended = True
        self.answer.set_exception(RpcError(code, details, trailers))


class _Stream(_Call):
    """A response stream with a flow-control window, so that a stalled reader blocks the writer."""

    def __init__(
        self, channel: RpcChannel, path: str, payload: bytes, deserialize: Any, timeout: float | None, metadata: Any
    ) -> None:
        self._arrived: deque[Any] = deque()  # messages, then an exception or EOF
        self._waiting: asyncio.Future[None] | None = None
        self._due_ns = 0
        self._broken = False
        self._in_flight = 0
        self._room: asyncio.Future[None] | None = None
        super().__init__(channel, path, payload, deserialize, timeout, metadata)

    # the server's half
    async def handle(self, server: RpcServer, handler: Any, request: Any) -> None:
        answers: AsyncIterator[Any] = handler.unary_stream(request, _Context(self.loop, self.timeout))
        async for message in answers:
            while self._in_flight >= STREAM_WINDOW:
                self._room = self.loop.create_future()
                await self._room
            self._in_flight += 1
            self.respond(server, self._put, handler.response_serializer(message))
        self.respond(server, self._put, EOF)

    def respond(self, server: RpcServer, callback: Callable[..., None], *args: Any) -> None:
        """Deliver responses in order. Once one is lost, all later ones are lost too."""
        if self._broken:
            return
        if not self.links.open(server.life.node_id, self.client.node_id) or (
            self.links.loss and self.links.rng.random() < self.links.loss / 4
        ):
            self._broken = True
            self._vanished()
            return
        self._due_ns = max(self._due_ns + 1, self.loop.now_ns + round(self.links.delay() * 1e9))
        self.loop.world_at(self._due_ns, lambda: self.client.call_soon(callback, *args))

    def _more_room(self) -> None:
        self._in_flight -= 1
        if self._room is not None and not self._room.done():
            self._room.set_result(None)

    # the client's half
    def _put(self, item: Any) -> None:
        if not self.ended:
            self._arrived.append(item)
            if self._waiting is not None and not self._waiting.done():
                self._waiting.set_result(None)

    def fail(self, code: StatusCode, details: str, trailers: tuple[tuple[str, str | bytes], ...] = ()) -> None:
        self._put(RpcError(code, details, trailers))

    async def read(self) -> Any:
        while not self._arrived:
            self._waiting = self.loop.create_future()
            await self._waiting
        item = self._arrived[0]
        if item is EOF:
            return item
        if isinstance(item, Exception):
            raise item
        self._arrived.popleft()
        server = self.server
        if server is not None:
            self.loop.world_later(self.links.delay(), lambda: server.life.call_soon(self._more_room))
        return self.deserialize(item)

    def cancel(self) -> None:
        if not self.ended:
            self.hang_up()


# -- Raft's messages --------------------------------------------------------------------------------------------------
class RaftPort:
    """A simulated `RaftTransport`. It delivers the messages of the simulated network within its process's life."""

    def __init__(self, network: SimNetwork, life: Life, node_id: int = 0) -> None:
        """`node_id` is the id that it claims. Messages to that id still reach the process that really has it."""
        self._life = life
        self._endpoint: SimEndpoint = network.endpoint(life.node_id)
        self._endpoint.node_id = node_id or life.node_id
        self._sink: MessageSink | None = None

    def attach(self, sink: MessageSink, receiver: SnapshotReceiver | None = None) -> None:
        self._sink = sink
        self._endpoint.attach(self, receiver)

    def register(self, server: Any) -> None:
        """Do nothing, because simulated Raft messages do not pass through the server."""

    def send(self, node_id: int, messages: list[GroupMessage]) -> bool:
        return self._endpoint.send(node_id, messages)

    def send_snapshot(
        self,
        node_id: int,
        group_id: int,
        message: Message,
        payload: SnapshotPayload | None,
        done: Callable[[bool], None],
    ) -> None:
        life = self._life
        self._endpoint.send_snapshot(
            node_id, group_id, message, payload, lambda accepted: life.call_soon(done, accepted)
        )

    # MessageSink
    def receive(self, from_node: int, messages: list[GroupMessage]) -> None:
        assert self._sink is not None
        self._life.call_soon(self._sink.receive, from_node, messages)

    def undelivered(self, node_id: int, messages: list[GroupMessage]) -> None:
        assert self._sink is not None
        self._life.call_soon(self._sink.undelivered, node_id, messages)

    async def close(self) -> None:
        self._endpoint.alive = False


class WorldScheduler:
    """The scheduler of a SimNetwork. A message that has left is delivered even if its sender dies."""

    def __init__(self, loop: VirtualLoop) -> None:
        self._loop = loop
        self.clock = self

    def monotonic_ns(self) -> int:
        return self._loop.now_ns

    def call_later(self, delay_s: float, callback: Callable[..., Any], /, *args: Any) -> Any:
        return self._loop.world_later(delay_s, callback, *args)
