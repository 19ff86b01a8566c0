"""A cursor that wraps another one and skips the entries that the range deletes of a view hide (base/ranges.pyx).

A range may hide millions of entries. Some of them are stepped over, and then the inner cursor jumps to the end of the range. What was
stepped over is noted for the next reader (base/skipcache.pyx).
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcpy, memset

from nokv._ext.base.cursor cimport (
    CURSOR_OK,
    TRAILER_SIZE,
    Cursor,
    CursorOps,
    Slice,
    compare_bytes,
    compare_slices,
    read_trailer,
)
from nokv._ext.base.skipcache cimport LOOKUP_STEPS, Passage, pass_end, pass_free, pass_over
from nokv._ext.base.merge cimport cursor_skip
from nokv._ext.base.ranges cimport RangeList, RangeSource, fragment_newest, ranges_find, ranges_release, ranges_retain

cdef Py_ssize_t HIDDEN_MAX = 4  # the cursor steps over this many hidden entries before it seeks past the range
_KNOBS = {"HIDDEN_MAX": <size_t>&HIDDEN_MAX}


cdef struct RangeTombstoneCursor:
    Cursor base
    Cursor* inner
    uint64_t sequence
    RangeSource* sources
    int source_count
    RangeList** lists               # of all sources, one after the other
    int list_count
    bint known                      # `cover` is right for low <= key < high (a NULL bound is open)
    uint64_t cover
    Slice low
    Slice high
    int hidden                      # entries that were stepped over between low and high
    uint8_t* target                 # room for a jump's key
    size_t target_room
    Passage* reader                 # of the scan or iterator that uses this cursor; may be NULL
    Passage passage                 # tracks the skipping of hidden entries


cdef void look(RangeTombstoneCursor* h, const uint8_t* key, size_t size) noexcept nogil:
    """Find the newest range delete that covers `key`, and the interval around `key` that has the same one."""
    cdef int i, first, last, middle
    cdef uint32_t f
    cdef uint64_t newest
    cdef RangeSource* source
    cdef RangeList* list
    cdef Slice low, high
    h.known = True
    h.hidden = 0
    h.cover = 0
    h.low.data = h.high.data = NULL
    h.low.size = h.high.size = 0
    for i in range(h.source_count):
        source = &h.sources[i]
        first = 0                   # the first list that ends above the key
        last = source.count
        while first < last:
            middle = first + (last - first) // 2
            list = source.lists[middle]
            if compare_bytes(list.ends[list.count - 1].data, list.ends[list.count - 1].size, key, size) <= 0:
                first = middle + 1
            else:
                last = middle
        low.data = high.data = NULL
        low.size = high.size = 0
        if first == source.count:
            list = source.lists[first - 1]
            low = list.ends[list.count - 1]
        else:
            list = source.lists[first]
            f = ranges_find(list, key, size)
            if compare_bytes(list.starts[f].data, list.starts[f].size, key, size) <= 0:
                newest = fragment_newest(list, f, h.sequence)
                if newest > h.cover:
                    h.cover = newest
                low = list.starts[f]
                high = list.ends[f]
            else:
                high = list.starts[f]
                if f:
                    low = list.ends[f - 1]
                elif first:
                    list = source.lists[first - 1]
                    low = list.ends[list.count - 1]
        if low.data != NULL and (h.low.data == NULL or compare_slices(low, h.low) > 0):
            h.low = low
        if high.data != NULL and (h.high.data == NULL or compare_slices(high, h.high) < 0):
            h.high = high


cdef bint jump(RangeTombstoneCursor* h, bint backward) noexcept nogil:
    """Move every child cursor that is older than the range delete to the other end of the range, which may hide millions of entries.

    Return False if there is no memory."""
    cdef Slice* to = &h.low if backward else &h.high       # both bounds are set, because a range delete covers the key
    cdef size_t size = to.size + TRAILER_SIZE
    cdef uint8_t* room
    cdef Slice target
    if size > h.target_room:
        room = <uint8_t*>realloc(h.target, size)
        if room == NULL:
            return False
        h.target = room
        h.target_room = size
    memcpy(h.target, to.data, to.size)
    memset(h.target + to.size, 0, TRAILER_SIZE)
    target.data = h.target
    target.size = size
    cursor_skip(h.inner, h.low, h.high, target, h.cover, backward)
    return True


cdef bint pass_hidden(RangeTombstoneCursor* h, bint backward) noexcept nogil:
    h.passage.runs = h.reader.runs
    h.passage.watch = h.reader.watch
    h.passage.sequence = h.reader.sequence
    h.passage.now_ms = h.reader.now_ms
    return pass_over(&h.passage, h.inner, 0, backward)


cdef void settle(RangeTombstoneCursor* h, bint backward) noexcept nogil:
    """Advance the inner cursor to the first entry that is not hidden."""
    cdef Cursor* inner = h.inner
    cdef size_t size
    cdef uint64_t passed = 0
    while inner.valid:
        size = inner.key.size - TRAILER_SIZE
        if not h.known or (h.high.data != NULL and compare_bytes(inner.key.data, size, h.high.data, h.high.size) >= 0) or (
            h.low.data != NULL and compare_bytes(inner.key.data, size, h.low.data, h.low.size) < 0
        ):
            look(h, inner.key.data, size)
        if h.cover <= (read_trailer(inner.key.data + size) >> 8):
            break
        h.hidden += 1
        passed += 1
        if h.hidden == HIDDEN_MAX and jump(h, backward):
            continue
        if passed % LOOKUP_STEPS == 0 and h.reader != NULL and pass_hidden(h, backward):
            continue
        if backward:
            inner.ops.prev(inner)
        else:
            inner.ops.next(inner)
    if passed and h.reader != NULL:
        pass_end(&h.passage)
        h.reader.passed += passed
    h.base.valid = inner.valid
    h.base.status = inner.status
    h.base.key = inner.key
    h.base.value = inner.value


cdef void filtered_seek_first(Cursor* self) noexcept nogil:
    cdef RangeTombstoneCursor* h = <RangeTombstoneCursor*>self.impl
    h.hidden = 0
    h.inner.ops.seek_first(h.inner)
    settle(h, False)


cdef void filtered_seek_last(Cursor* self) noexcept nogil:
    cdef RangeTombstoneCursor* h = <RangeTombstoneCursor*>self.impl
    h.hidden = 0
    h.inner.ops.seek_last(h.inner)
    settle(h, True)


cdef void filtered_seek(Cursor* self, Slice internal_key) noexcept nogil:
    cdef RangeTombstoneCursor* h = <RangeTombstoneCursor*>self.impl
    h.hidden = 0
    h.inner.ops.seek(h.inner, internal_key)
    settle(h, False)


cdef void filtered_next(Cursor* self) noexcept nogil:
    cdef RangeTombstoneCursor* h = <RangeTombstoneCursor*>self.impl
    h.inner.ops.next(h.inner)
    settle(h, False)


cdef void filtered_prev(Cursor* self) noexcept nogil:
    cdef RangeTombstoneCursor* h = <RangeTombstoneCursor*>self.impl
    h.inner.ops.prev(h.inner)
    settle(h, True)


cdef void filtered_rest(Cursor* self) noexcept nogil:
    cdef RangeTombstoneCursor* h = <RangeTombstoneCursor*>self.impl
    self.valid = False
    h.inner.ops.rest(h.inner)


cdef void filtered_destroy(Cursor* self) noexcept nogil:
    cdef RangeTombstoneCursor* h = <RangeTombstoneCursor*>self.impl
    cdef int i
    h.inner.ops.destroy(h.inner)
    for i in range(h.list_count):
        ranges_release(h.lists[i])
    free(h.lists)
    free(h.sources)
    free(h.target)
    pass_free(&h.passage)
    free(h)


cdef CursorOps FILTERED_OPS
FILTERED_OPS.seek_first = filtered_seek_first
FILTERED_OPS.seek_last = filtered_seek_last
FILTERED_OPS.seek = filtered_seek
FILTERED_OPS.next = filtered_next
FILTERED_OPS.prev = filtered_prev
FILTERED_OPS.rest = filtered_rest
FILTERED_OPS.destroy = filtered_destroy


cdef Cursor* range_tombstone_cursor(Cursor* inner, RangeSource* sources, int count, uint64_t sequence) noexcept nogil:
    cdef RangeTombstoneCursor* h = <RangeTombstoneCursor*>calloc(1, sizeof(RangeTombstoneCursor))
    cdef int i, j
    if h == NULL:
        return NULL
    for i in range(count):
        h.list_count += sources[i].count
    h.sources = <RangeSource*>malloc((count + 1) * sizeof(RangeSource))
    h.lists = <RangeList**>malloc((h.list_count + 1) * sizeof(RangeList*))
    if h.sources == NULL or h.lists == NULL:
        free(h.sources)
        free(h.lists)
        free(h)
        return NULL
    h.list_count = 0
    for i in range(count):
        h.sources[i].lists = h.lists + h.list_count
        h.sources[i].count = sources[i].count
        for j in range(sources[i].count):
            h.lists[h.list_count] = ranges_retain(sources[i].lists[j])
            h.list_count += 1
    h.source_count = count
    h.inner = inner
    h.sequence = sequence
    h.base.impl = h
    h.base.ops = &FILTERED_OPS
    return &h.base


cdef void filtered_seek_below(Cursor* self, Slice target) noexcept nogil:
    """Move to the last entry below `target`.

    A seek followed by a step back would not do. The seek may go far past `target` over hidden entries, and if it has
    also jumped over entries that are not hidden, the step back ends in the wrong place.
    """
    cdef RangeTombstoneCursor* h = <RangeTombstoneCursor*>self.impl
    cdef Cursor* inner = h.inner
    h.hidden = 0
    inner.ops.seek(inner, target)
    if inner.valid:
        inner.ops.prev(inner)
    elif inner.status == CURSOR_OK:
        inner.ops.seek_last(inner)
    settle(h, True)


cdef void use_skip_cache(Cursor* c, Passage* reader) noexcept nogil:
    reader.seek_below = NULL
    if c.ops == &FILTERED_OPS:
        (<RangeTombstoneCursor*>c.impl).reader = reader
        reader.seek_below = filtered_seek_below
