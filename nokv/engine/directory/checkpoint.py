"""Writes a checkpoint: a directory that opens as an independent database, made without copying tables.

    tables, value files   hard links, because they are immutable; copies on another file system
    wal/                  an empty log, because everything was flushed first
    MANIFEST              the source's manifest, except for the log number
    CURRENT               written last

A directory with tables but without CURRENT refuses to open, so a crash cannot leave a checkpoint that looks complete.
"""

import contextlib
from collections.abc import Sequence

from nokv.engine.compaction.values import value_name
from nokv.engine.directory.contents import WAL_DIRECTORY, is_own
from nokv.engine.manifest.edit import FileMeta, ValueFileMeta, VersionEdit
from nokv.engine.manifest.log import CURRENT, ManifestWriter, manifest_name, write_current
from nokv.engine.sst.external import place
from nokv.engine.sst.table import table_name
from nokv.engine.wal import Wal
from nokv.env.files import absolute
from nokv.env.ports import Files
from nokv.errors import PreconditionFailed

FIRST_LOG_NUMBER = 1  # the number of a new log's first segment
SEGMENT_BYTES = 1 << 20  # the size limit of a segment while the empty log is created


def write_checkpoint(
    files: Files,
    source: str,
    directory: str,
    tables: list[FileMeta],
    families: dict[str, int],
    last_sequence: int,
    values: list[ValueFileMeta],
    database_id: int,
) -> None:
    """Write a checkpoint of these tables durably. After an error, nothing of it is left.

    `source` is the directory that has `tables` and `values`, and `families` maps names to ids. The caller must keep the
    files from being removed meanwhile. Raises PreconditionFailed if `directory` exists and is not empty."""
    directory = absolute(files, directory)
    existed = files.exists(directory)
    if existed and files.listdir(directory):
        raise PreconditionFailed(f"{directory} is not empty", hint="give a directory that does not exist yet")

    try:
        files.makedirs(directory)
        new_log(files, f"{directory}/{WAL_DIRECTORY}")
        names = [table_name(meta.number) for meta in tables] + [value_name(meta.number) for meta in values]
        for name in names:
            place(files, f"{source}/{name}", f"{directory}/{name}")  # a hard link, or else a copy
        # The manifest gets the next free file number.
        number = max([0, *(meta.number for meta in tables), *(meta.number for meta in values)]) + 1
        write_manifest(files, directory, number, tables, families, last_sequence, FIRST_LOG_NUMBER, values, database_id)
    except BaseException:
        with contextlib.suppress(OSError):  # anything that stays has no CURRENT, so it does not open
            _empty(files, directory)
            if not existed:
                files.rmdir(directory)
        raise

    # Make the directory's own name durable.
    head, _, _name = directory.rpartition("/")
    parent = head or ("/" if directory.startswith("/") else ".")
    files.sync_dir(parent)


def new_log(files: Files, directory: str) -> None:
    """Durably create an empty write-ahead log."""
    files.makedirs(directory)
    Wal(files, directory, SEGMENT_BYTES, ()).close()


def write_manifest(
    files: Files,
    directory: str,
    number: int,
    tables: list[FileMeta],
    families: dict[str, int],
    last_sequence: int,
    log_number: int,
    values: Sequence[ValueFileMeta] = (),
    database_id: int = 0,
) -> None:
    """Durably write a manifest with one edit, and a CURRENT that names it.

    `number` is the manifest's file number, which must be above those of all tables and value files. `log_number` is the
    first segment of the log that an open replays."""
    name = manifest_name(number)
    writer = ManifestWriter(files, f"{directory}/{name}", number, database_id)
    try:
        writer.append(
            VersionEdit(
                log_number=log_number,
                next_file_number=number + 1,
                last_sequence=last_sequence,
                families=families,
                added=tables,
                values_added=list(values),
            )
        )
    finally:
        writer.close()
    files.sync_dir(directory)
    write_current(files, f"{directory}/{CURRENT}", name)


def _empty(files: Files, directory: str) -> None:
    """Remove what a failed checkpoint has written."""
    log = f"{directory}/{WAL_DIRECTORY}"
    if files.exists(log):
        for name in files.listdir(log):
            files.remove(f"{log}/{name}")
        files.rmdir(log)
    for name in files.listdir(directory):
        if is_own(files, f"{directory}/{name}"):
            files.remove(f"{directory}/{name}")
