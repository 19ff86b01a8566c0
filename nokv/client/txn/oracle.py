"""The client's side of the timestamp oracle: it gets new timestamps from the coordinator, and renews the holds on them.

A read at a new timestamp must see every write that had returned before. Leaders date writes from the newest timestamp
that they have heard, so a write's timestamp may be slightly above it. A request therefore takes `AHEAD` more timestamps
than it needs, and uses the last ones (docs/internals/execution.md).

A hold is a timestamp whose versions the cluster keeps. A commit by value has no snapshot, and needs a timestamp only as
its id.
"""

import asyncio
import contextlib
import copy
import weakref
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from operator import length_hint

from nokv.client.hold import HOLD_MS, SNAPSHOT_HOLD_MS, Hold
from nokv.client.routing.coordinators import FOR_IDS, Coordinators
from nokv.client.routing.sender import Sender
from nokv.cluster.keyspace import KeyRange
from nokv.errors import Closed, DeadlineExceeded, NoKVError, NotTrusted, Unavailable

AHEAD = 1024
"""The number of timestamps that each request skips.

It exceeds the number of writes that one region can acknowledge within a millisecond of the coordinator's clock.
"""
TOGETHER_MAX = 4096
"""Maximum number of callers that share one request."""
FOR_LONG = 0
"""A value of `hold_ms` that means ten minutes, for a timestamp that the program may store and read at later."""
UNREAD_MS = 1
"""The value of `hold_ms` for a timestamp that is never read at, so that it does not delay garbage collection."""
IDS_S = 2.0
"""A client fetches a range of timestamps in advance, and uses them as the ids of commits by value for this long.

The limit bounds the number of versions that a store must search to recognise a repeated commit.
"""
IDS_MIN, IDS_MAX = 256, 32_768
"""The size of such a range. It doubles whenever one is used up in time."""

_Callers = list[tuple[asyncio.Future[int], float]]
"""The callers that share one request, each with its future and its deadline."""


class Oracle:
    """Gets timestamps from the coordinators, with retries, and renews the holds on them."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._deadlines = sender.deadlines
        self._holds = Holds(sender.control)
        self._timestamps = Timestamps(sender.control)
        # The unused ids, and the time of their request. They are one tuple, so that any thread reads a matching pair.
        self._ids: tuple[Iterator[int], float] = (iter(()), -IDS_S)
        self._ids_count = IDS_MIN
        self._refilling = asyncio.Lock()

    async def hold(self, deadline: float, hold_ms: int = HOLD_MS) -> Hold:
        """Return a new timestamp to read at. Its versions are kept while the caller refers to the hold."""
        hold = Hold(await self.timestamp(deadline, hold_ms))
        self._holds.keep(hold)
        return hold

    async def timestamp(self, deadline: float, hold_ms: int) -> int:
        """Return a new timestamp. The stores keep the versions that are visible at it for `hold_ms`."""
        await self._deadlines.on_loop()
        timestamp = await self._retried(lambda left_s: self._timestamps.take(left_s, hold_ms), deadline)
        self._sender.seen_ts = timestamp
        return timestamp

    async def watch_timestamp(self, ranges: list[KeyRange], deadline: float) -> int:
        """Return a new timestamp for a watcher. The coordinator grants no write leases while it is held."""
        await self._deadlines.on_loop()
        control = self._sender.control
        first = await self._retried(
            lambda left_s: control.hold_for_watcher(ranges, SNAPSHOT_HOLD_MS, left_s, count=AHEAD + 1), deadline
        )
        self._sender.seen_ts = first + AHEAD
        return first + AHEAD

    def has_commit_id(self) -> bool:
        """Return True if `commit_id` would need no request now."""
        ids, requested_s = self._ids
        return length_hint(ids) > 0 and self._deadlines.now() - requested_s < IDS_S

    async def commit_id(self, deadline: float) -> tuple[Hold, float]:
        """Return a recent timestamp that no other transaction has, and the time at which it was requested.

        It identifies a commit by value. Its versions are kept for some seconds, and for longer after `keep`.
        """
        while True:
            # Take an id from the stock, unless that is too old or used up. 0 means that there is none.
            stock = self._ids
            ids, requested_s = stock
            fresh = self._deadlines.now() - requested_s < IDS_S
            timestamp = next(ids, 0) if fresh else 0
            if timestamp:
                return Hold(timestamp), requested_s

            # Otherwise fetch a new range. One caller does that, and the others wait for it and start over.
            await self._deadlines.on_loop()
            try:
                async with asyncio.timeout(self._deadlines.left(deadline)):
                    await self._refilling.acquire()
            except TimeoutError:
                raise DeadlineExceeded("the deadline passed while a coordinator was asked for timestamps") from None
            try:
                if self._ids is stock:  # Otherwise another caller has fetched a new range meanwhile.
                    return await self._refill(deadline, used_up=fresh)
            finally:
                self._refilling.release()

    async def _refill(self, deadline: float, *, used_up: bool) -> tuple[Hold, float]:
        """Fetch a new range of ids, and return the first as `commit_id` does."""
        if used_up:
            self._ids_count = min(2 * self._ids_count, IDS_MAX)
        count = self._ids_count
        requested_s = 0.0

        def ask(left_s: float) -> Awaitable[int]:
            nonlocal requested_s
            requested_s = self._deadlines.now()
            return self._sender.control.timestamps(AHEAD + count, left_s, HOLD_MS, FOR_IDS)

        first = await self._retried(ask, deadline) + AHEAD
        self._sender.seen_ts = first + count - 1  # so no commit of this client gets one of the ids as its timestamp
        self._ids = (iter(range(first + 1, first + count)), requested_s)
        return Hold(first), requested_s

    async def _retried(self, ask: Callable[[float], Awaitable[int]], deadline: float) -> int:
        """Repeat `ask(seconds)` until a coordinator answers or the deadline has passed."""
        backoff = self._deadlines.backoff()
        while True:
            try:
                return await ask(self._deadlines.left(deadline))
            except NotTrusted:
                raise
            except Unavailable as error:
                if isinstance(error, DeadlineExceeded) and backoff.cause is None:
                    raise  # No earlier attempt has a cause that would say more.
                await self._deadlines.pause(backoff, deadline, error)

    def keep(self, hold: Hold) -> None:
        self._holds.keep(hold)

    async def close(self) -> None:
        await self._holds.close()
        await self._timestamps.close()


class Timestamps:
    """Batches the timestamp requests of one client. Callers in the same event-loop iteration share one request."""

    def __init__(self, control: Coordinators) -> None:
        self._control = control
        self._open: dict[int, _Callers] = {}  # the requests that have not been sent, by `hold_ms`
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_closed = False

    async def take(self, timeout_s: float, hold_ms: int) -> int:
        """Return a new timestamp. The versions that are visible at it are kept for `hold_ms`."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        while True:
            try:
                return await self._join(deadline, hold_ms)
            except DeadlineExceeded:
                if asyncio.get_running_loop().time() >= deadline:
                    raise
                # The shared request ran into another caller's earlier deadline, so try again.

    async def _join(self, deadline: float, hold_ms: int) -> int:
        """Join the request that is sent in the next iteration of the event loop, and wait for a timestamp."""
        loop = asyncio.get_running_loop()
        waiting = self._open.get(hold_ms)
        if waiting is None or len(waiting) >= TOGETHER_MAX:
            waiting = self._open[hold_ms] = []
            loop.call_soon(self._send, hold_ms, waiting)
        future: asyncio.Future[int] = loop.create_future()
        waiting.append((future, deadline))
        return await future

    def _send(self, hold_ms: int, waiting: _Callers) -> None:
        if self._open.get(hold_ms) is waiting:
            del self._open[hold_ms]
        task = asyncio.get_running_loop().create_task(self._ask(hold_ms, waiting))
        self._tasks.add(task)
        task.add_done_callback(partial(self._ended, hold_ms, waiting))

    def _ended(self, hold_ms: int, waiting: _Callers, task: asyncio.Task[None]) -> None:
        """Leave no caller waiting. A close or the program may cancel the task, possibly before it has begun."""
        self._tasks.discard(task)
        if task.cancelled() and not self._is_closed and not all(future.done() for future, _ in waiting):
            self._send(hold_ms, waiting)
            return
        error = Closed("the client is closed") if task.cancelled() else task.exception()
        if error is not None:
            _fail_all(waiting, error)

    async def _ask(self, hold_ms: int, waiting: _Callers) -> None:
        """Send one request for all these callers, with the earliest deadline, and give each its own timestamp."""
        timeout_s = min(deadline for _, deadline in waiting) - asyncio.get_running_loop().time()
        try:
            first = await self._control.timestamps(len(waiting) + AHEAD, timeout_s, hold_ms)
        except NoKVError as error:
            _fail_all(waiting, error)
            return
        for number, (future, _) in enumerate(waiting):
            if not future.done():
                future.set_result(first + AHEAD + number)

    async def close(self) -> None:
        self._is_closed = True
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def _fail_all(waiting: _Callers, error: BaseException) -> None:
    for future, _ in waiting:
        if not future.done():
            future.set_exception(copy.copy(error))  # each caller adds a traceback


class Holds:
    """Renews the holds of one client for as long as they are referenced and not released."""

    def __init__(self, control: Coordinators) -> None:
        self._control = control
        self._holds: weakref.WeakSet[Hold] = weakref.WeakSet()
        # The pauses are timers and not a task, so that a program which cancels all tasks does not end the renewals.
        self._renewing: asyncio.TimerHandle | asyncio.Task[None] | None = None

    def keep(self, hold: Hold) -> None:
        """Renew `hold` from now on, until it is released or no longer referenced."""
        hold.released = False
        self._holds.add(hold)
        if self._renewing is None:
            self._plan_renewal()

    def _plan_renewal(self) -> None:
        self._renewing = asyncio.get_running_loop().call_later(_renewal_s(), self._begin_renewal)

    def _begin_renewal(self) -> None:
        self._renewing = None
        if timestamps := {(hold.timestamp, hold.renew_ms) for hold in self._holds if not hold.released}:
            self._renewing = asyncio.get_running_loop().create_task(self._renew(sorted(timestamps)))
            self._renewing.add_done_callback(self._renewed)

    def _renewed(self, task: asyncio.Task[None]) -> None:
        if self._renewing is task:  # Otherwise the client is closing.
            self._plan_renewal()

    async def _renew(self, timestamps: list[tuple[int, int]]) -> None:
        """Renew the holds once, oldest first. Forget those that the coordinator refuses."""
        renewed_ms: set[int] = set()
        refused: set[int] = set()
        for timestamp, renew_ms in timestamps:
            if renew_ms in renewed_ms:
                continue  # The hold on an older timestamp keeps these versions too, and for as long.
            with contextlib.suppress(NoKVError):  # try again later; at worst a store reports it as too old
                if await self._control.renew(timestamp, renew_ms, _renewal_s()):
                    renewed_ms.add(renew_ms)
                else:
                    refused.add(timestamp)
        # The next lease holder would not know that these have ended or were released, and would accept them.
        self._holds -= [hold for hold in self._holds if hold.timestamp in refused]

    async def close(self) -> None:
        renewing, self._renewing = self._renewing, None
        if renewing is not None:
            renewing.cancel()
        if isinstance(renewing, asyncio.Task):
            await asyncio.gather(renewing, return_exceptions=True)


def _renewal_s() -> float:
    """Return the time between two renewals, with which a hold survives one that fails."""
    return HOLD_MS / 1000 / 3
