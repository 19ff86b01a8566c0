"""The stream on which a busy client gets its timestamps. A message costs a coordinator a fraction of a call.

The stream reports no failure of its own. Its requests are then repeated as calls, which find out what is wrong. It
belongs to one event loop.
"""

import asyncio
import contextlib
from collections import deque
from typing import Any

from nokv.pb import coordinator_pb2 as pb
from nokv.rpc.http2.status import RpcError, StatusCode
from nokv.rpc.methods import method

IDLE_S = 1.0
"""A stream takes no request after this long without an answer, and soon ends. An idle client thus keeps none open."""


class TimestampStream:
    """A stream to a coordinator that has just handed out a timestamp. The first request opens it.

    It is unopened while `_call` is None, then open with a reader task and an idle timer, and finally `_ended`.
    """

    def __init__(self, channel: Any) -> None:
        self._channel = channel
        self._loop = asyncio.get_running_loop()
        self._call: Any = None
        self._reader: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._answers: deque[asyncio.Future[pb.TsoResponse | None]] = deque()  # in the order of the requests
        self._heard_s = self._loop.time()
        self._ended = False

    @property
    def is_usable(self) -> bool:
        """True if the stream has not ended, and the coordinator has answered within IDLE_S."""
        return not self._ended and self._loop.time() - self._heard_s < IDLE_S

    async def ask(self, request: pb.TsoRequest, timeout_s: float) -> pb.TsoResponse | None:
        """Return the coordinator's answer, or None if the stream cannot get it. Raise RpcError after `timeout_s`."""
        if not self.is_usable:
            return None

        # The first request opens the stream.
        if self._call is None:
            self._call = method(self._channel, pb.DESCRIPTOR, "Coordinator", "Tso")()
            self._reader = self._loop.create_task(self._read())
            self._reader.add_done_callback(lambda _: self.end())  # The program may cancel it, too.
            self._timer = self._loop.call_later(IDLE_S, self._end_if_idle)
        if not self._call.write_now(request):  # The stream is not ready yet, or its buffer is full.
            return None

        answer: asyncio.Future[pb.TsoResponse | None] = self._loop.create_future()
        self._answers.append(answer)  # It stays if its caller gives up, so that no later request gets its timestamp.
        try:
            async with asyncio.timeout(timeout_s):
                return await answer
        except TimeoutError:
            raise RpcError(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded") from None

    async def close(self) -> None:
        self.end()
        if self._reader is not None:
            await asyncio.wait([self._reader])

    async def _read(self) -> None:
        """Take the responses until the stream ends. `take_directly` delivers them without waking this task."""
        self._call.take_directly(self._take)
        with contextlib.suppress(RpcError):  # The calls that repeat the requests report the cause.
            async for response in self._call:
                self._take(response)
        self.end()

    def _take(self, response: pb.TsoResponse) -> bool:
        """Answer the oldest request. Return True, which tells `take_directly` that the response is consumed."""
        self._heard_s = self._loop.time()
        if self._answers:
            answer = self._answers.popleft()
            if not answer.done():  # Otherwise its caller has given up.
                answer.set_result(response)
        return True

    def _end_if_idle(self) -> None:
        """End the stream if it is no longer usable and no caller waits. Otherwise look again after IDLE_S."""
        if self.is_usable or not all(answer.done() for answer in self._answers):
            self._timer = self._loop.call_later(IDLE_S, self._end_if_idle)
        else:
            self.end()

    def end(self) -> None:
        """End the stream. The requests that wait get no answer from it."""
        self._ended = True
        if self._reader is not None and self._timer is not None:
            self._timer.cancel()
            self._reader.cancel()
            self._call.cancel()
        while self._answers:
            answer = self._answers.popleft()
            if not answer.done():
                answer.set_result(None)
