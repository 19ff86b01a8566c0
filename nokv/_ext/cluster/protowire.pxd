cimport cython
from libc.stdint cimport uint32_t, uint64_t


@cython.final
cdef class RegionCommands:
    cdef public uint64_t request_id, region_id, store_id, conf_version, version, read_ts, seen_ts, rank
    cdef public uint32_t deadline_ms, answer_bytes_max
    cdef public bint write, more, follower, ts_reached
    cdef public bytes commands
    cdef public tuple passing, key_regions


@cython.final
cdef class RegionReply:
    cdef public uint64_t request_id, commit_ts, resume_ts, waited_ms
    cdef public bint more
    cdef public bytes results, error
