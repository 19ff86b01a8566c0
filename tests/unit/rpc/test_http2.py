"""Tests of our HTTP/2 client and server, against grpcio's and against each other."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest
import uvloop

from nokv.local.cluster import free_ports
from nokv.rpc.http2.channel import Channel
from nokv.rpc.http2.server import Server
from nokv.rpc.http2.status import EOF, Connectivity, RpcError
from nokv.rpc.tls import Tls
from tests.unit.rpc.service import MESSAGE_BYTES_MAX, OPTIONS, Service


def same(data: bytes) -> bytes:
    return data


class Stub:
    def __init__(self, channel: Any) -> None:
        self.Echo = channel.unary_unary("/test.Test/Echo", same, same)
        self.Count = channel.unary_stream("/test.Test/Count", same, same)
        self.Join = channel.stream_unary("/test.Test/Join", same, same)
        self.Chat = channel.stream_stream("/test.Test/Chat", same, same)
        self.Greet = channel.stream_stream("/test.Test/Greet", same, same)


FAILED = (RpcError, grpc.aio.AioRpcError)
ENDS = (EOF, grpc.aio.EOF)


@pytest.fixture
def service() -> Service:
    return Service()


@pytest.fixture(params=["ours", "grpc"])
async def port(request: pytest.FixtureRequest, service: Service) -> AsyncIterator[int]:
    if request.param == "ours":
        server = Server(message_bytes_max=MESSAGE_BYTES_MAX)
        service.add_to(server)
        port = server.listen(("127.0.0.1", 0))
    else:
        server = grpc.aio.server(options=OPTIONS)
        service.add_to(server)
        port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield port
    await server.stop(None)


@pytest.fixture(params=["ours", "grpc"])
async def stub(request: pytest.FixtureRequest, port: int) -> AsyncIterator[Stub]:
    if request.param == "ours":
        channel: Any = Channel(("127.0.0.1", port), message_bytes_max=MESSAGE_BYTES_MAX)
    else:
        channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=OPTIONS)
    async with channel:
        yield Stub(channel)


@pytest.mark.sample(1)
async def test_one_answer(stub: Stub) -> None:
    assert await stub.Echo(b"hello") == b"hello"
    assert await stub.Echo(b"") == b""
    assert await asyncio.gather(*(stub.Echo(b"%d" % i) for i in range(300))) == [b"%d" % i for i in range(300)]


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("size", [16_000, 16_379, 16_384, 65_531, 65_536, 1 << 20, 7 << 20])
async def test_messages_of_any_size(stub: Stub, size: int) -> None:
    message = bytes(range(256)) * (size // 256) + b"x" * (size % 256)
    assert await stub.Echo(message) == message
    assert await asyncio.gather(stub.Echo(message), stub.Echo(b"small"), stub.Echo(message)) == [
        message,
        b"small",
        message,
    ]


async def test_a_message_over_the_limit(stub: Stub) -> None:
    with pytest.raises(FAILED) as caught:
        await stub.Echo(b"x" * (MESSAGE_BYTES_MAX + 1))
    assert caught.value.code().name == "RESOURCE_EXHAUSTED"
    assert "larger than max" in caught.value.details()
    assert await stub.Echo(b"again") == b"again"


@pytest.mark.sample(1)
async def test_streams(stub: Stub) -> None:
    call = stub.Count(b"1000")
    assert [answer async for answer in call] == [b"%d" % i for i in range(1000)]
    assert dict(iter(await call.initial_metadata()))["hello"] == "you"
    assert dict(iter(await call.trailing_metadata()))["bye"] == "now"
    assert ((await call.code()).name, await call.details()) == ("OK", "")
    chat = stub.Chat()
    for word in (b"one", b"two", b"x" * 100_000):
        await chat.write(word)
        assert await chat.read() == word[::-1]
    await chat.done_writing()
    assert await chat.read() in ENDS
    join = stub.Join()
    for number in range(100):
        await join.write(b"%d" % number)
    await join.done_writing()
    assert await join == b",".join(b"%d" % i for i in range(100))


async def test_a_server_ends_a_stream_that_its_client_keeps_open(stub: Stub) -> None:
    chat = stub.Chat()
    await chat.write(b"enough")
    assert await chat.read() == b"hguone"
    assert await chat.read() in ENDS
    assert (await chat.code()).name == "OK"
    with pytest.raises(asyncio.InvalidStateError):
        await chat.write(b"more")


@pytest.mark.long(ci=True)
async def test_much_both_ways(stub: Stub) -> None:
    """Send more than all flow-control windows together can hold, and start reading late."""
    chat = stub.Chat()
    message = b"x" * 300_000

    async def write() -> None:
        for _ in range(100):
            await chat.write(message)
        await chat.done_writing()

    writing = asyncio.create_task(write())
    count = 0
    async for answer in chat:
        assert answer == message
        count += 1
    await writing
    assert count == 100


async def test_errors(stub: Stub) -> None:
    with pytest.raises(FAILED) as caught:
        await stub.Echo(b"abort")
    error = caught.value
    assert (error.code().name, error.details()) == ("FAILED_PRECONDITION", "100 % wrong: ü")
    assert dict(iter(error.trailing_metadata())) == {"why": "x", "raw-bin": b"\0\xff"}
    with pytest.raises(FAILED) as caught:
        await stub.Echo(b"raise")
    assert caught.value.code().name == "UNKNOWN" and "a bug" in caught.value.details()


async def test_metadata_arrives(service: Service, stub: Stub) -> None:
    await stub.Echo(b"", metadata=(("key", "value"), ("some-bin", b"\xff\0\n"), ("long", "x" * 300)))
    assert service.seen[-1].items() >= {"key": "value", "some-bin": b"\xff\0\n", "long": "x" * 300}.items()


async def test_a_deadline_ends_the_service_too(service: Service, stub: Stub) -> None:
    timeout_s = 0.1
    while not service.seen:  # grpcio has its own clock, by which the deadline can pass before the service is called.
        with pytest.raises(FAILED) as caught:
            await stub.Echo(b"hang", timeout=timeout_s)
        assert caught.value.code().name == "DEADLINE_EXCEEDED"
        timeout_s *= 2
    await asyncio.wait_for(service.cancelled.wait(), 10)


async def test_a_caller_that_gives_up_ends_the_service(service: Service, stub: Stub) -> None:
    call = asyncio.ensure_future(stub.Echo(b"hang"))
    while not service.seen:
        await asyncio.sleep(0)
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await asyncio.wait_for(service.cancelled.wait(), 10)


async def test_blocking_clients(port: int) -> None:
    def ask() -> bytes:
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            return Stub(channel).Echo(b"hello", timeout=10)

    assert await asyncio.to_thread(ask) == b"hello"


async def test_a_server_speaks_first(stub: Stub) -> None:
    """The server sends its metadata before the first request arrives."""
    chat = stub.Greet()
    assert dict(iter(await asyncio.wait_for(chat.initial_metadata(), 10)))["hello"] == "first"
    await chat.done_writing()
    assert await chat.read() in ENDS


async def test_a_deadline_without_a_connection() -> None:
    """The deadline ends a write that is waiting for the connection, and is reported as DEADLINE_EXCEEDED."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as silent:
        address = silent.getsockname()
        async with Channel(address, message_bytes_max=MESSAGE_BYTES_MAX, context=ssl.create_default_context) as channel:
            chat = Stub(channel).Chat(timeout=0.2)
            with pytest.raises(FAILED) as caught:
                await chat.write(b"x")
            assert caught.value.code().name == "DEADLINE_EXCEEDED"


async def test_an_old_connection_ends_with_its_last_call(service: Service) -> None:
    servers = []
    for _ in range(2):
        server = Server(message_bytes_max=MESSAGE_BYTES_MAX)
        service.add_to(server)
        servers.append(server)
    port = servers[0].listen(("127.0.0.1", *free_ports(1)))
    await servers[0].start()
    async with Channel(("127.0.0.1", port), message_bytes_max=MESSAGE_BYTES_MAX) as channel:
        stub = Stub(channel)
        chat = stub.Chat()
        await chat.write(b"ab")
        assert await chat.read() == b"ba"
        stopping = asyncio.create_task(servers[0].stop(30))
        while channel.get_state() is Connectivity.READY and channel.live() is not None:
            await asyncio.sleep(0)
        servers[1].listen(("127.0.0.1", port))
        await servers[1].start()
        assert await stub.Echo(b"new") == b"new"
        await chat.write(b"cd")
        assert await chat.read() == b"dc"  # the old connection still works
        await chat.done_writing()
        assert await chat.read() in ENDS
        await asyncio.wait_for(stopping, 10)
        while channel._old:
            await asyncio.sleep(0)
        assert await stub.Echo(b"still") == b"still"
    await servers[1].stop(None)


@pytest.mark.parametrize("secured", [False, True])
def test_another_event_loop(service: Service, identities: Path, secured: bool) -> None:
    """Web frameworks bring their own event loop, which has different transports and supports fewer options."""
    tls = Tls(identities / "ca/node")

    async def talk() -> list[bytes]:
        server = Server(message_bytes_max=MESSAGE_BYTES_MAX)
        service.add_to(server)
        port = server.listen(("127.0.0.1", 0), tls.server_context if secured else None)
        await server.start()
        context = tls.client_context if secured else None
        async with Channel(("127.0.0.1", port), message_bytes_max=MESSAGE_BYTES_MAX, context=context) as channel:
            answers = [await Stub(channel).Echo(message) for message in (b"hello", bytes(1 << 20))]
        await server.stop(None)
        return answers

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(talk()) == [b"hello", bytes(1 << 20)]
