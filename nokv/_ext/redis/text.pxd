from libc.stdint cimport INT64_MAX, int64_t, uint8_t, uint64_t

cdef inline bint read_integer(const uint8_t* text, size_t size, int64_t* value) noexcept nogil:
    """Parse an integer. Return False unless the text is a 64-bit integer in its shortest form."""
    cdef bint negative = size > 0 and text[0] == c'-'
    cdef uint64_t total = 0
    cdef size_t at = negative
    # At most 19 digits cannot overflow `total`. A leading zero is allowed only in "0" itself.
    if size == at or size - at > 19 or (text[at] == c'0' and size > 1):
        return False
    while at < size:
        if not c'0' <= text[at] <= c'9':
            return False
        total = total * 10 + (text[at] - c'0')
        at += 1
    if total > <uint64_t>INT64_MAX + negative:  # the negative range is longer by one
        return False
    value[0] = <int64_t>(0 - total if negative else total)
    return True
