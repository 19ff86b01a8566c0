"""Runs the HTTP/2 state machine of one connection on an asyncio socket.

`Core` does no IO, so this class moves its bytes, passes back-pressure on, and notices a peer that has died without
closing the connection. The path that every message takes is compiled, in the `Pump` that it owns.
"""

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, BinaryIO, Protocol, cast

from nokv._ext.rpc.http2 import Pump
from nokv.env.clock import aligned_delay_s
from nokv.rpc.http2.core import PREFACE, Core
from nokv.rpc.http2.keepalive import CHECK_S, has_unacknowledged_data, is_unreachable, watch

CLOSE_TIMEOUT_S = 1.0
WRITE_BUFFER_BYTES = 256 << 10
UNREAD_BYTES = 64 << 10
"""The size of one read in `take_unread`."""
FLOOD_WINDOW_S = 1.0
"""Empty frames and resets count as a flood only if half of their limit is reached within this time."""
PING_S = 10.0
"""A client with open calls pings a server that has been silent for this long. etcd allows one ping in 5 seconds."""
RETIRE_S, GIVE_UP_S = 10.0, 60.0
"""The seconds without a ping response until new calls use another connection, and until open calls fail."""
OVERFLOW_BYTES_MAX = 32 << 20
"""Maximum bytes of headers and control frames that a server queues on a full socket before it disconnects."""
READ_SLOTS = 64
"""Maximum number of unary reads that one connection has in progress. See `Connection.read_slots`."""
SECURE_LENT = "secure_lent"
"""The name of a TLS transport's extra info: a function that wraps a lent socket, so that its bytes are encrypted."""
_CLOSE_NOTICE = bytes.fromhex("000008 07 00 00000000 7fffffff 00000000")
"""A GOAWAY frame with the highest stream id, which refuses no call (RFC 9113, section 6.8)."""


class LentSocket(Protocol):
    """The methods of a blocking socket that the borrower of a connection may use."""

    def sendfile(self, file: BinaryIO, offset: int, count: int, /) -> int: ...
    def recv_into(self, buffer: memoryview, /) -> int: ...
    def shutdown(self, how: int, /) -> None: ...


@dataclass(slots=True)
class PumpHooks:
    """Everything that a `Pump` asks of its connection."""

    near_flood_limit: Callable[[], None]
    """Is called before input if the peer has sent many empty frames or resets."""
    control_frames: Callable[[], None]
    """Is called after input that had the answer to a ping, SETTINGS or a GOAWAY."""
    overflows: Callable[[int], bool]
    """Takes the size of output for a full socket, and returns True if it must be dropped."""
    written: Callable[[], None]
    """Is called after a write if no keepalive check is scheduled, or if the core holds more output back."""


class Connection(asyncio.Protocol):
    """An HTTP/2 connection. `on_lost(conn)` is called once, when it has closed.

    If the peer does not start with the HTTP/2 preface, `otherwise(conn)` returns the protocol to use instead of `core`.
    """

    def __init__(
        self,
        core: Core,
        on_lost: Callable[[Connection], None],
        otherwise: Callable[[Connection], asyncio.Protocol] | None = None,
    ) -> None:
        self.core = core
        hooks = PumpHooks(
            self._forget_old_flood, self._report_control_frames, self._overflows, self._schedule_after_write
        )
        self.pump = Pump(core, hooks)
        # Every message passes through these two, so they are the pump's own methods.
        self.data_received = self.pump.data_received  # type: ignore[method-assign]
        self.flush = self.pump.flush
        self.other: asyncio.Protocol | None = None
        self.peer_certificate: dict[str, Any] = {}
        self.peer = ""
        self.on_change: Callable[[Connection], None] | None = None
        """Called when the peer has sent SETTINGS or GOAWAY, and when this side retires the connection."""
        self.ping_s: float | None = None
        """A client's ping interval. A server sends no pings, so that a paused client keeps its connection."""
        self.on_round_trip: Callable[[float], None] | None = None
        """If set, a client with open calls pings every `ping_s` and passes the round-trip time in seconds to this."""
        self.read_slots = asyncio.Semaphore(READ_SLOTS)
        """A unary read holds one until its response is sent, which bounds the memory that a slow reader costs."""
        self._checks_since_ping = 0
        self._on_lost = on_lost
        self._socket: Any = None
        self._overflow_bytes = 0
        self._lent = False  # see `lend_socket`
        self._room: asyncio.Future[None] | None = None  # set while the socket is full, and done when it has room
        if otherwise is not None:
            self.pump.divert = partial(self._detect_protocol, otherwise=otherwise)
        self._partial_preface = b""
        self.flush_planned = self._burst_planned = False
        self._loop = asyncio.get_running_loop()
        self._flood_reset_at = self._loop.time()
        self.gone: asyncio.Future[None] = self._loop.create_future()

    @property
    def _is_client(self) -> bool:
        return self.ping_s is not None  # Only a client pings.

    def fileno(self) -> int:
        """Return the descriptor of the socket, or -1 if there is none."""
        return -1 if self._socket is None else int(self._socket.fileno())

    # -- asyncio callbacks ---------------------------------------------------------------------------------------------
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Other event loops have their own transport classes.
        self.pump.transport = transport = cast(asyncio.Transport, transport)
        transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)
        self.peer_certificate = transport.get_extra_info("peercert") or {}
        self.peer = _name(transport.get_extra_info("peername"))
        self._socket = transport.get_extra_info("socket")
        if self._socket is not None:
            watch(self._socket)
        self.flush()

    def _forget_old_flood(self) -> None:
        if self._loop.time() > self._flood_reset_at + FLOOD_WINDOW_S:
            self._flood_reset_at = self._loop.time()
            self.core.reset_flood_counters()

    def _report_control_frames(self) -> None:
        """Tell the owner about the answer to a ping, and about new SETTINGS or a GOAWAY."""
        if self.pump.pinged_at_s and not self.core.pinging:
            if self.on_round_trip is not None:
                self.on_round_trip(time.perf_counter() - self.pump.pinged_at_s)
            self.pump.pinged_at_s = 0.0
        if self.core.changed:
            self.core.changed = False
            if self.on_change is not None:
                self.on_change(self)

    def _detect_protocol(self, data: bytes, otherwise: Callable[[Connection], asyncio.Protocol]) -> None:
        """Pass `data` to HTTP/2 or to the other protocol, or keep it while it is too short to tell them apart."""
        data, self._partial_preface = self._partial_preface + data, b""
        if self.other is not None or not PREFACE.startswith(data[: len(PREFACE)]):
            self.other = self.other or otherwise(self)
            self.other.data_received(data)
        elif len(data) < len(PREFACE):
            self._partial_preface = data
        else:
            self.pump.divert = None
            self.data_received(data)

    def connection_lost(self, error: Exception | None) -> None:
        self.pump.transport = None
        if unread := self.take_unread(error):
            self.data_received(unread)
        self.pump.release()
        if self.pump.check_timer is not None:
            self.pump.check_timer.cancel()
        why = "the other side closed the connection" if error is None else f"the connection broke: {error}"
        self.core.lost(f"{why} ({self.core.goaway_reason})" if self.core.goaway_reason else why)
        self.resume_writing()
        if self.other is not None:
            self.other.connection_lost(error)
        self._on_lost(self)
        if not self.gone.done():
            self.gone.set_result(None)

    def take_unread(self, error: Exception | None) -> bytes:
        """Empty the socket of a client whose connection was lost with `error`, and return its content.

        A transport stops reading when a write fails, but the server may have answered before it closed the connection.
        """
        pieces = []
        if isinstance(error, ConnectionError) and self._is_client and self._socket is not None:
            with contextlib.suppress(OSError):  # The kernel reports the reset after the data.
                while piece := os.read(self._socket.fileno(), UNREAD_BYTES):
                    pieces.append(piece)
        return b"".join(pieces)

    def pause_writing(self) -> None:
        """Hold back the streams' data until `resume_writing`, because the socket is full."""
        if self._room is None:
            self._room = self._loop.create_future()
            self.pump.full = True
            self.core.hold(True)

    def resume_writing(self) -> None:
        room, self._room = self._room, None
        self.pump.full = False
        self._overflow_bytes = 0
        if room is not None and not room.done():
            room.set_result(None)
            self.core.hold(False)
            self.flush_soon()

    # -- detecting a dead peer -----------------------------------------------------------------------------------------
    def _check(self) -> None:
        """Check the peer once a second, from a write until nothing is outstanding.

        Silence is measured in checks instead of clock time, so that a pause of this process is not blamed on the peer.
        """
        self.pump.check_timer = None
        if self._lent:
            return
        ping_s = self.ping_s if self.core.streams else None  # Only a client with open calls pings.
        self.pump.silent_checks = 0 if ping_s is None else self.pump.silent_checks + 1

        # 1. Ask the kernel whether the other machine is gone.
        if is_unreachable(self._socket):
            self._give_up("the other machine acknowledges nothing")
            return

        # 2. Ping a silent server. Without an answer, first retire the connection, and later give it up.
        if ping_s is not None:
            # The ping is due after `ping_s` of silence. This is the time since then, and negative before.
            unanswered_s = (self.pump.silent_checks - round(ping_s / CHECK_S)) * CHECK_S
            if unanswered_s >= GIVE_UP_S:
                self._give_up("the server does not answer a ping")
                return
            self._checks_since_ping += 1
            measures = self.on_round_trip is not None and self._checks_since_ping * CHECK_S >= ping_s
            if (unanswered_s == 0 or measures) and not self.core.pinging:
                self.pump.pinged_at_s = time.perf_counter()
                self._checks_since_ping = 0
                self.core.ping()
            elif unanswered_s >= RETIRE_S and not self.core.closing and self.on_change is not None:
                self.core.go_away()
                self.on_change(self)

        # 3. Check again while anything is outstanding.
        if ping_s is not None or self.pump.full or has_unacknowledged_data(self._socket):
            self._check_later()
            self.flush()

    def _check_later(self) -> None:
        self.pump.check_timer = self._loop.call_later(aligned_delay_s(self._loop.time(), CHECK_S), self._check)

    def _give_up(self, why: str) -> None:
        self.core.lost(f"the connection broke: {why}")
        self.abort()

    # -- operations for calls ------------------------------------------------------------------------------------------
    @property
    def alive(self) -> bool:
        return self.pump.transport is not None and not self.core.closing

    async def room(self) -> None:
        """Wait until the socket can take more data."""
        while self._room is not None:
            await asyncio.shield(self._room)

    def _overflows(self, size: int) -> bool:
        """Count output for a full socket. A server that has queued too much disconnects, and returns True."""
        if not self._is_client:
            self._overflow_bytes += size
            if self._overflow_bytes > OVERFLOW_BYTES_MAX:
                self.abort()
                return True
        return False

    def _schedule_after_write(self) -> None:
        """Start the checks of the peer, and plan the next burst of a very large message."""
        if self.pump.check_timer is None:
            self._check_later()
        if self.core.throttled and not self._burst_planned:
            self._burst_planned = True
            self._loop.call_soon(self._next_burst)

    def _next_burst(self) -> None:
        self._burst_planned = False
        self.core.resume_burst()
        self.flush()

    def flush_soon(self) -> None:
        """Schedule one `flush` for everything that is written in this loop iteration."""
        if not self.flush_planned and not self.pump.receiving:
            self.flush_planned = True
            self._loop.call_soon(self._flush_as_planned)

    def _flush_as_planned(self) -> None:
        self.flush_planned = False
        self.flush()

    def write(self, data: bytes) -> None:
        """Write raw bytes, on behalf of the `other` protocol."""
        if self.pump.transport is not None and data:
            self.pump.transport.write(data)
            if self.pump.check_timer is None:
                self.pump.check_timer = self._loop.call_later(CHECK_S, self._check)

    def ports(self) -> tuple[int, int]:
        """Return the TCP ports of this end and of the peer if the socket can be lent, and otherwise (0, 0)."""
        transport = self.pump.transport
        # Bytes without framing would break any call but the one that borrows the socket.
        if transport is None or len(self.core.streams) != 1:
            return 0, 0
        here, there = transport.get_extra_info("sockname"), transport.get_extra_info("peername")
        if not isinstance(here, tuple) or not isinstance(there, tuple):  # It is no TCP socket.
            return 0, 0
        own_port, peer_port = here[1], there[1]
        return own_port, peer_port

    @contextlib.contextmanager
    def lend_socket(self, timeout_s: float) -> Iterator[LentSocket]:
        """Stop reading and pinging, and yield a socket on which a thread may send or receive bytes without framing.

        Both ends must agree on where these bytes begin and end. An exception aborts the connection, so that the rest of
        them is never taken for frames. On a connection with TLS they are encrypted too.
        """
        transport = self.pump.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the connection was closed")
        transport.pause_reading()
        self._lent = True
        try:
            with socket.socket(fileno=os.dup(self._socket.fileno())) as lent:
                lent.settimeout(timeout_s)
                secure = transport.get_extra_info(SECURE_LENT)
                yield lent if secure is None else secure(lent)
        except BaseException:
            self.abort()
            raise
        self._lent = False
        if not transport.is_closing():
            transport.resume_reading()

    def announce_close(self) -> None:
        """Ask the client to begin no more calls here. Those that it has already sent are still accepted."""
        if self.alive and self.pump.divert is None and not self._lent:
            self.flush()
            self.write(_CLOSE_NOTICE)

    async def close(self) -> None:
        """Close the connection and wait until it is gone. Buffered data is sent if the peer accepts it promptly."""
        if self.pump.transport is not None:
            # Release all output at once, because no later iteration will send the next burst.
            self.core.burst_bytes = 0
            self.core.resume_burst()
            self.resume_writing()
            self.flush()
            self.pump.transport.close()
            timer = asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_S, self.abort)
            await self.gone
            timer.cancel()

    def hang_up(self) -> None:
        """Start closing the connection, without waiting."""
        if self.pump.transport is not None:
            self.pump.transport.close()

    def abort(self) -> None:
        if self.pump.transport is not None:
            self.pump.transport.abort()


def _name(address: Any) -> str:
    """Format a socket address as gRPC does."""
    if not isinstance(address, tuple):
        return "unknown"
    host, port = address[:2]
    return f"ipv6:[{host}]:{port}" if ":" in host else f"ipv4:{host}:{port}"
