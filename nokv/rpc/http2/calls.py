"""The server side of a call, which runs either as a task (`TaskCall`) or as a single callback (`UnaryCall`).

A call is the `Handler` of its HTTP/2 stream, and also the object through which the service answers. `TaskCall` has the
interface of grpcio's context, so that services are written as for grpc.aio. `UnaryCall` is for small, frequent
requests, where a task would cost more than the work itself.

The client may go away or reach its deadline at any time. `over` is then set, and nothing more is sent. An unexpected
exception in a service is logged, and the client gets the status UNKNOWN.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass
from time import perf_counter
from typing import Any, NoReturn, Protocol

from nokv._ext.rpc.http2 import RequestQueue
from nokv.rpc.http2.connection import Connection
from nokv.rpc.http2.core import Headers, Stream, encode_headers
from nokv.rpc.http2.metadata import Metadata, list_bytes, status_headers, to_headers
from nokv.rpc.http2.status import StatusCode
from nokv.rpc.latencies import request_ended

logger = logging.getLogger("nokv.rpc")

_OPENING: Headers = [(":status", "200"), ("content-type", "application/grpc")]
_ENCODED_OPENING = encode_headers(_OPENING)
_OPENING_BYTES = list_bytes(_OPENING)
_ENCODED_OK = encode_headers([("grpc-status", "0")])
_AUTH_CONTEXT_KEYS = {"commonName": "x509_common_name", "organizationalUnitName": "x509_organizational_unit"}


def _identity(message: Any) -> Any:
    """The serializer and deserializer of a method whose messages are bytes."""
    return message


class _Abort(Exception):
    """Ends the service's coroutine, and the call with this status."""

    def __init__(self, code: StatusCode, details: str, metadata: Metadata) -> None:
        super().__init__(details)
        self.code = code
        self.details = details
        self.metadata = metadata


@dataclass(frozen=True, slots=True)
class Method:
    """A registered method: the service's function, the kind of its call, and the codecs of its messages."""

    behavior: Callable[[Any, Any], Any]
    request_streaming: bool
    response_streaming: bool
    deserialize: Callable[[bytes], Any] | None
    serialize: Callable[[Any], bytes] | None

    @classmethod
    def of_handler(cls, handler: Any) -> Method:
        """Convert a grpcio method handler."""
        return cls(
            handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream,
            handler.request_streaming,
            handler.response_streaming,
            handler.request_deserializer,
            handler.response_serializer,
        )


class CallOwner(Protocol):
    """The server that keeps track of a call."""

    def ended(self, call: Call) -> None: ...


class Call:
    """The base class for the handler of an incoming call. It is used directly for a call that is refused."""

    _opened = False  # True once the headers of the response have been sent

    def __init__(self, server: CallOwner, conn: Connection, stream: Stream, metadata: Metadata) -> None:
        self.over = False
        """True once the call has been answered or the client has gone."""
        self._server = server
        self._conn = conn
        self._stream = stream
        self._metadata = metadata

    @property
    def connection(self) -> Connection:
        return self._conn

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    def peer_certificate(self) -> dict[str, Any]:
        """Return the client's certificate in the `ssl` module's format, or an empty dict without TLS."""
        return self._conn.peer_certificate

    def peer(self) -> str:
        return self._conn.peer

    def auth_context(self) -> dict[str, list[bytes]]:
        """Return the common name and organizational units of the client's certificate, in grpcio's format."""
        context: dict[str, list[bytes]] = {}
        for attributes in self._conn.peer_certificate.get("subject", ()):
            for key, value in attributes:
                if key in _AUTH_CONTEXT_KEYS:
                    context.setdefault(_AUTH_CONTEXT_KEYS[key], []).append(value.encode())
        return context

    def fail(self, code: StatusCode, details: str, metadata: Metadata = ()) -> None:
        """End the call with this status, unless it has already ended."""
        if self.over:
            return
        self.over = True
        try:
            trailers = status_headers(code, details, metadata, self._conn.core.header_bytes_max - _OPENING_BYTES)
        except ValueError as error:
            trailers = status_headers(StatusCode.INTERNAL, str(error))
        headers = trailers if self._opened else _OPENING + trailers  # the latter is gRPC's "Trailers-Only" response
        self._conn.core.send_headers(self._stream, encode_headers(headers), last=True)
        self._conn.flush_soon()

    def abandon(self, code: StatusCode, details: str) -> None:
        """End the call with this status, and stop the service's work on it."""
        self.fail(code, details)

    def on_headers(self, headers: Headers) -> None:
        """Do nothing, because a client sends no trailers."""

    def on_message(self, message: bytes) -> None: ...

    def on_end(self) -> None: ...

    def on_drained(self) -> None: ...

    def on_oversize(self, size: int) -> None:
        limit = self._stream.message_bytes_max
        self.abandon(StatusCode.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size} vs. {limit})")

    def on_failure(self, code: int, why: str) -> None:
        self.over = True


class UnaryCall(Call):
    """A unary call that is served without a task. The handler must call `answer` or `fail`, now or later."""

    handler: Callable[[bytes, UnaryCall], None]
    path: str
    left_s: float | None = None
    """The client's timeout. A timer is started only if the handler does not answer immediately."""
    on_gone: Callable[[], object] | None = None
    """Called if the client cancels, disconnects or reaches its deadline before the response."""
    _request: bytes | None = None
    _began_s = 0.0  # when the handler was called; 0 before that, and once the latency has been recorded
    _sent: asyncio.Event | None = None
    _timer: asyncio.TimerHandle | None = None

    def answer(self, message: bytes) -> None:
        """Send the response, unless the call has ended. The responses of one loop iteration share one write."""
        if not self.over:
            self._conn.core.answer(self._stream, _ENCODED_OPENING, message, _ENCODED_OK)
            self.over = True
            if self._conn.core.streams:
                self._conn.flush_soon()
            else:  # No other call is open, so there is nothing to batch with.
                self._conn.flush()
            self._ended()

    async def sent(self) -> None:
        """Wait until flow control holds back no part of the response, or the client has gone."""
        if self._stream.pending:
            self._sent = asyncio.Event()
            await self._sent.wait()

    def on_drained(self) -> None:
        if self._sent is not None:
            self._sent.set()

    def _ended(self) -> None:
        """Record the latency, and release the timer and the server's reference. Calling it again is harmless."""
        self.on_gone = None
        if self._began_s:
            request_ended(self.path, self._began_s)
            self._began_s = 0.0
        if self._timer is not None:
            self._timer.cancel()
        self._server.ended(self)

    def abandon(self, code: StatusCode, details: str) -> None:
        on_gone = self.on_gone
        self.fail(code, details)
        if on_gone is not None:
            on_gone()

    def fail(self, code: StatusCode, details: str, metadata: Metadata = ()) -> None:
        super().fail(code, details, metadata)
        self._ended()

    def on_message(self, message: bytes) -> None:
        if self._request is not None:
            self.fail(StatusCode.INTERNAL, "the method takes only one request")
        self._request = message
        self._conn.core.consumed(self._stream, len(message))

    def on_end(self) -> None:
        """Run the handler, because the request is complete."""
        if self.over:
            return
        if self._request is None:
            self.fail(StatusCode.INTERNAL, "the request is missing")
            return
        self._began_s = perf_counter()
        try:
            self.handler(self._request, self)
        except Exception as error:
            logger.exception("a request failed")
            self.fail(StatusCode.UNKNOWN, f"{type(error).__name__}: {error}")
        if self.left_s is not None and not self.over:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(
                self.left_s, self.abandon, StatusCode.DEADLINE_EXCEEDED, "the deadline passed"
            )

    def on_failure(self, code: int, why: str) -> None:
        self.over = True  # The stream is gone, so `abandon` must send nothing.
        self.abandon(StatusCode.CANCELLED, why)
        self.on_drained()


class _Requests:
    """The async iterator over a call's requests. The service may read it from any task."""

    def __init__(self, call: TaskCall, deserialize: Callable[[bytes], Any]) -> None:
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
        except Exception as error:  # A deserializer may raise anything.
            raise _Abort(StatusCode.INTERNAL, f"the request cannot be read: {error}", ()) from None


class TaskCall(Call):
    """A call that is served by its own task. It is also the context object that the service receives."""

    user_agent = ""

    def __init__(self, server: CallOwner, conn: Connection, stream: Stream, metadata: Metadata) -> None:
        super().__init__(server, conn, stream, metadata)
        self._core = conn.core
        self._requests = RequestQueue(conn.core, stream)
        self.on_message = self._requests.add  # type: ignore[method-assign]  # so a message runs no Python code here
        self._requests_ended = False  # True once the client has ended its side
        self._drained: asyncio.Future[None] | None = None
        self._trailers: Metadata = ()
        self._deadline: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    def begin(self, method: Method, path: str, timeout_s: float | None) -> None:
        """Start the task that serves the call, and the timer for the client's timeout."""
        loop = asyncio.get_running_loop()
        if timeout_s is not None:
            self._deadline = loop.time() + timeout_s
            self._timer = loop.call_later(timeout_s, self.abandon, StatusCode.DEADLINE_EXCEEDED, "the deadline passed")
        self._task = loop.create_task(self._serve(method, path))
        self._task.add_done_callback(lambda _: self._server.ended(self))

    # -- running the service -------------------------------------------------------------------------------------------
    async def _serve(self, method: Method, path: str) -> None:
        """Run the service, and end the call with the status that its result or its exception stands for."""
        code, details, trailers = StatusCode.OK, "", self._trailers
        began_s = perf_counter()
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
        self._requests.bypass(None, None, None)  # Its reference to this call would form a cycle.
        self._finish(code, details, trailers)
        if not (method.request_streaming or method.response_streaming):
            request_ended(path, began_s)

    async def _answer(self, method: Method) -> None:
        """Call the service's function with the requests, and send its responses."""
        self._deserialize = method.deserialize or _identity
        requests: Any = _Requests(self, self._deserialize)
        if not method.request_streaming:
            requests = await anext(requests, None)
            if requests is None:
                raise _Abort(StatusCode.INTERNAL, "the request is missing", ())
        self._serializer = method.serialize or _identity
        if method.response_streaming:
            answers = method.behavior(requests, self)
            if not hasattr(answers, "__aiter__"):  # It is no generator, and calls `write` itself.
                await answers
                return
            async with contextlib.aclosing(answers):
                async for answer in answers:
                    await self.write(answer)
            return
        answer = await method.behavior(requests, self)
        if not self.over:
            self._open()
            self._core.send_message(self._stream, self._serializer(answer))

    async def next_request(self) -> bytes | None:
        """Return the next request, or None after the last."""
        while not self._requests.messages:
            if self._requests_ended:
                return None
            self._requests.waiter = asyncio.get_running_loop().create_future()
            await self._requests.waiter
        data = self._requests.messages.popleft()
        self._core.consumed(self._stream, len(data))
        self._conn.flush()
        return data

    def _open(self) -> None:
        """Send the headers of the response, unless they have been sent."""
        if not self._opened:
            self._opened = True
            self._core.send_headers(self._stream, _ENCODED_OPENING)

    def _finish(self, code: StatusCode, details: str, metadata: Metadata = ()) -> None:
        """Send the final status of the call."""
        if self._timer is not None:
            self._timer.cancel()
        if self.over:
            return
        if code is StatusCode.OK and not details and not metadata:
            self.over = True
            self._open()
            self._core.send_headers(self._stream, _ENCODED_OK, last=True)
        else:
            self.fail(code, details, metadata)
        self._conn.flush()

    def abandon(self, code: StatusCode, details: str) -> None:
        self._finish(code, details)
        if self._task is not None:
            self._task.cancel()

    # -- stream callbacks ----------------------------------------------------------------------------------------------
    def _take_failed(self, error: Exception) -> None:
        logger.error("a request failed", exc_info=error)
        self.abandon(StatusCode.UNKNOWN, f"{type(error).__name__}: {error}")

    def on_end(self) -> None:
        self._requests_ended = True
        self._requests.wake()

    def on_drained(self) -> None:
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)

    def on_failure(self, code: int, why: str) -> None:
        self.over = True
        if self._timer is not None:
            self._timer.cancel()
        if self._task is not None:
            self._task.cancel()

    # -- the service's context -----------------------------------------------------------------------------------------
    async def write(self, message: Any) -> None:
        """Send a message, and wait until the connection can take more."""
        if self.over:
            raise asyncio.CancelledError
        self._open()
        sent = self._core.send_message(self._stream, self._serializer(message))
        self._conn.flush()
        if not sent:
            self._drained = asyncio.get_running_loop().create_future()
            await self._drained
        if self._conn.pump.full:
            await self._conn.room()

    def write_now(self, message: Any, soon: bool = False) -> bool:
        """Send a message if that needs no waiting, and otherwise return False without sending.

        With `soon`, the messages of one loop iteration share one write.
        """
        conn = self._conn
        if self.over or conn.pump.full or self._stream.pending:
            return False
        if not self._opened:
            self._open()
        self._core.send_message(self._stream, message if self._serializer is _identity else self._serializer(message))
        if not soon:
            conn.flush()
        elif not conn.flush_planned:
            conn.flush_soon()
        return True

    async def send_initial_metadata(self, metadata: Any) -> None:
        if not self._opened and not self.over:
            self._opened = True
            self._core.send_headers(self._stream, encode_headers([*_OPENING, *to_headers(metadata)]))
            self._conn.flush()

    def set_trailing_metadata(self, metadata: Any) -> None:
        self._trailers = tuple(metadata)

    async def abort(self, code: StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        raise _Abort(code, details, tuple(trailing_metadata))

    def time_remaining(self) -> float | None:
        return None if self._deadline is None else max(0.0, self._deadline - asyncio.get_running_loop().time())

    def take_directly(self, take: Callable[[Any], bool]) -> None:
        """While the service waits for a request, pass incoming ones straight to `take`.

        If `take` returns False, the service receives that request as usual.
        """
        self._requests.bypass(take, self._deserialize, self._take_failed)
