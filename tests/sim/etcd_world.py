"""Runs real etcd members in virtual time, with a network that loses and duplicates messages and disks that crash.

Each seed gives one schedule. Every run checks the history of the keys, the watches and the leases.

    python -m tests.sim.etcd_world FIRST_SEED COUNT
"""

import asyncio
import random
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import aclosing, suppress
from typing import Any

from nokv.cluster.multiraft.wire import GroupMessage, encode_messages
from nokv.cluster.raft.types import MessageType
from nokv.engine.db import _open_databases
from nokv.gateways.etcd.calls import Caller
from nokv.gateways.etcd.server import EtcdConfig, EtcdServer
from nokv.pb import etcd_pb2 as pb
from nokv.rpc.etcd import METHODS
from nokv.rpc.http2.status import RpcError, StatusCode
from tests.sim.control.disks import copied, is_outdated
from tests.sim.control.host import Life, SimClock, VirtualLoop, discard, unwind
from tests.sim.control.node import Process
from tests.sim.control.transport import Links, RaftPort, RpcNetwork, WorldScheduler
from tests.sim.control.world import watched_log
from tests.sim.etcd_leases import LeaseHolders
from tests.support.etcd_history import Workload
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CRASH_MODES, CrashFiles, CrashPoint
from tests.support.fakes.network import SimEndpoint, SimNetwork

ANONYMOUS = Caller()
_GUARD = {"key": b"k", "range_end": b"l", "target": "VERSION", "result": "GREATER", "version": -1}
SLOW_WRITE = pb.TxnRequest(compare=[_GUARD] * 4, success=[{"request_delete_range": {"key": b"absent"}}])
"""A write that changes nothing, and takes five slices to apply if `apply_slice_cost` is 1."""


class SlowLinks(SimNetwork):
    """A network on which entries and snapshots for some members are late, while heartbeats and votes are not."""

    def __init__(self, loop: VirtualLoop, seed: int) -> None:
        super().__init__(WorldScheduler(loop), seed=seed)
        self._now = loop.time
        self._lagging_until: dict[int, float] = {}

    def lag(self, node_id: int, seconds: float) -> None:
        self._lagging_until[node_id] = self._now() + seconds

    def _lag_s(self, node_id: int) -> float:
        return max(0.0, self._lagging_until.get(node_id, 0.0) - self._now())

    def carry(self, sender: SimEndpoint, node_id: int, messages: list[GroupMessage]) -> None:
        lag_s = self._lag_s(node_id)
        if lag_s and (late := [pair for pair in messages if pair[1].type is MessageType.APP]):
            self._loop.call_later(lag_s, self._deliver, sender, node_id, encode_messages(late))
            messages = [pair for pair in messages if pair[1].type is not MessageType.APP]
        if messages:
            super().carry(sender, node_id, messages)

    def _deliver_snapshot(self, sender: SimEndpoint, node_id: int, *snapshot: Any) -> None:
        self._loop.call_later(self._lag_s(node_id), super()._deliver_snapshot, sender, node_id, *snapshot)


class MemberProcess(Process):
    server: EtcdServer

    def __init__(self, world: EtcdWorld, config: EtcdConfig, machine_id: int) -> None:
        rng = random.Random(world.rng.getrandbits(64))
        super().__init__(f"member-{machine_id}", machine_id, world.loop, world.rpc, SimClock(world.loop), rng)
        self.world = world
        self.config = config
        self.files = CrashFiles(seed=rng.getrandbits(32))
        self.dead_disks: list[CrashFiles] = []
        self.crash_mode: Any = "process"
        self.refusal: BaseException | None = None
        self.servers: list[EtcdServer] = []  # the destructors of dead ones must not run
        self.on_step = lambda _: self.look()
        self.slice_s = 0.0
        """How long an event-loop iteration takes while entries wait to be applied."""
        self.frozen = False
        self._working = False

    async def _start(self, life: Life) -> None:
        ports = self.ports(
            life,
            files=self.files,
            executor=StepExecutor(inline=True),
            transport=lambda node_id, _: RaftPort(self.world.network, life, node_id),
            on_fatal=lambda error: self.files.crashed or self.world.failures.append(error),
        )
        self.server = EtcdServer(self.config, ports=ports, serves_clients=False)
        self.servers.append(self.server)
        self.refusal = None
        await self.server.start()
        self.starting = False

    async def _shut_down(self) -> None:
        await self.server.stop()

    def look(self) -> None:
        if self.running and not self.files.crashed:
            self.server.node.directory.db._wal.check()
        if self.files.crashed:
            self.kill()
        elif self.running and self.server.refusal is not None:
            self.refusal = self.server.refusal
            self.kill()
        elif self.slice_s and self.running and self.server.node.applying and not self._working:
            self._working = True
            self.loop.call_soon(self._work, self.life)  # after the callbacks of this iteration

    def _work(self, life: Life) -> None:
        def end() -> None:
            self._working = False
            if not self.frozen:
                life.resume()

        life.pause()
        self.loop.world_later(self.slice_s, end)

    def died(self) -> None:
        with suppress(KeyError):  # it died before it had a network
            self.world.network.kill(self.node_id)
        self.files.kill()
        self.dead_disks.append(self.files)
        self.files = self.files.crash_clone(self.crash_mode, seed=self.rng.getrandbits(32))

    def end(self) -> None:
        self.kill()
        for life in self.past:
            unwind(life)
        super().end()
        for db in [db for db in _open_databases if db._files in self.dead_disks]:
            _open_databases.discard(db)  # its disk is gone, so it must not be closed at exit
            with suppress(CrashPoint):
                db.close()


class EtcdWorld:
    """A simulated etcd cluster. `options` are fields of each member's EtcdConfig."""

    def __init__(self, seed: int = 0, size: int = 3, **options: Any) -> None:
        self.rng = random.Random(seed)
        self.loop = VirtualLoop()
        self.links = Links(self.loop, random.Random(seed))
        self.network = SlowLinks(self.loop, seed)
        self.network._blocked = self.links.blocked
        self.rpc = RpcNetwork(self.links, lambda *_: None)
        self.options = {"engine_options": {"write_buffer_bytes": 256 << 10, "wal_segment_bytes": 64 << 10}, **options}
        self.options.setdefault("bcrypt_cost", 4)
        self.failures: list[BaseException] = []
        self.timeout_s = 10.0
        self.ids = list(range(1, size + 1))
        self.members: dict[int, MemberProcess] = {}
        for node_id in self.ids:
            self.machine(node_id, node_id)

    def machine(self, machine_id: int, node_id: int, **options: Any) -> MemberProcess:
        peers = {i: f"m{i}:2379" for i in self.ids} | {node_id: f"m{machine_id}:2379"}
        config = EtcdConfig(node_id, peers[node_id], "data", peers, **self.options, **options)
        self.members[machine_id] = MemberProcess(self, config, machine_id)
        return self.members[machine_id]

    def run(self, scenario: Callable[[EtcdWorld], Coroutine[Any, Any, Any]]) -> Any:
        loop, life = self.loop, Life(self.loop, "clients", 0)
        with loop.running(), watched_log(loop.problems):
            try:
                task = life.spawn(scenario(self))
                while not (task.done() or self.failures or loop.problems):
                    assert loop.time() < 3600, "the scenario does not end"
                    with suppress(CrashPoint):  # raised by a disk that was receiving a snapshot
                        loop.run_until(loop.now_ns + 10**8)
                if self.failures:
                    raise self.failures[0]
                assert not loop.problems, loop.problems
                return task.result()
            finally:
                for member in self.members.values():
                    member.end()
                unwind(life)
                discard(life)

    # -- what scenarios use -------------------------------------------------------------------------------------------
    async def until(self, condition: Callable[[], object], timeout_s: float = 60) -> None:
        deadline = self.loop.time() + timeout_s
        while not condition():
            assert self.loop.time() < deadline, {
                i: (one.server.waits_for(), one.server.node.machine.applied) if one.running else one.refusal
                for i, one in self.members.items()
            }
            await asyncio.sleep(0.02)

    def is_whole(self) -> bool:
        members = [self.members[i] for i in self.ids]
        if not all(one.running and not one.server.waits_for() for one in members):
            return False
        peers = {one.server.node.raft.id for one in members}
        return all(set(one.server.node.machine.applied.membership.voters) == peers for one in members)

    async def whole(self) -> None:
        """Start the members that are down, and wait until all of them vote."""
        for node_id in self.ids:
            self.members[node_id].start()
        await self.until(self.is_whole)

    def leader(self) -> int:
        """Return the leader of the newest term. A frozen member may still take itself for the leader."""
        leaders = [i for i in self.ids if self.members[i].running and self.members[i].server.node.leads]
        return max(leaders, key=lambda i: self.members[i].server.node.raft.status().term, default=self.ids[0])

    async def backlog(self, node_id: int, seconds: float) -> None:
        """Send SLOW_WRITE faster than the members apply it, so that they are busy for up to `seconds`."""
        members, calls = list(self.members.values()), []
        for member in members:
            member.slice_s = 0.03
        for _ in range(round(seconds / 0.15)):
            calls.append(asyncio.ensure_future(self.call(node_id, "Txn", SLOW_WRITE)))
            await asyncio.sleep(0.03)
        await asyncio.gather(*calls, return_exceptions=True)
        await self.until(lambda: not any(one.running and one.server.node.applying for one in members))
        for member in members:
            member.slice_s = 0.0

    def isolate(self, node_id: int) -> None:
        self.network.partition([node_id], set(self.members) - {node_id})

    async def _inside(self, node_id: int, work: Callable[[Any], Awaitable[Any]], timeout_s: float | None) -> Any:
        member = self.members[node_id]
        if not member.running:
            raise RpcError(StatusCode.UNAVAILABLE, "connection refused")
        task = member.life.spawn(work(member.server.services))
        try:
            await asyncio.wait([task], timeout=timeout_s)
        finally:
            task.cancel()
        if not task.done() or isinstance(task.exception(), CrashPoint):
            raise RpcError(StatusCode.DEADLINE_EXCEEDED)
        return task.result()

    async def call(
        self, node_id: int, method: str, request: Any = None, caller: Caller = ANONYMOUS, **fields: Any
    ) -> Any:
        found = METHODS[method]
        data = (request or found.request(**fields)).SerializeToString()
        answer = await self._inside(node_id, lambda services: services.call(found.path, data, caller), self.timeout_s)
        return found.response.FromString(answer)

    async def watch(
        self,
        node_id: int,
        requests: Any,
        take: Callable[[Any], None],
        method: str = "Watch",
        caller: Caller = ANONYMOUS,
    ) -> None:
        async def stream(services: Any) -> None:
            encoded = (request.SerializeToString() async for request in requests)
            async with aclosing(services.streams[METHODS[method].path](encoded, caller)) as responses:
                async for data in responses:
                    take(METHODS[method].response.FromString(data))

        await self._inside(node_id, stream, None)


class Faults:
    """Injects faults, each of which affects one member for a while. Several can run at the same time."""

    KINDS = ("crash", "crash_in_write", "power_cut", "stop", "pause", "isolate", "cut_one_way", "jump", "move", "disk")
    DELAYS = ("lag", "slow_successor", "backlog")

    def __init__(self, world: EtcdWorld, workload: Workload) -> None:
        self.world, self.rng, self.workload = world, world.rng, workload
        self.backups: dict[int, CrashFiles] = {}

    async def run(self) -> None:
        world, rng = self.world, self.rng
        while self.workload.running:
            kind, member = rng.choice(self.KINDS), world.members[rng.choice([world.leader(), rng.choice(world.ids)])]
            if member.running:
                self.workload.seen[kind] += 1
                member.crash_mode = rng.choice(CRASH_MODES)
                getattr(self, kind)(member)
            await asyncio.sleep(rng.uniform(0.1, 2.0))
            self.heal()
            await asyncio.sleep(rng.uniform(0.0, 2.5))

    async def delay(self, after_s: float) -> None:
        """Inject one of DELAYS, and return when it is over."""
        await asyncio.sleep(after_s)
        kind = self.rng.choice(self.DELAYS)
        self.workload.seen[kind] += 1
        await getattr(self, kind)(self.rng.uniform(2.5, 6.0))

    def heal(self) -> None:
        self.world.network.heal()
        for member in self.world.members.values():
            if member.refusal is not None:
                raise member.refusal
            member.start()
            member.frozen = False
            member.life.resume()

    def crash(self, member: MemberProcess) -> None:
        self.backups[member.node_id] = copied(member.files, self.rng.getrandbits(32))
        member.kill()

    def crash_in_write(self, member: MemberProcess) -> None:
        member.files.crash_at = len(member.files.operations) + self.rng.randrange(60)

    def power_cut(self, member: MemberProcess) -> None:
        for each in self.world.members.values():
            each.crash_mode = member.crash_mode
            each.kill()

    def stop(self, member: MemberProcess) -> None:
        member.stop()

    def pause(self, member: MemberProcess) -> None:
        member.frozen = True
        member.life.pause()

    async def lag(self, seconds: float) -> None:
        for node_id in self.rng.sample(self.world.ids, self.rng.randint(1, len(self.world.ids))):
            self.world.network.lag(node_id, seconds)
        await asyncio.sleep(seconds)

    async def slow_successor(self, seconds: float) -> None:
        """Kill the leader while the others catch up slowly, so that the next leader can commit nothing for a while."""
        for node_id in self.world.ids:
            self.world.network.lag(node_id, seconds)
        self.world.members[self.world.leader()].kill()
        await asyncio.sleep(seconds)
        self.heal()

    async def backlog(self, seconds: float) -> None:
        await self.world.backlog(self.rng.choice(self.world.ids), seconds)

    def isolate(self, member: MemberProcess) -> None:
        self.world.isolate(member.node_id)

    def cut_one_way(self, member: MemberProcess) -> None:
        self.world.network.block(member.node_id, self.rng.choice(self.world.ids))

    def jump(self, member: MemberProcess) -> None:
        member.clock.jump_ms(self.rng.choice([-60_000, 60_000]))

    def move(self, member: MemberProcess) -> None:
        request = pb.MoveLeaderRequest(targetID=self.rng.choice(self.world.ids)).SerializeToString()
        member.life.call_soon(member.server.services.unary[METHODS["MoveLeader"].path], request, ANONYMOUS, id)

    def disk(self, member: MemberProcess) -> None:
        """Replace the member's disk with an empty one or with a copy that the others know to be old."""
        if len(self.world.ids) > 1 and self.world.is_whole():
            member.kill()
            backup = self.backups.pop(member.node_id, None)
            others = [other.files for other in self.world.members.values() if other is not member]
            if backup is None or not is_outdated(backup, member.config.workdir, member.node_id, others):
                backup = CrashFiles(seed=self.rng.getrandbits(32))
            member.files = backup
            member.files.crash_at = self.rng.choice([None, self.rng.randrange(200)])


def simulate(seed: int, seconds: float = 12.0) -> Counter[str]:
    rng = random.Random(seed)

    async def scenario(world: EtcdWorld) -> Counter[str]:
        await world.whole()
        world.timeout_s = rng.choice([0.3, 2.0])
        world.network.loss, world.network.duplication = rng.choice([0, 0.02, 0.1]), rng.choice([0, 0.2])
        world.network.delay_s = (0.0005, rng.choice([0.002, 0.03]))
        # Some runs are calmer, because only under a leader that lasts does a lease get into every state.
        streams = rng.choice([0, 1, 2, 2])
        workload = Workload(world, seed, pause_s=0.04 if streams == 2 else 0.25)
        holders = LeaseHolders(world, workload, seed)
        faults = Faults(world, workload)
        injectors = [faults.run() for _ in range(streams)]
        injectors.append(faults.delay(rng.uniform(0.0, seconds - 2)))
        world.loop.call_later(seconds, setattr, workload, "running", False)
        await asyncio.gather(workload.run(), holders.run(), *injectors)
        world.network.loss = 0
        for member in world.members.values():
            member.files.crash_at = None
        await world.until(lambda: faults.heal() or world.is_whole())
        await workload.check()
        await holders.check()
        nodes = [server.node for one in world.members.values() for server in one.servers if hasattr(server, "node")]
        return workload.seen + Counter(snapshots=sum(node.host.loop.snapshots_installed for node in nodes))

    try:
        size, log_bytes_max = rng.choice([1, 3, 3, 3, 5]), rng.choice([3000, 3000, 1 << 20])
        return EtcdWorld(seed, size, log_bytes_max=log_bytes_max, apply_slice_cost=1 if seed % 2 else 1000).run(
            scenario
        )
    except Exception as error:
        error.add_note(f"again: python -m tests.sim.etcd_world {seed} 1")
        raise


if __name__ == "__main__":
    first, number = map(int, sys.argv[1:])
    print(dict(sum(map(simulate, range(first, first + number)), Counter())))
