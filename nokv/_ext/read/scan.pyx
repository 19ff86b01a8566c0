# cython: embedsignature.format=clinic
"""Scans: lazy iterators over the pairs, keys or values of one consistent view.

A scan fixes its view, its sequence and its time when it is created. Of each key it shows the newest version up to that
sequence, unless that version is a delete or has expired. This is the job of LevelDB's DBIter. iterator.pyx has the cursor that
the user moves step by step.

A C loop produces the items in chunks, and `__next__` only hands them out. The first chunk is small, because many callers read
only a few items, and later ones grow up to CHUNK_MAX. A scan with a limit of at most CHUNK_MAX is a single chunk, unless its
values are large. `list` asks for the length first, and that call produces the chunk.

Short scans are frequent, so they avoid work. The merge cursor is borrowed from the view and given back at the end (`Walker` in
view.pxd). A value is unpacked only if the scan returns it. Long runs of deleted keys are recorded for later readers, which jump
over them (base/skipcache.pyx). A jump costs a seek, so shorter runs in a memtable are passed by a loop that only follows its links.

In an inline call (base/budget.pyx), a chunk that needs the disk or too much time is given up. The scan then narrows its bounds to the
keys that it has not returned yet, so that another thread can continue it with a new cursor.
"""

from itertools import islice

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.exc cimport PyErr_Clear
from cpython.list cimport PyList_New
from cpython.object cimport PyObject
from cpython.ref cimport Py_INCREF
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.stdlib cimport free, malloc, realloc
from libc.string cimport memcmp, memcpy, memset

from nokv._ext.base.batch cimport as_bytes, successor
from nokv._ext.base.budget cimport ENTRY_COST, is_inline, spend
from nokv._ext.base.cursor cimport (
    CURSOR_OK,
    KIND_DELETE,
    KIND_PUT,
    TRAILER_SIZE,
    Cursor,
    Slice,
    compare_bytes,
    kind_of,
    live_value,
    load_value,
    nokv_load_big_endian,
    read_trailer,
    sequence_of,
)
from nokv._ext.base.skipcache cimport (
    LOOKUP_STEPS,
    VERSIONS_MAX,
    SkipCache,
    Passage,
    Watch,
    find_version,
    go_below,
    leave_versions,
    pass_end,
    pass_entry,
    pass_over,
    watch_begin,
    watch_end,
)
from nokv._ext.read.rangetombstones cimport unwrap, use_skip_cache
from nokv._ext.base.merge cimport merge_alone, merge_defer_values, merge_has_newer, merge_leader, merge_resume
from nokv._ext.memtable.memtable cimport MemTable
from nokv._ext.memtable.skiplist cimport pass_deletes
from nokv._ext.read.view cimport STATE_OPEN, Store, View, Walker
from nokv._ext.runtime.lock cimport SIDE_BY_SIDE, Reading, begin_reading, end_reading, lock_now, reader_number
from nokv._ext.sst.residency cimport read_clock
from nokv._ext.sst.tablecursor cimport long_value, may_be_long
from nokv._ext.typed.packed cimport pack_row, packed_size
from nokv._ext.typed.tokens cimport Span

from nokv._ext.base.budget import WouldWait
from nokv._ext.sst.residency import NotInMemory
from nokv.errors import Corruption, UsageError

cdef extern from *:
    """static inline PyObject* nokv_own(PyObject* item) { return item; }"""
    object own "nokv_own"(PyObject* item)       # takes over the reference

cdef extern from "pairs.h":
    object make_pair "nokv_pair"(size_t at, const uint8_t* key, size_t key_size, const uint8_t* value, size_t value_size)
    PyObject* try_pair "nokv_pair"(size_t at, const uint8_t* key, size_t key_size, const uint8_t* value, size_t value_size)

cdef extern from "Python.h":
    PyObject* PyTuple_GET_ITEM(object pair, Py_ssize_t at)
    Py_ssize_t PyNumber_AsSsize_t(object number, PyObject* overflow) except? -1
    void PyList_SET_ITEM(object items, Py_ssize_t at, PyObject* item)
    object PyTuple_New(Py_ssize_t size)
    void PyTuple_SET_ITEM(object pair, Py_ssize_t at, object item)

cdef enum:
    BOUNDS_INLINE = 88              # bounds that fit into this many bytes need no allocation
    LAST_FAMILY = 255               # a family's id is one byte
    NO_LIMIT = -1
    PAGE_ROOM_FIRST = 900           # the C library allocates up to 1 KiB fastest
    SHORT_SCAN_FACTOR = 32          # a scan with a small limit mostly goes into a list, so its chunk may have more bytes
    CHUNK_GROWTH = 4                # each chunk has this many times the items of the one before

cdef Py_ssize_t CHUNK_FIRST = 32
cdef Py_ssize_t CHUNK_MAX = 256
cdef size_t CHUNK_BYTES_MAX = 32 << 10  # a chunk also ends when its values have this size, so that they stay in the CPU's cache
cdef uint64_t SORT_WITH_GIL_MAX = 100   # with more unsorted keys than this, other threads may run while the memtable is sorted
cdef size_t DELETES_STRIDE = 32         # a memtable passes this many deletes between two searches of the skip cache
_KNOBS = {
    "DELETES_STRIDE": <size_t>&DELETES_STRIDE,
    "CHUNK_FIRST": <size_t>&CHUNK_FIRST,
    "CHUNK_MAX": <size_t>&CHUNK_MAX,
    "CHUNK_BYTES_MAX": <size_t>&CHUNK_BYTES_MAX,
    "SORT_WITH_GIL_MAX": <size_t>&SORT_WITH_GIL_MAX,
}


cdef object new_scan(Store core, uint8_t family, int64_t sequence, uint64_t now_ms, start, end, prefix, bint reverse,
                     limit, bint keys, bint values):
    cdef bytes lower, upper
    cdef int64_t items_max = NO_LIMIT
    cdef Scan scan
    if core._state != STATE_OPEN:
        core.check_open()
    if not keys and not values:
        raise UsageError("a scan of neither keys nor values", hint="leave one of keys=, values= true")
    if limit is not None:
        items_max = PyNumber_AsSsize_t(limit, NULL)   # clamps a number that does not fit
        if items_max < 0:
            raise UsageError(f"limit {limit} is negative", hint="None: no limit")
    lower = b"" if start is None else as_bytes(start, "start")
    upper = None if end is None else as_bytes(end, "end")
    if start is not None and end is not None and lower > upper:
        raise UsageError("the scan's start is after its end", hint="reverse=True keeps start <= end, and walks backwards")
    if prefix is not None:
        prefix = as_bytes(prefix, "prefix")
        if prefix > lower:
            lower = prefix
        after = successor(prefix)
        if after is not None and (upper is None or after < upper):
            upper = after
    scan = Scan.__new__(Scan)
    scan.core = core
    scan.released = False
    scan.set_bounds(family, lower, upper)
    scan.now_ms = now_ms
    scan.reverse = reverse
    scan.remaining = items_max
    scan.keys = keys
    scan.values = values
    if 0 <= items_max <= CHUNK_MAX:
        scan.chunk_size = items_max
        scan.chunk_bytes_max = SHORT_SCAN_FACTOR * CHUNK_BYTES_MAX
    else:
        scan.chunk_size = CHUNK_FIRST
        scan.chunk_bytes_max = CHUNK_BYTES_MAX
    # No other thread can run from here on, so the view and the sequence belong together.
    scan.sequence = core.sequence if sequence < 0 else <uint64_t>sequence
    scan.view = core._view
    core.hold(scan.sequence)
    scan.holds_sequence = True
    if now_ms:
        core.pin_read_time(now_ms)
        scan.time_pinned = True
    core._scans += 1
    return scan


cdef bint trim_keys(object scan, size_t size) noexcept:
    if type(scan) is not Scan:
        return False
    (<Scan>scan).trim_bytes = size
    return True


cdef list next_chunk(object scan):
    if type(scan) is Scan:
        return (<Scan>scan).take_chunk()
    return list(islice(scan, CHUNK_MAX)) or None


cdef inline bint keys_equal(const uint8_t* a, const uint8_t* b, size_t size) noexcept nogil:
    """Return True if two keys are equal. Adjacent keys differ in their last bytes, so those are compared first."""
    if size >= 8 and nokv_load_big_endian(a + size - 8) != nokv_load_big_endian(b + size - 8):
        return False
    return memcmp(a, b, size) == 0


@cython.no_gc_clear          # what a cursor points into must outlive it, even when a cycle is collected
@cython.final
@cython.freelist(8)
cdef class Scan:
    """The iterator that `scan` returns. It keeps its view alive, and only one thread may use it at a time."""

    cdef Store core
    cdef View view
    cdef Walker* walker
    cdef Cursor* c                  # the walker's cursor, or the only child of it that has entries left
    cdef uint64_t sequence, now_ms  # expiry is judged at `now_ms` for the whole scan
    cdef int64_t remaining          # the items that the limit still allows, or NO_LIMIT
    cdef PyObject** items           # the chunk; the scan owns the items from `position` to `count`
    cdef Py_ssize_t position, count
    cdef Py_ssize_t capacity        # the number of items for which `items` has room
    cdef Py_ssize_t chunk_size      # the number of items to produce next
    cdef size_t chunk_bytes         # the total size of the values in the current chunk
    cdef size_t chunk_bytes_max     # a chunk ends when `chunk_bytes` reaches this
    cdef size_t trim_bytes          # a scan without values leaves out this many bytes at the start of each key
    cdef bint reverse, keys, values     # the user's arguments
    cdef bint only_counts           # each item is True, because only their number is wanted
    cdef bint packs                 # each item is True, and stands for a row of `page`
    cdef char* page
    cdef size_t page_size, page_room
    cdef readonly uint64_t _written_at  # the sequence of the last key of a forward scan without pairs, or 0 after a compaction
    cdef bint holds_sequence, time_pinned  # the store holds `sequence`, and `now_ms`, for this scan
    cdef bint busy                  # a chunk is being produced, which may release the GIL
    cdef bint is_inline             # this chunk is being produced in an inline call
    cdef bint exhausted             # the cursor has passed the last key
    cdef bint released              # the view is released; only the items in the chunk are left
    cdef str failure                # the error that ended the scan, or None
    cdef bint is_skipping           # this chunk has skipped, or may skip, entries that are not values
    cdef SkipCache* watched_cache   # the skip cache in which puts are being watched, or NULL
    cdef Watch watch
    cdef bint must_advance          # the cursor is still on the last entry of the previous chunk
    # Each bound is family || key with room for a trailer. Without an end key, `upper` is the next family, or empty for the last one.
    cdef uint8_t* lower
    cdef uint8_t* upper
    cdef size_t lower_size, upper_size
    cdef uint8_t[BOUNDS_INLINE] inline_bounds
    cdef const uint8_t* last        # the last user key that was handled; it points into an item or into the walker's `key`
    cdef size_t last_size           # its size plus one for the family byte, which `last` does not include
    # Only a free-threaded Python uses these two, in `_next_unlocked`.
    cdef int reader                 # the number of the reader that may advance the scan without the engine lock
    cdef bint avoids_cache          # no table of the view uses the block cache

    def __cinit__(self):
        self.released = True            # only new_scan makes a usable scan

    def __dealloc__(self):
        self._discard_chunk()
        self._release()
        free(self.items)
        free(self.page)
        if self.lower != self.inline_bounds:
            free(self.lower)

    cdef int set_bounds(self, uint8_t family, bytes lower, bytes upper) except -1:
        """Store both bounds as internal keys that sort before all versions of their keys, so that a seek needs no copy."""
        cdef size_t need
        self.lower_size = <size_t>PyBytes_GET_SIZE(lower) + 1
        if upper is not None:
            self.upper_size = <size_t>PyBytes_GET_SIZE(upper) + 1
        else:
            self.upper_size = 1 if family < LAST_FAMILY else 0
        need = self.lower_size + self.upper_size + 2 * TRAILER_SIZE
        self.lower = self.inline_bounds
        if need > BOUNDS_INLINE:
            self.lower = <uint8_t*>malloc(need)
            if self.lower == NULL:
                raise MemoryError()
        self.upper = self.lower + self.lower_size + TRAILER_SIZE
        self.lower[0] = family
        memcpy(self.lower + 1, PyBytes_AS_STRING(lower), self.lower_size - 1)
        memset(self.lower + self.lower_size, 0, TRAILER_SIZE)
        if upper is not None:
            self.upper[0] = family
            memcpy(self.upper + 1, PyBytes_AS_STRING(upper), self.upper_size - 1)
        else:
            self.upper[0] = family + 1
        memset(self.upper + self.upper_size, 0, TRAILER_SIZE)
        return 0

    cdef inline int check(self) except -1:
        if self.core is None:
            raise UsageError("this scan does not belong to a database", hint="call scan() of a database, a family or a snapshot")
        if self.core._state != STATE_OPEN:
            self.core.check_open()
        return 0

    cdef void _discard_chunk(self) noexcept:
        """Discard the rest of the chunk."""
        while self.position < self.count:
            self._take()
        self.position = self.count = 0

    cdef _release(self):
        """End the scan, and give back its cursor, its sequence, its time and its view. This may be called again."""
        self.released = True
        self.c = NULL
        self._end_watch()
        if self.walker != NULL:
            self.view.give_back(self.walker)
            self.walker = NULL
        if self.holds_sequence:
            self.holds_sequence = False
            self.core.let_go(self.sequence)
            if self.time_pinned:
                self.core.unpin_read_time(self.now_ms)
        self.view = None

    def close(self):
        """Release the scan's view. This also happens when the scan ends or is garbage-collected."""
        if self.busy:
            raise UsageError("the scan is in use by another thread")
        self._discard_chunk()
        self._release()
        self.failure = None

    def __enter__(self):
        self.check()
        return self

    def __exit__(self, *exc):
        self.close()

    def __iter__(self):
        return self

    def __length_hint__(self):
        """Return a lower bound for the number of remaining items."""
        return self._available()

    cdef Py_ssize_t _available(self) except -1:
        """Return the number of items that are left in the chunk, after producing a new chunk if there were none."""
        self.check()
        if self.position == self.count:
            if not self.released:
                self._fill()
            elif self.failure is not None:
                self._fail_again()
        return self.count - self.position

    cdef list take_chunk(self):
        cdef Py_ssize_t at, count = self._available()
        if count == 0:
            return None
        cdef list items = PyList_New(count)
        for at in range(count):
            PyList_SET_ITEM(items, at, self.items[self.position + at])
        self.position += count
        return items

    def __next__(self):
        cdef PyObject* item = self._next_unlocked() if SIDE_BY_SIDE else NULL
        if item != NULL:
            return own(item)
        lock_now()
        if SIDE_BY_SIDE:
            self.reader = reader_number()
        if self.core is None or self.core._state != STATE_OPEN:
            self.check()
        if self.position == self.count:
            if not self.released:
                self._fill()
            if self.position == self.count:
                if self.failure is not None:
                    self._fail_again()
                raise StopIteration
        return self._take()

    cdef inline object _take(self):
        """Return the next item of the chunk, and pass the scan's reference to the caller."""
        self.position += 1
        return own(self.items[self.position - 1])

    cdef PyObject* _next_unlocked(self) noexcept:
        """Return the next item side by side with other readers (runtime/lock.pxd), or NULL if that needs the lock."""
        cdef Reading reading
        cdef PyObject* item = NULL
        if not begin_reading(&reading):
            return NULL
        if self.reader == reader_number() and self.core is not None and self.core._state == STATE_OPEN and not self.busy:
            # Only a forward scan of pairs that is under way and has no range deletes can be refilled here.
            if self.position == self.count and self.must_advance and not self.released and self.walker.kept and self.keys and self.values:
                self.avoids_cache = self.avoids_cache or has_only_records(self.view)
                if self.avoids_cache and self.chunk_size <= self.capacity:
                    self._fill_unlocked()
            if self.position < self.count:
                item = self.items[self.position]
                self.position += 1
        end_reading(&reading)
        return item

    cdef void _fill_unlocked(self) noexcept:
        """Fill a chunk forwards while all entries are visible plain values. `_fill` handles any other, and the end."""
        cdef Cursor* c = self.c
        # The last item of a limit is left to `_fill`, which then releases the scan.
        cdef Py_ssize_t count = 0
        cdef Py_ssize_t want = self.chunk_size if self.remaining == NO_LIMIT else min(self.chunk_size, self.remaining - 1)
        cdef const uint8_t* last = self.last
        cdef size_t size, chunk_bytes = 0
        cdef uint64_t trailer
        cdef bint is_visible_put, repeats_key
        self.position = self.count = 0
        self.busy = True
        read_clock()
        while count < want and chunk_bytes < CHUNK_BYTES_MAX:
            c.ops.next(c)
            self.must_advance = False
            if count == 0:
                self.c = c = merge_alone(c)
            if not c.valid:
                break
            size = c.key.size - TRAILER_SIZE
            trailer = read_trailer(c.key.data + size)
            # Stop at anything but a new, visible put within the bounds. The cursor stays on that entry, and `_fill` begins with
            # it.
            is_visible_put = kind_of(trailer) == KIND_PUT and sequence_of(trailer) <= self.sequence
            if not is_visible_put or size > self.walker.key_room:
                break
            repeats_key = size == self.last_size and keys_equal(c.key.data + 1, last, size - 1)
            if repeats_key or (self.upper_size and compare_bytes(c.key.data, size, self.upper, self.upper_size) >= 0):
                break
            if not load_value(c):
                break
            self.items[count] = try_pair(count, c.key.data + 1, size - 1, c.value.data, c.value.size)
            if self.items[count] == NULL:
                PyErr_Clear()
                break
            last = <const uint8_t*>PyBytes_AS_STRING(<object>PyTuple_GET_ITEM(<object>self.items[count], 0))
            self.last_size = size
            self.must_advance = True
            chunk_bytes += c.value.size
            count += 1
        if count:
            self.last = <const uint8_t*>memcpy(self.walker.key, last, self.last_size - 1)
        if self.remaining != NO_LIMIT:
            self.remaining -= count
        self.count = count
        self.busy = False

    def fetch(self, Py_ssize_t count):
        """Return a list of up to `count` of the next items."""
        cdef list items = []
        self.check()
        while len(items) < count:
            if self.position < self.count:
                items.append(self._take())
                continue
            if self.released:
                if self.failure is not None:
                    self._fail_again()
                break
            if self.chunk_size < count - len(items):
                self.chunk_size = min(count - len(items), CHUNK_MAX)
            self._fill()
        return items

    def _skip(self, Py_ssize_t count):
        """Pass at least `count` keys, or all that are left, and return their number. The scan can only be skipped afterwards."""
        cdef Py_ssize_t total = 0
        self.only_counts = True
        self.chunk_size = CHUNK_MAX
        while total < count and self._available():
            total += self.count - self.position
            self._discard_chunk()
        return total

    def _next_chunk(self):
        """Return the next chunk as a list, and whether the scan has ended. An inline call that is given up loses no item."""
        return self.take_chunk() or [], self.released

    def _next_packed(self):
        """Like `_next_chunk`, but return a packed page (typed/packed.pxd). It is for a forward scan with keys, read in no other way."""
        if self.reverse or not self.keys or self.position < self.count:
            raise UsageError("this scan cannot be packed")
        self.packs, self.page_size = True, 0
        self._available()
        self._discard_chunk()
        return PyBytes_FromStringAndSize(self.page, self.page_size), self.released

    cdef int _pack(self, Span key, Span value) except -1:
        cdef size_t size = packed_size(key, value)
        cdef char* larger
        if size > self.page_room - self.page_size:
            larger = <char*>realloc(self.page, 2 * self.page_size + size + PAGE_ROOM_FIRST)
            if larger == NULL:
                raise MemoryError()
            self.page, self.page_room = larger, 2 * self.page_size + size + PAGE_ROOM_FIRST
        pack_row(self.page + self.page_size, key, value)
        self.page_size += size
        return 0

    cdef int _fail_again(self) except -1:
        """Raise an error on every call after a failure, so that a failed scan does not look complete."""
        raise UsageError(f"the scan ended with an error before ({self.failure})", hint="begin a new scan")

    cdef void _begin_skipping(self) noexcept:
        """Start watching puts if the scan sees all writes so far. The tombstones that it skips can then be cached for later readers."""
        self.is_skipping = True
        if self.watched_cache == NULL and self.sequence == self.core.sequence:
            self.watched_cache = self.view.runs
            watch_begin(self.watched_cache, &self.watch, self.lower, self.lower_size)
        if self.walker != NULL:
            self.walker.passage.watch = &self.watch if self.watched_cache != NULL else NULL

    cdef void _end_watch(self) noexcept:
        """End the watch after a chunk. Puts between two chunks are not watched, so the walker must not keep a pointer to it."""
        if self.walker != NULL:
            self.walker.passage.watch = NULL
        if self.watched_cache != NULL:
            watch_end(self.watched_cache, &self.watch)
            self.watched_cache = NULL

    cdef inline bint _note_skipped(self, Cursor* c, bint backward, bint includes_key) except -1:
        """Note an entry that gave no value. Return True if the skip cache has moved `c` to the next entry to read."""
        if self.is_inline:
            spend(ENTRY_COST)
        if not self.is_skipping:
            self._begin_skipping()
        return pass_entry(&self.walker.passage, c, self.count, backward, includes_key)

    cdef bint _note_deleted(self, Cursor* c, bint backward) except -1:
        """Like `_note_skipped`, after a key without a value. If a memtable has deletes here, it passes them in a loop of its own."""
        cdef Passage* passage = &self.walker.passage
        cdef size_t most = LOOKUP_STEPS, count = self._pass_deletes(c, most, backward)
        if count == 0:
            return self._note_skipped(c, backward, includes_key=True)
        if not self.is_skipping:
            self._begin_skipping()
        if count < most:
            return True
        # After each stride, tell the skip cache how far the run has come, and jump if the cache knows the rest.
        while c.valid and not pass_over(passage, c, self.count, backward, includes_key=True):
            if count < most or not self._is_within(c.key, backward):
                break
            most = DELETES_STRIDE
            count = self._pass_deletes(c, most, backward)
            passage.walked += count
        return True

    cdef inline bint _is_within(self, Slice key, bint backward) noexcept:
        """Return True unless an internal key lies beyond the bound at which the scan ends."""
        if backward:
            return compare_bytes(key.data, key.size - TRAILER_SIZE, self.lower, self.lower_size) >= 0
        return self.upper_size == 0 or compare_bytes(key.data, key.size - TRAILER_SIZE, self.upper, self.upper_size) < 0

    cdef inline Py_ssize_t _pass_deletes(self, Cursor* c, size_t most, bint backward) except -1:
        """Pass up to `most` deleted keys that only the memtable under the cursor has, and return their number."""
        cdef Slice rival
        cdef Cursor* leader = merge_leader(c, &rival)
        cdef size_t count = pass_deletes(leader, self.sequence, rival, most, backward)
        if count:
            merge_resume(c)
            self.walker.passage.passed += count
            if self.is_inline:
                spend(count * ENTRY_COST)
        return count

    cdef int _start(self) except -1:
        """Take a cursor, and move it to the first entry of the scan."""
        cdef Slice key
        cdef Cursor* c
        cdef Passage* passage
        # Other threads may put while the memtable is sorted. The watch must begin first, or it would miss those puts.
        if self.view.mem.t.pending_count > SORT_WITH_GIL_MAX:
            self._begin_skipping()
        cdef Slice lower = Slice(self.lower, self.lower_size), upper = Slice(self.upper, self.upper_size)
        cdef bint has_hidden = self.core.range_written(self.view, lower, &upper if upper.size else NULL, 0)
        self.walker = self.core.take_walker(self.view, self.sequence if has_hidden else 0)
        passage = &self.walker.passage
        passage.runs = self.view.runs
        passage.sequence = self.sequence
        passage.now_ms = self.now_ms
        self.c = c = self.walker.c
        merge_defer_values(c)
        # A walker is not `kept` if a range delete overlaps the scan. Its cursor then skips the entries that they hide.
        if self.is_skipping or not self.walker.kept:
            self._begin_skipping()
        if not self.walker.kept:
            use_skip_cache(c, passage)
        if self.reverse:
            key.data = self.upper
            key.size = self.upper_size
        else:
            key.data = self.lower
            key.size = self.lower_size
        if key.size == 0:               # a reverse scan of the last family without an end
            c.ops.seek_last(c)
            return 0
        key.size += TRAILER_SIZE
        if self.reverse:
            go_below(&self.walker.passage, c, key)
        else:
            c.ops.seek(c, key)
        return 0

    cdef int _fill(self) except -1:
        """Produce the next chunk. Decoding a block can release the GIL, so `busy` keeps other threads out."""
        cdef Py_ssize_t want = self.chunk_size
        cdef Passage* passage
        if self.busy:
            raise UsageError("the scan is in use by another thread", hint="one thread walks a scan at a time")
        if 0 <= self.remaining < want:
            want = self.remaining
        cdef bytes passed = None        # the last key of the previous chunk, in an inline call
        self.is_inline = is_inline()
        if self.is_inline:
            if not is_ready_for_inline(self.core, self.view):
                raise WouldWait
            spend(want * ENTRY_COST)
            if self.walker != NULL:
                passed = self.last[:self.last_size - 1]
        self.position = self.count = 0
        self.chunk_bytes = 0
        self.busy = True
        self.is_skipping = False
        try:
            self._reserve_items(want)
            if want > 0:
                if self.walker == NULL:
                    self._start()
                else:
                    read_clock()                # pages may have been evicted since the last chunk
                    if not self.walker.kept:    # its cursor passes hidden entries without calling `_note_skipped`
                        self._begin_skipping()
                if self.reverse:
                    self._fill_reverse(want)
                else:
                    self._fill_forward(want)
                if self.is_skipping:
                    passage = &self.walker.passage
                    pass_end(passage)
                    self.core.passed += passage.passed
                    passage.passed = 0
                if self.walker.c.status < 0:
                    self.view.version.raise_status(self.walker.c.status)
                if self.c.status < 0:
                    self.view.version.raise_status(self.c.status)
        except BaseException as error:
            if self.is_inline and isinstance(error, (WouldWait, NotInMemory)):
                self._rewind(passed)
                raise
            self.failure = f"{type(error).__name__}: {error}"       # not the error itself: its traceback may lead back here
            self._discard_chunk()
            if self.walker != NULL:
                self.walker.kept = False    # the next scan must not reuse this cursor
            self._release()
            raise
        finally:
            self.busy = False
            self._end_watch()
        if self.remaining != NO_LIMIT:
            self.remaining -= self.count
        if self.exhausted or self.remaining == 0:
            if self.walker != NULL and not self.walker.kept:    # the next scan can use the cursors below the range deletes
                self.walker.c = unwrap(self.walker.c)
                self.walker.passage.seek_below = NULL
                self.walker.kept = True
            self._release()
        if self.chunk_size < CHUNK_MAX:
            self.chunk_size = min(self.chunk_size * CHUNK_GROWTH, CHUNK_MAX)
        return 0

    cdef int _rewind(self, bytes passed) except -1:
        """Give up the chunk and the cursor. The next chunk begins after the key `passed`, or at the start if that is None."""
        cdef uint8_t family = self.lower[0]
        cdef bytes lower, upper = None
        self._discard_chunk()
        self._end_watch()
        if self.walker != NULL:
            self.walker.kept = False
            self.view.give_back(self.walker)
        self.walker, self.c, self.last, self.last_size = NULL, NULL, NULL, 0
        self.must_advance = self.exhausted = False
        if passed is None:
            return 0
        try:
            lower = self.lower[1:self.lower_size] if self.reverse else passed + b"\0"
            if self.reverse:
                upper = passed
            elif self.upper_size and self.upper[0] == family:
                upper = self.upper[1:self.upper_size]
            if self.lower != self.inline_bounds:
                free(self.lower)
            self.set_bounds(family, lower, upper)
        except MemoryError:
            self.failure = "MemoryError"
            self._release()
            raise
        return 0

    cdef int _reserve_items(self, Py_ssize_t want) except -1:
        if want > self.capacity:
            free(self.items)
            self.capacity = 0
            self.items = <PyObject**>malloc(want * sizeof(PyObject*))
            if self.items == NULL:
                raise MemoryError()
            self.capacity = want
        return 0

    cdef int _copy_last_key(self, const uint8_t* key, size_t size) except -1:
        """Copy a user key to `last`. `size` includes the family byte, which `key` does not have."""
        cdef Walker* walker = self.walker
        cdef uint8_t* larger
        if size > walker.key_room:
            larger = <uint8_t*>realloc(walker.key, size * 2)
            if larger == NULL:
                raise MemoryError()
            walker.key = larger
            walker.key_room = size * 2
        memcpy(walker.key, key, size - 1)
        self.last = walker.key
        self.last_size = size
        return 0

    cdef inline void _append(self, object item) noexcept:
        Py_INCREF(item)
        self.items[self.count] = <PyObject*>item
        self.count += 1

    cdef inline int _load_value(self, Cursor* c) except -1:
        if not load_value(c):
            self.view.version.raise_status(c.status)
        if self.is_inline:
            spend(c.value.size)
        return 0

    cdef object _item(self, Cursor* c, size_t size, int kind):
        """Return the item for the cursor's entry, which is visible, or None if it is deleted or has expired."""
        cdef const uint8_t* key = c.key.data
        cdef object user_value = None
        cdef int live
        cdef size_t start = min(1 + self.trim_bytes, size)
        if self.values and not self.only_counts and not self.packs and may_be_long(c):
            user_value = long_value(c.packed_in)
        if user_value is not None:
            spend(<size_t>PyBytes_GET_SIZE(user_value))
        elif self.values or kind != KIND_PUT:
            self._load_value(c)
        cdef Slice value = c.value
        if kind != KIND_PUT:
            live = live_value(kind, &value, self.now_ms)
            if live < 0:
                raise Corruption("a stored value is malformed", found=kind)
            if live == 0:
                return None
        if self.only_counts:
            return True
        if self.packs:
            return self._packed_item(Span(<const char*>key + start, size - start), kind, &value)
        if not self.values:
            return PyBytes_FromStringAndSize(<const char*>key + start, <Py_ssize_t>(size - start))
        if user_value is None:
            user_value = self.core.user_value(self.view, kind, &value)
        self.chunk_bytes += <size_t>PyBytes_GET_SIZE(user_value)
        if not self.keys:
            return user_value
        return pair_of(key, size, user_value)

    cdef inline object _packed_item(self, Span key, int kind, Slice* stored):
        cdef Span value = Span(NULL, 0)
        if self.values and kind == KIND_PUT and stored.size:
            value = Span(<const char*>stored.data, stored.size)
        elif self.values:
            user_value = self.core.user_value(self.view, kind, stored)
            value = Span(PyBytes_AS_STRING(user_value), PyBytes_GET_SIZE(user_value))
        self.chunk_bytes += value.size
        self._pack(key, value)
        return True

    cdef int _fill_forward(self, Py_ssize_t want) except -1:
        """Fill a chunk forwards. The versions of a key come newest first, so the first visible one counts."""
        cdef Cursor* c = self.c
        cdef const uint8_t* key
        cdef const uint8_t* upper = self.upper
        cdef const uint8_t* last = self.last
        cdef size_t size, upper_size = self.upper_size, last_size = self.last_size
        cdef uint64_t trailer, sequence = self.sequence
        cdef bint is_repeated, pairs = self.keys and self.values and not self.packs
        cdef object item
        # The scan ends at the first key that is not below this family. An empty end key makes that the scan's own family.
        cdef int family_end = upper[0] if upper_size == 1 else self.lower[0] + 1
        if self.must_advance:
            c.ops.next(c)
            self.must_advance = False
        self.c = c = merge_alone(c)
        while c.valid:
            key = c.key.data
            size = c.key.size - TRAILER_SIZE
            trailer = read_trailer(key + size)
            if key[0] >= family_end:
                break
            is_repeated = size == last_size and keys_equal(key + 1, last, size - 1)
            if upper_size > 1 and not is_repeated and compare_bytes(key, size, upper, upper_size) >= 0:
                break
            # Pass versions that are too new, and those of the key that was handled last.
            if sequence_of(trailer) <= sequence and not is_repeated:
                last_size = size
                if kind_of(trailer) == KIND_PUT and pairs and not may_be_long(c):
                    # The common case. The pair's own key serves as `last`, which saves a copy.
                    self._load_value(c)
                    item = make_pair(self.count, key + 1, size - 1, c.value.data, c.value.size)
                    last = <const uint8_t*>PyBytes_AS_STRING(<object>PyTuple_GET_ITEM(item, 0))
                    self.chunk_bytes += c.value.size
                    self._append(item)
                else:
                    self._copy_last_key(key + 1, size)
                    last = self.last
                    if kind_of(trailer) == KIND_PUT and self.only_counts:
                        item = True
                    else:
                        item = None if kind_of(trailer) == KIND_DELETE else self._item(c, size, kind_of(trailer))
                    if item is None:
                        if not self._note_deleted(c, backward=False):
                            c.ops.next(c)
                        continue
                    self._written_at = sequence_of(trailer)
                    self._append(item)
                if self.count == want or self.chunk_bytes >= self.chunk_bytes_max:
                    self.must_advance = True
                    # The caller may free the item that `last` points into, so copy the key now.
                    if last != self.last:
                        self._copy_last_key(last, last_size)
                    return 0
            elif self._note_skipped(c, backward=False, includes_key=False):
                continue
            c.ops.next(c)
        self.exhausted = True
        return 0

    cdef int _fill_reverse(self, Py_ssize_t want) except -1:
        """Fill a chunk backwards. The versions of a key come oldest first, so the last visible one counts."""
        cdef Cursor* c = self.c
        cdef const uint8_t* key
        cdef uint8_t family
        cdef size_t size
        cdef uint64_t trailer
        cdef int versions
        cdef bint pairs = self.keys and self.values
        cdef Passage* passage = &self.walker.passage
        cdef object candidate
        self.c = c = merge_alone(c)
        while c.valid:
            key = c.key.data
            size = c.key.size - TRAILER_SIZE
            if compare_bytes(key, size, self.lower, self.lower_size) < 0:
                break
            # `chunk_bytes` also counts values that a newer delete has replaced. An empty chunk would end the scan, so it must go on.
            if self.count == want or (self.count and self.chunk_bytes >= self.chunk_bytes_max):
                return 0
            family = key[0]
            self._copy_last_key(key + 1, size)
            candidate = None
            versions = 0
            while True:
                versions += 1
                if versions == VERSIONS_MAX:    # seek to the visible version instead of passing them all
                    candidate = None
                    if find_version(passage, c, key, size) and kind_of(read_trailer(c.key.data + size)) != KIND_DELETE:
                        candidate = self._item(c, size, kind_of(read_trailer(c.key.data + size)))
                    leave_versions(passage, c)
                    break
                trailer = read_trailer(key + size)
                if sequence_of(trailer) <= self.sequence and not merge_has_newer(c, self.sequence):
                    candidate = None            # free the older version's pair first, so that `make_pair` can reuse it
                    if kind_of(trailer) == KIND_PUT and pairs and not may_be_long(c):
                        self._load_value(c)
                        candidate = make_pair(self.count, key + 1, size - 1, c.value.data, c.value.size)
                        self.chunk_bytes += c.value.size
                    elif kind_of(trailer) != KIND_DELETE:
                        candidate = self._item(c, size, kind_of(trailer))
                c.ops.prev(c)
                if not c.valid:
                    break
                key = c.key.data
                size = c.key.size - TRAILER_SIZE
                if size != self.last_size or key[0] != family or not keys_equal(key + 1, self.last, size - 1):
                    break
            if c.status < 0:
                return 0
            if candidate is not None:
                self._append(candidate)
            elif c.valid:
                self._note_deleted(c, backward=True)
        self.exhausted = True
        return 0


cdef bint is_ready_for_inline(Store core, View view) except -1:
    """Return False if a scan of this view may do work that no budget limits.

    It sorts the new keys of a memtable, or waits for a thread that does. And if it is the last user of an old view, its end frees
    memtables and files."""
    cdef MemTable mem
    if view is not core._view:
        return False
    for mem in (view.mem, *view.immutables):
        if mem.t.settling or mem.t.pending_count > SORT_WITH_GIL_MAX:
            return False
    return True


cdef bint has_only_records(View view) noexcept nogil:
    """Return True if all tables have format 3 or later. Such tables are read without the block cache."""
    cdef int i, j
    for i in range(view.version.level_count):
        for j in range(view.version.data[i].count):
            if not view.version.data[i].tables[j].has_records:
                return False
    return True


cdef inline object pair_of(const uint8_t* key, size_t size, object value):
    """Return (user key, value). `key` and `size` include the family byte."""
    cdef object pair = PyTuple_New(2)
    cdef object user_key = PyBytes_FromStringAndSize(<const char*>key + 1, <Py_ssize_t>size - 1)
    Py_INCREF(user_key)
    PyTuple_SET_ITEM(pair, 0, user_key)
    Py_INCREF(value)
    PyTuple_SET_ITEM(pair, 1, value)
    return pair
