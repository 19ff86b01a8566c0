"""Commits a transaction: in one step, in parallel, or in two phases.

    one region has all its keys           one step, without locks
    it is small, with no reads to repeat  all regions lock at once, and the transaction has happened when all have;
                                          if one store leads them all, that takes one request and the store cleans up
    otherwise                             lock, repeat the reads, then commit the primary key

docs/transactions.md explains why every reader sees the commit as atomic.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from functools import partial
from typing import Any

from nokv._ext.cluster.calls import UNSURE
from nokv.client.arguments import is_small
from nokv.client.backend import RUN_AGAIN, Commit, Scan, conflict_on
from nokv.client.routing.attempt import Again, Doubt, Overtaking
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.client.txn.finishing import Finishing
from nokv.client.txn.oracle import Oracle
from nokv.client.txn.ranges import RangeLocks
from nokv.client.txn.reads import Reader
from nokv.client.txn.readset import RangeRead, ReadSet
from nokv.client.txn.steps import Steps, commit_ts_of, forgotten
from nokv.client.txn.timestamps import UNREAD_MS
from nokv.errors import Conflict, Corruption, InvariantError, KeyLocked, NoKVError
from nokv.mvcc.requests import Step, StepKind, digest_of
from nokv.mvcc.steps import Answer, Mutation, Outcome

__all__ = ["Committer"]

TTL_MS = 3_000
"""A client that sends no heartbeat for this long counts as dead."""
FINISH_S = 10.0
"""The time limit for the cleanup after the outcome is certain. Readers finish whatever is left."""

Parts = list[tuple[Route, list[int]]]
"""The route of each region, with the positions of its keys."""


class Committer:
    """One attempt to commit one transaction. A commit in one request may run on the thread of a blocking caller."""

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
        self._values = commit.values
        self._start_ts = commit.hold.timestamp
        self._after_ts = sender.seen_ts
        self._has_read = commit.has_read
        self._reads = commit.reads or None
        self._ranges = ranges
        self._parallel = False
        self._checked_ts = 0
        self._doubt = Doubt()
        self._overtaking = Overtaking()
        self._committed_ts = 0

    async def commit(self, deadline: float, first: tuple[int, Any] | None = None) -> int:
        """Commit the transaction, and return its commit timestamp.

        Conflict means that nothing was written, and Indeterminate that the outcome is unknown. `first` has the
        `after_ts` and the result of an attempt that the caller has made with `Steps.call_by_value`.
        """
        with self._doubt:
            try:
                simple = self._ranges is None and (self._reads is None or self._values is not None)
                parts = self._steps.divide(self._keys()) if simple and first is None else None
                if not simple or (parts and len(parts) > 1) or not await self._at_once(parts, first, deadline):
                    await self._with_locks(parts if parts and len(parts) > 1 else None, deadline)
            except Conflict:
                if self._values is None or not self._doubt.unsure or not await self._fence(deadline):
                    raise
            finally:
                self._commit.hold.released = True
        return self._committed_ts

    def _keys(self) -> Sequence[Mutation]:
        """Return the writes, and the keys that a commit by value only checks."""
        return [*self._writes, *((key, None) for key in self._reads.values)] if self._reads else self._writes

    async def _with_locks(self, parts: Parts | None, deadline: float) -> None:
        simple = self._reads is None and self._ranges is None and not self._doubt.unsure
        self._parallel = simple and (parts is not None or is_small(self._writes))
        if self._parallel:
            await self._in_parallel(parts or self._steps.divide(self._writes) or [], deadline)
        else:
            await self._sender.deadlines.on_loop()
            await self._two_phases(deadline)

    async def _fence(self, deadline: float) -> bool:
        """Roll back an unanswered commit by value. Return True if it has committed already.

        Without the rollback record, a delayed request could still succeed once its keys have their old values again.
        """
        self._committed_ts = commit_ts_of(await self._steps.roll_back(self._writes[0][0], self._start_ts, deadline))
        return self._committed_ts != 0

    async def _decide(self, route: Route, step: Step, deadline: float) -> Answer:
        """Send a step that may commit the transaction, and track whether its outcome is in doubt."""
        answer = await self._steps.ask(route, step, deadline, self._doubt)
        self._decided(answer)
        return answer

    def _decided(self, answer: Answer) -> None:
        if answer.outcome in (Outcome.DONE, Outcome.COMMITTED):
            self._committed_ts = answer.ts
        elif answer.outcome is Outcome.TOO_OLD and self._doubt.unsure:
            raise forgotten()
        elif answer.outcome is not Outcome.TOO_EARLY:
            raise _lost(answer)
        self._doubt.unsure = False

    def _expiries_of(self, writes: Sequence[Mutation]) -> dict[bytes, int]:
        return {key: self._expiries[key] for key, _ in writes if key in self._expiries} if self._expiries else {}

    # -- one region ---------------------------------------------------------------------------------------------------
    async def _at_once(self, parts: Parts | None, first: tuple[int, Any] | None, deadline: float) -> bool:
        """Try to commit in one step. Return False if the keys are in several regions or need several messages."""
        writes, values, answer = self._writes, self._values, None
        if first is not None:
            self._after_ts = first[0]
        step = Step(StepKind.COMMIT_AT_ONCE, self._start_ts, writes, flag=not self._has_read)
        step.expiries = self._expiries_of(writes)
        if values is not None:  # it holds no lock, so it may wait for one
            step.flag, step.ts, step.reader_ts = True, self._commit.ttl_ms, self._after_ts
            step.checks = {key: digest_of(value) for key, value in values.items()}
        if first is not None:
            answer = self._steps.answer_of(step, first[1], self._doubt)
        elif parts:
            answer = await self._steps.once(parts[0][0], step, deadline, self._doubt)
        if answer is not None:
            self._decided(answer)
            return True
        keys, divided = self._keys(), False

        async def act(route: Route, positions: list[int]) -> None:
            nonlocal divided
            if len(positions) < len(keys):
                divided = True
                return
            try:
                await self._decide(route, step, deadline)
            except Again as again:
                self._stop_if_overtaken(again.cause)
                raise

        await self._sender.deadlines.on_loop()
        self._oracle.keep(self._commit.hold)
        await self._sender.everywhere(keys, act, deadline)
        return not divided

    # -- several regions, in parallel ---------------------------------------------------------------------------------
    async def _in_parallel(self, parts: Parts, deadline: float) -> None:
        """Lock all keys. The last lock commits the transaction, at the largest timestamp that a region has named."""
        one_store = self._steps.on_one_store(parts)
        on_loop = self._sender.deadlines.on_loop
        try:
            earliest, locked = await self._lock_together(parts, deadline, one_store=one_store)
            if len(locked) == len(self._writes) and one_store:
                self._committed_ts = earliest
                return  # the store cleans up
            await on_loop()
            if len(locked) < len(self._writes):
                beating = self._stay_alive()
                try:
                    earliest = max(earliest, await self._prewrite(deadline, locked))
                finally:
                    beating.cancel()
            self._committed_ts = earliest
        except NoKVError as error:
            await on_loop()
            if not self._doubt.unsure and not isinstance(error, Corruption):  # some key will never be locked
                self._unlock(self._settle())
                raise
            self._doubt.unsure = True
            await self._recover(deadline)
            if not self._committed_ts:
                self._unlock(self._settle())
                raise
        except (Exception, asyncio.CancelledError):
            await on_loop()
            self._unlock(self._recover_and_settle())
            raise
        self._unlock(self._commit_all())

    async def _lock_together(self, parts: Parts, deadline: float, *, one_store: bool) -> tuple[int, set[int]]:
        """Try once to lock all keys in one wave. Return the earliest commit timestamp and the locked positions."""
        earliest = 0
        locked: set[int] = set()
        # Writers that have read nothing wait for locks, so they must queue in the same order in every region. That only
        # holds on one store, and while none of them has had to retry. Otherwise the primary key is locked first.
        if not self._has_read and (self._steps.contended or not one_store):
            return earliest, locked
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
            if (answer := self._steps.answer_of(step, result, self._doubt)) is not None:
                if answer.outcome is not Outcome.DONE:
                    raise _lost(answer)
                earliest = max(earliest, answer.ts)
                locked.update(positions)
        if locked and 0 not in locked and not self._has_read and self._steps.contended and not self._doubt.unsure:
            key = self._writes[0][0]  # its owner may be waiting for the locks that this transaction has
            raise conflict_on(key, "another transaction writes {}")
        return earliest, locked

    async def _recover(self, deadline: float) -> None:
        """Decide the transaction as a reader would after its client's death, because some locks are in doubt."""
        keys = [key for key, _ in self._writes]
        try:
            status = await self._steps.decide(keys, self._start_ts, deadline, expired=True)
        except (Exception, asyncio.CancelledError):
            self._unlock(self._recover_and_settle())
            raise
        self._committed_ts = commit_ts_of(status)
        self._doubt.unsure = False

    async def _recover_and_settle(self) -> None:
        keys, deadline = [key for key, _ in self._writes], self._sender.deadlines.now() + FINISH_S
        await self._steps.decide(keys, self._start_ts, deadline, expired=True)
        await self._settle()

    async def _commit_all(self) -> None:
        """Record the outcome of a parallel commit at its primary key, and then commit the other keys."""
        keys: list[Mutation] = [(key, None) for key, _ in self._writes]
        answer, done = None, [0]
        if parts := self._steps.divide(keys):
            route, done = parts[0]
            step = Step(StepKind.COMMIT, self._start_ts, [keys[at] for at in done], ts=self._committed_ts, flag=True)
            answer = self._steps.answer_of(step, await self._submit(route, step), Doubt())
        if answer is None:
            step, done = Step(StepKind.COMMIT, self._start_ts, keys[:1], ts=self._committed_ts, flag=True), [0]
            answer = await self._steps.one(self._writes[0][0], step, self._sender.deadlines.now() + FINISH_S)
        if answer.outcome is Outcome.TOO_OLD:
            return  # the outcome record is gone, so every key has been committed
        if answer.outcome is not Outcome.DONE or answer.ts != self._committed_ts:
            raise InvariantError(f"transaction {self._start_ts} committed at {self._committed_ts}, but is {answer}")
        await self._commit_others(set(done))

    # -- several regions, in two phases -------------------------------------------------------------------------------
    async def _two_phases(self, deadline: float) -> None:
        beating = self._stay_alive()
        try:
            earliest = await self._lock_all(deadline)
            if self._committed_ts:  # the one-step commit had succeeded before the region was split
                return
            done = await self._commit_primary(earliest, deadline)
        except (Exception, asyncio.CancelledError):
            self._unlock(self._settle())
            raise
        finally:
            beating.cancel()
        self._unlock(self._commit_others(done))

    async def _lock_all(self, deadline: float) -> int:
        """Lock the keys and the ranges, and return the earliest possible commit timestamp."""
        if self._ranges is None:
            return await self._prewrite(deadline, set())
        lock_ranges = partial(self._ranges.lock, self._lock_step, self._give_way, deadline)
        if self._has_read or len(self._writes) > 1 or self._steps.contended:
            return max(await self._prewrite(deadline, set()), await lock_ranges())
        # A plain range delete takes both at once. If two of them block each other, the later one gives way.
        both = [asyncio.ensure_future(work) for work in (self._prewrite(deadline, set()), lock_ranges())]
        try:
            return max(await asyncio.gather(*both))
        finally:
            for task in both:
                task.cancel()

    def _prewrite_step(self, positions: list[int]) -> Step:
        writes, values = [self._writes[at] for at in positions], self._values
        step = Step(StepKind.PREWRITE, self._start_ts, writes, self._writes[0][0], ttl_ms=self._ttl_ms())
        step.flag, step.expiries = not self._has_read, self._expiries_of(writes)
        if values is not None:
            step.reader_ts = self._after_ts
            step.checks = {key: digest_of(values[key]) for key, _ in writes if key in values}
        if self._parallel:
            step.secondaries = [key for key, _ in self._writes[1:]] if 0 in positions else []
        return step

    async def _prewrite(self, deadline: float, locked: set[int]) -> int:
        """Lock every key whose position is not in `locked`, and return the earliest possible commit timestamp."""
        earliest, doubt = 0, self._doubt if self._parallel else None  # each lock may be the one that commits

        async def act(route: Route, positions: list[int]) -> None:
            nonlocal earliest
            try:
                answer = await self._steps.ask(route, self._prewrite_step(positions), deadline, doubt)
            except Again as again:
                self._give_way(again.cause)
                self._stop_if_overtaken(again.cause)
                raise
            if answer.outcome is Outcome.COMMITTED:
                self._committed_ts = answer.ts
            elif answer.outcome is Outcome.TOO_OLD and self._doubt.unsure:
                raise forgotten()  # an earlier attempt may have committed, in parallel or in one step
            elif answer.outcome is not Outcome.DONE:
                raise _lost(answer)
            earliest = max(earliest, answer.ts)
            locked.update(positions)

        async def lock_primary(route: Route, positions: list[int]) -> None:
            if 0 in positions:
                await act(route, positions)

        if not self._has_read and 0 not in locked:  # such writers queue at the primary key, holding no other lock
            await self._sender.everywhere(self._writes, lock_primary, deadline)
        rest = [at for at in range(len(self._writes)) if at not in locked]
        await self._sender.everywhere(
            [self._writes[at] for at in rest], lambda route, part: act(route, [rest[at] for at in part]), deadline
        )
        return earliest

    def _lock_step(self) -> Step:
        return Step(StepKind.PREWRITE, self._start_ts, [], primary=self._writes[0][0], ttl_ms=self._ttl_ms())

    def _give_way(self, error: NoKVError) -> None:
        """Raise Conflict if an older, live transaction holds the lock. Only the older one waits, to avoid deadlocks."""
        if self._doubt.unsure and not self._parallel:
            return  # it may have committed in one step already, so Conflict could be wrong
        if isinstance(error, KeyLocked) and self._steps.is_alive(error, older_than=self._start_ts):
            raise conflict_on(error.lock[0], "an earlier transaction writes {}") from None  # type: ignore[index]

    def _stop_if_overtaken(self, error: NoKVError) -> None:
        """Raise Conflict if the transaction has read, and one transaction after another locks a key that it needs."""
        if self._has_read and not self._doubt.unsure and self._overtaking.shows_in(error):
            raise conflict_on(error.lock[0], "other transactions keep writing {}") from None  # type: ignore[attr-defined]

    async def _commit_primary(self, earliest: int, deadline: float) -> set[int]:
        """Commit the primary key and the keys that are sent in the same request. Return their positions."""
        done: set[int] = set()

        async def act(route: Route, positions: list[int]) -> None:
            nonlocal earliest
            if 0 not in positions:
                return
            while not self._committed_ts:
                commit_ts = await self._commit_timestamp(earliest, deadline)
                keys = [(self._writes[at][0], None) for at in positions]
                step = Step(StepKind.COMMIT, self._start_ts, keys, ts=commit_ts, flag=True)
                earliest = (await self._decide(route, step, deadline)).ts
            done.update(positions)

        await self._sender.everywhere(self._writes, act, deadline)
        return done

    async def _commit_timestamp(self, earliest: int, deadline: float) -> int:
        """Return a commit_ts of at least `earliest`, at which everything that the transaction read is unchanged."""
        if not self._reads:
            return max(earliest, await self._oracle.timestamp(deadline, UNREAD_MS))
        # A commit whose answer was lost is repeated at the same timestamp. A new check could meet its own writes.
        while not self._checked_ts or self._checked_ts < earliest:
            timestamp = await self._oracle.timestamp(deadline, UNREAD_MS)
            self._steps.checking[timestamp] = self._start_ts
            if self._checked_ts:
                self._steps.pushed.add(timestamp)
            try:
                await self._check_reads(self._reads, timestamp, deadline)
            finally:
                del self._steps.checking[timestamp]
                self._steps.pushed.discard(timestamp)
            self._checked_ts = timestamp
        return self._checked_ts

    async def _check_reads(self, reads: ReadSet, timestamp: int, deadline: float) -> None:
        """Repeat the reads at `timestamp`, and raise Conflict if an answer differs."""
        keys = list(reads.values)
        for key, value in zip(keys, await self._reader.read_keys(keys, timestamp, deadline, False), strict=True):
            if value != reads.values[key]:
                raise conflict_on(key, "{} has changed since it was read")
        for key, expiry in reads.expiries.items():
            from nokv.client.txn.listings import read_expiries

            if (await read_expiries(self._sender, key, key + b"\0", timestamp, deadline)).get(key) != expiry:
                raise conflict_on(key, "{} has another time to live now")
        for read in reads.ranges:
            again, limit = RangeRead(read.low, read.high, reverse=read.reverse), None if read.complete else read.count
            if limit != 0:
                scan = Scan(read.low, read.high, read.reverse, limit)
                async for page in self._reader.pages_until(scan, timestamp, deadline):
                    for key, value in page:
                        again.add(key, value)
            if not read.same_pairs(again):
                raise Conflict(
                    "a range has changed since it was scanned", first=read.low, end=read.high or None, hint=RUN_AGAIN
                )

    async def _commit_others(self, done: set[int]) -> None:
        deadline = self._sender.deadlines.now() + FINISH_S
        others = [(key, None) for at, (key, _) in enumerate(self._writes) if at not in done]
        finished = await self._finish_keys(StepKind.COMMIT, others, self._committed_ts, deadline)
        if self._ranges is not None:
            await self._ranges.resolve(self._start_ts, self._committed_ts, deadline)
        if finished:  # otherwise locks may be left, and their readers need the outcome
            self._finishing.start(self._finish_keys(StepKind.FORGET, [(self._writes[0][0], None)], 0, deadline))

    # -- cleaning up --------------------------------------------------------------------------------------------------
    def _unlock(self, work: Coroutine[Any, Any, None]) -> None:
        self._steps.unlocks(self._start_ts, self._finishing.start(work))

    def _submit(self, route: Route, step: Step) -> asyncio.Future[Any]:
        """Submit a step of the clean-up, with the deadline that most other calls of its wave have."""
        deadlines = self._sender.deadlines
        return self._steps.submit(route, step, deadlines.now() + deadlines.timeout_s)

    async def _finish_keys(self, kind: StepKind, keys: Sequence[Mutation], commit_ts: int, deadline: float) -> bool:
        """Send a step of this kind to the regions of `keys`: in the next wave, and then until it is answered.

        Return False if a region has refused it. That happens if one of its keys was committed by a reader, and the
        commit record has been collected since.
        """
        parts, answers = self._steps.divide(keys), []
        if parts is not None:
            steps = [Step(kind, self._start_ts, [keys[at] for at in part], ts=commit_ts) for _, part in parts]
            futures = [self._submit(route, step) for (route, _), step in zip(parts, steps, strict=True)]
            left: list[Mutation] = []
            for step, future in zip(steps, futures, strict=True):
                if (answer := self._steps.answer_of(step, await future, Doubt())) is None:
                    left += step.mutations
                else:
                    answers.append(answer)
            keys = left

        async def act(route: Route, positions: list[int]) -> None:
            step = Step(kind, self._start_ts, [keys[at] for at in positions], ts=commit_ts)
            answers.append(await self._steps.ask(route, step, deadline))

        if keys:
            await self._sender.everywhere(keys, act, deadline)
        return all(answer.outcome is Outcome.DONE for answer in answers)

    async def _settle(self) -> None:
        """Clean up after the caller has given up. Roll back, unless the primary key turns out to be committed."""
        deadline = asyncio.get_running_loop().time() + FINISH_S
        answer = await self._steps.roll_back(self._writes[0][0], self._start_ts, deadline)
        if answer.outcome is Outcome.COMMITTED:
            self._committed_ts = answer.ts
            await self._commit_others(set())
            return

        async def act(route: Route, positions: list[int]) -> None:
            keys = [(self._writes[at][0], None) for at in positions]
            await self._steps.ask(route, Step(StepKind.ROLL_BACK, self._start_ts, keys), deadline)

        if self._ranges is not None:
            await self._ranges.resolve(self._start_ts, 0, deadline)
        await self._sender.everywhere(self._writes, act, deadline)

    # -- heartbeats ---------------------------------------------------------------------------------------------------
    def _ttl_ms(self) -> int:
        """Return the ttl for the transaction's locks, which counts from start_ts."""
        return int((self._sender.deadlines.now() - self._commit.began_s) * 1000) + TTL_MS

    def _stay_alive(self) -> asyncio.Task[None]:
        """Keep the transaction's records from being collected, and start its heartbeats."""
        self._oracle.keep(self._commit.hold)
        return asyncio.get_running_loop().create_task(self._heartbeats())

    async def _heartbeats(self) -> None:
        primary = self._writes[0][0]
        while True:
            await asyncio.sleep(TTL_MS / 3000)
            deadline = asyncio.get_running_loop().time() + TTL_MS / 1000
            step = Step(StepKind.HEARTBEAT, self._start_ts, [(primary, None)], ttl_ms=self._ttl_ms())
            try:
                await self._steps.one(primary, step, deadline)
            except NoKVError:
                continue  # try again; if a reader rolls us back meanwhile, the commit reports it


def _lost(answer: Answer) -> Conflict:
    if answer.outcome is Outcome.TOO_OLD:
        return Conflict("the transaction began too long ago", first=answer.key, hint=RUN_AGAIN)
    return Conflict("the locks of the transaction expired, and it was rolled back", first=answer.key, hint=RUN_AGAIN)
