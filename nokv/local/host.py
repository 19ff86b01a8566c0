"""The real processes and folders of this machine, as the ports in `ports.py` describe them."""

import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Unpack

import nokv
from nokv.admin.core.admin import Admin, Settings
from nokv.admin.core.system import connect_admin
from nokv.api.hints import Hint, Needs
from nokv.engine.directory.contents import require_directory
from nokv.engine.directory.mode import read_mode
from nokv.env.files import OsFiles
from nokv.env.ports import Files
from nokv.errors import PreconditionFailed
from nokv.local.cluster import READY_TIMEOUT_S, LocalCluster, ProcessRecord
from nokv.local.machine import meta_root_spec, plan_machine, planned_meta_roots
from nokv.local.ports import Process, RootPlace
from nokv.local.processes import uninterrupted
from nokv.local.site import Site, load_site, site_locked, write_site
from nokv.rpc.folder import read_members
from nokv.rpc.tls import load_tls

if TYPE_CHECKING:
    from nokv.engine.db import DB


class LocalProcesses:
    """The processes that a folder describes. Its methods block the event loop, so that Ctrl-C interrupts them."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.files: Files = OsFiles()
        self._cluster = cluster

    def role(self, role: str) -> Sequence[ProcessRecord]:
        return self._cluster.role(role)

    async def start(self, names: Iterable[str]) -> None:
        names = list(names)
        with self._cluster.locked(wait=True):
            for name in names:
                if not self._cluster.get(name).is_running:
                    self._cluster.start(name, wait=False)
        self._cluster.wait_ready(names)

    async def stop(self, names: Iterable[str]) -> None:
        with self._cluster.locked(wait=True):
            for name in names:
                self._cluster.stop(name)

    @property
    def is_whole_cluster(self) -> bool:
        return self._cluster.outside is None

    def check_may_restart(self) -> None:
        cluster = self._cluster
        cluster.check_has_processes()
        cluster.check_may_start()
        if (supervisor := cluster.supervision.supervisor()) is not None and supervisor.prefix != sys.prefix:
            note = "or restart its supervisor"
            hint = Hint("cluster install --db {}", cluster.directory, needs=Needs.NOTHING, note=note)
            problem = f"the servers of this machine would start from {supervisor.prefix} again"
            raise PreconditionFailed(problem, hint=hint)

    def locked(self) -> AbstractContextManager[None]:
        return self._cluster.locked()

    async def restart(self, admin: Admin, name: str) -> None:
        with uninterrupted():
            self._cluster.stop(name)
            self._cluster.start(name, wait=False)
        await await_ready(admin, self._cluster, [name])


class LocalMachine(LocalProcesses):
    """The folder of this machine in a cluster on several machines. `say` receives the warnings about it."""

    def __init__(self, cluster: LocalCluster, say: Callable[[str], None]) -> None:
        super().__init__(cluster)
        self.directory = cluster.directory
        self._say = say

    def meta_roots(self) -> Mapping[int, str]:
        return read_members(self.directory).meta_roots or planned_meta_roots(self._cluster)

    def meta_root_place(self) -> RootPlace | None:
        spec = meta_root_spec(self._cluster)
        if spec is None:
            return None
        workdirs = [record.workdir for record in self.role("meta-root")]
        return RootPlace(spec.id, spec.address, workdirs[0] if workdirs else spec.workdir)

    async def replan(self) -> None:
        if not self.role("meta-root"):
            self._cluster = plan_machine(str(self.directory), {}, self._say)

    def open_store(self, store: Process) -> DB:
        return open_stopped_store(store.workdir)[0]


def open_stopped_store(workdir: str) -> tuple[DB, int]:
    """Open the directory of a store that does not run, and return it with the store's id."""
    files = OsFiles()
    require_directory(files, workdir)
    record = read_mode(workdir, files)
    if record.mode != "cluster" or record.role != "store":
        raise PreconditionFailed(f"{workdir} is not the directory of a store in a cluster ({record.mode})")
    return nokv.open(workdir, mode=record.mode, create=False, wal_retainers=("raft",)), record.store_id


class LocalSite:
    """The site in `directory`. `say` receives the warnings about its folders."""

    def __init__(self, directory: Path, say: Callable[[str], None]) -> None:
        self.directory = directory
        self._say = say

    def load(self) -> Site:
        return load_site(self.directory)

    def write(self, site: Site) -> None:
        write_site(self.directory, site, self._say)

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        with site_locked(self.directory, self._say):
            yield


def folder_admin(cluster: LocalCluster, **settings: Unpack[Settings]) -> Admin:
    """Return an `Admin` of the cluster that a folder describes, with the folder's certificate."""
    return connect_admin(cluster.coordinator_addresses, load_tls(cluster.client_tls_dir), **settings)


async def await_ready(
    admin: Admin, cluster: LocalCluster, names: list[str], timeout_s: float = READY_TIMEOUT_S
) -> None:
    """Run `LocalCluster.wait_ready` while the procedure's other tasks go on."""
    cancelled = threading.Event()
    await admin.offload(lambda: cluster.wait_ready(names, timeout_s, cancelled), cancelled.set)
