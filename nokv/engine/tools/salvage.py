"""Reads what is left of a damaged table, and tells which keys may have been lost (docs/reference/backup.md).

The filter, the hash index and the directories are not used, so their damage loses nothing. Only formats 1 and 2 use
the index, to get past a damaged block.
"""

from __future__ import annotations

import contextlib
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from nokv._ext.base.crc32c import crc32c
from nokv._ext.base.ranges import Ranges, decode_ranges
from nokv._ext.sst.dictionary import Dictionary, digest_of
from nokv._ext.sst.salvage import Remains
from nokv._ext.sst.tableproperties import PROPERTIES
from nokv.engine.manifest.edit import FileMeta
from nokv.engine.sst.encoding import Encoding
from nokv.errors import Corruption

__all__ = ["Entry", "Gap", "Salvage"]

Entry = tuple[bytes, int, int, bytes | None]  # family || user key, sequence, kind, and the value unless it is lost

TRAILER_BYTES = 9
FOOTER_BYTES = 64
CODEC_RECORDS = 3
CRC_POLYNOMIAL = 0x82F63B78
REQUIRED = frozenset(name for tag, name in PROPERTIES.items() if tag <= 12)


@dataclass(frozen=True, slots=True)
class Gap:
    """Keys in start <= family || user key < end of which the table may have had entries that are lost.

    `stale` says that an older entry may take the place of a lost one."""

    start: bytes
    end: bytes
    stale: bool = False


class Salvage:
    """The remains of the table that `meta` describes. `dictionaries` are those of other tables, by digest."""

    def __init__(self, data: bytes, meta: FileMeta, dictionaries: Mapping[bytes, Dictionary]) -> None:
        self._data, self._meta = data, meta
        self._remains = Remains(data)
        self._format, self._groups = self._find_groups()
        end = self._groups[-1][0] + self._groups[-1][1] if self._groups else 0
        self._blocks = [] if self._groups else self._find_blocks()
        if self._blocks:
            end = self._blocks[-1][0] + self._blocks[-1][1] + TRAILER_BYTES
        self._end = end  # of the last intact group or data block
        self._tail = dict(self._remains.plain_blocks(end))  # the blocks after the data, by offset
        self._properties = next(filter(None, map(_parse_properties, self._tail.values())), None)
        self.ranges = next(filter(None, map(_parse_ranges, self._tail.values())), None)
        self.gaps: list[Gap] = []  # complete once `entries` has ended
        self.has_sequences = False  # likewise; only then can its own range deletes have hidden its entries
        if self._groups:
            self._load_dictionary(end, dictionaries)

    @property
    def encoding(self) -> Encoding | None:
        """An encoding for the new table that every release which read the old one can read."""
        return Encoding(self._format, self._remains.dictionary) if self._groups else None

    @property
    def is_another_table(self) -> bool:
        """True if the file is not the one that the manifest describes, so that none of its entries may be used."""
        p, meta = self._properties, self._meta
        if p is None:
            return False
        found = (_number(p["entries"]), p["smallest"], p["largest"])
        if found != (meta.entries, meta.smallest, meta.largest):
            return True
        return meta.global_sequence is None and _number(p["max_sequence"]) != meta.max_sequence

    @property
    def may_have_lost_ranges(self) -> bool:
        """True if the table may have had range deletes that cannot be read."""
        if self.ranges is not None or self._properties is not None:
            return self.ranges is None and "range_deletes" in (self._properties or ())
        footer, at = self._footer(), min(self._tail, default=self._end)
        if footer is None or not (at == self._end or self._is_directory(self._end, at)):
            return True
        while at in self._tail and at < footer[0]:
            at += len(self._tail[at]) + TRAILER_BYTES
        return at != footer[0]  # otherwise all blocks before the filter are intact

    def entries(self) -> Iterator[Entry]:
        """Yield the readable entries in order, and fill `gaps`."""
        meta, count = self._meta, 0
        last: tuple[bytes, int] | None = None  # the key and the negated sequence of the last entry
        broken = False  # something has been passed over since that entry
        for found, continued in self._parts():
            if not found or not self._fits(found, last):
                broken = True
                continue
            if broken:
                start = meta.smallest if last is None else last[0] + b"\0"
                self.gaps.append(Gap(start, found[0][0] + b"\0" * continued, continued))
            for key, sequence, kind, value in found:
                self.has_sequences |= sequence != 0
                yield key, sequence if meta.global_sequence is None else meta.global_sequence, kind, value
            last, broken, count = (found[-1][0], -found[-1][1]), False, count + len(found)
        self.gaps.append(Gap(meta.smallest if last is None else last[0] + b"\0", meta.largest + b"\0"))
        self.gaps = [] if count == meta.entries else [gap for gap in self.gaps if gap.start < gap.end]

    def _fits(self, found: list[Entry], last: tuple[bytes, int] | None) -> bool:
        """Return False for intact entries that belong elsewhere, which a misdirected write can leave."""
        meta = self._meta
        if found[0][0] < meta.smallest or found[-1][0] > meta.largest:
            return False
        if any(sequence > meta.max_sequence for _, sequence, _, _ in found):
            return False
        return last is None or (found[0][0], -found[0][1]) > last

    def _parts(self) -> Iterator[tuple[list[Entry] | None, bool]]:
        """Yield the entries of each group or block and whether its first key may continue. None marks damage."""
        end = 0
        for offset, size, continued in self._groups:
            if offset != end and not self._is_directory(end, offset):
                yield None, False
            yield self._remains.group_entries(offset, size), continued
            end = offset + size
        for offset, size in self._blocks:
            found = self._remains.block_entries(offset, size)
            yield found, bool(found and found[0][1])  # an entry with sequence 0 is the only version of its key

    def _is_directory(self, start: int, end: int) -> bool:
        size = end - start - TRAILER_BYTES
        return size > 0 and struct.unpack_from("<BI", self._data, start + size) == (CODEC_RECORDS, size)

    def _find_groups(self) -> tuple[int, list[tuple[int, int, bool]]]:
        """Return the table's format and its intact groups. There are none in formats 1 and 2."""
        footer = self._footer()
        for version in (4, 3):
            if (footer is None or footer[6] == version) and (groups := self._remains.groups(version)):
                return version, groups
        return 2, []

    def _footer(self) -> tuple[int, ...] | None:
        footer = self._data[-FOOTER_BYTES:]
        if len(footer) < FOOTER_BYTES or crc32c(footer[:52]) != struct.unpack_from("<I", footer, 52)[0]:
            return None
        return struct.unpack_from("<6QI", footer)

    def _find_blocks(self) -> list[tuple[int, int]]:
        """Return (offset, payload size) of the data blocks of format 1 or 2. Without the index, stop at any damage."""
        found, offset = [], 0
        if (footer := self._footer()) is not None and self._remains.block_size(footer[4]) == footer[5]:
            with contextlib.suppress(IndexError):
                index, at = self._data[footer[4] : footer[4] + footer[5]], 0
                while at < len(index):
                    key_size, at = _varint(index, at)
                    size, at = _varint(index, at + key_size)
                    found.append((offset, size))
                    offset += size + TRAILER_BYTES
            return found
        while (whole := self._remains.block_size(offset)) is not None and self._remains.block_entries(offset, whole):
            found.append((offset, whole))
            offset += whole + TRAILER_BYTES
        return found

    def _load_dictionary(self, end: int, others: Mapping[bytes, Dictionary]) -> None:
        """Find the dictionary of the groups, the last of which ends at `end`."""
        digest = None if self._properties is None else self._properties.get("dictionary", b"")
        for offset, payload in self._tail.items():
            if self._is_directory(end, offset) if digest is None else digest == digest_of(payload):
                return self._remains.use_dictionary(payload)
        if digest and digest in others:
            return self._remains.use_dictionary(others[digest].encode())
        if digest and self._properties is not None and (footer := self._footer()) is not None:
            sizes = [_number(self._properties.get(f"{n}_bytes", b"\0")) for n in ("range_block", "hash_block")]
            size = _number(self._properties.get("dictionary_bytes", b"\0"))
            stop = footer[0] - sum(n + TRAILER_BYTES for n in sizes if n)
            payload = _without_flipped_bit(self._data[max(stop - size - TRAILER_BYTES, 0) : stop])[:size]
            if digest_of(payload) == digest:
                self._remains.use_dictionary(payload)
        return None


def _without_flipped_bit(block: bytes) -> bytes:
    """Correct a block with a trailer if one flipped bit explains its wrong checksum. The caller checks the result."""
    difference, effect = crc32c(block[:-4]) ^ int.from_bytes(block[-4:], "little"), 1
    for bit in reversed(range(8 * (len(block) - 4))):
        effect = effect >> 1 ^ (CRC_POLYNOMIAL if effect & 1 else 0)
        if effect == difference:
            return block[: bit // 8] + bytes([block[bit // 8] ^ 1 << bit % 8]) + block[bit // 8 + 1 :]
    return block


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return a number and the position after it. Raise IndexError if it is cut off or too long."""
    number = 0
    for shift in range(0, 63, 7):
        number |= (data[at] & 127) << shift
        at += 1
        if data[at - 1] < 128:
            return number, at
    raise IndexError("the varint is too long")


def _number(data: bytes) -> int:
    return sum((byte & 127) << 7 * place for place, byte in enumerate(data))


def _parse_properties(payload: bytes) -> dict[str, bytes] | None:
    """Return the undecoded values of a properties block by name, or None if the payload is of another block."""
    found, at = {}, 0
    try:
        while at < len(payload):
            tag, at = _varint(payload, at)
            size, at = _varint(payload, at)
            if tag not in PROPERTIES:
                return None
            found[PROPERTIES[tag]], at = payload[at : at + size], at + size
    except IndexError:
        return None
    return found if at == len(payload) and found.keys() >= REQUIRED else None


def _parse_ranges(payload: bytes) -> Ranges | None:
    try:
        return decode_ranges(payload) or None
    except Corruption:  # it is another block
        return None
