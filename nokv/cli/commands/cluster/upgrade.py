"""`nokv upgrade status | prepare | restart | enable`: replace the processes of a cluster while it serves."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from nokv.api.hints import Hint, Target
from nokv.cli.commands.cluster.local import dir_option
from nokv.cli.confirm import ask_name, confirm_option, dry_run_option
from nokv.cli.main import LazyGroup
from nokv.cli.options import wait_option
from nokv.cli.output import emit, note, output_option, raw_key_text, table
from nokv.cli.target import cluster_options, current_tls, current_tls_dir, load_cluster
from nokv.cluster.control import FORMAT_V5, FORMATS

if TYPE_CHECKING:
    from nokv.admin.maintenance.leader import Waiter
    from nokv.admin.maintenance.reports import UpgradeStatus
    from nokv.admin.maintenance.upgrade import Upgrade

__all__ = ["upgrade"]

KEYS_SHOWN_MAX = 20
_UNKNOWN_ORIGIN = (
    "Regions will join across these boundaries, whose origin is not recorded. To keep one, run "
    "`nokv region merge --key KEY` afterwards if it still exists, and then `nokv region split --key KEY`:"
)

COMMANDS = {
    "status": (".cluster.upgrade:status", "Show each process's release and the enabled formats."),
    "prepare": (".cluster.upgrade:prepare", "Make it safe to restart one process."),
    "restart": (".cluster.upgrade:restart", "Restart a local cluster with this release, one process at a time."),
    "enable": (".cluster.upgrade:enable", "Enable a new format, which rules out a downgrade."),
}


@click.group(cls=LazyGroup, lazy=COMMANDS)
def upgrade() -> None:
    """Upgrade a running cluster: first the coordinators, then the meta-roots, and then the stores.

    \b
    Example:
      nokv upgrade status --db 10.0.0.1:2379
    """


def waiter_option(function: Callable[..., None]) -> Callable[..., None]:
    """Add `--wait`. The command receives `waiter`."""

    @functools.wraps(function)
    def collect(wait_s: float, **given: Any) -> None:
        from nokv.admin.maintenance.leader import Waiter

        function(waiter=Waiter(wait_s), **given)

    return wait_option(120.0, "Seconds to wait for the cluster to become ready.")(collect)


def _upgrade(coordinators: list[str]) -> Upgrade:
    from nokv.admin.maintenance.upgrade import Upgrade

    return Upgrade(coordinators, current_tls())


@click.command()
@cluster_options
@output_option
def status(coordinators: list[str], output: str) -> None:
    """Show the release of each process, the formats that it supports, and which formats are enabled.

    Name every coordinator, separated by commas.

    \b
    Example:
      nokv upgrade status --db 10.0.0.1:2379,10.0.0.2:2379
    """
    emit("upgrade-status", _upgrade(coordinators).status(), output, _text)


def _text(payload: UpgradeStatus) -> str:
    rows = [
        (row["name"], row["address"], row["release"] or "no answer", ", ".join(row["formats"]) or "-")
        for row in payload["processes"]
    ]
    lines = [table(["process", "address", "release", "supports"], rows), ""]
    for row in payload["formats"]:
        name = row["format"]
        if row["enabled"]:
            lines.append(f"format {name} is on: no process can go back to release {FORMATS[name]}")
            continue
        lines.append(f"format {name} is off: every process can go back to release {FORMATS[name]}")
        lines += [f"  not yet: {blocker}" for blocker in row["blockers"]] or [f"  next: {_enable_command(name)}"]
    return "\n".join(lines)


def _enable_command(name: str) -> str:
    """Return the command that switches a format on in the cluster that the running command addresses."""
    given = click.get_current_context().params
    db = given.get("directory") or ",".join(given.get("coordinator") or ())
    return Hint("upgrade enable {}", name, target=Target(db, current_tls_dir() or ""))


@click.command()
@click.argument("name")
@cluster_options
@waiter_option
def prepare(name: str, coordinators: list[str], waiter: Waiter) -> None:
    """Wait until the cluster is healthy, and move the leaders away if NAME is a store. NAME can then be restarted.

    \b
    Example:
      nokv upgrade prepare store-1 --db 10.0.0.1:2379
    """
    for warning in _upgrade(coordinators).prepare(name, waiter):
        note(warning)
    click.echo(f"{name} may be restarted now")


@click.command()
@dir_option
@waiter_option
@output_option
def restart(directory: str, waiter: Waiter, output: str) -> None:
    """Restart the processes of a local cluster with this release, one after the other, while it serves.

    \b
    Example:
      nokv upgrade restart --db c
    """
    from nokv.local.restart import rolling_restart

    emit("upgrade-status", rolling_restart(load_cluster(directory), waiter, note), output, _text)


@click.command()
@click.argument("name", metavar="FORMAT")
@cluster_options
@confirm_option
@dry_run_option
@waiter_option
@output_option
def enable(name: str, coordinators: list[str], confirm: str, dry_run: bool, waiter: Waiter, output: str) -> None:
    """Enable FORMAT permanently. This is refused until every process supports it.

    A new cluster has all formats. An upgraded one enables those before cluster-v4 by itself.

    With cluster-v5, regions that are being written join. The boundaries that you have made with release 0.8.0 or later
    stay, and those of unknown origin are listed.

    \b
    Example:
      nokv upgrade enable cluster-v5 --db 10.0.0.1:2379
    """
    from nokv.admin.maintenance.boundaries import Boundaries, keep_boundary

    cluster = _upgrade(coordinators)

    def boundaries() -> Boundaries:
        return cluster.boundaries() if name == FORMAT_V5 else Boundaries([], [])

    def agreed() -> bool:
        """Show what changes, and ask. `enable` calls this once nothing blocks the format."""
        before = boundaries()
        _list_keys(before.requested, "These boundaries from `nokv region split` will be kept:")
        _list_keys(before.unknown, _UNKNOWN_ORIGIN)
        note(f"{name} can be switched on. After that, no process can go back to release {FORMATS[name]}.")
        if not dry_run:
            ask_name(name, confirm)
        return not dry_run

    payload = cluster.enable(name, waiter, agreed)
    after = boundaries()
    for number, key in enumerate(() if dry_run else after.requested, 1):
        note(f"keeping boundary {number:,} of {len(after.requested):,}, at {raw_key_text(key)}")
        keep_boundary(coordinators, key, waiter, current_tls())
    payload["boundaries"] = {"kept": after.requested, "unknown": after.unknown}
    emit("upgrade-status", payload, output, _text)


def _list_keys(keys: list[bytes], heading: str) -> None:
    lines = [f"  {raw_key_text(key)}" for key in keys[:KEYS_SHOWN_MAX]]
    if len(keys) > KEYS_SHOWN_MAX:
        lines.append(f"  and {len(keys) - KEYS_SHOWN_MAX:,} more, which --json lists")
    if lines:
        note("\n".join([heading, *lines]))
