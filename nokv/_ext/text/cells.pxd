"""Inline helpers for the bytes of a cell, and for the buffer that receives its text."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy

from nokv._ext.base.buffer cimport Buffer, reserve


cdef inline const uint8_t* data_of(bytes cell) noexcept:
    return <const uint8_t*>PyBytes_AS_STRING(cell)


cdef inline bytes bytes_between(const uint8_t* start, const uint8_t* end):
    return PyBytes_FromStringAndSize(<const char*>start, end - start)


cdef inline bint is_utf8(bytes cell) except -1:
    cdef const uint8_t* data = data_of(cell)
    cdef Py_ssize_t size = len(cell), at = 0
    cdef uint64_t word, seen = 0
    while size - at >= 8:
        memcpy(&word, data + at, 8)
        seen |= word
        at += 8
    while at < size:
        seen |= data[at]
        at += 1
    if not seen & 0x8080808080808080ULL:    # It is ASCII.
        return True
    try:
        cell.decode("utf-8")
    except UnicodeDecodeError:
        return False
    return True


cdef inline uint8_t* room_for(Buffer* out, size_t size) except NULL:
    """Return the place for up to `size` further bytes. The caller adds those that it has written to `out.size`."""
    if not reserve(out, size + 1):          # The extra byte makes an empty buffer allocate too.
        raise MemoryError
    return out.data + out.size


cdef inline int add_data(Buffer* out, const uint8_t* data, size_t size) except -1:
    memcpy(room_for(out, size), data, size)
    out.size += size
    return 0


cdef inline int add_bytes(Buffer* out, bytes text) except -1:
    return add_data(out, data_of(text), len(text))


cdef inline int add_byte(Buffer* out, uint8_t byte) except -1:
    room_for(out, 1)[0] = byte
    out.size += 1
    return 0
