"""The form in which the block cache holds a single value, and the rule that admits it.

    cached value = CachedValue | family || user key | the value, unless the frame has it as a bytes object

A cached value belongs to one open table or value file, which never changes, and leaves the cache with that file. A read comes
to a file only after it has found nothing newer, so no write has to invalidate anything.

A value's *name* is its offset in a value file, or the hash of its key in a table. Of a table, only the newest version of a key
is cached, with the key and the version beside it. A get that finds it reads nothing from the file.

A long value is kept as a bytes object, and each read returns that same object. A shorter one is copied into the frame, whose
memory any thread can reuse (blockcache.pyx).

Most values are read only once, and caching them would cost memory and time. So the first read only enters a value in a Bloom
filter, like the doorkeeper of TinyLFU (Einziger, Friedman and Manes 2017). The filter is emptied when its values would have
filled the cache, because a value that comes back later than that would have been evicted meanwhile.

The caller holds the GIL. Readers that run side by side (runtime/lock.pxd) may call `find_value` and `get_admits`.
"""

from cpython.object cimport PyObject
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memcmp, memcpy

from nokv._ext.base.cursor cimport KIND_PUT, Slice, kind_of
from nokv._ext.base.guard cimport is_lost
from nokv._ext.runtime.lock cimport is_reading
from nokv._ext.sst.blockcache cimport CacheData, CachedBlock, DecodedFrames, add_decoded, admits, cache_reserve, find_decoded
from nokv._ext.sst.frames cimport (
    FRAME_BYTES_MAX,
    FRAME_DIVISOR,
    ValueRules,
    count_lookup,
    load_shared,
    mix,
    nokv_load_relaxed,
    nokv_store_relaxed,
    store_shared,
)

cdef extern from "Python.h" nogil:      # These need the GIL, but run no Python code for a bytes object.
    PyObject* try_bytes "PyBytes_FromStringAndSize"(const char* data, Py_ssize_t size)
    char* data_of "PyBytes_AS_STRING"(PyObject* value)
    void add_reference "Py_XINCREF"(PyObject* value)
    void drop_reference "Py_XDECREF"(PyObject* value)
    void clear_error "PyErr_Clear"()

cdef enum:
    OBJECT_OVERHEAD = 64                # the header of a bytes object, and that of its allocation
    SEEN_BYTES_PER_WORD = 4096          # The filter has a word for this much capacity, which is 8 bits for a value of 512 bytes,
    SEEN_WORDS_MAX = 1 << 20            # but at most this many words.
    SEEN_BYTES_MIN = 512                # A smaller value counts as this size, so that the filter never becomes too full.
    ROOM_TO_SPARE = 1024                # more than a frame's header, and than the rounding of a small one

cdef struct CachedValue:
    uint64_t version                    # sequence << 8 | kind, as the table stores it
    size_t key_size
    Slice value

cdef inline ValueRules* rules_of(const CacheData* cache) noexcept nogil:
    return <ValueRules*>(cache + 1)

cdef inline CachedBlock* find_value(CacheData* cache, const DecodedFrames* frames, uint64_t name, Slice key, uint64_t* version,
                                    Slice* value) noexcept nogil:
    """Lend the block that holds a value, and set `version` and `value`. Return NULL if it is not in the cache."""
    cdef Slice contents
    cdef CachedBlock* block = find_decoded(cache, frames, name, &contents)
    if block == NULL:
        return NULL
    cdef const CachedValue* cached = <const CachedValue*>contents.data
    if cached.key_size != key.size or memcmp(cached + 1, key.data, key.size) != 0:      # two keys may have the same hash
        return NULL
    version[0] = cached.version
    value[0] = cached.value
    return block

cdef inline PyObject* shared_value(const CachedBlock* block) noexcept nogil:
    """Lend the bytes object of a borrowed block, which may be NULL. Only a frame, whose `count` is 0, can have one."""
    return load_shared(block.prefix) if block != NULL and block.count == 0 else NULL

cdef inline bytes value_of(const CachedBlock* block, Slice value):
    """Return the value that `find_value` has found."""
    return <bytes>shared_value(block) if shared_value(block) != NULL else value.data[:value.size]

cdef inline bint is_shareable(const CacheData* cache, uint64_t version, size_t size) noexcept nogil:
    """Return True if a value would be kept as a bytes object. One that begins with its expiry is not what a read returns."""
    return size >= rules_of(cache).shared_bytes_min and kind_of(version) == KIND_PUT

cdef inline bint is_read_again(CacheData* cache, const DecodedFrames* frames, uint64_t name, size_t size) noexcept nogil:
    """Note a read of a value that is not in the cache. Return True if it has probably been read lately, and could be cached."""
    cdef ValueRules* rules = rules_of(cache)
    cdef uint64_t words = min(<uint64_t>(cache.capacity // SEEN_BYTES_PER_WORD + 1), <uint64_t>SEEN_WORDS_MAX)
    cdef uint64_t seen_bytes = nokv_load_relaxed(&rules.seen_bytes)
    if size > FRAME_BYTES_MAX or size >= cache.capacity // FRAME_DIVISOR:
        return False
    if rules.seen == NULL or seen_bytes > min(<uint64_t>cache.capacity, words * SEEN_BYTES_PER_WORD):
        if is_reading():
            return True                 # To add the value, the caller repeats its get with the engine lock, and comes here again.
        free(rules.seen)
        rules.seen = <uint64_t*>calloc(words, sizeof(uint64_t))
        rules.seen_bytes = seen_bytes = 0
        if rules.seen == NULL:
            return False

    # A value has three bits of one word. An update that readers lose to each other only delays an admission.
    cdef uint64_t hash = mix(name + mix(<size_t>frames))
    cdef uint64_t* word = rules.seen + ((hash >> 32) * words >> 32)
    cdef uint64_t bits = <uint64_t>1 << (hash >> 26 & 63) | <uint64_t>1 << (hash >> 20 & 63) | <uint64_t>1 << (hash >> 14 & 63)
    cdef uint64_t present = nokv_load_relaxed(word)
    if present & bits == bits:
        return True
    nokv_store_relaxed(word, present | bits)
    nokv_store_relaxed(&rules.seen_bytes, seen_bytes + max(size, <size_t>SEEN_BYTES_MIN))
    return False

cdef inline bint get_admits(CacheData* cache, const DecodedFrames* frames, uint64_t name, size_t size) noexcept nogil:
    """Count a get's miss, and return True if it should add the value."""
    if is_read_again(cache, frames, name, size):
        return admits(cache, size)
    count_lookup(&cache.misses)
    return False

cdef inline bint scan_admits(CacheData* cache, const DecodedFrames* frames, uint64_t name, Slice key, size_t size) noexcept nogil:
    """Count a scan's miss, and return True if it should add the value. A scan takes only free room, so it evicts nothing."""
    count_lookup(&cache.misses)
    # The cache rounds the size of a frame up by at most an eighth.
    cdef size_t charge_max = key.size + size + (key.size + size) // 8 + ROOM_TO_SPARE
    return cache.used + charge_max <= cache.capacity and is_read_again(cache, frames, name, size)

cdef inline void add_value(CacheData* cache, DecodedFrames* frames, uint64_t name, Slice key, uint64_t version, Slice value,
                           PyObject* made) noexcept nogil:
    """Add a value if there is memory for it. `made` is NULL, or a bytes object with the value. No block may be borrowed.

    Only a shareable value may be in a mapped file."""
    cdef PyObject* shared = NULL
    cdef size_t shared_bytes = 0, copied_bytes = value.size
    if is_shareable(cache, version, value.size):
        add_reference(made)
        shared = made if made != NULL else try_bytes(<const char*>value.data, <Py_ssize_t>value.size)
        if shared == NULL:
            clear_error()
            return
        shared_bytes, copied_bytes = value.size + OBJECT_OVERHEAD, 0
        cache_reserve(cache, shared_bytes)

    # A value that is read from the mapped file may have turned into zeros while it was copied (base/guard.h).
    cdef uint8_t* contents = NULL
    if not is_lost(value.data, value.size):
        contents = add_decoded(cache, frames, name, sizeof(CachedValue) + key.size + copied_bytes)
    if contents == NULL:
        cache.used -= shared_bytes
        drop_reference(shared)
        return
    store_shared(cache.newest.prefix, shared)           # the frame that has just been added
    cache.newest.size += shared_bytes
    cdef uint8_t* room = <uint8_t*>memcpy(contents + sizeof(CachedValue), key.data, key.size) + key.size
    value.data = <uint8_t*>data_of(shared) if shared != NULL else <uint8_t*>memcpy(room, value.data, value.size)
    (<CachedValue*>contents)[0] = CachedValue(version, key.size, value)
