"""Lets reads run side by side in a free-threaded Python. lock.h explains the engine lock, which all other code holds.

Between `begin_reading` and `end_reading`, no thread runs code that needs the GIL, except other such readers. A reader must
not call Python code, and must change nothing that they use, except hints and counters: those of sst/residency.pyx and
sst/blockcache.pyx, and a table's count of gets. So it handles only the common case, and otherwise leaves the work to the
ordinary path. A reader that releases the GIL has the lock afterwards.
"""

from libc.stdint cimport uint64_t

cdef extern from "../runtime/lock.h" nogil:
    const bint SIDE_BY_SIDE "NOKV_SIDE_BY_SIDE"         # a constant, which is false in a Python with a GIL
    ctypedef struct Reading "nokv_reading":
        pass

    # A `def` function that calls this starts without the engine lock, and holds it from this call until it returns.
    void lock_now "nokv_lock_now"() noexcept

    bint begin_reading "nokv_begin_reading"(Reading* reading) noexcept       # returns False if the caller needs the lock
    void end_reading "nokv_end_reading"(Reading* reading) noexcept
    bint is_reading "nokv_is_reading"() noexcept
    int reader_number "nokv_reader_number"() noexcept                        # threads with the same number take turns
    void count_read "nokv_count_read"(Reading* reading, uint64_t* counter) noexcept     # adds 1 before other code runs
    void** own_buffer "nokv_own_buffer"(void** shared) noexcept              # returns `shared`, or a reader's own pointer
