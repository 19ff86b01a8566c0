"""The port from a promotion to the machine on which it runs. `host.py` has the real one.

A promotion reads a `LocalCluster` only as a description. Whatever changes its folder or its processes goes through
`Host`, so that the simulator can run the same procedure.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from nokv.admin.core.admin import Admin
    from nokv.engine.db import DB
    from nokv.env.ports import Executor, Files
    from nokv.local.cluster import LocalCluster, Machine, Options, Outside, ProcessSpec, Promotion
    from nokv.local.supervisor import Supervisor
    from nokv.rpc.http2.server import Server


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """A running cluster, and the options of the store that joins it with the directory."""

    coordinators: Sequence[str]
    tls_dir: str | None = None
    address: str | None = None
    advertise_address: str | None = None
    insecure_listen: bool = False
    machine: Machine | None = None
    """This machine, if a folder of `nokv cluster init` names the cluster. Its certificate is for that host."""

    def tls_options(self) -> list[str]:
        return ["--tls-dir", self.tls_dir] if self.tls_dir else []


@dataclass(frozen=True, slots=True)
class RestoreGoal:
    """The repository, and the options that choose a backup in it, as the user has written them."""

    repository: str
    backup: str | None = None
    source: str | None = None
    history: str | None = None
    at: str | None = None
    key_file: str | None = None


class Host(Protocol):
    """The disk, the processes and the network of this machine. Its databases are in `files`."""

    files: Files
    executor: Executor | None
    """Runs the background work of a database. If it is None, the database starts its own threads."""

    # -- databases ----------------------------------------------------------------------------------------------------
    def open_directory(self, workdir: str) -> DB:
        """Open a directory of any mode for reading, even while its store runs."""
        ...

    def needs_authority(self, workdir: str) -> bool:
        """Return True if other users cannot read the directory. Raise if no certificates can be made for it then."""
        ...

    def restore_backup(self, admin: Admin, goal: RestoreGoal, workdir: Path) -> None:
        """Restore a backup into a new directory, which has the file CURRENT only once it is whole."""
        ...

    # -- the description of a cluster ---------------------------------------------------------------------------------
    def load(self, directory: Path) -> LocalCluster | None:
        """Return the cluster that is described in `directory`, or None if there is none."""
        ...

    def prepare(self, directory: Path) -> None:
        """Create the folder for a description. Raise PreconditionFailed if it holds a cluster or a database."""
        ...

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
        """Prepare `directory`, and record a new cluster in it durably. No process is started."""
        ...

    def forget(self, cluster: LocalCluster) -> None:
        """Delete the description of a cluster whose processes do not run."""
        ...

    def promoting(self, cluster: LocalCluster) -> AbstractContextManager[None]:
        """Keep other promotions out of the folder during the block. Raise PreconditionFailed if one is under way."""
        ...

    def editing(self, cluster: LocalCluster) -> AbstractContextManager[None]:
        """Lock the description and read it again. Record it durably at the end of the block, unless that fails."""
        ...

    def grow(self, cluster: LocalCluster, *, stores: int, replicas: int | None, is_private: bool) -> None:
        """Describe further stores, until a local cluster has `stores`.

        Before that, give it an authority if it `is_private`, and let its coordinators keep `replicas` if that is given.
        """
        ...

    # -- processes ----------------------------------------------------------------------------------------------------
    def launching(self, cluster: LocalCluster) -> AbstractContextManager[None]:
        """Announce that the block starts several processes, which may then share their imports."""
        ...

    async def start(self, admin: Admin, cluster: LocalCluster, names: Sequence[str], timeout_s: float) -> None:
        """Start those of the processes that do not run, and return when all are ready. Other tasks go on meanwhile."""
        ...

    def start_all(self, cluster: LocalCluster) -> None: ...

    def stop_all(self, cluster: LocalCluster, *, for_good: bool = False) -> list[str]:
        """Stop all processes, and return the names of those that had to be killed.

        With `for_good`, they are also removed from the description.
        """
        ...

    def supervising(
        self, cluster: LocalCluster, on_restart: Callable[[str], None], say: Callable[[str], None]
    ) -> AbstractContextManager[Supervisor]:
        """Restart the processes that die during the block."""
        ...

    def uninterrupted(self) -> AbstractContextManager[None]:
        """Defer the operator's interrupt until the block has ended."""
        ...

    # -- the network --------------------------------------------------------------------------------------------------
    def store_addresses(self, destination: Destination, holder: str, *, has_tls: bool) -> tuple[str, str]:
        """Return a free address on which a store may listen, and the one at which `destination` calls it.

        `holder` is the address of the coordinator that holds the lease.
        """
        ...

    def new_server(self) -> Server:
        """Return a server in this process, which has no service and no port yet."""
        ...

    async def read_families(self, admin: Admin, tls_dir: str | None) -> None:
        """Read a key of each family from `admin.coordinators`, with the client that programs use."""
        ...

    async def has_keys(self, admin: Admin, tls_dir: str | None) -> bool:
        """Return True if that client finds a key in any family."""
        ...
