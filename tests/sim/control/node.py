"""The restartable processes of a simulated control plane, which run real servers over simulated ports."""

import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from nokv.cluster.coordinator.node import CoordinatorNode
from nokv.cluster.coordinator.server import CoordinatorConfig, CoordinatorServer
from nokv.cluster.metaroot.events import RootRecord
from nokv.cluster.metaroot.machine import AppliedBatch, RootMachine
from nokv.cluster.metaroot.server import ROOT_GROUP_ID, RootConfig, RootServer, ServerPorts
from nokv.engine.db import DB, _open_databases
from tests.sim.control.checker import Checker
from tests.sim.control.host import Life, SimClock, VirtualLoop, discard
from tests.sim.control.transport import RaftPort, RpcNetwork
from tests.sim.values import Violation
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles, CrashMode
from tests.support.fakes.network import SimNetwork


class _WatchedMachine(RootMachine):
    """Tells the checker what was applied."""

    __slots__ = ("_checker", "_who")

    def __init__(self, machine: RootMachine, checker: Checker, who: str) -> None:
        super().__init__()
        self.state, self.records = machine.state, machine.records
        self.applied_index, self.applied_term = machine.applied_index, machine.applied_term
        self._checker = checker
        self._who = who

    def news(self) -> list[RootRecord]:
        """Return the records that it has applied and the checker has not seen yet."""
        return [record for record in self.records if record.token.revision > len(self._checker.records)]

    def apply_entry(self, term: int, index: int, data: bytes) -> AppliedBatch | None:
        outcome = super().apply_entry(term, index, data)
        if outcome is not None and outcome.records:
            self._checker.applied(self._who, outcome.records, self.state)
        return outcome


def abandon(db: DB) -> None:
    """Free the database of a dead process. Its disk is gone, so it must not be closed, now or at exit."""
    db.__del__()
    _open_databases.discard(db)


class Process:
    """The common part of meta-roots and coordinators. `life` is None while it is down."""

    def __init__(
        self, name: str, node_id: int, loop: VirtualLoop, rpc: RpcNetwork, clock: SimClock, rng: random.Random
    ) -> None:
        self.name = name
        self.node_id = node_id
        self.loop = loop
        self.rpc = rpc
        self.clock = clock
        self.rng = rng
        self.life: Life | None = None
        self.lives = 0
        self.past: list[Life] = []
        self.starting = False
        self.stopping = False
        self.on_step: Callable[[Process], None] = lambda process: None

    @property
    def up(self) -> bool:
        return self.life is not None

    @property
    def running(self) -> bool:
        return self.life is not None and not self.starting and not self.stopping

    def start(self) -> None:
        if self.life is not None:
            return
        self.lives += 1
        life = self.life = Life(self.loop, f"{self.name}.{self.lives}", self.node_id)
        life.on_step = lambda: self.on_step(self)
        self.starting, self.stopping = True, False
        life.spawn(self._guard(self._start, life))

    def kill(self) -> None:
        life = self.life
        if life is None:
            return
        self.life = None
        life.kill()
        self.past.append(life)
        self.rpc.dead(life)
        self.died()

    def stop(self) -> None:
        """Shut down cleanly, as on SIGTERM."""
        if self.life is not None and self.running:
            self.stopping = True
            self.life.spawn(self._guard(self._stop, self.life))

    async def _guard(self, work: Callable[[Life], Awaitable[None]], life: Life) -> None:
        try:
            await work(life)
        except Exception as error:
            self.loop.problems.append(f"{work.__name__} of {life.name}: {type(error).__name__}: {error}")

    async def _start(self, life: Life) -> None:
        raise NotImplementedError

    async def _shut_down(self) -> None:
        raise NotImplementedError

    async def _stop(self, life: Life) -> None:
        await self._shut_down()
        # The kill must run outside the life that it ends.
        self.loop.world_later(0.0, lambda: self.kill() if self.life is life else None)

    def died(self) -> None:
        """Clean up after the process has died. Subclasses override this."""

    def end(self) -> None:
        """Release everything at the end of the run."""
        self.kill()
        for life in self.past:
            discard(life)
        self.past.clear()

    def ports(self, life: Life, **more: Any) -> ServerPorts:
        server: Any = partial(self.rpc.server, life)  # mimics the part of grpc.aio that the product uses
        dial: Any = partial(self.rpc.channel, life)
        rng = random.Random(self.rng.getrandbits(64))
        ports = ServerPorts(clock=self.clock, rng=rng, server=server, dial=dial, **more)

        def guarded() -> Any:
            made = server()
            made.cluster = ports.cluster
            return made

        ports.server = guarded
        return ports


class RootProcess(Process):
    """A meta-root process. `files` is the machine's disk, which outlives the process."""

    def __init__(
        self,
        *arguments: Any,
        network: SimNetwork,
        checker: Checker,
        config: RootConfig,
    ) -> None:
        super().__init__(*arguments)
        self.network = network
        self.checker = checker
        self.config = config
        self.files = CrashFiles(seed=self.rng.getrandbits(32))
        self.server: RootServer | None = None
        self.dead_servers: list[RootServer] = []
        self.crash_mode: CrashMode = "process"
        self.fatal: BaseException | None = None
        self.backup: CrashFiles | None = None

    async def _start(self, life: Life) -> None:
        ports = self.ports(
            life,
            files=self.files,
            executor=StepExecutor(inline=True),
            transport=lambda node_id, resolve: RaftPort(self.network, life, node_id),
            on_fatal=self._on_fatal,
        )
        server = self.server = RootServer(self.config, ports=ports)
        await server.start()
        assert server.node is not None
        machine = server.node.machine = _WatchedMachine(server.node.machine, self.checker, life.name)
        # It may have been the first to apply an entry, before the checker observed it.
        self.checker.applied(f"{life.name} as it starts", machine.news(), machine.state)
        self.checker.is_fold(f"{life.name} as it starts", server.node.machine.state)
        self.starting = False

    async def _shut_down(self) -> None:
        assert self.server is not None
        await self.server.stop()

    def _on_fatal(self, error: BaseException) -> None:
        if not self.files.crashed:
            raise Violation(f"{self.name} stops itself: {error}") from error

    def died(self) -> None:
        self.network.kill(self.node_id)
        self.files.kill()
        if self.server is not None:
            self.dead_servers.append(self.server)  # its destructors must not run now
            self.server = None
        self.files = self.files.crash_clone(self.crash_mode, seed=self.rng.getrandbits(32))
        self.crash_mode = "process"

    def end(self) -> None:
        super().end()
        for server in self.dead_servers:
            if server._db is not None:
                abandon(server._db)
        self.dead_servers.clear()

    @property
    def whole(self) -> bool:
        """True if the member takes part in a group of three voters."""
        node = self.server.node if self.running and self.server is not None else None
        return node is not None and node.group is not None and len(node.voters) == 3 and not node.joint

    @property
    def leads(self) -> bool:
        return self.running and self.server is not None and self.server.node is not None and self.server.node.leads

    def transfer_leader(self, node_id: int) -> None:
        def ask() -> None:
            if self.leads:
                assert self.server is not None and self.server._host is not None
                self.server._host.transfer_leader(ROOT_GROUP_ID, node_id)

        assert self.life is not None
        self.life.call_soon(ask)


class CoordinatorProcess(Process):
    def __init__(self, *arguments: Any, config: CoordinatorConfig) -> None:
        super().__init__(*arguments)
        self.config = config
        self.server: CoordinatorServer | None = None
        self.served = 0  # the newest revision that this life has shown

    @property
    def node(self) -> CoordinatorNode | None:
        return self.server.node if self.server is not None else None

    async def _start(self, life: Life) -> None:
        self.served = 0
        server = self.server = CoordinatorServer(self.config, ports=self.ports(life))
        await server.start()
        self.starting = False

    async def _shut_down(self) -> None:
        assert self.server is not None
        await self.server.stop()

    def died(self) -> None:
        self.server = None

    def check(self) -> None:
        """The view never goes back within one life."""
        node = self.node
        if node is None or node.view is None:
            return
        if node.failure is not None:
            raise Violation(f"{self.name}: {node.failure}")
        served = node.view.served.revision
        if served < self.served:
            raise Violation(f"the view of {self.name} went back from revision {self.served} to {served}")
        self.served = served
        self.check_operations()

    def check_operations(self) -> None:
        """Raise Violation if the scheduler has broken one of its invariants."""
        if (node := self.node) is not None:
            try:
                node.scheduler.check()
            except AssertionError as error:
                raise Violation(f"the operations of {self.name} break an invariant: {error}") from error

    def serving(self) -> int:
        """Return the era that this process would serve now, even if it is paused."""
        node = self.node
        return node.lease.serving(self.clock.monotonic_ns()) if node is not None else 0
