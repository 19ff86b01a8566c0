"""Builds the protobuf responses of the etcd server directly as bytes, also from its stored rows.

Joining bytes is cheaper than creating a message object for each key, and one encoded event can be sent to many watchers.
The field numbers are those of proto/nokv/pb/etcd.proto, and the rows are in docs/internals/formats/etcd_store.md. A row
that is too short raises Corruption. All functions are pure.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from cpython.long cimport PyLong_AsUnsignedLongLongMask
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy

from nokv._ext.base.buffer cimport Buffer, reserve
from nokv._ext.base.codec cimport put_varint, varint_size

from nokv.errors import Corruption

cdef enum:
    VARINT = 0              # the wire type of numbers
    SIZED = 2               # the wire type of bytes and messages
    FIELD_MAX = 15          # a tag has one byte
    VARINT_BYTES_MAX = 10

cdef enum:                  # the tags of the fields of a KeyValue
    KEY_TAG = 1 << 3 | SIZED
    CREATED_TAG = 2 << 3 | VARINT
    MODIFIED_TAG = 3 << 3 | VARINT
    VERSION_TAG = 4 << 3 | VARINT
    VALUE_TAG = 5 << 3 | SIZED
    LEASE_TAG = 6 << 3 | VARINT

cdef enum:                  # the layout of a head and of a record's header, as HEAD and RECORD in nokv/gateways/etcd/core/keyspace.py
    REVISION_BYTES = 8
    POSITION_BYTES = 12     # a head and a record both begin with a position, which is a revision and an index
    CREATED_AT = 12
    VERSION_AT = 20
    LEASE_AT = 28
    HEAD_BYTES = 36
    KEY_SIZE_AT = 36        # only in a record
    RECORD_BYTES = 38


cdef struct KeyValue:
    const uint8_t* key
    const uint8_t* value
    size_t key_size, value_size
    uint64_t created, modified, version, lease


cdef inline const uint8_t* data_of(bytes data) noexcept:
    return <const uint8_t*>PyBytes_AS_STRING(data)


cdef inline uint64_t big_endian(const uint8_t* p, int size) noexcept:
    cdef uint64_t value = 0
    cdef int i
    for i in range(size):
        value = value << 8 | p[i]
    return value


cdef inline uint8_t tag_of(int field, int kind) except 0:
    if not 0 < field <= FIELD_MAX:
        raise ValueError(f"the field number {field} is out of range")
    return field << 3 | kind


cdef inline uint8_t* put_number(uint8_t* out, uint8_t tag, uint64_t value) noexcept:
    out[0] = tag
    return out + 1 + put_varint(out + 1, value)


cdef inline uint8_t* put_bytes(uint8_t* out, uint8_t tag, const uint8_t* data, size_t size) noexcept:
    out = put_number(out, tag, size)
    memcpy(out, data, size)
    return out + size


cdef size_t size_of(const KeyValue* kv) noexcept:
    """Return the encoded size. The key and three numbers are always there, each with a tag of one byte."""
    cdef size_t size = 4 + varint_size(kv.key_size) + kv.key_size
    size += varint_size(kv.created) + varint_size(kv.modified) + varint_size(kv.version)
    if kv.value_size:
        size += 1 + varint_size(kv.value_size) + kv.value_size
    return size + (1 + varint_size(kv.lease) if kv.lease else 0)


cdef uint8_t* put_key_value(uint8_t* out, const KeyValue* kv) noexcept:
    out = put_bytes(out, KEY_TAG, kv.key, kv.key_size)
    out = put_number(out, CREATED_TAG, kv.created)
    out = put_number(out, MODIFIED_TAG, kv.modified)
    out = put_number(out, VERSION_TAG, kv.version)
    if kv.value_size:
        out = put_bytes(out, VALUE_TAG, kv.value, kv.value_size)
    return put_number(out, LEASE_TAG, kv.lease) if kv.lease else out


def varint(value, /):
    """Encode an int64 or uint64."""
    cdef uint8_t[VARINT_BYTES_MAX] out
    return out[:put_varint(out, PyLong_AsUnsignedLongLongMask(value))]


def number(int field, value, /):
    """Encode an integer, enum or bool field. As in protobuf, a value of 0 is left out."""
    cdef uint8_t[1 + VARINT_BYTES_MAX] out
    cdef uint64_t bits = PyLong_AsUnsignedLongLongMask(value)
    return out[:put_number(out, tag_of(field, VARINT), bits) - out] if bits else b""


def nested(int field, bytes data not None, /):
    """Encode a bytes, string or message field."""
    cdef bytes encoded = PyBytes_FromStringAndSize(NULL, 1 + varint_size(len(data)) + len(data))
    put_bytes(<uint8_t*>data_of(encoded), tag_of(field, SIZED), data_of(data), len(data))
    return encoded


def key_value(bytes key not None, created, modified, version, lease, bytes value not None, /):
    """Encode the KeyValue message of an existing key."""
    cdef KeyValue kv
    kv.key = data_of(key)
    kv.key_size = len(key)
    kv.value = data_of(value)
    kv.value_size = len(value)
    kv.created = PyLong_AsUnsignedLongLongMask(created)
    kv.modified = PyLong_AsUnsignedLongLongMask(modified)
    kv.version = PyLong_AsUnsignedLongLongMask(version)
    kv.lease = PyLong_AsUnsignedLongLongMask(lease)
    cdef bytes encoded = PyBytes_FromStringAndSize(NULL, size_of(&kv))
    put_key_value(<uint8_t*>data_of(encoded), &kv)
    return encoded


def pop_key_values(int field, list heads not None, get, Py_ssize_t keys_max, size_t bytes_max, /):
    """Remove (row key, head) pairs from the end of `heads` until a limit is reached, and encode them as a repeated field.

    `get(row key)` returns a record. If it is None, the values are left out.
    """
    cdef Buffer out = Buffer(NULL, 0, 0)
    cdef KeyValue kv
    cdef bytes row, head, record
    cdef uint8_t[1 + POSITION_BYTES] record_key
    cdef uint8_t tag = tag_of(field, SIZED)
    cdef size_t size
    record_key[0] = ord("r")
    try:
        while heads and keys_max > 0 and out.size < bytes_max:
            keys_max -= 1
            row, head = heads.pop()
            if not row or head is None or len(head) != HEAD_BYTES:
                raise Corruption("the head of a key is malformed")
            kv.key = data_of(row) + 1   # a row key begins with one byte that gives its kind
            kv.key_size = len(row) - 1
            kv.value_size = 0
            kv.modified = big_endian(data_of(head), REVISION_BYTES)
            kv.created = big_endian(data_of(head) + CREATED_AT, 8)
            kv.version = big_endian(data_of(head) + VERSION_AT, 8)
            kv.lease = big_endian(data_of(head) + LEASE_AT, 8)
            if get is not None:
                memcpy(record_key + 1, data_of(head), POSITION_BYTES)
                record = get(record_key[:1 + POSITION_BYTES])
                size = RECORD_BYTES + kv.key_size
                if record is None or <size_t>len(record) < size:
                    raise Corruption(f"the record of revision {kv.modified} is missing")
                kv.value = data_of(record) + size
                kv.value_size = len(record) - size
            size = size_of(&kv)
            if not reserve(&out, 1 + VARINT_BYTES_MAX + size):    # a tag and a varint precede the message
                raise MemoryError
            out.size = put_key_value(put_number(out.data + out.size, tag, size), &kv) - out.data
        return out.data[:out.size] if out.size else b""
    finally:
        free(out.data)


def change_of(bytes row not None, bytes record not None, /):
    """Return the fields of a `Change` (nokv/gateways/etcd/core/dump.py) for a record and its row key."""
    cdef const uint8_t* p = data_of(record)
    cdef size_t size = len(record)
    cdef size_t value_at = RECORD_BYTES + (big_endian(p + KEY_SIZE_AT, 2) if size >= RECORD_BYTES else 0)
    if len(row) != 1 + POSITION_BYTES or size < value_at:
        raise Corruption("the record of a change is malformed")
    cdef const uint8_t* position = data_of(row) + 1
    cdef uint64_t version = big_endian(p + VERSION_AT, 8)
    return (
        big_endian(position, REVISION_BYTES),
        big_endian(position + REVISION_BYTES, POSITION_BYTES - REVISION_BYTES),
        p[RECORD_BYTES:value_at],   # the key
        version == 0,               # the change is a delete
        p[value_at:size],           # the value
        big_endian(p + CREATED_AT, 8),
        version,
        <int64_t>big_endian(p + LEASE_AT, 8),
    )
