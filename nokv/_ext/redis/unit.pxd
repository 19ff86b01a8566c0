cimport cython
from libc.stdint cimport int64_t

@cython.final
cdef class UnitOfWork:
    cdef readonly object source
    cdef object source_get
    cdef object source_scan
    cdef object source_prefetch         # None unless the source is remote
    cdef readonly dict writes           # the latest value of each written row; None is a deletion
    cdef list undo                      # key, previous write, key, previous write, ...
    cdef list ordered                   # the keys in undo[:ordered_until], sorted
    cdef Py_ssize_t ordered_until
    cdef dict empty_ranges
    cdef readonly bint has_oversized    # a written row may need the stored form of an oversized one
    cdef readonly int64_t now_us, now_ms
    cdef int64_t began_ns
    cdef public int64_t moved_bytes     # the bytes that were read and written, which count against a limit
    cdef int64_t loop_ns_max            # for the running command; negative if it has no limit
    cdef Py_ssize_t unchecked_rows      # the rows since the last look at the clock
    cdef readonly list missed_rows      # the rows that were not in memory, for a thread to load
    cdef readonly tuple missed_scan     # the same for a scan: (start, end, reverse, limit)
    cdef void set_time(self, int64_t now_us, int64_t began_ns) noexcept
    cdef int clear(self) except -1
    cpdef bytes get(self, bytes key)
    cdef bytes stored_value(self, bytes key)
    cpdef list get_many(self, keys)
    cpdef list scan(self, bytes start, bytes end, bint reverse=*, limit=*)
    cdef list scan_names(self, bytes start, bytes end, bint reverse, limit, Py_ssize_t skip)
    cdef list stored_names(self, scan, Py_ssize_t skip)
    cdef list scan_values(self, bytes start, bytes end)
    cdef bint scans_directly(self, bytes start, bytes end) except -1
    cpdef int put(self, bytes key, bytes value) except -1
    cdef int count_rows(self, Py_ssize_t count) except -1
    cpdef int count_bytes(self, int64_t size) except -1
    cpdef Py_ssize_t savepoint(self) except -1
    cpdef int roll_back(self, Py_ssize_t savepoint) except -1
    cdef bytes decoded(self, bytes stored)
    cdef list written_keys(self, bytes start, bytes end, bint reverse, Py_ssize_t limit)
