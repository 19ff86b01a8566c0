"""Keeps the data of a new server from the other users of its machine."""

from __future__ import annotations

import os
from pathlib import Path

__all__ = ["private_directory"]


def private_directory(path: str | os.PathLike[str]) -> None:
    """Create `path` with mode 0700 if it is missing. If it is empty, take away the rights of other users.

    The group of an existing directory keeps its rights, because somebody prepared it that way. A directory that holds
    data is left as it is. If we may not change the mode, as with a mounted volume, the umask protects the new files.
    """
    directory = Path(path)
    try:
        directory.mkdir(mode=0o700, parents=True)
    except FileExistsError:
        if not directory.is_dir() or any(entry.name != "lost+found" for entry in directory.iterdir()):
            return
        try:
            directory.chmod(directory.stat().st_mode & 0o7770)
        except PermissionError:
            os.umask(os.umask(0o077) | 0o007)
