"""Make a backup of an open database, of a directory, or of a running cluster.

The source is only read. Each function takes a folder or a URL as `place`, stores what has changed since the previous
backup, and returns when that has been read back and committed. With `full` it shares no file with earlier backups.
`source` names the database in the repository. `name_of_directory` and `name_in` give the default. With
`must_exist`, a repository that holds no backup yet is refused with NotFound.
"""

from __future__ import annotations  # noqa: TID251 - public signatures name types that are imported on demand

import shlex
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING

import nokv
from nokv.backup.catalog import Catalog, read_catalog, read_histories
from nokv.backup.changes import Page, Source
from nokv.backup.listing import Backup
from nokv.backup.placement import Sighting, is_successor
from nokv.backup.repository import Repository, open_storage
from nokv.backup.runs import Row
from nokv.backup.storage import Storage, list_backups
from nokv.backup.transfer.directory import DirectoryRows
from nokv.backup.upload import Created, Progress, Say, Upload
from nokv.cluster.timestamps import physical_ms
from nokv.engine.directory.ancestry import changed_ms, make_durable, read_stretches
from nokv.engine.directory.checks import directory_name
from nokv.engine.directory.contents import require_directory
from nokv.engine.directory.history import location_of, read_identity
from nokv.engine.directory.mode import MODE_FILE, PREPARING, SEEDED, STANDALONE, collapse_command, read_mode
from nokv.engine.directory.privacy import is_private
from nokv.engine.opening import open_frozen
from nokv.engine.reader import Reader
from nokv.engine.tree.versions import FIRST_FREE_FAMILY
from nokv.env.files import OsFiles
from nokv.env.ports import Files
from nokv.errors import Corruption, ModeError, NotFound, NotSupported

if TYPE_CHECKING:
    from nokv.backup.cluster import ClusterReader

__all__ = [
    "Created",
    "create_from_cluster",
    "create_from_database",
    "create_from_open_directory",
    "has_holes",
    "name_in",
    "name_of_directory",
    "open_repository",
    "sight_directory",
    "upload_cluster",
    "upload_snapshot",
]

CLUSTER_LOOKUPS = 48  # fewer than in a directory, because each takes several requests


def create_from_database(
    db: nokv.DB,
    place: Repository,
    *,
    full: bool = False,
    say: Say = lambda _line: None,
    say_file: Say = lambda _line: None,
    source: str | None = None,
    progress: Progress | None = None,
    must_exist: bool = False,
) -> Created:
    """Back up everything that was written to `db` before this call. Reads and writes go on meanwhile."""
    db._check_open()
    if db.mode != STANDALONE:
        raise NotSupported(f"{db.path} is {db.mode}: a store's data is not a database without its cluster")
    if _has_unlogged_writes(db):
        db.flush()
    storage, private = open_repository(place, must_exist=must_exist), is_private(db._absolute_path)
    name, catalog = (source, None) if source else name_of_directory(storage, db._absolute_path)
    with Upload(
        storage, name, private=private, full=full, say=say, say_file=say_file, progress=progress, earlier=catalog
    ) as upload:
        return _upload_directory(upload, db.path, db._files, STANDALONE)


def create_from_open_directory(
    workdir: str,
    place: Repository,
    *,
    scratch: str | None = None,
    full: bool = False,
    say: Say = lambda _line: None,
    say_file: Say = lambda _line: None,
    source: str | None = None,
    progress: Progress | None = None,
    must_exist: bool = False,
) -> Created:
    """Back up a snapshot of a directory, whether or not a program has it open.

    Only a directory of `nokv etcd` needs `scratch`, a local folder with room for two copies of it.
    """
    storage = open_repository(place, must_exist=must_exist)
    files, workdir = OsFiles(), directory_name(workdir)
    require_directory(files, workdir)

    # 1. Refuse a directory that is not a whole database: one that is being promoted, or that of a cluster's server.
    record = read_mode(workdir, files)
    if record.mode == PREPARING:
        hint = f"finish its promotion (nokv migrate init --db {shlex.quote(workdir)}), or undo it (migrate rollback)"
        raise ModeError(f"{workdir} is in mode {record.mode}, not standalone", mode=record.mode, hint=hint)
    if record.role != "etcd" and record.mode not in (STANDALONE, SEEDED):
        hint = f"back up its cluster: nokv backup create {shlex.quote(storage.name)} --db HOST:PORT"
        if record.role == "store":
            hint += f". If that is lost: {collapse_command(workdir)}"
        raise ModeError(f"{workdir} is in mode {record.mode}, not standalone", mode=record.mode, hint=hint)

    # 2. Upload its rows. The newest writes of an etcd member are only in its Raft log, so that is replayed in a copy.
    private = is_private(workdir)
    name, catalog = (source, None) if source else name_of_directory(storage, workdir)
    with Upload(
        storage, name, private=private, full=full, say=say, say_file=say_file, progress=progress, earlier=catalog
    ) as upload:
        if record.role != "etcd":
            return _upload_directory(upload, workdir, files, record.mode)
        from nokv.backup.etcd import import_member

        created_ms = _now_ms()
        with tempfile.TemporaryDirectory(prefix="nokv-backup-", dir=scratch) as folder:
            imported, revision, keys, cluster_id = import_member(workdir, folder)
            with open_frozen(imported, mode=record.mode, block_cache_bytes=0) as db:
                _upload_rows(upload, db, db.families())
            upload.add(MODE_FILE, files.read_file(f"{imported}/{MODE_FILE}"))
        # Any member may be backed up, so the history is that of their cluster.
        identity = read_identity(files, workdir, revision)._replace(location=f"etcd:{cluster_id:x}", incarnation=0)
        return upload.commit(Sighting("etcd", identity, created_ms), created_ms, keys=keys)


def create_from_cluster(
    coordinators: Sequence[str],
    place: Repository,
    *,
    at: int = 0,
    scratch: str | None = None,
    full: bool = False,
    timeout_s: float = 30.0,
    tls_dir: str | None = None,
    say: Say = lambda _line: None,
    say_file: Say = lambda _line: None,
    source: str | None = None,
    progress: Progress | None = None,
    must_exist: bool = False,
) -> Created:
    """Back up a snapshot of all regions, now or at the timestamp `at`. The data is streamed, so `scratch` is unused."""
    from nokv.backup.cluster import ClusterReader  # a backup of a directory needs no client

    storage = open_repository(place, must_exist=must_exist)
    with closing(ClusterReader(coordinators, at=at, timeout_s=timeout_s, tls_dir=tls_dir)) as cluster:
        say(f"the cluster is copied as of timestamp {cluster.timestamp}")
        name, catalog = (source, None) if source else name_in(storage, cluster)
        with Upload(
            storage, name, private=True, full=full, say=say, say_file=say_file, progress=progress, earlier=catalog
        ) as upload:
            return upload_cluster(upload, cluster)


def upload_cluster(upload: Upload, cluster: ClusterReader) -> Created:
    """Store and commit the snapshot that `cluster` reads."""
    now = cluster.now()
    upload.add_rows(cluster.families, Source(cluster.pages, cluster.row, CLUSTER_LOOKUPS), cluster.estimate_bytes)
    cluster.check_not_recovered()
    seen = Sighting("cluster", cluster.identity, physical_ms(cluster.timestamp), cluster.seed, cluster.seen.digest)
    seen = seen._replace(founded_ms=cluster.founded_ms)
    return upload.commit(seen, _now_ms(), cluster_now=now, keys=cluster.seen.keys)


def _has_unlogged_writes(db: nokv.DB) -> bool:
    """Return True if `db` has writes that a reader of its files would miss."""
    sequence = db.sequence
    with open_frozen(db.path, files=db._files) as reader:
        return reader.sequence < sequence or has_holes(reader)


def has_holes(reader: nokv.DB) -> bool:
    """Return True if a read-only database lacks writes that are older than its newest one.

    A write with log=False is only in the writer's memory. It shows as a hole in the sequences of the log.
    """
    assert isinstance(reader._parts, Reader)
    # The tables have all sequences up to `reached`. Each layer is a memtable with later writes from the log. From the
    # oldest on, each must begin with the next sequence, and must have no gap inside.
    reached = reader._stored_sequence
    for layer in reversed(reader._parts._layers):
        if layer.gap or layer.first > reached + 1:
            return True
        reached = layer.mem.largest_sequence
    return False


def _upload_directory(upload: Upload, path: str, files: Files, mode: str) -> Created:
    """Store and commit a snapshot of the directory at `path`. Raise ModeError if it is no longer in `mode`."""
    with open_frozen(path, mode=mode, files=files, block_cache_bytes=0) as reader:
        if reader.mode != mode:
            raise ModeError(f"{path} has just become {reader.mode}", mode=reader.mode, hint="run the command again")
        seen = sight_directory(files, path, reader.sequence)._replace(data_ms=_now_ms())
        # After a power cut that took stored writes, the directory would look like a copy that has never had them.
        make_durable(files, path)
        return upload_snapshot(upload, reader, seen)


def sight_directory(files: Files, path: str, sequence: int) -> Sighting:
    """Describe the snapshot of a directory that has just been taken at `sequence`. The caller adds its time."""
    seen = Sighting("directory", read_identity(files, path, sequence), 0)
    if not isinstance(files, OsFiles):
        return seen
    return seen._replace(stretches=read_stretches(files, path, sequence), changed_ms=changed_ms(files, path))


def upload_snapshot(upload: Upload, reader: nokv.DB, seen: Sighting) -> Created:
    """Store and commit a read-only database."""
    families = dict(reader._versions.families)  # including the hidden ones
    if reader.mode == SEEDED:  # the backup is the directory before its promotion, without the records of the store
        families = {name: number for name, number in families.items() if number not in range(1, FIRST_FREE_FAMILY)}
    try:
        counts = _upload_rows(upload, reader, families)
    except Corruption as error:
        if error.path.startswith(f"{reader.path}/"):
            error.hint = "no backup was made: restore an earlier one, or see nokv check and nokv repair"
        raise
    keys = sum(counts[number] for number in reader.families().values())
    return upload.commit(seen, seen.data_ms, keys=keys, is_exact=not reader._expiring)


def _upload_rows(upload: Upload, db: nokv.DB, families: Mapping[str, int]) -> Counter[int]:
    """Read the rows in one pass, which checks the checksums of everything that the backup will hold."""

    def pages() -> Iterator[Page]:
        for name in sorted(families, key=families.__getitem__):  # by id
            rows = DirectoryRows(db, name)
            yield families[name], rows.rows() if db._expiring else rows.pairs()  # pairs lack the expiry times

    def row(family: int, key: bytes) -> Row | None:
        names = [name for name, number in families.items() if number == family]
        found = list(DirectoryRows(db, names[0]).rows(key, key + b"\0")) if names else []
        return found[0] if found else None

    def estimate() -> int:
        return sum(DirectoryRows(db, name).estimate_bytes() for name in db._stored_families() if name in families)

    return upload.add_rows(families, Source(pages, row), estimate)


def open_repository(place: Repository, *, must_exist: bool) -> Storage:
    """Open the repository at `place`. With `must_exist`, raise NotFound if it holds no backup."""
    storage = open_storage(place)
    if must_exist and not list(list_backups(storage)):
        hint = "is it mounted? Make the first backup of a new repository without --must-exist"
        raise NotFound(f"{storage.name} holds no backup", hint=hint)
    return storage


def name_of_directory(storage: Storage, path: str, earlier: Catalog | None = None) -> tuple[str, Catalog]:
    """Return the default name of a directory as a source, and the catalog that was read to find it.

    That is HOST:PATH. A container gets a new host name with each start, so a directory keeps the name under which it,
    or the one that it replaces, has been backed up from the same path. A copy on another machine gets its own."""
    name = location_of(path)
    try:
        catalog = read_catalog(storage, earlier)
        identity = read_identity(OsFiles(), path, 0)
    except NotFound, FileNotFoundError:  # The first backup creates the repository.
        return name, Catalog()

    # 1. Find the sources that may be its own, the newest first.
    sources = catalog.sources(catalog.committed())
    databases = {identity.database, *(branch.database for branch in identity.branches[-1:])} - {0}
    related = [
        (backup.name, backup.history.location)
        for backup in sorted(catalog.committed(), key=lambda backup: backup.id, reverse=True)
        if backup.history and backup.history.database in databases and _path_in(backup.name) == _path_in(name)
    ]
    if name in sources:
        return name, catalog
    if used := next((other for other, location in related if location == name), None):
        return used, catalog

    # 2. Take one in which no other directory has gone on.
    for other in dict.fromkeys(other for other, _ in related):
        histories = read_histories(storage, catalog, sources[other])
        if is_successor(histories, identity, read_stretches(OsFiles(), path, sys.maxsize)):
            return other, catalog
    return name, catalog


def _path_in(name: str) -> str:
    return name.partition(":")[2]


def name_in(storage: Storage, cluster: ClusterReader, earlier: Catalog | None = None) -> tuple[str, Catalog]:
    """Return the default name of a cluster as a source, and the catalog that was read to find it.

    A cluster keeps the name under which it, or the directory from which it has grown, was last backed up."""
    try:
        catalog = read_catalog(storage, earlier)
    except NotFound:  # the first backup creates the repository
        return cluster.name, Catalog()
    backups, seed = catalog.committed(), cluster.seed

    def is_of_seed(backup: Backup) -> bool:
        if seed is None or backup.history is None:
            return seed is not None and backup.name == seed.location
        is_in_place = seed.location == backup.history.location or seed.incarnation == backup.history.incarnation
        return seed.database == backup.history.database and is_in_place

    own = [backup for backup in backups if cluster.name in (backup.name, backup.history and backup.history.location)]
    found = own or list(filter(is_of_seed, backups))
    # A name that was given for one backup does not become the default of a database that has its own.
    names = [backup.name for backup in sorted(found, key=lambda backup: backup.id)] or [cluster.name]
    defaults = [name for name in names if name in (cluster.name, seed and seed.location)]
    return (defaults or names)[-1], catalog


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
