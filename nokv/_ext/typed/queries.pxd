"""The reading of an index, for the compiled scan of a directory. queries.pyx documents these classes."""

cimport cython

from nokv._ext.typed.entries cimport IndexPlan

cdef enum Rows:
    KEYS                                # the key of each record
    ENTRIES
    PAIRS                               # (key, record)
    WHOLE_ROWS                          # (key, record, entry)

@cython.final
cdef class IndexQuery:
    cdef readonly IndexPlan plan
    cdef readonly bytes first, last
    cdef readonly bint reverse
    cdef readonly object limit
    cdef Rows rows

@cython.final
cdef class IndexRange:
    cdef readonly IndexPlan plan
    cdef readonly IndexQuery query
    cdef readonly bytes low, high
    cdef readonly object limit
    cdef readonly bint needs_records, is_one_claim
    cdef readonly Py_ssize_t left
    cpdef list entries(self, list page)
    cpdef list limited(self, list entries)
    cpdef list keys(self, list entries)
    cpdef list rows(self, list entries, list keys, list records)
