"""Opens a directory with the engine's normal recovery, but without changing anything on disk.

`OverlayFiles` reads from another `Files`, and keeps all writes, renames and removals in memory. So `nokv migrate plan`
and the offline commands see exactly what an ordinary open would see, including the recovered tail of the log. The
directory lock is taken in shared mode, which keeps writers out and fails if one is present. Like every `Files`, it may
be used from any thread.
"""

import errno
import os
import posixpath
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

import nokv
from nokv.env.ports import Buffer, DirectoryLock, Files, LogFile, WritableFile

if TYPE_CHECKING:
    from nokv.engine.db import DB


def open_for_reading(workdir: str, mode: str, files: Files, *, wal_retainers: tuple[str, ...] = ()) -> DB:
    """Open a directory so that all writes are discarded. Raises Locked if it is open for writing elsewhere.

    `mode` is the mode that the directory must have. `wal_retainers` names the users of its log, such as Raft.
    """
    return nokv.open(
        workdir,
        create=False,
        mode=mode,
        files=OverlayFiles(files),
        executor=_NoBackground(),
        wal_retainers=wal_retainers,
        immutables_max=1 << 20,  # No flush will come, so a write must not wait for one.
    )


class _NoBackground:
    """An executor that skips flushes and compactions, whose results would be discarded."""

    def submit(self, step: Callable[[], None]) -> None:
        return

    def drain(self) -> None:
        return

    def close(self) -> None:
        return


class _NoLock:
    """Takes the place of the lock of a directory that has no lock file."""

    def release(self) -> None:
        return

    def abandon(self) -> None:
        return


class _MemoryFile:
    """A new file in memory. Syncing it does nothing."""

    def __init__(self) -> None:
        self.data = bytearray()

    def write(self, data: Buffer, /) -> int:
        self.data += data
        return len(data)

    def sync(self) -> None:
        return

    def close(self) -> None:
        return


class _MemoryLog:
    """A log file of a fixed size in memory. Syncing it does nothing."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.data = bytearray(capacity)

    def write(self, offset: int, data: Buffer, /) -> None:
        if offset < 0 or offset + len(data) > self.capacity:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self.data[offset : offset + len(data)] = data

    def sync(self, start: int = 0, end: int | None = None, /) -> None:
        return

    def close(self) -> None:
        return


_Node = _MemoryFile | _MemoryLog | str
"""The content behind a name. A str is a path in the base, which may have been renamed since."""


class OverlayFiles:
    """A `Files` over `base` that never changes `base`."""

    def __init__(self, base: Files) -> None:
        self._base = base
        self._mutex = threading.RLock()
        self._files: dict[str, _Node] = {}  # the files that were created, renamed or linked here
        self._folders: set[str] = set()  # the folders that were created here
        self._gone: set[str] = set()  # the removed paths, which are hidden in the base

    # -- looking up ---------------------------------------------------------------------------------------------------
    def _find(self, path: str) -> _Node | None:
        """Return the file in memory, its path in the base, or None if it does not exist."""
        path = posixpath.normpath(path)
        with self._mutex:
            if path in self._files:
                return self._files[path]
            if path in self._folders:
                return None
            return path if path not in self._gone and self._base.exists(path) else None

    def _require(self, path: str) -> _Node:
        found = self._find(path)
        if found is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return found

    def exists(self, path: str) -> bool:
        return posixpath.normpath(path) in self._folders or self._find(path) is not None

    def listdir(self, path: str) -> list[str]:
        folder = posixpath.normpath(path)
        with self._mutex:
            names: set[str] = set()
            # The base is also asked about a folder that exists nowhere, so that it raises its usual error.
            if folder not in self._folders or (folder not in self._gone and self._base.exists(folder)):
                names = {n for n in self._base.listdir(folder) if posixpath.join(folder, n) not in self._gone}
            for known in (*self._files, *self._folders):
                if posixpath.dirname(known) == folder:
                    names.add(posixpath.basename(known))
            return sorted(names)

    def map_file(self, path: str) -> Buffer:
        found = self._require(path)
        if isinstance(found, str):
            return self._base.map_file(found)
        return memoryview(found.data if isinstance(found, _MemoryLog) else bytes(found.data)).toreadonly()

    def read_file(self, path: str) -> bytes:
        found = self._require(path)
        return self._base.read_file(found) if isinstance(found, str) else bytes(found.data)

    def size(self, path: str) -> int:
        found = self._require(path)
        return self._base.size(found) if isinstance(found, str) else len(found.data)

    def identity(self, path: str) -> tuple[int, int, int, int, int]:
        found = self._require(path)
        if isinstance(found, str):
            return self._base.identity(found)
        device, inode, links, changed_ns = 0, id(found), 1, 0
        return device, inode, links, changed_ns, len(found.data)

    # -- changing the overlay -----------------------------------------------------------------------------------------
    def create(self, path: str) -> WritableFile:
        file = _MemoryFile()
        with self._mutex:
            self._files[posixpath.normpath(path)] = file
        return file

    def open_log(self, path: str, capacity: int, *, recycle: str | None = None) -> LogFile:
        log = _MemoryLog(capacity)
        with self._mutex:
            if recycle is not None:
                self.remove(recycle)
            self._files[posixpath.normpath(path)] = log
        return log

    def reopen_log(self, path: str, capacity: int) -> LogFile:
        log = _MemoryLog(capacity)
        with self._mutex:
            log.data[:] = self.read_file(path)
            self._files[posixpath.normpath(path)] = log
        return log

    def data_end(self, path: str) -> int:
        found = self._require(path)
        return self._base.data_end(found) if isinstance(found, str) else len(found.data)

    def makedirs(self, path: str) -> None:
        with self._mutex:
            folder = posixpath.normpath(path)
            # Add the missing parents too. The root is its own parent.
            while folder and folder != posixpath.dirname(folder) and not self.exists(folder):
                self._folders.add(folder)
                folder = posixpath.dirname(folder)

    def rename(self, source: str, target: str) -> None:
        with self._mutex:
            found = self._require(source)
            self.remove(source)
            self._files[posixpath.normpath(target)] = found

    def link(self, source: str, target: str) -> None:
        with self._mutex:
            if self.exists(target):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), target)
            self._files[posixpath.normpath(target)] = self._require(source)

    def remove(self, path: str) -> None:
        with self._mutex:
            self._require(path)
            name = posixpath.normpath(path)
            self._files.pop(name, None)
            self._gone.add(name)

    def rmdir(self, path: str) -> None:
        with self._mutex:
            if self.listdir(path):
                raise OSError(errno.ENOTEMPTY, os.strerror(errno.ENOTEMPTY), path)
            self._folders.discard(posixpath.normpath(path))
            self._gone.add(posixpath.normpath(path))

    def sync_dir(self, path: str) -> None:
        return

    def sync_file(self, path: str) -> None:
        return

    def lock(self, path: str, *, shared: bool = False) -> DirectoryLock:
        """Take a shared lock, but only if the lock file exists, because creating it would change the directory."""
        return self._base.lock(path, shared=True) if self._base.exists(path) else _NoLock()
