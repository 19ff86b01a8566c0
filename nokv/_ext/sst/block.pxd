"""The state of an open table, and the data blocks of table formats 1 and 2. records.pxd has those of formats 3 and 4.

A block of format 1 or 2 is checked as a whole when it is read, and is then expanded in memory. An expanded block consists of a
CachedBlock, the head of every sixteenth entry, groups of sixteen (the last one may be smaller), and the entries, each at a
multiple of eight:

    head  = the four key bytes after the prefix that all keys of the block share, as a number that sorts like them
    group = the heads of its entries (4 each) | the offset of each entry from the start of the CachedBlock (4 each)
    entry = key size (4) | value size (4) | internal key | value

A search reads the block's first cache lines, one group and one entry, and checks nothing again. A function that may decode a
zstd block takes the GIL while it does. Never call one while holding a lock that a thread with the GIL may wait for.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from nokv._ext.sst.blockcache cimport CacheData, CachedBlock, DecodedFrames, Home, cache_find
from nokv._ext.base.codec cimport get_fixed32
from nokv._ext.base.crc32c cimport crc32c
from nokv._ext.base.cursor cimport CURSOR_CORRUPT, CURSOR_OK, Slice
from nokv._ext.base.ranges cimport RangeList

cdef extern from "<pthread.h>" nogil:
    ctypedef struct pthread_mutex_t:
        pass

cdef enum:
    CODEC_NONE = 0                      # codec values never change
    CODEC_ZSTD = 1
    CODEC_LZ4 = 2
    CODEC_RECORDS = 3                   # every data block of formats 3 and 4
    BLOCK_TRAILER_SIZE = 9              # after each payload: codec (1) | raw size, or size of the directory (4) | CRC-32C (4)
    BLOCK_SIZE_AT = 1                   # offsets in that trailer
    BLOCK_CHECKSUM_AT = 5
    INTERNAL_KEY_SIZE_MAX = 1 << 17
    ZSTD_RAW_SIZE_MAX = 4 << 20         # larger blocks are stored plain, so a frame can never blow up memory
    PACKED_SIZE_MIN = 16                # the sizes of values that may be packed
    PACKED_SIZE_MAX = 4 << 20
    LZ77_SIZE_MIN = 4096                # format 4 packs a value of this size or more without a dictionary
    HASHED_DATA_MAX = 1 << 30           # a table with this much data or more has no hash index
    DIGEST_BYTES = 16
    KIND_PACKED = 128                   # added to a kind by a cursor that leaves the value packed; never stored

cdef struct IndexEntry:
    Slice key                           # internal key >= every key of the block and < every key of the next one
    uint64_t offset
    uint32_t stored_size                # without the trailer

cdef struct PageRun:                    # 64 consecutive pages of a mapped file (residency.pyx)
    uint64_t known                      # a bit for each page that is believed to be in memory
    uint32_t epoch                      # in which the bits were last checked
    uint32_t visible_pages              # the number of its pages, or 0 if the kernel would not say which of them are cached

cdef struct TableData:                  # the fields that every get reads come first
    const uint8_t* filter               # in `filter_copy` once it has been checked
    uint64_t filter_lines
    RangeList* ranges                   # the range deletes, or NULL
    int parts                           # the parts that have been checked and may be used (tableparts.pxd)
    bint has_records                    # it has format 3 or 4
    bint has_format_4
    bint has_readers                    # a get or a scan has read it, so a merge leaves the pages mapped
    PageRun* runs                       # NULL if it is not `mapped`
    const uint8_t* slots                # the hash index in the file, or NULL
    uint8_t* memory_slots               # or else the one in memory (memoryindex.pxd), or NULL
    uint64_t slot_count
    int offset_bits                     # of a slot
    bint has_global_sequence
    const uint8_t* base                 # the start of the file
    uint64_t data_end                   # the offset at which the data blocks end
    size_t size
    const void* symbols                 # the Symbols of its dictionary once that is loaded; NULL if it has none
    bint has_zstd                       # format 4: its groups may be compressed, and its dictionary is one of zstd
    void* zstd_dictionary               # once that is loaded, or NULL
    CacheData* cache
    uint64_t global_sequence            # of an ingested table: it replaces the sequences in the file
    IndexEntry* index                   # one for each of the `blocks`, once PART_INDEX is loaded
    uint64_t* heads                     # for each index key: the eight bytes after the common prefix, as a big-endian number
    size_t common                       # length of the prefix that all index keys share
    const uint8_t* common_bytes
    uint32_t blocks
    bint mapped                         # `base` is a mapping of the file, whose pages may leave memory and come back
    uint64_t newest_sequence            # of its entries
    Slice smallest                      # family || user key; the range deletes are within these two keys as well
    Slice largest
    Home* homes                         # formats 1 and 2: one for each block
    uint64_t* pieces                    # the misses of the page cache in each piece of the file (residency.pyx)
    uint64_t entries
    uint64_t group_bytes                # the average size of a group
    uint64_t directory_gets             # counts the gets without a hash index, until one is due
    uint8_t[DIGEST_BYTES] digest        # of its dictionary; zeros if it has none
    void* shared_symbols                # the address of Dictionary.symbols, or NULL
    int bad_parts                       # the parts that were found damaged; guarded by `checking`
    pthread_mutex_t checking
    void* filter_copy                   # the checked copies of these blocks, or NULL
    void* index_copy
    uint64_t filter_offset              # offsets and sizes of payloads
    uint64_t filter_size
    uint64_t index_offset
    uint64_t index_size
    uint64_t dictionary_offset
    uint64_t dictionary_size
    int64_t error_offset                # of the first damage found, or -1
    const char* error_reason
    DecodedFrames decoded               # its groups of zstd that are in the cache

cdef struct Entry:                      # the header of an entry of an expanded block
    uint32_t key_size
    uint32_t value_size

cdef struct BlockRoom:                  # buffers that are reused for consecutive blocks
    uint8_t* raw
    size_t raw_room
    CachedBlock* block
    size_t block_room
    size_t spare                        # extra room to allocate, in sixteenths

cdef enum:
    GROUP = 16                          # entries in a group of an expanded block; unrelated to the groups of formats 3 and 4
    ENTRY_ALIGN = 8
    EXPANDED_KEYS_MAX = 64 << 20        # a block whose keys take more is refused; no writer produces one

cdef inline size_t entry_size(const uint8_t* entry) noexcept nogil:
    cdef size_t size = sizeof(Entry) + (<Entry*>entry).key_size + (<Entry*>entry).value_size
    return (size + ENTRY_ALIGN - 1) & ~<size_t>(ENTRY_ALIGN - 1)

cdef inline Slice entry_key(const uint8_t* entry) noexcept nogil:
    return Slice(entry + sizeof(Entry), (<Entry*>entry).key_size)

cdef inline Slice entry_value(const uint8_t* entry) noexcept nogil:
    return Slice(entry + sizeof(Entry) + (<Entry*>entry).key_size, (<Entry*>entry).value_size)

cdef inline size_t places_size(uint64_t count) noexcept nogil:
    """Return the size of the heads and groups of a block with `count` entries."""
    return <size_t>(4 * ((count + GROUP - 1) // GROUP + 2 * count) + ENTRY_ALIGN - 1) & ~<size_t>(ENTRY_ALIGN - 1)

cdef inline uint32_t* block_samples(const CachedBlock* block) noexcept nogil:
    """Return the heads of every sixteenth entry."""
    return <uint32_t*>(<uint8_t*>block + sizeof(CachedBlock))

cdef inline uint32_t* block_group(const CachedBlock* block, uint32_t ordinal) noexcept nogil:
    """Return the group of an entry: the heads, followed by the offsets."""
    return block_samples(block) + (block.count + GROUP - 1) // GROUP + 2 * <size_t>(ordinal & ~<uint32_t>(GROUP - 1))

cdef inline uint32_t group_size(const CachedBlock* block, uint32_t ordinal) noexcept nogil:
    return min(<uint32_t>GROUP, block.count - (ordinal & ~<uint32_t>(GROUP - 1)))

cdef inline uint32_t* head_place(const CachedBlock* block, uint32_t ordinal) noexcept nogil:
    """Return the address of an entry's head."""
    return block_group(block, ordinal) + (ordinal & (GROUP - 1))

cdef inline uint32_t* entry_place(const CachedBlock* block, uint32_t ordinal) noexcept nogil:
    """Return the address of an entry's offset."""
    return head_place(block, ordinal) + group_size(block, ordinal)

cdef inline const uint8_t* block_entry(const CachedBlock* block, uint32_t ordinal) noexcept nogil:
    return <const uint8_t*>block + entry_place(block, ordinal)[0]

cdef inline const uint8_t* first_entry(const CachedBlock* block) noexcept nogil:
    return <const uint8_t*>block + sizeof(CachedBlock) + places_size(block.count)

cdef inline int damage(TableData* t, uint64_t offset, const char* reason) noexcept nogil:
    """Record damage and return CURSOR_CORRUPT. `Table.raise_status` reports the first damage that was recorded."""
    if t.error_offset < 0:
        t.error_reason = reason
        t.error_offset = <int64_t>offset
    return CURSOR_CORRUPT

cdef inline bint checksum_holds(const uint8_t* payload, uint64_t stored_size) noexcept nogil:
    """Return True if the checksum in a block's trailer matches the payload, the codec and the raw size."""
    return crc32c(0, payload, stored_size + BLOCK_CHECKSUM_AT) == get_fixed32(payload + stored_size + BLOCK_CHECKSUM_AT)

# Return the ordinal of the first entry that is not below prefix || trailer, or `count` if there is none.
cdef uint32_t find_in_block(const CachedBlock* block, const uint8_t* prefix, size_t size, const uint8_t* trailer) noexcept nogil

# Prefetch what find_in_block will read: first the group, and then the entry and those after it.
cdef void ask_for_group(const CachedBlock* block, const uint8_t* prefix, size_t size) noexcept nogil
cdef void ask_for_entry(const CachedBlock* block, const uint8_t* prefix, size_t size) noexcept nogil

# Read a block into `room`, which grows if necessary. Return a CursorStatus.
cdef int read_block(TableData* t, uint32_t i, BlockRoom* room) noexcept nogil
cdef void free_room(BlockRoom* room) noexcept nogil
# Read a block into the cache and lend it to the caller, who holds the GIL. Return a CursorStatus.
cdef int load_block(TableData* t, uint32_t i, CachedBlock** block) noexcept nogil

cdef inline int cached_block(TableData* t, uint32_t i, CachedBlock** block) noexcept nogil:
    """Like load_block, but look in the cache first."""
    block[0] = cache_find(t.cache, &t.homes[i])
    return CURSOR_OK if block[0] != NULL else load_block(t, i, block)
