"""A TLS layer between an asyncio socket transport and a `Connection`.

asyncio's own TLS transport supports any protocol, and costs three times as much for a small message. A Connection needs
less, because it consumes input immediately and its output can be written immediately.
"""

import asyncio
import contextlib
import os
import socket
import ssl
import threading
from collections.abc import Awaitable
from typing import Any, BinaryIO, cast

from nokv.rpc.http2.connection import SECURE_LENT, Connection

RECORD_BYTES = 16 << 10
"""The maximum size of a TLS record."""
BULK_BYTES = 120 << 10
"""A lent socket encrypts or decrypts this much at a time. From 128 KiB on, malloc would map memory for each copy."""


async def wait_for_handshake(connecting: Awaitable[tuple[asyncio.Transport, TlsTransport]]) -> None:
    """Wait for the TLS handshake. Raises OSError if either side rejects the other."""
    _, secured = await connecting
    try:
        await secured.ready
    except BaseException:
        secured.abort()
        raise


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """Acts as the socket's protocol and as the transport of `conn`, which is connected after the handshake.

    `server_hostname` is None on the server side.
    """

    def __init__(self, conn: Connection, context: ssl.SSLContext, server_hostname: str | None = None) -> None:
        super().__init__()
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._conn = conn
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        is_server = server_hostname is None
        self._tls = context.wrap_bio(self._incoming, self._outgoing, is_server, server_hostname)
        self._socket: Any = None  # the underlying transport
        self._open = False  # True between the handshake and closing
        self._error: Exception | None = None
        self._lock = threading.Lock()  # guards `_tls` and its buffers after the handshake, for a `LentTls`

    # -- the socket's protocol ----------------------------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = transport
        self._continue_handshake()

    def data_received(self, data: bytes) -> None:
        with self._lock:
            self._incoming.write(data)
        if not self.ready.done():
            self._continue_handshake()
        if self._open:
            self._read()

    def _continue_handshake(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._send()
        except ssl.SSLError as error:
            self._fail(error)
        else:
            self._send()
            self._open = True
            self.ready.set_result(None)
            self._conn.connection_made(self)

    def _read(self) -> None:
        tls, incoming = self._tls, self._incoming
        records: list[bytes] = []
        peer_closed = False
        try:
            with self._lock:
                while incoming.pending and not peer_closed:
                    records.append(tls.read(RECORD_BYTES))
                    peer_closed = not records[-1]
        except ssl.SSLWantReadError:  # The last record is incomplete.
            pass
        except ssl.SSLError as error:
            self._fail(error)
        if records:
            self._conn.data_received(records[0] if len(records) == 1 else b"".join(records))
        if peer_closed:
            self.close()
        if self._outgoing.pending:
            self._send()  # TLS itself has produced a response.

    def connection_lost(self, error: Exception | None) -> None:
        if unread := self._conn.take_unread(error):
            self.data_received(unread)
        self._open = False
        if not self.ready.done():
            self.ready.set_exception(self._error or error or ConnectionResetError("the connection was closed"))
            self.ready.exception()  # Mark it as retrieved, in case the caller has gone.
        elif not self.ready.cancelled() and self.ready.exception() is None:
            self._conn.connection_lost(self._error or error)

    def pause_writing(self) -> None:
        self._conn.pause_writing()

    def resume_writing(self) -> None:
        self._conn.resume_writing()

    def _send(self) -> None:
        with self._lock:
            records = self._outgoing.read()
        self._socket.write(records)

    def _fail(self, error: Exception) -> None:
        """Send the TLS alert and close the connection."""
        self._error = error
        self._open = False
        self._send()
        self._socket.close()

    # -- the connection's transport ------------------------------------------------------------------------------------
    def write(self, data: Any) -> None:
        if self._open:
            with self._lock:
                self._tls.write(data)
                records = self._outgoing.read()
            self._socket.write(records)

    def close(self) -> None:
        """Close the connection after sending any buffered data."""
        if self._open:
            self._open = False
            # `unwrap` asks to read the peer's close_notify, which is not needed.
            with self._lock, contextlib.suppress(ssl.SSLError):
                self._tls.unwrap()
            self._send()
        self._socket.close()

    def abort(self) -> None:
        self._open = False
        self._socket.abort()

    def is_closing(self) -> bool:
        return bool(self._socket.is_closing())

    def pause_reading(self) -> None:
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        self._socket.resume_reading()
        if self._open and self._incoming.pending:  # A `LentTls` has received more than it has decrypted.
            self._read()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "ssl_object":
            return self._tls
        if name == SECURE_LENT:
            return lambda lent: LentTls(lent, self._tls, self._incoming, self._outgoing, self._lock)
        return self._tls.getpeercert() if name == "peercert" else self._socket.get_extra_info(name, default)


class LentTls:
    """A `LentSocket` whose bytes pass through the TLS session of its connection. One thread blocks in its methods.

    The event loop may still write or close meanwhile, so each use of the session holds `lock`.
    """

    def __init__(
        self,
        lent: socket.socket,
        tls: ssl.SSLObject,
        incoming: ssl.MemoryBIO,
        outgoing: ssl.MemoryBIO,
        lock: threading.Lock,
    ) -> None:
        self.shutdown = lent.shutdown
        self._socket = lent
        self._tls = tls
        self._incoming = incoming
        self._outgoing = outgoing
        self._lock = lock
        self._buffer = memoryview(bytearray(BULK_BYTES))

    def sendfile(self, file: BinaryIO, offset: int, count: int, /) -> int:
        sent = 0
        while size := os.preadv(file.fileno(), [self._buffer[: count - sent]], offset + sent):
            with self._lock:
                self._tls.write(self._buffer[:size])
                records = self._outgoing.read()
            self._socket.sendall(records)
            sent += size
        return sent

    def recv_into(self, buffer: memoryview, /) -> int:
        while (filled := self._decrypt_into(buffer)) is None:
            size = self._socket.recv_into(self._buffer)
            if not size:
                return 0
            with self._lock:
                self._incoming.write(self._buffer[:size])
        return filled

    def _decrypt_into(self, buffer: memoryview) -> int | None:
        """Return the number of bytes that were ready, which is 0 if the peer has closed, or None to wait for more."""
        filled = 0
        while filled < len(buffer):
            try:
                with self._lock:
                    size = cast(int, self._tls.read(len(buffer) - filled, buffer[filled:]))
            except ssl.SSLWantReadError:
                return filled or None
            if not size:
                break
            filled += size
        return filled
