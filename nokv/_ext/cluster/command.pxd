"""How commands, results and command batches are laid out (docs/internals/formats/command.md), and the growing buffer
they are packed into. Shared by command.pyx (client and service side) and mvcc.pyx (apply side)."""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp
from nokv._ext.base.codec cimport Reader

cdef enum:
    COMMAND_VERSION = 1
    # kinds of a packed message; never change once released
    GROUP_WRITES = 1
    GROUP_READS = 2
    GROUP_RESULTS = 3
    BATCH_WRITE = 16
    BATCH_ADMIN = 17
    BATCH_PART = 18
    # commands
    COMMAND_PUT = 1
    COMMAND_DELETE = 2
    COMMAND_GET = 3
    COMMAND_SCAN = 4
    COMMAND_PUT_EXPIRING = 5        # only in steps of transactions
    # results
    RESULT_ABSENT = 0
    RESULT_VALUE = 1
    RESULT_DONE = 2
    RESULT_PAIRS = 3
    RESULT_LOCKED = 4
    # flags of a scan
    SCAN_REVERSE = 1
    SCAN_KEYS_ONLY = 2
    SCAN_VERSIONS = 4
    SCAN_LOCKS = 8
    SCAN_FAMILIES = 16
    SCAN_CHANGES = 32
    # flags of pairs
    PAIRS_MORE = 1
    PAIRS_KEYS_ONLY = 2
    # limits
    KEY_BYTES_MAX = 65536
    WRITE_KEY_BYTES_MAX = 58232     # so that the encoded key with its timestamp still fits the engine's limit
    VALUE_BYTES_MAX = 67108864
    COMMANDS_MAX = 1048576
    CRC_BYTES = 4

cdef inline bint is_outside(const uint8_t* key, size_t size, bytes start, bytes end) noexcept:
    """Return True if the key is outside [start, end). An empty `end` means no bound."""
    cdef size_t n = PyBytes_GET_SIZE(start)
    cdef int order = memcmp(key, <const char*>PyBytes_AS_STRING(start), n if n < size else size)
    if order < 0 or (order == 0 and size < n):
        return True
    n = PyBytes_GET_SIZE(end)
    if n == 0:
        return False
    order = memcmp(key, <const char*>PyBytes_AS_STRING(end), n if n < size else size)
    return order > 0 or (order == 0 and size >= n)

cdef class Packer:
    """A growing byte buffer. A failed allocation sets `failed`, and is reported when the bytes are taken."""
    cdef uint8_t* data
    cdef size_t size
    cdef size_t room
    cdef bint failed
    cdef bint reserve(self, size_t more) noexcept nogil
    cdef void byte(self, uint8_t value) noexcept nogil
    cdef void varint(self, uint64_t value) noexcept nogil
    cdef void fixed64(self, uint64_t value) noexcept nogil
    cdef void raw(self, const uint8_t* data, size_t size) noexcept nogil
    cdef void sized(self, const uint8_t* data, size_t size) noexcept nogil
    cdef bytes seal(self)               # appends the checksum and returns all bytes
    cdef bytes take_bytes(self)

cdef class PackedPairs(Packer):
    cdef readonly bint keys_only
    cdef readonly bytes last
    cdef readonly Py_ssize_t total
    cdef Py_ssize_t count
    cdef int add(self, bytes key, const uint8_t* value, size_t size) except -1

# Open a packed message. On success, return 1 with `kind` set and `r` covering the body, which is after the two header
# bytes and before the checksum. open_packed returns 0 if the bytes are not a valid message.
# open_checked is for a message whose checksum has already been verified.
cdef bint open_checked(const uint8_t* data, size_t size, Reader* r, uint8_t* kind) noexcept nogil
cdef bint open_packed(const uint8_t* data, size_t size, Reader* r, uint8_t* kind) noexcept nogil
