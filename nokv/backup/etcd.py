"""The state of a running or stopped `nokv etcd` member, as a directory on which a new cluster can be founded.

A member's newest writes are only in its Raft log, and replaying that log writes to the directory. So the replay runs on
a copy. The result has no membership and no log, like a directory of `nokv etcd import`.
"""

import dataclasses
import os
import shutil
from collections.abc import Iterator

from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.directory.mode import MODE_FILE
from nokv.engine.manifest.log import CURRENT
from nokv.engine.tools.destroy import is_ours
from nokv.errors import Busy, Corruption
from nokv.gateways.etcd.core.dump import Change, Dump
from nokv.gateways.etcd.member.directory import dump_directory, load_directory

ATTEMPTS_MAX = 50
DAMAGED_COPIES_MAX = 5  # a copy of a log that is being written can look damaged, but not each time


def import_member(workdir: str, scratch: str) -> tuple[str, int, int, int]:
    """Make such a directory in `scratch`. Return its path, its revision, its number of keys and its cluster's id."""
    copy, imported = f"{scratch}/copy", f"{scratch}/imported"
    damaged = 0
    for _ in range(ATTEMPTS_MAX):
        for folder in filter(os.path.exists, (copy, imported)):
            shutil.rmtree(folder)

        # 1. Copy the files. If the member has added or removed one meanwhile, the copy may be incomplete.
        before = _signature(workdir)
        try:
            _copy(workdir, copy)
        except FileNotFoundError:
            if _signature(workdir) == before:
                raise
            continue
        if _signature(workdir) != before:
            continue

        # 2. Replay the copy's log, and write the resulting state.
        try:
            with dump_directory(copy) as dump:
                live: set[bytes] = set()
                load_directory(imported, dataclasses.replace(dump, changes=_tracked(dump, live)))
                return imported, dump.revision, len(live), dump.cluster_id
        except Corruption as error:
            damaged += 1
            if damaged == DAMAGED_COPIES_MAX:
                error.add_note(f"this is a copy of {workdir}")
                raise
    raise Busy(f"{workdir} changes faster than it can be copied", hint="try again, or use etcdctl snapshot save")


def bump(directory: str, target: str, revisions: int) -> None:
    """Fill `target` with the state of `directory` at a higher revision.

    Earlier revisions count as compacted, so that a client that has seen a revision beyond the backup must list again.
    """
    with dump_directory(directory) as dump:
        dump.revision += revisions
        dump.compacted = dump.revision
        load_directory(target, dump)


def _tracked(dump: Dump, live: set[bytes]) -> Iterator[Change]:
    """Yield the changes of the dump, and keep `live` equal to the keys that exist after them."""
    for change in dump.changes:
        if change.deleted:
            live.discard(change.key)
        else:
            live.add(change.key)
        yield change


def _signature(workdir: str) -> list[tuple[str, int]]:
    """Return a value that changes with every edit of the manifest, and whenever a log segment comes or goes.

    While it stays the same, the writer has freed no table and no needed log segment.
    """
    with open(f"{workdir}/{CURRENT}", encoding="ascii", errors="replace") as file:
        current = file.read()
    with os.scandir(workdir) as entries:
        sizes = [(entry.name, entry.stat().st_size) for entry in entries if entry.name in current.split()]
    return [*sizes, *((name, 0) for name in sorted(os.listdir(f"{workdir}/{WAL_DIRECTORY}")))]


def _copy(workdir: str, copy: str) -> None:
    os.makedirs(f"{copy}/{WAL_DIRECTORY}")
    names = [name for name in os.listdir(workdir) if is_ours(name) or name in (CURRENT, MODE_FILE)]
    log = [name for name in sorted(os.listdir(f"{workdir}/{WAL_DIRECTORY}")) if name.endswith(".wal")]
    for name in names + [f"{WAL_DIRECTORY}/{name}" for name in log]:
        shutil.copyfile(f"{workdir}/{name}", f"{copy}/{name}")
