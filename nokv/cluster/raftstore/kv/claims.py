"""The claims at one store: which keys the transactions with priority use, and which writes must wait for them.

nokv/api/losses.py has the design. A claim is kept in memory only, and belongs to the store instead of a region, so that
it survives splits and merges. A new leader on another store does not know it, which may cost its owner an attempt. It
ends when its owner says so, when its time is over, or with its owner's connection.

The store holds no request back, because one request may carry the writes of many callers. It refuses with `Claimed`,
and each caller tries again by itself, as after any Busy. A claim that must wait is refused in the same way.

Claims can follow each other without a gap. So the store remembers the writers that it keeps refusing, and lets them
pass the claims that have begun to hold since. Everything runs on the store's thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from nokv.api.losses import HOLD_S_MAX
from nokv.api.ranges import coarsened, first_overlap, merged
from nokv.api.types import Range
from nokv.cluster.mvcc.claims import RANGES_MAX, ClaimMessage
from nokv.cluster.mvcc.requests import LockRanges, only_finishes
from nokv.cluster.raftstore.request import KvRequest, ReplyStream, StepRequest, WriteRequest
from nokv.errors import Busy, Claimed

__all__ = ["NO_RANK", "StoreClaims"]

CLAIMS_MAX = 1024
"""Maximum number of claims. A further one is refused with Busy."""
WAITERS_MAX = 4096
"""Maximum number of remembered writers. Further ones wait until no claim holds their keys."""
STARVED_NS = 250_000_000
"""A writer that has been refused for this long passes later claims."""
FORGET_NS = 1_500_000_000
"""A refused writer that has not come back for this long is forgotten."""
NO_RANK = 1 << 64
"""The rank of a write outside any call with priority."""


@dataclass(slots=True)
class _Claim:
    request: KvRequest
    """The latest message of its owner."""
    keys: list[Range] = field(default_factory=list)
    until_ns: int = 0
    holds_since_ns: int | None = None
    """None while it waits for claims of a lower rank. Only later claims wait for it then, and no write."""
    earlier_writes: set[WriteRequest] = field(default_factory=set)
    """The writes of its keys that were under way when it began to hold them."""

    def has_ended(self, now_ns: int) -> bool:
        stream = self.request.stream
        return now_ns >= self.until_ns or (stream is not None and stream.has_given_up(self.request))


@dataclass(slots=True)
class _Waiter:
    """The times at which a write of one key from one client was first and last refused."""

    first_ns: int
    last_ns: int


class StoreClaims:
    """The claims of one store. `waiting_writes()` yields the writes that it has admitted and not answered."""

    def __init__(self, now_ns: Callable[[], int], waiting_writes: Callable[[], Iterable[WriteRequest]]) -> None:
        self.is_active = False
        """False if no write needs to be checked."""
        self._now_ns = now_ns
        self._waiting_writes = waiting_writes
        self._claims: dict[int, _Claim] = {}  # by rank
        self._waiters: dict[ReplyStream | None, dict[bytes, _Waiter]] = {}  # by client and key
        self._waiter_count = 0  # at least their number
        self._forget_at_ns = 0

    def end(self, rank: int) -> None:
        """End a claim, which need not exist."""
        self._claims.pop(rank, None)

    def take(self, message: ClaimMessage, request: KvRequest, own_rank: int) -> None:
        """Add to a claim, and renew it. Raise Claimed if its owner must wait, and then ask again.

        `own_rank` is below the claim's rank inside the function of another call with priority."""
        rank, hold_ms, keys = message
        now_ns = self._now_ns()
        self._drop_ended(now_ns)
        if rank not in self._claims and len(self._claims) >= CLAIMS_MAX:
            raise Busy(f"{CLAIMS_MAX:,} transactions have priority at this store already")

        # 1. Record the claim, so that later ones queue behind it.
        claim = self._claims.setdefault(rank, _Claim(request))
        self.is_active = True
        known_keys = claim.keys
        claim.request = request
        claim.keys = coarsened(merged([*known_keys, *keys]), lambda ranges: len(ranges) <= RANGES_MAX)
        claim.until_ns = now_ns + min(hold_ms * 1_000_000, int(HOLD_S_MAX * 1e9))

        # 2. Let it wait for the earlier claims of its keys.
        for other_rank, other in self._claims.items():
            if other_rank < min(rank, own_rank) and first_overlap(other.keys, claim.keys) is not None:
                claim.holds_since_ns = None
                raise Claimed("an earlier transaction has priority over these keys")

        # 3. Let it wait for the writes under way, which might otherwise commit after its snapshot.
        if claim.holds_since_ns is None or claim.keys != known_keys:
            claim.holds_since_ns = now_ns if claim.holds_since_ns is None else claim.holds_since_ns
            claim.earlier_writes = {
                write for write in self._waiting_writes() if first_overlap(claim.keys, _written(write)) is not None
            }
        elif claim.earlier_writes:
            claim.earlier_writes.intersection_update(self._waiting_writes())
        if claim.earlier_writes:
            raise Claimed("earlier writes of these keys are under way")

    def check(self, request: WriteRequest, rank: int) -> None:
        """Raise Claimed if a claim below `rank` holds one of the keys that the request writes."""
        now_ns = self._now_ns()
        self._drop_ended(now_ns)
        written = _written(request)
        waiters = self._waiters.get(request.stream, {})
        for claim_rank, claim in self._claims.items():
            if claim.holds_since_ns is None or claim_rank >= rank:
                continue
            key = first_overlap(claim.keys, written)
            if key is not None and not _has_waited_since_before(waiters.get(key), claim.holds_since_ns):
                self._note_refusal(request.stream, key, now_ns)
                left_s = (claim.until_ns - now_ns) / 1e9
                raise Claimed(f"a call of run has priority over the key, for at most {left_s:.0f} s more")
        if waiters:  # This writer has had its turn.
            for key, _ in written:
                waiters.pop(key, None)

    def _note_refusal(self, stream: ReplyStream | None, key: bytes, now_ns: int) -> None:
        if (waiter := self._waiters.get(stream, {}).get(key)) is not None:
            waiter.last_ns = now_ns
        elif self._waiter_count < WAITERS_MAX:
            self._waiters.setdefault(stream, {})[key] = _Waiter(now_ns, now_ns)
            self._waiter_count += 1

    def _drop_ended(self, now_ns: int) -> None:
        """Forget the claims that have ended, and now and then the writers that have stopped trying."""
        for rank in [rank for rank, claim in self._claims.items() if claim.has_ended(now_ns)]:
            del self._claims[rank]
        if now_ns >= self._forget_at_ns:
            self._forget_at_ns = now_ns + STARVED_NS
            recent = {
                stream: {key: waiter for key, waiter in waiters.items() if now_ns - waiter.last_ns < FORGET_NS}
                for stream, waiters in self._waiters.items()
            }
            self._waiters = {stream: waiters for stream, waiters in recent.items() if waiters}
            self._waiter_count = sum(map(len, self._waiters.values()))
        self.is_active = bool(self._claims or self._waiters)


def _has_waited_since_before(waiter: _Waiter | None, time_ns: int) -> bool:
    return waiter is not None and waiter.first_ns < time_ns and waiter.last_ns - waiter.first_ns >= STARVED_NS


def _written(request: WriteRequest) -> list[Range]:
    """Return the ranges to which a request brings new writes. Steps that finish a transaction bring none."""
    if not isinstance(request, StepRequest):
        return [(key, key + b"\0") for key in sorted(request.touched_keys())]
    ranges: list[Range] = []
    for step in request.step.parts:
        if isinstance(step, LockRanges):
            ranges += [(low, high or None) for low, high in step.mutations]
        elif not only_finishes(step):
            ranges += [(key, key + b"\0") for key, _ in step.mutations]
    return ranges
