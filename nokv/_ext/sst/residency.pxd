"""Lets a reader that holds the GIL wait for the disk without it. residency.pyx explains how. Every caller holds the GIL."""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from nokv._ext.base.cursor cimport CURSOR_OK
from nokv._ext.sst.block cimport BLOCK_TRAILER_SIZE, PageRun, TableData

cdef enum:
    PAGE_BITS = 12                      # a bit stands for 4 KiB, also where pages are larger
    RUN_BITS = 6                        # a PageRun has 2 ** 6 pages, one for each bit of a word
    RUN_LAST = 63                       # the position of its last page
    EXTENTS_MAX = 256                   # callers pass at most this many extents to wait_for_all
    AHEAD_STEP_BYTES = 32768            # a scan reads this much further ahead for each block that it has passed,
    AHEAD_STEPS_MAX = 16                # up to this many times
    CURSOR_NOT_IN_MEMORY = -4           # a further CursorStatus, for a thread that must not wait

cdef struct Extent:                     # bytes of a table's file
    TableData* table
    uint64_t offset
    uint64_t size

cdef uint32_t epoch                                     # a run that was checked in another epoch must be checked again

# These two are called once for a mapping, with `FileMap.owned`. The caller frees the runs, and a table's `pieces`.
cdef PageRun* new_runs(uint64_t size, bint owned) except NULL
cdef int track_pages(TableData* t, bint owned) except -1

cdef void check_run(PageRun* runs, const uint8_t* base, uint64_t run) noexcept nogil    # brings its bits up to date
cdef void mark_known(PageRun* runs, const uint8_t* base, uint64_t offset, uint64_t size) noexcept nogil

cdef void read_clock() noexcept nogil                   # Call this before a read that may follow a pause.
cdef void begin_read(TableData* t) noexcept nogil       # It does that too, before a get and before a cursor enters a block.

# Call these before and after touching pages that were not known, so that their faults do not count as evictions.
cdef void notice_evictions() noexcept nogil
cdef void forget_faults() noexcept nogil

# A thread may wait for the disk unless it has changed that. allow_waits returns the previous setting.
cdef bint may_wait() noexcept nogil
cdef bint allow_waits(bint allowed) noexcept nogil

cdef inline bint is_missing_pages(const TableData* t) noexcept nogil:
    """Return True if a recent read of the table's directory had to wait for the disk."""
    return t.cache.residency.cold_reads_left != 0

cdef inline bint are_known(PageRun* runs, const uint8_t* base, uint64_t offset, uint64_t size) noexcept nogil:
    """Return True if these bytes of a file, which are at least one, are believed to be in memory."""
    cdef uint64_t page = offset >> PAGE_BITS, last = (offset + size - 1) >> PAGE_BITS, missing
    if runs == NULL:
        return True
    while True:
        if runs[page >> RUN_BITS].epoch != epoch:
            check_run(runs, base, page >> RUN_BITS)
        # Bit 0 now stands for `page`. If the range ends in this run, the left shift drops the pages after `last`.
        missing = ~runs[page >> RUN_BITS].known >> (page & RUN_LAST)
        if last <= page | RUN_LAST:
            return missing << (RUN_LAST - (last - page)) == 0
        if missing:
            return False
        page = (page | RUN_LAST) + 1

cdef inline bint is_known(const TableData* t, uint64_t offset, uint64_t size) noexcept nogil:
    return are_known(t.runs, t.base, offset, size)

# These two release the GIL, and return when the bytes are in memory. A scan also asks for `ahead` bytes after them, or before
# them if that is negative. Every function here that returns an int returns CURSOR_OK or CURSOR_NOT_IN_MEMORY.
cdef int wait_for(TableData* t, uint64_t offset, uint64_t size, int64_t ahead) noexcept nogil
cdef void wait_for_all(const Extent* extents, int count) noexcept nogil         # only for a thread that may wait

cdef inline int fetch(TableData* t, uint64_t offset, uint64_t size) noexcept nogil:
    """Return once these bytes of the table are in memory. The GIL is released only if they are not known to be."""
    return CURSOR_OK if is_known(t, offset, size) else wait_for(t, offset, size, 0)

cdef inline Extent block_extent(TableData* t, uint32_t block) noexcept nogil:
    return Extent(t, t.index[block].offset, <uint64_t>t.index[block].stored_size + BLOCK_TRAILER_SIZE)

cdef inline int fetch_block(TableData* t, uint32_t block, int64_t run) noexcept nogil:
    """Fetch a data block. `run` counts the blocks that a scan has passed since its seek, and is negative going backward."""
    cdef Extent extent = block_extent(t, block)
    if is_known(t, extent.offset, extent.size):
        return CURSOR_OK
    # A short scan may cross into one more block. Only the second block suggests a long scan, which is worth reading ahead for.
    cdef int64_t steps = 0 if -2 < run < 2 else max(-<int64_t>AHEAD_STEPS_MAX, min(run, <int64_t>AHEAD_STEPS_MAX))
    return wait_for(t, extent.offset, extent.size, steps * AHEAD_STEP_BYTES)
