"""A *packed page* has the rows of a scan in one bytes object, for compiled code that needs no object for each row.

Each row is a `RowHead`, its key, its value, and a zero byte, which ends a number as the end of a bytes object does. A page never
leaves its process.
"""

from libc.string cimport memcpy

from nokv._ext.typed.tokens cimport Span

cdef struct RowHead:
    Py_ssize_t key_size
    Py_ssize_t value_size               # NO_VALUE in a scan without values

cdef enum:
    NO_VALUE = -1

cdef inline size_t packed_size(Span key, Span value) noexcept nogil:
    """Return the room that a row takes. `value.start` is NULL if it has no value."""
    return sizeof(RowHead) + key.size + (0 if value.start == NULL else value.size) + 1

cdef inline void pack_row(char* out, Span key, Span value) noexcept nogil:
    cdef RowHead head = RowHead(key.size, NO_VALUE if value.start == NULL else value.size)
    memcpy(out, &head, sizeof(head))
    memcpy(out + sizeof(head), key.start, key.size)
    if value.start != NULL:
        memcpy(out + sizeof(head) + key.size, value.start, value.size)
    out[packed_size(key, value) - 1] = 0

cdef inline bint unpack_row(Span* page, Span* key, Span* value) noexcept nogil:
    """Take the first row off a page. Return False if that has no whole row left."""
    cdef RowHead head
    cdef Py_ssize_t left = page.size - <Py_ssize_t>sizeof(head) - 1
    if left < 0:
        return False
    memcpy(&head, page.start, sizeof(head))
    if not 0 <= head.key_size <= left or not NO_VALUE <= head.value_size <= left - head.key_size:
        return False
    key.start, key.size = page.start + sizeof(head), head.key_size
    value.start, value.size = key.start + key.size, head.value_size
    if head.value_size == NO_VALUE:
        value.start, value.size = NULL, 0
    cdef size_t size = packed_size(key[0], value[0])
    page.start, page.size = page.start + size, page.size - size
    return True
