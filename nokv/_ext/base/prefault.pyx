"""Prefaults memory ahead of a writer, on a thread that never takes the GIL.

A store that causes a page fault costs as much as ten records. So this thread maps the next pages of the active log segment and touches
the memtable's next chunks. A Python thread could not do that, because it gets the GIL from a busy writer only between two writes
(gilhandoff.pyx), and delays the writer meanwhile.

The writer calls `attach` for each new segment, `ahead_detach` before it unmaps one, and `ahead_wake` when it nears the end of the
prefaulted pages. Two words are shared without a lock: `end`, which the writer stores, and `due`, which tells the writer when to wake the
thread. The writer stores NEVER in `due` before it wakes the thread, so no wake-up is lost. The thread holds the lock for one piece of
work at a time and may be preempted meanwhile. The writer must not wait for that, so it posts its next mapping under a second lock.
Pages that have been written are unmapped, because they would count as this process's memory.

Where pages cannot be populated (other systems, and Linux before 5.14) there is no thread.
"""

from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport calloc, free

from nokv._ext.base.arena cimport ArenaPool, Pool, pool_fill, pool_release, pool_retain
from nokv._ext.threads.clock cimport nokv_monotonic_ns
from nokv._ext.threads.scheduling cimport nokv_pass

cdef extern from "pages.h":
    int nokv_can_populate(void* page) noexcept nogil
    void nokv_populate(void* p, size_t size) noexcept nogil
    void nokv_unmap_pages(void* p, size_t size) noexcept nogil

cdef extern from "ahead.h":
    uint64_t nokv_get(const uint64_t* place) noexcept nogil
    int nokv_get_int "nokv_get"(const int* place) noexcept nogil
    void nokv_set(uint64_t* place, uint64_t value) noexcept nogil
    void nokv_add(uint64_t* place, uint64_t value) noexcept nogil
    int nokv_ahead_lives(const Ahead* a) noexcept nogil
    int nokv_ahead_start(Ahead* a, void* (*run)(void*) noexcept nogil) noexcept nogil
    void nokv_ahead_wait(Ahead* a) noexcept nogil
    void nokv_ahead_enter(Ahead* a) noexcept nogil
    bint nokv_ahead_try(Ahead* a) noexcept nogil
    void nokv_ahead_reenter(Ahead* a) noexcept nogil
    void nokv_ahead_leave(Ahead* a) noexcept nogil
    void nokv_ahead_post(Ahead* a, AheadMap map) noexcept nogil
    void nokv_ahead_take(Ahead* a) noexcept nogil
    uint64_t nokv_ahead_written(Ahead* a) noexcept nogil
    void nokv_ahead_drop(Ahead* a, const uint8_t* base) noexcept nogil
    void nokv_ahead_end(Ahead* a) noexcept nogil

cdef enum:
    READY_MIN = 262144              # bytes prefaulted ahead of the writer, which wakes the thread when half are left
    READY_MAX = 2097152             # the amount grows up to this while the log is not synced
    SMALL = 1048576                 # a segment of this size was zeroed when it was created, so it needs no prefaulting
    # A multiple of every page size; populated in one piece, for which others may have to wait.
    BLOCK = 65536
    UNMAP = 262144                  # unmapped in one piece

cdef uint64_t NEVER = <uint64_t>-1


cdef bint _one_piece(Ahead* a, uint64_t amount, bint unmap) noexcept nogil:
    """Populate or, with `unmap`, unmap one piece. Return False if there was nothing to do. The caller holds the lock."""
    cdef AheadMap* map = &a.map
    cdef uint64_t passed, start, stop, size
    nokv_ahead_take(a)
    if map.base == NULL:
        return False
    passed = nokv_get(map.end) & ~<uint64_t>(BLOCK - 1)
    start = max(map.ready, passed)
    stop = min(passed + amount, map.capacity)

    # Populating comes first, because the writer may be about to need those pages.
    if start < stop:
        size = min(stop - start, <uint64_t>BLOCK)
        nokv_populate(map.base + start, size)
        map.ready = start + size
        return True
    if a.left_behind < passed and not unmap:
        return False
    if a.left_behind < passed:
        size = min(passed - a.left_behind, <uint64_t>UNMAP)
        nokv_unmap_pages(map.base + a.left_behind, size)
        a.left_behind += size
        return True
    # All is done. Ask to be woken when the writer has used half of the prefaulted pages.
    nokv_set(map.due, NEVER if map.ready >= map.capacity else map.ready - amount // 2)
    return False


cdef void* _run(void* argument) noexcept nogil:
    """The thread's main loop. After each wake-up it chooses an amount, prefaults that much of the log, and fills the pool."""
    cdef Ahead* a = <Ahead*>argument
    cdef uint64_t amount = READY_MIN, written_at_sync = 0, syncs_seen = 0, syncs, written
    cdef bint more
    while True:
        nokv_ahead_wait(a)
        if nokv_get_int(&a.stop):
            return NULL
        nokv_ahead_reenter(a)
        nokv_ahead_take(a)
        written = nokv_ahead_written(a)
        nokv_ahead_leave(a)
        # A sync may also write prefaulted pages that are still empty, so a slower writer gets fewer of them.
        syncs = nokv_get(&a.syncs)
        if syncs != syncs_seen:
            amount = min(max((written - written_at_sync) // 4, <uint64_t>READY_MIN), <uint64_t>READY_MAX) & ~<uint64_t>(BLOCK - 1)
            syncs_seen, written_at_sync = syncs, written
        else:
            amount = min(amount * 2, <uint64_t>READY_MAX)
        more = True
        while more and not nokv_get_int(&a.stop):
            nokv_ahead_reenter(a)
            more = _one_piece(a, amount, True)
            nokv_ahead_leave(a)
            nokv_pass()
        pool_fill(<Pool*>a.pool)


cdef void ahead_detach(Ahead* a, uint8_t* base) noexcept nogil:
    """Wait until the thread no longer touches the mapping at `base`. That can take one piece of work, so release the GIL first."""
    if nokv_ahead_lives(a):
        nokv_ahead_drop(a, base)


cdef class Prefaulter:
    """The prefault thread of one writer. Close it before the pool."""

    def __cinit__(self, ArenaPool pool not None):
        self.a = <Ahead*>calloc(1, sizeof(Ahead))
        if self.a == NULL:
            raise MemoryError()
        self.a.pool = pool_retain(pool.pool)

    def __dealloc__(self):
        if self.a != NULL:
            self.close()
            pool_release(<Pool*>self.a.pool)
            free(self.a)

    cdef Ahead* attach(self, uint8_t* base, uint64_t capacity, uint64_t ready, const uint64_t* end, uint64_t* due) noexcept:
        """Start prefaulting a mapping whose pages are present up to `ready`. Return NULL if that is not possible or not needed."""
        cdef Ahead* a = self.a
        cdef AheadMap map
        if capacity <= SMALL or nokv_get_int(&a.stop) or not nokv_can_populate(base):
            return NULL
        if not nokv_ahead_lives(a) and (a.pid != 0 or not nokv_ahead_start(a, _run)):
            return NULL             # no thread could be started, or this is the child of a fork
        map.base, map.capacity, map.ready, map.end, map.due = base, capacity, ready, end, due
        due[0] = NEVER
        nokv_ahead_post(a, map)
        ahead_wake(a)
        return a

    def work(self, double seconds):
        """Do the thread's work on a writer that has to pause, for up to `seconds` and without the GIL. Return the seconds spent."""
        cdef Ahead* a = self.a
        cdef uint64_t began, now, limit = <uint64_t>(seconds * 1e9)
        cdef bint more = True
        if not nokv_ahead_lives(a):
            return 0.0
        with nogil:
            began = now = nokv_monotonic_ns()
            # Never waits for the lock: the thread that holds it may be waiting for its turn on the processor.
            while more and now - began < limit and nokv_ahead_try(a):
                # Do not unmap, because the kernel would wait for the other processors.
                more = _one_piece(a, READY_MAX, False)
                nokv_ahead_leave(a)
                now = nokv_monotonic_ns()
        return <double>(now - began) / 1e9

    def synced(self):
        """Note that the log has been synced."""
        nokv_add(&self.a.syncs, 1)

    def close(self):
        """End the thread. What is attached stays as it is."""
        if nokv_ahead_lives(self.a):
            nokv_ahead_end(self.a)
        self.a.stop = 1

    @property
    def running(self):
        return bool(nokv_ahead_lives(self.a))

    @property
    def ahead(self):
        """The number of prefaulted bytes after the writer's position."""
        cdef Ahead* a = self.a
        cdef uint64_t found = 0
        if nokv_ahead_lives(a):
            nokv_ahead_enter(a)
            nokv_ahead_take(a)
            if a.map.base != NULL:
                found = max(a.map.ready, nokv_get(a.map.end)) - nokv_get(a.map.end)
            nokv_ahead_leave(a)
        return found
