"""Memory for memtables, in chunks that a pool keeps for the next memtable.

The kernel zeroes new memory on the thread that touches it first, which costs as much as the writes themselves. So a memtable that is
freed returns its chunks to a pool, up to the pool's limit, and `pool_fill` lets the prefault thread (prefault.pyx) touch new chunks
first. That thread asks for huge pages, which reduce TLB misses in searches. A writer that has to allocate by itself does not, because
the kernel may spend tens of milliseconds compacting memory to find one.

A large value has a chunk of its own size. The pool keeps those too, in a second list, because the kernel takes longer to map and to
free their small pages than a flush takes to write them.

A pool thus has three stocks: `free` lists used chunks of CHUNK_BYTES, `odd` lists used chunks of other sizes, and `spares` holds
new chunks that are prefaulted. A *block* is memory that is mapped directly, instead of coming from malloc.

The GIL guards everything except `spares`, which `pool_fill` fills without it. nokv/engine sets the pool's limit and empties it.
"""

from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memset

from nokv._ext.threads.scheduling cimport nokv_pass

cdef extern from *:
    """
    #include <stdlib.h>
    #include <string.h>
    #include "pages.h"
    #include "platform.h"
    #if defined(__SANITIZE_ADDRESS__)
    #include <sanitizer/asan_interface.h>
    #else
    #define ASAN_POISON_MEMORY_REGION(p, size) ((void)(p), (void)(size))
    #define ASAN_UNPOISON_MEMORY_REGION(p, size) ((void)(p), (void)(size))
    #endif
    static inline void nokv_poison(void* p, size_t size) { ASAN_POISON_MEMORY_REGION(p, size); }
    static inline void nokv_unpoison(void* p, size_t size) { ASAN_UNPOISON_MEMORY_REGION(p, size); }
    #define nokv_get(place) __atomic_load_n(place, __ATOMIC_RELAXED)
    #define nokv_swap_chunk(place, chunk) __atomic_exchange_n(place, chunk, __ATOMIC_ACQ_REL)
    #define nokv_has_chunk(place) (__atomic_load_n(place, __ATOMIC_RELAXED) != NULL)
    #define NOKV_HUGE ((size_t)2 << 20)
    #if NOKV_LINUX
    #define NOKV_ROUND(size) (((size) + 65535) & ~(size_t)65535)     /* to a multiple of every page size there is */
    /* Return zeroed memory that is aligned for huge pages, or NULL. It is mapped directly, because malloc may keep freed memory.
       This maps one huge page too much, and unmaps the excess on both sides. */
    static void* nokv_block_new(size_t size, int huge) {
        char* p;
        size_t before;
        if (size > (size_t)-1 - 2 * NOKV_HUGE) return NULL;
        size = NOKV_ROUND(size);
        p = mmap(NULL, size + NOKV_HUGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
        if (p == MAP_FAILED) return NULL;
        before = (NOKV_HUGE - ((size_t)p & (NOKV_HUGE - 1))) & (NOKV_HUGE - 1);
        if (before) munmap(p, before);
        p += before;
        munmap(p + size, NOKV_HUGE - before);
        if (huge) madvise(p, size, MADV_HUGEPAGE);
        return p;
    }
    static void nokv_block_free(void* p, size_t size) { munmap(p, NOKV_ROUND(size)); }
    #else
    static void* nokv_block_new(size_t size, int huge) {
        void* p = NULL;
        (void)huge;
        if (posix_memalign(&p, NOKV_HUGE, size) != 0) return NULL;
        memset(p, 0, size);
        return p;
    }
    static void nokv_block_free(void* p, size_t size) { (void)size; free(p); }
    #endif
    """
    void nokv_poison(void* p, size_t size) noexcept nogil
    void nokv_unpoison(void* p, size_t size) noexcept nogil
    void* nokv_block_new(size_t size, int huge) noexcept nogil
    void nokv_block_free(void* p, size_t size) noexcept nogil
    void nokv_populate(void* p, size_t size) noexcept nogil
    uint64_t nokv_get(const uint64_t* place) noexcept nogil
    Chunk* nokv_swap_chunk(Chunk** place, Chunk* chunk) noexcept nogil
    bint nokv_has_chunk(Chunk** place) noexcept nogil

ARENA_CHUNK_BYTES = CHUNK_BYTES

cdef enum:
    BLOCK_MIN = 262144              # smaller blocks come from malloc


cdef Chunk* _new_chunk(uint64_t size, bint huge=False) noexcept nogil:
    """Allocate a new chunk, with huge pages if asked to. Return NULL if there is no memory."""
    cdef Chunk* chunk = <Chunk*>(malloc(size) if size < BLOCK_MIN else nokv_block_new(size, huge))
    if chunk != NULL:
        chunk.size = size
    return chunk


cdef void _free(Chunk* chunk) noexcept nogil:
    if chunk.size < BLOCK_MIN:
        free(chunk)
    else:
        nokv_block_free(chunk, chunk.size)


cdef uint64_t _spare_bytes(Pool* pool) noexcept nogil:
    cdef uint64_t total = 0
    cdef int i
    for i in range(SPARES_MAX):
        total += CHUNK_BYTES if nokv_has_chunk(&pool.spares[i]) else 0
    return total


cdef Chunk* _take_spare(Pool* pool) noexcept nogil:
    """Return a prefaulted chunk, which is all zeros after its header, or NULL."""
    cdef Chunk* chunk = NULL
    cdef int i
    for i in range(SPARES_MAX):
        if chunk == NULL:
            chunk = nokv_swap_chunk(&pool.spares[i], NULL)
    return chunk


cdef bint pool_has_chunk(Pool* pool) noexcept nogil:
    return pool.free != NULL or _spare_bytes(pool) != 0


cdef Chunk* _unlink(Pool* pool, Chunk** link) noexcept nogil:
    """Take the chunk that `link` points to out of its list."""
    cdef Chunk* chunk = link[0]
    nokv_unpoison(chunk, chunk.size)
    link[0] = chunk.next
    pool.free_bytes -= chunk.size
    return chunk


cdef Chunk* chunk_take(Pool* pool, uint64_t size) noexcept nogil:
    cdef Chunk* chunk
    cdef Chunk** link
    if pool == NULL:
        return _new_chunk(size)
    if size != CHUNK_BYTES:
        # Reuse the first chunk that is large enough, and at most twice as large as needed.
        link = &pool.odd
        while link[0] != NULL and not size <= link[0].size <= 2 * size:
            link = &link[0].next
        return _new_chunk(size) if link[0] == NULL else _unlink(pool, link)
    if pool.free == NULL:
        if pool.odd != NULL:        # the values have become smaller, so make room for the chunks that they need
            _free(_unlink(pool, &pool.odd))
        chunk = _take_spare(pool)
        if chunk == NULL:
            chunk = _new_chunk(size)
        if chunk != NULL:
            pool.fresh += 1
        return chunk
    pool.reused += 1
    return _unlink(pool, &pool.free)


cdef bint chunk_keep(Pool* pool, Chunk* chunk) noexcept nogil:
    if pool == NULL or chunk.size <= CHUNK_BYTES // 2:      # a small chunk is not worth keeping
        return False
    if pool.free_bytes + _spare_bytes(pool) + chunk.size > pool.limit:
        return False
    cdef Chunk** first = &pool.free if chunk.size == CHUNK_BYTES else &pool.odd
    chunk.next = first[0]
    first[0] = chunk
    pool.free_bytes += chunk.size
    nokv_poison(<uint8_t*>chunk + CHUNK_HEADER, chunk.size - CHUNK_HEADER)
    return True


cdef void chunks_free(Chunk* chunk) noexcept nogil:
    cdef Chunk* following
    while chunk != NULL:
        following = chunk.next
        _free(chunk)
        nokv_pass()
        chunk = following


cdef void* zeros_take(Pool* pool, uint64_t size) noexcept nogil:
    cdef void* memory
    if size == CHUNK_BYTES and pool != NULL:
        memory = _take_spare(pool)
        if memory != NULL:
            pool.fresh += 1
            memset(memory, 0, CHUNK_HEADER)
            return memory
        if pool.free != NULL:
            memory = chunk_take(pool, size)
            memset(memory, 0, size)
            return memory
    if size < BLOCK_MIN:
        return calloc(size, 1)
    memory = nokv_block_new(size, False)
    # A hash index reads each page before it writes to it, which would cost two faults. Populating the pages avoids both.
    if memory != NULL and size <= CHUNK_BYTES:
        nokv_populate(memory, size)
    return memory


cdef void zeros_give(Pool* pool, void* memory, uint64_t size) noexcept nogil:
    cdef Chunk* chunk = <Chunk*>memory
    if size < BLOCK_MIN:
        free(memory)
    else:
        chunk.size = size
        if size != CHUNK_BYTES or not chunk_keep(pool, chunk):
            _free(chunk)


cdef void pool_fill(Pool* pool) noexcept nogil:
    """Prefault the next chunks of the current memtable and the first one of its successor. One thread calls this, without the GIL."""
    cdef uint64_t taken = nokv_get(&pool.taken)
    cdef uint64_t available = nokv_get(&pool.free_bytes) + _spare_bytes(pool)
    cdef Chunk* chunk
    cdef int i
    if taken < CHUNK_BYTES // 2:    # the memtable is still small
        return
    for i in range(SPARES_MAX):
        if taken + available >= pool.memtable_bytes + CHUNK_BYTES or available + CHUNK_BYTES > pool.limit:
            return
        if not nokv_has_chunk(&pool.spares[i]):
            chunk = _new_chunk(CHUNK_BYTES, True)
            if chunk == NULL:
                return              # the writer reports the lack of memory if it needs a chunk
            nokv_populate(chunk, CHUNK_BYTES)
            nokv_swap_chunk(&pool.spares[i], chunk)     # no other thread fills a slot
            available += CHUNK_BYTES


cdef void _trim(Pool* pool) noexcept nogil:
    """Free all chunks that the pool keeps."""
    cdef Chunk* chunk
    cdef int i
    for i in range(SPARES_MAX):
        chunk = nokv_swap_chunk(&pool.spares[i], NULL)
        if chunk != NULL:
            _free(chunk)
    while pool.free != NULL:
        _free(_unlink(pool, &pool.free))
    while pool.odd != NULL:
        _free(_unlink(pool, &pool.odd))


cdef Pool* pool_retain(Pool* pool) noexcept nogil:
    if pool != NULL:
        pool.users += 1
    return pool


cdef void pool_release(Pool* pool) noexcept nogil:
    if pool == NULL:
        return
    pool.users -= 1
    if pool.users == 0:
        _trim(pool)
        free(pool)


cdef class ArenaPool:
    """Keeps up to `limit_bytes` of unused chunks, and none after `close`. `memtable_bytes` is the expected size of a memtable."""

    def __cinit__(self, uint64_t limit_bytes, uint64_t memtable_bytes=0):
        self.pool = <Pool*>calloc(1, sizeof(Pool))
        if self.pool == NULL:
            raise MemoryError()
        self.pool.users = 1
        self.pool.limit = limit_bytes
        self.pool.memtable_bytes = memtable_bytes

    def __dealloc__(self):
        if self.pool != NULL:
            self.pool.limit = 0
            pool_release(self.pool)

    def prepare(self):
        """Prefault chunks on the calling thread, as the prefault thread would."""
        with nogil:
            pool_fill(self.pool)

    def reserve(self, uint64_t size):
        """Fill the pool with up to `size` bytes of huge pages, for a caller that is about to use them and may be delayed.

        A lack of memory is left for the memtable to report."""
        cdef Chunk* chunk
        while self.pool.free_bytes + CHUNK_BYTES <= min(size, self.pool.limit):
            chunk = _new_chunk(CHUNK_BYTES, True)
            if chunk == NULL:
                return
            if not chunk_keep(self.pool, chunk):
                _free(chunk)
                return

    def trim(self):
        """Free the chunks that no memtable uses."""
        _trim(self.pool)

    def close(self):
        """Free the unused chunks, and keep none from now on."""
        self.pool.limit = 0
        _trim(self.pool)

    def stats(self):
        return {"free_bytes": self.pool.free_bytes + _spare_bytes(self.pool), "limit_bytes": self.pool.limit, "fresh_chunks": self.pool.fresh,
                "reused_chunks": self.pool.reused}
