"""The tombstone skip cache: key ranges ("runs", see skipcache.pxd) that readers have found to hold no value.

Without it, each poll of an emptied queue would walk every delete that compaction has not removed yet. RocksDB instead triggers a flush
or a compaction when a scan meets too many deletes. That costs I/O, and the reads before it are still slow.

A reader records a run after walking RUN_ENTRIES_MIN entries, and the next reader walks only a few. A put inside a run
cuts it in two, which costs memory and time. So readers earn one cut for every CREDIT_STEPS entries that they walk, and
without credit the run is forgotten: this is a token bucket. When there are more than RUNS_MAX runs, one that saves little
work is forgotten. An index can need thousands, because each of its entries that moves leaves a delete behind.

A reader may release the GIL while it walks, so a put may land in a range that it has already passed. The reader therefore
registers a `Watch`, which remembers the smallest key that is put meanwhile, and its run ends before that key.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcmp, memcpy, memmove, memset

from nokv._ext.base.cursor cimport CURSOR_NO_MEMORY, CURSOR_OK, KIND_SEEK, TRAILER_SIZE, Cursor, Slice, compare_bytes, put_trailer
from nokv._ext.base.merge cimport merge_advance

cdef enum:
    RUNS_ROOM = 8192                # the size of the list, and the largest value of RUNS_MAX
    CANDIDATES = 64                 # an eviction compares the priorities of this many runs
    KEY_MAX = 1024                  # the longest key of a run, which bounds its memory
    CREDIT_STEPS = 8                # a reader earns one cut for this many entries that it walks
    CREDIT_MAX = 16384              # the maximum number of cuts that can be saved up

cdef int64_t RUNS_MAX = RUNS_ROOM   # beyond this, a run with a low priority is evicted
cdef uint64_t RUN_ENTRIES_MIN = 16  # the minimum number of entries that a run must save
cdef uint64_t GROWTH = 8            # a known run is recorded again if it has grown by this many entries
_KNOBS = {"RUNS_MAX": <size_t>&RUNS_MAX, "RUN_ENTRIES_MIN": <size_t>&RUN_ENTRIES_MIN, "GROWTH": <size_t>&GROWTH}

cdef unsigned int next_candidate = 0    # goes round the list, like the hand of a clock


# -- the list ---------------------------------------------------------------------------------------------------------
cdef SkipCache* skip_cache_new() noexcept nogil:
    cdef SkipCache* cache = <SkipCache*>calloc(1, sizeof(SkipCache))
    if cache != NULL:
        cache.references = 1
        cache.runs = <TombstoneRun**>malloc(RUNS_ROOM * sizeof(TombstoneRun*))
        if cache.runs == NULL:
            free(cache)
            return NULL
    return cache


cdef SkipCache* skip_cache_retain(SkipCache* cache) noexcept nogil:
    if cache != NULL:
        cache.references += 1
    return cache


cdef void skip_cache_release(SkipCache* cache) noexcept nogil:
    if cache == NULL:
        return
    cache.references -= 1
    if cache.references == 0:
        remove(cache, 0, cache.count)
        free(cache.runs)
        free(cache)


cdef inline const uint8_t* run_first(const TombstoneRun* run) noexcept nogil:
    return <const uint8_t*>run + sizeof(TombstoneRun)


cdef inline const uint8_t* run_end(const TombstoneRun* run) noexcept nogil:
    return <const uint8_t*>run + sizeof(TombstoneRun) + run.first_size


cdef inline void update_eager(SkipCache* cache) noexcept nogil:
    """Update the one flag that a put tests before it calls this module."""
    cache.eager = cache.count != 0 or cache.watches != NULL


cdef void remove(SkipCache* cache, int index, int count) noexcept nogil:
    """Remove and free `count` runs from `index` on."""
    cdef int i
    for i in range(index, index + count):
        free(cache.runs[i])
    memmove(&cache.runs[index], &cache.runs[index + count], (cache.count - index - count) * sizeof(TombstoneRun*))
    cache.count -= count
    update_eager(cache)


cdef int find(const SkipCache* cache, const uint8_t* key, size_t size) noexcept nogil:
    """Return the first run that ends above `key`, or `count`."""
    cdef int low = 0, high = cache.count, middle
    while low < high:
        middle = low + (high - low) // 2
        if compare_bytes(run_end(cache.runs[middle]), cache.runs[middle].end_size, key, size) <= 0:
            low = middle + 1
        else:
            high = middle
    return low


cdef inline TombstoneRun* run_containing(const SkipCache* cache, const uint8_t* key, size_t size, int* index) noexcept nogil:
    """Return the run that contains `key`, and set `index` to its position. Return NULL if there is none."""
    index[0] = find(cache, key, size)
    if index[0] == cache.count or compare_bytes(run_first(cache.runs[index[0]]), cache.runs[index[0]].first_size, key, size) > 0:
        return NULL
    return cache.runs[index[0]]


cdef TombstoneRun* new_run(const uint8_t* first, size_t first_size, const uint8_t* end, size_t end_size) noexcept nogil:
    """Allocate a run with copies of its two keys, or return NULL. The caller sets its other fields."""
    cdef TombstoneRun* run = <TombstoneRun*>malloc(sizeof(TombstoneRun) + first_size + end_size)
    if run != NULL:
        run.first_size = <uint32_t>first_size
        run.end_size = <uint32_t>end_size
        memcpy(<uint8_t*>run + sizeof(TombstoneRun), first, first_size)
        memcpy(<uint8_t*>run + sizeof(TombstoneRun) + first_size, end, end_size)
    return run


cdef TombstoneRun* part_of(const TombstoneRun* run, const uint8_t* first, size_t first_size, const uint8_t* end,
                           size_t end_size) noexcept nogil:
    """Allocate a copy of a run with narrower bounds, or return NULL."""
    cdef TombstoneRun* part = new_run(first, first_size, end, end_size)
    if part != NULL:
        part.sequence = run.sequence
        part.now_ms = run.now_ms
        part.entries = run.entries
    return part


cdef void insert(SkipCache* cache, int index, TombstoneRun* run) noexcept nogil:
    """Insert a run, which may be NULL after a failed allocation. A full list evicts the candidate with the lowest priority.

    As in GreedyDual, the priority is the number of entries that a run saves, plus the age of the list when it was last used."""
    global next_candidate
    cdef int i, least
    if run == NULL:
        return
    run.priority = cache.age + run.entries
    if cache.count >= RUNS_MAX:
        least = next_candidate % <unsigned int>cache.count
        for _ in range(CANDIDATES):
            i = next_candidate % <unsigned int>cache.count
            next_candidate += 1
            if cache.runs[i].priority < cache.runs[least].priority:
                least = i
        cache.age = max(cache.age, cache.runs[least].priority)
        remove(cache, least, 1)
        if least < index:               # the runs after the evicted one have moved down
            index -= 1
    memmove(&cache.runs[index + 1], &cache.runs[index], (cache.count - index) * sizeof(TombstoneRun*))
    cache.runs[index] = run
    cache.count += 1
    update_eager(cache)


cdef void skip_cache_check(SkipCache* cache, uint64_t newest, uint64_t written) noexcept nogil:
    cdef int i
    if written > cache.written:
        cache.written = written
    if newest <= cache.written:
        return
    # An ingested table may have values anywhere, so every run that was found before it is void.
    cache.written = cache.floor = newest
    i = cache.count
    while i > 0:
        i -= 1
        if cache.runs[i].sequence < newest:
            remove(cache, i, 1)


cdef void skip_cache_record(SkipCache* cache, const uint8_t* first, size_t first_size, const uint8_t* end,
                            size_t end_size, uint64_t sequence, uint64_t now_ms, uint64_t entries) noexcept nogil:
    """Record a run and merge it with those that it touches. That is valid because later readers read at `sequence` or later."""
    cdef int low, high
    cdef TombstoneRun* run
    if sequence < cache.floor or first_size > KEY_MAX or end_size > KEY_MAX or compare_bytes(first, first_size, end, end_size) >= 0:
        return

    # 1. Find the runs [low, high) that overlap or touch the new one. Their union holds only for readers for which all of them
    # hold.
    low = find(cache, first, first_size)
    if low > 0 and compare_bytes(run_end(cache.runs[low - 1]), cache.runs[low - 1].end_size, first, first_size) == 0:
        low -= 1
    high = low
    while high < cache.count and compare_bytes(run_first(cache.runs[high]), cache.runs[high].first_size, end, end_size) <= 0:
        run = cache.runs[high]
        sequence = max(sequence, run.sequence)
        now_ms = max(now_ms, run.now_ms)
        entries = max(entries, run.entries)
        high += 1

    # 2. Extend the new run over them.
    if high > low:
        run = cache.runs[low]
        if compare_bytes(run_first(run), run.first_size, first, first_size) < 0:
            first = run_first(run)
            first_size = run.first_size
        run = cache.runs[high - 1]
        if compare_bytes(run_end(run), run.end_size, end, end_size) > 0:
            end = run_end(run)
            end_size = run.end_size

    # 3. Replace them. The new run is made first, because its bounds may point into theirs.
    run = new_run(first, first_size, end, end_size)
    if run == NULL:
        return
    run.sequence = sequence
    run.now_ms = now_ms
    run.entries = entries
    remove(cache, low, high - low)
    insert(cache, low, run)


# -- what puts do -----------------------------------------------------------------------------------------------------
cdef void watch_put(Watch* w, const uint8_t* key, size_t size) noexcept nogil:
    """Remember `key` if it is the smallest one that was put at or above the watch's lower bound."""
    cdef uint8_t* larger
    if w.broken or compare_bytes(key, size, w.lower, w.lower_size) < 0:
        return
    if w.key != NULL and compare_bytes(key, size, w.key, w.size) >= 0:
        return
    if w.key == NULL or size > w.room:
        larger = <uint8_t*>realloc(w.key, size * 2)
        if larger == NULL:
            w.broken = True
            return
        w.key = larger
        w.room = size * 2
    memcpy(w.key, key, size)
    w.size = size


cdef void cut(SkipCache* cache, int index, const uint8_t* key, size_t size) noexcept nogil:
    """Remove `key` from the run at `index`, which contains it.

    The parts on either side are kept if there is credit and memory for them. Forgetting a run is always safe."""
    cdef TombstoneRun* run = cache.runs[index]
    cdef TombstoneRun* left = NULL
    cdef TombstoneRun* right = NULL
    cdef uint8_t[KEY_MAX + 1] after
    if cache.credit > 0 and size < KEY_MAX:
        memcpy(after, key, size)
        after[size] = 0                 # the smallest key above `key`
        if compare_bytes(run_first(run), run.first_size, key, size) < 0:
            left = part_of(run, run_first(run), run.first_size, key, size)
        if compare_bytes(after, size + 1, run_end(run), run.end_size) < 0:
            right = part_of(run, after, size + 1, run_end(run), run.end_size)
        cache.credit -= 1
        cache.age += 1                  # among equal runs, those that were cut off longest ago are evicted first
    remove(cache, index, 1)
    insert(cache, index, right)
    insert(cache, index, left)


cdef void skip_cache_put(SkipCache* cache, const uint8_t* key, size_t size) noexcept nogil:
    cdef Watch* w = cache.watches
    cdef int index = 0
    while w != NULL:
        watch_put(w, key, size)
        w = w.following
    if cache.count and run_containing(cache, key, size, &index) != NULL:
        cut(cache, index, key, size)


cdef void watch_begin(SkipCache* cache, Watch* w, const uint8_t* lower, size_t lower_size) noexcept nogil:
    skip_cache_retain(cache)
    w.following = cache.watches
    w.lower = lower
    w.lower_size = lower_size
    w.broken = False
    w.key = NULL
    cache.watches = w
    cache.eager = True


cdef void watch_end(SkipCache* cache, Watch* w) noexcept nogil:
    cdef Watch** place = &cache.watches
    while place[0] != w:
        place = &place[0].following
    place[0] = w.following
    free(w.key)
    update_eager(cache)
    skip_cache_release(cache)


# -- what readers do --------------------------------------------------------------------------------------------------
cdef bint reserve(Edge* e, size_t size) noexcept nogil:
    cdef uint8_t* larger
    if size > e.room:
        larger = <uint8_t*>realloc(e.key, 2 * size)
        if larger == NULL:
            return False
        e.key = larger
        e.room = 2 * size
    return True


cdef bint put_edge(Edge* e, const uint8_t* key, size_t size, bint after) noexcept nogil:
    """Set the edge to just before `key`, or just `after` it. Return False if there is no memory."""
    if not reserve(e, size + 1):
        return False
    memcpy(e.key, key, size)
    e.key[size] = 0                     # the smallest key above `key` has a zero byte appended
    e.size = size + 1 if after else size
    return True


cdef bint begin_run(Passage* p, const uint8_t* key, size_t size, bint after) noexcept nogil:
    """Begin an empty run just before `key`, or just `after` it."""
    p.walked = 0
    p.spared = 0
    p.jumps = 0
    p.marked = put_edge(&p.low, key, size, after) and put_edge(&p.high, key, size, after)
    return p.marked


cdef void jump(Passage* p, Cursor* c, const TombstoneRun* run, bint backward) noexcept nogil:
    """Move the cursor past the run that it is in."""
    cdef Slice target
    cdef size_t size = run.first_size if backward else run.end_size
    cdef uint8_t[KEY_MAX + TRAILER_SIZE] key         # a copy, because the run may be evicted while the cursor moves
    memcpy(key, run_first(run) if backward else run_end(run), size)
    memset(key + size, 0, TRAILER_SIZE)             # before every version of that key
    target.data = key
    target.size = size + TRAILER_SIZE
    if p.seek_below == NULL and merge_advance(c, target, backward):
        return
    if backward:
        go_below(p, c, target)
    else:
        c.ops.seek(c, target)


cdef void go_below(Passage* p, Cursor* c, Slice target) noexcept nogil:
    if p.seek_below != NULL:
        p.seek_below(c, target)
        return
    c.ops.seek(c, target)
    if c.valid:
        c.ops.prev(c)
    elif c.status == CURSOR_OK:
        c.ops.seek_last(c)


cdef bint pass_over(Passage* p, Cursor* c, int64_t yielded, bint backward, bint includes_key) noexcept nogil:
    cdef const uint8_t* key = c.key.data
    cdef size_t size = c.key.size - TRAILER_SIZE
    cdef TombstoneRun* run
    cdef int index = 0
    if p.runs == NULL:
        return False

    # 1. Begin a new run if the reader has met a value since the last call. Otherwise extend the run to the cursor.
    if not p.marked or p.yielded != yielded:
        pass_end(p)
        p.yielded = yielded
        if not begin_run(p, key, size, after=backward == includes_key):
            return False
    else:
        p.walked += LOOKUP_STEPS
        if not put_edge(&p.low if backward else &p.high, key, size, after=backward):
            p.marked = False
            return False

    # 2. Look for a known run. One that was found at a later sequence or time may hide values that this reader still sees.
    run = run_containing(p.runs, key, size, &index) if p.runs.count else NULL
    if run == NULL or run.sequence > p.sequence or run.now_ms > p.now_ms:
        return False

    # 3. Make it part of the reader's own run, and jump over it.
    run.priority = p.runs.age + run.entries
    if compare_bytes(run_first(run), run.first_size, p.low.key, p.low.size) < 0:
        p.marked = put_edge(&p.low, run_first(run), run.first_size, after=False)
    if p.marked and compare_bytes(run_end(run), run.end_size, p.high.key, p.high.size) > 0:
        p.marked = put_edge(&p.high, run_end(run), run.end_size, after=False)
    p.spared += run.entries
    p.jumps += 1
    jump(p, c, run, backward)
    return True


cdef bint find_version(Passage* p, Cursor* c, const uint8_t* key, size_t size) noexcept nogil:
    cdef Slice target
    if not reserve(&p.sought, size + TRAILER_SIZE):
        c.valid = False
        c.status = CURSOR_NO_MEMORY
        return False
    memcpy(p.sought.key, key, size)
    put_trailer(p.sought.key + size, p.sequence, KIND_SEEK)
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


cdef inline bint is_worth_recording(const Passage* p) noexcept nogil:
    """Return True if the reader's run is new and long enough, extends a known run enough, or joins several known runs."""
    if p.jumps == 0:
        return p.walked >= RUN_ENTRIES_MIN
    if p.jumps == 1:
        return p.walked >= GROWTH
    return True


cdef void pass_end(Passage* p) noexcept nogil:
    cdef Watch* w = p.watch
    cdef const uint8_t* first = p.low.key
    cdef const uint8_t* end = p.high.key
    cdef size_t first_size = p.low.size, end_size = p.high.size
    if not p.marked:
        return
    p.marked = False
    if w == NULL or w.broken or not is_worth_recording(p):
        return
    if w.key != NULL and compare_bytes(w.key, w.size, end, end_size) < 0:
        end = w.key                     # this key, and maybe larger ones, was put during the walk
        end_size = w.size
    if compare_bytes(first, first_size, w.lower, w.lower_size) < 0:
        first = w.lower                 # the watch has not seen puts below its bound, so the run must not reach there
        first_size = w.lower_size
    skip_cache_record(p.runs, first, first_size, end, end_size, p.sequence, p.now_ms, p.walked + p.spared)
    p.runs.credit = <int>min(p.runs.credit + p.walked // CREDIT_STEPS, <uint64_t>CREDIT_MAX)


cdef void pass_free(Passage* p) noexcept nogil:
    free(p.low.key)
    free(p.high.key)
    free(p.sought.key)
