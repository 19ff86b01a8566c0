"""Keeps a read that misses the page cache from holding the GIL, and from reading the device's whole read-ahead window.

Releasing the GIL for every read would cost a fifth of a warm get, and milliseconds beside a busy thread. Asking the kernel for
every read costs more. So each table has a bit for each page that is known to be in memory. A read whose bits are set just goes on.
Any other read releases the GIL, requests exactly its pages, and touches them.

The bits come from the kernel (pagemap.h), in runs of 64, and are trusted for one *epoch*. The first read of a run in each epoch
checks it again, which takes as long as several gets. An epoch ends at the next tick of the clock, but each repeated check extends it
by EPOCH_US_PER_CHECK. So checks take less than 1 % of the time, and a program that reads at a moderate pace has all reads checked.

A sign of eviction cancels the extension. That is a check that finds a page gone, or a major fault, which each thread looks for once
per tick. So a very busy reader may meet the first evicted page with the GIL held, and then checks for as long as evictions go on.

A *wait* is a read whose bits were not all set. It is a *miss* if it really needed the disk, and otherwise a *hit*. A store is *warm*
after WARM_HITS hits in a row, and cold from its next miss on. A *piece* is an aligned part of a table of PIECE_BYTES.

The kernel does not always show its page cache. A check then only clears the bits of pages that have left the process's page table,
and it takes a wait to set a bit. To keep those waits few, a wait in a warm store touches its whole piece. Without the page table,
a check clears all bits, so only a major fault ends an epoch.

In a cold store, a whole piece is requested once its misses have taken about as long as that will. A later miss in such a piece shows
that memory is short, and then no more pieces are requested for a while. The store's count of misses serves as the clock for this.

An event loop must not wait at all. Inside `without_waiting`, a read whose bits are not set raises NotInMemory instead. A server
then loads the same data on another thread, which sets the bits, and tries again (nokv/server/cold_reads.py).

MADV_RANDOM would also prevent read-ahead. But it needs two reads for a record that crosses a page boundary, and makes Linux
ignore which pages were used recently when it evicts some.
"""

from cpython.pystate cimport PyThreadState
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc
from posix.uio cimport iovec

from nokv._ext.base.budget cimport is_inline
from nokv._ext.base.cursor cimport CURSOR_OK
from nokv._ext.sst.blockcache cimport Residency, nokv_assert_gil
from nokv._ext.threads.clock cimport nokv_monotonic_ns

import mmap

cdef extern from "Python.h" nogil:
    PyThreadState* PyEval_SaveThread() noexcept
    void PyEval_RestoreThread(PyThreadState* state) noexcept

cdef extern from "<pthread.h>" nogil:
    int pthread_atfork(void (*prepare)() noexcept nogil, void (*parent)() noexcept nogil, void (*child)() noexcept nogil)

cdef extern from "pagemap.h" nogil:
    int nokv_pagemap
    void nokv_pagemap_open(uint64_t page_bytes) noexcept
    bint nokv_pagemap_read(const uint8_t* start, uint64_t page_bytes, uint64_t* present) noexcept
    bint nokv_page_cache_read(const uint8_t* start, uint32_t units, uint64_t page_bytes, uint64_t* present) noexcept
    bint nokv_page_cache_is_visible(uint64_t page_bytes) noexcept

cdef extern from "pages.h" nogil:
    void nokv_will_need(const iovec* ranges, int count) noexcept

cdef extern from *:
    """
    #include <stdint.h>
    #include <sys/resource.h>
    #include <time.h>
    #include "platform.h"

    typedef struct nokv_usage { uint64_t faults, waits; } nokv_usage;
    static __thread struct { uint64_t tick, faults; } nokv_seen;
    static __thread int nokv_must_not_wait;

    /* A tick lasts 2 ** 22 ns, which is about 4 ms. A second has 239 ticks, so their number fits into 8 bits. */
    enum { NOKV_TICK_NS_BITS = 22, NOKV_TICKS_PER_SECOND_BITS = 8 };

    /* Return the time in us if this is the thread's first call in the current tick, and otherwise 0. */
    static inline uint64_t nokv_new_tick(void) {
        struct timespec now;
        uint64_t before = nokv_seen.tick;
    #if NOKV_LINUX
        clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    #else
        clock_gettime(CLOCK_MONOTONIC, &now);
    #endif
        nokv_seen.tick = (uint64_t)now.tv_sec << NOKV_TICKS_PER_SECOND_BITS | (uint64_t)now.tv_nsec >> NOKV_TICK_NS_BITS;
        return nokv_seen.tick == before ? 0 : (uint64_t)now.tv_sec * 1000000 + (uint64_t)now.tv_nsec / 1000;
    }

    /* Return the thread's major faults since its last call, and a number that grows whenever it reads from a disk or sleeps. */
    static inline nokv_usage nokv_read_usage(void) {
        struct rusage usage;
        nokv_usage found = {0, 0};
    #if NOKV_LINUX
        if (getrusage(RUSAGE_THREAD, &usage) != 0) return found;
    #else
        if (getrusage(RUSAGE_SELF, &usage) != 0) return found;
    #endif
        found.faults = (uint64_t)usage.ru_majflt - nokv_seen.faults;
        found.waits = (uint64_t)(usage.ru_majflt + usage.ru_inblock + usage.ru_nvcsw);
        nokv_seen.faults = (uint64_t)usage.ru_majflt;
        return found;
    }

    static inline void nokv_touch(const uint8_t* p) { (void)*(const volatile uint8_t*)p; }
    """
    ctypedef struct Usage "nokv_usage":
        uint64_t faults
        uint64_t waits
    bint nokv_must_not_wait
    uint64_t nokv_new_tick() noexcept nogil
    Usage nokv_read_usage() noexcept nogil
    void nokv_touch(const uint8_t* p) noexcept nogil

cdef enum:
    COLD_READS = 512                    # A miss counts as recent during this many further reads.
    WARM_HITS = 64                      # A store is warm after this many hits in a row.
    RUN_PAGES = 1 << RUN_BITS
    STRIDE_BYTES = 128 << 10            # Linux may cut a longer request short.
    REQUESTS_MAX = 64                   # Maximum number of strides in one system call.
    WINDOW = 8                          # A slow file system is asked for only this many extents at a time.
    SLOW_NS = 2000000                   # A file system counts as slow if it takes longer than this for one window.
    PIECE_BYTES = 512 << 10
    PIECE_MISSES = 6                    # A whole piece is requested when it has had this many misses.
    ARRIVAL_MISSES = 64                 # A requested piece may take as long to arrive as this many misses in the store.
    PAUSE_MISSES = 4096                 # After a piece was evicted, none is requested until the store has had this many more misses.

cdef struct Piece:                      # the elements of `TableData.pieces`, which only this file reads
    uint64_t misses                     # Counting stops at PIECE_MISSES, when the piece is requested.
    uint64_t deadline                   # A requested piece should be in memory once `Residency.misses` exceeds this.

cdef uint64_t PAGE_BYTES = mmap.PAGESIZE
cdef uint64_t EPOCH_US_PER_CHECK = 500
cdef uint64_t ASKS_PAGE_CACHE = nokv_page_cache_is_visible(PAGE_BYTES)
_KNOBS = {
    "ASKS_PAGE_CACHE": <size_t>&ASKS_PAGE_CACHE,
    "EPOCH_US_PER_CHECK": <size_t>&EPOCH_US_PER_CHECK,
}

# Readers that run side by side may lose an update of these, which only moves the end of an epoch.
cdef uint64_t epoch_began_us = 0
cdef uint64_t epoch_checks = 0          # the repeated checks since the epoch began, or since it last found an eviction


class NotInMemory(Exception):
    """A read inside `without_waiting` may need the disk. A scan or an iterator that has raised this cannot be continued."""


def without_waiting(function, /, *arguments):
    """Return function(*arguments). Meanwhile, this thread's reads raise NotInMemory rather than wait for the disk."""
    cdef bint before = allow_waits(False)
    try:
        return function(*arguments)
    finally:
        allow_waits(before)


cdef bint may_wait() noexcept nogil:
    return not nokv_must_not_wait and not is_inline()


cdef bint allow_waits(bint allowed) noexcept nogil:
    global nokv_must_not_wait
    cdef bint before = not nokv_must_not_wait
    nokv_must_not_wait = not allowed
    return before


# -- knowing what is in memory ----------------------------------------------------------------------------------------
cdef PageRun* new_runs(uint64_t size, bint owned) except NULL:
    """Allocate the bits for a file. Linux shows the page cache to the file's owner, so the others use the page table."""
    cdef uint64_t run, pages = (size + (1 << PAGE_BITS) - 1) >> PAGE_BITS
    cdef PageRun* runs = <PageRun*>calloc(pages // RUN_PAGES + 1, sizeof(PageRun))
    if runs == NULL:
        raise MemoryError
    if owned and ASKS_PAGE_CACHE:
        for run in range(pages // RUN_PAGES + 1):
            runs[run].visible_pages = <uint32_t>min(pages - RUN_PAGES * run, <uint64_t>RUN_PAGES)
    return runs


cdef int track_pages(TableData* t, bint owned) except -1:
    t.runs = new_runs(t.size, owned)
    t.pieces = <uint64_t*>calloc(t.size // PIECE_BYTES + 1, sizeof(Piece))
    if t.pieces == NULL:
        raise MemoryError
    return 0


cdef void begin_read(TableData* t) noexcept nogil:
    """Note that a get or a scan is reading the table, which brings the last miss one read closer to being forgotten."""
    cdef Residency* state = &t.cache.residency
    cdef uint32_t cold_reads = state.cold_reads_left
    if cold_reads:                      # readers that run side by side must not compete for this cache line
        state.cold_reads_left = cold_reads - 1
    if not t.has_readers:
        t.has_readers = True
    read_clock()


cdef void read_clock() noexcept nogil:
    """Once per tick of the clock, look for evictions, and end the epoch if its time is up."""
    global epoch_began_us
    cdef uint64_t now_us = nokv_new_tick()
    if now_us == 0:
        return
    notice_evictions()
    if nokv_pagemap >= 0 and now_us > epoch_began_us + epoch_checks * EPOCH_US_PER_CHECK:
        epoch_began_us = now_us
        end_epoch()


cdef void end_epoch() noexcept nogil:
    """Make every run stale, so that its next read checks it again."""
    global epoch, epoch_checks
    epoch += 1
    epoch_checks = 0


cdef void check_run(PageRun* runs, const uint8_t* base, uint64_t run) noexcept nogil:
    """Ask the kernel which pages of a run are in memory, and trust the answer for the current epoch."""
    global epoch_checks
    cdef const uint8_t* start = base + (run << RUN_BITS << PAGE_BITS)
    cdef uint64_t present = 0, known = runs[run].known
    cdef uint32_t pages = runs[run].visible_pages
    cdef bint answered = False
    if pages:
        answered = nokv_page_cache_read(start, pages, PAGE_BYTES, &present)
    # The page table shows only what this process has touched. It can clear bits, but must not set any.
    if not answered and known and nokv_pagemap_read(start, PAGE_BYTES, &present):
        present &= known
    # A page that has gone cancels the extension of the epoch, and a check that confirms the bits extends it.
    if known & ~present:
        epoch_checks = 0
    elif known:
        epoch_checks += 1
    runs[run].known = present
    runs[run].epoch = epoch


cdef void mark_known(PageRun* runs, const uint8_t* base, uint64_t offset, uint64_t size) noexcept nogil:
    """Set the bits of the pages that hold these bytes, which the caller has just touched."""
    cdef uint64_t page
    for page in range(offset >> PAGE_BITS, end_page(Extent(NULL, offset, size))):
        if runs[page >> RUN_BITS].epoch != epoch:
            check_run(runs, base, page >> RUN_BITS)
        runs[page >> RUN_BITS].known |= <uint64_t>1 << (page & RUN_LAST)


cdef void notice_evictions() noexcept nogil:
    """End the epoch if this thread has had a major fault, which shows that a page was wrongly believed to be in memory."""
    if nokv_read_usage().faults:
        end_epoch()


cdef void forget_faults() noexcept nogil:
    """Reset this thread's count of major faults, because the latest ones were expected."""
    nokv_read_usage()


cdef void begin_process() noexcept nogil:
    """Open this process's page table, and distrust all bits.

    This also runs in the child of a fork, which has a page table of its own in which no page of a file is mapped yet."""
    nokv_pagemap_open(PAGE_BYTES)
    end_epoch()


begin_process()
if pthread_atfork(NULL, NULL, begin_process) != 0:
    raise MemoryError


# -- waiting for the disk ---------------------------------------------------------------------------------------------
cdef inline bint is_warm(const TableData* t) noexcept nogil:
    """Return True if the latest waits in the table's store were all hits."""
    return t.cache.residency.hits_needed == 0


cdef inline Extent widened(Extent extent, uint64_t before, uint64_t after) noexcept nogil:
    """Add bytes before and after an extent, as far as the file has them."""
    cdef uint64_t start = extent.offset - min(before, extent.offset)
    cdef uint64_t end = min(extent.offset + extent.size + after, <uint64_t>extent.table.size)
    return Extent(extent.table, start, end - start)


cdef inline Extent whole_pieces(Extent extent) noexcept nogil:
    """Widen an extent, which must not be empty, to the pieces that it overlaps."""
    cdef uint64_t last_byte = extent.offset + extent.size - 1
    return widened(extent, extent.offset % PIECE_BYTES, PIECE_BYTES - 1 - last_byte % PIECE_BYTES)


cdef int wait_for(TableData* t, uint64_t offset, uint64_t size, int64_t ahead) noexcept nogil:
    """Bring bytes of a table into memory without the GIL. Return CURSOR_OK, or CURSOR_NOT_IN_MEMORY if this thread must not wait.

    `ahead` is the read-ahead of a scan in bytes. It is negative for a backward scan, and 0 for a get."""
    cdef uint64_t before = -ahead if ahead < 0 else 0
    cdef uint64_t after = ahead if ahead > 0 else 0
    cdef Extent extent = Extent(t, offset, size)
    if not may_wait():
        return CURSOR_NOT_IN_MEMORY
    # The pages around these are probably in memory too. Touching whole pieces saves their waits.
    if is_warm(t):
        extent = whole_pieces(extent)
    # Request twice the read-ahead, so that the disk reads the second half while the scan works on the first.
    cdef Extent requested = widened(extent, 2 * before, 2 * after)
    cdef Extent needed = widened(extent, before, after)
    cdef bint missed = bring_in(&requested, &needed, 1)
    if missed and ahead == 0:           # a scan that reads ahead has no use for whole pieces
        count_miss(needed)
    return CURSOR_OK


cdef void wait_for_all(const Extent* extents, int count) noexcept nogil:
    """Bring several extents into memory without the GIL. A cold store requests them together, so that their reads overlap."""
    cdef int i
    while count and is_warm(extents.table):     # the first miss makes the store cold
        fetch(extents.table, extents.offset, extents.size)
        extents += 1
        count -= 1
    if count == 0:
        return
    cdef bint missed = bring_in(extents, extents, count)
    if missed:
        for i in range(count):
            count_miss(extents[i])


cdef bint bring_in(const Extent* requested, const Extent* needed, int count) noexcept nogil:
    """Without the GIL, request extents from the disk and touch those that are needed. Return True if that was a miss."""
    cdef Residency* state = &needed[0].table.cache.residency
    cdef int i
    nokv_assert_gil()
    cdef PyThreadState* thread = PyEval_SaveThread()
    cdef Usage before = nokv_read_usage()
    read_extents(requested, needed, count)
    cdef bint missed = nokv_read_usage().waits != before.waits
    PyEval_RestoreThread(thread)
    if before.faults:                   # these faults came before this wait, so they show an eviction
        end_epoch()
    for i in range(count):
        needed[i].table.has_readers = True
        mark_known(needed[i].table.runs, needed[i].table.base, needed[i].offset, needed[i].size)
    if missed:
        state.hits_needed = WARM_HITS
        state.cold_reads_left = COLD_READS
    elif state.hits_needed:
        state.hits_needed -= 1
    return missed


cdef void read_extents(const Extent* requested, const Extent* needed, int count) noexcept nogil:
    """Request and touch extents. Once a window has been quick, all others are requested together.

    A slow file system may be FUSE. By default it drops requests while nine are pending, and those are then read one by one."""
    cdef int i, first = 0, end = min(count, <int>WINDOW)
    cdef long long began
    cdef uint64_t page
    while first < count:
        began = nokv_monotonic_ns()
        request(requested + first, end - first)
        for i in range(first, end):
            for page in range(needed[i].offset >> PAGE_BITS, end_page(needed[i])):
                nokv_touch(needed[i].table.base + (page << PAGE_BITS))
        first = end
        end = min(count, first + WINDOW) if nokv_monotonic_ns() - began > SLOW_NS else count


cdef inline uint64_t end_page(Extent extent) noexcept nogil:
    """Return the number of the first page after an extent, which must not be empty."""
    return ((extent.offset + extent.size - 1) >> PAGE_BITS) + 1


cdef void request(const Extent* extents, int count) noexcept nogil:
    """Ask the disk for extents, without waiting for them. Linux cuts a request at a limit of the device, so use strides."""
    cdef iovec[REQUESTS_MAX] strides
    cdef uint64_t offset, end
    cdef int i, used = 0
    for i in range(count):
        offset = extents[i].offset & ~(PAGE_BYTES - 1)
        end = extents[i].offset + extents[i].size
        while offset < end:
            if used == REQUESTS_MAX:
                nokv_will_need(strides, used)
                used = 0
            strides[used].iov_base = <void*>(extents[i].table.base + offset)
            strides[used].iov_len = min(end - offset, <uint64_t>STRIDE_BYTES)
            offset += STRIDE_BYTES
            used += 1
    nokv_will_need(strides, used)


cdef void count_miss(Extent extent) noexcept nogil:
    """Count a read that had to wait for the disk, and request its whole piece if that is due."""
    cdef TableData* t = extent.table
    cdef PyThreadState* thread
    t.cache.residency.misses += 1
    if extent.offset % PIECE_BYTES + extent.size > PIECE_BYTES:         # it is not known which of two pieces has missed
        return
    cdef Piece* piece = <Piece*>t.pieces + extent.offset // PIECE_BYTES
    cdef bint is_due = count_piece_miss(&t.cache.residency, piece)
    if is_due:
        extent = whole_pieces(extent)
        thread = PyEval_SaveThread()
        request(&extent, 1)
        PyEval_RestoreThread(thread)


cdef inline bint count_piece_miss(Residency* state, Piece* piece) noexcept nogil:
    """Count a miss in a piece, and return True if the whole piece should be requested now."""
    cdef bint was_requested = piece.misses >= PIECE_MISSES
    if was_requested:
        if state.misses > piece.deadline:       # it has had time to arrive, so it must have been evicted again
            state.paused_until = state.misses + PAUSE_MISSES
        return False
    if state.misses < state.paused_until:
        return False
    piece.misses += 1
    if piece.misses < PIECE_MISSES:
        return False
    piece.deadline = state.misses + ARRIVAL_MISSES
    return True
