"""Cuts one server process off from the network for a fault drill, without needing root.

During a partition the process keeps running and its timers fire. Outgoing and incoming data is dropped, and new
connections get no response in either direction. Neither side is notified, so both find out through timeouts. When the
partition heals, the old connections break, as they would after a long real one. The metrics port has its own threads
and is not affected.

Only the processes of a local cluster install this. Outside a partition it adds no call to the path of a message.
"""

import asyncio
import logging
import signal
import weakref
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

LOCAL_VARIABLE = "NOKV_LOCAL_CLUSTER"
"""A local cluster sets this variable for its processes."""
PARTITION_SIGNAL, HEAL_SIGNAL = signal.SIGUSR1, signal.SIGUSR2
PARTITION_S_MAX = 180.0
"""A partition heals by itself after this long, because the process that started it may have been killed."""
logger = logging.getLogger("nokv.server")


class PartitionInjector:
    """Controls all connections that `loop` opens or accepts from now on."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._transports: weakref.WeakSet[_Transport] = weakref.WeakSet()
        self._connected = asyncio.Event()
        self._connected.set()
        self._timer: asyncio.TimerHandle | None = None  # set during a partition
        # Replace the loop's two ways to make a connection, so that every transport gets wrapped.
        for name in ("create_connection", "connect_accepted_socket"):
            setattr(loop, name, partial(self._connect, getattr(loop, name)))

    @property
    def partitioned(self) -> bool:
        return not self._connected.is_set()

    def handle_signals(self) -> None:
        self._loop.add_signal_handler(PARTITION_SIGNAL, self.partition)
        self._loop.add_signal_handler(HEAL_SIGNAL, self.heal)

    def partition(self) -> None:
        if self.partitioned:
            return
        logger.warning("a drill cuts this process off from the network")
        self._connected.clear()
        self._timer = self._loop.call_later(PARTITION_S_MAX, self.heal)
        for transport in self._transports:
            transport.cut()

    def heal(self) -> None:
        """End the partition, if there is one, and break the connections that it has cut."""
        if self._timer is None:
            return
        logger.warning("the network is back")
        self._timer.cancel()
        self._timer = None
        for transport in list(self._transports):
            if not transport.is_closing():
                transport.abort()
        self._connected.set()

    async def _connect(
        self, connect: Callable[..., Awaitable[Any]], factory: Callable[[], Any], *arguments: Any, **options: Any
    ) -> Any:
        """Wait for the end of any partition, and call the loop's original `connect` with a wrapped transport."""
        await self._connected.wait()
        _, installer = await connect(lambda: _Installer(factory(), self._adopt), *arguments, **options)
        return installer.transport, installer.owner

    def _adopt(self, transport: _Transport) -> None:
        self._transports.add(transport)
        if self.partitioned:
            transport.cut()


class _Transport:
    """Wraps a transport, because the methods of uvloop's transports cannot be replaced."""

    def __init__(self, real: asyncio.Transport) -> None:
        self._real = real
        self.write: Callable[[Any], None] = real.write
        self.writelines: Callable[[Any], None] = real.writelines

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def cut(self) -> None:
        """Drop all data in both directions from now on, but keep the socket open."""
        if not self._real.is_closing():
            self._real.set_protocol(_Discarding(self._real.get_protocol()))
            self.write = self.writelines = lambda _data: None


class _Installer(asyncio.Protocol):
    """Hands a new connection to its real protocol with a wrapped transport, and is not involved afterwards."""

    def __init__(self, owner: Any, adopt: Callable[[_Transport], None]) -> None:
        self.owner = owner
        self._adopt = adopt

    def connection_made(self, transport: Any) -> None:
        transport.set_protocol(self.owner)
        self.transport = _Transport(transport)
        self._adopt(self.transport)
        self.owner.connection_made(self.transport)


class _Discarding(asyncio.Protocol):
    """Drops incoming data, and passes on only the end of the connection."""

    def __init__(self, owner: asyncio.BaseProtocol) -> None:
        self._owner = owner

    def eof_received(self) -> bool:
        return True  # Keep the transport open.

    def connection_lost(self, error: Exception | None) -> None:
        self._owner.connection_lost(error)
