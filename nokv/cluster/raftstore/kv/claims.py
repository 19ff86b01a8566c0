"""The claims at one store: which keys the transactions with priority use, and which writes must wait for them.

nokv/api/losses.py has the design, and nokv/api/fair_queue.py the rules. A claim is kept in memory only, and belongs to
the store instead of a region, so that it survives splits and merges. A new leader on another store does not know it,
which may cost its owner an attempt. It ends when its owner says so, when its time is over, or with its connection.

The store holds no write back, because one request may carry the writes of many callers, and a commit must first give
up its locks. It refuses with `Claimed`. The caller then queues with a message of its own, as the owner of a claim does,
and the store answers that message when the wait is over. The write comes again with a rank below all claims.

A client of release 0.10.0 does not queue, but only repeats its write. Claims can follow each other without a gap, so
the store remembers when such a write first arrived. The other clients say in a header that they queue, because they may
do so on another connection than that of the write.

Everything runs on the store's thread.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from nokv._ext.cluster.command import pack_results
from nokv.api.fair_queue import FairQueue, Ticket
from nokv.api.losses import HOLD_S_MAX
from nokv.api.ranges import coarsened, first_overlap, merged
from nokv.api.types import Range
from nokv.cluster.mvcc.claims import ANSWER_S, RANGES_MAX, ClaimKind, ClaimMessage
from nokv.cluster.mvcc.requests import LockRanges, only_finishes
from nokv.cluster.raftstore.request import KvRequest, ReplyStream, StepRequest, WriteRequest
from nokv.cluster.raftstore.runtime import Runtime
from nokv.errors import Busy, Claimed, NoKVError

PLACES_MAX = 16_384
"""Maximum number of claims and waiting writes. A further one is refused with Busy."""
SWEEP_S = 0.1
"""While there are any, the store looks this often for those that have expired or lost their connection."""
UNDER_WAY_S = 1.0
"""A claim waits at most this long for a write that was admitted before it began to hold."""
REFUSALS_MAX, FORGET_S = 1024, 1.5
"""The store remembers this many refused writes of a client, each until it has not come back for this long."""
STARVED_S = 0.25
"""A write that has been refused for this long without queueing passes the claims that have begun to hold since."""


@dataclass(slots=True, eq=False)
class _Place:
    """A ticket in the queue, with the messages of its owner."""

    ticket: Ticket
    request: KvRequest
    """The latest message."""
    asked_s: float
    unanswered: list[tuple[KvRequest, float]] = field(default_factory=list)
    """The messages that wait, each with the time at which it is refused."""
    has_seen_writes: bool = False
    """True once a claim has looked for the writes of its present keys that are under way."""

    def has_ended(self, now_s: float) -> bool:
        ticket, stream = self.ticket, self.request.stream
        if stream is not None and stream.has_given_up(self.request):
            return True
        if ticket.is_ready:
            return now_s >= ticket.until_s or ticket.until_s == float("inf")  # in which case the queue has removed it
        return not self.unanswered and now_s >= self.asked_s + ANSWER_S + ticket.hold_s


class _Refusal(NamedTuple):
    """A refused write of a client that does not queue."""

    arrival: int
    first_s: float
    latest_s: float


class StoreClaims:
    """The claims of one store. `waiting_writes()` yields the writes that it has admitted and not answered."""

    def __init__(self, runtime: Runtime, waiting_writes: Callable[[], Iterable[WriteRequest]]) -> None:
        self.is_active = False
        """False if no write needs to be checked."""
        self._runtime = runtime
        self._waiting_writes = waiting_writes
        self._queue = FairQueue()
        self._places: dict[tuple[bool, int], _Place] = {}  # by `is_write` and the rank in the message
        self._notified: dict[_Place, None] = {}
        self._refusals: dict[ReplyStream | None, dict[Range, _Refusal]] = {}  # by the client and the first range

    def take(self, message: ClaimMessage, request: KvRequest, own_rank: int) -> None:
        """Add the keys of a message to its place in the queue, and answer `request` when that is ready.

        `own_rank` is that of the caller's priority. It is below a claim's inside the function of another call."""
        now_s = self._now_s()
        is_write = message.kind is ClaimKind.WRITE
        place = self._places.get((is_write, message.rank))
        if place is None:
            if len(self._places) >= PLACES_MAX:
                raise Busy(f"{PLACES_MAX:,} calls have priority or wait for it at this store already")
            ticket = Ticket(own_rank if is_write else message.rank, [], is_write=is_write)
            place = self._places[is_write, message.rank] = _Place(ticket, request, now_s)
            ticket.notify = partial(self._notified.__setitem__, place, None)
        if not self.is_active:
            self.is_active = True
            self._runtime.call_later(SWEEP_S, self._sweep)

        ticket = place.ticket
        keys = coarsened(merged([*ticket.keys, *message.keys]), lambda ranges: len(ranges) <= RANGES_MAX)
        if keys != ticket.keys or not ticket.since:
            ticket.keys, place.has_seen_writes = keys, False
        ticket.hold_s = min(message.hold_ms / 1000, HOLD_S_MAX)
        ticket.outer_rank = min(ticket.rank, own_rank)
        place.request, place.asked_s = request, now_s
        place.unanswered.append((request, now_s if message.kind is ClaimKind.POLL else now_s + ANSWER_S))
        self._queue.join(ticket, now_s)
        self._notified[place] = None
        self._answer_ready(now_s)
        self._refuse_due(place, now_s)

    def end(self, message: ClaimMessage) -> None:
        """End a claim or the wait of a write, which need not exist."""
        self._remove((message.kind is ClaimKind.WRITE, message.rank))

    def check(self, request: WriteRequest, rank: int) -> None:
        """Raise Claimed if a claim below `rank` holds one of the keys that the request writes."""
        if (True, rank) in self._places:  # This write has waited, and the next claim waits for it in turn.
            _after_answer(request, partial(self._remove, (True, rank)))
            return
        now_s = self._now_s()
        write = Ticket(rank, merged(_written(request)), is_write=True)
        if not write.keys:
            return
        first, stream = write.keys[0], request.stream
        refusals = {} if stream is not None and stream.queues_writes else self._refusals.setdefault(stream, {})
        refusal = refusals.pop(first, None) or _Refusal(self._queue.epoch, now_s, now_s)
        if now_s >= refusal.first_s + STARVED_S:
            write.arrival = refusal.arrival
        if (holder := self._queue.holder_against(write, now_s)) is not None:
            if len(refusals) < REFUSALS_MAX:
                refusals[first] = refusal._replace(latest_s=now_s)
            raise Claimed(f"a call of run has priority over the key, for at most {holder.until_s - now_s:.0f} s more")

    def _now_s(self) -> float:
        return self._runtime.now_ns() / 1e9

    def _remove(self, name: tuple[bool, int]) -> None:
        if (place := self._places.pop(name, None)) is not None:
            self._refuse_due(place, float("inf"))
            self._leave(place.ticket)

    def _leave(self, ticket: Ticket) -> None:
        now_s = self._now_s()
        self._queue.leave(ticket, now_s)
        self._answer_ready(now_s)

    def _answer_ready(self, now_s: float) -> None:
        """Answer the messages whose wait the latest change of the queue has ended."""
        while self._notified:
            place, _ = self._notified.popitem()
            ticket = place.ticket
            if ticket.is_ready and ticket.since and not place.has_seen_writes:
                place.has_seen_writes = True
                self._queue_behind_writes(ticket, now_s)
            if ticket.is_ready:
                unanswered, place.unanswered = place.unanswered, []
                for request, _ in unanswered:
                    request.reply(request, None, pack_results([]), 0)

    def _queue_behind_writes(self, claim: Ticket, now_s: float) -> None:
        """Let a claim wait for the writes under way, which might otherwise commit after its snapshot."""
        for write in list(self._waiting_writes()):
            if not write.answered and first_overlap(claim.keys, written := _written(write)) is not None:
                passed = Ticket(0, merged(written), UNDER_WAY_S, is_write=True)
                self._queue.join(passed, now_s)
                leave = partial(self._leave, passed)
                _after_answer(write, leave)
                self._runtime.call_later(UNDER_WAY_S, leave)
        self._queue.join(claim, now_s)

    def _refuse_due(self, place: _Place, now_s: float) -> None:
        """Refuse the messages that have waited long enough. The owner asks again, and keeps its place meanwhile."""
        due = [request for request, due_s in place.unanswered if due_s <= now_s]
        if due:
            place.unanswered = [(request, due_s) for request, due_s in place.unanswered if due_s > now_s]
            for request in due:
                request.reply(request, Claimed("an earlier transaction has priority over these keys"), b"", 0)

    def _sweep(self) -> None:
        now_s = self._now_s()
        for name, place in list(self._places.items()):
            if place.has_ended(now_s):
                self._remove(name)
            elif place.unanswered:
                if place.ticket.due_s <= now_s:
                    self._queue.review(place.ticket, now_s)
                    self._answer_ready(now_s)
                self._refuse_due(place, now_s)
        self._refusals = {
            stream: recent
            for stream, refusals in self._refusals.items()
            if (recent := {key: each for key, each in refusals.items() if now_s < each.latest_s + FORGET_S})
        }
        self.is_active = bool(self._places or self._refusals)
        if self.is_active:
            self._runtime.call_later(SWEEP_S, self._sweep)


def _after_answer(request: KvRequest, then: Callable[[], None]) -> None:
    """Call `then` once the request has been answered."""
    reply = request.reply

    def answer(answered: KvRequest, error: NoKVError | None, results: bytes, commit_ts: int) -> None:
        reply(answered, error, results, commit_ts)
        then()

    request.reply = answer


def _written(request: WriteRequest) -> list[Range]:
    """Return the ranges to which a request brings new writes. Steps that finish a transaction bring none."""
    if not isinstance(request, StepRequest):
        return [(key, key + b"\0") for key in request.touched_keys()]
    ranges: list[Range] = []
    for step in request.step.parts:
        if isinstance(step, LockRanges):
            ranges += [(low, high or None) for low, high in step.mutations]
        elif not only_finishes(step):
            ranges += [(key, key + b"\0") for key, _ in step.mutations]
    return ranges
