"""The scopes of transactions, for the compiled write paths. scopes.pyx explains them."""

from libc.stdint cimport uint64_t

cdef class Scope
cdef class ThreadScopes:
    cdef unsigned long thread
    cdef Scope innermost

cdef class Scope:
    cdef readonly object handle
    cdef public uint64_t rank
    cdef object transaction             # the one that the scope guards, or None
    cdef unsigned long thread           # the one that has opened it
    cdef Scope outer
    cdef ThreadScopes of_thread         # None unless `enter` has opened the scope
    cdef bint is_open
    cdef int enter(self) except -1
    cdef int enter_context(self) except -1
    cdef void leave(self) noexcept

cdef Py_ssize_t* open_scopes            # their number in this process; the functions below matter only if it is not 0

cdef Scope new_scope(object handle, object transaction)
cdef uint64_t claims_version(object handle) except? 0
cpdef int check_write(object handle, object committing=*) except -1
