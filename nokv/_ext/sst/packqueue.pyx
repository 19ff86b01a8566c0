"""Lets a writer that has to pause for a flush pack values for that flush.

Packing is most of the work of a flush of compressible values, and one thread cannot keep up with a writer. The queue
lists the values of the memtable in key order. The flush passes them from the front, and a pausing writer packs them
from the back, until the two meet. Neither ever waits for the other: the flush itself packs whatever is not finished
when it gets there, so a value is packed twice at worst.
"""

cimport cython
from libc.stdint cimport uint8_t, uint32_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcpy

from nokv._ext.base.buffer cimport append
from nokv._ext.base.cursor cimport TRAILER_SIZE, Cursor, Slice, kind_of, read_trailer
from nokv._ext.sst.groupwriter cimport expiry_size, is_packable
from nokv._ext.threads.clock cimport nokv_monotonic_ns
from nokv._ext.threads.gilhandoff cimport gil_away, gil_back
from nokv._ext.threads.scheduling cimport nokv_pass

cdef extern from *:
    """
    static inline size_t nokv_load_size(const size_t* place) { return __atomic_load_n(place, __ATOMIC_ACQUIRE); }
    static inline void nokv_store_size(size_t* place, size_t size) { __atomic_store_n(place, size, __ATOMIC_RELEASE); }
    static inline void nokv_prefetch_value(const uint8_t* value, size_t size) {
        for (size_t at = 0; at < size + 63 && at < 1024; at += 64) __builtin_prefetch(value + at, 0, 2);
    }
    """
    size_t load_size "nokv_load_size"(const size_t* place) noexcept nogil
    void store_size "nokv_store_size"(size_t* place, size_t size) noexcept nogil
    void prefetch_value "nokv_prefetch_value"(const uint8_t* value, size_t size) noexcept nogil

cdef enum:
    AHEAD = 2                           # the start of a value is prefetched this many values before it is packed
    JOB_BYTES_MAX = 1 << 20             # a larger value could prolong a pause
    QUEUE_BYTES_MAX = 1 << 30           # later values are left to the flush
    STEP_BYTES = 4096                   # the writer looks at the clock and at the flush after packing this much
    PASS_ENTRIES = 1024                 # the listing offers the processor to others after this many entries


@cython.final
cdef class PackQueue:
    """The values under `source`, a cursor over a memtable that takes no more writes. Creating it moves the cursor.

    The table must be built from the same cursor, from its first entry, and with the same `dictionary`."""

    def __cinit__(self, OwnedCursor source not None, Dictionary dictionary):
        cdef bint listed
        self.source = source
        self.dictionary = dictionary
        source.check()
        with nogil:
            gil_away()
            listed = self.list_jobs()
            gil_back()
        source.check()
        if not listed:
            raise MemoryError
        self.count = self.back = self.jobs.size // sizeof(Job)

    def __dealloc__(self):
        free(self.jobs.data)
        free(self.packed)

    cdef bint list_jobs(self) noexcept nogil:
        """List the values that may be packed, in key order. Return False if there is no memory."""
        cdef Cursor* c = self.source.c
        cdef Job job = Job(NULL, 0, 0, 0, 0)
        cdef size_t steps = 0
        c.ops.seek_first(c)
        while c.valid and self.value_bytes < QUEUE_BYTES_MAX:
            job.kind = kind_of(read_trailer(c.key.data + c.key.size - TRAILER_SIZE))
            if c.value.size <= JOB_BYTES_MAX and is_packable(job.kind, c.value.size):
                job.value = c.value.data
                job.size = <uint32_t>c.value.size
                self.value_bytes += job.size
                if not append(&self.jobs, <uint8_t*>&job, sizeof(job)):
                    return False
            steps += 1
            if steps % PASS_ENTRIES == 0:
                nokv_pass()
            c.ops.next(c)
        return True

    def work(self, double seconds):
        """Pack values for about `seconds` without the GIL, or until none are left. Return the seconds spent."""
        cdef long long began = nokv_monotonic_ns()
        if self.busy or self.back <= load_size(&self.front):
            return 0.0
        if self.packed == NULL:
            try:
                self.packer = ValuePacker(self.dictionary)
            except MemoryError:         # the flush does the work instead
                return 0.0
            self.packed = <uint8_t*>malloc(self.value_bytes)        # only the part that is used takes memory
            if self.packed == NULL:
                return 0.0
        self.busy = True
        with nogil:
            self.pack_until(began + <long long>(seconds * 1e9))
        self.busy = False
        return <double>(nokv_monotonic_ns() - began) / 1e9

    cdef void pack_until(self, long long deadline_ns) noexcept nogil:
        """Pack values from the back of the queue until the deadline, or until the flush has reached them."""
        cdef size_t back = self.back, done = 0
        cdef Job* job
        cdef Slice packed
        while back:
            job = <Job*>self.jobs.data + back - 1
            if back > AHEAD:            # the values are in key order, and so scattered over the memtable
                prefetch_value((job - AHEAD).value, (job - AHEAD).size)
            if not self.packer.pack(expiry_size(job.kind), Slice(job.value, job.size), &packed):
                break
            if packed.size:             # it is smaller than the value, so `packed` has room
                memcpy(self.packed + self.packed_bytes, packed.data, packed.size)
                job.packed_offset = <uint32_t>self.packed_bytes
                job.packed_size = <uint32_t>packed.size
                self.packed_bytes += packed.size
            back -= 1
            done += job.size
            if done >= STEP_BYTES:
                done = 0
                # This release store publishes the finished jobs to the flush.
                store_size(&self.back, back)
                if back <= load_size(&self.front) or nokv_monotonic_ns() >= deadline_ns:
                    break
        store_size(&self.back, back)

    cdef Slice take(self, Slice value) noexcept nogil:
        cdef size_t index = self.front
        cdef const Job* job = <const Job*>self.jobs.data
        # Not every value has a job. One that has is recognized by its address in the memtable.
        if index == self.count or job[index].value != value.data or job[index].size != value.size:
            return Slice(NULL, 0)
        store_size(&self.front, index + 1)
        if index + AHEAD < load_size(&self.back):
            prefetch_value(job[index + AHEAD].value, job[index + AHEAD].size)
        if index < load_size(&self.back) or job[index].packed_size == 0:
            return Slice(NULL, 0)
        self.taken += 1
        return Slice(self.packed + job[index].packed_offset, job[index].packed_size)
