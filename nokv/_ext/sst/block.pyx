"""Reads and searches the data blocks of table formats 1 and 2, whose keys are prefix-compressed as in LevelDB.

    data block ... | range block (if there are range deletes) | filter block | properties block | index block | footer (64 bytes)
    block   = payload | codec (1) | raw size (4) | CRC-32C of payload, codec and raw size (4)
    entry   = varint shared | varint unshared | varint value size | unshared key bytes | value
    payload = entries | offset of each restart point (4 each) | how many (4)

A block's checksum, lengths, restart points and key order are checked every time it is read from the file.
It is then expanded (see block.pxd), so that readers search, compare and copy without decoding.

An expanded block has a *head* for each entry: the four bytes of its key after the prefix that all keys share. A *group* here is a
run of GROUP entries, and the block's *samples* are the first heads of its groups. A search narrows down by samples, then by heads,
and compares whole keys only at the end.
"""

from libc.stdint cimport INT32_MAX, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, malloc
from libc.string cimport memcmp, memcpy, memset

from nokv._ext.sst.blockcache cimport PREFIX_KEPT, CachedBlock, cache_add, nokv_ask_for
from nokv._ext.base.codec cimport Reader, get_fixed32, left, read_varint, reader, take
from nokv._ext.base.cursor cimport (
    CACHE_LINE,
    CURSOR_CORRUPT,
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    TRAILER_SIZE,
    Slice,
    compare_bytes,
    compare_internal,
    kind_of,
    put_trailer,
    read_trailer,
)
from nokv._ext.base.guard cimport is_lost
from nokv._ext.base.lz4 cimport lz4_decompress
from nokv._ext.sst.zstd cimport zstd_decompress


cdef enum:
    ENTRY_LINES = 8                     # cache lines to prefetch; the processor's own prefetcher takes over from there
    RESTART_SIZE = 4                    # of a restart point's offset, and of their count


cdef bint make_room(void** data, size_t* room, size_t need, size_t spare) noexcept nogil:
    """Make a buffer hold `need` bytes, without keeping its contents. Return False if there is no memory.

    A new buffer gets `spare` sixteenths more, so that it probably fits the next block too."""
    if need <= room[0]:
        return True
    free(data[0])
    need += need // 16 * spare
    data[0] = malloc(need)
    room[0] = need if data[0] != NULL else 0
    return data[0] != NULL


cdef void free_room(BlockRoom* room) noexcept nogil:
    free(room.raw)
    free(room.block)
    memset(room, 0, sizeof(BlockRoom))


cdef int load_block(TableData* t, uint32_t i, CachedBlock** block) noexcept nogil:
    cdef BlockRoom room
    cdef int status
    memset(&room, 0, sizeof(room))
    status = read_block(t, i, &room)    # may release the GIL, and another thread may then load the same block
    free(room.raw)
    if status != CURSOR_OK:
        free(room.block)
    else:
        block[0] = cache_add(t.cache, &t.homes[i], room.block)
    return status


cdef int read_block(TableData* t, uint32_t i, BlockRoom* room) noexcept nogil:
    cdef IndexEntry* entry = &t.index[i]
    cdef int status = expand_block(t, entry, room)
    # A page that the disk fails to read again turns into zeros (base/guard.h), even after its checksum has matched.
    if is_lost(t.base + entry.offset, entry.stored_size + BLOCK_TRAILER_SIZE):
        return damage(t, entry.offset, "a data block cannot be read")
    return status


cdef int expand_block(TableData* t, const IndexEntry* entry, BlockRoom* room) noexcept nogil:
    """Check a block's checksum, decompress it if necessary, and expand it into `room`. Return a CursorStatus."""
    cdef const uint8_t* stored = t.base + entry.offset
    cdef uint8_t codec = stored[entry.stored_size]
    cdef size_t raw_size = get_fixed32(stored + entry.stored_size + BLOCK_SIZE_AT)
    cdef int status
    if not checksum_holds(stored, entry.stored_size):
        return damage(t, entry.offset, "the checksum of a data block does not match")
    if codec == CODEC_NONE:
        if raw_size != entry.stored_size:
            return damage(t, entry.offset, "a plain block states another size than it has")
        return expand(t, entry.offset, stored, raw_size, room)
    if codec != CODEC_ZSTD and codec != CODEC_LZ4:
        return damage(t, entry.offset, "a data block has an unknown codec")
    if raw_size > ZSTD_RAW_SIZE_MAX:
        return damage(t, entry.offset, "a compressed block states a size above the limit")
    if not make_room(<void**>&room.raw, &room.raw_room, raw_size + 1, room.spare):
        return CURSOR_NO_MEMORY
    if codec == CODEC_ZSTD:
        status = zstd_decompress(NULL, stored, entry.stored_size, room.raw, raw_size)
    else:
        status = CURSOR_OK if lz4_decompress(stored, entry.stored_size, room.raw, raw_size) else CURSOR_CORRUPT
    if status == CURSOR_CORRUPT:
        return damage(t, entry.offset, "a compressed block cannot be decoded to the stated size")
    if status != CURSOR_OK:
        return status
    return expand(t, entry.offset, room.raw, raw_size, room)


# -- expanding --------------------------------------------------------------------------------------------------------
cdef struct RawEntry:                   # an entry as the file stores it
    size_t shared                       # bytes of its internal key that come from the key before
    size_t unshared                     # the other bytes, which are at `suffix`
    size_t value_size
    const uint8_t* suffix
    const uint8_t* value


cdef inline const char* read_entry(Reader* r, size_t last_size, RawEntry* entry) noexcept nogil:
    """Parse an entry. Return NULL, or what is wrong. `last_size` is the size of the key before, or 0 at a restart point."""
    cdef uint64_t shared = 0
    cdef uint64_t unshared = 0
    cdef uint64_t value_size = 0
    # Nearly always, each of the three varints has one byte.
    if left(r) >= 3 and (r.pos[0] | r.pos[1] | r.pos[2]) < 128:
        shared = r.pos[0]
        unshared = r.pos[1]
        value_size = r.pos[2]
        r.pos += 3
    elif not (read_varint(r, &shared) and read_varint(r, &unshared) and read_varint(r, &value_size)):
        return "an entry's lengths are cut off"
    # A key shares at most the user key with the one before it, so its trailer is its own. Each length is checked by itself
    # before the two are added, so that the sum cannot wrap around.
    if unshared < TRAILER_SIZE or unshared > INTERNAL_KEY_SIZE_MAX or shared > INTERNAL_KEY_SIZE_MAX \
            or shared + unshared > INTERNAL_KEY_SIZE_MAX or shared + unshared <= TRAILER_SIZE \
            or (shared and shared + TRAILER_SIZE > last_size):
        return "an entry's key has an impossible length"
    entry.suffix = take(r, unshared)
    if entry.suffix == NULL:
        return "an entry's key runs past the block"
    entry.value = take(r, value_size)
    if entry.value == NULL:
        return "an entry's value runs past the block"
    entry.shared = <size_t>shared
    entry.unshared = <size_t>unshared
    entry.value_size = <size_t>value_size
    return NULL


cdef inline size_t expanded_size(const RawEntry* entry) noexcept nogil:
    return (sizeof(Entry) + entry.shared + entry.unshared + entry.value_size + ENTRY_ALIGN - 1) & ~<size_t>(ENTRY_ALIGN - 1)


cdef int expand(TableData* t, uint64_t offset, const uint8_t* raw, size_t raw_size, BlockRoom* room) noexcept nogil:
    """Expand a block in two passes: the first checks and measures the entries, and the second writes them.

    `raw` may be part of the file, which may change between the passes, so the second pass repeats the checks."""
    cdef RawEntry entry
    cdef Reader r
    cdef const uint8_t* restarts
    cdef const char* problem
    cdef size_t entries_end, last_size = 0
    cdef uint64_t size = sizeof(CachedBlock), key_bytes = 0
    cdef uint32_t count = 0, restart = 0, restart_count
    if raw_size < 2 * RESTART_SIZE:     # every block has the count and at least one restart point
        return damage(t, offset, "a data block is too short")
    restart_count = get_fixed32(raw + raw_size - RESTART_SIZE)
    if restart_count == 0 or restart_count > (raw_size - RESTART_SIZE) // RESTART_SIZE:
        return damage(t, offset, "a data block states a wrong number of restart points")
    entries_end = raw_size - RESTART_SIZE - RESTART_SIZE * <size_t>restart_count
    restarts = raw + entries_end

    # The first pass. Each restart point must be the start of an entry, and they must come in order.
    r = reader(raw, entries_end)
    while left(&r):
        if restart < restart_count and get_fixed32(restarts + RESTART_SIZE * <size_t>restart) == <uint32_t>(r.pos - raw):
            restart += 1
            last_size = 0
        problem = read_entry(&r, last_size, &entry)
        if problem != NULL:
            return damage(t, offset, problem)
        last_size = entry.shared + entry.unshared
        key_bytes += last_size
        size += expanded_size(&entry)
        count += 1
    if restart != restart_count or count == 0:
        return damage(t, offset, "the restart points do not fit the entries")
    size += places_size(count)
    if key_bytes > EXPANDED_KEYS_MAX or size > <uint64_t>INT32_MAX:
        return damage(t, offset, "the keys of a data block take more than the limit")

    # The second pass.
    if not make_room(<void**>&room.block, &room.block_room, <size_t>size, room.spare):
        return CURSOR_NO_MEMORY
    memset(room.block, 0, sizeof(CachedBlock))
    room.block.size = size
    room.block.count = count
    room.block.end = <uint32_t>size
    problem = write_entries(t, raw, entries_end, room.block)
    if problem != NULL:
        return damage(t, offset, problem)
    write_heads(room.block)
    return CURSOR_OK


cdef const char* write_entries(TableData* t, const uint8_t* raw, size_t entries_end, CachedBlock* block) noexcept nogil:
    """Write the expanded entries and their offsets, and check the order of the keys. Return NULL, or what is wrong."""
    cdef Reader r = reader(raw, entries_end)
    cdef RawEntry entry
    cdef uint8_t* out = <uint8_t*>first_entry(block)
    cdef const uint8_t* end = <const uint8_t*>block + block.end
    cdef uint8_t* key
    cdef uint8_t* trailer
    cdef Slice last, current
    cdef size_t size
    cdef uint32_t i
    cdef const char* problem
    cdef bint plainly_greater
    last.data = NULL
    last.size = 0
    for i in range(block.count):
        problem = read_entry(&r, last.size, &entry)
        if problem != NULL:
            return problem
        size = expanded_size(&entry)
        if size > <size_t>(end - out):
            return "a data block changed while it was read"
        entry_place(block, i)[0] = <uint32_t>(out - <uint8_t*>block)
        key = out + sizeof(Entry)
        if entry.shared:
            memcpy(key, last.data, entry.shared)
        memcpy(key + entry.shared, entry.suffix, entry.unshared)
        current.data = key
        current.size = entry.shared + entry.unshared
        (<Entry*>out).key_size = <uint32_t>current.size
        (<Entry*>out).value_size = <uint32_t>entry.value_size
        memcpy(key + current.size, entry.value, entry.value_size)
        if t.has_global_sequence:       # on disk all sequences are 0
            trailer = key + current.size - TRAILER_SIZE
            put_trailer(trailer, t.global_sequence, kind_of(read_trailer(trailer)))
        # Usually both user keys go on after the shared bytes, and the next byte already shows that the new key is greater.
        plainly_greater = entry.unshared > TRAILER_SIZE and entry.shared + TRAILER_SIZE < last.size \
            and entry.suffix[0] > last.data[entry.shared]
        if i and not plainly_greater and compare_internal(last, current) >= 0:
            return "the keys of a data block are not in order"
        last = current
        out += size
    if out != end or left(&r):
        return "a data block changed while it was read"
    return NULL


cdef inline uint32_t head_of(const uint8_t* key, size_t size) noexcept nogil:
    """Return the first four bytes of a key, padded with zeros, as a number that sorts like them."""
    cdef uint32_t head = 0
    cdef size_t i
    if size >= 4:
        return (<uint32_t>key[0] << 24) | (<uint32_t>key[1] << 16) | (<uint32_t>key[2] << 8) | key[3]
    for i in range(size):
        head |= <uint32_t>key[i] << (24 - 8 * i)
    return head


cdef void write_heads(CachedBlock* block) noexcept nogil:
    """Find the prefix that all keys of an expanded block share, and write the head of each entry and of each group."""
    cdef Slice first = entry_key(block_entry(block, 0))
    cdef Slice key = entry_key(block_entry(block, block.count - 1))
    cdef size_t common = 0
    cdef size_t most = min(first.size, key.size) - TRAILER_SIZE
    cdef uint32_t i, head
    while common < most and first.data[common] == key.data[common]:
        common += 1                     # the keys are sorted, so all share the common prefix of the first and the last
    block.common = <uint32_t>common
    memcpy(block.prefix, first.data, min(common, <size_t>PREFIX_KEPT))
    for i in range(block.count):
        key = entry_key(block_entry(block, i))
        head = head_of(key.data + common, key.size - TRAILER_SIZE - common)
        head_place(block, i)[0] = head
        if i % GROUP == 0:
            block_samples(block)[i // GROUP] = head


# -- searching --------------------------------------------------------------------------------------------------------
cdef inline uint32_t groups_below(const CachedBlock* block, uint32_t head) noexcept nogil:
    """Return the number of groups that begin with a head below `head`."""
    cdef const uint32_t* samples = block_samples(block)
    cdef uint32_t low = 0, high = (block.count + GROUP - 1) // GROUP, middle
    while low < high:
        middle = low + (high - low) // 2
        if samples[middle] < head:
            low = middle + 1
        else:
            high = middle
    return low


cdef inline uint32_t first_head(const CachedBlock* block, uint32_t head) noexcept nogil:
    """Return the ordinal of the first entry whose head is not below `head`, or `count`."""
    cdef uint32_t low = groups_below(block, head), i, below = 0
    cdef const uint32_t* heads
    if low == 0:
        return 0
    # The entry is in the last group that begins below `head`, or right after it. Counting there needs no branch.
    low = (low - 1) * GROUP
    heads = block_group(block, low)
    for i in range(group_size(block, low)):
        below += heads[i] < head
    return low + below


cdef void ask_for_group(const CachedBlock* block, const uint8_t* prefix, size_t size) noexcept nogil:
    cdef uint32_t low
    cdef const uint8_t* group
    if size > block.common:
        low = groups_below(block, head_of(prefix + block.common, size - block.common))
        group = <const uint8_t*>block_group(block, low * GROUP - GROUP if low else 0)
        nokv_ask_for(group)
        nokv_ask_for(group + CACHE_LINE)


cdef void ask_for_entry(const CachedBlock* block, const uint8_t* prefix, size_t size) noexcept nogil:
    cdef uint32_t low, line
    cdef const uint8_t* entry
    if size > block.common:
        low = first_head(block, head_of(prefix + block.common, size - block.common))
        entry = block_entry(block, min(low, block.count - 1))
        for line in range(ENTRY_LINES):
            nokv_ask_for(entry + CACHE_LINE * line)


cdef uint32_t find_in_block(const CachedBlock* block, const uint8_t* prefix, size_t size, const uint8_t* trailer) noexcept nogil:
    cdef uint32_t low, high, middle, last_equal, head
    cdef size_t common = block.common
    cdef size_t compared = min(size, common)
    cdef const uint8_t* start = &block.prefix[0]
    cdef Slice key
    cdef int order

    # 1. Compare with the common prefix. The header has only its start, so a longer one is read from the first key.
    if compared > PREFIX_KEPT:
        start = first_entry(block) + sizeof(Entry)
    order = memcmp(prefix, start, compared)
    if order != 0:
        return 0 if order < 0 else block.count
    if size < common:
        return 0

    # 2. Find the entries [low, high) that have the key's head. Usually there is at most one.
    head = head_of(prefix + common, size - common)
    low = first_head(block, head)
    if low == block.count or head_place(block, low)[0] > head:
        return low
    high = low + 1
    if high < block.count and head_place(block, high)[0] == head:
        high = block.count
        last_equal = low
        while last_equal + 1 < high:
            middle = last_equal + (high - last_equal) // 2
            if head_place(block, middle)[0] > head:
                high = middle
            else:
                last_equal = middle

    # 3. Compare their whole keys.
    while low < high:
        middle = low + (high - low) // 2
        key = entry_key(block_entry(block, middle))
        order = compare_bytes(key.data, key.size - TRAILER_SIZE, prefix, size)
        if order == 0:
            order = memcmp(key.data + key.size - TRAILER_SIZE, trailer, TRAILER_SIZE)
        if order < 0:
            low = middle + 1
        else:
            high = middle
    return low
