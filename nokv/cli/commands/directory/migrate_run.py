"""`nokv migrate run`: a whole promotion on this machine, with a summary."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from nokv.cli.commands.cluster.local import wait_for_signal
from nokv.cli.commands.directory.migrate import leave_option
from nokv.cli.output import emit, note, output_option, quoted
from nokv.cli.summary import KIND, artifacts_option, check_artifacts, summary_text, write_summary
from nokv.cli.target import workdir_option
from nokv.literal import printable
from nokv.local.migration import PEER, REGION, STORE, MigrationRun
from nokv.local.processes import sigterm_is_interrupt, uninterrupted
from nokv.local.summary import Summary
from nokv.operator.leader import Waiter

__all__ = ["run"]


@click.command()
@workdir_option
@click.option(
    "--dir",
    "directory",
    type=click.Path(),
    help="Directory for the new cluster's files.  [default: the database's path plus .cluster]",
)
@click.option(
    "--replicas", type=click.IntRange(1, 9), default=3, show_default=True, help="Number of stores, each with a replica."
)
@click.option("--meta-roots", type=int, default=3, show_default=True, help="Number of meta-roots: 1, 3 or 5.")
@artifacts_option
@click.option(
    "--wait", "wait_s", type=click.FloatRange(1), default=60.0, show_default=True, help="Seconds to wait for each step."
)
@click.option("--keep/--stop", default=False, help="Leave the cluster running at the end, or stop it.  [default: stop]")
@click.option("--foreground", is_flag=True, help="Keep the cluster running until Ctrl-C.")
@leave_option
@click.option("--dry-run", is_flag=True, help="Check the directory and list the stages without changing anything.")
@output_option
def run(
    workdir: str,
    directory: str | None,
    replicas: int,
    meta_roots: int,
    artifacts: str,
    wait_s: float,
    keep: bool,
    foreground: bool,
    leave_behind: tuple[str, ...],
    dry_run: bool,
    output: str,
) -> int:
    """Promote a directory to a replicated local cluster without prompting, and print and write a summary."""
    sigterm_is_interrupt()
    path = Path(workdir).absolute()
    cluster_dir = Path(directory).absolute() if directory else path.with_name(path.name + ".cluster")
    summary, folder = Summary("nokv migrate run", note), Path(artifacts)
    job = MigrationRun(path, cluster_dir, summary, waiter=Waiter(wait_s, 0.05), leave_behind=leave_behind)
    if dry_run:
        return _dry_run(job, replicas, meta_roots)
    check_artifacts(folder)
    keep = keep or foreground
    try:
        with summary.recording_errors():
            job.run(meta_roots=meta_roots, replicas=replicas)
        if foreground:
            wait_for_signal(f"attach: nokv scan --db {quoted(cluster_dir)}   Ctrl-C stops it")
    finally:
        failed = sys.exc_info()[0] is not None
        with uninterrupted():
            try:
                if not keep or failed or foreground:
                    with summary.recording_errors():
                        job.stop()
            finally:
                write_summary(summary, folder)
            emit(KIND, summary.as_dict(), output, lambda _: "\n" + summary_text(summary))
            note(f"\nwritten: {folder}/summary.json and summary.txt")
    if keep and not foreground:
        note(f"\nattach: nokv scan --db {quoted(cluster_dir)}\nstop:   nokv cluster down --db {quoted(cluster_dir)}")
    return 0 if summary.ok else 1


def _dry_run(job: MigrationRun, replicas: int, meta_roots: int) -> int:
    from nokv.migrate.plan import plan

    found = plan(str(job.workdir), leave_behind=job.leave_behind)
    click.echo(f"{job.workdir}: {found.mode}, {'eligible' if found.eligible else 'not eligible'}")
    for blocker in found.blockers:
        click.echo(printable(f"blocker {blocker.name}: {blocker.detail}"))
    click.echo(f"would promote it as store {STORE}, region {REGION}, peer {PEER}")
    click.echo(f"would start {meta_roots} meta-roots and a coordinator in {job.directory}")
    click.echo(f"would serve it, start {replicas - 1} empty stores, expand to {replicas} replicas, verify, stop")
    return 0 if found.eligible else 4
