"""Reads and writes the manifest file and CURRENT (docs/internals/formats/manifest.md).

    file   = header (32) | record ...
    record = 0xED | length (4) | CRC of length, offset and manifest number (4) | CRC of the payload (4) | payload

Each record is written in one piece and synced before anything depends on it. Only the last one can therefore be torn,
and it was never acknowledged. A record counts as torn if the file ends inside it. It also does if no record follows and
a whole part of it between two 512-byte boundaries is zeros, as happens when a file grew but a sector was never written.
Any other damage is corruption. The header's own checksum distinguishes a damaged length from a file that ends early.
"""

import os
import re
import struct

from nokv._ext.base.crc32c import crc32c
from nokv.engine.manifest.edit import VersionEdit, decode_edit, encode_edit
from nokv.env.ports import Files
from nokv.env.whole import replace_file, write_all
from nokv.errors import Corruption, NotSupported

MAGIC = b"NOKVMAN\x01"
FORMAT_VERSION = 1
HEADER = struct.Struct("<8sIQQI")  # magic, version, number, the id of the database, crc
RECORD = struct.Struct("<BIII")  # mark, length, CRC of the header, CRC of the payload
CRC_BYTES = 4
MARKER = struct.Struct("<QQQQQQ")  # a durability marker (see `manifest_marker`), which the log stores
MARKER_VERSION = 1
MARK = 0xED  # as the first byte of a record it keeps a zero length from looking like a hole
SECTOR_BYTES = 512
RECORD_BYTES_MAX = 256 << 20
REPAIR = "restore the whole directory from a backup, or keep what can be read: nokv repair"
CURRENT = "CURRENT"
# The one line of CURRENT: `nokv VERSION MANIFEST-NUMBER crc32c CHECKSUM`. The checksum covers the group `text`.
# The line ending is optional, because an editor may have changed it.
CURRENT_LINE = re.compile(
    rb"(?P<text>nokv (?P<version>\d{1,9}) (?P<name>MANIFEST-\d{6,20})) crc32c (?P<crc>[0-9a-f]{8})(?:\r?\n)?"
)

assert HEADER.size == 32
assert RECORD.size == 13


def manifest_name(number: int) -> str:
    return f"MANIFEST-{number:06d}"


def manifest_number(name: str) -> int | None:
    """Return the number in a manifest's file name, or None for any other name."""
    stem = name.removeprefix("MANIFEST-")
    return int(stem) if stem != name and len(stem) >= 6 and stem.isascii() and stem.isdigit() else None


def manifest_marker(files: Files, directory: str, name: str) -> bytes:
    """Return the durability marker of a manifest: bytes that identify this very file and its exact length.

    They are the version of this record, the manifest's number and size, and its device, inode and change time."""
    device, inode, _, changed_ns, size = files.identity(f"{directory}/{name}")
    return MARKER.pack(MARKER_VERSION, manifest_number(name) or 0, size, device, inode, changed_ns)


def new_database_id() -> int:
    """Return a random id, which is never 0 (nokv/engine/directory/history.py)."""
    return int.from_bytes(os.urandom(8)) | 1


def read_database_id(data: bytes, path: str) -> int:
    """Check the header of a manifest, and return the id of its database. That is 0 up to release 0.9.0."""
    if len(data) < HEADER.size:
        raise Corruption("the manifest is shorter than its header", path=path, offset=0, hint=REPAIR)
    magic, _, _, database_id, crc = HEADER.unpack_from(data)
    if magic != MAGIC or crc != crc32c(data[: HEADER.size - CRC_BYTES]):
        raise Corruption("the header of the manifest is damaged", path=path, offset=0, hint=REPAIR)
    return int(database_id)


def _header_crc(length: int, offset: int, number: int) -> int:
    """Return the checksum of a record's header. It ties the record to its `offset` in the manifest `number`."""
    return crc32c(struct.pack("<IQQ", length, offset, number))


class ManifestWriter:
    """Writes a new manifest. Only one thread at a time may use it, and it must not be used after an error."""

    def __init__(self, files: Files, path: str, number: int, database_id: int = 0) -> None:
        self._file = files.create(path)
        self.number = number
        self.size = 0
        self.torn = False  # a write has failed, so the file may end in a part of a record
        # Pack the header with zero as its last field, and replace that by the checksum.
        head = HEADER.pack(MAGIC, FORMAT_VERSION, number, database_id, 0)[:-CRC_BYTES]
        self._write(head + struct.pack("<I", crc32c(head)))

    def append(self, edit: VersionEdit) -> None:
        """Append an edit durably. The file's name is durable only after the directory has been synced."""
        self.write(edit)
        self.sync()

    def write(self, edit: VersionEdit) -> None:
        """Append an edit without syncing it."""
        payload = encode_edit(edit)
        length = len(payload)
        self._write(RECORD.pack(MARK, length, _header_crc(length, self.size, self.number), crc32c(payload)) + payload)

    def sync(self) -> None:
        self._file.sync()

    def close(self) -> None:
        self._file.close()

    def _write(self, data: bytes) -> None:
        self.torn = True
        write_all(self._file, data)
        self.torn = False
        self.size += len(data)


class DecodedPrefix:
    """The beginning of a manifest file, and the edits in it."""

    data: bytes = b""
    edits: tuple[VersionEdit, ...] = ()


def _has_hole(data: bytes, start: int) -> bool:
    """Return True if a part of data[start:] between two sector boundaries is all zeros."""
    while start < len(data):
        end = min(len(data), (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
        if not any(data[start:end]):
            return True
        start = end
    return False


def _record_follows(data: bytes, start: int, number: int) -> bool:
    """Return True if a complete record follows `start`. The record at `start` was then synced before that one was
    written."""
    offset = data.find(MARK, start + 1)
    while offset >= 0 and len(data) - offset >= RECORD.size:
        _, length, head_crc, payload_crc = RECORD.unpack_from(data, offset)
        payload = data[offset + RECORD.size : offset + RECORD.size + length]
        is_complete = head_crc == _header_crc(length, offset, number) and len(payload) == length
        if is_complete and payload_crc == crc32c(payload):
            return True
        offset = data.find(MARK, offset + 1)
    return False


def read_manifest(
    data: bytes, path: str, number: int, decoded: DecodedPrefix | None = None
) -> tuple[list[VersionEdit], int | None]:
    """Return all edits, and the offset of a torn last record, or None if the file ends cleanly.

    A caller that reads a growing manifest repeatedly passes the same `decoded`, so that each record is decoded once."""
    # 1. Check the header.
    read_database_id(data, path)
    _, version, stated, _, _ = HEADER.unpack_from(data)
    if version != FORMAT_VERSION:
        raise NotSupported(
            f"{path}: manifest format version {version}, this program reads {FORMAT_VERSION}",
            hint="open the directory with the release that wrote it, or a newer one",
        )
    if stated != number:
        raise Corruption("the manifest has another number", path=path, offset=0, expected=number, found=stated)

    # 2. Decode the records, except those that an earlier call has decoded.
    edits: list[VersionEdit] = []
    offset = HEADER.size
    if decoded is not None and decoded.edits and data.startswith(decoded.data):
        edits, offset = list(decoded.edits), len(decoded.data)
    while (payload := _read_record(data, offset, path, number)) is not None:
        edits.append(decode_edit(payload, path=path, offset=offset))
        offset += RECORD.size + len(payload)
    if not edits:  # the first record is synced before CURRENT names the file
        raise Corruption("the manifest has no complete record", path=path, offset=HEADER.size, hint=REPAIR)
    if decoded is not None:
        decoded.data, decoded.edits = data[:offset], tuple(edits)
    torn_at = offset if offset < len(data) else None
    return edits, torn_at


def _read_record(data: bytes, offset: int, path: str, number: int) -> bytes | None:
    """Return the payload of the record at `offset`, or None if the file ends there or the record is torn."""
    start = offset + RECORD.size
    if start > len(data):  # the file ends here, or inside the record's header
        return None
    mark, length, head_crc, payload_crc = RECORD.unpack_from(data, offset)
    if mark != MARK or head_crc != _header_crc(length, offset, number) or length > RECORD_BYTES_MAX:
        # The length cannot be trusted, so only a search shows whether this is the last record.
        if not _has_hole(data, offset) or _record_follows(data, offset, number):
            raise Corruption("the header of a manifest record is damaged", path=path, offset=offset, hint=REPAIR)
        return None
    if start + length > len(data):  # the file ends inside the payload
        return None
    payload = data[start : start + length]
    if crc32c(payload) == payload_crc:
        return payload

    # A wrong checksum is a torn write only in the last record, and only if a sector of it is missing.
    if start + length < len(data) or not _has_hole(data, offset):
        raise Corruption("the checksum of a manifest record does not match", path=path, offset=offset, hint=REPAIR)
    return None


def read_current(files: Files, path: str) -> str:
    """Return the name of the current manifest. Raises FileNotFoundError if there is no CURRENT."""
    data = files.read_file(path)
    match = CURRENT_LINE.fullmatch(data)
    if match is None or int(match["crc"], 16) != crc32c(match["text"]):
        raise Corruption("CURRENT is damaged", path=path, offset=0, hint=REPAIR)
    if int(match["version"]) != FORMAT_VERSION:
        raise NotSupported(f"{path}: written by a newer release", hint="open the directory with that release")
    return match["name"].decode()


def write_current(files: Files, path: str, name: str) -> None:
    """Make CURRENT name the manifest `name`, atomically and durably."""
    text = f"nokv {FORMAT_VERSION} {name}".encode()
    replace_file(path, text + b" crc32c %08x\n" % crc32c(text), files)
