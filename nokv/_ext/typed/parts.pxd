"""The parts of keys, for the compiled code that reads fields and makes the entries of indexes. parts.pyx documents them."""

cimport cython
from libc.stdint cimport int64_t, uint8_t

cdef enum:
    NONE = 48                           # "0", below every other tag
    BYTES = 98                          # "b"
    TEXT = 115                          # "s"
    INT = 105                           # "i"
    BOOL = 63                           # "?"
    FLOAT = 102                         # "f"
    DECIMAL = 109                       # "m"
    DATE = 100                          # "d"
    NAIVE = 110                         # "n", a datetime without a time zone; as the tag of a `Part` it stands for both kinds
    AWARE = 116                         # "t", a datetime with one
    UUID = 117                          # "u"

cdef enum:
    SHORT_KEY_BYTES = 256               # a longer key is built on the heap

cdef struct Writer:
    uint8_t* data                       # `short_key`, or memory that `end_writer` frees
    Py_ssize_t size
    Py_ssize_t room
    uint8_t short_key[SHORT_KEY_BYTES]

cdef struct Reader:
    const uint8_t* pos
    const uint8_t* end

@cython.final
cdef class Part:
    cdef uint8_t tag
    cdef readonly bint is_optional
    cdef readonly object kind, to_stored, from_stored
    cdef str name
    cdef int write(self, Writer* writer, object item) except -1

cdef inline void begin_writer(Writer* writer) noexcept:
    writer.data, writer.size, writer.room = writer.short_key, 0, SHORT_KEY_BYTES

cdef void end_writer(Writer* writer) noexcept
cdef int write_raw(Writer* writer, const uint8_t* data, Py_ssize_t size) except -1
cdef int write_text(Writer* writer, const uint8_t* data, Py_ssize_t size) except -1
cdef int write_integer(Writer* writer, int64_t number) except -1
cdef object read_part(Reader* reader)
# Move past one part without decoding it. Return False, at an unknown position, if there is no whole part.
cdef bint skip_part(Reader* reader) noexcept
