"""Limits the work of an *inline* call, which an event loop makes on its own thread (db/inline.pyx).

Such a call has a budget of bytes. Code whose time grows with the data spends from it first, and code that may wait for a lock, a
file or another thread calls `refuse_inline` first. Both raise WouldWait, so both belong where the call has changed nothing yet and
can be repeated on another thread. Outside an inline call they do nothing.
"""

from libc.stdint cimport int64_t

cdef extern from *:
    """static __thread int64_t nokv_budget = -1;"""
    int64_t nokv_budget


class WouldWait(Exception):
    """An inline call would have to wait, or would take too long. It has had no effect."""


cdef int64_t set_budget(int64_t size) noexcept nogil:
    global nokv_budget
    cdef int64_t before = nokv_budget
    nokv_budget = size
    return before


cdef bint is_inline() noexcept nogil:
    return nokv_budget != UNLIMITED


cdef int spend(size_t size) except -1:
    global nokv_budget
    if nokv_budget != UNLIMITED:
        if size > <size_t>nokv_budget:
            raise WouldWait
        nokv_budget -= size
    return 0


cpdef int refuse_inline() except -1:
    """Raise WouldWait if this thread is in an inline call."""
    if nokv_budget != UNLIMITED:
        raise WouldWait
    return 0
