"""The cluster simulator with long calls of `run` beside small writers. It checks that every one of them gets its turn.

The seed selects one of these scenes:

stream   One or two long calls commit within ten attempts, beside small writes of every kind. In half of the seeds a
         store is killed or cut off meanwhile, and comes back.
moving   The same, if each attempt reads another key, and a writer follows it.
hang     An attempt with priority hangs, or its client dies. A write of its key waits no longer than promised.
chain    Long calls follow each other with priority and without a gap, and a small write still gets through.
locks    A write of two regions waits for a claim in one, and must not keep the claim's owner from its key in the other.
burst    Dozens of short calls begin at once in one or two clients. They take turns, and few of them need priority.
wide     Calls of several clients keep having priority over one cell or another, and a write of all cells gets through.

Without a fault, every put and every call of `run` in these scenes must end within a time that follows from the rules of
the queue (nokv/api/fair_queue.py).

The ledger (ledger.py) checks meanwhile that each call takes effect once, and that the commits are serializable.
"""

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any

from nokv._ext.base.scopes import current_rank
from nokv.api.fair_queue import NO_RANK, FairQueue, Ticket
from nokv.api.losses import HOLD_S, Losses
from nokv.client.txn.commit import Committer
from nokv.cluster.raftstore.kv import claims
from nokv.env.waiting import Turn
from nokv.errors import Claimed, Conflict
from tests.sim.cluster.ledger import CELLS, Entry, LedgerSim, Writer, _get, _scan
from tests.sim.cluster.ordered import NOT_NOW
from tests.sim.values import Violation

ATTEMPTS_MAX = 10
SCENES = ("stream", "stream", "stream", "locks", "moving", "hang", "chain", "burst", "wide")
FAULTS = ("crash_leader", "crash_store", "cut_one", "cut_from_stores")
CHAINED_CALLERS = 8
PLAY_S = 60.0
RETRY_S = 0.6
"""The requests of one attempt or write take at most this long, if nothing holds them up."""
BURST_CALLS, BURST_WORK_S = 24, 0.01
ROUND_S = 0.1
"""A short attempt takes at most this long."""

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
        self._long_calls = 0  # those under way
        self._long_calls_max = 0
        self._put_s = HOLD_S + 2 * (self.work_s + 0.2) + RETRY_S if self.scene == "hang" else 2 * self.work_s + RETRY_S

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

    def _check_wait(self, call: str, began_s: float, limit_s: float) -> None:
        waited_s = self.loop.time() - began_s
        if not self.has_fault and waited_s > limit_s * (1 + self.drift):
            raise Violation(f"{call} has waited {waited_s:.2f} s, but {limit_s:.2f} s are allowed")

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

            began_s = self.loop.time()
            self._long_calls += 1
            self._long_calls_max = max(self._long_calls_max, self._long_calls)
            try:
                await writer.db.run(function, attempts_max=ATTEMPTS_MAX)
            except Conflict as error:
                raise Violation(f"a long call has not committed: {error}") from None
            except NOT_NOW as error:
                if not self.has_fault:
                    raise Violation(f"a long call has failed without a fault: {error}") from None
                raise
            finally:
                self._long_calls -= 1
            # Each attempt may wait for one holder, and the claim for two attempts of each other call.
            rounds = 2 * len(entry.attempts) + 2 * self._long_calls_max
            self._check_wait("a long call", began_s, rounds * (self.work_s + ROUND_S))
            self.faults.counts[f"commits_at_attempt_{len(entry.attempts):02}"] += 1

        position = len(self.ledger.entries)
        await writer.call(long_run)
        return self.ledger.entries[position].ended == "returned"

    async def _commit_long(self, writer: Writer, read: Read, written: Callable[[], list[bytes]]) -> None:
        while not await self._run_long(writer, read, written):
            await asyncio.sleep(0.1)

    async def _write_small(self, writer: Writer) -> None:
        while True:
            began_s = self.loop.time()
            await writer.one()
            self._check_wait("a small write", began_s, 2 * ATTEMPTS_MAX * (self.work_s + ROUND_S))
            await asyncio.sleep(writer.rng.uniform(0.2, 0.9) * self.work_s)

    async def _put(self, writer: Writer, *keys: bytes) -> None:
        """Put these cells, which must succeed after two attempts of the calls that hold them."""

        async def put(entry: Entry) -> None:
            began_s, writes = self.loop.time(), writer._attempt(entry, list(keys)).writes
            try:
                if len(keys) == 1:
                    await writer.db.put(keys[0], writes[keys[0]], timeout_s=15)
                else:
                    await writer.db.put_many(writes, timeout_s=15)
            except NOT_NOW as error:
                raise Violation(f"a small write has failed without a fault: {error}") from None
            self._check_wait("a write", began_s, self._put_s)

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
        # It waits for the call that holds the key. Others may commit while the new client connects.
        if (calls := commits() - before) > 1 + RETRY_S / self.work_s:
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

    async def _burst(self) -> None:
        cells, with_priority = self.random.sample(CELLS, self.random.choice((2, 4, 10))), set()

        async def short_call(writer: Writer) -> None:
            async def short_run(entry: Entry) -> None:
                async def function(txn: Any) -> None:
                    if current_rank(txn.backend):
                        with_priority.add(id(entry))
                    attempt = writer._attempt(entry, keys)
                    attempt.seen = await _get(keys, txn)
                    await asyncio.sleep(BURST_WORK_S)
                    txn.put_many(attempt.writes)

                keys, began_s = writer.rng.sample(cells, 2), self.loop.time()
                try:
                    await writer.db.run(function)
                except NOT_NOW as error:
                    raise Violation(f"a short call has failed without a fault: {error}") from None
                self._check_wait("a short call", began_s, BURST_CALLS * ROUND_S)

            await writer.call(short_run)

        async def burst(writer: Writer) -> None:
            await asyncio.gather(*(short_call(writer) for _ in range(BURST_CALLS // clients)))

        clients = self.random.choice((1, 2))
        bursts = [self._start(burst) for _ in range(clients)]
        await self._until(lambda: all(each.done() for each in bursts))
        if len(with_priority) > BURST_CALLS // 4 * clients:
            raise Violation(f"{len(with_priority)} short calls of {clients} clients have needed priority")

    async def _wide(self) -> None:
        cells = self.random.sample(CELLS, 3)

        async def long_calls(key: bytes, writer: Writer) -> None:
            await asyncio.sleep(writer.rng.random() * self.work_s)
            while True:
                await self._run_long(writer, lambda txn: _get([key], txn), lambda: [key])

        for key in cells * 4:
            self._start(partial(long_calls, key))
        for _ in range(2):
            self._has_priority = False
            await self._until(lambda: self._has_priority)
            await self._until(self._start(lambda writer: self._put(writer, *CELLS)).done)


def _waits_for_later_claims(holder_against: Any) -> Any:
    return lambda queue, write, now_s: holder_against(queue, Ticket(write.rank, write.keys, is_write=True), now_s)


def _waits_for_all(_claim_before: Any) -> Any:
    return lambda queue, claim: next((other for other in queue.claims.tickets if other is not claim), None)


def _never_expires(take: Any) -> Any:
    return lambda store, message, *others: take(store, message._replace(hold_ms=3_600_000), *others)


def _ignores_connections(has_ended: Any) -> Any:
    return lambda place, now_s: has_ended(replace(place, request=replace(place.request, stream=None)), now_s)


def _keeps_locks(give_way: Any) -> Any:
    return lambda committer, error: None if isinstance(error, Claimed) else give_way(committer, error)


PROGRESS_MUTANTS = {
    "claims_hold_no_write": ((claims.StoreClaims, "check", lambda _: lambda *_: None),),
    "claims_hold_their_owner": ((claims.StoreClaims, "check", lambda check: lambda *a: check(*a[:2], NO_RANK)),),
    "claims_do_not_grow": ((Losses, "_extend_claim", lambda _: lambda *_: None),),
    "claims_wait_for_each_other": ((FairQueue, "_claim_before", _waits_for_all),),
    "claims_never_expire": ((claims.StoreClaims, "take", _never_expires),),
    "claims_outlive_connections": ((claims._Place, "has_ended", _ignores_connections),),
    "writes_wait_for_later_claims": ((FairQueue, "holder_against", _waits_for_later_claims),),
    "calls_take_no_turns": ((Turn, "_queue", lambda _: lambda *_: None),),
    "refused_commits_keep_their_locks": ((Committer, "_give_way", _keeps_locks),),
}
