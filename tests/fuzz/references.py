"""Slow, simple parsers for the formats in docs/internals/formats, with which the compiled parsers are compared.

Each returns the same result as its compiled counterpart, or raises Refused.
"""

import struct
from collections.abc import Iterator
from typing import Any

from nokv._ext.base.crc32c import crc32c

RECORD = struct.Struct("<IIB3sI")
LIMIT = (1 << 56) - 1  # the largest sequence


class Refused(Exception):
    pass


class Pieces:
    """A cursor that consumes bytes from the front."""

    def __init__(self, data: bytes) -> None:
        self.data = bytes(data)
        self.at = 0

    def left(self) -> int:
        return len(self.data) - self.at

    def take(self, size: int) -> bytes:
        if size > self.left():
            raise Refused
        self.at += size
        return self.data[self.at - size : self.at]

    def fixed(self, size: int) -> int:
        return int.from_bytes(self.take(size), "little")

    def varint(self) -> int:
        value = 0
        for shift in range(0, 70, 7):
            one = self.fixed(1)
            value |= (one & 127) << shift
            if one < 128:
                if value >> 64:
                    raise Refused
                return value
        raise Refused

    def counted(self) -> bytes:
        return self.take(self.varint())

    def end(self) -> None:
        if self.left():
            raise Refused


# -- wal.md -----------------------------------------------------------------------------------------------------------
def align(n: int) -> int:
    return -(-n // 16) * 16


def header_crc(number: int, offset: int, length: int, kind: int, zeros: bytes) -> int:
    return crc32c(struct.pack("<QQIB", number, offset, length, kind) + zeros)


def record_at(data: bytes, number: int, offset: int) -> tuple[str, int, bytes]:
    """Return the state ("record", "end", "bad header" or "bad payload"), type and payload at `offset`."""
    if offset + 16 > len(data) or not any(data[offset : offset + 16]):
        return "end", 0, b""
    crc, length, kind, zeros, check = RECORD.unpack_from(data, offset)
    if check != header_crc(number, offset, length, kind, zeros) or offset + 16 + length > len(data):
        return "bad header", 0, b""
    payload = data[offset + 16 : offset + 16 + length]
    return ("record" if crc32c(payload, check) == crc else "bad payload"), kind, payload


def segment(data: bytes, number: int) -> dict[str, Any]:
    """Return everything that a reader reports about one segment."""
    data = bytes(data)
    found: list[tuple[int, int, bytes]] = []
    at = 0
    while True:
        state, kind, payload = record_at(data, number, at)
        if state != "record":
            break
        found.append((at, kind, payload))
        at = align(at + 16 + len(payload))
    marks = [struct.unpack("<QQ", payload) for _, kind, payload in found if kind == 3 and len(payload) == 16]
    markers = [payload for _, kind, payload in found if kind == 6]
    unmarked = [align(place + 16 + len(payload)) for place, kind, payload in found if kind not in (3, 6)]
    valid = {place for place in range(0, len(data), 16) if record_at(data, number, place)[0] == "record"}
    seen: list[tuple[int, bytes]] = []
    place = 0
    while place < len(data):
        if place in valid:
            _, kind, payload = record_at(data, number, place)
            seen.append((kind, payload))
            place = align(place + 16 + len(payload))
        else:
            place += 16
    late = [struct.unpack("<QQ", payload) for kind, payload in seen if kind == 3 and len(payload) == 16]
    blank = not any(data)
    return {
        "records": found,
        "state": state,
        "end": at,
        "mark": marks[-1] if marks else (0, 0),
        "durability_marker": markers[-1] if markers else b"",
        "unmarked_end": unmarked[-1] if unmarked else 0,
        "evidence": (len(seen), late[-1] if late else None, blank),
        "after": sorted(place for place in valid if place > at),
    }


def batch(payload: bytes) -> tuple[int, list[tuple[int, int, bytes, bytes | None]]]:
    """Parse a write batch (docs/internals/formats/write_batch.md)."""
    pieces = Pieces(payload)
    sequence, count = pieces.fixed(8), pieces.fixed(4)
    if not sequence or sequence - 1 + count > LIMIT:
        raise Refused
    found: list[tuple[int, int, bytes, bytes | None]] = []
    for _ in range(count):
        kind = pieces.fixed(1)
        prefix = pieces.counted()
        stored = None if kind == 0 else pieces.counted()
        if not prefix or kind > 3 or (kind == 2 and len(stored or b"") < 8):
            raise Refused
        if kind == 3 and (not stored or stored <= prefix):
            raise Refused
        found.append((kind, prefix[0], prefix[1:], stored))
    pieces.end()
    return sequence, found


# -- sst.md -----------------------------------------------------------------------------------------------------------
def ranges(payload: bytes) -> list[tuple[bytes, bytes, tuple[int, ...]]]:
    pieces = Pieces(payload)
    found: list[tuple[bytes, bytes, tuple[int, ...]]] = []
    for _ in range(pieces.varint()):
        start, end, count = pieces.counted(), pieces.counted(), pieces.varint()
        if not start or start >= end or (found and found[-1][1] > start) or not 0 < count <= pieces.left():
            raise Refused
        sequences = tuple(pieces.varint() for _ in range(count))
        if 0 in sequences or any(a <= b for a, b in zip((LIMIT + 1, *sequences), sequences, strict=False)):
            raise Refused
        found.append((start, end, sequences))
    pieces.end()
    return found


def lz4(data: bytes, raw_size: int) -> bytes:
    """Decompress an LZ4 block, which must yield exactly `raw_size` bytes."""
    pieces = Pieces(data)
    out = bytearray()

    def length(nibble: int) -> int:
        total = nibble
        while nibble == 15:
            more = pieces.fixed(1)
            total += more
            if more < 255:
                break
        return total

    while True:
        token = pieces.fixed(1)
        out += pieces.take(length(token >> 4))
        if len(out) > raw_size:
            raise Refused
        if not pieces.left():
            break
        offset = pieces.fixed(2)
        size = length(token & 15) + 4
        if not 0 < offset <= len(out) or len(out) + size > raw_size:
            raise Refused
        for _ in range(size):
            out.append(out[-offset])
    if len(out) != raw_size:
        raise Refused
    return bytes(out)


def lz77(data: bytes, raw_size: int) -> bytes:
    """Decompress the block of a long value, which must yield exactly `raw_size` bytes.

    See docs/internals/formats/sst.md.
    """
    if data[:1] != b"\0":
        return lz4(data, raw_size)
    rest, out = bytearray(data[1:]), bytearray()

    def field(size: int) -> int:
        if len(rest) < size:
            raise Refused
        return int.from_bytes(bytes(rest.pop() for _ in range(size)), "big")

    while rest:
        token = field(3)
        count, length, distance = token & 31, token >> 5 & 31, token >> 10
        if not distance:
            count, length, distance = token, field(2), field(2)
        if count > len(rest):
            raise Refused
        out += rest[:count]
        del rest[:count]
        if len(out) + length > raw_size or (length and not 0 < distance <= len(out)):
            raise Refused
        if length:
            out += (out[-distance:] * (length // distance + 1))[:length]
    if len(out) != raw_size:
        raise Refused
    return bytes(out)


def value_records(data: bytes) -> list[tuple[int, bytes, int, int, int]]:
    """Parse a value file (docs/internals/formats/value_file.md)."""
    data = bytes(data)
    if len(data) < 32 or data[:8] != b"NOKVVAL\x01" or struct.unpack_from("<I", data, 28)[0] != crc32c(data[:28]):
        raise Refused
    version, number = struct.unpack_from("<IQ", data, 8)
    if version != 1 and (version != 2 or data[20] not in (1, 2, 3)):
        raise Refused
    found = []
    pieces = Pieces(data)
    pieces.take(32)
    while pieces.left():
        at = pieces.at
        head = pieces.take(20)
        crc, size, key_size, sequence = struct.unpack("<IIIQ", head)
        check = pieces.fixed(4)
        key, value = pieces.take(key_size), pieces.take(size)
        if not 0 < key_size <= 65_537 or size >= 1 << 30 or crc32c(value) != crc:
            raise Refused
        if check != crc32c(struct.pack("<QQ", number, at) + head + key):
            raise Refused
        found.append((at, key, sequence, size, crc))
    return found


# -- command.md and mvcc.md -------------------------------------------------------------------------------------------
def sealed_body(data: bytes, kind: int, version: int = 1) -> Pieces:
    if len(data) < 6 or data[:2] != bytes((version, kind)) or crc32c(data[:-4]) != struct.unpack("<I", data[-4:])[0]:
        raise Refused
    return Pieces(data[2:-4])


def writes(data: bytes) -> list[tuple[bytes, bytes | None]]:
    pieces = sealed_body(data, 1)
    found: list[tuple[bytes, bytes | None]] = []
    for _ in range(pieces.varint()):
        kind, key = pieces.fixed(1), pieces.counted()
        if kind not in (1, 2):
            raise Refused
        found.append((key, pieces.counted() if kind == 1 else None))
    pieces.end()
    return found


def command_batch(data: bytes) -> tuple[int, int, list[tuple[int, bytes]]]:
    pieces = sealed_body(data, 16)
    proposal, floor = pieces.fixed(8), pieces.fixed(8)
    groups = [(pieces.fixed(8), pieces.counted()) for _ in range(pieces.varint())]
    pieces.end()
    return proposal, floor, groups


def command_part(data: bytes) -> tuple[int, int, int, bytes]:
    pieces = sealed_body(data, 18)
    proposal, number, count, piece = pieces.fixed(8), pieces.varint(), pieces.varint(), pieces.counted()
    pieces.end()
    if number >= count:
        raise Refused
    return proposal, number, count, piece


def region_split(data: bytes) -> tuple[int, int, int, int, list[tuple[int, int]], bytes]:
    """Return (proposal id, conf_version, version, id of the new region, [(store, peer)], key)."""
    version = 2 if data[:1] == b"\2" else 1
    pieces, changes = sealed_body(data, 17, version), (6, 7) if version == 2 else (1,)
    proposal, change = pieces.fixed(8), pieces.fixed(1)
    conf_version, version, child = pieces.fixed(8), pieces.fixed(8), pieces.fixed(8)
    count, size = pieces.fixed(2), pieces.fixed(4)
    if change not in changes or not 0 < count <= 1024 or size > 58_232 or child == 0:
        raise Refused
    peers = [(pieces.fixed(8), pieces.fixed(8)) for _ in range(count)]
    key = pieces.take(size)
    pieces.end()
    if any(len(set(ids)) < count for ids in zip(*peers, strict=True)) or any(peer == 0 for _, peer in peers):
        raise Refused
    return proposal, conf_version, version, child, peers, key


def merge_entry(data: bytes) -> tuple[int, int, list[int]]:
    """Return (proposal id, change, [the two regions with their epochs, the index and term of the freeze])."""
    pieces = sealed_body(data, 17)
    proposal, change = pieces.fixed(8), pieces.fixed(1)
    if not 2 <= change <= 5:
        raise Refused
    numbers = [pieces.fixed(8) for _ in range(8)]
    pieces.end()
    if 0 in (numbers[0], numbers[3]) or numbers[0] == numbers[3]:
        raise Refused
    return proposal, change, numbers


def memcomparable(data: bytes) -> bytes:
    out = b""
    for at in range(0, len(data), 9):
        group = data[at : at + 9]
        if len(group) < 9 or group[8] < 247:
            raise Refused
        used = 8 - (255 - group[8])
        out += group[:used]
        if used < 8:
            if any(group[used:8]) or at + 9 != len(data):
                raise Refused
            return out
    raise Refused


def write_record(data: bytes) -> tuple[int, int, bytes | None, int, int]:
    """Return (kind, start_ts, value, expires_ms, version)."""
    if len(data) < 10 or data[0] >> 4 != 1 or not 1 <= data[0] & 15 <= 4 or data[1] > 7:
        raise Refused
    header = 10 + 8 * (data[1] >> 1).bit_count()
    if len(data) < header or (not data[1] & 1 and len(data) > header):
        raise Refused
    expires_ms = int.from_bytes(data[10:18], "big") if data[1] & 2 else 0
    version = int.from_bytes(data[header - 8 : header], "big") if data[1] & 4 else 0
    return data[0] & 15, int.from_bytes(data[2:10], "big"), data[header:] if data[1] & 1 else None, expires_ms, version


def places(data: bytes, number: int) -> Iterator[tuple[int, int]]:
    """Yield (offset, length) for each record of a segment, following the length fields and ignoring checksums."""
    at = 0
    while at + 16 <= len(data):
        length = struct.unpack_from("<I", data, at + 4)[0]
        if length == 0 and not any(data[at : at + 16]):
            return
        if length > len(data) - at - 16:
            yield at, -1
            return
        yield at, length
        at = align(at + 16 + length)
