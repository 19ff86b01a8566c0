"""Lets a read-only handle catch up with the writer before it reads. nokv/engine/reader.py explains the design."""

from libc.stdint cimport int64_t

from nokv._ext.base.budget cimport refuse_inline
from nokv._ext.db.apply cimport WritableStore

cdef extern from *:
    """
    #include <stdint.h>
    #include <time.h>

    /* A monotonic clock that is cheap enough for every get. It may advance in steps of up to 10 ms. */
    static inline int64_t nokv_coarse_ns(void) {
        struct timespec now;
    #ifdef CLOCK_MONOTONIC_COARSE
        clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    #else
        clock_gettime(CLOCK_MONOTONIC, &now);
    #endif
        return (int64_t)now.tv_sec * 1000000000 + now.tv_nsec;
    }
    """
    int64_t nokv_coarse_ns() noexcept nogil

cdef inline bint is_due(int64_t due_ns) noexcept:
    """Return True if the time `due_ns` has come. That is 0 for a handle that does not follow."""
    return due_ns != 0 and nokv_coarse_ns() >= due_ns

cdef inline int follow(WritableStore store, int64_t* due_ns) except -1:
    """Let the store's port catch up if a handle's time `due_ns` has come, and renew that. The caller holds the engine lock."""
    if is_due(due_ns[0]):
        refuse_inline()
        store._port.follow(store)
        due_ns[0] = store._follow_due_ns
    return 0
