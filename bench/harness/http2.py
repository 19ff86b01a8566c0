"""A load generator with little CPU overhead that makes unary gRPC calls over one bare HTTP/2 connection.

A Python gRPC client spends more CPU time on a call than etcd spends on the response, so a benchmark with it would
measure the client. This one encodes its header block once, passes each response to a callback, and writes all calls of
one loop iteration with one system call. It is suitable only for benchmarks on loopback: it has no flow control
for large messages, and it reports a failed call only as a missing message.
"""

import asyncio
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable

Answer = Callable[[bytes | None], None]
"""Called with the response message, or with None if the call failed."""

DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW = 0, 1, 3, 4, 6, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
FRAME_BYTES, STREAM_WINDOW_BYTES = 16384, 65535
WINDOW_BYTES = 1 << 30
WINDOW_REFILL = 1 << 24
_HEAD = struct.Struct(">HBBBI")


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    size = len(payload)
    return _HEAD.pack(size >> 8, size & 255, kind, flags, stream) + payload


def _text(value: bytes) -> bytes:
    assert len(value) < 127
    return bytes([len(value)]) + value


def _hello() -> bytes:
    settings = struct.pack(">HIHI", 2, 0, 4, WINDOW_BYTES)  # no server push, and a window larger than any response
    window = _frame(WINDOW, 0, 0, struct.pack(">I", WINDOW_BYTES))
    return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(SETTINGS, 0, 0, settings) + window


class _Calls:
    """The frames of one HTTP/2 connection that carries any number of concurrent calls. A subclass sends them."""

    def __init__(self, authority: str) -> None:
        self.address = authority
        self._answers: dict[int, Answer] = {}
        self._bodies: dict[int, list[bytes]] = {}
        self._headers: dict[str, bytes] = {}
        self._stream = -1
        self._waiting: deque[tuple[int, bytes]] = deque()
        self._out: list[bytes] = []
        self._rest = b""
        self._window = 65535
        self._received = 0

    def _flush_soon(self) -> None:
        raise NotImplementedError

    def _header_block(self, path: str) -> bytes:
        """Return the header block for `path`. It uses only unindexed literals, so it is the same for every call."""
        block = self._headers.get(path)
        if block is None:
            block = self._headers[path] = (
                b"\x83\x86"  # :method POST, :scheme http
                + (b"\x04" + _text(path.encode()))
                + (b"\x01" + _text(self.address.encode()))
                + (b"\x0f\x10" + _text(b"application/grpc"))
                + (b"\x00" + _text(b"te") + _text(b"trailers"))
            )
        return block

    def call(self, path: str, message: bytes, answer: Answer) -> None:
        self._stream += 2
        self._answers[self._stream] = answer
        body = b"\0" + len(message).to_bytes(4, "big") + message
        assert len(body) <= STREAM_WINDOW_BYTES, "this load sends small messages"
        frames, size = _frame(HEADERS, END_HEADERS, self._stream, self._header_block(path)), len(body)
        while len(body) > FRAME_BYTES:
            frames, body = frames + _frame(DATA, 0, self._stream, body[:FRAME_BYTES]), body[FRAME_BYTES:]
        self._waiting.append((size, frames + _frame(DATA, END_STREAM, self._stream, body)))
        self._send_waiting()

    def _send_waiting(self) -> None:
        """Send as many waiting calls as the server has room for."""
        while self._waiting and self._waiting[0][0] <= self._window:
            size, frames = self._waiting.popleft()
            self._window -= size
            self._out.append(frames)
        if self._out:
            self._flush_soon()

    def data_received(self, data: bytes) -> None:
        if self._rest:
            data = self._rest + data
        at, size = 0, len(data)
        self._received += size
        while size - at >= 9:
            high, low, kind, flags, stream = _HEAD.unpack_from(data, at)
            end = at + 9 + (high << 8 | low)
            if end > size:
                break
            self._take(kind, flags, stream, data[at + 9 : end])
            at = end
        self._rest = data[at:]
        if self._received > WINDOW_REFILL:
            self._out.append(_frame(WINDOW, 0, 0, struct.pack(">I", self._received)))
            self._received = 0
        if self._out:
            self._flush_soon()

    def _take(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == DATA:
            self._bodies.setdefault(stream, []).append(payload)
        elif kind == WINDOW and stream == 0:
            self._window += int.from_bytes(payload, "big")
            self._send_waiting()
        elif kind == SETTINGS and not flags & ACK:
            self._out.append(_frame(SETTINGS, ACK, 0, b""))
        elif kind == PING and not flags & ACK:
            self._out.append(_frame(PING, ACK, 0, payload))
        elif kind == GOAWAY:
            raise ConnectionError(f"the server ends the connection: {payload[8:]!r}")
        if kind == RESET or (kind in (DATA, HEADERS) and flags & END_STREAM):
            answer = self._answers.pop(stream, None)
            body = self._bodies.pop(stream, None)
            if answer is not None:
                answer(b"".join(body)[5:] if body is not None and kind != RESET else None)


class Connection(_Calls, asyncio.Protocol):
    """A connection on an event loop."""

    def __init__(self, authority: str) -> None:
        super().__init__(authority)
        self._loop = asyncio.get_running_loop()
        self._flushing = False
        self._transport: asyncio.WriteTransport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.WriteTransport)
        self._transport = transport
        transport.set_write_buffer_limits(high=64 << 20)
        transport.write(_hello())

    def connection_lost(self, error: Exception | None) -> None:
        answers, self._answers = self._answers, {}
        for answer in answers.values():
            answer(None)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    def _flush_soon(self) -> None:
        if not self._flushing:
            self._flushing = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        assert self._transport is not None
        self._transport.write(b"".join(self._out))
        self._out.clear()


class BlockingConnection(_Calls):
    """A connection without an event loop. Its calls are sent and answered during `wait`."""

    def __init__(self, address: str, timeout_s: float, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(address)
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout_s)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self._socket = tls.wrap_socket(self._socket, server_hostname=host)
        self._socket.sendall(_hello())

    def _flush_soon(self) -> None:
        """Leave the frames to `wait`, which sends them before it blocks."""

    def wait(self) -> None:
        """Return when every call is answered, including those that the callbacks have made."""
        while True:
            if self._out:
                self._socket.sendall(b"".join(self._out))
                self._out.clear()
            if not self._answers:
                return
            data = self._socket.recv(1 << 16)
            if not data:
                raise ConnectionError("the server closed the connection")
            self.data_received(data)

    def close(self) -> None:
        self._socket.close()


async def connect(address: str, tls: ssl.SSLContext | None = None) -> Connection:
    host, _, port = address.rpartition(":")
    loop = asyncio.get_running_loop()
    _, connection = await loop.create_connection(lambda: Connection(address), host, int(port), ssl=tls)
    return connection
