"""`nokv cluster restore`: bring a backup into a new site, by way of a directory."""

import shlex
from pathlib import Path

import click

from nokv.cli.commands.cluster.local import dir_option
from nokv.cli.output import note, output_option
from nokv.cli.progress import ProgressLine
from nokv.local.cluster import LocalCluster


@click.command()
@click.argument("repository")
@dir_option
@click.option("--backup", metavar="ID", help="Restore this backup.  [default: the newest]")
@click.option("--source", metavar="NAME", help="Choose among the databases in REPOSITORY.")
@click.option("--history", metavar="ID", help="Choose among databases that have gone on under one source.")
@click.option("--at", metavar="TIME", help="Restore the data as of this time.")
@click.option("--key-file", type=click.Path(), help="The key of an encrypted repository.  [env: NOKV_BACKUP_KEY_FILE]")
@output_option
def restore(repository: str, directory: str, key_file: str | None, output: str, **choice: str | None) -> None:
    """Restore a backup into a site whose machines run and have no data yet. --db is its folder `source`.

    This is `nokv backup restore` into that folder, which needs room for it, and then `nokv migrate run --leave`. After
    an interrupt, the same command continues.
    """
    from nokv.cli.summary import reporting
    from nokv.local.host import folder_admin
    from nokv.local.processes import sigterm_is_interrupt
    from nokv.local.promote.host import LocalHost
    from nokv.local.promote.ports import RestoreGoal
    from nokv.local.promote.summary import Summary
    from nokv.local.restore import fetch_backup, move_into_site

    sigterm_is_interrupt()
    folder = LocalCluster.load(directory)
    goal = RestoreGoal(repository, key_file=key_file, **choice)
    given = {"db": directory, **choice, "key-file": key_file}
    options = [f"--{name}={value}" for name, value in given.items() if value is not None]
    command = shlex.join(["nokv", "cluster", "restore", repository, *options])

    # The summary is that of the move, so a backup that cannot be restored leaves none.
    with ProgressLine() as line:
        workdir = folder_admin(folder, say=line.say, show=line.update).run(fetch_backup, LocalHost(), folder, goal)

    line = ProgressLine()
    summary = Summary("nokv migrate run", line.say, line.update)
    with reporting(summary, Path(f"{workdir}.summary"), output), line:
        admin = folder_admin(folder, say=line.say, show=line.update)
        admin.run(move_into_site, LocalHost(), folder, workdir, summary, command)
    note(f"\nThis machine has left the cluster, which no longer needs {workdir} or {workdir}.cluster.")
