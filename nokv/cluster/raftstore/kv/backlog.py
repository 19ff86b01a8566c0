"""Keeps the writes that a store cannot start yet, and refuses those that have waited too long. One thread.

A proposed write cannot be taken back, and it delays everything else on the event loop. So a store starts only as much
as it has lately finished in a short time. Other writes wait here, where a refusal is cheap and definite. Their answers
say how long they waited, which makes clients slow down (client/routing/throttle.py).

A write is *under way* from its start to its answer. A *step* is a command of a transaction, such as a prewrite.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from nokv.cluster.mvcc.requests import only_finishes
from nokv.cluster.raftstore.request import Reply, ReplyStream, StepRequest, WriteRequest, WriteState
from nokv.errors import Busy, NoKVError

BUSY_NS = 100_000_000
"""The writes under way should keep the store busy for this long. Waiting for a disk or a follower does not count."""
COMMIT_NS = 1_000_000_000
"""They should also be finished within this time, which matters if the followers are slower than the leader."""
MEASURE_NS = 400_000_000
"""The speed of the store is averaged over about this time."""
REQUEST_BYTES = 2048
"""The cost of a write is its size, plus this much for the request or for each transaction step in it."""
KEY_BYTES = 64
"""Each key of a plain write adds this much."""
ROOM_BYTES_MIN = 256 << 10
"""The *room* is the total cost of the writes that may be under way. It follows the store's speed, within bounds."""
ROOM_BYTES_FIRST = 1 << 20
ROOM_BYTES_MAX = 64 << 20
TURN_BYTES = 32 << 10
"""The clients that have waiting writes take turns of this size."""
WAITING_BYTES_MAX = 256 << 20
"""Limits the memory of the waiting writes. At this size the next one is refused at once."""
BLOCKED_TICKS = 2
"""A write that is not in the log after this time waits for a lock or a coordinator, and gives up its room."""
STUCK_TICKS = 15
"""After this time any write gives up its room, so that a region without a majority does not stop the others."""
OVERLOADED_NS = 2_000_000_000
"""A store is overloaded if writes have been waiting for this long, without a break of half this time."""


_Started = tuple[Reply, int, int]
"""The original `reply` of a write under way, its cost, and the tick at which it started."""


class _Sample(NamedTuple):
    """The readings from whose changes the store's speed is computed."""

    now_ns: int
    busy_ns: int
    finished_bytes: int


class _Waiting(NamedTuple):
    request: WriteRequest
    cost: int
    since_ns: int
    resume: Callable[[NoKVError | None], None]

    def is_hopeless(self, now_ns: int) -> bool:
        """Return True if its caller has gone, or if it has used half of its time and has too little left to commit."""
        request = self.request
        if request.stream is not None and request.stream.has_given_up(request):
            return True
        return request.deadline_ns - now_ns <= min(now_ns - self.since_ns, COMMIT_NS)


class WriteBacklog:
    """The writes of all regions of one store.

    `schedule(act)` runs `act` in the next event-loop iteration. `busy_clock` returns the nanoseconds for which the
    store's thread has been busy.
    """

    def __init__(
        self, schedule: Callable[[Callable[[], None]], object], now_ns: Callable[[], int], busy_clock: Callable[[], int]
    ) -> None:
        self._schedule = schedule
        self._now_ns = now_ns
        self._busy_clock = busy_clock
        self._ticks = 0
        self._room = ROOM_BYTES_FIRST
        self._under_way: dict[WriteRequest, _Started] = {}  # in the order in which they started
        self._started = self._finished = 0  # the total costs; their difference is under way
        self._sample: _Sample | None = None
        self._queues: dict[ReplyStream | None, deque[_Waiting]] = {}  # in the order of their turns
        self._waiting_bytes = self._turn_bytes = 0
        self._is_scheduled = False
        self._queued_from_ns = self._queued_until_ns = 0  # the latest period in which writes have waited

    @property
    def is_overloaded(self) -> bool:
        """True if writes have been waiting for OVERLOADED_NS, and have done so until recently."""
        is_recent = self._now_ns() - self._queued_until_ns < OVERLOADED_NS // 2
        return is_recent and self._queued_until_ns - self._queued_from_ns >= OVERLOADED_NS

    def admit(self, request: WriteRequest) -> bool:
        """Return True if a decoded write may start now. Otherwise the caller must pass it to `hold`."""
        cost = _cost(request)
        if self._queues or (self._under_way and not self._has_room(cost)):
            # A step that only finishes a transaction never waits, because other writes may wait for its locks.
            return isinstance(request, StepRequest) and only_finishes(request.step)
        self._start(request, cost)
        return True

    def hold(self, request: WriteRequest, resume: Callable[[NoKVError | None], None]) -> None:
        """Call `resume(None)` when the write may start, or `resume(error)` to refuse it."""
        waiting = _Waiting(request, _cost(request), self._now_ns(), resume)
        is_full = self._waiting_bytes >= WAITING_BYTES_MAX
        self._waiting_bytes += waiting.cost
        if is_full:
            self._release(waiting, waiting.since_ns, refuse=True)
        else:
            request.state = WriteState.BACKLOG
            self._queues.setdefault(request.stream, deque()).append(waiting)

    def waiting(self) -> Iterator[WriteRequest]:
        return (waiting.request for queue in self._queues.values() for waiting in queue)

    def close(self) -> None:
        """Refuse all waiting writes."""
        self._refuse_if(lambda _waiting, _now_ns: True)

    def tick(self) -> None:
        """Take the room from writes that make no progress, adapt it to the store's speed, and start waiting writes."""
        self._ticks += 1
        for request, (_reply, _cost_bytes, start_tick) in list(self._under_way.items()):
            # The groups of a divided request wait for no lock, so they are proposed at once.
            is_in_log = request.state in (WriteState.PROPOSED, WriteState.DIVIDED)
            if self._ticks - start_tick >= (STUCK_TICKS if is_in_log else BLOCKED_TICKS):
                request.reply, cost, _ = self._under_way.pop(request)  # Its answer no longer passes through `_answer`.
                self._finished += cost
        self._measure()
        if self._queues:
            now_ns = self._now_ns()
            if now_ns - self._queued_until_ns >= OVERLOADED_NS // 2:  # After such a break, a new period begins.
                self._queued_from_ns = min(queue[0].since_ns for queue in self._queues.values())
            self._queued_until_ns = now_ns
            self._refuse_if(_Waiting.is_hopeless)
            self._start_waiting()

    # -- the writes under way -----------------------------------------------------------------------------------------
    def _has_room(self, cost: int) -> bool:
        used = self._started - self._finished
        if not used or used + cost <= self._room:
            return True
        # A write that is larger than the whole room leaves a quarter of it to others.
        _, oldest_cost, _ = next(iter(self._under_way.values()))
        return oldest_cost > self._room and used - oldest_cost + cost <= self._room // 4

    def _start(self, request: WriteRequest, cost: int) -> None:
        self._started += cost
        self._under_way[request] = (request.reply, cost, self._ticks)
        request.reply = self._answer

    def _answer(self, request: Any, error: NoKVError | None, results: bytes, commit_ts: int) -> None:
        """Take the place of the `reply` of each write under way, so that its answer frees its room."""
        reply, cost, _ = self._under_way.pop(request)
        self._finished += cost
        if self._queues and not self._is_scheduled:
            self._is_scheduled = True
            self._schedule(self._start_waiting)
        reply(request, error, results, commit_ts)

    def _measure(self) -> None:
        """Adapt the room to the store's speed. A store with little to do shows none, and forgets a high one."""
        if not self._queues and self._started - self._finished <= ROOM_BYTES_MIN:
            self._sample = None
            self._room = min(self._room, max(self._room // 2, ROOM_BYTES_FIRST))
            return
        before = self._sample
        if before is not None and before.finished_bytes == self._finished:
            return  # Nothing has finished, so the sample goes on.
        now = self._sample = _Sample(self._now_ns(), self._busy_clock(), self._finished)
        if before is None:
            return  # A speed needs two samples.

        # The room is what the store finishes in BUSY_NS of work or in COMMIT_NS of real time, whichever is less.
        took_ns = now.now_ns - before.now_ns
        periods = max((now.busy_ns - before.busy_ns) / BUSY_NS, max(took_ns, 1) / COMMIT_NS)
        room = (now.finished_bytes - before.finished_bytes) / periods
        # Move towards it as a moving average, in which a sample counts by its duration.
        weight = min(1, took_ns / MEASURE_NS)
        self._room += int((room - self._room) * weight)
        self._room = max(ROOM_BYTES_MIN, min(self._room, ROOM_BYTES_MAX))

    # -- the waiting writes -------------------------------------------------------------------------------------------
    def _start_waiting(self) -> None:
        """Start waiting writes while there is room. A client goes to the end of the order after TURN_BYTES."""
        self._is_scheduled = False
        now_ns = self._now_ns()
        while self._queues:
            stream, queue = next(iter(self._queues.items()))
            if not self._has_room(queue[0].cost):
                return
            waiting = queue.popleft()
            self._turn_bytes += waiting.cost
            if not queue or self._turn_bytes >= TURN_BYTES:
                self._turn_bytes = 0
                del self._queues[stream]
                if queue:
                    self._queues[stream] = queue
            self._release(waiting, now_ns, refuse=waiting.is_hopeless(now_ns))

    def _refuse_if(self, condition: Callable[[_Waiting, int], bool]) -> None:
        now_ns, refused = self._now_ns(), deque[_Waiting]()
        for stream, queue in list(self._queues.items()):
            kept = self._queues[stream] = deque()
            for waiting in queue:
                if condition(waiting, now_ns):
                    refused.append(waiting)
                else:
                    kept.append(waiting)
            if not kept:
                del self._queues[stream]
        for waiting in refused:
            self._release(waiting, now_ns, refuse=True)

    def _release(self, waiting: _Waiting, now_ns: int, *, refuse: bool) -> None:
        """End the wait of a write that is in no queue: start it, or refuse it with Busy."""
        request = waiting.request
        self._waiting_bytes -= waiting.cost
        request.waited_ms = max(1, (now_ns - waiting.since_ns) // 1_000_000)
        if refuse:
            waiting.resume(Busy(f"the store is overloaded, and has not started the write in {request.waited_ms} ms"))
        else:
            request.state = WriteState.ADMISSION
            self._start(request, waiting.cost)
            waiting.resume(None)


def _cost(request: WriteRequest) -> int:
    if isinstance(request, StepRequest):
        return len(request.commands) + REQUEST_BYTES * (request.count or 1)
    return len(request.commands) + REQUEST_BYTES + KEY_BYTES * request.count
