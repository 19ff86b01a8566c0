"""`destroy`: remove a database and nothing else (docs/internals/backup_design.md)."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator

from nokv.engine.compaction.values import value_name, value_number
from nokv.engine.directory.checks import LOCK_FILE, check_locks, directory_name, typed_os_errors
from nokv.engine.directory.contents import (
    SHARED_DIRECTORY,
    SHARED_MODES,
    WAL_DIRECTORY,
    is_own,
    own_shared_files,
    require_database,
)
from nokv.engine.directory.lock_owner import is_shared
from nokv.engine.directory.mode import STANDALONE, check_open, read_mode
from nokv.engine.encodings import is_note_file
from nokv.engine.keyversions import origin_number
from nokv.engine.manifest.log import CURRENT, manifest_number, read_current, read_manifest
from nokv.engine.sst.table import table_name, table_number
from nokv.engine.wal.recovery import is_log_file
from nokv.env.files import OsFiles, file_mode, hold
from nokv.env.ownership import read_part
from nokv.env.ports import Files
from nokv.errors import Corruption, Locked, NotSupported

# The errors of removing a folder that has to stay: a mount point, a symbolic link, or one in another user's folder.
STAYS = (errno.EBUSY, errno.ENOTDIR, errno.EACCES, errno.EPERM, errno.ENOTEMPTY, errno.EEXIST, errno.EROFS)


def destroy(
    path: str | os.PathLike[str], *, single_machine: bool = False, files: Files | None = None
) -> tuple[str, ...]:
    """Remove the database in the directory `path`: its tables, log and manifest. Other files and `lost/` stay.
    So does a file that the manifest does not name and that is too damaged to be recognised.

    Return the names that are left. If there are none, the directory is removed too, unless it is a mount point or a
    link, or may not be removed. Raises NotFound (there is no NoKV database, and nothing was touched), Locked, and
    ModeError (the directory is part of a cluster). `single_machine` is that of `nokv.open`."""
    path, files = directory_name(path), files or OsFiles()
    check_locks(files, path, single_machine=single_machine)
    with typed_os_errors(path, "removed"), locked(files, path, shared=False):
        check_open(path, STANDALONE, read_mode(path, files))
        remove_database(files, path)
        files.sync_dir(path)
        left = files.listdir(path)
        if not left:
            _remove_folder(files, path)
    return tuple(left)


def remove_database(files: Files, path: str, *, by_name: bool = False) -> None:
    """Remove the files of a database that no process writes any more. With `by_name`, the caller knows that NoKV has
    made the whole directory, so the content of a file need not prove it."""
    log, shared = f"{path}/{WAL_DIRECTORY}", f"{path}/{SHARED_DIRECTORY}"

    # 1. Remove the two folders. A `shared/` with other permissions is the user's, and stays.
    _remove(files, log, [name for name in _list(files, log) if by_name or is_log_file(files, f"{log}/{name}")])
    _remove_folder(files, log)
    mode = file_mode(files, shared)
    if stat.S_ISDIR(mode):
        _remove(files, shared, _list(files, shared) if by_name else own_shared_files(files, shared))
        if mode & 0o777 in SHARED_MODES:
            _remove_folder(files, shared)

    # 2. Remove the files at the top: those that are known by their names, and those whose content shows they are ours.
    named = {CURRENT, *filter(is_ours, files.listdir(path))} if by_name else _named_files(files, path)
    own = [name for name in files.listdir(path) if name in named or _is_own(files, path, name)]
    # These two go last, so that a repeated call still finds a database.
    _remove(files, path, sorted(own, key=lambda name: name in (CURRENT, LOCK_FILE)))


def is_ours(name: str) -> bool:
    """Return True for the name of a table, a value file, a manifest, an origin (keyversions.py) or a note."""
    return is_note_file(name) or any(
        parse(name) is not None for parse in (table_number, value_number, manifest_number, origin_number)
    )


def _is_own(files: Files, path: str, name: str) -> bool:
    """Return True if the content of a file shows that it is ours. The lock file, an origin and a note are empty."""
    if name == LOCK_FILE or origin_number(name) is not None or is_note_file(name):
        return read_part(files, f"{path}/{name}", start=0, size=1) == b""
    return is_own(files, f"{path}/{name}")


def _named_files(files: Files, path: str) -> set[str]:
    """Return the files that CURRENT and the manifest name. They are ours, however damaged they are."""
    names: set[str] = set()
    with contextlib.suppress(FileNotFoundError, Corruption, NotSupported):  # the content of each file decides then
        manifest = read_current(files, f"{path}/{CURRENT}")
        names |= {CURRENT, manifest}
        edits, _ = read_manifest(files.read_file(f"{path}/{manifest}"), manifest, manifest_number(manifest) or 0)
        for edit in edits:
            names |= {table_name(meta.number) for meta in edit.added}
            names |= {value_name(meta.number) for meta in edit.values_added}
            # A table that an edit both removes and adds has only moved to another level.
            names -= {table_name(number) for number in set(edit.removed) - {meta.number for meta in edit.added}}
    return names


def _list(files: Files, path: str) -> list[str]:
    try:
        return files.listdir(path)
    except FileNotFoundError, NotADirectoryError:
        return []


def _remove(files: Files, path: str, names: list[str]) -> None:
    for name in names:
        files.remove(f"{path}/{name}")


def _remove_folder(files: Files, path: str) -> None:
    """Remove the folder if it is empty and may be removed."""
    try:
        files.rmdir(path)
    except OSError as error:
        if error.errno not in (errno.ENOENT, *STAYS):
            raise


@contextlib.contextmanager
def locked(files: Files, path: str, *, shared: bool) -> Iterator[None]:
    """Lock the directory of a closed database. Raises NotFound if there is none, UsageError for a file, and Locked.

    `shared` asks for a shared lock, for a caller that only reads. It is unrelated to `nokv.open(shared=True)`."""
    require_database(files, path)
    if is_shared(path):
        raise Locked(f"{path} is open with shared=True", hint="close it in all processes first")
    if shared and not files.exists(f"{path}/{LOCK_FILE}"):  # a copy without a lock file cannot be open
        yield
        return
    try:
        lock = hold(files, path).lock(f"{path}/{LOCK_FILE}", shared=shared)  # this locks the directory too
    except BlockingIOError:
        raise Locked(f"{path} is open in another process, or in this one", hint="close it first") from None
    try:
        yield
    finally:
        lock.release()
