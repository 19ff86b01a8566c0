# cython: embedsignature.format=clinic
"""The write path: put, delete, write, put_many, and the replay of the log by recovery and by readers.

Every write takes three steps, in this order. It appends a record to the log, inserts its entries into the memtable, and then
*publishes* them by raising the store's sequence. Readers ignore entries above their sequence, so they see a batch as a whole or
not at all. The log comes first, so whatever a reader has seen can be replayed after the process has crashed. A sync, if the
write needs one, follows afterwards. If the insert fails after the record was logged, the log and the memtable disagree, and the
store refuses all further writes.

Any thread may write, and the log must have the writes in the order of their sequences. LevelDB ensures that with a queue of
writers, and Pebble with its commit pipeline. Here the GIL does it. The log is a mapped file, so an append is usually just a
copy. A write holds the GIL from its check for room until it is published, and calls no Python code in between, so it needs no
lock of its own.

This module does not decide when to flush, where files are, or what to do when a log is full. For those it calls its port
(`WritePort` in engine/write/writer.py), which an ordinary write never needs. Such a call lets other threads run, and they may
close the store, drop a family or use up the new room. So each write is a loop: it checks all its conditions, and either
proceeds at once, or asks the port for room and starts over. A log that is not mapped is left to the port entirely, which takes
a lock.

One rule follows from relying on the GIL. Freeing a memtable or a segment lets other threads run, and an assignment frees the
variable's old value. A write therefore drops its references before it asks for room. They could be the last ones by the time
the request returns, and replacing them would then release the GIL between the checks and the write.

A put is written straight into the log, and so is a `put_many` of plain bytes unless it is large. Everything else goes through a
`WriteBatch` (base/batch.pyx). All of them produce the same record (docs/internals/formats/write_batch.md).

While a transaction has priority (engine/claims.py), the keys of a write matter. Only `write` looks at them, so the other writes
then go through a batch too. A write that bypasses its caller's transaction is refused (base/scopes.pyx). The callers of
`_write_after` check that themselves.

A write to a declared family is *kept* first (keeping.pyx). Whether it has been is one more condition of each loop.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_CheckExact, PyBytes_GET_SIZE
from cpython.object cimport PyObject
from cpython.tuple cimport PyTuple_CheckExact
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcpy

from nokv._ext.base.batch cimport (
    BATCH_BYTES_MAX,
    BATCH_HEADER_SIZE,
    KEY_BYTES_MAX,
    VALUE_BYTES_MAX,
    FamilyRef,
    WriteBatch,
    as_bytes,
    check_sizes,
    expiry_of,
    record_is_known,
    record_size,
    sequences_are_sound,
    with_expiry,
)
from nokv._ext.base.codec cimport (
    Reader,
    get_fixed32,
    get_fixed64,
    left,
    put_fixed32,
    put_fixed64,
    read_byte,
    read_bytes,
    read_fixed32,
    read_fixed64,
    reader,
)
from nokv._ext.base.cursor cimport (
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    EXPIRY_SIZE,
    KIND_DELETE,
    KIND_EXPIRING_PUT,
    KIND_PUT,
    KIND_RANGE_DELETE,
    Slice,
    compare_bytes,
    kind_expires,
)
from nokv._ext.base.filter cimport filter_hash, key_hash
from nokv._ext.base.guard cimport check_read
from nokv._ext.base.scopes cimport check_write, claims_version, open_scopes
from nokv._ext.memtable.hashindex cimport prefetch_node, prefetch_slot
from nokv._ext.memtable.memtable cimport MemTable
from nokv._ext.read.view cimport STATE_OPEN, Store
from nokv._ext.wal.pagewise cimport log_record
from nokv._ext.wal.segment cimport LARGE_PAYLOAD, RECORD_BATCH, LiveSegmentReader, SegmentReader, SegmentWriter
from nokv._ext.threads.gilhandoff cimport gil_give_way, gil_needed

from nokv._ext.base.batch import StaleBatch
from nokv.errors import Closed, Corruption, NotFound, UsageError

cdef extern from "Python.h":        # these skip reference counting, which would write to each key and value
    PyObject* PyList_GET_ITEM(PyObject* items, Py_ssize_t i) nogil
    PyObject* PyTuple_GET_ITEM(PyObject* items, Py_ssize_t i) nogil
    Py_ssize_t Py_SIZE(PyObject* item) nogil
    const bint FREE_THREADED "CYTHON_COMPILING_IN_CPYTHON_FREETHREADING"

cdef enum:
    DURABILITY_SYNC = 2             # every write is synced, unless it says otherwise
    AHEAD = 16                      # `_insert` parses this many records ahead; a power of two
    COUNT_AT = 8                    # a batch's header is its first sequence (8 bytes) and its number of records (4)

cdef enum InsertResult:
    INSERTED
    MALFORMED                       # the records before the malformed one may have been inserted
    OUT_OF_MEMORY

cdef enum:                          # the results of `write_payload` and `put_plain`
    WRITTEN = 0
    DISK_REFUSED = 1                # nothing has been written, and the log segment now counts as full


cdef uint64_t last_keepers_version = 0


cdef struct Record:                 # one operation of a batch
    const uint8_t* prefix           # family || user key
    const uint8_t* value            # for a range delete, the family || user key at which it ends
    size_t prefix_size
    size_t value_size
    uint64_t hash
    uint8_t kind


cdef inline bint _read_record(Reader* r, Record* record) noexcept nogil:
    """Parse the next operation of a batch. Return False if it is malformed."""
    record.value = NULL
    record.value_size = 0
    if not read_byte(r, &record.kind) or not read_bytes(r, &record.prefix, &record.prefix_size) or record.prefix_size == 0:
        return False
    if record.kind != KIND_DELETE and not read_bytes(r, &record.value, &record.value_size):
        return False
    return record_is_known(record.kind, record.value_size)


cdef InsertResult _insert_range(Store core, MemTable mem, uint64_t sequence, const Record* record,
                                uint64_t newest_snapshot) noexcept:
    """Insert one range delete into the memtable."""
    cdef Slice start, end
    cdef uint64_t* held = core.live
    cdef size_t count = <size_t>core.live_count
    cdef int status
    start.data = record.prefix
    start.size = record.prefix_size
    end.data = record.value
    end.size = record.value_size
    if compare_bytes(start.data, start.size, end.data, end.size) >= 0:
        return MALFORMED
    # A reader beside a writer inserts entries that it has not published yet. Its visible sequence then counts as held too.
    if newest_snapshot > core._newest_snapshot:
        held = <uint64_t*>malloc((count + 1) * sizeof(uint64_t))
        if held == NULL:
            return OUT_OF_MEMORY
        if count:
            memcpy(held, core.live, count * sizeof(uint64_t))
        held[count] = newest_snapshot
        count += 1
    status = mem.add_range(sequence, start, end, held, count)
    if held != core.live:
        free(held)
    if status == CURSOR_OK:
        return INSERTED
    return OUT_OF_MEMORY if status == CURSOR_NO_MEMORY else MALFORMED


cdef uint64_t _last_sequence(const uint8_t* data, uint32_t size, str path, uint64_t offset) except? 0:
    """Return the newest sequence of the batch in the record at `offset`."""
    if size < BATCH_HEADER_SIZE:
        raise Corruption("write batch has no header", path=path, offset=offset)
    cdef uint64_t first = get_fixed64(data)
    cdef uint32_t count = get_fixed32(data + COUNT_AT)
    if not sequences_are_sound(first, count):
        raise Corruption("write batch has an impossible sequence", path=path, offset=offset, expected="1 to 2**56 - 1", found=first)
    return first + count - 1


def skip_batches(SegmentReader segment not None, uint64_t end, str path):
    """Skip the records that recovery would insert. Return the newest sequence in them, or 0."""
    cdef const uint8_t* data = NULL
    cdef uint32_t size = 0
    cdef uint64_t offset = segment.offset, last = 0
    cdef int record_type = 0
    while segment.next(end, &record_type, &data, &size):
        if record_type == RECORD_BATCH:
            last = max(last, _last_sequence(data, size, path, offset))
        offset = segment.offset
    return last


cdef InsertResult _insert(Store core, MemTable mem, const uint8_t* data, size_t size, uint64_t newest_snapshot) noexcept:
    """Insert every record of a batch payload into the memtable.

    The loop reads some records ahead, so that the cache misses in the hash index overlap.
    """
    cdef Reader r = reader(data, size)
    cdef Record ahead[AHEAD]
    cdef Record* record
    cdef uint64_t sequence = 0
    cdef uint32_t count = 0, i, parsed = 0
    cdef InsertResult result
    if not read_fixed64(&r, &sequence) or not read_fixed32(&r, &count):
        return MALFORMED
    for i in range(count):
        # `ahead` is a ring. A record's slot is prefetched when it enters, its node halfway through, and it is inserted at the
        # end.
        while parsed < count and parsed < i + AHEAD:
            record = &ahead[parsed & (AHEAD - 1)]
            if not _read_record(&r, record):
                return MALFORMED
            record.hash = filter_hash(record.prefix, record.prefix_size)
            prefetch_slot(&mem.t, record.hash)
            parsed += 1
        if i + AHEAD // 2 < parsed:
            prefetch_node(&mem.t, ahead[(i + AHEAD // 2) & (AHEAD - 1)].hash)
        record = &ahead[i & (AHEAD - 1)]
        if record.kind == KIND_RANGE_DELETE:
            result = _insert_range(core, mem, sequence + i, record, newest_snapshot)
            if result != INSERTED:
                return result
        elif mem.add_hashed(sequence + i, record.kind, record.prefix, record.prefix_size, record.hash, record.value,
                          record.value_size, newest_snapshot) != CURSOR_OK:
            return OUT_OF_MEMORY
    return INSERTED if left(&r) == 0 else MALFORMED


cdef int _write_unlogged(WritableStore store, WriteBatch batch) except -1:
    """Write a batch past the log, and tell the port, so that a sync or a close flushes it. The caller has made room."""
    store.write_payload(batch, log=False)
    store._port.unlogged_sequence = store.sequence
    return 0


cdef int _replay_batch(Store core, MemTable mem, const uint8_t* data, size_t size, uint64_t newest_snapshot, str path,
                       uint64_t offset) except -1:
    """Insert a batch that was read from the log file `path` at `offset`, or raise."""
    cdef InsertResult result = _insert(core, mem, data, size, newest_snapshot)
    if mem.t.expiring:
        core._expiring = True
    if result == OUT_OF_MEMORY:
        raise MemoryError()
    if result == MALFORMED:
        raise Corruption("write batch is malformed", path=path, offset=offset)
    return 0


cdef uint64_t _plain_size(object pairs) noexcept:
    """Return the size of the batch payload for a list or tuple of (bytes, bytes) tuples.

    Return 0 if `pairs` is anything else, is empty or is too large. WriteBatch then reports the error, if there is one.
    This function runs no user code.
    """
    cdef bint is_list = type(pairs) is list
    cdef uint64_t size = BATCH_HEADER_SIZE
    cdef Py_ssize_t i, count
    cdef PyObject* pair
    cdef PyObject* key
    cdef PyObject* value
    if not is_list and type(pairs) is not tuple:
        return 0
    count = Py_SIZE(<PyObject*>pairs)
    for i in range(count):
        pair = PyList_GET_ITEM(<PyObject*>pairs, i) if is_list else PyTuple_GET_ITEM(<PyObject*>pairs, i)
        if not PyTuple_CheckExact(<object>pair) or Py_SIZE(pair) != 2:
            return 0
        key = PyTuple_GET_ITEM(pair, 0)
        value = PyTuple_GET_ITEM(pair, 1)
        if not PyBytes_CheckExact(<object>key) or not PyBytes_CheckExact(<object>value):
            return 0
        if Py_SIZE(key) > KEY_BYTES_MAX or Py_SIZE(value) > VALUE_BYTES_MAX:
            return 0
        size += record_size(KIND_PUT, Py_SIZE(key), Py_SIZE(value))
        if size > BATCH_BYTES_MAX:
            return 0
    return size if count else 0


cdef inline bint may_write(WritableStore store, bint nested) noexcept:
    """Return True if the state of the store lets a write proceed.

    A write is `nested` if it has interrupted other work of the store on the same thread, as a finalizer or a signal handler
    can. The port tells so. Waiting for that work would deadlock, so the write may exceed the room of the memtable, and does
    not wait for a commit.
    """
    if nested:
        return not store._exclusive and store._wal.failure is None
    return store._ready and store._view.mem.t.used < store._room_bytes and store._wal.failure is None


cdef inline bint keys_matter(WritableStore store) except -1:
    """Return True if a write may have to wait for a claim."""
    return open_scopes[0] != 0 and claims_version(store) != 0


cdef object keeping = None


cdef object keeping_module():
    """Return keeping.pyx, which only a program with declared families or with several versions of a class has to load."""
    global keeping
    if keeping is None:
        from nokv._ext.db import keeping as module
        keeping = module
    return keeping


@cython.no_gc_clear          # what a cursor points into must outlive it, even when a cycle is collected
cdef class WritableStore(Store):
    def __cinit__(self, *args, **kwargs):
        global last_keepers_version
        self._ready = False
        last_keepers_version += 1
        self.keepers_version = last_keepers_version

    # -- declared families --------------------------------------------------------------------------------------------
    def _set_keepers(self, dict keepers not None, uint8_t hidden_id, uint64_t sequence):
        """Hold all later writes to these keepers, by the ids of their families, unless the store has newer ones than `sequence`."""
        global last_keepers_version
        cdef list by_id = [keepers.get(family) for family in range(256)], replaced = self._keepers
        cdef int number
        if sequence < self.keepers_sequence:
            return
        for number in range(256):
            if by_id[number] is None:
                self.declared[number >> 6] &= ~(1ULL << (number & 63))
            else:
                self.declared[number >> 6] |= 1ULL << (number & 63)
        last_keepers_version += 1
        self.keepers_version, self.keepers_sequence = last_keepers_version, sequence
        self._keepers, self._hidden_id = by_id if keepers else None, hidden_id

    def _must_keep(self, WriteBatch batch not None):
        return must_keep(self, batch)

    cdef bint admits(self, int kind, uint8_t family, bytes key, object stored, FamilyRef handle) except -1:
        """Check one write that `may_need_keeping`. Return False if it has to be a transaction. This may let other threads run."""
        if handle is not None and handle._dropped:
            handle.refuse()
        if not is_declared(self, family):
            return kind == KIND_DELETE
        value = None if kind == KIND_DELETE else (<bytes>stored)[EXPIRY_SIZE:] if kind_expires(kind) else stored
        return self._keepers[family].admits(key, value, None if handle is None else handle._known)

    cdef int write_one_kept(self, int kind, uint8_t family, bytes key, object stored, object sync, FamilyRef handle) except -1:
        keeping_module().write_one(self, handle, key, None if kind == KIND_DELETE else stored, kind_expires(kind), sync)
        return 0

    @property
    def _durability(self):
        return self.durability

    @_durability.setter
    def _durability(self, int durability):
        self.durability = durability

    # -- one write ----------------------------------------------------------------------------------------------------
    cdef int write_one(self, int kind, uint8_t family, object key, object value, object sync, FamilyRef handle=None) except -1:
        """Write one put or delete, directly into the log. `sync` is the user's argument: None means the store's default."""
        cdef bint nested = False
        cdef uint64_t need, key_size, value_size = 0, hash
        cdef uint64_t admitted = 0          # the version of the keepers that have let this write pass
        cdef const uint8_t* value_data = NULL
        cdef uint8_t* payload
        cdef uint8_t* end
        cdef uint8_t* prefix = NULL
        cdef SegmentWriter writer
        cdef MemTable mem
        cdef WriteBatch batch

        # 1. Convert and check the arguments. This may run the user's code, so it comes before all checks of the store.
        if type(key) is not bytes:
            key = as_bytes(key, "key")
        key_size = <uint64_t>PyBytes_GET_SIZE(key)
        if kind != KIND_DELETE:
            if type(value) is not bytes:
                value = as_bytes(value, "value")
            value_size = <uint64_t>PyBytes_GET_SIZE(value)
            value_data = <const uint8_t*>PyBytes_AS_STRING(value)
        if key_size > KEY_BYTES_MAX or value_size > VALUE_BYTES_MAX:
            check_sizes(key, <Py_ssize_t>value_size - (EXPIRY_SIZE if kind_expires(kind) else 0))
        need = BATCH_HEADER_SIZE + record_size(kind, key_size, value_size)
        if open_scopes[0]:
            check_write(self)

        # 2. Wait until the store takes writes and the log has room.
        while True:
            if admitted != self.keepers_version and may_need_keeping(self, family, handle):
                admitted = self.keepers_version
                if not self.admits(kind, family, key, value, handle):
                    return self.write_one_kept(kind, family, key, value, sync, handle)
                continue
            if keys_matter(self):
                self.check_open()
                batch = WriteBatch()
                batch.add(kind, family if handle is None else batch.family_id(handle), key, value)
                self.write(batch, sync=sync)
                return 0
            if self._state != STATE_OPEN:
                self.check_open()
            if handle is not None and handle._dropped:
                handle.refuse()
            mem = self._view.mem
            if may_write(self, nested):
                writer = self._wal.active
                if writer.base == NULL:
                    batch = WriteBatch()
                    batch.add(kind, family if handle is None else batch.family_id(handle), key, value)
                    self.write(batch, sync=sync)
                    return 0
                if writer.has_room(need):
                    break
            mem = writer = None                 # drop the references before waiting (see the module's docstring)
            nested = self._port.make_room(self, need, kind == KIND_DELETE)

        # 3. Log the record. No other thread runs from here until the write is published.
        hash = key_hash(family, <const uint8_t*>PyBytes_AS_STRING(key), key_size)
        prefetch_slot(&mem.t, hash)
        payload = writer.reserve()
        put_fixed64(payload, self.sequence + 1)
        put_fixed32(payload + COUNT_AT, 1)
        end = log_record(payload + BATCH_HEADER_SIZE, kind, family, <const uint8_t*>PyBytes_AS_STRING(key), key_size,
                         value_data, value_size, &prefix)
        prefetch_node(&mem.t, hash)         # the load overlaps with the checksum of the record
        if writer.commit(RECORD_BATCH, <uint64_t>(end - payload)) < 0:
            # The disk has refused the record, and the segment now counts as full. A new attempt gets another one, or raises.
            return self.write_one(kind, family, key, value, sync, handle)
        self._wal.appended += 1
        self._wal.appended_bytes += need

        # 4. Insert the entry.
        if mem.add_hashed(self.sequence + 1, kind, prefix, key_size + 1, hash, value_data, value_size,
                          self._newest_snapshot) != CURSOR_OK:
            self._port.refuse_writes(self, "out of memory after a record was logged")
            raise MemoryError()
        if kind_expires(kind):
            self._expiring = True

        # 5. Publish it.
        self.sequence += 1
        self._written_bytes += key_size + value_size
        if kind == KIND_DELETE:
            self._deletes += 1
        else:
            self._puts += 1
        if writer.end > self._wal.soft_limit:
            self._port.prepare_segment(self)
        return self.after_log(sync)

    cdef int after_log(self, object sync) except -1:
        """Finish a logged write: tell the owner that the log needs a sync, sync it if required, and let waiting threads run."""
        if not self._dirty:
            self._dirty = True
            try:
                self._port.log_is_dirty(self)
            except BaseException:
                # An interrupt may come before the call starts. The next write must then tell the owner again.
                self._dirty = False
                raise
        if sync is None:
            if self.durability == DURABILITY_SYNC:
                self._port.sync_log(self)
        elif sync:
            self._port.sync_log(self)
        if gil_needed[0] > 0:
            gil_give_way()
        return 0

    cdef int write_payload(self, WriteBatch batch, bint log) except -1:
        """Log the batch (unless `log` is false), insert it and publish it. The caller has made room.

        No other thread runs meanwhile, unless the log is not mapped, in which case the caller holds the write lock.
        Return WRITTEN or DISK_REFUSED.
        """
        cdef uint64_t first = self.sequence + 1
        cdef SegmentWriter writer
        put_fixed64(batch.data, first)
        put_fixed32(batch.data + COUNT_AT, batch.count)
        if log:
            writer = self._wal.active
            if writer is None:
                raise Closed("the log is closed")
            if writer.append_written(RECORD_BATCH, batch.data, batch.size) < 0:
                return DISK_REFUSED
            self._wal.appended += 1
            self._wal.appended_bytes += batch.size
        if _insert(self, self._view.mem, batch.data, batch.size, self._newest_snapshot) != INSERTED:
            self._port.refuse_writes(self, "out of memory after a record was logged")
            raise MemoryError()
        if self._view.mem.t.expiring:
            self._expiring = True
        self.sequence += batch.count
        self._batches += 1
        self._puts += batch.count - batch.deletes - batch.range_deletes
        self._deletes += batch.deletes
        self._range_deletes += batch.range_deletes
        self._written_bytes += batch.size
        return WRITTEN

    def _append(self, WriteBatch batch not None, bint log, bint nested, after):
        """Write the batch for a caller that holds the write lock, or is `nested`. This never waits.

        Return True if it was written. Return False, and write nothing, if the caller has to make room first, or if `after` is
        given and is no longer the newest sequence."""
        cdef SegmentWriter writer = self._wal.active
        self.check_open()
        batch.check_families()
        if must_keep(self, batch):
            raise StaleBatch("a family was declared while this write was waiting", hint="run it again")
        if after is not None and self.sequence != <uint64_t>after:
            return False
        if batch.count == 0:
            return True
        if batch.family_max >= self._family_count:
            raise NotFound(f"family {batch.family_max} does not exist in this database")
        cdef bint must_wait = self._exclusive if nested else self._view.mem.t.used >= self._room_bytes
        if must_wait:
            return False
        if log and (writer is None or not writer.has_room(batch.size)):
            return False
        if not log:
            _write_unlogged(self, batch)
            return True
        return self.write_payload(batch, log=True) == WRITTEN

    def _write_after(self, WriteBatch batch not None, sequence, keys, ranges, sync):
        """Commit a transaction that has read `keys` and `ranges` at `sequence`, which is None if it has read nothing.

        Return True if the batch was written. Return None, and leave the commit to the port, if there has been any write since
        `sequence`, or if this one might have to wait."""
        if open_scopes[0] and claims_version(self):
            return None
        if self._state != STATE_OPEN or not may_write(self, nested=False) or batch.family_max >= self._family_count:
            return None
        if sequence is not None and self.sequence != <uint64_t>sequence:
            return None
        batch.check_families()
        if must_keep(self, batch):
            return None
        cdef SegmentWriter writer = self._wal.active
        if writer.base == NULL or not writer.has_room(batch.size) or self.write_payload(batch, log=True) != WRITTEN:
            return None
        if writer.end > self._wal.soft_limit:
            self._port.prepare_segment(self)
        self.after_log(sync)
        return True

    def write(self, WriteBatch batch not None, *, sync=None, log=True):
        """Apply all operations of the batch atomically and in order.

        With `log=False` no WAL record is written, so the batch is durable only after a `flush`, `sync` or `close`.
        """
        cdef SegmentWriter writer
        cdef bint logged = log, nested = False, is_unkept = False
        cdef uint64_t admitted = 0      # the version of the claims that have let this batch pass
        cdef uint64_t rank = 0
        cdef int result
        if batch.count == 0:
            self.check_open()
            return
        if open_scopes[0]:
            check_write(self)
        if batch.families is not None:
            batch._check_owner(self)
        if batch.family_max >= self._family_count:
            raise NotFound(f"family {batch.family_max} does not exist in this database")
        if batch.frozen:
            raise UsageError("the batch is being written")
        batch.frozen = True             # other threads may run while this one waits, and must not change the batch
        try:
            while True:
                is_unkept = must_keep(self, batch)
                if is_unkept:
                    break
                if open_scopes[0] and claims_version(self) not in (0, admitted):
                    admitted = claims_version(self)
                    rank = self._port.admit(self, batch, rank)
                    continue
                if self._state != STATE_OPEN:
                    self.check_open()
                if batch.families is not None:
                    batch.check_families()
                if may_write(self, nested):
                    writer = self._wal.active
                    if writer.base == NULL:
                        try:
                            self._port.append_unmapped(self, batch, logged)
                        except StaleBatch:
                            continue
                        break
                    if not logged:
                        _write_unlogged(self, batch)
                        break
                    if writer.has_room(batch.size):
                        result = self.write_payload(batch, log=True)
                        if result == WRITTEN:
                            break
                writer = None                   # drop the reference before waiting (see the module's docstring)
                nested = self._port.make_room(self, batch.size if logged else 0, batch._only_deletes)
        finally:
            batch.frozen = False
        if is_unkept:
            self._port.write_kept(self, batch, sync, log)
        elif logged:
            writer = self._wal.active
            if writer is not None and writer.end > self._wal.soft_limit:
                self._port.prepare_segment(self)
            self.after_log(sync)

    cdef int put_expiring(self, uint8_t family, object key, object value, object ttl, object sync, FamilyRef handle=None) except -1:
        """Write a put whose value expires after `ttl` milliseconds."""
        cdef uint64_t expiry = expiry_of(ttl, self._now_ms())
        return self.write_one(KIND_EXPIRING_PUT, family, key, with_expiry(expiry, as_bytes(value, "value")), sync, handle)

    cdef int _delete_range(self, int family, start, end, sync, FamilyRef handle=None) except -1:
        cdef WriteBatch batch = WriteBatch()
        self.check_open()
        batch.add_range(family if handle is None else batch.family_id(handle), start, end)
        self.write(batch, sync=sync)
        return 0

    cdef int _put_many(self, int family, object pairs, object sync, FamilyRef handle=None) except -1:
        """Write all pairs as one batch. A list or tuple of plain bytes is not copied into a WriteBatch, unless it is large."""
        cdef bint nested = False
        cdef WriteBatch batch
        cdef SegmentWriter writer
        cdef uint64_t need = 0
        cdef int result
        self.check_open()
        if open_scopes[0]:
            check_write(self)
        if FREE_THREADED and type(pairs) is list:       # another thread could change the list in the middle of a loop
            pairs = tuple(pairs)
        while family < self._family_count and not keys_matter(self) and not may_need_keeping(self, family, handle):
            # Measure again after each wait, because another thread may have changed the list.
            need = _plain_size(pairs)
            if need == 0 or need >= LARGE_PAYLOAD:      # the log takes a large payload in one piece
                break
            if self._state != STATE_OPEN:
                self.check_open()
            if handle is not None and handle._dropped:
                handle.refuse()
            if may_write(self, nested):
                writer = self._wal.active
                if writer.base == NULL:
                    break
                if writer.has_room(need):
                    result = self.put_plain(family, pairs, need)
                    if result == WRITTEN:
                        if writer.end > self._wal.soft_limit:
                            self._port.prepare_segment(self)
                        return self.after_log(sync)
            writer = None                       # drop the reference before waiting (see the module's docstring)
            nested = self._port.make_room(self, need, False)

        # The general path, which also raises the errors for bad pairs and for an unknown family.
        batch = WriteBatch()
        batch.grow(need)
        batch.put_many(pairs, family if handle is None else handle)
        self.write(batch, sync=sync)
        return 0

    cdef int put_plain(self, int family, object pairs, uint64_t size) except -1:
        """Write pairs that `_plain_size` has just measured to the log, and insert them from there into the memtable.

        The log must have room for them. Return WRITTEN or DISK_REFUSED.
        """
        cdef uint8_t* payload = self._wal.active.reserve()
        cdef uint8_t* out = payload + BATCH_HEADER_SIZE
        cdef uint8_t* prefix = NULL
        cdef uint32_t count = <uint32_t>len(pairs)
        cdef bint is_list = type(pairs) is list
        cdef PyObject* pair
        cdef PyObject* key
        cdef PyObject* value
        cdef uint32_t i
        put_fixed64(payload, self.sequence + 1)
        put_fixed32(payload + COUNT_AT, count)
        for i in range(count):
            pair = PyList_GET_ITEM(<PyObject*>pairs, i) if is_list else PyTuple_GET_ITEM(<PyObject*>pairs, i)
            key = PyTuple_GET_ITEM(pair, 0)
            value = PyTuple_GET_ITEM(pair, 1)
            out = log_record(out, KIND_PUT, <uint8_t>family, <const uint8_t*>PyBytes_AS_STRING(<object>key), Py_SIZE(key),
                             <const uint8_t*>PyBytes_AS_STRING(<object>value), Py_SIZE(value), &prefix)
        if self._wal.active.commit(RECORD_BATCH, size) < 0:
            return DISK_REFUSED
        self._wal.appended += 1
        self._wal.appended_bytes += size
        if _insert(self, self._view.mem, payload, size, self._newest_snapshot) != INSERTED:
            self._port.refuse_writes(self, "out of memory after a record was logged")
            raise MemoryError()
        self.sequence += count
        self._batches += 1
        self._puts += count
        self._written_bytes += size
        return WRITTEN

    # -- replay -------------------------------------------------------------------------------------------------------
    def _replay_segment(self, SegmentReader segment not None, uint64_t end, uint64_t flushed, str path):
        """Insert the batches of one log segment during recovery, except those already in tables (sequence <= flushed).

        Stop at `end`, or earlier at an invalid record. `segment.offset` tells where the replay stopped.
        """
        cdef MemTable mem = self._view.mem
        cdef const uint8_t* data = NULL
        cdef uint32_t size = 0
        cdef uint64_t offset, last
        cdef int record_type = 0
        while True:
            offset = segment.offset
            if not segment.next(end, &record_type, &data, &size):
                return
            if record_type != RECORD_BATCH:
                continue
            last = _last_sequence(data, size, path, offset)
            if last <= flushed:
                continue
            _replay_batch(self, mem, data, size, newest_snapshot=0, path=path, offset=offset)
            if last > self.sequence:
                self.sequence = last

    def _hold_and_follow(self, LiveSegmentReader segment not None, MemTable mem not None, uint64_t end, uint64_t flushed,
                         uint64_t last, uint64_t room, list held not None, str path):
        """Call `follow_segment` while the sequences in `held` count as snapshots, so that their versions are kept."""
        cdef Py_ssize_t held_count = 0
        try:
            for sequence in held:
                self.hold(sequence)
                held_count += 1
            return self.follow_segment(segment, mem, end, flushed, last, room, path)
        finally:
            for sequence in held[:held_count]:
                self.let_go(sequence)

    cdef object follow_segment(self, LiveSegmentReader segment, MemTable mem, uint64_t end, uint64_t flushed, uint64_t last,
                               uint64_t room, str path):
        """Insert the batches of `segment` into `mem` for a reader beside a writer, until `mem` uses `room` bytes.

        Batches that are already in tables (sequence <= flushed) are skipped. Nothing is published, and no version is
        overwritten that is visible now or to a snapshot. `last` is the newest sequence in `mem`, or 0.
        Return (first, last, gap): the range of the inserted sequences, and whether some are missing in between.
        """
        cdef const uint8_t* data = NULL
        cdef uint32_t size = 0
        cdef uint64_t offset, batch_first, batch_last, first = 0
        cdef int record_type = 0
        cdef bint gap = False
        while mem.t.used < room:
            offset = segment.offset
            if not segment.next(end, &record_type, &data, &size):
                if segment.no_memory:
                    raise MemoryError()
                # The segment may seem to end here only because the disk cannot read the rest.
                if segment.data.shape[0]:
                    check_read(&segment.data[0], <size_t>segment.data.shape[0])
                break
            if record_type != RECORD_BATCH:
                continue
            batch_last = _last_sequence(data, size, path, offset)
            batch_first = get_fixed64(data)
            if batch_last <= flushed:
                continue
            _replay_batch(self, mem, data, size, newest_snapshot=self.sequence, path=path, offset=offset)
            if last != 0 and batch_first != last + 1:
                gap = True
            if first == 0:
                first = batch_first
            last = batch_last
        return first, last, gap
