"""Inline helpers for the integers in the arguments of commands."""

from libc.stdint cimport INT64_MAX, INT64_MIN, int64_t

from nokv._ext.redis.text cimport read_integer

cdef inline int refuse(str message) except -1:
    from nokv._ext.redis.replies import CommandError    # A .pxd file cannot import at its top level.
    raise CommandError(message)

cdef inline int64_t parse_integer(bytes word) except? -1:
    cdef int64_t value = 0
    if not read_integer(word, len(word), &value):
        refuse("ERR value is not an integer or out of range")
    return value

cdef inline int64_t checked_sum(int64_t before, int64_t change) except? -1:
    cdef bint too_high = change > 0 and before > INT64_MAX - change
    cdef bint too_low = change < 0 and before < INT64_MIN - change
    if too_high or too_low:
        refuse("ERR increment or decrement would overflow")
    return before + change

cdef inline void index_range(int64_t* start, int64_t* stop, int64_t size) noexcept:
    """Turn two inclusive indexes, which count from the end if negative, into the bounds of a slice."""
    if start[0] < 0:
        start[0] = max(start[0] + size, 0)
    if stop[0] < 0:
        stop[0] += size
    stop[0] = min(stop[0], size - 1) + 1
    if start[0] >= stop[0]:
        start[0] = stop[0] = 0
