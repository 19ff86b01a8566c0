"""Tests of unary methods that are served by a plain callback, called from grpcio's client."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace

import grpc.aio
import pytest

from nokv.rpc.http2 import connection as connection_module
from nokv.rpc.http2.core import PREFACE
from nokv.rpc.http2.server import Server, UnaryCall
from nokv.rpc.http2.status import StatusCode
from tests.unit.rpc.frames import PING, SETTINGS, frame

PATH = "/test.Test/Echo"


@pytest.fixture
async def world() -> AsyncIterator[SimpleNamespace]:
    waiting: asyncio.Queue[UnaryCall] = asyncio.Queue()

    def echo(request: bytes, call: UnaryCall) -> None:
        if request == b"later":
            waiting.put_nowait(call)
        elif request == b"raise":
            raise ValueError("a bug")
        elif request == b"fail":
            call.fail(StatusCode.NOT_FOUND, "no such ü")
        else:
            call.answer(request)

    server = Server(message_bytes_max=1 << 20)
    server.add_unary(PATH, echo)
    port = server.listen(("127.0.0.1", 0))
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield SimpleNamespace(
            server=server, port=port, channel=channel, echo=channel.unary_unary(PATH), waiting=waiting
        )
        assert not server.calls
    await server.stop()


async def test_answers_of_every_size(world: SimpleNamespace) -> None:
    requests = [bytes([n]) * size for n in range(20) for size in (0, 1, 16379, 16380, 1 << 20)]
    assert await asyncio.gather(*map(world.echo, requests)) == requests


async def test_failures(world: SimpleNamespace) -> None:
    several = world.channel.stream_unary(PATH)
    for call, code, details in (
        (world.echo(b"fail"), "NOT_FOUND", "no such ü"),
        (world.echo(b"raise"), "UNKNOWN", "a bug"),
        (world.echo(bytes(2 << 20)), "RESOURCE_EXHAUSTED", "larger than max"),
        (several(iter([])), "INTERNAL", "missing"),
        (several(iter([b"a", b"b"])), "INTERNAL", ""),
    ):
        assert (await call.code()).name == code and details in await call.details()


async def test_an_answer_for_a_caller_that_has_gone_is_dropped(world: SimpleNamespace) -> None:
    asked = world.echo(b"later", metadata=[("token", "t")])
    call = await world.waiting.get()
    assert ("token", "t") in call.invocation_metadata()
    asked.cancel()
    while not call.over:
        await world.echo(b"")
    call.answer(b"late")
    assert await world.echo(b"next") == b"next"


@pytest.mark.parametrize("grace", [None, 60])
async def test_a_server_stops_with_a_call_under_way(world: SimpleNamespace, grace: float | None) -> None:
    asked = world.echo(b"later")
    call = await world.waiting.get()
    if grace:
        asyncio.get_running_loop().call_later(0.02, call.answer, b"in time")
    await world.server.stop(grace)
    assert (await asked.code()).name == ("OK" if grace else "UNAVAILABLE")


async def test_slow_pings_never_end_a_connection(world: SimpleNamespace, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection_module, "FLOOD_WINDOW_S", 0.0)
    reader, writer = await asyncio.open_connection("127.0.0.1", world.port)
    writer.write(PREFACE + frame(SETTINGS, 0, 0))
    for number in range(30):
        writer.write(frame(PING, 0, 0, b"%8d" % number) * 100)
        await reader.readuntil(b"%8d" % number)
    writer.close()
