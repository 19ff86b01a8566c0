"""The live entries of one Raft group, and the loop that appends a cycle's entries of all groups to the log.

nokv/cluster/multiraft/raftlog.py adds everything that is rare: snapshots, conflicts, compaction, retention and recovery.
"""

from libc.stdint cimport int64_t, uint64_t

from nokv.cluster.raft.errors import Compacted, LogUnavailable
from nokv.cluster.raft.storage import limit_size

cdef enum:
    OVERHEAD = 64       # the bytes that an entry counts in `live_bytes` besides its data

ENTRY_BYTES = OVERHEAD


cdef class LiveLog:
    """The state of a group's log that each cycle reads or changes. It has the reading methods of `raft.LogStorage`."""

    cdef public list _entries
    cdef public uint64_t _offset, _term     # index and term of the entry before the first live one
    cdef public list _runs                  # (first index, segment) of each run of entries, in index order
    cdef public object _hard_state
    cdef public int64_t _state_segment      # the segment of the newest hard state
    cdef public int64_t live_bytes
    cdef public bint stored                 # True once the WAL has a record of this group
    cdef public object damaged              # the Corruption that recovery has found, or None

    def __cinit__(self):
        self._entries = []
        self._runs = []

    def entries(self, uint64_t lo, uint64_t hi, max_size):
        if lo <= self._offset:
            raise Compacted
        if hi > self._last() + 1:
            raise LogUnavailable
        if hi <= lo:
            return []
        cdef list found = self._entries[lo - self._offset - 1 : hi - self._offset - 1]
        return found if len(found) < 2 else limit_size(found, max_size)

    def term(self, uint64_t index):
        if index < self._offset:
            raise Compacted
        if index == self._offset:
            return self._term
        if index > self._last():
            raise LogUnavailable
        return self._entries[index - self._offset - 1].term

    def last_index(self):
        return self._last()

    def first_index(self):
        return self._offset + 1

    cdef inline uint64_t _last(self) noexcept:
        return self._offset + <uint64_t>len(self._entries)


def append_plain(list items not None, Py_ssize_t start, dict groups not None, encode, append):
    """Save the items from `start` on, up to the first one that does more than extend a stored log at its end.

    Return (the position of that item, the number of records, their bytes). `encode` is `RaftCodec.encode_entries`, and
    `append` is `Wal.append`.
    """
    cdef LiveLog log
    cdef list entries
    cdef tuple run
    cdef Py_ssize_t position = start, records = 0, size = 0
    cdef int64_t first_segment, segment = 0
    while 0 <= position < len(items):
        group_id, hard_state, entries, metadata = items[position]
        log = groups.get(group_id)
        if log is None or entries is None or metadata is not None or not log.stored or log.damaged is not None:
            break
        if entries and entries[0].index != log._last() + 1:
            break
        first_segment = -1
        for record_type, payload in encode(group_id, hard_state, entries):
            segment = append(record_type, payload).segment
            records += 1
            size += len(payload)
            if first_segment < 0:
                first_segment = segment
        if entries:
            log._entries.extend(entries)
            for entry in entries:
                log.live_bytes += OVERHEAD + len(entry.data)
            # Usually the last run, a pair of (first index, segment), just grows, and nothing needs to be recorded.
            run = log._runs[len(log._runs) - 1] if log._runs else None
            if run is None or run[1] != first_segment or run[0] > entries[0].index:
                log.record_segment(entries[0].index, log._last(), first_segment)
        if hard_state is not None:
            log._hard_state = hard_state
            log._state_segment = segment
        position += 1
    return position, records, size
