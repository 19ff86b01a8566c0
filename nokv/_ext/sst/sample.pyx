"""Reads a sample of a table's entries without the GIL, for the estimates of garbage and of sizes.

An entry is returned as (family || user key, sequence, expiry in Unix ms or 0).

All functions here work in the same way, because no Python object may be touched during a walk. They encode their arguments into
one string of bytes, walk the cursor and record entries in a buffer, and turn that buffer into a list at the end.
"""

from libc.stdint cimport UINT64_MAX, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free

from nokv._ext.base.buffer cimport Buffer, append
from nokv._ext.base.codec cimport get_fixed32, get_fixed64, put_fixed32, put_fixed64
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
    HEAD = 20                   # of a recorded entry: sequence (8) | expiry (8) | size of the key (4)
    HEAD_EXPIRY_AT = 8
    HEAD_KEY_SIZE_AT = 16
    PARTS = 1 << 16             # the resolution of a share


def sample_references(OwnedCursor source not None, uint64_t step):
    """Return one entry for each `step` bytes that the entries refer to in value files. A larger value comes repeatedly."""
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
    return finish(source, &out, enough_memory)


def sample_ranges(OwnedCursor source not None, list places not None):
    """Return for each (low, high, share) the entry that lies at this share of the bytes with low <= key < high.

    For a range without entries, the result is the next entry, or None."""
    cdef Cursor* c = source.c
    cdef Buffer out = Buffer(NULL, 0, 0)
    cdef bint enough_memory = True
    cdef bytes targets = b"".join(
        [encode_bounds(low, high) + int(share * PARTS).to_bytes(4, "little") for low, high, share in places]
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
            walk(c, first, last, range_bytes * get_fixed32(at) // PARTS)
            at += 4
            enough_memory = record_entry(&out, c)
        gil_back()
    return finish(source, &out, enough_memory)


def seek_each(OwnedCursor source not None, list keys not None, uint64_t sequence):
    """Return for each key the first entry at or after its version `sequence`, or None if there is none."""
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
    return finish(source, &out, enough_memory)


def list_references(OwnedCursor source not None, uint64_t bytes_max):
    """Return the first entries that refer to `bytes_max` of value files, each with its stored size in place of its expiry."""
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
    return finish(source, &out, enough_memory)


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


def sample_bytes(OwnedCursor source not None, list places not None, uint64_t sequence, double phase):
    """Return for each (low, high, step) one entry for every `step` bytes of keys and values with low <= key < high.

    Each entry has the size of its value in place of its expiry. Deletes, references to value files and entries
    after `sequence` are left out.
    The position within each step varies, from `phase` (0 to 1) on, because equal distances could meet a period of the data."""
    cdef Cursor* c = source.c
    cdef Buffer out = Buffer(NULL, 0, 0)
    cdef bint enough_memory = True
    cdef bytes targets = b"".join(
        [encode_bounds(low, high) + max(int(size * PARTS), 1).to_bytes(8, "little") for low, high, size in places]
    )
    cdef const uint8_t* at = <const uint8_t*><const char*>targets
    cdef const uint8_t* end = at + len(targets)
    cdef double step
    cdef double passed = 0      # in steps, since the beginning of the step of the next sample
    cdef Slice first, last
    source.check()
    with nogil:
        gil_away()
        while at < end and enough_memory and not c.status:
            at = read_key(at, &first)
            at = read_key(at, &last)
            step = <double>get_fixed64(at) / <double>PARTS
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
    return finish(source, &out, enough_memory)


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


cdef bint record_entry(Buffer* out, Cursor* c) noexcept nogil:
    """Append the current entry, or an empty key if there is none. Return False if there is no memory."""
    cdef uint8_t[HEAD] head
    cdef size_t size = c.key.size - TRAILER_SIZE if c.valid else 0
    cdef uint64_t packed = read_trailer(c.key.data + size) if c.valid else 0
    cdef bint expires = c.valid and kind_expires(kind_of(packed)) and c.value.size >= EXPIRY_SIZE
    put_fixed64(head, sequence_of(packed))
    put_fixed64(&head[0] + HEAD_EXPIRY_AT, read_expiry(c.value.data) if expires else 0)
    put_fixed32(&head[0] + HEAD_KEY_SIZE_AT, <uint32_t>size)
    return append(out, head, HEAD) and append(out, c.key.data, size)


cdef bint record_sized(Buffer* out, Cursor* c, uint64_t size) noexcept nogil:
    """Like `record_entry`, with `size` in place of the expiry."""
    cdef size_t head = out.size
    if not record_entry(out, c):
        return False
    put_fixed64(out.data + head + HEAD_EXPIRY_AT, size)
    return True


cdef list finish(OwnedCursor source, Buffer* out, bint enough_memory):
    """Free `out` and return its entries, or raise the error of the walk."""
    cdef list entries = []
    cdef size_t offset = 0, size
    try:
        source.check()
        if not enough_memory:
            raise MemoryError
        while offset < out.size:
            size = get_fixed32(out.data + offset + HEAD_KEY_SIZE_AT)
            key = (<const char*>out.data)[offset + HEAD:offset + HEAD + size]
            entries.append((key, get_fixed64(out.data + offset), get_fixed64(out.data + offset + HEAD_EXPIRY_AT)) if size else None)
            offset += HEAD + size
        return entries
    finally:
        free(out.data)
