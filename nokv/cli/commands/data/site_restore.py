"""`nokv cluster restore`: bring a backup into a new site, by way of a directory."""

from __future__ import annotations

import os
import sys
import zlib
from contextlib import redirect_stdout

import click

from nokv.api.hints import Hint, Needs
from nokv.cli.commands.cluster.local import dir_option
from nokv.cli.output import output_option
from nokv.errors import PreconditionFailed, UsageError
from nokv.local.cluster import LocalCluster

__all__ = ["restore"]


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
    from nokv.cli.commands.data import backup
    from nokv.cli.commands.directory import migrate_run
    from nokv.local.host import folder_admin

    folder = LocalCluster.load(directory)
    if folder.machine is None or folder.machine.number:
        hint = Hint("cluster init SITE --source HOST", needs=Needs.NOTHING, note="this writes it for the machine HOST")
        raise UsageError(f"{folder.directory} is not the folder `source` of a site", hint=hint)

    # 1. Restore the backup into a directory, unless an interrupted call has done that.
    options = [f"--{name}={value}" for name, value in sorted(choice.items()) if value is not None]
    # Other options get another directory, so that a repeated command never moves a backup that it did not ask for.
    workdir = folder.directory / f"restored-{zlib.crc32(os.fsencode(repr([repository, options]))):08x}"
    if not (workdir / "CURRENT").exists():
        if folder_admin(folder).run(lambda admin: admin.state()).routes:
            raise PreconditionFailed("the cluster already has data", hint="restore into a new site")
        options += [] if key_file is None else ["--key-file", key_file]
        with redirect_stdout(sys.stderr):
            backup.restore.main([*options, "--workdir", str(workdir), "--", repository], standalone_mode=False)

    # 2. Move that directory into the cluster.
    words = ["--db", str(workdir), "--to", str(folder.directory), "--leave", "--output", output]
    migrate_run.run.main([*words, "--artifacts", f"{workdir}.summary"], standalone_mode=False)
