"""HyperLogLog counters in the string format of Redis, so that values can be imported and exported.

A counter has 16,384 registers. The hash of an element chooses one, and raises it to 1 more than the number of zeros at
the low end of the hash's other bits. The estimate follows Otmar Ertl, "New cardinality estimation algorithms for
HyperLogLog sketches" (2017).

A value begins with a header of 16 bytes: `HYLL`, the encoding, three unused bytes, and a cached estimate whose highest
bit marks it as stale. The *dense* encoding packs the registers into six bits each, beginning with the low bits of a
byte. The *sparse* encoding is a sequence of codes, each of which stands for a run of registers:

  00xxxxxx            x + 1 registers are 0
  01xxxxxx yyyyyyyy   xy + 1 registers are 0
  1vvvvvxx            x + 1 registers have the value v + 1
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.math cimport INFINITY, llround, sqrt
from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp, memcpy, memmove, memset

from nokv._ext.redis.heads cimport STRING, Entry
from nokv._ext.redis.keyspace cimport Keyspace

from nokv._ext.redis.replies import CommandError

cdef enum:
    INDEX_BITS = 14
    REGISTERS = 16384
    REGISTER_BITS = 6
    REGISTER_MASK = 63
    HEADER_BYTES = 16
    STALE = 0x80                        # this bit of the header's last byte marks the cached estimate as stale
    DENSE_BYTES = 12288
    SPARSE_BYTES_MAX = 3000             # Redis's default of hll-sparse-max-bytes
    VALUE_CODE = 0x80                   # the leading bit of 1vvvvvxx
    LONG_ZEROS_CODE = 0x40              # the leading bits of 01xxxxxx yyyyyyyy
    SHORT_ZEROS_MAX = 64
    VALUE_RUN_MAX = 4
    SPARSE_VALUE_MAX = 32
    SPARSE_ELEMENTS_MAX = 16            # a PFADD of more elements unpacks the counter, which beats a search for each
    ESTIMATES_MAX = 512                 # the cache `estimates` is emptied when it has this many entries
    COUNTED_BITS = 64 - INDEX_BITS      # the bits of a hash in which zeros are counted

cdef enum:                              # what `raise_sparse` returns in place of a size
    HIGH_ENOUGH = 0                     # the register already has at least this value
    TRUNCATED = -1                      # the counter ends before the register

cdef enum AddResult:
    ADD_RAISED = -1                     # only for Cython: an exception is set
    UNCHANGED
    CHANGED
    MUST_UNPACK                         # nothing has been changed, and the elements must be added to a `Sketch`

cdef bytes DENSE = b"HYLL\0", SPARSE = b"HYLL\1"
cdef bytes HEADER_END = bytes(10) + b"\x80"     # it marks the cached estimate as stale
cdef bytes EMPTY_COUNTER = SPARSE + HEADER_END + b"\x7f\xff"    # one run of 16,384 zeros
# The last counter that PFCOUNT saw at a key, and its estimate. Redis keeps that in the value, but a read must not write.
cdef dict estimates = {}


cdef uint64_t murmur64a(const uint8_t* data, size_t size) noexcept nogil:
    """Return MurmurHash64A with the seed of Redis, so that an imported counter recognises its elements."""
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
    index[0] = digest % REGISTERS
    digest = (digest >> INDEX_BITS) | (<uint64_t>1 << COUNTED_BITS)        # the extra bit ends the loop
    while not digest & 1:
        digest >>= 1
        zeros += 1
    return zeros


cdef double sigma(double x) noexcept nogil:
    """Return Ertl's correction for the share `x` of registers that are 0. The series is summed until it is stable."""
    cdef double weight = 1, total = x, before = -1
    if x == 1:
        return INFINITY
    while total != before:
        x *= x
        before = total
        total = total + x * weight
        weight *= 2
    return total


cdef double tau(double x) noexcept nogil:
    """Return Ertl's correction for the registers with the highest possible value. `x` is the share of the others."""
    cdef double weight = 1, total = 1 - x, before = -1
    if x == 0 or x == 1:
        return 0
    while total != before:
        x = sqrt(x)
        weight = weight / 2
        before = total
        total = total - (1 - x) * (1 - x) * weight
    return total / 3


cdef inline Py_ssize_t code_bytes(uint8_t first) noexcept nogil:
    return 2 if LONG_ZEROS_CODE <= first < VALUE_CODE else 1


cdef inline uint8_t code_value(uint8_t first) noexcept nogil:
    """Return the value of the registers for which the sparse code with this first byte stands."""
    return ((first >> 2) & 31) + 1 if first & VALUE_CODE else 0


cdef inline Py_ssize_t code_run(const uint8_t* code) noexcept nogil:
    """Return the number of registers for which a sparse code stands."""
    if code[0] & VALUE_CODE:
        return (code[0] & 3) + 1
    if code[0] & LONG_ZEROS_CODE:
        return ((code[0] & 63) << 8 | code[1]) + 1
    return code[0] + 1


cdef class Sketch:
    """The registers of one counter, which start empty."""

    cdef uint8_t[REGISTERS] registers
    cdef bint dense                     # as in Redis, a counter that was dense once is never stored as sparse again

    def merge(self, bytes value not None):
        """Add everything that a stored counter has counted. Raise CommandError if `value` is no counter."""
        if len(value) == HEADER_BYTES + DENSE_BYTES and value.startswith(DENSE):
            self.merge_dense(value)
        elif len(value) >= HEADER_BYTES and value.startswith(SPARSE):
            self.merge_sparse(value, len(value))
        else:
            raise CommandError("WRONGTYPE Key is not a valid HyperLogLog string value.")

    cdef void merge_dense(self, const uint8_t* data) noexcept:
        cdef Py_ssize_t at = HEADER_BYTES, first, index, packed
        self.dense = True
        for first in range(0, REGISTERS, 4):    # three bytes hold four registers
            packed = data[at] | data[at + 1] << 8 | data[at + 2] << 16
            at += 3
            for index in range(first, first + 4):
                self.registers[index] = max(self.registers[index], <uint8_t>(packed & REGISTER_MASK))
                packed >>= REGISTER_BITS

    cdef int merge_sparse(self, const uint8_t* data, Py_ssize_t size) except -1:
        cdef Py_ssize_t at = HEADER_BYTES, first = 0, index, run
        cdef uint8_t value
        while at < size and at + code_bytes(data[at]) <= size:
            run, value = code_run(&data[at]), code_value(data[at])
            if value and first + run <= REGISTERS:
                for index in range(first, first + run):
                    self.registers[index] = max(self.registers[index], value)
            first += run
            at += code_bytes(data[at])
        if first != REGISTERS or at != size:
            raise CommandError("INVALIDOBJ Corrupted HLL object detected")
        return 0

    def add(self, elements):
        """Count these elements. Return True if a register has changed."""
        cdef bytes element
        cdef Py_ssize_t index = 0
        cdef uint8_t zeros
        cdef bint changed = False
        for element in elements:
            zeros = locate(element, &index)
            if zeros > self.registers[index]:
                self.registers[index] = zeros
                changed = True
        return changed

    def estimate(self):
        """Return the estimated number of distinct elements."""
        cdef int[REGISTER_MASK + 1] histogram
        cdef int at
        cdef double size = REGISTERS
        memset(histogram, 0, sizeof(histogram))
        for at in range(REGISTERS):
            histogram[self.registers[at]] += 1
        cdef double total = size * tau((size - histogram[COUNTED_BITS + 1]) / size)
        for at in range(COUNTED_BITS, 0, -1):
            total = (total + histogram[at]) / 2
        # The factor is 1 / (2 ln 2).
        return llround(0.721347520444481703680 * size * size / (total + size * sigma(histogram[0] / size)))

    def encode(self):
        """Return the string to store. Its header marks the cached estimate as stale."""
        cdef uint8_t[DENSE_BYTES + 1] body
        cdef Py_ssize_t index = 0, size = 0, run, bit
        cdef uint8_t value
        cdef uint64_t empty = 0

        # Try the sparse encoding, until a value or the size is too large for it. Zeros are skipped eight at a time.
        while not self.dense and index < REGISTERS:
            value = self.registers[index]
            run = 1
            while not value and index + run + 8 <= REGISTERS and not memcmp(&self.registers[index + run], &empty, 8):
                run += 8
            while index + run < REGISTERS and self.registers[index + run] == value and (not value or run < VALUE_RUN_MAX):
                run += 1
            size += write_run(&body[size], value, run)
            index += run
            self.dense = value > SPARSE_VALUE_MAX or HEADER_BYTES + size > SPARSE_BYTES_MAX

        if self.dense:
            size = DENSE_BYTES
            memset(body, 0, sizeof(body))
            for index in range(REGISTERS):      # a register may span two bytes, so `body` has one byte to spare
                bit = REGISTER_BITS * index
                body[bit // 8] |= (self.registers[index] << (bit % 8)) & 255
                body[bit // 8 + 1] |= self.registers[index] >> (8 - bit % 8)
        return (DENSE if self.dense else SPARSE) + HEADER_END + (<char*>body)[:size]


cdef inline Py_ssize_t write_run(uint8_t* out, uint8_t value, Py_ssize_t run) noexcept nogil:
    """Write the sparse code for `run` registers with this value, and return its size. Only zeros may run past 4."""
    if run == 0:
        return 0
    if value:
        out[0] = VALUE_CODE | (value - 1) << 2 | (run - 1)
    elif run <= SHORT_ZEROS_MAX:
        out[0] = run - 1
    else:
        out[0] = LONG_ZEROS_CODE | (run - 1) >> 8
        out[1] = (run - 1) & 255
    return code_bytes(out[0])


cdef Py_ssize_t raise_sparse(uint8_t* data, Py_ssize_t size, Py_ssize_t index, uint8_t zeros) noexcept nogil:
    """Raise a register of a sparse counter to `zeros`, in a buffer with room for four more bytes.

    Return the new size, HIGH_ENOUGH or TRUNCATED."""
    cdef Py_ssize_t at = HEADER_BYTES, previous = HEADER_BYTES, width = 0, run = 0, count, _unit
    cdef uint8_t[5] codes
    cdef uint8_t value

    # 1. Find the code whose run has the register. `index` becomes its position in that run.
    while index >= run:
        index -= run
        previous = at
        at += width
        if at >= size or at + code_bytes(data[at]) > size:
            return TRUNCATED
        width, run = code_bytes(data[at]), code_run(&data[at])
    value = code_value(data[at])
    if value >= zeros:
        return HIGH_ENOUGH

    # 2. Replace the code by up to three: for the registers before this one, for this one, and for those after it.
    count = write_run(codes, value, index)
    count += write_run(&codes[count], zeros, 1)
    count += write_run(&codes[count], value, run - index - 1)
    memmove(data + at + count, data + at + width, size - at - width)
    memcpy(data + at, codes, count)
    size += count - width

    # 3. Join neighbouring runs of one value. Like Redis, look at five codes from the previous one on, so that the size is the same.
    at = previous
    for _unit in range(5):
        if at + 1 >= size:
            break
        value = code_value(data[at])
        if value and value == code_value(data[at + 1]) and code_run(&data[at]) + code_run(&data[at + 1]) <= VALUE_RUN_MAX:
            data[at + 1] += code_run(&data[at])
            size -= 1
            memmove(data + at, data + at + 1, size - at)
        else:
            at += code_bytes(data[at])
    return size


cdef AddResult add_sparse(Entry entry, tuple elements) except ADD_RAISED:
    """Add a few elements to a sparse counter. The work is done on a copy, which replaces the value only if all of them fit."""
    cdef uint8_t[SPARSE_BYTES_MAX + 4] data
    cdef Py_ssize_t size = len(entry.value), index = 0, new_size
    cdef uint8_t zeros
    cdef bint changed = False
    if size > SPARSE_BYTES_MAX or len(elements) > SPARSE_ELEMENTS_MAX:
        return MUST_UNPACK
    memcpy(data, PyBytes_AS_STRING(entry.value), size)
    for element in elements:
        zeros = locate(<bytes?>element, &index)
        if zeros > SPARSE_VALUE_MAX:
            return MUST_UNPACK
        new_size = raise_sparse(data, size, index, zeros)
        if new_size == TRUNCATED or new_size > SPARSE_BYTES_MAX:
            return MUST_UNPACK
        if new_size != HIGH_ENOUGH:
            size = new_size
            changed = True
    if changed:
        data[HEADER_BYTES - 1] |= STALE
        entry.value, entry.size = PyBytes_FromStringAndSize(<char*>data, size), size
    return CHANGED if changed else UNCHANGED


cdef AddResult add_dense(Entry entry, tuple elements) except ADD_RAISED:
    """Add elements to a dense counter. It is changed in place: `decode_head` has copied it for this entry alone."""
    cdef uint8_t* data = <uint8_t*>PyBytes_AS_STRING(entry.value)
    cdef Py_ssize_t at, index = 0
    cdef unsigned int zeros, shift, pair
    cdef bint changed = False
    for element in elements:
        zeros = locate(<bytes?>element, &index)
        at = HEADER_BYTES + REGISTER_BITS * index // 8
        shift = REGISTER_BITS * index % 8
        pair = data[at] | data[at + 1] << 8     # The last register includes the zero byte that ends every bytes object.
        if zeros > (pair >> shift) & REGISTER_MASK:
            pair = (pair & ~(<unsigned int>REGISTER_MASK << shift)) | (zeros << shift)
            data[at], data[at + 1] = pair & 255, pair >> 8
            changed = True
    if changed:
        data[HEADER_BYTES - 1] |= STALE
    return CHANGED if changed else UNCHANGED


def pfadd_shortcut(Keyspace call not None, bytes key not None, *elements):
    """Run PFADD without unpacking the counter. Return NotImplemented if that is needed, or the value is no counter."""
    cdef Entry entry = call.lookup_key(key, STRING)
    cdef bint is_new = entry is None
    cdef AddResult result = MUST_UNPACK
    if is_new:
        entry = call.replace_key(key, STRING, None)
        entry.value, entry.size = EMPTY_COUNTER, len(EMPTY_COUNTER)
    if len(entry.value) > HEADER_BYTES and entry.value.startswith(SPARSE):
        result = add_sparse(entry, elements)
    elif len(entry.value) == HEADER_BYTES + DENSE_BYTES and entry.value.startswith(DENSE):
        result = add_dense(entry, elements)
    if result == MUST_UNPACK:
        return NotImplemented
    if result == CHANGED or is_new:
        call.save_key(entry, b"pfadd", new_version=True)
    return result == CHANGED or is_new


def pfcount_shortcut(Keyspace call not None, bytes key not None, *more):
    """Run PFCOUNT on one key. Return NotImplemented for several."""
    cdef Entry entry
    if more:
        return NotImplemented
    entry = call.lookup_key(key, STRING)
    if entry is None:
        return 0
    if entry.rows:
        return NotImplemented
    counter, estimate = estimates.get(hash(key), (None, 0))
    if counter != entry.value:
        sketch = Sketch()
        sketch.merge(entry.value)
        estimate = sketch.estimate()
        if len(estimates) >= ESTIMATES_MAX:
            estimates.clear()
        estimates[hash(key)] = entry.value, estimate
    return estimate
