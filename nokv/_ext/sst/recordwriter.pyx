"""Writes the data blocks and the hash index of table format 4. records.pxd shows the layout."""

cimport cython
from libc.stdint cimport uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport free
from libc.string cimport memcpy, memset

from nokv._ext.base.buffer cimport Buffer, append, append_varint, reserve
from nokv._ext.base.codec cimport put_fixed32, put_varint
from nokv._ext.base.crc32c cimport crc32c
from nokv._ext.base.cursor cimport CURSOR_NO_MEMORY, CURSOR_OK, Slice
from nokv._ext.sst.block cimport BLOCK_CHECKSUM_AT, BLOCK_SIZE_AT, BLOCK_TRAILER_SIZE, CODEC_RECORDS, HASHED_DATA_MAX, PACKED_SIZE_MAX
from nokv._ext.sst.blockcache cimport nokv_ask_for
from nokv._ext.sst.groups cimport GROUP_CHECKSUM_SIZE, GROUP_HEADER_MAX, GROUP_ZSTD, flag_bits
from nokv._ext.sst.records cimport SLOT_BYTES, add_slot, common_prefix, home_slot, offset_bits_for, slot_count_for, slot_for
from nokv._ext.threads.scheduling cimport nokv_pass

cdef enum:
    BLOCK_BYTES_MAX = 65535             # the offset of a group in its block has two bytes
    SLOTS_AHEAD = 16                    # keys whose slots are prefetched
    PASS_KEYS = 16384                   # keys after which the thread offers the processor to others

cdef uint64_t DELTAS_PER_HASH_BYTE = 8  # a table with deltas gets a hash index only if its data is this many times as large
_KNOBS = {"DELTAS_PER_HASH_BYTE": <size_t>&DELTAS_PER_HASH_BYTE}


@cython.final
cdef class RecordWriter:
    def __cinit__(self, TableFile file not None, GroupWriter group not None, ZstdCompressor compressor, size_t block_bytes):
        self.file = file
        self.group = group
        self.compressor = compressor
        self.block_bytes = min(block_bytes, <size_t>BLOCK_BYTES_MAX)

    def __dealloc__(self):
        free(self.frame.data)
        free(self.group_keys.data)
        free(self.separator.data)
        free(self.places.data)

    cdef int offer(self, Slice key, size_t shared, bint is_new_key, uint64_t version, Slice value, bint is_packed) noexcept nogil:
        cdef uint32_t place = <uint32_t>(self.file.written + self.file.gathered.size)
        # The first key of a group goes into the block's directory, as a separator.
        if self.group.records == 0:
            self.group_continues = not is_new_key
            if self.block_groups and not self.add_separator(key, shared, is_new_key):
                return CURSOR_NO_MEMORY
        cdef int status = self.group.offer(key, shared, version, value, is_packed)
        # The hash index will lead to the group with the key's newest version.
        if status == CURSOR_OK and is_new_key and not append(&self.places, <uint8_t*>&place, sizeof(place)):
            return CURSOR_NO_MEMORY
        return status

    cdef bint add_separator(self, Slice key, size_t shared, bint is_new_key) noexcept nogil:
        """Append the shortest string that is above the key before `key`, and not above `key` unless the two are equal."""
        # That is the key up to its first new byte. For a further version of the same key, it is the key and a zero byte.
        # `same` counts the bytes that it shares with the separator before it, which may have such a zero byte too.
        cdef size_t size = shared + 1
        cdef size_t same = common_prefix(Slice(key.data, min(size, key.size)), self.separator.data, self.separator.size)
        if not is_new_key and same == key.size and self.separator.size > same and self.separator.data[same] == 0:
            same += 1
        self.separator.size = 0
        if not append(&self.separator, key.data, size if is_new_key else shared) or not append(&self.separator, b"\0", not is_new_key):
            return False
        return append_varint(&self.group_keys, same) and append_varint(&self.group_keys, size - same) \
            and append(&self.group_keys, self.separator.data + same, size - same)

    cdef bint close_group(self) noexcept nogil:
        cdef Buffer* file = &self.file.gathered
        cdef uint64_t offset = self.file.written + file.size
        cdef int flags = self.group.finish()
        cdef Slice payload = Slice(self.group.payload.data, self.group.payload.size)
        cdef size_t size
        if flags < 0:
            return False
        if self.compressor is not None and payload.size <= PACKED_SIZE_MAX:
            if not reserve(&self.frame, payload.size):
                return False
            size = self.compressor.compress(payload.data, payload.size, self.frame.data, payload.size)
            if 0 < size < payload.size - payload.size // 32:  # a smaller gain is not worth the time to decompress
                payload = Slice(self.frame.data, size)
                flags |= GROUP_ZSTD
        if not reserve(file, GROUP_HEADER_MAX + payload.size):
            return False
        cdef uint8_t* out = file.data + file.size
        cdef uint8_t* covered = out + GROUP_CHECKSUM_SIZE
        cdef size_t header = put_varint(covered, <uint64_t>payload.size << flag_bits(has_format_4=True) | flags | self.group_continues)
        memcpy(covered + header, payload.data, payload.size)
        put_fixed32(out, crc32c(<uint32_t>offset, covered, header + payload.size))
        file.size += GROUP_CHECKSUM_SIZE + header + payload.size
        self.offsets[self.block_groups] = <uint16_t>(offset - self.block_offset)
        self.block_groups += 1
        self.groups += 1
        return True

    cdef bint block_is_full(self) noexcept nogil:
        cdef uint64_t size = self.file.written + self.file.gathered.size - self.block_offset
        return self.block_groups == GROUPS_MAX or size >= self.block_bytes

    cdef bint close_block(self, uint64_t* payload_size) noexcept nogil:
        """Append the directory and the trailer. The caller has closed the last group."""
        cdef Buffer* file = &self.file.gathered
        cdef int i, count = self.block_groups
        cdef size_t keys = self.group_keys.size, size = keys + 2 * count + 1
        if not reserve(file, size + BLOCK_TRAILER_SIZE):
            return False
        cdef uint8_t* out = file.data + file.size
        if keys:
            memcpy(out, self.group_keys.data, keys)
        for i in range(count):
            out[keys + 2 * i] = <uint8_t>self.offsets[i]
            out[keys + 2 * i + 1] = <uint8_t>(self.offsets[i] >> 8)
        out[size - 1] = <uint8_t>count
        out[size] = CODEC_RECORDS
        put_fixed32(out + size + BLOCK_SIZE_AT, <uint32_t>size)
        put_fixed32(out + size + BLOCK_CHECKSUM_AT, crc32c(<uint32_t>self.block_offset, out, size + BLOCK_CHECKSUM_AT))
        payload_size[0] = self.file.written + file.size + size - self.block_offset
        file.size += size + BLOCK_TRAILER_SIZE
        self.block_offset = self.file.written + file.size
        self.block_groups = self.group_keys.size = self.separator.size = 0
        return True

    cdef uint64_t hash_slots(self) noexcept nogil:
        cdef uint64_t keys = self.places.size // sizeof(uint32_t)
        cdef uint64_t count = slot_count_for(keys)
        if self.block_offset >= HASHED_DATA_MAX or self.compressor is not None:
            return 0
        if self.group.writes_deltas and SLOT_BYTES * count * DELTAS_PER_HASH_BYTE > self.block_offset:
            return 0
        return count

    cdef void fill_hash_index(self, uint8_t* slots, const uint64_t* hashes) noexcept nogil:
        cdef const uint32_t* places = <const uint32_t*>self.places.data
        cdef size_t i, keys = self.places.size // sizeof(uint32_t)
        cdef uint64_t count = self.hash_slots()
        cdef int bits = offset_bits_for(self.block_offset)
        memset(slots, 0, SLOT_BYTES * count)
        for i in range(keys):
            if i % PASS_KEYS == 0:
                nokv_pass()
            if i + SLOTS_AHEAD < keys:
                nokv_ask_for(slots + SLOT_BYTES * home_slot(hashes[i + SLOTS_AHEAD], count))
            add_slot(slots, count, hashes[i], slot_for(hashes[i], bits, places[i]))
