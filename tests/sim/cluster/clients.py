"""The workloads of a simulated cluster. They use the real client and check each result against all earlier ones.

registers  Puts, deletes and gets of single keys, including follower reads. Each key is linearizable.
accounts   Transactions transfer money. Every snapshot has the same sum, and its reads are repeatable.
counters   One transaction increments two keys. No increment is lost or applied twice.
numbers    Plain puts. A transaction that begins after a put was acknowledged sees it, in any region.
ordered    Every kind of operation on the same keys (ordered.py). The history is strictly serializable.

The keys of the workloads are interleaved, so that every region boundary divides all of them.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from nokv.client import AsyncClusterClient
from nokv.errors import (
    Indeterminate,
)
from nokv.rpc.client import with_cluster
from tests.sim.cluster.ordered import NOT_NOW, OrderedLoad
from tests.sim.cluster.streams import StoreChannel
from tests.sim.control.host import Life, VirtualLoop
from tests.sim.control.transport import RpcNetwork
from tests.sim.values import Violation
from tests.support.fakes.history import Call, History

REGISTERS = [b"%d-register" % number for number in (0, 4, 8)]
ACCOUNTS = [b"%d-account" % number for number in range(10)]
COUNTERS = [b"1-counter", b"8-counter"]
LOOKED_AT_MAX = 12
OPENING = 100
TIMEOUT_S = 3.0
ATTEMPTS_MAX = 12
PADDING = b" " * 1200


def connect(
    rpc: RpcNetwork, life: Life, coordinators: list[str], rng: random.Random, **options: Any
) -> AsyncClusterClient:
    """Return a real client that uses the simulator's channels. Its sender is checked after every step of `life`."""
    client = AsyncClusterClient(coordinators, timeout_s=TIMEOUT_S, randrange=rng.randrange, **options)

    def dial(address: str) -> StoreChannel:
        return StoreChannel(rpc, life, address)

    for channels in (client.backend.sender.pool._channels, client.backend.sender.control._channels):
        channels.dial = with_cluster(dial, client.backend.sender.control._cluster)
    life.checks.append(client.backend.batcher.check)
    return client


class Told:
    """The results that all clients have received so far."""

    def __init__(self, loop: VirtualLoop) -> None:
        self.history = History(now=lambda: loop.now_ns)
        self.ordered = OrderedLoad(lambda: loop.now_ns)
        self.numbers: dict[bytes, int] = {}
        self.next_number = 0
        self.healed_ns = 0
        """The time at which the faults ended. After it, each client first runs the operations that it has not run
        since.
        """
        self.added = 0
        self.unsure = 0
        self.done: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()

    def check_sum(self, who: str, found: Mapping[bytes, bytes | None]) -> None:
        amounts = {key: int(value) for key, value in found.items() if value is not None}
        if len(amounts) != len(ACCOUNTS) or sum(amounts.values()) != OPENING * len(ACCOUNTS):
            total = sum(amounts.values())
            raise Violation(f"{who}: {len(amounts)} accounts hold {total}, not {OPENING * len(ACCOUNTS)}: {amounts}")

    def check_counters(self, values: list[bytes | None]) -> None:
        """Check the counters against the acknowledged increments. Call this after all writers have stopped."""
        first, second = (int(value or b"0") for value in values)
        if first != second or not self.added <= first <= self.added + self.unsure:
            raise Violation(f"{self.added} to {self.added + self.unsure} increments, and the counters are {values}")


class SimClient:
    """One client process, from its start until it is killed."""

    def __init__(
        self,
        number: int,
        life: Life,
        rpc: RpcNetwork,
        told: Told,
        coordinators: list[str],
        rng: random.Random,
    ) -> None:
        self.number = number
        self.life = life
        self.told = told
        self.rng = rng
        self.last_done_ns: dict[str, int] = {}
        self.pause_s = rng.choice((0.002, 0.01, 0.04))
        self._rpc = rpc
        self._coordinators = coordinators
        self._open: dict[int, Call] = {}
        self._adds = 0  # increments in flight
        self._number_key: bytes | None = None
        self._table: list[tuple[str, int, Callable[[AsyncClusterClient], Awaitable[None]]]] = [
            ("register", 8, self._register),
            ("transfer", 5, self._transfer),
            ("audit", 2, self._audit),
            ("add", 1, self._add),
            ("number", 1, self._number),
            ("look", 1, self._look),
            ("ordered", 4, lambda db: told.ordered.one(db, rng)),
        ]

    def run_only(self, name: str) -> None:
        self._table = [row for row in self._table if row[0] == name]

    def start(self) -> None:
        self.life.spawn(self._live())

    def killed(self) -> None:
        """Record the writes in flight as unknown, because they may have taken effect or may still do so."""
        for call in self._open.values():
            if call.operation.argument[0] != "get":
                self.told.history.unknown(call)
        self._open.clear()
        self.told.unsure += self._adds
        self._adds = 0

    def served_since(self, time_ns: int) -> bool:
        """Return True if the client has completed every kind of operation since `time_ns`."""
        return all(self.last_done_ns.get(row[0], 0) > time_ns for row in self._table)

    def picture(self, since_ns: int) -> str:
        times = {row[0]: self.last_done_ns.get(row[0], 0) - since_ns for row in self._table}
        return ", ".join(f"{name} {ago / 1e9:.2f} s" for name, ago in times.items())

    async def _live(self) -> None:
        db = connect(self._rpc, self.life, self._coordinators, self.rng)
        for _ in range(self.rng.choice((1, 2, 4))):
            self.life.spawn(self._work(db))

    async def _work(self, db: AsyncClusterClient) -> None:
        """Run random operations, one at a time, until the client is killed."""
        loop, told = self.life.loop, self.told
        names, weights = [row[0] for row in self._table], [row[1] for row in self._table]
        acts = {row[0]: row[2] for row in self._table}
        name = ""
        try:
            while True:
                due = [name for name in names if self.last_done_ns.get(name, 0) <= told.healed_ns]
                name = self.rng.choice(due) if due and told.healed_ns else self.rng.choices(names, weights)[0]
                began = loop.now_ns
                try:
                    await acts[name](db)
                except NOT_NOW as error:
                    told.refused[f"{name}: {type(error).__name__}"] += 1
                else:
                    self.last_done_ns[name] = began
                    told.done[name] += 1
                await asyncio.sleep(self.rng.uniform(0.2, 1.8) * self.pause_s)
        except Violation as violation:
            loop.problems.append(f"client {self.number}: {violation}")
        except Exception as error:
            loop.problems.append(f"client {self.number}, {name}: {type(error).__name__}: {error}")

    # -- registers ----------------------------------------------------------------------------------------------------
    async def _register(self, db: AsyncClusterClient) -> None:
        key, choice, told = self.rng.choice(REGISTERS), self.rng.random(), self.told
        told.next_number += 1
        value = b"%d" % told.next_number + PADDING * (self.rng.random() < 0.2)
        argument = ("get",) if choice < 0.5 else ("put", value) if choice < 0.95 else ("delete",)
        call = told.history.begin(key, argument, self.number)
        self._open[id(call)] = call
        try:
            if argument[0] == "get":
                told.history.ok(call, await db.get(key, read=self.rng.choice(("leader", "follower"))))
            elif choice < 0.6:  # Across two regions this is a transaction, which competes with plain writes.
                await db.put_many({key: value, b"%d-companion" % (told.next_number % 10): b""})
                told.history.ok(call)
            elif argument[0] == "put":
                await db.put(key, value)
                told.history.ok(call)
            else:
                await db.delete(key)
                told.history.ok(call)
        except Indeterminate:
            told.history.unknown(call)
        except NOT_NOW:
            told.history.refused(call)
            raise
        finally:
            self._open.pop(id(call), None)

    # -- transactions -------------------------------------------------------------------------------------------------
    async def _transfer(self, db: AsyncClusterClient) -> None:
        source, target = self.rng.sample(ACCOUNTS, 2)
        amount, padding = self.rng.randrange(1, 20), PADDING * (self.rng.random() < 0.2)

        way = self.rng.randrange(6)

        async def move(txn: Any) -> None:
            if way < 2:  # Reading a key that is not written forces a two-phase commit.
                await txn.get(b"5-never-written")
            values = [await txn.get(source), await txn.get(target)] if way % 2 else await txn.get_many([source, target])
            txn.put(source, b"%d" % (int(values[0]) - amount) + padding)
            txn.put(target, b"%d" % (int(values[1]) + amount) + padding)

        # With snapshot isolation the commit compares timestamps, and otherwise values.
        await db.run(move, attempts_max=ATTEMPTS_MAX, isolation="snapshot" if way == 2 else None)

    async def _audit(self, db: AsyncClusterClient) -> None:
        who, way = f"client {self.number}", self.rng.randrange(4)
        if way == 3:
            self.told.check_sum(f"{who} in get_many", dict(zip(ACCOUNTS, await db.get_many(ACCOUNTS), strict=True)))
            return
        if way == 0:
            async with db.transaction() as txn:
                seen = {key: value async for key, value in txn.scan() if key in ACCOUNTS}
            self.told.check_sum(f"{who} in a transaction", seen)
            return
        snapshot = await db.snapshot()
        if way == 1:
            found = dict(zip(ACCOUNTS, await snapshot.get_many(ACCOUNTS), strict=True))
            self.told.check_sum(f"{who} in a snapshot", found)
            return
        everything = {key: value async for key, value in snapshot.scan()}
        self.told.check_sum(f"{who} in a snapshot", {key: everything.get(key) for key in ACCOUNTS})
        await asyncio.sleep(self.rng.choice((0.0, 0.02, 0.3)))
        again = {key: value async for key, value in snapshot.scan()}
        for key in sorted(everything.keys() | again.keys()):
            if everything.get(key) != again.get(key):
                states = f"{everything.get(key)!r}, and later {again.get(key)!r}"
                raise Violation(f"{who} reads {key!r} at {snapshot.timestamp} as {states}")

    async def _add(self, db: AsyncClusterClient) -> None:
        async def add(txn: Any) -> None:
            for key in COUNTERS:
                txn.put(key, b"%d" % (int(await txn.get(key, b"0")) + 1))

        self._adds += 1
        try:
            await db.run(add, attempts_max=ATTEMPTS_MAX)
            self.told.added += 1
        except Indeterminate:
            self.told.unsure += 1
        finally:
            if self.life.alive:
                self._adds -= 1

    # -- never older than what anybody was told -----------------------------------------------------------------------
    async def _number(self, db: AsyncClusterClient) -> None:
        """Put a rising number under a key that has no other writer.

        After a failed put the key is abandoned, because that put may still arrive.
        """
        self.told.next_number += 1
        number = self.told.next_number
        key, self._number_key = self._number_key or b"%d-number-%d" % (number % 10, number), None
        await db.put(key, b"%d" % number)
        self._number_key = key
        self.told.numbers[key] = number

    async def _look(self, db: AsyncClusterClient) -> None:
        known = self.told.numbers
        keys = self.rng.sample(sorted(known), min(len(known), LOOKED_AT_MAX))
        told = {key: known[key] for key in keys}
        async with db.transaction() as txn:
            found = dict(zip(keys, await txn.get_many(keys), strict=True))
        for key, value in found.items():
            if int(value or b"0") < told[key]:
                raise Violation(f"client {self.number} reads {key!r} = {value!r}; somebody was told {told[key]} before")
