"""The filter, the index and the dictionary of an open table, which are checked when they are first needed.

Any thread may call these functions, and only `preload` needs the GIL. The others never wait for anything that needs the GIL.
"""

from libc.stdint cimport uint8_t, uint64_t

from nokv._ext.base.cursor cimport CURSOR_OK, nokv_load_big_endian
from nokv._ext.sst.block cimport TableData

cdef enum:
    PART_FILTER = 1
    PART_INDEX = 2
    PART_DICTIONARY = 4

cdef extern from *:
    """static inline int nokv_parts(const int* parts) { return __atomic_load_n(parts, __ATOMIC_ACQUIRE); }"""
    int nokv_parts(const int* parts) noexcept nogil

cdef int check_part(TableData* t, int part) noexcept nogil

# Return CURSOR_OK if the part may be used, otherwise CURSOR_CORRUPT (recorded in `t`) or CURSOR_NO_MEMORY.
cdef inline int need(TableData* t, int part) noexcept nogil:
    return CURSOR_OK if nokv_parts(&t.parts) & part else check_part(t, part)

cdef int load_parts(TableData* t, int parts) noexcept nogil

# Load these parts, and release the GIL meanwhile unless they are small and in memory. `need` reports any damage. Return
# CURSOR_OK, or CURSOR_NOT_IN_MEMORY if the thread must not wait (residency.pxd).
cdef inline int preload(TableData* t, int parts) noexcept nogil:
    return load_parts(t, parts) if ~nokv_parts(&t.parts) & parts else CURSOR_OK

cdef void parts_init(TableData* t) noexcept nogil       # once, before any other thread sees the table
cdef void parts_free(TableData* t) noexcept nogil

# Return the first eight bytes of a key, padded with zeros, as a number that sorts like the key.
cdef inline uint64_t head_of(const uint8_t* key, size_t size) noexcept nogil:
    cdef uint64_t head = 0
    cdef size_t i
    if size >= 8:
        return nokv_load_big_endian(key)
    for i in range(8):
        head = (head << 8) | (key[i] if i < size else 0)
    return head
