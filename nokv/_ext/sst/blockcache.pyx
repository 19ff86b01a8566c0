"""The block cache for table formats 1 and 2: a list of expanded blocks from newest to oldest, guarded by the GIL.

A table has one `Home` for each block, so a lookup is one load and a hit moves nothing. When the cache exceeds its capacity, it
walks the list from the old end. A block that was used since the last walk gets a second chance, and any other is evicted.

A point read borrows a block and copies the value before it releases the GIL, so it needs no reference count. An evicted block
is therefore freed only when the next block is added, or by the last cursor that holds it.
"""

from libc.stdlib cimport calloc, free

cdef extern from *:
    """
    #include <stdlib.h>

    static void nokv_keep_freed_memory(void) {
        void* volatile piece = malloc(4u << 20);
        free(piece);
    }
    """
    void nokv_keep_freed_memory() noexcept nogil

cdef enum:
    FIRST_HITS = 8                      # a directory counts as warm if this many first reads find their pages in memory

# Until a process has freed a large allocation, glibc returns all freed memory to the system at once, and each page
# costs a fault when the next blocks need it. Afterwards glibc keeps up to twice that size.
nokv_keep_freed_memory()


cdef void unlink(CacheData* cache, CachedBlock* block) noexcept nogil:
    if block.newer != NULL:
        block.newer.older = block.older
    else:
        cache.newest = block.older
    if block.older != NULL:
        block.older.newer = block.newer
    else:
        cache.oldest = block.newer
    block.newer = block.older = NULL


cdef void link_newest(CacheData* cache, CachedBlock* block) noexcept nogil:
    block.newer = NULL
    block.older = cache.newest
    if cache.newest != NULL:
        cache.newest.newer = block
    cache.newest = block
    if cache.oldest == NULL:
        cache.oldest = block


cdef void empty_limbo(CacheData* cache) noexcept nogil:
    cdef CachedBlock* block = cache.limbo
    cdef CachedBlock* following
    cache.limbo = NULL
    while block != NULL:
        following = block.older
        block.older = NULL
        release_block(block)
        block = following


cdef void leave(CacheData* cache, CachedBlock* block) noexcept nogil:
    """Remove a block from the cache. The cache's reference passes to the caller."""
    block.home.block = NULL
    block.home = NULL
    unlink(cache, block)
    cache.used -= block.size


cdef CachedBlock* cache_add(CacheData* cache, Home* home, CachedBlock* made) noexcept nogil:
    cdef CachedBlock* block = home.block
    nokv_assert_gil()
    if block != NULL:
        free(made)
        return block
    empty_limbo(cache)
    made.home = home
    made.references = 1
    home.block = made
    home.touched = False
    link_newest(cache, made)
    cache.used += made.size
    while cache.used > cache.capacity and cache.oldest != NULL:
        block = cache.oldest
        if block.home.touched:
            block.home.touched = False
            unlink(cache, block)
            link_newest(cache, block)
        else:
            leave(cache, block)         # this may be `made` itself, which the caller can still borrow from limbo
            block.older = cache.limbo
            cache.limbo = block
    return made


cdef void cache_forget(CacheData* cache, Home* homes, size_t count) noexcept nogil:
    """Remove the blocks of a table that is being closed. None is borrowed, because a reader keeps its table open."""
    cdef CachedBlock* block
    cdef size_t i
    nokv_assert_gil()
    for i in range(count):
        block = homes[i].block
        if block != NULL:
            leave(cache, block)
            release_block(block)


cdef class BlockCache:
    """Holds up to `capacity_bytes` of expanded blocks, and the dictionaries of open tables. A directory has one."""

    def __cinit__(self, size_t capacity_bytes=32 << 20):
        self.dictionaries = {}
        self.data = <CacheData*>calloc(1, sizeof(CacheData))
        if self.data == NULL:
            raise MemoryError
        self.data.residency.hits_needed = FIRST_HITS
        self.data.capacity = capacity_bytes

    def __dealloc__(self):
        if self.data == NULL:
            return
        # the tables are gone, and with them every block but those in limbo
        empty_limbo(self.data)
        release_block(self.data.scratch)
        free(self.data)

    def stats(self):
        """Return the size, the capacity, and the numbers of hits and misses."""
        return {
            "used_bytes": self.data.used,
            "capacity_bytes": self.data.capacity,
            "hits": self.data.hits,
            "misses": self.data.misses,
        }
