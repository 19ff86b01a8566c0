"""Finds the ends of JSON values, without making objects.

Each function takes the position `p` and the `end` of the data. It returns the position after what it has passed, or NULL if the
data ends too early. They check only as much of the grammar as they need to stay inside the data. kinds.pyx checks the rest.
"""

from libc.stdint cimport uint64_t
from libc.string cimport memchr, memcpy

cdef extern from *:
    """
    #if __BYTE_ORDER__ == __ORDER_BIG_ENDIAN__
    #define nokv_first_byte_lowest(word) __builtin_bswap64(word)
    #else
    #define nokv_first_byte_lowest(word) (word)
    #endif
    """
    uint64_t first_byte_lowest "nokv_first_byte_lowest"(uint64_t word) noexcept nogil
    int lowest_bit "__builtin_ctzll"(uint64_t word) noexcept nogil

cdef struct Span:
    const char* start                   # NULL if there is no such value
    Py_ssize_t size

cdef inline Span span_between(const char* start, const char* end) noexcept nogil:
    cdef Span span
    span.start, span.size = start, end - start
    return span

cdef inline bint is_null(Span span) noexcept nogil:
    return span.size == 4 and span.start[0] == c"n" and span.start[1] == c"u" and span.start[2] == c"l" and span.start[3] == c"l"

cdef inline bint is_space(char byte) noexcept nogil:
    return byte == c" " or byte == c"\n" or byte == c"\r" or byte == c"\t"

cdef inline const char* skip_space(const char* p, const char* end) noexcept nogil:
    while p < end and <unsigned char>p[0] <= c" " and is_space(p[0]):
        p += 1
    return p

cdef inline uint64_t word_at(const char* p) noexcept nogil:
    cdef uint64_t word
    memcpy(&word, p, 8)
    return first_byte_lowest(word)

cdef inline uint64_t bytes_below(uint64_t word, unsigned char limit) noexcept nogil:
    """Return 0 if none of the eight bytes is below `limit`, which is at most 128. Otherwise the lowest bit is in the first such."""
    return (word - 0x0101010101010101ULL * limit) & ~word & 0x8080808080808080ULL

cdef inline uint64_t quotes_or_backslashes(uint64_t word) noexcept nogil:
    return bytes_below(word ^ 0x2222222222222222ULL, 1) | bytes_below(word ^ 0x5C5C5C5C5C5C5C5CULL, 1)

cdef inline const char* skip_printable(const char* p, const char* end) noexcept nogil:
    """Pass the bytes of a string up to the next quote, backslash, control character or byte that is not ASCII, or up to `end`."""
    cdef uint64_t word, found
    while end - p >= 8:
        word = word_at(p)
        found = quotes_or_backslashes(word) | bytes_below(word, 0x20) | (word & 0x8080808080808080ULL)
        if found:
            return p + (lowest_bit(found) >> 3)
        p += 8
    while p < end and p[0] != c'"' and p[0] != c"\\" and 0x20 <= <unsigned char>p[0] < 0x80:
        p += 1
    return p

cdef inline const char* next_quote(const char* p, const char* end) noexcept nogil:
    """Return the position of the next quote, or NULL. Most strings end before a call of `memchr` would pay."""
    cdef uint64_t found
    for _ in range(2):
        if end - p < 8:
            break
        found = bytes_below(word_at(p) ^ 0x2222222222222222ULL, 1)
        if found:
            return p + (lowest_bit(found) >> 3)
        p += 8
    return <const char*>memchr(p, c'"', end - p)

cdef inline const char* skip_string(const char* p, const char* end) noexcept nogil:
    """Pass a string, whose opening quote is at `p`. It ends at the first quote that follows an even number of backslashes."""
    cdef const char* before
    while (p := next_quote(p + 1, end)) != NULL:
        before = p - 1
        while before[0] == c"\\":       # The previous quote stops this.
            before -= 1
        if (p - before) & 1:
            return p + 1
    return NULL

cdef inline const char* skip_value(const char* p, const char* end) noexcept nogil:
    """Pass one value, which has at least one byte."""
    cdef Py_ssize_t depth = 0
    cdef const char* start = p
    if p == end:
        return NULL
    if p[0] == c'"':
        return skip_string(p, end)
    if p[0] != c"{" and p[0] != c"[":
        while p < end and p[0] != c"," and p[0] != c"}" and p[0] != c"]" and <unsigned char>p[0] > c" ":
            p += 1
        return p if p > start else NULL
    while p != NULL and p < end:
        if p[0] == c'"':
            p = skip_string(p, end)
            continue
        if p[0] == c"{" or p[0] == c"[":
            depth += 1
        elif p[0] == c"}" or p[0] == c"]":
            depth -= 1
            if depth == 0:
                return p + 1
        p += 1
    return NULL

cdef struct Members:                    # a position inside an object or an array
    const char* p                       # at the next value, which the caller passes; after the last, behind the closing bracket
    const char* end
    char closing
    bint has_begun
    Span name                           # in an object, the name of the next value, with its quotes

cdef inline bint open_members(Members* members, const char* p, const char* end, char opening) noexcept nogil:
    """Enter the object or the array at `p`. Return False if it does not begin with the bracket `opening`."""
    if p == end or p[0] != opening:
        return False
    members.p, members.end, members.has_begun = p + 1, end, False
    members.closing = c"}" if opening == c"{" else c"]"
    return True

cdef inline int next_member(Members* members) noexcept nogil:
    """Move to the next value and return 1. Return 0 after the last one, and -1 if the data is malformed."""
    cdef const char* end = members.end
    cdef const char* name
    if members.p == NULL:
        return -1
    cdef const char* p = skip_space(members.p, end)
    if p == end:
        return -1
    if p[0] == members.closing:
        members.p = p + 1
        return 0
    if members.has_begun:
        if p[0] != c",":
            return -1
        p = skip_space(p + 1, end)
    members.has_begun = True
    if members.closing == c"}":
        if p == end or p[0] != c'"':
            return -1
        name, p = p, skip_string(p, end)
        if p == NULL:
            return -1
        members.name = span_between(name, p)
        p = skip_space(p, end)
        if p == end or p[0] != c":":
            return -1
        p = skip_space(p + 1, end)
    members.p = p
    return 1 if p < end else -1
