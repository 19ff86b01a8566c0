"""A server for generated gRPC services, in place of `grpc.aio.server`: one event loop, and no thread beside it.

`add_..._to_server` takes it, and the services find in their context what gRPC's has. Each call is a task of its own.
What goes wrong in a service is UNKNOWN for the caller and a line in the log.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import socket
import ssl
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from nokv.rpc.http2.core import Core, Headers, Stream, encode_headers
from nokv.rpc.http2.metadata import Metadata, from_headers, status_headers, timeout_s, to_headers
from nokv.rpc.http2.secure import Secured, shake_hands
from nokv.rpc.http2.status import StatusCode
from nokv.rpc.http2.wire import Wire

__all__ = ["Server"]

logger = logging.getLogger("nokv.rpc")

CONNECTIONS_MAX = 4096
STREAMS_MAX = 1024
"""Of one connection; a client that wants more waits."""
HANDSHAKE_S = 10.0
BACKLOG = 128
PORTS_TRIED = 10
"""When any port will do, and the one that the first address got is taken on another."""
PAUSE_S = 0.1
"""Without a file descriptor for another connection."""
_OPENING: Headers = [(":status", "200"), ("content-type", "application/grpc")]
_ANSWER = encode_headers(_OPENING)
_OK = encode_headers([("grpc-status", "0")])
_SUBJECT = {"commonName": "x509_common_name", "organizationalUnitName": "x509_organizational_unit"}


def _same(message: Any) -> Any:
    """Of a method whose messages are bytes."""
    return message


class _Abort(Exception):
    def __init__(self, code: StatusCode, details: str, metadata: Metadata) -> None:
        super().__init__(details)
        self.code = code
        self.details = details
        self.metadata = metadata


class _Details:
    """As gRPC's generic handlers and interceptors take it."""

    def __init__(self, method: str, metadata: Metadata) -> None:
        self.method = method
        self.invocation_metadata = metadata


class Server:
    """`refuses(method, metadata)` says why a call is not served, as (status, details, trailers), or returns None."""

    def __init__(
        self,
        *,
        message_bytes_max: int,
        refuses: Callable[[str, Metadata], tuple[StatusCode, str, Metadata] | None] = lambda *_: None,
    ) -> None:
        self.message_bytes_max = message_bytes_max
        self.refuses = refuses
        self.calls: set[_Call] = set()
        self._methods: dict[str, Any] = {}
        self._generic: list[Any] = []
        self._listeners: list[tuple[socket.socket, Callable[[], ssl.SSLContext] | None]] = []
        self._accepting: list[asyncio.Task[None]] = []
        self._greeting: set[asyncio.Task[None]] = set()
        self._wires: set[Wire] = set()
        self._idle = asyncio.Event()
        self._idle.set()

    # -- as generated code uses it ------------------------------------------------------------------------------------
    def add_generic_rpc_handlers(self, handlers: Sequence[Any]) -> None:
        self._generic.extend(handlers)

    def add_registered_method_handlers(self, service: str, handlers: dict[str, Any]) -> None:
        self._methods |= {f"/{service}/{name}": handler for name, handler in handlers.items()}

    def method(self, path: str, metadata: Metadata) -> Any:
        """The handler, or None."""
        found = self._methods.get(path)
        if found is None:
            details = _Details(path, metadata)
            found = next((h for h in (generic.service(details) for generic in self._generic) if h is not None), None)
        return found

    # -- its life -----------------------------------------------------------------------------------------------------
    def listen(self, address: tuple[str, int], context: Callable[[], ssl.SSLContext] | None = None) -> int:
        """Take the port, on every address that the name stands for; returns its number. `context()` is asked at each
        handshake. OSError."""
        listeners = _bind(*address)
        self._listeners += [(listener, context) for listener in listeners]
        return int(listeners[0].getsockname()[1])

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._accepting = [loop.create_task(self._accept(*listener)) for listener in self._listeners]

    async def stop(self, grace: float | None = None) -> None:
        """Take no further call, and give those that run so many seconds."""
        for accepting in (*self._accepting, *self._greeting):
            accepting.cancel()
        await asyncio.gather(*self._accepting, *self._greeting, return_exceptions=True)
        for listener, _ in self._listeners:
            listener.close()
        for wire in list(self._wires):
            wire.core.go_away()
            wire.flush()
        if grace:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(grace):
                    await self._idle.wait()
        for call in list(self.calls):
            call.abandon(StatusCode.UNAVAILABLE, "the server stops")
        await self._idle.wait()
        await asyncio.gather(*(wire.close() for wire in self._wires))

    async def _accept(self, listener: socket.socket, context: Callable[[], ssl.SSLContext] | None) -> None:
        loop = asyncio.get_running_loop()
        while True:
            try:
                connection, _ = await loop.sock_accept(listener)
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                    await asyncio.sleep(PAUSE_S)
                    continue
                if error.errno == errno.ECONNABORTED:
                    continue
                raise
            if len(self._wires) >= CONNECTIONS_MAX:
                connection.close()
                continue
            greeting = loop.create_task(self._greet(connection, context))
            self._greeting.add(greeting)
            greeting.add_done_callback(self._greeting.discard)

    async def _greet(self, connection: socket.socket, context: Callable[[], ssl.SSLContext] | None) -> None:
        loop, wire = asyncio.get_running_loop(), self._new_wire()
        loop.call_later(HANDSHAKE_S, _check_greeted, wire)
        self._wires.add(wire)
        try:
            if context is None:
                await loop.connect_accepted_socket(lambda: wire, connection)
            else:
                async with asyncio.timeout(HANDSHAKE_S):
                    await shake_hands(loop.connect_accepted_socket(lambda: Secured(wire, context()), connection))
        except BaseException as error:
            self._wires.discard(wire)
            connection.close()
            if not isinstance(error, OSError):
                raise
            logger.debug("a connection was not accepted: %s", error)  # TLS errors are among them

    def _new_wire(self) -> Wire:
        def accept(stream: Stream, headers: Headers) -> _Call:
            return _Call(self, wire, stream, headers)

        core = Core(accept, message_bytes_max=self.message_bytes_max, streams_max=STREAMS_MAX)
        wire = Wire(core, self._wires.discard)
        return wire

    def note(self, call: _Call, *, runs: bool) -> None:
        if runs:
            self.calls.add(call)
            self._idle.clear()
        else:
            self.calls.discard(call)
            if not self.calls:
                self._idle.set()


def _bind(host: str, port: int) -> list[socket.socket]:
    """A listener for each address of the host, all with the same port."""
    places = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    for attempt in range(PORTS_TRIED):
        bound: list[socket.socket] = []
        missing: OSError | None = None
        try:
            for family, kind, protocol, _, place in places:
                number = bound[0].getsockname()[1] if bound and not port else port
                try:
                    bound.append(_listener(family, kind, protocol, (place[0], number, *place[2:])))
                except OSError as error:
                    if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                        raise
                    missing = error  # this machine has no such address: without IPv6, say
            if bound:
                return bound
            raise missing or OSError(errno.EADDRNOTAVAIL, "the name has no address")
        except OSError as error:
            for listener in bound:
                listener.close()
            if port or error.errno != errno.EADDRINUSE or attempt == PORTS_TRIED - 1:
                raise
    raise AssertionError


def _listener(family: int, kind: int, protocol: int, place: tuple[Any, ...]) -> socket.socket:
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        listener.bind(place)
        listener.listen(BACKLOG)
        listener.setblocking(False)
    except OSError:
        listener.close()
        raise
    return listener


def _check_greeted(wire: Wire) -> None:
    """Whoever connects and says nothing gives the connection back."""
    if not wire.core.greeted:
        wire.abort()


class _Requests:
    """What a service iterates over. Its own task may do so, or another one."""

    def __init__(self, call: _Call, deserialize: Callable[[bytes], Any]) -> None:
        self._call = call
        self._deserialize = deserialize

    def __aiter__(self) -> _Requests:
        return self

    async def __anext__(self) -> Any:
        data = await self._call.next_request()
        if data is None:
            raise StopAsyncIteration
        try:
            return self._deserialize(data)
        except Exception as error:  # whatever a serializer may raise
            raise _Abort(StatusCode.INTERNAL, f"the request cannot be read: {error}", ()) from None


class _Call:
    """The owner of a stream, the task that serves it, and the context that its service sees."""

    def __init__(self, server: Server, wire: Wire, stream: Stream, headers: Headers) -> None:
        self._server = server
        self._wire = wire
        self._core = wire.core
        self._stream = stream
        self._requests: deque[bytes] = deque()
        self._complete = False  # the client has sent everything
        self._waiter: asyncio.Future[None] | None = None
        self._drained: asyncio.Future[None] | None = None
        self._opened = False
        self._over = False
        self._trailers: Metadata = ()
        self._deadline: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._metadata: Metadata = ()
        self._take: Callable[[Any], bool] | None = None
        self._begin(headers)

    def _begin(self, headers: Headers) -> None:
        said = dict(headers)
        path = said.get(":path", "")
        if said.get(":method") != "POST" or not said.get("content-type", "").startswith("application/grpc"):
            self._over = True
            self._core.send_headers(self._stream, encode_headers([(":status", "415")]), last=True)
            return
        try:
            self._metadata = from_headers(headers)
            if "grpc-timeout" in said:
                left = timeout_s(said["grpc-timeout"])
                loop = asyncio.get_running_loop()
                self._deadline = loop.time() + left
                self._timer = loop.call_later(left, self.abandon, StatusCode.DEADLINE_EXCEEDED, "the deadline passed")
        except ValueError as error:
            self._finish(StatusCode.INTERNAL, str(error))
            return
        refusal = self._server.refuses(path, self._metadata)
        if refusal is not None:
            self._finish(*refusal)
            return
        method = self._server.method(path, self._metadata)
        if method is None:
            self._finish(StatusCode.UNIMPLEMENTED, f"there is no method {path}")
            return
        self._server.note(self, runs=True)
        self._task = asyncio.get_running_loop().create_task(self._serve(method, path))
        self._task.add_done_callback(lambda _: self._server.note(self, runs=False))

    # -- the service --------------------------------------------------------------------------------------------------
    async def _serve(self, method: Any, path: str) -> None:
        code, details, trailers = StatusCode.OK, "", self._trailers
        try:
            await self._answer(method)
            trailers = self._trailers
        except _Abort as abort:
            code, details, trailers = abort.code, abort.details, abort.metadata
        except asyncio.CancelledError:
            code, details = StatusCode.CANCELLED, "the call was cancelled"
        except Exception as error:
            logger.exception("%s failed", path)
            code, details = StatusCode.UNKNOWN, f"{type(error).__name__}: {error}"
        self._finish(code, details, trailers)

    async def _answer(self, method: Any) -> None:
        self._deserialize = method.request_deserializer or _same
        requests: Any = _Requests(self, self._deserialize)
        if not method.request_streaming:
            requests = await anext(requests, None)
            if requests is None:
                raise _Abort(StatusCode.INTERNAL, "the request is missing", ())
        self._serializer = method.response_serializer or _same
        if method.response_streaming:
            behavior = method.stream_stream if method.request_streaming else method.unary_stream
            answers = behavior(requests, self)
            if not hasattr(answers, "__aiter__"):
                await answers
                return
            async with contextlib.aclosing(answers):
                async for answer in answers:
                    await self.write(answer)
            return
        behavior = method.stream_unary if method.request_streaming else method.unary_unary
        answer = await behavior(requests, self)
        if not self._over:
            self._open()
            self._core.send_message(self._stream, self._serializer(answer))

    async def next_request(self) -> bytes | None:
        """None after the last one."""
        while not self._requests:
            if self._complete:
                return None
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        data = self._requests.popleft()
        self._core.consumed(self._stream, len(data))
        self._wire.flush()
        return data

    def _open(self) -> None:
        if not self._opened:
            self._opened = True
            self._core.send_headers(self._stream, _ANSWER)

    def _finish(self, code: StatusCode, details: str, metadata: Metadata = ()) -> None:
        """The last thing that the client hears of this call."""
        if self._timer is not None:
            self._timer.cancel()
        if self._over:
            return
        self._over = True
        if code is StatusCode.OK and not details and not metadata:
            self._open()
            self._core.send_headers(self._stream, _OK, last=True)
        else:
            try:
                last = status_headers(code, details, metadata)
            except ValueError as error:
                last = status_headers(StatusCode.INTERNAL, str(error))
            self._core.send_headers(self._stream, encode_headers(last if self._opened else _OPENING + last), last=True)
        self._wire.flush()

    def abandon(self, code: StatusCode, details: str) -> None:
        """Tell the client, and end the service."""
        self._finish(code, details)
        if self._task is not None:
            self._task.cancel()

    # -- the stream ---------------------------------------------------------------------------------------------------
    def on_headers(self, headers: Headers) -> None:
        """A client sends no trailers."""

    def on_message(self, message: bytes) -> None:
        if self._take is not None and self._waiter is not None and not self._waiter.done():
            try:
                taken = self._take(self._deserialize(message))
            except Exception as error:
                logger.exception("a request failed")
                self.abandon(StatusCode.UNKNOWN, f"{type(error).__name__}: {error}")
                return
            if taken:
                self._core.consumed(self._stream, len(message))
                return
        self._requests.append(message)
        self._wake()

    def on_end(self) -> None:
        self._complete = True
        self._wake()

    def on_oversize(self, size: int) -> None:
        limit = self._server.message_bytes_max
        self.abandon(StatusCode.RESOURCE_EXHAUSTED, f"Received message larger than max ({size} vs. {limit})")

    def on_drained(self) -> None:
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)

    def on_failure(self, code: int, why: str) -> None:
        self._over = True
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.cancel()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # -- the context --------------------------------------------------------------------------------------------------
    async def write(self, message: Any) -> None:
        """Returns when the connection has room for more."""
        if self._over:
            raise asyncio.CancelledError
        self._open()
        sent = self._core.send_message(self._stream, self._serializer(message))
        self._wire.flush()
        if not sent:
            self._drained = asyncio.get_running_loop().create_future()
            await self._drained
        if self._wire.full:
            await self._wire.room()

    def write_now(self, message: Any) -> bool:
        """Send it if that needs no waiting. False: nothing was done."""
        if self._over or self._wire.full or self._stream.pending:
            return False
        self._open()
        self._core.send_message(self._stream, self._serializer(message))
        self._wire.flush()
        return True

    async def send_initial_metadata(self, metadata: Any) -> None:
        if not self._opened and not self._over:
            self._opened = True
            self._core.send_headers(self._stream, encode_headers([*_OPENING, *to_headers(metadata)]))
            self._wire.flush()

    def set_trailing_metadata(self, metadata: Any) -> None:
        self._trailers = tuple(metadata)

    async def abort(self, code: StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        raise _Abort(code, details, tuple(trailing_metadata))

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    def time_remaining(self) -> float | None:
        return None if self._deadline is None else max(0.0, self._deadline - asyncio.get_running_loop().time())

    def peer(self) -> str:
        return self._wire.peer

    def auth_context(self) -> dict[str, list[bytes]]:
        """The common name of the client's certificate, as gRPC tells it, and its organizational units."""
        found: dict[str, list[bytes]] = {}
        for part in self._wire.peer_certificate.get("subject", ()):
            for key, value in part:
                if key in _SUBJECT:
                    found.setdefault(_SUBJECT[key], []).append(value.encode())
        return found

    def take_directly(self, take: Callable[[Any], bool]) -> None:
        """Requests go to `take` as they arrive, if the service waits for one. False: the service gets it."""
        self._take = take
