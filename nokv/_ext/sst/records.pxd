"""Walks the data blocks of table formats 3 and 4 (docs/internals/formats/sst.md). groups.pxd reads a single group.

    block     = group ... | directory | codec 3 (1) | size of the directory (4) | CRC of the directory and these 5 bytes (4)
    directory = keys of the groups | offset of each group (2) | count (1)
    keys      = format 3: common prefix of the groups' first keys | head of each group (4)
                format 4: for each group but the first: varint shared | varint unshared | unshared bytes of a separator

A checksum is verified every time its bytes are read, so nothing is cached or remembered. A walk can pause for any time, so it
checks and reads copies of its directory and its group. It keeps the records of that group that it has parsed, with their whole
keys, so a step back costs no more than a step forward.
"""

from cpython.object cimport PyObject
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from nokv._ext.base.buffer cimport Buffer, reserve
from nokv._ext.base.codec cimport Reader, get_fixed32, get_fixed64, left, put_fixed32, read_varint, reader, take
from nokv._ext.base.cursor cimport CURSOR_NO_MEMORY, CURSOR_OK, Slice
from nokv._ext.sst.block cimport INTERNAL_KEY_SIZE_MAX, TableData
from nokv._ext.sst.groups cimport (
    DELTA_VALUE_ROOM,
    GROUP_SLACK,
    SMALL_MAX,
    TAG_PACKED,
    Group,
    Record,
    delta_value,
    unpack_value,
    unpacked_size,
)

cdef extern from *:
    """
    /* GCC takes a function that only prefetches for one without effect, and removes its calls. The empty statement prevents that. */
    static inline void nokv_prefetch_lines(const uint8_t* start, size_t count) {
        for (size_t line = 0; line < count; line++) __builtin_prefetch(start + 64 * line, 0, 3);
        __asm__ volatile("");
    }
    """
    void prefetch_lines "nokv_prefetch_lines"(const uint8_t* start, size_t count) noexcept nogil
    unsigned trailing_zeros "__builtin_ctzll"(uint64_t word) noexcept nogil
    bint likely(bint condition) noexcept nogil

cdef enum:
    GROUPS_MAX = 32                     # in one block
    SLOT_WINDOW = 32                    # a key is in one of this many slots of the hash index, or it is not in the index
    SLOT_BYTES = 4
    WINDOW_BYTES = SLOT_BYTES * SLOT_WINDOW

cdef size_t LONG_PLAIN_BYTES            # a plain value of this size may become a walk's `long_plain`

cdef struct Item:                       # a record that a walk has parsed
    Record record
    uint64_t version                    # sequence << 8 | kind, as stored
    uint32_t key_at                     # of its internal key in Walk.keys
    uint32_t key_size                   # without the trailer

cdef struct Walk:                       # a position in a table; it starts as zeros, and its owner calls walk_trim with 0
    TableData* table
    bint holds_gil                      # it releases the GIL while it waits for the disk
    bint valid                          # it stands on `item`
    bint in_block                       # the fields from `block` on describe a block of `table`
    Item* item                          # one of `items`
    Buffer items
    Buffer keys
    Buffer copy                         # of the current group
    PyObject* long_plain                # NULL, or a bytes object with the group's only value, which `copy` then lacks
    bint wants_long_plain               # the owner has asked for that at the last long group, and holds the GIL
    Buffer decompressed
    Buffer unpacked                     # the value that walk_value has put together
    Group group
    Slice first_value                   # of a group with deltas
    uint32_t group_number
    int64_t run                         # blocks passed since the last seek; negative going backward
    uint32_t block
    uint32_t groups
    Buffer directory                    # a copy
    Slice group_keys                    # in `directory`
    uint64_t[GROUPS_MAX + 1] offsets    # in the file; the last one is where the directory begins
    uint8_t[SMALL_MAX + GROUP_SLACK] first_value_room

# These return a CursorStatus, and leave `valid` false at either end of the table. The caller has checked the table's index.
cdef int walk_first(Walk* w) noexcept nogil
cdef int walk_last(Walk* w) noexcept nogil
cdef int walk_next(Walk* w) noexcept nogil
cdef int walk_prev(Walk* w) noexcept nogil
# Go to the first record that is not below key || trailer. `block` is the result of find_block.
cdef int walk_seek(Walk* w, uint32_t block, Slice key, const uint8_t* trailer) noexcept nogil
# Go to the first record of the group at these bytes of the file, without an index. walk_next ends after that group.
cdef int walk_one_group(Walk* w, uint64_t offset, uint64_t size) noexcept nogil
# Leave the position, and free the buffers that are larger than `room_max`.
cdef void walk_trim(Walk* w, size_t room_max) noexcept nogil

# Prefetch what walk_seek will read: first the directory of the block, and then the group.
cdef void prefetch_directory(const TableData* t, uint32_t block) noexcept nogil
cdef void prefetch_group(Walk* w, uint32_t block, Slice key) noexcept nogil

cdef inline uint8_t* walk_key(const Walk* w) noexcept nogil:
    return w.keys.data + w.item.key_at

cdef inline int walk_value(Walk* w, Slice* value) noexcept nogil:
    """Find the value of the current record, which is valid until the next move. Return a CursorStatus."""
    cdef const Record* record = &w.item.record
    cdef size_t size = DELTA_VALUE_ROOM
    cdef int status
    if not record.is_delta:
        if not record.tag & TAG_PACKED:
            value[0] = record.stored
            return CURSOR_OK
        status = unpacked_size(w.table, &w.group, record, &size)
        if status != CURSOR_OK:
            return status
    if not reserve(&w.unpacked, size + GROUP_SLACK):
        return CURSOR_NO_MEMORY
    value[0] = Slice(w.unpacked.data, size)
    if record.is_delta:
        return delta_value(w.table, &w.group, record, w.first_value, w.unpacked.data, &value.size)
    return unpack_value(w.table, &w.group, record, w.unpacked.data, size)

# -- directories ------------------------------------------------------------------------------------------------------
cdef inline size_t common_prefix(Slice a, const uint8_t* b, size_t b_size) noexcept nogil:
    """Return the number of bytes at the start of `a` and `b` that are equal."""
    cdef size_t n = 0, most = min(a.size, b_size)
    cdef uint64_t difference
    if most < 8:
        while n < most and a.data[n] == b[n]:
            n += 1
        return n
    while True:
        difference = get_fixed64(a.data + n) ^ get_fixed64(b + n)
        if difference:
            # The words are little-endian, so the lowest set bit is in the first byte that differs.
            return n + trailing_zeros(difference) // 8
        if n + 8 == most:
            return most
        n = min(n + 8, most - 8)        # the last word overlaps the one before it

cdef inline bint match(Slice part, Slice key, size_t* matched) noexcept nogil:
    """Advance `matched`, a position in `key`, over the bytes that equal the start of `part`. Return True if all of them do."""
    cdef size_t more = common_prefix(part, key.data + matched[0], key.size - matched[0])
    matched[0] += more
    return more == part.size

cdef inline int64_t closeness(size_t shared, uint8_t next_byte) noexcept nogil:
    """Return how closely a key follows an earlier one, given the length of their common prefix and its byte after that.

    Of two keys that follow the same key, the closer one sorts first. A search thus passes most keys with one comparison.
    This is known as offset-value coding."""
    return <int64_t>(shared << 8) - next_byte

cdef inline int64_t closeness_of(Slice key, size_t shared) noexcept nogil:
    """Return the closeness of `key` to an earlier key with which it has `shared` bytes in common."""
    return closeness(shared, key.data[shared] if shared < key.size else 0)

cdef inline uint32_t find_group(Slice separators, uint32_t groups, Slice key) noexcept nogil:
    """Return the last group of a block of format 4 whose separator is not above `key`.

    The separators need not have been checked: damage gives a wrong group, but no read out of bounds. Two more bytes must be
    readable after them."""
    cdef Reader r = reader(separators.data, separators.size)
    cdef uint64_t shared, unshared
    cdef size_t matched = 0             # the length of the prefix that `key` has in common with the last separator
    cdef int64_t wanted = closeness_of(key, 0)
    cdef const uint8_t* suffix
    cdef bint has_whole_suffix
    cdef uint32_t group
    for group in range(groups - 1):
        # Parse the next separator. Nearly always, both of its varints have one byte.
        shared, unshared = r.pos[0], r.pos[1]
        if likely((shared | unshared) < 128 and 2 + unshared <= left(&r)):
            suffix = r.pos + 2
            r.pos = suffix + unshared
        else:
            suffix = take(&r, unshared) if read_varint(&r, &shared) and read_varint(&r, &unshared) else NULL
            if suffix == NULL or shared > INTERNAL_KEY_SIZE_MAX:
                return group

        # A separator that is closer than the key sorts before it, and a less close one after it. A tie needs a comparison.
        if likely(closeness(shared, suffix[0]) > wanted):
            continue
        # The versions of one key can repeat a separator. Its suffix is then empty, and its closeness means nothing.
        if closeness(shared, suffix[0]) < wanted and unshared:
            return group
        # In a tie, `matched` equals `shared`, so the comparison goes on with the suffix. If the key lacks a part of the suffix,
        # the separator is above it if the key has ended, or has the smaller byte at the first difference.
        has_whole_suffix = match(Slice(suffix, unshared), key, &matched)
        if not has_whole_suffix:
            if matched == key.size or suffix[matched - shared] > key.data[matched]:
                return group
        wanted = closeness_of(key, matched)
    return groups - 1

cdef inline uint32_t group_head(const uint8_t* key, size_t size) noexcept nogil:
    """Return the first four bytes of a key, padded with zeros, as a number that sorts like them."""
    cdef uint32_t head = 0
    cdef size_t i
    for i in range(4):
        head = head << 8 | (key[i] if i < size else 0)
    return head

# -- the hash index ---------------------------------------------------------------------------------------------------
cdef inline int offset_bits_for(uint64_t data_size) noexcept nogil:
    """Return how many low bits of a slot hold 1 + the offset of a group. The other bits hold a part of the key's hash."""
    cdef int bits = 1
    while data_size >> bits:
        bits += 1
    return bits

cdef inline uint64_t home_slot(uint64_t hash, uint64_t slot_count) noexcept nogil:
    """Return the first slot of a key's window. The low half of the hash is scaled so that the whole window fits."""
    return (hash & <uint64_t>0xFFFFFFFF) * (slot_count - SLOT_WINDOW + 1) >> 32

cdef inline uint32_t slot_tag(uint64_t hash, int offset_bits) noexcept nogil:
    """Return the bits of a slot that come from the high half of the key's hash."""
    return <uint32_t>(hash >> 32 << offset_bits)

cdef inline uint32_t slot_for(uint64_t hash, int offset_bits, uint64_t offset) noexcept nogil:
    """Return the contents of the slot of a key that is in the group at `offset`."""
    return slot_tag(hash, offset_bits) | <uint32_t>(offset + 1)

cdef inline uint64_t slot_count_for(uint64_t keys) noexcept nogil:
    """Return the size of a hash index that these keys fill to four fifths."""
    return keys + keys // 4 + SLOT_WINDOW

cdef inline uint8_t* vacant_slot(uint8_t* slots, uint64_t slot_count, uint64_t hash, uint32_t contents) noexcept nogil:
    """Return the slot that a key takes. Return NULL if its window is full, or has a slot with these contents already."""
    cdef uint8_t* window = slots + SLOT_BYTES * home_slot(hash, slot_count)
    cdef uint32_t i, slot
    for i in range(<uint32_t>SLOT_WINDOW):
        slot = get_fixed32(window + SLOT_BYTES * i)
        if slot == 0:
            return window + SLOT_BYTES * i
        if slot == contents:
            break
    return NULL

cdef inline void add_slot(uint8_t* slots, uint64_t slot_count, uint64_t hash, uint32_t contents) noexcept nogil:
    """Put a key into the hash index. It is left out if its window is full, and a get then finds it by a seek."""
    cdef uint8_t* vacant = vacant_slot(slots, slot_count, hash, contents)
    if vacant != NULL:
        put_fixed32(vacant, contents)
