"""A server for generated gRPC services, in place of `grpc.aio.server`: one event loop, and no thread beside it.

`add_..._to_server` takes it, and the services find in their context what gRPC's has. Each such call is a task of
its own. A method of `add_unary` costs only a callback.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import socket
import ssl
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from nokv.rpc.http2.calls import Call, Method, TaskCall, UnaryCall
from nokv.rpc.http2.core import Core, Handler, Headers, Stream, encode_headers
from nokv.rpc.http2.metadata import Metadata, from_headers, timeout_s
from nokv.rpc.http2.secure import Secured, shake_hands
from nokv.rpc.http2.status import StatusCode
from nokv.rpc.http2.wire import Wire

if TYPE_CHECKING:
    from nokv.rpc.http2.web import Site

__all__ = ["Refusal", "Server", "UnaryCall"]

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

Refusal = tuple[StatusCode, str, Metadata]
"""Why a call is not served: status, details and trailers."""


class _Details:
    """As gRPC's generic handlers and interceptors take it."""

    def __init__(self, method: str, metadata: Metadata) -> None:
        self.method = method
        self.invocation_metadata = metadata


class Server:
    """`refuses(path, metadata)` says why a call is not served, or returns None."""

    def __init__(
        self,
        *,
        message_bytes_max: int,
        refuses: Callable[[str, Metadata], Refusal | None] = lambda *_: None,
    ) -> None:
        self.message_bytes_max = message_bytes_max
        self.refuses = refuses
        self.site: Site | None = None
        """Answers the requests that are not gRPC."""
        self.calls: set[Call] = set()
        self._methods: dict[str, Any] = {}
        self._unary: dict[str, Callable[[bytes, UnaryCall], None]] = {}
        self._generic: list[Any] = []
        self._listeners: list[tuple[socket.socket, Callable[[], ssl.SSLContext] | None]] = []
        self._accepting: list[asyncio.Task[None]] = []
        self._greeting: set[asyncio.Task[None]] = set()
        self._wires: set[Wire] = set()
        self._stopping = False
        self._idle = asyncio.Event()  # it stops, and no call is left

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

    # -- without generated code ---------------------------------------------------------------------------------------
    def add_unary(self, path: str, handler: Callable[[bytes, UnaryCall], None]) -> None:
        """`handler(request, call)` runs as the request arrives, and must not block. It keeps its own time-outs."""
        self._unary[path] = handler

    def add_method(
        self,
        path: str,
        behavior: Callable[[Any, Any], Any],
        *,
        request_streaming: bool = False,
        response_streaming: bool = False,
        deserialize: Callable[[bytes], Any] | None = None,
        serialize: Callable[[Any], bytes] | None = None,
    ) -> None:
        """`behavior(request, context)` is written as for grpc.aio. Without serializers its messages are bytes."""
        self._methods[path] = Method(behavior, request_streaming, response_streaming, deserialize, serialize)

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
        self._stopping = True
        if not self.calls:
            self._idle.set()
        if grace:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(grace):
                    await self._idle.wait()
        for call in list(self.calls):
            call.abandon(StatusCode.UNAVAILABLE, "the server stops")
        await self._idle.wait()
        await asyncio.gather(*(wire.close() for wire in self._wires))
        if self.site is not None:
            await self.site.stopped()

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
        def accept(stream: Stream, headers: Headers) -> Handler:
            return self._begin(wire, stream, headers)

        core = Core(accept, message_bytes_max=self.message_bytes_max, streams_max=STREAMS_MAX)
        wire = Wire(core, self._wires.discard, None if self.site is None else self.site.http1)
        self._wires.add(wire)
        return wire

    # -- calls --------------------------------------------------------------------------------------------------------
    def _begin(self, wire: Wire, stream: Stream, headers: Headers) -> Handler:
        said = dict(headers)
        path = said.get(":path", "")
        if said.get(":method") != "POST" or not said.get("content-type", "").startswith("application/grpc"):
            if self.site is not None:
                return self.site.http2(wire, stream, headers)
            wire.core.send_headers(stream, encode_headers([(":status", "415")]), last=True)
            return Call(self, wire, stream, ())
        handler = self._unary.get(path)
        try:
            metadata = from_headers(headers)
            left_s = timeout_s(said["grpc-timeout"]) if handler is None and "grpc-timeout" in said else None
        except ValueError as error:
            return self._refuse(wire, stream, (StatusCode.INTERNAL, str(error), ()))
        refusal = self.refuses(path, metadata)
        if refusal is not None:
            return self._refuse(wire, stream, refusal)
        call: UnaryCall | TaskCall
        if handler is not None:
            call = UnaryCall(self, wire, stream, metadata)
            call.handler = handler
        elif (method := self.method(path, metadata)) is not None:
            call = TaskCall(self, wire, stream, metadata)
            call.begin(method if isinstance(method, Method) else Method.of_handler(method), path, left_s)
        else:
            return self._refuse(wire, stream, (StatusCode.UNIMPLEMENTED, f"there is no method {path}", ()))
        self.calls.add(call)
        return call

    def _refuse(self, wire: Wire, stream: Stream, refusal: Refusal) -> Call:
        call = Call(self, wire, stream, ())
        call.fail(*refusal)
        return call

    def ended(self, call: Call) -> None:
        self.calls.discard(call)
        if self._stopping and not self.calls:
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
    if not wire.core.greeted and wire.other is None:
        wire.abort()
