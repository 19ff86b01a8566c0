cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from nokv._ext.redis.step cimport Step

cdef enum:
    ANY_KIND = -1
    SHORT_STRING = 0
    STRING = 1
    HASH = 2
    SET = 3
    ZSET = 4
    LIST = 5
    STREAM = 6
    EXPIRING_HASH = 7                   # only in a stored head; its Entry has the kind HASH
    NOT_STORED = -1
    COMMANDS_MAX = 512
    CHUNK_BYTES = 16384                 # of a long string

cdef struct CommandCounts:
    uint64_t calls, ns, rejected, failed

@cython.final
cdef class Space:
    cdef readonly object number
    cdef readonly bytes prefix, counters, expiries, field_expiries, heads, members

@cython.final
cdef class Entry:
    cdef public bytes key, value, rows
    cdef public int kind
    cdef public uint32_t version_token
    cdef public int64_t size, expires_ms, stored_expiry, field_expiry_ms, stored_field_expiry
    cdef uint64_t[6] numbers
    cdef bytes lowest, highest          # see Keyspace.load_bounds

@cython.final
cdef class Stats:
    cdef CommandCounts[COMMANDS_MAX] commands
    cdef public uint64_t hits, misses

@cython.final
cdef class UseTable:
    cdef uint64_t* slots
    cdef uint64_t mask, random
    cdef uint64_t last_use(self, uint64_t digest) noexcept
    cdef int touch(self, bytes head_row, int64_t now_ms) except -1

cdef class SharedState:
    cdef readonly bint has_peers
    cdef uint64_t id_high, id_low
    cdef uint32_t version_token
    cdef public tuple spaces
    cdef public str events, refusal
    cdef public bint throttled
    cdef public int64_t slow_ns, room_bytes
    cdef public Stats stats
    cdef public UseTable uses
    cdef public frozenset held_keys
    cdef public uint64_t expired_keys, changes
    cdef bytes next_id(self)

cdef class Keyspace:
    cdef readonly SharedState state
    cdef readonly Step step
    cdef public Stats stats
    cdef public tuple spaces
    cdef readonly Space space
    cdef readonly int db
    cdef public bytes slot
    cdef public str events
    cdef public dict heads_read
    cdef readonly list changed, expired, messages
    cdef public bint needs_write, has_watch_markers, counts_hits
    cdef int use(self, int db) except -1
    cdef Entry lookup_key(self, bytes key, int kind)
    cdef Entry open_key(self, bytes key, int kind)
    cdef Entry replace_key(self, bytes key, int kind, Entry old)
    cdef int save_key(self, Entry entry, bytes event, bint new_version) except -1
    cdef int remove_key(self, Entry entry) except -1
    cdef int drop_head(self, Entry entry) except -1
    cdef int free_rows(self, Entry entry) except -1
    cdef int account(self, Entry entry, int64_t expiry) except -1
    cdef int index_field_expiry(self, Entry entry, int64_t expiry) except -1
    cdef int load_bounds(self, Entry entry) except -1
    cdef int emit(self, str event_class, bytes event, bytes key) except -1

cdef int64_t parse_integer(bytes word) except? -1
cdef int64_t checked_sum(int64_t before, int64_t change) except? -1
cdef void index_range(int64_t* start, int64_t* stop, int64_t size) noexcept
