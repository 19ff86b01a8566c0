"""Tests of plain HTTP on a gRPC port, with curl and with raw sockets."""

import asyncio
import random
import shutil
from collections.abc import AsyncIterator
from subprocess import PIPE
from types import SimpleNamespace

import pytest

from nokv.rpc.http2.channel import Channel
from nokv.rpc.http2.server import Server
from nokv.rpc.http2.web import Request, Response, Site

BODY_BYTES_MAX = 1 << 20


@pytest.fixture
async def site() -> AsyncIterator[SimpleNamespace]:
    left = asyncio.Event()

    async def endless() -> AsyncIterator[bytes]:
        try:
            yield b"second\n"
            await asyncio.Event().wait()
        finally:
            left.set()

    async def respond(request: Request) -> Response:
        if request.target == "/raise":
            raise ValueError("a bug")
        if request.target == "/endless":
            return Response(200, b"first\n", more=endless())
        return Response(200, request.target.encode() + request.body)

    server = Server(message_bytes_max=100)
    server.site = Site(respond, body_bytes_max=BODY_BYTES_MAX)
    server.add_unary("/a.B/C", lambda request, call: call.answer(request))
    port = server.listen(("127.0.0.1", 0))
    await server.start()
    yield SimpleNamespace(address=("127.0.0.1", port), url=f"http://127.0.0.1:{port}", left=left)
    await server.stop()


@pytest.mark.sample(1)
@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
@pytest.mark.parametrize("version", ["--http1.0", "--http1.1", "--http2-prior-knowledge"])
async def test_curl(site: SimpleNamespace, version: str) -> None:
    async def curl(path: str) -> asyncio.subprocess.Process:
        options = ("-sN", "--noproxy", "*", version, "-w", "%{http_code}", "--data-binary", "@-")
        return await asyncio.create_subprocess_exec("curl", *options, site.url + path, stdin=PIPE, stdout=PIPE)

    body = random.Random(1).randbytes(BODY_BYTES_MAX)
    assert (await (await curl("/echo")).communicate(body))[0] == b"/echo" + body + b"200"
    assert (await (await curl("/echo")).communicate(body + b"x"))[0] == b"413"
    assert (await (await curl("/raise")).communicate(b"x"))[0].endswith(b"500")
    watcher = await curl("/endless")
    watcher.stdin.close()
    assert await watcher.stdout.readexactly(13) == b"first\nsecond\n"
    watcher.kill()
    await watcher.wait()
    await site.left.wait()


async def test_grpc_and_pipelined_requests_share_the_port(site: SimpleNamespace) -> None:
    reader, writer = await asyncio.open_connection(*site.address)
    writer.write(b"P")  # the HTTP/2 preface begins with the same letter
    async with Channel(site.address, message_bytes_max=100) as channel:
        assert await channel.unary_unary("/a.B/C")(b"x") == b"x"
    writer.write(
        b"OST /one HTTP/1.1\r\nHost: a\r\n\r\nHEAD /two HTTP/1.1\r\nHost: a\r\n\r\nGET /three HTTP/1.0\r\n\r\n"
    )
    answers = (await reader.read()).split(b"HTTP/1.1 200 OK")[1:]
    assert [answer.partition(b"\r\n\r\n")[2] for answer in answers] == [b"/one", b"", b"/three"]
    writer.close()


async def test_bad_requests(site: SimpleNamespace) -> None:
    post = b"POST / HTTP/1.1\r\nHost: a\r\n"
    for request, status in (
        (b"\x16\x03\x01\x02\x00", b"400"),
        (post + b"X: " + b"x" * 20_000, b"431"),
        (post + b"X: " + b"x" * 20_000 + b"\r\n\r\n", b"431"),
        (post + b"Content-Length: 99999999999\r\n\r\n", b"413"),
        (post + b"Content-Length: " + b"9" * 5000 + b"\r\n\r\n", b"400"),
        (post + b"Transfer-Encoding: chunked\r\n\r\n200000\r\n" + bytes(2 << 20), b"413"),
    ):
        reader, writer = await asyncio.open_connection(*site.address)
        writer.write(request)
        assert (await reader.readline()).split()[1] == status, request[:60]
        writer.close()
