"""The loops over the rows that the etcd server writes.

docs/internals/formats/etcd_store.md has the rows. No function does any IO.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport UINT16_MAX, UINT32_MAX, uint64_t
from libc.string cimport memcmp, memcpy, memset

from nokv.errors import Corruption

cdef enum:
    POSITION_BYTES = 12     # a revision, and the number of a change within it
    HEAD_BYTES = 36
    LEASE_AT = 28           # in a head
    LEASE_BYTES = 8
    KEY_SIZE_BYTES = 2


cdef inline void put_big_endian(char* out, uint64_t value, int size) noexcept:
    cdef int i
    for i in range(size):
        out[i] = <char>(value >> 8 * (size - 1 - i))


cdef bytes row_key(char kind, const char* first, size_t first_size, const char* second, size_t second_size):
    """Return the key of a row: the letter of its kind, and two strings of bytes."""
    cdef bytes row = PyBytes_FromStringAndSize(NULL, 1 + first_size + second_size)
    cdef char* out = PyBytes_AS_STRING(row)
    out[0] = kind
    memcpy(out + 1, first, first_size)
    memcpy(out + 1 + first_size, second, second_size)
    return row


cdef bytes position_of(uint64_t revision, uint64_t change):
    cdef char[POSITION_BYTES] position
    if change > UINT32_MAX:
        raise OverflowError("a revision has too many changes")
    put_big_endian(position, revision, 8)
    put_big_endian(position + 8, change, 4)
    return position[:POSITION_BYTES]


cdef bytes deletion_record(bytes key, bytes head):
    """Return a record that has the position of the deleted version, and no create revision, version, lease or value."""
    cdef bytes record = PyBytes_FromStringAndSize(NULL, HEAD_BYTES + KEY_SIZE_BYTES + len(key))
    cdef char* out = PyBytes_AS_STRING(record)
    memcpy(out, PyBytes_AS_STRING(head), POSITION_BYTES)
    memset(out + POSITION_BYTES, 0, HEAD_BYTES - POSITION_BYTES)
    put_big_endian(out + HEAD_BYTES, len(key), KEY_SIZE_BYTES)
    memcpy(out + HEAD_BYTES + KEY_SIZE_BYTES, PyBytes_AS_STRING(key), len(key))
    return record


def add_deletions(dict pending not None, list heads not None, uint64_t revision, uint64_t first_change, /):
    """Add the rows that delete the keys of these (row key, head) pairs, and return the keys and their records.

    The rows are those of `Keyspace.write`. They are added one kind after the other, which is faster for the engine.
    """
    cdef list keys = [], positions = [], records = []
    cdef bytes row, head, key, position, record
    cdef const char* lease
    cdef const char* sized_key
    cdef uint64_t no_lease = 0

    # Build the records, and detach the keys from their leases.
    for row, head in heads:
        if not row or len(row) - 1 > UINT16_MAX or len(head) != HEAD_BYTES:
            raise Corruption("the head of a key is malformed")
        key = row[1:]
        positions.append(position_of(revision, first_change + len(keys)))
        records.append(deletion_record(key, head))
        keys.append(key)
        lease = PyBytes_AS_STRING(head) + LEASE_AT
        if memcmp(lease, &no_lease, LEASE_BYTES) != 0:
            pending[row_key(b"a", lease, LEASE_BYTES, key, len(key))] = None

    # Note the deletions, remove the heads, keep them for past reads, and append the records to the history.
    for key, position in zip(keys, positions):
        pending[b"d" + key] = position
    for row, _ in heads:
        pending[row] = None
    for (_, head), record, position in zip(heads, records, positions):
        # A deletion has no value, so its record ends with the length of the key and the key, as an `o` row needs them.
        sized_key = PyBytes_AS_STRING(record) + HEAD_BYTES
        pending[row_key(b"o", sized_key, len(record) - HEAD_BYTES, position, POSITION_BYTES)] = head
    for record, position in zip(records, positions):
        pending[b"r" + position] = record
    return keys, records


def keys_of_kinds(dict rows not None, bytes kinds not None, /):
    """Return the row keys whose first byte is in `kinds`."""
    cdef bytes key
    return [key for key in rows if key and PyBytes_AS_STRING(key)[0] in kinds]


def rows_bytes(dict rows not None, /):
    """Return the size of all keys and values."""
    cdef Py_ssize_t size = 0
    for key, value in rows.items():
        size += len(key) + (0 if value is None else len(value))
    return size


def fill_batch(batch, dict rows not None, /):
    """Add the rows to a WriteBatch. A value of None deletes its row."""
    put, delete = batch.put, batch.delete
    for key, value in rows.items():
        if value is None:
            delete(key)
        else:
            put(key, value)
