"""Fills a directory so that a program finds either a complete database there or none.

The database is built in a staging folder, which is PARTIAL inside an existing directory and WORKDIR.partial beside a
new one. The file UNFINISHED in it proves that the folder is ours, and lists the names that are being moved out of it.
Nothing else is ever removed, and no other file's mode is changed. The code calls the staging folder the *stage*, and
the file UNFINISHED its *mark*.
"""

import contextlib
import fcntl
import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from shlex import quote

from nokv._ext.base.disk import sync_data
from nokv.engine.directory.checks import STAGE, STAGE_MARK, directory_name
from nokv.engine.manifest.log import CURRENT
from nokv.env.ports import Files
from nokv.env.whole import write_synced
from nokv.errors import Locked, PreconditionFailed

MAGIC = "NoKV is making a database here. After an interruption, run the same command again.\n"
_WORK = "work"  # holds the database, and any scratch folders that the caller puts beside it


def check_free(workdir: str, files: Files) -> None:
    """Raise PreconditionFailed unless `workdir` is missing, is empty, or holds only what a killed `building` left.
    A directory with CURRENT is refused, because it is a database that a program may have used since."""
    workdir = directory_name(workdir)
    names = set(files.listdir(workdir)) - {"lost+found"} if files.exists(workdir) else set()
    if not names:
        return
    moved = _moved(f"{workdir}/{STAGE}")
    if moved is None or CURRENT in names or names - {STAGE, *moved}:
        raise PreconditionFailed(f"{workdir} is not empty", hint="name an empty directory, or a new one")


@contextmanager
def building(workdir: str, files: Files, *, private: bool = True) -> Iterator[str]:
    """Yield an empty directory whose database becomes `workdir` at the end of the block. An existing `workdir` keeps
    its owner and mode. An error or an interrupt leaves nothing. Only the owner may read `private` files."""
    workdir = os.path.realpath(directory_name(workdir))
    check_free(workdir, files)
    in_place = files.exists(workdir)
    stage = f"{workdir}/{STAGE}" if in_place else f"{workdir}.partial"
    with ExitStack() as locks:
        # 1. Keep other commands away, and take the staging folder.
        if in_place:
            _lock(locks, workdir, workdir)  # the engine takes the same lock
        else:
            files.makedirs(os.path.dirname(workdir))
        _claim(locks, stage, workdir, files)
        target = f"{stage}/{_WORK}/database"
        try:
            # 2. Check again under the lock, remove what a killed command has left, and let the caller build.
            check_free(workdir, files)
            _clear(stage, workdir if in_place else None, files)
            os.mkdir(f"{stage}/{_WORK}", 0o700)
            os.mkdir(target, 0o700 if private else 0o777)
            if in_place and not private:  # new files take their permissions from their directory
                os.chmod(target, stat.S_IMODE(os.stat(workdir).st_mode))
            yield target

            # 3. Put the database in its place.
            _settle(target, os.stat(workdir if in_place else stage), private=private)
            if in_place:
                _move_up(stage, target, workdir, files)
            else:
                check_free(workdir, files)
                files.rename(target, workdir)
                files.sync_dir(os.path.dirname(workdir))
        except BaseException as error:
            try:
                _remove(stage, workdir if in_place else None, files)
            except OSError as left:  # the next command removes it
                error.add_note(f"{stage} could not be cleaned up: {left}")
            raise
        _remove(stage, moved_to=None, files=files)


def _lock(locks: ExitStack, folder: str, workdir: str) -> None:
    """Lock `folder` until `locks` is closed. Raise Locked, which names `workdir`, if another process has the lock."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
    locks.callback(os.close, descriptor)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise Locked(f"another command is making {workdir}", hint="wait for it, or name another one") from None


def _claim(locks: ExitStack, stage: str, workdir: str, files: Files) -> None:
    """Create and lock the staging folder, or take over a folder that a killed command has left."""
    try:
        os.mkdir(stage, 0o700)
    except FileExistsError:
        if _moved(stage) is None:
            raise PreconditionFailed(f"{stage} is in the way", hint=f"look at it, then: rm -r {quote(stage)}") from None
        _lock(locks, stage, workdir)
        return
    try:
        _lock(locks, stage, workdir)
        write_synced(f"{stage}/{STAGE_MARK}", MAGIC.encode(), files)
        files.sync_dir(stage)
    except BaseException:
        with contextlib.suppress(OSError):  # the first error is the one to report
            _remove(stage, moved_to=None, files=files)
        raise


def _moved(stage: str) -> list[str] | None:
    """Return the names that may have left the staging folder, or None if `stage` is not a staging folder."""
    mark = f"{stage}/{STAGE_MARK}"
    if os.path.islink(stage) or not os.path.isfile(mark) or set(os.listdir(stage)) - {STAGE_MARK, _WORK}:
        return None
    with open(mark, encoding="utf-8", errors="replace") as file:
        if file.read(len(MAGIC)) != MAGIC:
            return None
        *listed, _unfinished_line = file.read().split("\n")
    # Only a plain name counts, so that no line leads out of the directory. One that is still inside was not moved.
    inside = f"{stage}/{_WORK}/database"
    return [name for name in listed if name.strip(".") and "/" not in name and not os.path.lexists(f"{inside}/{name}")]


def _move_up(stage: str, target: str, workdir: str, files: Files) -> None:
    """Move the database into the existing `workdir`. CURRENT goes last, because it makes the files a database."""
    check_free(workdir, files)
    names = [name for name in files.listdir(target) if name != CURRENT]
    with open(f"{stage}/{STAGE_MARK}", "a", encoding="utf-8") as mark:
        mark.writelines(f"{name}\n" for name in names)
        mark.flush()
        sync_data(mark.fileno())
    files.sync_dir(workdir)  # without the staging folder, a later command would take the moved files for a user's
    for step in (names, [CURRENT]):
        for name in step:
            files.rename(f"{target}/{name}", f"{workdir}/{name}")
        files.sync_dir(workdir)


def _settle(target: str, owner: os.stat_result, *, private: bool) -> None:
    """Give the files to `owner` if root made them, and close private ones to other users."""
    for folder, _, names in os.walk(target):
        for path in [folder, *(f"{folder}/{name}" for name in names)]:
            about = os.lstat(path)
            if private and about.st_mode & 0o077:
                os.chmod(path, about.st_mode & 0o700)
            if os.geteuid() == 0 and about.st_uid != owner.st_uid:
                os.lchown(path, owner.st_uid, owner.st_gid)


def _clear(stage: str, moved_to: str | None, files: Files) -> None:
    """Remove the unfinished database, including the part that has been moved to the directory `moved_to`."""
    # With CURRENT, the move was complete and the files are a database, which must stay.
    if moved_to is not None and not os.path.lexists(f"{moved_to}/{CURRENT}"):
        for path in filter(os.path.lexists, (f"{moved_to}/{name}" for name in _moved(stage) or ())):
            (shutil.rmtree if stat.S_ISDIR(os.lstat(path).st_mode) else files.remove)(path)
        os.truncate(f"{stage}/{STAGE_MARK}", len(MAGIC))
    if os.path.lexists(f"{stage}/{_WORK}"):
        shutil.rmtree(f"{stage}/{_WORK}")


def _remove(stage: str, moved_to: str | None, files: Files) -> None:
    """Do what `_clear` does, and then remove the staging folder itself."""
    _clear(stage, moved_to, files)
    with contextlib.suppress(FileNotFoundError):
        files.remove(f"{stage}/{STAGE_MARK}")
    files.rmdir(stage)
    files.sync_dir(os.path.dirname(stage))
