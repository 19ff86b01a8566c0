"""FaultFiles, which wraps any disk and injects errors, short writes and syncs that do nothing.

It implements `nokv.env.ports.Files`, and is thread-safe.
"""

import errno
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from nokv.env.files import absolute, file_mode, hold, let_go
from nokv.env.ports import Buffer, DirectoryLock, Files, LogFile, WritableFile


@dataclass(slots=True)
class Fault:
    """One injected fault, which affects the calls that match `kind` and `path`.

    It starts at call number `at`, counting from 1, and lasts for `times` calls, or forever if that is None. `error` is
    an errno, "short" to write only half of the data, or "lie" to report success without doing anything.
    """

    kind: str
    at: int = 1
    times: int | None = 1
    error: int | Literal["short", "lie"] = errno.EIO
    path: str = ""
    calls: int = 0

    def strikes(self, kind: str, path: str) -> bool:
        """Count a call if it matches, and return True if the fault affects it."""
        if kind != self.kind or self.path not in path:
            return False
        self.calls += 1
        return self.calls >= self.at and (self.times is None or self.calls < self.at + self.times)


class FaultFiles:
    """Wraps a `Files` and injects faults.

    The kinds are create, open_log, write, sync, map_file, read_file, listdir, makedirs, rename, remove, rmdir, link,
    sync_dir and lock. A "short" write to a WritableFile returns the smaller count. On a LogFile it writes half of the
    bytes and raises ENOSPC. "lie" applies only to sync and sync_dir.

        files = FaultFiles(CrashFiles())
        files.fail("sync", at=3, path=".wal")
        files.fail("write", error=errno.ENOSPC, times=None)
    """

    def __init__(self, inner: Files) -> None:
        self.inner = inner
        self.faults: list[Fault] = []
        self.struck: list[tuple[str, str]] = []  # the kind and the path of each call that a fault has affected
        self._mutex = threading.Lock()

    def hold(self, path: str) -> FaultFiles:
        """Like `OsFiles.hold`. The result shares its faults with this object, including those that are added later."""
        held = FaultFiles(hold(self.inner, path))
        held.faults, held.struck, held._mutex = self.faults, self.struck, self._mutex
        return held

    def let_go(self) -> None:
        let_go(self.inner)

    def absolute(self, path: str) -> str:
        return absolute(self.inner, path)

    def mode(self, path: str) -> int:
        return file_mode(self.inner, path)

    def fail(
        self,
        kind: str,
        *,
        at: int = 1,
        times: int | None = 1,
        error: int | Literal["short", "lie"] = errno.EIO,
        path: str = "",
    ) -> Fault:
        """Add and return a `Fault`. `path` is matched as a substring, so "" matches every path."""
        if error == "short" and kind != "write":
            raise ValueError("only a write can be short")
        if error == "lie" and kind not in ("sync", "sync_dir"):
            raise ValueError("only sync and sync_dir can lie")
        fault = Fault(kind, at, times, error, path)
        with self._mutex:
            self.faults.append(fault)
        return fault

    def heal(self) -> None:
        """Remove all faults."""
        with self._mutex:
            self.faults.clear()

    def _strike(self, kind: str, path: str) -> Fault | None:
        """Raise the error of a fault that affects this call. Return a "short" or a "lie" fault to the caller."""
        with self._mutex:
            hits = [fault for fault in self.faults if fault.strikes(kind, path)]  # Every fault counts the call.
            if not hits:
                return None
            self.struck.append((kind, path))
        oldest = hits[0]  # If several faults strike, the one that was added first decides.
        if isinstance(oldest.error, int):
            raise _error(oldest.error, path)
        return oldest

    def create(self, path: str) -> WritableFile:
        self._strike("create", path)
        return _FaultWritableFile(self, path, self.inner.create(path))

    def open_log(self, path: str, capacity: int, *, recycle: str | None = None) -> LogFile:
        self._strike("open_log", path)
        return _FaultLogFile(self, path, self.inner.open_log(path, capacity, recycle=recycle))

    def reopen_log(self, path: str, capacity: int) -> LogFile:
        self._strike("open_log", path)
        return _FaultLogFile(self, path, self.inner.reopen_log(path, capacity))

    def data_end(self, path: str) -> int:
        return self.inner.data_end(path)

    def map_file(self, path: str) -> Buffer:
        self._strike("map_file", path)
        return self.inner.map_file(path)

    def read_file(self, path: str) -> bytes:
        self._strike("read_file", path)
        return self.inner.read_file(path)

    def listdir(self, path: str) -> list[str]:
        self._strike("listdir", path)
        return self.inner.listdir(path)

    def exists(self, path: str) -> bool:
        return self.inner.exists(path)

    def size(self, path: str) -> int:
        return self.inner.size(path)

    def identity(self, path: str) -> tuple[int, int, int, int, int]:
        return self.inner.identity(path)

    def makedirs(self, path: str) -> None:
        self._strike("makedirs", path)
        self.inner.makedirs(path)

    def rename(self, source: str, target: str) -> None:
        self._strike("rename", source)
        self.inner.rename(source, target)

    def remove(self, path: str) -> None:
        self._strike("remove", path)
        self.inner.remove(path)

    def rmdir(self, path: str) -> None:
        self._strike("rmdir", path)
        self.inner.rmdir(path)

    def link(self, source: str, target: str) -> None:
        self._strike("link", source)
        self.inner.link(source, target)

    def sync_dir(self, path: str) -> None:
        if self._strike("sync_dir", path) is None:
            self.inner.sync_dir(path)

    def sync_file(self, path: str) -> None:
        if self._strike("sync", path) is None:
            self.inner.sync_file(path)

    def lock(self, path: str, *, shared: bool = False) -> DirectoryLock:
        self._strike("lock", path)
        return self.inner.lock(path, shared=shared)


class _FaultWritableFile:
    def __init__(self, files: FaultFiles, path: str, inner: WritableFile) -> None:
        self._files = files
        self._path = path
        self._inner = inner

    def write(self, data: Buffer, /) -> int:
        if self._files._strike("write", self._path) is None:
            return self._inner.write(data)
        return self._inner.write(memoryview(data)[: len(data) // 2])

    def sync(self) -> None:
        if self._files._strike("sync", self._path) is None:
            self._inner.sync()

    def close(self) -> None:
        self._inner.close()


class _FaultLogFile:
    def __init__(self, files: FaultFiles, path: str, inner: LogFile) -> None:
        self._files = files
        self._path = path
        self._inner = inner

    @property
    def capacity(self) -> int:
        return self._inner.capacity

    @capacity.setter
    def capacity(self, value: int) -> None:
        self._inner.capacity = value

    def write(self, offset: int, data: Buffer, /) -> None:
        if self._files._strike("write", self._path) is None:
            self._inner.write(offset, data)
            return
        self._inner.write(offset, memoryview(data)[: len(data) // 2])
        raise _error(errno.ENOSPC, self._path)

    def sync(self, start: int = 0, end: int | None = None, /) -> None:
        if self._files._strike("sync", self._path) is None:
            self._inner.sync(start, end)

    def close(self) -> None:
        self._inner.close()


def _error(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)


def _conforms(files: Callable[[Files], Files]) -> None:
    """Make the type checker verify that FaultFiles implements `Files`."""


_conforms(FaultFiles)
