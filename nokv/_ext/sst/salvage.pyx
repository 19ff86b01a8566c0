"""Finds and reads the intact parts of a damaged table without its index. `nokv.engine.tools.salvage` puts them together.

A group has a checksum that depends on its offset, so it can be recognized anywhere. Every other block ends in a trailer.
"""

cimport cython
from libc.stdint cimport uint8_t, uint32_t, uint64_t

from nokv._ext.base.codec cimport get_fixed32
from nokv._ext.base.crc32c cimport crc32c
from nokv._ext.base.cursor cimport (
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    TRAILER_SIZE,
    Slice,
    entry_is_sound,
    kind_of,
    read_trailer,
    sequence_of,
)
from nokv._ext.sst.block cimport (
    BLOCK_CHECKSUM_AT,
    BLOCK_SIZE_AT,
    BLOCK_TRAILER_SIZE,
    CODEC_LZ4,
    CODEC_NONE,
    BlockRoom,
    IndexEntry,
    TableData,
    block_entry,
    checksum_holds,
    entry_key,
    entry_value,
    free_room,
    read_block,
)
from nokv._ext.sst.dictionary cimport Dictionary, load_symbols
from nokv._ext.sst.groups cimport GROUP_CONTINUED, GROUP_SLACK, GROUP_ZSTD, Group, checksum_matches, read_header
from nokv._ext.sst.records cimport Walk, walk_key, walk_next, walk_one_group, walk_trim, walk_value
from nokv._ext.sst.tableparts cimport PART_DICTIONARY
from nokv._ext.sst.zstd cimport load_zstd, zstd_dictionary_free, zstd_dictionary_new

from nokv._ext.sst.dictionary import digest_of

cdef uint32_t ZSTD_FRAME_MAGIC = 0xFD2FB528
cdef bytes ZSTD_DICTIONARY_MAGIC = b"\x37\xa4\x30\xec"


cdef tuple make_entry(const uint8_t* key, size_t size, uint64_t version, const Slice* value):
    """Return (family || user key, sequence, kind, value). The value is None if it is NULL or does not fit the kind."""
    cdef int kind = kind_of(version)
    if value == NULL or not entry_is_sound(kind, value.size):
        return key[:size], sequence_of(version), kind, None
    return key[:size], sequence_of(version), kind, value.data[:value.size]


@cython.final
cdef class Remains:
    """The bytes of a table. Only one thread may use it at a time."""

    cdef bytes data
    cdef TableData t
    cdef Walk walk
    cdef BlockRoom room
    cdef readonly Dictionary dictionary         # of packed values, or None

    def __cinit__(self, data):
        # Readers of groups read past their end, which the footer allows in a whole table. Here the footer may be missing.
        self.data = bytes(data) + bytes(2 * GROUP_SLACK)
        self.t.base = <const uint8_t*><const char*>self.data
        self.t.size = len(self.data) - 2 * GROUP_SLACK
        self.t.parts = PART_DICTIONARY  # so that no read tries to load a dictionary by itself
        self.walk.table = &self.t

    def __dealloc__(self):
        walk_trim(&self.walk, 0)
        free_room(&self.room)
        zstd_dictionary_free(self.t.zstd_dictionary)

    def use_dictionary(self, bytes payload not None):
        """Read with this payload of a dictionary block from now on. Ignore it if it is no dictionary."""
        cdef Dictionary made = Dictionary(digest_of(payload))
        if payload.startswith(ZSTD_DICTIONARY_MAGIC):
            load_zstd()
            zstd_dictionary_free(self.t.zstd_dictionary)
            self.t.zstd_dictionary = zstd_dictionary_new(payload, len(payload))
        elif load_symbols(&made.symbols, payload, len(payload)) == CURSOR_OK:
            self.dictionary = made
            self.t.symbols = made.symbols

    def groups(self, int version):
        """Return (offset, size, whether its first key continues) for each intact group of a table of this format."""
        cdef uint64_t offset = 0
        cdef size_t size
        cdef Group g
        cdef list found = []
        self.t.has_format_4 = version >= 4
        while offset < self.t.size:
            size = read_header(&self.t, self.t.base + offset, self.t.size - offset, offset, &g)
            # A payload begins with the magic of zstd, or with a record that shares no key bytes. Testing that first spares most
            # checksums, which could each span megabytes.
            if size and (get_fixed32(g.rest.pos) == ZSTD_FRAME_MAGIC if g.flags & GROUP_ZSTD else g.rest.pos[0] == 0) \
                    and checksum_matches(self.t.base + offset, &g):
                if g.flags & GROUP_ZSTD and not self.t.has_zstd:
                    load_zstd()
                    self.t.has_zstd = True
                found.append((offset, size, bool(g.flags & GROUP_CONTINUED)))
                offset += size
            else:
                offset += 1
        return found

    def group_entries(self, uint64_t offset, uint64_t size):
        """Return the entries of a result of the last call of `groups`, or None if they cannot be decoded."""
        cdef Slice value
        cdef list found = []
        if offset > self.t.size or size > self.t.size - offset:
            return None
        cdef int status = walk_one_group(&self.walk, offset, size)
        while self.walk.valid:
            status = walk_value(&self.walk, &value)
            if status == CURSOR_NO_MEMORY:
                break
            found.append(make_entry(walk_key(&self.walk), self.walk.item.key_size, self.walk.item.version,
                                    &value if status == CURSOR_OK else NULL))
            status = walk_next(&self.walk)
        if status == CURSOR_NO_MEMORY:
            raise MemoryError
        return found if status == CURSOR_OK else None

    def block_entries(self, uint64_t offset, uint64_t size):
        """Return the entries of a data block of format 1 or 2 with a payload of `size` bytes, or None if it is damaged."""
        cdef IndexEntry entry = IndexEntry(Slice(NULL, 0), offset, <uint32_t>size)
        cdef Slice key, value
        cdef uint32_t i
        cdef list found = []
        if offset > self.t.size or size >> 32 or size + BLOCK_TRAILER_SIZE > self.t.size - offset:
            return None
        self.t.index = &entry
        cdef int status = read_block(&self.t, 0, &self.room)
        self.t.index = NULL
        if status == CURSOR_NO_MEMORY:
            raise MemoryError
        if status != CURSOR_OK:
            return None
        for i in range(self.room.block.count):
            key, value = entry_key(block_entry(self.room.block, i)), entry_value(block_entry(self.room.block, i))
            found.append(make_entry(key.data, key.size - TRAILER_SIZE, read_trailer(key.data + key.size - TRAILER_SIZE), &value))
        return found

    def block_size(self, uint64_t offset):
        """Return the size of the payload of the intact block that begins at `offset`, or None if there is none."""
        cdef const uint8_t* base = self.t.base
        cdef uint64_t end, done = offset
        cdef uint32_t crc = 0
        # Any byte that is a codec may begin the trailer. The checksum runs on from one candidate to the next, so this is one
        # pass.
        for end in range(offset, self.t.size - min(self.t.size, <uint64_t>BLOCK_TRAILER_SIZE - 1)):
            if base[end] <= CODEC_LZ4:
                crc = crc32c(crc, base + done, end + BLOCK_CHECKSUM_AT - done)
                done = end + BLOCK_CHECKSUM_AT
                if crc == get_fixed32(base + done):
                    return end - offset
        return None

    def plain_blocks(self, uint64_t start):
        """Return (offset, payload) for each intact uncompressed block from `start` on."""
        cdef const uint8_t* base = self.t.base
        cdef uint64_t end, size
        cdef list found = []
        for end in range(start, self.t.size - min(self.t.size, <uint64_t>BLOCK_TRAILER_SIZE - 1)):
            size = get_fixed32(base + end + BLOCK_SIZE_AT)
            if base[end] == CODEC_NONE and end >= start + size and checksum_holds(base + end - size, size):
                found.append((end - size, base[end - size:end]))
                start = end + BLOCK_TRAILER_SIZE
        return found
