"""A clock that excludes the time during which our processes were stopped or starved of CPU.

A thread wakes up every 50 ms. If it wakes up late (the process was stopped, the machine was suspended or the processors
were busy), only the normal length of a tick is counted. Time limits for real processes use this clock, so that the
product is not blamed for time in which it could not run.

    with MachineTime() as time: time.now(); time.stood_still_s
"""

import threading
import time
from collections.abc import Callable
from types import TracebackType
from typing import Self

TICK_S = 0.05
LATE_S = 0.03
"""A tick that is this late still counts in full, because other threads of this process also need to run."""
STOOD_STILL_S = 1.0
"""A gap between ticks that is longer than this counts as a stop of the machine, not as slowness."""


class MachineTime:
    """A thread-safe clock that skips stalls. `clock` must return monotonic seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._at = (clock(), 0.0)  # the time of the last tick, and the seconds counted up to it
        self.stood_still_s = 0.0
        self.last_stop = float("-inf")
        """The value of `now()` when the machine last stood still."""
        self._ending = threading.Event()
        self._ticker = threading.Thread(target=self._run, name="machine-time", daemon=True)

    def __enter__(self) -> Self:
        self._ticker.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._ending.set()
        self._ticker.join()

    def now(self) -> float:
        """Return the seconds since this object was created, excluding stalls."""
        ticked, counted = self._at
        return counted + min(self._clock() - ticked, TICK_S + LATE_S)

    def tick(self) -> None:
        now, (ticked, counted) = self._clock(), self._at
        took = now - ticked
        self._at = (now, counted + min(took, TICK_S + LATE_S))
        if took > STOOD_STILL_S:
            self.stood_still_s += took
            self.last_stop = self._at[1]

    def _run(self) -> None:
        while not self._ending.wait(TICK_S):
            self.tick()
