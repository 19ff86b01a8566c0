"""HyperLogLog counters in the string format of Redis, so that values can be imported and exported.

A value is a 16-byte header and 16,384 registers. They are either packed into six bits each (dense) or run-length encoded
(sparse). The estimate follows Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017).
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.math cimport INFINITY, llround, sqrt
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp, memset

from nokv._ext.redis.keyspace cimport STRING, Entry, Keyspace

from nokv._ext.redis.replies import CommandError

cdef enum:
    INDEX_BITS = 14
    REGISTERS = 16384
    HEADER_BYTES = 16
    DENSE_BYTES = 12288
    SPARSE_BYTES_MAX = 3000
    SPARSE_VALUE_MAX = 32
    ESTIMATES_MAX = 512

# The last counter that PFCOUNT saw at a key, and its estimate. Redis keeps that in the value, but a read must not write.
cdef dict estimates = {}


cdef uint64_t murmur64a(const uint8_t* data, size_t size) noexcept nogil:
    cdef uint64_t factor = 0xC6A4A7935BD1E995ULL, word, digest = 0xADC83B19ULL ^ (size * factor)
    cdef size_t at, start
    for start in range(0, size, 8):
        word = 0
        for at in range(min(size - start, <size_t>8)):
            word |= <uint64_t>data[start + at] << 8 * at
        if size - start >= 8:
            word *= factor
            word = (word ^ word >> 47) * factor
        digest = (digest ^ word) * factor
    digest = (digest ^ digest >> 47) * factor
    return digest ^ digest >> 47


cdef inline uint8_t locate(bytes element, Py_ssize_t* index) noexcept:
    """Set the index of the element's register, and return the value that the register must at least have."""
    cdef uint64_t digest = murmur64a(<const uint8_t*>PyBytes_AS_STRING(element), len(element))
    cdef uint8_t zeros = 1
    index[0], digest = digest % REGISTERS, digest >> INDEX_BITS | <uint64_t>1 << (64 - INDEX_BITS)
    while not digest & 1:
        digest, zeros = digest >> 1, zeros + 1
    return zeros


cdef double sigma(double x) noexcept nogil:
    cdef double weight = 1, total = x, before = -1
    if x == 1:
        return INFINITY
    while total != before:
        x *= x
        before, total = total, total + x * weight
        weight *= 2
    return total


cdef double tau(double x) noexcept nogil:
    cdef double weight = 1, total = 1 - x, before = -1
    if x == 0 or x == 1:
        return 0
    while total != before:
        x, weight = sqrt(x), weight / 2
        before, total = total, total - (1 - x) * (1 - x) * weight
    return total / 3


cdef class Sketch:
    """The registers of one counter, which start empty."""

    cdef uint8_t[REGISTERS] registers
    cdef bint dense

    def merge(self, bytes value not None):
        """Add everything that a stored counter has counted. Raise CommandError if `value` is no counter."""
        cdef const uint8_t* data = value
        cdef Py_ssize_t size = len(value), at = HEADER_BYTES, index = 0, run, four, offset
        cdef uint8_t code, found
        if size < HEADER_BYTES or value[:4] != b"HYLL" or data[4] > 1 or (not data[4] and size != at + DENSE_BYTES):
            raise CommandError("WRONGTYPE Key is not a valid HyperLogLog string value.")
        if not data[4]:
            self.dense = True
            for index in range(0, REGISTERS, 4):
                four, at = data[at] | data[at + 1] << 8 | data[at + 2] << 16, at + 3
                for offset in range(4):
                    self.registers[index + offset] = max(self.registers[index + offset], <uint8_t>(four >> 6 * offset & 63))
            return
        while at < size:
            code, found = data[at], 0
            if code & 0x80:
                run, found = (code & 3) + 1, (code >> 2 & 31) + 1
            elif code & 0x40:
                at += 1
                run = ((code & 63) << 8 | data[at]) + 1
            else:
                run = code + 1
            if found and index + run <= REGISTERS:
                for offset in range(index, index + run):
                    self.registers[offset] = max(self.registers[offset], found)
            at, index = at + 1, index + run
        if index != REGISTERS or at != size:
            raise CommandError("INVALIDOBJ Corrupted HLL object detected")

    def add(self, elements):
        """Count these elements. Return True if a register has changed."""
        cdef bytes element
        cdef Py_ssize_t index = 0
        cdef uint8_t zeros
        cdef bint changed = False
        for element in elements:
            zeros = locate(element, &index)
            if zeros > self.registers[index]:
                self.registers[index], changed = zeros, True
        return changed

    def estimate(self):
        cdef int[64] histogram
        cdef int at
        cdef double size = REGISTERS
        memset(histogram, 0, sizeof(histogram))
        for at in range(REGISTERS):
            histogram[self.registers[at]] += 1
        cdef double total = size * tau((size - histogram[65 - INDEX_BITS]) / size)
        for at in range(64 - INDEX_BITS, 0, -1):
            total = (total + histogram[at]) / 2
        return llround(0.721347520444481703680 * size * size / (total + size * sigma(histogram[0] / size)))

    def encode(self):
        """Return the string to store. Its header marks the cached estimate as stale."""
        cdef uint8_t[DENSE_BYTES + 1] body
        cdef Py_ssize_t index = 0, size = 0, run, bit
        cdef uint8_t found
        cdef uint64_t empty = 0
        while not self.dense and index < REGISTERS:
            found, run = self.registers[index], 1
            while not found and index + run + 8 <= REGISTERS and not memcmp(&self.registers[index + run], &empty, 8):
                run += 8
            while index + run < REGISTERS and self.registers[index + run] == found and (not found or run < 4):
                run += 1
            if not found and run > 64:
                body[size] = 0x40 | (run - 1) >> 8
                size += 1
            body[size] = 0x80 | (found - 1) << 2 | (run - 1) if found else (run - 1) & 255
            index, size = index + run, size + 1
            self.dense = found > SPARSE_VALUE_MAX or HEADER_BYTES + size > SPARSE_BYTES_MAX
        if self.dense:
            size = DENSE_BYTES
            memset(body, 0, sizeof(body))
            for index in range(REGISTERS):
                bit = 6 * index
                body[bit // 8] |= self.registers[index] << bit % 8 & 255
                body[bit // 8 + 1] |= self.registers[index] >> (8 - bit % 8)
        return (b"HYLL\0" if self.dense else b"HYLL\1") + bytes(10) + b"\x80" + (<char*>body)[:size]


def pfadd_shortcut(Keyspace call not None, bytes key not None, *elements):
    """Run PFADD on a dense counter without unpacking it. Return NotImplemented for any other value."""
    cdef Entry entry = call.lookup_key(key, STRING)
    if entry is None or len(entry.value) != HEADER_BYTES + DENSE_BYTES or not entry.value.startswith(b"HYLL\0"):
        return NotImplemented
    cdef uint8_t* data = <uint8_t*>PyBytes_AS_STRING(entry.value)
    cdef Py_ssize_t at, index = 0
    cdef unsigned int zeros, shift, pair
    cdef bint changed = False
    for element in elements:
        zeros = locate(<bytes?>element, &index)
        at, shift = HEADER_BYTES + 6 * index // 8, 6 * index % 8
        pair = data[at] | data[at + 1] << 8     # The last register includes the zero byte that ends every bytes object.
        if zeros > pair >> shift & 63:
            if not changed:
                entry.value, changed = PyBytes_FromStringAndSize(<char*>data, len(entry.value)), True
                data = <uint8_t*>PyBytes_AS_STRING(entry.value)
                data[HEADER_BYTES - 1] |= 0x80  # The estimate in the header is stale.
            pair = pair & ~(63u << shift) | zeros << shift
            data[at], data[at + 1] = pair & 255, pair >> 8
    if changed:
        call.save_key(entry, b"pfadd", True)
    return changed


def pfcount_shortcut(Keyspace call not None, bytes key not None, *more):
    """Run PFCOUNT on one key. Return NotImplemented for several."""
    cdef Entry entry
    if more:
        return NotImplemented
    if (entry := call.lookup_key(key, STRING)) is None:
        return 0
    if entry.rows:
        return NotImplemented
    known = estimates.get(hash(key))
    if known is None or known[0] != entry.value:
        sketch = Sketch()
        sketch.merge(entry.value)
        if len(estimates) >= ESTIMATES_MAX:
            estimates.clear()
        known = estimates[hash(key)] = entry.value, sketch.estimate()
    return known[1]
