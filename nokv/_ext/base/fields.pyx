"""Reads the fields of a record, which are varints and length-prefixed bytes, with one bounds check each.

The caller knows what the fields mean. This is for data that is decoded once per file or edit
(nokv/engine/manifest/edit.py). Loops over keys use codec.pxd directly.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint64_t

from nokv._ext.base.codec cimport VARINT_SIZE_MAX, Reader, left, read_varint, reader, take

from nokv.errors import Corruption


cdef class FieldReader:
    """Reads `data[start:end]` from front to back.

    A field that does not fit raises Corruption, which names `offset` in the file `path`.
    """

    cdef bytes data
    cdef str path
    cdef object offset
    cdef Reader r

    def __cinit__(self, bytes data not None, str path not None, offset, Py_ssize_t start=0, end=None):
        cdef Py_ssize_t size = PyBytes_GET_SIZE(data)
        cdef Py_ssize_t stop = size if end is None else end
        if not 0 <= start <= stop <= size:
            raise ValueError("a range outside the data")
        self.data = data
        self.path = path
        self.offset = offset
        self.r = reader(<const uint8_t*>PyBytes_AS_STRING(data) + start, <size_t>(stop - start))

    def damaged(self, str reason not None):
        """Return the Corruption to raise for this record."""
        return Corruption(reason, path=self.path, offset=self.offset)

    def left(self):
        return left(&self.r)

    cdef uint64_t number(self) except? 0:
        cdef uint64_t value = 0
        cdef size_t i
        if read_varint(&self.r, &value):
            return value
        # Say why it failed. A varint that ends, or that has its maximum size, is too large. Any other is cut off.
        for i in range(min(left(&self.r), <size_t>VARINT_SIZE_MAX)):
            if self.r.pos[i] < 128:
                raise self.damaged("a number does not fit 64 bits")
        if left(&self.r) >= VARINT_SIZE_MAX:
            raise self.damaged("a number does not fit 64 bits")
        raise self.damaged("a field runs past the end of its record")

    def varint(self):
        return self.number()

    def varints(self, Py_ssize_t count):
        """Read `count` varints and return them as a list."""
        cdef list numbers = []
        cdef Py_ssize_t _
        for _ in range(count):
            numbers.append(self.number())
        return numbers

    def take(self, uint64_t size):
        cdef const uint8_t* start = take(&self.r, size)
        if start == NULL:
            raise self.damaged("a field runs past the end of its record")
        return (<const char*>start)[:size] if size else b""

    def counted(self):
        """Read a varint length, and return that many bytes."""
        return self.take(self.number())

    def inner(self):
        """Read a varint length, and return a FieldReader for that many bytes."""
        cdef uint64_t size = self.number()
        cdef const uint8_t* start = take(&self.r, size)
        cdef Py_ssize_t position
        if start == NULL:
            raise self.damaged("a field runs past the end of its record")
        position = start - <const uint8_t*>PyBytes_AS_STRING(self.data)
        return FieldReader(self.data, self.path, self.offset, position, position + <Py_ssize_t>size)

    def finish(self):
        """Raise Corruption unless all bytes have been read."""
        if left(&self.r):
            raise self.damaged("a field is longer than what it holds")
