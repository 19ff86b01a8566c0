"""Decides which versions go into new tables. The loop that fills a table (tablebuilder.pyx) asks once for each entry."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from nokv._ext.base.buffer cimport Buffer
from nokv._ext.base.cursor cimport Slice
from nokv._ext.base.ranges cimport Ranges

cdef enum:
    LEAVE_OUT = 0                       # the results of `keep`
    KEEP = 1
    KEEP_AS_DELETE = 2

cdef class VersionFilter:
    cdef uint64_t* snapshots            # `count` distinct sequences in rising order
    cdef int count
    cdef bint is_export                 # entries that are newer than `snapshots[0]` are ignored
    cdef bint has_older_data_below      # the new tables may lie above older versions, which their deletes must hide
    cdef bint writes_only_deletes       # each value that is kept is written as a delete
    cdef bint zeroes_sequences          # entries are stored with sequence 0
    cdef bint is_settled                # the class's docstring explains this and `newest`
    cdef uint64_t newest
    cdef uint64_t now_ms
    cdef Ranges ranges
    cdef uint32_t fragment              # the first fragment of `ranges` that ends above the previous key
    cdef Buffer last                    # the user key of the previous entry
    cdef bint has_last
    cdef uint64_t last_sequence
    cdef readonly uint64_t dropped      # entries that were left out
    cdef readonly uint64_t expired      # values that had expired; some are written as deletes
    cdef readonly uint64_t read_bytes   # of keys and values
    cdef public uint64_t read_bytes_max # once `read_bytes` reaches this, the table ends at the next key
    cdef public bint stopped            # set by another thread to end the table at the next key
    cdef int stripe(self, uint64_t sequence) noexcept nogil
    cdef bint is_range_deleted(self, const uint8_t* prefix, size_t size, uint64_t sequence, int kind) noexcept nogil
    cdef int keep(self, const uint8_t* prefix, size_t size, uint64_t sequence, int kind, Slice value) noexcept nogil
