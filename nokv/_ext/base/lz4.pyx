"""The LZ4 block format, and with `lz77=True` that of long values, for Python tests and tools. Tables call the C functions."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t

from nokv._ext.base.lz77 cimport lz77_compress, lz77_decompress

from nokv.errors import Corruption


def compress(bytes data not None, Py_ssize_t room, *, bint lz77=False):
    """Compress `data` into at most `room` bytes. Return None if it does not fit or is empty."""
    cdef bytes target = PyBytes_FromStringAndSize(NULL, room)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(target)
    cdef size_t size = lz77_compress(data, len(data), out, room) if lz77 else lz4_compress(data, len(data), out, room)
    return target[:size] if size else None


def decompress(bytes data not None, Py_ssize_t raw_size, *, bint lz77=False):
    """Decompress one block. Raise Corruption unless it yields exactly `raw_size` bytes."""
    cdef bytes target = PyBytes_FromStringAndSize(NULL, raw_size)
    cdef uint8_t* out = <uint8_t*>PyBytes_AS_STRING(target)
    if not (lz77_decompress(data, len(data), out, raw_size) if lz77 else lz4_decompress(data, len(data), out, raw_size)):
        raise Corruption("not a compressed block of the stated size")
    return target
