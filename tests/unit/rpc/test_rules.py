"""Tests of the rules of RFC 9113 and gRPC that a library would provide: retries, pings, limits,
settings, compression.
"""

import asyncio
import gzip
import socket
import struct
import zlib
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import grpc
import hpack
import pytest
import uvloop

from nokv.env.platform import LINUX
from nokv.rpc.cluster import ClusterId
from nokv.rpc.http2 import channel as channels
from nokv.rpc.http2 import connection as connection_module
from nokv.rpc.http2 import keepalive
from nokv.rpc.http2.blocking_stream import BlockingStream
from nokv.rpc.http2.channel import Channel
from nokv.rpc.http2.core import PREFACE, ErrorCode, encode_headers
from nokv.rpc.http2.server import Server, UnaryCall
from nokv.rpc.http2.status import EOF, Connectivity, RpcError, StatusCode
from nokv.rpc.http2.web import Response, Site
from nokv.rpc.limits import RESERVED_CONNECTIONS, Limits
from nokv.rpc.server import open_server
from tests.fuzz.http2_parsers import MESSAGE_BYTES_MAX, REQUEST
from tests.unit.rpc.frames import DATA, GOAWAY, HEADERS, PING, RESET, SETTINGS, frame, settings_received

ECHO, CHAT, HOLD, VITAL = "/t.T/Echo", "/t.T/Chat", "/t.T/Hold", "/nokv.v1.RaftTransport/Step"
HELLO = frame(SETTINGS, 0, 0)
OPENING = [(":status", "200"), ("content-type", "application/grpc")]


def message(data: bytes, compressed: bool = False) -> bytes:
    return struct.pack(">BI", compressed, len(data)) + data


@asynccontextmanager
async def serving(limits: Limits | None = None) -> AsyncIterator[tuple[Any, tuple[str, int]]]:
    async def chat(requests: AsyncIterator[bytes], _: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request

    server: Any = open_server(8 << 20, ClusterId(), limits)
    server.held = asyncio.Queue()
    server.add_unary(ECHO, lambda request, call: call.answer(request))
    server.add_unary(HOLD, lambda _, call: server.held.put_nowait(call))
    for path in (CHAT, VITAL):
        server.add_method(path, chat, request_streaming=True, response_streaming=True)
    port = server.listen(("127.0.0.1", 0))
    await server.start()
    try:
        yield server, ("127.0.0.1", port)
    finally:
        await server.stop()


def channel_to(address: tuple[str, int]) -> Channel:
    return Channel(address, message_bytes_max=8 << 20)


async def next_frame(reader: asyncio.StreamReader) -> tuple[int, int, int, bytes]:
    head = await reader.readexactly(9)
    return head[3], head[4], int.from_bytes(head[5:]), await reader.readexactly(int.from_bytes(head[:3]))


@asynccontextmanager
async def scripted(
    react: Callable[[int, int, int, bytes], bytes], hello: bytes = HELLO
) -> AsyncIterator[tuple[str, int]]:
    """A server that answers each frame with what `react(kind, flags, stream, payload)` returns."""
    tasks = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.append(asyncio.current_task())
        try:
            await reader.readexactly(len(PREFACE))
            writer.write(hello)
            while True:
                writer.write(react(*await next_frame(reader)))
        except asyncio.IncompleteReadError, ConnectionError:
            writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()
        await asyncio.gather(*tasks)


async def failure(call: Any) -> RpcError:
    with pytest.raises(RpcError) as caught:
        await call
    return caught.value


# -- may the call have been executed? ----------------------------------------------------------------------------------
def refused(stream: int) -> bytes:
    return frame(RESET, 0, stream, struct.pack(">I", ErrorCode.REFUSED_STREAM))


def retired(_stream: int) -> bytes:
    return frame(GOAWAY, 0, 0, bytes(8))


def echo_after(rejections: list[Callable[[int], bytes]]) -> Callable[[int, int, int, bytes], bytes]:
    """Return a handler that rejects the first calls after their last frame, and then echoes the next call."""
    body = bytearray()

    def react(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
        if kind == HEADERS:
            body.clear()
        if kind == DATA:
            body.extend(payload)
        if kind != DATA or not flags & 1:
            return b""
        if rejections:
            return rejections.pop()(stream)
        last = frame(HEADERS, 5, stream, encode_headers([("grpc-status", "0")]))
        return frame(HEADERS, 4, stream, encode_headers(OPENING)) + frame(DATA, 0, stream, bytes(body)) + last

    return react


@pytest.mark.parametrize("rejections", [[refused], [retired], [retired, refused, retired]])
async def test_a_rejected_call_is_sent_again(rejections: list[Any]) -> None:
    async with scripted(echo_after(list(rejections))) as address, channel_to(address) as channel:
        assert await channel.unary_unary(ECHO)(b"once", timeout=30) == b"once"
    async with scripted(echo_after(list(rejections))) as address, channel_to(address) as channel:
        call = channel.stream_stream(CHAT)(timeout=30)
        await call.write(b"one")
        assert call.write_now(b"two")
        await call.done_writing()
        assert [await call.read() for _ in range(3)] == [b"one", b"two", EOF]


async def test_a_call_that_is_always_rejected_fails_as_unprocessed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channels, "RESEND_PAUSE_S", 0)
    async with scripted(echo_after([refused] * 100)) as address, channel_to(address) as channel:
        error = await failure(channel.unary_unary(ECHO)(b"x", timeout=30))
    assert error.code() is StatusCode.UNAVAILABLE and error.unprocessed


@pytest.mark.parametrize(
    ("answer", "code"),
    [
        (lambda n: frame(RESET, 0, n, struct.pack(">I", ErrorCode.INTERNAL_ERROR)), StatusCode.INTERNAL),
        (lambda n: frame(HEADERS, 4, n, encode_headers(OPENING)) + refused(n), StatusCode.UNAVAILABLE),
        (lambda n: frame(GOAWAY, 0, 0, struct.pack(">II", n, 0)) + frame(DATA, 0, 0), StatusCode.UNAVAILABLE),
        (lambda n: frame(HEADERS, 5, n, encode_headers([(":status", "502")])), StatusCode.UNAVAILABLE),
        (lambda n: frame(HEADERS, 5, n, encode_headers([(":status", "403")])), StatusCode.PERMISSION_DENIED),
        (lambda n: frame(HEADERS, 5, n, encode_headers([(":status", "404")])), StatusCode.UNIMPLEMENTED),
        (lambda n: frame(HEADERS, 4, n, encode_headers([(":status", "200")])), StatusCode.UNKNOWN),
    ],
)
async def test_a_call_that_the_server_may_have_seen_is_not_repeated(answer: Any, code: StatusCode) -> None:
    async with scripted(echo_after([answer])) as address, channel_to(address) as channel:
        error = await failure(channel.unary_unary(ECHO)(b"x", timeout=30))
    assert error.code() is code and not error.unprocessed


async def test_nothing_is_sent_before_the_server_has_greeted() -> None:
    kinds: list[int] = []
    async with scripted(lambda kind, *_: kinds.append(kind) or b"", b"") as address, channel_to(address) as channel:
        error = await failure(channel.unary_unary(ECHO)(b"x", timeout=0.1))
        assert channel.get_state() is Connectivity.CONNECTING
    assert error.code() is StatusCode.DEADLINE_EXCEEDED and error.unprocessed and HEADERS not in kinds


@pytest.mark.skipif(not LINUX, reason="only Linux has several loopback addresses")
@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_every_address_of_a_name_is_tried(new_loop: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first address accepts and stays silent, the second refuses, and the third serves."""
    real = socket.getaddrinfo

    async def talk() -> None:
        async with serving() as (_, (_, port)):
            hosts = ["127.0.0.3"]

            def resolve(*_: Any, **__: Any) -> list[Any]:
                return [real(host, port, type=socket.SOCK_STREAM)[0] for host in hosts]

            monkeypatch.setattr(socket, "getaddrinfo", resolve)
            async with channel_to(("three.test", port)) as channel:
                assert (await failure(channel.unary_unary(ECHO)(b"x", timeout=30))).unprocessed
                hosts[:] = ["127.0.0.2", "127.0.0.3", "127.0.0.1"]
                with socket.create_server(("127.0.0.2", port)):
                    await asyncio.wait_for(channel.channel_ready(), 15)
                    assert await channel.unary_unary(ECHO)(b"x", timeout=30) == b"x"
            (
                await asyncio.to_thread(BlockingStream, ("three.test", port), CHAT, message_bytes_max=9, timeout_s=30)
            ).close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(talk())


# -- slow peers and dead ones ------------------------------------------------------------------------------------------
@pytest.fixture
def quick_pings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("CHECK_S", 1 / 256), ("RETIRE_S", 4 / 256), ("GIVE_UP_S", 64 / 256)):
        monkeypatch.setattr(connection_module, name, value)
    monkeypatch.setattr(channels, "PING_S", 2 / 256)


@pytest.mark.usefixtures("quick_pings")
async def test_a_server_that_answers_pings_may_take_its_time() -> None:
    pings = 0

    def react(kind: int, _flags: int, _stream: int, payload: bytes) -> bytes:
        nonlocal pings
        pings += kind == PING
        if pings == 40:  # longer than the timeout for a silent server
            return frame(HEADERS, 5, 1, encode_headers([*OPENING, ("grpc-status", "5")]))
        return frame(PING, 1, 0, payload) if kind == PING else b""

    async with scripted(react) as address, channel_to(address) as channel:
        assert (await failure(channel.unary_unary(ECHO)(b"x"))).code() is StatusCode.NOT_FOUND


@pytest.mark.usefixtures("quick_pings")
async def test_a_server_that_answers_no_ping_is_first_avoided_and_then_given_up() -> None:
    async with scripted(lambda *_: b"") as address, channel_to(address) as channel:
        await channel.channel_ready()
        call = channel.unary_unary(ECHO)(b"x")
        await channel.wait_for_state_change(Connectivity.READY)
        assert not call._over.done()
        error = await failure(call)
    assert "does not answer a ping" in error.details() and not error.unprocessed


@pytest.mark.usefixtures("quick_pings")
async def test_a_client_pings_less_often_when_it_is_told_to() -> None:
    calm = frame(GOAWAY, 0, 0, struct.pack(">II", 1, ErrorCode.ENHANCE_YOUR_CALM) + b"too_many_pings")
    calm += frame(RESET, 0, 1, struct.pack(">I", ErrorCode.ENHANCE_YOUR_CALM))
    async with scripted(lambda kind, *_: calm * (kind == PING)) as address, channel_to(address) as channel:
        await failure(channel.unary_unary(ECHO)(b"x"))
        await channel.channel_ready()
        assert channel.live().ping_s == 2 * channels.PING_S


@pytest.mark.parametrize(
    ("retransmits", "probes", "sent_ms_ago", "acknowledged_ms_ago", "gone"),
    [
        (0, 0, 0, 600_000, False),  # idle until a moment ago
        (0, 1, 9000, 9000, False),  # a closed window, whose probes are answered
        (5, 0, 6000, 6000, False),  # each retransmission is acknowledged and dropped
        (3, 0, 700, 2000, False),
        (4, 0, 2000, 5000, True),
        (0, 3, 60_000, 9000, True),
    ],
)
def test_which_machine_counts_as_gone(
    monkeypatch: pytest.MonkeyPatch,
    retransmits: int,
    probes: int,
    sent_ms_ago: int,
    acknowledged_ms_ago: int,
    gone: bool,
) -> None:
    monkeypatch.setattr(keepalive, "_tcp_info", lambda _: (retransmits, probes, 1, sent_ms_ago, acknowledged_ms_ago))
    assert keepalive.is_unreachable(None) is gone


# -- the peer's settings, compression and deadlines --------------------------------------------------------------------
async def test_calls_wait_while_the_server_takes_none() -> None:
    def streams(count: int) -> bytes:
        return frame(SETTINGS, 0, 0, struct.pack(">HI", 3, count))

    echo, order = echo_after([]), []

    def react(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
        order.append(kind)
        return streams(1) if kind == PING else echo(kind, flags, stream, payload)

    async with scripted(react, streams(0)) as address, channel_to(address) as channel:
        calls = [channel.unary_unary(ECHO)(b"%d" % n, timeout=30) for n in range(3)]
        await channel.channel_ready()
        channel.live().core.ping()
        channel.live().flush()
        assert [await call for call in calls] == [b"0", b"1", b"2"]
    assert order.index(PING) < order.index(HEADERS)


def test_a_smaller_header_table_is_confirmed_once() -> None:
    side, _ = settings_received()
    side.receive(frame(SETTINGS, 0, 0, struct.pack(">HI", 1, 100)))
    side.take()
    decoder = hpack.Decoder()
    decoder.max_allowed_table_size = 100
    for number in (1, 3):
        side.receive(frame(HEADERS, 4, number, REQUEST))
        block = side.take()[9:]
        assert block.startswith(b"\x20") == (number == 1) and decoder.decode(block) == OPENING


async def test_long_headers_fail_one_call_and_not_the_connection() -> None:
    async with serving() as (server, address), channel_to(address) as channel:
        call = channel.unary_unary(HOLD)(b"")
        (await server.held.get()).fail(StatusCode.ABORTED, "ü" * 20_000)
        error = await failure(call)
        assert error.code() is StatusCode.ABORTED and set(error.details()) == {"ü"}
        connection = channel.live()
        assert (await failure(channel.unary_unary(ECHO)(b"", metadata=[("k", "v" * 20_000)]))).unprocessed
        assert await channel.unary_unary(ECHO)(b"x") == b"x" and channel.live() is connection


@pytest.mark.sample(1)
@pytest.mark.parametrize("compression", [grpc.Compression.Gzip, grpc.Compression.Deflate])
async def test_compressed_messages_of_grpc(compression: grpc.Compression) -> None:
    async with serving() as (_, (host, port)), grpc.aio.insecure_channel(f"{host}:{port}") as theirs:
        echo = theirs.unary_unary(ECHO)
        assert await echo(b"a" * 100_000, compression=compression) == b"a" * 100_000
        with pytest.raises(grpc.aio.AioRpcError, match="larger than max"):
            await echo(bytes(5 << 20), compression=compression)

    async def long(_request: bytes, _context: Any) -> bytes:
        return b"b" * 100_000

    server = grpc.aio.server(compression=compression)
    handlers = {"Echo": grpc.unary_unary_rpc_method_handler(long)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("t.T", handlers)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with channel_to(("127.0.0.1", port)) as ours:
        assert await ours.unary_unary(ECHO)(b"", metadata=[("grpc-accept-encoding", "gzip,deflate")]) == b"b" * 100_000
    await server.stop(None)


@pytest.mark.parametrize(
    ("packed", "event"),
    [
        (gzip.compress(b"fine"), ("message", 1, b"fine")),
        (gzip.compress(bytes(3 << 20)), ("oversize", 1, MESSAGE_BYTES_MAX + 1)),
        (gzip.compress(b"cut")[:-3], ("failure", 1, ErrorCode.PROTOCOL_ERROR)),
        (gzip.compress(b"more") + b"x", ("failure", 1, ErrorCode.PROTOCOL_ERROR)),
        (zlib.compress(b"another format"), ("failure", 1, ErrorCode.PROTOCOL_ERROR)),
    ],
    ids=["fine", "bomb", "cut", "more", "format"],
)
def test_bad_compressed_messages_end_their_call_only(packed: bytes, event: tuple[Any, ...]) -> None:
    side, heard = settings_received()
    side.receive(frame(HEADERS, 4, 1, REQUEST))
    side.streams[1].window_bits = 31
    side.receive(frame(DATA, 0, 1, message(packed, compressed=True)))
    assert heard[-1] == event and not side.broken


async def test_an_unknown_compression_is_named() -> None:
    async with serving() as (_, address), channel_to(address) as channel:
        error = await failure(channel.unary_unary(ECHO)(b"", metadata=[("grpc-encoding", "snappy")]))
    assert error.code() is StatusCode.UNIMPLEMENTED and "snappy" in error.details()


async def test_a_callback_learns_that_its_caller_has_gone() -> None:
    async def held_until_gone(server: Any, act: Callable[[], object]) -> None:
        held: UnaryCall = await server.held.get()
        gone = asyncio.Event()
        held.on_gone = gone.set
        act()
        await asyncio.wait_for(gone.wait(), 30)
        assert held.over and not server.calls

    async with serving() as (server, address), channel_to(address) as channel:
        await held_until_gone(server, channel.unary_unary(HOLD)(b"").cancel)
        call = channel.unary_unary(HOLD)(b"", metadata=[("grpc-timeout", "50m")])  # only the server knows the deadline
        assert (await failure(call)).code() is StatusCode.DEADLINE_EXCEEDED
        assert (await server.held.get()).over and not server.calls


# -- limits ------------------------------------------------------------------------------------------------------------
async def test_a_call_beyond_the_limit_gets_an_error_at_once() -> None:
    async with serving(Limits(streams_max=3)) as (server, (host, port)):
        async with grpc.aio.insecure_channel(f"{host}:{port}") as channel:
            calls = [channel.unary_unary(HOLD)(b"") for _ in range(3)]
            held = [await server.held.get() for _ in calls]
            with pytest.raises(grpc.aio.AioRpcError, match="--max-concurrent-streams") as caught:
                await channel.unary_unary(ECHO)(b"", timeout=30)
            assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
            for call in held:
                call.answer(b"")
            await asyncio.gather(*calls)
            assert await channel.unary_unary(ECHO)(b"x") == b"x"


async def test_thousands_of_calls_are_held_and_cancelled_on_one_connection() -> None:
    async with serving() as (server, address), channel_to(address) as channel:
        await channel.channel_ready()
        connection = channel.live()
        calls = [channel.unary_unary(HOLD)(b"") for _ in range(2500)]
        for _ in calls:
            await server.held.get()
        for call in calls:
            call.cancel()
        assert await channel.unary_unary(ECHO)(b"x") == b"x"
        assert channel.live() is connection and not server.calls


async def test_a_full_server_says_so_and_still_serves_its_cluster() -> None:
    async def page(_: Any) -> Response:
        return Response(200, b"")

    limits = Limits(connections_max=1)
    async with serving(limits) as (server, address), AsyncExitStack() as stack:
        server.site = Site(page, body_bytes_max=10)
        first, member, late = [await stack.enter_async_context(channel_to(address)) for _ in range(3)]
        await first.channel_ready()
        step = member.stream_stream(VITAL)()
        await step.write(b"vote")
        assert await step.read() == b"vote"
        for _ in range(2 * RESERVED_CONNECTIONS):
            reader, writer = await asyncio.open_connection(*address)
            stack.callback(writer.close)
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        assert b" 503 " in await reader.readline()
        error = await failure(late.unary_unary(ECHO)(b""))
        assert error.code() is StatusCode.RESOURCE_EXHAUSTED and error.unprocessed
        assert "--max-connections" in error.details() and len(server._conns) == 1 + RESERVED_CONNECTIONS
        await step.write(b"again")
        assert await step.read() == b"again"
        await first.close()
        async with asyncio.timeout(30):
            while limits.connections:
                await asyncio.sleep(0)
        assert await late.unary_unary(ECHO)(b"x") == b"x"
    assert limits.connections == 0


@pytest.mark.parametrize("path", [ECHO, "/nokv.v1.Coordinator/GetRegionByKey", "/nokv.v1.Admin/RegionStatus"])
async def test_a_large_request_is_refused_on_its_first_five_bytes(path: str) -> None:
    async with serving() as (server, address):
        if path != ECHO:
            server.add_method(path, lambda *_: pytest.fail("it was served"))
        reader, writer = await asyncio.open_connection(*address)
        fields = [(":method", "POST"), (":path", path), ("content-type", "application/grpc")]
        announced = frame(DATA, 0, 1, struct.pack(">BI", 0, 5 << 20))
        writer.write(PREFACE + HELLO + frame(HEADERS, 4, 1, encode_headers(fields)) + announced)
        while (found := await next_frame(reader))[0] != HEADERS:
            pass
        assert ("grpc-status", "8") in hpack.Decoder().decode(found[3])
        writer.close()
        assert isinstance(server, Server) and server.bytes_max_of(VITAL) == 8 << 20
