"""Packs values, and lays out the records of one group of table format 4. groups.pxd shows the layout.

A `ValuePacker` compresses one value at a time, so that a get unpacks only the value that it returns. Short values use the
table's dictionary of symbols (base/symbols.h), and long ones LZ77.

A `GroupWriter` takes records until its group is full. A get checks and searches a whole group, so groups are small. If the
table uses deltas and a group's first record is small, the other records are stored as differences from it. Their sizes take
only as many bits as they vary within the group, which is known only at its end. So the writer collects them as bytes, and
`finish` packs them.
"""

cimport cython
from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcpy

from nokv._ext.base.buffer cimport append, reserve
from nokv._ext.base.codec cimport VARINT_SIZE_MAX, Reader, put_fixed32, put_fixed64, put_varint, read_varint, reader
from nokv._ext.base.cursor cimport (
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    TRAILER_SIZE,
    Cursor,
    compare_internal,
    kind_of,
    read_trailer,
    sequence_of,
)
from nokv._ext.base.lz77 cimport lz77_compress
from nokv._ext.base.merge cimport OwnedCursor
from nokv._ext.base.symbols cimport SLACK, pack, pack_bound, packer_start
from nokv._ext.sst.dictionary cimport loaded_symbols
from nokv._ext.sst.groups cimport (
    DELTAS_HEADER,
    FIELD_KEY_TAIL,
    FIELD_SHARED,
    FIELD_STORED,
    FIELD_TAG,
    FIELD_UNSHARED,
    FIELD_VALUE_HEAD,
    FIELD_VALUE_TAIL,
    GROUP_DELTAS,
    LZ77_SIZE_MIN,
    TAG_PACKED,
    TAG_SEQUENCE_SHIFT,
)
from nokv._ext.sst.records cimport common_prefix
from nokv._ext.threads.gilhandoff cimport gil_away, gil_back

cdef enum:
    FIRST_RECORD_SHARE = 8              # a group with deltas grows until its deltas are this many times as large as its first record
    ZSTD_GROUP_BYTES = 2048             # before compression
    KEY_TAIL_MIN = 3                    # a shorter tail does not pay for the bits of its size
    PACKED_MIDDLE_MIN = 6               # a shorter middle of a delta's value is not packed
    WORD_BYTES = 8                      # a sequence and a delta's fields are written as a whole word, of which only a part counts
    RECORD_HEADER_MAX = 40              # enough for three varints, the tag and the sequence
    RETRY_EVERY = 31                    # see MISSES_MAX
    ZSTD_RECORDS_FACTOR = 16            # a group for zstd may have this many times as many records as a plain one
    WIDTH_BITS = 4                      # the header of the deltas stores the width of each field in this many bits
    WIDTH_MASK = 15
    SAMPLED_VALUE_MAX = 4096            # a sample for training takes only this much of a value

cdef size_t GROUP_BYTES = 256           # Groups are small, because a get checks a whole one.
cdef size_t DELTA_GROUP_BYTES = 768     # A group with deltas is larger, so that more records share the cost of its first one.
# After this many values in a row that did not shrink, only one value in RETRY_EVERY is tried, until one shrinks.
cdef uint64_t MISSES_MAX = 32
_KNOBS = {
    "GROUP_BYTES": <size_t>&GROUP_BYTES,
    "DELTA_GROUP_BYTES": <size_t>&DELTA_GROUP_BYTES,
    "MISSES_MAX": <size_t>&MISSES_MAX,
}


@cython.final
cdef class ValuePacker:
    """Packs the values of one table with `dictionary`, which may be None. Only one thread may use it at a time."""

    def __cinit__(self, Dictionary dictionary):
        self.dictionary = dictionary
        self.packer = <Packer*>malloc(sizeof(Packer))
        if self.packer == NULL:
            raise MemoryError
        packer_start(self.packer, NULL if dictionary is None else loaded_symbols(&dictionary.symbols))

    def __dealloc__(self):
        free(self.packer)
        free(self.padded.data)
        free(self.packed.data)

    cdef bint pack(self, size_t plain, Slice value, Slice* result) noexcept nogil:
        cdef size_t size = value.size - plain, header_size, packed_size
        result[0] = Slice(NULL, 0)
        self.misses += 1                # this value counts as a miss until it has shrunk
        if self.misses > MISSES_MAX and self.misses % RETRY_EVERY:
            return True
        if not reserve(&self.packed, plain + VARINT_SIZE_MAX + pack_bound(size)):
            return False
        if plain:
            memcpy(self.packed.data, value.data, EXPIRY_SIZE)
        header_size = plain + put_varint(self.packed.data + plain, size)
        if size >= LZ77_SIZE_MIN:
            packed_size = lz77_compress(value.data + plain, size, self.packed.data + header_size, size)
        elif reserve(&self.padded, size + SLACK):
            memcpy(self.padded.data, value.data + plain, size)
            packed_size = pack(self.packer, self.padded.data, size, self.packed.data + header_size)
        else:
            return False
        # A gain of less than an eighth is not worth the time to unpack.
        if packed_size and header_size + packed_size <= value.size - max(size // 8, <size_t>1):
            result[0] = Slice(self.packed.data, header_size + packed_size)
            self.misses = 0
        return True


cdef inline size_t sequence_size(uint64_t version) noexcept nogil:
    """Return the number of bytes that a version's sequence needs. Sequence 0 needs none."""
    cdef size_t size = 0
    while sequence_of(version) >> (8 * size):
        size += 1
    return size


cdef inline uint8_t make_tag(uint64_t version, bint is_packed) noexcept nogil:
    """Return a record's tag, which has its kind, TAG_PACKED and the size of its sequence."""
    return <uint8_t>(kind_of(version) | (TAG_PACKED if is_packed else 0) | sequence_size(version) << TAG_SEQUENCE_SHIFT)


cdef inline void put_data(Buffer* target, Slice suffix, uint64_t version, Slice stored) noexcept nogil:
    """Append the bytes that records and deltas have alike. The caller has reserved room."""
    cdef uint8_t* out = target.data + target.size
    memcpy(out, suffix.data, suffix.size)
    out += suffix.size
    put_fixed64(out, sequence_of(version))
    out += sequence_size(version)
    if stored.size:
        memcpy(out, stored.data, stored.size)
    target.size = <size_t>(out - target.data) + stored.size


cdef inline size_t common_tail(Slice a, Slice b) noexcept nogil:
    """Return the number of bytes at the end of `a` and `b` that are equal."""
    cdef size_t n = 0, most = min(a.size, b.size)
    while n < most and a.data[a.size - 1 - n] == b.data[b.size - 1 - n]:
        n += 1
    return n


@cython.final
cdef class GroupWriter:
    """Builds one group after another.

    With `deltas`, small records become deltas. With `for_zstd`, groups are large enough to be compressed."""

    def __cinit__(self, ValuePacker packer, size_t block_bytes, int records_max, bint deltas, bint for_zstd):
        self.packer = packer
        self.writes_deltas = deltas
        self.for_zstd = for_zstd
        cdef size_t usual_bytes = DELTA_GROUP_BYTES if deltas else GROUP_BYTES
        self.group_bytes = min(block_bytes, <size_t>ZSTD_GROUP_BYTES if for_zstd else usual_bytes)
        self.records_max = min(ZSTD_RECORDS_FACTOR * records_max, DELTAS_MAX) if for_zstd else records_max

    def __dealloc__(self):
        free(self.payload.data)
        free(self.delta_data.data)

    cdef int offer(self, Slice key, size_t shared, uint64_t version, Slice value, bint is_packed) noexcept nogil:
        cdef bint is_small = self.writes_deltas and not is_packed and key.size <= SMALL_MAX and value.size <= SMALL_MAX
        cdef uint8_t* out

        # 1. In a group with deltas, every record after the first must be one.
        if self.records and self.has_deltas:
            if not is_small or not self.has_room_for_delta():
                return GROUP_IS_FULL
            return CURSOR_OK if self.add_delta(key, shared, version, value) else CURSOR_NO_MEMORY

        # 2. Pack the value, unless that was done when the record did not fit into the group before.
        if not self.stored_is_ready and not self.prepare(kind_of(version), value, is_packed):
            return CURSOR_NO_MEMORY

        # 3. Begin a group, or check that the record fits. A first record shares no key bytes, and may have any size.
        if self.records == 0:
            shared = 0
            self.payload.size = 0
            self.payload_max = key.size + self.group_bytes
            self.has_deltas = is_small
            if is_small:
                # Keep copies of its key and value, with which the deltas are compared.
                memcpy(self.first_bytes, key.data, key.size)
                if value.size:
                    memcpy(&self.first_bytes[SMALL_MAX], value.data, value.size)
                self.first_key = Slice(&self.first_bytes[0], key.size)
                self.first_value = Slice(&self.first_bytes[SMALL_MAX], value.size)
        elif self.records >= self.records_max or self.payload.size + key.size - shared + self.stored.size > self.payload_max:
            return GROUP_IS_FULL

        # 4. Write the record.
        if not reserve(&self.payload, RECORD_HEADER_MAX + key.size + self.stored.size):
            return CURSOR_NO_MEMORY
        out = self.payload.data + self.payload.size
        out += put_varint(out, shared)
        out += put_varint(out, key.size - shared)
        out += put_varint(out, self.stored.size)
        out[0] = make_tag(version, self.stored_is_packed)
        self.payload.size = <size_t>(out + 1 - self.payload.data)
        put_data(&self.payload, Slice(key.data + shared, key.size - shared), version, self.stored)
        self.records += 1
        self.stored_value_bytes += self.stored.size
        self.packed_values += self.stored_is_packed
        self.stored_is_ready = False
        return CURSOR_OK

    cdef bint prepare(self, int kind, Slice value, bint is_packed) noexcept nogil:
        """Decide how the value of a record is stored. Return False if there is no memory."""
        cdef size_t plain = expiry_size(kind)
        cdef uint64_t stated = 0
        cdef Slice packed = Slice(NULL, 0)
        cdef Reader r
        self.stored = value
        self.stored_is_packed = is_packed
        self.stored_is_ready = True
        if is_packed:
            # A compaction passes the value on as it was packed. The statistics need its stated size.
            r = reader(value.data + plain, value.size - plain)
            read_varint(&r, &stated)
            self.value_bytes += plain + stated
            return True
        self.value_bytes += value.size
        if self.packer is not None and is_packable(kind, value.size) and not self.packer.pack(plain, value, &packed):
            return False
        if packed.size:
            self.stored = packed
            self.stored_is_packed = True
        return True

    cdef bint has_room_for_delta(self) noexcept nogil:
        """Return True if the open group may take another delta.

        A group may grow to twice `records_max`, as long as its first record, which is stored in full, takes a large share of
        it."""
        if self.records >= min(2 * self.records_max, DELTAS_MAX) or self.delta_data.size >= self.group_bytes:
            return False
        return self.for_zstd or self.records < self.records_max or self.delta_data.size < FIRST_RECORD_SHARE * self.payload.size

    cdef bint add_delta(self, Slice key, size_t shared, uint64_t version, Slice value) noexcept nogil:
        """Append a small record as its difference from the group's first one. Return False if there is no memory."""
        cdef uint8_t* fields = self.fields[self.records - 1]
        cdef int kind = kind_of(version)
        cdef Slice suffix = Slice(key.data + shared, key.size - shared), packed = Slice(NULL, 0)
        cdef size_t key_tail = common_tail(suffix, self.first_key)
        cdef size_t tail = common_tail(value, self.first_value)
        # The head is sought only before the tail, so that the two do not overlap.
        cdef size_t head = common_prefix(self.first_value, value.data, value.size - tail)
        cdef Slice middle = Slice(value.data + head, value.size - head - tail)
        if key_tail < KEY_TAIL_MIN or self.for_zstd:
            key_tail = 0
        suffix.size -= key_tail
        if self.packer is not None and middle.size >= PACKED_MIDDLE_MIN and (kind == KIND_PUT or kind == KIND_EXPIRING_PUT) \
                and not self.packer.pack(0, middle, &packed):
            return False
        if packed.size:
            middle = packed
        if not reserve(&self.delta_data, suffix.size + WORD_BYTES + middle.size):
            return False
        put_data(&self.delta_data, suffix, version, middle)
        fields[<int>FIELD_SHARED] = <uint8_t>shared
        fields[<int>FIELD_UNSHARED] = <uint8_t>suffix.size
        fields[<int>FIELD_STORED] = <uint8_t>middle.size
        fields[<int>FIELD_TAG] = make_tag(version, packed.size != 0)
        fields[<int>FIELD_KEY_TAIL] = <uint8_t>key_tail
        fields[<int>FIELD_VALUE_HEAD] = <uint8_t>head
        fields[<int>FIELD_VALUE_TAIL] = <uint8_t>tail
        self.records += 1
        self.value_bytes += value.size
        self.stored_value_bytes += middle.size
        self.packed_values += packed.size != 0
        return True

    cdef int finish(self) noexcept nogil:
        cdef int i, which, count = self.records - 1
        cdef uint32_t width, whole_bytes, widths = 0, pending_bits = 0
        cdef uint64_t pending = 0
        cdef uint8_t least, most
        self.records = 0
        if not self.has_deltas or count == 0:
            return 0                    # the group has no flags
        if not reserve(&self.payload, DELTAS_HEADER + FIELDS * count + WORD_BYTES + self.delta_data.size):
            return CURSOR_NO_MEMORY
        cdef uint8_t* header = self.payload.data + self.payload.size
        cdef uint8_t* out = header + DELTAS_HEADER

        # 1. Give each field as many bits as the difference between its least and its greatest value needs.
        header[0] = <uint8_t>count
        for which in range(<int>FIELDS):
            least = 255
            most = 0
            width = 0
            for i in range(count):
                least = min(least, self.fields[i][which])
                most = max(most, self.fields[i][which])
            while (most - least) >> width:
                width += 1
            header[1 + which] = least
            widths |= width << (WIDTH_BITS * which)
        put_fixed32(header + 1 + FIELDS, widths)

        # 2. Write the fields as one stream of bits. `pending` has at most 7 bits from the delta before, and 56 from this one.
        for i in range(count):
            for which in range(<int>FIELDS):
                pending |= <uint64_t>(self.fields[i][which] - header[1 + which]) << pending_bits
                pending_bits += (widths >> (WIDTH_BITS * which)) & WIDTH_MASK
            put_fixed64(out, pending)
            # Only the whole bytes count as written. The remaining bits are written again with the next delta.
            whole_bytes = pending_bits // 8
            out += whole_bytes
            pending >>= 8 * whole_bytes
            pending_bits %= 8
        self.payload.size = <size_t>(out - self.payload.data) + (pending_bits != 0)

        # 3. Append the data. The room was reserved above, so this cannot fail.
        append(&self.payload, self.delta_data.data, self.delta_data.size)
        self.delta_data.size = 0
        return GROUP_DELTAS


def sample_groups(OwnedCursor source not None, list starts not None, *, bint deltas):
    """Return the payload of a group for zstd after each of `starts`, which are sorted keys (family || user key)."""
    cdef GroupWriter writer = GroupWriter(packer=None, block_bytes=ZSTD_GROUP_BYTES, records_max=DELTAS_MAX, deltas=deltas, for_zstd=True)
    cdef Buffer last = Buffer(NULL, 0, 0)
    cdef Slice target
    cdef bint is_first
    cdef int status
    cdef list samples = []
    source.check()
    try:
        for start in starts:
            start = <bytes?>start + bytes(<int>TRAILER_SIZE)
            target = Slice(<const uint8_t*><const char*>(<bytes>start), len(start))
            is_first = not samples
            with nogil:
                gil_away()
                if is_first or compare_internal(source.c.key, target) < 0:      # never go back: no record is taken twice
                    source.c.ops.seek(source.c, target)
                status = fill_group(writer, source.c, &last)
                gil_back()
            source.check()
            if status == CURSOR_NO_MEMORY or (writer.records and writer.finish() < 0):
                raise MemoryError
            if not source.c.valid:
                break
            samples.append(writer.payload.data[:writer.payload.size])
    finally:
        free(last.data)
    return samples


cdef int fill_group(GroupWriter writer, Cursor* c, Buffer* last) noexcept nogil:
    """Offer entries until the group is full, with only the start of each long value. `last` keeps the key before."""
    cdef Slice key, value
    cdef uint64_t version
    cdef int status = CURSOR_OK
    writer.stored_is_ready = False
    while c.valid and status == CURSOR_OK:
        key = Slice(c.key.data, c.key.size - TRAILER_SIZE)
        version = kind_of(read_trailer(key.data + key.size))        # with sequence 0
        value = Slice(c.value.data, min(c.value.size, <size_t>SAMPLED_VALUE_MAX))
        status = writer.offer(key, common_prefix(key, last.data, last.size), version, value, False)
        if status == CURSOR_OK:
            last.size = 0
            if not append(last, key.data, key.size):
                return CURSOR_NO_MEMORY
            c.ops.next(c)
    return status
