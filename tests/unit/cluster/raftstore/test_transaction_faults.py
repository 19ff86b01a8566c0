"""Seeded bank transfers on three stores under the faults of test_faults.py.

The total balance must stay constant, whichever leader executes which step. Several callers run concurrently, so that
steps share a leader's queue with plain writes and with each other. If a response is lost, the caller retries, as the
client does.
"""

import random
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from nokv._ext.cluster import command
from nokv.cluster.mvcc.locks import decode_lock
from nokv.cluster.mvcc.requests import (
    StepKind,
    decode_answer,
)
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.cluster.raftstore.options import StoreOptions
from nokv.cluster.raftstore.replica import step_queue
from nokv.cluster.raftstore.replica.step_queue import StepQueue
from nokv.errors import KeyLocked, PreconditionFailed
from tests.counts import sampled
from tests.support.steps import packed_step
from tests.unit.cluster.raftstore.faults import fault
from tests.unit.cluster.raftstore.sim import Sim

ACCOUNTS = [b"account-%d" % number for number in range(6)]
OPENING = 100
CALLERS = 6

Call = Generator[tuple[bool, bytes, int], Any]
"""A generator that yields (write, commands, timestamp) and is sent the results."""


@pytest.fixture(autouse=True)
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Few leaders last for two seconds here, so with the usual grace the locks of dead clients would hardly expire."""
    monkeypatch.setattr(step_queue, "NEW_LEADER_GRACE_NS", 200_000_000)


class Bank:
    def __init__(self, sim: Sim, rng: random.Random) -> None:
        self.sim = sim
        self.rng = rng
        self.last_ts = 0
        self.transfers = 0
        self.audits = 0

    def timestamp(self) -> int:
        self.last_ts = max(self.last_ts + 1024, (self.sim.loop.clock.monotonic_ns() // 1_000_000) << 18)
        return self.last_ts

    def step(self, kind: StepKind, start_ts: int, keys: dict[bytes, bytes | None], **more: Any) -> Call:
        results = yield True, packed_step(kind, start_ts, list(keys.items()), **more), self.last_ts
        return decode_answer(results)  # type: ignore[return-value]

    def read(self, ts: int) -> Generator[Any, Any, list[int]]:
        """Read all accounts at one timestamp, after resolving any locks that block the read."""
        while True:
            found = []
            while len(found) < len(ACCOUNTS):  # An answer may be partial.
                found += command.unpack_results((yield False, command.pack_gets(ACCOUNTS[len(found) :]), ts))
            locked = next((result for result in found if isinstance(result, KeyLocked)), None)
            if locked is None:
                return [int(value) for value in found]  # type: ignore[arg-type]
            assert isinstance(locked.lock, tuple)
            lock = decode_lock(locked.lock[1])
            now = self.timestamp()
            status: Answer = yield from self.step(  # type: ignore[assignment]
                StepKind.CHECK_STATUS, lock.start_ts, {lock.primary: None}, ts=now, flag=lock.expires_ms() < now >> 18
            )
            if status.outcome is not Outcome.ALIVE:
                commit_ts = status.ts if status.outcome is Outcome.COMMITTED else 0
                yield from self.step(StepKind.RESOLVE, lock.start_ts, {}, ts=commit_ts)

    def audit(self) -> Call:
        amounts = yield from self.read(self.timestamp())
        assert sum(amounts) == OPENING * len(ACCOUNTS), amounts
        self.audits += 1

    def transfer(self) -> Call:
        start_ts = self.timestamp()
        amounts = dict(zip(ACCOUNTS, (yield from self.read(start_ts)), strict=True))
        source, target = self.rng.sample(ACCOUNTS, 2)
        sum_ = self.rng.randrange(1, 30)
        padding = b" " * self.rng.choice([0, 2000])
        writes: dict[bytes, bytes | None] = {
            source: b"%d" % (amounts[source] - sum_) + padding,
            target: b"%d" % (amounts[target] + sum_) + padding,
        }
        if self.rng.random() < 0.4:
            done: Answer = yield from self.step(StepKind.COMMIT_AT_ONCE, start_ts, writes)  # type: ignore[assignment]
            self.transfers += done.outcome in (Outcome.DONE, Outcome.COMMITTED)
            return
        ttl = {"primary": source, "ttl_ms": 2000}
        for part in ({source: writes[source]}, {target: writes[target]}):
            locked: Answer = yield from self.step(StepKind.PREWRITE, start_ts, part, **ttl)  # type: ignore[assignment]
            if locked.outcome is not Outcome.DONE:
                yield from self.step(StepKind.ROLL_BACK, start_ts, writes)
                return
        if self.rng.random() < 0.1:
            return  # simulate a client that dies here
        commit_ts = max(self.timestamp(), locked.ts)
        done = yield from self.step(  # type: ignore[assignment]
            StepKind.COMMIT, start_ts, {source: None}, ts=commit_ts, flag=True
        )
        if done.outcome is Outcome.DONE and self.rng.random() < 0.9:
            self.transfers += 1
            yield from self.step(StepKind.COMMIT, start_ts, {target: None}, ts=done.ts)
            yield from self.step(StepKind.FORGET, start_ts, {source: None})

    def number(self) -> Call:
        """Make a plain write, concurrently with the transactions."""
        yield True, command.pack_writes([(b"number", b"1"), (b"other", None)]), 0


class Caller:
    """Sends each request to the current leader, and retries until it gets a response."""

    def __init__(self, bank: Bank) -> None:
        self.bank = bank
        self.call: Call | None = None
        self.wanted: tuple[bool, bytes, int] = (False, b"", 0)
        self.answer: list[Any] = []
        self.at: Any = None

    def turn(self) -> None:
        if self.call is None:
            act = self.bank.rng.choice([self.bank.transfer] * 4 + [self.bank.audit, self.bank.number])
            self.call = act()
            self.wanted = next(self.call)
        elif self.answer and self.answer[0][0] is None:
            try:
                self.wanted = self.call.send(self.answer[0][1])
            except StopIteration:
                self.call = None
                return
        elif self.answer and isinstance(self.answer[0][0], PreconditionFailed):
            # Locks and elections have held a read up until the safe point passed it. No retry can succeed.
            assert "is too old" in str(self.answer[0][0])
            self.call = None
            return
        elif not self.answer and self.at is not None and self.at[0].alive and self.at[0].host is self.at[1]:
            return  # the request is still in flight
        self._ask()

    def _ask(self) -> None:
        self.answer, self.at = [], None
        leaders = [s for s in self.bank.sim.stores.values() if s.alive and s.hosts() and s.peer().is_leader]
        if leaders:
            leader = self.bank.rng.choice(leaders)
            write, commands, timestamp = self.wanted
            dated = {"seen_ts" if write else "read_ts": timestamp}
            self.at = leader, leader.host
            self.answer = self.bank.sim.submit(leader, write=write, commands=commands, deadline_ms=1000, **dated)


def run(directory: Path, seed: int, turns: int = 500) -> Bank:
    sim, rng = Sim(directory, seed=seed), random.Random(seed)
    sim.seed(dict.fromkeys(ACCOUNTS, b"%d" % OPENING))  # before the promotion
    for store_id in (2, 3):
        sim.empty(store_id)
        sim.expand(store_id, store_id * 100 + 1)
    for store in sim.stores.values():
        store.store.runtime.options = store.options = StoreOptions(log_entries_max=25, log_entries_slack=5)
    sim.network.loss = sim.network.duplication = 0.02
    bank = Bank(sim, rng)
    callers = [Caller(bank) for _ in range(CALLERS)]
    for _ in range(turns):
        if rng.random() < 0.15:
            fault(sim, rng)
        for caller in callers:
            caller.turn()
        if rng.random() < 0.1:
            for store in sim.stores.values():  # each store collects old versions independently
                if store.alive and rng.random() < 0.5:
                    store.store.timestamps.safe_point = max(bank.last_ts - (5_000 << 18), 0)
        sim.loop.run_for(rng.choice([0.001, 0.01, 0.05]))
        sim.check()
    sim.network.heal()
    sim.network.loss = sim.network.duplication = 0.0
    for store in sim.stores.values():
        if not store.alive:
            store.start()
    sim.loop.run_for(5)
    last = Caller(bank)
    last.call = bank.audit()
    last.wanted = next(last.call)
    while last.call is not None:
        last.turn() if last.at else last._ask()
        sim.loop.run_for(0.05)
    sim.settle()
    assert len({store.digest() for store in sim.stores.values()}) == 1
    assert len({frozenset(store.store.storage.locked_keys) for store in sim.stores.values()}) == 1
    sim.check()
    sim.close()
    return bank


@pytest.mark.parametrize("seed", sampled(range(4), 4))
def test_seed(tmp_path: Path, seed: int) -> None:
    bank = run(tmp_path, seed, turns=700)
    print(f"{bank.transfers} transfers, {bank.audits} audits")
    assert bank.transfers > 10
    assert bank.audits > 5


@contextmanager
def _replaced(name: str, value: Callable[..., Any]) -> Iterator[None]:
    before = getattr(StepQueue, name)
    setattr(StepQueue, name, value)
    try:
        yield
    finally:
        setattr(StepQueue, name, before)


def test_a_leader_that_forgets_what_is_under_way_is_found(tmp_path: Path) -> None:
    with _replaced("proposed", lambda *_: None), pytest.raises(AssertionError):
        for seed in range(10):
            directory = tmp_path / str(seed)
            directory.mkdir()
            run(directory, seed)
