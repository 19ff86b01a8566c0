# cython: embedsignature.format=clinic
"""The compiled read and write paths of a shared directory. Every process appends to the same mapped log, and follows it to read.

    write   take the control page's lock -> store the record at the end of the log -> advance the page's sequence -> release
    read    compare the page's sequence with the tail's -> insert the records in between -> read from the tail

The *control page* is a small file that all processes map (controlpage.pyx). The *tail* is one process's view of the data: the
tables, and a private memtable that follows the log. The page's *epoch* identifies the log segment that takes appends.

Neither path needs a system call or another process. The slow cases of a write go to the store's port
(nokv/engine/shared/writer.py), and those of a read to its read port (nokv/engine/shared/reader.py).

Any thread may call the methods. An append keeps the GIL while it has the lock, and so does the insertion of a record.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memcpy

from nokv._ext.base.batch cimport (
    BATCH_HEADER_SIZE,
    FIRST_FREE_FAMILY,
    KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
    FamilyRef,
    WriteBatch,
    as_bytes,
    check_sizes,
    record_is_known,
    record_size,
    sequences_are_sound,
)
from nokv._ext.base.budget cimport ENTRY_COST, is_inline, refuse_inline, spend
from nokv._ext.shared.controlpage cimport ControlPage, Words, load, store
from nokv._ext.base.codec cimport Reader, get_fixed32, get_fixed64, put_fixed32, put_fixed64, read_byte, read_bytes, reader
from nokv._ext.base.cursor cimport EXPIRY_SIZE, KIND_DELETE, KIND_PUT, KIND_RANGE_DELETE, compare_bytes, kind_expires
from nokv._ext.db.apply cimport is_declared, may_need_keeping, must_keep
from nokv._ext.db.db cimport Core
from nokv._ext.base.filter cimport filter_hash
from nokv._ext.base.scopes cimport check_write, open_scopes
from nokv._ext.memtable.hashindex cimport find_node
from nokv._ext.memtable.memtable cimport MemTable
from nokv._ext.memtable.skiplist cimport Node
from nokv._ext.read.scan cimport new_scan
from nokv._ext.read.view cimport STATE_OPEN
from nokv._ext.wal.pagewise cimport clear_pagewise, copy_pagewise, log_record
from nokv._ext.wal.segment cimport RECORD_ALIGN, RECORD_BATCH, RECORD_HEADER_SIZE, LiveSegmentReader, SegmentWriter
from nokv._ext.threads.clock cimport nokv_monotonic_ns
from nokv._ext.threads.gilhandoff cimport gil_give_way, gil_needed

from functools import partial

from nokv._ext.base.batch import StaleBatch
from nokv._ext.read.iterator import changed
from nokv.api.arguments import range_after
from nokv.errors import Corruption, NotFound, UsageError

cdef extern from "Python.h":
    int PyGC_Disable()
    int PyGC_Enable()

cdef enum:
    QUEUED_NS_MAX = 50_000_000          # see `_queued_until_ns`; an interrupt may keep that call from ever being made
    DURABILITY_SYNC = 2                 # every write is synced, unless it says otherwise
    DEFAULT_FAMILY = 0
    NEWEST_SEQUENCE = -1                # in place of a snapshot's sequence
    CURRENT_TIME = 0                    # in place of a snapshot's time, by which values expire
    GATHERED_BYTES = 8192               # the capacity of a `Gathered` batch
    GATHERED_RECORD_BYTES_MAX = 1024    # a larger record is not worth copying into the gathered batch
    REPLAY_COST = 4                     # an inline call spends this much on each byte of a record, which may have many entries
    COUNT_OFFSET = 8                    # a batch begins with its first sequence (8 bytes) and its number of operations (4)
    LENGTH_OFFSET = 4                   # the header of a log record has the length of its payload at this offset

cdef uint64_t CHANGES_BYTES = 1 << 20   # `read_changes` returns after this much of the log
_KNOBS = {"CHANGES_BYTES": <size_t>&CHANGES_BYTES}

cdef struct Gathered:       # the operations of consecutive records, as one batch
    uint32_t count, size
    uint8_t[GATHERED_BYTES] data


cdef bint has_prefix(const uint8_t* key, size_t size, list prefixes) except -1:
    """Return True if the key begins with one of these sorted prefixes.

    A binary search finds the last prefix that is not above the key. If that one does not match, a shorter one still may. It must
    then lie within the bytes that the two have in common, so the search is repeated for those."""
    cdef Py_ssize_t low, middle, high = len(prefixes)
    cdef size_t common
    cdef bytes prefix
    while True:
        low = 0
        while low < high:
            middle = (low + high) // 2
            prefix = prefixes[middle]
            if compare_bytes(<const uint8_t*>PyBytes_AS_STRING(prefix), PyBytes_GET_SIZE(prefix), key, size) <= 0:
                low = middle + 1
            else:
                high = middle
        if high == 0:
            return False
        high -= 1
        prefix = prefixes[high]                 # the last one that is not above the key
        common = 0
        while common < min(size, <size_t>PyBytes_GET_SIZE(prefix)) and key[common] == <uint8_t>PyBytes_AS_STRING(prefix)[common]:
            common += 1
        if common == <size_t>PyBytes_GET_SIZE(prefix):
            return True
        size = common


def read_changes(LiveSegmentReader segment not None, uint64_t end, uint64_t after, uint64_t target, list prefixes not None, out):
    """Append changes from the log to `out`, and return the sequence that was reached.

    Each change is (sequence, key, value, range end). They are the operations after the sequence `after`, up to
    `target`, whose key (family || user key) has one of the sorted `prefixes`, and all range deletes. The function stops
    when it has read about a megabyte.
    """
    cdef const uint8_t* data = NULL
    cdef const uint8_t* key = NULL
    cdef const uint8_t* value = NULL
    cdef size_t key_size = 0, value_size = 0, skip
    cdef uint64_t first, total = 0
    cdef uint32_t size = 0, count, i
    cdef uint8_t kind = 0
    cdef int record_type = 0
    cdef Reader r
    while after < target and total < CHANGES_BYTES:
        if not segment.next(end, &record_type, &data, &size):
            if segment.no_memory:
                raise MemoryError()
            return after
        if record_type != RECORD_BATCH:
            continue
        if size < BATCH_HEADER_SIZE or not sequences_are_sound(get_fixed64(data), get_fixed32(data + COUNT_OFFSET)):
            raise Corruption(f"a write batch in segment {segment.number} of the log has an invalid header")
        first, count = get_fixed64(data), get_fixed32(data + COUNT_OFFSET)
        if first + count <= after + 1:  # the watcher has seen the whole batch
            continue
        if first > after + 1:           # the writes in between are not in this segment, which the caller has to deal with
            return after
        r = reader(data + BATCH_HEADER_SIZE, size - BATCH_HEADER_SIZE)
        for i in range(count):
            value_size = 0
            if not (read_byte(&r, &kind) and read_bytes(&r, &key, &key_size) and key_size
                    and (kind == KIND_DELETE or read_bytes(&r, &value, &value_size)) and record_is_known(kind, value_size)):
                raise Corruption(f"a write batch in segment {segment.number} of the log is malformed")
            if first + i <= after:      # a watcher has resumed within this batch
                continue
            if kind == KIND_RANGE_DELETE:
                out.append((first + i, key[:key_size], None, value[:value_size]))
            elif has_prefix(key, key_size, prefixes):
                skip = EXPIRY_SIZE if kind_expires(kind) else 0
                out.append((first + i, key[:key_size], None if kind == KIND_DELETE else value[skip:value_size], None))
        after = first + count - 1
        total += size
    return after


def mark_batches(LiveSegmentReader segment not None, uint64_t end, uint64_t sequence, uint64_t gap_bytes, list marks not None):
    """Read up to the batch that has `sequence`, and return False if the segment ends before it.

    Append (first sequence, segment, offset) to `marks` for each batch that is not within `gap_bytes` of the last mark."""
    cdef const uint8_t* data = NULL
    cdef uint64_t at = segment.offset, marked_at = 0
    cdef uint32_t size = 0
    cdef int record_type = 0
    cdef bint has_mark = False
    if marks:
        _, number, marked_at = marks[len(marks) - 1]
        has_mark = number == segment.number
    while segment.next(end, &record_type, &data, &size):
        if record_type == RECORD_BATCH and size >= BATCH_HEADER_SIZE:
            if not has_mark or at >= marked_at + gap_bytes:
                marks.append((get_fixed64(data), segment.number, at))
                has_mark, marked_at = True, at
            if get_fixed64(data) + get_fixed32(data + COUNT_OFFSET) > sequence:
                return True
        at = segment.offset
    if segment.no_memory:
        raise MemoryError()
    return False


@cython.no_gc_clear          # memory that a cursor points into must outlive it, even when a cycle is collected
cdef class TailCore(Core):
    """The tables of one manifest, and a memtable with the newer records of the log. Only `follow` writes to it."""

    cdef LiveSegmentReader segment
    cdef uint64_t end
    cdef WriteBatch record              # points at the record that is being inserted
    cdef public uint64_t manifest       # the page's manifest counter for which these tables are current, or 0
    cdef public uint64_t flushed        # the newest sequence in these tables
    cdef public bint may_skip           # sequences may be missing in the log
    cdef readonly bint skipped          # sequences were missing
    cdef public uint64_t record_bytes_max   # `follow` stops before a larger record that the tables lack; 0 means no limit
    cdef public bint oversized          # `follow` has stopped before such a record
    cdef public bint broken             # the tail cannot advance any more

    def __cinit__(self, *args, **kwargs):
        self.record = WriteBatch()

    def _follow(self, LiveSegmentReader segment not None, uint64_t end, uint64_t target):
        """Continue in this segment, which ends at `end`. Return True if the sequence `target` has been reached."""
        self.segment = segment
        self.end = end
        return self.follow(target)

    @cython.final
    cdef bint follow(self, uint64_t target) except -1:
        """Insert the records up to the sequence `target`. Return False if it cannot be reached in this segment.

        Small records are gathered into one batch, in which the cache misses of their insertion overlap."""
        cdef Gathered gathered
        gathered.count = 0
        gathered.size = BATCH_HEADER_SIZE
        try:
            return self.gather(target, &gathered)
        finally:
            self.insert_gathered(&gathered)

    @cython.final
    cdef bint gather(self, uint64_t target, Gathered* gathered) except -1:
        """Do the work of `follow`, but leave the last small records in `gathered`."""
        cdef const uint8_t* data = NULL
        cdef uint32_t size = 0, count
        cdef uint64_t first, last
        cdef int kind = 0
        cdef bint is_only_one, has_budget = is_inline()
        while True:
            # 1. Read the next batch.
            last = self.sequence + gathered.count
            if last >= target:
                return True
            if self.broken or self.segment is None:
                return False
            if has_budget:
                spend(<size_t>self.next_size() * REPLAY_COST + ENTRY_COST)
            if self.record_bytes_max and self.next_size() > self.record_bytes_max and self.next_sequence() > last:
                self.oversized = True
                return False
            if not self.segment.next(self.end, &kind, &data, &size):
                if self.segment.no_memory:
                    raise MemoryError()
                return False
            if kind != RECORD_BATCH:
                continue
            if size < BATCH_HEADER_SIZE or not sequences_are_sound(get_fixed64(data), get_fixed32(data + COUNT_OFFSET)):
                raise Corruption(f"a write batch in segment {self.segment.number} of the log has an invalid header")
            first, count = get_fixed64(data), get_fixed32(data + COUNT_OFFSET)

            # 2. It must continue the sequences of the tail.
            if first <= last:                   # the tables have it already
                continue
            if first > last + 1 or size > GATHERED_BYTES - gathered.size:
                self.insert_gathered(gathered)
            if first > last + 1:
                if not self.may_skip:
                    self.broken = True
                    return False
                self.skipped = True
                self.sequence = first - 1

            # 3. Insert it at once if it is large, has an impossible count, or is the only one. Otherwise gather it.
            is_only_one = not gathered.count and first + count > target
            if size > GATHERED_RECORD_BYTES_MAX or count > size or is_only_one:
                self.insert_gathered(gathered)
                self.insert(data, size, count)
            else:
                memcpy(gathered.data + gathered.size, data + BATCH_HEADER_SIZE, size - BATCH_HEADER_SIZE)
                gathered.size += size - BATCH_HEADER_SIZE
                gathered.count += count

    @cython.final
    cdef int insert_gathered(self, Gathered* gathered) except -1:
        cdef uint32_t count = gathered.count, size = gathered.size
        gathered.count = 0
        gathered.size = BATCH_HEADER_SIZE
        return self.insert(gathered.data, size, count) if count else 0

    @cython.final
    cdef inline uint32_t next_size(self) noexcept:
        """Return the length in the next record's header. It has not been checked yet, so it is only a hint."""
        cdef uint64_t at = self.segment.offset
        if at + RECORD_HEADER_SIZE > min(self.end, <uint64_t>self.segment.data.shape[0]):
            return 0
        return get_fixed32(&self.segment.data[at] + LENGTH_OFFSET)

    @cython.final
    cdef inline uint64_t next_sequence(self) noexcept:
        """Return the first sequence of the next record, which is only a hint too."""
        cdef uint64_t at = self.segment.offset + RECORD_HEADER_SIZE
        if at + BATCH_HEADER_SIZE > <uint64_t>self.segment.data.shape[0]:
            return 0
        return get_fixed64(&self.segment.data[at])

    @cython.final
    cdef int insert(self, const uint8_t* data, uint32_t size, uint32_t count) except -1:
        """Insert a batch into the memtable. `record` borrows the bytes for that time."""
        cdef uint8_t* own = self.record.data
        self.record.data = <uint8_t*>data       # a private copy, whose header `write_payload` overwrites
        self.record.size = size
        self.record.count = count
        self.broken = True                      # stays set if memory runs out in the middle of the batch
        try:
            self.write_payload(self.record, log=False)
        finally:
            self.record.data = own
        self.broken = False
        return 0

    @cython.final
    cdef bint has_newer(self, set keys, uint64_t sequence) except -1:
        """Return True if the memtable has a write after `sequence` to one of `keys` (family || user key)."""
        cdef MemTable mem = self._view.mem
        cdef const uint8_t* data
        cdef size_t size
        cdef Node* node
        cdef bytes key
        for key in keys:
            data, size = <const uint8_t*>PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key)
            node = find_node(&mem.t, data, size, filter_hash(data, size)) if mem.t.nodes else NULL
            if node != NULL and (node.newest.packed >> 8) > sequence:   # the low byte is the kind
                return True
            if mem.t.piece_count and mem.cover(data, size, self.sequence) > sequence:   # a range delete
                return True
        return False

    def _forget_log(self):
        """Stop following the log, and unmap its segment."""
        self.broken = True
        self.segment = None


@cython.no_gc_clear
cdef class SharedCore(Core):
    """The methods of `Core` for a shared directory. It stores nothing itself: reads go to the tail, and writes go to the log."""

    cdef public object _read_port
    cdef public ControlPage _page
    cdef public TailCore _tail
    cdef readonly SegmentWriter _writer
    cdef readonly uint64_t _epoch       # the page's epoch when it named the segment that `_writer` maps
    cdef public uint64_t _names         # the page's `names` counter when the families were last read
    cdef public uint64_t _check_at_ns   # the first write after this monotonic time calls `after_write`
    cdef readonly bint _is_unfinished   # inline writes have left the rest of `after_append` to a thread
    cdef uint64_t unfinished_bytes      # the size of those writes
    cdef bint unfinished_deletes        # they include a delete
    cdef public uint64_t _queued_until_ns   # 0 unless a `_finish_writes` waits for its thread; it is relied on until this time
    cdef public uint64_t _delete_check_at_ns    # the same for deletes and `after_delete`

    # -- reads --------------------------------------------------------------------------------------------------------
    @cython.final
    cdef inline bint is_joined(self) noexcept:
        """Return True if the store is open and this process has the control page open."""
        return self._state == STATE_OPEN and self._page is not None and self._page.descriptor.entry.fd >= 0

    @cython.final
    cdef TailCore current_tail(self):
        """Return a tail that is up to date. That takes no Python code while the manifest and the segment stay the same."""
        cdef TailCore tail
        cdef uint64_t target
        if gil_needed[0] > 0:
            gil_give_way()                      # other processes may be waiting for a background thread of this one
        tail = self._tail
        if tail is not None and self.is_joined():
            target = load(&self._page.words.sequence)
            if tail.manifest == load(&self._page.words.manifest):
                if tail.sequence >= target:
                    return tail
                if tail.follow(target):
                    return tail
        self.check_open()
        refuse_inline()
        return <TailCore?>self._read_port.catch_up(self)

    def _fresh(self):
        """Return a tail that contains every write that has returned in any process."""
        return self.current_tail()

    def _see_families(self):
        """Reload the families if another process has created or dropped one."""
        if not self.is_joined() or self._names != load(&self._page.words.names):
            self.check_open()
            refuse_inline()
            self._read_port.read_families(self)

    def get(self, key, default=None):
        """Return the value of `key`, or `default` if it does not exist."""
        if type(key) is not bytes:
            key = as_bytes(key, "key")
        cdef TailCore tail = self.current_tail()
        return tail.read(DEFAULT_FAMILY, key, tail.sequence, default, CURRENT_TIME)

    def get_many(self, keys):
        """Return the values of `keys` in their order, with None for a missing key. All come from one consistent view."""
        return self.current_tail().get_many(keys)

    def scan(self, start=None, end=None, *, prefix=None, after=None, reverse=False, limit=None, keys=True, values=True):
        """Iterate over start <= key < end in key order, or backwards with reverse=True. The scan sees the state at the time of this
        call."""
        if after is not None:
            start, end = range_after(start, end, after, reverse)
        cdef TailCore tail = self.current_tail()
        cdef uint64_t now_ms = tail.view_time()
        return new_scan(tail, DEFAULT_FAMILY, NEWEST_SEQUENCE, now_ms, start, end, prefix, reverse, limit, keys, values)

    def iterator(self, start=None, end=None, *, prefix=None):
        """Return a seekable iterator over start <= key < end. It sees the state at the time of this call."""
        return self.current_tail().iterator(start, end, prefix=prefix)

    def _flushed_get(self, family, key):
        return self.current_tail()._flushed_get(family, key)

    # -- the end of the log -------------------------------------------------------------------------------------------
    def _append_to(self, SegmentWriter writer, uint64_t epoch):
        """Make appends go to `writer`, which maps the segment of this epoch."""
        cdef SegmentWriter old = self._writer   # released last, because that may run other threads
        self._writer = writer
        self._epoch = epoch

    @cython.final
    cdef bint fits(self, uint64_t size) except -1:
        """Return True if a record of this size can be appended now. The caller holds the lock.

        If a writer has died in the middle of a record, this first repairs the end of the log."""
        cdef Words* words = self._page.words
        cdef SegmentWriter writer = self._writer
        if not self.is_joined() or writer is None or words.epoch != self._epoch or not words.open or words.failed:
            return False
        if words.retired or (words.reserved and self._page.excludes_me()):
            return False
        if words.pending != words.end:
            refuse_inline()
        self._page.recover_end(writer)                # after a writer has died, this may let other threads run
        return writer is self._writer and not words.failed and writer.has_room(size)

    @cython.final
    cdef int lock_room(self, uint64_t size, bint deletes, WriteBatch batch) except -1:
        """Acquire the lock at a time when the log has room for a record of this size.

        The record is `batch`, or else a single operation that `deletes` or not."""
        cdef bint has_room = False
        while True:
            if self.is_joined():
                self._page.acquire()
                try:
                    has_room = self.fits(size)
                finally:
                    if not has_room:
                        self._page.release()
                if has_room:
                    return 0
            self.check_open()
            refuse_inline()
            self._port.make_room(self, size, deletes if batch is None else batch._only_deletes)

    @cython.final
    cdef int lock_room_in(self, uint64_t size, bint deletes, FamilyRef handle, WriteBatch batch) except -1:
        """As `lock_room`, for a write to `handle` or to the families of `batch`. Raises NotFound if any process has dropped one."""
        while True:
            self._see_families()
            self.lock_room(size, deletes, batch)
            if self._names == self._page.words.names:   # no family was dropped before we got the lock, and none can be now
                break
            self._page.release()
        try:
            if batch is not None:
                batch.check_families()
            elif handle._dropped:
                handle.refuse()
        except BaseException:
            self._page.release()
            raise
        return 0

    @cython.final
    cdef inline bint must_be_admitted(self, uint64_t admitted) noexcept:
        """Return True if there are claims (engine/claims.py) other than those of this version. The caller holds the lock.

        A writer that has reserved the log ignores them, because their owners have to wait for it."""
        cdef Words* words = self._page.words
        return words.claims != 0 and words.claims != admitted and not words.reserved

    @cython.final
    cdef inline void announce(self, uint64_t size) noexcept:
        """Store where a record of this size will end. If this process dies while it writes, the next writer cleans up that far."""
        cdef uint64_t end = self._writer.end + RECORD_HEADER_SIZE + size
        store(&self._page.words.pending, (end + RECORD_ALIGN - 1) & ~<uint64_t>(RECORD_ALIGN - 1))

    @cython.final
    cdef uint8_t* reserve(self, uint64_t size, uint32_t count) noexcept:
        """Write the header of the next batch, and return the address for its operations."""
        cdef Words* words = self._page.words
        cdef uint8_t* payload = self._writer.reserve()
        self.announce(size)
        put_fixed64(payload, words.sequence + 1)
        put_fixed32(payload + COUNT_OFFSET, count)
        return payload + BATCH_HEADER_SIZE

    @cython.final
    cdef bint publish(self, uint64_t size, uint32_t count) noexcept:
        """Make the reserved record visible. Return False if the disk refused it, after which the segment counts as full."""
        cdef Words* words = self._page.words
        if load(&words.epoch) == 0:         # the disk has refused a store to the page, so the record has a wrong sequence
            clear_pagewise(self._writer.reserve(), size)
            return False
        if self._writer.commit(RECORD_BATCH, size) < 0:
            store(&words.pending, words.end)
            return False
        if self.durability:
            store(&words.sync_wanted, words.sequence + count)
        store(&words.sequence, words.sequence + count)
        store(&words.end, self._writer.end)     # last, so that `recover_end` finishes the work if this process dies before
        return True

    @cython.final
    cdef bint append(self, WriteBatch batch) noexcept:
        """Append a batch, for which the caller has locked room. Return False if the disk refused it."""
        copy_pagewise(self.reserve(batch.size, batch.count), batch.data + BATCH_HEADER_SIZE, batch.size - BATCH_HEADER_SIZE)
        if not self.publish(batch.size, batch.count):
            return False
        self._batches += 1
        self._puts += batch.count - batch.deletes - batch.range_deletes
        self._deletes += batch.deletes
        self._range_deletes += batch.range_deletes
        self._written_bytes += batch.size
        return True

    @cython.final
    cdef int after_append(self, uint64_t size, bint deletes, object sync) except -1:
        """Do the work that follows a write and needs no lock: wake sleepers, sync, and slow down if compaction is behind."""
        cdef ControlPage page = self._page
        self._dirty = True
        if page is not None:
            page.wake()
        if (self.durability == DURABILITY_SYNC) if sync is None else sync:
            self._port.sync_log(self)
        elif is_inline():
            return self.leave_unfinished(size, deletes)
        elif self.durability and <uint64_t>nokv_monotonic_ns() > self._check_at_ns:
            self._port.after_write(self)
        if deletes and <uint64_t>nokv_monotonic_ns() > self._delete_check_at_ns:
            self._port.after_delete(self)
        if page is not None and load(&page.words.pace):
            page.keep_pace(size)
        if gil_needed[0] > 0:
            gil_give_way()
        return 0

    @cython.final
    cdef int leave_unfinished(self, uint64_t size, bint deletes) except -1:
        """Note whether `after_append` has work after an inline write, which must not wait."""
        cdef uint64_t now_ns = nokv_monotonic_ns()
        cdef bint is_paced = self._page is not None and load(&self._page.words.pace) != 0
        if not is_paced and now_ns < self._queued_until_ns:     # That call begins after this write, so its checks cover it.
            self.unfinished_deletes |= deletes
        elif is_paced or (self.durability and now_ns > self._check_at_ns) or (deletes and now_ns > self._delete_check_at_ns):
            self._is_unfinished = True
            self.unfinished_bytes += size
            self.unfinished_deletes |= deletes
        if gil_needed[0] > 0:
            gil_give_way()
        return 0

    def _take_unfinished(self):
        """Return a function that does the work which inline writes have left, or None if there is none."""
        cdef uint64_t size = self.unfinished_bytes
        cdef bint deletes = self.unfinished_deletes
        if not self._is_unfinished:
            return None
        self._is_unfinished = self.unfinished_deletes = False
        self.unfinished_bytes = 0
        self._queued_until_ns = nokv_monotonic_ns() + QUEUED_NS_MAX
        return partial(self._finish_writes, size, deletes)

    def _finish_writes(self, uint64_t size, bint deletes):
        self._queued_until_ns = 0
        self.after_append(size, deletes or self.unfinished_deletes, sync=False)

    def _mark(self, uint64_t epoch, int kind, bytes payload not None):
        """Append a record that is not a batch, unless the epoch is over or the log has no room for it now."""
        cdef ControlPage page = self._page
        cdef uint64_t size = len(payload)
        if page is None:
            return
        page.acquire()
        try:
            if self._epoch == epoch and self.fits(size):
                self.announce(size)
                copy_pagewise(self._writer.reserve(), <const uint8_t*>PyBytes_AS_STRING(payload), size)
                if self._writer.commit(kind, size) < 0:
                    store(&page.words.pending, page.words.end)
                else:
                    store(&page.words.end, self._writer.end)
        finally:
            page.release()

    # -- writes -------------------------------------------------------------------------------------------------------
    cdef int write_one(self, int kind, uint8_t family, object key, object value, object sync, FamilyRef handle=None) except -1:
        cdef bytes name = as_bytes(key, "key")
        cdef bytes stored = b"" if kind == KIND_DELETE else as_bytes(value, "value")
        cdef uint64_t key_size = PyBytes_GET_SIZE(name), value_size = PyBytes_GET_SIZE(stored)
        cdef uint64_t size = BATCH_HEADER_SIZE + record_size(kind, key_size, value_size)
        cdef uint8_t* prefix = NULL
        cdef bint written = False
        cdef WriteBatch batch
        cdef bint keys_matter = False
        cdef uint64_t admitted = 0      # the version of the keepers that have let this write pass
        if open_scopes[0]:
            check_write(self)
        if key_size > KEY_BYTES_MAX or value_size > VALUE_BYTES_MAX:
            check_sizes(name, <Py_ssize_t>value_size - (EXPIRY_SIZE if kind_expires(kind) else 0))
        while not written and not keys_matter:      # after the disk has refused a record, `lock_room` finds the segment full
            if may_need_keeping(self, family, handle):
                self._see_families()
                admitted = self.keepers_version
                if may_need_keeping(self, family, handle) and not self.admits(kind, family, name, stored, handle):
                    return self.write_one_kept(kind, family, name, stored, sync, handle)
            if handle is None or family < FIRST_FREE_FAMILY:
                self.lock_room(size, deletes=kind == KIND_DELETE, batch=None)
            else:
                self.lock_room_in(size, deletes=kind == KIND_DELETE, handle=handle, batch=None)
            if admitted != self.keepers_version and is_declared(self, family):
                self._page.release()
                continue
            keys_matter = self.must_be_admitted(0)
            if not keys_matter:
                log_record(self.reserve(size, count=1), kind, family, <const uint8_t*>PyBytes_AS_STRING(name), key_size,
                           <const uint8_t*>PyBytes_AS_STRING(stored), value_size, &prefix)
                written = self.publish(size, count=1)
            self._page.release()
        if keys_matter:         # only the keys of a batch are compared with claims
            batch = WriteBatch()
            batch.add(kind, family if handle is None else batch.family_id(handle), name, None if kind == KIND_DELETE else stored)
            return self.write_blindly(batch, sync)
        self._written_bytes += key_size + value_size
        if kind == KIND_DELETE:
            self._deletes += 1
        else:
            self._puts += 1
        return self.after_append(size, kind == KIND_DELETE, sync)

    cdef int _put_many(self, int family, object pairs, object sync, FamilyRef handle=None) except -1:
        cdef WriteBatch batch = WriteBatch()
        self.check_open()
        check_write(self)
        batch.put_many(pairs, family if handle is None else handle)
        return self.write_blindly(batch, sync)

    @cython.final
    cdef int write_blindly(self, WriteBatch batch, object sync) except -1:
        if self.write_batch_at(batch, sequence=None, keys=None, ranges=None, sync=sync) is None:
            self._port.write_kept(self, batch, sync, True)
        return 0

    def write(self, WriteBatch batch not None, *, sync=None, log=True):
        """Apply all operations of the batch atomically and in order. `log=False` is ignored, because other processes read the
        log."""
        if batch.count:
            check_write(self)
        if batch.families is not None:
            batch._check_owner(self)
        self.write_blindly(batch, sync)

    def _write_after(self, WriteBatch batch not None, sequence, set keys, list ranges, sync):
        """Commit a transaction that has read `keys` and `ranges` at `sequence`, which is None if it has read nothing.

        Both consist of family || user key. If `ranges` is None, any write after `sequence` counts. Return True if the batch was
        written, False if something that was read has been written since, and None if that takes Python code to decide."""
        cdef uint64_t newest
        if sequence is not None and self.is_joined() and load(&self._page.words.sequence) != <uint64_t>sequence:
            # Follow the log now, so that little of it is left to read under the lock. Ranges may take long to compare.
            self.current_tail()
            if ranges and self.is_joined():
                newest = load(&self._page.words.sequence)
                untouched = self.is_untouched(sequence, newest, keys, ranges)
                if untouched is not True:
                    return untouched
                sequence = newest
        return self.write_batch_at(batch, sequence, keys, ranges, sync)

    @cython.final
    cdef object is_untouched(self, uint64_t sequence, uint64_t newest, set keys, list ranges):
        """Return whether `keys` and `ranges` were left alone from `sequence` up to `newest`, or None if the memtable cannot tell.

        The caller may hold the lock, so the garbage collector is disabled here to keep finalizers from running."""
        cdef TailCore tail = self._tail
        cdef bint collecting
        if newest == sequence:
            return True
        # Only the memtable is searched, so it must have every write after `sequence`.
        if ranges is None or tail is None or tail.manifest != load(&self._page.words.manifest) or tail.flushed > sequence:
            return None
        collecting = PyGC_Disable()
        try:
            if not tail.follow(newest):
                return None
            if keys and tail.has_newer(keys, sequence):
                return False
            return not ranges or changed(tail, sequence, ranges, False) is None
        finally:
            if collecting:
                PyGC_Enable()

    @cython.final
    cdef object write_batch_at(self, WriteBatch batch, object sequence, set keys, list ranges, object sync):
        """Write a batch and return True. With a `sequence`, return the result of `is_untouched` instead unless that is True.

        Return None, and write nothing, if the batch has to be kept first."""
        cdef uint64_t read_sequence = 0 if sequence is None else sequence
        cdef uint64_t admitted = 0      # the version of the claims that have let this batch pass
        cdef uint64_t rank = 0
        cdef bint written = False
        cdef ControlPage page
        self.check_batch(batch)
        if batch.count == 0:
            return True
        batch.frozen = True
        try:
            while not written:
                if batch.families is None and batch.family_max < FIRST_FREE_FAMILY:
                    self.lock_room(batch.size, deletes=False, batch=batch)
                else:
                    self.lock_room_in(batch.size, deletes=False, handle=None, batch=batch)
                page = self._page
                if must_keep(self, batch):
                    page.release()
                    return None
                if self.must_be_admitted(admitted):
                    admitted = page.words.claims
                    page.release()
                    rank = self._port.admit(self, batch, rank)
                    continue
                try:
                    if sequence is not None:
                        untouched = self.is_untouched(read_sequence, page.words.sequence, keys, ranges)
                        if untouched is not True:
                            return untouched
                    # Comparing may have let other threads run and replace the writer, so look for room again.
                    if ranges is None or self.fits(batch.size):
                        written = self.append(batch)
                finally:
                    page.release()
        finally:
            batch.frozen = False
        self.after_append(batch.size, batch.deletes != 0 or batch.range_deletes != 0, sync)
        return True

    def _write_checked(self, WriteBatch batch not None, check, sync):
        """Call `check` and write the batch while no process can write. Return False, without writing, if the log has no room."""
        with self._page:
            if not self.fits(batch.size):
                return False
            check()
            self.check_batch(batch)
            if must_keep(self, batch):
                raise StaleBatch("a family was declared while this write was waiting", hint="run it again")
            if batch.count:
                if not self.fits(batch.size):   # `check` may have let other threads run and replace the writer
                    return False
                if not self.append(batch):
                    return False
        self.after_append(batch.size, batch.deletes != 0 or batch.range_deletes != 0, sync)
        return True

    @cython.final
    cdef int check_batch(self, WriteBatch batch) except -1:
        """Raise unless this batch can be written. Another process may have created or dropped one of its families."""
        self.check_open()
        if batch.family_max >= self._family_count:
            self._see_families()
            if batch.family_max >= self._family_count:
                raise NotFound(f"family {batch.family_max} does not exist in this database")
        if batch.families is not None or batch.family_max >= FIRST_FREE_FAMILY:
            self._see_families()
            batch.check_families()
        if batch.frozen:
            raise UsageError("the batch is being written")
        return 0


@cython.binding(True)
def family_get(FamilyRef self not None, key, default=None):
    """Return the value of `key`, or `default` if it does not exist. Raise NotFound if any process has dropped the family."""
    cdef SharedCore db = <SharedCore?>self._db
    if type(key) is not bytes:
        key = as_bytes(key, "key")
    cdef TailCore tail = db.current_tail()
    value = tail.read(self.number, key, tail.sequence, default, CURRENT_TIME)
    # Check afterwards, because the id may have been another family's by the time of the read.
    if not db.is_joined() or db._names != load(&db._page.words.names):
        db._see_families()
    if self._dropped:
        self.refuse()
    return value
