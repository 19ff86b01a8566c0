"""The file in which a close records how far the log is on disk (docs/internals/formats/wal.md).

A log without its last segment, or without its last records, looks like the whole log of an earlier time. The recorded
end shows that such a copy is incomplete. It is a lower bound, which stays true while the log grows. The file therefore
needs no sync, and a log whose file is missing or damaged is merely not checked.
"""

import contextlib
import struct

from nokv._ext.base.crc32c import crc32c
from nokv.env.files import file_mode
from nokv.env.ownership import SECTOR_BYTES, read_part
from nokv.env.ports import Files
from nokv.env.whole import write_all

# With this name, a copy in the order of names gets the file before any segment.
END_NAME = "00000000000.free"
MAGIC = b"NoKVWAL\0"
VERSION = 1
NO_END = (0, 0)
_FIELDS = struct.Struct("<QQ8sI")  # segment, offset, magic, version
_MAGIC_OFFSET = 16


def read_end(files: Files, directory: str) -> tuple[int, int]:
    """Return the (segment, offset) that the log in `directory` must reach, or NO_END."""
    return decode_end(read_part(files, f"{directory}/{END_NAME}", 0, SECTOR_BYTES) or b"")


def record_end(files: Files, directory: str, end: tuple[int, int]) -> None:
    """Record that the log has been synced up to this (segment, offset), unless a later end is recorded.

    Errors are ignored, because the log is complete without the file, and a full disk must not fail a close."""
    path = f"{directory}/{END_NAME}"
    with contextlib.suppress(OSError):
        found = read_part(files, path, 0, SECTOR_BYTES) if file_mode(files, path) else b""
        if found is None or (any(found) and not found.startswith(MAGIC, _MAGIC_OFFSET)):  # a user's file
            return
        if decode_end(found) < end:
            with contextlib.closing(files.create(path)) as file:
                write_all(file, encode_end(end))


def encode_end(end: tuple[int, int]) -> bytes:
    fields = _FIELDS.pack(*end, MAGIC, VERSION)
    return fields + crc32c(fields).to_bytes(4, "little")


def decode_end(data: bytes) -> tuple[int, int]:
    """Return the end that `data` records, or NO_END if it is damaged or of another version."""
    if len(data) < _FIELDS.size:
        return NO_END
    segment, offset, _magic, _version = _FIELDS.unpack_from(data)
    return (segment, offset) if data == encode_end((segment, offset)) else NO_END
