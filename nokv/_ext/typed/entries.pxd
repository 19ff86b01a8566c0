"""The keeper of a declared family, for the compiled commit of a directory. entries.pyx documents these classes."""

cimport cython

from nokv._ext.typed.fields cimport FieldReader
from nokv._ext.typed.kinds cimport Kind
from nokv._ext.typed.parts cimport Writer
from nokv._ext.typed.tokens cimport Span

@cython.final
cdef class IndexPlan:
    cdef readonly object definition
    cdef readonly str name
    cdef readonly bytes prefix
    cdef readonly bint is_unique, is_ready
    cdef str signature
    cdef FieldReader reader
    cdef tuple parts
    cdef Py_ssize_t list_column
    cdef int write_column(self, Writer* writer, Py_ssize_t at, Span span) except -1
    cdef int add_entry(self, list entries, Span* spans, bytes key, bint is_stored) except -1
    cdef list entries_at(self, Span* spans, bytes key, bint is_stored)
    cdef Py_ssize_t key_offset(self, Span entry, Py_ssize_t start, bint* has_none) noexcept

@cython.final
cdef class Keeper:
    cdef readonly object declaration
    cdef readonly str name
    cdef readonly tuple indexes
    cdef public object refusal
    cdef public bint notes_expiry
    cdef Kind kind
    cdef FieldReader key_reader
    cdef object encode_key, decode_key, decode_value, is_covered
    cdef dict covering
    cpdef check(self, bytes key, bytes value)
    cpdef bint admits(self, bytes key, bytes value, Kind known) except -1
    cpdef IndexPlan find(self, IndexPlan wanted)
    cpdef bint is_covered_by(self, Kind known) except -1

@cython.final
cdef class Changes:
    cdef readonly Keeper keeper
    cdef readonly bint needs_old
    cdef readonly list writes
    cdef tuple indexes, lacking
    cdef object merge
    cdef dict claimed, released
    cpdef bytes write(self, bytes key, bytes old, bytes new, expiry, bint has_new_expiry, bint is_reborn)
    cdef int derive(self, IndexPlan plan, bytes key, bytes old, bytes new, expiry, bint has_new_expiry) except -1
    cdef int add(self, IndexPlan plan, bytes entry, bytes key, bint is_put, expiry) except -1
    cpdef list unique_entries(self)
    cpdef finish(self, owners)
