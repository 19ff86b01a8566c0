"""The server's half of a call: a task for each call (`TaskCall`), or one callback for each request (`UnaryCall`).

What goes wrong in a service is UNKNOWN for the caller and a line in the log.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from time import perf_counter
from typing import TYPE_CHECKING, Any, NoReturn

from nokv.rpc.http2.core import Headers, Stream, encode_headers
from nokv.rpc.http2.metadata import Metadata, list_bytes, status_headers, to_headers
from nokv.rpc.http2.status import StatusCode
from nokv.rpc.http2.wire import Wire
from nokv.rpc.latencies import request_ended

if TYPE_CHECKING:
    from nokv.rpc.http2.server import Server

__all__ = ["Call", "Method", "TaskCall", "UnaryCall"]

logger = logging.getLogger("nokv.rpc")

_OPENING: Headers = [(":status", "200"), ("content-type", "application/grpc")]
_ANSWER = encode_headers(_OPENING)
_OPENING_BYTES = list_bytes(_OPENING)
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


@dataclass(frozen=True, slots=True)
class Method:
    behavior: Callable[[Any, Any], Any]
    request_streaming: bool
    response_streaming: bool
    deserialize: Callable[[bytes], Any] | None
    serialize: Callable[[Any], bytes] | None

    @classmethod
    def of_handler(cls, handler: Any) -> Method:
        """From a method handler of the grpc package."""
        return cls(
            handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream,
            handler.request_streaming,
            handler.response_streaming,
            handler.request_deserializer,
            handler.response_serializer,
        )


class Call:
    """The owner of a stream: who calls, and how the call ends. A call that is refused needs no more than this."""

    _opened = False

    def __init__(self, server: Server, wire: Wire, stream: Stream, metadata: Metadata) -> None:
        self.over = False
        """The caller has gone, or has been answered."""
        self._server = server
        self._wire = wire
        self._stream = stream
        self._metadata = metadata

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    def peer_certificate(self) -> dict[str, Any]:
        """As `ssl` tells it; empty without TLS."""
        return self._wire.peer_certificate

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

    def fail(self, code: StatusCode, details: str, metadata: Metadata = ()) -> None:
        """End the call with this status, unless it is over."""
        if self.over:
            return
        self.over = True
        try:
            last = status_headers(code, details, metadata, self._wire.core.header_bytes_max - _OPENING_BYTES)
        except ValueError as error:
            last = status_headers(StatusCode.INTERNAL, str(error))
        self._wire.core.send_headers(self._stream, encode_headers(last if self._opened else _OPENING + last), last=True)
        self._wire.flush_soon()

    def abandon(self, code: StatusCode, details: str) -> None:
        """Tell the client, and end the service."""
        self.fail(code, details)

    def on_headers(self, headers: Headers) -> None:
        """A client sends no trailers."""

    def on_message(self, message: bytes) -> None: ...

    def on_end(self) -> None: ...

    def on_drained(self) -> None: ...

    def on_oversize(self, size: int) -> None:
        limit = self._stream.message_bytes_max
        self.abandon(StatusCode.RESOURCE_EXHAUSTED, f"grpc: received message larger than max ({size} vs. {limit})")

    def on_failure(self, code: int, why: str) -> None:
        self.over = True


class UnaryCall(Call):
    """One request and one answer, without a task. The handler calls `answer` or `fail`, now or later."""

    handler: Callable[[bytes, UnaryCall], None]
    path: str
    left_s: float | None = None
    """The caller's timeout. A timer runs only if the handler does not answer at once."""
    on_gone: Callable[[], None] | None = None
    """Called if the caller cancels the call, loses its connection or reaches its deadline before the answer."""
    _request: bytes | None = None
    _began_s = 0.0
    _timer: asyncio.TimerHandle | None = None

    def answer(self, message: bytes) -> None:
        """Does nothing if the call is over. The answers of one turn of the loop leave in one write."""
        if not self.over:
            self._wire.core.answer(self._stream, _ANSWER, message, _OK)
            self.over = True
            if self._wire.core.streams:
                self._wire.flush_soon()
            else:  # no other answer could go with it
                self._wire.flush()
            self._ended()

    def _ended(self) -> None:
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
        self._wire.core.consumed(self._stream, len(message))

    def on_end(self) -> None:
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
        self.over = True
        self.abandon(StatusCode.CANCELLED, why)


class _Requests:
    """What a service iterates over. Its own task may do so, or another one."""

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
        except Exception as error:  # whatever a serializer may raise
            raise _Abort(StatusCode.INTERNAL, f"the request cannot be read: {error}", ()) from None


class TaskCall(Call):
    """The task that serves a call, and the context that its service sees."""

    def __init__(self, server: Server, wire: Wire, stream: Stream, metadata: Metadata) -> None:
        super().__init__(server, wire, stream, metadata)
        self._core = wire.core
        self._requests: deque[bytes] = deque()
        self._complete = False  # the client has sent everything
        self._waiter: asyncio.Future[None] | None = None
        self._drained: asyncio.Future[None] | None = None
        self._trailers: Metadata = ()
        self._deadline: float | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None
        self._take: Callable[[Any], bool] | None = None

    def begin(self, method: Method, path: str, timeout_s: float | None) -> None:
        loop = asyncio.get_running_loop()
        if timeout_s is not None:
            self._deadline = loop.time() + timeout_s
            self._timer = loop.call_later(timeout_s, self.abandon, StatusCode.DEADLINE_EXCEEDED, "the deadline passed")
        self._task = loop.create_task(self._serve(method, path))
        self._task.add_done_callback(lambda _: self._server.ended(self))

    # -- the service --------------------------------------------------------------------------------------------------
    async def _serve(self, method: Method, path: str) -> None:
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
        self._finish(code, details, trailers)
        if not (method.request_streaming or method.response_streaming):
            request_ended(path, began_s)

    async def _answer(self, method: Method) -> None:
        self._deserialize = method.deserialize or _same
        requests: Any = _Requests(self, self._deserialize)
        if not method.request_streaming:
            requests = await anext(requests, None)
            if requests is None:
                raise _Abort(StatusCode.INTERNAL, "the request is missing", ())
        self._serializer = method.serialize or _same
        if method.response_streaming:
            answers = method.behavior(requests, self)
            if not hasattr(answers, "__aiter__"):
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
        if self.over:
            return
        if code is StatusCode.OK and not details and not metadata:
            self.over = True
            self._open()
            self._core.send_headers(self._stream, _OK, last=True)
        else:
            self.fail(code, details, metadata)
        self._wire.flush()

    def abandon(self, code: StatusCode, details: str) -> None:
        self._finish(code, details)
        if self._task is not None:
            self._task.cancel()

    # -- the stream ---------------------------------------------------------------------------------------------------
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

    def on_drained(self) -> None:
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)

    def on_failure(self, code: int, why: str) -> None:
        self.over = True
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
        if self.over:
            raise asyncio.CancelledError
        self._open()
        sent = self._core.send_message(self._stream, self._serializer(message))
        self._wire.flush()
        if not sent:
            self._drained = asyncio.get_running_loop().create_future()
            await self._drained
        if self._wire.full:
            await self._wire.room()

    def write_now(self, message: Any, soon: bool = False) -> bool:
        """Send it if that needs no waiting. False: nothing was done. With `soon` the messages of one turn of the loop
        leave in one write."""
        wire = self._wire
        if self.over or wire.full or self._stream.pending:
            return False
        if not self._opened:
            self._open()
        self._core.send_message(self._stream, message if self._serializer is _same else self._serializer(message))
        if not soon:
            wire.flush()
        elif not wire.flush_planned:
            wire.flush_soon()
        return True

    async def send_initial_metadata(self, metadata: Any) -> None:
        if not self._opened and not self.over:
            self._opened = True
            self._core.send_headers(self._stream, encode_headers([*_OPENING, *to_headers(metadata)]))
            self._wire.flush()

    def set_trailing_metadata(self, metadata: Any) -> None:
        self._trailers = tuple(metadata)

    async def abort(self, code: StatusCode, details: str = "", trailing_metadata: Any = ()) -> NoReturn:
        raise _Abort(code, details, tuple(trailing_metadata))

    def time_remaining(self) -> float | None:
        return None if self._deadline is None else max(0.0, self._deadline - asyncio.get_running_loop().time())

    def take_directly(self, take: Callable[[Any], bool]) -> None:
        """Requests go to `take` as they arrive, if the service waits for one. False: the service gets it."""
        self._take = take
