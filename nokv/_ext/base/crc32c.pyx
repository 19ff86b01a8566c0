"""CRC-32C for Python callers.

Compiled callers use crc32c.pxd, where `crc32c` is the C function itself. The Python functions are therefore defined
under other names, and get their public names at the end of this file.
"""

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from libc.stdint cimport uint8_t, uint32_t

from nokv._ext.base.guard cimport check_read

cdef extern from "crc32c.h" nogil:
    uint32_t (*nokv_crc32c)(uint32_t crc, const uint8_t* p, size_t n) noexcept nogil
    uint32_t nokv_crc32c_copy(uint32_t crc, uint8_t* out, const uint8_t* p, size_t n) noexcept nogil
    uint32_t nokv_crc32c_portable(uint32_t crc, const uint8_t* p, size_t n) noexcept nogil
    size_t FOLDED_MIN "nokv_crc32c_folded_min"
    size_t MEDIUM_MIN "nokv_crc32c_medium_min"
    size_t WIDE_MIN "nokv_crc32c_wide_min"

crc32c = nokv_crc32c
crc32c_copy = nokv_crc32c_copy

cdef size_t GIL_BYTES = 32768       # for fewer bytes, releasing the GIL costs more than it gains
_KNOBS = {
    "FOLDED_MIN": <size_t>&FOLDED_MIN,
    "MEDIUM_MIN": <size_t>&MEDIUM_MIN,
    "WIDE_MIN": <size_t>&WIDE_MIN,
}


def _checksum(data, uint32_t crc=0):
    """Return the checksum of `data`, continuing from the checksum `crc` of the bytes before it.

    Raise Unreadable if `data` is in a mapped file that the disk cannot read.
    """
    cdef Py_buffer view
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    cdef const uint8_t* p = <const uint8_t*>view.buf
    cdef size_t n = <size_t>view.len
    try:
        if n < GIL_BYTES:
            crc = crc32c(crc, p, n)
        else:
            with nogil:
                crc = crc32c(crc, p, n)
        check_read(p, n)
        return crc
    finally:
        PyBuffer_Release(&view)


def _checksum_portable(data, uint32_t crc=0):
    """Return the same checksum using only tables, as on a CPU without the instruction. Tests use this."""
    cdef Py_buffer view
    PyObject_GetBuffer(data, &view, PyBUF_SIMPLE)
    try:
        return nokv_crc32c_portable(crc, <const uint8_t*>view.buf, <size_t>view.len)
    finally:
        PyBuffer_Release(&view)


globals()["crc32c"] = _checksum
globals()["crc32c_portable"] = _checksum_portable
