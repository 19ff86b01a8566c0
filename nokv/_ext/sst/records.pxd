"""Reads the data blocks of table format 3 straight from the mapped file (docs/formats/sst.md).

    block     = group ... | directory | codec 3 (1) | size of the directory (4) | CRC of the directory and these 5 bytes (4)
    group     = CRC (4) | varint (size << 1 | continued) | record ...
    record    = varint shared | varint unshared | varint stored size | tag | unshared key bytes | sequence | stored value
    directory = common prefix of the groups' first keys | head of each group (4) | offset of each group (2) | count (1)

A group has about 256 bytes, or one large record. Its checksum is verified every time it is read, so nothing is cached or
remembered. A walk can rest for any time, so it checks and reads copies of its directory and its group.
No function here needs the GIL. The footer follows all data, so reading a few bytes past a group is safe.
"""

from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy

from nokv._ext.base.buffer cimport Buffer
from nokv._ext.base.codec cimport Reader, get_fixed32, get_fixed64, left, read_varint, reader, take
from nokv._ext.base.crc32c cimport crc32c
from nokv._ext.base.cursor cimport CURSOR_OK, EXPIRY_SIZE, KIND_EXPIRING_PUT, KIND_PUT, Slice
from nokv._ext.base.guard cimport is_lost
from nokv._ext.base.symbols cimport Symbols, unpack
from nokv._ext.sst.block cimport BLOCK_TRAILER_SIZE, PACKED_SIZE_MAX, TableData, damage
from nokv._ext.sst.tableparts cimport PART_DICTIONARY, need

cdef enum:
    GROUPS_MAX = 32                     # in one block
    PREFIX_MAX = 255                    # bytes of the common prefix that a directory holds
    DIRECTORY_MAX = PREFIX_MAX + 6 * GROUPS_MAX + 1
    TAG_KIND = 7                        # the bits of a record's tag
    TAG_PACKED = 8
    TAG_SEQUENCE_SHIFT = 4              # three bits: the number of bytes of the sequence
    SLOT_WINDOW = 32                    # a key is in one of this many slots of the hash index, or it is not in the index

cdef struct Record:
    size_t shared                       # bytes in common with the key before it in the group
    Slice suffix                        # the rest of family || user key
    uint8_t tag
    Slice stored
    uint64_t offset                     # of its group in the file

cdef struct Walk:                       # a position in a table; it starts as zeros, and its owner calls walk_free
    TableData* table
    bint valid                          # it stands on `record`
    bint in_block                       # the fields from `block` to `offsets` describe a block of `table`
    Reader rest                         # the records of the group after the current one
    uint32_t ordinal                    # of the current record in its group
    uint32_t group
    Record record
    uint64_t version                    # sequence << 8 | kind, as stored
    Buffer key                          # the internal key
    Buffer copy                         # of the current group
    uint32_t block
    uint32_t groups
    Slice prefix
    const uint8_t* heads
    uint64_t[GROUPS_MAX + 1] offsets    # in the file; the last one is where the directory begins
    uint8_t[DIRECTORY_MAX + BLOCK_TRAILER_SIZE] directory

cdef inline void walk_free(Walk* w) noexcept nogil:
    free(w.key.data)
    free(w.copy.data)

cdef inline bint read_group(const uint8_t* group, uint64_t room, uint64_t offset, Reader* records, bint* continued) noexcept nogil:
    """Return True if the `room` bytes at `group` begin with a group whose checksum matches. `offset` is its place in the file.

    The offset seeds the checksum, so a value that contains a copy of a group cannot be mistaken for one."""
    cdef uint64_t word = 0
    if room < 5:
        return False
    cdef const uint8_t* start = group + 4
    records[0] = reader(start, room - 4)
    if not read_varint(records, &word) or word >> 1 > left(records) or word < 2:
        return False
    records.end = records.pos + (word >> 1)
    continued[0] = word & 1
    return crc32c(<uint32_t>offset, start, <size_t>(records.end - start)) == get_fixed32(start - 4)

cdef inline bint read_record(Reader* r, Record* record) noexcept nogil:
    """Parse the next record. Return False if it does not fit into the group."""
    cdef uint64_t shared = r.pos[0], unshared = r.pos[1], stored = r.pos[2]
    cdef size_t sequence_size
    if left(r) >= 3 and (shared | unshared | stored) < 128:
        r.pos += 3
    elif not (read_varint(r, &shared) and read_varint(r, &unshared) and read_varint(r, &stored)) or (shared | unshared | stored) >> 32:
        return False
    record.tag = r.pos[0]
    sequence_size = record.tag >> TAG_SEQUENCE_SHIFT
    if sequence_size > 7 or 1 + unshared + sequence_size + stored > left(r):
        return False
    record.shared = shared
    record.suffix = Slice(r.pos + 1, unshared)
    record.stored = Slice(r.pos + 1 + unshared + sequence_size, stored)
    r.pos = record.stored.data + stored
    return True

cdef inline uint64_t record_sequence(const Record* record) noexcept nogil:
    return get_fixed64(record.suffix.data + record.suffix.size) & ((<uint64_t>1 << (8 * (record.tag >> TAG_SEQUENCE_SHIFT))) - 1)

cdef inline uint32_t group_head(const uint8_t* key, size_t size) noexcept nogil:
    """Return the first four bytes of a key, padded with zeros, as a number that sorts like them."""
    cdef uint32_t head = 0
    cdef size_t i
    for i in range(4):
        head = head << 8 | (key[i] if i < size else 0)
    return head

cdef inline int offset_bits_for(uint64_t data_size) noexcept nogil:
    """Return how many low bits of a slot hold 1 + the offset of a group. The other bits hold a part of the key's hash."""
    cdef int bits = 1
    while data_size >> bits:
        bits += 1
    return bits

cdef inline uint64_t home_slot(uint64_t hash, uint64_t slot_count) noexcept nogil:
    return (hash & <uint64_t>0xFFFFFFFF) * (slot_count - SLOT_WINDOW + 1) >> 32

cdef inline uint32_t slot_tag(uint64_t hash, int offset_bits) noexcept nogil:
    return <uint32_t>(hash >> 32 << offset_bits)

# These return a CursorStatus, and leave `valid` false at either end of the table. The caller has checked the table's index.
cdef int walk_first(Walk* w) noexcept nogil
cdef int walk_last(Walk* w) noexcept nogil
cdef int walk_next(Walk* w) noexcept nogil
cdef int walk_prev(Walk* w) noexcept nogil
# Go to the first record that is not below key || trailer. `block` is the result of find_block.
cdef int walk_seek(Walk* w, uint32_t block, Slice key, const uint8_t* trailer) noexcept nogil

# Prefetch what walk_seek will read: first the directory of the block, and then the group.
cdef void prefetch_directory(const TableData* t, uint32_t block) noexcept nogil
cdef void prefetch_group(Walk* w, uint32_t block, Slice key) noexcept nogil

cdef inline size_t plain_part(const Record* record) noexcept nogil:
    """Return the number of bytes at the start of a packed value that are not packed: its expiry."""
    return EXPIRY_SIZE if record.tag & TAG_KIND == KIND_EXPIRING_PUT else 0

cdef inline int unpacked_size(TableData* t, const Record* record, size_t* size) noexcept nogil:
    """Find the size of a packed value. Return a CursorStatus."""
    cdef Reader r = reader(record.stored.data, record.stored.size)
    cdef int kind = record.tag & TAG_KIND
    cdef uint64_t stated = 0
    if (kind != KIND_PUT and kind != KIND_EXPIRING_PUT) or take(&r, plain_part(record)) == NULL \
            or not read_varint(&r, &stated) or stated > PACKED_SIZE_MAX:
        return damage(t, record.offset, "a packed value has an impossible kind or size")
    size[0] = plain_part(record) + stated
    return CURSOR_OK

cdef inline int unpack_value(TableData* t, const Record* record, uint8_t* out, size_t size) noexcept nogil:
    """Unpack a value into `out`, which has room for the size that `unpacked_size` found, plus SLACK. Return a CursorStatus."""
    cdef size_t plain = plain_part(record)
    cdef Reader r = reader(record.stored.data + plain, record.stored.size - plain)
    cdef uint64_t stated = 0
    cdef int status = need(t, PART_DICTIONARY)
    if status != CURSOR_OK:
        return status
    memcpy(out, record.stored.data, EXPIRY_SIZE)            # without an expiry, the value overwrites this
    if not read_varint(&r, &stated) \
            or not unpack(<const Symbols*>t.symbols, r.pos, left(&r), out + plain, size - plain) \
            or is_lost(record.stored.data, record.stored.size):
        return damage(t, record.offset, "a packed value cannot be unpacked to its stated size")
    return CURSOR_OK
