"""Opens asyncio channels and server ports, with message limits and optional TLS.

Code on an event loop uses `http2/`, and blocking code uses grpcio (`blocking.py`). Without `tls` everything is plain
text, which is meant for loopback or a network that the operator has declared trusted. With it, both sides must present
a certificate from the CA, and each new connection uses the current files.
"""

import asyncio
import ipaddress
import logging
import socket
import ssl
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from nokv.errors import NotTrusted, Unavailable
from nokv.rpc.http2.channel import Channel
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.tls import Tls, refusal, split_address, tls_for

if TYPE_CHECKING:
    from nokv.rpc.http2.server import Server

MESSAGE_BYTES = 4 << 20
"""The default limit on the size of a received message."""

logger = logging.getLogger("nokv.rpc")


def short_details(details: str) -> str:
    """Shorten the details of a failed call, by removing gRPC's boilerplate around a connection error."""
    _, wrapped, reason = details.partition("Failed to connect to remote host: ")
    # Older versions of grpcio add the system call and the errno.
    plain_reason, _, _errno = reason.lower().removeprefix("connect: ").partition(" (")
    return plain_reason if wrapped else details


def bind(server: Server, address: str, tls: Tls | None = None, advertise: str = "") -> str:
    """Make `server` listen, and return `advertise` or `address` with the actual port in place of 0.

    Raises Unavailable if another process listens on any address of the host name, because two servers would otherwise
    appear to share one port.
    """
    try:
        port = server.listen(split_address(address), None if tls is None else tls.server_context)
    except OSError as error:
        why = (error.strerror or str(error)).lower()
        raise Unavailable(f"cannot listen on {address}: {why}", hint="is another process using the port?") from error
    host, _, given_port = (advertise or address).rpartition(":")
    advertised = f"{host}:{int(given_port) or port}"
    bind_own_name(server, address, advertised, tls)
    return advertised


def bind_own_name(server: Server, address: str, advertised: str, tls: Tls | None) -> None:
    """Make a server on one external address also listen where its own machine finds its advertised name.

    Debian and Ubuntu map a machine's name to 127.0.1.1, so the other processes there could not reach it.
    """
    try:
        listening_host, _ = split_address(address)
        listening = ipaddress.ip_address(listening_host)
    except ValueError:
        return  # It listens on a name.
    if not advertised or listening.is_loopback or listening.is_unspecified:
        return  # It advertises no name, or local processes reach it already.

    name, port = split_address(advertised)
    try:
        hosts = {str(sockaddr[0]) for *_, sockaddr in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)}
        if not all(ipaddress.ip_address(host).is_loopback for host in hosts):
            return  # The name leads to an external address here too.
        for host in sorted(hosts):
            if host != name and name != "localhost":  # Those would be the near end of a forwarded port.
                server.listen((host, port), None if tls is None else tls.server_context)
    except (OSError, UnicodeError) as error:
        logger.warning("the processes on this machine may not reach this server at %s: %s", advertised, error)


def open_channel(address: str, tls: Tls | None = None, *, message_bytes_max: int = MESSAGE_BYTES) -> Channel:
    """Return an asyncio channel that connects on first use. Raises UsageError if `address` is not host:port."""

    def context() -> ssl.SSLContext | None:
        identity = tls_for(address, tls)  # This is asked for each connection, because the server may start later.
        return None if identity is None else identity.client_context()

    return Channel(split_address(address), message_bytes_max=message_bytes_max, context=context)


class Dialer:
    """A callable that opens channels with fixed credentials and a fixed message limit."""

    def __init__(self, tls: Tls | None = None, *, message_bytes_max: int = MESSAGE_BYTES) -> None:
        self.tls = tls
        self.message_bytes_max = message_bytes_max

    def __call__(self, address: str) -> Any:
        return open_channel(address, self.tls, message_bytes_max=self.message_bytes_max)

    async def refusal(self, address: str, error: RpcError) -> NotTrusted | None:
        """Return the certificate problem that caused a call to fail, or None if there is none."""
        return await asyncio.to_thread(refusal, address, self.tls, str(error.details()))


class Channels:
    """A cache of one channel per address, for one event loop. `dial` may be a simulator's."""

    def __init__(self, dial: Callable[[str], Any]) -> None:
        self.dial = dial
        self._open: dict[str, Any] = {}
        self._retired: list[Any] = []  # discarded channels that may still have calls

    def get(self, address: str) -> Any:
        channel = self._open.get(address)
        if channel is None:
            channel = self._open[address] = self.dial(address)
        return channel

    def lost(self, address: str) -> None:
        """Discard the channel to `address` because it is unresponsive. The next `get` opens a new one."""
        channel = self._open.pop(address, None)
        if channel is not None:
            self._retired.append(channel)

    async def refusal(self, address: str, error: RpcError) -> NotTrusted | None:
        """Return the certificate problem that caused a call to fail, or None if there is none."""
        if error.code() is not StatusCode.UNAVAILABLE or not isinstance(self.dial, Dialer):
            return None  # A simulated network has no certificates.
        return await self.dial.refusal(address, error)

    async def close(self) -> None:
        channels = [*self._retired, *self._open.values()]
        self._retired.clear()
        self._open.clear()
        for channel in channels:
            await channel.close(None)


def is_oversize(details: str) -> bool:
    """Return True if RESOURCE_EXHAUSTED was caused by a message size limit, in which case a retry cannot succeed."""
    return "larger than max" in details


def peer_name(context: Any) -> str:
    """Return the common name in the client's certificate, or "" without TLS."""
    names = context.auth_context().get("x509_common_name", ())
    return next((bytes(name).decode("utf-8", "replace") for name in names), "")
