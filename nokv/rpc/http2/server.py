"""A server for generated gRPC services. It replaces `grpc.aio.server`, and runs entirely on the event loop.

grpcio serves on threads of its own, which compete with the event loop for the GIL. This server has none. Pass it to the
generated `add_..._to_server` functions. Each such call runs as a task, with a context like grpcio's. A method that is
registered with `add_unary` costs only a callback.

This file accepts connections, enforces the limits, and turns each new stream into a call (`calls.py`). A graceful stop
has three stages: `announce_stop` asks the clients to go elsewhere, `drain` waits for them, and `stop` ends what is
left.
"""

import asyncio
import contextlib
import errno
import itertools
import logging
import socket
import ssl
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from nokv.env.descriptors import fill_standard_descriptors
from nokv.rpc.expiries import note_client
from nokv.rpc.http2.calls import Call, Method, TaskCall, UnaryCall
from nokv.rpc.http2.connection import Connection
from nokv.rpc.http2.core import Core, ErrorCode, Handler, Headers, Stream, encode_headers
from nokv.rpc.http2.metadata import ACCEPT_ENCODING, WINDOW_BITS, Metadata, from_headers, timeout_s
from nokv.rpc.http2.secure import TlsTransport, wait_for_handshake
from nokv.rpc.http2.status import UNPROCESSED, StatusCode
from nokv.rpc.limits import RESERVED_CONNECTIONS, Limits
from nokv.rpc.listeners import open_listeners

if TYPE_CHECKING:
    from nokv.rpc.http2.web import Site

__all__ = ["Refusal", "Server", "UnaryCall"]

logger = logging.getLogger("nokv.rpc")

SPARE_STREAMS = 1024
"""SETTINGS advertise this many more calls than the real limit.

A client that exceeds the limit then gets an error, instead of waiting silently for a free stream.
"""
BURST_BYTES = 512 << 10
"""A very large response is sent in pieces of this size, one per event-loop iteration.

A client may open its window for the whole response, and copying all of it at once would delay Raft.
"""
HANDSHAKE_S = 10.0
"""A new connection is closed unless it has finished its handshakes within this time."""
NOTICE_S = 0.5
"""A draining server accepts calls for this long, because they may have been sent before its notice arrived."""
ACCEPTS_IN_A_ROW = 64
"""After this many new connections, the event loop gets to do other work."""
WARN_S = 10.0
"""The minimum interval between log messages about limits."""
PAUSE_S = 0.1
"""The delay before accepting again when the process is out of file descriptors."""
_SETTING_MAX = (1 << 31) - 1

Refusal = tuple[StatusCode, str, Metadata]
"""The status, details and trailers with which a call is refused."""


class _Details:
    """The call details that gRPC's generic handlers and interceptors expect."""

    def __init__(self, method: str, metadata: Metadata) -> None:
        self.method = method
        self.invocation_metadata = metadata


class Server:
    """A gRPC server. `refuses(path, metadata)` returns the refusal for a call, or None to serve it.

    A connection beyond the limit is still accepted, as a surplus connection. Its calls get an error that names the
    limit, except those for which `is_vital(path)` is true, so clients cannot cut a server off from its cluster.
    """

    def __init__(
        self,
        *,
        message_bytes_max: int,
        refuses: Callable[[str, Metadata], Refusal | None] = lambda *_: None,
        limits: Limits | None = None,
    ) -> None:
        self.message_bytes_max = message_bytes_max
        self.request_bytes_max = message_bytes_max
        """The request size limit, unless `bytes_max_of` overrides it for a method."""
        self.limits = limits if limits is not None else Limits()
        self.refuses = refuses
        self.site: Site | None = None
        """Serves requests that are not gRPC."""
        self.calls: set[Call] = set()
        self._methods: dict[str, Any] = {}
        self._unary: dict[str, Callable[[bytes, UnaryCall], None]] = {}
        self._generic: list[Any] = []
        self._listeners: list[tuple[socket.socket, Callable[[], ssl.SSLContext] | None]] = []
        self._accepting: list[asyncio.Task[None]] = []
        self._handshakes: dict[Connection, asyncio.Task[None]] = {}
        self._conns: set[Connection] = set()
        self._surplus: dict[Connection, bool] = {}  # oldest first; True if it has made a vital call
        self._warned_at: dict[str, float] = {}  # by the warning's format
        self._stopping = False
        self._idle = asyncio.Event()  # set when the server is stopping and no call remains

    def is_vital(self, path: str) -> bool:
        """Return True if the method is served on a surplus connection."""
        return False

    def bytes_max_of(self, path: str) -> int:
        """Return the request size limit of a method. A larger request is refused before it is read."""
        return self.request_bytes_max

    # -- registration by generated code --------------------------------------------------------------------------------
    def add_generic_rpc_handlers(self, handlers: Sequence[Any]) -> None:
        self._generic.extend(handlers)

    def add_registered_method_handlers(self, service: str, handlers: dict[str, Any]) -> None:
        self._methods |= {f"/{service}/{name}": handler for name, handler in handlers.items()}

    def method(self, path: str, metadata: Metadata) -> Any:
        """Return the handler for `path`, or None if there is none."""
        if path in self._methods:
            return self._methods[path]
        for generic in self._generic:
            if (handler := generic.service(_Details(path, metadata))) is not None:
                return handler
        return None

    # -- direct registration -------------------------------------------------------------------------------------------
    def add_unary(self, path: str, handler: Callable[[bytes, UnaryCall], None]) -> None:
        """Register a unary method. `handler(request, call)` runs when the request arrives, and must not block."""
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
        """Register `behavior(request, context)`, written as for grpc.aio. Without serializers, messages are bytes."""
        self._methods[path] = Method(behavior, request_streaming, response_streaming, deserialize, serialize)

    # -- start and stop ------------------------------------------------------------------------------------------------
    def listen(self, address: tuple[str, int], context: Callable[[], ssl.SSLContext] | None = None) -> int:
        """Listen on every address that the host name resolves to, and return the port. Raises OSError.

        `context()` is called for each TLS handshake.
        """
        listeners = open_listeners(*address)
        self._listeners += [(listener, context) for listener in listeners]
        _, port, *_ = listeners[0].getsockname()
        return int(port)

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._accepting = [loop.create_task(self._accept(*listener)) for listener in self._listeners]

    async def announce_stop(self) -> None:
        """Stop listening, and ask the clients to make their next calls elsewhere. Every call is still served."""
        await self._stop_listening()
        for conn in list(self._conns):
            conn.announce_close()

    async def drain(self, grace: float) -> None:
        """After `announce_stop`, wait up to `grace` seconds for the clients to finish their calls and disconnect.

        The end of the calls is not enough. A socket that is closed while its peer sends loses its last responses.
        """
        busy = {conn for conn in self._conns if conn.core.streams}
        await _wait_closed(self._conns, min(grace, NOTICE_S))
        self._refuse_new_calls()
        await _wait_closed([conn for conn in self._conns if conn in busy or conn.core.streams], grace - NOTICE_S)

    async def stop(self, grace: float | None = None) -> None:
        """Stop accepting calls, and give the running ones `grace` seconds to finish."""
        await self._stop_listening()
        self._refuse_new_calls()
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
        await asyncio.gather(*(conn.close() for conn in self._conns))
        if self.site is not None:
            await self.site.stopped()

    async def _stop_listening(self) -> None:
        for accepting in (*self._accepting, *self._handshakes.values()):
            accepting.cancel()
        await asyncio.gather(*self._accepting, *self._handshakes.values(), return_exceptions=True)
        for listener, _ in self._listeners:
            listener.close()

    def _refuse_new_calls(self) -> None:
        for conn in list(self._conns):
            conn.core.go_away()
            conn.flush()

    async def _accept(self, listener: socket.socket, context: Callable[[], ssl.SSLContext] | None) -> None:
        """Accept the connections of one listener, and start the handshake of each, until the task is cancelled."""
        loop = asyncio.get_running_loop()
        for accepted in itertools.count(1):
            if accepted % ACCEPTS_IN_A_ROW == 0 or self._surplus:
                await asyncio.sleep(0)  # `sock_accept` does not yield while connections are waiting
            try:
                fill_standard_descriptors()
                accepted_socket, peer = await loop.sock_accept(listener)
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                    self._warn("no connection can be accepted: %s", error)
                    await asyncio.sleep(PAUSE_S)
                    continue
                if error.errno in (errno.EBADF, errno.EINVAL, errno.ENOTSOCK):  # The listener itself is unusable.
                    raise
                continue  # accept(2) also reports the network errors of the new connection

            # Count the connection against the limit, and start its handshake.
            is_surplus = self.limits.connections >= self.limits.connections_max
            if is_surplus and not self._make_surplus_room():
                accepted_socket.close()
                continue
            conn = self._new_connection(surplus=is_surplus)
            handshake_task = self._handshakes[conn] = loop.create_task(self._handshake(conn, accepted_socket, context))
            handshake_task.add_done_callback(partial(self._handshake_done, conn, accepted_socket, peer))

    def _make_surplus_room(self) -> bool:
        """Close the oldest surplus connection if that is needed. Return False if all of them are vital."""
        self.limits.refused_connections += 1
        self._warn("the limit of %d connections is reached (--max-connections, ulimit -n)", self.limits.connections_max)
        if len(self._surplus) < RESERVED_CONNECTIONS:
            return True
        oldest = next((conn for conn, vital in self._surplus.items() if not vital), None)
        if oldest is not None:
            self._forget(oldest)
            oldest.core.go_away(ErrorCode.NO_ERROR, "too many connections")
            oldest.flush()
            oldest.abort()
            if oldest in self._handshakes:
                self._handshakes[oldest].cancel()
        return oldest is not None

    def _warn(self, message: str, *values: object) -> None:
        """Log a warning, unless the same one was logged within WARN_S."""
        now = asyncio.get_running_loop().time()
        if now >= self._warned_at.get(message, -WARN_S) + WARN_S:
            self._warned_at[message] = now
            logger.warning(message, *values)

    async def _handshake(
        self, conn: Connection, accepted_socket: socket.socket, context: Callable[[], ssl.SSLContext] | None
    ) -> None:
        """Attach the socket to the event loop, and complete its TLS handshake if there is a `context`."""
        loop = asyncio.get_running_loop()
        timer = loop.call_later(HANDSHAKE_S, self._close_if_silent, conn)
        conn.gone.add_done_callback(lambda _: timer.cancel())
        if context is None:
            await loop.connect_accepted_socket(lambda: conn, accepted_socket)
        else:
            async with asyncio.timeout(HANDSHAKE_S):
                await wait_for_handshake(
                    loop.connect_accepted_socket(lambda: TlsTransport(conn, context()), accepted_socket)
                )
            note_client(conn.peer_certificate, conn.peer)

    def _handshake_done(
        self,
        conn: Connection,
        accepted_socket: socket.socket,
        peer: tuple[Any, ...],
        handshake_task: asyncio.Task[None],
    ) -> None:
        """Give up a connection whose handshake has failed or was cancelled."""
        del self._handshakes[conn]
        error = None if handshake_task.cancelled() else handshake_task.exception()
        if handshake_task.cancelled() or error is not None:
            self._forget(conn)
            accepted_socket.close()
        if isinstance(error, ssl.SSLError):
            host, port, *_ = peer
            self._warn("the TLS handshake with %s port %d failed: %s", host, port, error)
        elif isinstance(error, OSError):
            logger.debug("a connection was not accepted: %s", error)
        elif error is not None:
            raise error

    def _close_if_silent(self, conn: Connection) -> None:
        """Close a connection that has sent nothing, or a surplus one that has made no vital call."""
        is_silent = not conn.core.settings_received and conn.other is None
        is_needless_surplus = conn in self._surplus and not self._surplus[conn]
        if is_silent or is_needless_surplus:
            conn.core.go_away()
            conn.flush()
            conn.abort()

    def _new_connection(self, *, surplus: bool) -> Connection:
        def accept(stream: Stream, headers: Headers) -> Handler:
            return self._begin(conn, stream, headers)

        streams_max = min(self.limits.streams_max + SPARE_STREAMS, _SETTING_MAX)
        core = Core(accept, message_bytes_max=self.message_bytes_max, streams_max=streams_max)
        core.burst_bytes = BURST_BYTES
        conn = Connection(core, self._forget, None if self.site is None else self._http1)
        self._conns.add(conn)
        if surplus:
            self._surplus[conn] = False
        else:
            self.limits.connections += 1
        return conn

    def _http1(self, conn: Connection) -> asyncio.Protocol:
        assert self.site is not None
        return self.site.http1(conn, busy=conn in self._surplus)

    def _forget(self, conn: Connection) -> None:
        """Stop counting a connection. Calling it again is harmless."""
        if conn in self._conns:
            self._conns.remove(conn)
            if conn in self._surplus:  # A surplus connection was never counted.
                del self._surplus[conn]
            else:
                self.limits.connections -= 1

    def _limit_reached(self, conn: Connection, path: str) -> str:
        """Return a description of the limit that prevents a new call, or "" if there is none.

        This also turns a surplus connection into an ordinary one if there is room, or marks it as vital.
        """
        limits = self.limits
        if conn in self._surplus:
            if limits.connections < limits.connections_max:  # There is room now, so it becomes an ordinary one.
                del self._surplus[conn]
                limits.connections += 1
            elif self.is_vital(path):
                self._surplus[conn] = True
            else:
                return f"too many connections: the server takes {limits.connections_max} (--max-connections)"
        if len(conn.core.streams) > limits.streams_max and not self.is_vital(path):
            return f"too many calls on one connection: the server takes {limits.streams_max} (--max-concurrent-streams)"
        return "too many answers on this connection have not been read" if conn.core.backlogged else ""

    # -- calls --------------------------------------------------------------------------------------------------------
    def _begin(self, conn: Connection, stream: Stream, headers: Headers) -> Handler:
        """Return the handler for a new stream: a call, a web request, or a call that has been refused."""
        fields = dict(headers)
        path = fields.get(":path", "")
        if limit_reached := self._limit_reached(conn, path):
            self.limits.refused_calls += 1
            self._warn(f"a call of {conn.peer} was refused: {limit_reached}")

        # 1. Leave a request that is not gRPC to the site. Without one, answer with an HTTP status.
        if fields.get(":method") != "POST" or not fields.get("content-type", "").startswith("application/grpc"):
            if not path or ":method" not in fields:
                conn.core.reset(stream, ErrorCode.PROTOCOL_ERROR)
            elif self.site is not None and not limit_reached:
                return self.site.http2(conn, stream, headers)
            conn.core.send_headers(stream, encode_headers([(":status", "503" if limit_reached else "415")]), last=True)
            return Call(self, conn, stream, ())

        # 2. Refuse a call that exceeds a limit, that cannot be decoded, or that the owner does not allow.
        if limit_reached:
            return self._refuse(conn, stream, (StatusCode.RESOURCE_EXHAUSTED, limit_reached, (UNPROCESSED,)))
        if "grpc-encoding" in fields:
            if (encoding := fields["grpc-encoding"]) not in WINDOW_BITS:
                unknown = f"the compression {encoding[:64]!r} is not supported"
                return self._refuse(conn, stream, (StatusCode.UNIMPLEMENTED, unknown, (ACCEPT_ENCODING,)))
            stream.window_bits = WINDOW_BITS[encoding]
        stream.message_bytes_max = self.bytes_max_of(path)
        try:
            metadata = from_headers(headers)
            left_s = timeout_s(fields["grpc-timeout"]) if "grpc-timeout" in fields else None
        except ValueError as error:
            return self._refuse(conn, stream, (StatusCode.INTERNAL, str(error), ()))
        refusal = self.refuses(path, metadata)
        if refusal is not None:
            return self._refuse(conn, stream, refusal)

        # 3. Start it.
        call: UnaryCall | TaskCall
        if (handler := self._unary.get(path)) is not None:
            call = UnaryCall(self, conn, stream, metadata)
            call.handler = handler
            call.path = path
            call.left_s = left_s
        elif (method := self.method(path, metadata)) is not None:
            call = TaskCall(self, conn, stream, metadata)
            call.user_agent = fields.get("user-agent", "")
            call.begin(method if isinstance(method, Method) else Method.of_handler(method), path, left_s)
        else:
            return self._refuse(conn, stream, (StatusCode.UNIMPLEMENTED, f"there is no method {path}", ()))
        self.calls.add(call)
        return call

    def _refuse(self, conn: Connection, stream: Stream, refusal: Refusal) -> Call:
        call = Call(self, conn, stream, ())
        call.fail(*refusal)
        return call

    def ended(self, call: Call) -> None:
        self.calls.discard(call)
        if self._stopping and not self.calls:
            self._idle.set()


async def _wait_closed(conns: Iterable[Connection], timeout_s: float) -> None:
    if closings := [conn.gone for conn in conns]:
        await asyncio.wait(closings, timeout=timeout_s)
