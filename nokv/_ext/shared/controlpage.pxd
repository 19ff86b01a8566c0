from libc.stdint cimport uint64_t

from nokv._ext.wal.segment cimport SegmentWriter

cdef extern from *:
    """
    static inline uint64_t nokv_word_load(const uint64_t* p) { return __atomic_load_n(p, __ATOMIC_ACQUIRE); }
    /* No store moves across this one, in either direction: a process may die between any two. */
    static inline void nokv_word_store(uint64_t* p, uint64_t value) {
        __atomic_store_n(p, value, __ATOMIC_RELEASE);
        __atomic_signal_fence(__ATOMIC_SEQ_CST);
    }
    """
    uint64_t load "nokv_word_load"(const uint64_t* p) noexcept nogil
    void store "nokv_word_store"(uint64_t* p, uint64_t value) noexcept nogil

cdef struct Words:                       # docs/internals/formats/shared.md says what each word means
    uint64_t[8] header
    uint64_t lock, sequence, end, pending, epoch, open, manifest, sync_wanted
    uint64_t segment, capacity, settled, failed, names, term, maintainer, heartbeat, slots
    uint64_t events, helper, starting
    uint64_t reserved, retired, terminated, closed
    uint64_t pace, due, claims          # these three have a cache line of their own

cdef struct Listed:
    int fd
    Listed* following

cdef class Descriptor:
    cdef Listed entry

cdef class ControlPage:
    cdef Words* words
    cdef readonly object map
    cdef readonly Descriptor descriptor
    cdef readonly uint64_t slot
    cdef unsigned long reserver         # the thread for which this slot has reserved the log
    cdef unsigned long thread           # the thread that is inside `with page`, or 0
    cdef uint64_t owed_ns               # the delay that writes have accumulated since `keep_pace` last read the clock
    cdef readonly uint64_t pauses
    cdef readonly double paused_s
    cdef readonly str path
    cdef public double timeout_s
    cdef int acquire(self) except -1
    cdef void release(self) noexcept
    cdef bint excludes_me(self) noexcept
    cdef int keep_pace(self, uint64_t size) except -1
    cpdef void wake(self) noexcept
    cpdef recover_end(self, SegmentWriter writer)
