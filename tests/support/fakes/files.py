"""CrashFiles, an in-memory disk that tracks what was synced and can crash at any operation.

It implements `nokv.env.ports.Files`, and tests/unit/fakes/test_files.py runs one suite on it and on real files.
`crash_clone(mode, seed)` returns the disk that the next process finds:

    process   only the process died: all writes are present, and unsynced ones are still unsynced
    keep      power loss, after everything had reached the disk
    drop      power loss: only synced data and names survive
    names     power loss: all data survives, but only the names that `sync_dir` covered
    torn      like keep, but the newest unsynced write ends at a 512-byte boundary
    random    power loss: each unsynced name change may survive, and each 512-byte sector keeps a random
              number of its earliest unsynced writes

`inodes.py` implements the file tree and these modes. As the interface requires, a log's zeroes are durable when
`open_log` returns, and so are the names that `makedirs` creates. One lock makes the whole disk thread-safe.
"""

import errno
import os
import posixpath
import random
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import NoReturn, get_args

from nokv.env.ports import Buffer, DirectoryLock, Files, LogFile, WritableFile
from tests.support.fakes.inodes import CrashMode, Directory, Inode, NameChange, Node, after_crash

__all__ = ["CRASH_MODES", "CrashFiles", "CrashMode", "CrashPoint", "Operation"]

CRASH_MODES: tuple[CrashMode, ...] = get_args(CrashMode)


class CrashPoint(BaseException):
    """Raised where the simulated process dies. It is a BaseException, so that `except Exception` cannot catch it."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation that changes the disk, as recorded in `CrashFiles.operations`."""

    number: int
    kind: str
    path: str
    detail: str = ""


class CrashFiles:
    """An in-memory `Files` that can simulate a crash.

    With `crash_at=k`, the k-th modifying operation and all later operations raise `CrashPoint`. If that operation is a
    write, a random prefix of it is still written, as when a process is killed during a copy. `operations` lists the
    modifying operations that have started.
    """

    def __init__(self, *, seed: int = 0, crash_at: int | None = None) -> None:
        self.seed = seed
        self.crash_at = crash_at
        self.operations: list[Operation] = []
        self._root = Directory()
        self._random = random.Random(seed)
        self._mutex = threading.RLock()
        self._dead = False
        self._locks: dict[int, list[_CrashLock]] = {}  # by the id of the inode

    @property
    def operation_count(self) -> int:
        return len(self.operations)

    @property
    def crashed(self) -> bool:
        return self._dead

    def kill(self) -> None:
        """Simulate the death of the process, so that every later operation on this object raises CrashPoint."""
        self._dead = True

    # -- Files --------------------------------------------------------------------------------------------------------
    def create(self, path: str) -> WritableFile:
        with self._mutex:
            number = self._begin("create", path)
            parent, name = self._parent(path)
            if isinstance(parent.names.get(name), Directory):
                _fail(errno.EISDIR, path)
            inode = Inode()
            self._change(number, [(parent, name, inode)])
            return _CrashWritableFile(self, path, inode)

    def open_log(self, path: str, capacity: int, *, recycle: str | None = None) -> LogFile:
        with self._mutex:
            number = self._begin("open_log", path, f"recycle {recycle}" if recycle else "")
            parent, name = self._parent(path)
            if name in parent.names:
                _fail(errno.EEXIST, path)

            # A recycled file loses its name, and its inode is emptied for the new log.
            effects: list[tuple[Directory, str, Node | None]] = []
            inode = Inode()
            if recycle is not None:
                old_parent, old_name = self._parent(recycle)
                old = old_parent.names.get(old_name)
                if not isinstance(old, Inode):
                    _fail(errno.ENOENT, recycle)
                effects.append((old_parent, old_name, None))
                if self._root.links(old) == 1:  # as on a real disk, a file with other links is not reused
                    inode = old
                    inode.data = bytearray()
                    inode.durable = bytearray()
                    inode.pending.clear()

            inode.size = inode.durable_size = capacity
            self._change(number, [*effects, (parent, name, inode)])
            return _CrashLogFile(self, path, inode, capacity)

    def reopen_log(self, path: str, capacity: int) -> LogFile:
        with self._mutex:
            self._check_alive()
            return _CrashLogFile(self, path, self._inode(path), capacity)

    def data_end(self, path: str) -> int:
        with self._mutex:
            self._check_alive()
            return len(self._inode(path).data)

    def map_file(self, path: str) -> Buffer:
        return memoryview(self.read_file(path))

    def read_file(self, path: str) -> bytes:
        with self._mutex:
            self._check_alive()
            return self._inode(path).content()

    def listdir(self, path: str) -> list[str]:
        with self._mutex:
            self._check_alive()
            return sorted(self._directory(path).names)

    def exists(self, path: str) -> bool:
        with self._mutex:
            self._check_alive()
            return self._find(path) is not None

    def size(self, path: str) -> int:
        with self._mutex:
            self._check_alive()
            return self._inode(path).size

    def identity(self, path: str) -> tuple[int, int, int, int, int]:
        with self._mutex:
            self._check_alive()
            inode = self._inode(path)
            return 0, inode.serial, self._root.links(inode), 0, inode.size  # this disk has no device and no times

    def makedirs(self, path: str) -> None:
        with self._mutex:
            self._begin("makedirs", path)
            directory = self._root
            for part in _parts(path):
                node = directory.names.get(part)
                if node is None:
                    node = Directory()
                    directory.names[part] = node
                    directory.durable[part] = node
                if not isinstance(node, Directory):
                    _fail(errno.EEXIST, path)
                directory = node

    def rename(self, source: str, target: str) -> None:
        with self._mutex:
            number = self._begin("rename", source, target)
            old_parent, old_name = self._parent(source)
            new_parent, new_name = self._parent(target)
            node = old_parent.names.get(old_name)
            if node is None:
                _fail(errno.ENOENT, source, target)

            # A directory may replace only an empty directory, and a file only a file.
            replaced = new_parent.names.get(new_name)
            if replaced is node:
                return  # POSIX does nothing if both names refer to the same file.
            if isinstance(replaced, Directory):
                if not isinstance(node, Directory):
                    _fail(errno.EISDIR, source, target)
                if replaced.names:
                    _fail(errno.ENOTEMPTY, source, target)
            elif isinstance(replaced, Inode) and isinstance(node, Directory):
                _fail(errno.ENOTDIR, source, target)
            self._change(number, [(old_parent, old_name, None), (new_parent, new_name, node)])

    def remove(self, path: str) -> None:
        with self._mutex:
            number = self._begin("remove", path)
            self._inode(path)  # this raises unless it is a file
            parent, name = self._parent(path)
            self._change(number, [(parent, name, None)])

    def rmdir(self, path: str) -> None:
        with self._mutex:
            number = self._begin("rmdir", path)
            if self._directory(path).names:
                _fail(errno.ENOTEMPTY, path)
            parent, name = self._parent(path)
            self._change(number, [(parent, name, None)])

    def link(self, source: str, target: str) -> None:
        with self._mutex:
            number = self._begin("link", source, target)
            inode = self._inode(source)
            parent, name = self._parent(target)
            if name in parent.names:
                _fail(errno.EEXIST, source, target)
            self._change(number, [(parent, name, inode)])

    def sync_dir(self, path: str) -> None:
        with self._mutex:
            self._begin("sync_dir", path)
            self._directory(path).sync()

    def sync_file(self, path: str) -> None:
        with self._mutex:
            self._sync(path, self._inode(path))

    def lock(self, path: str, *, shared: bool = False) -> DirectoryLock:
        with self._mutex:
            self._check_alive()
            parent, name = self._parent(path)
            if name not in parent.names:
                number = self._begin("lock", path)
                self._change(number, [(parent, name, Inode())])
            inode = self._inode(path)
            locks = self._locks.setdefault(id(inode), [])
            # Only shared locks can be held together.
            if locks and not (shared and all(other.shared for other in locks)):
                raise BlockingIOError(errno.EWOULDBLOCK, os.strerror(errno.EWOULDBLOCK), path)
            lock = _CrashLock(self, inode, shared)
            locks.append(lock)
            return lock

    # -- crashes ------------------------------------------------------------------------------------------------------
    def crash_clone(self, mode: CrashMode = "drop", *, seed: int | None = None) -> CrashFiles:
        """Return the disk that the next process finds after a crash. This object is not changed."""
        if mode not in CRASH_MODES:
            raise ValueError(f"unknown crash mode {mode!r}; one of {', '.join(CRASH_MODES)}")
        with self._mutex:
            seed = self.seed if seed is None else seed
            clone = CrashFiles(seed=seed)
            clone._root = after_crash(self._root, mode, random.Random(seed))
            return clone

    def rot(self, path: str, content: bytes) -> None:
        """Silently and durably replace a file's contents, to simulate corruption by the disk."""
        with self._mutex:
            inode = self._inode(path)
            inode.data, inode.durable = bytearray(content), bytearray(content)
            inode.size = inode.durable_size = len(content)
            inode.pending.clear()

    def unsynced(self) -> list[str]:
        """Return the paths of files with unsynced writes and of directories with unsynced names."""
        with self._mutex:
            return sorted(path for path, node in self._root.walk() if node.pending)

    # -- internals -----------------------------------------------------------------------------------------------------
    def _check_alive(self) -> None:
        if self._dead:
            raise CrashPoint("this process is dead")

    def _begin(self, kind: str, path: str, detail: str = "") -> int:
        """Record an operation and return its number, or crash. `_write` raises by itself, after writing a part."""
        self._check_alive()
        number = len(self.operations) + 1
        self.operations.append(Operation(number, kind, path, detail))
        if self.crash_at is not None and number >= self.crash_at:
            self._dead = True
            if kind != "write":
                raise CrashPoint(f"operation {number}: {kind} {path} {detail}".rstrip())
        return number

    def _change(self, number: int, effects: list[tuple[Directory, str, Node | None]]) -> None:
        """Add and remove names atomically. The change stays unsynced in each directory that it touches.

        Each effect is (directory, name, node), and removes the name if the node is None."""
        change = NameChange(number, effects)
        for directory in dict.fromkeys(directory for directory, _, _ in effects):
            change.apply(directory.names, directory)
            directory.pending.append(change)

    def _write(self, path: str, inode: Inode, offset: int, data: Buffer) -> int:
        """Write to a file. If the process dies in this operation, write a random prefix and raise CrashPoint."""
        content = bytes(data)
        with self._mutex:
            number = self._begin("write", path, f"{offset}+{len(content)}")
            if self._dead:
                inode.write(number, offset, content[: self._random.randrange(len(content) + 1)])
                raise CrashPoint(f"operation {number}: write {path} {offset}+{len(content)}")
            inode.write(number, offset, content)
            return len(content)

    def _sync(self, path: str, inode: Inode, start: int = 0, end: int | None = None) -> None:
        with self._mutex:
            self._begin("sync", path)
            inode.sync(start, end)

    def _find(self, path: str) -> Node | None:
        node: Node | None = self._root
        for part in _parts(path):
            node = node.names.get(part) if isinstance(node, Directory) else None
        return node

    def _directory(self, path: str) -> Directory:
        node = self._find(path)
        if node is None:
            _fail(errno.ENOENT, path)
        if not isinstance(node, Directory):
            _fail(errno.ENOTDIR, path)
        return node

    def _inode(self, path: str) -> Inode:
        node = self._find(path)
        if node is None:
            _fail(errno.ENOENT, path)
        if not isinstance(node, Inode):
            _fail(errno.EISDIR, path)
        return node

    def _parent(self, path: str) -> tuple[Directory, str]:
        """Return the directory that has the last name of `path`, and that name."""
        parts = _parts(path)
        if not parts:
            _fail(errno.EINVAL, path)
        node = self._find("/".join(parts[:-1]))
        if not isinstance(node, Directory):
            _fail(errno.ENOENT, path)
        return node, parts[-1]


def _fail(code: int, path: str, other: str | None = None) -> NoReturn:
    raise OSError(code, os.strerror(code), path, None, other)  # None is the place of the Windows error code.


def _parts(path: str) -> list[str]:
    """Split a path into its components. There is no current directory, so relative paths start at the root."""
    normal = posixpath.normpath(path)
    return [part for part in normal.split("/") if part not in ("", ".")]


class _CrashWritableFile:
    def __init__(self, files: CrashFiles, path: str, inode: Inode) -> None:
        self._files = files
        self._path = path
        self._inode = inode
        self._position = 0
        self._closed = False

    def write(self, data: Buffer, /) -> int:
        if self._closed:
            _fail(errno.EBADF, self._path)
        written = self._files._write(self._path, self._inode, self._position, data)
        self._position += written
        return written

    def sync(self) -> None:
        if self._closed:
            _fail(errno.EBADF, self._path)
        self._files._sync(self._path, self._inode)

    def close(self) -> None:
        self._closed = True


class _CrashLogFile:
    def __init__(self, files: CrashFiles, path: str, inode: Inode, capacity: int) -> None:
        self._files = files
        self._path = path
        self._inode = inode
        self._closed = False
        self.capacity = capacity

    def write(self, offset: int, data: Buffer, /) -> None:
        if self._closed:
            _fail(errno.EBADF, self._path)
        if offset < 0 or offset + len(data) > self.capacity:
            _fail(errno.EFBIG, self._path)
        self._files._write(self._path, self._inode, offset, data)

    def sync(self, start: int = 0, end: int | None = None, /) -> None:
        if self._closed:
            _fail(errno.EBADF, self._path)
        self._files._sync(self._path, self._inode, start, end)

    def close(self) -> None:
        self._closed = True


class _CrashLock:
    def __init__(self, files: CrashFiles, inode: Inode, shared: bool) -> None:
        self._files = files
        self._inode = inode
        self.shared = shared

    def release(self) -> None:
        with self._files._mutex:
            locks = self._files._locks.get(id(self._inode), [])
            if self in locks:
                locks.remove(self)


def _conforms(files: Callable[[], Files]) -> None:
    """Make the type checker verify that CrashFiles implements `Files`."""


_conforms(CrashFiles)
