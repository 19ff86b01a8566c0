"""`nokv migrate guide`: an interactive promotion on this machine, which asks before it changes anything."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from nokv.cli.commands.directory.migrate import leave_option
from nokv.cli.confirm import ask_name, at_terminal, confirm_option, dry_run_option, name_of
from nokv.cli.output import counted, emit, note, output_option, quoted
from nokv.cli.summary import artifacts_option, check_artifacts, write_summary
from nokv.cli.target import workdir_option
from nokv.errors import PreconditionFailed, UsageError
from nokv.local.summary import Summary

__all__ = ["cluster_beside", "guide"]

REPLICAS = click.IntRange(1, 9)


def cluster_beside(workdir: str) -> str:
    """Return the default directory for the cluster of a promoted directory."""
    beside = os.path.abspath(workdir) + ".cluster"
    return beside if os.path.isabs(workdir) else os.path.relpath(beside)


@click.command()
@workdir_option
@click.option(
    "--dir",
    "directory",
    type=click.Path(),
    help="Directory for the new cluster's files.  [default: the database's path plus .cluster]",
)
@click.option("--replicas", type=REPLICAS, help="Number of stores, each with a replica.  [default: prompt, or 3]")
@click.option(
    "--meta-roots", type=click.Choice(["1", "3", "5"]), default="3", show_default=True, help="Number of meta-roots."
)
@click.option(
    "--backup", "place", type=click.Path(), help="First create a backup in this repository.  [default: prompt]"
)
@artifacts_option
@leave_option
@confirm_option
@dry_run_option
@output_option
def guide(
    workdir: str,
    directory: str | None,
    replicas: int | None,
    meta_roots: str,
    place: str | None,
    artifacts: str,
    leave_behind: tuple[str, ...],
    confirm: str,
    dry_run: bool,
    output: str,
) -> None:
    """Promote a directory to a local cluster interactively: plan, back up, promote, replicate and verify.

    The cluster keeps running afterwards. If the command is interrupted, run it again to resume.
    """
    from nokv.local.migration import begun_cluster, grow

    directory = directory or cluster_beside(workdir)
    begun = begun_cluster(workdir, directory)
    standalone = _plan(workdir, leave_behind)
    asks = at_terminal() and not (confirm or dry_run)
    if begun is not None:
        replicas = len(begun.role("store"))
    elif replicas is None and asks:
        note("With 3 replicas the cluster survives the loss of a store.")
        replicas = click.prompt("How many replicas?", default=3, type=REPLICAS, err=True)
    replicas = replicas or 3
    if standalone and place is None and asks:
        beside = cluster_beside(workdir).removesuffix(".cluster") + ".backups"
        place = beside if click.confirm(f"Make a backup in {beside} first?", default=True, err=True) else None
    effect = (
        f"{workdir} becomes store 1 of a cluster with {counted(replicas, 'store')} in {directory}. Programs then use"
        " nokv.connect instead of nokv.open. `migrate collapse` leads back."
    )
    payload = {"workdir": workdir, "directory": directory, "replicas": replicas, "dry_run": dry_run}
    if dry_run:
        emit("migrate-guide", {**payload, "effect": effect}, output, lambda p: f"would do: {effect}")
        return
    ask_name(name_of(workdir), confirm, effect)
    with _summarized(Path(artifacts)) as summary:
        if standalone and place is not None:
            _save(workdir, place)
        grown = grow(
            workdir,
            directory,
            stores=replicas,
            replicas=replicas,
            meta_roots=int(meta_roots),
            leave_behind=leave_behind,
            say=note,
            summary=summary,
        )
    addresses = grown.coordinator_addresses
    text = f'\nfrom Python:  nokv.connect("{addresses[0]}")\nstop it:      nokv cluster down --db {quoted(directory)}'
    emit("migrate-guide", {**payload, "coordinators": addresses}, output, lambda _: text)


@contextmanager
def _summarized(artifacts: Path) -> Iterator[Summary]:
    """Write the summary however the body ends. A summary that cannot be written does not fail the promotion."""
    summary = Summary("nokv migrate guide")
    try:
        with summary.recording_errors():
            yield summary
    finally:
        try:
            check_artifacts(artifacts)
            write_summary(summary, artifacts)
        except (OSError, UsageError) as error:
            note(f"warning  the summary was not written: {error}")
        else:
            note(f"summary  {artifacts / 'summary.json'} and summary.txt")


def _plan(workdir: str, leave_behind: tuple[str, ...]) -> bool:
    """Return True if the directory is still standalone. Raise PreconditionFailed if it cannot be promoted."""
    from nokv.migrate.plan import plan
    from nokv.migrate.status import status

    mode = status(workdir).mode
    if mode != "standalone":
        note(f"plan     {workdir} is in mode {mode}: resuming its promotion")
        return False
    found = plan(workdir, leave_behind=leave_behind)
    for blocker in found.blockers[1:]:
        note(f"blocker  {blocker.detail}")
    if found.blockers:
        first = found.blockers[0]
        raise PreconditionFailed(f"{workdir} cannot be promoted: {first.detail}", hint=first.hint)
    note(f"plan     {workdir} can be promoted; no data is rewritten")
    for warning in found.warnings:
        note(f"warning  {warning}")
    return True


def _save(workdir: str, place: str) -> None:
    from nokv.backup.create import create_from_database
    from nokv.transfer.directory import open_directory

    with open_directory(workdir, write=True) as db:
        note(f"backup   {create_from_database(db, place).backup.id} in {place}")
