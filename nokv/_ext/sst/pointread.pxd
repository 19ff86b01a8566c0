"""Point reads of a table. The caller holds the GIL, which a read releases while it waits for the disk."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from nokv._ext.base.cursor cimport Slice
from nokv._ext.sst.block cimport TableData
from nokv._ext.sst.blockcache cimport CachedBlock
from nokv._ext.sst.residency cimport Extent

cdef struct Lead:                       # where prefetching expects a key in a table without a hash index
    const TableData* table              # NULL: nothing is known
    uint32_t block                      # the block that would hold the key's newest version
    uint64_t place                      # 1 + the offset of the group, or 0 if the directory has not been read
    const uint8_t* next                 # in any table: the cache lines that the get's next step will read
    uint32_t lines                      # their number

# Find the newest entry of `prefix` (family || user key) with a sequence <= `sequence`. `hash` is filter_hash(prefix).
# Return 1 if there is one, 0 if there is none, or a negative CursorStatus.
# `value` points into the table's file or into *pin, which is borrowed and may be NULL. Copy the value before the GIL is
# released or the next read is made, or call hold_block(*pin). `lead` may be NULL.
# With `passed_filter`, the caller has already found the key in the Bloom filter.
cdef int table_get(TableData* t, const uint8_t* prefix, size_t size, uint64_t hash, uint64_t sequence,
                   Slice* value, int* kind, CachedBlock** pin, const Lead* lead, bint passed_filter) noexcept nogil

cdef inline bint has_hash_index(const TableData* t) noexcept nogil:
    return t.slots != NULL or t.memory_slots != NULL

# Set `lead.next` to what table_get will read: first the slot of the hash index or else the directory of a block, and then the group.
cdef void find_place(const TableData* t, Slice key, uint64_t hash, Lead* lead) noexcept nogil
cdef void find_records(const TableData* t, Slice key, uint64_t hash, Lead* lead) noexcept nogil

# Return the next bytes for which table_get would wait. The extent is empty if there are none.
cdef Extent missing_extent(TableData* t, const uint8_t* prefix, size_t size, uint64_t hash) noexcept nogil
