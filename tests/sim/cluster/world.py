"""Simulates stores, coordinators, a meta-root and clients under faults, in one thread and in virtual time.

The processes run the product's own code, from the services down to the log. Their disks lose unsynced data
(`CrashFiles`) and return errors (`FaultFiles`). The simulator replaces only the channels, Raft's network, clocks,
randomness, threads and the event loop. The seed also selects the faults, so it determines the whole schedule. Comparing
the `trace` of two runs verifies that.

A run has three phases:

    prepare  One region on three stores is split into several, and the accounts are opened. There are no faults.
    fire     Clients work and regions change while faults are injected.
    heal     The faults end. Within SERVICE_S every client must be served and every region must have all its
             replicas running, and the meta-root must agree with the leaders.
"""

import asyncio
import gc
import random
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import nokv
from nokv.client.txn.commit import TTL_MS
from nokv.cluster.coordinator.server import CoordinatorConfig
from nokv.cluster.metaroot.server import RootConfig
from nokv.cluster.raftstore.node import StoreConfig
from nokv.cluster.raftstore.offline import bootstrap
from nokv.cluster.raftstore.options import StoreOptions
from nokv.engine.directory.mode import SEEDED, ModeRecord, write_mode
from nokv.errors import NoKVError
from nokv.rpc.http2.status import RpcError
from nokv.rpc.region import Peer, Region
from tests.sim.cluster.checks import ClusterChecks, checked_commits, confirmed_leaders
from tests.sim.cluster.clients import ACCOUNTS, COUNTERS, OPENING, REGISTERS, SimClient, Told, connect
from tests.sim.cluster.faults import Faults
from tests.sim.cluster.node import StorePort, StoreProcess
from tests.sim.cluster.operator import Operator
from tests.sim.control.checker import Checker
from tests.sim.control.host import Life, SimClock, VirtualLoop, discard, unwind
from tests.sim.control.node import CoordinatorProcess, Process, RootProcess
from tests.sim.control.transport import Links, RpcNetwork, WorldScheduler
from tests.sim.control.world import watched_log
from tests.sim.values import Violation
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.network import SimNetwork
from tests.support.knobs import knobs

NS = 1_000_000_000
FIRE_S = 5.0
EVENTS_MAX = 30_000
"""Whichever ends first: a schedule in which little goes wrong has many more events in a second."""
PREPARE_S = 30.0
SERVICE_S = 20.0
"""A lease of the coordinators, some election timeouts, and the pauses of those who try again."""
USUAL_LOCKS = {"client.txn.commit.TTL_MS": TTL_MS}
LAST_S = 20.0
LATE_S = 4.0
"""A message that is in flight arrives within this time, or never."""
PAUSE_S = 0.02
LOOK_S = 0.05
COMPARE_EVERY = 10
TICK_S = 0.05
DRIFT = 0.07
FIRST_STORE = 31
OPERATOR = 60
JUDGE = 61
FIRST_CLIENT = 70
STORES = 4
SMALL_PARTS = StoreOptions(log_entries_max=20, log_entries_slack=4, part_bytes=1_500)
EAGER_JOINS = {
    "cluster.raftstore.operations.joiner.WRITTEN_CHECKS": 1,
    "cluster.raftstore.operations.joiner.COOLDOWN_CHECKS": 2,
}
JOINING_FROM = 1_000
"""With the odd seeds from here on, the limits are so small that regions join and are divided all the time."""


@dataclass(slots=True)
class ClusterReport:
    seed: int
    trace: int
    events: int
    faults: dict[str, int]
    operations: int
    regions: int
    changes: dict[str, int]
    compared: int
    served_after_ms: int

    def __str__(self) -> str:
        changes = " ".join(f"{kind}={count}" for kind, count in sorted(self.changes.items()))
        return (
            f"{self.events} events, {self.operations} operations, {self.regions} regions in the end ({changes}), "
            f"{self.compared} digests compared, all served after {self.served_after_ms} ms"
        )


class ClusterSim:
    """One schedule. `run()` returns a report, or raises Violation."""

    client_type = SimClient
    store_count = STORES

    def __init__(self, seed: int, *, seconds: float = FIRE_S) -> None:
        self.seed = seed
        self.seconds = seconds
        self.random = random.Random(seed)
        self.loop = VirtualLoop()
        self.checker = Checker()
        self.told = Told(self.loop)
        self._draw_options()
        self.links = Links(self.loop, random.Random(seed + 1))
        self.network = SimNetwork(WorldScheduler(self.loop), seed=seed)  # type: ignore[arg-type]
        self.network._blocked = self.links.blocked
        self.rpc = RpcNetwork(self.links, lambda who, path, response: None)
        self.speakers: dict[int, StorePort] = {}
        self.roots = [self._root(1)]
        self.coordinators = [self._coordinator(11 + n) for n in range(self.coordinator_count)]
        self.coordinator_addresses = [each.config.address for each in self.coordinators]
        self.stores = [self._store(FIRST_STORE + n) for n in range(self.store_count)]
        self.processes: dict[int, Process] = {
            each.node_id: each for each in (*self.roots, *self.coordinators, *self.stores)
        }
        self.checks = ClusterChecks(self.stores)
        self.operator_life = Life(self.loop, "operator", OPERATOR)
        self.judge = Life(self.loop, "judge", JUDGE)
        self.operator = Operator(self, self._rng())
        self.clients: list[SimClient] = []
        self.past_clients: list[SimClient] = []
        self.next_client = 0
        self.faults = Faults(self)
        self._looks = 0

    # -- options of this seed -----------------------------------------------------------------------------------------
    def _draw_options(self) -> None:
        draw = self.random
        self.coordinator_count = draw.choice((1, 2))
        self.client_count = draw.choice((3, 4, 5))
        self.borders = draw.sample([b"%d-" % number for number in range(1, 10)], draw.choice((1, 2, 3)))
        self.read_lease = draw.random() < 0.3
        self.drift = draw.choice((0.0, DRIFT, DRIFT))
        self.small_logs = draw.random() < 0.5
        self.small_buffers = draw.random() < 0.5
        self.joins = self.seed >= JOINING_FROM and self.seed % 2 == 1
        self.only_ordered = self.seed % 5 == 2 and self.client_type is SimClient
        """Clients run only the load of ordered.py, and the faults are those that concern timestamps."""
        self.change_pause_s = draw.choice((0.1, 0.3, 1.0))

    def _rng(self) -> random.Random:
        return random.Random(self.random.getrandbits(64))

    # -- the processes ------------------------------------------------------------------------------------------------
    def _clock(self) -> SimClock:
        return SimClock(self.loop, rate=1.0 + self.random.uniform(-self.drift, self.drift))

    def _root(self, number: int) -> RootProcess:
        address = f"root-{number}:2380"
        config = RootConfig(number, address, "root", {number: address}, tick_interval_s=TICK_S, tail_heartbeat_s=0.25)
        process = RootProcess(
            f"root-{number}", number, self.loop, self.rpc, self._clock(), self._rng(),
            network=self.network, checker=self.checker, config=config,
        )  # fmt: skip
        process.on_step = self._stepped
        return process

    def _coordinator(self, number: int) -> CoordinatorProcess:
        config = CoordinatorConfig(
            f"c{number}",
            f"c{number}:2379",
            root_peers={root.node_id: root.config.address for root in self.roots},
            lease_ttl_s=2.0,
            lease_renew_before_s=0.6,
            spread_leaders=self.seed % 4 != 3,
        )
        process = CoordinatorProcess(
            f"c{number}", number, self.loop, self.rpc, self._clock(), self._rng(), config=config
        )  # fmt: skip
        process.on_step = lambda _: process.check_operations()
        return process

    def _store(self, number: int) -> StoreProcess:
        options = StoreOptions(log_entries_max=60, log_entries_slack=10) if self.small_logs else StoreOptions()
        config = StoreConfig(
            workdir="store",
            store_id=number,
            address=f"store-{number}:20160",
            tick_interval_s=TICK_S,
            heartbeat_interval_s=0.5,
            read_lease=self.read_lease,
            options=replace(options, pause_ms=0),  # Short faults should cause elections too.
            engine_options={"write_buffer_bytes": 65536} if self.small_buffers else {},
        )
        process = StoreProcess(
            f"store-{number}", number, self.loop, self.rpc, self._clock(), self._rng(),
            network=self.network, speakers=self.speakers, config=config, coordinators=self.coordinator_addresses,
        )  # fmt: skip
        process.on_step = self._stepped
        return process

    def _stepped(self, process: Process) -> None:
        """Kill the process if its disk has crashed in the middle of a write, or else check its invariants."""
        assert isinstance(process, (RootProcess, StoreProcess))
        disk = process.files if isinstance(process, RootProcess) else process.disk
        if disk.crashed:
            self.faults.down(process)
        elif isinstance(process, StoreProcess) and process.serves:
            process.node.store.check()
            process.node.store.storage.db._wal.check()

    def new_client(self) -> None:
        self.next_client += 1
        number = self.next_client
        life = Life(self.loop, f"client-{number}", FIRST_CLIENT + number)
        client = self.client_type(number, life, self.rpc, self.told, self.coordinator_addresses, self._rng())
        if self.only_ordered:
            client.run_only("ordered")
        self.clients.append(client)
        client.start()

    def kill_client(self, client: SimClient) -> None:
        self.clients.remove(client)
        self.past_clients.append(client)
        client.life.kill()
        client.killed()

    # -- the run ------------------------------------------------------------------------------------------------------
    def run(self) -> ClusterReport:
        with self.founded():
            try:
                return self._run()
            except Violation:
                raise
            except Exception as error:
                raise Violation(f"{type(error).__name__}: {error}") from error

    @contextmanager
    def founded(self) -> Iterator[None]:
        """Start the cluster and create its first regions, without clients. Tear it down when the block ends."""
        gc.disable()  # The timing of finalizers must not depend on what ran before.
        for store in self.stores if self.joins else ():
            store.config.options = replace(SMALL_PARTS, join_after_s=8 * store.config.tick_interval_s)
        with (
            self.loop.running(),
            watched_log(self.loop.problems),
            checked_commits(),
            knobs(EAGER_JOINS if self.joins else {}),
        ):
            try:
                self._found()
                for process in self.processes.values():
                    process.start()
                self.finish("the beginning", self._prepare(), PREPARE_S)
                yield
            finally:
                for process in self.processes.values():
                    process.end()
                for life in (
                    *(each.life for each in (*self.clients, *self.past_clients)),
                    self.operator_life,
                    self.judge,
                ):
                    unwind(life)
                    discard(life)
                gc.enable()

    def _run(self) -> ClusterReport:
        for _ in range(self.client_count):
            self.new_client()
        self.operator_life.spawn(self.operator.work(self.change_pause_s))
        self.loop.world_later(LOOK_S, self._look)
        self.faults.begin()
        events_max = self.loop.events + EVENTS_MAX
        self.until(self.seconds, lambda: self.loop.events > events_max)
        self.faults.heal()
        healed_at = self.told.healed_ns = self.loop.now_ns
        if not self._serves_in_time(healed_at):
            raise Violation(f"not everything is served {SERVICE_S:g} s after healing: {self.picture(healed_at)}")
        served_after = self.loop.now_ns - healed_at
        for client in list(self.clients):
            self.kill_client(client)
        self.operator_life.kill()
        self._settle()
        return self._report(served_after)

    def _serves_in_time(self, healed_at: int) -> bool:
        """Run until everything is served, for at most SERVICE_S.

        A knob can let locks expire before their heartbeats arrive, and contending transactions then keep rolling each
        other back. So locks have their usual time to live in the second half.
        """

        def serves() -> bool:
            return self.until(SERVICE_S / 2, lambda: self._served(healed_at), every_s=LOOK_S)

        if serves():
            return True
        with knobs(USUAL_LOCKS):
            return serves()

    def _found(self) -> None:
        """Create the first store by promoting an embedded directory."""
        first = self.stores[0]
        region = Region(1, peers=(Peer(101, first.node_id),))
        with nokv.open("store", files=first.files, executor=StepExecutor(inline=True), wal_retainers=("raft",)) as db:
            bootstrap.write_seed_catalog(db, region, first.node_id)
            bootstrap.init_raft_seed(db, region)
        write_mode("store", ModeRecord(SEEDED, first.node_id, 1, 101), first.files)

    async def _prepare(self) -> None:
        """Add replicas until there are three, make the first splits, and open the accounts."""
        stores, operator = self.stores, self.operator
        while not all(each.serves for each in stores):
            await asyncio.sleep(PAUSE_S)
        for target in stores[1:3]:
            await self._patiently(b"", partial(operator.add, target=target))
            await self._patiently(b"", lambda store, region: operator.promote(store, region, region.peers[-1]))
        for key in self.borders:
            await self._patiently(key, partial(operator.split, key=key))
        db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
        await db.put_many(dict.fromkeys(ACCOUNTS, b"%d" % OPENING), timeout_s=PREPARE_S)

    async def _patiently(self, key: bytes, change: Callable[[StoreProcess, Region], Awaitable[object]]) -> None:
        """Retry `change` on the region that contains `key` until it succeeds."""
        while True:
            for store, peer in self.operator.leaders():
                if peer.region.contains(key):
                    with suppress(NoKVError, RpcError):
                        await change(store, peer.region)
                        return
            await asyncio.sleep(PAUSE_S)

    def finish(self, what: str, work: Coroutine[Any, Any, None], seconds: float) -> None:
        """Run `work`, and raise Violation if it takes more than `seconds` of virtual time."""
        task = self.judge.spawn(work)
        if not self.until(seconds, task.done):
            raise Violation(f"{what} took more than {seconds:g} s: {self.picture()}")
        task.result()

    def until(self, seconds: float, done: Callable[[], bool], *, every_s: float = 0.0) -> bool:
        """Run until `done()` is true or `seconds` have passed, and return whether it became true.

        `done` is called whenever time advances, but at most once in `every_s`. Raise Violation if a problem is reported
        meanwhile.
        """
        problems, asked_ns = self.loop.problems, 0

        def ends() -> bool:
            nonlocal asked_ns
            if problems:
                return True
            if self.loop.now_ns - asked_ns < every_s * NS:
                return False
            asked_ns = self.loop.now_ns
            return done()

        found = self.loop.run_until(self.loop.now_ns + round(seconds * NS), ends)
        if problems:
            raise Violation("; ".join(problems[:3]))
        return found

    def _look(self) -> None:
        self._looks += 1
        try:
            self.checks.look(replicas=self._looks % COMPARE_EVERY == 0)
        except Violation as violation:
            self.loop.problems.append(str(violation))
        self.loop.world_later(LOOK_S, self._look)

    # -- the end ------------------------------------------------------------------------------------------------------
    def _served(self, since_ns: int) -> bool:
        """Return True if all processes run, all clients were served since `since_ns`, and all regions have leaders."""
        if not all(process.running for process in self.processes.values()):
            return False
        if not all(client.served_since(since_ns) for client in self.clients):
            return False
        leaders = {peer.region_id for _, peer in confirmed_leaders(self.stores)}
        return leaders == {peer.region_id for store in self.stores for peer in store.hosted()}

    def _settle(self) -> None:
        """Run the final checks after all writers have stopped. Reading resolves the locks of dead clients."""
        self.finish("the last look", self._last_look(), LAST_S)
        if not self.until(LAST_S, lambda: not self.checks.disagreement(self.checker.state.regions), every_s=LOOK_S):
            raise Violation(self.checks.disagreement(self.checker.state.regions))
        self.checks.look(replicas=True)
        self.checker.audit()
        self.checks.check_plans(self.checker.records)
        if problem := self.told.history.violation() or self.told.ordered.violation():
            raise Violation(problem)

    async def _last_look(self) -> None:
        await asyncio.sleep(LATE_S)
        db = connect(self.rpc, self.judge, self.coordinator_addresses, self._rng())
        found = {key: value async for key, value in db.scan(timeout_s=LAST_S)}
        self.told.check_sum("the last scan", {key: found.get(key) for key in ACCOUNTS})
        self.told.check_counters([found.get(key) for key in COUNTERS])
        for key in REGISTERS:
            call = self.told.history.begin(key, ("get",))
            self.told.history.ok(call, await db.get(key, timeout_s=LAST_S))

    def _report(self, served_after_ns: int) -> ClusterReport:
        trace = zlib.crc32(
            repr(
                (self.network.trace_hash, self.loop.events, self.loop.now_ns, sorted(self.told.done.items()))
            ).encode(),
            self.checker.trace,
        )
        self.faults.counts["lost_messages"] = self.links.lost + self.network.lost
        self.faults.counts["late_messages"] = self.links.late
        reasons = Counter(getattr(record.event, "reason", "") for record in self.checker.records)
        self.faults.counts["joins"] = reasons["both regions are being written"]
        self.faults.counts["divisions"] = reasons["the region is copied in parts"] - self.operator.splits_for_copy
        return ClusterReport(
            self.seed,
            trace,
            self.loop.events,
            dict(self.faults.counts),
            sum(self.told.done.values()),
            len(confirmed_leaders(self.stores)),
            dict(self.operator.done),
            self.checks.compared,
            served_after_ns // 1_000_000,
        )

    def picture(self, since_ns: int = 0) -> str:
        out = [f"the log is at {self.checker.state.last.revision}"]
        out += [f"{each.name} is {'up' if each.running else 'not up'}" for each in self.processes.values()]
        leaders = [(store.name, peer.region, peer.term) for store, peer in confirmed_leaders(self.stores)]
        out += [f"{name} leads {region} in term {term}" for name, region, term in leaders]
        led = {region.region_id for _, region, _ in leaders}
        for store in self.stores:
            for peer in store.hosted():
                if peer.region_id not in led:
                    out.append(
                        f"{store.name} has {peer.region}, term {peer.raw.state.term}, {peer.raw.state.role.name}"
                    )
            if store.node is not None and store.node.ready.is_set():
                out += store.node.link.problems()
        for client in self.clients:
            out.append(f"client {client.number}: {client.picture(since_ns)}")
        return "\n  ".join([*out, f"refused: {dict(self.told.refused)}", f"changes: {dict(self.operator.refused)}"])
