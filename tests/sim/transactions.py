"""Runs the real client and the real transaction steps over a network that loses, duplicates and delays messages.

    python -m tests.sim.transactions SEED [--bug NAME]

The simulation runs in virtual time, and all randomness comes from one seed. Clients transfer money between accounts and
die midway, regions split and discard old versions, and responses are lost. Every snapshot must have the same sum, no
increment may be lost or counted twice, and a transaction that begins after a write has returned must see it.
"""

import argparse
import asyncio
import contextlib
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from nokv._ext.cluster.command import pack_done, pack_results, unpack_reads, unpack_writes
from nokv._ext.cluster.mvcc import encode_write, split_versioned_key, versioned_key
from nokv._ext.cluster.protowire import RegionReply
from nokv._ext.cluster.transaction import is_step
from nokv.client import AsyncClusterClient
from nokv.client.cluster_backend import ClusterBackend
from nokv.client.routing.attempt import Again
from nokv.client.routing.routes import Route
from nokv.cluster.mvcc import TS_MAX, MvccReader
from nokv.cluster.mvcc import steps as mvcc_steps
from nokv.cluster.mvcc.locks import is_outcome, lock_key
from nokv.cluster.mvcc.requests import (
    CheckStatus,
    Records,
    Step,
    StepGroup,
    carry_out,
    decode_step,
    encode_answer,
)
from nokv.cluster.mvcc.steps import Answer, Outcome
from nokv.errors import (
    Conflict,
    EpochNotMatch,
    Indeterminate,
    KeyLocked,
    KeyNotInRegion,
    Unavailable,
)
from nokv.rpc.region import Peer, Region, RegionEpoch
from tests.sim.control.host import VirtualLoop
from tests.unit.cluster.mvcc.dict_view import DictView

MILLISECOND = 1 << 18
ACCOUNTS = [b"account-%02d" % number for number in range(12)]
OPENING = 100
LAST_S = 600.0
"""A run that has not ended this long after its load has stopped counts as stuck."""
FAMILIES = {1: "lock", 2: "write", 3: "default"}


@dataclass(slots=True)
class LiveRegion:
    region: Region
    newest_ts: int = 0
    heard_ts: int = 0
    collected_ts: int = 0


class TransactionWorld:
    def __init__(self, loop: VirtualLoop, seed: int) -> None:
        self.loop = loop
        self.rng = random.Random(seed)
        self.view = DictView({})
        self.last_ts = 0
        self.regions = [LiveRegion(Region(1, peers=(Peer(11, 1),), epoch=RegionEpoch(1, 1)))]
        self.dead: set[AsyncClusterClient] = set()
        self.clients: list[AsyncClusterClient] = []
        self.late: set[asyncio.Task[None]] = set()
        self.faults = False
        self.events: dict[str, int] = {}

    def count(self, event: str) -> None:
        self.events[event] = self.events.get(event, 0) + 1

    # -- the coordinator ----------------------------------------------------------------------------------------------
    async def timestamps(self, count: int, timeout_s: float, hold_ms: int = 0, purpose: int = 0) -> int:
        await self.delay()
        if self.faults and self.rng.random() < 0.01:
            raise Unavailable("no coordinator")
        first = self.take(count)
        await self.delay()
        return first

    def take(self, count: int = 1) -> int:
        first = max(self.last_ts + 1, self.loop.now_ns // 1_000_000 * MILLISECOND)
        self.last_ts = first + count - 1
        return first

    async def renew(self, timestamp: int, hold_ms: int, timeout_s: float) -> bool:
        await self.delay()
        return True

    async def route(self, key: bytes, timeout_s: float) -> Route | None:
        await self.delay()
        return _route(self.find(key).region)

    async def routes(self, start: bytes, end: bytes, timeout_s: float) -> list[Route]:
        await self.delay()
        wanted = Region(999, start, end)
        return [_route(live.region) for live in self.regions if live.region.overlaps(wanted)]

    async def close(self) -> None:
        """Do nothing. The client calls this on its control client."""

    def find(self, key: bytes) -> LiveRegion:
        return next(live for live in self.regions if live.region.contains(key))

    # -- the network --------------------------------------------------------------------------------------------------
    async def delay(self) -> None:
        await asyncio.sleep(self.rng.choice([0.0002, 0.0005, 0.001, 0.003]))

    def client(self) -> AsyncClusterClient:
        client = AsyncClusterClient("127.0.0.1:1", randrange=self.rng.randrange)
        client.backend = ClusterBackend("127.0.0.1:1", randrange=self.rng.randrange, control=self)  # type: ignore[arg-type]

        client.backend.has_priority = False  # type: ignore[misc]  # these stores take no claims

        async def attempt(
            route: Route, commands: bytes, *, write: bool, read_ts: int = 0, seen_ts: int = 0, **_: Any
        ) -> Any:
            return await self.attempt(client, route, commands, write=write, read_ts=seen_ts if write else read_ts)

        client.backend.sender.attempt = attempt  # type: ignore[method-assign]
        self.clients.append(client)
        return client

    async def attempt(
        self, client: AsyncClusterClient, route: Route, commands: bytes, *, write: bool, read_ts: int
    ) -> Any:
        if client in self.dead:
            await asyncio.get_running_loop().create_future()  # its process has ended
        fate = self.rng.random() if self.faults else 1.0
        await self.delay()
        if fate < 0.02:
            self.count("lost")
            if write and is_step(commands) and self.rng.random() < 0.5:
                self.arrives_late(route, commands, write, read_ts)
            raise Indeterminate("lost") if write else Again(Unavailable("lost"))
        found = self.execute(client, route, commands, write, read_ts)
        if fate < 0.04:
            self.count("unanswered")
            raise Indeterminate("no answer") if write else Again(Unavailable("no answer"))
        if fate < 0.06 and write and is_step(commands):
            self.arrives_late(route, commands, write, read_ts)  # a duplicate
        await self.delay()
        if client in self.dead:
            await asyncio.get_running_loop().create_future()
        return found

    def arrives_late(self, route: Route, commands: bytes, write: bool, read_ts: int) -> None:
        async def arrive() -> None:
            await asyncio.sleep(self.rng.choice([0.001, 0.02, 0.5, 6.0]))
            with contextlib.suppress(Again):
                self.execute(None, route, commands, write, read_ts)
                self.count("late")

        task = asyncio.create_task(arrive())
        self.late.add(task)
        task.add_done_callback(self.late.discard)

    # -- a store ------------------------------------------------------------------------------------------------------
    def execute(
        self, client: AsyncClusterClient | None, route: Route, commands: bytes, write: bool, read_ts: int
    ) -> tuple[RegionReply, bytes]:
        live = next(live for live in self.regions if live.region.region_id == route.region.region_id)
        region = live.region
        if region.epoch != route.region.epoch:
            if client is not None:
                client.backend.sender.cache.update_regions([other.region for other in self.regions])
            raise Again(EpochNotMatch("split"), at_once=True)
        try:
            if not write:
                passing = client.backend.passing(read_ts) if client is not None else ()
                return RegionReply(), self.read(live, commands, read_ts, passing)
            live.newest_ts = max(live.newest_ts, live.heard_ts - MILLISECOND, read_ts)
            if is_step(commands):
                return RegionReply(), self.step(live, decode_step(commands, region.start_key, region.end_key))
            writes = unpack_writes(commands)
        except KeyNotInRegion as error:
            raise Again(error) from None
        for key, _ in writes:
            record = self.view.family("lock").rows.get(lock_key(key))
            if record is not None:
                return RegionReply(), pack_results([KeyLocked("locked", lock=(key, record))])
        live.newest_ts += 1
        for key, value in writes:
            kind = 2 if value is None else 1
            self.view.family("write").rows[versioned_key(key, live.newest_ts)] = encode_write(
                kind, live.newest_ts, value
            )
        return RegionReply(commit_ts=live.newest_ts), pack_done(len(writes))

    def step(self, live: LiveRegion, step: Step) -> bytes:
        if isinstance(step, StepGroup):
            return pack_results([self.step(live, member) for member in step.members])
        region, records = live.region, Records()
        answer = carry_out(
            step,
            self.view,
            records,
            next_ts=live.newest_ts + 1,
            collected_ts=live.collected_ts,
            start=region.start_key,
            end=region.end_key,
        )
        for family, key, value in records:
            rows = self.view.family(FAMILIES[family]).rows
            if value is None:
                rows.pop(key, None)
            else:
                rows[key] = value
        if answer.outcome is Outcome.ALIVE and isinstance(step, CheckStatus) and step.reader_ts:
            self.count("pushed")
        self.count(f"{step.kind.name.lower()}: {answer.outcome.name.lower()}")
        if answer.outcome is Outcome.DONE and step.kind.value in (1, 3):
            live.newest_ts = max(live.newest_ts, answer.ts)
        live.newest_ts = max(live.newest_ts, step.start_ts)
        return encode_answer(answer)

    def read(self, live: LiveRegion, commands: bytes, read_ts: int, passing: Sequence[int]) -> bytes:
        live.newest_ts = max(live.newest_ts, read_ts)
        assert not read_ts or read_ts >= live.collected_ts, "a version that somebody reads was removed"
        reader, results = MvccReader(self.view), []
        for command in unpack_reads(commands, live.region.start_key, live.region.end_key)[0]:
            if isinstance(command, bytes):
                results += reader.get_many([command], read_ts or TS_MAX, passing=passing)
                continue
            start, end, limit, flags = command
            try:
                found = reader.scan_packed(
                    start, end, read_ts or TS_MAX, limit=min(limit or 5, 5), reverse=bool(flags & 1), passing=passing
                )
                results.append(found)
            except KeyLocked as error:
                results.append(error)
        return pack_results(results)

    # -- what happens by itself ---------------------------------------------------------------------------------------
    async def life(self) -> None:
        while True:
            await asyncio.sleep(self.rng.choice([0.05, 0.2, 0.5]))
            for live in self.regions:
                if self.rng.random() < 0.5:
                    live.heard_ts = self.take()
            if self.rng.random() < 0.3 and len(self.regions) < 5:
                self.split(self.rng.choice(ACCOUNTS[1:]))
            if self.rng.random() < 0.3:
                self.collect()

    def split(self, key: bytes) -> None:
        live = self.find(key)
        region = live.region
        if region.start_key == key:
            return
        self.count("split")
        epoch = RegionEpoch(1, region.epoch.version + 1)
        child = replace(region, region_id=len(self.regions) + 1, start_key=key, epoch=epoch)
        live.region = replace(region, end_key=key, epoch=epoch)
        self.regions.append(replace(live, region=child))

    def collect(self) -> None:
        """Collect old versions as a store does, keeping those that live readers have pinned."""
        held = [
            hold.timestamp
            for client in self.clients
            if client not in self.dead
            for hold in client.backend.oracle._holds._holds
        ]
        safe = min([*held, self.last_ts]) - MILLISECOND
        rows, decided = self.view.family("write").rows, set[bytes]()
        for encoded in sorted(rows):
            key, ts = split_versioned_key(encoded)
            kind = rows[encoded][0] & 15
            if ts <= safe:
                if key in decided or kind > 2 or kind == 2:
                    del rows[encoded]
                decided.add(key) if kind <= 2 else None
        for live in self.regions:
            live.collected_ts = max(live.collected_ts, safe)


def _route(region: Region) -> Route:
    return Route(region, region.peers[0], {1: "127.0.0.1:1"})


class Bank:
    """The workload of the clients, and its checks."""

    def __init__(self, world: TransactionWorld) -> None:
        self.world = world
        self.rng = world.rng
        self.transfers = 0
        self.audits = 0
        self.added = 0
        self.unsure = 0
        self.told = 0
        """The highest number whose write has been acknowledged."""

    async def open(self) -> None:
        async with self.world.client() as db:
            await db.put_many(dict.fromkeys(ACCOUNTS, b"%d" % OPENING))

    async def work(self, until: float) -> None:
        """Run one client after another, and kill some of them midway."""
        while self.world.loop.time() < until:
            client = self.world.client()
            life_s = self.rng.choice([0.3, 1.0, 3.0, 100.0])
            task = asyncio.create_task(self._live(client, until))
            await asyncio.wait([task], timeout=min(life_s, max(until - self.world.loop.time(), 0) + 30))
            if not task.done():
                self.world.dead.add(client)
                self.world.count("death")
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
            else:
                task.result()

    async def _live(self, db: AsyncClusterClient, until: float) -> None:
        while self.world.loop.time() < until:
            act = self.rng.choice([self.transfer, self.transfer, self.transfer, self.audit, self.increment, self.look])
            try:
                await act(db)
            except (Unavailable, KeyLocked, Conflict) as error:
                self.world.count(type(error).__name__)
        await db.close()

    async def transfer(self, db: AsyncClusterClient) -> None:
        source, target = self.rng.sample(ACCOUNTS, 2)
        amount = self.rng.randrange(1, 20)

        async def move(txn: Any) -> None:
            values = await txn.get_many([source, target])
            txn.put(source, b"%d" % (int(values[0]) - amount))
            txn.put(target, b"%d" % (int(values[1]) + amount))

        await db.run(move, attempts_max=20)
        self.transfers += 1

    async def audit(self, db: AsyncClusterClient) -> None:
        if self.rng.random() < 0.5:
            async with db.transaction() as txn:
                found = {key: value async for key, value in txn.scan(prefix=b"account-")}
        else:
            found = dict(zip(ACCOUNTS, await (await db.snapshot()).get_many(ACCOUNTS), strict=True))
        total = sum(int(value) for value in found.values())
        assert (len(found), total) == (len(ACCOUNTS), OPENING * len(ACCOUNTS)), f"torn snapshot: {found}"
        self.audits += 1

    async def increment(self, db: AsyncClusterClient) -> None:
        async def add(txn: Any) -> None:
            for key in (b"a-count", b"z-count"):
                txn.put(key, b"%d" % (int(await txn.get(key, b"0")) + 1))

        try:
            await db.run(add, attempts_max=20)
            self.added += 1
        except Indeterminate:
            self.unsure += 1

    async def write_numbers(self, until: float) -> None:
        """Put rising numbers into one region. Later transactions must see them, whichever regions they have used."""
        db, number = self.world.client(), 0
        while self.world.loop.time() < until:
            number += 1
            with contextlib.suppress(Unavailable):
                await db.put(b"number", b"%d" % number)
                self.told = number
        await db.close()

    async def look(self, db: AsyncClusterClient) -> None:
        told = self.told
        async with db.transaction() as txn:
            found = int(await txn.get(b"number", b"0"))
        assert found >= told, f"somebody was told of {told} before, and this transaction reads {found}"

    async def close(self) -> None:
        """Run the final checks after all clients have ended and every delayed message has arrived."""
        self.world.faults = False
        await asyncio.gather(*self.world.late)
        await asyncio.sleep(30)
        async with self.world.client() as db:
            await self.audit(db)
            counts = [int(value) for value in await db.get_many([b"a-count", b"z-count"])]  # type: ignore[arg-type]
            assert counts[0] == counts[1], counts
            unknown = self.unsure + self.world.events.get("death", 0)
            assert self.added <= counts[0] <= self.added + unknown, (self.added, unknown, counts)
            assert [row async for row in db.scan()]
        locks = [row for row in self.world.view.family("lock").rows.values() if not is_outcome(row)]
        assert not locks, f"{len(locks)} locks are left after everything was read"


async def _run(world: TransactionWorld, seconds: float) -> Bank:
    bank = Bank(world)
    await bank.open()
    world.faults = True
    living = asyncio.create_task(world.life())
    until = world.loop.time() + seconds
    workers = [asyncio.create_task(bank.work(until)) for _ in range(5)]
    workers.append(asyncio.create_task(bank.write_numbers(until)))
    try:
        await asyncio.gather(*workers)
        await bank.close()
    finally:
        living.cancel()
        for worker in workers:
            worker.cancel()
    return bank


def run(seed: int, *, seconds: float = 8.0, bug: str = "") -> Bank:
    """Run one seed and print the command that replays it. Raise AssertionError if a check fails."""
    print(f"python -m tests.sim.transactions {seed}{f' --bug {bug}' if bug else ''}")
    loop = VirtualLoop()
    with BUGS[bug]() if bug else contextlib.nullcontext():
        return loop.run(_run(TransactionWorld(loop, seed), seconds), seconds + LAST_S)


# -- planted bugs -----------------------------------------------------------------------------------------------------
@contextlib.contextmanager
def _replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def no_conflicts() -> Any:
    """The first lock wins, whatever was committed since the transaction began."""
    refuse = mvcc_steps._refuse

    def lenient(*arguments: Any) -> Answer | None:
        answer = refuse(*arguments)
        return None if answer is not None and answer.outcome is Outcome.CONFLICT else answer

    return _replaced(mvcc_steps, "_refuse", lenient)


def readers_pass_locks() -> Any:
    """A reader takes the older value while a commit is on its way to the key."""
    return _replaced(MvccReader, "_locked", lambda *_: {})


def hasty_readers() -> Any:
    """A client that finds a lock assumes that its owner has died, and does not roll back the primary key."""

    def status(*arguments: Any, **more: Any) -> Answer:
        answer = original(*arguments, **more)
        return Answer(Outcome.ROLLED_BACK) if answer.outcome is Outcome.ALIVE else answer

    original = mvcc_steps.check_status
    return _replaced(mvcc_steps, "check_status", status)


BUGS: dict[str, Callable[[], Any]] = {bug.__name__: bug for bug in (no_conflicts, readers_pass_locks, hasty_readers)}


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("seed", type=int)
    parser.add_argument("--bug", choices=BUGS, default="")
    parser.add_argument("--seconds", type=float, default=8.0)
    options = parser.parse_args(arguments)
    bank = run(options.seed, seconds=options.seconds, bug=options.bug)
    print(f"{bank.transfers} transfers, {bank.audits} audits, {bank.added} increments; {bank.world.events}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
