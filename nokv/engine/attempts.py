"""The attempts of a directory's `run` after its first conflict. nokv/api/losses.py decides, and this module acts."""

import time
from collections.abc import Awaitable, Callable
from typing import Any, cast

from nokv._ext.base.budget import refuse_inline
from nokv._ext.base.scopes import Scope, current_rank
from nokv.api.arguments import successor
from nokv.api.derived import run_transaction
from nokv.api.fair_queue import Ticket
from nokv.api.losses import Losses
from nokv.api.types import Range
from nokv.engine.claims import Claims, TaskWrite
from nokv.engine.transaction import Transaction
from nokv.env.waiting import Turn
from nokv.errors import Conflict


class Attempts:
    """The further attempts of one call, which began at the monotonic time `began_ns`, and has `lost` some so far."""

    def __init__(self, db: Any, attempts_max: int | None, began_ns: int, lost: int = 0) -> None:
        self._db = db
        self._claims: Claims = db._claims
        self._attempt_began_s = began_ns / 1e9
        self._losses = Losses(attempts_max, self._attempt_began_s, _family_of, count=lost)
        self._turn = Turn(self._claims.turns)
        self._contended: list[bytes] = []  # the keys for which the next attempt takes its turn
        self._claim: Ticket | None = None  # None until the call asks for priority
        self._has_ended = False

    @property
    def wants_priority(self) -> bool:
        return self._losses.wants_priority

    def run[T](self, function: Callable[..., T], arguments: tuple[Any, ...], sync: bool | None) -> T:
        """Call `function(transaction, *arguments)` on this thread until it commits."""
        latest: Transaction

        def begin() -> Transaction:
            nonlocal latest
            self._wait(scope)
            latest = cast("Transaction", self._db._transaction_type(self._db, sync))
            return latest

        with Scope(self._db) as scope:
            try:
                return run_transaction(
                    begin, lambda txn: function(txn, *arguments), lambda error: self.note_loss(latest, error)
                )
            finally:
                self.end()

    def note_loss(self, transaction: Transaction, error: Conflict) -> None:
        """Count an attempt whose commit has raised `error`. Raise if the call must stop."""
        now_s, reads = time.monotonic(), list(transaction._loss.reads)
        is_behind_claim = self._claims.is_claimed_elsewhere(self._db, reads)
        self._losses.add(error, reads, now_s - self._attempt_began_s, now_s, is_behind_claim=is_behind_claim)
        # The calls in the queue may be waiting for the priority of a function around this call.
        self._contended = [] if current_rank(self._db) else list(transaction._loss.contended)

    def _wait(self, scope: Scope) -> None:
        """Block until the next attempt may begin: for the call's turn, or for its claim.

        A thread that works for a task waits for neither. Such a call is a method like `pop`, which goes on at once."""
        refuse_inline()
        may_wait = TaskWrite.current(self._db) is None
        if self.wants_priority:
            claim = self._take_claim(scope)
            if may_wait:
                self._claims.wait(claim)
        elif may_wait and not self._turn.wait(self._contended) and (pause_s := self._pause_s()):
            time.sleep(pause_s)
        self._attempt_began_s = time.monotonic()

    async def wait_async(
        self, scope: Scope, on_thread: Callable[..., Awaitable[Ticket]], sleep: Callable[[float], Awaitable[None]]
    ) -> None:
        """Like `_wait`, for a task. `on_thread(function, *arguments)` makes a call that may wait for a lock."""
        if self.wants_priority:
            await self._claims.wait_async(await on_thread(self._take_claim, scope))
        elif not await self._turn.wait_async(self._contended) and (pause_s := self._pause_s()):
            await sleep(pause_s)
        self._attempt_began_s = time.monotonic()

    def _pause_s(self) -> float:
        """Return the pause of a call that has the turn. Only one in a shared directory has rivals outside its queue."""
        if not self._contended or self._turn.is_awaited or not self._claims.is_shared:
            return 0.0
        jitter = time.monotonic_ns() // 1000 % 64 / 128  # `random` would disturb a program that has seeded it.
        return self._losses.pause_s * (1 - jitter)

    def _take_claim(self, scope: Scope) -> Ticket:
        claim = self._claim = self._claim or Ticket(time.monotonic_ns(), [])
        scope.rank = claim.rank
        claim.keys, claim.hold_s = self._losses.claim, self._losses.hold_s
        claim.outer_rank = current_rank(self._db) or claim.rank
        self._claims.take(self._db, claim)
        if self._has_ended:  # An asyncio call was cancelled while this thread took its claim.
            self.end()
        return claim

    def end(self) -> None:
        """Let the calls and the writes go on that wait for this call."""
        self._has_ended = True
        try:
            if self._claim is not None:
                self._claims.release(self._db, self._claim)
        finally:
            self._turn.leave()


def _family_of(stored: bytes) -> Range:
    return stored[:1], successor(stored[:1])
