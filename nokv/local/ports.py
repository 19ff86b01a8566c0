"""The ports from a procedure to the processes and folders of this machine. `host.py` has the real ones."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Protocol

from nokv.env.ports import Files
from nokv.local.site import Site

__all__ = ["Process", "Processes", "SiteFolders"]


class Process(Protocol):
    """A server of this machine."""

    name: str
    role: str
    id: int
    address: str
    workdir: str

    @property
    def is_running(self) -> bool: ...


class Processes(Protocol):
    """The servers of one machine's folder. Their directories are in `files`."""

    files: Files

    def role(self, role: str) -> Sequence[Process]: ...

    async def start(self, names: Iterable[str]) -> None:
        """Start those of the processes that do not run, and return when all are ready."""
        ...

    async def stop(self, names: Iterable[str]) -> None:
        """Stop the processes in this order. No supervisor starts them again."""
        ...


class SiteFolders(Protocol):
    """The directory with the list of a site's machines, and a folder for each of them."""

    directory: Path

    def load(self) -> Site: ...

    def write(self, site: Site) -> None:
        """Record the site durably, and bring its folders up to date."""
        ...

    def locked(self) -> AbstractAsyncContextManager[None]:
        """Keep other commands from changing the site during the block. This waits for one that is doing so."""
        ...
