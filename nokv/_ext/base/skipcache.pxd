"""The tombstone skip cache: key ranges without a value ("runs") that one reader has walked and later ones skip.

A run states that no key in first <= key < end (family || user key) has a value for a reader at `sequence` or later
whose time is `now_ms` or later. A put into the run cuts it, and deletes leave it valid. Runs are never stored, and no
entry is removed because of one. Code that must see deletes (flushes, compactions and a commit's conflict check) walks
the entries as they are.

A *passage* is one stretch of entries without a value that a reader crosses. It may become a run when it ends. A *watch* notes
the puts that happen meanwhile, so that no run is recorded over a key that has just got a value.

The GIL guards everything here, including the work that puts do.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from nokv._ext.base.cursor cimport Cursor, Slice

cdef enum:
    # A reader that goes backward steps over at most this many versions of a key, oldest first, before it seeks to the
    # version that it sees.
    VERSIONS_MAX = 16
    # Entries without a value that a reader steps over before it looks for a run; a power of two.
    LOOKUP_STEPS = 4

cdef struct TombstoneRun:           # the keys `first` and `end` follow this struct
    uint64_t sequence
    uint64_t now_ms                 # 0 if the run contains no expired value
    uint64_t entries                # the approximate number of entries that the run lets a reader skip
    uint64_t priority               # the run with the lowest priority is evicted first; see `insert`
    uint32_t first_size
    uint32_t end_size

cdef struct Watch:                  # records the puts that happen while a reader is finding runs
    Watch* following                # the next one in SkipCache.watches
    const uint8_t* lower            # puts below this key are ignored
    size_t lower_size
    bint broken                     # there was no memory for `key`
    uint8_t* key                    # the smallest key that was put meanwhile, or NULL
    size_t size, room

cdef struct SkipCache:
    int references                  # memtables, views and watches share a cache
    bint eager                      # there are runs or watches, so puts must check them
    int count                       # the number of runs
    int credit                      # how many more runs puts may cut in two; readers earn credit by walking entries
    uint64_t age                    # the priority of the run that was evicted last
    TombstoneRun** runs             # disjoint, in key order
    Watch* watches
    uint64_t written                # every sequence up to here came through a memtable, or was found when the directory was opened
    uint64_t floor                  # what a reader found at an earlier sequence may have changed without a put

cdef struct Edge:                   # a key in a buffer that grows
    uint8_t* key
    size_t size, room

cdef struct Passage:                # the state of a reader that is skipping entries without a value
    SkipCache* runs                 # NULL if the reader neither uses nor records runs
    Watch* watch                    # NULL if the reader's findings hold only for its own view, and are not recorded
    # Move the cursor to the last entry below `target`. NULL if a seek followed by a step back does the same.
    void (*seek_below)(Cursor* c, Slice target) noexcept nogil
    uint64_t sequence, now_ms
    bint marked                     # the reader has found no value between `low` and `high`
    int64_t yielded                 # the reader's count of values when this passage began
    Edge low, high
    Edge sought                     # see find_version
    uint64_t walked                 # entries between `low` and `high` that the reader had to step over
    uint64_t spared                 # entries between them that known runs let it skip
    int jumps                       # the number of those runs
    int steps                       # entries stepped over since the reader last looked for a run
    uint64_t passed                 # the total number of entries stepped over

cdef SkipCache* skip_cache_new() noexcept nogil                         # returns NULL if there is no memory
cdef SkipCache* skip_cache_retain(SkipCache* cache) noexcept nogil
cdef void skip_cache_release(SkipCache* cache) noexcept nogil
# Invalidate the cache if tables have come from elsewhere, which shows as a sequence that no memtable had. `newest` is
# the largest sequence in the tables, and `written` the largest in the memtables.
cdef void skip_cache_check(SkipCache* cache, uint64_t newest, uint64_t written) noexcept nogil
# Note that `key` is getting a value. The writer must call this for every put while `eager` is set.
cdef void skip_cache_put(SkipCache* cache, const uint8_t* key, size_t size) noexcept nogil
# Record that no key between `first` and `end` has a value as of `sequence`. `entries` is the approximate number of
# entries in that range.
cdef void skip_cache_record(SkipCache* cache, const uint8_t* first, size_t first_size, const uint8_t* end,
                            size_t end_size, uint64_t sequence, uint64_t now_ms, uint64_t entries) noexcept nogil

# Between these two calls, `w` records puts. The reader must keep `w` and `lower` in place until watch_end.
cdef void watch_begin(SkipCache* cache, Watch* w, const uint8_t* lower, size_t lower_size) noexcept nogil
cdef void watch_end(SkipCache* cache, Watch* w) noexcept nogil

# Look for a run to jump over. This is called for every LOOKUP_STEPS-th entry that was not a value. `c` must be on an entry
# that has not been handled yet, or that was not a value either. `yielded` differs from the previous call if the reader
# has met a value since then. Return True if `c` has jumped over a run and is on the next entry to read.
#
# With `includes_key`, the reader states that it has not met a value of the cursor's key so far. A new run then begins with that
# key, so the next reader that looks at the same place finds the run at once.
cdef bint pass_over(Passage* p, Cursor* c, int64_t yielded, bint backward, bint includes_key) noexcept nogil

cdef inline bint pass_entry(Passage* p, Cursor* c, int64_t yielded, bint backward, bint includes_key) noexcept nogil:
    """Count an entry that was not a value, and call `pass_over` when it is due. Return True if `c` has jumped."""
    p.passed += 1
    p.steps += 1
    if p.steps < LOOKUP_STEPS:
        return False
    p.steps = 0
    return pass_over(p, c, yielded, backward, includes_key)

# Move `c` to the last entry below the internal key `target`.
cdef void go_below(Passage* p, Cursor* c, Slice target) noexcept nogil
# find_version moves `c` to the version of `key` that the reader sees, and returns False if there is none.
# leave_versions then moves `c` below all versions of that key.
cdef bint find_version(Passage* p, Cursor* c, const uint8_t* key, size_t size) noexcept nogil
cdef void leave_versions(Passage* p, Cursor* c) noexcept nogil
# Record the run that the reader has found, if it is worth it. A new passage may then begin.
cdef void pass_end(Passage* p) noexcept nogil
cdef void pass_free(Passage* p) noexcept nogil
