"""Moves through the blocks and groups of a table of format 3. records.pxd shows the layout."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy

from nokv._ext.base.buffer cimport reserve
from nokv._ext.base.codec cimport get_fixed32, left
from nokv._ext.base.crc32c cimport crc32c
from nokv._ext.base.cursor cimport CURSOR_NO_MEMORY, CURSOR_OK, TRAILER_SIZE, Slice, compare_bytes, put_trailer
from nokv._ext.sst.block cimport BLOCK_TRAILER_SIZE, CODEC_RECORDS, INTERNAL_KEY_SIZE_MAX, IndexEntry, TableData, damage
from nokv._ext.sst.blockcache cimport nokv_ask_for

cdef enum:
    SHORT_SUFFIX = 32                   # a suffix up to this size is copied with a move of fixed size
    GROUP_LINES = 6                     # cache lines between a walk and what it prefetches
    SEEK_LINES = 10                     # cache lines to prefetch for a seek
    AHEAD_BYTES = 2048                  # a walk prefetches no more for one group


# -- blocks and groups ------------------------------------------------------------------------------------------------
cdef void prefetch_directory(const TableData* t, uint32_t block) noexcept nogil:
    cdef const uint8_t* end = t.base + t.index[block].offset + t.index[block].stored_size + 8
    cdef size_t line
    for line in range(min(<size_t>5, <size_t>t.index[block].stored_size // 64 + 1)):
        nokv_ask_for(end - 64 * line)
    nokv_ask_for(t.base + t.index[block].offset)        # these two load the addresses of the block's other pages into the TLB
    nokv_ask_for(end - t.index[block].stored_size // 2)


cdef int enter_block(Walk* w, uint32_t block) noexcept nogil:
    """Copy and verify the directory of a block."""
    cdef TableData* t = w.table
    cdef const IndexEntry* entry = &t.index[block]
    cdef const uint8_t* end = t.base + entry.offset + entry.stored_size
    cdef const uint8_t* offsets
    cdef size_t size, count, i
    cdef bint rising = True
    if w.in_block and w.block == block:
        return CURSOR_OK
    w.in_block = False
    size = get_fixed32(end + 1)
    if size == 0 or size > entry.stored_size or size > DIRECTORY_MAX:
        return damage(t, entry.offset, "the directory of a data block is malformed")
    end = <const uint8_t*>memcpy(w.directory, end - size, size + BLOCK_TRAILER_SIZE) + size
    if crc32c(<uint32_t>entry.offset, end - size, size + 5) != get_fixed32(end + 5):
        return damage(t, entry.offset, "the checksum of a data block's directory does not match")
    count = (end - 1)[0]
    if end[0] != CODEC_RECORDS or count == 0 or count > GROUPS_MAX or size < 1 + 6 * count:
        return damage(t, entry.offset, "the directory of a data block is malformed")
    offsets = end - 1 - 2 * count
    w.heads = offsets - 4 * count
    w.prefix = Slice(end - size, size - 1 - 6 * count)
    for i in range(count):
        w.offsets[i] = entry.offset + (offsets[2 * i] | <uint64_t>offsets[2 * i + 1] << 8)
    w.offsets[count] = entry.offset + entry.stored_size - size
    for i in range(count):
        rising &= w.offsets[i] < w.offsets[i + 1]
    if not rising or w.offsets[0] != entry.offset:
        return damage(t, entry.offset, "the directory of a data block is malformed")
    w.block = block
    w.groups = <uint32_t>count
    w.in_block = True
    return CURSOR_OK


cdef inline int enter_group(Walk* w, uint32_t group) noexcept nogil:
    """Stand on the first record of a group of the current block."""
    cdef bint continued = False
    cdef uint64_t offset = w.offsets[group]
    cdef size_t size = w.offsets[group + 1] - offset
    w.group = group
    w.record.offset = offset
    if not reserve(&w.copy, size + SHORT_SUFFIX):
        w.valid = False
        return CURSOR_NO_MEMORY
    memcpy(w.copy.data, w.table.base + offset, size)
    if not read_group(w.copy.data, size, offset, &w.rest, &continued) or w.rest.end != w.copy.data + size:
        return bad_group(w, "the checksum of a group of records does not match")
    w.ordinal = 0
    return read_current(w)


cdef int bad_group(Walk* w, const char* reason) noexcept nogil:
    w.valid = False
    return damage(w.table, w.offsets[w.group], reason)


cdef inline int read_current(Walk* w) noexcept nogil:
    """Parse the group's next record and build its key. If the walk is valid, it must follow the one before."""
    cdef Record* record = &w.record
    cdef size_t size, before = w.key.size - TRAILER_SIZE if w.valid else 0
    cdef uint64_t version
    cdef int order
    if not read_record(&w.rest, record):
        return bad_group(w, "a record runs past its group")
    size = record.shared + record.suffix.size
    if record.shared > (before if w.ordinal else 0) or size == 0 or size > INTERNAL_KEY_SIZE_MAX - TRAILER_SIZE:
        return bad_group(w, "a record's key has an impossible length")
    version = record_sequence(record) << 8 | (record.tag & TAG_KIND)
    if w.valid and not (record.suffix.size and record.shared < before
                        and record.suffix.data[0] > w.key.data[record.shared]):
        order = compare_bytes(record.suffix.data, record.suffix.size,
                              w.key.data + record.shared, before - record.shared)
        if order < 0 or (order == 0 and version >= w.version):
            return bad_group(w, "the keys of a data block are not in order")
    if w.key.room < size + SHORT_SUFFIX and not reserve(&w.key, size + SHORT_SUFFIX):
        w.valid = False
        return CURSOR_NO_MEMORY
    if record.suffix.size <= SHORT_SUFFIX:
        memcpy(w.key.data + record.shared, record.suffix.data, SHORT_SUFFIX)
    else:
        memcpy(w.key.data + record.shared, record.suffix.data, record.suffix.size)
    put_trailer(w.key.data + size, w.table.global_sequence if w.table.has_global_sequence else version >> 8,
                record.tag & TAG_KIND)
    w.key.size = size + TRAILER_SIZE
    w.version = version
    w.valid = True
    return CURSOR_OK


cdef int first_of_block(Walk* w, uint32_t block) noexcept nogil:
    cdef int status = enter_block(w, block)
    if status != CURSOR_OK:
        w.valid = False
        return status
    if block + 1 < w.table.blocks:
        prefetch_directory(w.table, block + 1)
    return enter_group(w, 0)


cdef int stand_on(Walk* w, uint32_t group, uint32_t ordinal) noexcept nogil:
    """Go to a record of a group, or to its last one. Keys share prefixes, so the group is read from its start."""
    w.valid = False
    cdef int status = enter_group(w, group)
    while status == CURSOR_OK and w.ordinal < ordinal and left(&w.rest):
        w.ordinal += 1
        status = read_current(w)
    return status


cdef int last_of_block(Walk* w, uint32_t block) noexcept nogil:
    w.valid = False
    cdef int status = enter_block(w, block)
    return stand_on(w, w.groups - 1, <uint32_t>-1) if status == CURSOR_OK else status


cdef int walk_first(Walk* w) noexcept nogil:
    w.valid = False
    return first_of_block(w, 0)


cdef int walk_last(Walk* w) noexcept nogil:
    return last_of_block(w, w.table.blocks - 1)


cdef inline void prefetch_beyond(const uint8_t* group, size_t size) noexcept nogil:
    """Prefetch as many bytes as a group has, far enough behind it that they arrive while it is read."""
    cdef const uint8_t* start = group + max(size, <size_t>(64 * GROUP_LINES))
    cdef size_t line
    for line in range(min(size, <size_t>AHEAD_BYTES) // 64 + 1):
        nokv_ask_for(start + 64 * line)


cdef int walk_next(Walk* w) noexcept nogil:
    if left(&w.rest):
        w.ordinal += 1
        return read_current(w)
    if w.group + 1 < w.groups:
        prefetch_beyond(w.table.base + w.offsets[w.group + 1], w.offsets[w.group + 2] - w.offsets[w.group + 1])
        return enter_group(w, w.group + 1)
    if w.block + 1 < w.table.blocks:
        return first_of_block(w, w.block + 1)
    w.valid = False
    return CURSOR_OK


cdef int walk_prev(Walk* w) noexcept nogil:
    if w.ordinal:
        return stand_on(w, w.group, w.ordinal - 1)
    if w.group:
        return stand_on(w, w.group - 1, <uint32_t>-1)
    if w.block:
        return last_of_block(w, w.block - 1)
    w.valid = False
    return CURSOR_OK


# -- seeking ----------------------------------------------------------------------------------------------------------
cdef inline void prefetch_lines(const uint8_t* start) noexcept nogil:
    cdef int line
    for line in range(SEEK_LINES):
        nokv_ask_for(start + 64 * line)


cdef inline void compare_heads(const Walk* w, Slice key, uint32_t* below, uint32_t* not_above) noexcept nogil:
    """Count the groups that are known to begin below `key`, and the groups that are not known to begin above it."""
    cdef int order = memcmp(key.data, w.prefix.data, min(key.size, w.prefix.size))
    cdef uint32_t head, i, low = 0
    if order != 0 or key.size < w.prefix.size:
        below[0] = not_above[0] = w.groups if order > 0 else 0
        return
    head = group_head(key.data + w.prefix.size, key.size - w.prefix.size)
    for i in range(w.groups):
        low += get_fixed32(w.heads + 4 * i) < head
    below[0] = low
    while low < w.groups and get_fixed32(w.heads + 4 * low) == head:
        low += 1
    not_above[0] = low


cdef void prefetch_group(Walk* w, uint32_t block, Slice key) noexcept nogil:
    cdef uint32_t low = 0, high = 0
    w.valid = False
    if enter_block(w, block) == CURSOR_OK:      # otherwise the seek reports the damage
        compare_heads(w, key, &low, &high)
        prefetch_lines(w.table.base + w.offsets[low - 1 if low else 0])


cdef inline bint is_below(const Walk* w, Slice key, const uint8_t* trailer) noexcept nogil:
    cdef size_t size = w.key.size - TRAILER_SIZE
    cdef int order = compare_bytes(w.key.data, size, key.data, key.size)
    return order < 0 or (order == 0 and memcmp(w.key.data + size, trailer, TRAILER_SIZE) < 0)


cdef int walk_seek(Walk* w, uint32_t block, Slice key, const uint8_t* trailer) noexcept nogil:
    cdef uint32_t low = 0, high = 0, middle
    w.valid = False
    if block >= w.table.blocks:
        return CURSOR_OK
    cdef int status = enter_block(w, block)
    if status != CURSOR_OK:
        return status
    compare_heads(w, key, &low, &high)
    while low < high:                           # these groups have the same head as the key
        middle = low + (high - low) // 2
        status = stand_on(w, middle, 0)
        if status != CURSOR_OK:
            return status
        if is_below(w, key, trailer):
            low = middle + 1
        else:
            high = middle
    status = stand_on(w, low - 1 if low else 0, 0)
    while w.valid and is_below(w, key, trailer):
        status = walk_next(w)
    return status
