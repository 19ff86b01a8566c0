"""A backup of an open database, of a directory, or of a running cluster.

    checkpoint (hard links) -> hash each file -> copy those that the place does not have -> BACKUP.json, last

Reads and writes go on meanwhile. Tables never change, so a second backup of a directory copies only the new ones. If it
is cut off anywhere, its folder has no BACKUP.json, and nothing takes it for a backup.
"""

from __future__ import annotations

import os
import secrets
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING

import nokv
from nokv.backup.bulk import FamilyRow, write_database
from nokv.backup.place import (
    BACKUP_FILE,
    Backup,
    BackupFile,
    copy_file,
    encode_backup,
    hash_file,
    read_place,
    write_new,
)
from nokv.env.files import OsFiles
from nokv.gateway.blocking import BlockingStore, run_at_once
from nokv.gateway.directory import DirectoryStore

if TYPE_CHECKING:
    from nokv.backup.collapse import ClusterCopy
    from nokv.engine.db import DB

__all__ = ["Created", "create_from_cluster", "create_from_database", "create_from_open_directory"]

Say = Callable[[str], None]


@dataclass(slots=True, frozen=True)
class Created:
    backup: Backup
    copied_files: int
    copied_bytes: int


def create_from_database(db: DB, place: str, *, full: bool = False, say: Say = lambda _line: None) -> Created:
    """Everything that was written to `db` before this call. Raises what `db.checkpoint` does, and OSError of the
    place. With `full` it uses no file of an earlier backup."""
    return _create(db, place, "directory", None, full, say)


def create_from_cluster(
    coordinators: Sequence[str],
    place: str,
    *,
    at: int = 0,
    scratch: str | None = None,
    full: bool = False,
    timeout_s: float = 30.0,
    tls_dir: str | None = None,
    say: Say = lambda _line: None,
) -> Created:
    """One moment of all regions: now, or a timestamp of the last ten minutes (`at`). `scratch`: a local folder with
    room for all data; it is empty again afterwards."""
    from nokv.backup.collapse import copy_cluster  # a backup of a directory needs no client

    os.makedirs(place, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="nokv-backup-", dir=scratch) as folder:
        directory = f"{folder}/data"
        os.mkdir(directory)
        copy = copy_cluster(coordinators, directory, at=at, timeout_s=timeout_s, tls_dir=tls_dir, say=say)
        with nokv.open(directory, create=False) as db:
            return _create(db, place, "cluster", copy, full, say)


def create_from_open_directory(
    workdir: str, place: str, *, scratch: str | None = None, full: bool = False, say: Say = lambda _line: None
) -> Created:
    """One moment of a directory that another program has open for writing. `scratch` as of `create_from_cluster`."""
    os.makedirs(place, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="nokv-backup-", dir=scratch) as folder:
        directory = f"{folder}/data"
        os.mkdir(directory)
        with nokv.open(workdir, create=False, read_only=True) as source:
            write_database(OsFiles(), directory, source.families(), _rows(source))
        with nokv.open(directory, create=False) as db:
            return _create(db, place, "directory", None, full, say)


def _rows(source: DB) -> Iterator[FamilyRow]:
    """Of all families, with the times at which values expire."""
    for name, number in sorted(source.families().items(), key=itemgetter(1)):
        store = DirectoryStore(source, name if number else None)
        for key, value, expires_at_ms in BlockingStore(store, run_at_once).rows():
            yield number, key, value, expires_at_ms


def _create(db: DB, place: str, source: str, copy: ClusterCopy | None, full: bool, say: Say) -> Created:
    os.makedirs(place, exist_ok=True)
    earlier = [] if full else read_place(place)[0]
    known = {(file.size, file.sha256): file.path for backup in earlier for file in backup.files}
    now_ms = time.time_ns() // 1_000_000
    second = time.strftime("%Y%m%dT%H%M%S", time.gmtime(now_ms // 1000))
    backup_id = f"{second}{now_ms % 1000:03d}Z-{secrets.token_hex(2)}"
    folder = f"{place}/{backup_id}"
    _remove_leftovers(db.path)
    links = f"{db.path}/backup-{os.getpid()}-{backup_id}.tmp"
    try:
        db.checkpoint(links)
        os.mkdir(folder)
        files, copied = _copy_new(links, place, backup_id, known, say)
        backup = Backup(backup_id, now_ms, source, tuple(files))
        if copy is not None:
            backup = Backup(backup_id, now_ms, source, tuple(files), copy.timestamp, copy.digest, copy.keys)
        write_new(f"{folder}/{BACKUP_FILE}", iter([encode_backup(backup)]))
    except BaseException as error:
        _remove(folder, error)
        raise
    finally:
        shutil.rmtree(links, ignore_errors=True)  # what stays is removed by the next backup
    return Created(backup, len(copied), sum(file.size for file in copied))


def _copy_new(
    links: str, place: str, backup_id: str, known: dict[tuple[int, str], str], say: Say
) -> tuple[list[BackupFile], list[BackupFile]]:
    """(all files, those that were copied)"""
    files: list[BackupFile] = []
    copied: list[BackupFile] = []
    for name in _names(links):
        size, sha256 = hash_file(f"{links}/{name}")
        earlier = known.get((size, sha256))
        if earlier is not None and _has(f"{place}/{earlier}", size):
            files.append(BackupFile(name, earlier, size, sha256))
            continue
        file = BackupFile(name, f"{backup_id}/{name}", size, sha256)
        target = f"{place}/{file.path}"
        os.makedirs(os.path.dirname(target), exist_ok=True)
        copy_file(f"{links}/{name}", target, file)
        files.append(file)
        copied.append(file)
        say(f"copied {name}, {size:,} bytes")
    return files, copied


def _names(directory: str) -> list[str]:
    """Of all files in it, and in the folder of its log."""
    found = []
    for name in sorted(os.listdir(directory)):
        if os.path.isdir(f"{directory}/{name}"):
            found += [f"{name}/{inner}" for inner in sorted(os.listdir(f"{directory}/{name}"))]
        elif name != "LOCK":
            found.append(name)
    return found


def _has(path: str, size: int) -> bool:
    try:
        return os.stat(path).st_size == size
    except FileNotFoundError:
        return False


def _remove(folder: str, error: BaseException) -> None:
    """Of a backup that failed. If that fails too, the folder is no backup all the same."""
    try:
        shutil.rmtree(folder)
    except FileNotFoundError:
        pass
    except OSError as left:
        error.add_note(f"{folder} could not be removed: {left}")


def _remove_leftovers(directory: str) -> None:
    """Of processes that were killed during a backup: their links would keep old tables on the disk."""
    for name in os.listdir(directory):
        if name.startswith("backup-") and name.endswith(".tmp") and not name.startswith(f"backup-{os.getpid()}-"):
            shutil.rmtree(f"{directory}/{name}", ignore_errors=True)
