"""Commits a transaction: in one step, in parallel, or in two phases.

The writes of a transaction may belong to several regions, each with its own Raft log, and the client may die between
any two requests. Every reader must still see all of the writes or none. Percolator (Peng and Dabek, 2010) solves this
without a transaction manager. The client first locks each key, and stores the new value with the lock. Each lock names
the *primary key*, here the first write in key order, whose region records the outcome. A reader that meets a lock asks
that region, and can finish or roll back the transaction of a client that has died.

Three facts shape the code:

- The outcome is decided once, in the stores, and may be decided by a reader. The client only finds it out.
- Any step may arrive late or twice. A missing answer is therefore no failure: the client sends the step again, and
  before it reports that nothing was written, it makes sure that no delayed step can still commit.
- Once the outcome is certain, the caller has nothing to wait for. The locks are removed in the background, and readers
  finish whatever that leaves.

Percolator's two phases cost two rounds of consensus and a timestamp. Most transactions get by with one round:

    one region has all its keys           one step, without locks, like TiKV's one-phase commit
    it is small, with no reads to repeat  all regions lock at once, and the transaction has happened when all have,
                                          like CockroachDB's parallel commits and TiKV's async commit;
                                          if one store leads them all, that takes one request and the store cleans up
    otherwise                             lock, repeat the reads, then commit the primary key

Locks detect conflicts only on the keys that are written. A serializable transaction that has read other keys repeats
those reads at its commit timestamp, while it holds its locks. A *commit by value* has no snapshot at all: it sends a
digest of each value that it has read, and the leader compares them.

A *step* is one request of these protocols to one region, and a *prewrite* is the step that locks keys. A large
transaction sends its steps in *waves* (waves.py), and its heartbeats keep its locks alive for as long as that takes.

Keys are passed around as their positions in the list of writes. docs/internals/transactions.md has the store's side,
and explains why every reader sees the commit as atomic.
"""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterable, Sequence
from functools import partial
from typing import Any, cast

from nokv._ext.cluster.calls import UNSURE
from nokv.client.arguments import check_transaction_size, is_small
from nokv.client.backend import RUN_AGAIN, Commit, conflict_on, is_too_old, too_old
from nokv.client.routing.attempt import Again, Doubt, Overtaking
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.client.txn.checks import ReadCheck
from nokv.client.txn.finishing import Finishing
from nokv.client.txn.oracle import UNREAD_MS, Oracle
from nokv.client.txn.ranges import RangeLocks
from nokv.client.txn.reads import Reader
from nokv.client.txn.steps import Steps, commit_ts_of
from nokv.client.txn.waves import STEP_KEYS_MAX, TimeLimit, waves_of
from nokv.cluster.mvcc.requests import (
    CommitAtOnce,
    CommitLocks,
    Forget,
    Heartbeat,
    Prewrite,
    RollBack,
    Step,
    digest_of,
    with_expiry,
)
from nokv.cluster.mvcc.steps import Answer, Mutation, Outcome
from nokv.errors import Claimed, Conflict, Corruption, InvariantError, KeyLocked, NoKVError, Overloaded

TTL_MS = 3_000
"""A client that sends no heartbeat for this long counts as dead."""
SLOW_FACTOR = 6
SLOW_TTL_MS_MAX = 60_000
"""On a busy machine, a large commit may be silent for SLOW_FACTOR times its slowest step so far, up to this limit."""
FINISH_S = 10.0
"""The time limit for each wave of the cleanup after the outcome is certain. Readers finish whatever is left."""
PRIMARY = 0
"""The position of the primary key among the writes."""

Parts = list[tuple[Route, list[int]]]
"""The route of each region, with the positions of its keys."""
FirstAttempt = tuple[int, Any]
"""The `after_ts` and the result of an attempt that the caller has made with `Steps.call_by_value`."""


class Committer:
    """One attempt to commit one transaction. A commit in one request may run on the thread of a blocking caller.

    Every path that needs more first moves to the client's event loop, with `on_loop`. Two fields hold what is known
    about the outcome. `_committed_ts` is 0 until the transaction is known to have committed. `_doubt.unsure` is True
    while a request that may have committed it is unanswered, and then no error may claim that nothing was written.

    These invariants hold, and `check` asserts them:

    - `_committed_ts` is 0 or greater than `_start_ts`.
    - A parallel commit has no reads to repeat and no ranges, because it happens as soon as its last lock exists.
    - If the reads were repeated, at `_checked_ts`, the transaction commits at exactly that timestamp or not at all.
    """

    _limit: TimeLimit  # set by `commit`

    def __init__(
        self,
        sender: Sender,
        oracle: Oracle,
        reader: Reader,
        finishing: Finishing,
        steps: Steps,
        commit: Commit,
        ranges: RangeLocks | None = None,
    ) -> None:
        self._sender = sender
        self._oracle = oracle
        self._reader = reader
        self._finishing = finishing
        self._steps = steps
        self._commit = commit
        self._writes = commit.writes
        self._expiries = commit.expiries
        self._values = commit.values  # None unless it commits by value
        self._start_ts = commit.hold.timestamp
        self._after_ts = sender.seen_ts  # a commit by value gets a timestamp above this one
        self._has_read = commit.has_read
        self._reads = commit.reads or None
        self._ranges = ranges
        self._parallel = False  # the commit happens with its last lock
        self._checked_ts = 0  # the timestamp at which the reads were last repeated, or 0
        self._doubt = Doubt()
        self._overtaking = Overtaking()
        self._committed_ts = 0
        self._is_large = False  # its writes need several waves
        self._sent = len(commit.writes)  # No prewrite was sent for the keys from this position on.
        self._slowest_s = 0.0  # the longest time that a prewrite or a heartbeat has taken

    async def commit(self, deadline: float, first: FirstAttempt | None = None) -> int:
        """Commit the transaction, and return its commit timestamp.

        Conflict means that nothing was written, and Indeterminate that the outcome is unknown.
        """
        self._limit = TimeLimit(self._sender.deadlines, deadline)
        with self._doubt:
            try:
                await self._choose_protocol(first, deadline)
            except Conflict as error:
                # A newer write stays newer, so it also refuses an earlier attempt that is still unanswered. That is
                # not so if values were compared, or if the step was too old (see `_fence`).
                may_still_commit = self._doubt.unsure and (self._values is not None or is_too_old(error))
                if not may_still_commit:
                    raise
                has_committed = await self._fence(self._limit.deadline)
                if not has_committed:
                    raise
            finally:
                self._commit.hold.released = True
        return self._committed_ts

    def check(self) -> None:
        """Assert the invariants of the class. The simulator calls this after every commit."""
        assert self._committed_ts == 0 or self._committed_ts > self._start_ts
        if self._parallel:
            assert self._reads is None
            assert self._ranges is None
        if self._checked_ts:
            assert self._committed_ts in (0, self._checked_ts)

    async def _choose_protocol(self, first: FirstAttempt | None, deadline: float) -> None:
        """Commit in one step if one region can decide alone, and otherwise with locks."""
        must_repeat_reads = self._reads is not None and self._values is None
        if must_repeat_reads or self._ranges is not None:
            await self._with_locks(None, deadline)
            return
        # `parts` is None if a first attempt was made already, if the keys are too large, or if a route is unknown.
        parts = self._steps.divide(self._written_and_checked()) if first is None else None
        if parts and len(parts) > 1:
            await self._with_locks(parts, deadline)
            return
        has_committed = await self._at_once(parts, first, deadline)
        if not has_committed:
            await self._with_locks(None, deadline)

    async def _with_locks(self, parts: Parts | None, deadline: float) -> None:
        """Commit in parallel if that is possible, and otherwise in two phases. `parts` is None if it is not known."""
        # After an unanswered commit in one step, the transaction may have an outcome already, which locks must not
        # decide a second time.
        locks_decide = self._reads is None and self._ranges is None and not self._doubt.unsure
        self._parallel = locks_decide and (parts is not None or is_small(self._writes))
        if self._parallel:
            await self._in_parallel(parts or self._steps.divide(self._writes) or [], deadline)
        else:
            await self._sender.deadlines.on_loop()
            await self._two_phases()

    async def _fence(self, deadline: float) -> bool:
        """Roll back an unanswered commit whose repetition was refused. Return True if it has committed already.

        Without the rollback record, a delayed commit by value could still succeed once its keys have their old values
        again. A region that refuses a step as too old has not looked for the earlier attempt, but the rollback does.
        """
        answer = await self._steps.roll_back(self._primary, self._start_ts, deadline)
        self._committed_ts = commit_ts_of(answer)
        return self._committed_ts != 0

    async def _decide(self, route: Route, step: Step, deadline: float) -> Answer:
        """Send a step that may commit the transaction, and track whether its outcome is in doubt."""
        answer = await self._steps.ask(route, step, deadline, self._doubt)
        self._note_decision(answer)
        return answer

    def _note_decision(self, answer: Answer) -> None:
        """Take in the answer to a step that may commit the transaction. Raise unless it has committed or still can."""
        if answer.outcome in (Outcome.DONE, Outcome.COMMITTED):
            self._committed_ts = answer.ts
        elif answer.outcome is not Outcome.TOO_EARLY:
            raise _lost(answer)
        self._doubt.unsure = False

    # -- the keys -----------------------------------------------------------------------------------------------------
    @property
    def _primary(self) -> bytes:
        key, _ = self._writes[PRIMARY]
        return key

    def _written_keys(self) -> list[bytes]:
        return [key for key, _ in self._writes]

    def _written_and_checked(self) -> Sequence[Mutation]:
        """Return the writes, and the keys that a commit by value only checks."""
        if not self._reads:
            return self._writes
        only_checked = [(key, None) for key in self._reads.values]
        return [*self._writes, *only_checked]

    def _keys_at(self, positions: Iterable[int]) -> list[Mutation]:
        """Return the keys of these writes without their values, for the steps that follow the prewrite."""
        writes = [self._writes[position] for position in positions]
        return [(key, None) for key, _ in writes]

    def _expiries_of(self, writes: Sequence[Mutation]) -> dict[bytes, int]:
        if not self._expiries:
            return {}
        return {key: self._expiries[key] for key, _ in writes if key in self._expiries}

    # -- one region ---------------------------------------------------------------------------------------------------
    async def _at_once(self, parts: Parts | None, first: FirstAttempt | None, deadline: float) -> bool:
        """Try to commit in one step. Return False if the keys are in several regions or need several messages."""
        answer = None  # stays None unless an attempt in a batch is answered
        if first is not None:
            self._after_ts, result = first
            step = self._at_once_step()
            answer = self._steps.answer_of(step, result, self._doubt)
        else:
            step = self._at_once_step()
            if parts:
                route, _ = parts[0]
                answer = await self._steps.once(route, step, deadline, self._doubt)
        if answer is None:
            return await self._at_once_with_retries(step, deadline)
        self._note_decision(answer)
        return True

    def _at_once_step(self) -> CommitAtOnce:
        """Return the step that commits all writes in one region, without locks."""
        step = CommitAtOnce(
            self._start_ts,
            self._writes,
            waits_for_locks=not self._has_read,
            expiries=self._expiries_of(self._writes),
            declared_ts=self._commit.declared_ts,
        )
        if self._values is not None:
            step.waits_for_locks = True  # it holds no lock, so it may wait for one
            step.value_ttl_ms = self._commit.ttl_ms
            step.after_ts = self._after_ts
            step.checks = self._checks_of(self._values)
        return step

    def _checks_of(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return the checks of a commit by value, for those of the keys that it has read."""
        values = self._values or {}
        checks = {key: digest_of(values[key]) for key in keys if key in values}
        for key, expires_ms in (self._commit.read_expiries or {}).items():
            if key in checks:
                checks[key] = with_expiry(checks[key], expires_ms)
        return checks

    async def _at_once_with_retries(self, step: CommitAtOnce, deadline: float) -> bool:
        """Repeat the step until it is answered. Return False if the keys turn out not to fit into one request."""
        keys = self._written_and_checked()
        fits = True

        async def send(route: Route, positions: list[int]) -> None:
            nonlocal fits
            if len(positions) < len(keys):
                fits = False
                return
            try:
                await self._decide(route, step, deadline)
            except Again as again:
                self._stop_if_overtaken(again.cause)
                raise

        await self._sender.deadlines.on_loop()
        self._oracle.keep(self._commit.hold)
        await self._sender.everywhere(keys, send, deadline)
        return fits

    # -- several regions, in parallel ---------------------------------------------------------------------------------
    async def _in_parallel(self, parts: Parts, deadline: float) -> None:
        """Lock all keys. The last lock commits the transaction, at the largest timestamp that a region has named."""
        one_store = self._steps.on_one_store(parts)
        on_loop = self._sender.deadlines.on_loop
        locked: set[int] = set()
        try:
            # 1. Try to take all locks in one batch.
            min_commit_ts, locked = await self._lock_together(parts, deadline, one_store=one_store)
            has_all_locks = len(locked) == len(self._writes)
            if has_all_locks and one_store:
                self._committed_ts = min_commit_ts
                return  # the store cleans up
            # 2. Take the missing locks, with retries.
            await on_loop()
            if not has_all_locks:
                heartbeats = self._stay_alive()
                try:
                    min_commit_ts = max(min_commit_ts, await self._prewrite(locked))
                finally:
                    heartbeats.cancel()
            self._committed_ts = min_commit_ts
        except NoKVError as error:
            if isinstance(error, Overloaded) and not locked and not self._doubt.unsure:
                raise  # There is no lock, and a rollback would only add to the load.
            await on_loop()
            # A prewrite whose answer is lost or unreadable may have been the last lock, which commits. The error is
            # true only if the regions show that it was not.
            may_have_all_locks = self._doubt.unsure or isinstance(error, Corruption)
            if may_have_all_locks:
                await self._recover(deadline)
            if not may_have_all_locks or not self._committed_ts:
                self._clean_up_with(self._settle())
                raise
        except Exception, asyncio.CancelledError:
            await on_loop()
            self._clean_up_with(self._recover_and_settle())
            raise
        # 3. The transaction has committed, so the caller need not wait for its commit records.
        self._clean_up_with(self._commit_all())

    async def _lock_together(self, parts: Parts, deadline: float, *, one_store: bool) -> tuple[int, set[int]]:
        """Try once to lock all keys in one batch. Return the earliest commit timestamp and the locked positions."""
        min_commit_ts = 0
        locked: set[int] = set()
        # Writers that have read nothing wait for locks, so they must queue in the same order in every region. That only
        # holds on one store, and while none of them has had to retry. Otherwise the primary key is locked first.
        waits_for_locks = not self._has_read
        if waits_for_locks and (self._steps.contended or not one_store):
            return min_commit_ts, locked

        steps = [(route, self._prewrite_step(positions)) for route, positions in parts]
        self._doubt.unsure = True  # until every region has answered
        if one_store:
            results = await self._steps.together(steps, deadline)
        else:
            await self._sender.deadlines.on_loop()
            futures = [self._steps.submit(route, step, deadline) for route, step in steps]
            results = [await future for future in futures]
        self._doubt.unsure = UNSURE in results

        for (_, positions), (_, step), result in zip(parts, steps, results, strict=True):
            answer = self._steps.answer_of(step, result, self._doubt)
            if answer is None:
                continue  # the caller sends this step again
            if answer.outcome is not Outcome.DONE:
                raise _lost(answer)
            min_commit_ts = max(min_commit_ts, answer.ts)
            locked.update(positions)

        # The owner of the primary key's lock may be waiting for the locks that this transaction has taken.
        may_deadlock = waits_for_locks and bool(locked) and PRIMARY not in locked
        if may_deadlock and self._steps.contended and not self._doubt.unsure:
            raise conflict_on(self._primary, "another transaction writes {}")
        return min_commit_ts, locked

    async def _recover(self, deadline: float) -> None:
        """Decide the transaction as a reader would after its client's death, because some locks are in doubt."""
        self._doubt.unsure = True
        try:
            status = await self._steps.decide(self._written_keys(), self._start_ts, deadline, expired=True)
        except Exception, asyncio.CancelledError:
            self._clean_up_with(self._recover_and_settle())
            raise
        self._committed_ts = commit_ts_of(status)
        self._doubt.unsure = False

    async def _recover_and_settle(self) -> None:
        """Decide a parallel commit whose caller has given up, and remove its locks."""
        await self._steps.decide(self._written_keys(), self._start_ts, self._cleanup_deadline(), expired=True)
        await self._settle()

    async def _commit_all(self) -> None:
        """Record the outcome of a parallel commit at its primary key, and then commit the other keys."""
        answer = None
        committed = [PRIMARY]
        if parts := self._steps.divide(self._keys_at(range(len(self._writes)))):
            route, committed = parts[0]  # the primary key's region
            step = self._primary_commit_step(committed, self._committed_ts)
            answer = self._steps.answer_of(step, await self._submit(route, step), Doubt())
        if answer is None:
            committed = [PRIMARY]
            step = self._primary_commit_step(committed, self._committed_ts)
            answer = await self._steps.one(self._primary, step, self._cleanup_deadline())
        if answer.outcome is Outcome.TOO_OLD:
            return  # the outcome record is gone, so every key has been committed
        if answer.outcome is not Outcome.DONE or answer.ts != self._committed_ts:
            raise InvariantError(f"transaction {self._start_ts} committed at {self._committed_ts}, but is {answer}")
        await self._commit_others(set(committed))

    # -- several regions, in two phases -------------------------------------------------------------------------------
    async def _two_phases(self) -> None:
        """Lock everything, and then commit the primary key. The other keys are committed in the background."""
        check_transaction_size(self._writes)
        heartbeats = self._stay_alive()
        try:
            min_commit_ts = await self._lock_all()
            if self._committed_ts:  # the one-step commit had succeeded before the region was split
                return
            committed = await self._commit_primary(min_commit_ts)
        except Exception, asyncio.CancelledError:
            self._clean_up_with(self._settle())
            raise
        finally:
            heartbeats.cancel()
        self._clean_up_with(self._commit_others(committed))

    async def _lock_all(self) -> int:
        """Lock the keys and the ranges, and return the earliest possible commit timestamp."""
        lock_keys = partial(self._prewrite, set())
        if self._ranges is None:
            return await lock_keys()
        lock_ranges = partial(self._ranges.lock, self._start_ts, self._primary, self._ttl_ms, self._give_way)
        if self._has_read or len(self._writes) > 1 or self._steps.contended:
            return max(await lock_keys(), await lock_ranges(self._limit.deadline))
        # A plain range delete takes both at once. If two of them block each other, the later one gives way.
        tasks = [asyncio.ensure_future(lock_keys()), asyncio.ensure_future(lock_ranges(self._limit.deadline))]
        try:
            return max(await asyncio.gather(*tasks))
        finally:
            for task in tasks:
                task.cancel()

    async def _commit_primary(self, min_commit_ts: int) -> set[int]:
        """Commit the primary key and the keys that are sent in the same request. Return their positions."""
        committed: set[int] = set()

        async def commit(route: Route, positions: list[int]) -> None:
            nonlocal min_commit_ts
            if PRIMARY in positions:
                step = self._primary_commit_step(positions, commit_ts)
                answer = await self._decide(route, step, self._limit.deadline)
                min_commit_ts = answer.ts  # if a reader has pushed the commit, the next attempt needs this timestamp
                if self._committed_ts:
                    committed.update(positions)

        # A commit whose answer was lost is repeated at the same timestamp. A new check could meet its own writes.
        while not self._committed_ts:
            commit_ts = await self._commit_timestamp(min_commit_ts)
            await self._sender.everywhere(self._writes[:STEP_KEYS_MAX], commit, self._limit.deadline)
        return committed

    def _primary_commit_step(self, positions: list[int], commit_ts: int) -> CommitLocks:
        """Return the step that commits these keys, of which the first is the primary key, and records the outcome."""
        return CommitLocks(self._start_ts, self._keys_at(positions), commit_ts=commit_ts, records_outcome=True)

    async def _commit_timestamp(self, min_commit_ts: int) -> int:
        """Return a commit_ts of at least `min_commit_ts`, at which all reads of the transaction still hold."""
        if not self._reads:
            return max(min_commit_ts, await self._oracle.timestamp(self._limit.deadline, UNREAD_MS))
        while not self._checked_ts or self._checked_ts < min_commit_ts:
            timestamp = await self._oracle.timestamp(self._limit.deadline, UNREAD_MS)
            self._steps.checking[timestamp] = self._start_ts  # lets these reads pass the transaction's own locks
            if self._checked_ts:  # a reader has pushed the commit beyond the last check
                self._steps.pushed.add(timestamp)
            try:
                await ReadCheck(self._sender, self._reader, timestamp, self._limit).run(self._reads)
            finally:
                del self._steps.checking[timestamp]
                self._steps.pushed.discard(timestamp)
            self._checked_ts = timestamp
        return self._checked_ts

    # -- taking locks, for both protocols -----------------------------------------------------------------------------
    def _prewrite_step(self, positions: list[int]) -> Prewrite:
        """Return the step that locks the keys at these positions, and stores their new values with the locks."""
        writes = [self._writes[position] for position in positions]
        step = Prewrite(
            self._start_ts,
            writes,
            primary=self._primary,
            lock_ttl_ms=self._ttl_ms(),
            waits_for_locks=not self._has_read,
            expiries=self._expiries_of(writes),
            declared_ts=self._commit.declared_ts,
        )
        if self._values is not None:
            step.after_ts = self._after_ts
            step.checks = self._checks_of([key for key, _ in writes])
        if self._parallel:
            # A reader decides a parallel commit by looking at all its locks, so the primary key lists the others.
            step.secondaries = self._written_keys()[1:] if PRIMARY in positions else []
        return step

    async def _prewrite(self, locked: set[int]) -> int:
        """Lock every key whose position is not in `locked`, and return the earliest possible commit timestamp."""
        min_commit_ts = 0
        limit = self._limit
        waves = waves_of(self._writes)
        self._is_large = len(waves) > 1

        async def lock(route: Route, positions: list[int]) -> None:
            nonlocal min_commit_ts
            region_ts = await self._lock_in_region(route, positions)
            min_commit_ts = max(min_commit_ts, region_ts)
            locked.update(positions)

        async def lock_primary(route: Route, positions: list[int]) -> None:
            if PRIMARY in positions:
                await lock(route, positions)

        for wave in limit.each(waves):
            if not self._parallel:  # A parallel commit may have sent all its prewrites before.
                self._sent = wave.stop
            # A writer that has read nothing waits for locks. It queues at its primary key while it holds no other
            # lock. A large one begins there too, because its heartbeats count only once that key is locked.
            if PRIMARY not in locked and (self._is_large or not self._has_read):
                await self._sender.everywhere(
                    self._writes[: min(wave.stop, STEP_KEYS_MAX)], lock_primary, limit.deadline
                )
            missing = [position for position in wave if position not in locked]
            await self._sender.everywhere(
                self._writes, lock, limit.deadline, positions=missing, group_max=STEP_KEYS_MAX
            )
        return min_commit_ts

    async def _lock_in_region(self, route: Route, positions: list[int]) -> int:
        """Send one prewrite, and return the earliest commit timestamp. Raise Again if it must be repeated."""
        doubt = self._doubt if self._parallel else None  # each lock of a parallel commit may be the one that commits
        began_s = self._sender.deadlines.now()
        try:
            answer = await self._steps.ask(route, self._prewrite_step(positions), self._limit.deadline, doubt)
        except Again as again:
            self._give_way(again.cause)
            self._stop_if_overtaken(again.cause)
            raise
        self._note_time_since(began_s)
        if answer.outcome is Outcome.COMMITTED:
            self._committed_ts = answer.ts
        elif answer.outcome is not Outcome.DONE:
            raise _lost(answer)
        return answer.ts

    def _give_way(self, error: NoKVError) -> None:
        """Raise Conflict if an older, live transaction holds the lock. Only the older one waits, to avoid deadlocks."""
        if self._doubt.unsure and not self._parallel:
            return  # it may have committed in one step already, so Conflict could be wrong
        if isinstance(error, Claimed):  # The claim's owner may need the locks that this transaction has taken.
            raise conflict_on(self._primary, "a transaction with priority holds up the write of {}") from error
        if isinstance(error, KeyLocked) and self._steps.is_alive(error, older_than=self._start_ts):
            raise conflict_on(_locked_key(error), "an earlier transaction writes {}") from None

    def _stop_if_overtaken(self, error: NoKVError) -> None:
        """Raise Conflict if the transaction has read, and one transaction after another locks a key that it needs."""
        if self._has_read and not self._doubt.unsure and self._overtaking.shows_in(error):
            raise conflict_on(_locked_key(error), "other transactions keep writing {}") from None

    # -- cleaning up --------------------------------------------------------------------------------------------------
    def _clean_up_with(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work`, which removes the transaction's locks, in the background."""
        task = self._finishing.start(work)
        self._steps.unlocks(self._start_ts, task)

    def _cleanup_deadline(self) -> float:
        return self._sender.deadlines.now() + FINISH_S

    def _submit(self, route: Route, step: Step) -> asyncio.Future[Any]:
        """Submit a step of the clean-up, with the deadline that most other calls of its batch have."""
        deadlines = self._sender.deadlines
        return self._steps.submit(route, step, deadlines.now() + deadlines.timeout_s)

    async def _commit_others(self, committed: set[int]) -> None:
        """Commit the ranges, and the keys whose positions are not in `committed`. Then remove the outcome record."""
        limit = TimeLimit(self._sender.deadlines, self._cleanup_deadline())
        commit_step = partial(CommitLocks, self._start_ts, commit_ts=self._committed_ts)
        finished = True
        for wave in limit.each(waves_of(self._writes)):
            others = self._keys_at(position for position in wave if position not in committed)
            finished &= await self._finish_keys(commit_step, others, limit.deadline)
        if self._ranges is not None:
            await self._ranges.resolve(self._start_ts, self._committed_ts, limit.deadline)
        if finished:  # otherwise locks may be left, and their readers need the outcome
            forget_step = partial(Forget, self._start_ts)
            self._finishing.start(self._finish_keys(forget_step, self._keys_at([PRIMARY]), limit.deadline))

    async def _finish_keys(
        self, step_for: Callable[[list[Mutation]], Step], keys: Sequence[Mutation], deadline: float
    ) -> bool:
        """Send each region the step for its part of `keys`: in the next batch, and then until it is answered.

        Return False if a region has refused it. That happens if one of its keys was committed by a reader, and the
        commit record has been collected since.
        """
        answers: list[Answer] = []
        unanswered: list[Mutation] = []
        parts = self._steps.divide(keys)
        if parts is None:
            unanswered += keys
        else:
            steps = [(route, step_for([keys[position] for position in positions])) for route, positions in parts]
            futures = [(step, self._submit(route, step)) for route, step in steps]
            for step, future in futures:
                answer = self._steps.answer_of(step, await future, Doubt())
                if answer is None:
                    unanswered += step.mutations
                else:
                    answers.append(answer)
        if unanswered:
            answers += await self._steps.everywhere([key for key, _ in unanswered], step_for, deadline)
        return all(answer.outcome is Outcome.DONE for answer in answers)

    async def _settle(self) -> None:
        """Clean up after the caller has given up. Roll back, unless the primary key turns out to be committed."""
        limit = TimeLimit(self._sender.deadlines, self._cleanup_deadline())
        answer = await self._steps.roll_back(self._primary, self._start_ts, limit.deadline)
        if answer.outcome is Outcome.COMMITTED:
            self._committed_ts = answer.ts
            await self._commit_others(set())
            return

        if self._ranges is not None:
            await self._ranges.resolve(self._start_ts, 0, limit.deadline)  # A commit timestamp of 0 rolls back.
        for wave in limit.each(waves_of(self._writes[: self._sent])):
            keys = [key for key, _ in self._writes[wave.start : wave.stop]]
            await self._steps.everywhere(keys, partial(RollBack, self._start_ts), limit.deadline)

    # -- heartbeats ---------------------------------------------------------------------------------------------------
    def _ttl_ms(self) -> int:
        """Return the ttl for the transaction's locks, which counts from start_ts."""
        age_s = self._sender.deadlines.now() - self._commit.began_s
        return int(age_s * 1000) + self._silence_ms()

    def _silence_ms(self) -> int:
        """Return the time for which the transaction's client may be silent from now on."""
        slow_ms = min(int(SLOW_FACTOR * self._slowest_s * 1000), SLOW_TTL_MS_MAX) if self._is_large else 0
        return max(TTL_MS, slow_ms)

    def _note_time_since(self, due_s: float) -> None:
        """Note how long a step has taken since it was due. The next heartbeat may take as long, or longer."""
        self._slowest_s = max(self._slowest_s, self._sender.deadlines.now() - due_s)

    def _stay_alive(self) -> asyncio.Task[None]:
        """Keep the transaction's records from being collected, and start its heartbeats."""
        self._oracle.keep(self._commit.hold)
        return asyncio.get_running_loop().create_task(self._send_heartbeats())

    async def _send_heartbeats(self) -> None:
        """Extend the primary key's lock three times per time to live, until the task is cancelled."""
        clock, ttl_s = self._sender.deadlines.now, TTL_MS / 1000

        async def extend(route: Route) -> None:
            # Each attempt has its own ttl, because the search for a new leader may have used up that of the first.
            step = Heartbeat(self._start_ts, self._keys_at([PRIMARY]), lock_ttl_ms=self._ttl_ms())
            await self._steps.ask(route, step, deadline)

        due_s = clock() + ttl_s / 3
        while True:
            await asyncio.sleep(due_s - clock())
            self._note_time_since(due_s)  # The program may have blocked the event loop.
            sent_s = clock()
            deadline = sent_s + self._silence_ms() / 1000
            with contextlib.suppress(NoKVError):  # If a reader rolls the transaction back, the commit reports that.
                await self._sender.at(self._primary, extend, deadline)
            self._note_time_since(due_s)
            due_s = sent_s + ttl_s / 3


def _lost(answer: Answer) -> Conflict:
    """Return the error for an answer which shows that the transaction can no longer commit."""
    if answer.outcome is Outcome.TOO_OLD:
        return too_old(answer.key)
    return Conflict("the locks of the transaction expired, and it was rolled back", first=answer.key, hint=RUN_AGAIN)


def _locked_key(error: NoKVError) -> bytes:
    """Return the key that a KeyLocked error is about."""
    assert isinstance(error, KeyLocked)
    assert isinstance(error.lock, tuple)
    key, _encoded_lock = error.lock
    return cast(bytes, key)
