"""Reads a sample of a table's entries without the GIL, for the estimates of garbage and of sizes.

Entries are returned as tuples, in which a key is family || user key. Each function names the fields of its tuples. `expiry_ms` is
in Unix ms, and is 0 for an entry that does not expire.

All functions here work in the same way, because no Python object may be touched during a walk. They encode their arguments into
one string of bytes, walk the cursor and record entries in a buffer, and turn that buffer into a list at the end.
"""

from libc.stdint cimport UINT64_MAX, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy

from nokv._ext.base.buffer cimport Buffer, append
from nokv._ext.base.codec cimport get_fixed32, get_fixed64, put_fixed64
from nokv._ext.base.cursor cimport (
    EXPIRY_SIZE,
    KIND_DELETE,
    KIND_SEEK,
    TRAILER_SIZE,
    Cursor,
    Slice,
    compare_internal,
    kind_expires,
    kind_is_reference,
    kind_of,
    put_trailer,
    read_expiry,
    read_trailer,
    sequence_of,
)
from nokv._ext.base.merge cimport OwnedCursor
from nokv._ext.sst.valuefile cimport FORM_PLAIN, Reference, ValueFile, read_reference
from nokv._ext.threads.gilhandoff cimport gil_away, gil_back

from nokv.errors import Corruption

cdef double GOLDEN_RATIO = 0.6180339887498949       # its multiples modulo 1 are spread evenly and never repeat

cdef enum:
    FIXED_POINT_ONE = 1 << 16   # Shares and steps are encoded as integers, after they are multiplied by this.

cdef struct Recorded:           # an entry in the buffer of a walk, where its key follows it
    uint64_t sequence
    uint64_t expiry_ms
    uint64_t value_size         # 0 if the walk does not measure values
    size_t key_size             # 0 if the cursor was not on an entry

cdef enum ResultShape:
    WITH_EXPIRY                 # (key, sequence, expiry_ms)
    WITH_VALUE_SIZE             # (key, sequence, value size)


def sample_references(OwnedCursor source not None, uint64_t step):
    """Return one (key, sequence, expiry_ms) for each `step` bytes that the entries refer to in value files.

    An entry whose value spans several steps is returned once for each of them."""
    cdef Cursor* c = source.c
    cdef Buffer out = Buffer(NULL, 0, 0)
    cdef uint64_t passed = step // 2        # so that each sample comes from the middle of its step
    cdef bint enough_memory = True
    if step == 0:
        raise ValueError("the step must be positive")
    source.check()
    with nogil:
        gil_away()
        c.ops.seek_first(c)
        while c.valid and enough_memory:
            passed += referenced_bytes(c)
            while passed >= step and enough_memory:
                passed -= step
                enough_memory = record_entry(&out, c)
            c.ops.next(c)
        gil_back()
    return finish(source, &out, enough_memory, WITH_EXPIRY)


def sample_ranges(OwnedCursor source not None, list shares not None):
    """Return for each (low, high, share) the (key, sequence, expiry_ms) at this share of the bytes with low <= key < high.

    A share is between 0 and 1. For a range without entries, the result is the next entry, or None."""
    cdef Cursor* c = source.c
    cdef Buffer out = Buffer(NULL, 0, 0)
    cdef bint enough_memory = True
    cdef bytes targets = b"".join(
        [encode_bounds(low, high) + int(share * FIXED_POINT_ONE).to_bytes(4, "little") for low, high, share in shares]
    )
    cdef const uint8_t* at = <const uint8_t*><const char*>targets
    cdef const uint8_t* end = at + len(targets)
    cdef Slice first, last
    cdef uint64_t range_bytes
    source.check()
    with nogil:
        gil_away()
        while at < end and enough_memory and not c.status:
            at = read_key(at, &first)
            at = read_key(at, &last)
            # The first walk measures the range, and the second stops at the wanted share of it.
            range_bytes = walk(c, first, last, UINT64_MAX)
            walk(c, first, last, range_bytes * get_fixed32(at) // FIXED_POINT_ONE)
            at += 4
            enough_memory = record_entry(&out, c)
        gil_back()
    return finish(source, &out, enough_memory, WITH_EXPIRY)


def seek_each(OwnedCursor source not None, list keys not None, uint64_t sequence):
    """Return for each key the first (key, sequence, expiry_ms) at or after its version `sequence`, or None if there is none."""
    cdef Cursor* c = source.c
    cdef Buffer out = Buffer(NULL, 0, 0)
    cdef bint enough_memory = True
    cdef uint8_t[TRAILER_SIZE] trailer
    put_trailer(trailer, sequence, KIND_SEEK)
    cdef bytes suffix = (<const char*>trailer)[:TRAILER_SIZE]
    cdef bytes targets = b"".join([encode_key(key + suffix) for key in keys])
    cdef const uint8_t* at = <const uint8_t*><const char*>targets
    cdef const uint8_t* end = at + len(targets)
    cdef Slice target
    source.check()
    with nogil:
        gil_away()
        while at < end and enough_memory and not c.status:
            at = read_key(at, &target)
            c.ops.seek(c, target)
            enough_memory = record_entry(&out, c)
        gil_back()
    return finish(source, &out, enough_memory, WITH_EXPIRY)


def list_references(OwnedCursor source not None, uint64_t bytes_max):
    """Return (key, sequence, stored value size) of each entry that refers to a value file, until the sizes reach `bytes_max`."""
    cdef Cursor* c = source.c
    cdef Buffer out = Buffer(NULL, 0, 0)
    cdef uint64_t size, passed = 0
    cdef bint enough_memory = True
    source.check()
    with nogil:
        gil_away()
        c.ops.seek_first(c)
        while c.valid and enough_memory and passed < bytes_max:
            size = referenced_bytes(c)
            if size:
                passed += size
                enough_memory = record_sized(&out, c, size)
            c.ops.next(c)
        gil_back()
    return finish(source, &out, enough_memory, WITH_VALUE_SIZE)


def measure_ranges(OwnedCursor source not None, list ranges not None):
    """Return for each (low, high) the bytes of the entries with low <= key < high, as `sample_bytes` counts them."""
    cdef Cursor* c = source.c
    cdef bytes targets = b"".join([encode_bounds(low, high) for low, high in ranges])
    cdef bytearray sizes = bytearray(8 * len(ranges))
    cdef const uint8_t* at = <const uint8_t*><const char*>targets
    cdef const uint8_t* end = at + len(targets)
    cdef uint8_t* out = <uint8_t*><char*>sizes
    cdef uint64_t size
    cdef Slice first, last
    source.check()
    with nogil:
        gil_away()
        while at < end and not c.status:
            at = read_key(at, &first)
            at = read_key(at, &last)
            size = 0
            c.ops.seek(c, first)
            while c.valid and compare_internal(c.key, last) < 0:
                size += inline_bytes(c)
                c.ops.next(c)
            put_fixed64(out, size)
            out += 8
        gil_back()
    source.check()
    return [int.from_bytes(sizes[offset:offset + 8], "little") for offset in range(0, len(sizes), 8)]


def sample_bytes(OwnedCursor source not None, list stepped_ranges not None, uint64_t sequence, double phase):
    """Return for each (low, high, step_bytes) one (key, sequence, value size) per step of keys and values with low <= key < high.

    Deletes, references to value files and entries after `sequence` are left out.

    Samples at equal distances could fall in step with a pattern in the data. So the first one is taken at the fraction `phase`
    of its step, and each further one at another fraction."""
    cdef Cursor* c = source.c
    cdef Buffer out = Buffer(NULL, 0, 0)
    cdef bint enough_memory = True
    cdef bytes targets = b"".join(
        [
            encode_bounds(low, high) + max(int(step_bytes * FIXED_POINT_ONE), 1).to_bytes(8, "little")
            for low, high, step_bytes in stepped_ranges
        ]
    )
    cdef const uint8_t* at = <const uint8_t*><const char*>targets
    cdef const uint8_t* end = at + len(targets)
    cdef double step
    cdef double passed = 0      # the position relative to the start of the step that gets the next sample, in steps
    cdef Slice first, last
    source.check()
    with nogil:
        gil_away()
        while at < end and enough_memory and not c.status:
            at = read_key(at, &first)
            at = read_key(at, &last)
            step = <double>get_fixed64(at) / <double>FIXED_POINT_ONE
            at += 8
            c.ops.seek(c, first)
            while c.valid and enough_memory and compare_internal(c.key, last) < 0:
                if sequence_of(read_trailer(c.key.data + c.key.size - TRAILER_SIZE)) <= sequence:
                    passed += inline_bytes(c) / step
                while passed > phase and enough_memory:
                    passed -= 1
                    phase += GOLDEN_RATIO
                    phase -= <int>phase  # keep only the fraction
                    enough_memory = record_sized(&out, c, inline_bytes(c) - (c.key.size - TRAILER_SIZE))
                c.ops.next(c)
        gil_back()
    return finish(source, &out, enough_memory, WITH_VALUE_SIZE)


def referenced_size(dict values not None, int kind, bytes stored not None):
    """Return the uncompressed size of the value that an entry refers to, without reading the value."""
    cdef bytes encoded = stored[EXPIRY_SIZE:] if kind_expires(kind) else stored
    cdef Slice data = Slice(<const uint8_t*><const char*>encoded, len(encoded))
    cdef Reference ref
    cdef uint32_t size
    if not read_reference(&data, &ref):
        raise Corruption("a reference to a value file is malformed")
    if ref.form == FORM_PLAIN:
        return ref.size
    # A compressed value begins with its uncompressed size (4).
    cdef ValueFile file = values.get(ref.number)
    if file is None or ref.offset > file.size or file.size - ref.offset < 4:
        raise Corruption("a reference points outside its value file")
    with nogil:
        size = get_fixed32(file.base + ref.offset)
    return size


cdef uint64_t inline_bytes(Cursor* c) noexcept nogil:
    """Return the size of the current entry's family, key and value, or 0 if it is a delete or a reference."""
    cdef int kind = kind_of(read_trailer(c.key.data + c.key.size - TRAILER_SIZE))
    cdef size_t expiry_size = EXPIRY_SIZE if kind_expires(kind) else 0
    if kind == KIND_DELETE or kind_is_reference(kind) or c.value.size < expiry_size:
        return 0
    return c.key.size - TRAILER_SIZE + c.value.size - expiry_size


cdef bytes encode_bounds(bytes low, bytes high):
    """Encode two keys as internal keys that sort before all of their versions."""
    return encode_key(low + bytes(TRAILER_SIZE)) + encode_key(high + bytes(TRAILER_SIZE))


cdef bytes encode_key(bytes key):
    """Encode a key as its size (4) and its bytes."""
    return len(key).to_bytes(4, "little") + key


cdef const uint8_t* read_key(const uint8_t* at, Slice* key) noexcept nogil:
    """Read a key that `encode_key` has written, and return the position after it."""
    key.size = get_fixed32(at)
    key.data = at + 4
    return key.data + key.size


cdef uint64_t walk(Cursor* c, Slice first, Slice last, uint64_t stop) noexcept nogil:
    """Move from `first` to the entry that holds byte `stop`, but not past `last`. Return the bytes that were passed."""
    cdef uint64_t passed = 0
    c.ops.seek(c, first)
    while c.valid and compare_internal(c.key, last) < 0:
        passed += c.key.size + c.value.size
        if passed > stop:
            break
        c.ops.next(c)
    return passed


cdef uint64_t referenced_bytes(Cursor* c) noexcept nogil:
    """Return the size of the value that the current entry refers to, or 0 if it is no sound reference."""
    cdef int kind = kind_of(read_trailer(c.key.data + c.key.size - TRAILER_SIZE))
    cdef size_t expiry_size = EXPIRY_SIZE if kind_expires(kind) else 0
    cdef Slice stored = c.value
    cdef Reference ref
    if not kind_is_reference(kind) or stored.size < expiry_size:
        return 0
    stored.data += expiry_size
    stored.size -= expiry_size
    return ref.size if read_reference(&stored, &ref) else 0


cdef inline bint record_entry(Buffer* out, Cursor* c) noexcept nogil:
    """Like `record_sized`, for a walk that does not measure values."""
    return record_sized(out, c, 0)


cdef bint record_sized(Buffer* out, Cursor* c, uint64_t value_size) noexcept nogil:
    """Append the current entry, or an empty key if there is none. Return False if there is no memory."""
    cdef Recorded entry = Recorded(sequence=0, expiry_ms=0, value_size=value_size, key_size=0)
    cdef uint64_t version
    if c.valid:
        entry.key_size = c.key.size - TRAILER_SIZE
        version = read_trailer(c.key.data + entry.key_size)
        entry.sequence = sequence_of(version)
        if kind_expires(kind_of(version)) and c.value.size >= EXPIRY_SIZE:
            entry.expiry_ms = read_expiry(c.value.data)
    return append(out, <uint8_t*>&entry, sizeof(entry)) and append(out, c.key.data, entry.key_size)


cdef list finish(OwnedCursor source, Buffer* out, bint enough_memory, ResultShape shape):
    """Free `out` and return its entries as tuples of this shape, or raise the error of the walk."""
    cdef list entries = []
    cdef size_t offset = 0
    cdef Recorded entry
    try:
        source.check()
        if not enough_memory:
            raise MemoryError
        while offset < out.size:
            memcpy(&entry, out.data + offset, sizeof(entry))        # it may be unaligned in the buffer
            offset += sizeof(entry)
            key = (<const char*>out.data)[offset:offset + entry.key_size]
            offset += entry.key_size
            if entry.key_size == 0:
                entries.append(None)
            elif shape == WITH_EXPIRY:
                entries.append((key, entry.sequence, entry.expiry_ms))
            else:
                entries.append((key, entry.sequence, entry.value_size))
        return entries
    finally:
        free(out.data)
