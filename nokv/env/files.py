"""The `Files` port on the operating system. The engine relies on these guarantees:

- `open_log` allocates every block before it maps them, so a full disk raises ENOSPC there. A copy-on-write file system
  may still refuse a store, which the writer is told. A store into the map survives `kill -9`, because the page cache
  belongs to the kernel. `sync` is one fdatasync.
- `OsFiles().hold(directory)` resolves every name below `directory` through an open descriptor. It is unaffected by a
  change of the current directory, by a rename of the directory, and by another directory taking its name.
- A directory lock is a `flock` on an open file description. A second opener fails, even in the same process, and the
  kernel releases the lock when the process dies. No file is ever removed to unlock.
- A new file gets the owner and group of its directory, and the permissions of its database's CURRENT. A single run
  as root, or as another member of the group, therefore does not lock out the directory's owner. Where there is no
  CURRENT yet, the umask decides, except that a group keeps its access to a directory that is set up for it.
- On macOS, syncs use F_FULLFSYNC, because fdatasync does not reach the medium.
"""

import contextlib
import errno
import fcntl
import mmap
import os
import stat
from collections.abc import Iterator
from typing import BinaryIO, Self

from nokv._ext.base.disk import (
    CAN_SYNC_RANGES,
    Directory,
    FileMap,
    LogMap,
    check_name,
    close_file,
    create_file,
    exists,
    identity,
    inherit,
    list_directory,
    read_file,
    remove_file,
    reserve_blocks,
    space_of,
    sync_data,
    sync_directory,
    sync_range,
    write_all,
    zero,
)
from nokv.env.descriptors import fill_standard_descriptors
from nokv.env.platform import LINUX
from nokv.env.ports import Buffer, Files, WritableFile

# A new log up to this size is filled with zeros, so that a sync of a record has no extent to convert and no size to
# journal. Larger logs are not, because reserved blocks also read as zero, and writing zeros costs as much as writing
# data. The zeros are stored through the map. A large `write` would create large folios in the page cache, a store
# dirties a whole folio, and every later sync would write up to a megabyte instead of a page.
ZEROED_BYTES_MAX = 1 << 20
BLOCK_BYTES = 4096
STAT_BLOCK_BYTES = 512  # the unit of `st_blocks`
READABLE = stat.S_IRUSR | stat.S_IRGRP | stat.S_IROTH
EXTENTS_MAX = 100  # maximum number of extents that are examined to find a file's last one
_HERE = Directory()  # always refers to the process's current directory


# The functions below offer what only some `Files` can do, with a fallback for the others.
def hold(files: Files, path: str) -> Files:
    """Return files that keep resolving `path` to the directory that has this name now.

    Files that cannot do that, such as those of tests, are returned unchanged. The method is looked up on the class,
    because a proxy that forwards unknown attributes would otherwise be bypassed."""
    method = getattr(type(files), "hold", None)
    return files if method is None else method(files, path)


def absolute(files: Files, path: str) -> str:
    """Return a caller's path in a form that does not depend on the current directory."""
    method = getattr(type(files), "absolute", None)
    return path if method is None else method(files, path)


def free_bytes(files: Files, directory: str) -> int:
    """Return the space that is left on the disk of `directory`, or 0 if that is unknown."""
    method = getattr(type(files), "free_bytes", None)
    return 0 if method is None else int(method(files, directory))


def disk_space(files: Files, directory: str) -> tuple[int, int]:
    """Return (free bytes, size in bytes) of the disk of `directory`, or (0, 0) if they are unknown."""
    method = getattr(type(files), "disk_space", None)
    return (0, 0) if method is None else method(files, directory)


def may_link(files: Files, source: str, target: str) -> bool:
    """Return False if a copy must take the place of a hard link, which would keep the owner and mode of `source`."""
    method = getattr(type(files), "suits", None)
    return method is None or bool(method(files, source, target))


def open_to_read(files: Files, path: str) -> BinaryIO:
    """Open a file of the operating system, for a caller that needs its descriptor."""
    fill_standard_descriptors()
    return open(files._open(path, os.O_RDONLY) if isinstance(files, OsFiles) else path, "rb", buffering=0)


def write_uncached(file: WritableFile, data: memoryview) -> int:
    """Try to write `data` past the page cache, and return the number of bytes written. They still need a sync.

    Return 0 if the system cannot do that. It needs the address, the size and the file's length in whole blocks."""
    if not LINUX or type(file) is not OsWritableFile:
        return 0
    flags = fcntl.fcntl(file.descriptor, fcntl.F_GETFL)
    try:
        fcntl.fcntl(file.descriptor, fcntl.F_SETFL, flags | os.O_DIRECT)
        return os.write(file.descriptor, data)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return 0
    finally:
        fcntl.fcntl(file.descriptor, fcntl.F_SETFL, flags)


def read_uncached(files: Files, path: str, start: int, size: int) -> bytes | None:
    """Return bytes of a file as its disk has them, or None if the system cannot read them past the page cache."""
    if not LINUX or not isinstance(files, OsFiles):
        return None
    with contextlib.suppress(OSError), open(files._open(path, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as file:
        if files.size(path) > BLOCK_BYTES:  # a smaller file may be stored in its inode, and is then read from the cache
            blocks = (size + BLOCK_BYTES - 1) // BLOCK_BYTES
            with mmap.mmap(-1, blocks * BLOCK_BYTES) as aligned:  # O_DIRECT needs whole blocks of aligned memory
                return aligned[: min(size, os.preadv(file.fileno(), [aligned], start))]
    return None


def file_mode(files: Files, path: str) -> int:
    """Return the type and permissions of `path`, without following a symbolic link, or 0 if there is no such name."""
    method = getattr(type(files), "mode", None)
    if method is not None:
        return int(method(files, path))
    if not files.exists(path):
        return 0
    try:
        files.listdir(path)
    except NotADirectoryError:
        return stat.S_IFREG | 0o600
    except FileNotFoundError:
        return 0
    return stat.S_IFDIR | 0o700


def is_linked_lock(status: os.stat_result) -> bool:
    """Return True for a lock file that a hard-linked copy of its directory shares. Our lock files are empty."""
    return stat.S_ISREG(status.st_mode) and status.st_nlink > 1 and not status.st_size


def let_go(files: Files) -> None:
    """Undo `hold`, so that names are resolved normally again. A second call does nothing."""
    method = getattr(type(files), "let_go", None)
    if method is not None:
        method(files)


class OsWritableFile:
    """A new file, written from front to back."""

    __slots__ = ("_fd", "path")

    def __init__(self, path: str, fd: int) -> None:
        self.path = path
        self._fd = fd

    def write(self, data: Buffer, /) -> int:
        return write_all(self._fd, memoryview(data).cast("B"))

    @property
    def descriptor(self) -> int:
        """The file descriptor, for compiled writers that append without the GIL."""
        return self._fd

    def sync(self) -> None:
        sync_data(self._fd)

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            close_file(fd)

    def __del__(self) -> None:
        if getattr(self, "_fd", -1) >= 0:
            self.close()


class MappedLogFile:
    """A preallocated file mapped for writing. `map` is what compiled writers store through."""

    __slots__ = ("capacity", "map", "path")

    def __init__(
        self, path: str, capacity: int, *, fresh: bool, at: Directory = _HERE, name: str | None = None
    ) -> None:
        self.path = path
        self.capacity = capacity
        self.map = LogMap(path, capacity, fresh, at, path if name is None else name)

    def write(self, offset: int, data: Buffer, /) -> None:
        view = memoryview(data).cast("B")
        with memoryview(self.map) as target:
            start, end = offset, offset + len(view)
            while start < end:  # one page at a time, for the reason in nokv/_ext/wal/pagewise.pxd
                stop = min(end, start - start % BLOCK_BYTES + BLOCK_BYTES)
                target[start:stop] = view[start - offset : stop - offset]
                start = stop
        self.map.check_stored(offset, len(view))

    def sync(self, start: int = 0, end: int | None = None, /) -> None:
        check_name(self.map.fd, self.path)  # fails if the file was removed, because its data could not be found again
        if end is not None and CAN_SYNC_RANGES:
            sync_range(self.map.fd, self.map, start, end)
            return
        if not LINUX:  # POSIX does not promise that the sync of a file covers its mapped pages.
            self.map.flush()
        sync_data(self.map.fd)

    def close(self) -> None:
        self.map.close()


class FileLock:
    """A held lock. `abandon` is for a forked child: it gives up its copy and leaves the parent's lock in place."""

    __slots__ = ("_fds", "_files")

    def __init__(self, fds: list[int], files: OsFiles | None = None) -> None:
        """`files`, if given, hold the directory until the lock is released."""
        self._fds = fds
        self._files = files

    def release(self) -> None:
        while self._fds:
            fd = self._fds.pop()
            fcntl.flock(fd, fcntl.LOCK_UN)
            os.close(fd)
        files, self._files = self._files, None
        if files is not None:
            files.let_go()

    def abandon(self) -> None:
        while self._fds:
            os.close(self._fds.pop())

    def __del__(self) -> None:
        self.abandon()


@contextlib.contextmanager
def _named(path: str, other: str | None = None) -> Iterator[None]:
    """Make errors name the whole path, instead of the part below a held directory."""
    try:
        yield
    except OSError as error:
        error.filename = path
        if other is not None:
            error.filename2 = other
        raise


class OsFiles:
    """`nokv.env.Files` over the operating system.

    `hold` returns a second object, which resolves the names below one directory through a descriptor, and passes all
    other names to the object that made it. Each operation therefore begins with `_place` or `_change`, which turn a
    path into a directory and a name in it."""

    __slots__ = ("_below", "_directory", "_held", "_inner", "_lock", "_outer", "_reserve_inode")
    _below: str  # the prefix of the paths of files in `_directory`
    _directory: str  # the path for which `_held` stands
    _lock: tuple[str, tuple[int, int]] | None  # the name and (device, inode) of our lock file in `_directory`
    _held: Directory | None  # the open directory, or None if this object holds none or has let it go
    _outer: OsFiles | None  # the object whose `hold` has made this one
    _inner: list[OsFiles]  # the holds that end with this one
    _reserve_inode: int | None  # the file that `reserve` has last written

    def __new__(cls, *_args: object, **_options: object) -> Self:  # so that subclasses need not call __init__
        files = super().__new__(cls)
        files._directory = files._below = ""
        files._held = files._outer = files._lock = files._reserve_inode = None
        files._inner = []
        return files

    # -- directories that are held ------------------------------------------------------------------------------------
    def hold(self, path: str, found_at: str | None = None) -> Self:
        """Return files that keep resolving `path` to the directory that has this name now, until `let_go` is called.

        With `found_at`, `path` stands for the directory of that name. Raises NotADirectoryError or
        FileNotFoundError."""
        directory = Directory(path, *self._place(found_at or path))
        if type(self) is OsFiles:
            held = type(self)()
        else:
            import copy

            held = copy.copy(self)
            if hasattr(self, "__dict__"):  # both objects share a subclass's attributes
                held.__dict__ = self.__dict__  # type: ignore[misc]
        held._directory = path
        held._below = f"{path}/"
        held._held = directory
        held._outer = self
        held._inner = []
        held._lock = None
        if self._held is not None:
            self._inner.append(held)
        return held

    def let_go(self) -> None:
        """Resolve names normally again. Operations that have begun still finish in the held directory."""
        while self._inner:
            self._inner.pop().let_go()
        self._held = self._lock = None

    def held_directory(self) -> Directory:
        """Return the directory that `hold` opened."""
        assert self._held is not None
        return self._held

    def watch_lock(self, name: str, fd: int) -> None:
        """Refuse changes in the held directory as soon as `name` is no longer the lock file `fd`."""
        about = os.fstat(fd)
        self._lock = name, (about.st_dev, about.st_ino)

    def absolute(self, path: str) -> str:
        """Return `path` as an absolute path."""
        return os.path.join(os.getcwd(), path)

    def free_bytes(self, directory: str) -> int:
        """Return the space that is left on the disk of `directory`, or 0 if that is unknown."""
        free, _size = self.disk_space(directory)
        return free

    def disk_space(self, directory: str) -> tuple[int, int]:
        """Return (free bytes, size in bytes) of the disk of `directory`, or (0, 0) if they are unknown."""
        try:
            return space_of(directory, *self._place(directory))
        except OSError:
            return 0, 0

    def _place(self, path: str) -> tuple[Directory, str]:
        """Return the directory in which to resolve `path`, and the path relative to it."""
        held = self._held
        if held is not None:
            if path.startswith(self._below) and "/../" not in path:
                return held, path.removeprefix(self._below)
            if path == self._directory:
                return held, "."
        return (_HERE, path) if self._outer is None else self._outer._place(path)

    def _change(self, path: str) -> tuple[Directory, str]:
        """Like `_place`, for a name that is about to change.

        Raise OSError if the lock file is not the one that we took. The directory's files were then replaced while it
        was open, for example by a backup, and our files must not be mixed with them."""
        if self._lock is not None and self._held is not None:
            name, inode = self._lock
            with contextlib.suppress(FileNotFoundError):  # a lock file that was merely removed does no harm
                about = os.stat(name, dir_fd=self._held.fd)
                if (about.st_dev, about.st_ino) != inode:
                    raise OSError(errno.ESTALE, "the directory's files were replaced while it was open", path)
        return self._place(path)

    # -- the port -----------------------------------------------------------------------------------------------------
    def create(self, path: str) -> OsWritableFile:
        # A process that still maps an old file of the same name keeps its contents.
        return OsWritableFile(path, create_file(path, *self._change(path)))

    def create_private(self, path: str) -> OsWritableFile:
        """Like `create`, but only the owner may read the file, from its first moment on."""
        with contextlib.suppress(FileNotFoundError):
            self.remove(path)
        file = OsWritableFile(path, self._open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        inherit(file.descriptor, *self._place(path), permissions=False)
        return file

    def open_log(self, path: str, capacity: int, *, recycle: str | None = None) -> MappedLogFile:
        if recycle is not None:
            # An old file can be recycled only if it has the right size and no other name.
            about = self._stat(recycle)
            if about.st_size != capacity or about.st_nlink > 1:
                self.remove(recycle)  # a reader may have mapped it, so never truncate; other links are backups
                recycle = None
        if recycle is not None:
            self.rename(recycle, path)
        at, name = self._change(path)
        file = MappedLogFile(path, capacity, fresh=recycle is None, at=at, name=name)

        # Zero a recycled or a small file (see ZEROED_BYTES_MAX). If that fails, remove it again.
        try:
            if recycle is not None or capacity <= ZEROED_BYTES_MAX:
                zero(file.map, capacity)
            if recycle is not None:
                file.sync()  # otherwise a power loss could bring back the file's old records
        except OSError as error:
            file.close()
            error.filename = error.filename or path
            with contextlib.suppress(OSError):  # if it stays, it is an unused file without a header
                self.remove(path)
            raise
        return file

    def reopen_log(self, path: str, capacity: int) -> MappedLogFile:
        at, name = self._place(path)
        return MappedLogFile(path, capacity, fresh=False, at=at, name=name)

    def reserved_bytes(self, path: str) -> int:
        """Return the space that shortening a file of `reserve` would free: none for a sparse or hard-linked copy."""
        at, name = self._place(path)
        try:
            about = os.stat(name, dir_fd=at.fd, follow_symlinks=False)
        except OSError:
            return 0
        # ZFS counts the blocks of a file only some seconds after they were written.
        has_blocks = about.st_blocks * STAT_BLOCK_BYTES >= about.st_size // 2 or self._reserve_inode == about.st_ino
        return about.st_size if stat.S_ISREG(about.st_mode) and about.st_nlink == 1 and has_blocks else 0

    def reserve(self, path: str, size: int, piece_bytes: int) -> None:
        """Make a file without data take `size` bytes of the disk, or remove it for 0. Its first sector is zeros.

        After an OSError, the file has as many whole pieces as the disk had room for. Nothing is synced."""
        if not size:
            self.remove(path)
            return
        old_size = self.reserved_bytes(path)
        at, name = self._change(path)
        fd = self._open(path, os.O_WRONLY | os.O_NOFOLLOW) if old_size else create_file(path, at, name)
        try:
            self._reserve_inode = os.fstat(fd).st_ino
            reserve_blocks(fd, old_size, size, piece_bytes)
        except OSError:
            if size > old_size:
                raise
        else:
            return
        finally:
            os.close(fd)
        # Shortening has failed. A copy-on-write file system may need room for that, but not to remove the file.
        self.remove(path)
        self.reserve(path, size, piece_bytes)

    def data_end(self, path: str) -> int:
        """Jump from hole to hole, and return the end of the last data. See `Files.data_end`."""
        if not hasattr(os, "SEEK_DATA"):
            return self.size(path)
        fd = self._open(path, os.O_RDONLY)
        try:
            size = os.fstat(fd).st_size
            end = 0
            for _ in range(EXTENTS_MAX):
                try:
                    end = os.lseek(fd, os.lseek(fd, end, os.SEEK_DATA), os.SEEK_HOLE)
                except OSError as error:
                    return end if error.errno == errno.ENXIO else size  # no more data, or SEEK_DATA is not supported
            return size
        finally:
            os.close(fd)

    def map_file(self, path: str) -> Buffer:
        return memoryview(FileMap(path, *self._place(path)))

    def read_file(self, path: str) -> bytes:
        return read_file(path, *self._place(path))

    def listdir(self, path: str) -> list[str]:
        return sorted(list_directory(path, *self._place(path)))

    def exists(self, path: str) -> bool:
        return exists(path, *self._place(path))

    def mode(self, path: str) -> int:
        """See `file_mode`."""
        try:
            return self._stat(path, follow=False).st_mode
        except FileNotFoundError, NotADirectoryError:
            return 0

    def seems_writable(self, path: str) -> bool:
        """Return True if the system says that this process may change `path`. A sandbox may wrongly deny that."""
        at, name = self._place(path)
        return os.access(name, os.W_OK, dir_fd=at.fd, effective_ids=True)

    def size(self, path: str) -> int:
        return self._stat(path).st_size

    def identity(self, path: str) -> tuple[int, int, int, int, int]:
        return identity(path, *self._place(path))

    def makedirs(self, path: str, mode: int = 0o777) -> None:
        """Create a directory and its missing parents, each with the owner of its parent, and sync their names. As with
        `os.makedirs`, `mode` applies only to the directory itself."""
        missing = []
        while path and not self._is_directory(path):
            missing.append(path)
            path = os.path.dirname(path)
        inside = bool(missing) and self._is_in_database(path)  # the umask decides about a database's own directory
        for folder in reversed(missing):
            at, name = self._place(folder)
            folder_mode = mode if folder == missing[0] else 0o777
            with contextlib.suppress(FileExistsError), _named(folder):
                os.mkdir(name, folder_mode, dir_fd=at.fd)
                fd = self._open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                try:
                    inherit(fd, at, name, permissions=inside and folder_mode == 0o777)
                finally:
                    os.close(fd)
            self.sync_dir(os.path.dirname(folder))

    def _is_in_database(self, path: str) -> bool:
        """Return True if the directory `path` is a database's, or lies below one."""
        at, _name = self._place(path)
        if at is not _HERE:  # it lies in a held directory
            return True
        while not self.exists(os.path.join(path, "CURRENT")):
            path, below = os.path.dirname(path), path
            if path == below:  # the top of the path has been reached
                return False
        return True

    def rename(self, source: str, target: str) -> None:
        at, name = self._place(source)
        to, new_name = self._change(target)
        with _named(source, target):
            os.replace(name, new_name, src_dir_fd=at.fd, dst_dir_fd=to.fd)

    def remove(self, path: str) -> None:
        remove_file(path, *self._change(path))

    def rmdir(self, path: str) -> None:
        at, name = self._place(path)
        with _named(path):
            os.rmdir(name, dir_fd=at.fd)

    def link(self, source: str, target: str) -> None:
        at, name = self._place(source)
        to, new_name = self._change(target)
        with _named(source, target):
            os.link(name, new_name, src_dir_fd=at.fd, dst_dir_fd=to.fd)

    def suits(self, source: str, target: str) -> bool:
        """Return True if `target` may become another name of `source`: it has the readers of that database's files."""
        directory = os.path.dirname(target) or "."
        file, folder = self._stat(source), self._stat(directory)
        readers = file.st_mode & READABLE
        if readers != self._stat(f"{directory}/CURRENT").st_mode & READABLE:
            return False
        if readers == READABLE:  # Every user can read it. Only root could give a copy a better owner.
            return file.st_uid == folder.st_uid or os.geteuid() != 0
        return (file.st_uid, file.st_gid) == (folder.st_uid, folder.st_gid)

    def sync_dir(self, path: str) -> None:
        sync_directory(path or ".", *self._place(path or "."))

    def sync_file(self, path: str) -> None:
        try:
            fd = self._open(path, os.O_RDWR)
        except OSError as error:
            if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS, errno.ETXTBSY):
                raise
            fd = self._open(path, os.O_RDONLY)  # another user's file; most systems sync it anyway
        try:
            sync_data(fd)
        finally:
            os.close(fd)

    def lock(self, path: str, *, shared: bool = False) -> FileLock:
        """Lock the file `path`. In a held directory, lock the directory too, because people remove lock files to clean
        up or to force an unlock. Releasing the lock also ends the `hold`."""
        kind = (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB
        fds: list[int] = []
        lock = FileLock(fds, self if self._held is not None else None)
        try:
            with _named(path):
                # 1. Lock the directory.
                if self._held is not None and os.path.dirname(path) == self._directory:
                    fds.append(self._open(self._directory, os.O_RDONLY | os.O_DIRECTORY))
                    try:
                        fcntl.flock(fds[-1], kind)
                    except BlockingIOError:
                        raise
                    except OSError:  # a network file system that locks files only
                        os.close(fds.pop())
                has_directory = bool(fds)

                # 2. Lock the file.
                fds.append(self._open(path, os.O_RDONLY) if shared else self._open_lock(path))
                fcntl.flock(fds[-1], kind)

                # 3. A hard-linked copy has the same lock file, and opening one directory must not lock the other.
                # Replacing the file is safe only under the directory's lock.
                if has_directory and not shared and is_linked_lock(self._stat(path, follow=False)):
                    self.remove(path)
                    own = self._create_lock(path)
                    os.close(fds.pop())
                    fds.append(own)
                    fcntl.flock(own, kind)
                if has_directory:
                    self.watch_lock(os.path.basename(path), fds[-1])
            return lock
        except BaseException:
            lock.abandon()
            raise

    def _open_lock(self, path: str) -> int:
        with contextlib.suppress(FileNotFoundError):
            return self._open(path, os.O_RDWR)
        try:
            return self._create_lock(path)
        except FileExistsError:  # another process was faster
            return self._open(path, os.O_RDWR)

    def _create_lock(self, path: str) -> int:
        fd = self._open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        inherit(fd, *self._place(path))
        return fd

    def open_existing(self, path: str, flags: int) -> int:
        """Return a descriptor of a file or a folder, which the caller closes."""
        if flags & os.O_RDWR:
            self._change(path)  # This raises if the directory's files have been replaced.
        return self._open(path, flags)

    def modified_ms(self, path: str) -> int:
        """Return the Unix time in milliseconds at which a file was last written, rounded up."""
        return self._stat(path).st_mtime_ns // 1_000_000 + 1

    def _open(self, path: str, flags: int, mode: int = 0o644) -> int:
        at, name = self._place(path)
        try:
            fill_standard_descriptors()
            return os.open(name, flags | os.O_CLOEXEC, mode, dir_fd=at.fd)
        except OSError as error:
            error.filename = path
            raise

    def _stat(self, path: str, *, follow: bool = True) -> os.stat_result:
        at, name = self._place(path)
        try:
            return os.stat(name, dir_fd=at.fd, follow_symlinks=follow)
        except OSError as error:
            error.filename = path
            raise

    def _is_directory(self, path: str) -> bool:
        try:
            return stat.S_ISDIR(self._stat(path).st_mode)
        except OSError, ValueError:  # as os.path.isdir
            return False
