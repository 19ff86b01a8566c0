"""Decides which versions of a key a flush, a merge or an export writes into its new tables.

A version is visible to a snapshot s if its sequence is <= s. Of the versions of a key that the same snapshots see, only
the newest is kept. `snapshots` is sorted, and the present always counts as one more snapshot. At the bottom, where
nothing older can exist below, a delete that is older than every snapshot is dropped as well. So is an entry that a
range delete hides, if there is no snapshot between the two.

A value whose expiry is at or before `now_ms` is absent for every later reader. It is written as a delete, so that older
versions stay hidden. If `now_ms` is 0, nothing has expired.
"""

from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport UINT64_MAX, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcmp

from nokv._ext.base.buffer cimport append
from nokv._ext.base.cursor cimport (
    CURSOR_CORRUPT,
    CURSOR_NO_MEMORY,
    EXPIRY_SIZE,
    KIND_DELETE,
    Slice,
    compare_bytes,
    kind_expires,
    kind_is_value,
    read_expiry,
)
from nokv._ext.base.ranges cimport RangeList, Ranges

from nokv.errors import UsageError


cdef class VersionFilter:
    """Decides entry by entry, newest version first, what goes into the new tables. One per merge, across its tables.

    `ranges` are the range deletes of everything that is merged. The other arguments depend on the job.

    A flush or a compaction keeps what any of `snapshots`, or the present, can see:

    bottom      Nothing below the output can hold an older version of any key in it.
    newest      The greatest sequence in the input, or 0 if it is unknown.

    At the bottom, and if there is no snapshot, each key comes out once and is older than whatever may be written or read
    later. Such an output is *settled*: its entries are stored with sequence 0, which takes no space in a table. The table's
    properties record `newest` in place of the lost sequences, so it must be known.

    An `export` keeps only what a reader at its one snapshot sees, and stores that with sequence 0:

    on_top      The new tables go above other exported tables, so they must keep their deletes.
    tombstones  Write a delete in place of each value, so that ingesting the tables removes these keys.
    """

    def __init__(self, snapshots=(), *, bint bottom=False, bint export=False, bint tombstones=False,
                 bint on_top=False, uint64_t now_ms=0, Ranges ranges=None, uint64_t newest=0):
        ordered = sorted(set(snapshots))
        if export and len(ordered) != 1:
            raise UsageError("an export needs exactly one snapshot")
        self.snapshots = <uint64_t*>malloc((len(ordered) + 1) * sizeof(uint64_t))
        if self.snapshots == NULL:
            raise MemoryError
        self.count = <int>len(ordered)
        for i, s in enumerate(ordered):
            self.snapshots[<int>i] = s
        self.is_export = export
        self.writes_only_deletes = tombstones
        if export:
            self.has_older_data_below = on_top
        else:
            self.has_older_data_below = not bottom
            self.is_settled = bottom and not ordered and newest != 0
        self.zeroes_sequences = export or self.is_settled
        self.newest = newest
        self.now_ms = now_ms
        self.read_bytes_max = UINT64_MAX
        if ranges is not None and len(ranges):
            self.ranges = ranges

    def __dealloc__(self):
        free(self.snapshots)
        free(self.last.data)

    @property
    def after(self):
        """The smallest key (family || user key) above the last one that the filter has seen."""
        return PyBytes_FromStringAndSize(<const char*>self.last.data, <Py_ssize_t>self.last.size) + b"\0"

    cdef int stripe(self, uint64_t sequence) noexcept nogil:
        """Return the number of snapshots that do not see `sequence`. Versions with the same result are seen by the same snapshots."""
        cdef int low = 0
        cdef int high = self.count
        cdef int middle
        while low < high:
            middle = (low + high) // 2
            if self.snapshots[middle] < sequence:
                low = middle + 1
            else:
                high = middle
        return low

    cdef bint is_range_deleted(self, const uint8_t* prefix, size_t size, uint64_t sequence, int kind) noexcept nogil:
        """Return True if a range delete hides the entry from every reader that would see it.

        The caller must pass keys in ascending order, because `fragment` only moves forward."""
        cdef RangeList* fragments = self.ranges.list
        cdef uint32_t index
        cdef uint64_t deleted_at
        cdef Slice bound
        # Skip the fragments that end at or before the key. The next one covers the key unless it starts after it.
        while self.fragment < fragments.count:
            bound = fragments.ends[self.fragment]
            if compare_bytes(bound.data, bound.size, prefix, size) > 0:
                break
            self.fragment += 1
        if self.fragment == fragments.count:
            return False
        bound = fragments.starts[self.fragment]
        if compare_bytes(bound.data, bound.size, prefix, size) > 0:
            return False
        # Find the oldest range delete that is newer than the entry. A point delete is also redundant beside a range delete with
        # the same sequence. `TableBuilder.set_ranges` writes such a delete into a table that would otherwise have no entry.
        index = fragments.first[self.fragment + 1]
        while index > fragments.first[self.fragment]:
            index -= 1
            deleted_at = fragments.sequences[index]
            if deleted_at > sequence or (deleted_at == sequence and kind == KIND_DELETE):
                if self.is_export:
                    return deleted_at <= self.snapshots[0]
                return self.stripe(deleted_at) == self.stripe(sequence)
        return False

    cdef int keep(self, const uint8_t* prefix, size_t size, uint64_t sequence, int kind, Slice value) noexcept nogil:
        """Judge the next entry, whose key is `prefix`. Return LEAVE_OUT, KEEP, KEEP_AS_DELETE or a negative CursorStatus."""
        cdef bint is_same_key = self.has_last and self.last.size == size and memcmp(self.last.data, prefix, size) == 0
        cdef uint64_t previous_sequence = self.last_sequence
        cdef bint expired = False
        self.read_bytes += size + value.size
        if self.is_export and sequence > self.snapshots[0]:
            return LEAVE_OUT            # the entry is not visible yet, so ignore it
        if not is_same_key:
            self.last.size = 0
            if not append(&self.last, prefix, size):
                return CURSOR_NO_MEMORY
            self.has_last = True
        self.last_sequence = sequence
        if self.ranges is not None and self.is_range_deleted(prefix, size, sequence, kind):
            self.dropped += 1
            return LEAVE_OUT
        # Every reader that sees this version sees the newer one too.
        if is_same_key and self.stripe(previous_sequence) == self.stripe(sequence):
            self.dropped += 1
            return LEAVE_OUT
        if not kind_is_value(kind) and kind != KIND_DELETE:
            return CURSOR_CORRUPT
        if kind_expires(kind):
            if value.size < EXPIRY_SIZE:
                return CURSOR_CORRUPT
            # An export of tombstones must also remove expired keys from its receiver, so it treats them as live.
            # As deletes, they could be dropped below.
            if not self.writes_only_deletes:
                expired = self.now_ms != 0 and read_expiry(value.data) <= self.now_ms
            if expired:
                kind = KIND_DELETE
                self.expired += 1
        # Every reader sees this delete, and nothing older is left for it to hide.
        if kind == KIND_DELETE and not self.has_older_data_below and self.stripe(sequence) == 0:
            self.dropped += 1
            return LEAVE_OUT
        return KEEP_AS_DELETE if expired else KEEP
