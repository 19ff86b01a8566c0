"""Runs a program when no Python code of this process can run, because a thread is blocked while it holds the GIL."""

cimport cython
from cpython.bytes cimport PyBytes_AsString
from libc.stdint cimport uint64_t

cdef extern from *:
    """
    #include <errno.h>
    #include <poll.h>
    #include <sys/wait.h>
    #include <unistd.h>

    /* fork and posix_spawn need the lock of the address space, which a thread may hold while it waits in a page fault. */
    #pragma GCC diagnostic push
    #pragma GCC diagnostic ignored "-Wdeprecated-declarations"
    static void nokv_run_program(char** arguments) {
        pid_t child = vfork();
        if (child == 0) {
            execv(arguments[0], arguments);
            _exit(127);
        }
        while (child > 0 && waitpid(child, NULL, 0) < 0 && errno == EINTR) {}
    }
    #pragma GCC diagnostic pop
    #define nokv_sleep_ms(ms) poll(NULL, 0, ms)
    #define nokv_load_word(word) __atomic_load_n(word, __ATOMIC_RELAXED)
    #define nokv_store_word(word, value) __atomic_store_n(word, value, __ATOMIC_RELAXED)
    """
    void nokv_run_program(char** arguments) noexcept nogil
    void nokv_sleep_ms(int ms) noexcept nogil
    uint64_t nokv_load_word(uint64_t* word) noexcept nogil
    void nokv_store_word(uint64_t* word, uint64_t value) noexcept nogil

cdef enum:
    ARGUMENTS_MAX = 15
    MISSED_CHECKS = 3


@cython.final
cdef class Watchdog:
    """One thread calls `run`, and another one calls `feed` about once in each interval."""

    cdef uint64_t feeds, ended

    def feed(self):
        nokv_store_word(&self.feeds, self.feeds + 1)

    def end(self):
        """Make `run` return at its next check."""
        nokv_store_word(&self.ended, 1)

    def run(self, tuple command not None, int interval_ms):
        """Check for a call of `feed` in each interval. After three without one, run `command` once and wait for it."""
        cdef char* arguments[ARGUMENTS_MAX + 1]
        cdef uint64_t seen = 0, missed = 0, feeds
        if not 0 < len(command) <= ARGUMENTS_MAX or interval_ms <= 0:
            raise ValueError(f"a command has 1 to {ARGUMENTS_MAX} words, and the interval is positive")
        for at, word in enumerate(command):
            arguments[at] = PyBytes_AsString(word)
        arguments[len(command)] = NULL
        with nogil:
            while not nokv_load_word(&self.ended):
                feeds = nokv_load_word(&self.feeds)
                missed = missed + 1 if feeds == seen else 0
                seen = feeds
                if missed == MISSED_CHECKS:
                    nokv_run_program(arguments)
                nokv_sleep_ms(interval_ms)
