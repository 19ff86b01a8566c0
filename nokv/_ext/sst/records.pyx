"""Moves through the blocks and groups of a table of format 3 or 4. records.pxd shows the layout, and has the public contracts.

A `Walk` is a position on three levels: a block, a group of that block, and a record of that group. Entering a block copies its
directory, and entering a group copies the group. Only the copies are checked and read, because a mapped page may be evicted and
read from the disk again while the walk is paused.

A long plain value can be copied straight into the bytes object that a scan returns. Allocating that object is wasted if the value
is skipped, so a walk does it only if its owner has asked for the long value before this one.

A record stores only the part of its key that differs from the key before, so a group can only be parsed forward. The walk
parses a record when it first reaches it, and appends it to `items` and its whole internal key to `keys`. A step back within a
group then just moves a pointer. Entering a group backward parses all of it.

Each new key is compared with the one before it, so a walk that goes forward finds keys that are out of order.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcmp, memcpy

from nokv._ext.base.buffer cimport Buffer, reserve
from nokv._ext.base.codec cimport get_fixed32
from nokv._ext.base.crc32c cimport crc32c, crc32c_copy
from nokv._ext.base.cursor cimport (
    CACHE_LINE,
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    KIND_PUT,
    TRAILER_SIZE,
    Slice,
    compare_bytes,
    kind_of,
    put_trailer,
    sequence_of,
)
from nokv._ext.sst.block cimport (
    BLOCK_CHECKSUM_AT,
    BLOCK_SIZE_AT,
    BLOCK_TRAILER_SIZE,
    CODEC_RECORDS,
    EXPANDED_KEYS_MAX,
    INTERNAL_KEY_SIZE_MAX,
    IndexEntry,
    TableData,
    damage,
)
from nokv._ext.sst.blockcache cimport nokv_ask_for
from nokv._ext.sst.cachedvalue cimport clear_error, data_of, drop_reference, try_bytes
from nokv._ext.sst.groups cimport (
    GROUP_CHECKSUM_SIZE,
    GROUP_DELTAS,
    GROUP_ZSTD,
    TAG_KIND,
    copy_short,
    decompress_group,
    decompressed_size,
    has_more,
    key_tail,
    read_first,
    read_header,
    read_next,
    record_version,
    small_value,
)
from nokv._ext.sst.residency cimport begin_read, fetch_block, is_known, read_clock

cdef enum:
    AHEAD_LINES_MIN = 6                 # A walk prefetches at least this many cache lines ahead of the group that it enters.
    SEEK_LINES = 10                     # A seek prefetches this many cache lines of its group.
    PREFETCH_BYTES_MAX = 2048           # Maximum number of bytes that are prefetched on entering a group.
    DIRECTORY_LINES = 4                 # most directories fit into this many cache lines
    OFFSET_BYTES = 2                    # a directory has an offset for each group,
    HEAD_BYTES = 4                      # and in format 3 also a head
    HEADERS_BYTES = 64                  # enough for the header of a group, and the sizes and the tag of its first record

LONG_PLAIN_BYTES = 4096                 # A scan copies a shorter value again, into a pair that it reuses (base/pairs.h).
_KNOBS = {"LONG_PLAIN_BYTES": <size_t>&LONG_PLAIN_BYTES}


cdef inline void trim(Buffer* buffer, size_t room_max) noexcept nogil:
    if buffer.room > room_max:
        free(buffer.data)
        buffer[0] = Buffer(NULL, 0, 0)


cdef inline void drop_long_plain(Walk* w) noexcept nogil:
    if w.long_plain != NULL:            # only a walk that holds the GIL has one
        drop_reference(w.long_plain)
        w.long_plain = NULL


cdef void walk_trim(Walk* w, size_t room_max) noexcept nogil:
    w.valid = w.in_block = w.wants_long_plain = False
    drop_long_plain(w)
    trim(&w.items, room_max)
    trim(&w.keys, room_max)
    trim(&w.copy, room_max)
    trim(&w.decompressed, room_max)
    trim(&w.unpacked, room_max)
    trim(&w.directory, room_max)


cdef inline int stop(Walk* w, int status) noexcept nogil:
    """Leave the position, and return `status`."""
    w.valid = False
    return status


# -- blocks -----------------------------------------------------------------------------------------------------------
cdef void prefetch_directory(const TableData* t, uint32_t block) noexcept nogil:
    cdef const uint8_t* end = t.base + t.index[block].offset + t.index[block].stored_size + (BLOCK_TRAILER_SIZE - 1)
    cdef size_t more = min(<size_t>DIRECTORY_LINES, <size_t>t.index[block].stored_size // CACHE_LINE)
    prefetch_lines(end - CACHE_LINE * more, more + 1)
    nokv_ask_for(t.base + t.index[block].offset)        # these two load the addresses of the block's other pages into the TLB
    nokv_ask_for(end - t.index[block].stored_size // 2)


cdef inline int enter_block(Walk* w, uint32_t block) noexcept nogil:
    """Make `block` the current one, waiting for the disk if necessary. Return a CursorStatus, like all moves in this file."""
    cdef int status = CURSOR_OK
    if w.holds_gil:
        begin_read(w.table)
        status = fetch_block(w.table, block, w.run)
    if status == CURSOR_OK:
        status = read_directory(w, block)
    return status if status == CURSOR_OK else stop(w, status)


cdef int read_directory(Walk* w, uint32_t block) noexcept nogil:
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

    # The size comes from the file before the checksum can be verified, so bound it by the block.
    size = get_fixed32(end + BLOCK_SIZE_AT)
    if size == 0 or size > entry.stored_size:
        return damage(t, entry.offset, "the directory of a data block is malformed")
    if not reserve(&w.directory, size + BLOCK_TRAILER_SIZE):
        return CURSOR_NO_MEMORY
    memcpy(w.directory.data, end - size, size + BLOCK_TRAILER_SIZE)
    end = w.directory.data + size       # from here on, only the copy is read
    if crc32c(<uint32_t>entry.offset, end - size, size + BLOCK_CHECKSUM_AT) != get_fixed32(end + BLOCK_CHECKSUM_AT):
        return damage(t, entry.offset, "the checksum of a data block's directory does not match")
    count = (end - 1)[0]                # the directory ends with the number of groups, and the trailer begins with the codec
    cdef size_t bytes_per_group = OFFSET_BYTES if t.has_format_4 else OFFSET_BYTES + HEAD_BYTES
    if end[0] != CODEC_RECORDS or count == 0 or count > GROUPS_MAX or size <= bytes_per_group * count:
        return damage(t, entry.offset, "the directory of a data block is malformed")

    # The groups must fill the block from its start to the directory. Rising offsets keep each of them inside it.
    offsets = end - 1 - OFFSET_BYTES * count
    w.group_keys = Slice(end - size, size - 1 - OFFSET_BYTES * count)
    for i in range(count):
        w.offsets[i] = entry.offset + (offsets[OFFSET_BYTES * i] | <uint64_t>offsets[OFFSET_BYTES * i + 1] << 8)
    w.offsets[count] = entry.offset + entry.stored_size - size
    for i in range(count):
        rising &= w.offsets[i] < w.offsets[i + 1]
    if not rising or w.offsets[0] != entry.offset:
        return damage(t, entry.offset, "the directory of a data block is malformed")
    w.block = block
    w.groups = <uint32_t>count
    w.in_block = True
    return CURSOR_OK


# -- groups -----------------------------------------------------------------------------------------------------------
cdef int bad_group(Walk* w, const char* reason) noexcept nogil:
    return stop(w, damage(w.table, w.offsets[w.group_number], reason))


cdef inline bint copy_group(Walk* w, uint64_t offset, size_t size) noexcept nogil:
    """Copy a group without its checksum, and return True if that matches the copy. See `checksum_matches` in groups.pxd."""
    cdef const uint8_t* group = w.table.base + offset
    cdef size_t start = GROUP_CHECKSUM_SIZE, value_at = 0
    cdef uint32_t crc
    drop_long_plain(w)
    if w.wants_long_plain and size > LONG_PLAIN_BYTES:
        w.wants_long_plain = False
        value_at = begin_long_plain(w, offset, size)
    if value_at == 0:
        return size > start and crc32c_copy(<uint32_t>offset, w.copy.data + start, group + start, size - start) == get_fixed32(group)
    crc = crc32c(<uint32_t>offset, w.copy.data + start, value_at - start)
    return crc32c_copy(crc, <uint8_t*>data_of(w.long_plain), group + value_at, size - value_at) == get_fixed32(group)


cdef size_t begin_long_plain(Walk* w, uint64_t offset, size_t size) noexcept nogil:
    """If a group is one put of a long plain value, allocate `long_plain`, and copy the bytes before the value.

    Return their number, or otherwise 0. Nothing has been checked yet. The headers are parsed from the copy, and are not copied again,
    so the checksum covers exactly the bytes that decide here."""
    cdef const uint8_t* group = w.table.base + offset
    cdef size_t copied = min(size, <size_t>HEADERS_BYTES)
    cdef Group* g = &w.group
    memcpy(w.copy.data, group, copied)
    if read_header(w.table, w.copy.data, size, offset, g) != size or g.flags & (GROUP_DELTAS | GROUP_ZSTD) or not read_first(g):
        return 0
    if has_more(g) or g.first.tag & (TAG_KIND | TAG_PACKED) != KIND_PUT or g.first.stored.size < LONG_PLAIN_BYTES:
        return 0
    w.long_plain = try_bytes(NULL, <Py_ssize_t>g.first.stored.size)
    if w.long_plain == NULL:
        clear_error()                   # `copy` has room for the value too
        return 0
    cdef size_t value_at = size - g.first.stored.size
    if value_at > copied:
        memcpy(w.copy.data + copied, group + copied, value_at - copied)
    return value_at


cdef int enter_group(Walk* w, uint32_t number) noexcept nogil:
    """Move to the first record of a group of the current block. If the walk is valid, that record must follow the current
    one."""
    cdef TableData* t = w.table
    cdef Group* g = &w.group
    cdef size_t size = w.offsets[number + 1] - w.offsets[number]
    cdef int status = CURSOR_OK
    cdef Item before

    # 1. Keep only the current key, at the start of `keys`, so that the group's first key can be compared with it.
    before.key_at = 0
    before.key_size = 0
    before.version = 0
    if w.valid:
        before.key_size = w.item.key_size
        before.version = w.item.version
        copy_short(w.keys.data, walk_key(w), before.key_size)
    w.keys.size = before.key_size
    w.items.size = 0
    w.group_number = number

    # 2. Copy and check the group, and decompress it if necessary.
    if not reserve(&w.copy, size + GROUP_SLACK) or not reserve(&w.items, sizeof(Item)):
        return stop(w, CURSOR_NO_MEMORY)
    if not copy_group(w, w.offsets[number], size) or read_header(t, w.copy.data, size, w.offsets[number], g) != size:
        return bad_group(w, "the checksum of a group of records does not match")
    if g.flags & GROUP_ZSTD:
        status = decompressed_size(t, g, &size)
        if status != CURSOR_OK:
            return stop(w, status)
        if not reserve(&w.decompressed, size + GROUP_SLACK):
            return stop(w, CURSOR_NO_MEMORY)
        status = decompress_group(t, g, w.decompressed.data, size)
        if status != CURSOR_OK:
            return stop(w, status)

    # 3. Parse its first record. All deltas refer to that record's value, so it is unpacked once.
    if not read_first(g):
        return bad_group(w, "the start of a group of records is malformed")
    if w.long_plain != NULL:
        g.first.stored.data = <const uint8_t*>data_of(w.long_plain)
    if g.flags & GROUP_DELTAS:
        status = small_value(t, g, &g.first, w.first_value_room, &w.first_value)
        if status != CURSOR_OK:
            return stop(w, status)
    w.item = <Item*>w.items.data
    w.item.record = g.first
    return add_key(w, &before)


cdef inline int parse_next(Walk* w) noexcept nogil:
    """Parse the group's next record and move to it. The walk must be on the last one that has been parsed."""
    if not reserve(&w.items, sizeof(Item)):
        return stop(w, CURSOR_NO_MEMORY)
    w.item = <Item*>(w.items.data + w.items.size)
    if not read_next(&w.group, &w.item.record):
        return bad_group(w, "a record runs past its group")
    return add_key(w, w.item - 1)


cdef inline int add_key(Walk* w, const Item* before) noexcept nogil:
    """Complete the current item, whose record has been parsed, and check that it follows `before`."""
    cdef Item* item = w.item
    cdef const Record* record = &item.record
    cdef size_t shared = record.shared, size = shared + record.suffix.size + record.key_tail
    cdef uint64_t version = record_version(record)
    cdef int order
    if shared > before.key_size or size == 0 or size > INTERNAL_KEY_SIZE_MAX - TRAILER_SIZE \
            or w.keys.size + w.items.size > EXPANDED_KEYS_MAX:
        return bad_group(w, "a record's key has an impossible length")
    if not reserve(&w.keys, size + GROUP_SLACK):
        return stop(w, CURSOR_NO_MEMORY)
    cdef const uint8_t* last = w.keys.data + before.key_at
    cdef uint8_t* key = w.keys.data + w.keys.size
    # The key has up to three parts: the start of the key before, its own suffix, and the end of the group's first key.
    if shared:
        copy_short(key, last, shared)
    copy_short(key + shared, record.suffix.data, record.suffix.size)
    if record.key_tail:
        copy_short(key + size - record.key_tail, key_tail(&w.group, record).data, record.key_tail)
    # Usually the first byte of the suffix already shows that the key is greater.
    if not (record.suffix.size and shared < before.key_size and record.suffix.data[0] > last[shared]):
        order = compare_bytes(key + shared, size - shared, last + shared, before.key_size - shared)
        if order < 0 or (order == 0 and version >= before.version):
            return bad_group(w, "the keys of a data block are not in order")
    put_trailer(key + size, w.table.global_sequence if w.table.has_global_sequence else sequence_of(version), kind_of(version))
    item.version = version
    item.key_at = <uint32_t>w.keys.size
    item.key_size = <uint32_t>size
    w.keys.size += size + TRAILER_SIZE
    w.items.size += sizeof(Item)
    w.valid = True
    return CURSOR_OK


cdef int last_of_group(Walk* w, uint32_t number) noexcept nogil:
    """Move to the last record of a group of the current block."""
    w.valid = False                     # the group does not follow the current record
    cdef int status = enter_group(w, number)
    while status == CURSOR_OK and has_more(&w.group):
        status = parse_next(w)
    return status


cdef int walk_one_group(Walk* w, uint64_t offset, uint64_t size) noexcept nogil:
    w.valid = w.in_block = False
    w.block = w.table.blocks            # so that no block follows
    w.groups = 1
    w.offsets[0] = offset
    w.offsets[1] = offset + size
    return enter_group(w, 0)


# -- stepping ---------------------------------------------------------------------------------------------------------
cdef int first_of_block(Walk* w, uint32_t block) noexcept nogil:
    cdef int status = enter_block(w, block)
    if status != CURSOR_OK:
        return status
    if block + 1 < w.table.blocks:
        prefetch_directory(w.table, block + 1)
    return enter_group(w, 0)


cdef int last_of_block(Walk* w, uint32_t block) noexcept nogil:
    cdef int status = enter_block(w, block)
    if status != CURSOR_OK:
        return status
    if block:
        prefetch_directory(w.table, block - 1)
    return last_of_group(w, w.groups - 1)


cdef int walk_first(Walk* w) noexcept nogil:
    w.valid = False
    w.run = 0
    return first_of_block(w, 0)


cdef int walk_last(Walk* w) noexcept nogil:
    w.run = 0
    return last_of_block(w, w.table.blocks - 1)


cdef inline void prefetch_beyond(const Walk* w, uint32_t group, bint backward) noexcept nogil:
    """Prefetch the bytes that the walk will need after `group`, so that they arrive while that group is read.

    The amount is the size of `group`, which keeps the prefetching in step with the walk."""
    cdef size_t size = w.offsets[group + 1] - w.offsets[group]
    cdef size_t distance = max(size, <size_t>(CACHE_LINE * AHEAD_LINES_MIN))
    cdef uint64_t start = w.offsets[group] - min(distance, w.offsets[group]) if backward else w.offsets[group] + distance
    prefetch_lines(w.table.base + start, min(size, <size_t>PREFETCH_BYTES_MAX) // CACHE_LINE + 1)


cdef inline int fetch_group(Walk* w, uint32_t group) noexcept nogil:
    """Fetch the block again if it was evicted while the walk was paused. The owner must call read_clock after a pause."""
    if not w.holds_gil or is_known(w.table, w.offsets[group], w.offsets[group + 1] - w.offsets[group]):
        return CURSOR_OK
    cdef int status = fetch_block(w.table, w.block, 0)
    return status if status == CURSOR_OK else stop(w, status)


cdef int walk_next(Walk* w) noexcept nogil:
    # Try each level in turn: a record that is parsed already, the group's next record, the next group and the next block.
    # CURSOR_OK is 0, so `or` returns the first failure.
    if <uint8_t*>(w.item + 1) < w.items.data + w.items.size:
        w.item += 1
        return CURSOR_OK
    if has_more(&w.group):
        return parse_next(w)
    if w.group_number + 1 < w.groups:
        prefetch_beyond(w, w.group_number + 1, backward=False)
        return fetch_group(w, w.group_number + 1) or enter_group(w, w.group_number + 1)
    if w.block + 1 < w.table.blocks:
        w.run = max(w.run, 0) + 1
        return first_of_block(w, w.block + 1)
    return stop(w, CURSOR_OK)


cdef int walk_prev(Walk* w) noexcept nogil:
    if <uint8_t*>w.item > w.items.data:
        w.item -= 1
        return CURSOR_OK
    if w.group_number:
        prefetch_beyond(w, w.group_number - 1, backward=True)
        return fetch_group(w, w.group_number - 1) or last_of_group(w, w.group_number - 1)
    if w.block:
        w.run = min(w.run, 0) - 1
        return last_of_block(w, w.block - 1)
    return stop(w, CURSOR_OK)


# -- seeking ----------------------------------------------------------------------------------------------------------
cdef inline void find_groups(const Walk* w, Slice key, uint32_t* below, uint32_t* not_above) noexcept nogil:
    """Count the groups that are known to begin below `key`, and the groups that are not known to begin above it."""
    if w.table.has_format_4:
        below[0] = not_above[0] = find_group(w.group_keys, w.groups, key) + 1
        return
    # Format 3 has a prefix that all first keys share, and the next four bytes of each. An equal head decides nothing.
    cdef size_t common = w.group_keys.size - HEAD_BYTES * w.groups
    cdef const uint8_t* heads = w.group_keys.data + common
    cdef int order = memcmp(key.data, w.group_keys.data, min(key.size, common))
    cdef uint32_t head, i, low = 0
    if order != 0 or key.size < common:
        below[0] = not_above[0] = w.groups if order > 0 else 0
        return
    head = group_head(key.data + common, key.size - common)
    for i in range(w.groups):
        low += get_fixed32(heads + HEAD_BYTES * i) < head
    below[0] = low
    while low < w.groups and get_fixed32(heads + HEAD_BYTES * low) == head:
        low += 1
    not_above[0] = low


cdef void prefetch_group(Walk* w, uint32_t block, Slice key) noexcept nogil:
    cdef const IndexEntry* entry = &w.table.index[block]
    cdef uint32_t low = 0, high = 0
    w.valid = False
    if w.holds_gil:
        read_clock()
        if not is_known(w.table, entry.offset, entry.stored_size + BLOCK_TRAILER_SIZE):
            return
    if read_directory(w, block) == CURSOR_OK:   # otherwise the seek reports the damage
        find_groups(w, key, &low, &high)
        prefetch_lines(w.table.base + w.offsets[low - 1 if low else 0], SEEK_LINES)


cdef inline bint is_below(const Walk* w, Slice key, const uint8_t* trailer) noexcept nogil:
    """Return True if the current record sorts before key || trailer."""
    cdef int order = compare_bytes(walk_key(w), w.item.key_size, key.data, key.size)
    return order < 0 or (order == 0 and memcmp(walk_key(w) + key.size, trailer, TRAILER_SIZE) < 0)


cdef int walk_seek(Walk* w, uint32_t block, Slice key, const uint8_t* trailer) noexcept nogil:
    cdef uint32_t low = 0, high = 0, middle
    cdef size_t matched = 0             # the length of the prefix that `key` has in common with the last key that was compared
    w.valid = False
    w.run = 0
    if block >= w.table.blocks:
        return CURSOR_OK
    cdef int status = enter_block(w, block)
    if status != CURSOR_OK:
        return status

    # 1. Find the last group that begins below the target. In format 4 the directory alone decides that.
    find_groups(w, key, &low, &high)
    while low < high:                           # these groups have the same head as the key
        middle = low + (high - low) // 2
        status = enter_group(w, middle)
        if status != CURSOR_OK:
            return status
        if is_below(w, key, trailer):
            low = middle + 1
        else:
            high = middle
        w.valid = False                         # the next group to be entered does not follow this record

    # 2. Walk on to the first record that is not below the target, which may be in a later group or block.
    status = enter_group(w, low - 1 if low else 0)
    while w.valid:
        # A key that shares more with the one before it than `key` does is below `key` as well.
        if w.item.record.shared <= matched:
            if not is_below(w, key, trailer):
                break
            matched = common_prefix(Slice(walk_key(w), w.item.key_size), key.data, key.size)
        status = walk_next(w)
    return status
