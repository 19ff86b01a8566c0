"""An open sorted string table (docs/internals/formats/sst.md).

A Table never changes and may be used by any thread. tablecursor.pxd and pointread.pxd read it.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from nokv._ext.sst.block cimport TableData
from nokv._ext.sst.blockcache cimport BlockCache

cdef enum:
    FOOTER_SIZE = 64
    FOOTER_FILTER_OFFSET = 0            # the positions of the footer's fields; offsets and sizes have eight bytes
    FOOTER_FILTER_SIZE = 8
    FOOTER_PROPERTIES_OFFSET = 16
    FOOTER_PROPERTIES_SIZE = 24
    FOOTER_INDEX_OFFSET = 32
    FOOTER_INDEX_SIZE = 40
    FOOTER_VERSION = 48
    FOOTER_CHECKSUM = 52                # of the bytes before it
    FOOTER_MAGIC = 56

cdef class Table:
    cdef TableData t
    cdef Py_buffer* view                # not a member by value: the collector must not see through it (see table.pyx)
    cdef readonly str path
    cdef readonly object meta           # manifest.edit.FileMeta, or None
    cdef readonly dict properties
    cdef readonly uint32_t version      # of the format
    cdef BlockCache cache
    cdef object shared_dictionary       # a Dictionary, which may not be loaded yet, or None
    cdef object __weakref__
    cdef _damaged(self, uint64_t offset, str reason, expected=*, found=*)
    cdef int _check_place(self, uint64_t offset, uint64_t size, uint64_t end, str name) except -1
    cdef const uint8_t* _meta_block(self, uint64_t offset, uint64_t size, uint64_t end, str name) except NULL
    cdef _open(self)
    cdef uint64_t _read_ranges(self, uint64_t filter_offset) except? 0
    cdef uint64_t _place_before(self, uint64_t end, uint64_t size, str name) except? 0
    cdef uint64_t _open_records(self, uint64_t end) except? 0
    cdef _read_properties(self, uint64_t offset, uint64_t size)
    cdef _check_meta(self, meta)
    cpdef raise_status(self, int status)
