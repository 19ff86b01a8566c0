"""Dictionaries for packed values, and the samples from which they are trained.

A value is packed by itself, so that a get decodes nothing else. A short value has few repetitions of its own, so it is packed
with a dictionary of strings that are common in the table's values (base/symbols.h).

A `Sample` collects values from the input of a flush or a compaction. Six sevenths of it train a dictionary. The last seventh is
held out, so that a new dictionary and an old one can be compared on values that neither has seen. `nokv.engine.sst.encoding`
decides when to train. Sampling, training and measuring release the GIL.
"""

from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcpy, memset

from nokv._ext.base.buffer cimport Buffer, append, reserve
from nokv._ext.base.cursor cimport (
    CURSOR_CORRUPT,
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    EXPIRY_SIZE,
    KIND_DELETE,
    KIND_EXPIRING_PUT,
    KIND_PUT,
    TRAILER_SIZE,
    Cursor,
    Slice,
    compare_internal,
    kind_of,
    read_trailer,
)
from nokv._ext.base.merge cimport OwnedCursor
from nokv._ext.base.symbols cimport (
    SLACK,
    SYMBOL_MAX,
    SYMBOL_MIN,
    SYMBOLS_MAX,
    Packer,
    Symbol,
    Symbols,
    pack,
    pack_bound,
    packer_start,
    train_symbols,
)
from nokv._ext.sst.block cimport DIGEST_BYTES, PACKED_SIZE_MIN
from nokv._ext.threads.gilhandoff cimport gil_away, gil_back

try:
    from _blake2 import blake2b         # importing hashlib would load OpenSSL, which takes longer than opening a directory
except ImportError:
    from hashlib import blake2b

from nokv.errors import InvariantError

cdef extern from *:
    """
    static inline int nokv_publish(void* place, void* value) {
        void* none = NULL;
        return __atomic_compare_exchange_n((void**)place, &none, value, 0, __ATOMIC_ACQ_REL, __ATOMIC_ACQUIRE);
    }
    """
    bint nokv_publish(void* place, void* value) noexcept nogil

cdef enum:
    PIECE_MAX = 2048                    # bytes that a sample takes from one value
    SAMPLE_MAX = 16 << 20               # the most that training accepts
    ENTRIES_EACH_MAX = 1024             # entries that `take_at` looks at after one start key
    PARTS = 7                           # the i-th value belongs to part i % PARTS; a prime, so that periodic data reaches all parts
    HELD_OUT_PART = 0                   # no dictionary is trained on this part
    PILOT_PART = 1                      # a pilot (see `train`) is trained on this part alone

DIGEST_SIZE = DIGEST_BYTES


def digest_of(bytes encoded not None):
    """Return the digest that identifies the dictionary with this encoding."""
    return blake2b(encoded, digest_size=DIGEST_BYTES).digest()


cdef class Dictionary:
    """The symbols of one dictionary. All open tables of a directory that name the same digest share one of these objects."""

    def __init__(self, bytes digest not None):
        self.digest = digest

    def __dealloc__(self):
        free(self.symbols)

    def encode(self):
        """Return the payload of a dictionary block."""
        cdef const Symbols* symbols = loaded_symbols(&self.symbols)
        cdef size_t size = 0
        cdef uint32_t i
        if symbols == NULL:
            raise InvariantError("the dictionary has not been loaded")
        for i in range(symbols.count):
            size += 1 + symbols.items[i].size
        encoded = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>size)
        cdef uint8_t* out = <uint8_t*><char*>encoded
        for i in range(symbols.count):
            out[0] = symbols.items[i].size
            memcpy(out + 1, symbols.items[i].bytes, out[0])
            out += 1 + out[0]
        return encoded


cdef int load_symbols(Symbols** shared, const uint8_t* data, size_t size) noexcept nogil:
    cdef size_t offset = 0, length, count_max = min(size // (1 + SYMBOL_MIN), <size_t>SYMBOLS_MAX)
    cdef Symbols* symbols = <Symbols*>calloc(1, sizeof(Symbols) + count_max * sizeof(Symbol))
    if symbols == NULL:
        return CURSOR_NO_MEMORY
    # Each symbol is a byte with its length, and then its bytes.
    while offset < size:
        length = data[offset]
        if length < SYMBOL_MIN or length > SYMBOL_MAX or length >= size - offset or symbols.count == count_max:
            free(symbols)
            return CURSOR_CORRUPT
        memcpy(symbols.items[symbols.count].bytes, data + offset + 1, length)
        symbols.items[symbols.count].size = <uint8_t>length
        symbols.count += 1
        offset += 1 + length
    cdef bint published = nokv_publish(shared, symbols)
    if not published:                   # another thread has loaded the same dictionary first
        free(symbols)
    return CURSOR_OK


cdef inline Slice packable(const Cursor* c, size_t size_max) noexcept nogil:
    """Return the part of the cursor's value that a table would try to pack. It is empty if there is none."""
    cdef int kind = kind_of(read_trailer(c.key.data + c.key.size - TRAILER_SIZE))
    cdef Slice value = c.value
    if kind == KIND_EXPIRING_PUT and value.size >= EXPIRY_SIZE:
        value.data += EXPIRY_SIZE
        value.size -= EXPIRY_SIZE
    elif kind != KIND_PUT:
        value.size = 0
    if value.size < PACKED_SIZE_MIN or value.size > size_max:
        value.size = 0
    return value


def count_values(OwnedCursor source not None, size_t sampled_bytes_max, size_t value_bytes_max):
    """Measure the values under the cursor, so that the caller can decide how to sample them.

    Return their number, the size of those that a Sample of `sampled_bytes_max` takes from, and the size of the others that have
    at most `value_bytes_max` bytes."""
    cdef uint64_t count = 0, total = 0, others = 0
    cdef size_t size
    source.check()
    with nogil:
        gil_away()
        source.c.ops.seek_first(source.c)
        while source.c.valid:
            if kind_of(read_trailer(source.c.key.data + source.c.key.size - TRAILER_SIZE)) != KIND_DELETE:
                count += 1
            size = packable(source.c, sampled_bytes_max).size
            total += size
            if size == 0 and source.c.value.size <= value_bytes_max:
                others += source.c.value.size
            source.c.ops.next(source.c)
        gil_back()
    source.check()
    return count, total, others


cdef struct Values:
    Buffer data
    Buffer ends                         # a uint32_t for each value: where it ends in `data`


cdef inline size_t value_count(const Values* values) noexcept nogil:
    return values.ends.size // sizeof(uint32_t)


cdef bint add_value(Values* values, const uint8_t* data, size_t size) noexcept nogil:
    """Append a value, followed by the slack that the packer may read. Return False if there is no memory."""
    cdef uint32_t end = <uint32_t>(values.data.size + size)
    if not reserve(&values.data, size + SLACK) or not append(&values.ends, <uint8_t*>&end, sizeof(end)):
        return False
    append(&values.data, data, size)
    memset(values.data.data + end, 0, SLACK)
    return True


cdef class Sample:
    """Values of at most `value_bytes_max` bytes. One in seven is held out of training and is used to compare dictionaries."""
    cdef Values values
    cdef size_t value_bytes_max

    def __init__(self, size_t value_bytes_max):
        self.value_bytes_max = value_bytes_max

    def __dealloc__(self):
        free(self.values.data.data)
        free(self.values.ends.data)

    @property
    def size(self):
        """The number of bytes in the sample."""
        return self.values.data.size

    cdef bint take(self, Slice value) noexcept nogil:
        """Add a value, or a piece of a long one. Return False if there is no memory."""
        cdef size_t pieces = value.size // PIECE_MAX
        if value.size == 0 or self.values.data.size >= SAMPLE_MAX - PIECE_MAX:
            return True
        if pieces:
            # Vary which piece is taken from a long value, so that the sample does not consist of their beginnings.
            return add_value(&self.values, value.data + value_count(&self.values) % pieces * PIECE_MAX, PIECE_MAX)
        return add_value(&self.values, value.data, value.size)

    def take_evenly(self, OwnedCursor source not None, uint64_t divisor, size_t bytes_max):
        """Walk the whole cursor and take one in `divisor` of its value bytes, until the sample has `bytes_max`."""
        cdef Cursor* c = source.c
        cdef uint64_t seen = 0
        cdef bint enough_memory = True
        cdef Slice value
        source.check()
        with nogil:
            gil_away()
            c.ops.seek_first(c)
            while c.valid and enough_memory and self.values.data.size < bytes_max:
                value = packable(c, self.value_bytes_max)
                seen += value.size
                if self.values.data.size * divisor < seen:
                    enough_memory = self.take(value)
                c.ops.next(c)
            gil_back()
        source.check()
        if not enough_memory:
            raise MemoryError

    def take_at(self, OwnedCursor source not None, list starts not None, size_t bytes_each):
        """Take about `bytes_each` bytes of values after each of `starts`, which are sorted keys (family || user key)."""
        cdef list targets = [<bytes?>start + bytes(<int>TRAILER_SIZE) for start in starts]
        cdef size_t i, count = len(targets)
        cdef bint enough_memory = True
        source.check()
        cdef Slice* keys = <Slice*>malloc((count + 1) * sizeof(Slice))
        if keys == NULL:
            raise MemoryError
        for i in range(count):
            keys[i] = Slice(<const uint8_t*><const char*>(<bytes>targets[i]), len(targets[i]))
        with nogil:
            gil_away()
            for i in range(count):
                if i == 0 or compare_internal(source.c.key, keys[i]) < 0:       # never go back: no value is taken twice
                    source.c.ops.seek(source.c, keys[i])
                enough_memory = self.take_from(source.c, (i + 1) * bytes_each)
                if not enough_memory or not source.c.valid:
                    break
            gil_back()
        free(keys)
        source.check()
        if not enough_memory:
            raise MemoryError

    cdef bint take_from(self, Cursor* c, size_t size_wanted) noexcept nogil:
        """Take values from the cursor's position until the whole sample has `size_wanted` bytes. Return False if there is no
        memory."""
        cdef int entries = 0
        while c.valid and self.values.data.size < size_wanted and entries < ENTRIES_EACH_MAX:
            if not self.take(packable(c, self.value_bytes_max)):
                return False
            entries += 1
            c.ops.next(c)
        return True

    cdef inline Slice value_at(self, size_t i) noexcept nogil:
        cdef const uint32_t* ends = <const uint32_t*>self.values.ends.data
        cdef uint32_t start = ends[i - 1] if i else 0
        return Slice(self.values.data.data + start, ends[i] - start)

    def train(self, *, bint pilot=False):
        """Return a new dictionary. A pilot is trained on a sixth of the data, and shows whether full training is worth its time."""
        cdef Dictionary made = Dictionary(b"")
        cdef bint is_chosen
        cdef Values chosen
        cdef Slice value
        cdef bint enough_memory = True
        cdef size_t i
        memset(&chosen, 0, sizeof(chosen))
        with nogil:
            gil_away()
            for i in range(value_count(&self.values)):
                is_chosen = (i % PARTS == PILOT_PART) if pilot else (i % PARTS != HELD_OUT_PART)
                if enough_memory and is_chosen:
                    value = self.value_at(i)
                    enough_memory = add_value(&chosen, value.data, value.size)
            if enough_memory:
                made.symbols = train_symbols(chosen.data.data, <const uint32_t*>chosen.ends.data, value_count(&chosen))
            free(chosen.data.data)
            free(chosen.ends.data)
            gil_back()
        if made.symbols == NULL:
            raise MemoryError
        made.digest = digest_of(made.encode())
        return made

    def packed_share(self, Dictionary dictionary):
        """Return the packed size of the held-out values as a fraction of their size. `dictionary` may be None."""
        cdef const Symbols* symbols = NULL if dictionary is None else loaded_symbols(&dictionary.symbols)
        cdef size_t i = HELD_OUT_PART, raw = 0, packed = 0
        cdef Slice value
        cdef Packer* packer = <Packer*>malloc(sizeof(Packer) + pack_bound(PIECE_MAX))
        if packer == NULL:
            raise MemoryError
        with nogil:
            gil_away()
            packer_start(packer, symbols)
            while i < value_count(&self.values):
                value = self.value_at(i)
                raw += value.size
                # One byte stands for the varint of the size. A value that does not shrink is stored as it is.
                packed += min(1 + pack(packer, value.data, value.size, <uint8_t*>(packer + 1)), value.size)
                i += PARTS
            gil_back()
        free(packer)
        return <double>packed / <double>raw if raw else 1.0
