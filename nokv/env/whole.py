"""Replaces files atomically, so that a reader or a crash sees either the old content or the new one.

`replace_file` writes a small file through the `Files` port. `replacing` streams to a file that a user has named. Both
write a temporary file, sync it, rename it and sync the directory.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator, Mapping
from typing import BinaryIO

from nokv._ext.base.crc32c import crc32c
from nokv._ext.base.disk import sync_data
from nokv.env.descriptors import fill_standard_descriptors
from nokv.env.files import OsFiles, file_mode
from nokv.env.ownership import begins_with, in_the_way, partial_path
from nokv.env.ports import Buffer, Files, WritableFile

MAGIC_BYTES = 12  # all versions of a file begin with the same bytes, at least this many


def replace_file(path: str, data: bytes, files: Files, *, sync: bool = True) -> None:
    """Replace a file atomically, by way of `path`.tmp. The caller keeps other writers of this file out.

    The new content is durable when this returns. Without `sync`, it only survives the death of the process."""
    if stat.S_ISLNK(file_mode(files, path)):
        try:
            files.size(path)
        except FileNotFoundError:  # a broken link, which the caller has taken for no file
            raise in_the_way(path) from None
    temporary = f"{path}.tmp"
    if file_mode(files, temporary) and not begins_with(files, temporary, data[:MAGIC_BYTES]):
        temporary = partial_path(path)  # that one is a user's file, and not what an earlier call has left
    _write_new(temporary, data, files, sync=sync)
    files.rename(temporary, path)
    if sync:
        files.sync_dir(os.path.dirname(path))


@contextlib.contextmanager
def replacing(path: str, mode: int = 0o666) -> Iterator[BinaryIO]:
    """Yield a stream whose content durably replaces `path` at the end of the block. If the block raises, it is removed.

    The file has the permissions `mode`, less the umask, from its first byte on."""
    temporary = f"{path}.{os.urandom(4).hex()}.partial"
    fill_standard_descriptors()
    descriptor = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)
    try:
        with open(descriptor, "w+b") as stream:
            yield stream
            stream.flush()
            sync_data(descriptor)
        os.replace(temporary, path)
    except BaseException:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)
        raise
    OsFiles().sync_dir(os.path.dirname(path))


def make_private_directory(path: str | os.PathLike[str]) -> None:
    """Durably create a directory of mode 0700 and its missing parents, unless it exists.

    Raises FileExistsError if a file has that name."""
    if os.path.isdir(path):
        return
    missing = [os.path.abspath(path)]
    while not os.path.exists(parent := os.path.dirname(missing[-1])):
        missing.append(parent)
    os.makedirs(path, 0o700, exist_ok=True)
    for folder in missing:
        with contextlib.suppress(PermissionError):  # a folder that may be written but not read
            OsFiles().sync_dir(os.path.dirname(folder))


def write_synced(path: str, data: bytes, files: Files) -> None:
    """Create a file with this content and sync it. Its name is durable only after `sync_dir` of its directory."""
    _write_new(path, data, files, sync=True)


def _write_new(path: str, data: bytes, files: Files, *, sync: bool) -> None:
    file = files.create(path)
    try:
        write_all(file, data)
        if sync:
            file.sync()
    except BaseException:
        with contextlib.suppress(OSError):  # the first error is the one to report
            file.close()
        raise
    file.close()


def write_all(file: WritableFile, data: Buffer) -> None:
    """Write all of `data`, continuing after short writes."""
    view = memoryview(data)
    while view:
        done = file.write(view)
        if done <= 0:
            raise OSError(errno.EIO, "nothing was written")
        view = view[done:]


def json_checksum(fields: Mapping[str, object]) -> int:
    """Return a checksum of the fields that does not depend on their order or on the JSON layout."""
    import json

    return crc32c(json.dumps(fields, sort_keys=True, separators=(",", ":")).encode())
