"""The cluster simulator with clients that are away for minutes, while the stores collect old versions.

Every write carries a unique token. The ledger reads each commit record before a store removes it, and so learns the
effects of every write without relying on what the client was told. At the end it checks:

exactly once  A call that returned has one effect, and a call that raised a definite error has none. A call that
              raised Indeterminate has at most one.
atomic        An effect covers all keys of its write, at one timestamp.
serializable  Replayed in the order of their commits, the writes find exactly the values and ranges that they had read,
              and produce the final contents of the cluster.

A client leaves at a random request: its links are cut, or its process is paused, just before or after the request
arrives. A request may also be delayed by a proxy, and arrive long after its connection has broken.
"""

import asyncio
import contextlib
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import Any

from nokv._ext.cluster.mvcc import decode_write, split_versioned_key, versioned_key
from nokv.client import AsyncClusterClient
from nokv.client.readset import RangeRead
from nokv.client.routing.attempt import Again, unanswered
from nokv.cluster.mvcc import FAMILY_DEFAULT, FAMILY_WRITE, steps
from nokv.cluster.raftstore.garbage import GarbageCollector
from nokv.errors import Indeterminate, NoKVError, PreconditionFailed
from tests.sim.cluster.clients import PADDING, connect
from tests.sim.cluster.node import StoreProcess
from tests.sim.cluster.ordered import LONG_TTL_MS, NOT_NOW
from tests.sim.cluster.world import FIRST_CLIENT, JUDGE, PREPARE_S, ClusterReport, ClusterSim
from tests.sim.control.host import Life, discard, unwind
from tests.sim.control.mutants import planted
from tests.sim.values import Violation

CELLS = [b"%d-cell" % number for number in range(10)]
TRAVELLERS = 16
CALLS = 8
LEAVING_S = 20.0
"""Travellers begin calls, servers fail and regions change for this long. The run ends with the last call."""
AWAY_S = 120.0
"""Longer than the 75 s for which a renewed hold keeps old versions."""
RETURN_S = 900.0
SERVER_FAULTS = ("crash_store", "crash_leader", "pause_store", "cut_from_coordinators", "control_plane")
PUT = 1


@dataclass(slots=True)
class Attempt:
    """One execution of a write. `run` makes several if it meets conflicts."""

    token: bytes
    writes: dict[bytes, bytes | None] = field(default_factory=dict)
    cleared: list[bytes] = field(default_factory=list)
    """The cells in the range that the attempt deletes before its writes."""
    seen: dict[bytes, bytes | None] = field(default_factory=dict)


@dataclass(slots=True)
class Entry:
    """One call of a client, and how it ended."""

    kind: str
    attempts: list[Attempt] = field(default_factory=list)
    ended: str = "never ended"
    effects_allowed: tuple[int, ...] = (0, 1)


class Ledger:
    """The calls of all clients, and the commit records that the stores have held."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        self._tokens = 0
        self._effects: dict[bytes, dict[int, set[bytes]]] = defaultdict(lambda: defaultdict(set))

    def attempt(self, entry: Entry) -> Attempt:
        self._tokens += 1
        entry.attempts.append(Attempt(b"%d" % self._tokens))
        return entry.attempts[-1]

    def read_effects(self, db: Any) -> None:
        """Note the token, timestamp and key of every put that this store holds."""
        for versioned, record in db.family(FAMILY_WRITE).scan():
            (key, commit_ts), (kind, start_ts, value) = split_versioned_key(versioned), decode_write(record)
            if kind == PUT and key in CELLS:
                value = value or db.family(FAMILY_DEFAULT).get(versioned_key(key, start_ts))
                if value is None:
                    raise Violation(f"the long value of {key!r} at {commit_ts} is missing")
                self._effects[value.rstrip()][commit_ts].add(key)

    def check(self, final: dict[bytes, bytes]) -> None:
        committed = []
        for entry in self.entries:
            effects = [(ts, one) for one in entry.attempts for ts in self._effects.get(one.token, ())]
            if len(effects) not in entry.effects_allowed:
                tokens = [one.token for _, one in effects]
                raise Violation(f"a call of {entry.kind} {entry.ended}, and has {len(effects)} effects: {tokens}")
            for ts, one in effects:
                if self._effects[one.token][ts] != {key for key, value in one.writes.items() if value}:
                    raise Violation(f"{entry.kind} {one.token!r} wrote only {sorted(self._effects[one.token][ts])}")
            committed += effects
        state: dict[bytes, bytes | None] = dict.fromkeys(CELLS)
        for ts, group in groupby(sorted(committed, key=lambda effect: effect[0]), key=lambda effect: effect[0]):
            before = dict(state)  # two regions may commit at the same timestamp
            for _, one in group:
                if stale := [key for key, value in one.seen.items() if before[key] != value]:
                    raise Violation(f"{one.token!r} committed at {ts}, when its reads of {stale} were out of date")
                state |= dict.fromkeys(one.cleared) | one.writes
        if {key: value for key, value in state.items() if value} != final:
            raise Violation(f"the replay ends with {_tokens(state)}, and the cluster with {_tokens(final)}")


def _tokens(pairs: dict[bytes, Any]) -> dict[bytes, bytes]:
    return {key: value.rstrip() for key, value in pairs.items() if value}


class Writer:
    """The calls of one client. Each of them puts its token into at least one cell."""

    def __init__(self, db: AsyncClusterClient, ledger: Ledger, rng: random.Random) -> None:
        self.db = db
        self.ledger = ledger
        self.rng = rng

    async def one(self) -> None:
        calls = (self.put, self.put_many, self.expect, self.update, self.update, self.derive, self.scan, self.clear)
        await self.call(self.rng.choice(calls))

    async def call(self, act: Callable[[Entry], Awaitable[None]]) -> None:
        self.ledger.entries.append(entry := Entry(act.__name__))
        try:
            await act(entry)
            entry.ended, entry.effects_allowed = "returned", (1,)
        except Indeterminate:
            entry.ended = "raised Indeterminate"
        except (*NOT_NOW, PreconditionFailed) as error:
            entry.ended, entry.effects_allowed = f"raised {type(error).__name__}", (0,)
        self.db.backend.oracle._holds._holds.clear()  # the simulator keeps garbage alive, which would be renewed

    def _attempt(self, entry: Entry, keys: list[bytes], *, deletes: bool = False) -> Attempt:
        attempt = self.ledger.attempt(entry)
        attempt.writes = dict.fromkeys(keys, attempt.token + PADDING * (self.rng.random() < 0.15))
        if deletes and len(keys) > 1 and self.rng.random() < 0.3:
            attempt.writes[keys[0]] = None
        return attempt

    def _cells(self, *counts: int) -> list[bytes]:
        return self.rng.sample(CELLS, self.rng.choice(counts))

    async def put(self, entry: Entry) -> None:
        ((key, value),) = self._attempt(entry, self._cells(1)).writes.items()
        await self.db.put(key, value, ttl_ms=self.rng.choice((None, LONG_TTL_MS)))

    async def put_many(self, entry: Entry) -> None:
        await self.db.put_many(self._attempt(entry, self._cells(2, 3)).writes)

    async def overwrite(self, entry: Entry) -> None:
        await self.db.put_many(self._attempt(entry, CELLS).writes)

    async def expect(self, entry: Entry) -> None:
        attempt = self._attempt(entry, self._cells(1))
        ((key, value),) = attempt.writes.items()
        attempt.seen[key], version = await self.db.get_versioned(key)
        await self.db.put(key, value, expect=version)

    async def update(self, entry: Entry) -> None:
        """Read some cells, and write the same ones."""
        keys = self._cells(1, 2, 2, 3)
        await self._run(entry, keys, partial(_get, keys), isolation=self.rng.choice((None, None, "snapshot")))

    async def derive(self, entry: Entry) -> None:
        """Read some cells, and write others."""
        await self._run(entry, self._cells(1, 2), partial(_get, self._cells(1, 2)))

    async def scan(self, entry: Entry) -> None:
        """Scan a range, perhaps only a part of it, and write cells that need not be in it."""
        reverse, limit = self.rng.random() < 0.5, self.rng.choice((None, None, 2))
        await self._run(entry, self._cells(1, 2), partial(_scan, self._range(), reverse, limit))

    async def clear(self, entry: Entry) -> None:
        """Delete a range, and write cells that may be in it."""
        await self._run(entry, self._cells(1, 2), partial(_get, self._cells(0, 1)), cleared=self._range())

    def _range(self) -> list[bytes]:
        first, last = sorted(self.rng.sample(range(len(CELLS)), 2))
        return CELLS[first : last + 1]

    async def _run(self, entry: Entry, keys: list[bytes], read: Any, cleared: Any = (), **options: Any) -> None:
        async def function(txn: Any) -> None:
            attempt = self._attempt(entry, keys, deletes=True)
            attempt.seen, attempt.cleared = await read(txn), cleared
            if cleared:
                txn.delete_range(cleared[0], cleared[-1] + b"\0")
            for key, value in attempt.writes.items():
                txn.delete(key) if value is None else txn.put(key, value)

        if self.rng.random() < 0.7:
            await self.db.run(function, attempts_max=4, **options)
        else:
            async with self.db.transaction(**options) as txn:
                await function(txn)


async def _get(keys: list[bytes], txn: Any) -> dict[bytes, bytes | None]:
    return dict(zip(keys, await txn.get_many(keys), strict=True))


async def _scan(cells: list[bytes], reverse: bool, limit: int | None, txn: Any) -> dict[bytes, bytes | None]:
    """Return the values of the cells that the scan has passed, with None for those that it found missing."""
    found = {key: value async for key, value in txn.scan(cells[0], cells[-1] + b"\0", reverse=reverse, limit=limit)}
    passed = cells[::-1] if reverse else cells
    if len(found) == limit:
        passed = passed[: passed.index(list(found)[-1]) + 1]
    return {key: found.get(key) for key in passed}


class Absences:
    """Makes one client leave at random requests."""

    def __init__(self, sim: LedgerSim, life: Life, db: AsyncClusterClient, rng: random.Random) -> None:
        self._sim = sim
        self._life = life
        self._rng = rng
        self._left = 4
        self._away = False
        self._chance = rng.choice((0.1, 0.3))
        self._attempt = db.backend.sender.attempt
        db.backend.sender.attempt = self._request  # type: ignore[method-assign]

    async def _request(self, *arguments: Any, write: bool, **options: Any) -> Any:
        rng, send = self._rng, partial(self._attempt, *arguments, write=write, **options)
        if self._away or not self._left or rng.random() > (self._chance if write else self._chance / 4):
            return await send()
        self._left -= 1
        self._chance = 0.5  # the recovery from one fault should often meet the next one
        kind = rng.choice(("cut", "cut", "pause", "reset", "proxy") if write else ("cut", "pause"))
        self._sim.faults.counts[f"client_{kind}"] += 1
        if kind == "proxy":
            self._sim.proxy(self._seconds(), *arguments, write=write, **options)
        elif kind == "reset":
            with contextlib.suppress(Again):
                await send()
        else:
            self._away = True
            self._sim.loop.call_later(rng.uniform(0, 0.006), self._leave, kind, context=self._sim.judge.context)
            return await send()
        if rng.random() < 0.5:
            self._away = True
            self._sim.judge.call_soon(self._leave, "cut")
        raise unanswered("the connection broke")

    def _seconds(self) -> float:
        long = self._sim.loop.time() < LEAVING_S and self._rng.random() < 0.6
        return (AWAY_S if long else self._rng.choice((0.1, 1.0, 4.0))) * self._rng.uniform(1, 1.05)

    def _leave(self, kind: str) -> None:
        me, sim = self._life.node_id, self._sim
        pairs = [pair for other in sim.processes for pair in ((me, other), (other, me))]
        if kind == "pause":
            self._life.pause()
        if kind == "cut" or self._rng.random() < 0.5:
            sim.links.blocked.update(pairs)
        sim.loop.world_later(self._seconds(), self._come_back, pairs)

    def _come_back(self, pairs: list[tuple[int, int]]) -> None:
        self._sim.links.blocked.difference_update(pairs)
        self._life.resume()
        self._away = False


class LedgerSim(ClusterSim):
    """One schedule. Most have fewer stores than other schedules, because they last much longer."""

    store_counts: tuple[int, ...] = (1, 2, 1, 3)

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        for store in self.stores[self.store_counts[seed % len(self.store_counts)] :]:
            self.stores.remove(store)
            del self.processes[store.node_id]
        self.ledger = Ledger()
        self.faults.kinds = [self.random.choice(SERVER_FAULTS)]
        self.faults.gap_s, self.faults.loss, self.faults.delay_s = 8.0, 0.0, (0.0005, 0.003)
        self._lives: list[Life] = []
        self._calls: list[asyncio.Task[None]] = []

    def _draw_options(self) -> None:
        super()._draw_options()
        self.coordinator_count, self.only_ordered, self.small_buffers = 1, False, False
        self.borders = self.random.sample([b"1-", b"3-", b"5-", b"7-"], self.random.choice((1, 1, 2)))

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
        process.config = replace(process.config, tick_interval_s=0.2, heartbeat_interval_s=2.0)
        return process

    async def _prepare(self) -> None:
        await super()._prepare()
        await connect(self.rpc, self.judge, self.coordinator_addresses, self._rng()).clear(timeout_s=PREPARE_S)

    def _run(self) -> ClusterReport:
        try:
            with self._reading_effects():
                self._play()
        finally:
            for life in self._lives:
                unwind(life)
                discard(life)
        report = self._report(0)
        report.operations = len(self.ledger.entries)
        report.faults |= Counter(f"calls_that_{entry.ended.replace(' ', '_')}" for entry in self.ledger.entries)
        return report

    def _play(self) -> None:
        self._lives.append(self.judge)
        self.judge.kill()  # with the clients of the preparation
        self.judge = Life(self.loop, "judge", JUDGE)
        self._resident = self._client(5.0)
        self._home = self._lives[-1]
        self._home.spawn(self._guarded(self._reside()))
        for _ in range(TRAVELLERS):
            writer = self._client(self.random.choice((5.0, 1.5 * AWAY_S, 1.5 * AWAY_S, 1.5 * AWAY_S)))
            Absences(self, self._lives[-1], writer.db, self._rng())
            self._calls.append(self._lives[-1].spawn(self._guarded(self._travel(writer))))
        self.operator_life.spawn(self.operator.work(self.random.choice((2.0, 10.0))))
        self.faults.begin()
        self.until(LEAVING_S, lambda: False)
        self.faults.healing = True  # no new ones
        self.operator_life.kill()
        if not self.until(RETURN_S, lambda: all(call.done() for call in self._calls), every_s=0.5):
            raise Violation(f"calls have not ended after {RETURN_S:g} s: {self.picture()}")
        self.faults.heal()
        self._home.kill()
        self.finish("the last look", self._last_look(), 60.0)

    @contextlib.contextmanager
    def _reading_effects(self) -> Iterator[None]:
        def reading(delete: Any) -> Any:
            def read_first(collector: GarbageCollector, *arguments: Any) -> Any:
                self.ledger.read_effects(collector._storage.db)
                self.faults.counts["sweeps"] += 1
                return delete(collector, *arguments)

            return read_first

        with planted("ledger", {"ledger": ((GarbageCollector, "_delete", reading),)}):
            yield

    def _client(self, timeout_s: float) -> Writer:
        self._lives.append(life := Life(self.loop, f"client-{len(self._lives)}", FIRST_CLIENT + len(self._lives)))
        db = connect(self.rpc, life, self.coordinator_addresses, self._rng())
        db.backend.deadlines.timeout_s = timeout_s
        return Writer(db, self.ledger, self._rng())

    async def _guarded(self, work: Awaitable[None]) -> None:
        try:
            await work
        except Exception as error:
            self.loop.problems.append(f"{type(error).__name__}: {error}")

    async def _reside(self) -> None:
        """Keep overwriting the cells, so that the commit records of the travellers become garbage."""
        writer = self._resident
        while True:
            await asyncio.sleep(writer.rng.uniform(4.0, 12.0))
            await writer.call(writer.overwrite)

    async def _travel(self, writer: Writer) -> None:
        await asyncio.sleep(writer.rng.choice((0, 0, 4, 8)) + writer.rng.uniform(0, 0.1))
        for _ in range(CALLS):
            if self.loop.time() < LEAVING_S:
                await writer.one()
                await asyncio.sleep(writer.rng.choice((0.0, 0.01, 0.1)))
        await writer.db.backend.finishing.wait()

    def proxy(self, seconds: float, *arguments: Any, **options: Any) -> None:
        """Deliver a request after `seconds`, over another connection."""

        async def deliver() -> None:
            await asyncio.sleep(seconds)
            with contextlib.suppress(Again, NoKVError):  # its sender is no longer waiting for the answer
                await self._resident.db.backend.sender.attempt(
                    *arguments, **options | {"deadline": self.loop.time() + 2}
                )

        self._calls.append(self._home.spawn(self._guarded(deliver())))

    async def _last_look(self) -> None:
        """Resolve the remaining locks by reading, and check the ledger."""
        await asyncio.sleep(6.0)  # the requests that are still in flight arrive or are lost meanwhile
        db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
        while True:
            with contextlib.suppress(*NOT_NOW):
                final = {key: value for key in CELLS if (value := await db.get(key))}
                break
        for store in self.stores:
            if store.serves:
                self.ledger.read_effects(store.node.db)
        self.ledger.check(final)


def _forgetful(original: Any) -> Any:
    return lambda key, start_ts, collected_ts: original(key, start_ts, 0)


LEDGER_MUTANTS = {
    "absence_proves_a_rollback": ((steps, "_without_commit", _forgetful),),
    "scans_are_checked_without_values": ((RangeRead, "add", lambda add: lambda read, key, _: add(read, key, b"")),),
    "scans_are_not_checked": ((RangeRead, "same_pairs", lambda _: lambda read, other: True),),
}
