"""Converts the usual spellings of JSON numbers, and the eight bytes of an `int` view. kinds.pyx converts all other numbers."""

from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.math cimport ldexp
from libc.stdint cimport int64_t, uint8_t, uint64_t

from nokv._ext.typed.tokens cimport Span

cdef extern from *:
    ctypedef unsigned long long uint128_t "unsigned __int128"
    int leading_zeros "__builtin_clzll"(uint64_t word) noexcept nogil

cdef enum:
    LONG_DIGITS_MAX = 19                # a number of this length fits into 64 bits without a sign
    SHORT_DIGITS_MAX = 18               # and an integer of this length with one
    EXACT_DIGITS_MAX = 15               # and one of this length into a double

cdef inline bytes int_bytes(int64_t number):
    """Return the eight bytes of an integer. Its sign bit is inverted, so that they sort as the numbers do."""
    cdef uint8_t data[8]
    cdef uint64_t bits = <uint64_t>number ^ (1ULL << 63)
    cdef int at
    for at in range(8):
        data[at] = <uint8_t>(bits >> (56 - 8 * at))
    return PyBytes_FromStringAndSize(<char*>data, 8)

cdef inline int64_t int_at(const char* data) noexcept nogil:
    """Return the integer of these eight bytes."""
    cdef uint64_t bits = 0
    cdef int at
    for at in range(8):
        bits = bits << 8 | <uint8_t>data[at]
    return <int64_t>(bits ^ (1ULL << 63))

cdef inline bint parse_integer(Span span, int64_t* number) noexcept nogil:
    """Parse an integer that is not quoted. Return False if it is anything else, or too long."""
    cdef bint is_negative = span.size > 0 and span.start[0] == c"-"
    cdef const char* digits = span.start + is_negative
    cdef Py_ssize_t at, count = span.size - is_negative
    cdef int64_t total = 0
    if not 0 < count <= SHORT_DIGITS_MAX or (digits[0] == c"0" and count > 1):
        return False
    for at in range(count):
        if not c"0" <= digits[at] <= c"9":
            return False
        total = total * 10 + (digits[at] - c"0")
    number[0] = -total if is_negative else total
    return True

cdef inline double rounded_quotient(uint64_t dividend, uint64_t divisor) noexcept nogil:
    """Return the double that is nearest to the quotient of two positive integers.

    The quotient is computed to at least 63 bits, of which the last is set if there is a remainder. The conversion to 53 bits
    therefore rounds as it would with all bits."""
    cdef int shift = leading_zeros(dividend), divisor_shift = leading_zeros(divisor)
    cdef uint128_t wide = <uint128_t>(dividend << shift) << 63
    divisor <<= divisor_shift
    cdef uint64_t quotient = <uint64_t>(wide // divisor)
    return ldexp(<double>(quotient | (<uint128_t>quotient * divisor != wide)), divisor_shift - shift - 63)

cdef inline bint parse_short_number(Span span, double* number) noexcept nogil:
    """Parse a number that has no exponent, and about as many digits as a double needs. Return False for anything else.

    If there are few, they and the power of ten are both exact, so their quotient is rounded correctly (Clinger's fast path)."""
    cdef bint is_negative = span.size > 0 and span.start[0] == c"-"
    cdef const char* digits = span.start + is_negative
    cdef Py_ssize_t at, count = span.size - is_negative, point = 0
    cdef uint64_t total = 0, scale = 1
    if not 0 < count <= LONG_DIGITS_MAX + 1 or (digits[0] == c"0" and count > 1 and digits[1] != c"."):
        return False
    for at in range(count):
        if c"0" <= digits[at] <= c"9":
            total = total * 10 + (digits[at] - c"0")
            scale *= 10 if point else 1
        elif digits[at] == c"." and point == 0 and 0 < at < count - 1:
            point = at
        else:
            return False
    if count <= EXACT_DIGITS_MAX or total == 0:
        number[0] = <double><int64_t>total / <double><int64_t>scale
    else:
        number[0] = rounded_quotient(total, scale)
    if is_negative and (total or point):    # -0 is the integer 0
        number[0] = -number[0]
    return point != 0 or count <= EXACT_DIGITS_MAX
