"""The writer of the data blocks and the hash index of table format 4, for tablebuilder.pyx."""

cimport cython
from libc.stdint cimport uint8_t, uint16_t, uint64_t

from nokv._ext.base.buffer cimport Buffer
from nokv._ext.base.cursor cimport Slice
from nokv._ext.sst.groupwriter cimport GroupWriter
from nokv._ext.sst.records cimport GROUPS_MAX
from nokv._ext.sst.tablefile cimport TableFile
from nokv._ext.sst.zstd cimport ZstdCompressor

@cython.final
cdef class RecordWriter:
    cdef TableFile file
    cdef GroupWriter group
    cdef ZstdCompressor compressor      # of groups, or None
    cdef size_t block_bytes
    cdef bint group_continues           # the open group begins with a further version of the key before it
    cdef Buffer frame                   # a compressed group
    cdef uint64_t block_offset          # of the open block in the file
    cdef int block_groups               # closed groups in the open block
    cdef uint16_t[GROUPS_MAX] offsets   # of those groups in the block
    cdef Buffer group_keys              # the first part of the open block's directory
    cdef Buffer separator               # the last one in it
    cdef Buffer places                  # a uint32_t for each distinct key: the offset of its newest version's group
    cdef uint64_t groups                # in the whole table

    # Like GroupWriter.offer. After GROUP_IS_FULL, the caller closes the group, and the block if that is full.
    cdef int offer(self, Slice key, size_t shared, bint is_new_key, uint64_t version, Slice value, bint is_packed) noexcept nogil
    cdef bint block_is_full(self) noexcept nogil
    # These return False if there is no memory.
    cdef bint close_group(self) noexcept nogil
    cdef bint close_block(self, uint64_t* payload_size) noexcept nogil
    cdef bint add_separator(self, Slice key, size_t shared, bint is_new_key) noexcept nogil

    # Call these when all blocks are closed. A table without a hash index has 0 slots. `hashes` has the hash of each distinct key.
    cdef uint64_t hash_slots(self) noexcept nogil
    cdef void fill_hash_index(self, uint8_t* slots, const uint64_t* hashes) noexcept nogil
