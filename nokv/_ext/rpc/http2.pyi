import asyncio
from collections.abc import Callable, Sized
from typing import Any, final

from nokv.rpc.http2.core import Handler, Headers

PREFACE: bytes

@final
class Stream:
    handler: Handler
    plain: bool
    message_bytes_max: int
    window_bits: int
    number: int
    pending: Sized | None
    local_ended: bool
    remote_ended: bool

@final
class Core:
    streams: dict[int, Stream]
    closing: bool
    settings_received: bool
    broken: str
    calls_max: int
    near_flood_limit: bool
    burst_bytes: int
    throttled: bool
    header_bytes_max: int
    goaway_reason: str
    changed: bool
    pinging: bool
    backlogged: bool
    def __init__(
        self, accept: Callable[[Stream, Headers], Handler] | None, *, message_bytes_max: int, streams_max: int = 1024
    ) -> None: ...
    def take(self) -> bytes: ...
    def begin(self, handler: Handler, headers: bytes) -> Stream: ...
    def send_headers(self, stream: Stream, headers: bytes, *, last: bool = False) -> None: ...
    def send_message(self, stream: Stream, message: bytes, *, last: bool = False) -> bool: ...
    def answer(self, stream: Stream, headers: bytes, message: bytes, trailers: bytes) -> None: ...
    def end(self, stream: Stream) -> None: ...
    def reset(self, stream: Stream, code: int) -> None: ...
    def consumed(self, stream: Stream, size: int) -> None: ...
    def resume_burst(self) -> None: ...
    def hold(self, held: bool) -> None: ...
    def ping(self) -> None: ...
    def reset_flood_counters(self) -> None: ...
    def go_away(self, code: int = 0, why: str = "") -> None: ...
    def lost(self, why: str) -> None: ...
    def receive(self, data: bytes) -> None: ...

class ConnectionBase:
    full: bool
    _transport: asyncio.Transport | None
    _otherwise: Callable[[Any], asyncio.Protocol] | None
    _checking: asyncio.TimerHandle | None
    _receiving: bool
    _silent_checks: int
    _pinged_at_s: float
    @property
    def core(self) -> Core: ...
    def __init__(self, core: Core) -> None: ...
    def data_received(self, data: bytes) -> None: ...
    def flush(self) -> None: ...

class RequestTaker:
    _core: Core
    _stream: Stream
    _take: Callable[[Any], bool] | None
    _deserialize: Callable[[bytes], Any]
    _waiter: asyncio.Future[None] | None
    def on_message(self, message: bytes) -> None: ...
