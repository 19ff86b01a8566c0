"""The interface between a session and its target, and the rules for which options name a target."""

from typing import TYPE_CHECKING, Protocol

from nokv.cli.locations import resolve_target

if TYPE_CHECKING:
    from nokv.api import Store, Transaction
    from nokv.local.reports import ClusterStatus
    from nokv_shell.grammar import Command

_NAMING = frozenset({"--workdir", "--dir", "--coordinator", "--addr", "--expvar"})
"""The options, beside --db, with which a command can name a directory or a server."""
_MAKES = {
    "bench": {"--workdir"},
    "serve": {"--workdir", "--addr"},
    "dashboard": {"--addr", "--workdir"},
    "grpc": {"--addr"},
    "redis": {"--addr"},
    "migrate collapse": {"--workdir"},
    "migrate expand": {"--workdir"},
    "migrate transfer-leader": {"--workdir"},
    "migrate remove-peer": {"--workdir"},
    "migrate guide": {"--dir"},
    "migrate run": {"--dir"},
    "migrate status": {"--addr"},
    "migrate report": {"--addr"},
    "doctor": {"--addr"},
    "backup restore": {"--workdir", "--dir"},
}
"""For each command, the options that name something other than its target, such as a directory that it creates."""


class Target(Protocol):
    """A directory or a cluster. Its methods raise the errors of `nokv.errors`."""

    name: str
    label: str  # as the user wrote it
    mode: str

    def data(self, *, write: bool = False) -> Store:
        """Return the open database, up to date with the writes of other processes. Thread-safe.

        Only one that was asked for with `write` is certain to take writes."""
        ...

    def begin(self) -> Transaction: ...
    def set_writable(self, writable: bool) -> None: ...
    def stats(self) -> dict[str, object]:
        """Return the statistics of the open database or client, which include this session's activity."""
        ...

    def view(self) -> ClusterStatus | None:
        """Return the data that `cluster status` prints, or None if the target is not a NoKV cluster."""
        ...

    def has_name(self, name: str) -> bool:
        """Return True if this path or address is known to lead to this target."""
        ...

    def naming(self, command: Command) -> list[str]:
        """Return the options that point `command` at this target. Raise NotSupported if it needs another kind."""
        ...

    def certificate(self, command: Command) -> list[str]:
        """Return the option that gives `command` this target's certificate, if there is one and the line has none."""
        ...

    def unlock(self) -> None:
        """Give up any lock that keeps another program from writing. The caller has no open transaction."""
        ...

    def release(self) -> None:
        """Close the target temporarily, so that a child process can open it. `data` reopens it."""
        ...

    def close(self) -> None: ...


def target_options(command: Command) -> set[str]:
    """Return the options, other than --db, with which this command's target can be named."""
    return (command.options.keys() & _NAMING) - _MAKES.get(command.name, set())


def named_target(command: Command) -> str:
    """Return the path or the address that a command names as its target: the first such option that it has."""
    name = next(filter(None, map(command.option, ["--db", *target_options(command)])), "")
    return resolve_target(name).address


def names_target(command: Command) -> bool:
    """Return True if the user has named a target explicitly in this command."""
    if "--db" in command.given or (command.name == "cluster status" and command.arguments):
        return True
    if not command.given:  # This is the usual case in a script, and `target_options` is slow.
        return False
    return bool(command.given.keys() & (_NAMING if command.name == "bench" else target_options(command)))
