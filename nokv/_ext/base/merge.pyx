"""The merging cursor, which shows the entries of several cursors in one order, like LevelDB's MergingIterator.

The children that are on an entry form a binary heap, with the smallest key on top going forward and the greatest going
backward. A step moves the top child and sifts it down. All other children are on the far side of the current key, so when the
direction turns, each of them has to be brought to the other side.

Most of the time goes into comparing keys. The keys in the heap are close together and usually begin alike, so the merge keeps a
prefix that they share. Each element of the heap has the next eight bytes of its key as a number, its *head*, and most
comparisons need only those. When a key leaves the prefix, the prefix and all heads are computed again.

Equal internal keys should not occur, because a sequence is used once. Going forward, they come in the order of the children.
"""

cimport cython
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcmp, memcpy

from nokv._ext.base.cursor cimport (
    ASK_STEPS,
    CACHE_LINE,
    CURSOR_CORRUPT,
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    TRAILER_SIZE,
    Cursor,
    CursorOps,
    Slice,
    compare_bytes,
    compare_internal,
    key_head,
    kind_of,
    load_value,
    nokv_load_big_endian,
    read_trailer,
    sequence_of,
)
from nokv._ext.threads.gilhandoff cimport gil_away, gil_back

from nokv.errors import Corruption, UsageError

cdef extern from *:
    """static inline void nokv_prefetch(const void* p) { __builtin_prefetch(p, 0, 3); }"""
    void nokv_prefetch(const void* p) noexcept nogil

cdef enum:
    SHARED_MAX = 64                     # maximum size of the shared prefix
    SHARED_MARGIN = 2                   # the prefix is cut short by this many bytes, so that the next keys usually still have it
    AHEAD_BYTES = 1024                  # bytes of an upcoming value to prefetch, so that cache misses overlap

cdef struct HeapItem:
    uint64_t head                       # the eight key bytes after the prefix that the children share
    Cursor* cursor
    int rank                            # its place in `children`

cdef struct MergeCursor:
    Cursor base
    Cursor** children
    HeapItem* heap                      # the valid children; heap[0] is the current one
    int count
    int heap_size
    bint backward
    bint defers_values                  # see merge_defer_values
    bint sought                         # the last move was a seek, so every child is next to the current key
    size_t shared_size
    uint8_t[SHARED_MAX] shared          # the prefix that all keys in the heap have
    uint64_t shared_head                # a big-endian word that begins with that prefix, if it has at most eight bytes
    uint64_t shared_mask                # the bits of that word that belong to the prefix
    uint8_t* key                        # the current key, kept while children are sought
    size_t key_room


cdef inline bint has_shared_prefix(const MergeCursor* m, Slice key) noexcept nogil:
    """Return True if an internal key begins with the shared prefix."""
    if key.size - TRAILER_SIZE < m.shared_size:
        return False
    if m.shared_size <= 8:              # the trailer makes it safe to load eight bytes
        return ((nokv_load_big_endian(key.data) ^ m.shared_head) & m.shared_mask) == 0
    return memcmp(key.data, m.shared, m.shared_size) == 0


cdef inline uint64_t head_of(const MergeCursor* m, Slice key) noexcept nogil:
    """Return a number that sorts like a key with the shared prefix. Keys with equal heads must be compared in full."""
    return key_head(key.data + m.shared_size, key.size - TRAILER_SIZE - m.shared_size)


cdef inline bint before(const MergeCursor* m, const HeapItem* a, const HeapItem* b) noexcept nogil:
    """Return True if `a` comes before `b` in the current direction."""
    cdef int order
    if a.head != b.head:
        return (a.head < b.head) != m.backward
    order = compare_internal(a.cursor.key, b.cursor.key)
    if order == 0:
        order = a.rank - b.rank
    return order > 0 if m.backward else order < 0


cdef void sift_down(MergeCursor* m, int i) noexcept nogil:
    """Move the element at `i` down the heap until none of its children comes before it."""
    cdef HeapItem item = m.heap[i]
    cdef int best
    while True:
        best = 2 * i + 1
        if best >= m.heap_size:
            break
        if best + 1 < m.heap_size and before(m, &m.heap[best + 1], &m.heap[best]):
            best += 1
        if not before(m, &m.heap[best], &item):
            break
        m.heap[i] = m.heap[best]
        i = best
    m.heap[i] = item


cdef inline void show_top(MergeCursor* m) noexcept nogil:
    """Make the top child's entry the merge's own, or make the merge invalid if it has failed or ended."""
    if m.base.status != CURSOR_OK or m.heap_size == 0:
        m.base.valid = False
        return
    m.base.valid = True
    m.base.key = m.heap[0].cursor.key
    m.base.value = m.heap[0].cursor.value
    m.base.packed_in = m.heap[0].cursor.packed_in
    if not m.defers_values:
        load_value(&m.base)


cdef void compute_heads(MergeCursor* m) noexcept nogil:
    """Find a prefix that all keys in the heap share, and compute their heads."""
    cdef Slice first = m.heap[0].cursor.key
    cdef size_t shared_size = min(first.size - TRAILER_SIZE, <size_t>SHARED_MAX)
    cdef size_t n
    cdef Slice key
    cdef int i
    for i in range(1, m.heap_size):
        key = m.heap[i].cursor.key
        shared_size = min(shared_size, key.size - TRAILER_SIZE)
        n = 0
        while n < shared_size and key.data[n] == first.data[n]:
            n += 1
        shared_size = n
    shared_size -= min(shared_size, <size_t>SHARED_MARGIN)
    memcpy(m.shared, first.data, shared_size)
    m.shared_size = shared_size
    m.shared_head = nokv_load_big_endian(first.data)
    # The mask selects the first `shared_size` bytes of a big-endian word. A shift by 64 would be undefined.
    m.shared_mask = 0 if shared_size == 0 else <uint64_t>-1 << (64 - 8 * min(shared_size, <size_t>8))
    for i in range(m.heap_size):
        m.heap[i].head = head_of(m, m.heap[i].cursor.key)


cdef void rebuild(MergeCursor* m) noexcept nogil:
    """Build the heap after all children have been positioned."""
    cdef int i
    m.heap_size = 0
    m.sought = False
    for i in range(m.count):
        if m.children[i].status != CURSOR_OK:
            m.base.status = m.children[i].status
        elif m.children[i].valid:
            m.heap[m.heap_size].cursor = m.children[i]
            m.heap[m.heap_size].rank = i
            m.heap_size += 1
    if m.heap_size > 1:
        compute_heads(m)
        for i in range(m.heap_size):
            prefetch_value(m.heap[i].cursor)
        i = m.heap_size // 2
        while i > 0:
            i -= 1
            sift_down(m, i)
    show_top(m)


cdef inline void prefetch_value(const Cursor* c) noexcept nogil:
    cdef size_t size = min(c.value.size, <size_t>AHEAD_BYTES)
    cdef size_t offset = 0
    while offset < size:
        nokv_prefetch(c.value.data + offset)
        offset += CACHE_LINE


cdef void merge_seek_first(Cursor* self) noexcept nogil:
    cdef MergeCursor* m = <MergeCursor*>self.impl
    cdef int i
    m.backward = False
    for i in range(m.count):
        m.children[i].ops.seek_first(m.children[i])
    rebuild(m)


cdef void merge_seek_last(Cursor* self) noexcept nogil:
    cdef MergeCursor* m = <MergeCursor*>self.impl
    cdef int i
    m.backward = True
    for i in range(m.count):
        m.children[i].ops.seek_last(m.children[i])
    rebuild(m)


cdef void merge_seek(Cursor* self, Slice internal_key) noexcept nogil:
    cdef MergeCursor* m = <MergeCursor*>self.impl
    cdef int i, step
    m.backward = False
    # Let all children prefetch in lockstep, so that their cache misses overlap.
    for step in range(ASK_STEPS):
        for i in range(m.count):
            if m.children[i].ops.ask != NULL:
                m.children[i].ops.ask(m.children[i], internal_key, step)
    for i in range(m.count):
        m.children[i].ops.seek(m.children[i], internal_key)
    rebuild(m)
    m.sought = True


cdef inline void step_below(Cursor* child, Slice key) noexcept nogil:
    """Move a child from where a seek of `key` has left it to its last entry below that key. A child that has failed stays so."""
    if child.valid:
        child.ops.prev(child)
    elif child.status == CURSOR_OK:
        child.ops.seek_last(child)
    # A memtable may have received entries at or above the key since the seek. Step over those too.
    while child.valid and compare_internal(child.key, key) >= 0:
        child.ops.prev(child)


cdef bint change_direction(MergeCursor* m, bint backward) noexcept nogil:
    """Bring every child but the current one to the other side of the current key. Return False if there is no memory."""
    cdef Cursor* current = m.heap[0].cursor
    cdef Cursor* child
    cdef Slice key
    cdef uint8_t* room
    cdef int i
    if current.key.size > m.key_room:
        room = <uint8_t*>realloc(m.key, current.key.size)
        if room == NULL:
            m.base.status = CURSOR_NO_MEMORY
            m.base.valid = False
            return False
        m.key = room
        m.key_room = current.key.size
    memcpy(m.key, current.key.data, current.key.size)
    key.data = m.key
    key.size = current.key.size
    for i in range(m.count):
        child = m.children[i]
        if child == current:
            continue
        # Put the child on its first entry that is not below the key. After a seek of the merge, it is there already.
        if not m.sought:
            child.ops.seek(child, key)
        if backward:
            step_below(child, key)
        elif child.valid and compare_internal(child.key, key) == 0:
            child.ops.next(child)
    m.backward = backward
    return True


cdef inline void merge_step(MergeCursor* m, bint backward) noexcept nogil:
    """Move to the next entry in the given direction, and restore the heap."""
    cdef Cursor* current = m.heap[0].cursor
    cdef bint turned
    if m.backward != backward:
        turned = change_direction(m, backward)
        if turned:
            step_child(current, backward)
            rebuild(m)
        return
    step_child(current, backward)
    restore_heap(m)


cdef inline void restore_heap(MergeCursor* m) noexcept nogil:
    """Give the top child its new place after it has moved onward."""
    cdef Cursor* current = m.heap[0].cursor
    m.sought = False
    if current.status != CURSOR_OK:
        m.base.status = current.status
    elif m.heap_size > 1:
        if current.valid:
            if has_shared_prefix(m, current.key):
                m.heap[0].head = head_of(m, current.key)
            else:
                compute_heads(m)
            prefetch_value(current)
        else:                           # the child has ended, and the last element takes its place
            m.heap_size -= 1
            m.heap[0] = m.heap[m.heap_size]
        sift_down(m, 0)
    elif not current.valid:
        m.heap_size = 0
    show_top(m)


cdef inline void step_child(Cursor* c, bint backward) noexcept nogil:
    if backward:
        c.ops.prev(c)
    else:
        c.ops.next(c)


cdef void merge_next(Cursor* self) noexcept nogil:
    merge_step(<MergeCursor*>self.impl, backward=False)


cdef void merge_prev(Cursor* self) noexcept nogil:
    merge_step(<MergeCursor*>self.impl, backward=True)


cdef void merge_reset(Cursor* self) noexcept nogil:
    cdef MergeCursor* m = <MergeCursor*>self.impl
    cdef int i
    self.valid = False
    m.defers_values = False
    m.heap_size = 0
    for i in range(m.count):
        m.children[i].ops.reset(m.children[i])


cdef void merge_destroy(Cursor* self) noexcept nogil:
    cdef MergeCursor* m = <MergeCursor*>self.impl
    cdef int i
    for i in range(m.count):
        m.children[i].ops.destroy(m.children[i])
    free(m.children)
    free(m.heap)
    free(m.key)
    free(m)


cdef CursorOps MERGE_OPS
MERGE_OPS.seek_first = merge_seek_first
MERGE_OPS.seek_last = merge_seek_last
MERGE_OPS.seek = merge_seek
MERGE_OPS.next = merge_next
MERGE_OPS.prev = merge_prev
MERGE_OPS.reset = merge_reset
MERGE_OPS.destroy = merge_destroy


cdef Cursor* merge_cursors(Cursor** children, int n) noexcept nogil:
    cdef MergeCursor* m
    if n == 1:
        return children[0]
    m = <MergeCursor*>calloc(1, sizeof(MergeCursor))
    if m == NULL:
        return NULL
    m.children = <Cursor**>malloc((n + 1) * sizeof(Cursor*))
    m.heap = <HeapItem*>malloc((n + 1) * sizeof(HeapItem))
    if m.children == NULL or m.heap == NULL:
        free(m.children)
        free(m.heap)
        free(m)
        return NULL
    memcpy(m.children, children, n * sizeof(Cursor*))
    m.count = n
    m.base.impl = m
    m.base.ops = &MERGE_OPS
    return &m.base


cdef Cursor* merge_alone(Cursor* c) noexcept nogil:
    cdef MergeCursor* m
    if c.ops != &MERGE_OPS:
        return c
    m = <MergeCursor*>c.impl
    return m.heap[0].cursor if m.heap_size == 1 and m.base.valid else c


cdef Cursor* merge_leader(Cursor* c, Slice* rival) noexcept nogil:
    cdef MergeCursor* m = <MergeCursor*>c.impl
    rival[0] = Slice(NULL, 0)
    if c.ops != &MERGE_OPS:
        return c
    if m.heap_size > 1:
        rival[0] = m.heap[2 if m.heap_size > 2 and before(m, &m.heap[2], &m.heap[1]) else 1].cursor.key
    return m.heap[0].cursor


cdef void merge_resume(Cursor* c) noexcept nogil:
    if c.ops == &MERGE_OPS:
        restore_heap(<MergeCursor*>c.impl)


cdef bint merge_advance(Cursor* c, Slice target, bint backward) noexcept nogil:
    cdef MergeCursor* m = <MergeCursor*>c.impl
    cdef Cursor* child
    if c.ops != &MERGE_OPS or not c.valid or m.backward != backward:
        return False
    while c.valid and (compare_internal(m.heap[0].cursor.key, target) < 0) != backward:
        child = m.heap[0].cursor
        child.ops.seek(child, target)
        if backward:
            step_below(child, target)
        restore_heap(m)
    return True


cdef void merge_defer_values(Cursor* c) noexcept nogil:
    if c.ops == &MERGE_OPS:
        (<MergeCursor*>c.impl).defers_values = True


cdef bint merge_has_newer(const Cursor* c, uint64_t sequence) noexcept nogil:
    cdef const MergeCursor* m = <const MergeCursor*>c.impl
    cdef Slice key
    cdef bint is_same_key
    cdef int i
    if c.ops != &MERGE_OPS or not m.backward:
        return False
    # The next entry of the other children is in one of the two elements directly below the top of the heap.
    for i in range(1, min(m.heap_size, 3)):
        key = m.heap[i].cursor.key
        is_same_key = (m.heap[i].head == m.heap[0].head and key.size == c.key.size
                       and memcmp(key.data, c.key.data, key.size - TRAILER_SIZE) == 0)
        if is_same_key and sequence_of(read_trailer(key.data + key.size - TRAILER_SIZE)) <= sequence:
            return True
    return False


cdef inline void skip_child(Cursor* c, Slice low, Slice high, Slice target, uint64_t below, bint backward) noexcept nogil:
    """Do the work of `cursor_skip` for one cursor. It stays if it is outside the range, or may have an entry to show there."""
    cdef size_t size
    if not c.valid or c.ops.newest == NULL:
        return
    size = c.key.size - TRAILER_SIZE
    if compare_bytes(c.key.data, size, low.data, low.size) < 0 or compare_bytes(c.key.data, size, high.data, high.size) >= 0:
        return
    if c.ops.newest(c, low, high) >= below:
        return
    c.ops.seek(c, target)
    if backward:
        step_below(c, target)


cdef void cursor_skip(Cursor* c, Slice low, Slice high, Slice target, uint64_t below, bint backward) noexcept nogil:
    cdef MergeCursor* m
    cdef int i
    if c.ops != &MERGE_OPS:
        skip_child(c, low, high, target, below, backward)
        return
    m = <MergeCursor*>c.impl
    if m.backward != backward:          # its children are positioned for the other direction
        return
    for i in range(m.count):
        skip_child(m.children[i], low, high, target, below, backward)
    rebuild(m)


# The garbage collector must not clear what __dealloc__ still needs.
@cython.no_gc_clear
cdef class OwnedCursor:
    """A Python handle of a cursor, for flushes, compactions, tools and tests. The hot paths use the C struct."""

    def __dealloc__(self):
        if self.c != NULL:
            with nogil:                 # the cursor of a memtable frees a megabyte, which takes a while
                gil_away()
                self.c.ops.destroy(self.c)
                gil_back()
            self.c = NULL

    @staticmethod
    cdef OwnedCursor make(Cursor* c, object owner):
        if c == NULL:
            raise MemoryError
        cdef OwnedCursor owned
        try:
            owned = OwnedCursor.__new__(OwnedCursor)
        except MemoryError:
            c.ops.destroy(c)
            raise
        owned.c = c
        owned.owner = owner
        return owned

    cdef int check(self) except -1:
        if self.c == NULL:
            raise UsageError("the cursor was handed on")
        if self.c.status == CURSOR_OK:
            return 0
        if self.c.status == CURSOR_NO_MEMORY:
            raise MemoryError
        # An owner that reads files has recorded the details of the damage, and raises the exact error.
        for owner in owners_of(self):
            if hasattr(owner, "raise_status"):
                owner.raise_status(self.c.status)
        raise Corruption("damaged data under a cursor")

    def seek_first(self):
        self.check()
        with nogil:
            self.c.ops.seek_first(self.c)
        self.check()

    def seek_last(self):
        self.check()
        with nogil:
            self.c.ops.seek_last(self.c)
        self.check()

    def seek(self, bytes internal_key not None):
        """Move to the first entry >= `internal_key` (family || user key || trailer)."""
        cdef Slice key
        self.check()
        if len(internal_key) < TRAILER_SIZE:
            raise UsageError("an internal key ends with an 8-byte trailer")
        key.data = <const uint8_t*><const char*>internal_key
        key.size = len(internal_key)
        with nogil:
            self.c.ops.seek(self.c, key)
        self.check()

    def next(self):
        self.check()
        if not self.c.valid:
            raise UsageError("the cursor stands on no entry")
        with nogil:
            self.c.ops.next(self.c)
        self.check()

    def prev(self):
        self.check()
        if not self.c.valid:
            raise UsageError("the cursor stands on no entry")
        with nogil:
            self.c.ops.prev(self.c)
        self.check()

    @property
    def valid(self):
        self.check()
        return self.c.valid

    @property
    def entry(self):
        """The current entry as (family || user key, sequence, kind, value)."""
        self.check()
        if not self.c.valid:
            raise UsageError("the cursor stands on no entry")
        cdef Slice key = self.c.key
        cdef unsigned long long packed = read_trailer(key.data + key.size - TRAILER_SIZE)
        return (
            (<const char*>key.data)[:key.size - TRAILER_SIZE],
            sequence_of(packed),
            kind_of(packed),
            (<const char*>self.c.value.data)[:self.c.value.size] if self.c.value.size else b"",
        )


cdef tuple owners_of(OwnedCursor cursor):
    """Return the objects that a cursor keeps alive. Its `owner` is one of them, or a tuple of several."""
    return cursor.owner if type(cursor.owner) is tuple else (cursor.owner,)


def merge(list cursors not None):
    """Return one OwnedCursor that merges `cursors`. They cannot be used afterwards."""
    cdef int n = len(cursors)
    cdef int i
    cdef OwnedCursor child
    cdef Cursor* merged
    for child in cursors:
        if child is None:
            raise TypeError("merge: None is no cursor")
        child.check()
    if len(set(map(id, cursors))) != n:
        raise UsageError("a cursor comes twice")
    cdef Cursor** children = <Cursor**>malloc((n + 1) * sizeof(Cursor*))
    if children == NULL:
        raise MemoryError
    try:
        for i in range(n):
            child = cursors[i]
            children[i] = child.c
        merged = merge_cursors(children, n)
        if merged == NULL:
            raise MemoryError
    finally:
        free(children)
    owners = []
    for child in cursors:
        child.c = NULL
        owners.extend(owners_of(child))
    return OwnedCursor.make(merged, tuple(owners))
