from libc.stdint cimport int64_t, uint8_t, uint64_t

from nokv._ext.read.view cimport Store

# Return a Scan of the current view. A `sequence` of -1 means the newest sequence once the bounds have been converted.
# `now_ms` is the time at which the scan judges expiry, or 0.
cdef object new_scan(Store core, uint8_t family, int64_t sequence, uint64_t now_ms, start, end, prefix, bint reverse,
                     limit, bint keys, bint values)

# Make a new scan without values leave out the first `size` bytes of each key. Return False if `scan` is another kind of iterator.
cdef bint trim_keys(object scan, size_t size) noexcept

# Return the next items of a Scan or of another iterator, a few hundred at most. Return None at the end.
cdef list next_chunk(object scan)
