"""The real processes and folders of this machine, as the ports in `ports.py` describe them."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Unpack

from nokv.admin.core.admin import Admin, Settings
from nokv.admin.core.system import connect_admin
from nokv.env.files import OsFiles
from nokv.env.ports import Files
from nokv.local.cluster import READY_TIMEOUT_S, LocalCluster, ProcessRecord
from nokv.local.site import Site, load_site, site_locked, write_site
from nokv.rpc.tls import load_tls

__all__ = ["LocalProcesses", "LocalSite", "await_ready", "folder_admin"]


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
