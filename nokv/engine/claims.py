"""The claims of a directory: which keys the transactions with priority use, and which writes must wait for them.

nokv/api/losses.py has the design. Here a rank is a time of the monotonic clock, which all processes share. A write
outside any call with priority has the time at which it began to wait. It thus waits only for the claims that were there
before it, however many follow.

The compiled write paths know only a *version* of the claims, which is 0 while there are none. Otherwise they call
`admit` before each write, and again if the version has changed meanwhile. Reads never come here. Waiters poll, because
the owner of a claim may be in another process, or may never end it. Any thread may call the methods.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any, NamedTuple

from nokv._ext.base.batch import WriteBatch
from nokv._ext.base.budget import refuse_inline
from nokv._ext.base.scopes import Held, announce_claims, current_rank, written_ranges
from nokv.api.ranges import first_overlap
from nokv.api.types import Range
from nokv.env.locks import interrupt_safe

__all__ = ["REPEATABLE_SINCE", "Claim", "Claims", "Edit", "pauses_s", "wait"]

PAUSE_S_MIN, PAUSE_S_MAX = 0.0001, 0.02

REPEATABLE_SINCE: ContextVar[int] = ContextVar("nokv_repeatable_since", default=0)
"""If it is set, a call raises Held instead of waiting, and its caller repeats it. The value is the call's rank."""


class Claim(NamedTuple):
    """The keys of one call of `run` with priority."""

    rank: int
    owner: int
    """The slot of the call's process in a shared directory, and otherwise 0."""
    until_ns: int
    holds: bool
    """False while the call waits for earlier claims of its keys. Only later claims wait for it then, and no write."""
    keys: list[Range]


Edit = Callable[[list[Claim]], list[Claim]]


class Claims:
    """The claims of a directory that one process writes. The methods get the database, which no part may refer to."""

    def __init__(self) -> None:
        self._mutex = interrupt_safe(threading.RLock())
        self._claims: list[Claim] = []  # replaced as a whole
        self._version = 0

    @property
    def is_empty(self) -> bool:
        return not self._claims

    def admit(self, db: Any, batch: WriteBatch, rank: int) -> int:
        """Wait until no claim below `rank` holds a key of the batch. Return the rank, which is chosen if it is 0."""
        claims = self._current(db)
        if not claims:
            return rank
        rank = rank or current_rank(db) or REPEATABLE_SINCE.get() or time.monotonic_ns()
        written = written_ranges(batch)
        pauses = pauses_s()
        while any(claim.holds and self._precedes(db, claim, rank, written) for claim in claims):
            wait(db, next(pauses))
            claims = self._current(db)
        return rank

    def take(self, db: Any, rank: int, keys: list[Range], hold_s: float) -> bool:
        """Claim the keys for `hold_s` from now on. Return False if the caller must wait, and then ask again."""
        own_rank = current_rank(db)  # It is below `rank` inside the function of another call with priority.
        holds = not any(self._precedes(db, claim, own_rank, keys) for claim in self._current(db))
        claim = Claim(rank, self._owner(db), time.monotonic_ns() + int(hold_s * 1e9), holds, keys)
        return self._add(db, claim) and holds

    def release(self, db: Any, rank: int) -> None:
        """End a claim, which need not exist."""
        name = rank, self._owner(db)
        self._change(db, lambda claims: [claim for claim in claims if (claim.rank, claim.owner) != name])

    def _precedes(self, db: Any, claim: Claim, rank: int, keys: list[Range]) -> bool:
        """Return True if a caller of this rank has to wait for `claim` before it writes or claims the keys."""
        is_earlier = claim.rank < rank and time.monotonic_ns() < claim.until_ns
        return is_earlier and first_overlap(claim.keys, keys) is not None

    # -- where the claims are kept, which differs in a shared directory -----------------------------------------------
    def _owner(self, db: Any) -> int:
        return 0

    def _current(self, db: Any) -> list[Claim]:
        return self._claims

    def _add(self, db: Any, new: Claim) -> bool:
        """Store a claim in place of its earlier form. Return False if there is no room for it now."""
        self._change(db, lambda claims: [*(claim for claim in claims if claim.rank != new.rank), new])
        return True

    def _change(self, db: Any, edit: Edit) -> None:
        with self._mutex:
            self._claims = edit(self._claims)
            self._version += 1
            announce_claims(db, self._version if self._claims else 0)


def pauses_s() -> Iterator[float]:
    """Yield the pauses of a waiter. Each is an eighth of the wait so far, within bounds."""
    waited_s = 0.0
    while True:
        pause_s = min(max(waited_s / 8, PAUSE_S_MIN), PAUSE_S_MAX)
        waited_s += pause_s
        yield pause_s


def wait(db: Any, pause_s: float) -> None:
    """Sleep, unless this thread must not, or the database is closed."""
    refuse_inline()
    if REPEATABLE_SINCE.get():
        raise Held
    db._check_open()
    time.sleep(pause_s)
