"""Keeps the copies of a private database private: checkpoints, exported tables, and the files that a repair writes.

A database is *private* unless every user of the machine can read it. Only the owner may read a copy of a private one.
"""

import contextlib
import errno
import os
import stat
from pathlib import Path
from typing import Any, cast

from nokv.env.files import OsFiles
from nokv.env.ports import Files, WritableFile

OTHER_USERS = stat.S_IRWXG | stat.S_IRWXO


def is_private(directory: str) -> bool:
    """Return True unless every user of this machine can read the database in `directory`."""
    path = Path(os.path.realpath(directory))
    # Other users must be able to enter every folder on the way, and to read every file that holds data.
    if not path.exists() or any(not folder.stat().st_mode & stat.S_IXOTH for folder in (path, *path.parents)):
        return True
    return _has_private_file(path)


def _has_private_file(path: Path) -> bool:
    for file in (path / "CURRENT", *path.glob("*.sst"), *path.glob("*.val"), *path.glob("wal"), *path.glob("wal/*")):
        with contextlib.suppress(FileNotFoundError):  # the writer has removed it
            if not file.stat().st_mode & stat.S_IROTH:
                return True
    return False


def files_for_copy(files: Files, source: str) -> Files:
    """Return the files through which to write a copy of the database in the directory `source`."""
    return cast(Files, _PrivateFiles(files)) if _has_permissions(files) and is_private(source) else files


def files_for_repair(files: Files, directory: str) -> Files:
    """Return the files through which to repair a database.

    New files take the permissions of CURRENT, or else those of the directory. If CURRENT is lost, the directory may be
    open to more users than the data was."""
    path = Path(directory)
    if not _has_permissions(files) or (path / "CURRENT").exists():
        return files
    would_open_data = path.stat().st_mode & stat.S_IROTH and _has_private_file(path)
    return cast(Files, _PrivateFiles(files)) if would_open_data else files


def _has_permissions(files: Files) -> bool:
    """Return True for the files of the operating system, also behind a port that forwards its calls to them."""
    return hasattr(files, "create_private")


class _PrivateFiles:
    """A file port whose new files and folders only their owner may read. A folder that exists keeps its mode."""

    def __init__(self, files: Files) -> None:
        self._files = cast(OsFiles, files)

    def create(self, path: str) -> WritableFile:
        return self._files.create_private(path) if self._is_in_open_folder(path) else self._files.create(path)

    def makedirs(self, path: str) -> None:
        self._files.makedirs(path, 0o700)

    def link(self, source: str, target: str) -> None:
        """Make a hard link. It has the mode of its source, so refuse one that other users could read."""
        if self._is_in_open_folder(target) and self.mode(source) & OTHER_USERS:
            # `place` then copies the file, as it does for a link to another file system.
            raise OSError(errno.EXDEV, "other users could read a link", source)
        self._files.link(source, target)

    def _is_in_open_folder(self, path: str) -> bool:
        folder = os.path.join(os.path.dirname(path), ".")  # with the dot, a symbolic link is followed
        return bool(self.mode(folder) & OTHER_USERS)

    # These two are looked up on the class (env/files.py), where `__getattr__` does not help.
    def mode(self, path: str) -> int:
        return self._files.mode(path)

    def absolute(self, path: str) -> str:
        return self._files.absolute(path)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)
