"""A clock that advances only when the test tells it to."""

import bisect
import threading
from collections.abc import Callable
from operator import itemgetter


class FakeClock:
    """A `nokv.env.Clock`. `advance_*` moves both of its clocks, and `jump_wall_ms` only the wall clock."""

    def __init__(self, *, monotonic_ns: int = 1_000_000_000, time_ms: int = 1_700_000_000_000) -> None:
        self._monotonic_ns = monotonic_ns
        self._wall_ns = time_ms * 1_000_000
        self._mutex = threading.Lock()

    def monotonic_ns(self) -> int:
        return self._monotonic_ns

    def time_ms(self) -> int:
        return self._wall_ns // 1_000_000

    def advance_ns(self, delta_ns: int) -> None:
        if delta_ns < 0:
            raise ValueError("a monotonic clock does not go back; use jump_wall_ms")
        with self._mutex:
            self._monotonic_ns += delta_ns
            self._wall_ns += delta_ns

    def advance_ms(self, delta_ms: int) -> None:
        self.advance_ns(delta_ms * 1_000_000)

    def jump_wall_ms(self, delta_ms: int) -> None:
        """Move the wall clock forwards or backwards, as NTP or an operator might."""
        with self._mutex:
            self._wall_ns += delta_ms * 1_000_000


class FakeSchedulingClock(FakeClock):
    """A `nokv.env.SchedulingClock` for one thread. `advance_*` stops at each callback that becomes due, and runs it."""

    def __init__(self, *, monotonic_ns: int = 1_000_000_000, time_ms: int = 1_700_000_000_000) -> None:
        super().__init__(monotonic_ns=monotonic_ns, time_ms=time_ms)
        self._calls: list[tuple[int, Callable[[], None]]] = []  # by due time, and then in the order of their arrival

    def call_after_ns(self, delay_ns: int, callback: Callable[[], None], /) -> None:
        bisect.insort(self._calls, (self.monotonic_ns() + delay_ns, callback), key=itemgetter(0))

    def advance_ns(self, delta_ns: int) -> None:
        end_ns = self.monotonic_ns() + delta_ns
        while self._calls and self._calls[0][0] <= end_ns:
            due_ns, callback = self._calls.pop(0)
            super().advance_ns(due_ns - self.monotonic_ns())
            callback()
        super().advance_ns(end_ns - self.monotonic_ns())
