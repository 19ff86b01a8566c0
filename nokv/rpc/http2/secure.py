"""A TLS layer between an asyncio socket transport and a `Connection`.

asyncio's own TLS transport supports any protocol, and costs three times as much for a small message. A Connection needs
less, because it consumes input immediately and its output can be written immediately.
"""

import asyncio
import contextlib
import ssl
from collections.abc import Awaitable
from typing import Any

from nokv.rpc.http2.connection import Connection

RECORD_BYTES = 16 << 10
"""The maximum size of a TLS record."""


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

    # -- the socket's protocol ----------------------------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = transport
        self._continue_handshake()

    def data_received(self, data: bytes) -> None:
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
        self._socket.write(self._outgoing.read())

    def _fail(self, error: Exception) -> None:
        """Send the TLS alert and close the connection."""
        self._error = error
        self._open = False
        self._send()
        self._socket.close()

    # -- the connection's transport ------------------------------------------------------------------------------------
    def write(self, data: Any) -> None:
        if self._open:
            self._tls.write(data)
            self._socket.write(self._outgoing.read())

    def close(self) -> None:
        """Close the connection after sending any buffered data."""
        if self._open:
            self._open = False
            with contextlib.suppress(ssl.SSLError):  # It asks to read the peer's close_notify, which is not needed.
                self._tls.unwrap()
            self._send()
        self._socket.close()

    def abort(self) -> None:
        self._open = False
        self._socket.abort()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "ssl_object":
            return self._tls
        return self._tls.getpeercert() if name == "peercert" else self._socket.get_extra_info(name, default)
