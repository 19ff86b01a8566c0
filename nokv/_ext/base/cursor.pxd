"""The layout of internal keys, and the cursor interface that memtables, tables, merges and the database share.

Internal key = family (1 byte) || user key || trailer (8 bytes, big-endian, of ~(sequence << 8 | kind)).
Order: (family || user key) by memcmp, then trailer by memcmp, so that of one key the newest version comes first.
A sequence is 56 bits. Kinds never change once released:

    0 delete          no value
    1 put             the user's value
    2 expiring put    expiry (8 bytes, little-endian, Unix ms) || the user's value
    3 range delete    in logs only: the key is the first deleted one, the value the end (family || user key)
    4 reference       the position of the value in a value file
    5 expiring reference   expiry || reference

Whether an entry is a value is decided by `live_value` and nowhere else.

A Cursor is a struct of function pointers over some implementation. Its owner, a Python object, keeps its data alive.
All functions are `noexcept nogil`; a failure sets `status` and clears `valid`.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp

cdef extern from *:
    """
    #include <stdint.h>
    #include <string.h>
    static inline uint64_t nokv_load_big_endian(const void* p) {
        uint64_t n;
        memcpy(&n, p, 8);
    #if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
        n = __builtin_bswap64(n);
    #endif
        return n;
    }
    static inline void nokv_store_big_endian(void* p, uint64_t n) {
    #if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
        n = __builtin_bswap64(n);
    #endif
        memcpy(p, &n, 8);
    }
    """
    uint64_t nokv_load_big_endian(const void* p) noexcept nogil
    void nokv_store_big_endian(void* p, uint64_t n) noexcept nogil

cdef enum:
    KIND_DELETE = 0
    KIND_PUT = 1
    KIND_EXPIRING_PUT = 2
    KIND_RANGE_DELETE = 3
    KIND_REFERENCE = 4
    KIND_EXPIRING_REFERENCE = 5
    KIND_LAST = 5               # readers refuse larger kinds
    KIND_SEEK = 255             # never stored; in a seek target it sorts before every real kind with the same sequence
    EXPIRY_SIZE = 8
    TRAILER_SIZE = 8

cdef enum:
    ASK_STEPS = 4               # the calls of CursorOps.ask that precede a seek
    CACHE_LINE = 64             # the bytes that one prefetch instruction is assumed to load

cdef enum CursorStatus:
    CURSOR_OK = 0
    CURSOR_CORRUPT = -1
    CURSOR_NO_MEMORY = -2
    CURSOR_IO = -3

cdef struct Slice:
    const uint8_t* data
    size_t size

cdef struct Cursor:
    void* impl
    const CursorOps* ops
    bint valid                  # positioned on an entry: `key` and `value` may be read until the next move
    int status                  # a CursorStatus; an error is never cleared
    Slice key                   # internal key
    Slice value
    Cursor* packed_in           # if not NULL, `value` is empty until load_value has unpacked it from this table cursor

cdef struct CursorOps:
    void (*seek_first)(Cursor* self) noexcept nogil
    void (*seek_last)(Cursor* self) noexcept nogil
    void (*seek)(Cursor* self, Slice internal_key) noexcept nogil       # first entry >= internal_key
    void (*next)(Cursor* self) noexcept nogil                           # only if valid
    void (*prev)(Cursor* self) noexcept nogil                           # only if valid
    # Release what the cursor has loaded, so that it can be kept for a later scan. The next move must be a seek.
    void (*reset)(Cursor* self) noexcept nogil
    void (*destroy)(Cursor* self) noexcept nogil                        # frees impl and the Cursor itself
    # Prefetch the memory that a seek to `internal_key` will read, so that the cache misses of several cursors overlap.
    # The caller makes ASK_STEPS calls, each of which reads what the previous one prefetched, and then does the seek. If
    # the cursor needs the GIL, the caller must not release it in between. May be NULL.
    void (*ask)(Cursor* self, Slice internal_key, int step) noexcept nogil
    # Return an upper bound for the sequences of the entries with low <= family || user key < high, as of the time when
    # the cursor was made. May be NULL.
    uint64_t (*newest)(Cursor* self, Slice low, Slice high) noexcept nogil
    int (*unpack)(Cursor* self, Slice* value) noexcept nogil            # only for load_value; returns a CursorStatus

cdef inline bint load_value(Cursor* c) noexcept nogil:
    """Make `value` readable. Return False if the cursor has failed.

    Only cached table cursors, and merges after merge_defer_values, leave a value packed."""
    cdef Cursor* table = c.packed_in
    if table == NULL:
        return True
    c.packed_in = NULL
    cdef int status = table.ops.unpack(table, &c.value)
    if status != CURSOR_OK:
        c.valid = table.valid = False
        c.status = table.status = status
    return status == CURSOR_OK

cdef inline int compare_bytes(const uint8_t* a, size_t a_size, const uint8_t* b, size_t b_size) noexcept nogil:
    cdef int order = memcmp(a, b, a_size if a_size < b_size else b_size)
    if order != 0:
        return order
    return -1 if a_size < b_size else (1 if a_size > b_size else 0)

cdef inline int compare_slices(Slice a, Slice b) noexcept nogil:
    return compare_bytes(a.data, a.size, b.data, b.size)

cdef inline int compare_internal(Slice a, Slice b) noexcept nogil:
    """Compare two internal keys, and return a result like that of memcmp."""
    cdef int order = compare_bytes(a.data, a.size - TRAILER_SIZE, b.data, b.size - TRAILER_SIZE)
    if order != 0:
        return order
    return memcmp(a.data + a.size - TRAILER_SIZE, b.data + b.size - TRAILER_SIZE, TRAILER_SIZE)

cdef inline uint64_t key_head(const uint8_t* key, size_t size) noexcept nogil:
    """Return the first eight bytes of a key, padded with zeros, as a big-endian number.

    A trailer must follow the key, because eight bytes are always read.
    """
    cdef uint64_t head = nokv_load_big_endian(key)
    if size < 8:
        head = 0 if size == 0 else head >> (64 - 8 * size) << (64 - 8 * size)
    return head

cdef inline void put_trailer(uint8_t* out, uint64_t sequence, int kind) noexcept nogil:
    """Write the trailer of an internal key. It is complemented, so that memcmp puts larger sequences first."""
    nokv_store_big_endian(out, ~((sequence << 8) | <uint64_t>kind))

cdef inline uint64_t read_trailer(const uint8_t* trailer) noexcept nogil:
    """Return sequence << 8 | kind."""
    return ~nokv_load_big_endian(trailer)

cdef inline uint64_t sequence_of(uint64_t version) noexcept nogil:
    """Return the sequence of a version, which is sequence << 8 | kind."""
    return version >> 8

cdef inline int kind_of(uint64_t version) noexcept nogil:
    return <int>(version & 255)

cdef inline bint kind_is_value(int kind) noexcept nogil:
    """Return True if an entry of this kind gives its key a value, which may expire."""
    return kind == KIND_PUT or (kind != KIND_DELETE and kind != KIND_RANGE_DELETE and kind <= KIND_LAST)

cdef inline bint kind_expires(int kind) noexcept nogil:
    return kind == KIND_EXPIRING_PUT or kind == KIND_EXPIRING_REFERENCE

cdef inline bint kind_is_reference(int kind) noexcept nogil:
    return kind == KIND_REFERENCE or kind == KIND_EXPIRING_REFERENCE

cdef inline uint64_t read_expiry(const uint8_t* value) noexcept nogil:
    """Return the Unix millisecond at which a value expires. It is stored in the first EXPIRY_SIZE bytes."""
    cdef uint64_t expiry = 0
    cdef int i
    for i in range(EXPIRY_SIZE):
        expiry |= <uint64_t>value[i] << (8 * i)
    return expiry

cdef inline bint entry_is_sound(int kind, size_t value_size) noexcept nogil:
    """Return True if a table may hold an entry of this kind with a stored value of this size."""
    return kind == KIND_DELETE or (kind_is_value(kind) and (not kind_expires(kind) or value_size >= EXPIRY_SIZE))

cdef inline int live_value(int kind, Slice* value, uint64_t now_ms) noexcept nogil:
    """Decide whether a stored entry is a value for a reader at `now_ms`, which matters only for expiring kinds.

    Return 1 if it is, and remove the expiry from `value`. For kinds 4 and 5, what remains is a reference. Return 0 if
    the key is deleted or has expired, and CURSOR_CORRUPT if the entry is malformed.
    """
    if kind == KIND_PUT or kind == KIND_REFERENCE:
        return 1
    if kind == KIND_DELETE:
        return 0
    if not kind_expires(kind) or value.size < EXPIRY_SIZE:
        return CURSOR_CORRUPT
    if read_expiry(value.data) <= now_ms:
        return 0
    value.data += EXPIRY_SIZE
    value.size -= EXPIRY_SIZE
    return 1
