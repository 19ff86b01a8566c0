"""The queue in which calls wait for keys, in a directory, a client or a store. Pure.

A *claim* asks for keys for the time of an attempt (losses.py). A *write* only wants to get past the claims. The rules:

1. A claim *holds* its keys once no claim of a lower rank has one of them. Ranks are times of arrival, so each key goes
   to its claims in that order, and waits form no cycle.
2. A write waits for the claims that held one of its keys when it arrived, and for no other. A write that has a rank,
   because its caller has a claim, waits only for lower ranks.
3. A claim that holds is ready when the writes of its keys that have passed rule 2 are done, because they would defeat
   its attempt. So claims and writes alternate, as readers and writers do in a phase-fair lock (Brandenburg and
   Anderson, 2009), and neither can starve the other.
4. A claim holds for a limited time, and so does a write that has passed.

Each waiting ticket follows one other ticket, its `blocker`, and is looked at again only when that one changes. A change
thus costs the same however many tickets wait. The owner of the queue passes the time in, and calls `review` for a
ticket whose `due_s` has come. The queue only advises: no commit relies on it to be correct.
"""

import math
from bisect import bisect_left, insort
from collections.abc import Callable, Hashable, Iterator
from operator import attrgetter

from nokv.api.ranges import first_overlap
from nokv.api.types import Range

NO_RANK = 1 << 64
"""The rank of a write whose caller has no claim."""
PASS_S = 0.1
"""A write that has passed keeps claims from being ready for at most this long."""
INDEXED_KEYS_MAX = 64
"""A ticket with more keys than this is indexed as a whole, like one with ranges."""
_RANK = attrgetter("rank")


class Ticket:
    """The place of one claim or write. `keys` is a set in the sense of ranges.py."""

    def __init__(self, rank: int, keys: list[Range], hold_s: float = PASS_S, *, is_write: bool = False) -> None:
        self.rank = rank
        self.keys = keys
        self.hold_s = hold_s
        self.is_write = is_write
        self.outer_rank = rank
        """A claim waits only for ranks below this. It is lower inside the function of another call with a claim."""
        self.arrival = 0
        """The queue's `epoch` when a write first arrived. A write that is repeated may bring it along."""
        self.since = 0
        """The epoch that began when a claim began to hold, or 0 while it does not."""
        self.until_s = math.inf
        self.blocker: Ticket | None = None
        self.followers: dict[Ticket, None] = {}
        self.notify: Callable[[], object] | None = None
        """Called when the ticket has become ready, or its `due_s` has changed. It must not call the queue."""

    @property
    def is_ready(self) -> bool:
        """True if the ticket does not wait. That includes one which is not in the queue."""
        return self.blocker is None

    @property
    def due_s(self) -> float:
        """The time at which the blocker expires. It is infinite while the blocker waits too."""
        return math.inf if self.blocker is None else self.blocker.until_s


class FairQueue:
    """The claims and the waiting writes of one database."""

    def __init__(self) -> None:
        self.epoch = 1
        """Rises whenever a claim begins to hold."""
        self.claims = TicketIndex()
        self.holders = TicketIndex()
        self.waiting: dict[Ticket, None] = {}
        self._passed = TicketIndex()

    def join(self, ticket: Ticket, now_s: float) -> None:
        """Add a ticket. A claim that is here already keeps its place, and gets its present keys and a new time."""
        if ticket.is_write:
            ticket.arrival = ticket.arrival or self.epoch
        else:
            self.claims.add(ticket)
            if ticket.since:
                self.holders.add(ticket)
        self._advance(ticket, now_s)

    def mirror(self, claim: Ticket, until_s: float, now_s: float, *, holds: bool) -> None:
        """Add or update a claim whose state the queue of another process decides."""
        self.claims.add(claim)
        claim.until_s = until_s
        if holds:
            self._hold(claim)
        else:
            self._stop_holding(claim, now_s)

    def leave(self, ticket: Ticket, now_s: float) -> None:
        """Remove a ticket, which need not be here, and let its followers move up."""
        for index in (self.claims, self.holders, self._passed):
            index.discard(ticket)
        ticket.since, ticket.until_s = 0, math.inf
        self._follow(ticket, None)
        self._advance_followers(ticket, now_s)

    def review(self, ticket: Ticket, now_s: float) -> None:
        """Remove the blockers of a ticket that have expired, and move it up if it can."""
        while ticket.blocker is not None and ticket.due_s <= now_s:
            self.leave(ticket.blocker, now_s)
        if ticket.blocker is not None:
            self._advance(ticket, now_s)

    def holder_against(self, write: Ticket, now_s: float) -> Ticket | None:
        """Return a claim for which the write has to wait, or None. The write need not be in the queue."""
        arrival = write.arrival or self.epoch
        for line in self.holders.lines_of(write.keys):
            for claim in line:
                if claim.rank < write.rank and claim.since <= arrival and now_s < claim.until_s:
                    return claim
        return None

    def _advance(self, ticket: Ticket, now_s: float) -> None:
        """Apply the rules to one ticket."""
        if ticket.is_write:
            blocker = self.holder_against(ticket, now_s)
            if blocker is None:
                ticket.until_s = now_s + ticket.hold_s
                self._passed.add(ticket)
        elif (blocker := self._claim_before(ticket)) is not None:
            ticket.until_s = math.inf
            self._stop_holding(ticket, now_s)
        else:
            ticket.until_s = now_s + ticket.hold_s
            self._hold(ticket)
            blocker = next((line[-1] for line in self._passed.lines_of(ticket.keys)), None)
        self._follow(ticket, blocker)

    def _claim_before(self, claim: Ticket) -> Ticket | None:
        """Return the latest of the claims for which this one has to wait, which is likely to be the last to end."""
        latest = None
        for line in self.claims.lines_of(claim.keys):
            position = bisect_left(line, claim.outer_rank, key=_RANK)
            if position and (latest is None or line[position - 1].rank > latest.rank):
                latest = line[position - 1]
        return latest

    def _hold(self, claim: Ticket) -> None:
        self.holders.add(claim)
        if not claim.since:
            claim.since = self.epoch = self.epoch + 1
            for follower in list(claim.followers):  # They have a `due_s` now.
                if follower.notify is not None:
                    follower.notify()

    def _stop_holding(self, claim: Ticket, now_s: float) -> None:
        if claim.since:
            claim.since = 0
            self.holders.discard(claim)
            self._advance_followers(claim, now_s)

    def _advance_followers(self, ticket: Ticket, now_s: float) -> None:
        """Move the writes up first, so that the next claim sees those that have passed."""
        for follower in sorted(ticket.followers, key=lambda follower: not follower.is_write):
            self._advance(follower, now_s)

    def _follow(self, ticket: Ticket, blocker: Ticket | None) -> None:
        if blocker is ticket.blocker:
            return
        if ticket.blocker is not None:
            ticket.blocker.followers.pop(ticket, None)
        ticket.blocker = blocker
        if blocker is None:
            self.waiting.pop(ticket, None)
        else:
            self.waiting[ticket] = blocker.followers[ticket] = None
        if ticket.notify is not None and (blocker is None or blocker.until_s < math.inf):
            ticket.notify()


class TicketIndex:
    """Finds tickets by their keys. A *line* has the tickets of one key, or of one set of ranges, in the order of rank.

    Single keys are looked up. Sets are compared one by one, but equal ones only once."""

    def __init__(self) -> None:
        self.tickets: dict[Ticket, tuple[list[Range], list[Hashable]]] = {}
        """The keys with which each ticket was added, and the names of its lines."""
        self.by_key: dict[bytes, list[Ticket]] = {}
        self._by_set: dict[Hashable, tuple[list[Range], list[Ticket]]] = {}

    def add(self, ticket: Ticket) -> None:
        """Add a ticket, or move it to the lines of its present keys."""
        keys = ticket.keys
        if (known := self.tickets.get(ticket)) is not None:
            if known[0] is keys:
                return
            self.discard(ticket)
        if (singles := _single_keys(keys)) is not None:
            self.tickets[ticket] = keys, [*singles]
            for key in singles:
                insort(self.by_key.setdefault(key, []), ticket, key=_RANK)
        else:
            name = tuple(keys) if len(keys) <= INDEXED_KEYS_MAX else ticket
            self.tickets[ticket] = keys, [name]
            _, line = self._by_set.setdefault(name, (keys, []))
            insort(line, ticket, key=_RANK)

    def discard(self, ticket: Ticket) -> None:
        if ticket not in self.tickets:
            return
        _, names = self.tickets[ticket]
        for name in names:
            line = self.by_key.get(name, []) if isinstance(name, bytes) else self._by_set.get(name, ([], []))[1]
            if ticket in line:  # An interrupt may have cut an earlier call short.
                line.remove(ticket)
            if not line and isinstance(name, bytes):
                self.by_key.pop(name, None)
            elif not line:
                self._by_set.pop(name, None)
        del self.tickets[ticket]

    def lines_of(self, keys: list[Range]) -> Iterator[list[Ticket]]:
        """Yield the lines that have one of these keys. None of them is empty."""
        if not self.tickets:
            return
        if (singles := _single_keys(keys)) is not None:
            yield from filter(None, map(self.by_key.get, singles))
        else:
            for key, line in self.by_key.items():
                if line and first_overlap(keys, [(key, key + b"\0")]) is not None:
                    yield line
        for others, line in self._by_set.values():
            fewer, more = (keys, others) if len(keys) < len(others) else (others, keys)
            if line and first_overlap(more, fewer) is not None:
                yield line


def _single_keys(keys: list[Range]) -> list[bytes] | None:
    """Return the keys of a small set that has no wider range, and otherwise None."""
    if len(keys) > INDEXED_KEYS_MAX:
        return None
    singles = [first for first, end in keys if end == first + b"\0"]
    return singles if len(singles) == len(keys) else None
