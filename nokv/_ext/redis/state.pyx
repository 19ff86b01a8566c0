# cython: boundscheck=True, wraparound=True
"""The state that all units of one gateway share, as far as compiled code uses it: settings, ids and counters."""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport INT64_MAX, uint64_t

from nokv._ext.redis.heads cimport ID_BYTES
from nokv._ext.redis.rows cimport store_number


cdef class SharedState:
    """The part of a gateway's state that compiled code uses. `first_id` is a random number of 95 bits.

    `held_keys` are those of a directory's long command that writes, while there is one."""

    def __init__(self, first_id, *, bint has_peers):
        self.id_high = first_id >> 64
        self.id_low = first_id & 0xFFFFFFFFFFFFFFFF
        self.version_token = first_id & 0xFFFFFFFF
        self.has_peers = has_peers
        self.events = ""
        self.stats = Stats()
        self.slow_ns = -1
        self.room_bytes = INT64_MAX

    cdef bytes next_id(self):
        cdef char[ID_BYTES] digits
        self.id_low += 1
        if self.id_low == 0:
            self.id_high += 1
        store_number(digits, self.id_high, 4)
        store_number(&digits[4], self.id_low, 8)
        return PyBytes_FromStringAndSize(digits, ID_BYTES)

    def new_id(self):
        """Return 12 bytes that no gateway has used before."""
        return self.next_id()


@cython.final
cdef class Stats:
    """The counters that commands update. Commands are identified by `CommandCore.index`."""

    def of_command(self, unsigned int index):
        """Return (calls, nanoseconds, rejected calls, failed calls)."""
        cdef CommandCounts* counts = &self.commands[index % COMMANDS_MAX]
        return counts.calls, counts.ns, counts.rejected, counts.failed

    def record(self, unsigned int index, *, uint64_t ns=0, bint rejected=False, bint failed=False):
        cdef CommandCounts* counts = &self.commands[index % COMMANDS_MAX]
        counts.ns += ns
        if rejected:
            counts.rejected += 1
        else:
            counts.calls += 1
        if failed:
            counts.failed += 1

    def add(self, Stats other not None):
        cdef int at
        self.hits += other.hits
        self.misses += other.misses
        for at in range(COMMANDS_MAX):
            self.commands[at].calls += other.commands[at].calls
            self.commands[at].ns += other.commands[at].ns
            self.commands[at].rejected += other.commands[at].rejected
            self.commands[at].failed += other.commands[at].failed
