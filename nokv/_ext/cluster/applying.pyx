"""The part of applying a region's log that every write pays for: its entries, and the record of the apply state.

nokv/cluster/raftstore/replica/applier.py handles all other entries. docs/internals/formats/localmeta.md has the layout of the record.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t

from nokv._ext.base.codec cimport put_fixed32, put_fixed64
from nokv._ext.base.crc32c cimport crc32c

from nokv._ext.cluster.mvcc import apply_batch
from nokv.cluster.raft.types import EntryKind

cdef object NORMAL = EntryKind.NORMAL

cdef enum:
    HEAD_BYTES = 37     # version, kind, index, term, max_ts, from_snapshot, auto_leave, four counts


@cython.final
@cython.freelist(16)
cdef class AppliedWrites:
    """An applied batch of writes, with the id under which a leader proposed it."""

    cdef readonly uint64_t proposal_id
    cdef readonly Py_ssize_t commands, size_bytes

    def __cinit__(self, uint64_t proposal_id, Py_ssize_t commands, Py_ssize_t size_bytes):
        self.proposal_id = proposal_id
        self.commands = commands
        self.size_bytes = size_bytes


def apply_plain(list entries not None, state, batch, write_family, default_family, list done not None):
    """Add the leading entries that hold plain writes to `batch`, advance `state`, and return how many there were.

    Each one appends its AppliedWrites to `done`. A batch without writes may be a marker, and is left to the caller.
    """
    cdef uint64_t index = state.index, max_ts = state.max_ts, ts
    cdef Py_ssize_t taken = 0, commands
    cdef list counts
    last = None
    for entry in entries:
        if entry.kind is not NORMAL or <uint64_t>entry.index <= index:
            break
        data = entry.data
        outcome = apply_batch(data, batch, write_family, default_family)
        if outcome is None:
            break
        proposal_id, counts, ts = outcome
        if not counts:
            break
        commands = 0
        for count in counts:
            commands += <Py_ssize_t>count
        done.append(AppliedWrites.__new__(AppliedWrites, proposal_id, commands, len(data)))
        max_ts = max(max_ts, ts)
        last = entry
        taken += 1
    if taken:
        state.index, state.term, state.max_ts = last.index, last.term, max_ts
    return taken


def pack_applied(uint8_t version, uint8_t kind, state):
    """Return the checksummed record of an ApplyState."""
    conf = state.conf_state
    cdef tuple lists = (tuple(conf.voters), tuple(conf.learners), tuple(conf.voters_outgoing), tuple(conf.learners_next))
    undated = state.undated
    cdef tuple ids, spans = () if undated is None else tuple(undated)
    # The head is followed by 8 bytes for each member, by the count and the 16 bytes of each span, and by a checksum.
    cdef size_t size = HEAD_BYTES + 4 + (0 if undated is None else 4 + 16 * len(spans))
    cdef uint16_t count
    for ids in lists:
        size += 8 * len(ids)
    cdef bytes record = PyBytes_FromStringAndSize(NULL, size)
    cdef uint8_t* start = <uint8_t*>PyBytes_AS_STRING(record)
    cdef uint8_t* p = start + 29        # the four counts, which end the head

    # 1. The head. The flag `auto_leave` is stored in two bytes.
    start[0], start[1] = version, kind
    put_fixed64(start + 2, state.index)
    put_fixed64(start + 10, state.term)
    put_fixed64(start + 18, state.max_ts)
    start[26] = 1 if state.from_snapshot else 0
    start[27], start[28] = 1 if conf.auto_leave else 0, 0
    for ids in lists:
        if len(ids) > 0xFFFF:
            raise ValueError(f"{len(ids)} members do not fit into an apply state")
        count = <uint16_t>len(ids)
        p[0], p[1] = count & 0xFF, count >> 8
        p += 2

    # 2. The members, and the spans of undated writes if the region records them.
    for ids in lists:
        for member in ids:
            put_fixed64(p, member)
            p += 8
    if undated is not None:
        put_fixed32(p, <uint32_t>len(spans))
        p += 4
        for low, high in spans:
            put_fixed64(p, low)
            put_fixed64(p + 8, high)
            p += 16
    put_fixed32(p, crc32c(0, start, size - 4))
    return record
