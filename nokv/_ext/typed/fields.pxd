"""The reader of fields, for the code that makes the entries of indexes. fields.pyx documents it."""

cimport cython

from nokv._ext.typed.kinds cimport FIELDS_MAX, Kind
from nokv._ext.typed.tokens cimport Span

cdef enum:
    COLUMNS_MAX = FIELDS_MAX + 64       # all fields of a record, and the parts of its key

cdef enum Source:
    FROM_KEY
    FROM_VALUE
    FROM_ENTRY

cdef enum Form:
    AS_JSON
    AS_PARTS
    AS_TEXT
    AS_BYTES
    AS_INT

@cython.final
cdef class Column:
    cdef readonly str name
    cdef Source source
    cdef Form form
    cdef Py_ssize_t position            # of its part, or of the first field on its path
    cdef tuple path, item_path
    cdef Kind kind, item_kind
    cdef object convert
    cdef Span descend(self, Span span, tuple path, Py_ssize_t first) except *
    cdef object object_at(self, Span span)
    cdef object json_at(self, Kind kind, Span span)

@cython.final
cdef class FieldReader:
    cdef readonly tuple columns
    cdef Kind record
    cdef Py_ssize_t entry_parts, wanted_count
    cdef bytes is_wanted
    cdef object fallback
    cdef bint only_falls_back, reads_key
    cdef int locate(self, Span key, Span value, Span entry, Span* spans) except -1
    cdef int locate_entry(self, Span entry, Span* spans) except -1
    cdef int locate_row(self, object row, Span* spans) except -1
    cdef tuple objects(self, object row)
