"""Stores to the mapped log, of which no single instruction touches two pages.

Such an instruction needs both pages to be writable at once. A nearly full btrfs finds room for one page by writing the other one
back, which protects that one again. The instruction can then fault forever, and write to the disk each time.
"""

from libc.stdint cimport uint8_t, uintptr_t
from libc.string cimport memset

from nokv._ext.base.batch cimport write_record
from nokv._ext.base.codec cimport put_varint
from nokv._ext.base.cursor cimport KIND_DELETE

cdef extern from *:
    """
    #include <string.h>
    /* The size is hidden from the compiler, which would replace a copy of at most one page by slower inline code. */
    static inline void nokv_copy_bytes(void* out, const void* data, size_t size) {
        __asm__("" : "+r"(size));
        memcpy(out, data, size);
    }
    """
    void copy_bytes "nokv_copy_bytes"(void* out, const void* data, size_t size) noexcept nogil

cdef enum:
    FRAMING_MAX = 22                # the kind, the family and the two lengths of a record
    PAGE_MIN = 4096                 # every page size is a multiple of this

cdef inline size_t left_in_page(const uint8_t* out) noexcept nogil:
    return PAGE_MIN - (<uintptr_t>out & (PAGE_MIN - 1))

cdef inline uint8_t* copy_pagewise(uint8_t* out, const uint8_t* data, size_t size) noexcept nogil:
    """Copy bytes to `out`, and return their end."""
    cdef size_t part = left_in_page(out)
    while size > part:
        copy_bytes(out, data, part)
        out += part
        data += part
        size -= part
        part = PAGE_MIN
    copy_bytes(out, data, size)
    return out + size

cdef inline void clear_pagewise(uint8_t* out, size_t size) noexcept nogil:
    cdef size_t part
    while size:
        part = min(size, left_in_page(out))
        memset(out, 0, part)
        out += part
        size -= part

cdef inline uint8_t* log_record(uint8_t* out, int kind, uint8_t family, const uint8_t* key, size_t key_size,
                                const uint8_t* value, size_t value_size, uint8_t** prefix) noexcept nogil:
    """Like `write_record` of batch.pxd, for an address in the log."""
    if key_size + value_size + FRAMING_MAX <= left_in_page(out):
        return write_record(out, kind, family, key, key_size, value, value_size, prefix)
    return write_across_pages(out, kind, family, key, key_size, value, value_size, prefix)

cdef inline uint8_t* write_across_pages(uint8_t* out, int kind, uint8_t family, const uint8_t* key, size_t key_size,
                                        const uint8_t* value, size_t value_size, uint8_t** prefix) noexcept nogil:
    cdef uint8_t[FRAMING_MAX] framing
    cdef size_t size
    framing[0] = <uint8_t>kind
    size = 1 + put_varint(framing + 1, key_size + 1)
    framing[size] = family
    prefix[0] = out + size
    out = copy_pagewise(out, framing, size + 1)
    out = copy_pagewise(out, key, key_size)
    if kind == KIND_DELETE:
        return out
    out = copy_pagewise(out, framing, put_varint(framing, value_size))
    return copy_pagewise(out, value, value_size)
