"""`nokv migrate rollback | collapse`: turn a cluster back into a directory that `nokv.open` can open."""

from __future__ import annotations

import click

from nokv.cli.commands.directory.migrate import failpoints, lines
from nokv.cli.confirm import ask_name, name_of
from nokv.cli.output import emit, note, output_option
from nokv.cli.progress import ProgressLine
from nokv.cli.target import (
    at_option,
    cluster_options,
    current_tls_dir,
    workdir_option,
)

__all__ = ["collapse", "rollback"]


@click.command()
@workdir_option
@click.option("--confirm", default="", metavar="NAME", help="Confirm in advance by giving the directory's name.")
@click.option("--dry-run", is_flag=True, help="Check whether a rollback is possible without changing anything.")
@output_option
def rollback(workdir: str, confirm: str, dry_run: bool, output: str) -> None:
    """Make a promoted directory standalone again. Its cluster state is discarded and its data is unchanged.

    Stop its store first. The command is refused, with exit code 4, if the cluster has written data, split the region or
    added replicas on other stores. In that case, use `nokv migrate collapse`.
    """
    from nokv.migrate.rollback import check_rollback
    from nokv.migrate.rollback import rollback as go_back

    effect = check_rollback(workdir)
    if dry_run:
        payload = {"workdir": workdir, "dry_run": True, "effect": effect}
        emit("migrate-rollback", payload, output, lambda p: f"would do: {p['effect']}")
        return
    if not effect.startswith("nothing"):
        ask_name(name_of(workdir), confirm, effect)
    result = go_back(workdir, failpoints=failpoints(), say=note)
    emit("migrate-rollback", result.as_dict(), output, lambda p: lines(p, "outcome", "workdir", "mode", "next"))


@click.command()
@click.option("--workdir", required=True, type=click.Path(), help="The standalone directory to create.")
@cluster_options
@at_option
@click.option("--dry-run", is_flag=True, help="Check the cluster and the new directory without copying anything.")
@output_option
def collapse(
    workdir: str,
    coordinators: list[str],
    timestamp: int | None,
    dry_run: bool,
    output: str,
) -> None:
    """Copy a consistent snapshot of a running cluster, of any size, into a new standalone directory.

    The cluster keeps running and is not changed. An interrupted copy leaves nothing behind and has to start over.
    """
    from nokv.backup.collapse import check_collapse
    from nokv.backup.collapse import collapse as copy

    if dry_run:
        found = check_collapse(coordinators, workdir, at=timestamp or 0, tls_dir=current_tls_dir())
        payload = {"workdir": workdir, "dry_run": True, "timestamp": found}
        emit(
            "migrate-collapse",
            payload,
            output,
            lambda p: f"would copy the cluster as of {p['timestamp']} into {p['workdir']}",
        )
        return
    with ProgressLine() as line:
        progress = line.update if line.shown else None
        copied = copy(
            coordinators, workdir, at=timestamp or 0, tls_dir=current_tls_dir(), say=line.say, progress=progress
        )
    done = {"workdir": workdir, **copied.as_dict()}
    emit("migrate-collapse", done, output, lambda p: lines(p, "workdir", "timestamp", "keys", "bytes", "digest"))
    for sentence in copied.left_out:
        note(sentence)
