"""Fixes what a scan, snapshot or transaction reads, although its call cannot wait for the cluster.

A *hold* (client/hold.py) is a timestamp whose versions the cluster keeps. To *fix* a read is to obtain its hold, or for
a short scan its rows.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from typing import Self

from nokv.api.types import Timeout
from nokv.client.backend import Backend
from nokv.client.hold import Hold
from nokv.errors import NoKVError, Unavailable

LATE_S = 0.05
"""A request that ends this long after its deadline has been kept waiting by the program."""


class FixedRead[T]:
    """The one request that decides which state of the data a call sees.

    In a directory, `db.scan()` fixes what it sees at the call. Here the call cannot wait for the cluster, so `start`
    sends the request in the background, and this client's later writes wait until its result has arrived.

    It goes through these states, in this order:

    1. New.
    2. Started, if `start` is called: `fix` is listed in `backend.unfixed`, which is what writes wait for.
    3. Requested: a call of `_request` has `_lock`, and awaits `take(deadline)`.
    4. Fixed, with the result in `known`, or failed, with the reason in `_error`. Both are final.
    """

    known: T | None = None
    """The result, once it has arrived."""
    requested_s = 0.0
    """The time of `clock` at which the request was made."""
    _lock: asyncio.Lock | None = None  # created on demand, because most calls of `run` take no timestamp
    _task: asyncio.Task[None] | None = None  # the request in the background, if `start` has led to one
    _error: NoKVError | None = None
    _loop: asyncio.AbstractEventLoop | None = None  # the caller's running loop; without one, `start` does nothing

    def __init__(self, backend: Backend, timeout_s: Timeout, take: Callable[[float], Awaitable[T]]) -> None:
        self._backend = backend
        self._timeout_s = timeout_s
        self._take = take
        if not backend.deadlines.calls_begin_off_loop:  # a blocking caller waits for the result at once
            try:
                self._loop = asyncio.get_running_loop()
            except RuntimeError:
                self._loop = None
        self.clock = time.monotonic if self._loop is None else self._loop.time

    def start(self) -> Self:
        """Send the request in the next iteration of the event loop, unless `result` is awaited before that."""
        if self._loop is not None and self._backend.orders_calls:
            self._backend.unfixed[self.fix] = None
            self._loop.call_soon(self._start_task)
        return self

    def _start_task(self) -> None:
        """Begin the request in the background, unless `result` or a write has taken care of it since `start`."""
        if self.fix in self._backend.unfixed:
            self._task = asyncio.create_task(self.fix())

    async def result(self) -> T:
        """Return the result, after waiting for it if necessary. A hold that has arrived earlier is kept from now on."""
        if self.known is None:
            self._backend.unfixed.pop(self.fix, None)  # a write that runs while the caller waits is concurrent
            return await self._request()
        await self._backend.deadlines.on_loop()
        if isinstance(self.known, Hold):
            self._backend.keep(self.known)
        return self.known

    async def fix(self) -> None:
        """Wait for the result. An error is left for `result` to raise."""
        with contextlib.suppress(NoKVError):
            await self._request()
        self._backend.unfixed.pop(self.fix, None)

    async def _request(self) -> T:
        """Make the request once. Concurrent and later callers get the same result, or the same error."""
        if self._lock is None:
            self._lock = asyncio.Lock()
        async with self._lock:
            if self._error is not None:  # a later request could show writes that were made after the call
                raise self._error
            if self.known is None:
                try:
                    self.known = await self._ask(self._take)
                    del self._take  # it may refer to the owner, and a cycle would keep the versions for longer
                except NoKVError as error:
                    self._error = error
                    raise
            return self.known

    async def _ask(self, take: Callable[[float], Awaitable[T]]) -> T:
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


class ReadPoint(FixedRead[Hold]):
    """A timestamp that is requested once, and whose versions are kept while this object is referenced.

    With a `hold` it is fixed from the beginning. Otherwise it awaits `take(deadline)`, by default `backend.hold`."""

    def __init__(
        self,
        backend: Backend,
        timeout_s: Timeout = None,
        *,
        hold: Hold | None = None,
        take: Callable[[float], Awaitable[Hold]] | None = None,
    ) -> None:
        super().__init__(backend, timeout_s, take or backend.hold)
        self.known = hold

    def hold(self) -> Awaitable[Hold]:
        """Return the hold on the timestamp, after waiting for it if necessary."""
        return self.result()


async def fix_read_points(backend: Backend) -> None:
    """Wait until the reads that were started are fixed. Call this before a write."""
    await asyncio.gather(*(fix() for fix in list(backend.unfixed)))
