"""A cluster as the shell's target, named by its coordinators or by the directory of a local cluster."""

import os
from typing import TYPE_CHECKING, Any

import nokv
from nokv.api import Store, Transaction
from nokv.client.address import parse_address
from nokv.errors import NotSupported
from nokv.rpc.tls import load_tls
from nokv_shell.grammar import Command
from nokv_shell.target import target_options

if TYPE_CHECKING:
    from nokv.local.reports import ClusterStatus


class ClusterTarget:
    """Implements `Target` with a client. A URL of etcd or TiKV works too, with the data commands."""

    def __init__(self, text: str, tls_dir: str | None = None) -> None:
        self.name = self.label = text
        # The text is a URL, or else the directory of a local cluster, which knows the addresses and the certificate.
        self._directory = "" if "://" in text else text
        if self._directory:
            from nokv.local.cluster import LocalCluster

            local = LocalCluster.load(text)
            self.name = f"nokv://{','.join(local.coordinator_addresses)}"
            tls_dir = tls_dir or local.client_tls_dir

        self._coordinators = [part for part in self.name.removeprefix("nokv://").rstrip("/").split(",") if part]
        if not self.name.startswith("nokv://"):
            self._coordinators = [text]  # The client takes the URL of another engine whole.
        self._tls_dir = tls_dir
        self._client: Any = nokv.connect(self._coordinators, tls_dir=tls_dir)
        self.mode: str = self._client.mode
        if self.mode != "cluster":
            self.name = self.label = str(parse_address(text))  # without its password

    def data(self, *, write: bool = False) -> Store:
        data: Store = self._client
        return data

    def begin(self) -> Transaction:
        begun: Transaction = self._client.transaction()
        return begun

    def set_writable(self, writable: bool) -> None:
        """Do nothing. The session itself refuses writes until they are allowed."""

    def unlock(self) -> None:
        """Do nothing. A client holds no lock between its calls."""

    def stats(self) -> dict[str, object]:
        return {"client": self._client.stats()}

    def view(self) -> ClusterStatus | None:
        from nokv.admin.core.system import connect_admin
        from nokv.admin.maintenance import views
        from nokv.local.cluster import LocalCluster
        from nokv.local.reports import as_status
        from nokv.local.status import cluster_status

        if self._directory:
            return cluster_status(LocalCluster.load(self._directory), self._tls_dir)
        return (
            as_status(connect_admin(self._coordinators, load_tls(self._tls_dir)).run(views.cluster))
            if self.mode == "cluster"
            else None
        )

    def has_name(self, name: str) -> bool:
        from nokv.local.cluster import LocalCluster

        if os.path.isfile(os.path.join(name, "cluster.json")):
            name = ",".join(LocalCluster.load(name).coordinator_addresses)
        return any(address in self._coordinators for address in name.removeprefix("nokv://").rstrip("/").split(","))

    def naming(self, command: Command) -> list[str]:
        options = target_options(command)
        words = _each("--coordinator", self._coordinators) if "--coordinator" in options else []
        if self._directory and "--dir" in options:
            words = ["--dir", self._directory]
        elif options == {"--workdir"} and not command.arguments:  # It works only on a directory, and has none.
            hint = "name one with --db"
            raise NotSupported(f"{command.name} needs a directory, and {self.label} is a cluster", hint=hint)
        return words + self.certificate(command) if words else []

    def certificate(self, command: Command) -> list[str]:
        option = command.options.get("--tls-dir")
        # A --tls-dir without an environment variable has another purpose, such as a server's own certificate.
        if self._tls_dir and option is not None and option.envvar and "--tls-dir" not in command.given:
            return ["--tls-dir", self._tls_dir]
        return []

    def release(self) -> None:
        """Do nothing, because a cluster serves many clients at once."""

    def close(self) -> None:
        self._client.close()


def _each(option: str, values: list[str]) -> list[str]:
    """Return the words that give `option` once for each value."""
    return [word for value in values for word in (option, value)]
