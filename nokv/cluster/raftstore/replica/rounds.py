"""Decides when the queued requests of a store's regions go to Raft. One thread.

A *round* hands over the requests of all regions. It costs syncs and messages, and each region in it costs nearly as
much for one write as for ten. A round normally begins at the end of the event-loop iteration in which a request
arrives. On a saturated store, writes would only wait in the queues of later stages. They therefore gather until the
previous round has been applied, which makes rounds fewer and larger. If that leaves the store idle, as it would with a
distant or failed follower, the store is no longer saturated, and rounds overlap again.
"""

from collections.abc import Callable
from typing import Protocol

from nokv.cluster.raftstore.replica.request_queue import RequestQueue

SATURATED_SHARE = 0.9
"""Writes gather while the store is busy for at least this share of the time."""
MEASURE_TICKS = 10
"""The share is measured for this long after a round with several regions, so an idle store pays nothing."""
SAMPLE_TICKS = 2
SAMPLES_AVERAGED = 3
"""The share is a moving average, to which each sample contributes one part in this many."""
WAIT_TICKS_MAX = 3
"""A round holds back the next one until its third tick at the latest."""


class RoundMember(Protocol):
    """A replica as the rounds see it."""

    removed: bool
    requests: RequestQueue

    @property
    def waited_for(self) -> bool: ...
    def flush(self) -> None: ...
    def expire(self, now_ns: int, /) -> None: ...


class Rounds:
    """The rounds of one store.

    `schedule(act)` runs `act` and a Raft cycle at the end of the iteration. `busy_clock` returns the nanoseconds for
    which the store's thread has been busy.
    """

    def __init__(
        self, schedule: Callable[[Callable[[], None]], object], now_ns: Callable[[], int], busy_clock: Callable[[], int]
    ) -> None:
        self._schedule = schedule
        self._now_ns = now_ns
        self._busy_clock = busy_clock
        self._waited_for: dict[RoundMember, None] = {}  # the replicas that may have a request with a deadline
        self._due: dict[RoundMember, None] = {}  # the replicas of the round that is scheduled
        self._gathered: dict[RoundMember, None] = {}  # the replicas that wait until the previous round is applied
        self._under_way: set[RoundMember] = set()  # the regions of the previous round that have applied nothing since
        self._round_tick = 0  # when that round began
        self._ticks = 0
        self._measure_until_tick = 0
        self._sample: tuple[int, int] | None = None  # the last readings of the clock and of `busy_clock`
        self._busy_share = 0.0

    def flush_soon(self, peer: RoundMember) -> None:
        """Call `peer.flush` in the next round. A region with queued reads does not wait for the previous round."""
        self._waited_for[peer] = None
        if self._under_way and not peer.requests.reads.queued:
            self._gathered[peer] = None
            return
        if not self._due:
            self._schedule(self._run)
        self._due[peer] = None

    def watch_deadlines(self, peer: RoundMember) -> None:
        """Make `tick` check this replica, which now has a change with a deadline."""
        self._waited_for[peer] = None

    def applied(self, peer: RoundMember) -> None:
        """Note that a leader has applied entries."""
        if peer in self._under_way:
            self._under_way.remove(peer)
            if not self._under_way:
                self._release()

    @property
    def has_waiters(self) -> bool:
        return bool(self._waited_for or self._under_way)

    def tick(self) -> None:
        """End an overdue round, and answer the requests whose deadline has passed. Idle regions cost nothing."""
        self._ticks += 1
        if self._ticks % SAMPLE_TICKS == 0:
            self._measure()
        if self._under_way and self._ticks - self._round_tick >= WAIT_TICKS_MAX:
            self._under_way.clear()
            self._release()
        now_ns = self._now_ns()
        for peer in list(self._waited_for):
            if peer.waited_for:
                peer.expire(now_ns)
            else:
                del self._waited_for[peer]

    def _run(self) -> None:
        """Flush the due replicas. On a saturated store, a round of several regions holds back the next one."""
        due, self._due = self._due, {}
        for peer in due:
            if not peer.removed:
                peer.flush()
        if len(due) > 1 and not self._under_way and self._is_saturated():
            self._round_tick = self._ticks
            self._under_way = {peer for peer in due if peer.requests.writes.has_proposals}

    def _release(self) -> None:
        """Schedule a round for the replicas that have waited for the previous one."""
        if self._gathered and not self._due:
            self._schedule(self._run)
        self._due |= self._gathered
        self._gathered.clear()

    def _is_saturated(self) -> bool:
        """Return True if the store has no time to spare. Keep that measurement running."""
        self._measure_until_tick = self._ticks + MEASURE_TICKS
        return self._busy_share >= SATURATED_SHARE

    def _measure(self) -> None:
        """Update the share of the time for which the store is busy, or forget it if no round has asked lately."""
        if self._ticks > self._measure_until_tick:
            self._sample, self._busy_share = None, 0.0
            return
        now_ns, busy_ns = self._now_ns(), self._busy_clock()
        sampled_ns, busy_before_ns = self._sample or (now_ns, busy_ns)
        if now_ns > sampled_ns:
            share = (busy_ns - busy_before_ns) / (now_ns - sampled_ns)
            self._busy_share += (share - self._busy_share) / SAMPLES_AVERAGED
        self._sample = (now_ns, busy_ns)
