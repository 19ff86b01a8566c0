"""Appends WAL records to a mapped segment, and reads segments back. docs/internals/formats/wal.md has the layout.

nokv/engine/wal manages the files, their rotation and retention, and interprets damage. An append holds the GIL from its check for
room until it has moved the end, so a mapped segment needs no lock. Readers share no state.

    record      crc u32 | length u32 | type u8, 3 zero | header_crc u32 | payload | zeros up to a multiple of 16
    header_crc  crc32c(segment number u64, record offset u64, length, type)

`crc` continues `header_crc` over the payload. A record is valid only at one offset of one segment, so the old contents of a
recycled file are never accepted. A header is 16-byte aligned and thus within one sector, so a power loss leaves it either complete
or zero.
"""

cimport cython
from cpython.buffer cimport PyBUF_SIMPLE, PyBUF_WRITABLE, PyObject_GetBuffer, PyBuffer_Release
from cpython.bytearray cimport PyByteArray_AS_STRING, PyByteArray_Resize
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.errno cimport ENOSPC
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, realloc
from libc.string cimport memcmp, memcpy

from nokv._ext.base.crc32c cimport crc32c
from nokv._ext.base.guard cimport check_read, is_lost
from nokv._ext.base.prefault cimport Ahead, Prefaulter, ahead_detach, ahead_wake
from nokv._ext.threads.gilhandoff cimport gil_away, gil_back
from nokv._ext.threads.scheduling cimport nokv_pass
from nokv._ext.wal.pagewise cimport clear_pagewise, copy_pagewise

from mmap import PAGESIZE

from nokv._ext.base.disk import LogMap
from nokv.errors import Corruption

HEADER_SIZE = RECORD_HEADER_SIZE
DATA_START = SEGMENT_DATA_START
TYPE_BATCH = RECORD_BATCH
TYPE_SEGMENT = RECORD_SEGMENT
TYPE_SYNCED = RECORD_SYNCED
TYPE_LINK = RECORD_LINK
TYPE_FILLER = RECORD_FILLER
TYPE_DURABILITY_MARKER = RECORD_DURABILITY_MARKER
PAYLOAD_BYTES_MAX = 0x7FFFFFFF

cdef enum:
    BATCH_HEADER_SIZE = 12          # first sequence u64, count u32

cdef extern from "pages.h":
    void nokv_populate(void* p, size_t size) noexcept nogil

cdef extern from *:
    """
    #include <unistd.h>
    /* Write one chunk of zeros between `start` and `end`, and return where the next one begins. Return `end` after a failure,
       which a later store or sync reports. */
    static uint64_t nokv_write_zeros(int fd, uint64_t start, uint64_t end) {
        static const char zeros[128 << 10];
        ssize_t done = pwrite(fd, zeros, end - start < sizeof zeros ? (size_t)(end - start) : sizeof zeros, (off_t)start);
        return done > 0 ? start + (uint64_t)done : end;
    }

    static int nokv_write_at(int fd, const uint8_t* data, uint64_t size, uint64_t offset) {
        return pwrite(fd, data, (size_t)size, (off_t)offset) == (ssize_t)size;
    }

    /* A record is read back for its checksum as soon as it is stored, so its cache lines have to be there. A prefetch never faults. */
    static inline void nokv_prefetch_lines(const uint8_t* p) { for (int i = 0; i < 3; i++) __builtin_prefetch(p + 64 * i, 1, 3); }

    static inline int nokv_load_int(const int* place) { return __atomic_load_n(place, __ATOMIC_RELAXED); }
    """
    uint64_t nokv_write_zeros(int fd, uint64_t start, uint64_t end) noexcept nogil
    bint nokv_write_at(int fd, const uint8_t* data, uint64_t size, uint64_t offset) noexcept nogil
    void nokv_prefetch_lines(const uint8_t* p) noexcept nogil
    int nokv_load_int(const int* place) noexcept nogil

cdef enum:
    SECTOR = 512
    PREFETCH_DISTANCE = 384
    PAGE_MAX = 65536                # a multiple of every page size


cdef uint64_t NEVER = <uint64_t>-1

LARGE_PAYLOAD = 256 << 10
_KNOBS = {"LARGE_PAYLOAD": <size_t>&LARGE_PAYLOAD}


cdef inline uint64_t _align(uint64_t offset) noexcept nogil:
    return (offset + (RECORD_ALIGN - 1)) & ~<uint64_t>(RECORD_ALIGN - 1)


cdef inline void _put32(uint8_t* out, uint32_t value) noexcept nogil:
    out[0] = <uint8_t>value
    out[1] = <uint8_t>(value >> 8)
    out[2] = <uint8_t>(value >> 16)
    out[3] = <uint8_t>(value >> 24)


cdef inline void _put64(uint8_t* out, uint64_t value) noexcept nogil:
    _put32(out, <uint32_t>value)
    _put32(out + 4, <uint32_t>(value >> 32))


cdef inline uint32_t _get32(const uint8_t* p) noexcept nogil:
    return <uint32_t>p[0] | (<uint32_t>p[1] << 8) | (<uint32_t>p[2] << 16) | (<uint32_t>p[3] << 24)


cdef inline uint64_t _get64(const uint8_t* p) noexcept nogil:
    return <uint64_t>_get32(p) | (<uint64_t>_get32(p + 4) << 32)


cdef uint32_t _header_crc(uint64_t number, uint64_t offset, const uint8_t* header) noexcept nogil:
    cdef uint8_t place[24]
    _put64(place, number)
    _put64(place + 8, offset)
    memcpy(place + 16, header + 4, 8)           # length, type, three zeros
    return crc32c(0, place, 24)


cdef void _write_header(uint8_t* header, uint64_t number, uint64_t offset, int record_type,
                        const uint8_t* payload, uint64_t size) noexcept nogil:
    """Write the header of a payload that is in place. The header comes last, so a process that dies earlier leaves zeros here."""
    cdef uint8_t fresh[16]
    cdef uint32_t check
    _put32(fresh + 4, <uint32_t>size)
    fresh[8] = <uint8_t>record_type
    fresh[9] = fresh[10] = fresh[11] = 0
    check = _header_crc(number, offset, fresh)
    _put32(fresh + 12, check)
    _put32(fresh, crc32c(check, payload, size))
    memcpy(header, fresh, 16)


@cython.no_gc_clear             # `prefaulter` owns `ahead`, and is needed until deallocation
cdef class SegmentWriter:
    """Appends records to one segment. `file` is a LogFile. If it has a `map`, records are stored through memory."""

    def __cinit__(self, file, uint64_t number):
        self.file = file
        self.number = number
        self.capacity = file.capacity
        self.limit = self.capacity
        self.end = 0
        self.synced = 0
        self.due = NEVER
        self.ahead = NULL
        self.prefaulter = None
        self.base = NULL
        self.map = getattr(file, "map", None)
        self.fd = self.map.fd if type(self.map) is LogMap else -1

    def __init__(self, file, number):
        cdef Py_buffer view
        if self.map is not None:
            # The address of a mapping does not change while it is open: the writer holds the map object and the owner closes the
            # file through close() below, which clears the address first.
            PyObject_GetBuffer(self.map, &view, PyBUF_SIMPLE | PyBUF_WRITABLE)
            try:
                if <uint64_t>view.len < self.capacity:
                    raise ValueError("the map is shorter than the segment")
                self.base = <uint8_t*>view.buf
            finally:
                PyBuffer_Release(&view)

    cdef bint has_room(self, uint64_t payload_size) noexcept nogil:
        if self.end > self.limit or self.limit - self.end < RECORD_HEADER_SIZE:
            return False
        return payload_size <= self.limit - self.end - RECORD_HEADER_SIZE     # a sum could wrap around

    cdef uint8_t* reserve(self) noexcept nogil:
        """Return the address for the next payload. The segment must be mapped and have room. Call `commit` afterwards."""
        return self.base + self.end + RECORD_HEADER_SIZE

    cdef int64_t commit(self, int record_type, uint64_t payload_size) noexcept nogil:
        """Complete the reserved record and return its offset. Return -1 if the disk refused it, after which the record is erased
        and the segment counts as full."""
        cdef int64_t offset = self.add_header(record_type, self.reserve(), payload_size)
        nokv_prefetch_lines(self.base + self.end + PREFETCH_DISTANCE)
        if self.end > self.due:
            self.due = NEVER        # set first, so that a wake-up is never lost
            ahead_wake(self.ahead)
        return offset

    @cython.final
    cdef inline int64_t add_header(self, int record_type, const uint8_t* payload, uint64_t payload_size) noexcept nogil:
        """Complete the record whose place holds the bytes of `payload`. The result is that of `commit`."""
        cdef uint64_t offset = self.end
        cdef uint8_t* header = self.base + offset
        _write_header(header, self.number, offset, record_type, payload, payload_size)
        if is_lost(header, RECORD_HEADER_SIZE + payload_size):
            clear_pagewise(header, RECORD_HEADER_SIZE + payload_size)
            self.limit = 0
            return -1
        self.end = _align(offset + RECORD_HEADER_SIZE + payload_size)
        return <int64_t>offset

    cdef int64_t append_mapped(self, int record_type, const uint8_t* payload, uint64_t payload_size) noexcept nogil:
        # If the system call fails, the stores below either succeed or find out why.
        if payload_size >= LARGE_PAYLOAD and nokv_write_at(self.fd, payload, payload_size, self.end + RECORD_HEADER_SIZE):
            self.large_bytes += payload_size
            return self.add_header(record_type, payload, payload_size)
        if payload_size:                # an empty buffer may have no address
            copy_pagewise(self.base + self.end + RECORD_HEADER_SIZE, payload, payload_size)
        return self.commit(record_type, payload_size)

    cdef int64_t append_written(self, int record_type, const uint8_t* payload, uint64_t payload_size) except -1:
        cdef uint64_t offset = self.end
        cdef bytes record
        cdef uint8_t* out
        if self.base != NULL:
            if self.append_mapped(record_type, payload, payload_size) < 0:
                return -2
            return <int64_t>offset
        record = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>(RECORD_HEADER_SIZE + payload_size))
        out = <uint8_t*>PyBytes_AS_STRING(record)
        if payload_size:
            memcpy(out + RECORD_HEADER_SIZE, payload, payload_size)
        _write_header(out, self.number, offset, record_type, out + RECORD_HEADER_SIZE, payload_size)
        self.file.write(offset, record)
        self.end = _align(offset + RECORD_HEADER_SIZE + payload_size)
        return <int64_t>offset

    def resume(self, uint64_t end):
        """Continue a segment that an earlier process began. It must have records up to `end`, and only zeros after that."""
        if self.end or end > self.capacity or end % RECORD_ALIGN:
            raise ValueError("a segment cannot be resumed at this offset")
        self.end = end

    def fits(self, uint64_t payload_size):
        return self.has_room(payload_size)

    def append(self, int record_type, const uint8_t[::1] payload not None):
        """Append a record and return its offset. The caller has checked `fits`.

        Raise OSError if the disk refuses the record. For a sync mark, on which nothing depends, return a negative number
        instead."""
        if not self.has_room(<uint64_t>payload.shape[0]) or (self.map is not None and self.base == NULL):
            raise ValueError("no room in the segment")
        cdef const uint8_t* data = &payload[0] if payload.shape[0] else NULL
        cdef uint64_t start = self.end
        cdef int64_t offset = self.append_written(record_type, data, <uint64_t>payload.shape[0])
        if offset < 0 and record_type != RECORD_SYNCED:
            if type(self.map) is LogMap:
                self.map.check_stored(start, RECORD_HEADER_SIZE + <uint64_t>payload.shape[0])
            raise OSError(ENOSPC, "no room on the disk for a record of the log")
        return offset

    def try_append(self, int record_type, bytes payload not None):
        """Append a record without letting another thread run. Return its offset, or -1 if there is no room or no mapping."""
        cdef Py_ssize_t size = len(payload)
        if self.base == NULL or not self.has_room(<uint64_t>size):
            return -1
        return self.append_mapped(record_type, <const uint8_t*>PyBytes_AS_STRING(payload), <uint64_t>size)

    @property
    def mapped(self):
        return self.base != NULL

    def make_ready(self, uint64_t size, WalCore zeros_for=None):
        """Fault in the first `size` bytes of the mapping as writable, without the GIL. Call this before the first append.

        With `zeros_for`, also fill the page cache for the rest of the file. Pages that a file system allocates for a large write
        cost a fraction of those that it allocates for single faults, but they are then written to disk together whenever one of
        them is. The filling ends early if a thread waits for that log. The file must stay open during the call."""
        cdef uint8_t* base = self.base
        cdef uint64_t start = PAGE_MAX          # after the segment's header
        cdef bint more = zeros_for is not None
        cdef int fd
        if base == NULL or type(self.map) is not LogMap:
            return
        self.ready = size = min(size & ~<uint64_t>(PAGE_MAX - 1), self.capacity)
        fd = self.map.fd
        with nogil:
            gil_away()
            while more and start < self.capacity and not nokv_load_int(&zeros_for.waiting):
                start = nokv_write_zeros(fd, start, self.capacity)
                nokv_pass()
            nokv_populate(base, size)
            gil_back()

    def keep_ahead(self, Prefaulter prefaulter not None):
        """Let the prefaulter's thread fault in pages ahead of the end, until it gets another segment or this one is closed."""
        if self.base != NULL and type(self.map) is LogMap:
            self.prefaulter = prefaulter
            self.ahead = prefaulter.attach(self.base, self.capacity, self.ready, &self.end, &self.due)

    def unprotect(self):
        """Make the pages for the next records writable again after a sync, without the GIL. Otherwise the next store would find
        them write-protected, and wait for the file system with the GIL held."""
        cdef uint64_t page = <uint64_t>PAGESIZE
        cdef uint64_t start = self.end & ~(page - 1)
        cdef uint8_t* base = self.base
        if base == NULL or type(self.map) is not LogMap or start >= self.capacity:
            return
        with nogil:
            nokv_populate(base + start, min(2 * page, self.capacity - start))

    def fill_page(self):
        """Pad the last page, which a sync is about to write-protect, so that the next record begins in a new page."""
        cdef uint64_t page = <uint64_t>PAGESIZE
        cdef uint64_t stop = (self.end + page - 1) & ~(page - 1)
        if self.base == NULL or stop > self.limit or stop < self.end + RECORD_HEADER_SIZE:
            return
        self.commit(RECORD_FILLER, stop - self.end - RECORD_HEADER_SIZE)    # the payload is zeros, because nothing was written there yet

    def seal(self):
        """Refuse further records, which makes `end` final."""
        self.limit = 0

    def __dealloc__(self):
        if self.ahead != NULL:
            ahead_detach(self.ahead, self.base)

    def close(self):
        cdef Ahead* ahead = self.ahead
        cdef uint8_t* base = self.base
        self.limit = 0
        if ahead != NULL:
            self.ahead = NULL
            with nogil:
                gil_away()
                ahead_detach(ahead, base)
                gil_back()
        self.prefaulter = None
        self.base = NULL
        self.fd = -1
        self.map = None
        self.file.close()


cdef class WalCore:
    """The state of the WAL that compiled writers use. `nokv.engine.wal.Wal` extends it."""

    def __cinit__(self, *args, **kwargs):
        self.active = None
        self.appended = 0
        self.appended_bytes = 0
        self.soft_limit = <uint64_t>-1
        self.waiting = 0
        self.failure = None

    # Without the GIL, `+=` in Python code could lose an update.
    def count_append(self, uint64_t size):
        self.appended += 1
        self.appended_bytes += size

    def count_waiting(self, int change):
        self.waiting += change


cdef class SegmentReader:
    """Reads the records of one segment from any buffer. `offset` is where the next record would start."""

    def __init__(self, const uint8_t[::1] data not None, uint64_t number, uint64_t offset=0):
        self.data = data
        self.number = number
        self.offset = offset

    cdef int _at(self, uint64_t offset, uint32_t* length, int* record_type) noexcept nogil:
        """Return 1 for a valid record, 0 for a zero header or the end of the segment, -1 for a bad header and -2 for a bad
        payload."""
        cdef uint64_t size = <uint64_t>self.data.shape[0]
        cdef const uint8_t* p
        cdef uint32_t check
        if offset > size or size - offset < RECORD_HEADER_SIZE:
            return 0
        p = &self.data[offset]
        if _get64(p) == 0 and _get64(p + 8) == 0:
            return 0
        check = _get32(p + 12)
        if _header_crc(self.number, offset, p) != check:
            return -1
        length[0] = _get32(p + 4)
        record_type[0] = p[8]
        if length[0] > size - offset - RECORD_HEADER_SIZE:
            return -1
        if crc32c(check, p + RECORD_HEADER_SIZE, length[0]) != _get32(p):
            return -2
        return 1

    cdef bint next(self, uint64_t stop, int* record_type, const uint8_t** payload, uint32_t* length) noexcept nogil:
        """Read the next valid record before `stop`. Its payload stays valid while the reader exists. If this returns False, `state`
        gives the reason."""
        cdef uint64_t at = self.offset
        if at >= stop or self._at(at, length, record_type) != 1:
            return False
        payload[0] = &self.data[at] + RECORD_HEADER_SIZE
        self.offset = _align(at + RECORD_HEADER_SIZE + length[0])
        if record_type[0] == RECORD_DURABILITY_MARKER:
            self.marker_offset = at + RECORD_HEADER_SIZE
            self.marker_size = length[0]
        elif record_type[0] != RECORD_SYNCED:
            self.unmarked_end = self.offset
        elif length[0] == 16:
            self.mark_segment = _get64(payload[0])
            self.mark_offset = _get64(payload[0] + 8)
        return True

    @property
    def mark(self):
        """The (segment, offset) in the last sync mark that was read. Everything before that position is on disk."""
        return self.mark_segment, self.mark_offset

    @property
    def durability_marker(self):
        """The last durability marker that was read, or b"". It describes what else was on disk when it was written."""
        cdef uint64_t start = self.marker_offset
        return bytes(self.data[start:start + self.marker_size]) if start else b""

    def records(self, wanted, uint64_t stop, Py_ssize_t limit):
        """Return up to `limit` valid records before `stop` as (offset, type, payload), with a type in `wanted`, or any type if that
        is None. If the list is empty, `offset` and `state` give the reason."""
        cdef uint32_t length = 0
        cdef int record_type = 0
        cdef bint want[256]
        cdef list found = []
        cdef int i
        for i in range(256):
            want[i] = wanted is None
        if wanted is not None:
            for item in wanted:
                want[<uint8_t>item] = True
        while self.offset < stop and len(found) < limit and self._at(self.offset, &length, &record_type) == 1:
            if want[record_type]:
                found.append((self.offset, record_type,
                              PyBytes_FromStringAndSize(<const char*>&self.data[self.offset] + RECORD_HEADER_SIZE, length)))
            self.offset = _align(self.offset + RECORD_HEADER_SIZE + length)
        return found

    def skip_valid(self, uint64_t stop):
        """Skip the valid records up to `stop` without creating objects, and return their number."""
        cdef uint32_t length = 0
        cdef int record_type = 0
        cdef const uint8_t* payload = NULL
        cdef uint64_t count = 0
        with nogil:
            while self.next(stop, &record_type, &payload, &length):
                count += 1
        return count

    def state(self):
        """Describe the bytes at `offset`: "record", "end" (zeros), "bad header" or "bad payload"."""
        cdef uint32_t length = 0
        cdef int record_type = 0
        cdef int found = self._at(self.offset, &length, &record_type)
        return "record" if found == 1 else "end" if found == 0 else "bad header" if found == -1 else "bad payload"

    def resync(self):
        """Move from an invalid record to the next valid one. If there is none, move to the end and return False."""
        cdef uint32_t length = 0
        cdef int record_type = 0
        cdef uint64_t size = <uint64_t>self.data.shape[0]
        with nogil:
            self.offset = _align(self.offset) + RECORD_ALIGN
            while self.offset < size and self._at(self.offset, &length, &record_type) != 1:
                self.offset += RECORD_ALIGN
        return self.offset < size

    def checksums(self):
        """Return the (expected, found) checksums of the bad record at `offset`, for an error message."""
        cdef uint64_t size = <uint64_t>self.data.shape[0]
        cdef const uint8_t* p
        cdef uint32_t check
        if self.offset > size or size - self.offset < RECORD_HEADER_SIZE:
            return None, None
        p = &self.data[self.offset]
        check = _header_crc(self.number, self.offset, p)
        if check != _get32(p + 12) or _get32(p + 4) > size - self.offset - RECORD_HEADER_SIZE:
            return check, _get32(p + 12)        # also for a valid header whose payload extends past the end of a truncated file
        return crc32c(check, p + RECORD_HEADER_SIZE, _get32(p + 4)), _get32(p)

    def looks_unwritten(self):
        """Return True if the bytes at `offset` may be a write that a power loss cut short. That is a zero header, or a valid header
        with a payload in which one sector has only zeros."""
        cdef uint32_t length = 0
        cdef int record_type = 0
        cdef int found = self._at(self.offset, &length, &record_type)
        cdef uint64_t end, sector
        if found == 0:
            return True
        if found != -2:
            return False
        end = self.offset + RECORD_HEADER_SIZE + length
        with nogil:
            sector = (self.offset // SECTOR + 1) * SECTOR       # the header is valid, so its sector was written
            while found != 1 and sector < end:
                if self._zeros(sector, min(sector + SECTOR, end)):
                    found = 1
                sector += SECTOR
        return found == 1

    cdef bint _zeros(self, uint64_t start, uint64_t end) noexcept nogil:
        cdef uint64_t i
        for i in range(start, end):
            if self.data[i] != 0:
                return False
        return True

    def evidence(self, uint64_t start, uint64_t end=<uint64_t>-1):
        """Search for valid records from `start` on. Return their number, the last sync mark as (segment, offset) or None, and
        whether all bytes are zero. The caller knows that the bytes from `end` on are zero.

        Raise Unreadable if the disk cannot read a part of the segment, which would otherwise look unwritten."""
        cdef uint32_t length = 0
        cdef int record_type = 0
        cdef uint64_t offset = _align(start), count = 0, mark_segment = 0, mark_offset = 0
        cdef uint64_t size = min(<uint64_t>self.data.shape[0], end)
        cdef bint marked = False, blank = True
        cdef const uint8_t* p
        with nogil:
            while offset + RECORD_HEADER_SIZE <= size:
                p = &self.data[offset]
                if offset + 4096 <= size and _get64(p) == 0 and memcmp(p, p + 8, 4088) == 0:
                    offset += 4096              # most of a log is zeros, and no record begins in them
                    continue
                if offset + 128 <= size and _get64(p) == 0 and memcmp(p, p + 8, 120) == 0:
                    offset += 128
                    continue
                if (_get64(p) | _get64(p + 8)) == 0:
                    offset += RECORD_ALIGN
                    continue
                blank = False
                if self._at(offset, &length, &record_type) == 1:
                    count += 1
                    if record_type == RECORD_SYNCED and length == 16:
                        marked = True
                        mark_segment = _get64(p + RECORD_HEADER_SIZE)
                        mark_offset = _get64(p + RECORD_HEADER_SIZE + 8)
                    offset = _align(offset + RECORD_HEADER_SIZE + length)
                else:
                    offset += RECORD_ALIGN
            if blank:
                blank = self._zeros(min(offset, size), size)
        if self.data.shape[0]:
            check_read(&self.data[0], <size_t>self.data.shape[0])
        return count, (mark_segment, mark_offset) if marked else None, blank


cdef class LiveSegmentReader(SegmentReader):
    """Reads a segment that another process may be writing, freeing or recycling.

    Each record is copied before it is checked. `next` returns the copy, which is valid until the next call."""

    def __dealloc__(self):
        free(self.copy)

    cdef bint next(self, uint64_t stop, int* record_type, const uint8_t** payload, uint32_t* length) noexcept nogil:
        cdef uint64_t at = self.offset, size = <uint64_t>self.data.shape[0], n
        cdef const uint8_t* p
        cdef uint8_t[RECORD_HEADER_SIZE] header
        cdef uint8_t* fresh
        self.no_memory = False
        if at >= stop or at > size or size - at < RECORD_HEADER_SIZE:
            return False
        p = &self.data[at]
        memcpy(header, p, RECORD_HEADER_SIZE)
        if (_get64(header) | _get64(header + 8)) == 0 or _header_crc(self.number, at, header) != _get32(header + 12):
            return False
        n = _get32(header + 4)
        if n > size - at - RECORD_HEADER_SIZE:
            return False
        if n > self.copy_room:
            fresh = <uint8_t*>realloc(self.copy, n)
            if fresh == NULL:
                self.no_memory = True
                return False
            self.copy = fresh
            self.copy_room = n
        if n:
            memcpy(self.copy, p + RECORD_HEADER_SIZE, n)
        if crc32c(_get32(header + 12), self.copy, n) != _get32(header):
            return False
        record_type[0] = header[8]
        length[0] = <uint32_t>n
        payload[0] = self.copy
        self.offset = _align(at + RECORD_HEADER_SIZE + n)
        return True

    def take_batches(self, uint64_t stop, uint64_t sequence, uint64_t skip_to, bytearray operations not None, Py_ssize_t size_max):
        """Append to `operations` those of the batches before `stop` that follow `sequence` without a hole.

        Batches that end at or below `skip_to` are passed over. A batch is left unread if it does not follow, or if `operations`
        is not empty and would exceed `size_max`. Return the new sequence, the offset of the last batch that was read or 0, the
        first sequence of the batch that was left or 0, and the offset that was reached. `offset` is then just after the last batch
        that was read, because recovery may cut off the marks that follow it."""
        cdef const uint8_t* payload = NULL
        cdef uint32_t length = 0, count
        cdef int record_type = 0
        cdef uint64_t at = self.offset, after = self.offset, last_at = 0, first, unread = 0
        cdef Py_ssize_t used = len(operations), size
        while self.next(stop, &record_type, &payload, &length):
            if record_type == RECORD_BATCH:
                if length < BATCH_HEADER_SIZE or _get64(payload) == 0:
                    raise Corruption("write batch has no header", offset=at)
                first, count, size = _get64(payload), _get32(payload + 8), length - BATCH_HEADER_SIZE
                if first + count - 1 > skip_to:
                    if first != sequence + 1 or (used and used + size > size_max):
                        unread = first
                        break
                    PyByteArray_Resize(operations, used + size)
                    memcpy(PyByteArray_AS_STRING(operations) + used, payload + BATCH_HEADER_SIZE, size)
                    used += size
                    sequence += count
                last_at, after = at, self.offset
            at = self.offset
        if self.no_memory:
            raise MemoryError()
        if self.data.shape[0]:      # the segment may seem to end only because the disk cannot read the rest
            check_read(&self.data[0], <size_t>self.data.shape[0])
        reached, self.offset = at, after
        return sequence, last_at, unread, reached
