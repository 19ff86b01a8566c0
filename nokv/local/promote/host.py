"""The real machine on which a promotion runs. `Host` in `ports.py` describes each method."""

import os
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, cast

import nokv
from nokv.admin.core.admin import Admin
from nokv.backup.opening import open_directory
from nokv.env.files import OsFiles
from nokv.errors import Unavailable, UsageError
from nokv.local import checkup, processes
from nokv.local.authority import needs_authority
from nokv.local.cluster import DESCRIPTION_FILE, LocalCluster, Options, Outside, ProcessSpec, Promotion, free_ports
from nokv.local.host import await_ready
from nokv.local.machine import join_address, listen_host
from nokv.local.plan import replan_cluster
from nokv.local.promote.ports import Destination, RestoreGoal
from nokv.local.supervisor import Supervisor
from nokv.rpc.cluster import ClusterId
from nokv.rpc.server import open_server
from nokv.rpc.tls import split_address
from nokv.server.addresses import advertised_address, check_listen, is_loopback

if TYPE_CHECKING:
    from nokv.engine.db import DB
    from nokv.env.ports import Executor, Files
    from nokv.rpc.http2.server import Server

STORE_PORT = 20160
MESSAGE_BYTES_MAX = 1 << 16


class LocalHost:
    def __init__(self) -> None:
        self.files: Files = OsFiles()
        self.executor: Executor | None = None

    # -- databases ----------------------------------------------------------------------------------------------------
    def open_directory(self, workdir: str) -> DB:
        return open_directory(workdir, write=False)

    def needs_authority(self, workdir: str) -> bool:
        return needs_authority([workdir])

    def restore_backup(self, admin: Admin, goal: RestoreGoal, workdir: Path) -> None:
        from nokv.backup.catalog import read_catalog
        from nokv.backup.repository import open_storage
        from nokv.backup.restore import restore
        from nokv.backup.times import parse_timestamp

        storage = open_storage(goal.repository, key_file=goal.key_file)
        at = None if goal.at in (None, "now") else parse_timestamp(str(goal.at))
        if goal.backup is not None and at and read_catalog(storage).keep_s(goal.backup) is None:
            raise UsageError("--backup excludes --at, unless a follower has made that backup")
        restore(
            storage,
            workdir,
            backup_id=goal.backup,
            source=goal.source,
            history=goal.history,
            at=at,
            say=admin.say,
            progress=lambda done, total: admin.show("reading", done, total),
            stages=admin.show,
        )

    # -- the description of a cluster ---------------------------------------------------------------------------------
    def load(self, directory: Path) -> LocalCluster | None:
        return LocalCluster.load(directory) if os.path.exists(directory / DESCRIPTION_FILE) else None

    def prepare(self, directory: Path) -> None:
        LocalCluster.prepare_directory(directory)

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
        return LocalCluster.describe_new(
            directory.absolute(), plan, promotion=promotion, options=options, outside=outside, no_tls=no_tls
        )

    def forget(self, cluster: LocalCluster) -> None:
        (cluster.directory / DESCRIPTION_FILE).unlink()

    def promoting(self, cluster: LocalCluster) -> AbstractContextManager[None]:
        return cluster.exclusive("promotion.lock", "another command is promoting a directory into")

    @contextmanager
    def editing(self, cluster: LocalCluster) -> Iterator[None]:
        with cluster.locked(wait=True):
            yield
            cluster.save()

    def grow(self, cluster: LocalCluster, *, stores: int, replicas: int | None, is_private: bool) -> None:
        with cluster.locked(wait=True):
            if is_private:
                replan_cluster(cluster, {"tls_dir": cluster.own_authority})
            if replicas is not None:
                replan_cluster(cluster, {"replicas": replicas})
            while cluster.outside is None and len(cluster.role("store")) < stores:
                cluster.add_store()

    # -- processes ----------------------------------------------------------------------------------------------------
    def launching(self, cluster: LocalCluster) -> AbstractContextManager[None]:
        return cluster.launching()

    async def start(self, admin: Admin, cluster: LocalCluster, names: Sequence[str], timeout_s: float) -> None:
        own = [name for name in names if not cluster.is_run_by_others(cluster.get(name))]
        with cluster.locked(wait=True):
            for name in own:
                if not cluster.get(name).is_running:
                    cluster.start(name, wait=False)
        await await_ready(admin, cluster, own, timeout_s)

    def start_all(self, cluster: LocalCluster) -> None:
        with cluster.locked(wait=True):
            cluster.start_all()

    def stop_all(self, cluster: LocalCluster, *, for_good: bool = False) -> list[str]:
        with cluster.locked(wait=True):
            killed = cluster.stop_all()
            if for_good:
                cluster.records = []
                cluster.save()
        return killed

    def supervising(
        self, cluster: LocalCluster, on_restart: Callable[[str], None], say: Callable[[str], None]
    ) -> AbstractContextManager[Supervisor]:
        return Supervisor(cluster, on_restart, say).watching()

    def uninterrupted(self) -> AbstractContextManager[None]:
        return processes.uninterrupted()

    # -- the network --------------------------------------------------------------------------------------------------
    def store_addresses(self, destination: Destination, holder: str, *, has_tls: bool) -> tuple[str, str]:
        address, advertise = _addresses(destination, holder, has_tls=has_tls)
        check_listen(address, destination.insecure_listen or has_tls)
        return address, advertised_address(address, advertise, [holder])

    def new_server(self) -> Server:
        return open_server(MESSAGE_BYTES_MAX, ClusterId())

    async def read_families(self, admin: Admin, tls_dir: str | None) -> None:
        def read() -> None:
            with nokv.connect(list(admin.coordinators), tls_dir=tls_dir) as db:
                for name in db.families():
                    db.family(name).get(b"")

        await admin.offload(read)

    async def has_keys(self, admin: Admin, tls_dir: str | None) -> bool:
        with nokv.connect(list(admin.coordinators), tls_dir=tls_dir) as db:
            return any(list(db.family(name).scan(limit=1, values=False)) for name in db.families())


def _addresses(destination: Destination, holder: str, *, has_tls: bool) -> tuple[str, str | None]:
    """Return the address on which the store listens, and the one to advertise if that is known to be another."""
    machine, advertise = destination.machine, destination.advertise_address
    if destination.address:  # The user has chosen it with --addr.
        return destination.address, advertise
    if machine is None:  # Listen on the network that leads to the coordinator.
        return _free_address(_own_host(holder)), advertise

    # A machine of `nokv cluster init` advertises its host name by default, because its certificate is for that name.
    holder_host, _ = split_address(holder)
    host = listen_host(machine, [holder_host], has_tls=has_tls, say=lambda _line: None)
    address = _free_address(host)
    _, port = split_address(address)
    return address, advertise or join_address(machine.host, port)


def _own_host(coordinator: str) -> str:
    """Return this machine's address on the network that leads to the coordinator."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(split_address(coordinator))  # This only selects a route, and sends nothing.
            host, *_ = probe.getsockname()
            return cast(str, host)
    raise Unavailable(f"no network of this machine leads to {coordinator}", hint="give --addr HOST:PORT")


def _free_address(host: str) -> str:
    """Return an address on `host` with a free port.

    Except on loopback, the usual port of a store is preferred, because a firewall is most likely to allow it.
    """
    usual = join_address(host, STORE_PORT)
    if not is_loopback(usual) and next(checkup.ports([usual], needed=True)).state == checkup.OK:
        return usual
    (port,) = free_ports(1)
    return join_address(host, port)
