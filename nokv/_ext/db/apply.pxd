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
    cdef readonly list _keepers         # for each family's id its Keeper or None; None itself if no family is declared
    cdef readonly uint8_t _hidden_id    # the id of the family that holds the declarations, if there are keepers
    cdef uint64_t[4] declared           # one bit for each family that has a keeper
    cdef uint64_t keepers_version       # changes with the keepers, and is different in each store
    cdef uint64_t keepers_sequence      # the sequence at which their declarations were read
    cdef bint admits(self, int kind, uint8_t family, bytes key, object stored, FamilyRef handle) except -1
    cdef int write_one_kept(self, int kind, uint8_t family, bytes key, object stored, object sync, FamilyRef handle) except -1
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

cdef object keeping_module()

cdef inline bint is_declared(WritableStore store, uint8_t family) noexcept:
    return store.declared[family >> 6] >> (family & 63) & 1

cdef inline bint may_need_keeping(WritableStore store, uint8_t family, FamilyRef handle) except -1:
    """Return False if a write through this handle certainly needs no keeping (keeping.pyx)."""
    return is_declared(store, family) or (handle is not None and handle._known is not None and handle._known.is_behind)

cdef inline bint must_keep(WritableStore store, WriteBatch batch) except -1:
    """Return True if a batch may not be appended as it is, because it has not been held to the store's present declarations."""
    if (store._keepers is None and batch.classes is None) or batch.kept_version == store.keepers_version or batch._as_is:
        return False
    if (batch.touched[0] & store.declared[0] or batch.touched[1] & store.declared[1] or batch.touched[2] & store.declared[2]
            or batch.touched[3] & store.declared[3]):
        return True
    if batch.classes is not None:
        for classes in batch.classes.values():
            for known in <list>classes:
                if known.is_behind:
                    return True
    return False
