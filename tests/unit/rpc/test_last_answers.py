"""A client still receives what a server sent before it closed the connection, even if the client's next write fails."""

import asyncio
import os
import select
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest
import uvloop

from nokv.rpc.http2.blocking_stream import BlockingStream, StreamBroken
from nokv.rpc.http2.channel import Channel
from nokv.rpc.http2.server import Server
from nokv.rpc.tls import Tls

PATH = "/test.Test/Chat"
TRAILERS = (("bye", "now"),)
MESSAGE_BYTES_MAX = 1 << 20


class StoppingServer:
    """A server on its own thread. It greets a caller, and sends a last message and trailers when it stops."""

    def __init__(self, tls: Tls | None) -> None:
        self.client_context = None if tls is None else tls.client_context
        self._thread = ThreadPoolExecutor(1)
        self._loop = asyncio.new_event_loop()
        self._stopping = asyncio.Event()
        self.address = self._loop.run_until_complete(self._start(tls))
        self._served = self._thread.submit(self._loop.run_until_complete, self._serve())

    async def _start(self, tls: Tls | None) -> tuple[str, int]:
        self._server = Server(message_bytes_max=MESSAGE_BYTES_MAX)
        methods = {"Chat": grpc.stream_stream_rpc_method_handler(self._chat)}
        self._server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Test", methods),))
        port = self._server.listen(("127.0.0.1", 0), None if tls is None else tls.server_context)
        await self._server.start()
        return "127.0.0.1", port

    async def _serve(self) -> None:
        await self._stopping.wait()
        await self._server.stop(60)

    async def _chat(self, _requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        yield b"first"
        await self._stopping.wait()
        yield b"last"
        context.set_trailing_metadata(TRAILERS)

    def stop(self) -> None:
        """Block until the server has closed its connections."""
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._served.result(60)

    def close(self) -> None:
        self.stop()
        self._thread.shutdown()
        self._loop.close()


@pytest.fixture(params=["plain", "secured"])
def server(request: pytest.FixtureRequest, identities: Path) -> Iterator[StoppingServer]:
    made = StoppingServer(Tls(identities / "ca/node") if request.param == "secured" else None)
    yield made
    made.close()


def draw_reset(connection: Any) -> None:
    """Write to a socket whose peer has closed, bypassing any buffer, and wait for the reset that answers it."""
    os.write(connection.fileno(), b"x")
    poll = select.poll()
    poll.register(connection.fileno(), select.POLLHUP)
    assert poll.poll(60_000)


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_on_an_event_loop(server: StoppingServer, loop: Any) -> None:
    async def talk() -> None:
        async with Channel(
            server.address, message_bytes_max=MESSAGE_BYTES_MAX, context=server.client_context
        ) as channel:
            call = channel.stream_stream(PATH)()
            assert await call.read() == b"first"
            server.stop()  # The client's loop reads nothing meanwhile.
            draw_reset(call._conn._socket)
            assert call.write_now(b"fails")
            assert [message async for message in call] == [b"last"]
            assert tuple(await call.trailing_metadata()) == TRAILERS

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(talk())


def test_on_a_blocking_socket(server: StoppingServer) -> None:
    deadline = time.monotonic() + 60
    stream = BlockingStream(
        server.address, PATH, message_bytes_max=MESSAGE_BYTES_MAX, context=server.client_context, timeout_s=60
    )
    assert stream.receive(deadline) == b"first"
    server.stop()
    draw_reset(stream._socket)
    stream.send(b"fails", deadline)
    assert stream.receive(deadline) == b"last"
    with pytest.raises(StreamBroken) as caught:
        stream.receive(deadline)
    assert tuple(caught.value.trailers) == TRAILERS
    stream.close()
