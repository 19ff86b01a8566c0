"""Channels, servers and ports: the one place where they are made, with TLS or without, and with limits.

asyncio talks gRPC through `http2/`, callers that block through the grpc package. Without `tls` everything is plain
text: for loopback, or a network that the operator called trusted. With it both sides must show a certificate of the
CA, and each new connection uses the files of that moment.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from nokv.errors import NotTrusted, Unavailable
from nokv.rpc.http2.channel import Channel
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.tls import Tls, refusal, split_address

if TYPE_CHECKING:
    from nokv.rpc.http2.server import Server

__all__ = [
    "Channels",
    "Dialer",
    "bind",
    "in_few_words",
    "is_oversize",
    "open_channel",
    "peer_name",
]

MESSAGE_BYTES = 4 << 20
"""What a channel takes in one message, unless its owner expects more."""


def in_few_words(details: str) -> str:
    """What a failed call says. gRPC wraps the reason why there was no connection in three sentences."""
    _, wrapped, reason = details.partition("Failed to connect to remote host: ")
    # Older versions of grpcio add the system call and the errno.
    return reason.lower().removeprefix("connect: ").partition(" (")[0] if wrapped else details


def bind(server: Server, address: str, tls: Tls | None = None, advertise: str = "") -> str:
    """Listen; returns `advertise` or else the address, with the real port in place of 0.

    Unavailable if another process listens on any of the addresses that a name stands for: otherwise two servers would
    be ready on "the same" port.
    """
    try:
        port = server.listen(split_address(address), None if tls is None else tls.server_context)
    except OSError as error:
        why = (error.strerror or str(error)).lower()
        raise Unavailable(f"cannot listen on {address}: {why}", hint="is another process using the port?") from error
    host, _, told = (advertise or address).rpartition(":")
    return f"{host}:{int(told) or port}"


def open_channel(address: str, tls: Tls | None = None, *, message_bytes_max: int = MESSAGE_BYTES) -> Channel:
    """For asyncio. Lazy: nothing is dialled before the first call. UsageError if `address` is not host:port."""
    context = None if tls is None else tls.client_context
    return Channel(split_address(address), message_bytes_max=message_bytes_max, context=context)


class Dialer:
    """`open_channel` with its limit and credentials settled: how a client's channels come in through a port."""

    def __init__(self, tls: Tls | None = None, *, message_bytes_max: int = MESSAGE_BYTES) -> None:
        self.tls = tls
        self.message_bytes_max = message_bytes_max

    def __call__(self, address: str) -> Any:
        return open_channel(address, self.tls, message_bytes_max=self.message_bytes_max)

    async def refusal(self, address: str, error: RpcError) -> NotTrusted | None:
        """The reason of a failed call, if it is one of certificates."""
        return await asyncio.to_thread(refusal, address, self.tls, str(error.details()))


class Channels:
    """A channel for each address, made on demand. One event loop. `dial` may be a simulated one."""

    def __init__(self, dial: Callable[[str], Any]) -> None:
        self.dial = dial
        self._open: dict[str, Any] = {}
        self._retired: list[Any] = []  # calls may still be under way on them

    def get(self, address: str) -> Any:
        channel = self._open.get(address)
        if channel is None:
            channel = self._open[address] = self.dial(address)
        return channel

    def lost(self, address: str) -> None:
        """There seems to be a connection, but nothing comes through it: the next `get` dials anew."""
        channel = self._open.pop(address, None)
        if channel is not None:
            self._retired.append(channel)

    async def refusal(self, address: str, error: RpcError) -> NotTrusted | None:
        """After a failed call: the reason, if it is one of certificates."""
        if error.code() is not StatusCode.UNAVAILABLE or not isinstance(self.dial, Dialer):
            return None  # a simulated network knows no certificates
        return await self.dial.refusal(address, error)

    async def close(self) -> None:
        channels = [*self._retired, *self._open.values()]
        self._retired.clear()
        self._open.clear()
        for channel in channels:
            await channel.close(None)


def is_oversize(details: str) -> bool:
    """RESOURCE_EXHAUSTED because a message is over a limit: unlike a full queue, that does not pass."""
    return "larger than max" in details


def peer_name(context: Any) -> str:
    """Who calls: the common name of the client's certificate, "" without TLS."""
    names = context.auth_context().get("x509_common_name", ())
    return next((bytes(name).decode("utf-8", "replace") for name in names), "")
