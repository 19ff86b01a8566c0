"""The store that takes writes, for the compiled code that calls it. apply.pyx explains the write path and each method."""

from libc.stdint cimport uint8_t, uint64_t

from nokv._ext.base.batch cimport FamilyRef, WriteBatch
from nokv._ext.memtable.memtable cimport MemTable
from nokv._ext.read.view cimport Store
from nokv._ext.wal.segment cimport LiveSegmentReader, WalCore

cdef class WritableStore(Store):
    """A database as writers see it."""
    cdef public object _port            # a WritePort, set once by the owner
    cdef public WalCore _wal
    cdef public bint _ready             # the fast path may run: the store is open and writable, and need not wait
    cdef public bint _exclusive         # blocks all writes, even nested ones (see nokv/engine/access.py)
    cdef int durability                 # 0 process, 1 interval, 2 sync
    cdef public bint _dirty             # something has been logged since the owner was last notified
    cdef public uint64_t _room_bytes    # the memtable size at which a write asks the owner for more room
    cdef readonly uint64_t _puts, _deletes, _range_deletes, _batches, _written_bytes
    # `handle` is the FamilyRef of `family` if that family can be dropped. The write is refused if the family has been
    # dropped, even if that happened while the write waited for room.
    cdef int write_one(self, int kind, uint8_t family, object key, object value, object sync, FamilyRef handle=*) except -1
    cdef int put_expiring(self, uint8_t family, object key, object value, object ttl, object sync, FamilyRef handle=*) except -1
    cdef int _delete_range(self, int family, start, end, sync, FamilyRef handle=*) except -1
    cdef int _put_many(self, int family, object pairs, object sync, FamilyRef handle=*) except -1
    cdef int put_plain(self, int family, object pairs, uint64_t size) except -1
    cdef int write_payload(self, WriteBatch batch, bint log) except -1
    cdef int after_log(self, object sync) except -1
    cdef object follow_segment(self, LiveSegmentReader segment, MemTable mem, uint64_t end, uint64_t flushed, uint64_t last,
                               uint64_t room, str path)
