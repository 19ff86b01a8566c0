"""`nokv cluster restore`, which brings a backup into a new site by way of a directory.

The backup is restored into the site's folder `source`, and then promoted like any other directory. Either step is left
out once it is done.
"""

from __future__ import annotations

import os
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from nokv.admin.core.admin import Admin
from nokv.api.hints import Hint, Needs
from nokv.backup.catalog import read_catalog
from nokv.backup.repository import open_storage
from nokv.backup.restore import restore
from nokv.backup.times import parse_timestamp
from nokv.errors import PreconditionFailed, UsageError
from nokv.local.cluster import LocalCluster
from nokv.local.promote.destination import Destination
from nokv.local.promote.goal import MigrationGoal
from nokv.local.promote.run import MigrationRun, promote
from nokv.local.promote.summary import Summary

if TYPE_CHECKING:
    from nokv.local.reports import RunReport

__all__ = ["RestoreGoal", "restore_site", "restored_directory"]


@dataclass(frozen=True, slots=True)
class RestoreGoal:
    """The repository, and the options that choose a backup in it, as the user has written them."""

    repository: str
    backup: str | None = None
    source: str | None = None
    history: str | None = None
    at: str | None = None
    key_file: str | None = None


def restored_directory(folder: LocalCluster, goal: RestoreGoal) -> Path:
    """Return the directory for the backup. Raises UsageError unless `folder` is the folder `source` of a site.

    Other options get another directory, so that a repeated command never moves a backup that it did not ask for.
    """
    if folder.machine is None or folder.machine.number:
        hint = Hint("cluster init SITE --source HOST", needs=Needs.NOTHING, note="this writes it for the machine HOST")
        raise UsageError(f"{folder.directory} is not the folder `source` of a site", hint=hint)
    choice = {"at": goal.at, "backup": goal.backup, "history": goal.history, "source": goal.source}
    options = [f"--{name}={value}" for name, value in choice.items() if value is not None]
    return folder.directory / f"restored-{zlib.crc32(os.fsencode(repr([goal.repository, options]))):08x}"


async def restore_site(
    admin: Admin, folder: LocalCluster, goal: RestoreGoal, summary: Summary, command: str
) -> RunReport:
    """Restore the backup into the running, empty cluster of `folder`. `command` is the line that repeats this."""
    workdir = restored_directory(folder, goal)
    if goal.backup is not None and goal.source:
        raise UsageError("--backup excludes --source")
    if not (workdir / "CURRENT").exists():
        if (await admin.state()).routes:
            raise PreconditionFailed("the cluster already has data", hint="restore into a new site")
        storage = open_storage(goal.repository, key_file=goal.key_file)
        at = None if goal.at in (None, "now") else parse_timestamp(str(goal.at))
        if goal.backup is not None and at and read_catalog(storage).keep_s(goal.backup) is None:
            raise UsageError("--backup excludes --at, unless a follower has made that backup")
        restore(
            storage,
            workdir,
            backup_id=goal.backup,
            source=goal.source,
            history=goal.history,
            at=at,
            say=admin.say,
            progress=lambda done, total: admin.show("reading", done, total),
            stages=admin.show,
        )

    destination = Destination(
        coordinators=folder.coordinator_addresses, tls_dir=folder.client_tls_dir, machine=folder.machine
    )
    promotion = MigrationGoal(moves_leader=False, destination=destination, leave=True)
    processes = workdir.with_name(f"{workdir.name}.cluster")
    return await promote(admin, MigrationRun(workdir, processes, summary, promotion, command=command))
