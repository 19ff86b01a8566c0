"""`ReadPoint` is the timestamp that one scan, snapshot or transaction reads at.

A *hold* (client/hold.py) is a timestamp whose versions the cluster keeps. To *fix* a read point is to obtain its hold.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable

from nokv.api.types import Timeout
from nokv.client.backend import Backend
from nokv.client.hold import Hold
from nokv.errors import NoKVError, Unavailable

__all__ = ["ReadPoint", "fix_read_points"]

LATE_S = 0.05
"""A request that ends this long after its deadline has been kept waiting by the program."""


class ReadPoint:
    """A timestamp that is requested once, and whose versions are kept while this object is referenced.

    In a directory, `db.scan()` fixes what it sees at the call. Here the call cannot wait for the coordinator, so
    `start` requests the timestamp in the background, and this client's later writes wait until it has arrived.

    It goes through these states, in this order:

    1. New. If the constructor gets a `hold`, the read point is fixed from the beginning.
    2. Started, if `start` is called: `fix` is listed in `backend.unfixed`, which is what writes wait for.
    3. Requested: a call of `_request` has `_lock`, and awaits `take(deadline)`, by default `backend.hold`.
    4. Fixed, with the hold in `known`, or failed, with the reason in `_error`. Both are final.
    """

    requested_s = 0.0
    """The time of `clock` at which the timestamp was requested."""
    _lock: asyncio.Lock | None = None  # created on demand, because most calls of `run` take no timestamp
    _task: asyncio.Task[None] | None = None  # the request in the background, if `start` has led to one
    _error: NoKVError | None = None
    _loop: asyncio.AbstractEventLoop | None = None  # the caller's running loop; without one, `start` does nothing

    def __init__(
        self,
        backend: Backend,
        timeout_s: Timeout = None,
        *,
        hold: Hold | None = None,
        take: Callable[[float], Awaitable[Hold]] | None = None,
    ) -> None:
        self.known = hold
        """The hold, once it has arrived."""
        self._backend = backend
        self._timeout_s = timeout_s
        self._take = take
        if not backend.deadlines.calls_begin_off_loop:  # a blocking caller waits for the timestamp at once
            try:
                self._loop = asyncio.get_running_loop()
            except RuntimeError:
                self._loop = None
        self.clock = time.monotonic if self._loop is None else self._loop.time

    def start(self) -> ReadPoint:
        """Request the timestamp in the next iteration of the event loop, unless `hold` is awaited before that."""
        if self._loop is not None and self._backend.orders_calls:
            self._backend.unfixed[self.fix] = None
            self._loop.call_soon(self._start_task)
        return self

    def _start_task(self) -> None:
        """Begin the request in the background, unless `hold` or a write has taken care of it since `start`."""
        if self.fix in self._backend.unfixed:
            self._task = asyncio.create_task(self.fix())

    async def hold(self) -> Hold:
        """Return the hold on the timestamp, after waiting for it if necessary."""
        if self.known is None:
            self._backend.unfixed.pop(self.fix, None)  # a write that runs while the caller waits is concurrent
            return await self._request()
        await self._backend.deadlines.on_loop()
        self._backend.keep(self.known)
        return self.known

    async def fix(self) -> None:
        """Wait for the timestamp. An error is left for `hold` to raise."""
        with contextlib.suppress(NoKVError):
            await self._request()
        self._backend.unfixed.pop(self.fix, None)

    async def _request(self) -> Hold:
        """Get the timestamp once. Concurrent and later callers get the same hold, or the same error."""
        if self._lock is None:
            self._lock = asyncio.Lock()
        async with self._lock:
            if self._error is not None:  # a later timestamp could show writes that were made after the call
                raise self._error
            if self.known is None:
                try:
                    self.known = await self._ask(self._take or self._backend.hold)
                    self._take = None  # it may refer to the owner, and a cycle would keep the versions for longer
                except NoKVError as error:
                    self._error = error
                    raise
            return self.known

    async def _ask(self, take: Callable[[float], Awaitable[Hold]]) -> Hold:
        """Call `take`. In the background, call it once more if the program has blocked the loop past its deadline."""
        deadlines = self._backend.deadlines
        self.requested_s = self.clock()
        deadline = deadlines.deadline(self._timeout_s)
        try:
            return await take(deadline)
        except Unavailable:
            if self._task is None or deadlines.now() < deadline + LATE_S:
                raise
        self.requested_s = self.clock()
        return await take(deadlines.deadline(self._timeout_s))


async def fix_read_points(backend: Backend) -> None:
    """Wait until the read points that were started have their timestamps. Call this before a write."""
    await asyncio.gather(*(fix() for fix in list(backend.unfixed)))
