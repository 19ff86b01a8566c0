"""The decoded head of a Redis key. heads.pyx explains it and the stored layout."""

cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

cdef enum:
    SHORT_STRING = 0                    # only in a stored head, which holds the value; its Entry has the kind STRING
    STRING = 1
    HASH = 2
    SET = 3
    ZSET = 4
    LIST = 5
    STREAM = 6
    EXPIRING_HASH = 7                   # only in a stored head; its Entry has the kind HASH
    NOT_STORED = -1                     # a value of Entry.stored_expiry: the key has no stored head
    CHUNK_BYTES = 16384                 # of a long string
    NUMBER_BYTES = 8
    ID_BYTES = 12                       # of the id with which the prefix of a key's rows ends

@cython.final
cdef class Space:                       # the row prefixes of one database
    cdef readonly object number
    cdef readonly bytes prefix, counters, expiries, field_expiries, heads, members

@cython.final
cdef class Entry:                       # the decoded head of one key
    # A short string has its `value` here. Any other key has rows under the prefix `rows`.
    cdef public bytes key, value, rows
    cdef public int kind                # STRING to STREAM
    cdef public uint32_t version_token  # changes with every write that WATCH must notice
    # `size` counts bytes or members. An expiry of 0 means never, and no field of a hash expires before
    # `field_expiry_ms`. The `stored_` values are those of the stored head, so that a save knows which index rows to
    # remove.
    cdef public int64_t size, expires_ms, stored_expiry, field_expiry_ms, stored_field_expiry
    cdef uint64_t[6] numbers            # the further fields of the head, whose meaning depends on the kind
    cdef bytes lowest, highest          # prefixes of a sorted set's first and last item; None until `load_bounds`

cdef Entry new_entry(bytes key, int kind, bytes rows)
cpdef bytes encode_head(Entry entry)
cpdef Entry decode_head(Space space, bytes key, bytes head)
cdef bytes encode_bounds(Entry entry)
cdef int decode_bounds(Entry entry, bytes bounds) except -1
