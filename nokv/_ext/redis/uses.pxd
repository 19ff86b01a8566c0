"""The table of the uses of Redis keys. uses.pyx explains it."""

cimport cython
from libc.stdint cimport int64_t, uint64_t

@cython.final
cdef class UseTable:                    # when and how often keys were used, for choosing which to evict
    cdef uint64_t* slots                # each has a time and a count; a key's hash (`digest`) selects two
    cdef uint64_t mask, random          # the number of slots minus 1, and the state of a random generator
    cdef uint64_t last_use(self, uint64_t digest) noexcept
    cdef int touch(self, bytes head_row, int64_t now_ms) except -1
    cdef int note_creation(self, bytes head_row, int64_t now_ms) except -1
