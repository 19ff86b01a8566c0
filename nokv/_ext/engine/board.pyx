"""The board: one page of memory that all processes of a shared directory map. Layout: docs/formats/shared.md.

Owns: the lock of the log's end, the question whether the owner of that lock still lives, and the pauses of writers. Does not own:
what is appended (sharing.pyx), who holds the directory and sets the pace (nokv/engine/shared).

Each Board has a seat: a number that is never given twice, and a lock of the kernel on the byte of that number in the board's file.
The lock word names a seat. The kernel frees the byte when the process dies, and only then may another process take the lock over.
A pthread mutex would not do: it belongs to a thread, and not every system has robust ones.

Threads: any. The GIL is never given up between a wait and the taking of the lock.
"""

from cpython.exc cimport PyErr_CheckSignals, PyErr_SetFromErrno
from cpython.pythread cimport PyThread_get_thread_ident
from libc.errno cimport errno
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.string cimport memset
from posix.fcntl cimport O_CLOEXEC
from posix.unistd cimport close, getpid

from nokv._ext.engine.batch cimport BATCH_HEADER_SIZE
from nokv._ext.engine.codec cimport get_fixed32, get_fixed64
from nokv._ext.engine.wal cimport RECORD_BATCH, SegmentReader, SegmentWriter
from nokv._ext.threads.clock cimport nokv_monotonic_ns

import os
import time

from nokv.errors import Busy, Closed, Corruption, UsageError

cdef extern from *:
    """
    #include <errno.h>
    #include <fcntl.h>
    #include <pthread.h>
    #if !defined(F_OFD_SETLK) && defined(__APPLE__)
    #define F_OFD_SETLK 90
    #define F_OFD_GETLK 92
    #elif !defined(F_OFD_SETLK)
    #define F_OFD_SETLK -1      /* EINVAL: this system shares no directory */
    #define F_OFD_GETLK -1
    #endif
    /* Both: 1 yes, 0 no, -1 see errno. A length of 0 reaches to the end. */
    static int nokv_take_byte(int fd, uint64_t at) {
        struct flock range = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = (off_t)at, .l_len = 1};
        return fcntl(fd, F_OFD_SETLK, &range) == 0 ? 1 : errno == EAGAIN || errno == EACCES ? 0 : -1;
    }
    static int nokv_bytes_are_taken(int fd, uint64_t at, uint64_t length) {
        struct flock range = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = (off_t)at, .l_len = (off_t)length};
        return fcntl(fd, F_OFD_GETLK, &range) ? -1 : range.l_type != F_UNLCK;
    }
    static inline int nokv_swap(uint64_t* p, uint64_t expected, uint64_t value) {
        return __atomic_compare_exchange_n(p, &expected, value, 0, __ATOMIC_ACQ_REL, __ATOMIC_RELAXED);
    }
    static inline uint64_t nokv_count(uint64_t* p) { return __atomic_add_fetch(p, 1, __ATOMIC_ACQ_REL); }
    static inline void nokv_relax(void) {
    #if defined(__x86_64__)
        __builtin_ia32_pause();
    #elif defined(__aarch64__)
        __asm__ volatile("isb");
    #endif
    }
    """
    int nokv_take_byte(int fd, uint64_t at) noexcept nogil
    int nokv_bytes_are_taken(int fd, uint64_t at, uint64_t length) noexcept nogil
    bint nokv_swap(uint64_t* p, uint64_t expected, uint64_t value) noexcept nogil
    uint64_t nokv_count(uint64_t* p) noexcept nogil
    void nokv_relax() noexcept nogil
    int openat(int at, const char* name, int flags, int mode) noexcept nogil
    int pthread_atfork(void (*prepare)() noexcept nogil, void (*parent)() noexcept nogil, void (*child)() noexcept nogil) nogil

cdef enum:
    SPINS = 200
    PID_BITS = 22                   # the low bits of a seat are the process id, which only messages use
    HOLDER_BYTE = 0
    SEATS_START = 1 << PID_BITS

cdef double PAUSE_MIN_S = 0.00005
cdef double PAUSE_MAX_S = 0.001
cdef uint64_t PACE_MIN_NS = 2_000_000       # smaller costs are saved up
cdef uint64_t PACE_MAX_NS = 250_000_000     # no write waits longer for its pace

cdef Listed* descriptors = NULL     # all open ones; the GIL guards the list


cdef void close_in_child() noexcept nogil:
    global descriptors
    while descriptors != NULL:
        close(descriptors.fd)
        descriptors.fd = -1
        descriptors = descriptors.following


pthread_atfork(NULL, NULL, close_in_child)


cdef void unlist(Listed* entry) noexcept:
    cdef Listed** link = &descriptors
    if entry.fd < 0:
        return
    while link[0] != entry:
        link = &link[0].following
    link[0] = entry.following
    close(entry.fd)
    entry.fd = -1


cdef int checked(int answer) except -1:
    if answer < 0:
        PyErr_SetFromErrno(OSError)
    return answer


cdef class Descriptor:
    """An open file that carries a lock. Every fork closes it in the child, so that the lock ends with the process that took it."""

    def __cinit__(self):
        self.entry.fd = -1

    def __init__(self, int at, str name not None, int flags):
        global descriptors
        cdef bytes encoded = os.fsencode(name)
        cdef int failure
        unlist(&self.entry)
        self.entry.fd = openat(at, encoded, flags | O_CLOEXEC, 0o644)   # with the GIL: no fork comes before it is listed
        if self.entry.fd < 0:
            failure = errno
            raise OSError(failure, os.strerror(failure), name)
        self.entry.following = descriptors
        descriptors = &self.entry

    def __dealloc__(self):
        unlist(&self.entry)

    def fileno(self):
        """-1 when it is closed."""
        return self.entry.fd

    def close(self):
        unlist(&self.entry)


cdef class Board:
    """A seat at the board that `map` shows and `descriptor` has open. `with` holds the lock, and raises Busy after `patience_s`."""

    def __cinit__(self, uint8_t[::1] map not None, Descriptor descriptor not None, str path not None, double patience_s):
        if <size_t>map.shape[0] < sizeof(Page):
            raise ValueError("the map is shorter than a board")
        self.map = map
        self.page = <Page*>&map[0]
        self.descriptor = descriptor
        self.path = path
        self.patience_s = patience_s
        self.seat = nokv_count(&self.page.seats) << PID_BITS | (<uint64_t>getpid() & (SEATS_START - 1))
        if not checked(nokv_take_byte(descriptor.entry.fd, self.seat)):
            raise Corruption("the board gave the same seat twice", path=path, hint="close the directory in all processes")

    def has_others(self, Board besides=None):
        """Whether a seat is taken that is neither this one nor `besides`."""
        cdef int fd = self.descriptor.entry.fd
        cdef uint64_t seat = self.seat if besides is None else besides.seat
        if seat > SEATS_START and checked(nokv_bytes_are_taken(fd, SEATS_START, seat - SEATS_START)):
            return True
        return checked(nokv_bytes_are_taken(fd, seat + 1, 0)) == 1

    def has_holder(self):
        return checked(nokv_bytes_are_taken(self.descriptor.entry.fd, HOLDER_BYTE, 1)) == 1

    def claim(self):
        """Become the holder, until the descriptor is closed. False if there is one."""
        return checked(nokv_take_byte(self.descriptor.entry.fd, HOLDER_BYTE)) == 1

    cdef int acquire(self) except -1:
        cdef double pause_s = PAUSE_MIN_S, waited_s = 0     # not by the clock: this process may have been stopped itself
        cdef uint64_t owner = 0
        cdef int spin
        while True:
            if self.descriptor.entry.fd < 0:
                raise Closed("the database is closed", hint="open it again with nokv.open")
            for spin in range(SPINS):
                owner = load(&self.page.lock)
                if owner == 0 and nokv_swap(&self.page.lock, 0, self.seat):
                    return 0
                nokv_relax()
            self.check_outside()
            if pause_s >= PAUSE_MAX_S and owner != 0 and owner != self.seat:
                if not checked(nokv_bytes_are_taken(self.descriptor.entry.fd, owner, 1)) and nokv_swap(&self.page.lock, owner, self.seat):
                    return 0
            if waited_s >= self.patience_s:
                raise self.stopped(owner)
            time.sleep(pause_s)
            PyErr_CheckSignals()
            waited_s += pause_s
            pause_s = min(2 * pause_s, PAUSE_MAX_S)

    def stopped(self, uint64_t seat):
        """The error for a seat that keeps the lock."""
        return Busy(f"{self.path}: process {seat & (SEATS_START - 1)} has stopped in the middle of a write",
                    hint="let that process continue, or end it")

    def check_outside(self):
        """UsageError on the thread that holds the lock: it would wait for itself."""
        if self.thread == <unsigned long>PyThread_get_thread_ident():
            raise UsageError(f"{self.path}: a write, flush or close inside another write of this thread",
                             hint="do none of them in a signal handler, a finalizer or the check of write_if")

    cdef void release(self) noexcept:
        if self.descriptor.entry.fd >= 0:       # else this is the child of a fork, or the seat was given up: the lock is not ours
            store(&self.page.lock, 0)

    def __enter__(self):
        self.acquire()
        self.thread = <unsigned long>PyThread_get_thread_ident()

    def __exit__(self, *exc):
        self.thread = 0
        self.release()

    cdef int keep_pace(self, uint64_t size) except -1:
        """Wait for as long as `size` bytes cost, behind what the other members have written. The caller does not hold the lock.

        All members move one moment forward, `due`, so that they share the pace and take turns. Time in which nobody writes counts
        as waiting. Two members may move it at once; then one of them has written for free."""
        cdef uint64_t now, due
        self.owed_ns += <uint64_t>min(size / 1024.0 * load(&self.page.pace), <double>PACE_MAX_NS)
        if self.owed_ns < PACE_MIN_NS:
            return 0
        now = <uint64_t>nokv_monotonic_ns()
        due = min(max(load(&self.page.due) + self.owed_ns, now), now + PACE_MAX_NS)
        store(&self.page.due, due)
        self.owed_ns = 0
        if due > now:
            self.pauses += 1
            self.paused_s += (due - now) / 1e9
            time.sleep((due - now) / 1e9)
        return 0

    cpdef mend(self, SegmentWriter writer):
        """Move `writer` to the end of the log. The caller holds the lock, and `writer` maps the segment that the board names.

        A writer that died has left `pending` behind `end`. Its record counts if it is whole, as it would in a recovery.
        Otherwise its bytes become zeros again, on the disk too: a recovery knows an unwritten sector by its zeros."""
        cdef uint64_t end = self.page.end, pending = self.page.pending
        cdef SegmentReader reader
        cdef const uint8_t* payload = NULL
        cdef uint32_t size = 0
        cdef int kind = 0
        if writer.base == NULL or end % 16 or end < writer.end or end > pending or pending > writer.capacity:
            raise Corruption("the board names an impossible end of the log", path=self.path, found=end,
                             hint="close the directory in all processes, and open it again")
        if pending > end:
            reader = SegmentReader(writer.map, writer.number, end)
            if reader.next(pending, &kind, &payload, &size) and kind == RECORD_BATCH and size >= BATCH_HEADER_SIZE:
                store(&self.page.sequence, get_fixed64(payload) + get_fixed32(payload + 8) - 1)
                store(&self.page.end, pending)
            else:
                memset(writer.base + end, 0, pending - end)
                try:
                    writer.file.sync()
                except OSError:
                    store(&self.page.failed, 1)     # every write raises ReadOnly from now on
                store(&self.page.pending, end)
        writer.end = self.page.end

    def __getitem__(self, size_t word):
        return load(word_at(self.page, word))

    def __setitem__(self, size_t word, uint64_t value):
        store(word_at(self.page, word), value)

    def count(self, size_t word):
        """Add one to a word, without the lock."""
        nokv_count(word_at(self.page, word))


cdef uint64_t* word_at(Page* page, size_t word) except NULL:
    if word >= sizeof(Page) // sizeof(uint64_t):
        raise IndexError(word)
    return <uint64_t*>page + word
