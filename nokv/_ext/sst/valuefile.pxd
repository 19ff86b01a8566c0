"""Reads and writes large values that are stored outside the tables (docs/internals/formats/value_file.md).

A reference has 25 bytes: form (1) | CRC-32C of the stored value (4) | its size (4) | file number (8) | value offset (8).
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from nokv._ext.base.buffer cimport Buffer
from nokv._ext.base.cursor cimport Slice
from nokv._ext.sst.block cimport PageRun
from nokv._ext.sst.blockcache cimport BlockCache, DecodedFrames
from nokv._ext.sst.zstd cimport ZstdCompressor

cdef enum:
    FORM_PLAIN = 1                      # the forms of a stored value never change
    FORM_LZ77 = 2                       # its size (4) | a block of lz77.h
    FORM_ZSTD = 3                       # its size (4) | a zstd frame
    REFERENCE_SIZE = 25
    REFERENCE_ROOM = 40                 # room for an expiry and a reference

cdef struct Reference:                  # a parsed reference; `number` names the value file
    uint64_t number
    uint64_t offset
    uint32_t size
    uint32_t crc
    uint8_t form

cdef struct Tally:                      # a count of bytes in one value file
    uint64_t number
    uint64_t bytes

cdef struct Tallies:                    # a few counters by file number
    Tally* items
    size_t count
    size_t room
    size_t last                         # the index of the counter that was found last

# Add `bytes` to the counter of the file `number`.
cdef int tally(Tallies* t, uint64_t number, uint64_t bytes) noexcept nogil     # CURSOR_OK or CURSOR_NO_MEMORY
cdef bint read_reference(const Slice* stored, Reference* out) noexcept nogil    # returns False if it is malformed

# Return the user's value for a scan, from the block cache or after verifying its checksum. `stored` is a reference without an
# expiry, and `values` holds the value files of the view's Version. No block may be borrowed.
cdef bytes read_value(dict values, const Slice* stored)
# Do the same for a get, which may evict other blocks to make room for the value.
cdef bytes get_value(dict values, const Slice* stored)

cdef class ValueFile:
    cdef const uint8_t[::1] data
    cdef const uint8_t* base
    cdef readonly uint64_t size
    cdef readonly uint64_t number
    cdef readonly str path
    cdef readonly object mapping        # the FileMap, or None
    cdef uint8_t form                   # of the values in it that are not plain
    cdef PageRun* runs                  # which of its pages are in memory; NULL if it is not mapped
    cdef BlockCache cache               # or None
    cdef DecodedFrames decoded          # its values that are in the cache
    cdef object __weakref__
    cdef _damaged(self, uint64_t offset, str reason, expected=*, found=*)

cdef struct Source:                     # a value file that a sink's input may refer to
    uint64_t number
    const uint8_t* base
    uint64_t size
    uint8_t form
    bint rewrite                        # its values move to a new file

# A sink writes the value files of a flush or a compaction. It replaces large values by references, and counts the bytes
# of older value files that are no longer referred to.
cdef class ValueSink:
    cdef readonly uint64_t threshold
    cdef bint inlines                   # external tables: references become the values themselves
    cdef uint64_t file_bytes_max, sync_bytes
    cdef dict values
    cdef Source* sources                # sorted by number
    cdef size_t source_count
    cdef size_t source_last             # the index of the one that was found last
    cdef object create                  # () -> (number, path, WritableFile)
    cdef object remove                  # path -> None
    cdef object file                    # the file being written,
    cdef str path                       # its path,
    cdef uint64_t number                # and its number, or 0 if there is none
    cdef uint64_t written               # bytes written to the file, not counting `pending`
    cdef uint64_t started               # writeback has been started for this many of them
    cdef uint64_t records, value_bytes
    cdef Buffer pending                 # the start of the file's next piece
    cdef uint8_t form                   # of the values that shrink
    cdef ZstdCompressor compressor      # for FORM_ZSTD
    cdef Buffer expanded                # an expiry, if there is one, and a value
    cdef Buffer compressed
    cdef uint8_t room[REFERENCE_ROOM]   # the result of `convert`
    cdef list finished                  # the result of `finish` so far
    cdef Tallies dead                   # what the old tables referred to and the new ones do not
    cdef readonly uint64_t rewritten_bytes
    cdef object error                   # a Python exception that waits for the C loop to stop
    # The value that `resolve` could not read, and its two checksums. `bad_number` is 0 if there is none.
    cdef uint64_t bad_number, bad_offset
    cdef uint32_t bad_expected, bad_found
    cdef Slice lost                     # a value that could not be read while it was copied
    cdef bint wants(self, int kind, const uint8_t* prefix, const Slice* value) noexcept nogil
    cdef int convert(self, int* kind, const uint8_t* prefix, size_t prefix_size, uint64_t sequence, Slice* value,
                     Slice packed, Tallies* referenced) noexcept nogil
    cdef int drop(self, int kind, Slice value) noexcept nogil
    cdef Source* source(self, uint64_t number) noexcept nogil
    cdef int resolve(self, Reference* ref, Slice* out) noexcept nogil
    cdef int expand(self, const Reference* ref, Slice expiry, Slice* value) noexcept nogil
    cdef int compress(self, Slice* value) noexcept nogil
    cdef int adopt(self, Slice packed, size_t expiry_size, Slice* value) noexcept nogil
    cdef int store(self, const uint8_t* prefix, size_t prefix_size, uint64_t sequence, const Slice* value,
                   Reference* out) noexcept nogil
    cdef int put(self, const uint8_t* data, size_t size) noexcept nogil
    cdef int begin_file(self) noexcept with gil
    cdef int write_pending(self) noexcept with gil
    cdef _write(self)
    cdef _end_file(self)
    cdef raise_error(self, int status)
