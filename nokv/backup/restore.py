"""Read a backup: into a directory, or only to prove that it can be restored.

A backup of format 3 consists of *runs* of tables (runs.py). Run 0 has all rows, and each later one has changes to them.
A *follower* (`backup follow`) may have stored a *chain* of later writes after a backup, which is then called its base.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import os
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

import nokv
from nokv._ext.base.crc32c import crc32c
from nokv._ext.sst.blockcache import BlockCache
from nokv._ext.sst.table import Table
from nokv._ext.sst.valuefile import ValueFile
from nokv.backup.building import building
from nokv.backup.bulk import level_for, new_history_sequence
from nokv.backup.catalog import choose_by_id, read_catalog
from nokv.backup.history import RESTORE
from nokv.backup.listing import RUNS_FORMAT, Backup, BackupFile
from nokv.backup.replay import Point, check_chain, locate, replay
from nokv.backup.repository import Repository, open_storage
from nokv.backup.storage import Archived, Storage, read_checked, write_new
from nokv.engine.compaction.values import value_name
from nokv.engine.directory.checkpoint import FIRST_LOG_NUMBER, new_log, write_manifest
from nokv.engine.directory.contents import WAL_DIRECTORY
from nokv.engine.directory.history import Branch, Identity, write_identity
from nokv.engine.directory.mode import MODE_FILE, read_mode
from nokv.engine.keyversions import MARKER, VERSIONS_FAMILY, write_origin
from nokv.engine.manifest.edit import FileMeta
from nokv.engine.manifest.log import CURRENT, manifest_number, new_database_id, read_manifest
from nokv.engine.opening import open_frozen
from nokv.engine.server_api import compact_reporting, has_key_versions, verify_reporting
from nokv.engine.sst.table import open_table, table_name
from nokv.engine.sst.writing import WrittenTable
from nokv.engine.tree.versions import VersionSet
from nokv.env.files import OsFiles
from nokv.errors import Corruption, NotFound, UsageError

if TYPE_CHECKING:
    from nokv.backup.transfer.bulk import StageProgress
    from nokv.backup.upload import Progress, Say

__all__ = ["Verified", "check_backup", "restore", "restore_point", "verify"]

_Download = Callable[[BackupFile, str], None]


@dataclass(slots=True)
class Verified:
    """The result of `verify`.

    `damaged` maps an id to what is wrong. `cut_off` has the backups that were never committed, and
    `archived` those that could not be checked because the bucket has archived some of their files.
    """

    whole: list[str] = field(default_factory=list)
    damaged: dict[str, str] = field(default_factory=dict)
    cut_off: dict[str, str] = field(default_factory=dict)
    archived: dict[str, str] = field(default_factory=dict)


def verify(place: Repository, backup_id: str | None = None, *, progress: Progress | None = None) -> Verified:
    """Check all backups, or one, with the changes that follow them. A shared file is read once. Raises NotFound if
    there is no backup at all."""
    storage = open_storage(place)
    catalog = read_catalog(storage)
    if backup_id is None:
        backups = catalog.backups
        verified = Verified(damaged=catalog.damaged, cut_off=catalog.unfinished, archived=catalog.archived)
    else:
        backups = [choose_by_id(catalog, storage.name, backup_id)]
        verified = Verified()
    if not backups and not verified.damaged and not verified.archived:
        raise NotFound(f"{storage.name} holds no complete backup", hint="check the path; is it mounted?")

    intact: set[BackupFile] = set()
    done, total = 0, sum(file.size for file in {file for backup in backups for file in backup.files})

    def checked(file: BackupFile) -> None:
        nonlocal done
        done += file.size
        if progress is not None:
            progress(done, total)

    for backup in backups:
        try:
            check_backup(storage, backup, intact, checked)
            check_chain(storage, catalog, backup)
            verified.whole.append(backup.id)
        except Archived as error:
            verified.archived[backup.id] = str(error)
        except (Corruption, OSError) as error:
            now = read_catalog(storage, catalog)
            if backup_id or backup.id in now.folders.keys() - now.pruned:  # otherwise it was pruned meanwhile
                verified.damaged[backup.id] = str(error)
    return verified


def check_backup(
    storage: Storage,
    backup: Backup,
    intact: set[BackupFile],
    checked: Callable[[BackupFile], None] = lambda _file: None,
) -> None:
    """Raise Corruption unless every file of the backup has its checksum, and every block of its tables is intact. One
    file is in memory at a time. Files in `intact` are not read again, and checked ones are added to it."""
    if backup.format < RUNS_FORMAT:
        _check_database(storage, backup, intact)
    for file in backup.files:
        if file in intact:
            continue
        if file.run is not None and file.name.endswith(".sst"):
            Table(_load(storage, file), f"{storage.name}/{file.path}", BlockCache(0)).verify()
        else:
            deque(read_checked(storage, file), maxlen=0)  # reading it to its end checks it
        intact.add(file)
        checked(file)


def _load(storage: Storage, file: BackupFile) -> bytearray:
    data = bytearray()
    for piece in read_checked(storage, file):
        data += piece
    return data


def _check_database(storage: Storage, backup: Backup, intact: set[BackupFile]) -> None:
    """Check a backup of format 1 or 2, which consists of a database's files, against its manifest."""
    files, where = {file.name: file for file in backup.files}, f"{storage.name}/{backup.id}"

    def load(name: str) -> bytearray:
        if name not in files:
            raise Corruption(f"the backup lacks {name}", path=where)
        return _load(storage, files[name])

    # 1. Replay the manifest that CURRENT names.
    words = load(CURRENT).decode(errors="replace").split()
    manifest = next((word for word in words if manifest_number(word) is not None), "a manifest")
    versions = VersionSet(where, OsFiles(), read_only=True)
    tables: dict[int, FileMeta] = {}
    edits, _torn_at = read_manifest(bytes(load(manifest)), where, manifest_number(manifest) or 0)
    for edit in edits:
        versions.fold(edit, tables, where)

    # 2. Check its tables and its value files.
    for meta in tables.values():
        name = table_name(meta.number)
        if files.get(name) not in intact:
            data = load(name)
            Table(data, f"{where}/{name}", BlockCache(0), meta=meta, global_sequence=meta.global_sequence).verify()
            if crc32c(data) != meta.crc32c:
                raise Corruption("the file's checksum differs from the manifest's", path=f"{where}/{name}", offset=0)
            intact.add(files[name])
    for value in versions.values.metas.values():
        name = value_name(value.number)
        if files.get(name) not in intact:
            ValueFile(load(name), f"{where}/{name}", value.number, value.size).verify()
            intact.add(files[name])


def restore(
    place: Repository,
    workdir: str | os.PathLike[str],
    backup_id: str | None = None,
    *,
    say: Say = lambda _line: None,
    say_file: Say = lambda _line: None,
    source: str | None = None,
    history: str | None = None,
    at: int | None = None,
    progress: Progress | None = None,
    bump_revision: int = 0,
    stages: StageProgress = lambda _stage, _done, _total: None,
) -> Backup:
    """Restore into `workdir` the backup with this id, or the one with the newest data up to the timestamp `at`.

    If a follower has stored changes, the result is the state at `at`, or else the newest one. With `backup_id`, changes
    are replayed only if `at` is given too. The base is returned. A time in a gap raises NotFound. `history`
    chooses among databases that have gone on under one source.

    The directory must be missing or empty. For a backup of `nokv etcd`, `bump_revision` raises the revision by this
    amount, and marks all earlier ones as compacted. Raises NotFound, Corruption, PreconditionFailed, and UsageError if
    `source` is needed. `progress` follows the download, and `stages` the work after it. `say_file` gets a line for each
    file, and `say` all other lines for the user."""
    storage = open_storage(place)
    point = locate(storage, read_catalog(storage), backup_id, source, at, history)
    restore_point(
        storage,
        point,
        workdir,
        say=say,
        say_file=say_file,
        progress=progress,
        bump_revision=bump_revision,
        stages=stages,
    )
    return point.backup


def restore_point(
    storage: Storage,
    point: Point,
    workdir: str | os.PathLike[str],
    *,
    say: Say,
    say_file: Say = lambda _line: None,
    progress: Progress | None = None,
    bump_revision: int,
    stages: StageProgress,
) -> None:
    """Like `restore`, for a state that `locate` has found."""
    backup, files, done = point.backup, OsFiles(), 0
    if bump_revision and backup.source != "etcd":
        raise UsageError(f"--bump-revision is for a backup of nokv etcd, and this one is of a {backup.source}")
    if not 0 <= bump_revision < (1 << 63) - backup.sequence:
        raise UsageError(f"the revision cannot be raised by {bump_revision}")
    for sentence in point.notes:
        say(sentence)
    total = sum(file.size for file in backup.files if file.run is None or file.name.endswith(".sst"))

    def download(file: BackupFile, path: str) -> None:
        nonlocal done
        write_new(path, read_checked(storage, file), private=backup.private)
        done += file.size
        if progress is not None:
            progress(done, total)
        say_file(f"{file.name}, {file.size:,} bytes")

    with building(os.fspath(workdir), files, private=backup.private) as target:
        # 1. Assemble the database. Raising the revision makes a second directory from the restored one.
        assembled = f"{target}.unchanged" if bump_revision else target
        os.makedirs(f"{assembled}/{WAL_DIRECTORY}")
        if not any(file.name.startswith(f"{WAL_DIRECTORY}/") for file in backup.files):  # only format 1 has a log
            new_log(files, f"{assembled}/{WAL_DIRECTORY}")
        position, database_id = backup.position, new_database_id()
        if backup.format >= RUNS_FORMAT:
            position = _merge_runs(storage, point, assembled, database_id, download, stages)
        for file in backup.files:
            if file.run is None:
                download(file, f"{assembled}/{file.name}")

        # 2. Adjust it. The new origin keeps a key's version in the source from matching one in this directory.
        if bump_revision:
            from nokv.backup.etcd import bump

            bump(assembled, target, bump_revision)
        elif backup.format < RUNS_FORMAT and not files.exists(f"{target}/{MODE_FILE}"):
            _forget_seed(target)
        write_origin(files, target, time.time_ns() // 1000)

        # 3. Check all its tables, before it gets its final name.
        with open_frozen(target, mode=read_mode(target, files).mode) as db:
            if damaged := verify_reporting(db, partial(stages, "checking")).damaged:
                raise damaged[0]
            start = backup.sequence + bump_revision if backup.source == "etcd" else db.sequence

        # 4. Record that it begins a new history.
        parent = backup.history.database if backup.history else 0
        digest = backup.digest if position == backup.position else ""
        branch = Branch(RESTORE, parent, position, start, backup.history_id, point.known, digest)
        write_identity(files, target, Identity(database_id, (branch,)))


def _merge_runs(
    storage: Storage, point: Point, target: str, database_id: int, download: _Download, stages: StageProgress
) -> int:
    """Make a database with the base in a deep level and the later runs in level 0, and let the engine compact it. That
    gives it the table format and the value files of any other database. Return the result of `replay`."""
    backup = point.backup
    files, level = OsFiles(), level_for(backup.table_bytes)
    metas: list[FileMeta] = []
    table_files = (file for file in backup.files if file.name.endswith(".sst"))
    for number, file in enumerate(table_files, start=1):
        path = f"{target}/{table_name(number)}"
        download(file, path)
        table = open_table(files, path, BlockCache(0))
        properties = {**table.properties, "size": file.size, "crc32c": crc32c(files.map_file(path))}
        metas.append(WrittenTable(number, path, properties).meta(0 if file.run else level))

    # The manifest takes the file number after those of the tables.
    sequence = new_history_sequence(max(backup.runs, backup.sequence if backup.source == "directory" else 0))
    write_manifest(files, target, len(metas) + 1, metas, backup.families, sequence, FIRST_LOG_NUMBER, (), database_id)

    with nokv.open(target, create=False) as db:
        position = replay(storage, point, db, partial(stages, "replaying"))
        # The versions of keys count from the write of this marker, so they do not include the jump to `sequence`.
        if has_key_versions(db):
            db.family(VERSIONS_FAMILY).put(MARKER, b"")
        compact_reporting(db, partial(stages, "compacting"))
    return position


def _forget_seed(target: str) -> None:
    """Remove the records of a store, which release 0.3.0 copied from a directory that was promoted but not served."""
    with open_frozen(target) as db:
        if "local" not in db.families() or not list(db.family("local").scan(prefix=b"region/\0", limit=1)):
            return
    from nokv.cluster.mvcc import (
        MVCC_FAMILIES,  # imported late, because other restores do not need the server's packages
    )
    from nokv.cluster.raftstore.offline.bootstrap import SEED_KEYS
    from nokv.cluster.raftstore.offline.rollback import forget_store

    with nokv.open(target, create=False) as db:
        pairs = (pair for name in MVCC_FAMILIES if name in db.families() for pair in db.family(name).scan(limit=3))
        if all(key in SEED_KEYS for key, _ in pairs):  # otherwise it was a store that had lost its MODE.json
            forget_store(db)
