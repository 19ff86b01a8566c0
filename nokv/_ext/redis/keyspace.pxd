"""The classes through which Redis commands read and change keys. keyspace.pyx explains them and the stored layout.

A *row* is a key and value of the underlying store. Each Redis key has one row called its *head*, and a collection or a long
string has further rows. A *step* (step.pxd) reads rows and collects the writes that are committed together.
"""

cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from nokv._ext.redis.step cimport Step

cdef enum:
    ANY_KIND = -1                       # for a lookup that accepts every kind of key
    SHORT_STRING = 0                    # only in a stored head, which holds the value; its Entry has the kind STRING
    STRING = 1
    HASH = 2
    SET = 3
    ZSET = 4
    LIST = 5
    STREAM = 6
    EXPIRING_HASH = 7                   # only in a stored head; its Entry has the kind HASH
    NOT_STORED = -1                     # a value of Entry.stored_expiry: the key has no stored head
    COMMANDS_MAX = 512                  # the number of commands that Stats can count
    CHUNK_BYTES = 16384                 # of a long string

cdef struct CommandCounts:
    uint64_t calls, ns, rejected, failed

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

@cython.final
cdef class Stats:
    cdef CommandCounts[COMMANDS_MAX] commands
    cdef public uint64_t hits, misses

@cython.final
cdef class UseTable:                    # when and how often keys were used, for choosing which to evict
    cdef uint64_t* slots                # each has a time and a count; a key's hash (`digest`) selects two
    cdef uint64_t mask, random          # the number of slots minus 1, and the state of a random generator
    cdef uint64_t last_use(self, uint64_t digest) noexcept
    cdef int touch(self, bytes head_row, int64_t now_ms) except -1

cdef class SharedState:                 # what all steps of one gateway share
    cdef readonly bint has_peers        # other gateways may change the same keys
    cdef uint64_t id_high, id_low       # the last id that was given to the rows of a key
    cdef uint32_t version_token         # the last token that was given to a head
    cdef public tuple spaces
    # The classes of keyspace events to send, and the error for commands that add data (None while they are allowed).
    cdef public str events, refusal
    cdef public bint throttled          # set by the memory quota; writes then leave the direct path of dispatch.pyx
    # The threshold of the slow log (negative if it is off), and the bytes that may be written before space is checked
    # again.
    cdef public int64_t slow_ns, room_bytes
    cdef public Stats stats
    cdef public UseTable uses
    cdef public frozenset held_keys     # the keys of a long command that is writing, or None; other writes must wait
    cdef public uint64_t expired_keys, changes
    cdef bytes next_id(self)

cdef class Keyspace:                    # the keys as one step sees them
    cdef readonly SharedState state
    cdef readonly Step step
    cdef public Stats stats
    cdef public tuple spaces
    cdef readonly Space space           # the prefixes of the selected database, `db`
    cdef readonly int db
    cdef public bytes slot              # selects the counter row to which this step adds
    cdef public str events
    cdef public dict heads_read         # row -> head as it was read, for validation at the commit; None if not needed
    # `changed` and `expired` list (database, key) pairs, where a key of None stands for the whole database.
    cdef readonly list changed, expired, messages
    # `needs_write` is set once the step has seen something expire, and `counts_hits` while a command runs that only
    # reads.
    cdef public bint needs_write, has_watch_markers, counts_hits
    cdef int use(self, int db) except -1        # selects a database
    # For a missing key, `lookup_key` returns None and `open_key` an empty entry, which is not stored until it is saved.
    cdef Entry lookup_key(self, bytes key, int kind)
    cdef Entry open_key(self, bytes key, int kind)
    cdef Entry replace_key(self, bytes key, int kind, Entry old)
    cdef int save_key(self, Entry entry, bytes event, bint new_version) except -1
    # `remove_key` is `free_rows`, which deletes the further rows or leaves them to the sweeper, followed by
    # `drop_head`.
    cdef int remove_key(self, Entry entry) except -1
    cdef int drop_head(self, Entry entry) except -1
    cdef int free_rows(self, Entry entry) except -1
    # Update the expiry index and the database's counts. `expiry` is the new head's, or NOT_STORED after a removal.
    cdef int account(self, Entry entry, int64_t expiry) except -1
    cdef int index_field_expiry(self, Entry entry, int64_t expiry) except -1
    cdef int load_bounds(self, Entry entry) except -1
    cdef int emit(self, str event_class, bytes event, bytes key) except -1

cdef int64_t parse_integer(bytes word) except? -1
cdef int64_t checked_sum(int64_t before, int64_t change) except? -1
# Turn two inclusive indexes, which count from the end if negative, into the bounds of a slice.
cdef void index_range(int64_t* start, int64_t* stop, int64_t size) noexcept
