"""Checks and loads the filter, the index and the dictionary of a table (docs/internals/formats/sst.md).

Opening a table checks only its footer and properties, and that the other parts are inside the file. Their contents are checked
here, once, on first use, so that opening a directory is fast however large its tables are. A part that was found damaged returns
CURSOR_CORRUPT on every later use.

Each part is copied, and the copy is checked and used. The kernel reads a mapped page from the disk again after every eviction,
so a check of the mapping would say nothing about later reads.
"""

from cpython.pystate cimport PyThreadState
from libc.stdint cimport UINT32_MAX, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy
from posix.stdlib cimport posix_memalign

from nokv._ext.sst.block cimport (
    BLOCK_SIZE_AT,
    BLOCK_TRAILER_SIZE,
    CODEC_NONE,
    IndexEntry,
    TableData,
    checksum_holds,
    damage,
    pthread_mutex_t,
)
from nokv._ext.sst.blockcache cimport Home
from nokv._ext.base.codec cimport Reader, get_fixed32, left, read_bytes, read_varint, reader
from nokv._ext.base.cursor cimport CURSOR_CORRUPT, CURSOR_NO_MEMORY, CURSOR_OK, Slice, TRAILER_SIZE, compare_internal
from nokv._ext.base.filter cimport LINE
from nokv._ext.base.symbols cimport Symbols
from nokv._ext.sst.dictionary cimport load_symbols, loaded_symbols
from nokv._ext.sst.residency cimport CURSOR_NOT_IN_MEMORY, is_known, may_wait, read_clock
from nokv._ext.sst.zstd cimport zstd_dictionary_free, zstd_dictionary_new

cdef extern from "Python.h" nogil:
    PyThreadState* PyEval_SaveThread() noexcept
    void PyEval_RestoreThread(PyThreadState* state) noexcept

cdef extern from *:
    """static inline void nokv_set_parts(int* parts, int value) { __atomic_store_n(parts, value, __ATOMIC_RELEASE); }"""
    void nokv_set_parts(int* parts, int value) noexcept nogil

cdef extern from "<pthread.h>" nogil:
    int pthread_mutex_init(pthread_mutex_t* mutex, void* attributes)
    int pthread_mutex_lock(pthread_mutex_t* mutex)
    int pthread_mutex_unlock(pthread_mutex_t* mutex)
    int pthread_mutex_destroy(pthread_mutex_t* mutex)

cdef uint64_t QUICK_BYTES_MAX = 2 << 20     # loading a part of this size takes about a millisecond
_KNOBS = {"QUICK_BYTES_MAX": <size_t>&QUICK_BYTES_MAX}


cdef void parts_init(TableData* t) noexcept nogil:
    pthread_mutex_init(&t.checking, NULL)


cdef void parts_free(TableData* t) noexcept nogil:
    free_part(t, PART_FILTER)
    free_part(t, PART_INDEX)
    free_part(t, PART_DICTIONARY)
    pthread_mutex_destroy(&t.checking)


cdef int check_part(TableData* t, int part) noexcept nogil:
    """Load a part into a copy of `t`, and move it over unless another thread was faster.

    Loading may wait for the disk, so it holds no lock. Otherwise the child of a fork could find that lock taken forever."""
    cdef TableData loaded
    cdef int status
    pthread_mutex_lock(&t.checking)
    loaded = t[0]
    pthread_mutex_unlock(&t.checking)
    if (loaded.parts | loaded.bad_parts) & part:
        return CURSOR_OK if loaded.parts & part else CURSOR_CORRUPT
    loaded.error_offset = -1
    if part == PART_FILTER:
        status = check_filter(&loaded)
    elif part == PART_INDEX:
        status = check_index(&loaded)
    else:
        status = check_dictionary(&loaded)

    # Publish the outcome. A lack of memory is not remembered, so the next use tries again.
    pthread_mutex_lock(&t.checking)
    if status == CURSOR_CORRUPT:
        damage(t, loaded.error_offset, loaded.error_reason)
        t.bad_parts |= part
    elif status == CURSOR_OK and not t.parts & part:
        move_part(t, &loaded, part)
        # Readers test this bit without the lock, so the release store comes after the part is in place.
        nokv_set_parts(&t.parts, t.parts | part)
    elif status == CURSOR_OK:
        free_part(&loaded, part)
    pthread_mutex_unlock(&t.checking)
    return status


cdef void move_part(TableData* t, const TableData* loaded, int part) noexcept nogil:
    """Copy the fields of one part from `loaded` to `t`, which takes over their memory."""
    if part == PART_FILTER:
        t.filter, t.filter_copy = loaded.filter, loaded.filter_copy
    elif part == PART_INDEX:
        t.index, t.index_copy, t.heads, t.homes = loaded.index, loaded.index_copy, loaded.heads, loaded.homes
        t.common, t.common_bytes = loaded.common, loaded.common_bytes
    else:
        t.symbols, t.zstd_dictionary = loaded.symbols, loaded.zstd_dictionary


cdef void free_part(TableData* t, int part) noexcept nogil:
    if part == PART_FILTER:
        free(t.filter_copy)
    elif part == PART_INDEX:
        free_index(t)
    else:
        zstd_dictionary_free(t.zstd_dictionary)


cdef inline bint is_quick(const TableData* t, uint64_t offset, uint64_t size) noexcept nogil:
    """Return True if a block is absent, or is small and in memory."""
    return size == 0 or (size <= QUICK_BYTES_MAX and is_known(t, offset, size + BLOCK_TRAILER_SIZE))


cdef bint loads_quickly(const TableData* t, int parts) noexcept nogil:
    """Return True if these parts load faster than a busy thread would give the GIL back."""
    read_clock()
    if parts & PART_FILTER and not is_quick(t, t.filter_offset, t.filter_size):
        return False
    if parts & PART_INDEX and not is_quick(t, t.index_offset, t.index_size):
        return False
    return not parts & PART_DICTIONARY or is_quick(t, t.dictionary_offset, t.dictionary_size)


cdef int load_parts(TableData* t, int parts) noexcept nogil:
    if t.mapped and not may_wait():
        return CURSOR_NOT_IN_MEMORY
    cdef PyThreadState* thread = PyEval_SaveThread() if t.mapped and not loads_quickly(t, parts) else NULL
    cdef int part = PART_FILTER
    while part <= parts:                # each part is one bit
        if parts & part:
            need(t, part)
        part <<= 1
    if thread != NULL:
        PyEval_RestoreThread(thread)
    return CURSOR_OK


cdef int copy_block(TableData* t, uint64_t offset, uint64_t size, void** copy, const uint8_t** payload,
                    const char* reason) noexcept nogil:
    """Copy an uncompressed block and check the copy, which the caller frees. The bytes keep their place in a cache line."""
    if posix_memalign(copy, LINE, offset % LINE + size + BLOCK_TRAILER_SIZE) != 0:
        copy[0] = NULL
        return CURSOR_NO_MEMORY
    payload[0] = <const uint8_t*>memcpy(<uint8_t*>copy[0] + offset % LINE, t.base + offset, size + BLOCK_TRAILER_SIZE)
    if checksum_holds(payload[0], size) and payload[0][size] == CODEC_NONE and get_fixed32(payload[0] + size + BLOCK_SIZE_AT) == size:
        return CURSOR_OK
    free(copy[0])
    copy[0] = NULL
    return damage(t, offset, reason)


cdef int check_filter(TableData* t) noexcept nogil:
    """Load the filter. Like the other two `check_` functions, this works on a private copy of the table, and returns a
    CursorStatus."""
    cdef const uint8_t* payload = NULL
    cdef int status = copy_block(t, t.filter_offset, t.filter_size, &t.filter_copy, &payload,
                                 "the checksum, codec or size of the filter block does not match")
    if status == CURSOR_OK:
        # The lines end the payload, after its padding.
        t.filter = payload + t.filter_size - LINE * t.filter_lines
    return status


cdef int check_dictionary(TableData* t) noexcept nogil:
    """Load the table's dictionary, unless another table has already loaded the same one."""
    cdef Symbols** shared = <Symbols**>t.shared_symbols
    cdef void* copy = NULL
    cdef const uint8_t* payload = NULL
    cdef int status = CURSOR_OK
    if t.dictionary_size == 0:
        return CURSOR_OK
    if t.has_zstd or loaded_symbols(shared) == NULL:
        status = copy_block(t, t.dictionary_offset, t.dictionary_size, &copy, &payload,
                            "the checksum, codec or size of the dictionary block does not match")
        if status != CURSOR_OK:
            return status
        if t.has_zstd:
            t.zstd_dictionary = zstd_dictionary_new(payload, t.dictionary_size)
            status = CURSOR_CORRUPT if t.zstd_dictionary == NULL else CURSOR_OK
        else:
            status = load_symbols(shared, payload, t.dictionary_size)
        free(copy)
        if status == CURSOR_CORRUPT:
            return damage(t, t.dictionary_offset, "the dictionary block is malformed")
    t.symbols = NULL if t.has_zstd else loaded_symbols(shared)
    return status


cdef int check_index(TableData* t) noexcept nogil:
    cdef const uint8_t* payload = NULL
    cdef int status = copy_block(t, t.index_offset, t.index_size, &t.index_copy, &payload,
                                 "the checksum, codec or size of the index block does not match")
    if status == CURSOR_OK:
        status = read_index(t, payload)
        if status != CURSOR_OK:
            free_index(t)
    return status


cdef void free_index(TableData* t) noexcept nogil:
    """Free the index. The cache must hold no block of the table."""
    free(t.index)
    free(t.heads)
    free(t.index_copy)
    free(t.homes)
    t.index = NULL
    t.heads = NULL
    t.index_copy = NULL
    t.homes = NULL


cdef int read_index(TableData* t, const uint8_t* payload) noexcept nogil:
    """Parse the index, and check that its keys rise and that its blocks cover the data exactly. Return a CursorStatus."""
    cdef Reader r = reader(payload, t.index_size)
    cdef uint64_t offset = 0, stored = 0
    cdef uint32_t i
    cdef IndexEntry* entry
    t.index = <IndexEntry*>malloc(t.blocks * sizeof(IndexEntry))
    t.heads = <uint64_t*>malloc(t.blocks * sizeof(uint64_t))
    if t.index == NULL or t.heads == NULL:
        return CURSOR_NO_MEMORY
    if not t.has_records:
        t.homes = <Home*>calloc(t.blocks, sizeof(Home))
        if t.homes == NULL:
            return CURSOR_NO_MEMORY
    for i in range(t.blocks):
        entry = &t.index[i]
        if not read_bytes(&r, &entry.key.data, &entry.key.size) or not read_varint(&r, &stored):
            return damage(t, t.index_offset, "an index entry is cut off")
        if entry.key.size <= TRAILER_SIZE:
            return damage(t, t.index_offset, "an index key is too short")
        if i and compare_internal(t.index[i - 1].key, entry.key) >= 0:
            return damage(t, t.index_offset, "the index keys are not in order")
        if stored > t.data_end - offset or t.data_end - offset - stored < BLOCK_TRAILER_SIZE or stored > <uint64_t>UINT32_MAX:
            return damage(t, t.index_offset, "the index describes blocks outside the data")
        entry.offset = offset
        entry.stored_size = <uint32_t>stored
        offset += stored + BLOCK_TRAILER_SIZE
    if left(&r) or offset != t.data_end:
        return damage(t, t.index_offset, "the index does not cover the data")
    read_heads(t)
    return CURSOR_OK


cdef void read_heads(TableData* t) noexcept nogil:
    """Compute the heads of the index keys, which `find_block` searches instead of the keys themselves (tablecursor.pyx)."""
    cdef Slice first = t.index[0].key
    cdef Slice last = t.index[t.blocks - 1].key
    cdef size_t most = min(first.size, last.size) - TRAILER_SIZE
    cdef size_t size, common = 0
    cdef uint32_t i
    while common < most and first.data[common] == last.data[common]:
        common += 1                     # the keys are sorted, so all share the common prefix of the first and the last
    t.common = common
    t.common_bytes = first.data
    for i in range(t.blocks):
        size = t.index[i].key.size - TRAILER_SIZE
        t.heads[i] = head_of(t.index[i].key.data + common, size - common)
