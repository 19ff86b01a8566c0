"""The control page: one page of memory that all processes of a shared directory map.

This module implements the lock on the end of the log, detects the death of the lock's owner, and paces writers. db.pyx appends the
records. nokv/engine/shared chooses the maintainer and sets the pace.

Each ControlPage object has a slot: a number that is never reused, and a kernel lock on the byte with that offset in the page's
file. The lock word contains a slot. The kernel releases the byte when the process dies, and only then may another process take over
the lock. A pthread mutex would not work, because it belongs to a thread and not every system has robust mutexes.

A *member* is a process, other than a helper, that has the directory open. The *maintainer* is the process that runs flushes
and compactions.

An idle process sleeps on the word `events`, which is an event count: `arm` sets its lowest bit, and `wake` adds one if that bit is
set. A write therefore makes a system call only if a process has gone to sleep since the previous write.

Any thread may call the methods. The GIL is never released between the end of a wait and the acquisition of the lock.

docs/internals/formats/shared.md has the layout.
"""

from cpython.exc cimport PyErr_CheckSignals, PyErr_SetFromErrno
from cpython.pythread cimport PyThread_get_thread_ident
from libc.errno cimport errno
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from posix.fcntl cimport O_CLOEXEC
from posix.unistd cimport close, getpid

from nokv._ext.base.batch cimport BATCH_HEADER_SIZE
from nokv._ext.base.budget cimport refuse_inline
from nokv._ext.base.codec cimport get_fixed32, get_fixed64
from nokv._ext.wal.pagewise cimport clear_pagewise
from nokv._ext.wal.segment cimport RECORD_ALIGN, RECORD_BATCH, SegmentReader, SegmentWriter
from nokv._ext.threads.clock cimport nokv_monotonic_ns

import os
import time

from nokv._ext.base.disk import fill_standard_descriptors
from nokv.errors import Busy, Closed, Corruption, UsageError

cdef extern from *:
    """
    #include <errno.h>
    #include <fcntl.h>
    #include <pthread.h>
    #include <sys/file.h>
    #include "platform.h"
    #if !defined(F_OFD_SETLK) && NOKV_DARWIN
    #define F_OFD_SETLK 90
    #define F_OFD_SETLKW 91
    #define F_OFD_GETLK 92
    #elif !defined(F_OFD_SETLK)
    #define F_OFD_SETLK -1      /* causes EINVAL: this system does not support shared directories */
    #define F_OFD_SETLKW -1
    #define F_OFD_GETLK -1
    #endif
    /* Both return 1 for yes, 0 for no, and -1 with errno set. A length of 0 reaches to the end of the file. */
    static int nokv_take_byte(int fd, uint64_t at) {
        struct flock range = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = (off_t)at, .l_len = 1};
        return fcntl(fd, F_OFD_SETLK, &range) == 0 ? 1 : errno == EAGAIN || errno == EACCES ? 0 : -1;
    }
    static int nokv_meets_lock(int fd, short type, uint64_t at, uint64_t length) {
        struct flock range = {.l_type = type, .l_whence = SEEK_SET, .l_start = (off_t)at, .l_len = (off_t)length};
        return fcntl(fd, F_OFD_GETLK, &range) ? -1 : range.l_type != F_UNLCK;
    }
    /* A byte is taken by a write lock only, so the read lock of nokv_outlive_byte never looks like a slot. */
    static int nokv_bytes_are_taken(int fd, uint64_t at, uint64_t length) { return nokv_meets_lock(fd, F_RDLCK, at, length); }
    static int nokv_byte_is_marked(int fd, uint64_t at) { return nokv_meets_lock(fd, F_WRLCK, at, 1); }
    static int nokv_lock_byte(int fd, int command, short type, uint64_t at) {
        struct flock range = {.l_type = type, .l_whence = SEEK_SET, .l_start = (off_t)at, .l_len = 1};
        return fcntl(fd, command, &range);
    }
    static int nokv_share_byte(int fd, uint64_t at) { return nokv_lock_byte(fd, F_OFD_SETLK, F_RDLCK, at); }
    /* Blocks until a taken byte in the range is free, and returns 1. Returns 0 if none was taken, or -1 with errno set. */
    static int nokv_outlive_byte(int fd, uint64_t at, uint64_t length) {
        struct flock range = {.l_type = F_RDLCK, .l_whence = SEEK_SET, .l_start = (off_t)at, .l_len = (off_t)length};
        if (fcntl(fd, F_OFD_GETLK, &range)) return -1;
        if (range.l_type == F_UNLCK) return 0;
        if (nokv_lock_byte(fd, F_OFD_SETLKW, F_RDLCK, (uint64_t)range.l_start)) return errno == EINTR ? 1 : -1;
        return nokv_lock_byte(fd, F_OFD_SETLK, F_UNLCK, (uint64_t)range.l_start) ? -1 : 1;
    }
    /* A close releases no lock while a child that has not reached its exec has a copy of the descriptor. */
    static void nokv_unlock_all(int fd) {
        struct flock range = {.l_type = F_UNLCK, .l_whence = SEEK_SET};
        fcntl(fd, F_OFD_SETLK, &range);
        flock(fd, LOCK_UN);
    }
    static inline uint32_t nokv_arm(void* p) { return __atomic_or_fetch((uint32_t*)p, 1, __ATOMIC_SEQ_CST); }
    static inline int nokv_disarm(void* p) {
        __atomic_thread_fence(__ATOMIC_SEQ_CST);    /* the sleeper sees our stores, or we see its bit */
        uint32_t seen = __atomic_load_n((uint32_t*)p, __ATOMIC_RELAXED);
        return seen & 1 && __atomic_compare_exchange_n((uint32_t*)p, &seen, seen + 1, 0, __ATOMIC_SEQ_CST, __ATOMIC_RELAXED);
    }
    #if NOKV_LINUX
    #include <sys/syscall.h>
    enum { NOKV_FUTEX_WAIT = 0, NOKV_FUTEX_WAKE = 1 };      /* a musl system may lack the headers of the kernel */
    static void nokv_wake_all(void* p) { syscall(SYS_futex, p, NOKV_FUTEX_WAKE, INT_MAX, NULL, NULL, 0); }
    static void nokv_sleep_on(void* p, uint32_t ticket, double seconds) {
        struct timespec limit = {(time_t)seconds, (long)((seconds - (time_t)seconds) * 1e9)};
        syscall(SYS_futex, p, NOKV_FUTEX_WAIT, ticket, seconds < 0 ? NULL : &limit, NULL, 0);
    }
    enum { NOKV_FUTEX_WAIT_BITSET = 9, NOKV_FUTEX_WAKE_BITSET = 10 };
    static void nokv_wake_some(void* p, uint32_t bits) { syscall(SYS_futex, p, NOKV_FUTEX_WAKE_BITSET, INT_MAX, NULL, NULL, bits); }
    static void nokv_sleep_for_some(void* p, uint32_t ticket, uint32_t bits, double until_s) {
        struct timespec limit = {(time_t)until_s, (long)((until_s - (time_t)until_s) * 1e9)};
        syscall(SYS_futex, p, NOKV_FUTEX_WAIT_BITSET, ticket, &limit, NULL, bits);
    }
    #else
    static void nokv_wake_some(void* p, uint32_t bits) {}
    static void nokv_sleep_for_some(void* p, uint32_t ticket, uint32_t bits, double until_s) { usleep(2000); }
    static void nokv_wake_all(void* p) {}
    static void nokv_sleep_on(void* p, uint32_t ticket, double seconds) { usleep(20000); }
    #endif
    static inline int nokv_swap(uint64_t* p, uint64_t expected, uint64_t value) {
        return __atomic_compare_exchange_n(p, &expected, value, 0, __ATOMIC_ACQ_REL, __ATOMIC_RELAXED);
    }
    static inline uint64_t nokv_count(uint64_t* p) { return __atomic_add_fetch(p, 1, __ATOMIC_ACQ_REL); }
    static inline uint32_t nokv_add32(void* p, uint32_t n) { return __atomic_add_fetch((uint32_t*)p, n, __ATOMIC_SEQ_CST); }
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
    int nokv_byte_is_marked(int fd, uint64_t at) noexcept nogil
    int nokv_share_byte(int fd, uint64_t at) noexcept nogil
    void nokv_unlock_all(int fd) noexcept nogil
    int nokv_outlive_byte(int fd, uint64_t at, uint64_t length) noexcept nogil
    uint32_t nokv_arm(void* p) noexcept nogil
    bint nokv_disarm(void* p) noexcept nogil
    void nokv_wake_all(void* p) noexcept nogil
    void nokv_sleep_on(void* p, uint32_t ticket, double seconds) noexcept nogil
    void nokv_wake_some(void* p, uint32_t bits) noexcept nogil
    void nokv_sleep_for_some(void* p, uint32_t ticket, uint32_t bits, double until_s) noexcept nogil
    uint32_t nokv_add32(void* p, uint32_t n) noexcept nogil
    bint nokv_swap(uint64_t* p, uint64_t expected, uint64_t value) noexcept nogil
    uint64_t nokv_count(uint64_t* p) noexcept nogil
    void nokv_relax() noexcept nogil
    int openat(int at, const char* name, int flags, int mode) noexcept nogil
    int pthread_atfork(void (*prepare)() noexcept nogil, void (*parent)() noexcept nogil, void (*child)() noexcept nogil) nogil

cdef enum:
    SPINS = 200                     # attempts to get the lock before each sleep; an append holds it only briefly
    PID_BITS = 22                   # the low bits of a slot are the process id, which only messages use
    PID_MASK = (1 << PID_BITS) - 1
    TO_THE_END = 0                  # as the length of a range of bytes: up to the end of the file
    MAINTAINER_BYTE = 0             # the process that has locked this byte is the maintainer
    CLAIM_EVENTS_AT = 504           # the offset of the counter on which processes sleep that wait for claims
    SLOTS_START = 1 << PID_BITS     # no slot is below this, which leaves the first bytes for other locks

cdef uint64_t HELPER_SLOTS = <uint64_t>1 << 62  # this bit is set in the slot of a helper process
# These bits are set in all other slots. Release 0.10.0 sets only the higher one.
cdef uint64_t MEMBER_SLOTS = <uint64_t>3 << 60
cdef double PAUSE_MIN_S = 0.00005           # the first sleep of a wait for the lock; it doubles up to PAUSE_MAX_S
cdef double PAUSE_MAX_S = 0.001
cdef uint64_t PACE_MIN_NS = 2_000_000       # shorter delays are accumulated
cdef uint64_t PACE_MAX_NS = 250_000_000     # the longest delay of a single write

cdef Listed* descriptors = NULL     # all open descriptors; the GIL guards the list


cdef void close_in_child() noexcept nogil:
    """Close all descriptors in the child of a fork, without unlocking them, because the parent shares their locks."""
    global descriptors
    while descriptors != NULL:
        close(descriptors.fd)
        descriptors.fd = -1
        descriptors = descriptors.following


pthread_atfork(NULL, NULL, close_in_child)


cdef void close_listed(Listed* entry) noexcept:
    """Unlock and close a descriptor, and remove it from the list. This does nothing if it is closed."""
    cdef Listed** link = &descriptors
    if entry.fd < 0:
        return
    while link[0] != entry:
        link = &link[0].following
    link[0] = entry.following
    nokv_unlock_all(entry.fd)
    close(entry.fd)
    entry.fd = -1


cdef int checked(int answer) except -1:
    """Return the result of a system call, or raise its OSError."""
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
        close_listed(&self.entry)
        fill_standard_descriptors()
        self.entry.fd = openat(at, encoded, flags | O_CLOEXEC, 0o644)   # keeps the GIL, so no fork happens before it is listed
        if self.entry.fd < 0:
            failure = errno
            raise OSError(failure, os.strerror(failure), name)
        self.entry.following = descriptors
        descriptors = &self.entry

    def __dealloc__(self):
        close_listed(&self.entry)

    def fileno(self):
        """Return the file descriptor, or -1 if it is closed."""
        return self.entry.fd

    def close(self):
        close_listed(&self.entry)

    # The methods below are for a descriptor of the control page's file. None of them sees the locks of this descriptor itself.
    def mark(self, uint64_t byte):
        """Take a shared lock on this byte, until the descriptor is closed."""
        checked(nokv_share_byte(self.entry.fd, byte))

    def is_marked(self, uint64_t byte):
        """Return True if another descriptor has locked this byte."""
        return checked(nokv_byte_is_marked(self.entry.fd, byte)) == 1

    def sees_members(self):
        """Return True if a process other than a helper has a slot."""
        return checked(nokv_bytes_are_taken(self.entry.fd, SLOTS_START, HELPER_SLOTS - SLOTS_START)) == 1

    def sees_earlier_members(self):
        """Return True if a process of release 0.10.0, other than a helper, has a slot."""
        return checked(nokv_bytes_are_taken(self.entry.fd, SLOTS_START, MEMBER_SLOTS - SLOTS_START)) == 1

    def sees_helper(self):
        """Return True if a helper process has a slot."""
        return checked(nokv_bytes_are_taken(self.entry.fd, HELPER_SLOTS, TO_THE_END)) == 1

    def outlive_members(self):
        """Block until `sees_members` is false."""
        cdef int fd = self.entry.fd, found = 1
        with nogil:
            while found == 1:
                found = nokv_outlive_byte(fd, SLOTS_START, HELPER_SLOTS - SLOTS_START)
        checked(found)


cdef class ControlPage:
    """A slot in the control page that `map` maps and `descriptor` has open.

    `with` holds the lock on the end of the log. It raises Busy if the lock is not available within `timeout_s`."""

    def __cinit__(self, uint8_t[::1] map not None, Descriptor descriptor not None, str path not None, double timeout_s,
                  bint helper=False):
        if <size_t>map.shape[0] < sizeof(Words):
            raise ValueError("the map is shorter than a control page")
        self.map = map
        self.words = <Words*>&map[0]
        self.descriptor = descriptor
        self.path = path
        self.timeout_s = timeout_s
        self.slot = (nokv_count(&self.words.slots) << PID_BITS) | (<uint64_t>getpid() & PID_MASK)
        self.slot |= HELPER_SLOTS if helper else MEMBER_SLOTS
        if not checked(nokv_take_byte(descriptor.entry.fd, self.slot)):
            raise Corruption("the control page assigned the same slot twice", path=path, hint="close the directory in all processes")

    def has_others(self, ControlPage besides=None):
        """Return True if a slot other than this one and `besides` is taken."""
        cdef int fd = self.descriptor.entry.fd
        # The kernel does not report this descriptor's own lock. So only one slot is skipped: search below it, and then above.
        cdef uint64_t slot = self.slot if besides is None else besides.slot
        if slot > SLOTS_START and checked(nokv_bytes_are_taken(fd, SLOTS_START, slot - SLOTS_START)):
            return True
        return checked(nokv_bytes_are_taken(fd, slot + 1, TO_THE_END)) == 1

    def has_maintainer(self):
        """Return True if another slot has claimed the maintainer's role."""
        return checked(nokv_bytes_are_taken(self.descriptor.entry.fd, MAINTAINER_BYTE, 1)) == 1

    def is_taken(self, uint64_t slot):
        """Return True if the process with this slot is still a member."""
        return slot == self.slot or checked(nokv_bytes_are_taken(self.descriptor.entry.fd, slot, 1)) == 1

    def reserve(self):
        """Keep all other threads and members from appending until `unreserve`. Return False if the log is reserved already."""
        cdef bint was_free
        self.acquire()
        was_free = self.words.reserved == 0
        if was_free:
            self.reserver = <unsigned long>PyThread_get_thread_ident()
            store(&self.words.reserved, self.slot)
        self.release()
        return was_free

    def unreserve(self):
        """End this thread's reservation, if it has one."""
        if self.descriptor.entry.fd >= 0 and not self.excludes_me():
            nokv_swap(&self.words.reserved, self.slot, 0)

    def is_reserved(self):
        """Return True if another thread or member has reserved the log. The reservation of a process that has died ends here."""
        cdef uint64_t owner = load(&self.words.reserved)
        if owner and not self.is_taken(owner):
            nokv_swap(&self.words.reserved, owner, 0)
        return self.excludes_me()

    cdef bint excludes_me(self) noexcept:
        """Return True if the log is reserved for another slot, or for another thread of this one."""
        cdef uint64_t owner = load(&self.words.reserved)
        return owner != 0 and (owner != self.slot or self.reserver != <unsigned long>PyThread_get_thread_ident())

    def claim(self):
        """Become the maintainer until the descriptor is closed. Return False if there already is a maintainer."""
        return checked(nokv_take_byte(self.descriptor.entry.fd, MAINTAINER_BYTE)) == 1

    cdef int acquire(self) except -1:
        """Take the lock on the end of the log: spin, and then sleep for longer and longer. Raises Busy after `timeout_s`."""
        # `waited_s` sums the sleeps. A clock would also count the time for which this process itself was stopped.
        cdef double pause_s = PAUSE_MIN_S, waited_s = 0
        cdef uint64_t owner = 0
        cdef int spin
        cdef bint owner_lives
        while True:
            if self.descriptor.entry.fd < 0:
                raise Closed("the database is closed", hint="open it again with nokv.open")
            for spin in range(SPINS):
                owner = load(&self.words.lock)
                if owner == 0 and nokv_swap(&self.words.lock, 0, self.slot):
                    return 0
                nokv_relax()
            refuse_inline()
            self.check_outside()

            # The wait is unusually long, so ask the kernel whether the owner has died, and if so take the lock from it.
            # The next `recover_end` deals with the record that it was writing.
            if pause_s >= PAUSE_MAX_S and owner != 0 and owner != self.slot:
                owner_lives = checked(nokv_bytes_are_taken(self.descriptor.entry.fd, owner, 1))
                if not owner_lives and nokv_swap(&self.words.lock, owner, self.slot):
                    return 0
            if waited_s >= self.timeout_s:
                raise self.stopped(owner)
            time.sleep(pause_s)
            PyErr_CheckSignals()
            waited_s += pause_s
            pause_s = min(2 * pause_s, PAUSE_MAX_S)

    def stopped(self, uint64_t slot):
        """Return the error that reports a slot which does not release the lock."""
        return Busy(f"{self.path}: process {slot & PID_MASK} has stopped in the middle of a write",
                    hint="let that process continue, or end it")

    def check_outside(self):
        """Raise UsageError if this thread holds the lock, because it would wait for itself."""
        if self.thread == <unsigned long>PyThread_get_thread_ident():
            raise UsageError(f"{self.path}: a write, flush or close inside another write of this thread",
                             hint="do not do this in a signal handler, a finalizer or the check of write_if")

    cdef void release(self) noexcept:
        if self.descriptor.entry.fd >= 0:       # else this is the child of a fork, or the slot was given up: the lock is not ours
            store(&self.words.lock, 0)

    def __enter__(self):
        self.acquire()
        self.thread = <unsigned long>PyThread_get_thread_ident()

    def __exit__(self, *exc):
        self.thread = 0
        self.release()

    def position(self):
        """Return (usable, epoch, segment, capacity) of the log's end. No object is allocated while the lock is held."""
        self.acquire()
        cdef Words words = self.words[0]
        self.release()
        return words.open and not words.failed, words.epoch, words.segment, words.capacity

    def arm(self):
        """Return a ticket for `wait`. Check the condition after this call, so that no `wake` is missed."""
        return nokv_arm(&self.words.events)

    def wait(self, uint32_t ticket, double timeout_s=-1):
        """Sleep until any process has called `wake` since the ticket was taken. This may return early."""
        with nogil:
            nokv_sleep_on(&self.words.events, ticket, timeout_s)

    cpdef void wake(self) noexcept:
        """Wake all processes that sleep in `wait`."""
        if nokv_disarm(&self.words.events):
            nokv_wake_all(&self.words.events)

    # Those who wait for claims (engine/shared/claims.py) have a counter of their own, so that writes do not wake them.
    def claim_events(self):
        """Return a ticket for `wait_for_claims`. Read the claims after this call, so that no change is missed."""
        return nokv_add32(claim_events_of(self), 0)

    def wait_for_claims(self, uint32_t ticket, slots, double timeout_s):
        """Sleep until this slot or one of `slots` has called `announce_claims` since the ticket was taken. This may return early."""
        cdef uint32_t bits = bit_of(self.slot)
        cdef void* events = claim_events_of(self)
        for slot in slots:
            bits |= bit_of(slot)
        with nogil:
            nokv_sleep_for_some(events, ticket, bits, nokv_monotonic_ns() / 1e9 + timeout_s)

    def announce_claims(self):
        """Wake the processes that wait for the claims of this slot."""
        cdef void* events = claim_events_of(self)
        nokv_add32(events, 1)
        with nogil:
            nokv_wake_some(events, bit_of(self.slot))

    cdef int keep_pace(self, uint64_t size) except -1:
        """Sleep for the delay that `size` bytes cost, after the delays of the other members. The caller must not hold the lock.

        All members advance one shared timestamp, `due`, so they share the pace and write in rotation. Time without writes counts as
        waiting. If two members advance it at once, one of the delays is lost, which is harmless."""
        cdef uint64_t now, due
        # `pace` is in nanoseconds per KiB.
        self.owed_ns += <uint64_t>min(size / 1024.0 * load(&self.words.pace), <double>PACE_MAX_NS)
        if self.owed_ns < PACE_MIN_NS:
            return 0
        now = <uint64_t>nokv_monotonic_ns()
        due = min(max(load(&self.words.due) + self.owed_ns, now), now + PACE_MAX_NS)
        store(&self.words.due, due)
        self.owed_ns = 0
        if due > now:
            self.pauses += 1
            self.paused_s += (due - now) / 1e9
            time.sleep((due - now) / 1e9)
        return 0

    cpdef recover_end(self, SegmentWriter writer):
        """Move `writer` to the end of the log. The caller holds the lock, and `writer` maps the segment that the control page
        names.

        A writer that died has left `pending` beyond `end`. Its record counts if it is complete, as it would in a recovery.
        Otherwise its bytes are zeroed and synced, because a recovery recognizes an unwritten sector by its zeros."""
        cdef uint64_t end = self.words.end, pending = self.words.pending
        cdef SegmentReader reader
        cdef const uint8_t* payload = NULL
        cdef uint32_t size = 0
        cdef int kind = 0
        if writer.base == NULL or end == 0 or end % RECORD_ALIGN or end < writer.end or end > pending or pending > writer.capacity:
            raise Corruption("the control page names an impossible end of the log", path=self.path, found=end,
                             hint="close the directory in all processes, and open it again")
        if pending > end:
            reader = SegmentReader(writer.map, writer.number, end)
            if reader.next(pending, &kind, &payload, &size) and kind == RECORD_BATCH and size >= BATCH_HEADER_SIZE:
                # A batch begins with its first sequence and its number of operations.
                store(&self.words.sequence, get_fixed64(payload) + get_fixed32(payload + 8) - 1)
                store(&self.words.end, pending)
                end = pending
            else:
                clear_pagewise(writer.base + end, pending - end)
                try:
                    writer.file.sync()
                except OSError:
                    store(&self.words.failed, 1)     # every write raises ReadOnly from now on
                store(&self.words.pending, end)
        writer.end = end                # do not read `words.end` again: the page reads as zeros after its disk has refused a write

    def __getitem__(self, size_t word):
        return load(word_at(self.words, word))

    def __setitem__(self, size_t word, uint64_t value):
        store(word_at(self.words, word), value)

    def count(self, size_t word):
        """Add one to a word, without the lock."""
        nokv_count(word_at(self.words, word))


cdef void* claim_events_of(ControlPage page) except NULL:
    if len(page.map) < CLAIM_EVENTS_AT + 4:
        raise ValueError("the map is shorter than a control page")
    return <uint8_t*>page.words + CLAIM_EVENTS_AT


cdef inline uint32_t bit_of(uint64_t slot) noexcept nogil:
    """Return the futex bit of a slot. Slots that share one only wake each other's waiters needlessly."""
    return <uint32_t>1 << ((slot >> PID_BITS) & 31)


cdef uint64_t* word_at(Words* words, size_t word) except NULL:
    if word >= sizeof(Words) // sizeof(uint64_t):
        raise IndexError(word)
    return <uint64_t*>words + word
