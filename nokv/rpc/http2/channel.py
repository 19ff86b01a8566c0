"""A client channel for gRPC stubs. It replaces `grpc.aio.Channel`, and runs entirely on the event loop.

It connects on the first call. If the connection breaks, its calls fail with UNAVAILABLE and the next call reconnects,
with a short backoff after a failed attempt. A failed call raises `RpcError` (`status.py`).

A call that the server rejects with GOAWAY or REFUSED_STREAM was not executed (RFC 9113, section 8.7), so it is resent
transparently. No other call is ever repeated.
"""

import asyncio
import random
import ssl
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any, NamedTuple

from nokv.rpc.http2.connection import PING_S, Connection
from nokv.rpc.http2.core import ErrorCode, Headers, Stream, encode_headers
from nokv.rpc.http2.dial import dial
from nokv.rpc.http2.metadata import (
    WINDOW_BITS,
    from_headers,
    list_bytes,
    opening,
    status_of,
    status_of_other_answer,
    timeout_header,
    to_headers,
)
from nokv.rpc.http2.status import EOF, UNPROCESSED, Connectivity, RpcError, StatusCode

READY, IDLE = Connectivity.READY, Connectivity.IDLE
CONNECTING, FAILED = Connectivity.CONNECTING, Connectivity.TRANSIENT_FAILURE
SHUTDOWN = Connectivity.SHUTDOWN
CONNECT_S = 20.0
"""The timeout of one connection attempt."""
PAUSE_S, PAUSE_S_MAX = 0.05, 1.0
"""The initial and maximum backoff after a failed connection attempt. Each failure doubles it."""
RESENDS_MAX = 8
"""Maximum number of times that a rejected call is resent."""
RESEND_PAUSE_S = 0.01
"""The pause before the second resend. The first has none, and each later one doubles it."""
REPLAY_BYTES_MAX = 256 << 10
"""A streaming call keeps its first messages, up to this size, so that it can be resent."""
REPLAY_MESSAGE_BYTES = 64
"""A kept message counts with this much more than its size, which also bounds the number of empty ones."""
OPENING_BYTES = 512
"""An upper estimate of the size of the headers that every call has."""
_CONNECTION_LOST = -1  # `Handler.on_failure` gets this in place of an HTTP/2 error code.
_CODES = {
    ErrorCode.REFUSED_STREAM: StatusCode.UNAVAILABLE,
    ErrorCode.CANCEL: StatusCode.CANCELLED,
    ErrorCode.ENHANCE_YOUR_CALM: StatusCode.RESOURCE_EXHAUSTED,
    _CONNECTION_LOST: StatusCode.UNAVAILABLE,
}
"""The status of a call whose stream was reset with this HTTP/2 error code. Any other code gives INTERNAL."""


class Channel:
    """A channel to `address`. `context()` returns the TLS context for each new connection, or None for plain text."""

    def __init__(
        self,
        address: tuple[str, int],
        *,
        message_bytes_max: int,
        context: Callable[[], ssl.SSLContext | None] | None = None,
    ) -> None:
        self.address = address
        self.message_bytes_max = message_bytes_max
        self.on_round_trip: Callable[[float], None] | None = None
        """Passed on to each new connection. See `Connection.on_round_trip`."""
        self._context = context
        self._is_secure = False  # True if the last connection uses TLS
        self._conn: Connection | None = None
        self._old: set[Connection] = set()  # retired connections that still have calls
        self._dialling: asyncio.Task[Connection] | None = None
        self._state = IDLE
        self._changed = asyncio.Event()
        self._backoff_until_s = 0.0  # until then, calls fail at once with `_failure`
        self._failure = ""  # the reason why the last connection attempt has failed
        self._pause_s = PAUSE_S
        self._ping_s = PING_S
        self._openings: dict[str, bytes] = {}
        self._waiting: deque[asyncio.Future[None]] = deque()  # calls beyond the server's limit on concurrent calls

    # -- the interface of generated stubs ------------------------------------------------------------------------------
    def unary_unary(
        self, path: str, request_serializer: Any = None, response_deserializer: Any = None, **_: Any
    ) -> Any:
        def call(request: Any, *, timeout: float | None = None, metadata: Any = None) -> _Call:
            started = _Call(self, path, request_serializer, response_deserializer, timeout, metadata)
            started.send(request, last=True)
            return started

        return call

    unary_stream = unary_unary  # A `_Call` can be awaited for one response, or iterated for many.

    def stream_stream(
        self, path: str, request_serializer: Any = None, response_deserializer: Any = None, **_: Any
    ) -> Any:
        def call(*, timeout: float | None = None, metadata: Any = None) -> _Call:
            started = _Call(self, path, request_serializer, response_deserializer, timeout, metadata)
            started.flush()  # The server may send first.
            return started

        return call

    def stream_unary(
        self, path: str, request_serializer: Any = None, response_deserializer: Any = None, **_: Any
    ) -> Any:
        def call(*, timeout: float | None = None, metadata: Any = None) -> _Call:
            return _Call(self, path, request_serializer, response_deserializer, timeout, metadata)

        return call

    def get_state(self, try_to_connect: bool = False) -> Connectivity:
        if try_to_connect and self._state in (IDLE, FAILED) and self._dialling is None:
            self._dial()
        return self._state

    async def wait_for_state_change(self, last_observed_state: Connectivity) -> None:
        while self._state is last_observed_state:
            self._changed.clear()
            await self._changed.wait()

    async def channel_ready(self) -> None:
        """Wait until the channel is connected, without a timeout."""
        while (state := self.get_state(try_to_connect=True)) is not READY:
            await self.wait_for_state_change(state)

    async def close(self, grace: float | None = None) -> None:
        """Close the channel, and cancel the calls in progress."""
        self._set_state(SHUTDOWN)
        if self._dialling is not None:
            self._dialling.cancel()
            await asyncio.gather(self._dialling, return_exceptions=True)
        conns = [conn for conn in (*self._old, self._conn) if conn is not None]
        for conn in conns:
            for stream in list(conn.core.streams.values()):
                stream.handler.on_failure(ErrorCode.CANCEL, "the channel was closed")
            conn.core.go_away()
            conn.flush()
        await asyncio.gather(*(conn.close() for conn in conns))

    async def __aenter__(self) -> Channel:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # -- the connection -----------------------------------------------------------------------------------------------
    def _set_state(self, state: Connectivity) -> None:
        if self._state is not SHUTDOWN:
            self._state = state
            self._changed.set()

    def live(self) -> Connection | None:
        """Return the current connection. If it accepts no new calls, retire it and return None."""
        conn = self._conn
        if conn is not None and not conn.alive:
            self._conn = None
            self._old.add(conn)
            self._close_if_idle(conn)
            self._set_state(IDLE)
            return None
        return conn

    def available(self) -> Connection | None:
        """Return the current connection if it is below its limit of concurrent calls, and otherwise None."""
        conn = self.live()
        return conn if conn is not None and len(conn.core.streams) < conn.core.calls_max else None

    def ended(self, conn: Connection | None) -> None:
        """Note that a call has ended, so that the next waiting call may start."""
        if conn is not None and conn in self._old:
            # The call's stream is removed only after this callback, so the check has to wait.
            asyncio.get_running_loop().call_soon(self._close_if_idle, conn)
        self._wake_next()

    def _wake_next(self) -> None:
        while self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return

    async def wait_for_slot(self) -> Connection:
        """Wait for a connection that can take another call. Raises RpcError if connecting fails."""
        while True:
            conn = await self._connected()
            if conn is self.available():
                return conn
            if conn.alive:  # It is at the server's limit. A dead one is replaced in the next round instead.
                waiter = asyncio.get_running_loop().create_future()
                self._waiting.append(waiter)
                try:
                    await waiter
                except asyncio.CancelledError:
                    if not waiter.cancelled():  # It had been woken, so pass the free slot to the next waiter.
                        self._wake_next()
                    raise

    async def _connected(self) -> Connection:
        while (conn := self.live()) is None:
            if self._state is SHUTDOWN:
                raise RpcError(StatusCode.CANCELLED, "the channel was closed", unprocessed=True)
            if self._dialling is None and asyncio.get_running_loop().time() < self._backoff_until_s:
                raise RpcError(StatusCode.UNAVAILABLE, self._failure, unprocessed=True)
            # All waiting calls share one attempt, so the cancellation of one must not end it, nor the reverse.
            attempt = self._dialling or self._dial()
            await asyncio.wait([attempt])
            if not attempt.cancelled():
                return attempt.result()
        return conn

    def _dial(self) -> asyncio.Task[Connection]:
        self._set_state(CONNECTING)
        self._dialling = asyncio.get_running_loop().create_task(self._connect())
        self._dialling.add_done_callback(self._dialled)
        return self._dialling

    def _dialled(self, task: asyncio.Task[Connection]) -> None:
        self._dialling = None
        if task.cancelled():  # Unless the channel is closed, the next call dials again.
            self._set_state(IDLE)
        else:
            task.exception()  # Mark the exception as retrieved, since there may be no caller.

    async def _connect(self) -> Connection:
        loop = asyncio.get_running_loop()
        host, port = self.address
        try:
            async with asyncio.timeout(CONNECT_S):
                context = None if self._context is None else self._context()
                conn = await dial(self.address, context, self.message_bytes_max, self._lost)
        except (OSError, TimeoutError) as error:
            self._failure = f"failed to connect to {host}:{port}: {_reason(error)}"
            self._backoff_until_s = loop.time() + self._pause_s * random.uniform(0.8, 1.2)  # gRPC's jitter
            self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX)
            self._set_state(FAILED)
            raise RpcError(StatusCode.UNAVAILABLE, self._failure, unprocessed=True) from error
        self._pause_s = PAUSE_S
        conn.on_change = self._on_peer_change
        conn.ping_s = self._ping_s
        conn.on_round_trip = self.on_round_trip
        self._conn = conn
        self._is_secure = context is not None
        self._openings.clear()  # They name the scheme.
        self._set_state(READY)
        return conn

    def _on_peer_change(self, conn: Connection) -> None:
        """Handle a GOAWAY, or a change in the server's limit on concurrent calls."""
        if conn.core.goaway_reason == "too_many_pings" and conn.ping_s is not None:
            self._ping_s = 2 * conn.ping_s  # as gRPC's keepalive rules require
        self.live()  # retires the connection after a GOAWAY
        self._wake_all()

    def _close_if_idle(self, conn: Connection) -> None:
        """Close a retired connection if its last call has ended."""
        if conn in self._old and not conn.core.streams:
            conn.hang_up()

    def _lost(self, conn: Connection) -> None:
        self._old.discard(conn)
        if self._conn is conn:
            self._conn = None
            self._set_state(IDLE)
        self._wake_all()

    def _wake_all(self) -> None:
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_result(None)
        self._waiting.clear()

    def opening(self, path: str) -> bytes:
        """Return the encoded headers with which every call of the method starts."""
        encoded = self._openings.get(path)
        if encoded is None:
            encoded = self._openings[path] = opening(self.address, path, secure=self._is_secure)
        return encoded


def _reason(error: BaseException) -> str:
    if isinstance(error, TimeoutError) and not str(error):
        return "no answer"
    return str(getattr(error, "strerror", None) or error).lower()


class _Outcome(NamedTuple):
    code: StatusCode
    details: str
    trailers: Any


class _Call:
    """An outgoing call of any kind. Await it for a single response, or use `read`, `write` and `async for`.

    A call has no stream while it waits for a connection, and loses its stream again if the server refuses that. So it
    keeps its messages in `_replay` until the server's headers show that it was accepted. Every way to end, from a
    status to a lost connection, goes through `_end`, and only the first one counts.
    """

    def __init__(
        self,
        channel: Channel,
        path: str,
        serialize: Callable[[Any], bytes] | None,
        deserialize: Callable[[bytes], Any] | None,
        timeout: float | None,
        metadata: Any,
    ) -> None:
        self._channel = channel
        self._path = path
        self._serialize = serialize or bytes
        self._deserialize = deserialize or bytes
        self._metadata = to_headers(metadata)
        self._loop = asyncio.get_running_loop()
        self._deadline = None if timeout is None else self._loop.time() + timeout
        self._timer = None if timeout is None else self._loop.call_later(max(timeout, 0), self._expire)
        self._conn: Connection | None = None
        self._stream: Stream | None = None
        self._answers: deque[bytes] = deque()
        self._waiter: asyncio.Future[None] | None = None  # a reader that waits for a response
        self._drained: asyncio.Future[None] | None = None  # a writer that waits for flow control
        self._initial_metadata: asyncio.Future[Any] = self._loop.create_future()
        self._over: asyncio.Future[_Outcome] = self._loop.create_future()
        self._status: tuple[StatusCode, str] | None = None  # from the trailers, until the stream ends
        self._trailers: Any = ()
        self._connecting: asyncio.Task[None] | None = None
        self._replay: list[tuple[bytes | None, bool]] | None = []
        """The (message, is_last) pairs to send on a new stream, or None once the call can no longer be resent.

        A message of None only ends the stream.
        """
        self._replay_bytes = 0
        self._resends = 0
        self._unprocessed = True  # the server has surely not executed the call
        self._cancelled_here = False
        self._take: Callable[[Any], bool] | None = None  # see `take_directly`
        conn = channel.available()
        if conn is not None:
            self._begin(conn)
        else:
            self._connect_soon()

    # -- starting the call ---------------------------------------------------------------------------------------------
    def _connect_soon(self) -> None:
        self._connecting = self._loop.create_task(self._connect())
        self._connecting.add_done_callback(self._end_if_cancelled)

    def _end_if_cancelled(self, task: asyncio.Task[None]) -> None:
        """Leave no caller waiting if the program has cancelled the task, possibly before it has begun."""
        if task.cancelled():
            self._end(StatusCode.UNAVAILABLE, "connecting was cancelled")

    async def _connect(self) -> None:
        """Wait for a connection, after a pause if the call was rejected repeatedly, and begin the call on it."""
        try:
            if self._resends > 1:
                await asyncio.sleep(RESEND_PAUSE_S * 2 ** (self._resends - 2))
            conn = await self._channel.wait_for_slot()
        except RpcError as error:
            self._end(error.code(), error.details() or "")
            return
        if not self._over.done():
            self._begin(conn)
            conn.flush()

    def _begin(self, conn: Connection) -> None:
        """Open a stream on `conn`, and send the messages that have been kept for it."""
        headers = self._metadata
        if self._deadline is not None:
            headers = [("grpc-timeout", timeout_header(self._deadline - self._loop.time())), *headers]
        if self._metadata and list_bytes(headers) + OPENING_BYTES > conn.core.header_bytes_max:
            limit = conn.core.header_bytes_max
            self._end(StatusCode.INTERNAL, f"the metadata is larger than the server takes ({limit} bytes)")
            return
        self._conn = conn
        self._unprocessed = False
        stream = self._stream = conn.core.begin(self, self._channel.opening(self._path) + encode_headers(headers))
        if self._replay:
            for message, last in self._replay:
                if message is None:
                    conn.core.end(stream)
                else:
                    conn.core.send_message(stream, message, last=last)
            if not stream.pending:
                self.on_drained()

    def _resend(self) -> None:
        """Send the call again, after the server rejected its stream without processing it."""
        self._channel.ended(self._conn)
        self._conn = self._stream = None
        self._resends += 1
        self._connect_soon()

    def _keep(self, message: bytes) -> None:
        """Keep a message for a resend, or give resending up if too much has been sent."""
        assert self._replay is not None
        self._replay.append((message, False))
        self._replay_bytes += len(message) + REPLAY_MESSAGE_BYTES
        if self._replay_bytes > REPLAY_BYTES_MAX:
            self._replay = None

    def send(self, request: Any, *, last: bool) -> None:
        """Send the call's only request, as soon as there is a connection."""
        message = self._serialize(request)
        self._replay = [(message, last)]
        if self._stream is not None and self._conn is not None:
            self._conn.core.send_message(self._stream, message, last=last)
            self._conn.flush()

    def flush(self) -> None:
        if self._conn is not None:
            self._conn.flush()

    async def wait_for_connection(self) -> None:
        while self._connecting is not None and not self._connecting.done():
            await asyncio.wait({self._connecting})
        self._raise_if_failed()

    # -- messages -----------------------------------------------------------------------------------------------------
    async def write(self, request: Any) -> None:
        """Send a request, and wait until the connection can take more."""
        if self._stream is None:
            await self.wait_for_connection()
        if self._over.done():
            self._raise_if_failed()
            raise asyncio.InvalidStateError("the call has ended")
        assert self._stream is not None and self._conn is not None
        conn, message = self._conn, self._serialize(request)
        if self._replay is not None:
            self._keep(message)
        sent = conn.core.send_message(self._stream, message)
        conn.flush()
        if not sent:
            self._drained = self._loop.create_future()
            await self._drained
            self._raise_if_failed()
        if conn.pump.full:
            await conn.room()

    def write_now(self, request: Any) -> bool:
        """Send a request if that needs no waiting, and otherwise return False without sending."""
        if (
            self._stream is None
            or self._conn is None
            or self._conn.pump.full
            or self._stream.pending
            or self._over.done()
        ):
            return False
        message = self._serialize(request)
        if self._replay is not None:
            self._keep(message)
        self._conn.core.send_message(self._stream, message)
        self._conn.flush()
        return True

    def take_directly(self, take: Callable[[Any], bool]) -> None:
        """While the reader waits for a response, pass incoming ones straight to `take`.

        If `take` returns False, the reader receives that response as usual.
        """
        self._take = take

    async def done_writing(self) -> None:
        if self._stream is None:
            await self.wait_for_connection()
        if not self._over.done() and self._conn is not None and self._stream is not None:
            if self._replay is not None:
                self._replay.append((None, True))
            self._conn.core.end(self._stream)
            self._conn.flush()

    async def read(self) -> Any:
        """Return the next response, or `EOF`. Raises RpcError on failure, and CancelledError after `cancel`."""
        while not self._answers:
            if self._over.done():
                self._raise_if_failed()
                return EOF
            self._waiter = self._loop.create_future()
            try:
                await self._waiter
            except asyncio.CancelledError:
                self.cancel()
                raise
        data = self._answers.popleft()
        if self._stream is not None and self._conn is not None:
            self._conn.core.consumed(self._stream, len(data))
            self._conn.flush()
        return self._deserialize(data)

    async def __aiter__(self) -> AsyncIterator[Any]:
        while (answer := await self.read()) is not EOF:
            yield answer

    def __await__(self) -> Any:
        return self._only_response().__await__()

    async def _only_response(self) -> Any:
        answer = await self.read()
        if answer is EOF:
            raise RpcError(StatusCode.INTERNAL, "the answer is missing")
        if not self._over.done():
            await self._end_of_call()
        self._raise_if_failed()
        return answer

    async def _end_of_call(self) -> None:
        try:
            await asyncio.shield(self._over)
        except asyncio.CancelledError:
            self.cancel()
            raise

    # -- ending the call -----------------------------------------------------------------------------------------------
    def _raise_if_failed(self) -> None:
        if self._over.done():
            code, details, trailers = self._over.result()
            if code is StatusCode.CANCELLED and self._cancelled_here:
                raise asyncio.CancelledError
            if code is not StatusCode.OK:
                raise RpcError(code, details, trailers, unprocessed=self._unprocessed or UNPROCESSED in trailers)

    def _end(self, code: StatusCode, details: str, trailers: Any = ()) -> None:
        """Record the outcome of the call, unless it has one, and wake its reader and its writer."""
        if self._over.done():
            return
        if self._timer is not None:
            self._timer.cancel()
        self._replay = None
        self._over.set_result(_Outcome(code, details, trailers))
        if not self._initial_metadata.done():
            self._initial_metadata.set_result(())
        self._channel.ended(self._conn)
        for waiter in (self._waiter, self._drained):
            if waiter is not None and not waiter.done():
                waiter.set_result(None)

    def _expire(self) -> None:
        self._give_up(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")

    def _give_up(self, code: StatusCode, details: str) -> None:
        """End the call from this side, and reset its stream so that the server stops working on it."""
        self._end(code, details)
        if self._connecting is not None:
            self._connecting.cancel()
        if self._stream is not None and self._conn is not None:
            self._conn.core.reset(self._stream, ErrorCode.CANCEL)
            self._conn.flush()

    def cancel(self) -> bool:
        if self._over.done():
            return False
        self._cancelled_here = True
        self._give_up(StatusCode.CANCELLED, "Locally cancelled by application!")
        return True

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self._over.add_done_callback(lambda _: callback(self))

    async def code(self) -> StatusCode:
        return (await asyncio.shield(self._over)).code

    async def details(self) -> str:
        return (await asyncio.shield(self._over)).details

    async def initial_metadata(self) -> Any:
        return await asyncio.shield(self._initial_metadata)

    async def trailing_metadata(self) -> Any:
        return (await asyncio.shield(self._over)).trailers

    # -- stream callbacks ----------------------------------------------------------------------------------------------
    def on_headers(self, headers: Headers) -> None:
        try:
            metadata = from_headers(headers)
        except ValueError as error:
            self._give_up(StatusCode.INTERNAL, str(error))
            return
        status = status_of(headers)
        if not self._initial_metadata.done():
            fields = dict(headers)
            if fields.get(":status", "").startswith("1"):  # An informational response precedes the real one.
                return
            self._replay = None  # The server has accepted the call.
            if status is None and (http_status := status_of_other_answer(headers)) is not None:
                self._give_up(*http_status)
                return
            if "grpc-encoding" in fields and self._stream is not None:
                self._stream.window_bits = WINDOW_BITS.get(fields["grpc-encoding"], 0)
            # First headers with a status are gRPC's "Trailers-Only" response, whose metadata are the trailers.
            self._initial_metadata.set_result(() if status is not None else metadata)
        if status is not None:
            self._status, self._trailers = status, metadata

    def on_message(self, message: bytes) -> None:
        # Only a reader that waits has no earlier message left, so `_take` cannot get one out of order.
        reader_waits = self._waiter is not None and not self._waiter.done()
        if reader_waits and self._take is not None and self._take(self._deserialize(message)):
            assert self._conn is not None and self._stream is not None
            self._conn.core.consumed(self._stream, len(message))
            return
        self._answers.append(message)
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def on_end(self) -> None:
        code, details = self._status or (StatusCode.UNKNOWN, "the call ended without a status")
        self._end(code, details, self._trailers)

    def on_oversize(self, size: int) -> None:
        limit = self._channel.message_bytes_max
        self._give_up(StatusCode.RESOURCE_EXHAUSTED, f"Received message larger than max ({size} vs. {limit})")

    def on_drained(self) -> None:
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)

    def on_failure(self, code: int, why: str) -> None:
        """End the call after a reset or a lost connection, or resend it if the server has surely not executed it."""
        if self._status is not None:  # A server may reset a call that it has already answered.
            self.on_end()
            return
        if code == ErrorCode.REFUSED_STREAM and not self._initial_metadata.done():
            self._unprocessed = True
            if self._replay is not None and self._resends < RESENDS_MAX:
                self._resend()
                return
        elif code == ErrorCode.CANCEL and self._deadline is not None and self._loop.time() >= self._deadline:
            self._end(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")  # A server may reset a call at its deadline.
            return
        self._end(_CODES.get(code, StatusCode.INTERNAL), why)
