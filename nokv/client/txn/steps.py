"""Sends the steps of transactions to the regions of their keys, and resolves the locks that block requests.

`commit.py` decides the order of the steps. A store recognises a step that comes twice, so a step whose outcome is
unknown is sent again until the deadline. The first attempt of a small step shares a batch with other callers (`once`,
`together`, `submit`), and later attempts travel alone (`ask`).

The second half is Percolator's lock resolution, which TiKV's clients call the lock resolver. A request that meets a
lock first waits a little, and then asks the region of the lock's primary key. If the transaction has ended or its
client is dead, the lock is finished accordingly. If it is alive, a reader pushes its commit beyond the reader's own
timestamp, and then ignores its locks.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from nokv._ext.cluster.calls import ALONE, UNSURE, Call, CallKind
from nokv._ext.cluster.command import WRITE_KEY_MAX
from nokv._ext.cluster.transaction import done_ts
from nokv.client.arguments import is_small
from nokv.client.backend import Commit, conflict_on
from nokv.client.hold import Hold
from nokv.client.routing.attempt import Again, Doubt, unanswered
from nokv.client.routing.batches import Batcher
from nokv.client.routing.routes import Route
from nokv.client.routing.sender import Sender
from nokv.client.txn.oracle import UNREAD_MS, Oracle
from nokv.client.txn.waves import STEP_KEYS_MAX
from nokv.cluster.mvcc.locks import Lock, decode_lock, decode_pending
from nokv.cluster.mvcc.requests import (
    Add,
    CheckKeys,
    CheckStatus,
    CommitLocks,
    Forget,
    Prewrite,
    PutIfVersion,
    Resolve,
    RollBack,
    Step,
    decode_answer,
    digest_of,
    encode_blind_commit,
    encode_step,
)
from nokv.cluster.mvcc.steps import Answer, Mutation, Outcome
from nokv.cluster.timestamps import physical_ms
from nokv.errors import Corruption, Indeterminate, KeyLocked, ReadOnly, RetryError, Unavailable, UsageError
from nokv.pb import kv_pb2

LOCK_GRACE_S = 0.02
"""Most locks are released within this time, so a lock's transaction is looked up only after it."""
CONTENDED_S = 5.0
"""The time for which the client remembers a sign of contention. See `Steps.contended` and `Steps.ids_are_recent`."""
ALIVE_AFTER_GRACES = 3
"""A commit gives way to an earlier one only once its lock has been in the way for this many times LOCK_GRACE_S."""
LOCKS_MET_MAX = 10_000
"""Maximum number of blocking transactions that are remembered. Beyond it, all are forgotten and get a new grace."""
PASSING_MAX = 256
"""Maximum number of live transactions whose locks readers ignore. Beyond it, all are looked up again."""
UNLOCKING_MAX = 1024
"""Maximum number of this client's clean-ups that a blocked call can wait for. Beyond it, the oldest is forgotten."""


class Steps:
    """Sends the transaction steps of one client, and remembers the locks that it has met."""

    def __init__(self, sender: Sender, batcher: Batcher, oracle: Oracle) -> None:
        self._sender = sender
        self._batcher = batcher
        self._oracle = oracle
        self._contended_until_s = self._ids_too_old_until_s = 0.0
        self._first_met_s: dict[int, float] = {}  # start_ts of a blocking transaction -> when its lock was first met
        self.checking: dict[int, int] = {}
        """The start_ts of each transaction that checks its reads, by the timestamp at which only it reads."""
        self.pushed: set[int] = set()
        """The timestamps in `checking` whose transaction repeats its check, because a reader has pushed its commit."""
        self._unlocking: dict[int, asyncio.Task[None]] = {}  # start_ts of an own transaction -> its clean-up
        self._min_commit_ts: dict[int, int] = {}  # start_ts of a live transaction -> its earliest possible commit_ts

    @property
    def contended(self) -> bool:
        """True if a step has recently timed out while it queued behind a lock.

        Writers that have read nothing then lock their primary key before the others.
        """
        return self._sender.deadlines.now() < self._contended_until_s

    @property
    def ids_are_recent(self) -> bool:
        """False if a conditional write recently had to be retried, because its key was written after its commit id."""
        return self._sender.deadlines.now() >= self._ids_too_old_until_s

    def ids_were_too_old(self) -> None:
        """Note such a retry, so that conditional writes take a new timestamp for a while."""
        self._ids_too_old_until_s = self._sender.deadlines.now() + CONTENDED_S

    def _note_if_locked(self, step: Step, answer: Answer) -> bool:
        """Return True if a lock has refused the step. If the step had queued for that lock, set `contended`."""
        if answer.outcome is Outcome.LOCKED and _is_waiting_prewrite(step):
            self._contended_until_s = self._sender.deadlines.now() + CONTENDED_S
        return answer.outcome is Outcome.LOCKED

    # -- sending ------------------------------------------------------------------------------------------------------
    async def ask(self, route: Route, step: Step, deadline: float, doubt: Doubt | None = None) -> Answer:
        """Send a step once, and return its answer.

        Raises Again if the step must be repeated. If it may have taken effect, `doubt` notes that.
        """
        try:
            _, packed = await self._sender.attempt(
                route, encode_step(step), write=True, seen_ts=self._sender.seen_ts, deadline=deadline
            )
        except Indeterminate as error:
            if doubt is not None:
                doubt.unsure = True
            raise Again(error) from None
        answer = _decoded(step, packed)
        if self._note_if_locked(step, answer):
            raise Again(KeyLocked("the key is locked by a transaction", lock=(answer.key, answer.lock)))
        return answer

    # -- a first attempt that shares its request with other callers ---------------------------------------------------
    def on_one_store(self, parts: Sequence[tuple[Route, object]]) -> bool:
        """Return True if one store leads the regions of all these parts."""
        return len({route.leader_address for route, _ in parts}) == 1

    def divide(self, mutations: Sequence[Mutation]) -> list[tuple[Route, list[int]]] | None:
        """Divide small mutations by their cached routes. Return None if they cannot share a request with others."""
        if not is_small(mutations):
            return None
        parts: dict[int, tuple[Route, list[int]]] = {}
        for position, (key, _) in enumerate(mutations):
            route = self._sender.cache.find(key)
            if route is None or not route.leader_address:
                return None
            _, positions = parts.setdefault(route.region.region_id, (route, []))
            positions.append(position)
        return list(parts.values())

    def call_by_value(self, commit: Commit, after_ts: int, deadline: float) -> Call | None:
        """Return the call for a commit by value that writes all it has read, or None unless one region can take it.

        It encodes the `CommitAtOnce` of `Committer` directly, without the objects that only a second attempt needs."""
        writes = commit.writes
        if not writes or commit.expiries or commit.read_expiries:
            return None
        first_key, _ = writes[0]
        last_key, _ = writes[-1]  # the writes are in key order
        route = self._sender.cache.find(first_key)
        if route is None or not route.leader_address or not is_small(writes):
            return None
        if len(writes) > 1 and not route.region.contains(last_key):
            return None
        checks = {}
        for key, value in (commit.values or {}).items():
            checks[key] = digest_of(value)
        packed = encode_blind_commit(commit.hold.timestamp, writes, checks, commit.ttl_ms, after_ts, commit.declared_ts)
        return Call(CallKind.STEP, route, (first_key, packed), len(packed), deadline)

    async def once(self, route: Route, step: Step, deadline: float, doubt: Doubt) -> Answer | None:
        """Send a step in the next batch, on a route from `divide`. Return None if it must be sent again with `ask`."""
        return self.answer_of(step, await self._batcher.send(_call(route, step, deadline)), doubt)

    async def together(self, parts: Sequence[tuple[Route, Step]], deadline: float) -> list[Any]:
        """Send steps for regions with one leader in one request, and return the result of each for `answer_of`."""
        route, step = parts[0]
        commands = [(step.mutations[0][0], encode_step(step)) for _, step in parts]
        size = sum([len(packed) for _, packed in commands])
        call = Call(_kind_of(step), route, commands, size, deadline)
        call.key_regions = [route.region.region_id for route, _ in parts]
        results = await self._batcher.send(call)
        # If the request has failed as a whole, its one result stands for every step.
        return results if type(results) is list else [results] * len(parts)

    def submit(self, route: Route, step: Step, deadline: float) -> asyncio.Future[Any]:
        """Like `once`, but return a future of the result that `answer_of` takes."""
        call = _call(route, step, deadline)
        if isinstance(step, Forget):
            return self._batcher.piggyback(call)
        return self._batcher.submit(call, unlocks=isinstance(step, CommitLocks))

    def answer_of(self, step: Step, result: Any, doubt: Doubt) -> Answer | None:
        """Decode the result of an attempt in a batch. Return None if the step must be sent again with `ask`.

        If the attempt may have taken effect, `doubt` notes that. Raises Conflict if the step has lost.
        """
        if type(result) is bytes and isinstance(step, Prewrite) and (ts := done_ts(result)):
            return Answer(Outcome.DONE, ts)
        if result is UNSURE:
            doubt.unsure = True
        if result is ALONE or result is UNSURE:
            return None
        answer = _decoded(step, result)
        return None if self._note_if_locked(step, answer) else answer

    async def one(self, key: bytes, step: Step, deadline: float) -> Answer:
        """Send a step to the region of `key`, and repeat it until it is answered."""
        return await self._sender.at(key, lambda route: self.ask(route, step, deadline), deadline)

    async def send(self, step: Step, deadline: float) -> Answer:
        """Like `one` for a step with one key, whose first attempt shares a request with other steps."""
        parts = self.divide(step.mutations)
        if parts:
            route, _ = parts[0]
            if answer := await self.once(route, step, deadline, Doubt()):
                return answer
        key, _ = step.mutations[0]
        return await self.one(key, step, deadline)

    async def until_answered(self, step: Step, hold: Hold, deadline: float, doubt: Doubt) -> Answer:
        """Like `send`, for a step that commits by itself. While `hold` is kept, the store recognises a repetition."""
        if parts := self.divide(step.mutations):
            cached_route, _ = parts[0]
            if answer := await self.once(cached_route, step, deadline, doubt):
                return answer
        await self._sender.deadlines.on_loop()
        self._oracle.keep(hold)
        return await self._sender.at(
            step.first_key(b""), lambda route: self.ask(route, step, deadline, doubt), deadline
        )

    async def everywhere(
        self, keys: Sequence[bytes], step_for: Callable[[list[Mutation]], Step], deadline: float
    ) -> list[Answer]:
        """Send each region the step for its part of `keys` until it is answered, and return all answers."""
        mutations: list[Mutation] = [(key, None) for key in keys]
        answers: list[Answer] = []

        async def act(route: Route, positions: list[int]) -> None:
            answers.append(await self.ask(route, step_for([mutations[position] for position in positions]), deadline))

        await self._sender.everywhere(mutations, act, deadline, group_max=STEP_KEYS_MAX)
        return answers

    async def roll_back(self, primary: bytes, start_ts: int, deadline: float) -> Answer:
        """Keep a transaction from committing from now on. Return ROLLED_BACK, COMMITTED or TOO_OLD."""
        return await self.one(primary, RollBack(start_ts, [(primary, None)]), deadline)

    # -- parallel commits ---------------------------------------------------------------------------------------------
    async def decide(self, keys: Sequence[bytes], start_ts: int, deadline: float, *, expired: bool) -> Answer:
        """Find out whether a parallel commit has locked all its `keys`, and record the outcome at the first one.

        Return COMMITTED or ROLLED_BACK. If a lock is missing and the transaction has not `expired`, return ALIVE.
        TOO_OLD means that the transaction has ended, and that the records of its outcome may have been removed.
        """
        locks = await self.check_keys(keys, start_ts, deadline, expired=expired)
        if locks.outcome is Outcome.ROLLED_BACK:
            return await self.roll_back(keys[0], start_ts, deadline)
        if locks.outcome is Outcome.ALIVE:
            return Answer(Outcome.ALIVE)
        commit = CommitLocks(start_ts, [(keys[0], None)], commit_ts=locks.ts, records_outcome=True)
        await self.one(keys[0], commit, deadline)
        return Answer(Outcome.COMMITTED, locks.ts)

    async def check_keys(self, keys: Sequence[bytes], start_ts: int, deadline: float, *, expired: bool) -> Answer:
        """Send `CheckKeys` to the regions of `keys`, and return the answer that holds for all of them together."""
        answers = await self.everywhere(keys, partial(CheckKeys, start_ts, lock_expired=expired), deadline)
        # COMMITTED comes first, because a store may have committed another key before the primary.
        for outcome in (Outcome.COMMITTED, Outcome.ROLLED_BACK, Outcome.ALIVE):
            for answer in answers:
                if answer.outcome is outcome:
                    return answer
        return Answer(Outcome.DONE, max(answer.ts for answer in answers))

    def unlocks(self, start_ts: int, task: asyncio.Task[None]) -> None:
        """Note that `task` removes the locks of one of this client's transactions."""
        self._unlocking[start_ts] = task
        if len(self._unlocking) > UNLOCKING_MAX:
            del self._unlocking[next(iter(self._unlocking))]

    # -- blocking locks -----------------------------------------------------------------------------------------------
    def passing(self, read_ts: int) -> list[int]:
        """Return the transactions whose locks do not block a reader at `read_ts`, because they will commit later."""
        later = [start_ts for start_ts, earliest in self._min_commit_ts.items() if start_ts <= read_ts < earliest]
        return [*later, self.checking[read_ts]] if read_ts in self.checking else later

    async def clear(self, errors: Sequence[KeyLocked], deadline: float, read_ts: int) -> bool:
        """Finish the locks of dead clients. Return True if the request should be retried at once.

        `read_ts` is the timestamp of a blocked reader, or 0. A live transaction is made to commit after it.
        """
        now = asyncio.get_running_loop().time()
        if len(self._first_met_s) > LOCKS_MET_MAX:
            self._first_met_s.clear()
        if len(self._min_commit_ts) > PASSING_MAX:
            self._min_commit_ts.clear()
        due: dict[int, tuple[bytes, Lock]] = {}
        cleared = False
        for error in errors:
            key, lock = _lock_of(error)
            waited_s = now - self._first_met_s.setdefault(lock.start_ts, now)
            if waited_s >= LOCK_GRACE_S:
                due[lock.start_ts] = (key, lock)
            elif (task := self._unlocking.get(lock.start_ts)) is not None:
                # The lock is this client's own, and its clean-up may only be waiting for a batch.
                self._batcher.unlock_now()
                await asyncio.wait([task], timeout=min(LOCK_GRACE_S, deadline - now))
                if task.done() and lock.start_ts in self._unlocking:
                    del self._unlocking[lock.start_ts]
                    cleared = True
        for key, lock in due.values():
            cleared |= await self._clear(key, lock, deadline, read_ts)
        return cleared

    def is_alive(self, error: KeyLocked, *, older_than: int) -> bool:
        """Return True if the lock's transaction began before `older_than` and was alive at its last lookup."""
        _, lock = _lock_of(error)
        return lock.start_ts < older_than and self._keeps_blocking(lock.start_ts)

    def _keeps_blocking(self, start_ts: int) -> bool:
        """Return True if this transaction was alive at its last lookup, and has been in the way for a while."""
        met_s = self._first_met_s.get(start_ts)
        if met_s is None or start_ts not in self._min_commit_ts:
            return False
        return asyncio.get_running_loop().time() - met_s >= ALIVE_AFTER_GRACES * LOCK_GRACE_S

    async def _clear(self, key: bytes, lock: Lock, deadline: float, read_ts: int) -> bool:
        """Finish or push the transaction of one lock. Return True if the lock no longer blocks the request."""
        try:
            earliest = await self.finish(key, lock, deadline, read_ts)
        except ReadOnly:
            earliest = await self._finish_by_store(key, lock, deadline, read_ts)
        if earliest and self._check_gives_way(read_ts, lock.start_ts, earliest):
            raise conflict_on(key, "an earlier transaction writes {}")
        if earliest:
            self._min_commit_ts[lock.start_ts] = earliest
            return read_ts != 0 and earliest > read_ts
        self._first_met_s.pop(lock.start_ts, None)
        self._min_commit_ts.pop(lock.start_ts, None)
        return True

    def _check_gives_way(self, read_ts: int, start_ts: int, earliest: int) -> bool:
        """Return True if the reader is a commit that repeats its reads, and must yield to the live owner of a lock.

        Such a reader holds locks itself. As in a prewrite, only the earlier of two transactions may therefore wait.
        The owner began at `start_ts`, and cannot commit before `earliest`.
        """
        if read_ts not in self.checking or start_ts >= self.checking[read_ts]:
            return False
        if read_ts in self.pushed:
            return True  # Two transactions that have each read what the other writes would push each other forever.
        # An owner cannot be pushed before it has locked its primary key, which this very commit may hold.
        return earliest <= read_ts and self._keeps_blocking(start_ts)

    async def _finish_by_store(self, key: bytes, lock: Lock, deadline: float, read_ts: int) -> int:
        """Ask the store that has the lock to finish it, because a client with the role `reader` may send no steps."""
        route = self._sender.cache.find(key)
        if route is not None and (stores := route.candidates()):
            with contextlib.suppress(RetryError, Unavailable):  # the read is repeated, and meets the lock again
                left_s = self._sender.deadlines.left(deadline)
                request = kv_pb2.ClearLockRequest(key=key, start_ts=lock.start_ts, read_ts=read_ts)
                _, address = stores[0]
                return int((await self._sender.pool.call(address, "ClearLock", request, left_s)).min_commit_ts)
        return lock.start_ts + 1  # Nothing is known, so the transaction may commit at any time after its start.

    async def finish(self, key: bytes, lock: Lock, deadline: float, read_ts: int) -> int:
        """Finish this lock and the next ones of its transaction if their client is dead, and return 0.

        If the client is alive, return the earliest timestamp at which it can still commit.
        """
        status = await self.status(lock, deadline, read_ts)
        if status.outcome is Outcome.ALIVE:
            return status.ts
        commit_ts = status.ts if status.outcome is Outcome.COMMITTED else 0
        first = [(key, None)] if len(key) <= WRITE_KEY_MAX else []  # a range lock may block a longer key
        await self.one(key, Resolve(lock.start_ts, first, commit_ts=commit_ts), deadline)
        return 0

    async def status(self, lock: Lock, deadline: float, read_ts: int) -> Answer:
        """Return the status of a lock's transaction, after deciding it if its client is dead."""
        now_ts = await self._oracle.timestamp(deadline, UNREAD_MS)
        expired = lock.expires_ms() < physical_ms(now_ts)
        step = CheckStatus(
            lock.start_ts, [(lock.primary, None)], now_ts=now_ts, reader_ts=read_ts, lock_expired=expired
        )
        status = await self.one(lock.primary, step, deadline)
        if status.outcome is Outcome.ALIVE and status.lock:  # the pending outcome of a parallel commit
            return await self.parallel_status(step, status, deadline)
        return status

    async def parallel_status(self, step: CheckStatus, answer: Answer, deadline: float) -> Answer:
        """Return the status of a parallel commit, whose pending outcome is in the `answer` to `step`."""
        keys = [step.first_key(b""), *decode_pending(answer.lock)]
        expired = bool(answer.version)  # the answer to a CheckStatus carries that flag in this field
        status = await self.decide(keys, step.start_ts, deadline, expired=expired)
        if status.outcome is Outcome.ALIVE:
            status.ts = step.now_ts + 1  # the missing lock will be dated after the check that missed it
        return status


def forgotten() -> Indeterminate:
    """Return the error of a write that went unanswered, and is now too old for the store to know its outcome."""
    return unanswered("the write was not answered in time, and the store no longer knows its outcome")


def commit_ts_of(answer: Answer) -> int:
    """Return the commit timestamp of a write that was in doubt, or 0 if `answer` proves that it never commits.

    Raise Indeterminate if the store may have removed the records that would tell.
    """
    if answer.outcome is Outcome.TOO_OLD:
        raise forgotten()
    return answer.ts if answer.outcome is Outcome.COMMITTED else 0


def _call(route: Route, step: Step, deadline: float) -> Call:
    packed = encode_step(step)
    first_key, _ = step.mutations[0]
    return Call(_kind_of(step), route, (first_key, packed), len(packed), deadline)


def _kind_of(step: Step) -> CallKind:
    # A prewrite that waits must keep its place behind a lock in every region, which a member of a group cannot.
    return CallKind.LONE_STEP if _is_waiting_prewrite(step) else CallKind.STEP


def _is_waiting_prewrite(step: Step) -> bool:
    return isinstance(step, Prewrite) and step.waits_for_locks


def _decoded(step: Step, packed: bytes) -> Answer:
    """Decode the answer to a step. Raise Conflict if the step has lost."""
    try:
        answer = decode_answer(packed)
    except UsageError as error:
        raise Corruption(f"a store's answer is malformed: {error}") from error
    if answer.outcome is Outcome.CONFLICT and not isinstance(step, (PutIfVersion, Add)):
        raise conflict_on(answer.key, "{} was written since this transaction began")
    return answer


def _lock_of(error: KeyLocked) -> tuple[bytes, Lock]:
    """Return the key and the decoded lock of a KeyLocked error."""
    assert isinstance(error.lock, tuple)
    key, encoded_lock = error.lock
    return key, decode_lock(encoded_lock)
