"""The cluster simulator with clients of the service `TxnKv`, and an outage that outlasts every retention.

The clients follow txn.proto, and take every liberty that it allows. They omit optional fields or fill them in part,
order their keys at random, and vanish after any step. Python clients that die in a commit work beside them. In the
middle of this a store fails, with the only replica of a region. The other keys are overwritten and swept meanwhile.

The ledger (ledger.py) checks that every transaction is whole. In the end no lock and no outcome may be left.
"""

import asyncio
import contextlib
import random
from dataclasses import replace
from functools import partial
from typing import Any

from nokv.client.unlocking import Unlocker
from nokv.cluster.mvcc import FAMILY_LOCK, guards
from nokv.cluster.mvcc.locks import is_outcome
from nokv.cluster.mvcc.ranges import is_range_record
from nokv.cluster.mvcc.requests import Forget
from nokv.cluster.raftstore.locks.outcomes import OutcomeCollector
from nokv.cluster.raftstore.service import txn
from nokv.errors import NoKVError
from nokv.pb import admin_pb2, coordinator_pb2, coordinator_pb2_grpc, txn_pb2_grpc
from nokv.pb import txn_pb2 as pb
from nokv.rpc.http2.status import RpcError, StatusCode
from tests.sim.cluster.clients import PADDING
from tests.sim.cluster.ledger import CELLS, Entry, LedgerSim
from tests.sim.cluster.node import StoreProcess
from tests.sim.cluster.streams import StoreChannel
from tests.sim.cluster.world import FIRST_CLIENT, PAUSE_S
from tests.sim.control.host import Life
from tests.sim.values import Violation

CLIENTS = 3
HOLD_MS = 2_000
OUTAGE_S = 45.0
"""Longer than a lock's ttl, the holds of all clients, and two rounds of the collector of outcomes."""
DEFAULT_HOLD_EVERY = 50
DEFAULT_HOLD_OUTAGE_S = 660.0
"""In one of this many schedules, the clients omit `hold_ms`, and the outage outlasts its default of ten minutes."""
COLLECTED_S = 90.0
TIMEOUT_S = 1.0
TRIES = 2


class Vanished(Exception):
    """The client takes no further step of its transaction."""


class Percolator:
    """A client that uses only the generated stubs."""

    def __init__(self, sim: PercolatorSim, life: Life, rng: random.Random) -> None:
        self._sim = sim
        self._rng = rng
        self._dial = partial(StoreChannel, sim.rpc, life)
        self._coordinator = coordinator_pb2_grpc.CoordinatorStub(self._dial(sim.coordinator_addresses[0]))

    async def work(self, transactions: int) -> None:
        for _ in range(transactions):
            await asyncio.sleep(self._rng.uniform(0, 0.2))
            self._sim.ledger.entries.append(entry := Entry("percolator", ended="gave up", effects_allowed=(0,)))
            with contextlib.suppress(Vanished):
                await self._transact(entry)

    async def _transact(self, entry: Entry) -> None:
        rng = self._rng
        primary, *others = keys = rng.sample(CELLS, rng.choice((1, 2, 3, 3, 4)))
        attempt = self._sim.ledger.attempt(entry)
        value = attempt.token + PADDING * (rng.random() < 0.15)
        attempt.writes = dict.fromkeys(keys, value)
        start_ts = await self._timestamp()
        for key in rng.sample(keys, len(keys)):
            if not await self._lock(start_ts, key, value, primary):
                for locked in keys:
                    await self._call("KvBatchRollback", locked, start_ts=start_ts, keys=[locked])
                return
        if rng.random() < 0.2:
            await self._call("KvTxnHeartBeat", primary, start_ts=start_ts, primary_key=primary)

        region = (await self._route(primary)).region
        together = [key for key in self._some(others) if region.start_key <= key < (region.end_key or b"\xff")]
        named = self._some(others) if rng.random() < 0.6 else []
        together.insert(0 if named else rng.randint(0, len(together)), primary)
        commit_ts = await self._timestamp()
        entry.ended, entry.effects_allowed = "got no answer", (0, 1)
        commit = partial(self._call, "KvCommit", start_ts=start_ts, commit_ts=commit_ts)
        if (await commit(primary, keys=together, other_keys=named)).HasField("error"):
            return
        entry.ended, entry.effects_allowed = "returned", (1,)
        self._sim.committed.put_nowait(primary)
        for key in self._some(others):
            await commit(key, keys=[key])

    async def _lock(self, start_ts: int, key: bytes, value: bytes, primary: bytes) -> bool:
        """Prewrite one key, if necessary after resolving another lock. Return True if that succeeds."""
        prewrite = partial(
            self._call,
            "KvPrewrite",
            key,
            start_ts=start_ts,
            mutations=[{"key": key, "put": value}],
            primary_key=primary,
            lock_ttl_ms=self._rng.choice((None, 100, 20_000)),
        )
        error = (await prewrite()).error
        if error.kind == pb.TXN_ERROR_LOCKED:
            await self._call("KvResolveLock", key, start_ts=error.lock.start_ts, key=self._rng.choice((None, key)))
            error = (await prewrite()).error
        return not error.kind

    def _some(self, keys: list[bytes]) -> list[bytes]:
        return self._rng.sample(keys, self._rng.randint(0, len(keys)))

    async def _timestamp(self) -> int:
        request = coordinator_pb2.TsoRequest(count=1025, hold_ms=self._sim.hold_ms)
        return (await self._ask(self._coordinator.GetTimestamp, request)).first + 1024

    async def _route(self, key: bytes) -> Any:
        return (await self._ask(self._coordinator.GetRegionByKey, coordinator_pb2.GetRegionByKeyRequest(key=key))).route

    async def _ask(self, method: Any, request: Any) -> Any:
        try:
            return await method(request, timeout=TIMEOUT_S)
        except RpcError as error:
            raise Vanished from error

    async def _call(self, method: str, at: bytes, **fields: Any) -> Any:
        """Call the region of the key `at`. Raise Vanished at random, or if there is no answer."""
        if self._rng.random() < 0.03:
            self._sim.faults.counts[f"vanished_before_{method}"] += 1
            raise Vanished
        for _ in range(TRIES):
            route = await self._route(at)
            store = next((one for one in route.stores if one.store_id == route.leader.store_id), route.stores[0])
            context = {"region_id": route.region.region_id, "epoch": route.region.epoch, "store_id": store.store_id}
            request = getattr(pb, f"{method}Request")(context=context, **fields)
            try:
                stub = txn_pb2_grpc.TxnKvStub(self._dial(store.address))
                response = await getattr(stub, method)(request, timeout=TIMEOUT_S)
                if not response.HasField("region_error"):
                    return response
            except RpcError as error:
                if error.code() not in (StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED):
                    raise
            await asyncio.sleep(0.05)
        raise Vanished


class PercolatorSim(LedgerSim):
    """One schedule. Each of two stores has a part of the keys, so that one can fail while the other collects."""

    store_counts = (2,)

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        has_default_hold = seed % DEFAULT_HOLD_EVERY == DEFAULT_HOLD_EVERY - 1
        self.hold_ms = None if has_default_hold else HOLD_MS
        self._outage_s = DEFAULT_HOLD_OUTAGE_S if has_default_hold else OUTAGE_S
        self.committed: asyncio.Queue[bytes] = asyncio.Queue()
        """The primary keys of the acknowledged commits."""

    def _store(self, number: int) -> StoreProcess:
        process = super()._store(number)
        process.config = replace(process.config, tick_interval_s=0.5)  # Idle time is most of a schedule's cost.
        return process

    async def _prepare(self) -> None:
        """Split the keys, and move the upper region to the second store."""
        operator, border, target = self.operator, self.random.choice((b"3-", b"5-", b"7-")), self.stores[1]
        while not all(store.serves for store in self.stores):
            await asyncio.sleep(PAUSE_S)
        await self._patiently(border, partial(operator.split, key=border))
        await self._patiently(border, partial(operator.add, target=target))
        await self._patiently(border, lambda store, region: operator.promote(store, region, region.peers[-1]))

        async def change(method: str, peer_at: int, store: StoreProcess, region: Any) -> None:
            request_type = getattr(admin_pb2, f"{method}Request")
            request = request_type(region_id=region.region_id, peer_id=region.peers[peer_at].peer_id)
            await operator.call(store, method, request)

        await self._patiently(border, partial(change, "TransferLeader", -1))
        await self._patiently(border, partial(change, "RemovePeer", 0))

    def _play(self) -> None:
        self.links.duplication = self.random.choice((0.0, 0.1))
        self.finish("the outage", self._outage(), 2 * self._outage_s)
        self.finish("the work after the outage", self._percolate(1), 30.0)
        if not self.until(COLLECTED_S, lambda: not self._leftovers(), every_s=1.0):
            raise Violation(f"locks or outcomes are left after {COLLECTED_S:g} s: {self._leftovers()}")
        self.finish("the last look", self._last_look(), 60.0)

    async def _outage(self) -> None:
        await asyncio.sleep(1.0)
        if self.random.random() < 0.3:
            await self._die_in_a_commit()
        clients = asyncio.create_task(self._percolate(2))
        failing, surviving = await self._wait_for_the_failure()
        self._fail(failing)
        ends_at = self.loop.time() + self._outage_s
        await clients
        await self.operator.change("split")
        await self._overwrite([key for key in CELLS if _hosts(surviving, key)])
        if self.random.random() < 0.2:
            self.faults.counts["crash_survivor"] += 1
            self.faults.down(surviving)
        await self.operator.change("merge")
        await asyncio.sleep(ends_at - self.loop.time())
        self.faults.heal()
        await asyncio.sleep(self.random.uniform(0, 4))

    async def _wait_for_the_failure(self) -> list[StoreProcess]:
        """Return the store that fails now, and the other. It often fails just after the other has decided a commit."""
        try:
            async with asyncio.timeout(self.random.uniform(0.1, 1.5)):
                for _ in range(self.random.randint(1, 2)):
                    primary = await self.committed.get()
        except TimeoutError:
            return self.random.sample(self.stores, 2)
        return sorted(self.stores, key=lambda store: _hosts(store, primary))

    def _fail(self, store: StoreProcess) -> None:
        kind = self.random.choice(("crash", "crash", "pause", "cut"))
        self.faults.counts[f"{kind}_store"] += 1
        if kind == "crash":
            store.crash_mode = self.random.choice(("process", "drop"))
            self.loop.world_later(0.0, store.kill)
        elif kind == "pause":
            store.life.pause()
        else:
            for other in self.processes.keys() - {store.node_id}:
                self.links.blocked.update([(store.node_id, other), (other, store.node_id)])

    async def _percolate(self, transactions: int) -> None:
        self._lives.append(life := Life(self.loop, "percolators", FIRST_CLIENT + len(self._lives)))
        await asyncio.gather(*(Percolator(self, life, self._rng()).work(transactions) for _ in range(CLIENTS)))

    async def _die_in_a_commit(self) -> None:
        """Kill a Python client as soon as its transaction, which may delete a range, has an outcome."""
        writer = self._client(TIMEOUT_S)
        life = self._lives[-1]
        call = life.spawn(self._guarded(writer.call(self.random.choice((writer.clear, writer.clear, writer.put_many)))))
        while not call.done() and not any(is_outcome(record) for _, record in self._leftovers()):
            await asyncio.sleep(0.0005)
        life.kill()

    async def _overwrite(self, keys: list[bytes]) -> None:
        """Turn the commit records of these keys into garbage, unless they are locked."""
        writer = self._client(0.2)

        async def overwrite(key: bytes) -> None:
            async def put(entry: Entry) -> None:
                await writer.db.put(key, writer._attempt(entry, [key]).writes[key])

            await writer.call(put)

        await asyncio.gather(*map(overwrite, keys))

    def _leftovers(self) -> list[tuple[bytes, bytes]]:
        """Return the locks and outcomes of all stores."""
        records = (pair for store in self.stores if store.serves for pair in store.node.db.family(FAMILY_LOCK).scan())
        return [(key, record) for key, record in records if not is_range_record(record)]


def _hosts(store: StoreProcess, key: bytes) -> bool:
    return any(peer.region.contains(key) for peer in store.hosted())


def _only_with_other_keys(original: Any) -> Any:
    def step(call: Any, request: Any, step: Any, guard: Any) -> Any:
        if isinstance(request, pb.KvCommitRequest) and not request.other_keys:
            step = replace(step, records_outcome=False)
        return original(call, request, step, guard)

    return step


def _forgetting(original: Any) -> Any:
    async def commit(call: Any, request: pb.KvCommitRequest) -> pb.KvCommitResponse:
        response = await original(call, request)
        if response.commit_ts and request.other_keys:
            await call._cluster._client.finishing.wait()
            await call._cluster.send(Forget(request.start_ts, [(request.keys[0], None)]))
        return response

    return commit


def _trusting_silence(original: Any) -> Any:
    async def lock_owners(unlocker: Unlocker) -> set[int]:
        try:
            return await original(unlocker)
        except NoKVError:
            return set()

    return lock_owners


PERCOLATOR_MUTANTS = {
    "outcome_needs_other_keys": ((txn._TxnCall, "_step", _only_with_other_keys),),
    "other_keys_are_all_keys": ((txn._TxnCall, "KvCommit", _forgetting),),
    "first_key_is_the_primary": ((guards, "guard_commit", lambda _: guards.guard_finish),),
    "silent_region_has_no_locks": ((Unlocker, "lock_owners", _trusting_silence),),
    "outcomes_stay": ((OutcomeCollector, "_collect", lambda _: lambda *_: asyncio.sleep(0)),),
}
