"""Lets the threads and tasks of one process wait in a `FairQueue`, for a claim or for their *turn*.

A waiter sleeps until its ticket is notified, or its blocker expires. A task holds no thread meanwhile.

Turns are the step before priority. Of the transactions that have read one key and write it, only one can commit. If all
of them tried again at once, most attempts would be wasted, and most callers would soon need priority. A call of `run`
that has lost therefore queues for such keys with the other calls of its handle, and only the first makes an attempt. A
turn is a claim in a queue that no write consults, so it holds no writer up and needs no other process.
"""

import contextlib
import itertools
import threading
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING

from nokv.api.fair_queue import FairQueue, Ticket
from nokv.api.ranges import merged
from nokv.env.locks import interrupt_safe

if TYPE_CHECKING:
    import asyncio

TURN_S = 0.25
"""A turn lasts this long for each attempt, because the call that has it may be waiting for one behind it."""
CONTENDED_KEYS_MAX = 15
"""After a loss, a call queues for the key of the conflict and for at most this many others."""
SLEEP_S_MAX = 10.0
"""A waiter looks at its ticket after this long in any case, because Ctrl-C may have cut a notification short."""

_turn_ranks = itertools.count(1)


class WaitingQueue:
    """A queue that any thread may use. `clock` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.queue = FairQueue()
        self._clock = clock
        self._lock = threading.RLock()
        self._mutex = interrupt_safe(self._lock)
        self._changes: deque[tuple[Callable[[Ticket, float], None], Ticket]] = deque()

    @property
    def is_nested(self) -> bool:
        """True in a signal handler or a finalizer that has interrupted the queue's own code. It must not wait."""
        return bool(self._lock._is_owned())  # type: ignore[attr-defined]

    def join(self, ticket: Ticket) -> None:
        """See `FairQueue.join`. The caller must `leave` in the end, whatever happens."""
        self._change(self.queue.join, ticket)

    def leave(self, ticket: Ticket) -> None:
        """Remove a ticket. If a thread or task waits with it, that wait ends."""
        self._change(self.queue.leave, ticket)

    def wait(self, ticket: Ticket) -> None:
        """Block until the ticket is ready."""
        while not ticket.is_ready and not self.is_nested:
            asleep = threading.Lock()
            asleep.acquire()
            ticket.notify = partial(_wake_thread, asleep)
            if sleep_s := self._sleep_s(ticket):
                asleep.acquire(timeout=sleep_s)

    async def wait_async(self, ticket: Ticket) -> None:
        """Like `wait`, for a task."""
        import asyncio  # A program without asyncio does not pay for its import.

        loop = asyncio.get_running_loop()
        while not ticket.is_ready:
            woken: asyncio.Future[None] = loop.create_future()
            ticket.notify = partial(_wake_task, woken, threading.get_ident())
            if sleep_s := self._sleep_s(ticket):
                timer = loop.call_later(sleep_s, _resolve, woken)
                try:
                    await woken
                finally:
                    timer.cancel()

    def _sleep_s(self, ticket: Ticket) -> float:
        """Return the time after which the waiter must look again, or 0 if the ticket is ready."""
        self._change(self.queue.review, ticket)
        with self._mutex:
            return 0.0 if ticket.is_ready else min(max(ticket.due_s - self._clock(), 0.001), SLEEP_S_MAX)

    def _change(self, change: Callable[[Ticket, float], None], ticket: Ticket) -> None:
        """Apply a change. A nested caller leaves it to the call that it has interrupted, or to the next one."""
        self._changes.append((change, ticket))
        if not self.is_nested:
            with self._mutex:
                while self._changes:
                    change, ticket = self._changes.popleft()
                    change(ticket, self._clock())


class Turn:
    """The place of one call of `run` among the turns of its handle. The call must `leave` when it ends."""

    ticket: Ticket | None = None  # None until the call has queued

    def __init__(self, turns: WaitingQueue) -> None:
        self._turns = turns

    @property
    def is_awaited(self) -> bool:
        """True if other calls queue behind this one."""
        return self.ticket is not None and bool(self.ticket.followers)

    def wait(self, keys: Collection[bytes]) -> bool:
        """Wait for the calls that have lost on one of the keys earlier. Return False if there are none."""
        if (ticket := self._queue(keys)) is not None:
            self._turns.wait(ticket)
        return ticket is not None

    async def wait_async(self, keys: Collection[bytes]) -> bool:
        """Like `wait`, for a task."""
        if (ticket := self._queue(keys)) is not None:
            await self._turns.wait_async(ticket)
        return ticket is not None

    def leave(self) -> None:
        if self.ticket is not None:
            self._turns.leave(self.ticket)

    def _queue(self, keys: Collection[bytes]) -> Ticket | None:
        """Queue for these keys too. Return the ticket if other calls come first."""
        if not keys:
            return None
        ticket = self.ticket = self.ticket or Ticket(next(_turn_ranks), [], TURN_S)
        wanted = merged([*ticket.keys, *((key, key + b"\0") for key in keys)])
        if wanted != ticket.keys:
            ticket.keys = wanted
        self._turns.join(ticket)
        return None if ticket.is_ready else ticket


def _wake_thread(asleep: threading.Lock) -> None:
    if asleep.locked():  # Notifications come under the queue's mutex, so no other one releases it meanwhile.
        asleep.release()


def _wake_task(woken: asyncio.Future[None], thread: int) -> None:
    if woken.done():
        return
    with contextlib.suppress(RuntimeError):  # The event loop is closed. The ticket will expire.
        if thread == threading.get_ident():
            woken.set_result(None)
        else:
            woken.get_loop().call_soon_threadsafe(_resolve, woken)


def _resolve(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)
