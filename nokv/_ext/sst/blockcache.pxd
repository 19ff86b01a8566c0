"""The block cache, which is bounded in bytes. blockcache.pyx says what it holds.

The GIL is the cache's lock, so every caller holds it. A cursor that runs without the GIL keeps a block of its own instead.
Readers that run side by side (runtime/lock.pxd) may call only `find_decoded` and `admits`.
"""

from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport free

from nokv._ext.base.cursor cimport Slice

cdef extern from *:
    """
    #include <assert.h>
    #define nokv_assert_gil() assert(PyGILState_Check())
    static inline void nokv_ask_for(const void* p) { __builtin_prefetch(p, 0, 3); __asm__ volatile(""); }    /* see sst/records.pxd */
    """
    void nokv_assert_gil() noexcept nogil
    void nokv_ask_for(const void* p) noexcept nogil

cdef enum:
    PREFIX_KEPT = 16                    # as much of a block's common prefix as fits into its header's cache line

cdef struct CachedBlock:                # places and entries follow it (see block.pxd); one cache line
    Home* home                          # its table's pointer to it; NULL if it is not in the cache
    CachedBlock* newer
    CachedBlock* older
    uint64_t size                       # in bytes, including this header
    uint32_t references                 # the cache itself counts as one
    uint32_t count                      # of entries; 0 if the block holds a decoded frame of zstd instead
    uint32_t end                        # where the entries end, from the start of this struct
    uint32_t common                     # length of the prefix that all its keys share
    uint8_t[PREFIX_KEPT] prefix         # the start of that prefix

cdef struct Home:                       # a table has one for each of its blocks
    CachedBlock* block                  # NULL: not in the cache
    uint8_t touched                     # the block was used since eviction last passed it

cdef struct DecodedFrames:              # a hash table of the cached frames of one file, by their offsets; it starts as zeros
    void* buckets
    uint32_t bucket_count
    uint32_t count

cdef struct Residency:                  # what the reads of a directory have found out about the page cache (residency.pyx)
    uint32_t cold_reads_left            # for this many more reads, the last miss counts as recent
    uint32_t hits_needed                # after this many more waits without a miss, the directory counts as warm
    uint64_t misses
    uint64_t paused_until               # no piece of a table is read as a whole before `misses` reaches this

cdef struct CacheData:
    CachedBlock* newest
    CachedBlock* oldest
    CachedBlock* limbo                  # evicted blocks that may still be borrowed; released when the next block is added
    size_t used                         # in bytes, like `capacity`
    size_t capacity
    CachedBlock* scratch                # holds the value that a point read has unpacked last; borrowed like a block
    Residency residency
    uint64_t hits
    uint64_t misses
    size_t index_bytes                  # the part of `used` that hash indexes take (memoryindex.pxd)
    uint64_t refusals_left              # a full cache refuses this many more frames before it admits one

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
# Remove the blocks of a table that is being closed.
cdef void cache_forget(CacheData* cache, Home* homes, size_t count) noexcept nogil
# Add `size` to the bytes in use, and evict blocks to make room for them. No block may be borrowed.
cdef void cache_reserve(CacheData* cache, size_t size) noexcept nogil

# Lend the block of the frame at `offset` and set `contents`, or return NULL.
cdef CachedBlock* find_decoded(CacheData* cache, const DecodedFrames* frames, uint64_t offset, Slice* contents) noexcept nogil
# After a miss, return True if the caller should add the frame, which decodes to `size` bytes.
cdef bint admits(CacheData* cache, size_t size) noexcept nogil
# Add a frame, and return room for `size` bytes of contents, which the caller fills before it releases the GIL. Return NULL if
# there is no memory, or if another thread was first. No block may be borrowed.
cdef uint8_t* add_decoded(CacheData* cache, DecodedFrames* frames, uint64_t offset, size_t size) noexcept nogil
# Remove the frames of a file that is being closed.
cdef void forget_decoded(CacheData* cache, DecodedFrames* frames) noexcept nogil

cdef class BlockCache:
    cdef CacheData* data
    cdef object dictionaries            # digest -> a weak reference to the Dictionary that open tables share
