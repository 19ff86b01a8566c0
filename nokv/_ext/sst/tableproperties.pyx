"""The tags of a table's properties, which never change, and their encoding (docs/internals/formats/sst.md)."""

from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint64_t

from nokv._ext.base.codec cimport put_varint

PROPERTIES = {
    1: "entries",
    2: "deletes",
    3: "min_sequence",
    4: "max_sequence",
    5: "raw_bytes",
    6: "blocks",
    7: "smallest",
    8: "largest",
    9: "codec",
    10: "created_ms",
    11: "external",
    12: "families",                     # external tables only: "id name" lines, which prevent reading it under other ids
    13: "expiring",                     # how many entries have an expiry
    14: "range_deletes",                # how many fragments
    15: "range_block_bytes",            # size of the range block's payload, which ends where the filter block begins
    16: "expiries",                     # varints: by when each of so many equal parts of these entries has expired
    20: "value_files",                  # pairs of varints: number of a value file, bytes of values that are referred to in it
    21: "hash_block_bytes",             # size of the hash block's payload
    22: "dictionary_bytes",             # size of the dictionary block's payload
    23: "dictionary",                   # the digest of that payload
    24: "groups",
    25: "value_bytes",                  # of all values before packing
    26: "stored_value_bytes",           # of all values as they are stored
}
OPTIONAL_PROPERTIES = frozenset(name for tag, name in PROPERTIES.items() if tag >= 13)      # these are left out if they are 0 or empty
TEXT_PROPERTIES = frozenset((7, 8, 12, 16, 20, 23))


def encode_properties(properties):
    """Return the payload of a properties block: a varint tag, a varint length and the bytes of each value. A number is a varint."""
    out = bytearray()
    for tag, name in PROPERTIES.items():
        value = properties.get(name, 0) if name in OPTIONAL_PROPERTIES else properties[name]
        if name in OPTIONAL_PROPERTIES and not value:
            continue
        data = value if isinstance(value, bytes) else varint(value)
        out += varint(tag) + varint(len(data)) + data
    return bytes(out)


cdef bytes varint(uint64_t value):
    cdef uint8_t[10] room
    cdef size_t n = put_varint(room, value)
    return PyBytes_FromStringAndSize(<const char*>room, <Py_ssize_t>n)
