"""The ports from a procedure to the processes and folders of this machine. `host.py` has the real ones."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol

from nokv.env.ports import Files
from nokv.local.site import Site

if TYPE_CHECKING:
    from nokv.admin.core.admin import Admin
    from nokv.engine.db import DB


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

    @property
    def is_whole_cluster(self) -> bool:
        """True if the cluster has no servers on other machines."""
        ...

    def check_may_restart(self) -> None:
        """Raise unless there are processes, and a stopped one would start again with the caller's release."""
        ...

    def locked(self) -> AbstractContextManager[None]:
        """Keep other commands from changing the processes during the block. Raise PreconditionFailed if one does."""
        ...

    async def restart(self, admin: Admin, name: str) -> None:
        """Stop and start a process inside `locked`, and return when it is ready. An interrupt leaves it running."""
        ...


class RootPlace(NamedTuple):
    """The id of a machine's meta-root, the address at which others call it, and its directory."""

    node_id: int
    address: str
    workdir: str


class MachineFolder(Processes, Protocol):
    """The folder of one machine of a cluster on several machines."""

    directory: Path

    def meta_roots(self) -> Mapping[int, str]:
        """Return the addresses of the cluster's meta-roots by their ids, as the folder last knew them."""
        ...

    def meta_root_place(self) -> RootPlace | None:
        """Return where this machine's meta-root is, or would be if it got one. Return None if it cannot get one."""
        ...

    async def replan(self) -> None:
        """Describe the processes again, so that they include a meta-root whose directory has been created."""
        ...

    def open_store(self, store: Process) -> AbstractContextManager[DB]:
        """Open the directory of the stopped store."""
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
