"""One streaming gRPC call on its own blocking socket, for callers without an event loop.

Use it from one thread at a time; only `hang_up` may be called concurrently. An error or interrupt may leave a message
half sent or half read, so the caller must then close the stream. Anything already sent may have arrived.
"""

import select
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from nokv.env.descriptors import fill_standard_descriptors
from nokv.rpc.http2.core import Core, ErrorCode, Headers, encode_headers
from nokv.rpc.http2.keepalive import CHECK_S, is_unreachable, watch
from nokv.rpc.http2.metadata import (
    WINDOW_BITS,
    Metadata,
    from_headers,
    opening,
    status_of,
    status_of_other_answer,
    to_headers,
)
from nokv.rpc.http2.status import UNPROCESSED

READ_BYTES = 96 << 10
"""The buffer size of one read. From 128 KiB on, malloc would map and unmap memory for each read."""
SLICE_S = CHECK_S / 2
"""A longer wait for an answer is interrupted this often, to check that the other machine is still there."""
TIMEOUT_S_MIN = 0.001
"""The shortest timeout of a socket. One of 0 would make it non-blocking, and a negative one is refused."""
_WOULD_BLOCK = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class StreamBroken(Exception):
    """The call has ended. `trailers` are the server's, if it ended the call properly.

    `unprocessed` has the same meaning as in `RpcError`.
    """

    def __init__(self, why: str, trailers: Metadata = (), *, unprocessed: bool = False) -> None:
        super().__init__(why)
        self.unprocessed = unprocessed or UNPROCESSED in trailers
        self.trailers = trailers


class BlockingStream:
    """Connects and starts the call `path`. Raises OSError, TimeoutError or StreamBroken if that fails."""

    def __init__(
        self,
        address: tuple[str, int],
        path: str,
        metadata: Any = None,
        *,
        message_bytes_max: int,
        context: Callable[[], ssl.SSLContext] | None = None,
        timeout_s: float,
    ) -> None:
        headers = opening(address, path, secure=context is not None) + encode_headers(to_headers(metadata))
        host, _port = address
        deadline = time.monotonic() + timeout_s
        fill_standard_descriptors()

        # Try each address of the host in turn, with a fresh state. Only the last failure is raised.
        sockaddrs = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)
        for tried, (family, _, _, _, sockaddr) in enumerate(sockaddrs, 1):
            now = time.monotonic()
            # A dead address must leave time for the others.
            share_s = max(deadline - now, TIMEOUT_S_MIN) / (len(sockaddrs) - tried + 1)
            self._answers: deque[bytes] = deque()
            self._broken: StreamBroken | None = None  # why the call has ended, once it has
            self._answered = False  # True once the server has sent headers
            self._write_failed = False  # True once the socket takes no more; it is then only read
            self._core = Core(None, message_bytes_max=message_bytes_max)  # None: a client accepts no streams.
            try:
                self._socket = socket.socket(family)
                self._connect(sockaddr, host, context, headers, now + share_s)
                return
            except OSError, StreamBroken:
                if tried == len(sockaddrs):
                    raise

    def _connect(
        self, sockaddr: Any, name: str, context: Callable[[], ssl.SSLContext] | None, headers: bytes, deadline: float
    ) -> None:
        """Connect to one address, begin the call, and wait for the server's SETTINGS. `name` is checked by TLS."""
        try:
            self._socket.settimeout(max(deadline - time.monotonic(), TIMEOUT_S_MIN))
            self._socket.connect(sockaddr)
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            watch(self._socket)
            if context is not None:
                self._socket = context().wrap_socket(self._socket, server_hostname=name)
            self._socket.setblocking(False)  # With a timeout, Python would poll before each read and write.
            self._readable = select.poll()
            self._readable.register(self._socket, select.POLLIN)
            self._stream = self._core.begin(self, headers)
            self._write(self._core.take(), deadline)
            while not self._core.settings_received:
                self._read(deadline)
        except BaseException:
            self._socket.close()
            raise

    def send(self, message: bytes, deadline: float) -> None:
        """Send a message. `deadline` is a value of `time.monotonic`."""
        sent = self._core.send_message(self._stream, message)
        self._write(self._core.take(), deadline)
        while not sent:  # Flow control holds the rest back, until the server opens its window.
            self._read(deadline)
            sent = not self._stream.pending

    def receive(self, deadline: float) -> bytes:
        """Return the next message. Raises TimeoutError if none arrives by `deadline`."""
        while not self._answers:
            self._read(deadline)
        message = self._answers.popleft()
        self._core.consumed(self._stream, len(message))
        return message

    def is_usable(self) -> bool:
        """Return True if the stream is still usable, after processing any pending input such as a GOAWAY."""
        if not self._readable.poll(0):  # TLS buffers nothing either, because a read takes a whole record.
            return self._broken is None and not self._core.closing
        try:
            while True:
                self._process(self._socket.recv(READ_BYTES), time.monotonic())
        except _WOULD_BLOCK:
            return self._broken is None and not self._core.closing
        except OSError, StreamBroken:
            return False

    def hang_up(self) -> None:
        """Wake the thread that is waiting for a response. That thread then closes the stream."""
        try:
            self._socket.shutdown(socket.SHUT_RDWR)
        except OSError:
            return  # The socket is already closed.

    def close(self) -> None:
        self._socket.close()

    def _read(self, deadline: float) -> None:
        """Wait for one slice of time, and process the input that arrives. The caller repeats this."""
        if self._broken is not None:
            raise self._broken
        left = deadline - time.monotonic()
        if left <= 0:
            raise TimeoutError("no answer")
        if not self._readable.poll(1000 * (left if left < SLICE_S else SLICE_S)):
            if is_unreachable(self._socket):
                raise StreamBroken("the other machine acknowledges nothing")
            return  # The caller retries until the deadline.
        try:
            data = self._socket.recv(READ_BYTES)
        except _WOULD_BLOCK:  # Only a part of a TLS record has arrived, or a record without data.
            return
        self._process(data, deadline)

    def _process(self, data: bytes, deadline: float) -> None:
        """Give received bytes to HTTP/2, and send what it replies. Empty `data` means that the server has closed."""
        if not data:
            self._core.lost("the other side closed the connection")
            raise self._broken or StreamBroken("the connection was closed")
        self._core.receive(data)
        if out := self._core.take():
            self._write(out, deadline)

    def _write(self, out: bytes, deadline: float) -> None:
        """Send all of `out`. This blocks only if the socket cannot take it at once."""
        if not out or self._write_failed:
            return
        try:
            try:
                sent = self._socket.send(out)
            except _WOULD_BLOCK:
                sent = 0
            if sent < len(out):
                self._socket.settimeout(max(deadline - time.monotonic(), TIMEOUT_S_MIN))
                try:
                    self._socket.sendall(memoryview(out)[sent:])
                finally:
                    self._socket.setblocking(False)
        except ConnectionError, ssl.SSLEOFError:
            # The server may have answered before it closed. Reads return that, and then fail.
            self._write_failed = True

    # -- stream callbacks ----------------------------------------------------------------------------------------------
    def on_headers(self, headers: Headers) -> None:
        status = status_of(headers)
        if status is None and not self._answered:
            status = status_of_other_answer(headers)
            self._stream.window_bits = WINDOW_BITS.get(dict(headers).get("grpc-encoding", ""), 0)
        self._answered = True
        if status is not None:
            code, details = status
            _, name = code.value
            self._broken = StreamBroken(f"{name}: {details}" if details else name, from_headers(headers))

    def on_message(self, message: bytes) -> None:
        self._answers.append(message)

    def on_end(self) -> None:
        self._broken = self._broken or StreamBroken("the call ended")

    def on_oversize(self, size: int) -> None:
        self._broken = StreamBroken(f"an answer of {size:,} bytes")
        self._core.reset(self._stream, ErrorCode.CANCEL)

    def on_drained(self) -> None:
        """Do nothing, because `send` polls for pending data."""

    def on_failure(self, code: int, why: str) -> None:
        was_refused = code == ErrorCode.REFUSED_STREAM and not self._answered
        self._broken = self._broken or StreamBroken(why, unprocessed=was_refused)
