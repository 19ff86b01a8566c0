"""A transaction of a directory, for the commit of declared families (keeping.pyx). transaction.pyx documents it."""

cimport cython
from libc.stdint cimport int64_t, uint8_t

from nokv._ext.base.batch cimport FamilyRef, WriteBatch
from nokv._ext.base.pending cimport PendingWrites
from nokv._ext.base.scopes cimport Scope
from nokv._ext.db.apply cimport WritableStore
from nokv._ext.db.handles cimport Snapshot

cdef enum:
    NOT_READ = -1

@cython.final
cdef class UsedFamily(PendingWrites):
    cdef readonly uint8_t number
    cdef readonly FamilyRef handle      # None unless the family can be dropped
    cdef int in_snapshot                # the id under which the snapshot has it, or NOT_READ
    cdef UsedFamily following
    cdef bint has_writes(self) except -1

cdef class TransactionCore:
    cdef readonly WritableStore _db
    cdef readonly object _sync
    cdef readonly Snapshot _snapshot
    cdef object read_at                 # the snapshot's sequence
    cdef readonly set _keys             # the family || user key of each get from the snapshot
    cdef list scans                     # of Scanned; None until there is one
    cdef UsedFamily used                # the first of a linked list, in the order of their first use
    cdef dict named                     # the handle of each family that the caller has given by a name or an id, or None
    cdef Scope block                    # the scope of the `with` block, or None
    cdef bint open
    cdef bint as_is                     # the writes are not held to the declarations, because they carry one out

    @cython.final
    cdef int begin(self, WritableStore db, sync) except -1
    @cython.final
    cdef int check(self) except -1
    @cython.final
    cdef UsedFamily use(self, family)
    @cython.final
    cdef FamilyRef find(self, family)
    @cython.final
    cdef UsedFamily state_of(self, uint8_t number)
    @cython.final
    cdef int id_to_read(self, UsedFamily used) except -1
    @cython.final
    cdef object read(self, UsedFamily used, bytes key, default)
    @cython.final
    cdef object expiry(self, UsedFamily used, bytes key)
    @cython.final
    cdef bint try_commit(self, int64_t quiet_until_ns) except -1
    @cython.final
    cdef bint must_keep(self) except -1
    @cython.final
    cdef WriteBatch batch(self)
    @cython.final
    cdef object write_at_once(self, WriteBatch batch)
    @cython.final
    cdef object write_after(self, WriteBatch batch, sequence, list ranges)
    cpdef list _scanned(self)
    @cython.final
    cdef int end(self) except -1

cdef int add_writes(WriteBatch batch, UsedFamily used) except -1
cdef int add_write(WriteBatch batch, int family, bytes key, bytes value, expires_at_ms) except -1
cdef bytes stored_key(uint8_t family, bytes key)
