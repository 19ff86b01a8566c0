"""The real processes and folders of this machine, as the ports in `ports.py` describe them."""

from __future__ import annotations

import fcntl
import os
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from nokv.env.files import OsFiles
from nokv.env.ports import Files
from nokv.local.cluster import LocalCluster, ProcessRecord
from nokv.local.site import Site, load_site, write_site

__all__ = ["LocalProcesses", "LocalSite"]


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
        descriptor = os.open(self.directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)
