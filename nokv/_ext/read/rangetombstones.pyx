"""A cursor that wraps another one and skips the entries that the range deletes of a view hide (base/ranges.pyx).

An entry is hidden if its sequence is below the *cover* of its key, which is the sequence of the newest range delete of that key
that the reader sees. Finding the cover takes a binary search in every source. So the cursor also remembers the interval of keys
that have the same cover, and searches again only when it leaves that interval.

A range may hide millions of entries. The cursor steps over HIDDEN_MAX of them, and then makes the older children of the inner
cursor jump to the end of the interval. A child that also has newer entries cannot jump. What was stepped over there is noted
for the next reader (base/skipcache.pyx). An inline call (base/budget.pyx) gives up after INLINE_HIDDEN_MAX entries, as it does
for a page that is not in memory.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcpy, memset

from nokv._ext.base.budget cimport is_inline
from nokv._ext.base.cursor cimport (
    CURSOR_OK,
    TRAILER_SIZE,
    Cursor,
    CursorOps,
    Slice,
    compare_bytes,
    compare_slices,
    read_trailer,
    sequence_of,
)
from nokv._ext.base.skipcache cimport LOOKUP_STEPS, Passage, pass_end, pass_free, pass_over
from nokv._ext.base.merge cimport cursor_skip
from nokv._ext.base.ranges cimport RangeList, RangeSource, fragment_newest, ranges_find, ranges_release, ranges_retain
from nokv._ext.sst.residency cimport CURSOR_NOT_IN_MEMORY

cdef enum:
    INLINE_HIDDEN_MAX = 1024    # the entries that one chunk of an inline scan steps over

cdef Py_ssize_t HIDDEN_MAX = 4  # the cursor steps over this many hidden entries before it seeks past the range
_KNOBS = {"HIDDEN_MAX": <size_t>&HIDDEN_MAX}


cdef struct RangeTombstoneCursor:
    Cursor base
    Cursor* inner
    uint64_t sequence               # of the reader
    RangeSource* sources
    int source_count
    RangeList** lists               # of all sources, one after the other
    int list_count
    bint has_cover                  # `cover` is right for low <= key < high (a NULL bound is open)
    uint64_t cover                  # 0 if no visible range delete covers these keys
    Slice low
    Slice high
    int hidden_steps                # entries that were stepped over between low and high
    uint8_t* target                 # the buffer for the key that `try_jump` seeks
    size_t target_capacity
    Passage* reader                 # of the scan or iterator that uses this cursor; may be NULL
    Passage passage                 # tracks the skipping of hidden entries


cdef void find_cover(RangeTombstoneCursor* rc, const uint8_t* key, size_t size) noexcept nogil:
    """Find the newest range delete that covers `key`, and the interval around `key` that has the same one."""
    cdef int i, first, last, middle
    cdef uint32_t fragment
    cdef uint64_t newest
    cdef RangeSource* source
    cdef RangeList* ranges
    cdef Slice low, high
    rc.has_cover = True
    rc.hidden_steps = 0
    rc.cover = 0
    rc.low.data = rc.high.data = NULL
    rc.low.size = rc.high.size = 0
    for i in range(rc.source_count):
        source = &rc.sources[i]
        # Binary search for the first list that ends above the key.
        first = 0
        last = source.count
        while first < last:
            middle = first + (last - first) // 2
            ranges = source.lists[middle]
            if compare_bytes(ranges.ends[ranges.count - 1].data, ranges.ends[ranges.count - 1].size, key, size) <= 0:
                first = middle + 1
            else:
                last = middle
        # Find the fragment of this source that has the key, or else the gap around the key.
        low.data = high.data = NULL
        low.size = high.size = 0
        if first == source.count:       # the key is above all fragments
            ranges = source.lists[first - 1]
            low = ranges.ends[ranges.count - 1]
        else:
            ranges = source.lists[first]
            fragment = ranges_find(ranges, key, size)
            if compare_bytes(ranges.starts[fragment].data, ranges.starts[fragment].size, key, size) <= 0:
                newest = fragment_newest(ranges, fragment, rc.sequence)
                if newest > rc.cover:
                    rc.cover = newest
                low = ranges.starts[fragment]
                high = ranges.ends[fragment]
            else:                   # the key is in the gap before this fragment
                high = ranges.starts[fragment]
                if fragment:
                    low = ranges.ends[fragment - 1]
                elif first:
                    ranges = source.lists[first - 1]
                    low = ranges.ends[ranges.count - 1]
        # The cover stays the same only within the intersection of the intervals of all sources.
        if low.data != NULL and (rc.low.data == NULL or compare_slices(low, rc.low) > 0):
            rc.low = low
        if high.data != NULL and (rc.high.data == NULL or compare_slices(high, rc.high) < 0):
            rc.high = high


cdef bint try_jump(RangeTombstoneCursor* rc, bint backward) noexcept nogil:
    """Move every child cursor that is older than the range delete to the other end of the range, which may hide millions of entries.

    Return False if there is no memory."""
    cdef Slice* bound = &rc.low if backward else &rc.high  # both bounds are set, because a range delete covers the key
    cdef size_t size = bound.size + TRAILER_SIZE
    cdef uint8_t* larger
    cdef Slice target
    if size > rc.target_capacity:
        larger = <uint8_t*>realloc(rc.target, size)
        if larger == NULL:
            return False
        rc.target = larger
        rc.target_capacity = size
    memcpy(rc.target, bound.data, bound.size)
    memset(rc.target + bound.size, 0, TRAILER_SIZE)
    target.data = rc.target
    target.size = size
    cursor_skip(rc.inner, rc.low, rc.high, target, rc.cover, backward)
    return True


cdef bint try_cached_jump(RangeTombstoneCursor* rc, bint backward) noexcept nogil:
    """Look in the skip cache for a run of hidden entries. Return True if the inner cursor has jumped over one."""
    rc.passage.runs = rc.reader.runs
    rc.passage.watch = rc.reader.watch
    rc.passage.sequence = rc.reader.sequence
    rc.passage.now_ms = rc.reader.now_ms
    return pass_over(&rc.passage, rc.inner, yielded=0, backward=backward, includes_key=False)


cdef void skip_hidden(RangeTombstoneCursor* rc, bint backward) noexcept nogil:
    """Advance the inner cursor to the first entry that is not hidden."""
    cdef Cursor* inner = rc.inner
    cdef size_t size
    cdef uint64_t passed = 0
    cdef bint gives_up = False
    while inner.valid:
        size = inner.key.size - TRAILER_SIZE
        # Find the cover again if the key has left the interval, at either end.
        if (
            not rc.has_cover
            or (rc.high.data != NULL and compare_bytes(inner.key.data, size, rc.high.data, rc.high.size) >= 0)
            or (rc.low.data != NULL and compare_bytes(inner.key.data, size, rc.low.data, rc.low.size) < 0)
        ):
            find_cover(rc, inner.key.data, size)
        if rc.cover <= sequence_of(read_trailer(inner.key.data + size)):
            break                       # no range delete is newer than the entry
        rc.hidden_steps += 1
        passed += 1
        if rc.hidden_steps == HIDDEN_MAX and try_jump(rc, backward):
            continue
        if passed % LOOKUP_STEPS == 0 and rc.reader != NULL:
            gives_up = rc.reader.passed + passed > INLINE_HIDDEN_MAX and is_inline()
            if gives_up:
                break
            if try_cached_jump(rc, backward):
                continue
        if backward:
            inner.ops.prev(inner)
        else:
            inner.ops.next(inner)
    if passed and rc.reader != NULL:
        pass_end(&rc.passage)
        rc.reader.passed += passed
    rc.base.valid = inner.valid and not gives_up
    rc.base.status = CURSOR_NOT_IN_MEMORY if gives_up else inner.status
    rc.base.key = inner.key
    rc.base.value = inner.value


cdef void filtered_seek_first(Cursor* self) noexcept nogil:
    cdef RangeTombstoneCursor* rc = <RangeTombstoneCursor*>self.impl
    rc.hidden_steps = 0
    rc.inner.ops.seek_first(rc.inner)
    skip_hidden(rc, backward=False)


cdef void filtered_seek_last(Cursor* self) noexcept nogil:
    cdef RangeTombstoneCursor* rc = <RangeTombstoneCursor*>self.impl
    rc.hidden_steps = 0
    rc.inner.ops.seek_last(rc.inner)
    skip_hidden(rc, backward=True)


cdef void filtered_seek(Cursor* self, Slice internal_key) noexcept nogil:
    cdef RangeTombstoneCursor* rc = <RangeTombstoneCursor*>self.impl
    rc.hidden_steps = 0
    rc.inner.ops.seek(rc.inner, internal_key)
    skip_hidden(rc, backward=False)


cdef void filtered_next(Cursor* self) noexcept nogil:
    cdef RangeTombstoneCursor* rc = <RangeTombstoneCursor*>self.impl
    rc.inner.ops.next(rc.inner)
    skip_hidden(rc, backward=False)


cdef void filtered_prev(Cursor* self) noexcept nogil:
    cdef RangeTombstoneCursor* rc = <RangeTombstoneCursor*>self.impl
    rc.inner.ops.prev(rc.inner)
    skip_hidden(rc, backward=True)


cdef void filtered_reset(Cursor* self) noexcept nogil:
    cdef RangeTombstoneCursor* rc = <RangeTombstoneCursor*>self.impl
    self.valid = False
    rc.inner.ops.reset(rc.inner)


cdef void filtered_destroy(Cursor* self) noexcept nogil:
    cdef Cursor* inner = unwrap(self)
    inner.ops.destroy(inner)


cdef Cursor* unwrap(Cursor* c) noexcept nogil:
    cdef RangeTombstoneCursor* rc = <RangeTombstoneCursor*>c.impl
    cdef Cursor* inner = rc.inner
    cdef int i
    for i in range(rc.list_count):
        ranges_release(rc.lists[i])
    free(rc.lists)
    free(rc.sources)
    free(rc.target)
    pass_free(&rc.passage)
    free(rc)
    return inner


cdef CursorOps FILTERED_OPS
FILTERED_OPS.seek_first = filtered_seek_first
FILTERED_OPS.seek_last = filtered_seek_last
FILTERED_OPS.seek = filtered_seek
FILTERED_OPS.next = filtered_next
FILTERED_OPS.prev = filtered_prev
FILTERED_OPS.reset = filtered_reset
FILTERED_OPS.destroy = filtered_destroy


cdef Cursor* range_tombstone_cursor(Cursor* inner, RangeSource* sources, int count, uint64_t sequence) noexcept nogil:
    cdef RangeTombstoneCursor* rc = <RangeTombstoneCursor*>calloc(1, sizeof(RangeTombstoneCursor))
    cdef int i, j
    if rc == NULL:
        return NULL
    for i in range(count):
        rc.list_count += sources[i].count
    rc.sources = <RangeSource*>malloc((count + 1) * sizeof(RangeSource))
    rc.lists = <RangeList**>malloc((rc.list_count + 1) * sizeof(RangeList*))
    if rc.sources == NULL or rc.lists == NULL:
        free(rc.sources)
        free(rc.lists)
        free(rc)
        return NULL
    rc.list_count = 0
    for i in range(count):
        rc.sources[i].lists = rc.lists + rc.list_count
        rc.sources[i].count = sources[i].count
        for j in range(sources[i].count):
            rc.lists[rc.list_count] = ranges_retain(sources[i].lists[j])
            rc.list_count += 1
    rc.source_count = count
    rc.inner = inner
    rc.sequence = sequence
    rc.base.impl = rc
    rc.base.ops = &FILTERED_OPS
    return &rc.base


cdef void filtered_seek_below(Cursor* self, Slice target) noexcept nogil:
    """Move to the last entry below `target`.

    A seek followed by a step back would not do. The seek may go far past `target` over hidden entries, and if it has
    also jumped over entries that are not hidden, the step back ends in the wrong place.
    """
    cdef RangeTombstoneCursor* rc = <RangeTombstoneCursor*>self.impl
    cdef Cursor* inner = rc.inner
    rc.hidden_steps = 0
    inner.ops.seek(inner, target)
    if inner.valid:
        inner.ops.prev(inner)
    elif inner.status == CURSOR_OK:
        inner.ops.seek_last(inner)
    skip_hidden(rc, backward=True)


cdef void use_skip_cache(Cursor* c, Passage* reader) noexcept nogil:
    reader.seek_below = NULL
    if c.ops == &FILTERED_OPS:
        (<RangeTombstoneCursor*>c.impl).reader = reader
        reader.seek_below = filtered_seek_below
