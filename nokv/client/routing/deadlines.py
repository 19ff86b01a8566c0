"""The deadlines of a client's calls, and the pauses between their attempts."""

import asyncio
import time
import types
from collections.abc import Awaitable, Callable, Generator
from threading import get_ident

from nokv.api.types import Timeout, timedelta
from nokv.api.units import seconds
from nokv.client.routing.retry import Backoff
from nokv.errors import Closed, DeadlineExceeded, Forked, KeyLocked, NoKVError, Overloaded, Unavailable, UsageError

RETRY_S_MIN = 0.1
"""A retry begins only if this much time is left, because a write that gets no answer raises Indeterminate.

After a shorter pause, the length of that pause is enough."""
TIMER_SLACK_S = 0.01
"""Timeouts are rounded on the wire, so an attempt can time out this long before its deadline."""


class Deadlines:
    """Decides how long the calls of one client may take. A deadline is a time of the running event loop.

    `servers` and `hint` appear in the error of a call that has run out of time.

    The common calls of a blocking client begin on the caller's thread, and usually end there (`LoopThread.start_here`).
    Code that they reach must await `on_loop` before it uses the event loop or anything that belongs to it.
    """

    def __init__(
        self, timeout_s: float | timedelta, randrange: Callable[[int], int], servers: tuple[str, ...], hint: str
    ) -> None:
        self.closed = False
        self.forked = False
        """True in the child of a fork, where the connections are the parent's. `closed` is then set too."""
        self.timeout_s = seconds(timeout_s, "timeout_s")
        self.randrange = randrange
        self.servers = servers
        self.calls_begin_off_loop = False
        """True if calls may begin on their callers' threads, as in a blocking client of a NoKV cluster."""
        self.loop_thread = 0
        """The id of the event loop's thread. It is known only if `calls_begin_off_loop`."""
        self._is_monotonic = False  # The event loop's time is known to be `time.monotonic`.
        self._hint = hint
        self.timeout(None)  # raises unless the default is positive

    def allow_calls_off_loop(self, *, loop_thread: int) -> None:
        """Let calls begin on other threads than the event loop's, whose id is `loop_thread`."""
        self.loop_thread = loop_thread
        self.calls_begin_off_loop = True

    def now(self) -> float:
        """Return the time of the event loop. The threads of blocking callers may call this too."""
        if self._is_monotonic or self.calls_begin_off_loop:
            return time.monotonic()
        clock = asyncio.get_running_loop().time
        self._is_monotonic = getattr(clock, "__func__", None) is asyncio.BaseEventLoop.time
        return clock()

    def off_loop(self) -> bool:
        """Return True on the thread of a blocking caller."""
        return self.calls_begin_off_loop and self.loop_thread != get_ident()

    @types.coroutine
    def on_loop(self) -> Generator[None]:
        """Move the rest of the call to the event loop, unless it runs there already.

        The bare `yield` returns control to `LoopThread.start_here`, which hands the coroutine to the event loop.
        """
        if self.off_loop():
            yield

    def timeout(self, timeout_s: Timeout) -> float:
        """Return the timeout of a call that was given `timeout_s`. Raise Closed if the client is closed."""
        self.check_open()
        timeout = self.timeout_s if timeout_s is None else timeout_s
        if type(timeout) is not float:
            timeout = seconds(timeout, "timeout_s")
        if not timeout > 0:
            raise UsageError(f"timeout_s must be positive, not {timeout!r}")
        return timeout

    def deadline(self, timeout_s: Timeout) -> float:
        """Return the deadline of a call that begins now."""
        # The usual case skips the call of `timeout`.
        if timeout_s is None and self.timeout_s > 0 and not self.closed:
            return self.now() + self.timeout_s
        return self.now() + self.timeout(timeout_s)

    def left(self, deadline: float) -> float:
        """Return the seconds until `deadline`. Raise DeadlineExceeded if it has passed."""
        left = deadline - self.now()
        if left <= 0:
            raise DeadlineExceeded(f"the deadline passed; nothing was sent; coordinators: {', '.join(self.servers)}")
        return left

    def backoff(self) -> Backoff:
        return Backoff(self.randrange)

    async def pause(self, backoff: Backoff, deadline: float, cause: NoKVError, *, at_once: bool = False) -> None:
        """Wait before the next attempt. Raise an error that names `cause` if that attempt would come too late."""
        self.check_open()
        earlier, backoff.cause = backoff.cause, cause
        # An attempt that our own deadline has cut short says less than the answer before it.
        if earlier is not None and isinstance(cause, Unavailable) and self.now() >= deadline - TIMER_SLACK_S:
            raise earlier if isinstance(earlier, KeyLocked) else self.too_late(cause, earlier) from cause

        # Pause only if the next attempt then has enough time left.
        pause_s = 0.0 if at_once else backoff.next_s()
        latest = deadline - min(pause_s, RETRY_S_MIN)  # the last time at which the next attempt may begin
        if self.now() + pause_s < latest:
            await self.on_loop()
            await asyncio.sleep(pause_s)
            if self.now() < latest:  # a busy event loop may wake the caller late
                return

        # There is no time for another attempt.
        if isinstance(cause, KeyLocked):  # The lock tells the caller more than a timeout would.
            raise cause
        raise self.too_late(cause) from cause

    async def repeat[T](self, attempt: Callable[[], Awaitable[T]], after: type[NoKVError], deadline: float) -> T:
        """Return the result of `attempt()`, which is repeated after each error of the class `after`."""
        backoff = None
        while True:
            try:
                return await attempt()
            except after as error:
                backoff = backoff or self.backoff()
                await self.pause(backoff, deadline, error)

    def too_late(self, cause: NoKVError, earlier: NoKVError | None = None) -> DeadlineExceeded:
        """Return the error of a call whose last attempt has failed with `cause`, and the one before with `earlier`."""
        message = f"the deadline passed; the last attempt said: {cause}"
        if earlier is not None and str(earlier) != str(cause):
            message += f"; the one before it said: {earlier}"
        kind = Overloaded if isinstance(cause, Overloaded) else DeadlineExceeded
        return kind(message, hint=(earlier and earlier.hint) or cause.hint or self._hint)

    def check_open(self) -> None:
        """Raise Closed if the client is closed, or Forked if it belongs to the parent process."""
        if self.closed:
            self.check_process()
            raise Closed("the client is closed")

    def check_process(self) -> None:
        """Raise Forked if the caller has been inherited from the parent process."""
        if self.forked:
            raise Forked(
                "this transaction, snapshot, scan or watcher was begun before the process forked",
                hint="begin another in this process; the client itself keeps working",
            )
