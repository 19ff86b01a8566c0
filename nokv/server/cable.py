"""The network cable of one server process, which a drill can pull without being root.

While the cable is out, the process runs on and its timers fire. What it sends is dropped, what arrives is dropped, and
new connections get no answer in either direction. Nobody is told: both sides find out by their time-outs. When the
cable is back, the old connections break, as they do after a long partition. The metrics port is not affected, because
it has threads of its own.

Only processes of a local cluster have a cable. It adds no call to the path of a message while it is in. One event loop.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import weakref
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

__all__ = ["LOCAL_VARIABLE", "PLUG", "PULL", "Cable"]

LOCAL_VARIABLE = "NOKV_LOCAL_CLUSTER"
"""A local cluster sets this variable for its processes."""
PULL, PLUG = signal.SIGUSR1, signal.SIGUSR2
OUT_S_MAX = 180.0
"""The cable goes back in by itself, because whoever pulled it may have been killed."""
logger = logging.getLogger("nokv.server")


class Cable:
    """Covers the connections that `loop` dials or is handed from now on."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._transports: weakref.WeakSet[_Transport] = weakref.WeakSet()
        self._plugged = asyncio.Event()
        self._plugged.set()
        self._timer: asyncio.TimerHandle | None = None
        for name in ("create_connection", "connect_accepted_socket"):
            setattr(loop, name, partial(self._connect, getattr(loop, name)))

    @property
    def out(self) -> bool:
        return not self._plugged.is_set()

    def obey_signals(self) -> None:
        self._loop.add_signal_handler(PULL, self.pull)
        self._loop.add_signal_handler(PLUG, self.plug)

    def pull(self) -> None:
        if self.out:
            return
        logger.warning("a drill cuts this process off from the network")
        self._plugged.clear()
        self._timer = self._loop.call_later(OUT_S_MAX, self.plug)
        for transport in self._transports:
            transport.cut()

    def plug(self) -> None:
        if self._timer is None:
            return
        logger.warning("the network is back")
        self._timer.cancel()
        self._timer = None
        for transport in list(self._transports):
            if not transport.is_closing():
                transport.abort()
        self._plugged.set()

    async def _connect(
        self, connect: Callable[..., Awaitable[Any]], factory: Callable[[], Any], *arguments: Any, **options: Any
    ) -> Any:
        await self._plugged.wait()
        _, usher = await connect(lambda: _Usher(factory(), self._adopt), *arguments, **options)
        return usher.transport, usher.owner

    def _adopt(self, transport: _Transport) -> None:
        self._transports.add(transport)
        if self.out:
            transport.cut()


class _Transport:
    """Stands in for a transport, because the methods of uvloop's cannot be replaced."""

    def __init__(self, real: asyncio.Transport) -> None:
        self._real = real
        self.write: Callable[[Any], None] = real.write
        self.writelines: Callable[[Any], None] = real.writelines

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def cut(self) -> None:
        if not self._real.is_closing():
            self._real.set_protocol(_Deaf(self._real.get_protocol()))
            self.write = self.writelines = lambda _data: None


class _Usher(asyncio.Protocol):
    """Gives a new connection to its owner, with a transport that can be cut, and has no part in it afterwards."""

    def __init__(self, owner: Any, adopt: Callable[[_Transport], None]) -> None:
        self.owner = owner
        self._adopt = adopt

    def connection_made(self, transport: Any) -> None:
        transport.set_protocol(self.owner)
        self.transport = _Transport(transport)
        self._adopt(self.transport)
        self.owner.connection_made(self.transport)


class _Deaf(asyncio.Protocol):
    """Drops what arrives. The owner of the connection hears only of its end."""

    def __init__(self, owner: asyncio.BaseProtocol) -> None:
        self._owner = owner

    def eof_received(self) -> bool:
        return True

    def connection_lost(self, error: Exception | None) -> None:
        self._owner.connection_lost(error)
