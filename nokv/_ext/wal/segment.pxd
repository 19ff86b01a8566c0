"""The classes that append to and read a segment, which is one file of the write-ahead log. segment.pyx has the layout.

A *sync mark* is a record of type RECORD_SYNCED. It names a segment and an offset up to which the log was on disk. The
*prefaulter* (base/prefault.pyx) is a thread that populates the mapped pages ahead of the writer.
"""

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from nokv._ext.base.prefault cimport Ahead, Prefaulter

cdef enum:
    RECORD_HEADER_SIZE = 16
    RECORD_ALIGN = 16
    SEGMENT_DATA_START = 64         # the first record after the segment's own header record
    RECORD_BATCH = 1
    RECORD_SEGMENT = 2
    RECORD_SYNCED = 3
    RECORD_LINK = 4
    RECORD_FILLER = 5
    RECORD_DURABILITY_MARKER = 6

# A payload of this size is copied into a mapped segment by one system call, which is much cheaper than a fault for each page.
cdef uint64_t LARGE_PAYLOAD

cdef class SegmentWriter:
    cdef readonly object file
    cdef readonly uint64_t number
    cdef readonly uint64_t capacity
    cdef readonly uint64_t end      # where the next record goes, a multiple of RECORD_ALIGN
    cdef uint64_t limit             # appends must end by this offset: `capacity`, or 0 once no more are allowed
    cdef readonly uint64_t ready    # pages up to this offset were faulted in before the first append
    cdef uint64_t due               # an append past this offset wakes the prefaulter
    cdef Ahead* ahead               # the prefaulter's state, or NULL
    cdef Prefaulter prefaulter      # the owner of `ahead`
    cdef public uint64_t synced         # everything before this offset is on disk
    cdef uint8_t* base              # NULL if the file is not mapped; every append then goes through file.write
    cdef object map
    cdef int fd                     # of the mapped file, or -1
    cdef readonly uint64_t large_bytes      # of the payloads that were not stored through the mapping
    cdef Py_ssize_t exports
    cdef bint has_room(self, uint64_t payload_size) noexcept nogil
    # To append in place, check `has_room`, write the payload at `reserve()`, and call `commit`. That returns the
    # record's offset, or -1 if the disk refused the record, after which the segment counts as full.
    cdef uint8_t* reserve(self) noexcept nogil
    cdef int64_t commit(self, int record_type, uint64_t payload_size) noexcept nogil
    @cython.final
    cdef inline int64_t add_header(self, int record_type, const uint8_t* payload, uint64_t payload_size) noexcept nogil
    # Copy a payload into the mapping and commit it. The result is the same as for `commit`.
    cdef int64_t append_mapped(self, int record_type, const uint8_t* payload, uint64_t payload_size) noexcept nogil
    # Returns -2 if `commit` fails.
    cdef int64_t append_written(self, int record_type, const uint8_t* payload, uint64_t payload_size) except -1

cdef class WalCore:
    cdef public SegmentWriter active
    cdef public uint64_t appended   # records appended since the open, without sync marks; sync() covers these
    cdef public uint64_t appended_bytes
    cdef public uint64_t soft_limit # past this offset of the active segment, the owner's `attend` is called
    cdef public int waiting         # threads that wait for a new segment; optional preparation is then skipped
    cdef public object failure      # why nothing may be appended or synced any more, or None

cdef class SegmentReader:
    cdef const uint8_t[::1] data
    cdef readonly uint64_t number
    cdef public uint64_t offset             # where the next record is read
    cdef readonly uint64_t unmarked_end     # the end of the last record read that is not a sync mark
    cdef uint64_t mark_segment              # the position that the last sync mark read names
    cdef uint64_t mark_offset
    cdef uint64_t marker_offset             # the payload offset of the last durability marker that was read, or 0
    cdef uint64_t marker_size
    # Return 1 for a valid record, 0 for a zero header or the segment's end, -1 for a bad header and -2 for a bad
    # payload.
    cdef int _at(self, uint64_t offset, uint32_t* length, int* record_type) noexcept nogil
    # Read the next record before the offset `stop`. Return False if there is no valid one.
    cdef bint next(self, uint64_t stop, int* record_type, const uint8_t** payload, uint32_t* length) noexcept nogil
    cdef bint _zeros(self, uint64_t start, uint64_t end) noexcept nogil

# A reader for a segment that may change meanwhile. It reads each record into `copy`, which has `copy_room` bytes.
cdef class LiveSegmentReader(SegmentReader):
    cdef uint8_t* copy
    cdef uint64_t copy_room
    cdef bint no_memory             # `next` returned False because memory ran out
