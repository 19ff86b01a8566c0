"""The stream on which a store gets the timestamps for its writes from a coordinator.

A busy store asks before each batch of writes, and a message on an open stream costs a fraction of a call. The stream
also lets the coordinator recall a write lease (`nokv/cluster/coordinator/write_leases.py`).

To *date* a write is to give it its commit timestamp. During a *write lease*, a store may date writes with the timestamp
that it has, without asking again. A *recall* asks it to end the lease early, which it confirms with a *release*.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from nokv.pb import coordinator_pb2 as pb
from nokv.rpc.http2.status import RpcError, StatusCode

WRITE_TIMESTAMPS = 1024
"""A store reserves this many timestamps at a time, and its writes commit just above the middle one.

They are thus also above the writes that another store has dated just above an earlier reader's timestamp.
"""
LEASE_ROUND_TRIPS = 8
"""A store asks for a lease of this many round trips, so that the next one arrives before it ends."""
LEASE_MS_MIN = 80
"""The shortest lease that a store asks for. A longer one needs fewer renewals, but delays clients if the store dies."""

_RELEASE = pb.DateWritesRequest(released=True)


class DatingStream:
    """A store's stream for timestamp requests to a coordinator. It carries one request at a time, on one event loop.

    `end_lease()` must make the store stop using every lease that it has asked for.
    """

    def __init__(self, stub: Any, end_lease: Callable[[], None]) -> None:
        self._stub = stub
        self._end_lease = end_lease
        self._is_open = False  # False also after a failure, when `_call` still has to be closed
        self._call: Any = None  # the gRPC stream, from the first `ask` until `close`
        self._reader: asyncio.Task[None] | None = None  # the task that reads `_call`
        self._answer: asyncio.Future[tuple[int, int]] | None = None  # of the last request: (first timestamp, lease_ms)
        self._request = pb.DateWritesRequest(count=WRITE_TIMESTAMPS)
        self._last_trip_s = 0.0  # the round trip of the previous request

    async def ask(self, timeout_s: float) -> tuple[int, int]:
        """Return a timestamp and its lease in milliseconds. Raises RpcError."""
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[tuple[int, int]] = loop.create_future()

        # 1. Send the request on the open stream. If that is not possible, open another, whose reader sends it.
        was_sent = self._is_open and self._call.write_now(self._request)
        if not was_sent:
            self.close()
            self._call = self._stub.DateWrites()
            self._is_open = True
            self._reader = loop.create_task(self._read(self._call))

        # 2. Wait for the answer.
        self._answer = answer
        timer = loop.call_later(timeout_s, self._fail, StatusCode.DEADLINE_EXCEEDED, "no timestamp came in time")
        sent_s = loop.time()
        try:
            first, lease_ms = await answer
        except BaseException:
            self.close()  # A late answer must not be taken for the answer to the next request.
            raise
        finally:
            timer.cancel()

        # 3. Choose the lease that the next request asks for.
        trip_s = loop.time() - sent_s
        distance_s = min(trip_s, self._last_trip_s)  # A single slow answer must not lengthen the lease.
        self._request.lease_ms = max(LEASE_MS_MIN, int(distance_s * LEASE_ROUND_TRIPS * 1000))
        self._last_trip_s = trip_s
        return first + WRITE_TIMESTAMPS // 2, lease_ms

    async def _read(self, call: Any) -> None:
        """Send the first request, and handle the responses until the stream ends."""
        take = partial(self._take, call)
        call.take_directly(take)  # While this task waits, a response goes to `take` without waking it.
        try:
            await call.write(self._request)
            async for response in call:
                take(response)
        except RpcError as error:
            self._fail(error.code(), error.details(), error.trailing_metadata())
        except asyncio.InvalidStateError:
            self._fail(StatusCode.UNAVAILABLE, "the coordinator did not open the stream")
        else:
            self._fail(StatusCode.UNAVAILABLE, "the coordinator ended the stream")

    def _take(self, call: Any, response: pb.DateWritesResponse) -> bool:
        """Handle an answer or a recall. The result tells `take_directly` that the response has been consumed."""
        if call is not self._call:
            return True  # That stream has been closed, so no request waits for this response.
        if response.recall:
            self._end_lease()
            was_sent = call.write_now(_RELEASE)
            if not was_sent:  # The coordinator waits until the lease expires.
                self._fail(StatusCode.UNAVAILABLE, "the stream to the coordinator is blocked")
        elif self._answer is not None and not self._answer.done():
            self._answer.set_result((response.first, response.lease_ms))
        return True

    def _fail(self, code: StatusCode, details: str, trailers: Any = ()) -> None:
        """Fail the waiting request, if there is one, and make the next one open a new stream."""
        self._is_open = False
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(RpcError(code, details, trailers))

    def close(self) -> None:
        """End the stream. The next request opens another one."""
        call, reader = self._call, self._reader
        self._is_open, self._call, self._reader = False, None, None
        if reader is not None:
            reader.cancel()
            call.cancel()
