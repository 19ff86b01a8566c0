"""The streams on which a client sends its requests to the stores.

Requests that are submitted in one event-loop iteration are sent in one message, and the next message fills while one is
being written. A large request is sent in pieces, between which other requests can pass. A read times out when its
stream has been silent for a while, regardless of how long its own answer takes. A stream that breaks fails all its
requests with `StreamBroken`, which says whether a request may have reached the store. The pool then opens a new stream
on demand. Everything runs on one event loop.
"""

import asyncio
import itertools
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, Protocol

from google.protobuf.message import Message
from grpc_health.v1 import health_pb2

from nokv._ext.cluster.calls import timeout_ms
from nokv._ext.cluster.protowire import RegionCommands, RegionReply, decode_response, encode_request
from nokv.client.wait_clock import WaitClock
from nokv.errors import Busy, NoKVError
from nokv.rpc.client import ClusterDialer, error_from_rpc
from nokv.rpc.cluster import ClusterId
from nokv.rpc.http2.status import Connectivity, RpcError, StatusCode
from nokv.rpc.methods import method
from nokv.rpc.threads import in_own_thread
from nokv.rpc.tls import Tls, refusal
from nokv.rpc.transport import Channels, Dialer, short_details

IN_FLIGHT_MAX = 16_384  # requests per stream; beyond it `submit` raises Busy and the caller backs off
MESSAGE_BYTES = 4 << 20  # no further request is added to a message of this size
MESSAGE_BYTES_MAX = 80 << 20  # one value may have 64 MiB
PIECE_BYTES = 1 << 20  # the size of each piece of a request that is sent in pieces
WHOLE_BYTES = PIECE_BYTES + (64 << 10)
"""A larger request is sent in pieces. The margin above PIECE_BYTES lets the groups of `put_many` travel whole."""
DIRECT_BYTES = 64 << 10  # a lone request up to this size is written by its caller, without waking the stream's task
BATCH_PATH = "/nokv.v1.Kv/Batch"
BATCH_HEADERS = (("nokv-resumes-scans", "1"), ("nokv-queues-writes", "1"))
LAST_READ = "nokv-last-read"  # the trailer in which a store that stops names the last request that it has read
CONNECT_TIMEOUT_S = 1.0
TIMEOUT_S_MAX = 30.0  # limit of the connect timeout, which doubles after each failure
QUEUED_S = 0.01
"""A request carries its remaining time. That is computed again if the request was queued for longer than this."""
HANGS_S = 0.5  # a store that has answered nothing for this long may have lost its regions to others
CHANCE_S = 0.05
"""After the program has blocked its event loop, a store gets this long to answer before it counts as silent."""
IDLE_S = 20.0  # after this much silence a connection may have been dropped without notice
_NEVER_S = TIMEOUT_S_MAX * 1e6  # a timeout that is never reached, but that a timer can still be set to

Reply = tuple[RegionReply, bytes]
"""A reply, and its results joined from all pieces."""


class StreamBroken(NoKVError):
    """The stream has failed. `sent` is True if the request may have reached the store."""

    def __init__(self, message: str, *, sent: bool) -> None:
        super().__init__(message)
        self.sent = sent


class Silent(NoKVError):
    """The deadline has passed, or the stream has been silent for longer than the caller allows.

    `sent` is True if the request may have reached the store. `store_hangs` says that the store has answered no other
    request either.
    """

    def __init__(self, message: str, *, sent: bool, store_hangs: bool = False) -> None:
        super().__init__(message)
        self.sent = sent
        self.store_hangs = store_hangs


class Overdue(Exception):
    """The stream has been silent for `doubt_s`. The request is still open, and `reply` is its future from now on."""

    def __init__(self, reply: asyncio.Future[Reply]) -> None:
        self.reply = reply


class StreamTracer(Protocol):
    """Observes the requests of streams, on their event loop. `address` is that of the store. It must not raise."""

    def submitted(self, address: str, request: RegionCommands) -> None:
        """A request has got its `request_id`, and is about to be sent or queued."""

    def received(self, address: str, replies: list[RegionReply]) -> None:
        """A message has arrived. Its replies have not been delivered yet."""


@dataclass(slots=True)
class _Pending:
    """A request under way. `StoreStream.submit` explains its time limits."""

    future: asyncio.Future[Reply]
    began_loop_s: float  # the time of its submission, by the event loop
    began_wait_s: float  # the same by the `WaitClock`
    deadline: float
    silence_s: float
    doubt_s: float
    waits: bool
    sent: bool = False  # it may have reached the store
    parts: list[bytes] | None = None  # the pieces so far of a reply that has several
    timer: asyncio.TimerHandle | None = None  # None while the stream's shared timer stands in for it


class _Upload(NamedTuple):
    """A request that is being sent in pieces. `commands` has been taken out of it, and is sent up to `offset`."""

    request: RegionCommands
    commands: bytes
    offset: int


class StoreStream:
    """One bidirectional stream to one store.

    It uses two clocks. `clock`, a `WaitClock`, leaves out the pauses in which the program blocks its event loop. It
    measures `is_stalled` and `fastest_s`, so that such a pause does not get a healthy store throttled. Deadlines and
    the silence after which a request turns to another store use the event loop's time, because asking elsewhere is
    harmless. The names of times end in `_wait_s` or `_loop_s` where both kinds meet.
    """

    def __init__(
        self,
        address: str,
        channel: Any,
        clock: WaitClock,
        on_broken: Callable[[StoreStream], None],
        tls: Tls | None = None,
        connect_timeout_s: float = CONNECT_TIMEOUT_S,
        tracer: StreamTracer | None = None,
    ) -> None:
        self.address = address
        self.messages_sent = 0
        self.fastest_s = math.inf  # the shortest time that an answer has taken
        self.connected = False
        self.lost = False  # the connection looks alive but is dead, so a new stream needs a new one
        self._channel = channel
        self._clock = clock
        self._tls = tls
        self._on_broken = on_broken
        self._tracer = tracer
        self._connect_timeout_s = connect_timeout_s
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[int, _Pending] = {}  # by request id, in the order of submission
        self._queue: list[RegionCommands] = []  # the requests for the next message
        self._uploads: deque[_Upload] = deque()
        self._dropped: list[int] = []  # the ids of forgotten requests, which the next message cancels
        self._wake = asyncio.Event()
        self._last_id = 0
        self._heard_wait_s = -math.inf  # when the last message arrived, by `clock`
        self._alive_loop_s = self._loop.time()  # when the connection last proved to be alive
        self._broken = False
        self._writer: Callable[[bytes], bool] | None = None  # set once the stream is open
        # Most requests are answered long before they are due. They share this timer, and get their own when it fires.
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due = math.inf
        self._task = asyncio.create_task(self._run(), name=f"nokv stream to {address}")
        self._task.add_done_callback(self._fail_if_never_run)

    def submit(
        self,
        request: RegionCommands,
        *,
        deadline: float,
        silence_s: float = _NEVER_S,
        doubt_s: float = math.inf,
        more: bool = False,
        waits: bool = False,
    ) -> asyncio.Future[Reply]:
        """Queue a request, set its `request_id`, and return the future of its reply.

        The future fails with Silent at the deadline, or when the stream has been silent for `silence_s`. If a silence
        of `doubt_s` comes first, it fails with Overdue. A caller that cancels it must call `forget`. `more` says that
        other requests follow in this event-loop iteration, and `waits` that the store may keep this one waiting on
        purpose.
        """
        future: asyncio.Future[Reply] = self._loop.create_future()
        if self._broken:
            future.set_exception(StreamBroken(f"the stream to {self.address} is closed", sent=False))
            return future
        if len(self._waiting) >= IN_FLIGHT_MAX:
            raise Busy(f"{IN_FLIGHT_MAX} requests to {self.address} are under way")
        self._last_id += 1
        request.request_id = self._last_id
        if self._tracer is not None:
            self._tracer.submitted(self.address, request)
        now_wait_s = self._clock.now()
        now_loop_s = now_wait_s + self._clock.paused_s
        pending = _Pending(future, now_loop_s, now_wait_s, deadline, silence_s, doubt_s, waits)
        self._waiting[self._last_id] = pending

        # Bring the shared timer forward if this request is due before it.
        due = now_loop_s + (silence_s if silence_s < doubt_s else doubt_s)
        if deadline < self._timer_due or due < self._timer_due:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_due = min(deadline, due)
            self._timer = self._loop.call_at(self._timer_due, self._start_timers)

        # Only a request that is alone is written at once. Others gather until the stream's task runs.
        if not more and len(self._waiting) == 1:
            self._try_send_now(pending, request)
        if not pending.sent:
            self._queue.append(request)
            self._wake.set()
        return future

    def check(self) -> None:
        """Assert the invariants of a stream that the pool still hands out."""
        assert not self._broken
        assert len(self._queue) <= len(self._waiting)
        # Requests get their own timers in the order of their submission, so it is enough to look at the newest.
        if self._waiting and self._timer is None:
            assert next(reversed(self._waiting.values())).timer is not None, "a request has no timeout"

    def is_waiting(self) -> bool:
        """Return True if a request is under way that the store should answer at once."""
        return any(not pending.waits for pending in self._waiting.values())

    def is_stalled(self, silence_s: float) -> bool:
        """Return True if requests pile up, and the store has answered nothing for this long."""
        if len(self._waiting) < 2:
            return False
        since = self._clock.now() - silence_s
        if self._heard_wait_s > since:
            return False
        older = itertools.takewhile(lambda pending: pending.began_wait_s <= since, self._waiting.values())
        return any(not pending.waits for pending in older)

    def _try_send_now(self, pending: _Pending, request: RegionCommands) -> None:
        """Try to send the only pending request at once, as it cannot share a message. Set `pending.sent` if it was."""
        has_backlog = self._queue or self._uploads or self._dropped
        if self._writer is None or has_backlog or len(request.commands) > DIRECT_BYTES:
            return
        if self._loop.time() - self._alive_loop_s > IDLE_S or self._wake.is_set() or self._task.cancelling():
            return
        pending.sent = self._writer(encode_request([request]))
        if pending.sent:
            self.messages_sent += 1

    def _start_timers(self) -> None:
        """Give each request that has relied on the shared timer its own. Those are always the newest ones."""
        self._timer = None
        self._timer_due = math.inf
        untimed = itertools.takewhile(lambda number: self._waiting[number].timer is None, reversed(self._waiting))
        for request_id in sorted(untimed):
            self._watch_time_limits(request_id)

    def _watch_time_limits(self, request_id: int) -> None:
        """Raise Silent or Overdue in a request whose time has come, and set its timer for the next limit."""
        pending = self._waiting[request_id]
        # `waited_s` is the length of the silence without the program's pauses.
        waited_s = self._clock.now() - max(pending.began_wait_s, self._heard_wait_s)
        now = self._loop.time()
        silent_from = max(pending.began_loop_s, self._alive_loop_s)

        # After a pause of the program, the request may not have left yet, or its answer may not have been read. The
        # store then gets a last chance, which only the deadline cuts short.
        was_paused = now - silent_from - waited_s > CHANCE_S
        earliest = now + max(CHANCE_S - waited_s, 0) if was_paused else silent_from

        def after_silence_of(seconds: float) -> float:
            return max(silent_from + seconds, earliest)

        gives_up_at = min(pending.deadline, after_silence_of(pending.silence_s))
        if now >= gives_up_at:
            sent = self.forget(request_id)
            if not pending.future.done():
                hangs = now >= after_silence_of(HANGS_S)
                pending.future.set_exception(Silent(f"{self.address} did not answer", sent=sent, store_hangs=hangs))
                pending.future.exception()  # mark it as retrieved, in case the caller is gone
            return

        if now >= after_silence_of(pending.doubt_s):
            pending.doubt_s = math.inf  # Overdue is raised only once
            if not pending.future.done():
                overdue, pending.future = pending.future, self._loop.create_future()
                overdue.set_exception(Overdue(pending.future))
        next_limit = min(gives_up_at, after_silence_of(pending.doubt_s))
        pending.timer = self._loop.call_at(next_limit, self._watch_time_limits, request_id)

    def forget(self, request_id: int) -> bool:
        """Stop waiting for a request, and tell the store if it was sent.

        Return True if the request may have reached the store. Otherwise it never will.
        """
        pending = self._waiting.pop(request_id, None)
        if pending is None:
            return True
        if pending.timer is not None:
            pending.timer.cancel()
        if not pending.sent:
            self._queue = [request for request in self._queue if request.request_id != request_id]
            return False
        self._uploads = deque(upload for upload in self._uploads if upload.request.request_id != request_id)
        self._dropped.append(request_id)
        self._wake.set()
        return True

    async def close(self) -> None:
        """Close the stream, and fail the pending requests."""
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        self._fail("the client was closed")

    async def _run(self) -> None:
        """Connect, and send requests until the stream ends. Then fail those that are left."""
        reason = "the stream ended"
        call: Any = None
        reader: asyncio.Task[None] | None = None
        try:
            async with asyncio.timeout(self._connect_timeout_s):
                await self._connect()
            self.connected = True
            call = self._channel.stream_stream(
                BATCH_PATH, request_serializer=bytes, response_deserializer=decode_response
            )(metadata=BATCH_HEADERS)
            reader = asyncio.create_task(self._read(call), name=f"nokv replies of {self.address}")
            reader.add_done_callback(lambda _: self._wake.set())
            await self._write_until_ended(call, reader)
            await reader
            await self._learn_unread(call)
        except TimeoutError:
            reason = f"no connection within {self._connect_timeout_s:g} s"
        except ConnectionError as error:  # A handshake of our own shows whether a certificate is the cause.
            untrusted = await in_own_thread(partial(refusal, self.address, self._tls, "failed to connect"))
            reason = f"{untrusted}; {untrusted.hint}" if untrusted is not None else str(error)
        except RpcError as error:
            if error.unprocessed and not self.lost:  # if `lost`, the error is from the probe and not from the stream
                for pending in self._waiting.values():
                    pending.sent = False
            reason = f"{error.code().name.lower().replace('_', ' ')}: {short_details(error.details() or '')}"
        finally:
            self._fail(reason)
            if call is not None:
                call.cancel()
            if reader is not None:
                reader.cancel()
                await asyncio.gather(reader, return_exceptions=True)

    async def _learn_unread(self, call: Any) -> None:
        """Mark the requests that the store never read as not sent. A store that stops cleanly reports its last one."""
        for key, value in await call.trailing_metadata() or ():
            if key == LAST_READ and str(value).isdecimal():
                for request_id, pending in self._waiting.items():
                    pending.sent = pending.sent and request_id <= int(value)

    async def _connect(self) -> None:
        """Wait for the connection before anything is written, so that a failure here means that nothing was sent."""
        state = self._channel.get_state(try_to_connect=True)
        while state is not Connectivity.READY:
            if state in (Connectivity.TRANSIENT_FAILURE, Connectivity.SHUTDOWN):
                raise ConnectionError("no connection")
            await self._channel.wait_for_state_change(state)
            state = self._channel.get_state(try_to_connect=True)

    async def _probe(self) -> None:
        """Check an idle connection before it is used, because routers forget such connections and servers close them.

        A failure here means that nothing was sent.
        """
        check = method(self._channel, health_pb2.DESCRIPTOR, "Health", "Check")
        try:
            await check(health_pb2.HealthCheckRequest(), timeout=self._connect_timeout_s)
        except RpcError as error:
            if error.code() in (StatusCode.DEADLINE_EXCEEDED, StatusCode.UNAVAILABLE):
                self.lost = True
                raise
        self._heard_wait_s = self._clock.now()
        self._alive_loop_s = self._loop.time()

    # -- sending ------------------------------------------------------------------------------------------------------
    async def _write_until_ended(self, call: Any, reader: asyncio.Task[None]) -> None:
        while True:
            await self._wake.wait()
            if reader.done():
                return
            try:
                await self._write(call)
            except asyncio.InvalidStateError:  # The store has ended the call, and the reader has not noticed yet.
                return

    async def _write(self, call: Any) -> None:
        """Send messages until nothing is queued. Each has at most one piece of an upload, so small requests pass."""
        self._wake.clear()
        was_idle = self._loop.time() - self._alive_loop_s > IDLE_S
        if was_idle and self._queue and not any(pending.sent for pending in self._waiting.values()):
            await self._probe()
            if self._wake.is_set():
                return  # the stream may have ended meanwhile, so check its reader first
        while self._queue or self._uploads or self._dropped:
            requests = self._take()
            dropped, self._dropped = self._dropped, []
            if self._uploads:
                requests.append(self._next_piece())
            self.messages_sent += 1
            await call.write(encode_request(requests, tuple(dropped)))

    def _take(self) -> list[RegionCommands]:
        """Remove and return the requests for the next message. One that is too large for one becomes an upload."""
        requests: list[RegionCommands] = []
        queue, self._queue = self._queue, []
        size = 0
        now = self._loop.time()
        for position, request in enumerate(queue):
            request_bytes = len(request.commands)
            size += request_bytes
            if size > MESSAGE_BYTES and requests:
                self._queue = queue[position:]
                break
            pending = self._waiting.get(request.request_id)
            if pending is None:
                continue
            pending.sent = True
            if request.deadline_ms > 1000 * (pending.deadline - now + QUEUED_S):
                request.deadline_ms = timeout_ms(pending.deadline - now)
            if request_bytes > WHOLE_BYTES:
                body = request.commands
                request.commands = b""
                self._uploads.append(_Upload(request, body, offset=0))
                size -= request_bytes
            else:
                requests.append(request)
        return requests

    def _next_piece(self) -> RegionCommands:
        """Return the next piece of the oldest upload. The last piece is the request itself, with all its fields."""
        request, commands, offset = self._uploads.popleft()
        end = offset + PIECE_BYTES
        if end < len(commands):
            self._uploads.appendleft(_Upload(request, commands, end))
            piece = RegionCommands(commands[offset:end])
            piece.request_id = request.request_id
            piece.more = True
            return piece
        request.commands = commands[offset:]
        return request

    # -- answers ------------------------------------------------------------------------------------------------------
    async def _read(self, call: Any) -> None:
        call.take_directly(self._take_answers)
        self._writer = call.write_now
        async for replies in call:
            self._take_answers(replies)

    def _take_answers(self, replies: list[RegionReply]) -> bool:
        """Deliver the replies of one message. Return True, which tells `take_directly` that it has been consumed."""
        if self._tracer is not None:
            self._tracer.received(self.address, replies)
        self._heard_wait_s = self._clock.now()
        self._alive_loop_s = self._heard_wait_s + self._clock.paused_s
        for reply in replies:
            pending = self._waiting.get(reply.request_id)
            if pending is None:
                continue  # its caller has given up
            results = reply.results
            if reply.more or pending.parts is not None:
                pending.parts = pending.parts or []
                pending.parts.append(results)
                if reply.more:
                    continue
                results = b"".join(pending.parts)
            del self._waiting[reply.request_id]
            if self._heard_wait_s - pending.began_wait_s < self.fastest_s:
                self.fastest_s = self._heard_wait_s - pending.began_wait_s
            if pending.timer is not None:
                pending.timer.cancel()
            if not pending.future.done():
                pending.future.set_result((reply, results))
        return True

    def _fail_if_never_run(self, _task: asyncio.Task[None]) -> None:
        """A task that is cancelled before it has begun skips all of `_run`."""
        if not self._broken:
            self._fail("the stream was cancelled")

    def _fail(self, reason: str) -> None:
        """Leave the pool, and fail all pending requests with StreamBroken."""
        self._broken = True
        self._writer = None
        self._on_broken(self)
        if self._timer is not None:
            self._timer.cancel()
        waiting, self._waiting = self._waiting, {}
        self._queue.clear()
        for pending in waiting.values():
            if pending.timer is not None:
                pending.timer.cancel()
            if not pending.future.done():
                pending.future.set_exception(StreamBroken(f"{self.address}: {reason}", sent=pending.sent))
                pending.future.exception()  # mark it as retrieved, in case the caller is gone


class StorePool:
    """One channel and at most one live stream for each store's address."""

    def __init__(self, tls: Tls | None, cluster: ClusterId) -> None:
        self.tracer: StreamTracer | None = None
        """Observes the streams that are opened after it is set."""
        self._tls = tls
        self._channels = Channels(ClusterDialer(Dialer(tls, message_bytes_max=MESSAGE_BYTES_MAX), cluster))
        self._streams: dict[str, StoreStream] = {}
        self.clock = WaitClock(lambda: any(stream.is_waiting() for stream in self._streams.values()))
        self._connect_timeouts_s: dict[str, float] = {}  # longer timeouts for addresses that failed to connect

    def check(self) -> None:
        """Assert the invariants of all streams."""
        for stream in self._streams.values():
            stream.check()

    def stream(self, address: str) -> StoreStream:
        """Return the live stream to a store, or a new one that connects in the background."""
        stream = self._streams.get(address)
        if stream is None:
            channel = self._channels.get(address)
            timeout_s = self._connect_timeouts_s.get(address, CONNECT_TIMEOUT_S)
            stream = self._streams[address] = StoreStream(
                address, channel, self.clock, self._forget, self._tls, timeout_s, self.tracer
            )
        return stream

    async def reaches(self, address: str, timeout_s: float) -> bool:
        """Return True if the store answers on a new connection, where no large request can be in the way."""
        channel = self._channels.dial(address)
        try:
            check = method(channel, health_pb2.DESCRIPTOR, "Health", "Check")
            await check(health_pb2.HealthCheckRequest(), timeout=timeout_s)
        except RpcError as error:
            return error.code() not in (StatusCode.DEADLINE_EXCEEDED, StatusCode.UNAVAILABLE)
        finally:
            await channel.close(None)
        return True

    async def call(self, address: str, name: str, request: Message, timeout_s: float) -> Any:
        """Call a unary method of a store. Its service, Kv or Admin, is the one in the .proto file of `request`."""
        file = request.DESCRIPTOR.file
        (service,) = file.services_by_name
        try:
            return await method(self._channels.get(address), file, service, name)(request, timeout=timeout_s)
        except RpcError as error:
            raise error_from_rpc(error, address) from None

    def _forget(self, stream: StoreStream) -> None:
        """Drop a broken stream. If it never connected, the next one gets more time, as the store may be far away."""
        address = stream.address
        if self._streams.get(address) is not stream:
            return
        del self._streams[address]
        if stream.connected:
            self._connect_timeouts_s.pop(address, None)
        else:
            timeout_s = self._connect_timeouts_s.get(address, CONNECT_TIMEOUT_S)
            self._connect_timeouts_s[address] = min(2 * timeout_s, TIMEOUT_S_MAX)
        if stream.lost:
            self._channels.lost(address)

    async def close(self) -> None:
        await asyncio.gather(*(stream.close() for stream in list(self._streams.values())))
        await self._channels.close()
