"""The interface to the files of a backup repository, and its implementation for a folder."""

import contextlib
import errno
import hashlib
import os
import re
from collections import deque
from collections.abc import Iterator
from typing import NamedTuple, Protocol

from nokv._ext.base.disk import sync_data
from nokv.backup.listing import ID, BackupFile
from nokv.env.ports import Buffer
from nokv.errors import Corruption, NotAllowed, NotFound, PreconditionFailed

PIECE_BYTES = 8 << 20
CHANGES = "changes"
"""`backup follow` stores the writes that come after a backup in CHANGES/BASE_ID/NAME (chain.py). That backup is their
*base*. This folder sorts after all other names of a repository."""
ENCRYPTED = ".encrypted"  # ends the name of a backup's folder in an encrypted repository (encryption.py)
KEY_OBJECT = re.compile(r"KEY-[0-9a-f]{16}", re.ASCII)
UNFINISHED_SUFFIX = ".part"
_CANNOT_RENAME = (errno.ENOSYS, errno.ENOTSUP, errno.EPERM, errno.EXDEV)
_CANNOT_SYNC = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP)


class Archived(PreconditionFailed):
    """A lifecycle rule has moved an object to a storage class from which it must be restored before it can be read."""


class Stored(NamedTuple):
    path: str
    size: int
    modified_ms: int


class Storage(Protocol):
    """The files of a repository. Any thread may call the methods.

    A read or a listing sees every write and delete that has returned. A killed writer may leave a part of a
    file, except in CHANGES, where a file appears whole and may be written again. Files are never linked or locked."""

    name: str
    identity: str
    """A hash of the location. It only tells a prune whether the process of an unfinished backup wrote to this place."""

    def list(self, folder: str = "") -> Iterator[Stored]:
        """Yield the files in one folder, or in all folders except CHANGES. Paths are relative to the repository."""
        ...

    def read(self, path: str) -> Iterator[Buffer]:
        """Yield the content in pieces. Raises FileNotFoundError and Archived, like the next two methods."""
        ...

    def read_part(self, path: str, offset: int, size: int) -> bytes:
        """Return up to `size` bytes of a file from `offset`."""
        ...

    def etag(self, path: str) -> str | None:
        """Return a text that changes with the content of a file that is not empty, or None if there is no such text."""
        ...

    def write(self, path: str, data: Buffer, *, private: bool) -> None:
        """Store a new file durably. Only the owner may read a `private` one."""
        ...

    def delete(self, path: str) -> None:
        """Remove a file durably. It need not exist."""
        ...


def list_backups(storage: Storage) -> Iterator[Stored]:
    """Yield the files in the folders of all backups. Raises NotAllowed if they are encrypted and no key was given.

    Every command begins with this listing, so none can change such a repository."""
    for stored in storage.list():
        folder, _, name = stored.path.partition("/")
        is_encrypted = folder.endswith(ENCRYPTED) and ID.fullmatch(folder.removesuffix(ENCRYPTED))
        if is_encrypted or KEY_OBJECT.fullmatch(stored.path):
            hint = "give its key with --key-file FILE, or in NOKV_BACKUP_KEY_FILE"
            raise NotAllowed(f"{storage.name} is encrypted", hint=hint)
        if name and ID.fullmatch(folder):
            yield stored


def read_checked(storage: Storage, file: BackupFile) -> Iterator[Buffer]:
    """Yield the content of a file in pieces, and raise Corruption at the end unless it was the expected one."""
    state, size, path = hashlib.sha256(), 0, f"{storage.name}/{file.path}"
    hint = "nokv backup verify names the intact backups; choose one with --backup ID"
    try:
        for piece in storage.read(file.path):
            state.update(piece)
            size += len(piece)
            if size > file.size:
                break
            yield piece
    except FileNotFoundError:
        raise Corruption(f"{file.name} of a backup is missing", path=path, hint=hint) from None
    if state.hexdigest() != file.sha256:
        raise Corruption(f"{file.name} of a backup has changed", path=path, hint=hint)


def holds(storage: Storage, file: BackupFile) -> bool:
    """Return True if a file is intact. It is read only if the storage does not report the checksum that it did."""
    try:
        if not file.etag or storage.etag(file.path) != file.etag:
            deque(read_checked(storage, file), maxlen=0)  # reading it to its end checks it
    except FileNotFoundError, Corruption:
        return False
    return True


def write_once(storage: Storage, path: str, data: Buffer, *, private: bool) -> None:
    """Store a file, even if an attempt whose answer was lost has stored it in a bucket that refuses overwrites."""
    try:
        storage.write(path, data, private=private)
    except NotAllowed:
        with contextlib.suppress(FileNotFoundError, NotAllowed, Corruption):  # The refusal is the error to report.
            if b"".join(storage.read(path)) == data:
                return
        raise


def identity_of(location: str) -> str:
    """Return the `Storage.identity` for a location."""
    return hashlib.sha256(os.fsencode(location)).hexdigest()[:16]


class FolderStorage:
    """A folder, which may be a mounted bucket. Folders in it exist as long as they hold a file."""

    def __init__(self, path: str) -> None:
        self.name = path
        self._root = os.path.realpath(path)
        self.identity = identity_of(self._root)

    def list(self, folder: str = "") -> Iterator[Stored]:
        try:
            with os.scandir(f"{self._root}/{folder}") as scan:
                entries = sorted(scan, key=lambda entry: entry.name)
        except FileNotFoundError:
            if not folder:
                raise NotFound(f"{self.name} does not exist", hint="is it mounted?") from None
            return
        for entry in entries:
            path = f"{folder}/{entry.name}" if folder else entry.name
            if not entry.is_dir():
                with contextlib.suppress(FileNotFoundError):  # a prune was faster
                    about = entry.stat()
                    yield Stored(path, about.st_size, about.st_mtime_ns // 1_000_000)
            # A backup's id begins with a digit, unlike lost+found for example. Only format 1 has a folder within it.
            elif (folder and entry.name == "wal") or (not folder and entry.name[0].isdigit()):
                yield from self.list(path)

    def read(self, path: str) -> Iterator[Buffer]:
        with open(f"{self._root}/{path}", "rb", buffering=0) as file:
            while piece := file.read(256 << 10):
                yield piece

    def read_part(self, path: str, offset: int, size: int) -> bytes:
        with open(f"{self._root}/{path}", "rb") as file:
            file.seek(offset)
            return file.read(size)

    def etag(self, path: str) -> str | None:
        return None

    def write(self, path: str, data: Buffer, *, private: bool) -> None:
        target = f"{self._root}/{path}"
        is_change = path.startswith(f"{CHANGES}/")
        if is_change:
            # An object that went into the empty mount point would be missing from its chain when the disk is back.
            _changes, base_id, *_ = path.split("/")
            base = f"{self._root}/{base_id}"
            if not (os.path.isdir(base) or os.path.isdir(base + ENCRYPTED)):
                raise NotFound(f"{self.name} has lost the base of {path}", hint="is it mounted?")
        _make_folder(self._root, 0o777)
        _make_folder(os.path.dirname(target), 0o700 if private else 0o777)
        is_written = False
        if is_change:
            is_written = _write_whole(target, data, private=private)
        if not is_written:
            write_new(target, iter([data]), private=private)

    def delete(self, path: str) -> None:
        if os.path.islink(f"{self._root}/{path}"):  # a backup makes no links
            return
        with contextlib.suppress(FileNotFoundError):
            os.remove(f"{self._root}/{path}")
            _sync_folder(os.path.dirname(f"{self._root}/{path}"))
        # Remove the folders that have become empty.
        while path := os.path.dirname(path):
            try:
                os.rmdir(f"{self._root}/{path}")
            except OSError:  # it holds other files
                return


def _make_folder(path: str, mode: int) -> None:
    if not os.path.isdir(path):
        _make_folder(os.path.dirname(path), 0o777)
        with contextlib.suppress(FileExistsError):
            os.mkdir(path, mode)
        _sync_folder(os.path.dirname(path))


def _write_whole(path: str, data: Buffer, *, private: bool) -> bool:
    """Write a file under another name, and then rename it.

    Return False for a mounted bucket that cannot rename. It needs no such step, because it stores a file only when that
    is closed.
    """
    unfinished = path + UNFINISHED_SUFFIX
    with contextlib.suppress(FileNotFoundError):  # an attempt on a full disk may have left it
        os.remove(unfinished)
    try:
        write_new(unfinished, iter([data]), private=private, rename_to=path)
    except OSError as error:
        if error.errno not in _CANNOT_RENAME:
            raise
        with contextlib.suppress(OSError):  # a prune removes it with the chain
            os.remove(unfinished)
        return False
    return True


def write_new(path: str, data: Iterator[Buffer], *, private: bool, rename_to: str | None = None) -> None:
    """Write a file durably, and then perhaps rename it within its folder. Raises FileExistsError if `path` is taken."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600 if private else 0o666)
    try:
        for piece in data:
            view = memoryview(piece)
            while view:
                view = view[os.write(descriptor, view[:PIECE_BYTES]) :]
        _sync(descriptor)
    finally:
        os.close(descriptor)
    if rename_to is not None:
        os.rename(path, rename_to)
    _sync_folder(os.path.dirname(path) or ".")


def _sync_folder(path: str) -> None:
    with contextlib.suppress(PermissionError):  # a folder that may be written but not read
        descriptor = os.open(path, os.O_RDONLY)
        try:
            _sync(descriptor)
        finally:
            os.close(descriptor)


def _sync(descriptor: int) -> None:
    """Sync a file if its file system supports that. A mounted bucket may instead store the file when it is closed."""
    try:
        sync_data(descriptor)
    except OSError as error:
        if error.errno not in _CANNOT_SYNC:
            raise
