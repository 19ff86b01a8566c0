"""Builds sorted string tables (docs/internals/formats/sst.md). table.pyx shows the parts of the file.

Flushes and compactions run on background threads of the user's process, so they must not compete for the GIL. A table is
therefore built in one C loop, `_fill`. It takes each entry from a cursor, asks a `VersionFilter` whether to keep it
(versionfilter.pyx), passes a large value to a `ValueSink` (valuefile.pyx), and appends the rest. The loop makes a Python call,
once in a megabyte or two, only for zstd in format 2, for a file without a descriptor, and for a sync.

As in LevelDB, the file is written once from front to back. Data blocks go out as they fill. Whatever describes the whole table
is collected in memory, and `finish` writes it after the data: the hash of each key for the filter and the hash index, an index
entry for each block, and the counts for the properties. A block's key in the index is a short separator between its last key
and the first key of the next block, so it can be made only when that key arrives.

There are two layouts of data. recordwriter.pyx has that of format 4. That of formats 1 and 2 is here. An entry goes into
`block`, a finished block waits in `raw`, and the waiting blocks are compressed and written together, so that zstd needs only
one Python call for all of them.

In the methods, `prefix` is an internal key without its trailer: family || user key. An entry's `version` is that trailer as a
number, which holds its sequence and its kind.

Readers rely on two invariants. Entries rise strictly: by key, and within a key from the newest version to the oldest. And a
table never ends between two versions of one key, so the tables of a level are disjoint by user key.

The caller passes the range deletes to `set_ranges`, cut to the table's range. Every table has at least one entry, so a table
with nothing else gets a delete of the first key that they cover.
"""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport UINT32_MAX, UINT64_MAX, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc, qsort
from libc.string cimport memcmp, memcpy, memset

from nokv._ext.sst.block cimport (
    BLOCK_CHECKSUM_AT,
    BLOCK_SIZE_AT,
    BLOCK_TRAILER_SIZE,
    CODEC_LZ4,
    CODEC_NONE,
    CODEC_RECORDS,
    CODEC_ZSTD,
    INTERNAL_KEY_SIZE_MAX,
    KIND_PACKED,
    ZSTD_RAW_SIZE_MAX,
)
from nokv._ext.base.buffer cimport Buffer, append, append_varint, reserve
from nokv._ext.base.codec cimport put_fixed32
from nokv._ext.base.crc32c cimport crc32c
from nokv._ext.base.cursor cimport (
    CURSOR_CORRUPT,
    CURSOR_IO,
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    EXPIRY_SIZE,
    KIND_DELETE,
    KIND_PUT,
    TRAILER_SIZE,
    Cursor,
    Slice,
    compare_bytes,
    kind_expires,
    kind_is_reference,
    kind_is_value,
    kind_of,
    put_trailer,
    read_expiry,
    read_trailer,
    sequence_of,
)
from nokv._ext.base.filter cimport LINE, filter_enter, filter_hash, filter_lines
from nokv._ext.base.guard cimport check_read, is_lost
from nokv._ext.base.lz4 cimport lz4_compress
from nokv._ext.base.merge cimport OwnedCursor
from nokv._ext.base.ranges cimport Ranges
from nokv._ext.sst.dictionary cimport Dictionary
from nokv._ext.sst.groupwriter cimport GROUP_IS_FULL, GroupWriter, ValuePacker
from nokv._ext.sst.packqueue cimport PackQueue
from nokv._ext.sst.records cimport SLOT_BYTES
from nokv._ext.sst.recordwriter cimport RecordWriter
from nokv._ext.sst.tablefile cimport TableFile
from nokv._ext.sst.tableproperties cimport varint
from nokv._ext.sst.valuefile cimport Reference, Tallies, ValueSink, read_reference, tally
from nokv._ext.sst.versionfilter cimport KEEP_AS_DELETE, LEAVE_OUT, VersionFilter
from nokv._ext.sst.zstd cimport ZstdCompressor
from nokv._ext.threads.gilhandoff cimport gil_away, gil_back
from nokv._ext.threads.scheduling cimport nokv_pass

import struct

from nokv._ext.sst.dictionary import digest_of
from nokv._ext.sst.table import FORMAT_VERSION, FORMAT_VERSION_BLOCKS, FORMAT_VERSION_PLAIN, MAGIC
from nokv._ext.sst.tableproperties import encode_properties
from nokv.errors import Corruption, InvariantError, UsageError

cdef enum:
    # The thread offers the processor to others after this many entries, compressed blocks, or keys entered in the filter.
    PASS_ENTRIES = 128
    PASS_BLOCKS = 8
    PASS_HASHES = 16384
    # After PLAIN_RUN_MAX blocks in a row that lz4 did not shrink, only one block in SAMPLE_BLOCKS is tried, until one shrinks.
    PLAIN_RUN_MAX = 32
    SAMPLE_BLOCKS = 31
    FILL_MORE = 1                       # the table is full, and the source has more
    FILL_DONE = 2                       # the source has ended
    SEQUENCE_BITS = 56
    RESTART_SIZE = 4                    # of a restart point's offset, and of their count
    EXPIRY_PARTS = 8                    # a table records when each eighth of its expiring values has expired

cdef size_t CHUNK = 2 << 20             # This many bytes are collected before a write that needs the GIL.
cdef size_t CHUNK_WRITTEN = 256 << 10   # A write without the GIL ends at a multiple of this size (tablefile.pyx).
cdef size_t BLOCK_KEYS_MAX = 1 << 20    # a block ends when its full keys take this much, because readers expand them
_KNOBS = {"CHUNK": <size_t>&CHUNK, "CHUNK_WRITTEN": <size_t>&CHUNK_WRITTEN, "BLOCK_KEYS_MAX": <size_t>&BLOCK_KEYS_MAX}

cdef uint64_t NO_SEQUENCE = UINT64_MAX
cdef dict CODECS = {"none": CODEC_NONE, "zstd": CODEC_ZSTD, "lz4": CODEC_LZ4, "symbols": CODEC_RECORDS}

cdef struct PendingBlock:               # a finished block of format 1 or 2 that waits to be written
    size_t end                          # in `raw`
    size_t separator_end                # in `separators`


cdef int compare_numbers(const void* a, const void* b) noexcept nogil:
    cdef uint64_t x = (<const uint64_t*>a)[0]
    cdef uint64_t y = (<const uint64_t*>b)[0]
    return (x > y) - (x < y)


cdef bytes as_bytes(Buffer* b):
    return PyBytes_FromStringAndSize(<const char*>b.data, <Py_ssize_t>b.size)


cdef class TableBuilder:
    """Writes one table to `file`, a WritableFile. It is not thread-safe. After an error, close and remove the file.

    `version` 2 writes format 1 or 2, whichever suffices. Version 4 packs values with `dictionary`, which may be None,
    unless `compression` is "none". It takes the values that `queue` has packed already, and stores small records as
    `deltas` if asked to. With "zstd" it compresses whole groups with `zstd_dictionary` instead of packing."""
    cdef TableFile file
    cdef RecordWriter records           # None for formats 1 and 2
    cdef int table_format
    cdef Dictionary dictionary
    cdef bytes zstd_dictionary
    cdef PackQueue queue                # may be None
    cdef object compressor              # of the package `zstandard`, if `zstd` is set
    cdef readonly str compression
    cdef bint lz4, zstd                 # how the blocks of format 2 are compressed
    cdef uint64_t plain_run             # blocks in a row that lz4 could not shrink
    cdef size_t block_bytes
    cdef int restart_interval
    cdef int bloom_bits
    cdef uint64_t created_ms
    cdef bint external
    cdef bytes families
    cdef Buffer block                   # entries of the block under construction
    cdef Buffer restarts                # the offsets of its restart points, at which a key is stored in full
    cdef int since_restart              # entries since the last of those
    cdef Buffer last_key                # internal key
    cdef Buffer smallest                # family || user key of the first entry
    cdef Buffer raw                     # finished blocks that are not compressed yet
    cdef Buffer separators              # their index keys
    cdef Buffer pending                 # a PendingBlock for each block in `raw`
    cdef Buffer index                   # the payload of the index block so far
    cdef Buffer hashes                  # a uint64_t for each distinct key
    cdef Ranges ranges
    cdef bint block_closed              # the last block has no index key yet, which needs the next block's first key
    cdef readonly uint64_t entries
    cdef readonly uint64_t deletes
    cdef Buffer expiries                # a uint64_t for each expiring value
    cdef ValueSink sink                 # receives large values; without one, references are copied as they are
    cdef Tallies referenced             # value files that this table refers to
    cdef int largest_kind               # of any entry; format 1 has none above KIND_PUT
    cdef uint64_t min_sequence
    cdef uint64_t max_sequence
    cdef uint64_t raw_bytes
    cdef uint64_t block_keys            # the size of the open block's keys without prefix compression
    cdef uint64_t blocks
    cdef object error                   # a Python exception that waits for the C loop to stop
    cdef Slice lost                     # a value that could not be read while it was copied

    def __cinit__(self):
        self.file = TableFile(None)         # until __init__ has run
        self.min_sequence = NO_SEQUENCE

    def __init__(self, file, *, str compression="none", int level=1, size_t block_bytes=4096, int restart_interval=16,
                 int bloom_bits=10, uint64_t created_ms=0, bint external=False, bytes families=b"", ValueSink sink=None,
                 int version=2, Dictionary dictionary=None, PackQueue queue=None, bint deltas=False,
                 bytes zstd_dictionary not None=b"", uint64_t sync_bytes=0):
        if version not in (FORMAT_VERSION_BLOCKS, FORMAT_VERSION):
            raise UsageError(f"cannot write table format {version}")
        if compression not in ("none", "lz4", "zstd"):
            raise UsageError(f"unknown compression {compression!r}", hint="use 'none', 'lz4' or 'zstd'")
        # Format 4 has no compressed blocks. It packs values instead, unless it is asked for zstd.
        if version == FORMAT_VERSION and compression == "lz4":
            compression = "symbols"
        self.lz4 = compression == "lz4"
        self.zstd = compression == "zstd" and version == FORMAT_VERSION_BLOCKS
        if self.zstd:
            import zstandard

            self.compressor = zstandard.ZstdCompressor(level=level, write_content_size=True)
        if not (64 <= block_bytes <= ZSTD_RAW_SIZE_MAX and 1 <= restart_interval <= 1024 and 0 <= bloom_bits <= 64):
            raise UsageError("block_bytes, restart_interval or bloom_bits is out of range")
        if queue is not None and (compression != "symbols" or queue.dictionary is not dictionary):
            raise InvariantError("the queue packs values in another way than the table")
        self.queue = queue
        self.file = TableFile(file, sync_bytes)
        if version == FORMAT_VERSION:
            packer = ValuePacker(dictionary) if compression == "symbols" else None
            compressor = ZstdCompressor(level, zstd_dictionary) if compression == "zstd" else None
            group = GroupWriter(packer, block_bytes, restart_interval, deltas, compressor is not None)
            self.records = RecordWriter(self.file, group, compressor, block_bytes)
        self.table_format = version
        self.dictionary = dictionary
        self.zstd_dictionary = zstd_dictionary
        self.compression = compression
        self.block_bytes = block_bytes
        self.restart_interval = restart_interval
        self.bloom_bits = bloom_bits
        self.created_ms = created_ms
        self.external = external
        self.families = families
        self.sink = sink

    def __dealloc__(self):
        with nogil:                     # freeing buffers of a few megabytes takes a while
            gil_away()
            free(self.referenced.items)
            free(self.block.data)
            free(self.restarts.data)
            free(self.last_key.data)
            free(self.smallest.data)
            free(self.raw.data)
            free(self.separators.data)
            free(self.pending.data)
            free(self.index.data)
            free(self.hashes.data)
            free(self.expiries.data)
            gil_back()

    # -- the C side: CURSOR_OK or a CursorStatus ----------------------------------------------------------------------
    cdef int close_block(self) noexcept nogil:
        """Move the open block to `raw`. Its index key is made when the next key is known."""
        cdef PendingBlock done
        if not append(&self.block, self.restarts.data, self.restarts.size) or not reserve(&self.block, RESTART_SIZE):
            return CURSOR_NO_MEMORY
        put_fixed32(self.block.data + self.block.size, <uint32_t>(self.restarts.size // RESTART_SIZE))
        self.block.size += RESTART_SIZE
        if not append(&self.raw, self.block.data, self.block.size):
            return CURSOR_NO_MEMORY
        self.raw_bytes += self.block.size
        self.block.size = 0
        self.block_keys = 0
        self.restarts.size = 0
        self.since_restart = 0
        done.end = self.raw.size
        done.separator_end = 0          # filled by put_separator
        if not append(&self.pending, <uint8_t*>&done, sizeof(done)):
            return CURSOR_NO_MEMORY
        self.block_closed = True
        return CURSOR_OK

    cdef bint append_separator(self, const uint8_t* next_prefix, size_t next_size) noexcept nogil:
        """Append to `separators` a short index key that is >= the last key and below `next_prefix`.

        `next_prefix` is empty at the end of the table."""
        cdef size_t shared = self.shared_with_last(next_prefix, next_size)
        if shared == next_size:             # the same user key continues in the next block, or the table ends
            return append(&self.separators, self.last_key.data, self.last_key.size)
        # The next user key up to its first new byte, with a trailer smaller than any real one.
        if not append(&self.separators, next_prefix, shared + 1) or not reserve(&self.separators, TRAILER_SIZE):
            return False
        memset(self.separators.data + self.separators.size, 0, TRAILER_SIZE)
        self.separators.size += TRAILER_SIZE
        return True

    @cython.final
    cdef inline size_t shared_with_last(self, const uint8_t* prefix, size_t size) noexcept nogil:
        """Return the number of bytes that family || user key has in common with that of the last entry."""
        cdef size_t shared = 0, limit = min(size, self.last_key.size - TRAILER_SIZE) if self.entries else 0
        while shared < limit and self.last_key.data[shared] == prefix[shared]:
            shared += 1
        return shared

    @cython.final
    cdef inline size_t chunk_bytes(self) noexcept nogil:
        return CHUNK if self.zstd or self.file.fd < 0 else CHUNK_WRITTEN

    cdef int put_separator(self, const uint8_t* next_prefix, size_t next_size) noexcept nogil:
        """Give the block that was closed last its index key."""
        self.block_closed = False
        if not self.append_separator(next_prefix, next_size):
            return CURSOR_NO_MEMORY
        (<PendingBlock*>(self.pending.data + self.pending.size) - 1).separator_end = self.separators.size
        return CURSOR_OK

    cdef int add_to_block(self, Slice key, size_t shared, const uint8_t* trailer, Slice value) noexcept nogil:
        """Append an entry to the open block of format 1 or 2."""
        cdef int status = CURSOR_OK
        if self.block_closed:
            status = self.put_separator(key.data, key.size)
            if status == CURSOR_OK and self.raw.size >= self.chunk_bytes():
                status = self.write_pending()
            if status != CURSOR_OK:
                return status
        if self.since_restart == 0 or self.since_restart >= self.restart_interval:
            if not reserve(&self.restarts, RESTART_SIZE):
                return CURSOR_NO_MEMORY
            put_fixed32(self.restarts.data + self.restarts.size, <uint32_t>self.block.size)
            self.restarts.size += RESTART_SIZE
            self.since_restart = 0
            shared = 0                      # a restart point stores its whole key
        if not (append_varint(&self.block, shared) and append_varint(&self.block, key.size - shared + TRAILER_SIZE)
                and append_varint(&self.block, value.size)
                and append(&self.block, key.data + shared, key.size - shared)
                and append(&self.block, trailer, TRAILER_SIZE) and append(&self.block, value.data, value.size)):
            return CURSOR_NO_MEMORY
        self.since_restart += 1
        self.block_keys += key.size
        if self.block.size + self.restarts.size + RESTART_SIZE >= self.block_bytes or self.block_keys >= BLOCK_KEYS_MAX:
            return self.close_block()
        return CURSOR_OK

    cdef int add_record(self, Slice key, size_t shared, bint is_new_key, uint64_t version, Slice value,
                        bint is_packed) noexcept nogil:
        """Append an entry to a table of format 3 or 4. If its group is full, close that, and the block too if that is full."""
        cdef int status = self.records.offer(key, shared, is_new_key, version, value, is_packed)
        if status == GROUP_IS_FULL:
            if not self.records.close_group():
                return CURSOR_NO_MEMORY
            status = self.close_record_block(key.data, key.size) if self.records.block_is_full() else CURSOR_OK
            if status == CURSOR_OK:
                status = self.records.offer(key, shared, is_new_key, version, value, is_packed)
        self.raw_bytes += key.size + TRAILER_SIZE
        return status

    cdef int close_record_block(self, const uint8_t* next_prefix, size_t next_size) noexcept nogil:
        """End a block of format 3 or 4, and enter it in the index. `next_prefix` is as for `append_separator`."""
        cdef uint64_t size = 0
        if not (self.records.close_block(&size) and self.append_separator(next_prefix, next_size)
                and append_varint(&self.index, self.separators.size)
                and append(&self.index, self.separators.data, self.separators.size)
                and append_varint(&self.index, size)):
            return CURSOR_NO_MEMORY
        self.separators.size = 0
        self.blocks += 1
        # After the last block, which has no next key, `finish` writes the rest.
        if next_size and self.file.gathered.size >= self.chunk_bytes():
            return self.write_pending()
        return CURSOR_OK

    cdef int add_entry(self, const uint8_t* prefix, size_t prefix_size, const uint8_t* trailer, const uint8_t* value,
                       size_t value_size, bint is_packed) noexcept nogil:
        """Append one entry. `is_packed` says that the value is already packed with the table's dictionary."""
        cdef size_t shared = self.shared_with_last(prefix, prefix_size)
        cdef bint is_new_key = (self.entries == 0 or shared != prefix_size
                                or self.last_key.size != prefix_size + TRAILER_SIZE)
        cdef uint64_t hash, version, expiry
        cdef int status
        if prefix_size + TRAILER_SIZE > INTERNAL_KEY_SIZE_MAX:
            return CURSOR_IO                # `_raise` reports an oversized key if no write has failed

        # 1. Write the entry.
        if self.records is None:
            status = self.add_to_block(Slice(prefix, prefix_size), shared, trailer, Slice(value, value_size))
        else:
            status = self.add_record(Slice(prefix, prefix_size), shared, is_new_key, read_trailer(trailer),
                                     Slice(value, value_size), is_packed)
        if status != CURSOR_OK:
            return status
        if is_lost(value, value_size):      # the disk could not read a mapped file while the value was copied
            self.lost.data = value
            self.lost.size = value_size
            return CURSOR_CORRUPT

        # 2. Remember its key, for the filter and for the next entry.
        if self.entries == 0 and not append(&self.smallest, prefix, prefix_size):
            return CURSOR_NO_MEMORY
        if is_new_key:
            hash = filter_hash(prefix, prefix_size)
            if not append(&self.hashes, <uint8_t*>&hash, sizeof(hash)):
                return CURSOR_NO_MEMORY
        self.last_key.size = 0
        if not append(&self.last_key, prefix, prefix_size) or not append(&self.last_key, trailer, TRAILER_SIZE):
            return CURSOR_NO_MEMORY

        # 3. Count it for the properties.
        version = read_trailer(trailer)
        self.entries += 1
        if kind_of(version) == KIND_DELETE:
            self.deletes += 1
        elif kind_of(version) != KIND_PUT:
            if kind_expires(kind_of(version)) and value_size >= EXPIRY_SIZE:
                expiry = read_expiry(value)
                if not append(&self.expiries, <uint8_t*>&expiry, sizeof(expiry)):
                    return CURSOR_NO_MEMORY
            if kind_of(version) > self.largest_kind:
                self.largest_kind = kind_of(version)
        if sequence_of(version) < self.min_sequence:
            self.min_sequence = sequence_of(version)
        if sequence_of(version) > self.max_sequence:
            self.max_sequence = sequence_of(version)
        return CURSOR_OK

    cdef int write_pending(self) noexcept nogil:
        """Compress and write the collected blocks. Store a Python exception in `error`, and return CURSOR_IO."""
        cdef int status = CURSOR_OK
        if not self.zstd:                   # zstd needs a Python call before the blocks can be assembled
            status = self.assemble(NULL)
            if status == CURSOR_OK and not self.file.needs_gil():
                return self.file.write_gathered(CHUNK_WRITTEN)
        if status != CURSOR_OK:
            return status
        gil_back()
        status = self.write_with_gil()
        gil_away()
        return status

    cdef int write_with_gil(self) noexcept with gil:
        """Take the GIL, and write what has been collected through Python. Store an exception in `error`, and return
        CURSOR_IO."""
        try:
            self._gather_pending()
            self.file.write_out()
            return CURSOR_OK
        except BaseException as error:  # raised again by the caller as soon as its C loop has stopped
            self.error = error
            return CURSOR_IO

    cdef _gather_pending(self):
        """Compress the waiting blocks of format 1 or 2, and move them to the file's buffer. The caller holds the GIL."""
        cdef size_t n = self.pending.size // sizeof(PendingBlock)
        cdef size_t i
        cdef Slice* frames
        cdef const unsigned char[::1] frame
        cdef int status = CURSOR_OK
        if n and self.compressor is None:
            with nogil:
                gil_away()
                status = self.assemble(NULL)
                gil_back()
        elif n:
            compressed = self._compress(n)
            frames = <Slice*>malloc(n * sizeof(Slice))
            if frames == NULL:
                raise MemoryError
            try:
                for i in range(n):
                    frames[i].data = NULL
                    if compressed[i] is not None:
                        frame = compressed[i]  # `compressed` keeps it alive
                        frames[i].data = &frame[0]
                        frames[i].size = <size_t>frame.shape[0]
                with nogil:
                    gil_away()
                    status = self.assemble(frames)
                    gil_back()
            finally:
                free(frames)
        if status == CURSOR_NO_MEMORY:
            raise MemoryError
        if status != CURSOR_OK:
            raise UsageError("an entry is too large for a table")

    cdef int assemble(self, Slice* frames) noexcept nogil:
        """Move the waiting blocks to the file's buffer, compressed and with trailers.

        `frames` has their zstd frames, or is NULL."""
        cdef size_t n = self.pending.size // sizeof(PendingBlock)
        cdef PendingBlock* blocks = <PendingBlock*>self.pending.data
        cdef size_t i, raw_size, stored_size, size_limit, key_size
        cdef size_t start = 0
        cdef size_t key_start = 0
        cdef uint8_t[BLOCK_TRAILER_SIZE] trailer
        cdef uint32_t crc
        cdef const uint8_t* stored
        cdef uint8_t codec
        for i in range(n):
            if i % PASS_BLOCKS == PASS_BLOCKS - 1:
                nokv_pass()
            codec = CODEC_NONE
            stored = self.raw.data + start
            raw_size = blocks[i].end - start
            stored_size = raw_size
            size_limit = raw_size - raw_size // 8       # a smaller gain is not worth the time to decode
            if raw_size > <size_t>UINT32_MAX:
                return CURSOR_IO
            if not reserve(&self.file.gathered, raw_size + BLOCK_TRAILER_SIZE):
                return CURSOR_NO_MEMORY
            if frames != NULL and frames[i].data != NULL and frames[i].size < size_limit:
                codec = CODEC_ZSTD
                stored = frames[i].data
                stored_size = frames[i].size
            elif self.lz4 and raw_size <= ZSTD_RAW_SIZE_MAX and (self.plain_run < PLAIN_RUN_MAX or self.blocks % SAMPLE_BLOCKS == 0):
                stored_size = lz4_compress(stored, raw_size, self.file.gathered.data + self.file.gathered.size, size_limit)
                if stored_size:
                    codec = CODEC_LZ4
                    stored = self.file.gathered.data + self.file.gathered.size
                else:
                    stored_size = raw_size
                self.plain_run = 0 if codec == CODEC_LZ4 else self.plain_run + 1
            # LZ4 has already written its output in place.
            if codec != CODEC_LZ4:
                memcpy(self.file.gathered.data + self.file.gathered.size, stored, stored_size)
            trailer[0] = codec
            put_fixed32(trailer + BLOCK_SIZE_AT, <uint32_t>raw_size)
            crc = crc32c(0, stored, stored_size)
            put_fixed32(trailer + BLOCK_CHECKSUM_AT, crc32c(crc, trailer, BLOCK_CHECKSUM_AT))
            memcpy(self.file.gathered.data + self.file.gathered.size + stored_size, trailer, BLOCK_TRAILER_SIZE)
            self.file.gathered.size += stored_size + BLOCK_TRAILER_SIZE
            key_size = blocks[i].separator_end - key_start
            if not append_varint(&self.index, key_size) \
                    or not append(&self.index, self.separators.data + key_start, key_size) \
                    or not append_varint(&self.index, stored_size):
                return CURSOR_NO_MEMORY
            self.blocks += 1
            start = blocks[i].end
            key_start = blocks[i].separator_end
        self.raw.size = 0
        self.separators.size = 0
        self.pending.size = 0
        return CURSOR_OK

    cdef _compress(self, size_t n):
        """Return a zstd frame for each waiting block, or None for a block that must be stored plain."""
        cdef PendingBlock* blocks = <PendingBlock*>self.pending.data
        cdef size_t i
        cdef size_t start = 0
        payloads = []
        block_numbers = []
        for i in range(n):
            if blocks[i].end - start <= ZSTD_RAW_SIZE_MAX:
                payloads.append((<const char*>self.raw.data)[start:blocks[i].end])
                block_numbers.append(i)
            start = blocks[i].end
        frames = [None] * n
        if not payloads:
            return frames
        gil_away()
        try:
            if hasattr(self.compressor, "multi_compress_to_buffer"):    # one call, one release of the GIL
                compressed = self.compressor.multi_compress_to_buffer(payloads, threads=0)
            else:
                compressed = [self.compressor.compress(payload) for payload in payloads]
        finally:
            gil_back()
        for number, frame in zip(block_numbers, compressed, strict=True):
            frames[number] = memoryview(frame)
        return frames

    cdef tuple _hash_index_and_filter(self):
        """Return the slots of the hash index and the lines of the filter. Either may be empty.

        Both are made in one go, because beside a busy thread it takes 5 ms to get the GIL back."""
        cdef size_t keys_left = self.hashes.size // sizeof(uint64_t)
        cdef const uint64_t* hashes = <const uint64_t*>self.hashes.data
        cdef uint64_t slot_count = 0 if self.records is None else self.records.hash_slots()
        cdef uint64_t line_count = filter_lines(keys_left, self.bloom_bits) if keys_left and self.bloom_bits else 0
        cdef size_t batch
        slots = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>(SLOT_BYTES * slot_count))
        lines = PyBytes_FromStringAndSize(NULL, <Py_ssize_t>(LINE * line_count))
        cdef uint8_t* slot_data = <uint8_t*><char*>slots
        cdef uint8_t* line_data = <uint8_t*><char*>lines
        with nogil:
            gil_away()
            if slot_count:
                self.records.fill_hash_index(slot_data, hashes)
            memset(line_data, 0, LINE * line_count)
            while line_count and keys_left:
                nokv_pass()
                batch = min(keys_left, <size_t>PASS_HASHES)
                filter_enter(line_data, line_count, hashes, batch)
                hashes += batch
                keys_left -= batch
            gil_back()
        return slots, lines

    cdef tuple _expiries(self):
        """Return the times by which at least each eighth of the expiring values has expired."""
        cdef size_t n = self.expiries.size // sizeof(uint64_t)
        cdef uint64_t* times = <uint64_t*>self.expiries.data
        cdef size_t part
        if n == 0:
            return ()
        with nogil:
            qsort(times, n, sizeof(uint64_t), compare_numbers)
        return tuple([times[(part * n - 1) // EXPIRY_PARTS] for part in range(1, EXPIRY_PARTS + 1)])

    cdef _raise(self, int status):
        """Raise the error behind a negative status of the C side. A stored exception comes first, because it is the cause."""
        if self.error is not None:
            error, self.error = self.error, None
            raise error
        self.file.check()
        if self.sink is not None:
            self.sink.raise_error(status)
        if status == CURSOR_NO_MEMORY:
            raise MemoryError
        if status == CURSOR_CORRUPT:
            if self.lost.size:
                check_read(self.lost.data, self.lost.size)
            raise Corruption("an entry has an unknown kind, or a value that is none of its kind")
        raise UsageError(f"an internal key may have at most {INTERNAL_KEY_SIZE_MAX} bytes")

    # -- the Python side ----------------------------------------------------------------------------------------------
    def fill(self, OwnedCursor source not None, VersionFilter versions not None, uint64_t table_bytes, bytes end=None):
        """Append entries from the cursor's position. Return True if the table is full and another one must follow.

        The table is full at about `table_bytes`, or when `versions` ends it. The source ends at `end`, which is
        family || user key."""
        cdef int status
        cdef const uint8_t* end_data = NULL
        cdef size_t end_size = 0
        cdef ValueSink sink = self.sink
        source.check()
        if end is not None:
            end_data = <const uint8_t*><const char*>end
            end_size = len(end)
        with nogil:
            gil_away()
            status = self._fill(source.c, versions, sink, table_bytes, end_data, end_size)
            gil_back()
        source.check()
        if status < 0:
            self._raise(status)
        return status == FILL_MORE

    cdef int _fill(self, Cursor* c, VersionFilter versions, ValueSink sink, uint64_t table_bytes, const uint8_t* end,
                   size_t end_size) noexcept nogil:
        """The loop of `fill`. Return FILL_MORE, FILL_DONE or a negative CursorStatus."""
        cdef size_t prefix_size
        cdef uint64_t version, rewritten_before
        cdef int status
        cdef uint8_t[TRAILER_SIZE] new_trailer
        cdef bint as_delete, is_packed
        cdef const uint8_t* trailer
        cdef int kind
        cdef Slice value, prepacked = Slice(NULL, 0)
        cdef int verdict
        cdef uint32_t steps = 0
        while c.valid:
            steps += 1
            if steps % PASS_ENTRIES == 0:
                nokv_pass()
            as_delete = False
            prefix_size = c.key.size - TRAILER_SIZE

            # 1. Stop at the end of the range, or at the first new key once the table is full.
            if end != NULL and compare_bytes(c.key.data, prefix_size, end, end_size) >= 0:
                return FILL_DONE
            if self.is_full(versions, table_bytes) and versions.has_last and (
                    versions.last.size != prefix_size or memcmp(versions.last.data, c.key.data, prefix_size) != 0):
                versions.has_last = False           # so the next table reads at least one key
                return FILL_MORE

            # 2. Ask the filter. The queue is asked for every entry, even one that is left out, so that it keeps in step.
            trailer = c.key.data + prefix_size
            version = read_trailer(trailer)
            is_packed = version & KIND_PACKED and self.records is not None
            if is_packed:
                version ^= KIND_PACKED
            kind = kind_of(version)
            value = c.value
            if self.queue is not None:
                prepacked = self.queue.take(value)
            verdict = versions.keep(c.key.data, prefix_size, sequence_of(version), kind, value)
            if verdict < 0:
                return verdict
            if verdict != LEAVE_OUT:
                # 3. Choose the stored value: none, a reference to a value file, what a writer has packed, or the value as it is.
                as_delete = verdict == KEEP_AS_DELETE or versions.writes_only_deletes
                if as_delete:
                    value.size = 0
                    is_packed = False
                elif sink is not None and not is_packed and sink.wants(kind, c.key.data, &value):
                    rewritten_before = sink.rewritten_bytes
                    status = sink.convert(&kind, c.key.data, prefix_size, sequence_of(version), &value, prepacked, &self.referenced)
                    if status != CURSOR_OK:
                        return status
                    versions.read_bytes += sink.rewritten_bytes - rewritten_before
                elif prepacked.size and not self.records.group.writes_deltas:
                    value = prepacked
                    is_packed = True

                # 4. Append the entry, with a new trailer if its kind or its sequence changes.
                if as_delete or is_packed or versions.zeroes_sequences or kind != kind_of(version):
                    put_trailer(new_trailer, 0 if versions.zeroes_sequences else sequence_of(version),
                                KIND_DELETE if as_delete else kind)
                    trailer = new_trailer
                status = self.add_entry(c.key.data, prefix_size, trailer, value.data, value.size, is_packed)
                if status != CURSOR_OK:
                    return status
                # An entry with sequence 0 has lost its real one, so the properties must state an upper bound for that.
                if versions.newest > self.max_sequence and (versions.is_settled or sequence_of(version) == 0):
                    self.max_sequence = versions.newest

            # 5. If a reference was not copied, its value has become garbage.
            if sink is not None and (verdict == LEAVE_OUT or as_delete):
                status = sink.drop(kind_of(version), c.value)
                if status != CURSOR_OK:
                    return status
            c.ops.next(c)
        return FILL_DONE if c.status == CURSOR_OK else c.status

    @cython.final
    cdef inline bint is_full(self, VersionFilter versions, uint64_t table_bytes) noexcept nogil:
        """Return True if the table should end: it is large enough, or the filter has been stopped or has read its limit."""
        return versions.stopped or versions.read_bytes >= versions.read_bytes_max or (
            self.entries and self.data_bytes() >= table_bytes)

    @cython.final
    cdef inline uint64_t data_bytes(self) noexcept nogil:
        """Return the size of the data so far. What is not yet compressed counts in full."""
        cdef uint64_t laid_out = self.file.written + self.file.gathered.size
        if self.records is not None:
            return laid_out + self.records.group.payload.size + self.records.group.delta_data.size
        return laid_out + self.raw.size + self.block.size

    def add(self, bytes prefix not None, value, uint64_t sequence=0, int kind=KIND_PUT):
        """Append one entry, or a delete if `value` is None.

        Keys must rise, and the versions of a key go from newest to oldest."""
        cdef uint8_t[TRAILER_SIZE] trailer
        cdef const uint8_t* key = <const uint8_t*><const char*>prefix
        cdef size_t key_size = len(prefix)
        cdef bytes data = b"" if value is None else value
        cdef Slice stored
        cdef Reference ref
        cdef int order
        cdef int status
        if key_size == 0 or sequence >> SEQUENCE_BITS:
            raise UsageError("an entry needs a family byte, and a sequence below 2**56")
        if not kind_is_value(kind) or (kind_expires(kind) and value is not None and len(data) < EXPIRY_SIZE):
            raise UsageError(f"kind {kind} with a stored value of {len(data)} bytes is no entry")
        put_trailer(trailer, sequence, KIND_DELETE if value is None else kind)
        if kind_is_reference(kind) and value is not None:
            stored.data = <const uint8_t*><const char*>data
            stored.size = len(data)
            if kind_expires(kind):
                stored.data += EXPIRY_SIZE
                stored.size -= EXPIRY_SIZE
            if not read_reference(&stored, &ref) or tally(&self.referenced, ref.number, ref.size) != CURSOR_OK:
                raise UsageError("the stored value is no reference")
        if self.entries:
            order = compare_bytes(self.last_key.data, self.last_key.size - TRAILER_SIZE, key, key_size)
            if order > 0 or (order == 0 and memcmp(self.last_key.data + key_size, trailer, TRAILER_SIZE) >= 0):
                raise UsageError("the entries of a table must rise")
        status = self.add_entry(key, key_size, trailer, <const uint8_t*><const char*>data, len(data), False)
        if status != CURSOR_OK:
            self._raise(status)

    def set_ranges(self, Ranges ranges not None):
        """Set the table's range deletes. Call this after the last entry and before `finish`."""
        if self.external:
            raise InvariantError("an external table has no range deletes")
        if len(ranges) == 0:
            return
        self.ranges = ranges
        if self.entries == 0:
            self.add(ranges.smallest, None, ranges.list.sequences[0])

    cdef dict _finish_records(self, bytes slots):
        """Add the dictionary and the hash index, and return the properties that only format 4 has."""
        cdef GroupWriter group = self.records.group
        cdef bytes dictionary = b""
        if self.records.compressor is not None:
            dictionary = self.zstd_dictionary
        elif self.dictionary is not None and group.packed_values:
            dictionary = self.dictionary.encode()
        for payload in (dictionary, slots):
            if payload:
                self.file.gather_block(payload)
        self.raw_bytes += group.value_bytes
        return {
            "hash_block_bytes": len(slots),
            "dictionary_bytes": len(dictionary),
            "dictionary": digest_of(dictionary) if dictionary else b"",
            "groups": self.records.groups,
            "value_bytes": group.value_bytes,
            "stored_value_bytes": group.stored_value_bytes,
        }

    def finish(self):
        """Write the rest of the table without syncing it. It must have at least one entry or range delete.

        Return the properties, together with the "size" and "crc32c" of the whole file."""
        cdef int status = CURSOR_OK
        cdef bytes range_block = b""
        if self.entries == 0:
            raise InvariantError("a table without entries")

        # 1. Close the last data block.
        if self.records is not None:
            status = self.close_record_block(NULL, 0) if self.records.close_group() else CURSOR_NO_MEMORY
        elif self.block.size:
            status = self.close_block()
        if status == CURSOR_OK and self.block_closed:
            status = self.put_separator(NULL, 0)
        if status != CURSOR_OK:
            self._raise(status)
        self._gather_pending()

        # 2. Add the optional blocks: the dictionary, the hash index and the range deletes.
        slots, filter_payload = self._hash_index_and_filter()
        record_properties = {} if self.records is None else self._finish_records(slots)
        smallest = as_bytes(&self.smallest)
        largest = as_bytes(&self.last_key)[:self.last_key.size - TRAILER_SIZE]
        if self.ranges is not None:
            range_block = self.ranges.encode()
            self.file.gather_block(range_block)
            smallest = min(smallest, self.ranges.smallest)
            largest = max(largest, self.ranges.largest)
            self.min_sequence = min(self.min_sequence, self.ranges.list.smallest_sequence)
            self.max_sequence = max(self.max_sequence, self.ranges.list.largest_sequence)

        # 3. Add the filter, the properties, the index, and the footer that names these three.
        expiries = self._expiries()
        properties = {
            "entries": self.entries,
            "deletes": self.deletes,
            "min_sequence": self.min_sequence,
            "max_sequence": self.max_sequence,
            "raw_bytes": self.raw_bytes,
            "blocks": self.blocks,
            "smallest": smallest,
            "largest": largest,
            "codec": CODECS[self.compression],
            "created_ms": self.created_ms,
            "external": int(self.external),
            "families": self.families,
            "expiring": self.expiries.size // sizeof(uint64_t),
            "expiries": b"".join(map(varint, expiries)),
            "value_files": encode_tallies(&self.referenced),
            "range_deletes": 0 if self.ranges is None else len(self.ranges),
            "range_block_bytes": len(range_block),
            **record_properties,
        }
        table_format = self.table_format
        if table_format == FORMAT_VERSION_BLOCKS and self.largest_kind <= KIND_PUT and self.ranges is None and not self.lz4:
            table_format = FORMAT_VERSION_PLAIN  # the table uses nothing that format 2 has added
        footer = []
        if filter_payload:                  # its lines are aligned with cache lines
            offset = self.file.written + self.file.gathered.size
            filter_payload = bytes((LINE - offset % LINE) % LINE) + filter_payload
        for payload in (filter_payload, encode_properties(properties), as_bytes(&self.index)):
            offset = self.file.written + self.file.gathered.size
            self.file.gather_block(payload)
            footer += [offset, len(payload)]
        footer_fields = struct.pack("<6QI", *footer, table_format)
        checksum = crc32c(0, <const uint8_t*><const char*>(<bytes>footer_fields), len(footer_fields))
        self.file.gather(footer_fields + struct.pack("<I", checksum) + MAGIC)
        self.file.write_out()

        # 4. Return the properties in the form in which a reader decodes them.
        properties["codec"] = self.compression
        properties["external"] = bool(self.external)
        properties["expiries"] = expiries
        properties["size"] = self.file.written
        properties["crc32c"] = self.file.crc
        properties["value_files"] = {self.referenced.items[i].number: self.referenced.items[i].bytes
                                     for i in range(<int>self.referenced.count)}
        return properties


cdef bytes encode_tallies(Tallies* t):
    """Encode the property "value_files": for each file, its number and the bytes that the table refers to."""
    cdef size_t i
    out = b""
    for i in range(t.count):
        out += varint(t.items[i].number) + varint(t.items[i].bytes)
    return out
