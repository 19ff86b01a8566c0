"""The cluster simulator with counters, queues and large transactions. Each schedule plays one of them.

counters  Clients increment one key, while requests and answers are lost or arrive late. Each call adds its own digit,
          so the counter shows that it has taken effect exactly once, and the sums that were returned form a chain.
queue     Keys are put, deleted and scanned in both directions. Every scan agrees with gets of the same snapshot, and a
          transaction with many scans conflicts exactly if one of their ranges has changed.
large     One transaction takes longer than its timeout and than the ttl of its locks, on a machine that gets ever
          slower, or across an outage. It commits whole, in bounded steps, and leaves no lock.

The sizes at which the product changes its ways are tiny here, so that a few keys reach them.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import Any

from nokv.client import AsyncClusterClient
from nokv.client.routing.attempt import Again, unanswered
from nokv.client.txn import checks, commit, waves
from nokv.client.txn.steps import Steps
from nokv.cluster.mvcc import addition, steps
from nokv.cluster.mvcc.dead_runs import DeadRuns
from nokv.cluster.mvcc.sources import Sources
from nokv.cluster.raftstore.replica import step_queue
from nokv.cluster.raftstore.runtime import Runtime
from nokv.errors import Conflict, Indeterminate, NoKVError
from tests.sim.cluster.clients import ACCOUNTS, connect
from tests.sim.cluster.node import StoreProcess
from tests.sim.cluster.ordered import NOT_NOW
from tests.sim.cluster.world import PREPARE_S, ClusterReport, ClusterSim
from tests.sim.control.mutants import planted
from tests.sim.values import Violation
from tests.support.knobs import knobs

COUNTER = b"2-counter"
BASE = 4
"""Each increment adds another power of this number, so that a second effect does not carry into the next digit."""
TOO_LONG = addition.NUMBER_BYTES_MAX + 1
JOBS = [b"%d-job-%d" % (part, number) for part in (3, 6) for number in range(6)]
ROWS = [b"%d-row-%02d" % (part, number) for part in (4, 7) for number in range(12)]
STEP_KEYS = 2
PLAY_S = 200.0


class CommitsSim(ClusterSim):
    """One schedule. Only an outage needs three stores, and most schedules have one, which makes them cheap."""

    def __init__(self, seed: int) -> None:
        self._play = (self._counters, self._queue, self._large)[seed % 3]
        self.store_count = 3 if seed % 12 >= 9 else 1
        super().__init__(seed)

    def _draw_options(self) -> None:
        super()._draw_options()
        self.coordinator_count, self.only_ordered, self.joins = 1, False, False
        self.borders = self.random.choice(([], [b"5-"], [b"3-job-3"]))

    def _root(self, number: int) -> Any:
        process = super()._root(number)
        process.config = replace(process.config, tick_interval_s=0.4, tail_heartbeat_s=1.0)
        return process

    def _coordinator(self, number: int) -> Any:
        process = super()._coordinator(number)
        process.config = replace(process.config, lease_ttl_s=6.0, lease_renew_before_s=2.0)
        return process

    def _store(self, number: int) -> StoreProcess:
        process = super()._store(number)
        process.config = replace(process.config, tick_interval_s=0.1, heartbeat_interval_s=2.0)
        return process

    async def _prepare(self) -> None:
        """Remove the accounts. In half of the schedules, all later keys are written over a range tombstone."""
        await super()._prepare()
        db = self._connect()
        await (db.clear() if self.random.random() < 0.5 else db.delete_many(ACCOUNTS))

    def _run(self) -> ClusterReport:
        choice = self.random.choice
        limits = {
            "client.txn.checks.SCANS_TOGETHER_MAX": choice((2, 8)),
            "cluster.mvcc.dead_runs.DEATHS_MAX": choice((2, 4096)),
            "cluster.mvcc.locks.FEW_LOCKS_MAX": choice((2, 256)),
            "cluster.mvcc.sources.DEAD_ROWS_MIN": choice((1, 3)),
            "cluster.mvcc.sources.VERSIONS_MAX": choice((1, 2, 128)),
            "cluster.raftstore.data.scans.ROWS_PER_SLICE": choice((3, 8, 16_384)),
        }
        with knobs(limits), planted("slow", {"slow": ((Runtime, "in_steps", _slow_slices),)}):
            self.finish(self._play.__name__, self._play(), PLAY_S)
        return self._report(0)

    def _connect(self, timeout_s: float = PREPARE_S) -> AsyncClusterClient:
        db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
        db.backend.deadlines.timeout_s = timeout_s
        return db

    def _crash(self, stores: list[StoreProcess], seconds: float) -> None:
        self.faults.counts["crash_store"] += len(stores)
        for store in stores:
            self.loop.world_later(0.0, self.faults.down, store, seconds)

    def _crash_leader(self) -> None:
        self._crash([store for store, _ in self.operator.leaders()][:1], self.random.uniform(0.05, 0.5))

    # -- counters -----------------------------------------------------------------------------------------------------
    async def _counters(self) -> None:
        is_typed, rng = self.random.random() < 0.3, self._rng()
        courier, late = self._connect(), list[asyncio.Task[None]]()
        allowed: list[tuple[int, ...]] = []  # for each digit, the numbers of effects that its call may have had
        sums: dict[int, int] = {}

        def view(db: AsyncClusterClient) -> Any:
            return db.typed(key=bytes, value=int) if is_typed else db

        async def count(db: AsyncClusterClient) -> None:
            for _ in range(4):
                await asyncio.sleep(rng.uniform(0, 0.01))
                if not is_typed and rng.random() < 0.3:
                    with contextlib.suppress(*NOT_NOW):
                        await courier.run(_lengthen)
                digit = len(allowed)
                allowed.append((0, 1))
                try:
                    sums[digit] = await view(db).increment(COUNTER, BASE**digit)
                    allowed[digit] = (1,)
                    self.told.done["increment"] += 1
                except Indeterminate:
                    pass
                except NOT_NOW:
                    allowed[digit] = (0,)

        async def deliver(send: Callable[..., Awaitable[Any]]) -> None:
            await asyncio.sleep(rng.choice((0.0, 0.02, 0.2)))
            with contextlib.suppress(Again, NoKVError):  # Its sender no longer waits for the answer.
                await send(deadline=self.loop.time() + 2)

        async def lossy(attempt: Any, *arguments: Any, write: bool, **options: Any) -> Any:
            fate = rng.random()
            if not write or fate > 0.3:
                return await attempt(*arguments, write=write, **options)
            self.faults.counts["unanswered_writes"] += 1
            if fate < 0.15:
                with contextlib.suppress(Again):
                    await attempt(*arguments, write=write, **options)
            else:
                send = partial(courier.backend.sender.attempt, *arguments, write=write, **options)
                late.append(asyncio.create_task(deliver(send)))
            raise unanswered("the connection broke")

        clients = [self._connect(rng.choice((0.3, 5.0))) for _ in range(3)]
        for db in clients:
            db.backend.sender.attempt = partial(lossy, db.backend.sender.attempt)  # type: ignore[method-assign]
        if self.store_count > 1:
            self.loop.call_later(rng.uniform(0, 0.1), self._crash_leader)
        await asyncio.gather(*(count(db) for db in clients for _ in range(2)))
        await asyncio.gather(*late)
        _check_digits(int(await view(courier).get(COUNTER, 0)), allowed, sums)

    # -- a queue ------------------------------------------------------------------------------------------------------
    async def _queue(self) -> None:
        rng, writer, reader = self._rng(), self._connect(), self._connect()
        present: dict[bytes, bytes] = {}

        async def write() -> None:
            for number in range(25):
                key = rng.choice(JOBS)
                if len(present) > 2 or (present and rng.random() < 0.3):
                    del present[key := rng.choice(list(present))]
                    await _patiently(partial(writer.delete, key))
                else:
                    present[key] = b"%d" % number
                    await _patiently(partial(writer.put, key, present[key]))
                if rng.random() < 0.5:
                    found = await _patiently(partial(_jobs, writer, reverse := rng.random() < 0.5))
                    if found != sorted(present.items(), reverse=reverse):
                        raise Violation(f"a scan of the present finds {found}, and not {present}")

        async def look() -> None:
            async with await reader.snapshot() as snapshot:
                await asyncio.sleep(rng.choice((0.0, 0.01, 0.05)))
                found = await _jobs(snapshot, reverse := rng.random() < 0.5)
                stored = [pair for pair in zip(JOBS, await snapshot.get_many(JOBS), strict=True) if pair[1]]
            if found != sorted(stored, reverse=reverse):
                raise Violation(f"a scan at {snapshot.timestamp} finds {found}, and its gets find {stored}")
            self.told.done["scan"] += 1

        await writer.put_many(dict.fromkeys(JOBS, b"finished"))
        await writer.delete_many(JOBS)
        writing = asyncio.create_task(write())
        while not writing.done():
            await _patiently(look)
        await writing
        await self._many_scans(writer, reader, rng)

    async def _many_scans(self, writer: AsyncClusterClient, reader: AsyncClusterClient, rng: random.Random) -> None:
        """Scan ranges of two keys each, and put a key that may be in one of them before the commit."""
        ranges, changed = [(low, high + b"\0") for low, high in zip(JOBS[::2], JOBS[1::2], strict=True)], None
        txn = reader.transaction()
        for low, high in ranges:
            await txn.scan(low, high, reverse=rng.random() < 0.5).fetch(len(JOBS))
        txn.put(b"9-total", b"")
        if rng.random() < 0.7:
            await writer.put(changed := rng.choice(JOBS), b"new")
        try:
            await txn.commit()
        except Conflict:
            if changed is None:
                raise
        else:
            if changed is not None:
                raise Violation(f"a transaction has committed although {changed!r} has changed in one of its scans")

    # -- a large transaction ------------------------------------------------------------------------------------------
    async def _large(self) -> None:
        has_outage, rng = self.store_count > 1, self._rng()
        db, other = self._connect(timeout_s=15.0 if has_outage else 12.0), self._connect()
        delay_s, growth = rng.choice(((0.0, 0.0), (0.0, 0.0), (0.6, 0.5)))  # The growth is for each second.

        async def slowly(attempt: Any, *arguments: Any, **options: Any) -> Any:
            if is_committing:
                await asyncio.sleep(0.1 if has_outage else min(delay_s + growth * (self.loop.time() - began_s), 3.5))
            return await attempt(*arguments, **options)

        async def wait_for_it() -> None:
            """Keep asking whether the transaction's client is alive, as any blocked reader does."""
            while True:
                with contextlib.suppress(*NOT_NOW):
                    await other.get(ROWS[0], timeout_s=1.0)
                await asyncio.sleep(0.05 if has_outage else 1.0)

        is_committing = False
        db.backend.sender.attempt = partial(slowly, db.backend.sender.attempt)  # type: ignore[method-assign]
        txn = db.transaction()
        if rng.random() < 0.5:
            await txn.scan(ROWS[0], ROWS[-1]).fetch(1)
        txn.put_many(dict.fromkeys(ROWS, b"value"))
        if has_outage:
            self.loop.call_later(rng.uniform(0.2, 0.5), self._crash, rng.sample(self.stores, 2), 3.0)
        with knobs(_SMALL_WAVES), _bounded_flushes():
            is_committing, began_s = True, self.loop.time()
            waiting = asyncio.create_task(wait_for_it())
            await txn.commit()
            is_committing = False
            waiting.cancel()
            await db.backend.finishing.wait()
        self.told.done["large commit"] += 1
        locks = [key for store, peer in self.operator.leaders() for key in _locked_in(store, peer.region)]
        if locks or await other.get_many(ROWS) != [b"value"] * len(ROWS):
            raise Violation(f"a large commit is not whole, or has left the locks {locks}")


_SMALL_WAVES = {
    "client.arguments.SMALL_KEYS_MAX": STEP_KEYS,
    "client.routing.locator.GROUP_COMMANDS_MAX": 2 * STEP_KEYS,
    "client.txn.waves.STEP_KEYS_MAX": STEP_KEYS,
    "client.txn.waves.WAVE_KEYS_MAX": 3 * STEP_KEYS,
    "cluster.raftstore.replica.step_queue.FLUSH_KEYS_MAX": STEP_KEYS,
    "cluster.raftstore.replica.step_queue.SMALL_STEP_KEYS_MAX": 1,
}


def _slow_slices(in_steps: Any) -> Any:
    """Let a long scan take time, so that writes are applied between its snapshot and its end."""
    return lambda runtime, step: runtime.call_later(0.005, partial(in_steps, runtime, step))


@contextlib.contextmanager
def _bounded_flushes() -> Iterator[None]:
    """Fail if one flush carries out more than one step that locks several keys."""

    def bounded(run: Any) -> Any:
        def run_and_check(queue: Any, in_log: Any, plain: Any, decided: step_queue.Decisions, now_ns: int) -> None:
            run(queue, in_log, plain, decided, now_ns)
            done = [request.step for write in decided.writes for request in write.requests]
            keys = sum(len(step.mutations) for step in done if len(step.mutations) > 1 and step.keys[0] in ROWS)
            if keys > STEP_KEYS:
                raise Violation(f"one flush has carried out large steps with {keys} keys")

        return run_and_check

    with planted("bounded", {"bounded": ((step_queue.StepQueue, "run", bounded),)}):
        yield


def _locked_in(store: StoreProcess, region: Any) -> list[bytes]:
    return [key for key, _ in steps.scan_locks(store.node.db, region.start_key, region.end_key) if key in ROWS]


async def _lengthen(txn: Any) -> None:
    """Give the counter so many leading zeros that only a transaction can add to it."""
    txn.put(COUNTER, (await txn.get(COUNTER, b"0")).zfill(TOO_LONG))


def _check_digits(total: int, allowed: list[tuple[int, ...]], sums: dict[int, int]) -> None:
    def digits(number: int) -> list[int]:
        return [number // BASE**digit % BASE for digit in range(len(allowed))]

    for digit, effects in enumerate(digits(total)):
        if effects not in allowed[digit]:
            raise Violation(f"increment {digit} has {effects} effects, and may have {allowed[digit]}")
    for digit, found in sums.items():
        if digits(found)[digit] != 1:
            raise Violation(f"increment {digit} has returned {digits(found)}")
    # Each digit is 0 or 1, so a later sum has all bits of an earlier one.
    for earlier, later in pairwise(sorted(sums.values())):
        if earlier == later or earlier & ~later:
            raise Violation(f"increments have returned both {digits(earlier)} and {digits(later)}")


async def _jobs(source: Any, reverse: bool) -> list[tuple[bytes, bytes]]:
    return [pair async for pair in source.scan(JOBS[0], JOBS[-1] + b"\0", reverse=reverse)]


async def _patiently(call: Callable[[], Awaitable[Any]]) -> Any:
    while True:
        with contextlib.suppress(*NOT_NOW):
            return await call()


# -- planted bugs -----------------------------------------------------------------------------------------------------
def _returning(result: Any) -> Any:
    return lambda original: lambda *_, **__: result


def _repetition_adds_again(original: Any) -> Any:
    """An addition does not look for its own earlier attempt."""

    def add(*arguments: Any, **options: Any) -> Any:
        with planted("blind", {"blind": ((steps, "_records_since", _returning(())),)}):
            return original(*arguments, **options)

    return add


def _repetition_returns_the_present(original: Any) -> Any:
    """A repeated addition answers with the newest value, and not with the one before its commit."""
    return lambda view, key, ts, now_ms: original(view, key, steps.TS_MAX, now_ms)


def _never_rolls_back(original: Any) -> Any:
    """A client assumes that an unanswered step will never arrive."""
    return lambda *_: asyncio.sleep(0, steps.Answer(steps.Outcome.ROLLED_BACK))


def _forgets_late_puts(original: Any) -> Any:
    """The runs of a snapshot are taken over with the keys that have been put since."""

    def join(self: DeadRuns, fork: DeadRuns) -> None:
        self._forks[fork] = []
        original(self, fork)

    return join


def _first_scan_is_enough(original: Any) -> Any:
    return lambda self, reads: original(self, reads[:1])


def _first_wave_is_enough(original: Any) -> Any:
    """The clean-up ends after its first wave."""

    async def commit_others(self: commit.Committer, committed: set[int]) -> None:
        self._writes = self._writes[: waves.WAVE_KEYS_MAX]
        await original(self, committed)

    return commit_others


def _unbounded(original: Any) -> Any:
    def run(*arguments: Any) -> None:
        with knobs({"cluster.raftstore.replica.step_queue.FLUSH_KEYS_MAX": 1024}):
            original(*arguments)

    return run


COMMITS_MUTANTS = {
    "repeated_addition_adds_again": ((addition, "add", _repetition_adds_again),),
    "repeated_addition_returns_the_present": ((addition, "_counter", _repetition_returns_the_present),),
    "refused_addition_not_fenced": ((Steps, "roll_back", _never_rolls_back),),
    "puts_split_no_run": ((DeadRuns, "written", _returning(None)),),
    "older_readers_jump_over_deletes": ((DeadRuns, "died_after", _returning([])),),
    "runs_of_snapshots_miss_puts": ((DeadRuns, "join", _forgets_late_puts),),
    "seek_loses_the_visible_version": ((Sources, "_newest", _returning([])),),
    "only_one_scan_is_checked": ((checks.ReadCheck, "_check_together", _first_scan_is_enough),),
    "waves_share_one_timeout": ((waves.TimeLimit, "renew", _returning(None)),),
    "ttl_ignores_slowness": ((commit.Committer, "_note_time_since", _returning(None)),),
    "new_leader_rolls_back_at_once": ((step_queue.StepQueue, "begin_term", _returning(None)),),
    "clean_up_ends_early": ((commit.Committer, "_commit_others", _first_wave_is_enough),),
    "flushes_are_unbounded": ((step_queue.StepQueue, "run", _unbounded),),
}
