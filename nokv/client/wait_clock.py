"""A clock for the time that a client waits for its stores. It stands still while the program blocks the event loop.

During such a pause no request is sent and no answer is read, so the pause says nothing about a store. Every decision
to hold back the calls to a store uses this clock. Deadlines do not, because a caller's timeout is real time.
"""

import asyncio
import math
import time
from collections.abc import Callable

TICK_S = 0.01
"""The interval of the timer that notices pauses. A pause counts as waiting for at most two ticks."""


class WaitClock:
    """The time of one event loop, less its pauses.

    The timer runs only while `is_waiting()` is true or the clock is being read, so an idle client does not wake up.
    It is in one of three states:

    - Stopped: `_timer` is None. The next `now` starts it.
    - Running for a lone call (`_is_sparse`): it had been stopped for more than a tick, and has not fired since. The end
      of that call stops it at once, with `stop_if_idle`.
    - Running steadily: each tick starts the next, until one finds that the clock was neither read nor needed.
    """

    def __init__(self, is_waiting: Callable[[], bool]) -> None:
        self.paused_s = 0.0
        """The total of the pauses up to the last call of `now`."""
        self._is_waiting = is_waiting
        self._was_read = False  # True if `now` was called since the last tick
        self._loop_time = time.monotonic  # replaced by the loop's clock when the timer first starts
        self._timer: asyncio.TimerHandle | None = None
        self._runs_until_s = -math.inf  # the time of the loop at which a pause begins, unless the timer fires first
        self._stopped_s = -math.inf  # the time of the loop at which the timer was last stopped
        self._is_sparse = False  # True from a start after more than an idle tick until the timer fires or stops

    def now(self) -> float:
        """Return the time of the loop less all pauses so far, and keep the timer running."""
        self._was_read = True
        now_s = self._loop_time()
        if now_s > self._runs_until_s:  # the timer is stopped or overdue
            now_s = self._restart()
        return now_s - self.paused_s

    def stop_if_idle(self) -> None:
        """Stop the timer after a call that came alone, so that it does not wake an idle program.

        Calls that follow each other closely share one timer, which costs less than starting one for each."""
        if self._is_sparse and not self._is_waiting():
            self._stop(self._loop_time())

    def _restart(self) -> float:
        """Start the timer again, and return the time of the loop."""
        loop = asyncio.get_running_loop()
        self._loop_time, now_s = loop.time, loop.time()
        is_sparse = self._timer is None and now_s - self._stopped_s > TICK_S
        self._stop(now_s)
        self._is_sparse = is_sparse
        self._timer = loop.call_at(now_s + TICK_S, self._tick)
        self._runs_until_s = now_s + 2 * TICK_S
        return now_s

    def _stop(self, now_s: float) -> None:
        """Cancel the timer. If it is overdue, the program has blocked the loop, and that time counts as a pause."""
        if self._timer is not None:
            self._timer.cancel()
            self.paused_s += max(now_s - self._runs_until_s, 0)
        self._timer = None
        self._runs_until_s = -math.inf
        self._stopped_s = now_s
        self._is_sparse = False

    def _tick(self) -> None:
        """Start the next tick if the clock is in use, and otherwise stop."""
        if self._was_read or self._is_waiting():
            self._was_read = False
            self._restart()
        else:
            self._stop(self._loop_time())
