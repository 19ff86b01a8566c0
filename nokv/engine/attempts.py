"""The attempts of a directory's `run` after its first conflict. nokv/api/losses.py decides, and this module acts."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, cast

from nokv._ext.base.scopes import Scope
from nokv.api.arguments import successor
from nokv.api.derived import run_transaction
from nokv.api.losses import Losses
from nokv.api.types import Range
from nokv.engine.claims import pauses_s, wait
from nokv.engine.transaction import Transaction
from nokv.errors import Conflict

__all__ = ["Attempts"]


class Attempts:
    """The further attempts of one call, which began at the monotonic time `began_ns`, and has `lost` some so far."""

    def __init__(self, db: Any, attempts_max: int | None, began_ns: int, lost: int = 0) -> None:
        self._db = db
        self._attempt_began_s = began_ns / 1e9
        self._losses = Losses(attempts_max, self._attempt_began_s, _family_of, count=lost)
        self._rank = 0  # 0 until the call asks for priority
        self._has_ended = False

    @property
    def wants_priority(self) -> bool:
        return self._losses.wants_priority

    def run[T](self, function: Callable[..., T], arguments: tuple[Any, ...], sync: bool | None) -> T:
        """Call `function(transaction, *arguments)` on this thread until it commits."""
        latest: Transaction

        def begin() -> Transaction:
            nonlocal latest
            pauses = pauses_s()
            while not self.may_begin(scope):
                wait(self._db, next(pauses))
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
        now_s = time.monotonic()
        self._losses.add(error, transaction._lost_reads, now_s - self._attempt_began_s, now_s)

    def may_begin(self, scope: Scope) -> bool:
        """Claim the keys of the next attempt if it has priority. Return False if the caller must wait and ask again."""
        losses = self._losses
        if losses.wants_priority:
            scope.rank = self._rank = self._rank or time.monotonic_ns()
            holds = self._db._claims.take(self._db, self._rank, losses.claim, losses.hold_s)
            if self._has_ended:  # An asyncio call was cancelled while this thread took its claim.
                self.end()
            if not holds:
                return False
        self._attempt_began_s = time.monotonic()
        return True

    def end(self) -> None:
        """Let the writers go on that wait for this call."""
        self._has_ended = True
        if self._rank:
            self._db._claims.release(self._db, self._rank)


def _family_of(stored: bytes) -> Range:
    return stored[:1], successor(stored[:1])
