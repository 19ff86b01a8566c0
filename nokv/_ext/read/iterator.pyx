# cython: embedsignature.format=clinic
"""The iterator that a user positions with seeks and steps in both directions. It has the same visibility rules as a scan.

Between calls it is on a visible entry within its bounds, or on none. Going forward, the merge cursor is on that entry. Going
backward, the cursor is before the entry's versions, and the entry is copied to `current` and `value_data`. A change of direction
costs one seek. Only one thread may use an iterator at a time, and a second one gets UsageError.

`changed` tells a transaction's commit whether anything in some ranges was written after a sequence.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport free, realloc
from libc.string cimport memcmp, memcpy

from nokv._ext.base.batch cimport as_bytes, successor
from nokv._ext.base.budget cimport refuse_inline
from nokv._ext.base.cursor cimport (
    CURSOR_OK,
    EXPIRY_SIZE,
    KIND_DELETE,
    KIND_PUT,
    TRAILER_SIZE,
    Cursor,
    Slice,
    compare_bytes,
    kind_expires,
    kind_of,
    live_value,
    read_expiry,
    read_trailer,
    sequence_of,
)
from nokv._ext.base.skipcache cimport (
    VERSIONS_MAX,
    Passage,
    Watch,
    find_version,
    go_below,
    leave_versions,
    pass_end,
    pass_entry,
    pass_free,
    watch_begin,
    watch_end,
)
from nokv._ext.base.guard cimport check_read
from nokv._ext.read.rangetombstones cimport use_skip_cache
from nokv._ext.memtable.memtable cimport MemTable
from nokv._ext.memtable.skiplist cimport RECENT, Node, node_key, node_key_size
from nokv._ext.read.version cimport Version
from nokv._ext.read.view cimport Store, View
from nokv._ext.sst.residency cimport read_clock

from nokv.errors import Closed, Corruption, UsageError

cdef enum Direction:
    FORWARD
    BACKWARD

cdef enum:
    LAST_FAMILY = 255               # a family's id is one byte
    NO_RANGE = -1                   # the result of `recently_changed` if no range has changed
    COMPARISONS_MAX = 64 * RECENT   # beyond this many pairs of a write and a range, `changed` seeks instead

cdef bytes SEEK_TRAILER = b"\0" * TRAILER_SIZE  # sorts before every real trailer of the same key


cdef struct Bytes:
    uint8_t* data
    size_t size
    size_t capacity


cdef int copy_into(Bytes* target, const uint8_t* data, size_t size) except -1:
    """Replace the contents of `target`, which grows if necessary."""
    cdef uint8_t* larger
    if size > target.capacity:
        larger = <uint8_t*>realloc(target.data, size * 2)
        if larger == NULL:
            raise MemoryError()
        target.data = larger
        target.capacity = size * 2
    if size:
        memcpy(target.data, data, size)
        check_read(data, size)          # the value may be in a mapped file
    target.size = size
    return 0


cdef inline bytes joined(bytes first, bytes second):
    """Return first + second. The operator takes the slow way through the buffer protocol."""
    cdef bytes both = PyBytes_FromStringAndSize(NULL, len(first) + len(second))
    memcpy(PyBytes_AS_STRING(both), PyBytes_AS_STRING(first), len(first))
    memcpy(PyBytes_AS_STRING(both) + len(first), PyBytes_AS_STRING(second), len(second))
    return both


cdef object bounds(int family, start, end, prefix):
    """Return (lower, upper or None), each with the family byte in front. Raise UsageError for a reversed range."""
    cdef bytes lower = b"" if start is None else as_bytes(start, "start")
    cdef bytes upper = None if end is None else as_bytes(end, "end")
    cdef bytes head = bytes((family,))
    cdef bytes after
    if start is not None and end is not None and lower > upper:
        raise UsageError("the range's start is after its end", hint="bounds are start <= key < end in both directions")
    if prefix is not None:
        prefix = as_bytes(prefix, "prefix")
        if prefix > lower:
            lower = prefix
        after = successor(prefix)
        if after is not None and (upper is None or after < upper):
            upper = after
    if upper is not None:
        upper = head + upper
    elif family < LAST_FAMILY:
        upper = bytes((family + 1,))
    return head + lower, upper


def family_bounds(int family, start, end):
    """Return (lower, upper or None), each as family || user key. Raise UsageError for a reversed range."""
    return bounds(family, start, end, None)


@cython.no_gc_clear          # what a cursor points into must outlive it, even when a cycle is collected
cdef class Iterator:
    """The result of `iterator()` on a database, a family or a snapshot. It is not on an entry until the first seek."""

    cdef Store core
    cdef View view
    cdef object owner               # the snapshot, if any; closing it closes the iterator
    cdef Cursor* c
    cdef bytes family_byte
    cdef bytes lower, upper         # the bounds as family || user key; `upper` may be None
    cdef readonly uint64_t sequence
    cdef uint64_t now_ms            # expiry is judged at this time for the iterator's whole life
    cdef int kind                   # of the current entry
    cdef bint holds_sequence        # the store holds `sequence` and `now_ms` for this iterator
    cdef bint busy                  # a move is running, which may release the GIL
    cdef bint on_entry
    cdef Direction direction        # of the last move
    cdef Bytes current              # family || user key of the current entry
    cdef Bytes value_data           # its stored value, going backward
    cdef Slice value_slice          # the live part of its stored value
    cdef Passage passage            # tracks the skipping of entries that are not values
    cdef bint is_skipping           # this call has skipped, or may skip, entries that are not values
    cdef Watch watch                # in use while `is_skipping` is true

    def __cinit__(self, Store core not None, int family, sequence, uint64_t now_ms, start, end, prefix, owner=None):
        self.c = NULL
        self.current.data = self.value_data.data = NULL
        self.current.capacity = self.value_data.capacity = 0
        core.check_open()
        self.core = core
        self.owner = owner
        self.family_byte = bytes((family,))
        self.lower, self.upper = bounds(family, start, end, prefix)
        self.sequence = core.sequence if sequence is None else sequence
        self.now_ms = now_ms
        core.hold(self.sequence)
        self.holds_sequence = True
        if now_ms:
            core.pin_read_time(now_ms)
        self.view = core._view
        self.c = core.open_cursor(self.view, self.sequence)
        self.passage.runs = self.view.runs
        self.passage.sequence = self.sequence
        self.passage.now_ms = now_ms
        use_skip_cache(self.c, &self.passage)

    def __dealloc__(self):
        self._release()

    cdef _release(self):
        """Free the cursor and the buffers, and stop holding the sequence and the time. This may be called again."""
        self.on_entry = False
        if self.c != NULL:
            self.c.ops.destroy(self.c)
            self.c = NULL
            pass_free(&self.passage)
        free(self.current.data)
        free(self.value_data.data)
        self.current.data = self.value_data.data = NULL
        self.current.size = self.current.capacity = self.value_data.size = self.value_data.capacity = 0
        if self.holds_sequence:
            self.holds_sequence = False
            self.core.let_go(self.sequence)
            if self.now_ms:
                self.core.unpin_read_time(self.now_ms)
        self.view = None

    cdef int check(self) except -1:
        """Raise Closed or UsageError unless this thread may use the iterator now."""
        self.core.check_open()
        if self.c == NULL:
            raise Closed("the iterator is closed")
        if self.owner is not None and self.owner.closed:
            raise Closed("the iterator's snapshot is closed")
        if self.busy:
            raise UsageError("the iterator is in use by another thread", hint="one thread walks an iterator at a time")
        return 0

    cdef int check_on_entry(self) except -1:
        self.check()
        if not self.on_entry:
            raise UsageError("the iterator stands on no entry", hint="seek first, and look at `valid`")
        return 0

    cdef void begin_skipping(self) noexcept:
        """Start watching puts if the view has all writes so far. The skipped tombstones can then be cached for later readers."""
        self.is_skipping = True
        if self.sequence == self.core.sequence:
            watch_begin(self.view.runs, &self.watch, <const uint8_t*>PyBytes_AS_STRING(self.lower), <size_t>PyBytes_GET_SIZE(self.lower))
            self.passage.watch = &self.watch

    cdef inline bint note_skipped(self, Cursor* c, bint backward) noexcept:
        """Note an entry that gave no value. Return True if the skip cache has moved `c` to the next entry to read."""
        if not self.is_skipping:
            self.begin_skipping()
        return pass_entry(&self.passage, c, yielded=0, backward=backward, includes_key=backward)

    cdef inline int begin_move(self) except -1:
        """Begin a move. The caller must call `end_move` afterwards, even if the move fails."""
        self.busy = True
        read_clock()                            # pages may have been evicted since the last call
        if self.passage.seek_below != NULL:     # range deletes apply, and their cursor skips entries without telling us
            self.begin_skipping()
        return 0

    cdef inline int end_move(self) except -1:
        """End a move, and record in the skip cache what it has found."""
        if self.is_skipping:
            self.is_skipping = False
            pass_end(&self.passage)
            self.core.passed += self.passage.passed
            self.passage.passed = 0
            if self.passage.watch != NULL:
                self.passage.watch = NULL
                watch_end(self.passage.runs, &self.watch)
        self.busy = False
        return 0

    cdef int seek_cursor(self, bytes position) except -1:
        """Move the merge cursor to the first entry, visible or not, whose family || user key is >= `position`."""
        cdef bytes target = joined(position, SEEK_TRAILER)
        cdef Slice key
        key.data = <const uint8_t*>PyBytes_AS_STRING(target)
        key.size = <size_t>len(target)
        self.c.ops.seek(self.c, key)
        return 0

    cdef int seek_cursor_below(self, bytes position) except -1:
        """Move the merge cursor to the last entry below `position`, or to the very last one if `position` is None."""
        cdef bytes target
        cdef Slice key
        if position is None:
            self.c.ops.seek_last(self.c)
            return 0
        target = joined(position, SEEK_TRAILER)
        key.data = <const uint8_t*>PyBytes_AS_STRING(target)
        key.size = <size_t>len(target)
        go_below(&self.passage, self.c, key)
        return 0

    cdef int find_forward(self, bint skip_current) except -1:
        """Advance to the first visible entry within the bounds. With `skip_current`, pass the versions of the current key."""
        cdef Cursor* c = self.c
        cdef const uint8_t* upper = <const uint8_t*>NULL if self.upper is None else <const uint8_t*>PyBytes_AS_STRING(self.upper)
        cdef size_t upper_size = 0 if self.upper is None else <size_t>len(self.upper)
        cdef const uint8_t* key
        cdef size_t size
        cdef uint64_t trailer
        self.on_entry = False
        self.direction = FORWARD
        while c.valid:
            key = c.key.data
            size = c.key.size - TRAILER_SIZE
            trailer = read_trailer(key + size)
            # The first version that the reader sees decides about its key. Newer versions, and those after the decision, are
            # passed.
            if sequence_of(trailer) <= self.sequence and not (
                skip_current and size == self.current.size and memcmp(key, self.current.data, size) == 0
            ):
                if upper != NULL and compare_bytes(key, size, upper, upper_size) >= 0:
                    return 0
                copy_into(&self.current, key, size)
                if self.take_if_live(kind_of(trailer), c.value):
                    self.on_entry = True
                    return 0
                skip_current = True             # deleted: its older versions are hidden
            if not self.note_skipped(c, backward=False):
                c.ops.next(c)
        return 0

    cdef int find_backward(self) except -1:
        """Move back to the nearest key with a visible value.

        The versions of a key come oldest first, so the one that the reader sees is known only once the cursor has left the key.
        Each visible version is therefore copied, over the one before it."""
        cdef Cursor* c = self.c
        cdef const uint8_t* lower = <const uint8_t*>PyBytes_AS_STRING(self.lower)
        cdef size_t lower_size = <size_t>len(self.lower)
        cdef const uint8_t* key
        cdef size_t size
        cdef uint64_t trailer
        cdef Slice stored
        cdef int kind = 0, versions
        cdef bint has_value
        self.on_entry = False
        self.direction = BACKWARD
        while c.valid:
            key = c.key.data
            size = c.key.size - TRAILER_SIZE
            if compare_bytes(key, size, lower, lower_size) < 0:
                return 0
            copy_into(&self.current, key, size)
            has_value = False
            versions = 0
            while c.valid:
                key = c.key.data
                size = c.key.size - TRAILER_SIZE
                if size != self.current.size or memcmp(key, self.current.data, size) != 0:
                    break
                versions += 1
                # The key has many versions. Seek to the visible one, and then to the key before, instead of passing them all.
                if versions == VERSIONS_MAX:
                    if not find_version(&self.passage, c, key, size):
                        has_value = False
                        leave_versions(&self.passage, c)
                        break
                    key = c.key.data
                trailer = read_trailer(key + size)
                if sequence_of(trailer) <= self.sequence:
                    has_value = kind_of(trailer) != KIND_DELETE
                    if has_value:
                        kind = kind_of(trailer)
                        copy_into(&self.value_data, c.value.data, c.value.size)
                if versions == VERSIONS_MAX:
                    leave_versions(&self.passage, c)
                    break
                c.ops.prev(c)
            if c.status < 0:
                return 0
            if has_value:
                stored.data = self.value_data.data
                stored.size = self.value_data.size
                if self.take_if_live(kind, stored):
                    self.on_entry = True
                    return 0
            if c.valid:
                self.note_skipped(c, backward=True)
        return 0

    cdef bint take_if_live(self, int kind, Slice value) except -1:
        """Make a visible entry the current value and return True, unless it is a delete or has expired."""
        cdef int live
        if kind != KIND_PUT:
            live = live_value(kind, &value, self.now_ms)
            if live < 0:
                raise Corruption("a stored value is malformed", found=kind)
            if live == 0:
                return False
        self.kind = kind
        self.value_slice = value
        return True

    cdef bint move_result(self) except *:
        """Raise the cursor's error if it has one. Otherwise return True if the iterator is on an entry."""
        if self.c.status < 0:
            self.on_entry = False
            self.view.version.raise_status(self.c.status)
        return self.on_entry

    def seek_first(self):
        """Move to the first entry within the bounds. Return True if there is one."""
        return self._seek(self.lower)

    def seek_last(self):
        """Move to the last entry within the bounds. Return True if there is one."""
        return self._seek_below(self.upper)

    def seek(self, key):
        """Move to the first entry whose key is >= `key`. Return True if there is one."""
        cdef bytes target = joined(self.family_byte, as_bytes(key, "key"))
        return self._seek(target if target > self.lower else self.lower)

    def seek_for_prev(self, key):
        """Move to the last entry whose key is <= `key`. Return True if there is one."""
        cdef bytes after = self.family_byte + as_bytes(key, "key") + b"\0"
        # `after` is the smallest key above `key`.
        return self._seek_below(after if self.upper is None or after < self.upper else self.upper)

    cdef _seek(self, bytes target):
        self.check()
        self.begin_move()
        try:
            self.seek_cursor(target)
            self.find_forward(skip_current=False)
            return self.move_result()
        finally:
            self.end_move()

    cdef _seek_below(self, bytes target):
        self.check()
        self.begin_move()
        try:
            self.seek_cursor_below(target)
            self.find_backward()
            return self.move_result()
        finally:
            self.end_move()

    def next(self):
        """Move to the next entry. Return True if there is one. Raise UsageError if the iterator is not on an entry."""
        self.check_on_entry()
        self.begin_move()
        try:
            if self.direction == BACKWARD:
                self.seek_cursor(self.current.data[:self.current.size])
            else:
                self.c.ops.next(self.c)
            self.find_forward(skip_current=True)
            return self.move_result()
        finally:
            self.end_move()

    def prev(self):
        """Move to the previous entry. Return True if there is one. Raise UsageError if the iterator is not on an entry."""
        self.check_on_entry()
        self.begin_move()
        try:
            if self.direction == FORWARD:
                self.seek_cursor_below(self.current.data[:self.current.size])
            self.find_backward()
            return self.move_result()
        finally:
            self.end_move()

    @property
    def valid(self):
        """True if the iterator is on an entry."""
        self.check()
        return self.on_entry

    @property
    def key(self):
        """The key of the current entry."""
        self.check_on_entry()
        return PyBytes_FromStringAndSize(<const char*>self.current.data + 1, <Py_ssize_t>self.current.size - 1)

    @property
    def value(self):
        """The value of the current entry."""
        self.check_on_entry()
        return self.core.user_value(self.view, self.kind, &self.value_slice)

    @property
    def expires_at_ms(self):
        """The Unix millisecond from which on this entry is absent, or None."""
        self.check_on_entry()
        return read_expiry(self.value_slice.data - EXPIRY_SIZE) if kind_expires(self.kind) else None

    @property
    def item(self):
        """The current entry as (key, value)."""
        self.check_on_entry()
        key = PyBytes_FromStringAndSize(<const char*>self.current.data + 1, <Py_ssize_t>self.current.size - 1)
        return key, self.core.user_value(self.view, self.kind, &self.value_slice)

    @property
    def closed(self):
        return self.c == NULL

    def close(self):
        """Release the iterator's view. This is idempotent, and also happens when the iterator is garbage-collected."""
        if self.busy:
            raise UsageError("the iterator is in use by another thread")
        self._release()

    def __enter__(self):
        self.check()
        return self

    def __exit__(self, *exc):
        self.close()


cdef bint has_range_delete(Store core, View view, bytes lower, bytes upper, uint64_t sequence) except *:
    """Return True if a range delete after `sequence` overlaps lower <= key < upper. `upper` may be None."""
    cdef Slice first, end
    first.data = <const uint8_t*>PyBytes_AS_STRING(lower)
    first.size = <size_t>len(lower)
    if upper is not None:
        end.data = <const uint8_t*>PyBytes_AS_STRING(upper)
        end.size = <size_t>len(upper)
    return core.range_written(view, first, NULL if upper is None else &end, sequence)


cdef Py_ssize_t recently_changed(Store core, uint64_t sequence, list ranges) except -2:
    """Like `changed`, when the memtables remember the keys of all writes since `sequence`. Return the range's index, or NO_RANGE."""
    cdef View view = core._view
    cdef Py_ssize_t first_changed = len(ranges), i
    cdef uint64_t written
    cdef bytes lower, upper
    cdef Node* node
    for table in (view.mem, *view.immutables):
        for written in range(sequence + 1, core.sequence + 1):
            node = (<MemTable>table).t.recent[written & (RECENT - 1)]
            if node == NULL or sequence_of(node.newest.packed) <= sequence:  # the slot is left over from an earlier write
                continue
            # Only a range before the best one so far can change the result.
            for i in range(first_changed):
                lower, upper = <tuple>ranges[i]
                if compare_bytes(node_key(node), node_key_size(node), <const uint8_t*>PyBytes_AS_STRING(lower), <size_t>len(lower)) < 0:
                    break               # the ranges are sorted, so the key is below all later ones too
                if upper is None or compare_bytes(
                    node_key(node), node_key_size(node), <const uint8_t*>PyBytes_AS_STRING(upper), <size_t>len(upper)
                ) < 0:
                    first_changed = i
                    break
    return first_changed if first_changed < len(ranges) else NO_RANGE


def changed(Store core not None, uint64_t sequence, list ranges not None, bint tables):
    """Return the first of `ranges` in which something was written after `sequence`, or None.

    The ranges are sorted pairs (lower, upper or None) of family || user key. The caller keeps writers out, and passes
    `tables=False` if it knows that no table holds anything newer."""
    cdef View view = core._view
    cdef Cursor* c
    cdef Slice target
    cdef bytes lower, upper, key
    cdef size_t size
    cdef Py_ssize_t index
    tables = tables or view.version.newest_sequence > sequence      # a flush may have ended since the caller looked

    # After few writes, compare their keys with the ranges. That needs no cursor, so the pending keys need not be sorted.
    cdef uint64_t writes = core.sequence - sequence
    if not tables and writes <= RECENT and writes * len(ranges) <= COMPARISONS_MAX:
        index = recently_changed(core, sequence, ranges)
        if index != NO_RANGE:
            return ranges[index]
        for lower, upper in ranges:
            if has_range_delete(core, view, lower, upper, sequence):
                return lower, upper
        return None

    # Otherwise walk every range, and look at the sequences of its entries.
    refuse_inline()
    if not tables:
        view = View(view.mem, view.immutables, Version([]))
    c = core.open_raw_cursor(view)
    try:
        for lower, upper in ranges:
            key = lower + SEEK_TRAILER
            if has_range_delete(core, view, lower, upper, sequence):
                return lower, upper
            target.data = <const uint8_t*>PyBytes_AS_STRING(key)
            target.size = <size_t>len(key)
            c.ops.seek(c, target)
            while c.valid:
                size = c.key.size - TRAILER_SIZE
                if upper is not None and compare_bytes(
                    c.key.data, size, <const uint8_t*>PyBytes_AS_STRING(upper), <size_t>len(upper)
                ) >= 0:
                    break
                if sequence_of(read_trailer(c.key.data + size)) > sequence:
                    return lower, upper
                c.ops.next(c)
            if c.status < 0:
                view.version.raise_status(c.status)
        return None
    finally:
        c.ops.destroy(c)
