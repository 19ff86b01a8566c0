"""Inline helpers for building and reading rows."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcpy, strlen, strncasecmp
from posix.time cimport CLOCK_MONOTONIC, clock_gettime, timespec

cdef inline uint64_t load_number(const char* data, int size) noexcept nogil:
    """Return the big-endian number in `size` bytes."""
    cdef uint64_t value = 0
    cdef int at
    for at in range(size):
        value = value << 8 | <uint8_t>data[at]
    return value

cdef inline void store_number(char* data, uint64_t value, int size) noexcept nogil:
    """Write the low `size` bytes of a number in big-endian order."""
    cdef int at
    for at in range(size):
        data[size - 1 - at] = <char>(value >> (8 * at))

cdef inline bytes joined(bytes first, const char* middle, Py_ssize_t size, bytes last):
    """Return `first`, then `size` bytes at `middle`, then `last`."""
    cdef Py_ssize_t before = len(first), behind = len(last)
    cdef bytes result = PyBytes_FromStringAndSize(NULL, before + size + behind)
    cdef char* out = PyBytes_AS_STRING(result)
    memcpy(out, PyBytes_AS_STRING(first), before)
    memcpy(out + before, middle, size)
    memcpy(out + before + size, PyBytes_AS_STRING(last), behind)
    return result

cdef inline bytes part(bytes data, Py_ssize_t start, Py_ssize_t stop):
    """Return `data[start:stop]` for bounds that are not negative. Cython would build a slice object for that."""
    stop = min(stop, len(data))
    return PyBytes_FromStringAndSize(PyBytes_AS_STRING(data) + start, stop - start) if start < stop else b""

cdef inline bytes after(bytes data, Py_ssize_t start):
    return part(data, start, len(data))

cdef inline int write_decimal(char* out, uint64_t number) noexcept nogil:
    """Write the digits of `number`, of which there are at most 20, and return how many."""
    cdef uint64_t rest = number
    cdef int at, size = 1
    while rest >= 10:
        rest //= 10
        size += 1
    for at in range(size):
        out[size - 1 - at] = c'0' + number % 10
        number //= 10
    return size

cdef inline bytes numbered(bytes first, uint64_t number, bytes last):
    """Return `first`, then `number` as a big-endian u64, then `last`."""
    cdef char[8] digits
    store_number(digits, number, 8)
    return joined(first, digits, 8, last)

cdef inline bint is_word(bytes word, const char* lower) except -1:
    """Return True if `word` equals the lower-case text, ignoring case."""
    cdef size_t size = strlen(lower)
    return <size_t>len(word) == size and strncasecmp(PyBytes_AS_STRING(word), lower, size) == 0

cdef inline int64_t monotonic_ns() noexcept nogil:
    cdef timespec now
    clock_gettime(CLOCK_MONOTONIC, &now)
    return <int64_t>now.tv_sec * 1000000000 + now.tv_nsec
