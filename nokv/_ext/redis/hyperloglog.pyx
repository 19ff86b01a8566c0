"""HyperLogLog counters in the string format of Redis, so that values can be imported and exported.

A value is a 16-byte header and 16,384 registers. They are either packed into six bits each (dense) or run-length encoded
(sparse). The estimate follows Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017).
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.math cimport INFINITY, llround, sqrt
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp, memcpy, memmove, memset

from nokv._ext.redis.keyspace cimport STRING, Entry, Keyspace

from nokv._ext.redis.replies import CommandError

cdef enum:
    INDEX_BITS = 14
    REGISTERS = 16384
    HEADER_BYTES = 16
    DENSE_BYTES = 12288
    SPARSE_BYTES_MAX = 3000
    SPARSE_VALUE_MAX = 32
    SPARSE_ELEMENTS_MAX = 16            # each one searches the counter, so unpacking it is faster for more
    ESTIMATES_MAX = 512

cdef bytes EMPTY_COUNTER = b"HYLL\1" + bytes(10) + b"\x80\x7f\xff"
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
            index, size = index + run, size + write_run(&body[size], found, run)
            self.dense = found > SPARSE_VALUE_MAX or HEADER_BYTES + size > SPARSE_BYTES_MAX
        if self.dense:
            size = DENSE_BYTES
            memset(body, 0, sizeof(body))
            for index in range(REGISTERS):
                bit = 6 * index
                body[bit // 8] |= self.registers[index] << bit % 8 & 255
                body[bit // 8 + 1] |= self.registers[index] >> (8 - bit % 8)
        return (b"HYLL\0" if self.dense else b"HYLL\1") + bytes(10) + b"\x80" + (<char*>body)[:size]


cdef inline Py_ssize_t write_run(uint8_t* out, uint8_t value, Py_ssize_t run) noexcept nogil:
    """Write the sparse code for `run` registers with this value, and return its size. Only zeros may run past 4."""
    if not value and run > 64:
        out[0], out[1] = 0x40 | (run - 1) >> 8, (run - 1) & 255
        return 2
    if run:
        out[0] = 0x80 | (value - 1) << 2 | (run - 1) if value else run - 1
    return run > 0


cdef Py_ssize_t raise_sparse(uint8_t* data, Py_ssize_t size, Py_ssize_t index, uint8_t zeros) noexcept nogil:
    """Raise a register of a sparse counter to `zeros`, in a buffer with room for four more bytes.

    Return the new size, 0 if the register is high enough, or -1 if the counter ends before it."""
    cdef Py_ssize_t at = HEADER_BYTES, previous = HEADER_BYTES, width = 0, run = 0, count, _step
    cdef uint8_t[5] codes
    cdef uint8_t code = 0, found
    while index >= run:
        previous, at, index = at, at + width, index - run
        if at >= size:
            return -1
        code = data[at]
        width = 2 if code >> 6 == 1 else 1
        if at + width > size:
            return -1
        run = 1 + (code & 3 if code & 0x80 else (code & 63) << 8 | data[at + 1] if width == 2 else code)
    if (found := (code >> 2 & 31) + 1 if code & 0x80 else 0) >= zeros:
        return 0
    count = write_run(codes, found, index)
    count += write_run(&codes[count], zeros, 1)
    count += write_run(&codes[count], found, run - index - 1)
    memmove(data + at + count, data + at + width, size - at - width)
    memcpy(data + at, codes, count)
    at, size = previous, size + count - width
    for _step in range(5):              # Join neighbouring runs of one value, so that the size is the one in Redis.
        if at + 1 >= size:
            break
        code = data[at]
        if code & 0x80 and code >> 2 == data[at + 1] >> 2 and (code & 3) + (data[at + 1] & 3) < 3:
            data[at + 1] += (code & 3) + 1
            size -= 1
            memmove(data + at, data + at + 1, size - at)
        else:
            at += 2 if code >> 6 == 1 else 1
    return size


cdef int add_sparse(Entry entry, tuple elements) except -2:
    """Return 1 if the counter has changed and 0 if not. Return -1, with no change, if it has to be unpacked."""
    cdef uint8_t[SPARSE_BYTES_MAX + 4] data
    cdef Py_ssize_t size = len(entry.value), index = 0, new_size
    cdef uint8_t zeros
    cdef bint changed = False
    if size > SPARSE_BYTES_MAX or len(elements) > SPARSE_ELEMENTS_MAX:
        return -1
    memcpy(data, PyBytes_AS_STRING(entry.value), size)
    for element in elements:
        zeros = locate(<bytes?>element, &index)
        new_size = raise_sparse(data, size, index, zeros) if zeros <= SPARSE_VALUE_MAX else -1
        if not 0 <= new_size <= SPARSE_BYTES_MAX:
            return -1
        if new_size:
            size, changed = new_size, True
    if changed:
        data[HEADER_BYTES - 1] |= 0x80  # The estimate in the header is stale.
        entry.value, entry.size = PyBytes_FromStringAndSize(<char*>data, size), size
    return changed


cdef int add_dense(Entry entry, tuple elements) except -1:
    """Return 1 if the counter has changed. It is changed in place: `decode_head` has copied it for this entry alone."""
    cdef uint8_t* data = <uint8_t*>PyBytes_AS_STRING(entry.value)
    cdef Py_ssize_t at, index = 0
    cdef unsigned int zeros, shift, pair
    cdef bint changed = False
    for element in elements:
        zeros = locate(<bytes?>element, &index)
        at, shift = HEADER_BYTES + 6 * index // 8, 6 * index % 8
        pair = data[at] | data[at + 1] << 8     # The last register includes the zero byte that ends every bytes object.
        if zeros > pair >> shift & 63:
            pair, changed = pair & ~(63u << shift) | zeros << shift, True
            data[at], data[at + 1] = pair & 255, pair >> 8
    if changed:
        data[HEADER_BYTES - 1] |= 0x80
    return changed


def pfadd_shortcut(Keyspace call not None, bytes key not None, *elements):
    """Run PFADD without unpacking the counter. Return NotImplemented if that is needed, or the value is no counter."""
    cdef Entry entry = call.lookup_key(key, STRING)
    cdef bint is_new = entry is None
    cdef int changed = -1
    if is_new:
        entry = call.replace_key(key, STRING, None)
        entry.value, entry.size = EMPTY_COUNTER, len(EMPTY_COUNTER)
    if len(entry.value) > HEADER_BYTES and entry.value.startswith(b"HYLL\1"):
        changed = add_sparse(entry, elements)
    elif len(entry.value) == HEADER_BYTES + DENSE_BYTES and entry.value.startswith(b"HYLL\0"):
        changed = add_dense(entry, elements)
    if changed < 0:
        return NotImplemented
    if changed or is_new:
        call.save_key(entry, b"pfadd", True)
    return changed != 0 or is_new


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
