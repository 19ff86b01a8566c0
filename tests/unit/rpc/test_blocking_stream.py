"""Tests of a streaming call on its own socket, against our server and grpcio's, with and without TLS."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from nokv.rpc.http2.blocking_stream import BlockingStream, StreamBroken
from nokv.rpc.http2.server import Server
from nokv.rpc.tls import Tls
from tests.unit.rpc.service import MESSAGE_BYTES_MAX, OPTIONS, Service

Dial = Callable[[], BlockingStream]


@pytest.fixture(params=["ours", "ours secured", "grpc"])
async def dial(request: pytest.FixtureRequest, identities: Path) -> AsyncIterator[Dial]:
    tls = Tls(identities / "ca/node") if request.param == "ours secured" else None
    if request.param == "grpc":
        server: Any = grpc.aio.server(options=OPTIONS)
        Service().add_to(server)
        port = server.add_insecure_port("127.0.0.1:0")
    else:
        server = Server(message_bytes_max=MESSAGE_BYTES_MAX)
        Service().add_to(server)
        port = server.listen(("127.0.0.1", 0), None if tls is None else tls.server_context)
    await server.start()

    def connect() -> BlockingStream:
        context = None if tls is None else tls.client_context
        return BlockingStream(
            ("127.0.0.1", port), "/test.Test/Chat", message_bytes_max=MESSAGE_BYTES_MAX, context=context, timeout_s=30
        )

    yield connect
    await server.stop(None)


@pytest.mark.sample(1)
async def test_messages_of_any_size(dial: Dial) -> None:
    def work() -> None:
        line = dial()
        for size in (0, 1, 16_384, 65_531, 1 << 20, 7 << 20, 3):
            message = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
            assert line.is_usable()
            line.send(message, time.monotonic() + 20)
            assert line.receive(time.monotonic() + 20) == message[::-1]
        line.close()

    await asyncio.to_thread(work)


async def test_a_server_that_ends_the_call(dial: Dial) -> None:
    def work() -> None:
        line = dial()
        line.send(b"enough", time.monotonic() + 30)
        assert line.receive(time.monotonic() + 30) == b"hguone"
        with pytest.raises(StreamBroken):
            line.receive(time.monotonic() + 30)
        assert not line.is_usable()
        line.close()

    await asyncio.to_thread(work)


async def test_a_server_that_says_nothing(dial: Dial) -> None:
    def work() -> None:
        line = dial()
        with pytest.raises(TimeoutError):
            line.receive(time.monotonic() + 0.05)
        line.close()

    await asyncio.to_thread(work)


def test_nobody_there() -> None:
    with pytest.raises(ConnectionRefusedError):
        BlockingStream(("127.0.0.1", 1), "/test.Test/Chat", message_bytes_max=MESSAGE_BYTES_MAX, timeout_s=1)


async def test_somebody_else_there() -> None:
    async def talk(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(talk, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    with pytest.raises((StreamBroken, OSError)):
        await asyncio.to_thread(
            lambda: BlockingStream(
                ("127.0.0.1", port), "/test.Test/Chat", message_bytes_max=MESSAGE_BYTES_MAX, timeout_s=30
            )
        )
    server.close()
