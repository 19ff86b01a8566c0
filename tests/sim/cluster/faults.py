"""The faults of a simulated cluster. The seed decides which kinds a schedule has and when they occur."""

import asyncio
import errno
import random
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING

from nokv.cluster.raftstore.replica.timestamp_gate import OraclePort
from tests.sim.cluster.node import StoreProcess
from tests.sim.control.node import Process, RootProcess
from tests.support.fakes.files import CrashMode

if TYPE_CHECKING:
    from tests.sim.cluster.world import ClusterSim

POWER: tuple[CrashMode, ...] = ("keep", "drop", "names", "torn", "random", "random")
TIME_FAULTS = ("control_plane", "crash_leader", "cut_from_stores", "jump_clock", "pause_store", "slow_network")


class _LateOracle:
    def __init__(self, oracle: OraclePort, rng: random.Random) -> None:
        self._oracle = oracle
        self._rng = rng

    async def write_timestamp(self, timeout_s: float) -> tuple[int, int]:
        answer = await self._oracle.write_timestamp(timeout_s)
        await asyncio.sleep(self._rng.choice((0.0, 0.0, 0.06)))
        return answer


class Faults:
    def __init__(self, sim: ClusterSim) -> None:
        self.sim = sim
        self.random = random.Random(sim.random.getrandbits(64))
        self.counts: Counter[str] = Counter()
        self.healing = False
        draw = self.random
        self.kinds = [kind for kind in self._table() if draw.random() < 0.5] or ["crash_store"]
        if sim.only_ordered:
            self.kinds = ["cut_from_coordinators", draw.choice(TIME_FAULTS)]
        self.gap_s = draw.choice((0.3, 0.6, 1.2))
        self.loss = draw.choice((0.0, 0.0, 0.01, 0.05))
        self.duplication = draw.choice((0.0, 0.0, 0.1))
        self.delay_s = draw.choice(((0.0002, 0.001), (0.0005, 0.005), (0.001, 0.02)))
        if sim.only_ordered:
            self.loss, self.gap_s = 0.0, 1.2

    def _table(self) -> dict[str, Callable[[], None]]:
        return {
            "crash_store": self._crash_store,
            "crash_leader": self._crash_leader,
            "crash_in_write": self._crash_in_write,
            "power_loss": self._power_loss,
            "stop_store": self._stop_store,
            "pause_store": self._pause_store,
            "failing_sync": self._failing_sync,
            "full_disk": self._full_disk,
            "jump_clock": self._jump_clock,
            "cut_one": self._cut_one,
            "cut_from_stores": self._cut_from_stores,
            "cut_half": self._cut_half,
            "cut_one_way": self._cut_one_way,
            "slow_network": self._slow_network,
            "kill_client": self._kill_client,
            "pause_client": self._pause_client,
            "control_plane": self._control_plane,
            "cut_from_coordinators": self._cut_from_coordinators,
            "slow_disk": self._slow_disk,
        }

    def begin(self) -> None:
        self._carry(self.loss, self.duplication, self.delay_s)
        self.sim.loop.world_later(self._between(0.1, 0.8), self._next)
        if self.sim.only_ordered:
            self._let_clients_overtake()

    def _let_clients_overtake(self) -> None:
        """Make replication and the timestamps of writes slower than clients, so that reads meet writes in flight."""
        self.sim.links.delay_s, self.sim.network.delay_s = (0.0001, 0.0005), (0.0005, 0.015)
        for store in self.sim.stores:
            assert store.node is not None and store.node.store.timestamps.gate is not None
            gate = store.node.store.timestamps.gate
            gate._oracle = _LateOracle(gate._oracle, self.random)

    def _next(self) -> None:
        if not self.healing:
            self._table()[self.random.choice(self.kinds)]()
            self.sim.loop.world_later(self._between(0.2, 1.8) * self.gap_s, self._next)

    def _between(self, low: float, high: float) -> float:
        return self.random.uniform(low, high)

    def _count(self, kind: str) -> None:
        self.counts[kind] += 1
        self.sim.checker.note(self.sim.loop.now_ns, kind)

    def _carry(self, loss: float, duplication: float, delay_s: tuple[float, float]) -> None:
        for network in (self.sim.links, self.sim.network):
            network.loss, network.duplication, network.delay_s = loss, duplication, delay_s

    def heal(self) -> None:
        """End all faults, and start every process that is down."""
        self.healing = True
        self.sim.links.blocked.clear()
        self._carry(0.0, 0.0, (0.0005, 0.002))
        for process in self.sim.processes.values():
            if isinstance(process, StoreProcess):
                process.disk.crash_at = None
                process.files.heal()
                process.files.sync_s = process.files.next_sync_s = 0.0
                if process.files.struck:  # It may have become read-only, so restart it as an operator would.
                    self.down(process)
            elif isinstance(process, RootProcess):
                process.files.crash_at = None
            if process.life is not None:
                process.life.resume()
            elif not process.up:
                process.start()
        for client in self.sim.clients:
            client.life.resume()

    # -- processes ----------------------------------------------------------------------------------------------------
    def down(self, process: Process, seconds: float | None = None) -> None:
        """Kill `process`, and restart it after a while."""
        process.kill()
        self.expect_back(process, seconds)

    def expect_back(self, process: Process, seconds: float | None = None) -> None:
        pause_s = 0.01 if self.healing else self._between(0.05, 1.5) if seconds is None else seconds
        self.sim.loop.world_later(pause_s, self._back, process)

    def _back(self, process: Process) -> None:
        if process.stopping and process.up:
            self.expect_back(process, 0.1)
        elif not process.up:
            process.start()

    def _crash(self, store: StoreProcess, mode: CrashMode) -> None:
        if store.up:
            store.crash_mode = mode
            self.down(store)

    def _store(self) -> StoreProcess:
        return self.random.choice(self.sim.stores)

    def _leader(self) -> StoreProcess:
        leaders = [store for store in self.sim.stores if any(peer.is_leader for peer in store.hosted())]
        return self.random.choice(leaders or self.sim.stores)

    def _crash_store(self) -> None:
        self._count("crash_store")
        self._crash(self._store(), self.random.choice(("process", *POWER)))

    def _crash_leader(self) -> None:
        self._count("crash_leader")
        self._crash(self._leader(), self.random.choice(("process", *POWER)))

    def _crash_in_write(self) -> None:
        """Crash a store in the middle of one of its next disk operations."""
        store = self._store()
        if store.up and store.disk.crash_at is None:
            self._count("crash_in_write")
            store.crash_mode = self.random.choice(("process", "drop", "torn", "random"))
            store.disk.crash_at = store.disk.operation_count + 1 + self.random.randrange(30)

    def _power_loss(self) -> None:
        """Cut the power of all stores at once."""
        self._count("power_loss")
        mode = self.random.choice(POWER)
        for store in self.sim.stores:
            self._crash(store, mode)

    def _stop_store(self) -> None:
        """Shut a store down cleanly, as for an upgrade."""
        store = self._store()
        if store.running:
            self._count("stop_store")
            store.stop()
            self.expect_back(store, self._between(2.0, 3.0))

    def _pause(self, kind: str, process: Process, seconds: float) -> None:
        life = process.life
        if life is not None and not life.paused:
            self._count(kind)
            life.pause()
            self.sim.loop.world_later(seconds, life.resume)

    def _pause_store(self) -> None:
        self._pause("pause_store", self.random.choice((self._store(), self._leader())), self._between(0.05, 3.0))

    # -- disks --------------------------------------------------------------------------------------------------------
    def _failing_sync(self) -> None:
        """Make one sync fail. The store must not continue as if it had succeeded."""
        store = self._store()
        if store.serves:
            self._count("failing_sync")
            store.files.fail("sync", at=1 + self.random.randrange(4))

    def _slow_disk(self) -> None:
        """Slow the syncs of one store or of all, until a restart. One sync may take so long that the disk hangs."""
        self._count("slow_disk")
        for store in self.random.choice(([self._leader()], self.sim.stores)):
            store.files.sync_s = self.random.choice((0.006, 0.01, 0.03, 0.2))
        self._leader().files.next_sync_s = self.random.choice((0.0, 0.0, self._between(0.1, 2.0)))

    def _full_disk(self) -> None:
        store = self._store()
        if store.serves:
            self._count("full_disk")
            for kind in ("write", "create", "open_log"):
                store.files.fail(kind, error=errno.ENOSPC, times=None)
            self.sim.loop.world_later(self._between(0.1, 1.5), store.files.heal)

    # -- clocks and the network ---------------------------------------------------------------------------------------
    def _jump_clock(self) -> None:
        self._count("jump_clock")
        process = self.random.choice(list(self.sim.processes.values()))
        process.clock.jump_ms(self.random.choice((-60_000, -3_000, -50, 50, 3_000, 60_000)))

    def _everybody(self) -> list[int]:
        return [*self.sim.processes, *(client.life.node_id for client in self.sim.clients)]

    def _cut(self, kind: str, pairs: list[tuple[int, int]], at_least_s: float = 0.2) -> None:
        self._count(kind)
        self.sim.links.blocked.update(pairs)
        self.sim.loop.world_later(self._between(at_least_s, 3.0), self.sim.links.blocked.difference_update, pairs)

    def _cut_one(self) -> None:
        one = self.random.choice((self._store(), self._leader())).node_id
        self._cut("cut_one", [pair for other in self._everybody() for pair in ((one, other), (other, one))])

    def _cut_from_stores(self) -> None:
        """Isolate a leader from the other stores while clients can still reach it.

        The leader is usually paused too, so that it cannot tell how long ago it heard from its followers.
        """
        leader = self._leader()
        one = leader.node_id
        if self.random.random() < 0.7:
            self._pause("pause_store", leader, self._between(0.7, 1.5))
        others = [store.node_id for store in self.sim.stores if store.node_id != one]
        self._cut("cut_from_stores", [pair for other in others for pair in ((one, other), (other, one))])

    def _cut_from_coordinators(self) -> None:
        """Cut stores off from the coordinators. They then write without timestamps, while clients still get them."""
        stores = self.random.choice((self.sim.stores, [self._leader()]))
        pairs = [(store.node_id, other.node_id) for store in stores for other in self.sim.coordinators]
        self._cut("cut_from_coordinators", pairs + [(b, a) for a, b in pairs], at_least_s=1.2)

    def _cut_half(self) -> None:
        everybody = self._everybody()
        side = {number for number in everybody if self.random.random() < 0.5}
        self._cut("cut_half", [(a, b) for a in everybody for b in everybody if (a in side) != (b in side)])

    def _cut_one_way(self) -> None:
        one = self.random.choice((self._store(), self._leader())).node_id
        others = self.random.sample(self._everybody(), self.random.randrange(1, 6))
        inward = self.random.random() < 0.5
        self._cut("cut_one_way", [(other, one) if inward else (one, other) for other in others])

    def _slow_network(self) -> None:
        self._count("slow_network")
        self._carry(self.loss, self.duplication, (0.01, self._between(0.05, 0.3)))
        self.sim.loop.world_later(self._between(0.2, 1.5), self._usual_network)

    def _usual_network(self) -> None:
        if not self.healing:
            self._carry(self.loss, self.duplication, self.delay_s)

    # -- clients, and the control plane -------------------------------------------------------------------------------
    def _kill_client(self) -> None:
        self._count("kill_client")
        self.sim.kill_client(self.random.choice(self.sim.clients))
        self.sim.new_client()

    def _pause_client(self) -> None:
        """Pause a client. Its locks remain, and other clients may conclude that it has died."""
        life = self.random.choice(self.sim.clients).life
        if not life.paused:
            self._count("pause_client")
            life.pause()
            self.sim.loop.world_later(self._between(0.1, 4.0), life.resume)

    def _control_plane(self) -> None:
        """Pause or crash a coordinator or a meta-root. Stores and clients continue without it."""
        process = self.random.choice((*self.sim.coordinators, *self.sim.roots))
        if self.random.random() < 0.5:
            self._pause("pause_control", process, self._between(0.1, 3.0))
        elif process.up:
            self._count("crash_control")
            if isinstance(process, RootProcess):
                process.crash_mode = self.random.choice(("process", *POWER))
            self.down(process, self._between(0.05, 1.5))
