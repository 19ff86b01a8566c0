"""Temporary changes to process-wide state: the garbage collector and signal handlers.

Each change is one call into C, so neither a signal handler nor another thread can interrupt it.
"""

cimport cython

import os
import threading

try:
    import _signal as signal_module     # CPython's private module, which lacks the slow conversions to enums
except ImportError:
    import signal as signal_module

cdef extern from "Python.h":
    int PyGC_Disable()
    int PyGC_Enable()

cdef extern from "<signal.h>" nogil:
    ctypedef struct sigset_t:
        pass
    ctypedef struct action_t "struct sigaction":
        pass
    int SIG_BLOCK, SIG_SETMASK
    int sigaction(int number, const action_t* new, action_t* old)
    int sigemptyset(sigset_t* signals)
    int sigaddset(sigset_t* signals, int number)
    int pthread_sigmask(int how, const sigset_t* new, sigset_t* old)

cdef int pauses = 0                 # sections that are running, in all threads
cdef bint was_enabled = False       # whether the collector was enabled when the first section began


cdef inline void pause() noexcept:
    global pauses, was_enabled
    if pauses == 0:
        was_enabled = PyGC_Disable()
    pauses += 1


cdef inline void resume() noexcept:
    global pauses
    if pauses == 0:                 # the section began before a fork
        return
    pauses -= 1
    if pauses == 0 and was_enabled:
        PyGC_Enable()


def _after_fork_in_child():
    global pauses
    if pauses:
        pauses = 1
        resume()


os.register_at_fork(after_in_child=_after_fork_in_child)


@cython.final
cdef class CollectorPause:
    """A context manager that suspends automatic garbage collection in all threads. Keep its block short.

    A collection runs finalizers on whichever thread happens to allocate. This keeps them out of code that could not serve their
    writes."""

    def __enter__(self):
        pause()

    def __exit__(self, kind, error, trace):
        resume()


collector_paused = CollectorPause()


@cython.final
cdef class QuietLock:
    """A reentrant lock for `with`. The garbage collector is paused while a thread holds it or waits for it."""

    cdef object lock

    def __cinit__(self):
        self.lock = threading.RLock()

    def __enter__(self):
        pause()
        try:
            self.lock.acquire()
        except BaseException:
            resume()
            raise

    def __exit__(self, kind, error, trace):
        try:
            self.lock.release()
        finally:
            resume()

    def _is_owned(self):
        return self.lock._is_owned()


def swap_handler(int number, handler):
    """Replace the Python handler of a signal, and leave the system's handler and its flags as they are.

    `signal.signal` alone would remove a handler that C code has installed, and undo `signal.siginterrupt`. Main thread only."""
    cdef action_t installed
    cdef sigset_t blocked, before
    sigemptyset(&blocked)
    sigaddset(&blocked, number)
    pthread_sigmask(SIG_BLOCK, &blocked, &before)
    try:
        sigaction(number, NULL, &installed)
        signal_module.signal(number, handler)
        sigaction(number, &installed, NULL)
    finally:
        pthread_sigmask(SIG_SETMASK, &before, NULL)
