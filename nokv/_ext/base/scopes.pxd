"""The scopes of `run`, for the compiled write paths. scopes.pyx explains them."""

from libc.stdint cimport uint64_t

from nokv._ext.base.batch cimport WriteBatch

cdef class Scope
cdef class ThreadScopes:
    cdef unsigned long thread
    cdef Scope innermost

cdef class Scope:
    cdef readonly object handle
    cdef public uint64_t rank
    cdef public list writes
    cdef Scope outer
    cdef ThreadScopes of_thread         # None unless `enter` has opened the scope
    cdef object token                   # None unless `with` has opened it
    cdef bint is_open
    cdef int enter(self) except -1
    cdef void leave(self) noexcept

cdef Py_ssize_t* open_scopes            # their number in this process; the functions below matter only if it is not 0

cdef Scope new_scope(object handle)
cdef bint is_inside(object handle) except -1
cdef uint64_t claims_version(object handle) except? 0
cpdef int note_batch(object handle, WriteBatch batch) except -1
