"""`nokv upgrade status | prepare | restart | enable`: replace the processes of a cluster while it serves."""

from typing import TYPE_CHECKING

import click

from nokv.api.hints import Target
from nokv.cli.commands.cluster.local import dir_option
from nokv.cli.confirm import ask_name, confirm_option, dry_run_option
from nokv.cli.main import LazyGroup
from nokv.cli.options import wait_option
from nokv.cli.output import emit, note, output_option, table
from nokv.cli.target import cluster_options, current_admin, current_tls_dir, load_cluster
from nokv.cluster.control import NEWEST_FORMAT, PREVIOUS_RELEASE

if TYPE_CHECKING:
    from nokv.admin.maintenance.reports import UpgradeStatus

COMMANDS = {
    "status": (".cluster.upgrade:status", "Show each process's release and the cluster's format."),
    "prepare": (".cluster.upgrade:prepare", "Make it safe to restart one process."),
    "restart": (".cluster.upgrade:restart", "Restart a local cluster with this release, one process at a time."),
    "enable": (".cluster.upgrade:enable", "Convert an older cluster, even if a member is lost."),
}


@click.group(cls=LazyGroup, lazy=COMMANDS)
def upgrade() -> None:
    """Upgrade a running cluster: first the coordinators, then the meta-roots, and then the stores.

    \b
    Example:
      nokv upgrade status --db 10.0.0.1:2379
    """


ready_wait_option = wait_option(120.0, "Seconds to wait for the cluster to become ready.")


@click.command()
@cluster_options
@output_option
def status(coordinators: list[str], output: str) -> None:
    """Show the release of each process, the formats that it supports, and whether the cluster is converted.

    Name every coordinator, separated by commas.

    \b
    Example:
      nokv upgrade status --db 10.0.0.1:2379,10.0.0.2:2379
    """
    from nokv.admin.maintenance.upgrade import upgrade_status

    emit("upgrade-status", current_admin(coordinators).run(upgrade_status), output, _text)


def _text(payload: UpgradeStatus) -> str:
    rows = [
        (row["name"], row["address"], row["release"] or "no answer", ", ".join(row["formats"]) or "-")
        for row in payload["processes"]
    ]
    lines = [table(["process", "address", "release", "supports"], rows), ""]
    if payload["enabled"]:
        lines.append(f"format {NEWEST_FORMAT} is on")
    else:
        lines.append(f"format {NEWEST_FORMAT} is off, and servers of this release do not serve until it is on")
        lines += [f"  not yet: {blocker}" for blocker in payload["blockers"]]
        if len(payload["missing"]) == len(payload["blockers"]):  # Nothing else is in the way.
            lines.append(f"  next: {_enable_command(payload['missing'])}")
    return "\n".join(lines)


def _enable_command(without: list[str]) -> str:
    """Return the command that converts the cluster which the running command addresses."""
    from nokv.admin.maintenance.conversion import convert_without

    given = click.get_current_context().params
    db = given.get("directory") or ",".join(given.get("coordinator") or ())
    return convert_without(without).at(Target(db, current_tls_dir() or ""))


@click.command()
@click.argument("name")
@cluster_options
@ready_wait_option
def prepare(name: str, coordinators: list[str], wait_s: float) -> None:
    """Wait until the cluster is healthy, and move the leaders away if NAME is a store. NAME can then be restarted.

    \b
    Example:
      nokv upgrade prepare store-1 --db 10.0.0.1:2379
    """
    from nokv.admin.maintenance.upgrade import prepare_restart

    for warning in current_admin(coordinators, wait_s=wait_s).run(prepare_restart, name):
        note(warning)
    click.echo(f"{name} may be restarted now")


@click.command()
@dir_option
@ready_wait_option
@output_option
def restart(directory: str, wait_s: float, output: str) -> None:
    """Restart the processes of a local cluster with this release, one after the other, while it serves.

    \b
    Example:
      nokv upgrade restart --db c
    """
    from nokv.local.host import LocalProcesses, folder_admin
    from nokv.local.restart import rolling_restart

    cluster = load_cluster(directory)
    report = folder_admin(cluster, wait_s=wait_s, say=note).run(rolling_restart, LocalProcesses(cluster))
    emit("upgrade-status", report, output, _text)


@click.command()
@click.argument("name", metavar="FORMAT")
@click.option(
    "--without",
    multiple=True,
    metavar="NAME",
    help="Do not wait for this store or meta-root, such as store-3, because it is lost for good. May be repeated.",
)
@cluster_options
@confirm_option
@dry_run_option
@ready_wait_option
@output_option
def enable(
    name: str,
    without: tuple[str, ...],
    coordinators: list[str],
    confirm: str,
    dry_run: bool,
    wait_s: float,
    output: str,
) -> None:
    """Convert an older cluster to the newest format, cluster-v5. The name of an earlier FORMAT does the same.

    A coordinator of this release does that by itself once every meta-root and every store with a replica answers. Use
    this command if one of them is lost for good, or before a rolling upgrade that does not begin with a coordinator.

    \b
    Example:
      nokv upgrade enable cluster-v5 --without store-3 --db 10.0.0.1:2379
    """
    from nokv.admin.maintenance.upgrade import enable_format

    def agreed() -> bool:
        """Say what changes, and ask. `enable_format` calls this once nothing blocks the conversion."""
        note(
            f"The cluster can be converted to {NEWEST_FORMAT}. It then needs release {PREVIOUS_RELEASE} or a later one."
        )
        if not dry_run:
            ask_name(name, confirm)
        return not dry_run

    admin = current_admin(coordinators, wait_s=wait_s)
    emit("upgrade-status", admin.run(enable_format, name, agreed, without), output, _text)
