"""The parts of the block cache that blockcache.pyx shares only with cachedvalue.pxd."""

from cpython.object cimport PyObject
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy

from nokv._ext.runtime.lock cimport is_reading

cdef extern from *:
    """
    #define nokv_load_relaxed(number) __atomic_load_n(number, __ATOMIC_RELAXED)
    #define nokv_store_relaxed(number, value) __atomic_store_n(number, value, __ATOMIC_RELAXED)
    #define nokv_increment(number) ((void)__atomic_add_fetch(number, 1, __ATOMIC_RELAXED))
    """
    uint64_t nokv_load_relaxed(const uint64_t* number) noexcept nogil
    void nokv_store_relaxed(uint64_t* number, uint64_t value) noexcept nogil
    void nokv_increment(uint64_t* number) noexcept nogil

cdef enum:
    FRAME_BYTES_MAX = 4 << 20           # A frame is copied with the GIL, which takes about a millisecond for this size.
    FRAME_DIVISOR = 8                   # One frame may take at most capacity / FRAME_DIVISOR.

cdef struct ValueRules:                 # decides which values a cache admits, and how; it follows the cache's CacheData in memory
    size_t shared_bytes_min             # a value of this size or more is kept as a bytes object
    uint64_t* seen                      # a Bloom filter of the values that have been read lately, or NULL before the first one
    uint64_t seen_bytes                 # their total size

# A frame has no keys, so the `prefix` of its CachedBlock holds its reference to a bytes object instead, or NULL.
cdef inline PyObject* load_shared(const uint8_t* prefix) noexcept nogil:
    cdef PyObject* value = NULL
    memcpy(&value, prefix, sizeof(value))
    return value

cdef inline void store_shared(uint8_t* prefix, PyObject* value) noexcept nogil:
    memcpy(prefix, &value, sizeof(value))

cdef inline void count_lookup(uint64_t* counter) noexcept nogil:
    """Count a hit or a miss. Only readers that run side by side pay for an atomic addition."""
    if is_reading():
        nokv_increment(counter)
    else:
        counter[0] += 1

cdef inline uint64_t mix(uint64_t number) noexcept nogil:
    """Return a hash of `number`, whose top bits are the best. The factor is 2 ** 64 / the golden ratio."""
    number *= 0x9E3779B97F4A7C15ULL
    return (number ^ number >> 32) * 0x9E3779B97F4A7C15ULL

cdef inline uint64_t spread(uint64_t number, uint64_t limit) noexcept nogil:
    """Return a hash of `number` that is below `limit`, which has at most 32 bits."""
    return (mix(number) >> 32) * limit >> 32
