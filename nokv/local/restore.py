"""`nokv cluster restore`, which brings a backup into a new site by way of a directory.

The backup is restored into the site's folder `source`, and then promoted like any other directory. Either step is left
out once it is done.
"""

import os
import zlib
from pathlib import Path
from typing import TYPE_CHECKING

from nokv.admin.core.admin import Admin
from nokv.api.hints import Hint, Needs
from nokv.errors import PreconditionFailed, UsageError
from nokv.local.cluster import LocalCluster
from nokv.local.promote.goal import MigrationGoal
from nokv.local.promote.ports import Destination, Host, RestoreGoal
from nokv.local.promote.run import MigrationRun, promote
from nokv.local.promote.summary import Summary

if TYPE_CHECKING:
    from nokv.local.reports import RunReport


def _restored_directory(folder: LocalCluster, goal: RestoreGoal) -> Path:
    """Return the directory for the backup. Raises UsageError unless `folder` is the folder `source` of a site.

    Other options get another directory, so that a repeated command never moves a backup that it did not ask for.
    """
    if folder.machine is None or folder.machine.number:
        hint = Hint("cluster init SITE --source HOST", needs=Needs.NOTHING, note="this writes it for the machine HOST")
        raise UsageError(f"{folder.directory} is not the folder `source` of a site", hint=hint)
    choice = {"at": goal.at, "backup": goal.backup, "history": goal.history, "source": goal.source}
    options = [f"--{name}={value}" for name, value in choice.items() if value is not None]
    return folder.directory / f"restored-{zlib.crc32(os.fsencode(repr([goal.repository, options]))):08x}"


async def fetch_backup(admin: Admin, host: Host, folder: LocalCluster, goal: RestoreGoal) -> Path:
    """Restore the backup into a directory in `folder`, and return that. The cluster must run and be empty."""
    workdir = _restored_directory(folder, goal)
    if goal.backup is not None and goal.source:
        raise UsageError("--backup excludes --source")
    if not host.files.exists(f"{workdir}/CURRENT"):
        if (await admin.state()).routes:
            raise PreconditionFailed("the cluster already has data", hint="restore into a new site")
        host.restore_backup(admin, goal, workdir)
    return workdir


async def move_into_site(
    admin: Admin, host: Host, folder: LocalCluster, workdir: Path, summary: Summary, command: str
) -> RunReport:
    """Move the restored directory into the cluster of `folder`. `command` is the line that repeats the restore."""
    destination = Destination(
        coordinators=folder.coordinator_addresses, tls_dir=folder.client_tls_dir, machine=folder.machine
    )
    promotion = MigrationGoal(moves_leader=False, destination=destination, leave=True)
    processes = workdir.with_name(f"{workdir.name}.cluster")
    return await promote(admin, MigrationRun(host, workdir, processes, summary, promotion, command=command))
