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
    live_value,
    read_expiry,
    read_trailer,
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

cdef enum:
    FORWARD = 0
    BACKWARD = 1

cdef bytes NEWEST = b"\0" * TRAILER_SIZE       # sorts before every real trailer of the same key


cdef struct Bytes:
    uint8_t* data
    size_t size
    size_t capacity


cdef int store(Bytes* target, const uint8_t* data, size_t size) except -1:
    cdef uint8_t* fresh
    if size > target.capacity:
        fresh = <uint8_t*>realloc(target.data, size * 2)
        if fresh == NULL:
            raise MemoryError()
        target.data = fresh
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
    elif family < 255:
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
    cdef bytes head, lower, upper
    cdef readonly uint64_t sequence
    cdef uint64_t now_ms            # expiry is judged at this time for the iterator's whole life
    cdef int kind                   # of the current entry
    cdef uint64_t written_at        # the sequence of the entry that the last forward move found
    cdef bint held, busy, on
    cdef int direction
    cdef Bytes current              # family || user key of the current entry
    cdef Bytes value_data           # its stored value, going backward
    cdef Slice value_slice          # the live part of its stored value
    cdef Passage passage            # tracks the skipping of entries that are not values
    cdef bint looked                # this call has skipped, or may skip, entries that are not values
    cdef Watch watch                # in use while `looked` is true

    def __cinit__(self, Store core not None, int family, sequence, uint64_t now_ms, start, end, prefix, owner=None):
        self.c = NULL
        self.current.data = self.value_data.data = NULL
        self.current.capacity = self.value_data.capacity = 0
        core.check_open()
        self.core = core
        self.owner = owner
        self.head = bytes((family,))
        self.lower, self.upper = bounds(family, start, end, prefix)
        self.sequence = core.sequence if sequence is None else sequence
        self.now_ms = now_ms
        core.hold(self.sequence)
        self.held = True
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
        self.on = False
        if self.c != NULL:
            self.c.ops.destroy(self.c)
            self.c = NULL
            pass_free(&self.passage)
        free(self.current.data)
        free(self.value_data.data)
        self.current.data = self.value_data.data = NULL
        self.current.size = self.current.capacity = self.value_data.size = self.value_data.capacity = 0
        if self.held:
            self.held = False
            self.core.let_go(self.sequence)
            if self.now_ms:
                self.core.unpin_read_time(self.now_ms)
        self.view = None

    cdef int check(self) except -1:
        self.core.check_open()
        if self.c == NULL:
            raise Closed("the iterator is closed")
        if self.owner is not None and self.owner.closed:
            raise Closed("the iterator's snapshot is closed")
        if self.busy:
            raise UsageError("the iterator is in use by another thread", hint="one thread walks an iterator at a time")
        return 0

    cdef int check_on(self) except -1:
        self.check()
        if not self.on:
            raise UsageError("the iterator stands on no entry", hint="seek first, and look at `valid`")
        return 0

    cdef void look_out(self) noexcept:
        """Start watching puts if the view has all writes so far. The skipped tombstones can then be cached for later readers."""
        self.looked = True
        if self.sequence == self.core.sequence:
            watch_begin(self.view.runs, &self.watch, <const uint8_t*>PyBytes_AS_STRING(self.lower), <size_t>PyBytes_GET_SIZE(self.lower))
            self.passage.watch = &self.watch

    cdef inline bint pass_by(self, Cursor* c, bint backward) noexcept:
        """Note an entry that gave no value. Return True if the skip cache has moved `c` to the next entry to read."""
        if not self.looked:
            self.look_out()
        return pass_entry(&self.passage, c, 0, backward)

    cdef inline int begin(self) except -1:
        self.busy = True
        read_clock()                            # pages may have been evicted since the last call
        if self.passage.seek_below != NULL:     # hidden entries are filtered out before they get here
            self.look_out()
        return 0

    cdef inline int end(self) except -1:
        if self.looked:
            self.looked = False
            pass_end(&self.passage)
            self.core.passed += self.passage.passed
            self.passage.passed = 0
            if self.passage.watch != NULL:
                self.passage.watch = NULL
                watch_end(self.passage.runs, &self.watch)
        self.busy = False
        return 0

    cdef int seek_cursor(self, bytes prefix) except -1:
        """Move the merge cursor to the first entry, visible or not, whose family || user key is >= prefix."""
        cdef bytes target = joined(prefix, NEWEST)
        cdef Slice key
        key.data = <const uint8_t*>PyBytes_AS_STRING(target)
        key.size = <size_t>len(target)
        self.c.ops.seek(self.c, key)
        return 0

    cdef int before(self, bytes prefix) except -1:
        """Move the merge cursor to the last entry below `prefix`, or to the very last one if `prefix` is None."""
        cdef bytes target
        cdef Slice key
        if prefix is None:
            self.c.ops.seek_last(self.c)
            return 0
        target = joined(prefix, NEWEST)
        key.data = <const uint8_t*>PyBytes_AS_STRING(target)
        key.size = <size_t>len(target)
        go_below(&self.passage, self.c, key)
        return 0

    cdef int find_forward(self, bint skip) except -1:
        """Advance to the first visible entry within the bounds. With `skip`, pass the versions of the current key."""
        cdef Cursor* c = self.c
        cdef const uint8_t* upper = <const uint8_t*>NULL if self.upper is None else <const uint8_t*>PyBytes_AS_STRING(self.upper)
        cdef size_t upper_size = 0 if self.upper is None else <size_t>len(self.upper)
        cdef const uint8_t* key
        cdef size_t size
        cdef uint64_t packed
        self.on = False
        self.direction = FORWARD
        while c.valid:
            key = c.key.data
            size = c.key.size - TRAILER_SIZE
            packed = read_trailer(key + size)
            if (packed >> 8) <= self.sequence and not (
                skip and size == self.current.size and memcmp(key, self.current.data, size) == 0
            ):
                if upper != NULL and compare_bytes(key, size, upper, upper_size) >= 0:
                    return 0
                store(&self.current, key, size)
                if self.is_live(<int>(packed & 255), c.value):
                    self.written_at = packed >> 8
                    self.on = True
                    return 0
                skip = True                     # deleted: its older versions are hidden
            if not self.pass_by(c, False):
                c.ops.next(c)
        return 0

    cdef int find_backward(self) except -1:
        """Move back to the nearest key with a visible value. Versions of a key come oldest first."""
        cdef Cursor* c = self.c
        cdef const uint8_t* lower = <const uint8_t*>PyBytes_AS_STRING(self.lower)
        cdef size_t lower_size = <size_t>len(self.lower)
        cdef const uint8_t* key
        cdef size_t size
        cdef uint64_t packed
        cdef Slice stored
        cdef int kind = 0, versions
        cdef bint found
        self.on = False
        self.direction = BACKWARD
        while c.valid:
            key = c.key.data
            size = c.key.size - TRAILER_SIZE
            if compare_bytes(key, size, lower, lower_size) < 0:
                return 0
            store(&self.current, key, size)
            found = False
            versions = 0
            while c.valid:
                key = c.key.data
                size = c.key.size - TRAILER_SIZE
                if size != self.current.size or memcmp(key, self.current.data, size) != 0:
                    break
                versions += 1
                if versions == VERSIONS_MAX:
                    if not find_version(&self.passage, c, key, size):
                        found = False
                        leave_versions(&self.passage, c)
                        break
                    key = c.key.data
                packed = read_trailer(key + size)
                if (packed >> 8) <= self.sequence:
                    found = (packed & 255) != KIND_DELETE
                    if found:
                        kind = <int>(packed & 255)
                        store(&self.value_data, c.value.data, c.value.size)
                if versions == VERSIONS_MAX:
                    leave_versions(&self.passage, c)
                    break
                c.ops.prev(c)
            if c.status < 0:
                return 0
            if found:
                stored.data = self.value_data.data
                stored.size = self.value_data.size
                if self.is_live(kind, stored):
                    self.on = True
                    return 0
            if c.valid:
                self.pass_by(c, True)
        return 0

    cdef bint is_live(self, int kind, Slice value) except -1:
        """Return True, and set `value_slice`, if a visible entry is a value that has not expired."""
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

    cdef bint finish(self) except *:
        if self.c.status < 0:
            self.on = False
            self.view.version.raise_status(self.c.status)
        return self.on

    def seek_first(self):
        """Move to the first entry within the bounds. Return True if there is one."""
        return self._seek(self.lower)

    def seek_last(self):
        """Move to the last entry within the bounds. Return True if there is one."""
        return self._seek_below(self.upper)

    def seek(self, key):
        """Move to the first entry whose key is >= `key`. Return True if there is one."""
        cdef bytes target = joined(self.head, as_bytes(key, "key"))
        return self._seek(target if target > self.lower else self.lower)

    def seek_for_prev(self, key):
        """Move to the last entry whose key is <= `key`. Return True if there is one."""
        cdef bytes after = self.head + as_bytes(key, "key") + b"\0"
        return self._seek_below(after if self.upper is None or after < self.upper else self.upper)

    cdef _seek(self, bytes target):
        self.check()
        self.begin()
        try:
            self.seek_cursor(target)
            self.find_forward(False)
            return self.finish()
        finally:
            self.end()

    cdef _seek_below(self, bytes target):
        self.check()
        self.begin()
        try:
            self.before(target)
            self.find_backward()
            return self.finish()
        finally:
            self.end()

    def next(self):
        """Move to the next entry. Return True if there is one. Raise UsageError if the iterator is not on an entry."""
        self.check_on()
        self.begin()
        try:
            if self.direction == BACKWARD:
                self.seek_cursor(self.current.data[:self.current.size])
            else:
                self.c.ops.next(self.c)
            self.find_forward(True)
            return self.finish()
        finally:
            self.end()

    def prev(self):
        """Move to the previous entry. Return True if there is one. Raise UsageError if the iterator is not on an entry."""
        self.check_on()
        self.begin()
        try:
            if self.direction == FORWARD:
                self.before(self.current.data[:self.current.size])
            self.find_backward()
            return self.finish()
        finally:
            self.end()

    def _written_at(self):
        """Return the sequence of the entry that the last forward move found. A compaction may have set it to 0."""
        self.check_on()
        return self.written_at

    @property
    def valid(self):
        """True if the iterator is on an entry."""
        self.check()
        return self.on

    @property
    def key(self):
        """The key of the current entry."""
        self.check_on()
        return PyBytes_FromStringAndSize(<const char*>self.current.data + 1, <Py_ssize_t>self.current.size - 1)

    @property
    def value(self):
        """The value of the current entry."""
        self.check_on()
        return self.core.user_value(self.view, self.kind, &self.value_slice)

    @property
    def expires_at_ms(self):
        """The Unix millisecond from which on this entry is absent, or None."""
        self.check_on()
        return read_expiry(self.value_slice.data - EXPIRY_SIZE) if kind_expires(self.kind) else None

    @property
    def item(self):
        """The current entry as (key, value)."""
        self.check_on()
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


cdef bint deleted_range(Store core, View view, bytes lower, bytes upper, uint64_t sequence) except *:
    """Return True if a range delete after `sequence` overlaps lower <= key < upper. `upper` may be None."""
    cdef Slice first, end
    first.data = <const uint8_t*>PyBytes_AS_STRING(lower)
    first.size = <size_t>len(lower)
    if upper is not None:
        end.data = <const uint8_t*>PyBytes_AS_STRING(upper)
        end.size = <size_t>len(upper)
    return core.range_written(view, first, NULL if upper is None else &end, sequence)


cdef Py_ssize_t recently_changed(Store core, uint64_t sequence, list ranges) except -2:
    """Like `changed`, when the memtables remember the keys of all writes since `sequence`. Return the range's index, or -1."""
    cdef View view = core._view
    cdef Py_ssize_t found = len(ranges), i
    cdef uint64_t s
    cdef bytes lower, upper
    cdef Node* node
    for table in (view.mem, *view.immutables):
        for s in range(sequence + 1, core.sequence + 1):
            node = (<MemTable>table).t.recent[s & (RECENT - 1)]
            if node == NULL or (node.newest.packed >> 8) <= sequence:       # the slot is left over from an earlier write
                continue
            for i in range(found):
                lower, upper = <tuple>ranges[i]
                if compare_bytes(node_key(node), node_key_size(node), <const uint8_t*>PyBytes_AS_STRING(lower), <size_t>len(lower)) < 0:
                    break               # they are in order
                if upper is None or compare_bytes(
                    node_key(node), node_key_size(node), <const uint8_t*>PyBytes_AS_STRING(upper), <size_t>len(upper)
                ) < 0:
                    found = i
                    break
    return found if found < len(ranges) else -1


def changed(Store core not None, uint64_t sequence, list ranges not None, bint tables):
    """Return the first of `ranges` in which something was written after `sequence`, or None.

    The ranges are sorted pairs (lower, upper or None) of family || user key. The caller keeps writers out, and passes
    `tables=False` if it knows that no table holds anything newer."""
    cdef View view = core._view
    cdef Cursor* c
    cdef Slice target
    cdef bytes lower, upper, key
    cdef size_t size
    cdef Py_ssize_t at
    tables = tables or view.version.newest_sequence > sequence      # a flush may have ended since the caller looked
    if not tables and core.sequence - sequence <= RECENT and (core.sequence - sequence) * len(ranges) <= RECENT * 64:
        at = recently_changed(core, sequence, ranges)
        if at >= 0:
            return ranges[at]
        for lower, upper in ranges:
            if deleted_range(core, view, lower, upper, sequence):
                return lower, upper
        return None
    if not tables:
        view = View(view.mem, view.immutables, Version([]))
    c = core.open_raw_cursor(view)
    try:
        for lower, upper in ranges:
            key = lower + NEWEST
            if deleted_range(core, view, lower, upper, sequence):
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
                if (read_trailer(c.key.data + size) >> 8) > sequence:
                    return lower, upper
                c.ops.next(c)
            if c.status < 0:
                view.version.raise_status(c.status)
        return None
    finally:
        c.ops.destroy(c)
