"""Lets a reader that holds the GIL wait for the disk without it. residency.pyx explains how. Every caller holds the GIL."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

from nokv._ext.sst.block cimport BLOCK_TRAILER_SIZE, TableData

cdef enum:
    PAGE_BITS = 12                      # a bit stands for 4 KiB, also where pages are larger
    EXTENTS_MAX = 256

cdef struct Extent:                     # bytes of a table's file
    TableData* table
    uint64_t offset
    uint64_t size

cdef int track_pages(TableData* t) except -1            # once, for a mapped table; its owner frees `known` and `pieces`

# Call this before a get and before a cursor enters a block. It forgets what is known if pages have been evicted.
cdef void begin_read(TableData* t) noexcept nogil

cdef inline bint is_missing_pages(const TableData* t) noexcept nogil:
    """Return True if a recent read of the table's directory had to wait for the disk."""
    return t.cache.residency.cold_reads_left != 0

cdef inline bint is_known(const TableData* t, uint64_t offset, uint64_t size) noexcept nogil:
    """Return True if these bytes of the file, which are at least one, are believed to be in memory."""
    cdef uint64_t page = offset >> PAGE_BITS
    if t.known == NULL:
        return True
    while t.known[page >> 6] >> (page & 63) & 1:
        page += 1
        if page << PAGE_BITS >= offset + size:
            return True
    return False

# These two release the GIL, and return when the bytes are in memory. A scan also asks for `ahead` bytes after them, or before
# them if that is negative.
cdef void wait_for(TableData* t, uint64_t offset, uint64_t size, int64_t ahead) noexcept nogil
cdef void wait_for_all(const Extent* extents, int count) noexcept nogil

cdef inline void fetch(TableData* t, uint64_t offset, uint64_t size) noexcept nogil:
    if not is_known(t, offset, size):
        wait_for(t, offset, size, 0)

cdef inline Extent block_extent(TableData* t, uint32_t block) noexcept nogil:
    return Extent(t, t.index[block].offset, <uint64_t>t.index[block].stored_size + BLOCK_TRAILER_SIZE)

cdef inline void fetch_block(TableData* t, uint32_t block, int64_t run) noexcept nogil:
    """Fetch a data block. `run` counts the blocks that a scan has passed since its seek, and is negative going backward."""
    cdef Extent extent = block_extent(t, block)
    if not is_known(t, extent.offset, extent.size):
        wait_for(t, extent.offset, extent.size, 0 if -2 < run < 2 else max(-16, min(run, 16)) * 32768)
