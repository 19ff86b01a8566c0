# cython: boundscheck=True, wraparound=True
"""One atomic step over ordered rows. It reads a snapshot plus its own writes, and can roll writes back.

A unit is a small transaction buffer, like RocksDB's WriteBatchWithIndex. `writes` has the latest value of each written
row, and `undo` lists each write with the value that it replaced, so a savepoint is a length of that list. Most commands
never scan after a write, so the written keys are only sorted when a scan needs them.

Callers may use keys and values of any length. A row that is too large for the store is *oversized*, and is stored in
another form, which only this module sees. docs/internals/formats/redis.md describes it too.

  a long key      is cut to KEY_BYTES_MAX and completed by its SHA-256. The value then begins with the length of the
                  key's tail (4 bytes) and that tail.
  a large value   is split into rows of PART_BYTES. Its own row holds a *pointer*: POINTER_MARK (16 bytes), the id of the
                  parts (12) and their number (4). A value that looks like a pointer is stored in this way as well.
"""

from bisect import bisect_left, insort
from hashlib import sha256

cimport cython
from libc.stdint cimport int64_t

from nokv._ext.read.scan cimport next_chunk, trim_keys
from nokv._ext.redis.rows cimport after, monotonic_ns

from nokv._ext.sst.residency import NotInMemory
from nokv.errors import Corruption, UsageError

cdef enum:
    KEY_BYTES_MAX = 56064
    VALUE_BYTES_MAX = 8000000
    PART_BYTES = 1048576
    MOVED_BYTES_MAX = 1073741824        # a unit may read and write this many bytes
    ALL_ROWS = MOVED_BYTES_MAX          # as the limit of a scan: more rows than a unit can have
    NO_TIME_LIMIT = -1                  # as a value of `loop_ns_max`
    UNDO_STRIDE = 2                     # each write has two elements in `undo`: its key, and the value that it replaced
    NUMBER_BYTES = 4                    # the length of a key's tail, and the number of a part, are stored in this many bytes
    POINTER_ID_AT = 16
    POINTER_COUNT_AT = 28
    POINTER_BYTES = 32
    WALK_FIRST_ROWS = 16                # the first page of `walk` is small, because many callers need only a few rows
    PAGE_GROWTH = 4
    PAGE_CUT_FACTOR = 16                # a page of large values ends early at this many times PAGE_BYTES

cdef Py_ssize_t PAGE_ROWS = 1000
cdef Py_ssize_t PAGE_BYTES = 1048576    # the pages of a scan grow until one has PAGE_ROWS rows, or this size
cdef Py_ssize_t EMPTY_RANGES_MAX = 16   # beyond this many, the oldest entry of `UnitOfWork.empty_ranges` is dropped
cdef Py_ssize_t ROWS_PER_CHECK = 2048   # the clock is read once for this many rows
_KNOBS = {
    "PAGE_ROWS": <size_t>&PAGE_ROWS,
    "PAGE_BYTES": <size_t>&PAGE_BYTES,
    "EMPTY_RANGES_MAX": <size_t>&EMPTY_RANGES_MAX,
    "ROWS_PER_CHECK": <size_t>&ROWS_PER_CHECK,
}

PARTS = b"\xffRx"
PART_OWNERS = b"\xffRo"
cdef bytes POINTER_MARK = bytes.fromhex("9be1c4d07a3f58e26d0b91f4a7c3852e")
cdef bytes AFTER_DIGESTS = b"\xff" * 33          # appended to a cut key, it sorts after every digest of 32 bytes
cdef object UNWRITTEN = object()                # stands for a row that the unit has not written; None is a deletion


class LongCommand(Exception):
    """A command takes too long for the event loop. Its job is discarded, and runs again beside the others."""


cdef inline bint is_pointer(bytes value) except -1:
    return len(value) == POINTER_BYTES and value.startswith(POINTER_MARK)


cdef bytes stored_key(bytes key):
    return key if len(key) <= KEY_BYTES_MAX else key[:KEY_BYTES_MAX] + sha256(key).digest()


cdef inline Py_ssize_t tail_end(bytes value) except -1:
    """Return the offset at which the tail of a long key ends in its row's value."""
    return NUMBER_BYTES + int.from_bytes(value[:NUMBER_BYTES], "big")


cdef inline bytes encoded_number(number):
    return number.to_bytes(NUMBER_BYTES, "big")


def points_to(bytes stored_value, bytes parts_id not None):
    """Return True if this value, as the store holds it, refers to the parts with this id."""
    return stored_value is not None and is_pointer(stored_value) and stored_value[POINTER_ID_AT:POINTER_COUNT_AT] == parts_id


@cython.final
cdef class UnitOfWork:
    """One atomic unit, which reads `source` together with its own writes.

    `source` has `get`, `get_many` and `scan`, and does not change while the unit runs. A remote one also has `prefetch`.
    `moved_bytes` counts the values that were read and written. Past 1 GiB the unit raises UsageError, so a caller that
    streams what it reads resets the count.

    If a directory raises NotInMemory, the unit notes what it was reading: `missed_rows` is a list of stored keys, and
    `missed_scan` is (start, end, reverse, limit).
    """

    def __cinit__(self, source, int64_t now_us):
        self.source = source
        self.source_get = source.get
        self.source_scan = source.scan
        self.source_prefetch = getattr(source, "prefetch", None)
        self.writes = {}
        self.undo = []
        self.ordered = []
        # This maps (the bound at which a scan began, reverse) to a range (start, end) in which the unit has deleted all
        # rows. Without it, each of many pops from one queue would step over the rows of all earlier pops.
        self.empty_ranges = {}
        self.missed_rows = []
        self.loop_ns_max = NO_TIME_LIMIT
        self.set_time(now_us, monotonic_ns())

    cdef void set_time(self, int64_t now_us, int64_t began_ns) noexcept:
        """Set the Unix time at which commands run, and the monotonic time that corresponds to it."""
        self.now_us = now_us
        self.now_ms = now_us // 1000
        self.began_ns = began_ns

    def clock_us(self):
        """Return the current time. Unlike `now_us`, it advances while the unit runs."""
        return self.now_us + (monotonic_ns() - self.began_ns) // 1000

    cdef int clear(self) except -1:
        """Forget all writes, so that the fast path can use this unit for its next batch."""
        self.moved_bytes = 0
        if self.undo:
            self.writes.clear()
            del self.undo[:]
            self.has_oversized = False
            if self.ordered_until:
                self.ordered = []
                self.ordered_until = 0
                self.empty_ranges.clear()
        return 0

    # -- reads --------------------------------------------------------------------------------------------------------
    cpdef bytes get(self, bytes key):
        """Return the value of a row, or None if it does not exist."""
        cdef object written = self.writes.get(key, UNWRITTEN) if self.undo else UNWRITTEN
        cdef bytes value
        if written is not UNWRITTEN:
            value = written
        elif len(key) <= KEY_BYTES_MAX:
            value = self.decoded(self.stored_value(key))
        else:
            value = self.decoded(self.stored_value(stored_key(key)))
            value = None if value is None else value[tail_end(value):]
        if value is not None:
            self.count_bytes(len(value))
        return value

    cdef bytes stored_value(self, bytes key):
        self.count_rows(1)
        try:
            return self.source_get(key)
        except NotInMemory:
            self.missed_rows = [key]
            raise

    cpdef list get_many(self, keys):
        """Return the values of these keys. A cluster is asked for all of them at once."""
        if self.source_prefetch is not None and len(keys) > 1:
            self.prefetch(keys)
        try:
            return [self.get(key) for key in keys]
        except NotInMemory:
            # The later keys are likely to need the disk too, so they are loaded together.
            self.missed_rows += [stored_key(key) for key in keys]
            raise

    def prefetch(self, keys):
        """Tell the source that these keys are about to be read."""
        if self.source_prefetch is not None:
            self.source_prefetch([stored_key(key) for key in keys if key not in self.writes])

    cdef bytes decoded(self, bytes stored):
        """Return the value for which a stored one stands. A pointer is replaced by its joined parts."""
        if stored is None or not is_pointer(stored):
            return stored
        cdef Py_ssize_t count = int.from_bytes(stored[POINTER_COUNT_AT:], "big")
        if count > MOVED_BYTES_MAX // PART_BYTES + 1:
            raise Corruption("a large Redis value has an impossible number of parts")
        cdef bytes prefix = PARTS + stored[POINTER_ID_AT:POINTER_COUNT_AT]
        cdef list rows = [prefix + encoded_number(number) for number in range(count)]
        cdef list parts
        try:
            parts = self.source.get_many(rows)
        except NotInMemory:
            self.missed_rows = rows
            raise
        if None in parts:
            raise Corruption("a part of a large Redis value is missing")
        return b"".join(parts)

    cpdef list scan(self, bytes start, bytes end, bint reverse=False, limit=None):
        """Return the rows with start <= key < end as (key, value) pairs."""
        cdef bint is_limited = limit is not None and 0 <= limit <= ALL_ROWS
        cdef Py_ssize_t rows_max = limit if is_limited else ALL_ROWS
        cdef list rows = [], page
        if rows_max == 0:
            return rows
        cdef Pages pages = Pages.__new__(Pages)
        pages.open(self, start, end, reverse, min(rows_max, PAGE_ROWS))
        while (page := pages.next_page(rows_max - len(rows) if is_limited else None)) is not None:
            self.count_bytes(pages.page_bytes)
            if rows:
                rows += page
            else:
                rows = page             # most scans have one page, which is not copied
            if len(rows) >= rows_max:
                del rows[rows_max:]
                break
        return rows

    cdef list scan_names(self, bytes start, bytes end, bint reverse, limit, Py_ssize_t skip):
        """Like `scan`, but return only the keys, without their first `skip` bytes."""
        cdef list names
        if self.scans_directly(start, end):
            try:
                scan = iter(self.source_scan(start, end, reverse=reverse, limit=limit, values=False))
                names = self.stored_names(scan, skip)
            except NotInMemory:
                self.missed_scan = start, end, reverse, limit
                raise
            if names is not None:
                return names
        return [after((<tuple?>pair)[0], skip) for pair in self.scan(start, end, reverse, limit)]

    cdef list stored_names(self, scan, Py_ssize_t skip):
        """Return the keys of a scan of the source without their first `skip` bytes, or None if one may be oversized."""
        cdef bint trimmed = trim_keys(scan, skip)       # a scan of the engine can drop these bytes itself
        cdef list chunk, names = None
        while (chunk := next_chunk(scan)) is not None:
            if not trimmed:
                chunk = [after(name, skip) for name in chunk]
            for name in chunk:
                if skip + len(<bytes>name) >= KEY_BYTES_MAX:
                    return None
            self.count_rows(len(chunk))
            if names is None:
                names = chunk
            else:
                names += chunk
        return [] if names is None else names

    cdef list scan_values(self, bytes start, bytes end):
        """Like `scan`, but return only the values. The range must not have oversized keys."""
        cdef list chunk, values = []
        cdef bytes value
        cdef Py_ssize_t at
        if not self.scans_directly(start, end):
            return [(<tuple?>pair)[1] for pair in self.scan(start, end)]
        try:
            scan = iter(self.source_scan(start, end, keys=False))
            while (chunk := next_chunk(scan)) is not None:
                for at in range(len(chunk)):
                    value = chunk[at]
                    if is_pointer(value):
                        chunk[at] = value = self.decoded(value)
                    self.count_bytes(len(value))
                self.count_rows(len(chunk))
                values += chunk
        except NotInMemory:
            self.missed_scan = start, end, False, None
            raise
        return values

    cdef bint scans_directly(self, bytes start, bytes end) except -1:
        """Return True if one scan of the source gives the rows of this range, so that `Pages` is not needed."""
        if self.source_prefetch is not None or max(len(start), len(end)) >= KEY_BYTES_MAX or start >= end:
            return False
        return not self.undo or not self.written_keys(start, end, reverse=False, limit=1)

    def walk(self, bytes start not None, bytes end not None, *, bint reverse=False):
        """Iterate like `scan`, with one page in memory at a time. The caller may change rows that it has received."""
        cdef Pages pages = Pages.__new__(Pages)
        pages.open(self, start, end, reverse, WALK_FIRST_ROWS)
        while (page := pages.next_page(PAGE_ROWS)) is not None:
            yield from page

    cdef list written_keys(self, bytes start, bytes end, bint reverse, Py_ssize_t limit):
        """Return the first (or last) written keys of the range, in ascending order."""
        cdef list ordered = self.ordered, undo = self.undo
        cdef Py_ssize_t at, low, high

        # Add the keys that were first written since the last call. Each write has two elements in `undo`.
        cdef bint many = len(undo) - self.ordered_until > UNDO_STRIDE * PAGE_ROWS   # one sort is then cheaper than insertions
        for at in range(self.ordered_until, len(undo), 2):
            if undo[at + 1] is not UNWRITTEN:
                continue
            if many:
                ordered.append(undo[at])
            else:
                insort(ordered, undo[at])
        if many:
            ordered.sort()
        self.ordered_until = len(undo)

        low, high = bisect_left(ordered, start), bisect_left(ordered, end)
        return ordered[max(low, high - limit):high] if reverse else ordered[low:min(high, low + limit)]

    # -- writes -------------------------------------------------------------------------------------------------------
    cpdef int put(self, bytes key, bytes value) except -1:
        """Write a row. A value of None deletes it."""
        self.count_rows(1)
        if len(key) > KEY_BYTES_MAX:
            self.count_bytes(len(key))
            self.has_oversized = True
        if value is not None:
            self.count_bytes(len(value))
            self.has_oversized |= len(value) > VALUE_BYTES_MAX or is_pointer(value)
            if self.empty_ranges:       # a range that gets a row is no longer empty
                self.empty_ranges = {
                    origin: (start, end) for origin, (start, end) in self.empty_ranges.items() if not start <= key < end
                }
        self.undo.append(key)
        self.undo.append(self.writes.get(key, UNWRITTEN))
        self.writes[key] = value
        return 0

    def delete(self, bytes key not None):
        self.put(key, None)

    cdef int count_rows(self, Py_ssize_t count) except -1:
        """Now and then, raise LongCommand if the time is up. Without a limit, let the event loop have the GIL."""
        self.unchecked_rows += count
        if self.unchecked_rows >= ROWS_PER_CHECK:
            self.unchecked_rows = 0
            if self.loop_ns_max < 0:
                with nogil:             # releasing the GIL is all that is wanted
                    pass
            elif monotonic_ns() - self.began_ns >= self.loop_ns_max:
                raise LongCommand
        return 0

    cpdef int count_bytes(self, int64_t size) except -1:
        self.moved_bytes += size
        if self.moved_bytes > MOVED_BYTES_MAX:
            raise UsageError("one command, transaction or script may read and write at most 1 GiB")
        return 0

    cpdef Py_ssize_t savepoint(self) except -1:
        return len(self.undo)

    cpdef int roll_back(self, Py_ssize_t savepoint) except -1:
        """Undo all writes since `savepoint`."""
        if len(self.undo) > savepoint:  # deleted rows may come back
            self.empty_ranges.clear()
        if self.ordered_until - savepoint > UNDO_STRIDE * PAGE_ROWS:    # sorting again is cheaper than removing them one by one
            self.ordered = []
            self.ordered_until = 0
        while len(self.undo) > savepoint:
            previous = self.undo.pop()
            key = self.undo.pop()
            if previous is not UNWRITTEN:
                self.writes[key] = previous
                continue
            del self.writes[key]
            if len(self.undo) < self.ordered_until:     # this write has put the key into `ordered`
                del self.ordered[bisect_left(self.ordered, key)]
        self.ordered_until = min(self.ordered_until, len(self.undo))
        return 0

    def stored_writes(self, new_id):
        """Return the writes in their stored form, and whether that form needs format version 2."""
        cdef dict rows = {}
        cdef bytes key, value, parts_id
        cdef bint extended = False
        for key, value in self.writes.items():
            if len(key) > KEY_BYTES_MAX:
                if value is not None:
                    tail = key[KEY_BYTES_MAX:]
                    value = encoded_number(len(tail)) + tail + value
                    extended = True
                key = stored_key(key)
            if value is not None and (len(value) > VALUE_BYTES_MAX or is_pointer(value)):
                parts_id = new_id()
                starts = range(0, len(value), PART_BYTES)
                for number, start in enumerate(starts):
                    rows[PARTS + parts_id + encoded_number(number)] = value[start:start + PART_BYTES]
                rows[PART_OWNERS + parts_id] = key      # the sweeper removes the parts when this row no longer points to them
                value = POINTER_MARK + parts_id + encoded_number(len(starts))
                extended = True
            rows[key] = value
        return rows, extended


@cython.final
@cython.freelist(4)
cdef class Pages:
    """The pages of one scan, with the unit's own writes merged in.

    Each page has *all* rows of the range from `low` to `high`. That range begins as everything which is left. It shrinks
    if the source has more rows than fit into the page, and again if the unit has written more. The next page goes on
    from there, so a row is neither skipped nor repeated."""

    cdef UnitOfWork unit
    cdef bytes start, end               # the range that is left
    cdef bytes low, high                # the range that the current page covers
    cdef bytes origin                   # the bound at which the scan began
    cdef bint reverse
    cdef bint has_found_rows            # on an earlier page
    cdef Py_ssize_t rows                # how many rows the next page asks for
    cdef Py_ssize_t page_bytes          # the size of the stored values in the current page

    cdef int open(self, UnitOfWork unit, bytes start, bytes end, bint reverse, Py_ssize_t rows) except -1:
        self.unit = unit
        self.start = start
        self.end = end
        self.reverse = reverse
        self.rows = rows
        self.origin = end if reverse else start
        empty = unit.empty_ranges.get((self.origin, reverse)) if unit.empty_ranges else None
        if empty is not None:
            empty_start, empty_end = empty
            if reverse:
                self.end = empty_start
            else:
                self.start = empty_end
        return 0

    cdef list next_page(self, rows_wanted):
        """Return the next page, which may be empty, or None at the end. `rows_wanted` counts later pages too; None means all."""
        cdef list page
        if self.start >= self.end:
            return None
        try:
            page = self.stored_page()
        except NotInMemory:
            limit = None if rows_wanted is None else max(rows_wanted, self.rows)
            self.unit.missed_scan = self.start, self.end, self.reverse, limit
            raise
        self.unit.count_rows(len(page))
        if self.unit.undo:
            page = self.with_own_writes(page)
        self.has_found_rows |= len(page) > 0
        if self.reverse:
            self.end = self.low
        else:
            self.start = self.high
        if self.page_bytes < PAGE_BYTES:
            self.rows = min(self.rows * PAGE_GROWTH, <Py_ssize_t>PAGE_ROWS)
        return page

    cdef list stored_page(self):
        """Read the next page from the source, and set `low`, `high` and `page_bytes` for it."""
        cdef bytes start = self.start, end = self.end, key = None, value
        cdef bint oversized = len(start) > KEY_BYTES_MAX or len(end) > KEY_BYTES_MAX
        cdef list page = []
        self.low, self.high = start, end
        self.page_bytes = 0
        if oversized:                   # read all keys that begin like a long bound; `with_whole_keys` drops the wrong ones
            start = start[:KEY_BYTES_MAX]
            end = end if len(end) <= KEY_BYTES_MAX else end[:KEY_BYTES_MAX] + AFTER_DIGESTS

        for pair in self.unit.source_scan(start, end, reverse=self.reverse, limit=self.rows):
            key, value = pair
            if is_pointer(value):
                value = self.unit.decoded(value)
                pair = key, value
            page.append(pair)
            oversized |= len(key) >= KEY_BYTES_MAX
            self.page_bytes += len(value)
            if self.page_bytes > PAGE_CUT_FACTOR * PAGE_BYTES:
                self.rows = len(page)
                break

        # A full page covers the range only up to its last key, because more rows may follow.
        if len(page) == self.rows:
            if len(key) >= KEY_BYTES_MAX:
                page = self.with_all_of_prefix(page, key[:KEY_BYTES_MAX])
            elif self.reverse:
                self.low = key
            else:
                self.high = key + b"\0"
        return self.with_whole_keys(page) if oversized else page

    cdef list with_all_of_prefix(self, list page, bytes prefix):
        """Extend the page to all long keys with this stored prefix, and let it cover the range up to their end.

        These keys are stored in the order of their digests, so they can only be sorted together."""
        page = [(key, value) for key, value in page if not key.startswith(prefix)]
        for key, value in self.unit.source_scan(prefix, prefix + AFTER_DIGESTS, reverse=False, limit=ALL_ROWS):
            page.append((key, self.unit.decoded(value)))
        if self.reverse:
            self.low = max(prefix, self.start)
        else:
            prefix = prefix.rstrip(b"\xff")
            self.high = min(prefix[:-1] + bytes([prefix[-1] + 1]), self.end) if prefix else self.end
        return page

    cdef list with_whole_keys(self, list page):
        """Restore the long keys of a page from their tails, and return the rows that are in the range, in order."""
        cdef list whole = []
        cdef bytes key, value
        for key, value in page:
            if len(key) > KEY_BYTES_MAX:
                key = key[:KEY_BYTES_MAX] + value[NUMBER_BYTES:tail_end(value)]
                value = value[tail_end(value):]
            if self.start <= key < self.end:
                whole.append((key, value))
        whole.sort(reverse=self.reverse)
        return whole

    cdef list with_own_writes(self, list page):
        """Return the page as the unit's writes have changed it."""
        cdef dict writes = self.unit.writes, empty_ranges = self.unit.empty_ranges
        cdef list own = self.unit.written_keys(self.low, self.high, self.reverse, self.rows)
        if not own:
            return page
        if len(own) == self.rows:       # more written keys may follow, so the page ends with the last of these
            if self.reverse:
                self.low = own[0]
            else:
                self.high = own[-1] + b"\0"
        page = [pair for pair in page if pair[0] not in writes and self.low <= pair[0] < self.high]
        page += [(key, writes[key]) for key in own if writes[key] is not None]
        page.sort(reverse=self.reverse)

        # If the scan has found nothing so far, the next one from the same origin can begin here.
        if not page and not self.has_found_rows:
            if len(empty_ranges) == EMPTY_RANGES_MAX:
                del empty_ranges[next(iter(empty_ranges))]      # the oldest
            empty_ranges[self.origin, self.reverse] = (self.low, self.origin) if self.reverse else (self.origin, self.high)
        return page
