"""The computer with the directory that is promoted, behind the port `Host`.

If the directory moves into the site, that computer has only the directory's store. If it grows into a new cluster,
that cluster's processes are the servers of the site's machines, and the directory is on the disk of the first one.
"""

import asyncio
import copy
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING, Any

import nokv
from nokv.admin.core.admin import Admin
from nokv.cluster.raftstore.node import StoreConfig
from nokv.engine.db import DB
from nokv.engine.directory.mode import read_mode
from nokv.errors import PreconditionFailed, Unavailable
from nokv.local.cluster import LocalCluster, Options, Outside, ProcessRecord, ProcessSpec, Promotion
from nokv.local.promote.ports import Destination, RestoreGoal
from nokv.local.supervisor import Supervisor
from tests.sim.cluster.clients import connect
from tests.sim.cluster.node import StoreProcess
from tests.sim.cluster.world import OPERATOR
from tests.sim.control.host import Life
from tests.sim.site.machines import HEARTBEAT_S, LOOK_S, TICK_S, Server
from tests.sim.site.steps import CURRENT, changing
from tests.sim.values import Violation
from tests.support.fakes.executor import StepExecutor

if TYPE_CHECKING:
    from tests.sim.site.story import SiteSim

SOURCE_ID = 100
ADDRESS = "source:20160"


class _Disk:
    """The disk of a store as a command sees it, which outlives that store's process."""

    def __init__(self, store: StoreProcess) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store.disk, name)

    def rename(self, source: str, target: str) -> None:
        """A promotion completes each of its records and folders with a rename. Those of the engine are no steps."""
        name = PurePosixPath(target).name
        with nullcontext() if name == "CURRENT" or name.endswith(".sst") else changing(f"write {name}"):
            self._store.disk.rename(source, target)


class _Record(ProcessRecord):
    server: Server

    @property
    def state(self) -> str:
        return "running" if self.server.is_running else "dead" if self.server.is_wanted else "stopped"


class _Cluster(LocalCluster):
    """A description, with the one method that a supervisor needs to restart a process."""

    spawn: Callable[[Server], None]

    def start(self, name: str, **_: Any) -> Any:
        self.spawn(self.get(name).server)


class _Supervisor(Supervisor):
    def check(self) -> None:
        for record in self._cluster.records:
            if record.state == "dead":
                self._restart(record)


class SimHost:
    """The port `Host`. The directory, and any backup, has these `entries`."""

    def __init__(self, sim: SiteSim, entries: dict[bytes, bytes], *, is_in_site: bool) -> None:
        self._sim = sim
        self._entries = entries
        self._stored: _Cluster | None = None
        self._promoter: Life | None = None
        if is_in_site:
            self.store = sim.machines[1].store
        else:
            config = StoreConfig(
                workdir="store",
                store_id=SOURCE_ID,
                address=ADDRESS,
                tick_interval_s=TICK_S,
                heartbeat_interval_s=HEARTBEAT_S,
            )
            common = "source", SOURCE_ID, sim.loop, sim.rpc, sim._clock(), sim._rng()
            self.store = StoreProcess(
                *common, network=sim.network, speakers=sim.speakers, config=config, coordinators=[]
            )
            self.store.is_expected_end = self._is_address_probed
        self.files = _Disk(self.store)

    def _is_address_probed(self, error: BaseException) -> bool:
        """Return True if the store cannot listen because a second promotion is checking that its address is reached."""
        holder = self._sim.rpc.servers.get(ADDRESS)
        return "cannot listen" in str(error) and holder is not None and holder.life.node_id == OPERATOR

    @property
    def executor(self) -> StepExecutor:
        return StepExecutor(inline=True)

    def fill(self, workdir: Path) -> None:
        with nokv.open(str(workdir), files=self.store.disk, executor=self.executor, clock=self.store.clock) as db:
            db.put_many(self._entries, sync=True)

    def servers(self) -> list[Server]:
        return [] if self._stored is None else [record.server for record in self._stored.records]

    def lose_power(self) -> None:
        for server in self.servers():
            server.process.crash_mode = "drop"
            server.is_wanted = False
            server.process.kill()
        self.store.replace_disk(self.store.disk.crash_clone("drop"))

    # -- databases ----------------------------------------------------------------------------------------------------
    def open_directory(self, workdir: str) -> DB:
        mode = read_mode(workdir, self.files).mode
        return nokv.open(workdir, create=False, read_only=True, mode=mode, files=self.files)

    def needs_authority(self, workdir: str) -> bool:
        return False

    def restore_backup(self, admin: Admin, goal: RestoreGoal, workdir: Path) -> None:
        with changing("restore"):
            self.fill(workdir)

    # -- the description ----------------------------------------------------------------------------------------------
    def load(self, directory: Path) -> LocalCluster | None:
        return copy.copy(self._stored)

    def prepare(self, directory: Path) -> None:
        if self._stored is not None:
            raise PreconditionFailed(f"{directory} already holds a cluster")

    def describe(
        self,
        directory: Path,
        plan: list[ProcessSpec],
        promotion: Promotion,
        *,
        options: Options | None,
        outside: Outside | None = None,
        no_tls: bool = False,
    ) -> LocalCluster:
        self.prepare(directory)
        with changing("describe"):
            cluster = self._stored = _Cluster(
                directory, [self._record(spec, outside) for spec in plan], options=options
            )
            cluster.outside, cluster.promotion, cluster.spawn = outside, promotion, self._spawn
        return copy.copy(cluster)

    def _record(self, spec: ProcessSpec, outside: Outside | None) -> _Record:
        if outside is None:
            (server,) = self._sim.machines[spec.id].role(spec.role)
        else:
            self.store.node_id = self.store.config.store_id = spec.id
            self.store.config.workdir, self.store.coordinators = spec.workdir, outside.coordinators
            server = Server(f"store-{spec.id}", "store", spec.id, spec.address, spec.workdir, self.store)
        record = _Record(server.name, spec.role, spec.id, server.address, "", server.workdir, "")
        record.server, record.arguments = server, ["--addr", server.address]
        return record

    def forget(self, cluster: LocalCluster) -> None:
        with changing("forget"):
            self._stored = None

    @contextmanager
    def promoting(self, cluster: LocalCluster) -> Iterator[None]:
        if self._promoter is not None and self._promoter.alive:
            raise PreconditionFailed("another command is promoting a directory", hint="wait for it, then try again")
        self._promoter = life = CURRENT.get().life
        try:
            yield
        finally:
            if self._promoter is life:
                self._promoter = None

    @contextmanager
    def editing(self, cluster: LocalCluster) -> Iterator[None]:
        with changing("record"):
            vars(cluster).update(vars(self._stored))
            yield
            self._stored = copy.copy(cluster)

    def grow(self, cluster: LocalCluster, *, stores: int, replicas: int | None, is_private: bool) -> None:
        assert replicas is None and (cluster.outside or len(cluster.role("store")) >= stores), "no goal changes here"

    # -- processes ----------------------------------------------------------------------------------------------------
    def launching(self, cluster: LocalCluster) -> AbstractContextManager[None]:
        return nullcontext()

    def _spawn(self, server: Server) -> None:
        with changing(f"start {server.role}"):
            if server.id in self._sim.machines:
                self._sim.machines[server.id].spawn(server)
            else:
                server.is_wanted = True
                server.process.start()

    async def start(self, admin: Admin, cluster: LocalCluster, names: Sequence[str], timeout_s: float) -> None:
        servers = [cluster.get(name).server for name in names]
        for server in servers:
            if not server.is_running:
                self._spawn(server)
        deadline = admin.now_s() + timeout_s
        while late := [server for server in servers if not server.process.running]:
            if not late[0].is_running or admin.now_s() > deadline:
                raise Unavailable(f"{late[0].name} stopped while starting")
            await asyncio.sleep(LOOK_S)

    def start_all(self, cluster: LocalCluster) -> None:
        for record in cluster.records:
            if not record.is_running:
                self._spawn(record.server)

    def stop_all(self, cluster: LocalCluster, *, for_good: bool = False) -> list[str]:
        for record in reversed(cluster.records):
            if for_good and any(record.id in region.voter_stores() for region in self._sim.regions()):
                raise Violation(f"{record.name} is stopped for good, and still votes")
            with changing(f"stop {record.role}"):
                record.server.is_wanted = False
                record.server.process.kill()
        if for_good:
            with self.editing(cluster):
                cluster.records = []
        return []

    def supervising(
        self, cluster: LocalCluster, on_restart: Callable[[str], None], say: Callable[[str], None]
    ) -> AbstractContextManager[Supervisor]:
        """Without a thread, the supervisor notices a death only when the procedure waits or fails."""
        return nullcontext(_Supervisor(cluster, on_restart, say, self._sim.loop.time))

    def uninterrupted(self) -> AbstractContextManager[None]:
        return nullcontext()

    # -- the network --------------------------------------------------------------------------------------------------
    def store_addresses(self, destination: Destination, holder: str, *, has_tls: bool) -> tuple[str, str]:
        return ADDRESS, ADDRESS

    def new_server(self) -> Any:
        return self._sim.rpc.server(CURRENT.get().life)

    def _client(self, admin: Admin) -> Any:
        return connect(self._sim.rpc, CURRENT.get().life, list(admin.coordinators), random.Random(0))

    async def read_families(self, admin: Admin, tls_dir: str | None) -> None:
        await self._client(admin).get(b"")

    async def has_keys(self, admin: Admin, tls_dir: str | None) -> bool:
        return bool([key async for key, _ in self._client(admin).scan(limit=1)])
