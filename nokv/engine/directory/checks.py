"""Checks of a database's directory before it is used, and the translation of the operating system's errors about it."""

import contextlib
import errno
import os
from collections.abc import Iterator

from nokv.engine.directory.contents import WAL_DIRECTORY, refuse_inside_cluster
from nokv.env.files import OsFiles, hold
from nokv.env.mounts import mount_with_local_locks
from nokv.env.ownership import PARTIAL
from nokv.env.paths import local_path
from nokv.env.ports import Files
from nokv.errors import NotFound, NotSupported, ReadOnly, Unavailable, UsageError

LOCK_FILE = "LOCK"
SINGLE_MACHINE = "NOKV_SINGLE_MACHINE"  # the variable that gives a whole process the option `single_machine`
STAGE, STAGE_MARK = "PARTIAL", "UNFINISHED"  # the folder in which a restore builds the database, and a file in it


def held_files(path: str, create: bool, read_only: bool, files: Files) -> Files:
    """Return files that keep resolving `path` to the directory that has this name now, even after a rename or a chdir.
    Create the directory if it is missing and `create` is true."""
    try:
        with contextlib.suppress(FileNotFoundError):
            return _hold(files, path)
        if not create:
            raise NotFound(f"{path} does not exist", hint=absent_hint(read_only))
        refuse_inside_cluster(files, path)
        files.makedirs(path)
        return _hold(files, path)
    except NotADirectoryError:
        if not files.exists(path):
            raise
        raise UsageError(f"{path} is a file, not a directory", hint="a database is a directory") from None


def _hold(files: Files, path: str) -> Files:
    """Return the files for `held_files`. Raises FileNotFoundError or NotADirectoryError."""
    held = hold(files, path)
    if not isinstance(held, OsFiles):  # OsFiles.hold has already checked that it is a directory
        held.listdir(path)
    return held


def absent_hint(read_only: bool) -> str:
    """Return the hint for an open that finds no database and may not create one."""
    if read_only:
        return "check the path: read_only=True makes no database"
    return "check the path, or create=True makes one"


def directory_name(path: str | os.PathLike[str]) -> str:
    """Return a caller's directory argument as text that can be passed to the operating system. Raises UsageError."""
    return local_path(path).rstrip("/") or "/"


@contextlib.contextmanager
def typed_os_errors(name: str, action: str = "opened") -> Iterator[None]:
    """Convert an OSError of an operation on the directory `name` to a NoKV error.

    `action` completes "cannot be ..." in the message, and selects the hint. The class says who can help: ReadOnly if
    the directory may not be written, UsageError if the path can never work, and Unavailable for the rest."""
    try:
        yield
    except OSError as error:
        what = f"{error.strerror or error}" + (f": {error.filename}" if error.filename else "")

        # The directory may not be written. A failed read is never reported as that, except on a read-only mount.
        if error.errno == errno.EROFS:
            hint = "mount its file system for writing"
            if action == "opened":
                hint = f"open it with read_only=True, or {hint}"
            raise ReadOnly(f"{name} cannot be written: {what}", cause=str(error), hint=hint) from error
        if action == "read":
            raise Unavailable(f"{name} cannot be read: {what}", hint="check the disk, then try again") from error
        if error.errno in (errno.EACCES, errno.EPERM):
            raise ReadOnly(
                f"{name} cannot be written: {what}", cause=str(error), hint="check its permissions"
            ) from error

        # The path is wrong.
        if error.errno == errno.ENOTDIR:
            hint = "a database is a directory" if action == "opened" else "give a directory"
            raise UsageError(f"{name}: a part of its path is a file", hint=hint) from error
        if error.errno in (errno.ENAMETOOLONG, errno.ELOOP):
            raise UsageError(f"{name} cannot be {action}: {what}", hint="give another path") from error
        if error.errno == errno.ENOENT:
            raise Unavailable(f"{name} cannot be {action}: {what}", hint="check the path") from error

        # The disk is full or failing.
        raise Unavailable(f"{name} cannot be {action}: {what}", hint="free some space, or check the disk") from error


def check_locks(files: Files, path: str, *, single_machine: bool) -> None:
    """Raise NotSupported if a lock on the directory is known not to keep out the writers of other machines.

    `single_machine` is the caller's word that there are none. The directory need not exist yet."""
    if single_machine or not isinstance(files, OsFiles):
        return
    mount = mount_with_local_locks(path)
    if mount is not None and os.environ.get(SINGLE_MACHINE) != "1":
        raise NotSupported(
            f"{path} is on a mount of {mount.name} that does not share its locks between machines, so a writer on "
            "another machine would destroy the database",
            hint=f"use a local disk; if no other machine ever writes this directory, set {SINGLE_MACHINE}=1, "
            "or pass single_machine=True",
        )


def check_writable(files: Files, path: str) -> None:
    """Raise OSError if no file can be created in the locked directory or in the folder of its log.

    An open creates no file, so the database would otherwise accept writes until its first flush."""
    if not isinstance(files, OsFiles):
        return
    for folder in (path, f"{path}/{WAL_DIRECTORY}"):
        if files.seems_writable(folder) or not files.exists(folder):
            continue
        # The permissions suggest a refusal, but only an attempt is certain.
        probe = f"{folder}/{PARTIAL}probe"
        try:
            files.create(probe).close()
            files.remove(probe)
        except OSError as error:
            if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):  # a full disk must still open
                raise OSError(error.errno, error.strerror, folder) from None
