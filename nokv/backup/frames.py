"""Encodes the frames of a run's index files: short sorted lists of (key, item). Pure.

A *run* is the rows that one backup adds (runs.py). An *item* is what an index says about its key, and is opaque here.
A frame is a checksum, a header, and a compressed body with all keys and then all items.

See docs/internals/formats/backup.md.
"""

import struct
import zlib
from collections.abc import Iterator

from nokv._ext.base.crc32c import crc32c
from nokv._ext.base.rows import join_parts, split_parts
from nokv.errors import Corruption

VERSION = 1
FRAME_BYTES = 1 << 20  # a writer ends a frame when its keys and items reach this size
FRAME_ENTRIES = 1024  # or this number, because a backup keeps one decoded frame of each run
# A reader refuses a frame that is larger after decompression, or that has more entries.
PLAIN_BYTES_MAX = 2 << 20
ENTRIES_MAX = 4096
_CHECKSUM = struct.Struct("<I")
_HEADER = struct.Struct("<BHI")  # version, entries, size of the compressed body
_BODY_AT = _CHECKSUM.size + _HEADER.size
_STORED_HEADER = struct.Struct("<BHH")  # the kind of a block of deflate, its size, and the complement of that
_LAST_STORED_BLOCK = 1
_STORED_BYTES_MAX = 0xFFFF


def encode_frame(keys: list[bytes], items: list[bytes], *, are_hashes: bool = False) -> bytes:
    """Return the frame for sorted keys and their items. `are_hashes` says that the items cannot be compressed."""
    plain = join_parts(keys + items)
    if are_hashes:
        body = _compress_beginning(plain, len(plain) - min(sum(map(len, items)), _STORED_BYTES_MAX))
    else:
        body = zlib.compress(plain, level=1)
    checked = _HEADER.pack(VERSION, len(keys), len(body)) + body
    return _CHECKSUM.pack(crc32c(checked)) + checked


def _compress_beginning(plain: bytes, size: int) -> bytes:
    """Return a zlib stream that compresses the first `size` bytes, and has the rest as a stored block of deflate.

    zlib would take longer for random bytes than for all keys, and Python cannot change its level within a stream."""
    packer = zlib.compressobj(level=1)
    beginning = packer.compress(plain[:size]) + packer.flush(zlib.Z_SYNC_FLUSH)  # which ends at a whole byte
    rest = plain[size:]
    header = _STORED_HEADER.pack(_LAST_STORED_BLOCK, len(rest), len(rest) ^ _STORED_BYTES_MAX)
    return beginning + header + rest + zlib.adler32(plain).to_bytes(4, "big")


def decode_frame(data: bytes, offset: int, path: str) -> tuple[list[bytes], list[bytes], int]:
    """Return the keys and the items of the frame at `offset`, and the offset of its end. Raises Corruption."""
    # 1. Check the header and the checksum.
    if len(data) - offset < _BODY_AT:
        raise Corruption("a frame is cut off", path=path, offset=offset)
    version, count, size = _HEADER.unpack_from(data, offset + _CHECKSUM.size)
    end = offset + _BODY_AT + size
    (checksum,) = _CHECKSUM.unpack_from(data, offset)
    if end > len(data) or crc32c(data[offset + _CHECKSUM.size : end]) != checksum:
        raise Corruption("the checksum of a frame is wrong", path=path, offset=offset)
    if version != VERSION:
        raise Corruption("unknown format of a frame", path=path, expected=VERSION, found=version, hint="upgrade nokv")

    # 2. Decompress the body, which has a key and an item for each entry.
    unpacker = zlib.decompressobj()
    try:
        parts = split_parts(unpacker.decompress(data[offset + _BODY_AT : end], PLAIN_BYTES_MAX), 2 * count)
    except zlib.error as error:
        raise Corruption(f"a frame is malformed: {error}", path=path, offset=offset) from None

    # 3. It must have its parts, end within PLAIN_BYTES_MAX, have few enough entries, and have its keys in order.
    keys = parts[:count] if parts else []
    if not parts or not unpacker.eof or count > ENTRIES_MAX or keys != sorted(keys):
        raise Corruption("a frame is malformed", path=path, offset=offset)
    return keys, parts[count:], end


def read_frames(data: bytes, path: str, item_bytes: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the entries of a whole file whose items all have this size. One frame is decoded at a time."""
    offset = 0
    while offset < len(data):
        keys, items, offset = decode_frame(data, offset, path)
        if set(map(len, items)) != {item_bytes}:
            raise Corruption(f"an item of a frame does not have {item_bytes} bytes", path=path)
        yield from zip(keys, items, strict=True)


class FrameWriter:
    """Collects the entries of a small file, and keeps all but the last few of them compressed."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._keys: list[bytes] = []
        self._items: list[bytes] = []
        self._bytes = 0

    def add(self, key: bytes, item: bytes) -> None:
        self._keys.append(key)
        self._items.append(item)
        self._bytes += len(key) + len(item)
        if len(self._keys) == FRAME_ENTRIES or self._bytes >= FRAME_BYTES:
            self.finish()

    def finish(self) -> bytearray:
        """End the current frame, and return the file so far. More entries may follow."""
        if self._keys:
            self._data += encode_frame(self._keys, self._items)
            self._keys, self._items, self._bytes = [], [], 0
        return self._data
