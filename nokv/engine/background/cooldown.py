"""Spreads the compactions of a server over time, so that they leave the disk to its log.

Each write of a server waits for a sync of the log, and that sync queues behind whatever a compaction has given to the
disk. Compactions come in bursts: when the garbage of a large directory is due, one of them may rewrite most of its
tables. That work cannot shrink, but it need not be done at once. So a table that was written beside clients' writes is
followed by a cooldown, which has four bounds:

- It lasts a multiple of the table's own time, so compactions get a fixed share of the disk's time.
- It ends earlier if much is logged meanwhile, so compactions keep pace with any rate of writes.
- It ends soon after the log has fallen silent, so it delays neither a server's stop nor the clean-up of an idle one.
- It ends at once when other work waits for the compaction.

RocksDB's auto-tuned rate limiter has the same aim. It limits bytes per second, while this measures time, which needs no
estimate of the disk's speed.
"""

import time
from collections.abc import Callable

from nokv.env.ports import Clock

TIME_FACTOR = 7
"""A cooldown lasts this many times as long as its table has taken."""
COOLDOWN_NS_MAX = 5_000_000_000
POLL_NS = 20_000_000
"""The other bounds are checked at this interval."""
QUIET_POLLS_MAX = 10
"""The log counts as silent after this many polls without a new record. An idle store logs about one each second."""
WRITTEN_PER_LOGGED = 16
"""Compactions may write this many bytes for each byte that is logged, which is more than they need on average."""


class Cooldown:
    """Pauses the compaction thread. `logged_bytes()` counts all that was ever appended to the log."""

    def __init__(
        self,
        clock: Clock,
        logged_bytes: Callable[[], int],
        is_awaited: Callable[[], bool],
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._clock = clock
        self._logged_bytes = logged_bytes
        self._is_awaited = is_awaited
        self._sleep = sleep
        self.begin_table()

    def begin_table(self) -> None:
        self._began_ns = self._clock.monotonic_ns()
        self._logged_before = self._logged_bytes()

    def end_table(self, size: int) -> None:
        """Pause after a table of `size` bytes, and begin the next. If nothing was logged, it has delayed no write."""
        if self._logged_bytes() > self._logged_before:
            pause_ns = min(TIME_FACTOR * (self._clock.monotonic_ns() - self._began_ns), COOLDOWN_NS_MAX)
            self._pause(pause_ns, until_logged=self._logged_before + size // WRITTEN_PER_LOGGED)
        self.begin_table()

    def _pause(self, pause_ns: int, *, until_logged: int) -> None:
        quiet_polls = 0
        for _ in range(pause_ns // POLL_NS):
            logged = self._logged_bytes()
            if logged >= until_logged or quiet_polls == QUIET_POLLS_MAX or self._is_awaited():
                return
            self._sleep(POLL_NS / 1e9)
            quiet_polls = quiet_polls + 1 if self._logged_bytes() == logged else 0
