cimport cython
from libc.stdint cimport uint8_t, uint32_t

from nokv._ext.base.buffer cimport Buffer
from nokv._ext.base.cursor cimport Slice
from nokv._ext.base.merge cimport OwnedCursor
from nokv._ext.sst.dictionary cimport Dictionary
from nokv._ext.sst.groupwriter cimport ValuePacker

cdef struct Job:
    const uint8_t* value
    uint32_t size
    uint32_t kind
    uint32_t packed_offset              # in `packed`
    uint32_t packed_size                # 0 if the value is not packed

@cython.final
cdef class PackQueue:
    cdef OwnedCursor source             # keeps the values alive
    cdef Dictionary dictionary
    cdef Buffer jobs
    cdef size_t count
    cdef size_t value_bytes
    cdef size_t front                   # the flush has passed the jobs before this one; stored by the flush
    cdef size_t back                    # the jobs from this one on are finished; stored by the writer
    cdef ValuePacker packer             # the rest belongs to the writer
    cdef uint8_t* packed                # never moves, because the flush reads it meanwhile
    cdef size_t packed_bytes
    cdef bint busy
    cdef readonly size_t taken          # the number of packed values that the flush has received

    cdef bint list_jobs(self) noexcept nogil
    cdef void pack_until(self, long long deadline_ns) noexcept nogil
    # Return the packed form of `value`, or an empty slice. The flush calls this for each entry, in order.
    cdef Slice take(self, Slice value) noexcept nogil
