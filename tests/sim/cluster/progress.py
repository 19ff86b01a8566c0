"""The cluster simulator with long calls of `run` beside small writers. It checks that every one of them gets its turn.

The seed selects one of these scenes:

stream   One or two long calls commit within ten attempts, beside small writes of every kind. In half of the seeds a
         store is killed or cut off meanwhile, and comes back.
moving   The same, if each attempt reads another key, and a writer follows it.
hang     An attempt with priority hangs, or its client dies. A write of its key waits no longer than promised.
chain    Long calls follow each other with priority and without a gap, and a small write still gets through.
locks    A write of two regions waits for a claim in one, and must not keep the claim's owner from its key in the other.

The ledger (ledger.py) checks meanwhile that each call takes effect once, and that the commits are serializable.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from typing import Any

from nokv._ext.base.scopes import current_rank
from nokv.api.losses import HOLD_S, Losses
from nokv.client.txn.commit import Committer
from nokv.cluster.raftstore.kv import claims
from nokv.errors import Claimed, Conflict
from tests.sim.cluster.ledger import CELLS, Entry, LedgerSim, Writer, _get, _scan
from tests.sim.cluster.ordered import NOT_NOW
from tests.sim.values import Violation

__all__ = ["PROGRESS_MUTANTS", "ProgressSim"]

ATTEMPTS_MAX = 10
SCENES = ("stream", "stream", "stream", "locks", "moving", "hang", "chain")
FAULTS = ("crash_leader", "crash_store", "cut_one", "cut_from_stores")
CHAINED_CALLERS = 8
PLAY_S = 60.0
RETRY_S = 0.6
"""A refused write is repeated within this time."""

Read = Callable[[Any], Awaitable[dict[bytes, bytes | None]]]


class ProgressSim(LedgerSim):
    """One schedule. Only those with a fault have three stores, because they take much longer."""

    def __init__(self, seed: int) -> None:
        self.scene = SCENES[seed % len(SCENES)]
        self.has_fault = self.scene in ("stream", "moving") and seed % 2 == 1
        self.store_counts = (3,) if self.has_fault else (1,)
        super().__init__(seed)
        self.work_s = self.random.uniform(0.1, 0.25)
        self._has_priority = False  # True once a long call has had priority

    def _play(self) -> None:
        self.faults._carry(0.0, 0.0, self.faults.delay_s)
        self.finish(f"the scene {self.scene!r}", getattr(self, f"_{self.scene}")(), PLAY_S)
        for life in self._lives:
            life.kill()
        self.faults.heal()
        self.finish("the last look", self._last_look(), PLAY_S)

    def _start(self, work: Callable[[Writer], Awaitable[None]]) -> asyncio.Task[None]:
        """Run `work` in a new client process."""
        writer = self._client(5.0)
        return self._lives[-1].spawn(self._guarded(work(writer)))

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await asyncio.sleep(0.05)

    # -- the callers --------------------------------------------------------------------------------------------------
    async def _run_long(self, writer: Writer, read: Read, written: Callable[[], list[bytes]]) -> bool:
        """Make one long call. Return False if it has failed because of a fault."""

        async def long_run(entry: Entry) -> None:
            async def function(txn: Any) -> None:
                self._has_priority |= bool(current_rank(txn.backend))
                attempt = writer._attempt(entry, written())
                attempt.seen = await read(txn)
                await asyncio.sleep(self.work_s)
                txn.put_many(attempt.writes)

            try:
                await writer.db.run(function, attempts_max=ATTEMPTS_MAX)
            except Conflict as error:
                raise Violation(f"a long call has not committed: {error}") from None
            except NOT_NOW as error:
                if not self.has_fault:
                    raise Violation(f"a long call has failed without a fault: {error}") from None
                raise
            self.faults.counts[f"commits_at_attempt_{len(entry.attempts):02}"] += 1

        position = len(self.ledger.entries)
        await writer.call(long_run)
        return self.ledger.entries[position].ended == "returned"

    async def _commit_long(self, writer: Writer, read: Read, written: Callable[[], list[bytes]]) -> None:
        while not await self._run_long(writer, read, written):
            await asyncio.sleep(0.1)

    async def _write_small(self, writer: Writer) -> None:
        while True:
            await writer.one()
            await asyncio.sleep(writer.rng.uniform(0.2, 0.9) * self.work_s)

    async def _put(self, writer: Writer, key: bytes) -> None:
        """Put one cell, which must succeed."""

        async def put(entry: Entry) -> None:
            try:
                await writer.db.put(key, writer._attempt(entry, [key]).writes[key], timeout_s=15)
            except NOT_NOW as error:
                raise Violation(f"a small write has failed without a fault: {error}") from None

        await writer.call(put)

    async def _keep_putting(self, writer: Writer, key: bytes, ends: Callable[[], bool]) -> None:
        while not ends():
            await self._put(writer, key)
            await asyncio.sleep(self.work_s / 2)

    # -- the scenes ---------------------------------------------------------------------------------------------------
    def _fault_soon(self) -> None:
        if self.has_fault:
            fault = self.faults._table()[self.random.choice(FAULTS)]
            self.loop.world_later(self.random.uniform(1, 5) * self.work_s, fault)

    async def _stream(self) -> None:
        async def long_calls(writer: Writer) -> None:
            rng = writer.rng
            cells, fixed, reverse = CELLS[rng.choice((0, 0, 3)) :], writer._cells(1, 3), rng.random() < 0.5
            read = rng.choice((lambda txn: _get(cells, txn), lambda txn: _scan(cells, reverse, None, txn)))
            await self._commit_long(writer, read, rng.choice((lambda: fixed, lambda: writer._cells(2, 4))))

        self._start(self._write_small)
        calls = [self._start(long_calls) for _ in range(self.random.choice((1, 1, 2)))]
        self._fault_soon()
        await self._until(lambda: all(call.done() for call in calls))

    async def _moving(self) -> None:
        numbers = itertools.count(1)
        key = b"job"

        async def read(txn: Any) -> dict[bytes, bytes | None]:
            nonlocal key
            number = next(numbers)
            key = b"job-%d" % number if self.seed % 3 else b"%c-job" % (ord("a") + number)
            await txn.get(key)
            return {}

        async def follow(writer: Writer) -> None:
            for number in itertools.count():
                with contextlib.suppress(*NOT_NOW):
                    await writer.db.put(key, b"%d" % number)
                await asyncio.sleep(self.work_s / 3)

        self._start(follow)
        call = self._start(lambda writer: self._commit_long(writer, read, lambda: CELLS[:1]))
        self._fault_soon()
        await self._until(call.done)

    async def _hang(self) -> None:
        key, dies = self.random.choice(CELLS), self.random.random() < 0.5

        async def read(txn: Any) -> dict[bytes, bytes | None]:
            if current_rank(txn.backend):
                await asyncio.Event().wait()
            return await _get([key], txn)

        owner = self._client(5.0)
        life = self._lives[-1]
        life.spawn(self._guarded(self._commit_long(owner, read, lambda: [key])))
        puts = self._start(lambda writer: self._keep_putting(writer, key, lambda: self._has_priority))
        await self._until(lambda: self._has_priority)
        if dies:  # The kernel closes the connections of a process, and the call gets no chance to end its claim.
            await self._until(life.spawn(owner.db.backend.sender.pool.close()).done)
            life.kill()
        began_s = self.loop.time()
        put = self._start(lambda writer: self._put(writer, key))
        await self._until(lambda: put.done() and puts.done())
        limit_s = RETRY_S if dies else HOLD_S + 2 * (self.work_s + 0.2) + RETRY_S
        if (waited_s := self.loop.time() - began_s) > limit_s * (1 + self.drift):
            raise Violation(f"a write has waited {waited_s:.1f} s for a client that {'is dead' if dies else 'hangs'}")

    async def _chain(self) -> None:
        key = self.random.choice(CELLS)

        async def long_calls(writer: Writer) -> None:
            while True:
                await self._run_long(writer, lambda txn: _get([key], txn), lambda: [key])

        def commits() -> int:
            return sum(entry.kind == "long_run" and entry.ended == "returned" for entry in self.ledger.entries)

        for _ in range(CHAINED_CALLERS):
            self._start(long_calls)
        await self._until(lambda: self._has_priority)
        before = commits()
        await self._until(self._start(lambda writer: self._put(writer, key)).done)
        # It may wait for one call of each caller, and for those that commit during its own last pause.
        if (calls := commits() - before) > CHAINED_CALLERS + RETRY_S / self.work_s:
            raise Violation(f"a write has waited for {calls} calls that follow each other")

    async def _locks(self) -> None:
        free, claimed = CELLS[0], CELLS[-1]

        async def put_both(writer: Writer) -> None:
            async def put_many(entry: Entry) -> None:
                await writer.db.put_many(writer._attempt(entry, [free, claimed]).writes)

            await writer.call(put_many)

        def written() -> list[bytes]:  # The claim lacks a key that no earlier attempt has written.
            return [free] if self._has_priority else [claimed]

        async def read(txn: Any) -> dict[bytes, bytes | None]:
            return await _get([claimed], txn)

        call = self._start(lambda writer: self._commit_long(writer, read, written))
        self._start(lambda writer: self._keep_putting(writer, claimed, lambda: self._has_priority))
        await self._until(lambda: self._has_priority)
        began_s = self.loop.time()
        both = self._start(put_both)
        await self._until(lambda: call.done() and both.done())
        if (waited_s := self.loop.time() - began_s) > HOLD_S:
            raise Violation(f"a write has waited {waited_s:.1f} s for a long call that waits for its lock")


def _waits_for_all(take: Any) -> Any:
    def waiting(store: Any, message: Any, request: Any, own_rank: int) -> None:
        take(store, message, request, own_rank)
        if len(store._claims) > 1:
            raise Claimed("another transaction has priority")

    return waiting


def _keeps_locks(give_way: Any) -> Any:
    return lambda committer, error: None if isinstance(error, Claimed) else give_way(committer, error)


PROGRESS_MUTANTS = {
    "claims_hold_no_write": ((claims.StoreClaims, "check", lambda _: lambda *_: None),),
    "claims_hold_their_owner": ((claims.StoreClaims, "check", lambda check: lambda *a: check(*a[:2], claims.NO_RANK)),),
    "claims_do_not_grow": ((Losses, "_extend_claim", lambda _: lambda *_: None),),
    "claims_wait_for_each_other": ((claims.StoreClaims, "take", _waits_for_all),),
    "claims_never_expire": ((claims._Claim, "has_ended", lambda ended: lambda claim, _: ended(claim, 0)),),
    "claims_outlive_connections": ((claims._Claim, "has_ended", lambda _: lambda claim, ns: ns >= claim.until_ns),),
    "refused_writers_are_forgotten": ((claims, "_has_waited_since_before", lambda _: lambda *_: False),),
    "refused_commits_keep_their_locks": ((Committer, "_give_way", _keeps_locks),),
}
