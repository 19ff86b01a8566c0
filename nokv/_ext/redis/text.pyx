"""Numbers and glob patterns, read as Redis reads them."""

from libc.errno cimport ERANGE, errno
from libc.math cimport isinf, isnan
from libc.stdint cimport int64_t, uint8_t
from libc.stdio cimport snprintf
from libc.stdlib cimport strtod, strtold

cdef enum:
    FLOAT_BYTES_MAX = 5120              # Redis's limit for the text of a long double


def to_integer(bytes text not None):
    """Return the 64-bit integer in `text`, or None."""
    cdef int64_t value = 0
    return value if read_integer(text, len(text), &value) else None


cdef inline bint is_blank(bytes text) except -1:
    """Return True if the text is empty or begins with white space, which `strtod` would skip."""
    return not text or text[0] in b" \t\n\v\f\r"


def to_float(bytes text not None, bint strict=True):
    """Return the double in `text`, or None. Only without `strict` may the text be empty, begin with a space or overflow."""
    global errno
    cdef char* end
    errno = 0
    cdef double value = strtod(text, &end)
    cdef bint overflows = errno == ERANGE and (isinf(value) or value == 0)
    if isnan(value) or end - <char*>text != len(text):
        return None
    return None if strict and (overflows or is_blank(text)) else value


cdef bint read_long_double(bytes text, long double* value) except -1:
    """Parse a long double. Return False unless the whole text is a number within its range."""
    global errno
    cdef char* end
    if len(text) >= FLOAT_BYTES_MAX or is_blank(text):
        return False
    errno = 0
    value[0] = strtold(text, &end)
    if errno == ERANGE and (isinf(value[0]) or value[0] == 0):
        return False
    return end - <char*>text == len(text) and not isnan(value[0])


def add_floats(bytes left not None, bytes right not None):
    """Return the sum as text, computed as a long double. Return None for an invalid number, and b"" if it is not finite."""
    cdef long double a = 0, b = 0
    cdef char[FLOAT_BYTES_MAX] digits
    if not read_long_double(left, &a) or not read_long_double(right, &b):
        return None
    a += b
    if isnan(a) or isinf(a):
        return b""
    snprintf(digits, FLOAT_BYTES_MAX, "%.17Lf", a)
    text = (<bytes>digits).rstrip(b"0").rstrip(b".")
    return b"0" if text == b"-0" else text


cdef size_t match_one(const uint8_t* pattern, size_t size, size_t at, uint8_t byte) noexcept nogil:
    """If the pattern's element at `at` matches `byte`, return the position of the next element. Otherwise return 0."""
    cdef bint negated, found = False
    if pattern[at] == c'?':
        return at + 1
    if pattern[at] != c'[':
        if pattern[at] == c'\\' and at + 1 < size:
            at += 1
        return at + 1 if pattern[at] == byte else 0

    # This is a set in brackets. As in Redis, a range may be reversed, and the closing bracket may be missing.
    at += 1
    negated = at < size and pattern[at] == c'^'
    at += negated
    while at < size and pattern[at] != c']':
        if pattern[at] == c'\\' and at + 1 < size:
            found |= pattern[at + 1] == byte
            at += 2
        elif at + 2 < size and pattern[at + 1] == c'-':
            found |= min(pattern[at], pattern[at + 2]) <= byte <= max(pattern[at], pattern[at + 2])
            at += 3
        else:
            found |= pattern[at] == byte
            at += 1
    return min(at + 1, size) if found != negated else 0


def matches(bytes glob not None, bytes name not None):
    """Return True if `name` matches the glob. Only the last `*` is retried, so the time is at most quadratic."""
    cdef const uint8_t* pattern = glob
    cdef const uint8_t* text = name
    # `at` and `taken` are the positions in the pattern and in the name. `star` is the position after the last `*`, or
    # 0, and `star_taken` is where the bytes that it matches end.
    cdef size_t size = len(glob), length = len(name), at = 0, taken = 0, star = 0, star_taken = 0
    while taken < length:
        if at < size and pattern[at] == c'*':
            at += 1
            star, star_taken = at, taken
            continue
        at = match_one(pattern, size, at, text[taken]) if at < size else 0
        if at:
            taken += 1
        elif star:                      # Let that star match one more byte, and try the rest of the pattern again.
            star_taken += 1
            at, taken = star, star_taken
        else:
            return False
    while at < size and pattern[at] == c'*':
        at += 1
    return at == size
