"""Group commit: one thread, the leader, syncs the log while the others wait for it without the GIL.

This module only elects the leader and blocks the others. nokv/engine/wal/log.py does the sync, decides what it covers, and handles
its failure.

    enter   the caller's records are covered    -> return
            no sync is running                  -> become the leader: sync, then call leave
            a sync is running                   -> wait for it, then check again
    leave   publish what the sync covered, and wake all waiting threads

Threads that commit in a loop return soon after the sync that released them, but not all at once. The first would sync alone while
the others append, and only every other sync would serve all of them. The first thread therefore waits until as many threads have
arrived as last time, for at most the duration of a sync. The last thread to arrive does the sync, because it is already running. If
waiting gathers too few threads, we wait less often.

Any thread may call the methods. The mutex is held briefly and never while waiting for the GIL, so it may be acquired with the GIL
held.
"""

from libc.stdint cimport int64_t

from nokv._ext.threads.clock cimport nokv_monotonic_ns
from nokv._ext.threads.gilhandoff cimport gil_away, gil_back
from nokv._ext.threads.mutex cimport pthread_mutex_init, pthread_mutex_lock, pthread_mutex_t, pthread_mutex_unlock

from nokv.errors import UsageError

cdef extern from *:
    """
    #include <pthread.h>
    #include <time.h>
    #include "clock.h"
    #include "platform.h"

    static int nokv_cond_new(pthread_cond_t* condition) {
    #if NOKV_DARWIN
        return pthread_cond_init(condition, NULL);
    #else
        pthread_condattr_t kind;
        int failed = pthread_condattr_init(&kind);
        if (failed) return failed;
        failed = pthread_condattr_setclock(&kind, CLOCK_MONOTONIC);
        if (!failed) failed = pthread_cond_init(condition, &kind);
        pthread_condattr_destroy(&kind);
        return failed;
    #endif
    }

    /* Wait until `when` at the latest. This may return early. */
    static void nokv_cond_wait_until(pthread_cond_t* condition, pthread_mutex_t* mutex, long long when) {
        struct timespec t = {0, 0};
        long long left = when - nokv_monotonic_ns();
        if (left <= 0) return;
    #if !NOKV_DARWIN
        clock_gettime(CLOCK_MONOTONIC, &t);         /* POSIX takes a deadline on the clock of the condition */
    #endif
        t.tv_sec += (time_t)((t.tv_nsec + left) / 1000000000);
        t.tv_nsec = (long)((t.tv_nsec + left) % 1000000000);
    #if NOKV_DARWIN
        pthread_cond_timedwait_relative_np(condition, mutex, &t);
    #else
        pthread_cond_timedwait(condition, mutex, &t);
    #endif
    }
    """
    ctypedef struct pthread_cond_t:
        pass
    int nokv_cond_new(pthread_cond_t* condition) noexcept nogil
    void nokv_cond_wait_until(pthread_cond_t* condition, pthread_mutex_t* mutex, long long when) noexcept nogil

cdef extern from "<pthread.h>" nogil:
    int pthread_cond_wait(pthread_cond_t* condition, pthread_mutex_t* mutex)
    int pthread_cond_broadcast(pthread_cond_t* condition)

cdef extern from "Python.h" nogil:
    unsigned long PyThread_get_thread_ident()

cdef enum:
    GATHER_NS_MAX = 1_000_000
    MISSES_MAX = 6                        # after failed attempts to gather, up to 2**MISSES_MAX syncs go ahead without one
    GATHER_AS_LONG_AS_SYNC = -1           # for `gather_ns`: wait as long as the last sync took, up to GATHER_NS_MAX

cdef enum Role:                           # what a thread that enters has to do
    LEADER                                # it must sync and then leave
    COVERED                               # nothing, because its records are synced
    REENTERED                             # it must raise, because it has interrupted its own sync


cdef object _reentry_error():
    return UsageError(
        "a sync, or a close, inside a sync of the same log",
        hint="do not write or close in a signal handler or finalizer; leave that to the interrupted code",
    )


cdef class GroupCommit:
    cdef pthread_mutex_t mutex
    cdef pthread_cond_t ended           # signalled when a sync has ended
    cdef readonly int64_t covered       # the position that completed syncs have covered
    cdef bint sync_forced               # a sync is needed regardless of `covered`
    cdef bint syncing
    cdef unsigned long owner            # the leader, while `syncing`
    cdef int64_t round                  # how many syncs have ended
    cdef readonly int64_t waiting       # threads other than the leader that wait for this sync
    cdef int64_t expected               # the expected size of the next group
    cdef bint gathering                 # the leader is waiting for the group
    cdef int misses                     # consecutive attempts to gather that timed out
    cdef int64_t gathers_to_skip        # syncs until the next attempt to gather
    cdef readonly int64_t gathers       # how often a leader has waited for a group
    cdef long long began_ns
    cdef long long took_ns              # the duration of the last sync
    cdef long long gather_ns            # how long to wait for the group, or GATHER_AS_LONG_AS_SYNC

    # The mutex and the condition are never destroyed. They own no resources, and in the child of a fork they may appear to have
    # waiters forever.
    def __cinit__(self, int64_t covered, gather_ns=None):
        """`gather_ns` is how long the first thread waits for others. The default is the duration of a sync, up to 1 ms."""
        self.covered = covered
        self.gather_ns = GATHER_AS_LONG_AS_SYNC if gather_ns is None else gather_ns
        self.expected = 1
        if pthread_mutex_init(&self.mutex, NULL) or nokv_cond_new(&self.ended):
            raise MemoryError()

    def enter(self, int64_t target, bint gather=True):
        """Wait until `target` is synced and nothing is `unfinished`, and return False; or become the leader and return True.

        The leader must sync and call `leave`. With `gather`, it first waits for the expected threads, and its sync must cover their
        records too."""
        cdef unsigned long me = PyThread_get_thread_ident()
        cdef Role role
        with nogil:
            gil_away()
            pthread_mutex_lock(&self.mutex)
            role = self.wait_for_role(me, target, gather)
            pthread_mutex_unlock(&self.mutex)
            gil_back()
        if role == REENTERED:
            raise _reentry_error()
        return role == LEADER

    def check(self):
        """Raise UsageError if this thread is the leader. The caller then interrupted its own sync, and must neither enter nor
        leave."""
        cdef unsigned long me = PyThread_get_thread_ident()
        cdef bint mine
        pthread_mutex_lock(&self.mutex)     # no owner of the mutex waits for the GIL
        mine = self.syncing and self.owner == me
        pthread_mutex_unlock(&self.mutex)
        if mine:
            raise _reentry_error()

    cdef Role wait_for_role(self, unsigned long me, int64_t target, bint gather) noexcept nogil:
        """Wait until `target` is covered or the thread `me` becomes the leader. The caller holds the mutex."""
        cdef int64_t seen
        cdef bint leads
        while self.covered < target or self.sync_forced:
            seen = self.round
            if not self.syncing:                # The caller leads, unless another thread takes over while it gathers.
                self.syncing = True
                self.owner = me
                if gather and self.waiting + 1 < self.expected:
                    leads = self.wait_for_group(me)
                else:
                    leads = True
                if leads:
                    self.began_ns = nokv_monotonic_ns()
                    return LEADER
            elif self.owner == me:
                return REENTERED
            elif self.gathering and gather and self.waiting + 2 >= self.expected:
                # The waiting threads, the leader and the caller complete the group.
                self.gathering = False
                self.misses = 0
                self.owner = me                 # the previous leader now waits for this sync
                self.waiting += 1
                self.began_ns = nokv_monotonic_ns()
                return LEADER
            else:
                self.waiting += 1
            while self.round == seen:
                pthread_cond_wait(&self.ended, &self.mutex)
        return COVERED

    cdef bint wait_for_group(self, unsigned long me) noexcept nogil:
        """Wait for the expected threads. Return False if the last of them has taken over as the leader."""
        cdef int64_t seen = self.round
        cdef long long until
        if self.gathers_to_skip:
            self.gathers_to_skip -= 1
            return True
        until = nokv_monotonic_ns() + (min(self.took_ns, <long long>GATHER_NS_MAX) if self.gather_ns < 0 else self.gather_ns)
        self.gathering = True
        self.gathers += 1
        while self.round == seen and self.owner == me and nokv_monotonic_ns() < until:
            nokv_cond_wait_until(&self.ended, &self.mutex, until)
        if self.round != seen or self.owner != me:
            return False
        # The group has not come in time. Back off exponentially.
        self.gathering = False
        self.misses = min(self.misses + 1, <int>MISSES_MAX)
        self.gathers_to_skip = <int64_t>1 << self.misses
        return True

    def leave(self, int64_t covered):
        """End the leader's sync. `covered` is the position that is now on disk, or negative if the sync failed.

        This does nothing if the caller is not the leader."""
        cdef unsigned long me = PyThread_get_thread_ident()
        pthread_mutex_lock(&self.mutex)         # keep the GIL, or we would queue for it behind the threads that wake up
        if self.syncing and self.owner == me:
            self.expected = 1
            if covered >= 0:
                self.covered = covered
                self.took_ns = nokv_monotonic_ns() - self.began_ns
                self.expected = self.waiting + 1
            self.waiting = 0
            self.round += 1
            self.syncing = False
            pthread_cond_broadcast(&self.ended)
        pthread_mutex_unlock(&self.mutex)

    def settle(self):
        """Wait until no sync is running. This must not be called inside a sync."""
        self.check()
        with nogil:
            pthread_mutex_lock(&self.mutex)
            while self.syncing:
                pthread_cond_wait(&self.ended, &self.mutex)
            pthread_mutex_unlock(&self.mutex)

    @property
    def unfinished(self):
        """Whether a sync is needed regardless of the covered position."""
        return self.sync_forced

    @unfinished.setter
    def unfinished(self, bint value):
        pthread_mutex_lock(&self.mutex)     # no owner of the mutex waits for the GIL
        self.sync_forced = value
        pthread_mutex_unlock(&self.mutex)
