"""The contracts of all impure dependencies. Each states who may call it, from which thread, and what is durable
afterwards.

A path is a `str`, absolute or relative to the current directory. Ports do not interpret it further.
"""

from collections.abc import Callable
from typing import Protocol, runtime_checkable

Buffer = bytes | bytearray | memoryview

Randrange = Callable[[int], int]
"""`randrange(n)` returns an int in [0, n). It is passed in, and is a state machine's only source of randomness."""


class Clock(Protocol):
    """A thread-safe clock. `monotonic_ns` never decreases. `time_ms` is the wall clock in Unix milliseconds, and may
    jump."""

    def monotonic_ns(self) -> int: ...
    def time_ms(self) -> int: ...


@runtime_checkable
class SchedulingClock(Clock, Protocol):
    """A clock that can also call back. It drives the timers of a directory that has an injected executor.

    `call_after_ns` returns at once. `callback` runs once, when `monotonic_ns` has advanced by `delay_ns`, on a thread
    that may submit tasks to that executor."""

    def call_after_ns(self, delay_ns: int, callback: Callable[[], None], /) -> None: ...


class WritableFile(Protocol):
    """A new file, written from front to back by one thread. Nothing is durable before `sync` returns, and the *name*
    not before `Files.sync_dir` of its directory returns. Errors are OSError."""

    def write(self, data: Buffer, /) -> int: ...
    def sync(self) -> None: ...
    def close(self) -> None: ...


class LogFile(Protocol):
    """A preallocated, pre-zeroed, fixed-capacity file for a write-ahead log. One writer at a time.

    When `write` returns, the bytes survive the death of this process; when `sync` returns they survive power loss:
    those from `start` to `end`, or all of them.
    Bytes never written read as zero. After `sync` raised, the caller must never call it again as if nothing happened.
    """

    capacity: int

    def write(self, offset: int, data: Buffer, /) -> None: ...
    def sync(self, start: int = 0, end: int | None = None, /) -> None: ...
    def close(self) -> None: ...


class DirectoryLock(Protocol):
    def release(self) -> None: ...


@runtime_checkable
class Files(Protocol):
    """A thread-safe file system. Errors are OSError with errno and filename set, as the operating system raises them.

    - `create`, `rename`, `remove`, `rmdir` and `link` are durable only after `sync_dir` of the directory has returned.
    - `create` replaces an existing name by a new, empty file. `rename` replaces its target atomically.
    - `makedirs` is `mkdir -p`, and is durable when it returns.
    - `open_log` raises FileExistsError for an existing name. It allocates all blocks, so it raises ENOSPC, except on
      file systems that allocate on write, which report it to the writer. Its zeros are durable when it returns, but
      its name is not. With `recycle`, it renames and zeroes that old file, unless the file has other links.
    - `reopen_log` opens a file that `open_log` created, without changing it.
    - `remove` is for files, and `rmdir` for empty directories. `listdir` returns sorted names.
    - `map_file` returns the whole file as a read-only buffer. It stays valid even if the file is removed.
    """

    def create(self, path: str) -> WritableFile: ...
    def open_log(self, path: str, capacity: int, *, recycle: str | None = None) -> LogFile: ...
    def reopen_log(self, path: str, capacity: int) -> LogFile: ...
    def data_end(self, path: str) -> int:
        """Return an offset from which the file is known to hold only zeros, without reading it. If unknown, return its
        size."""
        ...

    def map_file(self, path: str) -> Buffer: ...
    def read_file(self, path: str) -> bytes: ...
    def listdir(self, path: str) -> list[str]: ...
    def exists(self, path: str) -> bool: ...
    def size(self, path: str) -> int: ...
    def identity(self, path: str) -> tuple[int, int, int, int, int]:
        """Return (device, inode, hard links, change time in ns, size). The time distinguishes a copy that has reused
        the inode number of a deleted file."""
        ...

    def makedirs(self, path: str) -> None: ...
    def rename(self, source: str, target: str) -> None: ...
    def remove(self, path: str) -> None: ...
    def rmdir(self, path: str) -> None: ...
    def link(self, source: str, target: str) -> None: ...
    def sync_dir(self, path: str) -> None: ...
    def sync_file(self, path: str) -> None:
        """Make the content of an existing file durable, even if another process wrote it, such as a killed process's
        log."""
        ...

    def lock(self, path: str, *, shared: bool = False) -> DirectoryLock:
        """Take a lock that ends with the process. Raises BlockingIOError if a conflicting lock is held."""
        ...


class Executor(Protocol):
    """Runs background tasks such as flushes and compactions: on threads in production, and on demand in the simulator.

    `submit` returns at once, and `step` runs once, later, on another thread or in another iteration. The tasks of one
    executor never run concurrently. A task must not raise, but report errors to its owner itself. `drain` returns when
    all submitted tasks have run. No task runs after `close` has returned."""

    def submit(self, step: Callable[[], None]) -> None: ...
    def drain(self) -> None: ...
    def close(self) -> None: ...
