"""Times the syncs of a log, and moves them to another thread while the disk is slow.

On a fast disk, handing a sync to a thread costs more than waiting for it, and writes no longer gather into batches
meanwhile. On a slow disk, a sync on the event loop delays every read. All methods belong to the loop's thread.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from time import perf_counter

from nokv.rpc.latencies import FSYNCS

Offload = Callable[[Callable[[], float], Callable[[float, BaseException | None], None]], Callable[[], object]]
"""`offload(work, done)` runs `work` on another thread after all earlier work, and then calls `done(result, error)` on
the loop's thread. It returns a function that blocks until `work` has ended."""

SLOW_S = 0.005
"""Syncs that usually take this long run on another thread. On a busy machine, a fast disk seems to take a few ms."""
SAMPLES = 5
"""The number of recent syncs by which the disk is judged."""


class LogSyncs:
    """The syncs of one log. Without `offload`, all of them run on the loop. `clock` returns seconds."""

    def __init__(self, offload: Offload | None = None, clock: Callable[[], float] = perf_counter) -> None:
        self.is_slow = False
        """True while callers should use `begin` instead of `run`."""
        self._offload = offload
        self._clock = clock
        self._latest_s = deque([0.0] * SAMPLES, maxlen=SAMPLES)
        self._under_way: deque[Callable[[], object]] = deque()
        self._waited_ticks = 0  # for the first of those

    @property
    def usual_s(self) -> float:
        """The second shortest of the latest times.

        The longer ones may include waits for a processor or the GIL, and the shortest sync may have had nothing to
        write.
        """
        return sorted(self._latest_s)[1]

    def run(self, sync: Callable[[], None]) -> None:
        """Call `sync` on this thread."""
        self._record(self._timed(sync))

    def begin(self, sync: Callable[[], None], done: Callable[[BaseException | None], None]) -> None:
        """Call `sync` on the other thread, and then `done` on this one, with the error if there was one."""
        assert self._offload is not None
        self._under_way.append(self._offload(partial(self._timed, sync), partial(self._ended, done)))

    def tick(self, ticks_max: int) -> None:
        """Count a tick, and block until the running sync has ended if it has lasted for `ticks_max` of them.

        A process whose disk hangs must fall silent, so that its followers elect other leaders and its clients find
        them. It then behaves just as if the sync had begun on this thread.
        """
        if self._under_way:
            self._waited_ticks += 1
            if self._waited_ticks >= ticks_max:
                wait_for_end = self._under_way[0]
                wait_for_end()

    def _timed(self, sync: Callable[[], None]) -> float:
        began_s = self._clock()
        sync()
        return self._clock() - began_s

    def _ended(self, done: Callable[[BaseException | None], None], took_s: float, error: BaseException | None) -> None:
        self._under_way.popleft()
        self._waited_ticks = 0
        if error is None:
            self._record(took_s)
        done(error)

    def _record(self, took_s: float) -> None:
        FSYNCS.observe(took_s, "a sync of the Raft log")
        self._latest_s.append(took_s)
        if self.is_slow or took_s >= SLOW_S:  # A quick sync cannot make a fast disk count as slow.
            self.is_slow = self.usual_s >= SLOW_S and self._offload is not None
