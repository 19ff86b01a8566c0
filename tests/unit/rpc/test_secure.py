"""Tests of the TLS layer over an in-memory transport."""

import asyncio
import ssl
from pathlib import Path
from typing import Any

import pytest

from nokv.rpc.http2.secure import TlsTransport
from nokv.rpc.tls import load_tls


class Pipe(asyncio.Transport):
    """A transport that collects what one side sends."""

    def __init__(self) -> None:
        super().__init__()
        self.sent = bytearray()
        self.closed = False

    def write(self, data: Any) -> None:
        self.sent += data

    def close(self) -> None:
        self.closed = True

    abort = close


class App:
    """A stand-in for a `Connection`."""

    def __init__(self) -> None:
        self.transport: Any = None
        self.received = bytearray()
        self.lost: list[Exception | None] = []

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.received += data

    def take_unread(self, _error: Exception | None) -> bytes:
        return b""

    def connection_lost(self, error: Exception | None) -> None:
        self.lost.append(error)


class Side:
    def __init__(self, context: Any, server_hostname: str | None) -> None:
        self.app = App()
        self.pipe = Pipe()
        self.secured = TlsTransport(self.app, context, server_hostname)  # type: ignore[arg-type]


class Pair:
    def __init__(self, identities: Path) -> None:
        tls = load_tls(identities / "ca/node")
        assert tls is not None
        self.client = Side(tls.client_context(), "127.0.0.1")
        self.server = Side(tls.server_context(), None)
        for side in (self.client, self.server):
            side.secured.connection_made(side.pipe)

    def carry(self, chunk: int) -> None:
        """Pass `chunk` bytes at a time, until neither side has more to send."""
        while self.client.pipe.sent or self.server.pipe.sent:
            for one, other in ((self.client, self.server), (self.server, self.client)):
                data = bytes(one.pipe.sent)
                one.pipe.sent.clear()
                for at in range(0, len(data), chunk):
                    other.secured.data_received(data[at : at + chunk])


@pytest.mark.sample(1)
@pytest.mark.parametrize("chunk", [1, 1000, 1 << 20])
async def test_what_is_written_arrives_however_it_is_cut(identities: Path, chunk: int) -> None:
    pair = Pair(identities)
    pair.carry(chunk)
    assert pair.client.secured.ready.done() and pair.server.secured.ready.done()
    wanted = b""
    for size in (1, 16 << 10, (16 << 10) + 1, 70_000):
        pair.client.app.transport.write(bytes([size % 251]) * size)
        wanted += bytes([size % 251]) * size
        pair.server.app.transport.write(b"answer")
        pair.carry(chunk)
    assert pair.server.app.received == wanted and pair.client.app.received == b"answer" * 4


async def test_a_side_that_closes_says_so_and_what_it_wrote_arrives(identities: Path) -> None:
    pair = Pair(identities)
    pair.carry(1 << 20)
    pair.client.app.transport.write(b"last words")
    pair.client.app.transport.close()
    pair.client.app.transport.write(b"too late")
    pair.carry(1 << 20)
    assert pair.server.app.received == b"last words"
    assert pair.client.pipe.closed and pair.server.pipe.closed
    pair.server.secured.connection_lost(None)
    assert pair.server.app.lost == [None]


async def test_bytes_that_somebody_has_changed_end_the_connection(identities: Path) -> None:
    pair = Pair(identities)
    pair.carry(1 << 20)
    pair.client.app.transport.write(b"true")
    pair.client.pipe.sent[-1] ^= 1
    pair.carry(1 << 20)
    assert pair.server.pipe.closed and not pair.server.app.received
    pair.server.secured.connection_lost(None)
    assert isinstance(pair.server.app.lost[0], ssl.SSLError)  # Its text depends on the version of OpenSSL.


async def test_a_connection_that_ends_in_the_handshake(identities: Path) -> None:
    pair = Pair(identities)
    pair.client.secured.connection_lost(None)
    with pytest.raises(ConnectionResetError):
        await pair.client.secured.ready
    pair.server.secured.data_received(b"GET / HTTP/1.1\r\n\r\n")
    pair.server.secured.connection_lost(None)
    with pytest.raises(ssl.SSLError):
        await pair.server.secured.ready
    assert not pair.client.app.lost and not pair.server.app.lost
