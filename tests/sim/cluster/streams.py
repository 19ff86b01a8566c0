"""Bidirectional streams between clients and stores, over the links of a simulated network.

They behave like TCP. Data arrives in order, and a lost packet causes a delay. While a link is blocked, its data waits
and arrives late if the link recovers soon enough. Otherwise the connection breaks, and both sides notice that once they
can reach each other again. A write can therefore arrive long after its client has given up on it.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any, NoReturn

from nokv.errors import WrongCluster
from nokv.rpc.errors import control_error_form
from nokv.rpc.http2.status import EOF, Connectivity, RpcError, StatusCode
from nokv.rpc.server import refusal_of
from tests.sim.control.host import Life
from tests.sim.control.transport import Links, RpcChannel, RpcNetwork, RpcServer, _Abort

FIRST_RETRY_S = 1.0
RETRANSMIT_S = (0.2, 0.6)
STALLED_S = (0.3, 3.0)
RESET_S = (0.1, 0.8)


class _Pipe:
    """One direction of a connection."""

    def __init__(
        self, links: Links, sender: int, receiver: int, deliver: Callable[[Any], None], broken: Callable[[], None]
    ) -> None:
        self._links = links
        self._sender = sender
        self._receiver = receiver
        self._deliver = deliver
        self._broken = broken
        self._due_ns = 0
        self.dead = False

    def send(self, item: Any) -> None:
        if self.dead:
            return
        links = self._links
        delay_s = links.delay()
        if not links.open(self._sender, self._receiver):
            links.late += 1
            delay_s += links.rng.uniform(*STALLED_S)
        elif links.loss and links.rng.random() < links.loss:
            links.lost += 1
            delay_s += links.rng.uniform(*RETRANSMIT_S)
        self._due_ns = max(self._due_ns + 1, links.loop.now_ns + round(delay_s * 1e9))
        links.loop.world_at(self._due_ns, self._arrive, item)

    def _arrive(self, item: Any) -> None:
        if self.dead:
            return
        if not self._links.open(self._sender, self._receiver):
            self.dead = True
            self._broken()
            return
        self._deliver(item)


class StoreChannel(RpcChannel):
    """An `RpcChannel` with connections, and with streams in both directions."""

    def __init__(self, network: RpcNetwork, life: Life, address: str) -> None:
        super().__init__(network, life, address)
        self.connected = False

    async def __aenter__(self) -> StoreChannel:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    def get_state(self, try_to_connect: bool = False) -> Connectivity:
        return Connectivity.READY if self.connected else Connectivity.CONNECTING

    async def wait_for_state_change(self, state: Connectivity) -> None:
        """Wait until there is a connection.

        A refused connection is reported as a failed call, so that the client does not probe the real network for the
        reason.
        """
        links, again_s = self.network.links, FIRST_RETRY_S
        while (server := self.network.servers.get(self.address)) is not None:
            here, there = self.life.node_id, server.life.node_id
            if links.open(here, there) and links.open(there, here):
                break
            await asyncio.sleep(again_s)  # There was no reply, so retry with exponential backoff as TCP does.
            again_s *= 2
        await asyncio.sleep(2 * links.delay())
        if server is None or not server.life.alive:
            raise RpcError(StatusCode.UNAVAILABLE, "connection refused")
        self.connected = True

    def stream_stream(self, path: str, *serializers: Any, **named: Any) -> Callable[..., StoreCall]:
        def call(*, metadata: Any = None) -> StoreCall:
            return StoreCall(self, path, named["request_serializer"], named["response_deserializer"], metadata)

        return call


class StoreCall:
    """One stream. The client has this object; the server's half is a `_Served`."""

    def __init__(self, channel: StoreChannel, path: str, serialize: Any, deserialize: Any, metadata: Any) -> None:
        self._channel = channel
        self._links = channel.network.links
        self._loop = channel.network.loop
        self._life = channel.life
        self._serialize = serialize
        self._deserialize = deserialize
        self._answers: deque[Any] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self._take: Callable[[Any], bool] | None = None
        self._first: asyncio.Future[Any] = self._loop.create_future()
        self._trailers: Any = ()
        self._over: RpcError | None = None
        self._ended = False
        server = channel.network.servers.get(channel.address)
        self._served = _Served(self, server, path, metadata) if server is not None else None
        if server is None or self._served is None:
            self._loop.call_later(self._links.delay(), self.fail, RpcError(StatusCode.UNAVAILABLE, "no connection"))
            return
        here, there = self._life.node_id, server.life.node_id
        self._up = _Pipe(self._links, here, there, self._served.arrived, self.broken)
        self._up.send(None)

    # -- the client's half --------------------------------------------------------------------------------------------
    def take_directly(self, take: Callable[[Any], bool]) -> None:
        self._take = take

    def write_now(self, message: Any) -> bool:
        if self._over is not None or self._ended or self._served is None:
            return False
        self._up.send(self._serialize(message))
        return True

    async def write(self, message: Any) -> None:
        if not self.write_now(message):
            raise self._over or asyncio.InvalidStateError("the call has ended")

    async def __aiter__(self) -> AsyncIterator[Any]:
        while True:
            while not self._answers:
                if self._over is not None:
                    raise self._over
                if self._ended:
                    return
                self._waiter = self._loop.create_future()
                await self._waiter
            yield self._deserialize(self._answers.popleft())

    async def initial_metadata(self) -> Any:
        return await asyncio.shield(self._first)

    async def trailing_metadata(self) -> Any:
        return self._trailers

    def cancel(self) -> None:
        if not self._ended and self._over is None and self._served is not None:
            self._up.send(EOF)
        self._ended = True

    def fail(self, error: RpcError) -> None:
        if self._over is None and not self._ended:
            self._over = error
            self._channel.connected = False
            self._wake()

    def broken(self) -> None:
        """Reset the connection as soon as packets can pass in both directions again, as the kernel would."""
        if not self._life.alive:
            return
        served = self._served
        assert served is not None
        there = served.server.life.node_id
        if self._links.open(self._life.node_id, there) and self._links.open(there, self._life.node_id):
            served.lost()
            self._life.call_soon(self.fail, RpcError(StatusCode.UNAVAILABLE, "connection reset"))
        else:
            self._loop.world_later(self._links.rng.uniform(*RESET_S), self.broken)

    def arrived(self, item: tuple[str, Any]) -> None:
        self._life.call_soon(self._answered, *item)

    def _answered(self, kind: str, content: Any) -> None:
        if self._over is not None or self._ended:
            return
        if kind == "first":
            self._first.set_result(content)
        elif kind == "end":
            error, self._trailers = content
            self._channel.connected = False
            if error is not None:
                self._over = error
            self._ended = error is None
            self._wake()
        else:
            waits = self._take is not None and self._waiter is not None and not self._waiter.done()
            if not (waits and self._take(self._deserialize(content))):  # type: ignore[misc]
                self._answers.append(content)
                self._wake()

    def _wake(self) -> None:
        if not self._first.done():
            self._first.set_result(())
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class _Served:
    """The server's half of a stream: the request iterator, and the parts of ServicerContext that the store uses."""

    def __init__(self, call: StoreCall, server: RpcServer, path: str, metadata: Any) -> None:
        self.server = server
        self._call = call
        self._path = path
        self._metadata = metadata
        self._loop = server.life.loop
        self._requests: deque[Any] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self._take: Callable[[Any], bool] | None = None
        self._task: asyncio.Task[None] | None = None
        self._over = False
        self._trailers: Any = ()
        self._handler = server.handlers[path]
        links = call._links
        self._down = _Pipe(links, server.life.node_id, call._life.node_id, call.arrived, call.broken)

    def arrived(self, item: Any) -> None:
        """Take an item off the wire. The server process may be dead or paused."""
        if not self.server.life.alive:
            self._call.broken()
        else:
            self.server.life.call_soon(self._received, item)

    def _received(self, item: Any) -> None:
        if self._task is None and not self._over:
            self.server.open_calls[self] = None  # type: ignore[index]
            self._task = self._loop.create_task(self._serve())
        elif item is EOF:
            self.lost()
        elif not self._over:
            waits = self._take is not None and self._waiter is not None and not self._waiter.done()
            if not (waits and self._take(self._handler.request_deserializer(item))):  # type: ignore[misc]
                self._requests.append(item)
                self._wake()

    async def _serve(self) -> None:
        reason = refusal_of(self.server.cluster, self._metadata)
        if reason:
            name, status = control_error_form(WrongCluster(reason))
            error = RpcError(StatusCode[status], reason, (("nokv-error", name),))
            self._down.send(("end", (error, ())))
            return
        try:
            async for message in self._handler.stream_stream(self._incoming(), self):
                await asyncio.sleep(0)
                self.write_now(message)
            self._down.send(("end", (None, self._trailers)))
        except _Abort as abort:
            self._down.send(("end", (RpcError(StatusCode[abort.code.name], abort.details, abort.trailers), ())))
        except asyncio.CancelledError:
            raise
        except Exception as error:
            self._loop.problems.append(f"{self.server.life.name} {self._path} raised {type(error).__name__}: {error}")
        finally:
            self._over = True
            self.server.open_calls.pop(self, None)  # type: ignore[call-overload]

    async def _incoming(self) -> AsyncIterator[Any]:
        while True:
            while not self._requests:
                self._waiter = self._loop.create_future()
                await self._waiter
            yield self._handler.request_deserializer(self._requests.popleft())

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def lost(self) -> None:
        """Cancel the handler because the client has gone or is unreachable."""
        self._over = True
        if self._task is not None and self.server.life.alive:
            self.server.life.call_soon(self._task.cancel)

    def connection_lost(self) -> None:
        """Reset the stream because the server process has ended or closed its port."""
        self._over = True
        if self._task is not None:
            self._task.cancel()
        self._down.send(("end", (RpcError(StatusCode.UNAVAILABLE, "connection reset by peer"), ())))

    # -- the context --------------------------------------------------------------------------------------------------
    def auth_context(self) -> dict[str, Any]:
        return {}

    def invocation_metadata(self) -> Any:
        return self._metadata or ()

    def peer(self) -> str:
        return "simulated"

    async def abort(self, code: StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        raise _Abort(code, details, trailing_metadata)

    async def send_initial_metadata(self, metadata: Any) -> None:
        self._down.send(("first", metadata))

    def set_trailing_metadata(self, metadata: Any) -> None:
        self._trailers = metadata

    def write_now(self, message: Any) -> bool:
        if self._over:
            return False
        self._down.send(("message", self._handler.response_serializer(message)))
        return True

    def take_directly(self, take: Callable[[Any], bool]) -> None:
        self._take = take
