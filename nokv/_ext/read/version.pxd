"""An immutable set of tables by level. The tables of level 0 overlap and go from newest to oldest. The others are sorted and disjoint."""

cimport cython
from libc.stdint cimport uint8_t, uint64_t

from nokv._ext.sst.block cimport TableData
from nokv._ext.sst.blockcache cimport CachedBlock
from nokv._ext.sst.pointread cimport Lead
from nokv._ext.base.cursor cimport Cursor, Slice, compare_bytes
from nokv._ext.base.ranges cimport RangeList, RangeSource

cdef struct Level:
    TableData** tables
    Slice* largest                      # below level 0: copies of their largest keys, close together for the search
    int count

cdef enum:
    SORTED_RUNS_MAX = 8                 # levels below 0 whose tables are prefetched together

cdef struct Hint:                       # the state of prefetching for one key
    int count
    int next_level                      # the first of Version.filled_levels that `tables` does not cover
    TableData* tables[SORTED_RUNS_MAX]  # the tables below level 0 whose range includes the key, from the top
    Lead lead

cdef inline int find_table(const Slice* largest, int count, const uint8_t* prefix, size_t size) noexcept nogil:
    """Return the first table whose largest key is >= prefix, or `count`."""
    cdef int low = 0
    cdef int high = count
    cdef int middle
    while low < high:
        middle = low + (high - low) // 2
        if compare_bytes(largest[middle].data, largest[middle].size, prefix, size) < 0:
            low = middle + 1
        else:
            high = middle
    return low

@cython.final
cdef class Version:
    cdef readonly tuple levels          # a tuple of Tables for each level
    cdef readonly dict values           # number -> ValueFile that the tables refer to
    cdef readonly uint64_t newest_sequence      # the newest sequence in its tables
    cdef public dict families           # name -> id when this version was made, or None if unknown; never changed
    cdef Level* data                    # the same tables as `levels`, for code without Python objects
    cdef int level_count
    cdef Level** filled_levels          # the levels below 0 that have tables, from the top
    cdef int filled_count
    cdef RangeSource* range_sources     # the range deletes: a source for each table of level 0 and each level below
    cdef int range_source_count
    cdef RangeList** range_lists        # the lists of all sources, one source after the other

    # Find the newest entry of `prefix` (family || user key) with a sequence <= `sequence`. `hash` is filter_hash(prefix). Return 1
    # if there is one, which may be a delete, 0 if there is none, or a negative CursorStatus to pass to raise_status. See table_get
    # in sst/pointread.pxd for the lifetime of `value`.
    cdef int get(self, const uint8_t* prefix, size_t prefix_size, uint64_t hash, uint64_t sequence, Slice* value, int* kind,
                 CachedBlock** pin) noexcept nogil
    # The same, with the hint that prefetch_filters has filled for this key.
    cdef int get_hinted(self, const uint8_t* prefix, size_t prefix_size, uint64_t hash, uint64_t sequence, Slice* value, int* kind,
                        CachedBlock** pin, const Hint* hint) noexcept nogil
    # The two steps of prefetching for a get. The first asks for the filters. The second reads them, finds the key's place in the
    # first table that may hold the key (`hint.lead`), and returns that table or NULL.
    cdef void prefetch_filters(self, const uint8_t* prefix, size_t prefix_size, uint64_t hash, Hint* hint) noexcept nogil
    cdef TableData* find_lead(self, const uint8_t* prefix, size_t prefix_size, uint64_t hash, Hint* hint) noexcept nogil
    # Return False if no table has an entry of `prefix`. This reads only filters, and needs no GIL.
    cdef bint may_hold(self, const uint8_t* prefix, size_t prefix_size) noexcept nogil
    cdef int cursor_count(self) noexcept nogil                          # how many cursors add_cursors makes
    # Return the number of cursors made, or a negative CursorStatus and make none. See sst/tablecursor.pxd for `cached`.
    cdef int add_cursors(self, Cursor** out, int max, bint cached) noexcept nogil
    cdef int _destroy_cursors(self, Cursor** out, int n) noexcept nogil
    cdef int _gather_ranges(self) except -1
    cpdef raise_status(self, int status)
