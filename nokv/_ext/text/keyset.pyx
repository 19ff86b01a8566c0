"""A set of keys for finding the repeated ones of an import (nokv/backup/transfer/repeats.py).

Python's set keeps an object for each key, which costs more than parsing the row. This one keeps *records* in one buffer: the
hash as a u64, the size as a u32, and the key. The hash is Python's own, so records are valid only in this process, and the
author of a file cannot choose keys that collide.
"""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.mem cimport PyMem_Calloc, PyMem_Free, PyMem_Realloc
from libc.stdint cimport UINT32_MAX, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy, memset

from nokv._ext.base.codec cimport get_fixed32, get_fixed64, put_fixed32, put_fixed64
from nokv._ext.text.cells cimport bytes_between, data_of

cdef extern from *:
    void __builtin_prefetch(const void* address) noexcept nogil

cdef enum:
    SIZE_AT = 8
    HEADER_BYTES = 12
    PARTS = 256                 # one for each value of a byte of the hash
    SLOTS_MIN = 1024
    TAG_BITS = 24               # a slot has 1 + the offset of its record, followed by the low bits of the hash
    PREFETCHED_KEYS = 8

cdef uint64_t TAG_MASK = (1 << TAG_BITS) - 1

LEVELS = 4
"""The number of times that `split` can divide the same keys further."""


cdef inline size_t _record_bytes(const uint8_t* record) noexcept:
    return HEADER_BYTES + <size_t>get_fixed32(record + SIZE_AT)


cdef inline uint64_t _hash_of(key) except? 0:
    return <uint64_t>hash(<bytes?>key) * 0x9E3779B97F4A7C15ULL     # This also fills the high bytes on a 32-bit system.


@cython.final
cdef class KeySet:
    """A hash table with linear probing, which is at most half full."""

    cdef uint8_t* records
    cdef size_t size, capacity          # of `records`
    cdef uint64_t* slots
    cdef size_t slot_count              # a power of two, or 0 before the first key
    cdef size_t count

    def __dealloc__(self):
        PyMem_Free(self.records)
        PyMem_Free(self.slots)

    def __len__(self):
        return self.count

    @property
    def key_bytes(self):
        """The size of all keys."""
        return self.size - HEADER_BYTES * self.count

    def clear(self):
        """Forget the keys, but keep the memory for the next ones."""
        if self.count:
            memset(self.slots, 0, self.slot_count * sizeof(uint64_t))
        self.size = self.count = 0

    def add(self, list keys not None):
        """Add the keys. Return those that an earlier call has added, and the further ones that repeat one of this call."""
        cdef tuple frozen = tuple(keys)
        cdef list earlier = [], within = []
        cdef size_t size_before = self.size
        cdef Py_ssize_t at, found
        cdef bytes key
        self.make_room(len(frozen))
        for at in range(len(frozen)):
            if at + PREFETCHED_KEYS < len(frozen):
                __builtin_prefetch(&self.slots[_hash_of(frozen[at + PREFETCHED_KEYS]) & (self.slot_count - 1)])
            key = <bytes?>frozen[at]
            if <uint64_t>len(key) > UINT32_MAX:
                raise OverflowError("a key has 4 GiB or more")
            found = self.insert(_hash_of(key), data_of(key), len(key))
            if found >= 0:
                (earlier if <size_t>found < size_before else within).append(key)
        return earlier, within

    def add_records(self, bytes records not None):
        """Add a part that `split` has returned. Return the keys that were in the set already."""
        cdef const uint8_t* record = data_of(records)
        cdef const uint8_t* end = record + len(records)
        cdef list repeated = []
        cdef size_t size
        while record < end:
            if end - record < HEADER_BYTES or (size := _record_bytes(record)) > <size_t>(end - record):
                raise ValueError("a record is cut off")
            self.make_room(1)
            if self.insert(get_fixed64(record), record + HEADER_BYTES, size - HEADER_BYTES) >= 0:
                repeated.append(bytes_between(record + HEADER_BYTES, record + size))
            record += size
        return repeated

    def split(self, int level):
        """Return the records in 256 parts. A key always has the same part at one level, and an unrelated one at another."""
        cdef size_t[PARTS] sizes
        cdef size_t at, size
        cdef int shift = 56 - 8 * level
        cdef uint8_t part
        if not 0 <= level < LEVELS:
            raise ValueError(f"no level {level}")

        # 1. Measure the parts, and allocate them.
        memset(sizes, 0, sizeof(sizes))
        at = 0
        while at < self.size:
            size = _record_bytes(self.records + at)
            sizes[<uint8_t>(get_fixed64(self.records + at) >> shift)] += size
            at += size
        cdef list parts = [PyBytes_FromStringAndSize(NULL, sizes[at]) for at in range(<size_t>PARTS)]

        # 2. Fill them.
        memset(sizes, 0, sizeof(sizes))
        at = 0
        while at < self.size:
            size = _record_bytes(self.records + at)
            part = <uint8_t>(get_fixed64(self.records + at) >> shift)
            memcpy(<uint8_t*>data_of(<bytes>parts[part]) + sizes[part], self.records + at, size)
            sizes[part] += size
            at += size
        return parts

    cdef inline Py_ssize_t insert(self, uint64_t key_hash, const uint8_t* key, size_t size) except -2:
        """Return the offset of the key's record if it has one. Otherwise add one, for which a slot is free, and return -1."""
        cdef size_t at = key_hash & (self.slot_count - 1)
        cdef uint8_t* record
        while self.slots[at]:
            if (self.slots[at] ^ key_hash) & TAG_MASK == 0:
                record = self.records + (self.slots[at] >> TAG_BITS) - 1
                if get_fixed32(record + SIZE_AT) == size and memcmp(record + HEADER_BYTES, key, size) == 0:
                    return record - self.records
            at = (at + 1) & (self.slot_count - 1)

        if HEADER_BYTES + size > self.capacity - self.size:
            record = <uint8_t*>PyMem_Realloc(self.records, (self.size + HEADER_BYTES + size) * 3 // 2)
            if record == NULL:
                raise MemoryError
            self.records = record
            self.capacity = (self.size + HEADER_BYTES + size) * 3 // 2
        record = self.records + self.size
        put_fixed64(record, key_hash)
        put_fixed32(record + SIZE_AT, <uint32_t>size)
        memcpy(record + HEADER_BYTES, key, size)
        self.slots[at] = (<uint64_t>self.size + 1) << TAG_BITS | key_hash & TAG_MASK
        self.size += HEADER_BYTES + size
        self.count += 1
        return -1

    cdef inline int make_room(self, size_t keys) except -1:
        """Make sure that this many further keys find a free slot."""
        cdef size_t slot_count = max(self.slot_count, <size_t>SLOTS_MIN), offset = 0, at
        cdef uint64_t key_hash
        while slot_count < 2 * (self.count + keys):
            slot_count *= 2
        if slot_count == self.slot_count:
            return 0
        cdef uint64_t* slots = <uint64_t*>PyMem_Calloc(slot_count, sizeof(uint64_t))
        if slots == NULL:
            raise MemoryError
        PyMem_Free(self.slots)
        self.slots, self.slot_count = slots, slot_count
        while offset < self.size:
            key_hash = get_fixed64(self.records + offset)
            at = key_hash & (slot_count - 1)
            while slots[at]:
                at = (at + 1) & (slot_count - 1)
            slots[at] = (<uint64_t>offset + 1) << TAG_BITS | key_hash & TAG_MASK
            offset += _record_bytes(self.records + offset)
        return 0
