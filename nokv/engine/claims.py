"""The claims of a directory: which keys the transactions with priority use, and which writes must wait for them.

nokv/api/losses.py has the design, and nokv/api/fair_queue.py the rules. Here a rank is a time of the monotonic clock,
which all processes share.

The compiled write paths know only a *version* of the claims, which is 0 while there are none. Otherwise they call
`admit` before each write, and again if the version has changed meanwhile. Reads never come here. Any thread may call
the methods.
"""

import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

from nokv._ext.base.batch import WriteBatch
from nokv._ext.base.budget import refuse_inline
from nokv._ext.base.scopes import Held, announce_claims, current_rank, written_ranges
from nokv.api.fair_queue import NO_RANK, Ticket
from nokv.api.ranges import merged
from nokv.api.types import Range
from nokv.env.waiting import WaitingQueue


class Claims(WaitingQueue):
    """The claims of a directory that one process writes. The methods get the database, which no part may refer to."""

    is_shared = False

    def __init__(self) -> None:
        super().__init__(time.monotonic)
        self.turns = WaitingQueue(time.monotonic)
        self._version = 0

    @property
    def is_empty(self) -> bool:
        return not self.queue.claims.tickets

    def is_claimed_elsewhere(self, db: Any, ranges: list[Range]) -> bool:
        """Return True if another process has claimed a key of these ranges. This never waits."""
        return False

    def admit(self, db: Any, batch: WriteBatch, arrival: int) -> int:
        """Wait for the claims that held a key of the batch at the write's `arrival`. Return that, which is now if 0."""
        if self.is_nested:
            return arrival
        self._refresh(db)
        call = TaskWrite.current(db)
        write = Ticket(current_rank(db) or NO_RANK, merged(written_ranges(batch)), is_write=True)
        with self._mutex:
            write.arrival = arrival or (call.arrival if call else 0) or self.queue.epoch
            if self.queue.holder_against(write, self._clock()) is None:
                return write.arrival
        refuse_inline()
        if call is not None:
            call.ticket, call.batch = write, batch
            if call.is_repeatable:
                raise Held
        try:
            self.enter(db, write)
            if call is None or not call.is_cancelled:
                self.wait(write)
        finally:
            self.leave(write)
        if call is not None and call.is_cancelled:
            raise Held
        db._check_open()
        return write.arrival

    def enter(self, db: Any, write: Ticket) -> None:
        """Let a write join the queue. This never waits, so an event loop may call it."""
        self.join(write)

    def take(self, db: Any, claim: Ticket) -> None:
        """Add a claim or renew it. The caller then waits until it is ready."""
        self.join(claim)
        self._announce(db)

    def release(self, db: Any, claim: Ticket) -> None:
        """End a claim, which need not exist."""
        self.leave(claim)
        self._announce(db)

    def end_waits(self) -> None:
        """Wake all who wait, because the database has been closed."""
        for waiting in (self, self.turns):
            for ticket in reversed(list(waiting.queue.waiting)):
                waiting.leave(ticket)

    def _refresh(self, db: Any) -> None:
        """Learn the claims of other processes."""

    def _announce(self, db: Any) -> None:
        with self._mutex:
            self._version += 1
            announce_claims(db, 0 if self.is_empty else self._version)


class TaskWrite:
    """A write that a thread makes for an asyncio task, which finds it in TASK_WRITE.

    If it `is_repeatable`, it raises Held instead of waiting for a claim. The task then waits with `ticket`, and repeats
    it. Otherwise the thread waits, and raises Held only if the task is cancelled. Nothing of `batch` is written then.

    `is_aside()` is true while the thread runs the program's iterator, whose own writes are not part of this one."""

    def __init__(self, db: Any, *, is_repeatable: bool) -> None:
        self.db = db
        self.is_repeatable = is_repeatable
        self.is_aside: Callable[[], bool] = lambda: False
        self.is_cancelled = False
        self.ticket: Ticket | None = None
        self.batch: WriteBatch | None = None

    @staticmethod
    def current(db: Any) -> TaskWrite | None:
        call = TASK_WRITE.get()
        return call if call is not None and call.db is db and not call.is_aside() else None

    @property
    def arrival(self) -> int:
        return 0 if self.ticket is None else self.ticket.arrival

    def cancel(self) -> None:
        """End the wait of the thread, if there is one or will be one."""
        self.is_cancelled = True
        if self.ticket is not None:
            self.db._claims.leave(self.ticket)


TASK_WRITE: ContextVar[TaskWrite | None] = ContextVar("nokv_task_write", default=None)
