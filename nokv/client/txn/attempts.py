"""The attempts of `run`. All but the last may be lazy: they read without a timestamp, and commit by value.

A lazy attempt saves the request for a timestamp. Its commit by value succeeds if everything that it has read still has
the same value. If such an attempt is outdated, the inner loop of retries ends, and the outer one starts it again with
snapshots.

nokv/api/losses.py decides when a call gets priority, and when it stops. etcd and TiKV give no priority.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from nokv._ext.base.scopes import Scope, current_rank
from nokv.api.derived import Change, insert, purpose_of, rewrite, run_async_transaction, run_transaction
from nokv.api.losses import REMOTE_QUICK_ATTEMPTS, Losses, check_attempts
from nokv.api.ranges import first_overlap
from nokv.api.types import Isolation, Range, Timeout
from nokv.client.backend import Backend, Claim
from nokv.client.keyspaces import stored_ranges
from nokv.client.readset import ReadSet
from nokv.client.routing.retry import Backoff
from nokv.client.txn.transaction import AsyncClusterTransaction
from nokv.cluster.keyspace import family_around
from nokv.env.waiting import Turn, WaitingQueue
from nokv.errors import Closed, Conflict


class Attempts:
    """Begins the transactions of one call of `run`, and decides when each may begin.

    A transaction without a timestamp is `outdated` if something that it has read changes before its last read. The
    result of its function then does not count, whatever that has done with the Conflict, and all further attempts
    read a snapshot. So does the last attempt, which leaves none that could make up for it.

    After a conflict the call queues for its turn (env/waiting.py). The first in the queue pauses instead. A
    call with priority does neither, but waits for its claim."""

    _last: AsyncClusterTransaction | None = None
    _reads: ReadSet | None = None  # those of the last attempt
    _backoff: Backoff | None = None
    _losses: Losses | None = None
    _claim: Claim | None = None
    _function_s = math.inf  # the time of the latest function that has run to its end
    _wait: Callable[[Coroutine[Any, Any, None]], None]  # that of `run`

    def __init__(
        self,
        backend: Backend,
        turns: WaitingQueue,
        attempts_max: int,
        timeout_s: Timeout,
        isolation: Isolation,
        *,
        tells_time: bool = True,
    ) -> None:
        if attempts_max < 1:
            check_attempts(attempts_max)
        self._backend = backend
        self._scope = Scope(backend)
        self._attempts_max = attempts_max
        self._queued_keys = turns.queue.claims.by_key
        self._turn = Turn(turns)
        self._left = attempts_max  # the attempts that have not begun
        self._timeout_s = timeout_s
        self._isolation = isolation
        self._tells_time = tells_time  # See `AsyncClusterTransaction`.
        self._lazy = isolation != "snapshot" and backend.commits_by_value

    def run[T](
        self,
        function: Callable[[Any], T],
        begun: Callable[[AsyncClusterTransaction], Any],
        wait: Callable[[Coroutine[Any, Any, None]], None],
    ) -> T:
        """Run `function` on the blocking transactions that `begun` makes from those of asyncio.

        `wait` runs a coroutine on the client's event loop."""

        def attempt(txn: Any) -> T:
            with self:
                return function(txn)

        self._wait = wait
        with self._scope:
            try:
                while True:
                    try:
                        return run_transaction(lambda: begun(self._next()), attempt, self._pause)
                    except Conflict as error:
                        self._give_up_laziness(error)
            finally:
                self._turn.leave()
                if self._claim is not None:
                    with contextlib.suppress(Closed):  # The claim has ended with the connections.
                        wait(self._claim.release())

    async def run_async[T](self, function: Callable[[Any], Awaitable[T]]) -> T:
        """Like `run`, for a coroutine function and the transactions of asyncio."""

        async def attempt(txn: Any) -> T:
            with self:
                return await function(txn)

        with self._scope:
            try:
                while True:
                    try:
                        return await run_async_transaction(self._next, attempt, self._pause_async)
                    except Conflict as error:
                        self._give_up_laziness(error)
            except GeneratorExit:  # The event loop has gone, so the claim is left to expire.
                self._claim = None
                raise
            finally:
                self._turn.leave()
                if self._claim is not None:
                    self._claim.release_soon()

    def _next(self) -> AsyncClusterTransaction:
        """Create the transaction of the next attempt."""
        self._left -= 1
        lazy = self._lazy and self._left > 0
        last = self._last = AsyncClusterTransaction(
            self._backend, self._timeout_s, self._isolation, lazy=lazy, tells_time=self._tells_time
        )
        self._reads = last.reads
        return last

    def __enter__(self) -> None:
        """Do nothing. `with self` surrounds the caller's function only for the checks in `__exit__`."""

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        """End the caller's function. Neither its result nor its exception counts if the attempt is outdated."""
        last = self._last
        assert last is not None
        if last._unconfirmed is not None:
            last._doubt_unless_written(has_failed=error is not None)
        # `outdated` is the Conflict to raise. Ctrl-C and cancellation are no Exception, and pass unchanged.
        if last.outdated is not None and isinstance(error, Exception | None):
            raise last.outdated
        if error is None:
            self._function_s = last.clock() - last.created_s
        # The attempt must not overtake the calls that queue for one of its keys, unless it is the last one, has
        # queued itself, or has priority.
        if self._queued_keys and self._left and self._turn.ticket is None and not current_rank(self._backend):
            last.gives_way_on = self._queued_keys

    def _give_up_laziness(self, error: Conflict) -> None:
        """Raise `error` unless it says that the last attempt was outdated."""
        if self._last is None or error is not self._last.outdated:
            raise error
        self._lazy = False
        self._note_loss(error)

    # -- between two attempts -----------------------------------------------------------------------------------------
    def _pause(self, error: Conflict) -> None:
        """Wait for priority, or for the turn at the keys that were in conflict, or else back off."""
        losses = self._note_loss(error)
        if losses.refused_s:
            time.sleep(losses.refused_s)
        if losses.wants_priority:
            self._wait(self._take_priority(losses))
        elif not self._turn.wait(self._contended_keys()):
            time.sleep(self._pause_s())

    async def _pause_async(self, error: Conflict) -> None:
        losses = self._note_loss(error)
        if losses.refused_s:
            await asyncio.sleep(losses.refused_s)
        if losses.wants_priority:
            await self._take_priority(losses)
        elif not await self._turn.wait_async(self._contended_keys()):
            await asyncio.sleep(self._pause_s())

    def _note_loss(self, error: Conflict) -> Losses:
        """Count the last attempt, which has ended with `error`. Raise if the call must stop."""
        backend, last, reads = self._backend, self._last, self._reads
        assert last is not None
        if self._losses is None:
            self._losses = Losses(
                self._attempts_max,
                last.created_s,
                _family_of,
                has_priority=backend.has_priority,
                quick_attempts=REMOTE_QUICK_ATTEMPTS,
            )

        # Another write of a key that is only written also ends a commit here, so a claim includes those keys.
        written: list[Range] = [(key, key + b"\0") for key in last.lost_writes]
        written += stored_ranges(backend, last.lost_ranges)
        read: list[Range] = list(written)  # Under snapshot isolation, only these keys conflict.
        if reads is not None:
            read = [(key, key + b"\0") for key in reads.values]
            read += stored_ranges(backend, [scan.bounds for scan in reads.ranges if not scan.is_empty])
        now_s = last.clock()
        held_s, held_keys = backend.last_held
        was_held = held_s >= last.created_s and first_overlap(held_keys, written) is not None
        self._losses.add(
            error, read + written, now_s - last.created_s, now_s, self._function_s, is_behind_claim=was_held
        )
        return self._losses

    async def _take_priority(self, losses: Losses) -> None:
        self._lazy = False
        if self._claim is None:
            self._claim = self._backend.new_claim(self._scope)
            self._backoff = None  # The pauses begin anew, because other writers wait during them.
        else:  # The cause may be one that needs time, such as a writer that has waited for longer, or a lost leader.
            await asyncio.sleep(self._pause_s())
        await self._claim.take(losses.claim, losses.hold_s, self._timeout_s)

    def _contended_keys(self) -> list[bytes]:
        """Return the key of the latest conflict, if it is known. Queueing for more would leave fewer commits to batch.

        There is none inside a function with priority, because the calls in the queue may be waiting for that."""
        last = self._last
        return [] if last is None or last.lost_on is None or current_rank(self._backend) else [last.lost_on]

    def _pause_s(self) -> float:
        randrange, losses = self._backend.deadlines.randrange, self._losses
        self._backoff = self._backoff or Backoff(randrange, base_ms=2, cap_ms=200)
        pause_s = self._backoff.next_s()
        if losses is not None and losses.gives_way and not self._turn.is_awaited:
            return max(pause_s, losses.pause_s * (1 - randrange(64) / 128))
        return pause_s


def modifying(key: bytes | None, change: Change[Any], options: dict[str, Any]) -> Callable[[Any, Any], Any]:
    """Return the function that applies a `Change` in each attempt. It takes a transaction and a family's handle.

    The first attempt of an insertion does not read its key. If that exists, the commit conflicts. That of a rewrite
    leaves other checks to the commit."""
    purpose = purpose_of(change)

    def attempt(txn: Any, family: Any) -> Any:
        nonlocal purpose
        if purpose is insert:
            txn._assume_missing(family._space.wrap(key))
        elif purpose is rewrite:
            txn._expect_rewrite(family._space, key)
        purpose = None
        return txn._modify(key, change, family=family, **options)

    return attempt


def _family_of(raw: bytes) -> Range:
    first, end = family_around(raw)
    return first, end or None
