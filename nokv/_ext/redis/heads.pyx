# cython: boundscheck=True, wraparound=True
"""The head of a Redis key: its decoded form, `Entry`, and its bytes.

The store has only ordered keys and values, which are called *rows* here to tell them from the keys of Redis. Each Redis
key has one row, its *head*. A short string is stored in its head. A collection or a long string has further rows, under
a prefix that ends with an id which is never used again. So RENAME moves only the head, and DEL can leave the rows of a
large key to the sweeper.

A head has these bytes, with numbers in big-endian order. docs/internals/formats/redis.md describes all rows.

  short string    kind (1)  expiry (8)  version token (4)  value
  other kinds     kind (1)  expiry (8)  version token (4)  id (12)  size (8)  up to six fields (8 each)
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcpy

from nokv._ext.redis.rows cimport after, joined, load_number, part, store_number

from nokv.errors import Corruption

cdef enum:
    VERSION_TOKEN_BYTES = 4
    KIND_MASK = 7                       # Python code can set `Entry.kind`, so it is masked before it is used as an index

cdef enum:                              # the layout of a head, whose first byte is its kind
    EXPIRY_AT = 1
    VERSION_TOKEN_AT = EXPIRY_AT + NUMBER_BYTES
    HEAD_BYTES = VERSION_TOKEN_AT + VERSION_TOKEN_BYTES     # the part that all kinds have; the value or the id follows
    SIZE_AT = HEAD_BYTES + ID_BYTES
    FIELDS_AT = SIZE_AT + NUMBER_BYTES
    FIELDS_MAX = 6

cdef enum:                              # a sorted set's row of bounds: version token, size of the lowest bound, both bounds
    LOWEST_SIZE_AT = VERSION_TOKEN_BYTES
    LOWEST_AT = LOWEST_SIZE_AT + 1

cdef int[8] FIELD_COUNTS = [0, 0, 0, 1, 1, 1, 6, 1]     # by stored kind

SPACES = b"\xffRd"


@cython.final
cdef class Space:
    """The row prefixes of one database. FLUSHDB gives the database a new space."""

    def __cinit__(self, number):
        self.number = number
        self.prefix = SPACES + number.to_bytes(4, "big")
        self.counters = self.prefix + b"c"
        self.expiries = self.prefix + b"e"
        self.field_expiries = self.prefix + b"f"
        self.heads = self.prefix + b"k"
        self.members = self.prefix + b"m"


@cython.final
@cython.freelist(8)
cdef class Entry:
    """The head of one Redis key.

    A short string has its `value` here. Everything else has rows under the prefix `rows`. `size` counts the bytes of a
    string or the members of a collection. `version_token` changes with every write that WATCH must notice. `expires_ms`
    is 0 if the key never expires, and no field of a hash expires before `field_expiry_ms` (0: none does).

    The `stored_` attributes are what the stored head says, so that a save knows which index rows to remove.
    `stored_expiry` is NOT_STORED if there is no stored head."""

    def __init__(self, bytes key not None, int kind, bytes rows not None):
        if not STRING <= kind <= STREAM:
            raise ValueError(f"{kind} is no kind of key")
        initialize(self, key, kind, rows)

    @property
    def fields(self):
        """The numbers that this kind of key keeps in its head."""
        return [self.numbers[at] for at in range(FIELD_COUNTS[self.kind & KIND_MASK])]

    @fields.setter
    def fields(self, values):
        for at in range(min(len(values), <Py_ssize_t>FIELDS_MAX)):
            self.numbers[at] = values[at]


cdef Entry new_entry(bytes key, int kind, bytes rows):
    """Return an empty entry that is not stored yet."""
    cdef Entry entry = Entry.__new__(Entry)
    initialize(entry, key, kind, rows)
    return entry


cdef inline void initialize(Entry entry, bytes key, int kind, bytes rows) noexcept:
    entry.key = key
    entry.kind = kind
    entry.value = b""
    entry.rows = rows
    entry.stored_expiry = NOT_STORED
    if kind == LIST:
        entry.numbers[0] = <uint64_t>1 << 63    # the number of the first element, with room to grow at both ends


cdef inline int stored_kind(Entry entry) except -1:
    """Return the first byte of the entry's head. Strings and hashes each have two stored forms."""
    if not len(entry.rows):
        return SHORT_STRING
    if entry.field_expiry_ms:
        return EXPIRING_HASH
    return entry.kind & KIND_MASK


cdef inline Py_ssize_t field_offset(int index) noexcept:
    return FIELDS_AT + NUMBER_BYTES * index


cpdef bytes encode_head(Entry entry):
    cdef char[FIELDS_AT + NUMBER_BYTES * FIELDS_MAX] head
    cdef int kind = stored_kind(entry)
    cdef int at
    head[0] = kind
    store_number(&head[EXPIRY_AT], entry.expires_ms, NUMBER_BYTES)
    store_number(&head[VERSION_TOKEN_AT], entry.version_token, VERSION_TOKEN_BYTES)
    if kind == SHORT_STRING:
        return joined(b"", head, HEAD_BYTES, entry.value)
    cdef Py_ssize_t id_at = len(entry.rows) - ID_BYTES
    if id_at < 0:
        raise ValueError("the prefix of a key's rows must end with an id")
    memcpy(&head[HEAD_BYTES], PyBytes_AS_STRING(entry.rows) + id_at, ID_BYTES)
    store_number(&head[SIZE_AT], entry.size, NUMBER_BYTES)
    if kind == EXPIRING_HASH:
        store_number(&head[FIELDS_AT], entry.field_expiry_ms, NUMBER_BYTES)
    else:
        for at in range(FIELD_COUNTS[kind]):
            store_number(&head[field_offset(at)], entry.numbers[at], NUMBER_BYTES)
    return PyBytes_FromStringAndSize(head, field_offset(FIELD_COUNTS[kind]))


cpdef Entry decode_head(Space space, bytes key, bytes head):
    """Return the entry of a stored head. Raise Corruption if the head is not valid."""
    if len(head) < HEAD_BYTES:
        damaged_head(key)
    cdef const char* data = PyBytes_AS_STRING(head)
    cdef Entry entry = Entry.__new__(Entry)
    entry.key = key
    entry.version_token = load_number(data + VERSION_TOKEN_AT, VERSION_TOKEN_BYTES)
    entry.expires_ms = load_number(data + EXPIRY_AT, NUMBER_BYTES)
    if entry.expires_ms < 0:
        damaged_head(key)
    entry.stored_expiry = entry.expires_ms
    if data[0] == SHORT_STRING:
        entry.kind = STRING
        entry.value = after(head, HEAD_BYTES)
        entry.rows = b""
        entry.size = len(head) - HEAD_BYTES
    else:
        decode_head_with_rows(entry, space, data, len(head))
    return entry


cdef inline int decode_head_with_rows(Entry entry, Space space, const char* head, Py_ssize_t size) except -1:
    """Fill in the kind, the rows, the size and the fields of a collection or a long string."""
    cdef int kind = <uint8_t>head[0]
    cdef int at
    if kind > EXPIRING_HASH or size != field_offset(FIELD_COUNTS[kind]):
        damaged_head(entry.key)
    entry.kind = kind
    entry.value = b""
    entry.rows = joined(space.members, head + HEAD_BYTES, ID_BYTES, b"")
    entry.size = load_number(head + SIZE_AT, NUMBER_BYTES)
    if entry.size < 0:
        damaged_head(entry.key)
    for at in range(FIELD_COUNTS[kind]):
        entry.numbers[at] = load_number(head + field_offset(at), NUMBER_BYTES)
    if kind == EXPIRING_HASH:
        entry.kind = HASH
        entry.field_expiry_ms = entry.numbers[0]
        if entry.field_expiry_ms <= 0:
            damaged_head(entry.key)
        entry.stored_field_expiry = entry.field_expiry_ms
    return 0


cdef int damaged_head(bytes key) except -1:
    raise Corruption(f"the head of the Redis key {key[:64]!r} is damaged")


cdef bytes encode_bounds(Entry entry):
    """Return the value of a sorted set's row of bounds. `Keyspace.load_bounds` explains their purpose."""
    cdef char[LOWEST_AT] header
    store_number(header, entry.version_token, VERSION_TOKEN_BYTES)
    header[LOWEST_SIZE_AT] = <char>len(entry.lowest)
    return joined(b"", header, LOWEST_AT, entry.lowest + entry.highest)


cdef int decode_bounds(Entry entry, bytes bounds) except -1:
    """Set the entry's bounds, unless they were written for another version of its head."""
    if len(bounds) <= LOWEST_AT or load_number(bounds, VERSION_TOKEN_BYTES) != entry.version_token:
        return 0
    cdef const uint8_t* header = bounds
    cdef Py_ssize_t highest_at = LOWEST_AT + header[LOWEST_SIZE_AT]
    entry.lowest = part(bounds, LOWEST_AT, highest_at)
    entry.highest = after(bounds, highest_at)
    return 0
