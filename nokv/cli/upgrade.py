"""`nokv upgrade status | prepare | restart | enable`: replace the processes of a cluster while it serves."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from nokv.cli.cluster import dir_option
from nokv.cli.confirm import ask_name, confirm_option, dry_run_option
from nokv.cli.main import LazyGroup
from nokv.cli.output import emit, note, output_option, table
from nokv.cli.region import cluster_options
from nokv.cli.target import current_tls, load_cluster

if TYPE_CHECKING:
    from nokv.operator.leader import Waiter
    from nokv.operator.upgrade import Upgrade

__all__ = ["upgrade"]

COMMANDS = {
    "status": ("nokv.cli.upgrade:status", "The release of each process, and whether the new format is on."),
    "prepare": ("nokv.cli.upgrade:prepare", "Wait until one process may be stopped; move its leaders away."),
    "restart": ("nokv.cli.upgrade:restart", "Restart a local cluster with this release, one process at a time."),
    "enable": ("nokv.cli.upgrade:enable", "Switch a new format on. This ends the way back."),
}


@click.group(cls=LazyGroup, lazy=COMMANDS)
def upgrade() -> None:
    """A rolling upgrade: coordinators, then meta-roots, then stores, then the new format.

    \b
    Example:
      nokv upgrade status --coordinator 10.0.0.1:2379
    """


def wait_option(function: Callable[..., None]) -> Callable[..., None]:
    """`--wait`; the command gets `waiter`."""

    @functools.wraps(function)
    def collect(wait_s: float, **given: Any) -> None:
        from nokv.operator.leader import Waiter

        function(waiter=Waiter(wait_s), **given)

    seconds = click.FloatRange(0)
    return click.option("--wait", "wait_s", type=seconds, default=120.0, show_default=True, help="Seconds.")(collect)


def _upgrade(coordinators: list[str]) -> Upgrade:
    from nokv.operator.upgrade import Upgrade

    return Upgrade(coordinators, current_tls())


@click.command()
@cluster_options
@output_option
def status(coordinators: list[str], output: str) -> None:
    """The release of each process, and whether the new format is on. Name every coordinator.

    \b
    Example:
      nokv upgrade status --coordinator 10.0.0.1:2379,10.0.0.2:2379
    """
    emit("upgrade-status", _upgrade(coordinators).status(), output, _text)


def _text(found: dict[str, Any]) -> str:
    rows = [(one["name"], one["address"], one["release"] or "no answer") for one in found["processes"]]
    text = f"{table(['process', 'address', 'release'], rows)}\n\nformat {found['format']} is "
    if found["enabled"]:
        return text + "on: no process can go back to release 0.1.0"
    steps = [f"not yet: {blocker}" for blocker in found["blockers"]] or [f"next: nokv upgrade enable {found['format']}"]
    return "\n  ".join([text + "off: every process can go back to release 0.1.0", *steps])


@click.command()
@click.argument("name")
@cluster_options
@wait_option
def prepare(name: str, coordinators: list[str], waiter: Waiter) -> None:
    """Wait until the cluster is healthy, and move the leaders away if NAME is a store. Then NAME may be restarted.

    \b
    Example:
      nokv upgrade prepare store-1 --coordinator 10.0.0.1:2379
    """
    for warning in _upgrade(coordinators).prepare(name, waiter):
        note(warning)
    click.echo(f"{name} may be restarted now")


@click.command()
@dir_option
@wait_option
@output_option
def restart(directory: str, waiter: Waiter, output: str) -> None:
    """Restart the processes of a local cluster with this release, one after the other, while it serves.

    \b
    Example:
      nokv upgrade restart --dir c
    """
    from nokv.local.restart import rolling_restart

    emit("upgrade-status", rolling_restart(load_cluster(directory), waiter, note), output, _text)


@click.command()
@click.argument("name", metavar="FORMAT")
@cluster_options
@confirm_option
@dry_run_option
@wait_option
@output_option
def enable(name: str, coordinators: list[str], confirm: str, dry_run: bool, waiter: Waiter, output: str) -> None:
    """Switch FORMAT on for good. It is refused until every process runs this release.

    \b
    Example:
      nokv upgrade enable cluster-v2 --coordinator 10.0.0.1:2379
    """

    def agreed() -> bool:
        note(f"{name} can be switched on. After that, no process of this cluster can go back to release 0.1.0.")
        if not dry_run:
            ask_name(name, confirm)
        return not dry_run

    emit("upgrade-status", _upgrade(coordinators).enable(name, waiter, agreed), output, _text)
