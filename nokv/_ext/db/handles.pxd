"""A snapshot, for the transaction that reads it. handles.pyx has its methods."""

from libc.stdint cimport uint64_t

from nokv._ext.read.view cimport Store

cdef class Snapshot:
    cdef Store core
    cdef readonly uint64_t sequence
    cdef uint64_t now_ms            # values that expire later stay visible in this view, however long it is kept
    cdef dict families              # name -> id, as of `sequence`
    cdef bint open
    cdef object __weakref__
    cdef _release(self)
    cdef int check(self) except -1
