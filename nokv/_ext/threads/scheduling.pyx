"""Hints to the operating system's scheduler that `threading` does not offer."""

cdef extern from *:
    """
    #include "sandbox.h"
    #if defined(__linux__)
    #include <sched.h>
    #include <sys/resource.h>
    #include <sys/syscall.h>
    #include <unistd.h>
    #endif

    /* Ask for a slice of 0.5 ms, which is below the default. Kernels before 6.12 accept and ignore it. */
    static int nokv_wake_promptly(void) {
    #if defined(__linux__) && defined(SYS_sched_setattr)
        struct {
            uint32_t size, policy;
            uint64_t flags;
            int32_t nice;
            uint32_t priority;
            uint64_t runtime, deadline, period;
        } attributes = {sizeof attributes, SCHED_OTHER, 0, 0, 0, 500 * 1000, 0, 0};
        if (!nokv_unfiltered() || sched_getscheduler(0) != SCHED_OTHER) return 0;
        attributes.nice = getpriority(PRIO_PROCESS, 0);
        return syscall(SYS_sched_setattr, 0, &attributes, 0) == 0;
    #else
        return 0;
    #endif
    }
    """
    int nokv_wake_promptly() noexcept nogil
    bint nokv_unfiltered() noexcept nogil


def is_unfiltered():
    """Return False if a system call filter might kill this process for a call that services usually may not make."""
    return nokv_unfiltered()


def wake_promptly():
    """Let the calling thread preempt others when it wakes up, without increasing its share of the processor.

    A write wakes a store's event loop four or five times, and on a busy machine each could wait for the end of another thread's
    time slice. Return False in a sandbox, if the system refuses, or if the thread has a policy other than the default."""
    return bool(nokv_wake_promptly())


def let_pass():
    """Yield the processor to a waiting thread. Background work calls this every 0.1 ms.

    Apart from a credit of 20 ms, a thread yields no more time than it has worked."""
    with nogil:
        nokv_pass()
