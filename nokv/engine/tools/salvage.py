"""Reads what is left of a damaged table, and tells which keys may have been lost (docs/internals/backup_design.md).

An ordinary reader starts at the footer and follows offsets, so one damaged byte there would hide the whole table. This
one starts at the front, and recognises each part by its own checksum: first the data, which is in groups since format 3
and in blocks before, and then the metadata blocks behind it (docs/internals/formats/sst.md).

The filter, the hash index and the directories are not used, so their damage loses nothing. Only formats 1 and 2 use
the index, to get past a damaged block.
"""

import contextlib
import struct
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from nokv._ext.base.crc32c import crc32c
from nokv._ext.base.ranges import Ranges, decode_ranges
from nokv._ext.sst.dictionary import Dictionary, digest_of
from nokv._ext.sst.salvage import Remains
from nokv._ext.sst.tableproperties import PROPERTIES
from nokv.engine.manifest.edit import FileMeta
from nokv.engine.sst.encoding import Encoding
from nokv.errors import Corruption

Entry = tuple[bytes, int, int, bytes | None]  # family || user key, sequence, kind, and the value unless it is lost

TRAILER_BYTES = 9  # after each block: its codec (1), the size of its payload (4) and its checksum (4)
CHECKSUM_BYTES = 4
FOOTER_BYTES = 64
FOOTER_FIELDS = struct.Struct("<6QI")  # the start of the footer; a checksum of these fields follows
CODEC_RECORDS = 3  # the codec in the trailer of a directory, which lists the groups before it
CRC_POLYNOMIAL = 0x82F63B78  # that of CRC-32C, with its bits reversed
REQUIRED = frozenset(name for tag, name in PROPERTIES.items() if tag <= 12)  # the properties that format 1 has


class _Footer(NamedTuple):
    """The fields of a table's footer. The sizes are those of the payloads, without their trailers."""

    filter_offset: int
    filter_size: int
    properties_offset: int
    properties_size: int
    index_offset: int
    index_size: int
    version: int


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
        self._data = data
        self._meta = meta
        self._remains = Remains(data)
        self._footer = _parse_footer(data)

        # 1. Find the data. A table has either groups or blocks, depending on its format.
        self._format, self._groups = self._find_groups()
        self._blocks = [] if self._groups else self._find_blocks()
        self._data_end = 0  # the end of the last intact group or data block
        if self._groups:
            offset, size, _ = self._groups[-1]
            self._data_end = offset + size
        elif self._blocks:
            offset, size = self._blocks[-1]
            self._data_end = offset + size + TRAILER_BYTES

        # 2. Find the metadata. A block does not say what it holds, so each parser tries each intact block.
        self._metadata = dict(self._remains.plain_blocks(self._data_end))  # payloads by offset
        self._properties = next(filter(None, map(_parse_properties, self._metadata.values())), None)
        self.ranges = next(filter(None, map(_parse_ranges, self._metadata.values())), None)
        if self._groups and (dictionary := self._find_dictionary(dictionaries)) is not None:
            self._remains.use_dictionary(dictionary)

        # These two are complete once `entries` has ended.
        self.gaps: list[Gap] = []
        self.has_sequences = False  # only then can the table's own range deletes have hidden its entries

    @property
    def encoding(self) -> Encoding | None:
        """The encoding for the new table, which keeps the dictionary. It is None for the formats without groups."""
        return Encoding(self._remains.dictionary) if self._groups else None

    @property
    def is_another_table(self) -> bool:
        """True if the file is not the one that the manifest describes, so that none of its entries may be used."""
        properties, meta = self._properties, self._meta
        if properties is None:
            return False
        stated = (_number(properties["entries"]), properties["smallest"], properties["largest"])
        if stated != (meta.entries, meta.smallest, meta.largest):
            return True
        # The manifest overrides the sequences of an ingested table, so the two differ for it.
        return meta.global_sequence is None and _number(properties["max_sequence"]) != meta.max_sequence

    @property
    def may_have_lost_ranges(self) -> bool:
        """True if the table may have had range deletes that cannot be read."""
        if self.ranges is not None:
            return False
        if self._properties is not None:
            return "range_deletes" in self._properties

        # Range deletes are stored between the data and the filter. So there were none if intact blocks fill that space.
        offset = min(self._metadata, default=self._data_end)
        follows_data = offset == self._data_end or self._is_directory(self._data_end, offset)
        if self._footer is None or not follows_data:
            return True
        while offset in self._metadata and offset < self._footer.filter_offset:
            offset += len(self._metadata[offset]) + TRAILER_BYTES
        return offset != self._footer.filter_offset

    def entries(self) -> Iterator[Entry]:
        """Yield the readable entries in order, and fill `gaps`."""
        meta = self._meta
        count = 0
        previous: Entry | None = None  # the last entry that was yielded
        gap_start = meta.smallest  # the first key after that entry
        has_skipped = False  # something unreadable lies behind that entry
        for entries, is_continued in self._runs():
            if not entries or not self._fits(entries, previous):
                has_skipped = True
                continue
            if has_skipped:
                # If the first key may have had newer versions in the lost part, it belongs to the gap and may be stale.
                first_key, *_ = entries[0]
                gap_end = first_key + b"\0" if is_continued else first_key
                self.gaps.append(Gap(gap_start, gap_end, stale=is_continued))
                has_skipped = False
            for key, sequence, kind, value in entries:
                self.has_sequences |= sequence != 0
                yield key, sequence if meta.global_sequence is None else meta.global_sequence, kind, value
            previous = entries[-1]
            last_key, *_ = previous
            gap_start = last_key + b"\0"
            count += len(entries)

        # Only the count shows whether the end of the data is missing, and whether the damage has hit entries at all.
        self.gaps.append(Gap(gap_start, meta.largest + b"\0"))
        self.gaps = [] if count == meta.entries else [gap for gap in self.gaps if gap.start < gap.end]

    def _fits(self, entries: list[Entry], previous: Entry | None) -> bool:
        """Return False for intact entries that belong elsewhere, which a misdirected write can leave."""
        meta = self._meta
        if any(
            not meta.smallest <= key <= meta.largest or sequence > meta.max_sequence for key, sequence, *_ in entries
        ):
            return False
        return previous is None or _order(entries[0]) > _order(previous)

    def _runs(self) -> Iterator[tuple[list[Entry] | None, bool]]:
        """Yield the entries of each group or block, or None for damage.

        With them comes True if their first key may have newer versions in the group or block before."""
        previous_end = 0
        for offset, size, is_continued in self._groups:
            if offset != previous_end and not self._is_directory(previous_end, offset):
                yield None, False
            yield self._remains.group_entries(offset, size), is_continued
            previous_end = offset + size
        for offset, size in self._blocks:
            if entries := self._remains.block_entries(offset, size):
                _, sequence, _, _ = entries[0]
                yield entries, sequence != 0  # an entry with sequence 0 is the only version of its key
            else:
                yield None, False

    def _is_directory(self, start: int, end: int) -> bool:
        """Return True if the bytes between two offsets are one directory, so that no data is missing there."""
        size = end - start - TRAILER_BYTES
        return size > 0 and struct.unpack_from("<BI", self._data, start + size) == (CODEC_RECORDS, size)

    def _find_groups(self) -> tuple[int, list[tuple[int, int, bool]]]:
        """Return the format, and (offset, size, is_continued) of the intact groups. Formats 1 and 2 have none."""
        for version in (4, 3):
            if (self._footer is None or self._footer.version == version) and (groups := self._remains.groups(version)):
                return version, groups
        return 2, []

    def _find_blocks(self) -> list[tuple[int, int]]:
        """Return (offset, payload size) of the data blocks of format 1 or 2. Without the index, stop at any damage."""
        footer = self._footer
        blocks = []
        offset = 0
        if footer is not None and self._remains.block_size(footer.index_offset) == footer.index_size:  # it is intact
            index = self._data[footer.index_offset : footer.index_offset + footer.index_size]
            position = 0
            with contextlib.suppress(IndexError):  # the blocks that the index has named so far are still usable
                while position < len(index):
                    key_size, position = _varint(index, position)
                    size, position = _varint(index, position + key_size)
                    blocks.append((offset, size))
                    offset += size + TRAILER_BYTES
            return blocks
        while (block_bytes := self._remains.block_size(offset)) is not None:
            if not self._remains.block_entries(offset, block_bytes):  # it is intact, but holds no data
                break
            blocks.append((offset, block_bytes))
            offset += block_bytes + TRAILER_BYTES
        return blocks

    def _find_dictionary(self, others: Mapping[bytes, Dictionary]) -> bytes | None:
        """Return the dictionary with which the values are packed, or None if there is none or it is lost."""
        properties = self._properties
        if properties is None:  # Its digest is lost, but its place is known: it follows the last directory.
            for offset, payload in self._metadata.items():
                if self._is_directory(self._data_end, offset):
                    return payload
            return None
        if not (digest := properties.get("dictionary")):
            return None
        for payload in self._metadata.values():
            if digest_of(payload) == digest:
                return payload
        if digest in others:
            return others[digest].encode()
        if self._footer is None:
            return None

        # All values depend on the dictionary, so try to correct it. Up to two blocks lie between it and the filter.
        size = _number(properties.get("dictionary_bytes", b""))
        later_sizes = [_number(properties.get(name, b"")) for name in ("range_block_bytes", "hash_block_bytes")]
        end = self._footer.filter_offset - sum(later + TRAILER_BYTES for later in later_sizes if later)
        start = max(end - size - TRAILER_BYTES, 0)
        payload = _without_flipped_bit(self._data[start:end])[:size]
        return payload if digest_of(payload) == digest else None


def _order(entry: Entry) -> tuple[bytes, int]:
    """Return the position of an entry in a table: by key, and the newest version of a key first."""
    key, sequence, _, _ = entry
    return key, -sequence


def _parse_footer(data: bytes) -> _Footer | None:
    """Return the footer of a table, or None if it is damaged."""
    footer = data[-FOOTER_BYTES:]
    fields, checksum = footer[: FOOTER_FIELDS.size], footer[FOOTER_FIELDS.size :][:CHECKSUM_BYTES]
    if len(footer) < FOOTER_BYTES or crc32c(fields) != int.from_bytes(checksum, "little"):
        return None
    return _Footer(*FOOTER_FIELDS.unpack(fields))


def _without_flipped_bit(block: bytes) -> bytes:
    """Correct a block with a trailer if one flipped bit explains its wrong checksum. The caller checks the result.

    A CRC is linear, so a flipped bit changes it by a value that depends only on the bit's distance from the end. Each
    step of the CRC's shift register gives that value for the next earlier bit."""
    covered, checksum = block[:-CHECKSUM_BYTES], block[-CHECKSUM_BYTES:]
    difference = crc32c(covered) ^ int.from_bytes(checksum, "little")
    effect = 1
    for bit in reversed(range(8 * len(covered))):
        effect = (effect >> 1) ^ (CRC_POLYNOMIAL if effect & 1 else 0)
        if effect == difference:
            corrected = bytearray(block)
            corrected[bit // 8] ^= 1 << (bit % 8)
            return bytes(corrected)
    return block


def _varint(data: bytes, position: int) -> tuple[int, int]:
    """Return a number and the position after it. Raise IndexError if it is cut off or too long."""
    number = 0
    for shift in range(0, 63, 7):
        byte = data[position]
        position += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, position
    raise IndexError("the varint is too long")


def _number(data: bytes) -> int:
    """Decode a property that is one varint. No bytes give 0."""
    return sum((byte & 0x7F) << (7 * place) for place, byte in enumerate(data))


def _parse_properties(payload: bytes) -> dict[str, bytes] | None:
    """Return the undecoded values of a properties block by name, or None if the payload is of another block."""
    properties = {}
    position = 0
    try:
        while position < len(payload):
            tag, position = _varint(payload, position)
            size, position = _varint(payload, position)
            if tag not in PROPERTIES:
                return None
            properties[PROPERTIES[tag]] = payload[position : position + size]
            position += size
    except IndexError:
        return None
    return properties if position == len(payload) and properties.keys() >= REQUIRED else None


def _parse_ranges(payload: bytes) -> Ranges | None:
    """Return the range deletes in a block, or None if the payload is of another block."""
    try:
        return decode_ranges(payload) or None
    except Corruption:
        return None
