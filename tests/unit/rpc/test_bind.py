"""An address means the same for every server, and two servers never share one, however they spell it."""

import asyncio
import errno
import socket
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import nokv
from nokv.dashboard.server import DashboardConfig, DashboardServer
from nokv.errors import Unavailable
from nokv.gateways.redis.core.settings import Settings
from nokv.gateways.redis.server.database import DirectoryDatabase
from nokv.gateways.redis.server.listener import RedisServer
from nokv.local.cluster import free_ports
from nokv.rpc import listeners
from nokv.rpc.cluster import ClusterId
from nokv.rpc.server import open_server
from nokv.rpc.transport import bind
from nokv.server.metrics import MetricsServer


def test_a_name_and_its_address_are_one_port() -> None:
    async def scenario() -> None:
        (port,) = free_ports(1)
        with socket.create_server(("127.0.0.1", port)):
            for host in ("localhost", "127.0.0.1"):
                with pytest.raises(Unavailable, match="cannot listen"):
                    bind(open_server(1 << 20, ClusterId()), f"{host}:{port}")
        server = open_server(1 << 20, ClusterId())
        assert bind(server, f"localhost:{port}") == f"localhost:{port}"
        await server.stop(None)

    asyncio.run(scenario())


def test_an_address_that_this_machine_lacks_is_passed_over(monkeypatch: pytest.MonkeyPatch) -> None:
    """On many machines with IPv6 disabled, the hosts file still maps `localhost` to an IPv6 address."""
    found = socket.getaddrinfo("127.0.0.1", 0, type=socket.SOCK_STREAM)
    lacks = (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("2001:db8::1", 0, 0, 0))  # a documentation address

    async def scenario() -> None:
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [lacks, *found])
        server = open_server(1 << 20, ClusterId())
        host, port = bind(server, "localhost:0").split(":")
        assert host == "localhost" and int(port)
        await server.stop(None)
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [lacks])
        with pytest.raises(Unavailable, match="cannot listen"):
            bind(open_server(1 << 20, ClusterId()), "localhost:0")

    asyncio.run(scenario())


async def test_every_server_on_the_ipv6_wildcard_answers_ipv4(tmp_path: Path) -> None:
    rpc = open_server(1 << 20, ClusterId())
    redis = RedisServer(DirectoryDatabase(nokv.open(tmp_path)), "[::]:0", Settings())
    dashboard = DashboardServer(DashboardConfig(address="[::]:0", tokens=[]))
    metrics = MetricsServer("[::]:0", dict, alive=str, ready=str)
    rpc_address = bind(rpc, "[::]:0")
    for server in (rpc, redis, dashboard):
        await server.start()
    try:
        for address, request, expected in (
            (rpc_address, b"", b""),  # It sends its SETTINGS first.
            (redis.address, b"CLIENT INFO\r\n", b" addr=127.0.0.1:"),
            (urlsplit(dashboard.url).netloc, b"GET / HTTP/1.0\r\n\r\n", b"HTTP/1."),
            (metrics.address, b"GET /healthz HTTP/1.0\r\n\r\n", b" 200 "),
        ):
            reader, writer = await asyncio.open_connection("127.0.0.1", int(address.removeprefix("[::]:")))
            writer.write(request)
            answer = await reader.read(4096)
            writer.close()
            assert answer and expected in answer
    finally:
        await asyncio.gather(rpc.stop(), redis.stop(), dashboard.stop(), asyncio.to_thread(metrics.close))


@pytest.mark.parametrize(
    ("host", "failures", "expected"),
    [
        ("::", {}, ["0.0.0.0", "::"]),
        ("*", {}, ["0.0.0.0", "::"]),
        ("0.0.0.0", {}, ["0.0.0.0"]),
        ("::1", {}, ["::1"]),
        ("::", {"::": errno.EAFNOSUPPORT}, ["0.0.0.0"]),
        ("::", {"0.0.0.0": errno.EADDRINUSE}, ["::"]),
        ("::", {"::": errno.EAFNOSUPPORT, "0.0.0.0": errno.EADDRINUSE}, None),
        ("::", {"::": errno.EADDRINUSE}, None),
        ("*", {"0.0.0.0": errno.EADDRINUSE}, None),
    ],
)
def test_the_addresses_of_a_wildcard(
    monkeypatch: pytest.MonkeyPatch, host: str, failures: dict[str, int], expected: list[str] | None
) -> None:
    class Listener:
        def __init__(self, _family: int, _kind: int, _protocol: int, sockaddr: tuple[str, int]) -> None:
            if sockaddr[0] in failures:
                raise OSError(failures[sockaddr[0]], "refused")
            self.getsockname = lambda: sockaddr
            self.close = lambda: bound.remove(sockaddr[:2])
            bound.append(sockaddr[:2])

    bound: list[tuple[str, int]] = []
    monkeypatch.setattr(listeners, "_bind", Listener)
    if expected is None:
        with pytest.raises(OSError, match="refused"):
            listeners.open_listeners(host, 7)
    else:
        listeners.open_listeners(host, 7)
    assert sorted(bound) == [(each, 7) for each in expected or ()]
