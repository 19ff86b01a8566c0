"""An HTTP/2 connection on a socket of asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

from nokv.rpc.http2.core import PREFACE, Core
from nokv.rpc.http2.keepalive import watch

__all__ = ["GOODBYE_S", "Wire"]

GOODBYE_S = 1.0
WRITE_BUFFER_BYTES = 256 << 10
FORGIVE_S = 1.0
"""Empty frames and resets are a flood only if they come faster than half of their limit in this time."""


class Wire(asyncio.Protocol):
    """`on_lost(wire)` is called once, when the connection is gone. If the other side does not begin with HTTP/2's
    preface, `otherwise(wire)` returns the protocol that reads the connection instead of `core`."""

    def __init__(
        self,
        core: Core,
        on_lost: Callable[[Wire], None],
        otherwise: Callable[[Wire], asyncio.Protocol] | None = None,
    ) -> None:
        self.core = core
        self.other: asyncio.Protocol | None = None
        self.peer_certificate: dict[str, Any] = {}
        self.peer = ""
        self.full = False  # not a property, because it is read for each event of each watcher
        self._on_lost = on_lost
        self._transport: asyncio.Transport | None = None
        self._receiving = False
        self._room: asyncio.Future[None] | None = None
        self._otherwise = otherwise  # None once the connection is known to be HTTP/2
        self._first = b""
        self.flush_planned = False
        self._loop = asyncio.get_running_loop()
        self._forgiven_at = self._loop.time()
        self._gone: asyncio.Future[None] = self._loop.create_future()

    # -- asyncio's side -----------------------------------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport = cast(asyncio.Transport, transport)  # other loops than asyncio's have their own
        transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)
        self.peer_certificate = transport.get_extra_info("peercert") or {}
        self.peer = _name(transport.get_extra_info("peername"))
        connection = transport.get_extra_info("socket")
        if connection is not None:
            watch(connection)
        self.flush()

    def data_received(self, data: bytes) -> None:
        if self._otherwise is not None:
            self._tell_apart(data, self._otherwise)
            return
        if self.core.strained and self._loop.time() > self._forgiven_at + FORGIVE_S:
            self._forgiven_at = self._loop.time()
            self.core.forgive()
        self._receiving = True
        try:
            self.core.receive(data)
        finally:
            self._receiving = False
        self.flush()

    def _tell_apart(self, data: bytes, otherwise: Callable[[Wire], asyncio.Protocol]) -> None:
        data, self._first = self._first + data, b""
        if self.other is not None or not PREFACE.startswith(data[: len(PREFACE)]):
            self.other = self.other or otherwise(self)
            self.other.data_received(data)
        elif len(data) < len(PREFACE):
            self._first = data
        else:
            self._otherwise = None
            self.data_received(data)

    def eof_received(self) -> None:
        return None  # the transport closes itself

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        why = "the other side closed the connection" if error is None else f"the connection broke: {error}"
        self.core.lost(why if self.core.greeted else f"failed to connect: {why}")
        self.resume_writing()
        if self.other is not None:
            self.other.connection_lost(error)
        self._on_lost(self)
        if not self._gone.done():
            self._gone.set_result(None)

    def pause_writing(self) -> None:
        if self._room is None:
            self._room, self.full = self._loop.create_future(), True
            self.core.hold(True)

    def resume_writing(self) -> None:
        room, self._room, self.full = self._room, None, False
        if room is not None and not room.done():
            room.set_result(None)
            self.core.hold(False)
            self.flush_soon()

    # -- the calls' side ----------------------------------------------------------------------------------------------
    @property
    def alive(self) -> bool:
        return self._transport is not None and not self.core.closing

    async def room(self) -> None:
        """Wait until the socket takes more."""
        while self._room is not None:
            await asyncio.shield(self._room)

    def flush(self) -> None:
        """Send what the core has. What is written while something arrives goes out after it, all together."""
        transport = self._transport
        if self._receiving or transport is None or self._otherwise is not None:
            return
        out = self.core.take()
        if out:
            transport.write(out)
        if self.core.broken:
            transport.close()

    def flush_soon(self) -> None:
        """`flush` once for everything that is written in this turn of the loop."""
        if not self.flush_planned and not self._receiving:
            self.flush_planned = True
            self._loop.call_soon(self._flush_as_planned)

    def _flush_as_planned(self) -> None:
        self.flush_planned = False
        self.flush()

    def write(self, data: bytes) -> None:
        """For the `other` protocol."""
        if self._transport is not None and data:
            self._transport.write(data)

    async def close(self) -> None:
        """Returns when the connection is gone. What was written is still sent, if the other side takes it soon."""
        if self._transport is not None:
            self.core.hold(False)
            self.flush()
            self._transport.close()
            timer = asyncio.get_running_loop().call_later(GOODBYE_S, self.abort)
            await self._gone
            timer.cancel()

    def hang_up(self) -> None:
        """`close` for those who do not wait."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def _name(address: Any) -> str:
    """As gRPC writes it."""
    if not isinstance(address, tuple):
        return "unknown"
    host, port = address[:2]
    return f"ipv6:[{host}]:{port}" if ":" in host else f"ipv4:{host}:{port}"
