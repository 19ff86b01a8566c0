"""What a session talks to."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, Protocol

from nokv.cli.host import Data

if TYPE_CHECKING:
    from nokv_shell.grammar import Command

__all__ = ["Target", "Transaction", "names_target", "open_target", "target_options"]

_NAMING = frozenset({"--workdir", "--dir", "--coordinator", "--addr", "--expvar"})
_MAKES = {
    "bench": {"--workdir"},
    "serve": {"--workdir", "--addr"},
    "dashboard": {"--addr", "--workdir"},
    "redis": {"--addr"},
    "migrate collapse": {"--workdir"},
    "migrate guide": {"--dir"},
    "migrate run": {"--dir"},
    "migrate status": {"--addr"},
    "migrate report": {"--addr"},
    "doctor": {"--addr"},
    "backup restore": {"--workdir", "--dir"},
}
"""In these commands these options name something else than the target, such as what the command makes."""


class Transaction(Data, Protocol):
    def commit(self) -> None: ...
    def rollback(self) -> None: ...


class Target(Protocol):
    """A directory or a cluster. Errors are `nokv.errors`."""

    name: str
    label: str  # as the user wrote it
    mode: str

    def data(self) -> Data:
        """With what others have written until now. Any thread."""
        ...

    def begin(self) -> Transaction: ...
    def set_writable(self, writable: bool) -> None: ...
    def stats(self) -> dict[str, Any]:
        """With what this session has done."""
        ...

    def view(self) -> dict[str, Any] | None:
        """What `cluster status` shows. None if it is no cluster."""
        ...

    def naming(self, command: Command) -> list[str]:
        """The options that make this the command's target. NotSupported if it needs another kind of target."""
        ...

    def release(self) -> None:
        """Another process may need the target for itself. `data` takes it back."""
        ...

    def close(self) -> None: ...


def target_options(command: Command) -> set[str]:
    """The options by which this command is told its target."""
    return (command.options.keys() & _NAMING) - _MAKES.get(command.name, set())


def names_target(command: Command) -> bool:
    """Has the user said what the command works on?"""
    if command.name == "cluster status" and command.arguments:
        return True
    return bool(
        command.given and command.given.keys() & (_NAMING if command.name == "bench" else target_options(command))
    )


def open_target(text: str, tls_dir: str | None = None) -> Target:
    """`nokv://HOST:PORT[,HOST:PORT]` is a cluster by its coordinators, a directory with a cluster.json is a local
    cluster, and any other directory a store without a server."""
    if "://" in text or os.path.isfile(os.path.join(text, "cluster.json")):
        from nokv_shell.cluster import ClusterTarget

        return ClusterTarget(text, tls_dir)
    if text.rpartition(":")[2].isdigit() and ":" in text and not os.path.exists(text):
        return open_target(f"nokv://{text}", tls_dir)
    from nokv_shell.directory import DirectoryTarget

    return DirectoryTarget(text)
