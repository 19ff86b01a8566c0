"""Serves ordinary HTTP requests on a gRPC port, over HTTP/1.1 (parsed by h11) and HTTP/2.

A server with a `Site` recognizes the version by the first bytes of a connection. Each request runs `respond(request)`
in a task, which is cancelled if the client disconnects.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

import h11

from nokv.rpc.http2.connection import Connection
from nokv.rpc.http2.core import ErrorCode, Headers, Stream, encode_headers

logger = logging.getLogger("nokv.rpc")

HEAD_BYTES_MAX = 16 << 10
REQUEST_S = 300.0
"""An HTTP/1.1 connection is closed if its next request is not complete in this time."""
UNPARSED_EXTRA_BYTES = 1 << 20
"""A client that keeps sending during a response is cut off when this much more than the largest body is unread."""
DISCARD_S = 5.0
"""The time that a client gets to finish sending after a refusal. Closing earlier could discard the response."""


@dataclass(frozen=True, slots=True)
class Request:
    method: str
    target: str
    headers: dict[str, str]
    """The names are in lower case."""
    body: bytes
    certificate: dict[str, Any]
    peer: str = ""


@dataclass(frozen=True, slots=True)
class Response:
    status: int
    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    more: AsyncGenerator[bytes] | None = None
    """The remaining pieces of a body of unknown length."""

    @classmethod
    def of_status(cls, status: int) -> Response:
        return cls(status, f"{HTTPStatus(status).phrase}\n".encode())

    def headers(self) -> Headers:
        length = [("content-length", str(len(self.body)))] if self.more is None else []
        return [("content-type", self.content_type), ("x-content-type-options", "nosniff"), *length]

    async def write_body(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        """Pass the whole body to `write`, piece by piece."""
        if self.more is None:
            await write(self.body)
            return
        async with contextlib.aclosing(self.more):
            await write(self.body)
            async for piece in self.more:
                await write(piece)


class Site:
    """The HTTP application of a server. Assign it to `Server.site`."""

    def __init__(self, respond: Callable[[Request], Awaitable[Response]], *, body_bytes_max: int) -> None:
        self.body_bytes_max = body_bytes_max
        self._respond = respond
        self._tasks: set[asyncio.Task[None]] = set()

    def http1(self, conn: Connection, *, busy: bool = False) -> asyncio.Protocol:
        """Return the protocol for an HTTP/1.1 connection. With `busy`, it responds with 503 and closes."""
        return _Http1(self, conn, busy=busy)

    def http2(self, conn: Connection, stream: Stream, headers: Headers) -> _Http2:
        return _Http2(self, conn, stream, headers)

    async def respond(self, request: Request) -> Response:
        try:
            return await self._respond(request)
        except Exception:
            logger.exception("%s %r failed", request.method, request.target)
            return Response.of_status(500)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run `work` in a task for which `stopped` waits."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def stopped(self) -> None:
        """Wait for the request tasks to end. Call this after closing the connections."""
        if self._tasks:
            await asyncio.wait(self._tasks)


class _Http1(asyncio.Protocol):
    """Serves the requests of one HTTP/1.1 connection in sequence."""

    def __init__(self, site: Site, conn: Connection, *, busy: bool) -> None:
        self._site = site
        self._busy = busy
        self._conn = conn
        self._parser = h11.Connection(h11.SERVER, HEAD_BYTES_MAX)
        self._arrived = asyncio.Event()
        self._unparsed = 0  # the bytes that have arrived since the parser last ran out of data
        self._refused = False  # True after a refusal; further input is then discarded
        self._task = site.spawn(self._serve())

    def data_received(self, data: bytes) -> None:
        if self._refused or not data:
            return
        self._unparsed += len(data)
        if self._unparsed > self._site.body_bytes_max + UNPARSED_EXTRA_BYTES:
            self._conn.abort()
            return
        self._parser.receive_data(data)
        self._arrived.set()

    def connection_lost(self, error: Exception | None) -> None:
        self._task.cancel()

    async def _serve(self) -> None:
        """Answer requests until the connection cannot be reused, a request is refused, or none arrives in time."""
        try:
            while True:
                async with asyncio.timeout(REQUEST_S):
                    request = await self._request()
                await self._send(await self._site.respond(request), with_body=request.method != "HEAD")
                if self._parser.our_state is not h11.DONE or self._parser.their_state is not h11.DONE:
                    return  # One side does not keep the connection alive.
                self._parser.start_next_cycle()
                await asyncio.sleep(0)  # Let other connections run between pipelined requests.
        except h11.RemoteProtocolError as error:
            self._refused = True
            await self._send(Response(error.error_status_hint, b""), with_body=False)
            await asyncio.sleep(DISCARD_S)
        except TimeoutError:
            logger.debug("%s sent no request in time", self._conn.peer)
        finally:
            self._conn.hang_up()

    async def _event(self) -> Any:
        """Return the parser's next event, after waiting for data if necessary."""
        while (event := self._parser.next_event()) is h11.NEED_DATA:
            self._unparsed = 0
            self._arrived.clear()
            await self._arrived.wait()
        return event

    async def _request(self) -> Request:
        """Read one whole request. Raise RemoteProtocolError, with a status, to refuse it."""
        head = await self._event()
        if len(head.target) + sum(len(name) + len(value) for name, value in head.headers) > HEAD_BYTES_MAX:
            raise h11.RemoteProtocolError("the headers are too long", 431)
        if self._busy:
            raise h11.RemoteProtocolError("too many connections", 503)
        headers = {name.decode(): value.decode("latin-1") for name, value in head.headers}
        # Unlike `int`, `float` takes any number of digits.
        self._check_size(float(headers.get("content-length", 0)))
        if self._parser.they_are_waiting_for_100_continue:
            self._conn.write(self._parser.send(h11.InformationalResponse(status_code=100, headers=[])))

        body = bytearray()
        while isinstance(event := await self._event(), h11.Data):
            body += event.data
            self._check_size(len(body))
        method, target = head.method.decode(), head.target.decode()
        return Request(method, target, headers, bytes(body), self._conn.peer_certificate, self._conn.peer)

    def _check_size(self, size: float) -> None:
        if size > self._site.body_bytes_max:
            raise h11.RemoteProtocolError("the body is too long", 413)

    async def _send(self, response: Response, *, with_body: bool) -> None:
        """Send a response. Its head shares one write with the first piece of its body."""
        headers = response.headers() + ([("connection", "close")] if self._refused else [])
        reason = HTTPStatus(response.status).phrase
        head = self._parser.send(h11.Response(status_code=response.status, headers=headers, reason=reason))

        async def write(piece: bytes) -> None:
            nonlocal head
            self._conn.write(head + (self._parser.send(h11.Data(piece)) if with_body and piece else b""))
            head = b""
            await self._conn.room()

        await response.write_body(write)
        self._conn.write(self._parser.send(h11.EndOfMessage()))


class _Http2:
    """Serves one HTTP/2 request."""

    def __init__(self, site: Site, conn: Connection, stream: Stream, headers: Headers) -> None:
        stream.plain = True
        self._site = site
        self._conn = conn
        self._stream = stream
        self._headers = dict(headers)
        self._body = bytearray()
        self._drained = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        length = self._headers.get("content-length", "")
        # A slightly oversized body is read first, because curl 7 drops a response that interrupts its upload.
        if length.isascii() and length.isdigit() and float(length) > 2 * site.body_bytes_max:
            self.on_oversize(size=0)  # The size is not used.

    def on_headers(self, headers: Headers) -> None:
        """Ignore the request's trailers."""

    def on_message(self, message: bytes) -> None:
        self._conn.core.consumed(self._stream, len(message))
        self._body += message
        if len(self._body) > self._site.body_bytes_max:
            self.on_oversize(len(self._body))

    def on_oversize(self, size: int) -> None:
        self._conn.core.send_headers(self._stream, encode_headers([(":status", "413")]), last=True)

    def on_end(self) -> None:
        self._task = self._site.spawn(self._serve())

    def on_drained(self) -> None:
        self._drained.set()

    def on_failure(self, code: int, why: str) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _serve(self) -> None:
        core, fields = self._conn.core, self._headers
        method, target = fields.get(":method", ""), fields.get(":path", "")
        try:
            request = Request(method, target, fields, bytes(self._body), self._conn.peer_certificate, self._conn.peer)
            response = await self._site.respond(request)
            core.send_headers(self._stream, encode_headers([(":status", str(response.status)), *response.headers()]))
            if method != "HEAD":
                await response.write_body(self._write)
            core.end(self._stream)
        finally:
            core.reset(self._stream, ErrorCode.INTERNAL_ERROR)  # This does nothing if the response is complete.
            self._conn.flush()

    async def _write(self, piece: bytes) -> None:
        self._drained.clear()
        sent = self._conn.core.send_message(self._stream, piece)
        self._conn.flush()
        if not sent:
            await self._drained.wait()
