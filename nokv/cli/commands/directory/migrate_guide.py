"""`nokv migrate guide`: an interactive promotion on this machine, which asks before it changes anything."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from nokv.cli.commands.directory.migrate import cluster_beside, leave_option
from nokv.cli.confirm import ask_name, at_terminal, confirm_option, dry_run_option, name_of
from nokv.cli.output import counted, emit, note, output_option, quoted
from nokv.cli.progress import ProgressLine
from nokv.cli.summary import artifacts_option, check_artifacts, write_summary
from nokv.cli.target import workdir_option
from nokv.errors import PreconditionFailed, UsageError
from nokv.local.processes import sigterm_is_interrupt
from nokv.local.promote.summary import Summary

if TYPE_CHECKING:
    from nokv.admin.promotion.plan import Plan
    from nokv.local.cluster import LocalCluster

REPLICAS = click.IntRange(1, 9)


@click.command()
@workdir_option
@click.option(
    "--dir",
    "directory",
    type=click.Path(),
    help="Directory for the new cluster's files.  [default: the database's path plus .cluster]",
)
@click.option("--replicas", type=REPLICAS, help="Number of stores, each with a replica.  [default: prompt, or 3]")
@click.option("--meta-roots", type=click.Choice(["1", "3", "5"]), help="Number of meta-roots.  [default: 3]")
@click.option(
    "--backup", "repository", type=click.Path(), help="First create a backup in this repository.  [default: prompt]"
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
    meta_roots: str | None,
    repository: str | None,
    artifacts: str,
    leave_behind: tuple[str, ...],
    confirm: str,
    dry_run: bool,
    output: str,
) -> None:
    """Promote a directory to a local cluster interactively: plan, back up, promote, replicate and verify.

    Prefer `nokv migrate run` unless you want to be asked before each step. The cluster keeps running afterwards.
    If the command is interrupted, run it again to resume.
    """
    from nokv.admin.core.system import connect_admin
    from nokv.local.promote.goal import MigrationGoal, begun_cluster, replicas_of
    from nokv.local.promote.host import LocalHost
    from nokv.local.promote.run import MigrationRun, promote

    # 1. Plan the promotion. `planned` is None if it has begun already, and is only resumed.
    directory = directory or cluster_beside(workdir)
    goal = MigrationGoal(
        meta_roots=int(meta_roots) if meta_roots else None, leave_behind=leave_behind, automatic_placement=True
    )
    words = ["nokv", "migrate", "guide", "--db", workdir, "--dir", directory]
    command = shlex.join(words + [word for name in leave_behind for word in ("--leave-behind", name)])
    begun = begun_cluster(LocalHost(), workdir, directory, goal, command)
    planned = _plan(workdir, leave_behind)

    # 2. Ask for what the options leave open, and for a confirmation.
    asks = at_terminal() and not (confirm or dry_run)
    if begun is not None:
        replicas = replicas or replicas_of(begun)
    elif replicas is None and asks:
        note("With 3 replicas the cluster survives the loss of a store.")
        replicas = click.prompt("How many replicas?", default=3, type=REPLICAS, err=True)
    replicas = replicas or 3
    if planned is not None and repository is None and asks:
        beside = cluster_beside(workdir).removesuffix(".cluster") + ".backups"
        repository = beside if click.confirm(f"Make a backup in {beside} first?", default=True, err=True) else None
    effect = (
        f"{workdir} becomes store 1 of a cluster with {counted(replicas, 'store')} in {directory}. Programs then use"
        " nokv.connect instead of nokv.open. `migrate collapse` leads back."
    )
    payload = {"workdir": workdir, "directory": directory, "replicas": replicas, "dry_run": dry_run}
    if dry_run:
        emit("migrate-guide", {**payload, "effect": effect}, output, lambda _: f"would do: {effect}")
        return
    ask_name(name_of(workdir), confirm, effect)
    if planned is None and repository is not None:
        note(
            "warning  --backup has no effect, because the promotion has begun. Back up the cluster: nokv backup create"
        )

    # 3. Make the backup, and promote.
    goal = replace(goal, replicas=replicas)
    sigterm_is_interrupt()
    with _summarized(Path(artifacts)) as summary:
        if planned is not None and repository is not None:
            summary.progress("backup", done=0, total=0)
            summary.say(f"backup   {_save(workdir, repository)} in {repository}")
        job = MigrationRun(
            LocalHost(), Path(workdir).absolute(), Path(directory).absolute(), summary, goal, command=command
        )
        job.plan = planned
        connect_admin().run(promote, job)
    addresses = job.running.coordinator_addresses
    text = f'\nfrom Python:  nokv.connect("{addresses[0]}")\nstop it:      nokv cluster down --db {quoted(directory)}'
    emit("migrate-guide", {**payload, "coordinators": addresses}, output, lambda _: text)


def grow(workdir: str, directory: str, *, stores: int, meta_roots: int) -> LocalCluster:
    """Promote a restored directory without questions or a summary, and return its running cluster."""
    from nokv.admin.core.system import connect_admin
    from nokv.local.promote.goal import MigrationGoal
    from nokv.local.promote.host import LocalHost
    from nokv.local.promote.run import MigrationRun, promote

    goal = MigrationGoal(replicas=min(stores, 3), stores=stores, meta_roots=meta_roots, automatic_placement=True)
    command = shlex.join(["nokv", "migrate", "guide", "--db", workdir, "--dir", directory])
    command += f" --replicas {goal.replicas} --meta-roots {meta_roots}"
    sigterm_is_interrupt()
    with ProgressLine() as line:
        summary = Summary(command, line.say, line.update, brief=True)
        job = MigrationRun(
            LocalHost(), Path(workdir).absolute(), Path(directory).absolute(), summary, goal, command=command
        )
        connect_admin().run(promote, job)
    return job.running


@contextmanager
def _summarized(artifacts: Path) -> Iterator[Summary]:
    """Write the summary however the body ends. A summary that cannot be written does not fail the promotion."""
    line = ProgressLine()
    summary = Summary("nokv migrate guide", line.say, line.update, brief=True)
    try:
        with line, summary.recording_errors():
            yield summary
    finally:
        try:
            check_artifacts(artifacts)
            write_summary(summary, artifacts)
        except (OSError, UsageError) as error:
            note(f"warning  the summary was not written: {error}")
        else:
            note(f"summary  {artifacts / 'summary.json'} and summary.txt")


def _plan(workdir: str, leave_behind: tuple[str, ...]) -> Plan | None:
    """Return the plan if the directory is still standalone. Raise PreconditionFailed if it cannot be promoted."""
    from nokv.admin.promotion.plan import plan
    from nokv.admin.promotion.status import status

    mode = status(workdir).mode
    if mode != "standalone":
        note(f"plan     {workdir} is in mode {mode}: resuming its promotion")
        return None
    with ProgressLine() as line:
        line.update("plan")
        result = plan(workdir, leave_behind=leave_behind)
    # The first blocker becomes the error, and the others are printed before it.
    for blocker in result.blockers[1:]:
        note(f"blocker  {blocker.detail}")
    if result.blockers:
        first = result.blockers[0]
        raise PreconditionFailed(f"{workdir} cannot be promoted: {first.detail}", hint=first.hint)
    note(f"plan     {workdir} can be promoted; no data is rewritten")
    for warning in result.warnings:
        note(f"warning  {warning}")
    return result


def _save(workdir: str, repository: str) -> str:
    """Make a backup, and return its id."""
    from nokv.backup.create import create_from_database
    from nokv.backup.opening import open_directory

    with open_directory(workdir, write=True) as db:
        return create_from_database(db, repository).backup.id
