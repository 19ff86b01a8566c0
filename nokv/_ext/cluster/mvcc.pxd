"""Keys, write records and lock records of the MVCC families (docs/internals/formats/mvcc.md).

A key is encoded in groups of KEY_GROUP bytes, so that a timestamp can follow it without changing the order of keys. A write
record says what one transaction did to a key. Check its bytes with `is_write_record` before reading its fields.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

cdef enum:
    KEY_GROUP = 8                       # the bytes of a key in each group; a marker byte follows them
    TIMESTAMP_BYTES = 8
    LOGICAL_BITS = 18                   # as in nokv/cluster/timestamps.py
    RECORD_VERSION = 1
    WRITE_PUT = 1                       # the kinds of a write record
    WRITE_DELETE = 2
    WRITE_ROLLBACK = 3
    WRITE_LOCK = 4
    # flags of a write record
    WRITE_INLINE = 1                    # the record holds the value itself
    WRITE_EXPIRES = 2                   # it has an expiry time (8 bytes)
    WRITE_COUNTED = 4                   # it has the key's version (8 bytes)
    WRITE_FLAGS_KNOWN = 7
    # A write record begins with a byte for the version and the kind, a byte of flags, and the start_ts. The expiry time,
    # the key's version and the value follow if their flags are set.
    WRITE_HEADER_BYTES = 10
    SHORT_VALUE_BYTES_MAX = 1024

cdef inline size_t encoded_size(size_t size) noexcept nogil:
    """Return the size of an encoded key. The last group is never full, so a multiple of KEY_GROUP gets an empty one."""
    return (size // KEY_GROUP + 1) * (KEY_GROUP + 1)

cdef inline int write_kind(const uint8_t* record) noexcept nogil:
    """Return the kind, which is the low four bits of the first byte. The high four are RECORD_VERSION."""
    return record[0] & 15

cdef inline bint write_is_inline(const uint8_t* record) noexcept nogil:
    return record[1] & WRITE_INLINE

cdef inline size_t write_header_size(const uint8_t* record) noexcept nogil:
    """Return the offset of the inline value in a write record."""
    cdef uint8_t flags = record[1]
    if flags <= WRITE_INLINE:           # almost every record
        return WRITE_HEADER_BYTES
    return WRITE_HEADER_BYTES + (8 if flags & WRITE_EXPIRES else 0) + (8 if flags & WRITE_COUNTED else 0)

cdef inline bint is_write_record(const uint8_t* record, size_t size) noexcept nogil:
    """Return True if the version, the flags and the kind are known, and only an inline value follows the header."""
    cdef size_t header
    if size < WRITE_HEADER_BYTES or (record[0] >> 4) != RECORD_VERSION or record[1] > WRITE_FLAGS_KNOWN:
        return False
    if not WRITE_PUT <= write_kind(record) <= WRITE_LOCK:
        return False
    header = write_header_size(record)
    return size == header or (size > header and write_is_inline(record))

cdef inline uint64_t get_big_endian(const uint8_t* p) noexcept nogil:
    cdef uint64_t value = 0
    cdef int i
    for i in range(8):
        value = (value << 8) | p[i]
    return value

cdef inline uint64_t write_start_ts(const uint8_t* record) noexcept nogil:
    return get_big_endian(record + 2)

cdef inline uint64_t write_expires_ms(const uint8_t* record) noexcept nogil:
    """Return the Unix millisecond at which the record's value expires, or 0 if it never does."""
    return get_big_endian(record + WRITE_HEADER_BYTES) if record[1] & WRITE_EXPIRES else 0

cdef size_t put_encoded(uint8_t* out, const uint8_t* key, size_t size) noexcept nogil
cdef Py_ssize_t get_decoded(uint8_t* out, const uint8_t* data, size_t size, size_t* used) noexcept nogil
cdef bytes encoded_key(const uint8_t* key, size_t size, bint with_ts, uint64_t ts)
cdef bytes write_record(int kind, uint64_t start_ts, bint inline_value, const uint8_t* value, size_t size,
                        uint64_t expires_ms=*, uint64_t version=*)

cdef inline void put_timestamp(uint8_t* out, uint64_t ts) noexcept nogil:
    """Write the timestamp of a versioned key. It is inverted, so that the newest version sorts first."""
    cdef int i
    ts = ~ts
    for i in range(TIMESTAMP_BYTES):
        out[i] = <uint8_t>(ts >> (56 - 8 * i))

cdef inline uint64_t get_timestamp(const uint8_t* p) noexcept nogil:
    return ~get_big_endian(p)
