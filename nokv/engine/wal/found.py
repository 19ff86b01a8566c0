"""Makes the segments that an earlier process left durable.

An open reads them from the page cache, which does not prove that they are on disk. When the disk refuses a write, the
kernel marks the page as clean. It never writes the page again, and a sync through a new descriptor may report no error.
Records that no sync mark covers are therefore copied to a new file, whose first sync reports every error. The new file
then replaces the old one.

On a full disk there is no room for a copy. The same bytes are then stored into the old file again, which makes its
pages dirty. On a copy-on-write file system that needs room too, so the parts that the disk returns are left out.

A *sync mark* is a record of the log that says up to which position the log had been synced.
"""

import contextlib
import errno
from collections.abc import Callable

from nokv._ext.wal.segment import DATA_START, SegmentReader, SegmentWriter
from nokv.engine.wal.recovery import FREE_SUFFIX, SEGMENT_SUFFIX, SegmentInfo, is_log_file
from nokv.env.files import file_mode, read_uncached
from nokv.env.ports import Buffer, Files, LogFile

NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
PIECE = 256 << 10  # bytes that are copied at a time, with the GIL


class FoundSegment:
    """A segment of an earlier process, with the interface that a sync of the log needs. `writer` is set if this process
    has appended to it and has since moved on.

    Its `sync` calls `renew`. A sync of the log calls `segment.file.sync()`, so the object is its own `file`."""

    def __init__(
        self, renew: Callable[[SegmentInfo], None], info: SegmentInfo, writer: SegmentWriter | None = None
    ) -> None:
        self._renew = renew
        self._info = info
        self._writer = writer
        self.number = info.number
        self.file = self

    def sync(self) -> None:
        self._renew(self._info)

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()


def renew(files: Files, info: SegmentInfo) -> None:
    """Make the segment's records up to `info.end` durable, regardless of earlier write errors. Raise OSError if the
    disk fails, or if it now returns other data than before."""
    # 1. Clear the name for the copy. A user's file of that name is never removed.
    fresh = info.path.removesuffix(SEGMENT_SUFFIX) + FREE_SUFFIX  # the next open removes files with this suffix
    if is_log_file(files, fresh):
        files.remove(fresh)
    elif file_mode(files, fresh):
        raise FileExistsError(errno.EEXIST, "NoKV needs this name, and did not make what is there", fresh)

    # 2. Copy the records and sync the copy. If the disk is full, store them again in place instead.
    file: LogFile | None = None
    try:
        file = files.open_log(fresh, info.capacity)
        _store(file, files.map_file(info.path), info.end)
        file.sync()
    except OSError as error:
        if file is not None:
            file.close()
        with contextlib.suppress(OSError):  # the next open does it
            files.remove(fresh)
        if error.errno not in NO_SPACE:
            raise
        store_again(files, info.path, info.capacity, info.end)
        _check(files, info, info.path)
        return
    file.close()

    # 3. Check the copy, and durably put it in the segment's place.
    _check(files, info, fresh)
    files.rename(fresh, info.path)
    directory, _, _ = info.path.rpartition("/")
    files.sync_dir(directory)


def store_again(files: Files, path: str, size: int, end: int) -> None:
    """Make the file's bytes before `end` durable by storing them again. They do not change, so hard links to it may be
    backups.

    `size` is the size of the whole file."""
    data = bytes(memoryview(files.map_file(path))[:end])
    file = files.reopen_log(path, size)
    try:
        with contextlib.suppress(OSError):  # discard the error of an earlier write, which is reported once
            file.sync()
        for start in range(0, end, PIECE):
            piece = data[start : start + PIECE]
            if read_uncached(files, path, start, len(piece)) != piece:  # the disk lacks it, or cannot be asked
                file.write(start, piece)
        file.sync()
    finally:
        file.close()


def _store(file: LogFile, data: Buffer, end: int) -> None:
    """Write the bytes of `data` before `end` to the same offsets of `file`."""
    view = memoryview(data)
    for start in range(0, end, PIECE):
        file.write(start, view[start : min(start + PIECE, end)])


def _check(files: Files, info: SegmentInfo, path: str) -> None:
    """Check the records again, because the page cache may have dropped unwritten pages between the first read and the
    copy."""
    reader = SegmentReader(files.map_file(path), info.number, DATA_START)
    reader.skip_valid(info.end)
    if reader.offset < info.end:
        raise OSError(errno.EIO, "the disk has lost records that it showed before", info.path)
