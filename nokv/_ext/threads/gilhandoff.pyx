"""Hands the GIL from a busy writer to the engine's background tasks.

CPython takes the GIL from a thread that does not release it only after sys.getswitchinterval(), 5 ms. A flush, or the creation of a
log segment, needs the GIL a dozen times for 0.1 ms each. It would wait longer than it works, free its memory late, and force
writers to pause. Background tasks therefore announce when they need the GIL, and a writer that sees this between two writes yields
it.

This module counts the tasks that need the GIL. A task needs it from `begin` to `end`, including short system calls, but not between
`gil_away` and `gil_back`, which enclose long work without the GIL. Those two functions do nothing outside a task. CPython still
decides which thread gets the GIL. If a writer yields and the task does not finish in time, for example because it waits for a lock,
the writer continues, and writers do not yield again for a while. The same holds if a busy reader takes the GIL instead of the task.

No task runs in the child of a fork.
"""

from nokv._ext.threads.clock cimport nokv_monotonic_ns
from nokv._ext.threads.scheduling cimport nokv_pass

cdef extern from "gilhandoff.h":
    ctypedef struct nokv_handoff:
        int needed
        int giving_way
    int nokv_in_task
    int nokv_handoff_load(const nokv_handoff* t) noexcept nogil
    void nokv_handoff_add(nokv_handoff* t, int n) noexcept nogil
    void nokv_handoff_wait(nokv_handoff* t, long long now, long long limit, long long cooldown) noexcept nogil
    void nokv_handoff_cool_until(nokv_handoff* t, long long when) noexcept nogil
    bint nokv_handoff_begin(nokv_handoff* t, long long now) noexcept nogil
    void nokv_handoff_end(nokv_handoff* t) noexcept nogil
    int pthread_atfork(void (*prepare)() noexcept nogil, void (*parent)() noexcept nogil, void (*child)() noexcept nogil) nogil

cdef enum:
    GIVE_NS = 200_000               # the longest time that a writer yields
    COOLDOWN_NS = 5_000_000         # the pause after yielding did not help; CPython's switch interval
    BUSY_NS = 50_000                # the cooldown after a writer has stalled

cdef nokv_handoff handoff
gil_needed = &handoff.needed


cdef void _in_child() noexcept nogil:
    global nokv_in_task
    handoff.needed = 0
    handoff.giving_way = 0
    nokv_in_task = 0


pthread_atfork(NULL, NULL, _in_child)


cdef void gil_away() noexcept nogil:
    if nokv_in_task:
        nokv_handoff_add(&handoff, -1)
        nokv_pass()                 # the writer that yielded may need this processor


cdef void gil_back() noexcept nogil:
    if nokv_in_task:
        nokv_handoff_add(&handoff, 1)


cdef void gil_give_way() noexcept:
    cdef long long now
    if nokv_in_task:
        return
    now = nokv_monotonic_ns()
    if not nokv_handoff_begin(&handoff, now):
        return
    with nogil:
        nokv_handoff_wait(&handoff, now, GIVE_NS, COOLDOWN_NS)
        nokv_handoff_end(&handoff)
    cdef long long returned = nokv_monotonic_ns()
    if returned - now >= COOLDOWN_NS:   # Another thread has had a whole switch interval, so the writer gets one too.
        nokv_handoff_cool_until(&handoff, returned + COOLDOWN_NS)


def expect():
    """Count a task whose thread is about to wake up, because it needs the GIL already."""
    nokv_handoff_add(&handoff, 1)


def begin(bint expected=False):
    """Begin a background task on this thread. Pass `expected` if `expect` has been called for it."""
    global nokv_in_task
    nokv_in_task = 1
    if not expected:
        nokv_handoff_add(&handoff, 1)


def end():
    """End this thread's background task."""
    global nokv_in_task
    if nokv_in_task:
        nokv_in_task = 0
        nokv_handoff_add(&handoff, -1)


def hold_on():
    """Stop writers from yielding the GIL for the next 50 us. Call this after a writer has stalled."""
    nokv_handoff_cool_until(&handoff, nokv_monotonic_ns() + BUSY_NS)


def needed():
    """Return the number of background tasks that need the GIL now."""
    return nokv_handoff_load(&handoff)
