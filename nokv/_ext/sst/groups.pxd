"""Reads one group of records of table format 3 or 4 (docs/internals/formats/sst.md).

    group   = CRC (4) | varint (size of the payload, and flags) | payload, which may be a zstd frame
    payload = record ...  or  record | deltas
    record  = varint shared | varint unshared | varint stored size | tag | unshared key bytes | sequence | stored value
    deltas  = count (1) | least value of each field (7) | width of each field (4) | fields, as bits | data of each delta ...

A delta is a small record that takes the end of its key, and both ends of its value, from the group's first record. Its sizes
take only as many bits as they differ within the group. No function here needs the GIL. They read and write up to GROUP_SLACK
bytes past their buffers. That is safe in the file, because the footer follows all data.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy, memmove

from nokv._ext.base.codec cimport Reader, get_fixed32, get_fixed64, left, put_fixed64, read_varint, reader, take
from nokv._ext.base.crc32c cimport crc32c
from nokv._ext.base.cursor cimport CURSOR_CORRUPT, CURSOR_OK, EXPIRY_SIZE, KIND_EXPIRING_PUT, KIND_PUT, Slice
from nokv._ext.base.lz77 cimport lz77_decompress
from nokv._ext.base.symbols cimport Symbols, unpack
from nokv._ext.sst.block cimport LZ77_SIZE_MIN, PACKED_SIZE_MAX, TableData, damage
from nokv._ext.sst.tableparts cimport PART_DICTIONARY, need
from nokv._ext.sst.zstd cimport zstd_decompress, zstd_raw_size

cdef enum:
    GROUP_CONTINUED = 1                 # the flags of a group; format 3 has only this one
    GROUP_DELTAS = 2
    GROUP_ZSTD = 4
    GROUP_CHECKSUM_SIZE = 4
    GROUP_HEADER_MAX = 14               # the checksum and the longest varint
    GROUP_SLACK = 32                    # bytes past the end of a buffer that may be read or written
    TAG_KIND = 7                        # the bits of a record's tag
    TAG_PACKED = 8
    TAG_SEQUENCE_SHIFT = 4              # three bits: the number of bytes of the sequence
    SMALL_MAX = 255                     # the largest key and value in a group with deltas
    DELTAS_MAX = 255                    # their count is one byte
    DELTAS_HEADER = 12                  # the count, the least values and the widths
    DELTA_VALUE_ROOM = 3 * SMALL_MAX + GROUP_SLACK      # for the head, the middle and the tail of a value

cdef enum:                              # the fields of a delta
    FIELD_SHARED, FIELD_UNSHARED, FIELD_STORED, FIELD_TAG, FIELD_KEY_TAIL, FIELD_VALUE_HEAD, FIELD_VALUE_TAIL, FIELDS

cdef struct Record:
    Slice suffix                        # the bytes of family || user key after those that are shared
    Slice stored                        # the value as the file has it, which may be packed
    uint32_t shared                     # bytes in common with the key before it in the group
    uint32_t tag
    bint is_delta
    uint32_t key_tail                   # a delta: bytes after `suffix`, from the end of the first key
    uint32_t value_head                 # a delta: bytes around `stored`, from both ends of the first value
    uint32_t value_tail

cdef struct Group:
    Reader rest                         # the records, or the data of the deltas, that have not been read
    uint64_t offset                     # in the file
    int flags
    Record first
    uint32_t deltas_left
    uint32_t bit                        # where the fields of the next delta begin in `bits`
    uint32_t width                      # of all fields of a delta
    const uint8_t* bits
    # Each of these arrays has one element more than there are fields, so that it can be written as one word.
    uint8_t[FIELDS + 1] least           # the value that is added to the field's bits
    uint8_t[FIELDS + 1] shifts          # the field's first bit within those of a delta
    uint8_t[FIELDS + 1] widths          # its number of bits

cdef inline int flag_bits(bint has_format_4) noexcept nogil:
    """Return how many low bits of the varint in a group's header are flags."""
    return 3 if has_format_4 else 1

cdef inline void copy_short(uint8_t* target, const uint8_t* source, size_t size) noexcept nogil:
    """Copy in moves of a fixed size, which need no call. Up to GROUP_SLACK more bytes are read and written.

    `target` may begin right after the source's bytes."""
    cdef size_t done = 0
    while True:
        memmove(target + done, source + done, 16)
        memmove(target + done + 16, source + done + 16, 16)
        done += 32
        if done >= size:
            return

# -- opening a group --------------------------------------------------------------------------------------------------
cdef inline size_t read_header(const TableData* t, const uint8_t* data, uint64_t room, uint64_t offset, Group* g) noexcept nogil:
    """Return the size of the group at `data` if it fits into `room` bytes, otherwise 0. `offset` is its place in the file."""
    cdef uint64_t word = 0, size
    if room <= GROUP_CHECKSUM_SIZE:
        return 0
    g.rest = reader(data + GROUP_CHECKSUM_SIZE, room - GROUP_CHECKSUM_SIZE)
    if not read_varint(&g.rest, &word):
        return 0
    size = word >> flag_bits(t.has_format_4)
    if size == 0 or size > left(&g.rest):
        return 0
    g.rest.end = g.rest.pos + size
    g.flags = <int>(word & ((1 << flag_bits(t.has_format_4)) - 1))
    g.offset = offset
    return <size_t>(g.rest.end - data)

cdef inline bint checksum_matches(const uint8_t* data, const Group* g) noexcept nogil:
    """Return True if the group at `data`, whose header `read_header` has just parsed, is intact.

    The offset seeds the checksum, so a value that contains a copy of a group cannot be mistaken for one."""
    cdef const uint8_t* covered = data + GROUP_CHECKSUM_SIZE
    return crc32c(<uint32_t>g.offset, covered, <size_t>(g.rest.end - covered)) == get_fixed32(data)

cdef inline int decompressed_size(TableData* t, const Group* g, size_t* size) noexcept nogil:
    """Find the size of the payload of a group with GROUP_ZSTD. Return a CursorStatus."""
    cdef uint64_t stated = zstd_raw_size(g.rest.pos, left(&g.rest)) if t.has_zstd else 0
    if stated == 0 or stated > PACKED_SIZE_MAX:
        return damage(t, g.offset, "a compressed group states an impossible size")
    size[0] = stated
    return need(t, PART_DICTIONARY)

cdef inline int decompress_group(TableData* t, Group* g, uint8_t* out, size_t size) noexcept nogil:
    """Decompress the payload into `out`, and make `g` read from there. Return a CursorStatus."""
    cdef int status = zstd_decompress(t.zstd_dictionary, g.rest.pos, left(&g.rest), out, size)
    g.rest = reader(out, size)
    return damage(t, g.offset, "a compressed group cannot be decoded to its stated size") if status == CURSOR_CORRUPT else status

cdef inline bint read_first(Group* g) noexcept nogil:
    """Parse the first record, and the header of the deltas. Return False if they are malformed."""
    cdef const uint8_t* header
    cdef uint64_t widths
    g.deltas_left = 0
    if not read_record(&g.rest, &g.first) or g.first.shared:
        return False
    if not g.flags & GROUP_DELTAS:
        return True
    header = take(&g.rest, DELTAS_HEADER)
    if header == NULL or header[0] == 0 or g.first.suffix.size > SMALL_MAX:
        return False

    # The header has seven widths of four bits. Three shifts move each of them into a byte of its own.
    widths = get_fixed32(header + 1 + FIELDS) & 0x0FFFFFFF
    widths = (widths | widths << 16) & 0x0000FFFF0000FFFFULL
    widths = (widths | widths << 8) & 0x00FF00FF00FF00FFULL
    widths = (widths | widths << 4) & 0x0F0F0F0F0F0F0F0FULL
    if (widths + 0x0707070707070707ULL) & 0x1010101010101010ULL:      # adding 7 carries into bit 4 if a width is above 8
        return False
    put_fixed64(g.widths, widths)
    # The multiplication adds each byte to all bytes above it. That gives each field's first bit, and then the total width.
    put_fixed64(g.shifts, widths * 0x0101010101010100ULL)
    memcpy(g.least, header + 1, FIELDS + 1)
    g.deltas_left = header[0]
    g.width = g.shifts[<int>FIELDS]
    g.bit = 0
    g.bits = take(&g.rest, (g.width * g.deltas_left + 7) // 8)
    return g.bits != NULL

# -- records ----------------------------------------------------------------------------------------------------------
cdef inline bint read_record(Reader* r, Record* record) noexcept nogil:
    """Parse a record that is no delta. Return False if it does not fit into the group."""
    # Nearly always, each of the three varints has one byte. The slack makes it safe to load them before the check.
    cdef uint64_t shared = r.pos[0], unshared = r.pos[1], stored = r.pos[2]
    if left(r) >= 3 and (shared | unshared | stored) < 128:
        r.pos += 3
    # Otherwise all three varints must be complete, and each must fit into 32 bits.
    elif not (read_varint(r, &shared) and read_varint(r, &unshared) and read_varint(r, &stored)) or (shared | unshared | stored) >> 32:
        return False
    if left(r) == 0:
        return False
    record.tag = r.pos[0]
    r.pos += 1
    record.shared = <uint32_t>shared
    record.is_delta = record.key_tail = 0
    return read_data(r, record, unshared, stored)

cdef inline bint read_data(Reader* r, Record* record, uint64_t unshared, uint64_t stored) noexcept nogil:
    """Locate the key's suffix, the sequence and the value, which records and deltas store alike. Return False if they do not
    fit."""
    cdef size_t sequence_size = record.tag >> TAG_SEQUENCE_SHIFT
    if sequence_size > 7 or unshared + sequence_size + stored > left(r):
        return False
    record.suffix = Slice(r.pos, unshared)
    record.stored = Slice(r.pos + unshared + sequence_size, stored)
    r.pos = record.stored.data + stored
    return True

cdef inline uint64_t fields_at(const Group* g, uint32_t bit) noexcept nogil:
    """Return a word whose low bits are the fields of the delta at `bit`. They take at most 56 bits, so one load is enough."""
    return get_fixed64(g.bits + (bit >> 3)) >> (bit & 7)

cdef inline uint32_t field(const Group* g, uint64_t fields, int which) noexcept nogil:
    """Extract one field, such as FIELD_SHARED, from the result of `fields_at`."""
    cdef const uint8_t* masks = b"\x00\x01\x03\x07\x0f\x1f\x3f\x7f\xff"       # by width
    if which:                           # the first field begins at bit 0
        fields >>= g.shifts[which]
    return g.least[which] + <uint32_t>(fields & masks[g.widths[which]])

cdef inline bint has_more(const Group* g) noexcept nogil:
    return g.deltas_left or left(&g.rest)

cdef inline bint read_next(Group* g, Record* record) noexcept nogil:
    """Parse the record or delta after the last one. Return False if it is malformed."""
    if g.deltas_left == 0:
        # In a group with deltas, any bytes after the last delta are damage.
        return not g.flags & GROUP_DELTAS and read_record(&g.rest, record)
    cdef uint64_t fields = fields_at(g, g.bit)
    g.bit += g.width
    g.deltas_left -= 1
    return read_delta(g, fields, &g.rest, record)

cdef inline bint read_delta(const Group* g, uint64_t fields, Reader* data, Record* record) noexcept nogil:
    """Parse the delta that has these fields and whose bytes come next in `data`. Return False if it is malformed."""
    record.is_delta = True
    record.shared = field(g, fields, FIELD_SHARED)
    record.tag = field(g, fields, FIELD_TAG)
    record.key_tail = field(g, fields, FIELD_KEY_TAIL)
    record.value_head = field(g, fields, FIELD_VALUE_HEAD)
    record.value_tail = field(g, fields, FIELD_VALUE_TAIL)
    return record.key_tail <= g.first.suffix.size \
        and read_data(data, record, field(g, fields, FIELD_UNSHARED), field(g, fields, FIELD_STORED))

cdef inline Slice key_tail(const Group* g, const Record* record) noexcept nogil:
    """Return the end of a delta's key, which it takes from the group's first key."""
    return Slice(g.first.suffix.data + g.first.suffix.size - record.key_tail, record.key_tail)

cdef inline uint64_t record_version(const Record* record) noexcept nogil:
    """Return sequence << 8 | kind."""
    cdef uint64_t mask = (<uint64_t>1 << (8 * (record.tag >> TAG_SEQUENCE_SHIFT))) - 1
    return (get_fixed64(record.suffix.data + record.suffix.size) & mask) << 8 | (record.tag & TAG_KIND)

# -- values: these return a CursorStatus --------------------------------------------------------------------------------
cdef inline size_t plain_part(const Record* record) noexcept nogil:
    """Return the number of bytes at the start of a packed value that are not packed: its expiry."""
    return EXPIRY_SIZE if record.tag & TAG_KIND == KIND_EXPIRING_PUT and not record.is_delta else 0

cdef inline int unpacked_size(TableData* t, const Group* g, const Record* record, size_t* size) noexcept nogil:
    """Find the size of the bytes that a record has packed."""
    cdef Reader r = reader(record.stored.data, record.stored.size)
    cdef int kind = record.tag & TAG_KIND
    cdef uint64_t stated = 0
    if (kind != KIND_PUT and kind != KIND_EXPIRING_PUT) or take(&r, plain_part(record)) == NULL \
            or not read_varint(&r, &stated) or stated > PACKED_SIZE_MAX:
        return damage(t, g.offset, "a packed value has an impossible kind or size")
    size[0] = plain_part(record) + stated
    return CURSOR_OK

cdef inline bint is_lz77(bint has_format_4, size_t user_bytes) noexcept nogil:
    """Return True if a packed value of this size uses lz77.h. Any other uses the table's dictionary of symbols."""
    return has_format_4 and user_bytes >= LZ77_SIZE_MIN

cdef inline int unpack_value(TableData* t, const Group* g, const Record* record, uint8_t* out, size_t size) noexcept nogil:
    """Unpack into `out`, which has room for the size that `unpacked_size` found."""
    cdef size_t plain = plain_part(record)
    cdef Reader r = reader(record.stored.data + plain, record.stored.size - plain)
    cdef uint64_t stated = 0
    cdef int status
    cdef bint is_sound = read_varint(&r, &stated)
    memcpy(out, record.stored.data, EXPIRY_SIZE)            # without an expiry, the value overwrites this
    if is_lz77(t.has_format_4, size - plain):
        is_sound = is_sound and lz77_decompress(r.pos, left(&r), out + plain, size - plain)
    else:
        status = need(t, PART_DICTIONARY)
        if status != CURSOR_OK:
            return status
        is_sound = is_sound and unpack(<const Symbols*>t.symbols, r.pos, left(&r), out + plain, size - plain)
    return CURSOR_OK if is_sound else damage(t, g.offset, "a packed value cannot be unpacked to its stated size")

cdef inline int small_value(TableData* t, const Group* g, const Record* record, uint8_t* room, Slice* value) noexcept nogil:
    """Find the bytes that a record of a group with deltas stores. If they are packed, unpack them into `room`."""
    cdef int status = CURSOR_OK
    value[0] = record.stored
    if record.tag & TAG_PACKED:
        value.data = room
        status = unpacked_size(t, g, record, &value.size)
    if status == CURSOR_OK and value.size > SMALL_MAX:
        return damage(t, g.offset, "a value is too large for a group with deltas")
    return unpack_value(t, g, record, room, value.size) if status == CURSOR_OK and record.tag & TAG_PACKED else status

cdef inline int delta_value(TableData* t, const Group* g, const Record* record, Slice first, uint8_t* out,
                            size_t* size) noexcept nogil:
    """Put the value of a delta together in `out`, which has DELTA_VALUE_ROOM bytes. `first` is the group's first value."""
    cdef uint8_t* middle_room = out + record.value_head
    cdef Slice middle
    if record.value_head > first.size or record.value_tail > first.size:
        return damage(t, g.offset, "a record takes more bytes than the first value of its group has")
    copy_short(out, first.data, record.value_head)
    cdef int status = small_value(t, g, record, middle_room, &middle)
    if status != CURSOR_OK:
        return status
    if middle.data != middle_room:
        copy_short(middle_room, middle.data, middle.size)
    copy_short(middle_room + middle.size, first.data + first.size - record.value_tail, record.value_tail)
    size[0] = record.value_head + middle.size + record.value_tail
    return CURSOR_OK
