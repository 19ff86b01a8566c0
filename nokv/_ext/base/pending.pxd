"""The pending writes of a transaction, for the compiled transaction of a directory. pending.pyx documents them."""

cimport cython
from libc.stdint cimport uint64_t

@cython.final
@cython.no_gc
cdef class Node:
    cdef bytes key
    cdef bytes value                # None for a delete; in a tree of ranges, the end of the range
    cdef Node left, right
    cdef Py_hash_t priority         # not below that of a child
    cdef uint64_t change            # the change that made this node, and that alone may modify it
    cdef bint has_puts              # this node, or one below it, has a value

cdef class PendingWrites:
    cdef readonly dict values       # None for a deleted key
    cdef readonly dict expiries     # in the form that the transaction chooses
    cdef Node ordered               # the items of `values`, except for the writes in `fresh`
    cdef list fresh                 # the keys that were written since `ordered` was updated; None until its first use
    cdef Node erased_ranges
    cdef Node hidden_ranges         # the erased ranges, and those in which each stored key is in `values`
    cdef readonly list classes      # the compiled types of the classes with which views write, or None
    cdef readonly set reborn        # the keys that such a class has put after they were deleted, or None
    cdef list written               # the keys of all writes in their order; None until `journal` is called
    cdef dict index_previews
    cpdef written_by(self, known)
    cdef bytes over_earlier(self, bytes key, bytes value)
    cpdef object get(self, bytes key)
    cpdef write(self, bytes key, bytes value, expiry=*)
    cpdef Walk walk(self, bytes first, bytes last, bint reverse)
    cdef int put_in_order(self) except -1

@cython.final
cdef class Walk:
    cdef PendingWrites owner
    cdef Node ordered, hidden_ranges
    cdef bytes first, last
    cdef bint reverse
    cdef Node current               # the write that was returned last, or None
    cdef Node advance(self, bint puts_only)
    cdef bint has_written(self, bytes key) noexcept
    cpdef tuple hidden_around(self, bytes key)
    cpdef hide(self, bytes first, bytes last)
