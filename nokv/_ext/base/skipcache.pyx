"""The tombstone skip cache: key ranges ("runs", see skipcache.pxd) that readers have found to hold no value.

Without it, each poll of an emptied queue would walk every delete that compaction has not removed yet. RocksDB instead triggers a flush
or a compaction when a scan meets too many deletes. That costs I/O, and the reads before it are still slow.

A reader records a run after walking RUN_ENTRIES_MIN entries, and the next reader walks only a few. A put inside a run
cuts it in two, which costs memory and time. So readers earn one cut for every CREDIT_STEPS entries that they walk, and
without credit the run is forgotten. When there are more than RUNS_MAX runs, those that save the most work are kept.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcmp, memcpy, memmove, memset

from nokv._ext.base.cursor cimport CURSOR_NO_MEMORY, CURSOR_OK, TRAILER_SIZE, Cursor, Slice, compare_bytes, put_trailer

cdef enum:
    RUNS_MAX = 256
    KEY_MAX = 1024                  # the longest key of a run, which bounds its memory
    CREDIT_STEPS = 8
    CREDIT_MAX = 16384

cdef uint64_t RUN_ENTRIES_MIN = 16  # the minimum number of entries that a run must save
cdef uint64_t GROWTH = 8            # a known run is recorded again if it has grown by this many entries
_KNOBS = {"RUN_ENTRIES_MIN": <size_t>&RUN_ENTRIES_MIN, "GROWTH": <size_t>&GROWTH}


# -- the list ---------------------------------------------------------------------------------------------------------
cdef SkipCache* skip_cache_new() noexcept nogil:
    cdef SkipCache* r = <SkipCache*>calloc(1, sizeof(SkipCache))
    if r != NULL:
        r.references = 1
        r.runs = <TombstoneRun**>malloc(RUNS_MAX * sizeof(TombstoneRun*))
        if r.runs == NULL:
            free(r)
            return NULL
    return r


cdef SkipCache* skip_cache_retain(SkipCache* r) noexcept nogil:
    if r != NULL:
        r.references += 1
    return r


cdef void skip_cache_release(SkipCache* r) noexcept nogil:
    if r == NULL:
        return
    r.references -= 1
    if r.references == 0:
        remove(r, 0, r.count)
        free(r.runs)
        free(r)


cdef inline const uint8_t* run_first(const TombstoneRun* run) noexcept nogil:
    return <const uint8_t*>run + sizeof(TombstoneRun)


cdef inline const uint8_t* run_end(const TombstoneRun* run) noexcept nogil:
    return <const uint8_t*>run + sizeof(TombstoneRun) + run.first_size


cdef inline void tell(SkipCache* r) noexcept nogil:
    r.eager = r.count != 0 or r.watches != NULL


cdef void remove(SkipCache* r, int at, int count) noexcept nogil:
    cdef int i
    for i in range(at, at + count):
        free(r.runs[i])
    memmove(&r.runs[at], &r.runs[at + count], (r.count - at - count) * sizeof(TombstoneRun*))
    r.count -= count
    tell(r)


cdef int find(const SkipCache* r, const uint8_t* key, size_t size) noexcept nogil:
    """Return the first run that ends above `key`, or `count`."""
    cdef int low = 0, high = r.count, middle
    while low < high:
        middle = low + (high - low) // 2
        if compare_bytes(run_end(r.runs[middle]), r.runs[middle].end_size, key, size) <= 0:
            low = middle + 1
        else:
            high = middle
    return low


cdef inline TombstoneRun* holding(const SkipCache* r, const uint8_t* key, size_t size, int* at) noexcept nogil:
    """Return the run that contains `key`, or NULL."""
    at[0] = find(r, key, size)
    if at[0] == r.count or compare_bytes(run_first(r.runs[at[0]]), r.runs[at[0]].first_size, key, size) > 0:
        return NULL
    return r.runs[at[0]]


cdef TombstoneRun* new_run(const uint8_t* first, size_t first_size, const uint8_t* end, size_t end_size) noexcept nogil:
    cdef TombstoneRun* run = <TombstoneRun*>malloc(sizeof(TombstoneRun) + first_size + end_size)
    if run != NULL:
        run.first_size = <uint32_t>first_size
        run.end_size = <uint32_t>end_size
        memcpy(<uint8_t*>run + sizeof(TombstoneRun), first, first_size)
        memcpy(<uint8_t*>run + sizeof(TombstoneRun) + first_size, end, end_size)
    return run


cdef void insert(SkipCache* r, int at, TombstoneRun* run) noexcept nogil:
    """Insert a run, which may be NULL after a failed allocation. A full list evicts the run with the lowest priority.

    As in GreedyDual, the priority is the number of entries that a run saves, plus the age of the list when it was last used."""
    cdef int i, least = 0
    if run == NULL:
        return
    run.priority = r.age + run.entries
    if r.count == RUNS_MAX:
        for i in range(1, r.count):
            if r.runs[i].priority < r.runs[least].priority:
                least = i
        r.age = r.runs[least].priority
        remove(r, least, 1)
        at -= least < at
    memmove(&r.runs[at + 1], &r.runs[at], (r.count - at) * sizeof(TombstoneRun*))
    r.runs[at] = run
    r.count += 1
    tell(r)


cdef void skip_cache_check(SkipCache* r, uint64_t newest, uint64_t written) noexcept nogil:
    cdef int i
    if written > r.written:
        r.written = written
    if newest <= r.written:
        return
    r.written = r.floor = newest
    i = r.count
    while i > 0:
        i -= 1
        if r.runs[i].sequence < newest:
            remove(r, i, 1)


cdef void skip_cache_record(SkipCache* r, const uint8_t* first, size_t first_size, const uint8_t* end,
                            size_t end_size, uint64_t sequence, uint64_t now_ms, uint64_t entries) noexcept nogil:
    """Record a run and merge it with those that it touches. That is valid because later readers read at `sequence` or later."""
    cdef int low, high
    cdef TombstoneRun* run
    if sequence < r.floor or first_size > KEY_MAX or end_size > KEY_MAX or compare_bytes(first, first_size, end, end_size) >= 0:
        return
    low = find(r, first, first_size)
    if low > 0 and compare_bytes(run_end(r.runs[low - 1]), r.runs[low - 1].end_size, first, first_size) == 0:
        low -= 1
    high = low
    while high < r.count and compare_bytes(run_first(r.runs[high]), r.runs[high].first_size, end, end_size) <= 0:
        run = r.runs[high]
        sequence = max(sequence, run.sequence)
        now_ms = max(now_ms, run.now_ms)
        entries = max(entries, run.entries)
        high += 1
    if high > low:
        run = r.runs[low]
        if compare_bytes(run_first(run), run.first_size, first, first_size) < 0:
            first = run_first(run)
            first_size = run.first_size
        run = r.runs[high - 1]
        if compare_bytes(run_end(run), run.end_size, end, end_size) > 0:
            end = run_end(run)
            end_size = run.end_size
    run = new_run(first, first_size, end, end_size)
    if run == NULL:
        return
    run.sequence = sequence
    run.now_ms = now_ms
    run.entries = entries
    remove(r, low, high - low)
    insert(r, low, run)


# -- what puts do -----------------------------------------------------------------------------------------------------
cdef void watch_put(Watch* w, const uint8_t* key, size_t size) noexcept nogil:
    cdef uint8_t* fresh
    if w.broken or compare_bytes(key, size, w.lower, w.lower_size) < 0:
        return
    if w.key != NULL and compare_bytes(key, size, w.key, w.size) >= 0:
        return
    if w.key == NULL or size > w.room:
        fresh = <uint8_t*>realloc(w.key, size * 2)
        if fresh == NULL:
            w.broken = True
            return
        w.key = fresh
        w.room = size * 2
    memcpy(w.key, key, size)
    w.size = size


cdef void cut(SkipCache* r, int at, const uint8_t* key, size_t size) noexcept nogil:
    """Remove `key` from the run that contains it."""
    cdef TombstoneRun* run = r.runs[at]
    cdef TombstoneRun* left = NULL
    cdef TombstoneRun* right = NULL
    cdef uint8_t[KEY_MAX + 1] after
    if r.credit > 0 and size < KEY_MAX:
        memcpy(after, key, size)
        after[size] = 0
        if compare_bytes(run_first(run), run.first_size, key, size) < 0:
            left = new_run(run_first(run), run.first_size, key, size)
        if compare_bytes(after, size + 1, run_end(run), run.end_size) < 0:
            right = new_run(after, size + 1, run_end(run), run.end_size)
        if left != NULL:
            left.sequence, left.now_ms, left.entries = run.sequence, run.now_ms, run.entries
        if right != NULL:
            right.sequence, right.now_ms, right.entries = run.sequence, run.now_ms, run.entries
        r.credit -= 1
        r.age += 1                      # among equal runs, those that were cut off longest ago are evicted first
    remove(r, at, 1)
    insert(r, at, right)
    insert(r, at, left)


cdef void skip_cache_put(SkipCache* r, const uint8_t* key, size_t size) noexcept nogil:
    cdef Watch* w = r.watches
    cdef int at = 0
    while w != NULL:
        watch_put(w, key, size)
        w = w.following
    if r.count and holding(r, key, size, &at) != NULL:
        cut(r, at, key, size)


cdef void watch_begin(SkipCache* r, Watch* w, const uint8_t* lower, size_t lower_size) noexcept nogil:
    skip_cache_retain(r)
    w.following = r.watches
    w.lower = lower
    w.lower_size = lower_size
    w.broken = False
    w.key = NULL
    r.watches = w
    r.eager = True


cdef void watch_end(SkipCache* r, Watch* w) noexcept nogil:
    cdef Watch** place = &r.watches
    while place[0] != w:
        place = &place[0].following
    place[0] = w.following
    free(w.key)
    tell(r)
    skip_cache_release(r)


# -- what readers do --------------------------------------------------------------------------------------------------
cdef bint reserve(Edge* e, size_t size) noexcept nogil:
    cdef uint8_t* fresh
    if size > e.room:
        fresh = <uint8_t*>realloc(e.key, 2 * size)
        if fresh == NULL:
            return False
        e.key = fresh
        e.room = 2 * size
    return True


cdef bint put_edge(Edge* e, const uint8_t* key, size_t size, bint after) noexcept nogil:
    """Set the edge to just before `key`, or just `after` it. Return False if there is no memory."""
    if not reserve(e, size + 1):
        return False
    memcpy(e.key, key, size)
    e.key[size] = 0
    e.size = size + after
    return True


cdef bint mark(Passage* p, const uint8_t* key, size_t size, bint backward) noexcept nogil:
    """Begin an empty run next to `key`. The key itself is excluded, because it may have a value."""
    p.walked = p.spared = 0
    p.jumps = 0
    p.marked = put_edge(&p.low, key, size, not backward) and put_edge(&p.high, key, size, not backward)
    return p.marked


cdef bint jump(Passage* p, Cursor* c, const TombstoneRun* run, bint backward) noexcept nogil:
    """Move the cursor past the run that it is in."""
    cdef Slice target
    cdef size_t size = run.first_size if backward else run.end_size
    cdef uint8_t[KEY_MAX + TRAILER_SIZE] key         # a copy, because the run may be evicted while the cursor moves
    memcpy(key, run_first(run) if backward else run_end(run), size)
    memset(key + size, 0, TRAILER_SIZE)             # before every version of that key
    target.data = key
    target.size = size + TRAILER_SIZE
    if backward:
        go_below(p, c, target)
    else:
        c.ops.seek(c, target)
    return True


cdef void go_below(Passage* p, Cursor* c, Slice target) noexcept nogil:
    if p.seek_below != NULL:
        p.seek_below(c, target)
        return
    c.ops.seek(c, target)
    if c.valid:
        c.ops.prev(c)
    elif c.status == CURSOR_OK:
        c.ops.seek_last(c)


cdef bint pass_over(Passage* p, Cursor* c, int64_t yielded, bint backward) noexcept nogil:
    cdef const uint8_t* key = c.key.data
    cdef size_t size = c.key.size - TRAILER_SIZE
    cdef TombstoneRun* run
    cdef int at = 0
    if p.runs == NULL:
        return False
    if not p.marked or p.yielded != yielded:
        pass_end(p)
        p.yielded = yielded
        if not mark(p, key, size, backward):
            return False
    else:
        p.walked += LOOKUP_STEPS
        if not put_edge(&p.low if backward else &p.high, key, size, backward):
            p.marked = False
            return False
    run = holding(p.runs, key, size, &at) if p.runs.count else NULL
    if run == NULL or run.sequence > p.sequence or run.now_ms > p.now_ms:
        return False
    run.priority = p.runs.age + run.entries
    if compare_bytes(run_first(run), run.first_size, p.low.key, p.low.size) < 0:
        p.marked = put_edge(&p.low, run_first(run), run.first_size, False)
    if p.marked and compare_bytes(run_end(run), run.end_size, p.high.key, p.high.size) > 0:
        p.marked = put_edge(&p.high, run_end(run), run.end_size, False)
    p.spared += run.entries
    p.jumps += 1
    return jump(p, c, run, backward)


cdef bint find_version(Passage* p, Cursor* c, const uint8_t* key, size_t size) noexcept nogil:
    cdef Slice target
    if not reserve(&p.sought, size + TRAILER_SIZE):
        c.valid = False
        c.status = CURSOR_NO_MEMORY
        return False
    memcpy(p.sought.key, key, size)
    put_trailer(p.sought.key + size, p.sequence, 255)
    p.sought.size = size
    target.data = p.sought.key
    target.size = size + TRAILER_SIZE
    c.ops.seek(c, target)
    return c.valid and c.key.size == target.size and memcmp(c.key.data, p.sought.key, size) == 0


cdef void leave_versions(Passage* p, Cursor* c) noexcept nogil:
    cdef Slice target
    if c.status != CURSOR_OK:
        return
    target.data = p.sought.key
    target.size = p.sought.size + TRAILER_SIZE
    memset(p.sought.key + p.sought.size, 0, TRAILER_SIZE)
    go_below(p, c, target)


cdef void pass_end(Passage* p) noexcept nogil:
    cdef Watch* w = p.watch
    cdef const uint8_t* first = p.low.key
    cdef const uint8_t* end = p.high.key
    cdef size_t first_size = p.low.size, end_size = p.high.size
    if not p.marked:
        return
    p.marked = False
    if w == NULL or w.broken or (p.jumps < 2 and p.walked < (GROWTH if p.jumps else RUN_ENTRIES_MIN)):
        return
    if w.key != NULL and compare_bytes(w.key, w.size, end, end_size) < 0:
        end = w.key                     # this key, and maybe larger ones, was put during the walk
        end_size = w.size
    if compare_bytes(first, first_size, w.lower, w.lower_size) < 0:
        first = w.lower                 # the part below comes from a run, which may have been cut there meanwhile
        first_size = w.lower_size
    skip_cache_record(p.runs, first, first_size, end, end_size, p.sequence, p.now_ms, p.walked + p.spared)
    p.runs.credit = <int>min(p.runs.credit + p.walked // CREDIT_STEPS, <uint64_t>CREDIT_MAX)


cdef void pass_free(Passage* p) noexcept nogil:
    free(p.low.key)
    free(p.high.key)
    free(p.sought.key)
