"""The compiled form of a JSON type, for the code that reads fields. kinds.pyx documents it."""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE

from nokv._ext.typed.tokens cimport Members, Span

cdef enum:
    FIELDS_MAX = 1024                   # in one record
    SEEN_WORDS = 16                     # have a bit for each of them

cdef enum Sort:
    ANY_JSON
    STRING
    INTEGER
    NUMBER
    BOOLEAN
    TIME
    OTHER_SCALAR
    ARRAY
    MAPPING
    RECORD

@cython.final
cdef class Kind:
    cdef readonly object type
    cdef public bint is_behind
    cdef Sort sort
    cdef bint is_optional, has_records
    cdef Kind items
    cdef frozenset members
    cdef tuple fields, names, defaults  # for each field its Kind, its name as JSON with a colon, and its default as JSON or None
    cdef dict numbers                   # of the fields, by their stored names
    cdef Py_ssize_t required            # the number of fields without a default
    cdef object convert
    cdef Py_ssize_t next_by_name(self, Members* members) except -3
    cdef int find_fields(self, Span record, const char* is_wanted, Py_ssize_t wanted_count, Span* found) except -1
    cdef bint is_none(self, Span span) noexcept
    cdef Span or_default(self, Py_ssize_t number, Span span) except *
    cdef Span field_in(self, Span record, Py_ssize_t number) except *
    cdef object value(self, Span span)
    cdef const char* checked(self, const char* p, const char* end) except NULL
    cdef const char* checked_record(self, const char* p, const char* end) except NULL
    cdef int check_all(self, bytes data) except -1
    cdef const char* known_to(self, const char* p, const char* end) except? NULL
    cpdef bint has_unknown(self, bytes data) except -1

cdef inline Span span_of(bytes data) noexcept:
    """Return all of `data`, which the caller keeps alive."""
    cdef Span span
    span.start, span.size = PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data)
    return span

cdef Span trimmed(Span span) noexcept
# These two raise Misfit for malformed JSON. The second returns the value that the first has moved to, and passes it.
cdef bint has_member(Members* members) except -1
cdef Span take_member(Members* members) except *
cdef int enter(Members* members, Span span, char opening) except -1
