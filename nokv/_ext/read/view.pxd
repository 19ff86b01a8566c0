"""The structs and classes of the read side, for the compiled code that reads a database. view.pyx documents them."""

from libc.stdint cimport uint8_t, uint64_t

from nokv._ext.base.cursor cimport Cursor, Slice
from nokv._ext.base.skipcache cimport SkipCache, Passage
from nokv._ext.memtable.snapshotlist cimport SnapshotList
from nokv._ext.memtable.memtable cimport MemTable
from nokv._ext.read.version cimport Version

cdef enum:
    STATE_OPEN = 0
    STATE_CLOSED = 1
    STATE_FORKED = 2                    # this is the child of a fork, and the parent still owns the directory

cdef struct Walker:                     # the cursor and buffers of a scan; they point into its view
    Cursor* c
    bint kept                           # the view may keep it for the next scan, because it does not depend on a sequence
    uint8_t* key                        # for the scan's own use
    size_t key_room
    Passage passage

cdef class View:
    """The memtables and tables that a read searches, from newest to oldest. A view is never changed, only replaced."""
    cdef readonly MemTable mem
    cdef readonly tuple immutables      # of MemTable, newest first
    cdef readonly Version version
    cdef SkipCache* runs                # the tombstone skip cache: key ranges in which readers found no value
    cdef bint frozen                    # all of its readers read at one sequence, and no write goes through it
    cdef Walker* idle                   # left by a finished scan, so that most scans create no cursors; may be NULL
    cdef void give_back(self, Walker* walker) noexcept

cdef class Store:
    """A database as readers see it."""
    cdef public View _view
    cdef public uint64_t sequence       # of the newest visible entry
    cdef public int _state              # STATE_OPEN, ...
    cdef public bint _expiring          # True once an expiring value has been written or found here
    cdef public int _family_count       # ids 0 .. _family_count - 1 exist
    cdef public object _now_ms          # set once by the owner: () -> the time in Unix ms
    cdef public object _family_id       # set once by the owner: (name) -> the id of this family, or NotFound
    cdef readonly uint64_t _newest_snapshot     # the largest sequence in `held`, or 0
    cdef SnapshotList* held             # the sequences that readers hold
    cdef uint64_t* live                 # the values of `held` in rising order; some may have been released
    cdef Py_ssize_t live_count
    cdef SnapshotList* read_times       # the times at which held views judge expiry
    cdef readonly uint64_t _gets, _hits, _scans
    cdef readonly uint64_t passed       # entries that scans and iterators stepped over because they gave no value
    cdef object __weakref__
    cdef int check_open(self) except -1
    # `now_ms` is the time of the view. A single read passes 0, and then the clock is read if the value can expire.
    cdef object read(self, uint8_t family, object key, uint64_t sequence, object default, uint64_t now_ms)
    cdef object read_in(self, View view, uint8_t family, object key, uint64_t sequence, object default, uint64_t now_ms)
    cdef list read_many(self, uint8_t family, object keys, uint64_t sequence, uint64_t now_ms)
    cdef uint64_t now_ms(self) except? 0
    cdef uint64_t now_ms_at(self, uint64_t sequence) except? 0
    # Return the time at which a new view judges expiry, or 0 if no value can expire.
    cdef uint64_t view_time(self) except? 0
    cdef object user_value(self, View view, int kind, const Slice* value)
    # Keep the versions that a reader at `sequence` sees, until `let_go` is called with the same sequence.
    cdef int hold(self, uint64_t sequence) except -1
    cdef void let_go(self, uint64_t sequence) noexcept
    cdef int pin_read_time(self, uint64_t now_ms) except -1
    cdef void unpin_read_time(self, uint64_t now_ms) noexcept
    # Return a walker for a reader at `sequence`. The caller returns it with View.give_back.
    cdef Walker* take_walker(self, View view, uint64_t sequence) except NULL
    # A raw cursor merges all entries of the view. `hide` wraps it in a cursor that applies the range deletes, and
    # `open_cursor` does both.
    cdef Cursor* open_cursor(self, View view, uint64_t sequence, bint cached=*) except NULL
    cdef Cursor* hide(self, View view, Cursor* inner, uint64_t sequence) except NULL
    cdef Cursor* open_raw_cursor(self, View view, bint cached=*) except NULL
    # Return True if a range delete after the sequence `after` overlaps lower <= key < upper. `upper` may be NULL.
    cdef bint range_written(self, View view, Slice lower, const Slice* upper, uint64_t after) except *
