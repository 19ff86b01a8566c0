"""The machines and folders of a simulated site, behind the ports through which the procedures use the real ones.

A machine runs the real servers. Like the systemd unit, it restarts those that end, records what its coordinator learns
about the cluster, and switches itself off once it has left.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import nokv
from nokv.admin.core.admin import Admin
from nokv.cluster.coordinator.follower import CatchUp
from nokv.cluster.coordinator.server import CoordinatorConfig
from nokv.cluster.metaroot.server import RootConfig, ServerPorts
from nokv.cluster.raftstore.node import StoreConfig
from nokv.engine.db import DB
from nokv.errors import PreconditionFailed, Unavailable
from nokv.local.plan import REPLICAS
from nokv.local.ports import RootPlace
from nokv.local.site import STORE_PORT, Node, Site
from nokv.rpc.cluster import ClusterId
from nokv.rpc.region import StoreState
from tests.sim.cluster.node import StoreProcess
from tests.sim.control.checker import Checker
from tests.sim.control.host import Life
from tests.sim.control.node import CoordinatorProcess, Process, RootProcess, abandon
from tests.sim.site.steps import CURRENT, changing, step
from tests.support.fakes.executor import StepExecutor
from tests.support.fakes.files import CrashFiles

if TYPE_CHECKING:
    from tests.sim.site.story import SiteSim

TICK_S = 0.25
"""Slow ticks and heartbeats make the long waits of a procedure cheap."""
HEARTBEAT_S = 2.0
LOOK_S = 0.05
START_S = 10.0


class _NoChecker(Checker):
    """A recovery forks the rooted log, so there is no single log with which to compare a meta-root."""

    def applied(self, *_: Any) -> None:
        pass

    def is_fold(self, *_: Any) -> None:
        pass


class _KnowsCluster(Process):
    """A server that is started with the id that its folder has recorded."""

    cluster_id = ""

    def ports(self, life: Life, **more: Any) -> ServerPorts:
        return super().ports(life, cluster=ClusterId(self.cluster_id), **more)


class _Root(_KnowsCluster, RootProcess):
    pass


class _Coordinator(_KnowsCluster, CoordinatorProcess):
    pass


@dataclass(slots=True)
class Server:
    """A server as the folder describes it."""

    name: str
    role: str
    id: int
    address: str
    workdir: str
    process: Any
    is_wanted: bool = False
    """False if it was stopped on purpose, so that it is not restarted."""

    @property
    def is_running(self) -> bool:
        return bool(self.process.up)


class SimMachine:
    """One machine with its folder. It is the port `MachineFolder`."""

    def __init__(self, sim: SiteSim, node: Node) -> None:
        self.number = number = node.machine.number
        self.host = node.machine.host
        self.directory = Path(f"node-{number}")
        self.is_on = False
        self.has_left = False
        self._sim = sim
        self._has_root = False
        self._site_roots: dict[int, str] = {}
        self._site_coordinators: list[str] = []
        self._known_roots: dict[int, str] = {}
        self._known_coordinators: list[str] = []
        self._cluster_id = ""
        self._open_db: DB | None = None
        self._lock_holder: Life | None = None

        def common(role: str) -> tuple[Any, ...]:
            return f"{role}-{number}", number, sim.loop, sim.rpc, sim._clock(), sim._rng()

        root_config = RootConfig(number, node.root_address, "root", tick_interval_s=TICK_S, tail_heartbeat_s=1.5)
        self.root = _Root(*common("meta-root"), network=sim.root_network, checker=_NoChecker(), config=root_config)
        sim.root_network.endpoint(number).alive = False
        config = CoordinatorConfig(
            f"coordinator-{number}",
            node.coordinator_address,
            lease_ttl_s=6.0,
            lease_renew_before_s=2.5,
            introduces_itself=True,
        )
        self.coordinator = _Coordinator(*common("coordinator"), config=config)
        store_config = StoreConfig(
            workdir="store",
            store_id=number,
            address=f"{self.host}:{STORE_PORT}",
            tick_interval_s=TICK_S,
            heartbeat_interval_s=HEARTBEAT_S,
        )
        self.store = StoreProcess(
            *common("store"), network=sim.network, speakers=sim.speakers, config=store_config, coordinators=[]
        )
        self.store.may_be_fenced = True
        self._servers = [
            Server(self.root.name, "meta-root", number, node.root_address, "root", self.root),
            Server(self.coordinator.name, "coordinator", number, config.address, "", self.coordinator),
            Server(self.store.name, "store", number, store_config.address, "store", self.store),
        ]

    # -- what an operator does by hand --------------------------------------------------------------------------------
    def copy_folder(self, site: Site, cluster_id: str) -> None:
        self._site_roots = {node.machine.number: node.root_address for node in site.active if node.has_meta_root}
        self._site_coordinators = [node.coordinator_address for node in site.active]
        self._known_roots = {node.machine.number: node.root_address for node in site.nodes if node.has_meta_root}
        self._known_coordinators = [node.coordinator_address for node in site.nodes]
        self._cluster_id = cluster_id

    def boot(self) -> None:
        """Plan the servers, and start those that do not run, as `nokv cluster up` does."""
        self.power_on()
        for server in self.servers():
            self.spawn(server)

    def power_on(self) -> None:
        self.is_on = True
        self._plan()

    def power_off(self) -> None:
        self.is_on = False
        self.root.crash_mode = self.store.crash_mode = "drop"
        for server in self._servers:
            server.is_wanted = False
            server.process.kill()

    def replace_disk(self) -> None:
        self.root.files = CrashFiles(seed=self.number)
        self.store.replace_disk()

    def command_was_killed(self) -> None:
        """Release the store's directory, as the end of the process that had opened it does."""
        if self._open_db is not None:
            self.store.disk.kill()
            abandon(self._open_db)
            self._open_db = None
            self.store.replace_disk(self.store.disk.crash_clone("process"))

    def servers(self) -> list[Server]:
        return self._servers[0 if self._has_root else 1 :]

    def coordinators(self) -> list[str]:
        return list(dict.fromkeys([*self._site_coordinators, *self._known_coordinators]))

    def end(self) -> None:
        self.command_was_killed()
        for server in self._servers:
            server.process.end()

    # -- the unit -----------------------------------------------------------------------------------------------------
    def supervise(self) -> None:
        node = self.coordinator.node
        is_current = self.coordinator.running and node is not None and node.follower.catch_up() is CatchUp.CURRENT
        if is_current and (truth := node.view.truth).cluster_id:  # A folder learns nothing from an empty log.
            self._cluster_id = truth.cluster_id
            self._known_roots = {number: root.address for number, root in truth.roots.items() if root.address}
            own = truth.stores.get(self.number)
            if own is not None and own.state is StoreState.TOMBSTONE and self.number not in self._known_roots:
                self.has_left = True
                self.power_off()
        for process in (self.root, self.coordinator):
            if process.server is not None and process.server.refusal is not None:
                self._sim.note("ended", f"{process.name}: {process.server.refusal}")
                process.kill()
        for server in self.servers():
            if server.is_wanted:
                self.spawn(server)

    def _plan(self) -> None:
        self._has_root = self.number in self._site_roots or self.root.files.exists("root")

    def spawn(self, server: Server) -> None:
        server.is_wanted = True
        if server.is_running:
            return
        own = {self.number: self.root.config.address} if self._has_root else {}
        roots = self._site_roots | (self._known_roots if self._cluster_id else {}) | own
        self.root.cluster_id = self.coordinator.cluster_id = self._cluster_id
        self.root.config = replace(self.root.config, peers=roots, joins=bool(self._cluster_id))
        self.coordinator.config = replace(
            self.coordinator.config,
            root_peers=roots,
            coordinators=tuple(self._site_coordinators),
            replicas=min(REPLICAS, len(self._site_coordinators)),
        )
        self.store.coordinators = self.coordinators()
        server.process.start()

    # -- the port -----------------------------------------------------------------------------------------------------
    @property
    def files(self) -> CrashFiles:
        return self.root.files

    def role(self, role: str) -> list[Server]:
        return [server for server in self.servers() if server.role == role]

    def _named(self, names: Iterable[str]) -> list[Server]:
        return [server for name in names for server in self._servers if server.name == name]

    async def start(self, names: Iterable[str]) -> None:
        servers = self._named(names)
        for server in servers:
            self.spawn(server)
        step("start")
        deadline = self._sim.loop.time() + START_S
        await asyncio.sleep(LOOK_S)
        while late := [server.name for server in servers if server.address not in self._sim.rpc.servers]:
            if self._sim.loop.time() > deadline:
                raise Unavailable(f"{late[0]} stopped while starting")
            await asyncio.sleep(LOOK_S)

    async def stop(self, names: Iterable[str]) -> None:
        for server in self._named(names):
            server.is_wanted = False
            server.process.kill()
            step("stop")
            await asyncio.sleep(LOOK_S)

    is_whole_cluster = False

    def check_may_restart(self) -> None:
        pass

    @contextmanager
    def locked(self) -> Iterator[None]:
        if self._lock_holder is not None and self._lock_holder.alive:
            raise PreconditionFailed(f"another command is changing {self.directory}")
        self._lock_holder = life = CURRENT.get().life
        try:
            yield
        finally:
            if self._lock_holder is life:
                self._lock_holder = None

    async def restart(self, admin: Admin, name: str) -> None:
        (server,) = self._named([name])
        with changing("stop"):
            server.is_wanted = False
            server.process.kill()
        await self.start([name])

    def meta_roots(self) -> dict[int, str]:
        return self._known_roots

    def meta_root_place(self) -> RootPlace:
        return RootPlace(self.number, self.root.config.address, "root")

    async def replan(self) -> None:
        step("replan")
        await asyncio.sleep(LOOK_S)
        self._plan()

    @contextmanager
    def open_store(self, _store: Server) -> Iterator[DB]:
        options = {"files": self.store.files, "clock": self.store.clock, "executor": StepExecutor(inline=True)}
        db = self._open_db = nokv.open("store", mode="cluster", create=False, wal_retainers=("raft",), **options)
        try:
            yield db
        finally:
            if self._open_db is db:
                self._open_db = None
                db.close()


class SimSite:
    """The port `SiteFolders`. It calls `on_write` after each change."""

    directory = Path("site")

    def __init__(self, site: Site, on_write: Callable[[], None]) -> None:
        self._site = site
        self._on_write = on_write
        self._holder: Life | None = None

    def load(self) -> Site:
        return self._site

    def write(self, site: Site) -> None:
        with changing("write site"):
            self._site = site
            self._on_write()

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        while self._holder is not None and self._holder.alive:
            await asyncio.sleep(LOOK_S)
        self._holder = CURRENT.get().life
        try:
            yield
        finally:
            self._holder = None
