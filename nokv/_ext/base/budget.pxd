"""The budget of an inline call, for the compiled code that does the work. budget.pyx explains it."""

from libc.stdint cimport int64_t

cdef enum:
    UNLIMITED = -1                  # the budget of a thread that is not in an inline call
    UNCOUNTED_BYTES_MAX = 1024      # a get need not spend anything on a value up to this size
    ENTRY_COST = 128                # of passing or inserting one entry, in bytes that could be copied meanwhile

cdef int64_t set_budget(int64_t size) noexcept nogil    # returns the previous budget
cdef bint is_inline() noexcept nogil
cdef int spend(size_t size) except -1                   # raises WouldWait if less than this is left
cpdef int refuse_inline() except -1
