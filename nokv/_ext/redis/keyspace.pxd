"""The class through which Redis commands read and change keys. keyspace.pyx explains it.

A *row* is a key and value of the underlying store. Each Redis key has one row called its *head*, and a collection or a long
string has further rows. A *unit* of work (unit.pxd) reads rows and collects the writes that are committed together.
"""

from libc.stdint cimport int64_t

from nokv._ext.redis.heads cimport Entry, Space
from nokv._ext.redis.state cimport SharedState, Stats
from nokv._ext.redis.unit cimport UnitOfWork

cdef enum:
    ANY_KIND = -1                       # for a lookup that accepts every kind of key

cdef class Keyspace:                    # the keys as one unit sees them
    cdef readonly SharedState state
    cdef readonly UnitOfWork unit
    cdef public Stats stats
    cdef public tuple spaces
    cdef readonly Space space           # the prefixes of the selected database, `db`
    cdef readonly int db
    cdef public bytes slot              # selects the counter row to which this unit adds
    cdef public str events
    cdef public dict heads_read         # row -> head as it was read, for validation at the commit; None if not needed
    # `changed` and `expired` list (database, key) pairs, where a key of None stands for the whole database.
    cdef readonly list changed, expired, messages
    # `needs_write` is set once the unit has seen something expire, and `counts_hits` while a command runs that only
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
