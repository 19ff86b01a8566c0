from libc.stdint cimport uint8_t, uint64_t

cdef enum:
    CHUNK_BYTES = 2097152           # the usual size of a chunk: one huge page
    CHUNK_HEADER = 16
    SPARES_MAX = 3

cdef struct Chunk:                  # a header of CHUNK_HEADER bytes, followed by the memory to hand out
    Chunk* next
    uint64_t size                   # including the header

cdef struct Pool:
    Chunk* free                     # chunks of CHUNK_BYTES
    Chunk* odd                      # chunks of other sizes, each more than half of that
    uint64_t free_bytes             # in both lists
    uint64_t limit
    uint64_t memtable_bytes
    uint64_t taken                  # bytes taken by the active memtable
    Chunk* spares[SPARES_MAX]       # prefaulted, unused chunks; each slot is swapped atomically
    uint64_t fresh                  # chunks of CHUNK_BYTES that came from the system
    uint64_t reused                 # chunks of CHUNK_BYTES that came from an earlier memtable
    Py_ssize_t users

cdef class ArenaPool:
    cdef Pool* pool

# The GIL is the pool's lock, so callers hold it unless noted otherwise. `pool` may be NULL.
cdef Chunk* chunk_take(Pool* pool, uint64_t size) noexcept nogil                # it may be larger; NULL if there is no memory
# Return False if the pool is full; the caller then frees the chunk.
cdef bint chunk_keep(Pool* pool, Chunk* chunk) noexcept nogil
# Free `chunk` and all chunks after it. This is slow, so call it without the GIL.
cdef void chunks_free(Chunk* chunk) noexcept nogil
cdef void* zeros_take(Pool* pool, uint64_t size) noexcept nogil                 # returns NULL if there is no memory
# Return True if a chunk is available without asking the system for memory.
cdef bint pool_has_chunk(Pool* pool) noexcept nogil
cdef void pool_fill(Pool* pool) noexcept nogil                                  # called without the GIL
cdef void zeros_give(Pool* pool, void* memory, uint64_t size) noexcept nogil
cdef Pool* pool_retain(Pool* pool) noexcept nogil
cdef void pool_release(Pool* pool) noexcept nogil
