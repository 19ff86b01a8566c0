"""The state that all units of one gateway share."""

cimport cython
from libc.stdint cimport int64_t, uint32_t, uint64_t

from nokv._ext.redis.uses cimport UseTable

cdef enum:
    COMMANDS_MAX = 512                  # the number of commands that Stats can count

cdef struct CommandCounts:
    uint64_t calls, ns, rejected, failed

@cython.final
cdef class Stats:
    cdef CommandCounts[COMMANDS_MAX] commands
    cdef public uint64_t hits, misses

cdef class SharedState:                 # what all units of one gateway share
    cdef readonly bint has_peers        # other gateways may change the same keys
    cdef uint64_t id_high, id_low       # the last id that was given to the rows of a key
    cdef uint32_t version_token         # the last token that was given to a head
    cdef public tuple spaces
    # The classes of keyspace events to send, and the error for commands that add data (None while they are allowed).
    cdef public str events, refusal
    cdef public bint throttled          # set by the memory quota; writes then leave the direct path of dispatch.pyx
    # The threshold of the slow log (negative if it is off), and the bytes that may be written before space is checked
    # again.
    cdef public int64_t slow_ns, room_bytes
    cdef public Stats stats
    cdef public UseTable uses
    cdef public frozenset held_keys     # the keys of a long command that is writing, or None; other writes must wait
    cdef public uint64_t expired_keys, changes
    cdef bytes next_id(self)
