"""The layout of a write batch's records (docs/internals/formats/write_batch.md), and the classes and checks of batch.pyx."""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from nokv._ext.base.codec cimport put_varint, varint_size
from nokv._ext.base.cursor cimport EXPIRY_SIZE, KIND_DELETE, KIND_EXPIRING_PUT, KIND_PUT, KIND_RANGE_DELETE, kind_expires

cdef enum:
    BATCH_HEADER_SIZE = 12          # first sequence u64, count u32
    KEY_BYTES_MAX = 65536
    VALUE_BYTES_MAX = 0x3FFFFFFF
    BATCH_BYTES_MAX = 0x7FFFFFFF
    FIRST_FREE_FAMILY = 16          # families with smaller ids are never dropped

cdef inline bint sequences_are_sound(uint64_t first, uint32_t count) noexcept nogil:
    """Return True if all sequences of a batch are between 1 and 2**56 - 1. The test cannot overflow."""
    return 0 < first <= (<uint64_t>1 << 56) and first - 1 + count < (<uint64_t>1 << 56)

cdef inline bint record_is_known(int kind, uint64_t value_size) noexcept nogil:
    """Return True if a batch may hold a record of this kind with a stored value of this size."""
    return kind == KIND_PUT or kind == KIND_DELETE or (kind == KIND_EXPIRING_PUT and value_size >= EXPIRY_SIZE) or (
        kind == KIND_RANGE_DELETE and value_size > 0)

# record: kind u8 | varint size of prefix | prefix = family u8, user key | unless a delete: varint size of value | value
cdef inline uint64_t record_size(int kind, uint64_t key_size, uint64_t value_size) noexcept nogil:
    cdef uint64_t size = 1 + varint_size(key_size + 1) + key_size + 1
    if kind != KIND_DELETE:
        size += varint_size(value_size) + value_size
    return size

cdef inline uint8_t* write_record(uint8_t* out, int kind, uint8_t family, const uint8_t* key, size_t key_size,
                                  const uint8_t* value, size_t value_size, uint8_t** prefix) noexcept nogil:
    """Write a record to `out` and return its end. Set *prefix to the position of its family || key."""
    out[0] = <uint8_t>kind
    out += 1
    out += put_varint(out, key_size + 1)
    prefix[0] = out
    out[0] = family
    memcpy(out + 1, key, key_size)
    out += 1 + key_size
    if kind != KIND_DELETE:
        out += put_varint(out, value_size)
        memcpy(out, value, value_size)
        out += value_size
    return out

cdef class FamilyRef:
    """Identifies one family from its creation until it is dropped.

    An id is not enough for that, because a later family may get the same id.
    """
    cdef readonly str name
    cdef uint8_t number
    cdef public bint _dropped           # set by the database, while no write can be appended
    cdef public object _refusal         # returns the error to raise if an upgrade, and not a drop, has ended this handle
    cdef public Py_ssize_t _version     # the version that the handle's program has declared, or 0
    cdef public object _known           # the compiled type of the class with which a view writes through this handle, or None
    cdef int refuse(self) except -1     # raises NotFound, or the error of `_refusal`

cdef class WriteBatch:
    cdef uint8_t* data              # the WAL payload; its header is filled in when it is written
    cdef size_t size
    cdef size_t capacity
    cdef uint32_t count
    cdef uint32_t deletes, range_deletes    # how many of the `count` operations are of these kinds
    cdef uint32_t clears            # how often `clear` was called
    cdef bint frozen                # the batch is being written, so nothing may be added
    cdef int family_max             # the largest family id in the batch
    cdef object resolve             # `__init__` explains these three
    cdef object find
    cdef object now_ms
    cdef dict families              # maps each `family` argument to its FamilyRef; None until there is one
    cdef dict classes               # for the ids of families, the compiled types of the classes that write to them, or None
    cdef uint64_t[4] touched        # one bit for each family that may have an operation
    cdef uint64_t kept_version      # the version of a store's keepers to which all operations have been held, or 0
    cdef public bint _as_is         # no store holds the batch to its declarations
    cdef int written_by(self, known, int family) except -1
    cdef int check_families(self) except -1
    cdef int family_id(self, object family) except -1
    cdef int add_range(self, int family, object start, object end) except -1
    cdef int grow(self, size_t capacity) except -1
    cdef int add(self, int kind, int family, bytes key, bytes value) except -1

# Return the smallest key above all keys with this prefix, or None if there is none.
cdef bytes successor(bytes prefix)
cdef tuple prefix_bounds(object start, object end, object prefix)
# Return the family || user key at which a range ends. An `end` of None stands for the end of the family.
cdef bytes range_end(int family, object end)
cdef bytes as_bytes(object value, str what)
cdef int check_sizes(bytes key, Py_ssize_t value_size) except -1
# Return the Unix millisecond at which a value expires that is put at `now_ms` and lives for `ttl` milliseconds.
cdef uint64_t expiry_of(object ttl, object now_ms) except 0
cdef bytes with_expiry(uint64_t expiry, bytes value)
