"""Cursors over tables of all formats. tablecursor.pxd has the contracts of the public functions.

There are two sets of cursor operations. Those of formats 3 and 4 (`records_...`) wrap a Walk, which reads group by group
(records.pxd). Those of formats 1 and 2 (`table_...`) move through blocks that were expanded in memory (block.pxd). Both begin a
seek with `find_block`, which searches the table's index.

A cursor also has one of two modes. A *cached* one serves scans and iterators: it runs with the GIL, uses the block cache, and
waits for the disk as residency.pyx describes. Any other serves a compaction or a check, which reads everything once: it runs
without the GIL, requests the pages ahead of it, and unmaps those behind it.

To *ask for* memory means to prefetch it into the processor's cache. A merge prefetches for the seeks of all its cursors in several
rounds (CursorOps.ask), each of which reads what the round before it has prefetched.

A function that finds damage records its offset in TableData and returns CURSOR_CORRUPT. `Table.raise_status` turns that into a
Corruption error.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.object cimport PyObject
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp, memcpy, memset
from posix.uio cimport iovec

from nokv._ext.sst.block cimport (
    DIGEST_BYTES,
    KIND_PACKED,
    BlockRoom,
    TableData,
    ask_for_entry,
    ask_for_group,
    block_entry,
    cached_block,
    damage,
    entry_key,
    entry_size,
    entry_value,
    find_in_block,
    first_entry,
    free_room,
    read_block,
)
from nokv._ext.sst.blockcache cimport CachedBlock, Home, hold_block, nokv_ask_for, release_block
from nokv._ext.base.cursor cimport CACHE_LINE, CURSOR_OK, KIND_PUT, TRAILER_SIZE, Cursor, CursorOps, Slice, compare_bytes, kind_of
from nokv._ext.base.filter cimport filter_hash
from nokv._ext.sst.cachedvalue cimport add_value, find_value, scan_admits, value_of
from nokv._ext.sst.groups cimport GROUP_CONTINUED, TAG_PACKED, is_lz77, plain_part, unpack_value, unpacked_size
from nokv._ext.sst.records cimport (
    LONG_PLAIN_BYTES,
    Item,
    Walk,
    prefetch_directory,
    prefetch_group,
    walk_first,
    walk_key,
    walk_last,
    walk_next,
    walk_prev,
    walk_seek,
    walk_trim,
    walk_value,
)
from nokv._ext.sst.residency cimport begin_read, fetch_block
from nokv._ext.sst.tableparts cimport PART_DICTIONARY, PART_INDEX, head_of, need, nokv_parts, preload

cdef extern from "pages.h":
    void nokv_unmap_pages(void* p, size_t size) noexcept nogil
    void nokv_will_need(const iovec* ranges, int count) noexcept nogil

cdef enum:
    BEHIND_BYTES = 256 << 10            # bytes that stay mapped behind a cursor that is not cached
    AHEAD_BYTES = 1 << 20               # bytes that are requested from the disk ahead of such a cursor
    STRIDE_BYTES = 128 << 10            # bytes in one request; Linux may cut a longer one short
    PAGE_MAX = 65536                    # a multiple of every page size
    SPARE_SIXTEENTHS = 2                # a block's memory is this much larger than needed, so that the next one usually fits
    FAN_OUT = 8                         # parts into which one round of a search divides the index

cdef enum:                              # the first rounds of prefetching for a seek
    ASK_FIND_BLOCK = 0
    ASK_BLOCK = 1
    ASK_GROUP = 2

cdef size_t VALUE_ROOM_KEPT = 64 << 10  # a cursor that is reset frees a larger buffer
_KNOBS = {"VALUE_ROOM_KEPT": <size_t>&VALUE_ROOM_KEPT}

cdef struct TableCursor:
    Cursor base
    TableData* table
    bint cached
    bint asked                          # `asked_number` is the result of find_block for the next seek
    uint32_t asked_number
    uint32_t number                     # of the current block
    uint64_t unmapped_end               # if not cached: the pages before this offset have been unmapped
    uint64_t requested_end              # if not cached: the pages before this offset have been requested from the disk
    # formats 3 and 4
    size_t kept_size_max                # a compaction keeps values of up to this size packed; 0 if it keeps none
    uint8_t[DIGEST_BYTES] kept_digest   # the digest of the dictionary of the table that it writes
    Walk walk
    # formats 1 and 2
    CachedBlock* block                  # the current block, or NULL
    uint32_t ordinal                    # of the current entry in it
    int64_t run                         # blocks passed since the last seek; negative going backward
    const uint8_t* entry
    const uint8_t* end
    BlockRoom room                      # if not cached: the memory of `block`


cdef void fail(TableCursor* tc, int status) noexcept nogil:
    """End the cursor with an error."""
    tc.base.valid = False
    tc.base.status = status


cdef void bad_entry(Cursor* c, const char* reason) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>c.impl
    fail(tc, damage(tc.table, tc.table.index[tc.number].offset, reason))


cdef uint32_t current_block(const Cursor* c) noexcept nogil:
    return (<TableCursor*>c.impl).number


cdef inline bint is_index_loaded(TableData* t) noexcept nogil:
    return (nokv_parts(&t.parts) & PART_INDEX) != 0


cdef inline void unload(TableCursor* tc) noexcept nogil:
    """Let go of the current block of format 1 or 2. A cursor that is not cached keeps the block's memory for the next one."""
    if tc.cached:
        release_block(tc.block)
    tc.block = NULL


cdef inline void ask_for_block(const Home* home) noexcept nogil:
    """Prefetch the lines of a block that a search reads first."""
    cdef const uint8_t* block = <const uint8_t*>home.block
    if block != NULL:
        nokv_ask_for(block)
        nokv_ask_for(block + CACHE_LINE)
        nokv_ask_for(block + 2 * CACHE_LINE)


cdef void unmap_behind(TableCursor* tc, uint64_t offset) noexcept nogil:
    """Unmap the pages behind the cursor, so that a merge does not keep all its inputs mapped. They stay in the page cache.

    A table that has readers is left alone. They would have to map the pages again, and would take that for an eviction
    (residency.pyx)."""
    if tc.table.has_readers:
        return
    if offset < tc.unmapped_end:        # the cursor has moved backward
        tc.unmapped_end = offset & ~<uint64_t>(PAGE_MAX - 1)
    elif offset - tc.unmapped_end >= BEHIND_BYTES:
        offset &= ~<uint64_t>(PAGE_MAX - 1)
        nokv_unmap_pages(<void*>(tc.table.base + tc.unmapped_end), offset - tc.unmapped_end)
        tc.unmapped_end = offset


cdef void read_ahead(TableCursor* tc, uint64_t offset) noexcept nogil:
    """Request the next pages from the disk. Linux stops reading ahead by itself in a file in which many point reads have missed."""
    cdef iovec stride
    # After a seek, the requested pages are somewhere else, so start again at the cursor.
    if not offset <= tc.requested_end <= offset + AHEAD_BYTES + STRIDE_BYTES:
        tc.requested_end = offset & ~<uint64_t>(PAGE_MAX - 1)
    if tc.requested_end < min(offset + AHEAD_BYTES, tc.table.data_end):
        stride.iov_base = <void*>(tc.table.base + tc.requested_end)
        stride.iov_len = min(<uint64_t>STRIDE_BYTES, tc.table.data_end - tc.requested_end)
        nokv_will_need(&stride, 1)
        tc.requested_end += stride.iov_len


cdef bint enter_block(TableCursor* tc, uint32_t number) noexcept nogil:
    """Make a block of format 1 or 2 the current one. Return False if the cursor has failed."""
    cdef TableData* t = tc.table
    cdef CachedBlock* block = NULL
    cdef int status = CURSOR_OK
    if tc.block != NULL and tc.number == number:
        return True
    unload(tc)
    tc.number = number
    if tc.cached:
        ask_for_block(&t.homes[number])
        if t.homes[number].block == NULL:
            begin_read(t)
            status = fetch_block(t, number, tc.run)
        if status == CURSOR_OK:
            status = cached_block(t, number, &block)
        if status == CURSOR_OK:
            hold_block(block)
            if number + 1 < t.blocks:
                ask_for_block(&t.homes[number + 1])     # where a scan goes on
    else:
        if t.mapped:
            unmap_behind(tc, t.index[number].offset)
        status = read_block(t, number, &tc.room)
        block = tc.room.block
    if status != CURSOR_OK:
        fail(tc, status)
        return False
    tc.block = block
    tc.end = <const uint8_t*>block + block.end
    return True


cdef inline void show_entry(TableCursor* tc, uint32_t ordinal, const uint8_t* entry) noexcept nogil:
    """Put the cursor on an entry of the current block."""
    tc.ordinal = ordinal
    tc.entry = entry
    tc.base.key = entry_key(entry)
    tc.base.value = entry_value(entry)
    tc.base.valid = True


cdef inline void first_of_block(TableCursor* tc, uint32_t number) noexcept nogil:
    if enter_block(tc, number):
        show_entry(tc, 0, first_entry(tc.block))


cdef inline void last_of_block(TableCursor* tc, uint32_t number) noexcept nogil:
    if enter_block(tc, number):
        show_entry(tc, tc.block.count - 1, block_entry(tc.block, tc.block.count - 1))


# -- finding a block --------------------------------------------------------------------------------------------------
cdef void narrow(const TableData* t, const uint8_t* prefix, size_t size, uint32_t* first, uint32_t* last) noexcept nogil:
    """Narrow the search in the index to the entries [first, last], using only the heads of their keys.

    A head is the eight bytes after the prefix that all index keys share. The entries before `last` have the same head as
    `prefix`, so only their whole keys can decide."""
    cdef uint32_t low = 0, candidates = t.blocks, stride, high, middle, below, i
    cdef int order = memcmp(prefix, t.common_bytes, size if size < t.common else t.common)
    cdef uint64_t head
    if order != 0 or size < t.common:   # without the common prefix, the key is below or above all blocks
        first[0] = last[0] = t.blocks if order > 0 else 0
        return
    head = head_of(prefix + t.common, size - t.common)

    # 1. Probe several heads in each round. These loads do not depend on each other, so their cache misses overlap.
    while candidates > 2 * FAN_OUT:
        stride = candidates // FAN_OUT
        below = 0
        for i in range(1, <uint32_t>FAN_OUT):
            below += t.heads[low + i * stride - 1] < head
        low += below * stride
        candidates -= (FAN_OUT - 1) * stride

    # 2. Prefetch the remaining index entries, two to a cache line, and meanwhile find the first head that is not smaller.
    for i in range(0, candidates, 2):
        nokv_ask_for(&t.index[low + i])
    while candidates > 1:               # this form compiles without a branch
        stride = candidates // 2
        low += stride if t.heads[low + stride - 1] < head else 0
        candidates -= stride
    low += t.heads[low] < head
    first[0] = low
    if low == t.blocks or t.heads[low] != head:
        last[0] = low
        return

    # 3. That head is equal, so find the first greater one.
    high = t.blocks
    while low < high:
        middle = low + (high - low) // 2
        if t.heads[middle] <= head:
            low = middle + 1
        else:
            high = middle
    last[0] = high


cdef uint32_t find_block(const TableData* t, const uint8_t* prefix, size_t size, const uint8_t* trailer) noexcept nogil:
    cdef uint8_t[TRAILER_SIZE] zeros
    cdef uint32_t low = 0, high = 0, middle
    cdef Slice key
    cdef int order
    # The index of an ingested table does not have the global sequence, so search by user key alone. A trailer of zeros sorts first.
    if t.has_global_sequence:
        memset(zeros, 0, TRAILER_SIZE)
        trailer = zeros
    narrow(t, prefix, size, &low, &high)
    while low < high:
        middle = low + (high - low) // 2
        key = t.index[middle].key
        order = compare_bytes(key.data, key.size - TRAILER_SIZE, prefix, size)
        if order == 0:
            order = memcmp(key.data + key.size - TRAILER_SIZE, trailer, TRAILER_SIZE)
        if order < 0:
            low = middle + 1
        else:
            high = middle
    return low


# -- formats 1 and 2 --------------------------------------------------------------------------------------------------
cdef inline bint prepare_seek(TableCursor* tc) noexcept nogil:
    """Load the parts of the table that a cursor of any format needs. Return False if the cursor has failed."""
    tc.run = 0
    cdef int status = preload(tc.table, PART_INDEX | PART_DICTIONARY) if tc.cached else CURSOR_OK
    if status == CURSOR_OK:
        status = need(tc.table, PART_INDEX)
    if status != CURSOR_OK:
        fail(tc, status)
    return status == CURSOR_OK


cdef inline bint begin_seek(TableCursor* tc, Slice internal_key, uint32_t* number) noexcept nogil:
    """Find the block in which a seek begins. Return False if the cursor has failed."""
    cdef size_t size = internal_key.size - TRAILER_SIZE
    tc.base.valid = False
    if not prepare_seek(tc):
        return False
    number[0] = tc.asked_number if tc.asked else find_block(tc.table, internal_key.data, size, internal_key.data + size)
    tc.asked = False
    return True


cdef void table_seek_first(Cursor* self) noexcept nogil:
    if prepare_seek(<TableCursor*>self.impl):
        first_of_block(<TableCursor*>self.impl, 0)


cdef void table_seek_last(Cursor* self) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>self.impl
    if prepare_seek(tc):
        last_of_block(tc, tc.table.blocks - 1)


cdef void table_seek(Cursor* self, Slice internal_key) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>self.impl
    cdef size_t size = internal_key.size - TRAILER_SIZE
    cdef const uint8_t* trailer = internal_key.data + size
    cdef uint32_t ordinal, number = 0
    if not begin_seek(tc, internal_key, &number):
        return
    while number < tc.table.blocks and enter_block(tc, number):
        ordinal = find_in_block(tc.block, internal_key.data, size, trailer)
        if ordinal < tc.block.count:
            show_entry(tc, ordinal, block_entry(tc.block, ordinal))
            return
        number += 1                     # the key is between the block's last one and the block's key in the index


cdef void table_ask(Cursor* self, Slice internal_key, int step) noexcept nogil:
    """Prefetch for a seek (CursorOps.ask): the block's Home, then its header, then a group of heads, and then the entry.

    This does nothing for a block that is not in the cache."""
    cdef TableCursor* tc = <TableCursor*>self.impl
    cdef TableData* t = tc.table
    cdef size_t size = internal_key.size - TRAILER_SIZE
    cdef const uint8_t* trailer = internal_key.data + size
    if step == ASK_FIND_BLOCK:
        tc.asked = tc.cached and is_index_loaded(t)
        if tc.asked:
            tc.asked_number = find_block(t, internal_key.data, size, trailer)
            nokv_ask_for(&t.homes[min(tc.asked_number, t.blocks - 1)])
        return
    if not tc.asked or tc.asked_number == t.blocks or t.homes[tc.asked_number].block == NULL:
        return
    if step == ASK_BLOCK:
        ask_for_block(&t.homes[tc.asked_number])
    elif step == ASK_GROUP:
        if enter_block(tc, tc.asked_number):        # it is in the cache, so this does not release the GIL
            ask_for_group(tc.block, internal_key.data, size)
    elif tc.block != NULL and tc.number == tc.asked_number:
        ask_for_entry(tc.block, internal_key.data, size)


cdef void table_next(Cursor* self) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>self.impl
    cdef const uint8_t* entry = tc.entry + entry_size(tc.entry)
    if entry < tc.end:
        show_entry(tc, tc.ordinal + 1, entry)
    elif tc.number + 1 < tc.table.blocks:
        if not tc.cached and tc.table.mapped:
            read_ahead(tc, tc.table.index[tc.number + 1].offset)
        tc.run = max(tc.run, 0) + 1
        first_of_block(tc, tc.number + 1)
    else:
        self.valid = False


cdef void table_prev(Cursor* self) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>self.impl
    if tc.ordinal:
        show_entry(tc, tc.ordinal - 1, block_entry(tc.block, tc.ordinal - 1))
    elif tc.number:
        tc.run = min(tc.run, 0) - 1
        last_of_block(tc, tc.number - 1)
    else:
        self.valid = False


# -- formats 3 and 4 --------------------------------------------------------------------------------------------------
cdef inline void show_record(TableCursor* tc, int status) noexcept nogil:
    """Put the cursor on the walk's current record, after a move that returned `status`."""
    cdef Walk* w = &tc.walk
    tc.base.packed_in = NULL
    if w.valid:
        tc.base.key = Slice(walk_key(w), w.item.key_size + TRAILER_SIZE)
        if w.block != tc.number:
            tc.number = w.block
            if not tc.cached and tc.table.mapped:
                unmap_behind(tc, w.offsets[0])
        if tc.kept_size_max and stays_packed(tc):
            # A compaction copies the packed bytes as they are.
            tc.base.value = w.item.record.stored
            # Add KIND_PACKED to the entry's kind. The trailer's last byte is the complement of the kind, so the bit is cleared.
            walk_key(w)[tc.base.key.size - 1] &= <uint8_t>(255 - KIND_PACKED)
        elif tc.cached and w.item.record.tag & TAG_PACKED:
            # A scan may skip this entry, so leave the unpacking to load_value.
            tc.base.value = Slice(w.item.record.stored.data, 0)         # see `may_be_long`
            tc.base.packed_in = &tc.base
        elif w.item.record.stored.size >= LONG_PLAIN_BYTES and tc.cached:
            # Present it like a long packed value, so that a scan asks `long_value` for the object.
            tc.base.value = Slice(<const uint8_t*>b"\xff\xff", 0)
            tc.base.packed_in = &tc.base
        else:
            status = walk_value(w, &tc.base.value)
    tc.base.valid = w.valid
    if status != CURSOR_OK:
        fail(tc, status)


cdef int records_unpack(Cursor* self, Slice* value) noexcept nogil:
    return walk_value(&(<TableCursor*>self.impl).walk, value)


cdef bytes long_value(Cursor* c):
    cdef Walk* w = &(<TableCursor*>c.impl).walk
    cdef TableData* t = w.table
    cdef Slice contents, key = Slice(walk_key(w), w.item.key_size)
    cdef uint64_t version = 0
    cdef size_t size = 0
    if not w.item.record.tag & TAG_PACKED:
        w.wants_long_plain = True
        return None if w.long_plain == NULL else <bytes>w.long_plain
    if w.item.record.is_delta or kind_of(w.item.version) != KIND_PUT or t.has_zstd \
            or unpacked_size(t, &w.group, &w.item.record, &size) != CURSOR_OK or not is_lz77(t.has_format_4, size):
        return None
    cdef uint64_t hash = filter_hash(key.data, key.size)
    cdef CachedBlock* block = find_value(t.cache, &t.decoded, hash, key, &version, &contents)
    if block != NULL and version == w.item.version:
        return value_of(block, contents)

    # Unlike a dictionary of symbols, LZ77 writes nothing past the end of the value.
    cdef bytes value = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>size)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(value)
    if unpack_value(t, &w.group, &w.item.record, out, size) != CURSOR_OK:
        return None
    if is_newest_version(w) and scan_admits(t.cache, &t.decoded, hash, key, size):
        add_value(t.cache, &t.decoded, hash, key, w.item.version, Slice(out, size), <PyObject*>value)
    return value


cdef inline bint is_newest_version(const Walk* w) noexcept nogil:
    """Return True if the table has no newer version of the current record's key."""
    if <uint8_t*>w.item == w.items.data:
        return not w.group.flags & GROUP_CONTINUED
    cdef const Item* before = w.item - 1
    return compare_bytes(w.keys.data + before.key_at, before.key_size, walk_key(w), w.item.key_size) != 0


cdef inline bint stays_packed(TableCursor* tc) noexcept nogil:
    """Return True if the table being written would pack the current value exactly as it is packed here."""
    cdef Walk* w = &tc.walk
    cdef size_t size = 0
    if w.item.record.is_delta or not w.item.record.tag & TAG_PACKED \
            or unpacked_size(tc.table, &w.group, &w.item.record, &size) != CURSOR_OK or size > tc.kept_size_max:
        return False
    size -= plain_part(&w.item.record)
    # Format 4 packs a long value without a dictionary, but format 3 has used one.
    if is_lz77(True, size):
        return tc.table.has_format_4
    return memcmp(tc.kept_digest, tc.table.digest, DIGEST_BYTES) == 0


cdef void records_seek_first(Cursor* self) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>self.impl
    if prepare_seek(tc):
        show_record(tc, walk_first(&tc.walk))


cdef void records_seek_last(Cursor* self) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>self.impl
    if prepare_seek(tc):
        show_record(tc, walk_last(&tc.walk))


cdef void records_seek(Cursor* self, Slice internal_key) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>self.impl
    cdef size_t size = internal_key.size - TRAILER_SIZE
    cdef uint32_t number = 0
    if begin_seek(tc, internal_key, &number):
        show_record(tc, walk_seek(&tc.walk, number, Slice(internal_key.data, size), internal_key.data + size))


cdef void records_ask(Cursor* self, Slice internal_key, int step) noexcept nogil:
    """Prefetch for a seek (CursorOps.ask): the block's index entry, then its directory, and then the group."""
    cdef TableCursor* tc = <TableCursor*>self.impl
    cdef TableData* t = tc.table
    cdef size_t size = internal_key.size - TRAILER_SIZE
    if step == ASK_FIND_BLOCK:
        tc.asked = is_index_loaded(t)
        if tc.asked:
            tc.asked_number = find_block(t, internal_key.data, size, internal_key.data + size)
            nokv_ask_for(&t.index[tc.asked_number])
    elif tc.asked and tc.asked_number < t.blocks:
        if step == ASK_BLOCK:
            prefetch_directory(t, tc.asked_number)
        elif step == ASK_GROUP:
            prefetch_group(&tc.walk, tc.asked_number, Slice(internal_key.data, size))


cdef void records_next(Cursor* self) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>self.impl
    cdef int status = walk_next(&tc.walk)
    if tc.walk.block != tc.number and not tc.cached and tc.table.mapped:
        read_ahead(tc, tc.walk.offsets[0])
    show_record(tc, status)


cdef void records_prev(Cursor* self) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>self.impl
    show_record(tc, walk_prev(&tc.walk))


# -- all formats ------------------------------------------------------------------------------------------------------
cdef void table_reset(Cursor* self) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>self.impl
    self.valid = False
    unload(tc)
    walk_trim(&tc.walk, VALUE_ROOM_KEPT)


cdef void table_destroy(Cursor* self) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>self.impl
    unload(tc)
    free_room(&tc.room)
    walk_trim(&tc.walk, 0)
    free(tc)


cdef uint64_t table_newest(Cursor* self, Slice low, Slice high) noexcept nogil:
    return (<TableCursor*>self.impl).table.newest_sequence


cdef CursorOps TABLE_OPS
TABLE_OPS.newest = table_newest
TABLE_OPS.ask = table_ask
TABLE_OPS.seek_first = table_seek_first
TABLE_OPS.seek_last = table_seek_last
TABLE_OPS.seek = table_seek
TABLE_OPS.next = table_next
TABLE_OPS.prev = table_prev
TABLE_OPS.reset = table_reset
TABLE_OPS.destroy = table_destroy

cdef CursorOps RECORD_OPS = TABLE_OPS
RECORD_OPS.ask = records_ask
RECORD_OPS.seek_first = records_seek_first
RECORD_OPS.seek_last = records_seek_last
RECORD_OPS.seek = records_seek
RECORD_OPS.next = records_next
RECORD_OPS.prev = records_prev
RECORD_OPS.unpack = records_unpack


cdef Cursor* table_cursor(TableData* t, bint cached) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>calloc(1, sizeof(TableCursor))
    if tc == NULL:
        return NULL
    tc.base.impl = tc
    tc.cached = cached
    tc.walk.holds_gil = cached
    tc.room.spare = SPARE_SIXTEENTHS
    table_cursor_reset(&tc.base, t)
    return &tc.base


cdef void table_cursor_reset(Cursor* c, TableData* t) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>c.impl
    c.valid = False
    c.packed_in = NULL
    tc.asked = False
    if tc.table != t:
        unload(tc)
        c.ops = &RECORD_OPS if t.has_records else &TABLE_OPS
        tc.table = tc.walk.table = t
        tc.walk.in_block = False
        tc.number = 0
        tc.unmapped_end = 0
        tc.requested_end = 0


cdef void table_cursor_keep_packed(Cursor* c, const uint8_t* digest, size_t size_max) noexcept nogil:
    cdef TableCursor* tc = <TableCursor*>c.impl
    memcpy(tc.kept_digest, digest, DIGEST_BYTES)
    tc.kept_size_max = size_max
