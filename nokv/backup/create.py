"""Make a backup of an open database, of a directory, or of a running cluster.

The source is only read. Each function takes a folder or a URL as `place`, and returns when the backup has been read
back and committed. With `full` it shares no file with earlier backups. `source` names the database in the repository;
the default is HOST:PATH, or the id of the cluster.
"""

from __future__ import annotations

import os
import shlex
import socket
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing

import nokv
from nokv._ext.sst.blockcache import BlockCache
from nokv.backup.bulk import FamilyRow, finish_database, write_row_tables
from nokv.backup.image import MappingRecorder, MemoryFiles, check_table, image_of
from nokv.backup.repository import Repository, open_storage
from nokv.backup.upload import Created, Progress, Say, Upload
from nokv.engine.contents import require_directory
from nokv.engine.directory import directory_name
from nokv.engine.mode import MODE_FILE, PREPARING, SEEDED, STANDALONE, read_mode
from nokv.engine.reader import Reader
from nokv.engine.sst.table import open_table, table_name
from nokv.engine.versions import FIRST_FREE_FAMILY
from nokv.env.files import OsFiles
from nokv.env.ports import Files
from nokv.errors import ModeError, NotSupported
from nokv.transfer.directory import DirectoryRows, is_private

__all__ = ["Created", "create_from_cluster", "create_from_database", "create_from_open_directory"]


def create_from_database(
    db: nokv.DB,
    place: Repository,
    *,
    full: bool = False,
    say: Say = lambda _line: None,
    source: str | None = None,
    progress: Progress | None = None,
) -> Created:
    """Back up everything that was written to `db` before this call. Reads and writes go on meanwhile."""
    db._check_open()
    if db.mode != STANDALONE:
        raise NotSupported(f"{db.path} is {db.mode}: a store's data is not a database without its cluster")
    if _has_unlogged_writes(db):
        db.flush()
    name, private = source or _name_of(db._absolute_path), is_private(db._absolute_path)
    with Upload(open_storage(place), name, private=private, full=full, say=say, progress=progress) as upload:
        return _upload_directory(upload, db.path, db._files, STANDALONE)


def create_from_open_directory(
    workdir: str,
    place: Repository,
    *,
    scratch: str | None = None,
    full: bool = False,
    say: Say = lambda _line: None,
    source: str | None = None,
    progress: Progress | None = None,
) -> Created:
    """Back up a snapshot of a directory, whether or not a program has it open.

    Only a directory of `nokv etcd` needs `scratch`, a local folder with room for two copies of it.
    """
    storage, files, workdir = open_storage(place), OsFiles(), directory_name(workdir)
    require_directory(files, workdir)
    record = read_mode(workdir, files)
    if record.mode == PREPARING:
        hint = f"finish its promotion (nokv migrate init --db {shlex.quote(workdir)}), or undo it (migrate rollback)"
        raise ModeError(f"{workdir} is in mode {record.mode}, not standalone", mode=record.mode, hint=hint)
    if record.role != "etcd" and record.mode not in (STANDALONE, SEEDED):
        hint = f"back up its cluster: nokv backup create {shlex.quote(storage.name)} --db HOST:PORT"
        raise ModeError(f"{workdir} is in mode {record.mode}, not standalone", mode=record.mode, hint=hint)
    name, private = source or _name_of(workdir), is_private(workdir)
    with Upload(storage, name, private=private, full=full, say=say, progress=progress) as upload:
        if record.role != "etcd":
            return _upload_directory(upload, workdir, files, record.mode)
        from nokv.backup.etcd import import_member

        created_ms = _now_ms()
        with tempfile.TemporaryDirectory(prefix="nokv-backup-", dir=scratch) as folder:
            imported, revision, keys = import_member(workdir, folder)
            with nokv.open(imported, read_only=True, mode=record.mode) as db:
                upload.expected_bytes = db.table_bytes()
                _upload_rows(upload, db.families(), ((0, key, value, None) for key, value in db.scan()))
            upload.add(MODE_FILE, files.read_file(f"{imported}/{MODE_FILE}"))
        return upload.commit("etcd", created_ms, sequence=revision, keys=keys)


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
    source: str | None = None,
    progress: Progress | None = None,
) -> Created:
    """Back up a snapshot of all regions, now or at the timestamp `at`. The data is streamed, so `scratch` is unused."""
    from nokv.backup.cluster import ClusterReader  # a backup of a directory needs no client

    storage = open_storage(place)
    with closing(ClusterReader(coordinators, at=at, timeout_s=timeout_s, tls_dir=tls_dir)) as cluster:
        say(f"the cluster is copied as of timestamp {cluster.timestamp}")
        with Upload(storage, source or cluster.name, private=True, full=full, say=say, progress=progress) as upload:
            upload.expected_bytes = cluster.estimate_bytes()
            _upload_rows(upload, cluster.families, cluster.rows())
            for sentence in cluster.left_out():
                say(sentence)
            seen = cluster.seen
            return upload.commit("cluster", _now_ms(), timestamp=cluster.timestamp, digest=seen.digest, keys=seen.keys)


def _has_unlogged_writes(db: nokv.DB) -> bool:
    """Return True if `db` has writes that a reader of its files would miss.

    A write with log=False is only in the writer's memory. It shows as a gap in the sequences of the log.
    """
    sequence = db.sequence
    with nokv.open(db.path, read_only=True, files=MappingRecorder(db._files).port) as reader:
        assert isinstance(reader._parts, Reader)
        layers = reader._parts._layers
        late = bool(layers) and layers[-1].first > reader.stored_sequence + 1
        return reader.sequence < sequence or late or any(layer.gap for layer in layers)


def _upload_directory(upload: Upload, path: str, files: Files, mode: str) -> Created:
    recorder = MappingRecorder(files)
    with nokv.open(path, read_only=True, mode=mode, files=recorder.port) as reader:
        created_ms = _now_ms()
        if mode == SEEDED:  # the backup is the directory before its promotion, without the records of the store
            families = reader._versions.families
            own = {name: n for name, n in families.items() if n not in range(1, FIRST_FREE_FAMILY)}
            store, ordered = DirectoryRows(reader), sorted(own.items(), key=lambda item: item[1])
            _upload_rows(upload, own, ((n, *row) for name, n in ordered for row in store.family(name).rows()))
            keys = sum(reader.family(name).count() for name in reader.families() if name in own)
            return upload.commit("directory", created_ms, sequence=reader.sequence, keys=keys)
        image = image_of(reader, recorder.mapped)
        upload.expected_bytes = sum(memoryview(data).nbytes for data in image.values())
        for name, data in image.items():
            upload.add(name, data)
        keys = sum(reader.family(name).count() for name in reader.families())
        return upload.commit("directory", created_ms, sequence=reader.sequence, keys=keys)


def _upload_rows(upload: Upload, families: Mapping[str, int], rows: Iterable[FamilyRow]) -> None:
    """Turn sorted rows into the files of a database, and add them to `upload`.

    Each table is built, opened and checked in memory, and freed when it has been stored.
    """
    image, tables = MemoryFiles(), []
    for written in write_row_tables(image.port, upload.id, rows):
        table = open_table(image.port, written.path, BlockCache(0), written.meta(1))
        data = image.contents.pop(table_name(written.number))
        check_table(table, data)
        upload.add(table_name(written.number), data)
        tables.append(written)
    finish_database(image.port, upload.id, families, tables)
    for name, data in image.contents.items():
        upload.add(name, data)


def _name_of(path: str) -> str:
    name = f"{socket.gethostname()}:{os.path.realpath(path)}"
    return name if name.isprintable() else ascii(name)[1:-1]


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
