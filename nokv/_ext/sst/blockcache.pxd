"""The block cache: expanded blocks of table formats 1 and 2, bounded in bytes. Later formats are read from the page cache.
The hash indexes that they have in memory (memoryindex.pxd) count towards the same bound.

The GIL is the cache's lock, so every caller holds it. A cursor that runs without the GIL keeps a block of its own instead.
"""

from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport free

cdef extern from *:
    """
    #include <assert.h>
    #define nokv_assert_gil() assert(PyGILState_Check())
    static inline void nokv_ask_for(const void* p) { __builtin_prefetch(p, 0, 3); __asm__ volatile(""); }    /* see sst/records.pxd */
    """
    void nokv_assert_gil() noexcept nogil
    void nokv_ask_for(const void* p) noexcept nogil

cdef enum:
    PREFIX_KEPT = 16

cdef struct CachedBlock:                # places and entries follow it (see block.pxd); one cache line
    Home* home                          # its table's pointer to it; NULL if it is not in the cache
    CachedBlock* newer
    CachedBlock* older
    uint64_t size                       # in bytes, including this header
    uint32_t references                 # the cache itself counts as one
    uint32_t count                      # of entries
    uint32_t end                        # where the entries end, from the start of this struct
    uint32_t common                     # length of the prefix that all its keys share
    uint8_t[PREFIX_KEPT] prefix         # the start of that prefix

cdef struct Home:                       # a table has one for each of its blocks
    CachedBlock* block                  # NULL: not in the cache
    uint8_t touched                     # the block was used since eviction last passed it

cdef struct Residency:                  # what the reads of a directory have found out about the page cache (residency.pyx)
    uint32_t cold_reads_left            # for this many more reads, the last miss counts as recent
    uint32_t hits_needed                # after this many more waits without a miss, the directory counts as warm
    uint64_t misses
    uint64_t paused_until               # no piece of a table is read as a whole before `misses` reaches this

cdef struct CacheData:
    CachedBlock* newest
    CachedBlock* oldest
    CachedBlock* limbo                  # evicted blocks that may still be borrowed; released when the next block is added
    size_t used
    size_t capacity
    CachedBlock* scratch                # holds the value that a point read has unpacked last; borrowed like a block
    Residency residency
    uint64_t hits
    uint64_t misses

cdef inline CachedBlock* cache_find(CacheData* cache, Home* home) noexcept nogil:
    """Return the block, or NULL. It is valid until the GIL is released or another block is loaded, unless hold_block is called."""
    nokv_assert_gil()
    if home.block == NULL:
        cache.misses += 1
        return NULL
    cache.hits += 1
    if not home.touched:
        home.touched = True
    return home.block

cdef inline void hold_block(CachedBlock* block) noexcept nogil:         # accepts NULL
    if block != NULL:
        nokv_assert_gil()
        block.references += 1

cdef inline void release_block(CachedBlock* block) noexcept nogil:      # accepts NULL
    if block != NULL:
        nokv_assert_gil()
        block.references -= 1
        if block.references == 0:
            free(block)

# Take ownership of `made`, which comes from malloc, and lend the block at `home`. That is another one if another thread was first.
cdef CachedBlock* cache_add(CacheData* cache, Home* home, CachedBlock* made) noexcept nogil
cdef void cache_forget(CacheData* cache, Home* homes, size_t count) noexcept nogil

cdef class BlockCache:
    cdef CacheData* data
    cdef object dictionaries            # digest -> a weak reference to the Dictionary that open tables share
