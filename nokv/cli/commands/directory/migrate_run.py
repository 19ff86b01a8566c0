"""`nokv migrate run`: a whole promotion, on this machine or into a running cluster, with a summary."""

import os
import shlex
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from nokv.admin.core.admin import Admin
from nokv.admin.core.system import connect_admin
from nokv.admin.promotion.plan import plan
from nokv.api.literal import printable
from nokv.cli.commands.cluster.local import wait_for_signal
from nokv.cli.commands.directory.migrate import failpoints, leave_option
from nokv.cli.options import wait_option
from nokv.cli.output import counted, emit, note, output_option, quoted
from nokv.cli.paths import TargetPath
from nokv.cli.progress import ProgressLine
from nokv.cli.summary import artifacts_option, reporting, write_summary
from nokv.cli.target import coordinators_at, current_folder, current_tls_dir, tls_option, workdir_option
from nokv.errors import PreconditionFailed, UsageError
from nokv.local.processes import sigterm_is_interrupt
from nokv.local.promote.goal import MigrationGoal
from nokv.local.promote.host import LocalHost
from nokv.local.promote.ports import Destination
from nokv.local.promote.run import MigrationRun, promote
from nokv.local.promote.summary import Summary

# The options that need --to, and those that it excludes.
WITH_TO = ("leave", "addr", "advertise_addr", "insecure_listen", "tls_dir")
WITHOUT_TO = ("meta_roots", "foreground", "no_tls")


@click.command()
@workdir_option
@click.option(
    "--to",
    metavar="TARGET",
    type=TargetPath(),
    help="Join this running cluster, which must have no data yet: the folder `source` of `nokv cluster init`, or the "
    "coordinators' HOST:PORT.",
)
@click.option("--leave", is_flag=True, help="With --to: remove this machine's store after the verification.")
@click.option(
    "--addr",
    metavar="HOST:PORT",
    help="With --to: serve the directory on this address.  [default: the interface that leads to the cluster]",
)
@click.option("--advertise-addr", metavar="HOST:PORT", help="With --to: the address at which others reach --addr.")
@click.option("--insecure-listen", is_flag=True, help="With --to: allow a non-loopback address without TLS.")
@tls_option
@click.option(
    "--dir",
    "directory",
    type=click.Path(),
    help="Directory for the files of this machine's processes.  [default: the database's path plus .cluster]",
)
@click.option("--replicas", type=click.IntRange(1, 9), help="Number of replicas.  [default: 3, or that of the cluster]")
@click.option("--meta-roots", type=int, default=3, show_default=True, help="Number of meta-roots: 1, 3 or 5.")
@click.option(
    "--no-tls", is_flag=True, help="Let every user of this machine use the cluster, even if the directory is private."
)
@artifacts_option
@wait_option(60.0, "Give up after this many seconds without progress.", least_s=1)
@click.option(
    "--keep/--stop", default=False, help="Leave a new local cluster running at the end, or stop it.  [default: stop]"
)
@click.option("--foreground", is_flag=True, help="Keep the cluster running until Ctrl-C.")
@leave_option
@click.option("--dry-run", is_flag=True, help="Run the checks and list the stages without changing anything.")
@output_option
@click.pass_context
def run(ctx: click.Context, /, workdir: str, directory: str | None, dry_run: bool, output: str, **options: Any) -> int:
    """Promote a directory to a replicated cluster without prompting, and print and write a summary.

    The cluster is a new one on this machine, or the running one that --to names. If the command is interrupted, run it
    again.
    """
    sigterm_is_interrupt()

    # 1. Describe the promotion.
    path = Path(os.path.abspath(workdir))
    folder = Path(options["artifacts"])
    cluster_dir = Path(directory).absolute() if directory else path.with_name(path.name + ".cluster")
    line = ProgressLine()
    summary = Summary("nokv migrate run", line.say, line.update)
    command = _command(ctx, workdir)
    job = MigrationRun(
        LocalHost(), path, cluster_dir, summary, _goal(ctx, options), command=command, wait_s=options["wait_s"]
    )
    job.failpoints = failpoints()
    if dry_run:
        return _dry_run(job, line, output)

    # 2. Run it.
    with reporting(summary, folder, output):
        with line:
            connect_admin().run(promote, job, keep=options["keep"] or options["foreground"] or bool(options["to"]))
        if options["foreground"]:
            write_summary(summary, folder)
            wait_for_signal(f"attach: nokv scan --db {quoted(cluster_dir)}   Ctrl-C stops it")
            job.stop()

    # 3. Tell the user what is still running, and what to do next.
    if _is_given(ctx, "keep") and not options["keep"] and job.running_names():
        note("warning: --stop stops only a local cluster that this command has started")
    note(_next_steps(job))
    return 0


def _goal(ctx: click.Context, options: dict[str, Any]) -> MigrationGoal:
    """Return the goal that the options describe. Raise UsageError for one that does not go with the others."""
    to = options["to"]
    refused = WITH_TO if to is None else WITHOUT_TO
    problem = "needs" if to is None else "cannot be combined with"
    for name in refused:
        if _is_given(ctx, name):
            raise UsageError(f"--{name.replace('_', '-')} {problem} --to")
    destination = None
    if to is not None:
        destination = Destination(
            coordinators=coordinators_at(to.rstrip(", ")),  # A list from a script may end with its separator.
            tls_dir=current_tls_dir(),
            address=options["addr"],
            advertise_address=options["advertise_addr"],
            insecure_listen=options["insecure_listen"],
            machine=None if (folder := current_folder()) is None else folder.machine,
        )
    return MigrationGoal(
        replicas=options["replicas"] or 0,
        leave_behind=options["leave_behind"],
        meta_roots=options["meta_roots"] if _is_given(ctx, "meta_roots") else None,
        no_tls=options["no_tls"],
        moves_leader=destination is None,
        destination=destination,
        leave=options["leave"],
    )


def _is_given(ctx: click.Context, name: str) -> bool:
    return ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE


def _command(ctx: click.Context, workdir: str) -> str:
    """Return the command line that repeats this call."""
    words = ["nokv", "migrate", "run", "--db", workdir]
    values = {**ctx.params, "tls_dir": current_tls_dir()}
    for option in ctx.command.params:
        name, flag = option.name or "", option.opts[0]
        if flag in ("--db", "--workdir") or not _is_given(ctx, name):
            continue
        value = values.get(name, False)
        if isinstance(value, bool):
            words += [flag] if value else []  # --stop is the default, so it need not be repeated.
        else:
            for item in value if isinstance(value, tuple) else [value]:  # A repeatable option has a tuple.
                words += [flag, str(item)]
    return shlex.join(words)


def _next_steps(job: MigrationRun) -> str:
    """Return the commands that the user is likely to need after the promotion."""
    cluster, directory = job.running, quoted(job.directory)
    if cluster.outside is None:  # The whole cluster is on this machine.
        if any(record.is_running for record in cluster.records):
            return f"\nattach: nokv scan --db {directory}\nstop:   nokv cluster down --db {directory}"
        return f"\nstart:  nokv cluster up --db {directory} --detach"
    # The directory has joined a cluster on other machines (--to). `records` has this machine's store, unless it left.
    if not cluster.records:
        return f"\nThis machine has left the cluster, which no longer needs {job.workdir} or {job.directory}."
    (store,) = cluster.records
    return (
        f"\n{store.name} on this machine holds a replica. It runs in the background, and nothing restarts it.\n"
        f"keep it running:  nokv cluster up --db {directory}   (run this at boot, for example as a service)\n"
        f"or remove it:     {job.command} --leave"
    )


def _dry_run(job: MigrationRun, line: ProgressLine, output: str) -> int:
    """Print the blockers and the steps of the promotion, and return the exit code."""
    with line:
        line.update("checking")
        steps = connect_admin().run(_planned_steps, job)
        found = plan(str(job.workdir), leave_behind=job.goal.leave_behind)
    blockers = [blocker for blocker in found.blockers if not blocker.name.startswith("mode-")]  # A run resumes those.
    lines = [f"{job.workdir}: {found.mode}, {'not eligible' if blockers else 'eligible'}"]
    lines += [printable(f"blocker {blocker.name}: {blocker.detail}") for blocker in blockers]
    payload = {"dry_run": True, "eligible": not blockers, "plan": found.as_dict(), "steps": steps}
    emit("migrate-run", payload, output, lambda _: "\n".join([*lines, *(f"would {step}" for step in steps)]))
    return PreconditionFailed.exit_code if blockers else 0


async def _planned_steps(admin: Admin, job: MigrationRun) -> list[str]:
    """Return a phrase for each thing that `job` would do. There are none if an earlier run has finished it."""
    goal = job.goal
    if await job.recall_finished(admin):
        return []
    if not job.begins:
        return [f"resume the promotion that {job.directory} describes"]
    if goal.destination is None:
        return [
            "promote it as store 1",
            f"start {counted(goal.meta_roots or 3, 'meta-root')} and a coordinator in {job.directory}",
            f"serve it, expand it to {counted(goal.replicas or 3, 'replica')}, and verify them",
        ]
    source = await job.check_destination(admin)
    steps = [
        f"promote it as store {source.store_id}, and serve it on {source.advertised}",
        *(f"copy it to store {number}, which has room and can call this machine" for number in source.targets),
        "verify every replica",
    ]
    if goal.leave:
        steps.append(f"drain and remove store {source.store_id}")
    return steps
