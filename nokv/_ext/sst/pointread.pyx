"""Point reads of a table. pointread.pxd has the contracts of the public functions.

A get first asks the table's Bloom filter. In formats 3 and 4 it then needs one *group*, a few records with a checksum of their
own (groups.pxd), which it reads straight from the mapped file. There are three ways to that group, from the fastest to the
slowest:

    the hash index      leads from the key's hash to the offset of a group
    the directory       the table's index names a block, and the directory at the end of that block names a group
    a seek              the same search as a cursor's, which checks everything that it reads (records.pyx)

The first two are only hints: a hit counts if the group's checksum matches and the group holds the key. In every other case they
return UNDECIDED, and the seek gives the final answer or reports the damage. So neither the hash index nor the directory needs a
check before it is used. A table without a hash index gets one in memory if it is read often (memoryindex.pxd).

Decompressing a group of zstd takes most of a read, so the block cache keeps such groups (cachedgroup.pxd). Of any other table it
keeps long values that are read again (cachedvalue.pxd), and a get looks for those first. A value that has to be unpacked or put
together goes into a scratch buffer, which the caller borrows as it would a cached block.

In formats 1 and 2, a read searches the index and then a block from the block cache.

In a free-threaded Python, several threads run this code at once without the engine lock (runtime/lock.pxd), and `is_reading()`
is true for them. They must not change shared state. Where that is needed, they return CURSOR_NOT_IN_MEMORY, and the caller
repeats the get with the lock.

A `place` is 1 + the offset of a group, so that 0 can mean none. A function named `get_...` returns FOUND, ABSENT or a negative
CursorStatus. One that follows a hint may also return UNDECIDED.
"""

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport malloc
from libc.string cimport memcmp, memcpy, memset

from nokv._ext.base.codec cimport Reader, get_fixed32, left
from nokv._ext.base.cursor cimport (
    CACHE_LINE,
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    KIND_DELETE,
    KIND_SEEK,
    TRAILER_SIZE,
    Slice,
    kind_of,
    put_trailer,
    read_trailer,
    sequence_of,
)
from nokv._ext.base.filter cimport filter_may_hold
from nokv._ext.base.guard cimport is_lost
from nokv._ext.base.ranges cimport ranges_cover
from nokv._ext.runtime.lock cimport is_reading, own_buffer
from nokv._ext.sst.block cimport (
    BLOCK_CHECKSUM_AT,
    BLOCK_SIZE_AT,
    BLOCK_TRAILER_SIZE,
    IndexEntry,
    TableData,
    block_entry,
    cached_block,
    entry_key,
    entry_value,
    find_in_block,
)
from nokv._ext.sst.blockcache cimport CacheData, CachedBlock, admits, release_block
from nokv._ext.sst.cachedgroup cimport cache_group, find_cached_group, skip_deltas
from nokv._ext.sst.cachedvalue cimport add_value, find_value, get_admits, is_shareable, shared_value
from nokv._ext.sst.groups cimport (
    DELTA_VALUE_ROOM,
    FIELD_KEY_TAIL,
    FIELD_SHARED,
    FIELD_STORED,
    FIELD_TAG,
    FIELD_UNSHARED,
    GROUP_CONTINUED,
    GROUP_DELTAS,
    GROUP_HEADER_MAX,
    GROUP_SLACK,
    GROUP_ZSTD,
    SMALL_MAX,
    TAG_PACKED,
    TAG_SEQUENCE_SHIFT,
    Group,
    Record,
    checksum_matches,
    decompress_group,
    decompressed_size,
    delta_value,
    field,
    fields_at,
    read_delta,
    read_first,
    read_header,
    read_record,
    record_version,
    small_value,
    unpack_value,
    unpacked_size,
)
from nokv._ext.sst.memoryindex cimport can_index, index_group
from nokv._ext.sst.records cimport (
    SLOT_BYTES,
    SLOT_WINDOW,
    WINDOW_BYTES,
    Walk,
    closeness,
    closeness_of,
    find_group,
    home_slot,
    likely,
    match,
    prefetch_lines,
    slot_tag,
    walk_key,
    walk_seek,
    walk_trim,
    walk_value,
)
from nokv._ext.sst.residency cimport CURSOR_NOT_IN_MEMORY, begin_read, block_extent, fetch, fetch_block, is_known, is_missing_pages, wait_for
from nokv._ext.sst.tablecursor cimport find_block
from nokv._ext.sst.tableparts cimport PART_DICTIONARY, PART_FILTER, PART_INDEX, need, nokv_parts, preload
from nokv._ext.sst.zstd cimport zstd_calls_python

cdef enum:
    SEQUENCE_BITS = 56
    SCRATCH_BYTES = 64 << 10            # a larger scratch buffer is kept only until the next read
    GROUP_LINES_MIN = 5                 # Before a group's size is known, this many of its cache lines are prefetched at least,
    GROUP_LINES_MAX = 12                # and this many at most.
    LONG_GROUP_LINES = 128              # Maximum number of lines that are prefetched once its header has stated a larger size.
    DIRECTORY_LINES = 4                 # most directories fit into this many cache lines
    GROUP_OFFSET_BYTES = 2              # a directory has the offset of each group in its block
    SMALL_GROUP_BYTES = 512             # with groups up to this size, the disk delivers a block about as fast as a group

cdef enum:                              # the results of a lookup; `table_get` returns the first two as 0 and 1
    ABSENT = 0                          # The table has no entry that the reader sees. This equals CURSOR_OK.
    FOUND = 1
    UNDECIDED = 2                       # A hint has failed, so the next way must be tried.

# A table's index in memory begins after this many gets for each of its groups. Adding a group costs about as much as two gets,
# so the whole index costs no more than the gets before it, and a program that reads little pays nothing.
cdef uint64_t GETS_BEFORE_INDEX = 2
cdef size_t CACHED_BYTES_MIN = 512      # a shorter value is unpacked about as fast as the block cache finds it
_KNOBS = {"GETS_BEFORE_INDEX": <size_t>&GETS_BEFORE_INDEX, "CACHED_BYTES_MIN": <size_t>&CACHED_BYTES_MIN}

cdef struct Get:                        # the arguments and the results of one point read
    Slice key                           # family || user key
    uint64_t sequence
    Slice value                         # the value that was found,
    uint64_t version                    # its sequence << 8 | kind,
    CachedBlock* pin                    # and the borrowed buffer that holds it, or NULL if it is in the file


cdef int table_get(TableData* t, const uint8_t* prefix, size_t size, uint64_t hash, uint64_t sequence,
                   Slice* value, int* kind, CachedBlock** pin, const Lead* lead, bint passed_filter) noexcept nogil:
    cdef uint64_t deleted_at = 0 if t.ranges == NULL else ranges_cover(t.ranges, prefix, size, sequence)
    cdef Get get = Get(key=Slice(prefix, size), sequence=sequence, value=Slice(NULL, 0), version=0, pin=NULL)
    cdef int status = CURSOR_OK if passed_filter else load_part(t, PART_FILTER)
    cdef int result = ABSENT
    pin[0] = NULL
    if status != CURSOR_OK:
        return status

    # All entries of an ingested table have its global sequence, so an older reader sees none of them.
    cdef bint is_too_new = t.has_global_sequence and t.global_sequence > sequence
    if (passed_filter or filter_may_hold(t.filter, t.filter_lines, hash)) and not is_too_new:
        if not t.has_records:
            result = get_from_block(t, &get)
        elif t.decoded.count and not t.has_zstd and get_cached(t, &get, hash):
            result = FOUND
        else:
            result = get_record(t, &get, hash, lead)
            if result == FOUND and get.value.size >= CACHED_BYTES_MIN:
                result = offer_value(t, &get, hash)
    if result < 0:
        return result

    # A newer range delete counts as a delete of the key. That holds without an entry too, because older tables may have one.
    if deleted_at > (0 if result == ABSENT else sequence_of(get.version)):
        value[0] = Slice(NULL, 0)
        kind[0] = KIND_DELETE
        return FOUND
    if result == FOUND:
        value[0] = get.value
        kind[0] = kind_of(get.version)
        pin[0] = get.pin
    return result


cdef inline int load_part(TableData* t, int part) noexcept nogil:
    """Load and check a part of the table. Return a CursorStatus."""
    cdef int status = preload(t, part)
    return need(t, part) if status == CURSOR_OK else status


cdef inline uint32_t block_for(const TableData* t, Slice key, uint64_t sequence, uint8_t* trailer) noexcept nogil:
    """Return the block in which a read at `sequence` begins, and fill in the trailer that it seeks."""
    put_trailer(trailer, sequence, KIND_SEEK)
    return find_block(t, key.data, key.size, trailer)


cdef inline uint32_t first_block(const TableData* t, Slice key) noexcept nogil:
    """Return the block that would hold the key's newest version."""
    cdef uint8_t[TRAILER_SIZE] trailer
    cdef uint64_t sequence_max = (<uint64_t>1 << SEQUENCE_BITS) - 1
    # A separator in the index has the largest sequence. If it equals the key, the key is in the next block, so seek just after it.
    return block_for(t, key, sequence_max - 1, trailer)


cdef inline Lead lead_to_block(const TableData* t, Slice key) noexcept nogil:
    """Return a Lead that names the key's first block, but no group yet."""
    return Lead(table=t, block=first_block(t, key), place=0, next=NULL, lines=0)


# -- formats 3 and 4 --------------------------------------------------------------------------------------------------
cdef bint get_cached(TableData* t, Get* get, uint64_t hash) noexcept nogil:
    """Return True if the block cache has the key's newest version in this table, and the reader sees it."""
    if has_hash_index(t):               # a miss needs this next, so the two waits for memory overlap
        prefetch_lines(slot_window(t, hash), 1)
    cdef CachedBlock* block = find_value(t.cache, &t.decoded, hash, get.key, &get.version, &get.value)
    if block == NULL or sequence_of(get.version) > get.sequence:
        return False
    get.pin = block
    if shared_value(block) == NULL:
        prefetch_lines(get.value.data, min(get.value.size // CACHE_LINE + 1, <size_t>LONG_GROUP_LINES))
    return True


cdef int offer_value(TableData* t, const Get* get, uint64_t hash) noexcept nogil:
    """Offer the value that a get has read from the file to the block cache. Return FOUND or CURSOR_NOT_IN_MEMORY."""
    # A reader with an older sequence may have passed a newer version of the key.
    if t.has_zstd or get.sequence < t.newest_sequence:
        return FOUND
    # Without a pin, the value is plain in the file. Copying it from the cache instead would gain nothing.
    if get.pin == NULL and not is_shareable(t.cache, get.version, get.value.size):
        return FOUND
    if get_admits(t.cache, &t.decoded, hash, get.value.size):
        if is_reading():
            return CURSOR_NOT_IN_MEMORY                 # the caller repeats the get with the engine lock
        add_value(t.cache, &t.decoded, hash, get.key, get.version, get.value, NULL)
    return FOUND


cdef inline int get_record(TableData* t, Get* get, uint64_t hash, const Lead* lead) noexcept nogil:
    """Look the key up in a table of format 3 or 4, trying the three ways in turn."""
    cdef uint8_t[TRAILER_SIZE] trailer
    cdef uint32_t probes = 0
    cdef uint64_t place
    if t.has_zstd and is_reading() and zstd_calls_python():
        return CURSOR_NOT_IN_MEMORY     # A reader holds no reference to the table, so it must not let other threads run.
    cdef int status = preload(t, PART_DICTIONARY)
    if status != CURSOR_OK:
        return status
    begin_read(t)

    # 1. Try each group that the hash index names, in the file or in memory.
    cdef bint hashed = uses_hash(t, hash)
    if hashed:
        status = fetch(t, slots_offset(t, hash), WINDOW_BYTES)
        if status != CURSOR_OK:
            return status
    if hashed or t.memory_slots != NULL:
        place = next_candidate(t, hash, &probes)
        while place:
            status = get_from_group(t, get, place - 1)
            if status != UNDECIDED:
                return status
            place = next_candidate(t, hash, &probes)

    # 2. Try the directory. If the file's hash index has failed, the key is probably absent, and only a seek can confirm that.
    status = load_part(t, PART_INDEX)
    if status != CURSOR_OK:
        return status
    if t.has_format_4 and not hashed:
        status = get_by_directory(t, get, hash, lead)
        if status != UNDECIDED:
            return status

    # 3. Seek.
    return get_by_seek(t, get, block_for(t, get.key, get.sequence, trailer), trailer)


cdef inline int get_by_directory(TableData* t, Get* get, uint64_t hash, const Lead* given) noexcept nogil:
    """Try the group that the directory of the key's block names. This may return UNDECIDED.

    `given` has what prefetching has found out already. It may be NULL, or be about another table."""
    cdef Lead lead = given[0] if given != NULL and given.table == t else lead_to_block(t, get.key)
    if lead.block == t.blocks:
        return ABSENT                   # the key is above all keys of the table
    cdef int status = fetch_block(t, lead.block, 0)
    if status != CURSOR_OK:
        return status
    if lead.place == 0:
        aim_at_directory(t, &lead)
        prefetch_lines(lead.next, lead.lines)
        lead.place = 1 + guess_group(t, &t.index[lead.block], get.key)
    status = get_from_group(t, get, lead.place - 1)

    # Once the table has had GETS_BEFORE_INDEX gets for each group, add the groups that are read to an index in memory.
    if status == FOUND and can_index(t, hash, lead.place - 1):
        # The table has about data_end / group_bytes groups. Multiplying avoids that division.
        if t.directory_gets * t.group_bytes < GETS_BEFORE_INDEX * t.data_end:
            t.directory_gets += 1       # readers that run side by side may lose a count, which only delays the index
        elif is_reading():
            return CURSOR_NOT_IN_MEMORY                 # the caller repeats the get with the engine lock
        else:
            index_group(t, lead.place - 1)
    return status


cdef inline CachedBlock* scratch_for(CacheData* cache, size_t size) noexcept nogil:
    """Return a borrowed buffer with `size` bytes after its header, or NULL. A buffer that a caller still holds is replaced."""
    cdef CachedBlock** slot = <CachedBlock**>own_buffer(<void**>&cache.scratch)
    cdef CachedBlock* scratch = slot[0]
    size = max(size, <size_t>SCRATCH_BYTES)
    # One reference is the slot's own. The upper bound keeps a huge value from occupying its memory forever.
    if scratch != NULL and scratch.references == 1 and size <= scratch.size <= 2 * size:
        return scratch
    release_block(scratch)
    scratch = slot[0] = <CachedBlock*>malloc(sizeof(CachedBlock) + size)
    if scratch != NULL:
        scratch.references = 1
        scratch.count = 1               # it is no frame; see `shared_value`
        scratch.size = size
    return scratch


cdef inline void return_scratch(CacheData* cache, CachedBlock* held) noexcept nogil:
    """Make a buffer that the caller holds the scratch buffer again. The caller's reference passes to the slot."""
    cdef CachedBlock** slot = <CachedBlock**>own_buffer(<void**>&cache.scratch)
    release_block(slot[0])
    slot[0] = held


cdef inline const uint8_t* slot_window(const TableData* t, uint64_t hash) noexcept nogil:
    """Return the first of the slots that may hold a key. The table has a hash index in its file or in memory."""
    return (t.slots if t.slots != NULL else <const uint8_t*>t.memory_slots) + SLOT_BYTES * home_slot(hash, t.slot_count)


cdef inline uint64_t next_candidate(const TableData* t, uint64_t hash, uint32_t* probes) noexcept nogil:
    """Return 1 + the offset of the next group that may hold the key, or 0. `probes` starts at 0 and counts the slots."""
    cdef const uint8_t* slots = slot_window(t, hash)
    cdef uint32_t slot, place, tag = slot_tag(hash, t.offset_bits)
    while probes[0] < SLOT_WINDOW:
        slot = get_fixed32(slots + SLOT_BYTES * probes[0])
        probes[0] += 1
        if slot == 0:
            return 0
        place = slot ^ tag              # if the slot has the key's tag, this clears all bits above the place
        if place >> t.offset_bits == 0:
            return place if place <= t.data_end else 0      # the slot has not been checked, and may be damaged
    return 0


cdef inline uint32_t group_lines(const TableData* t) noexcept nogil:
    """Return how many cache lines to prefetch for a group of the average size, which may begin and end within a line."""
    return <uint32_t>max(<uint64_t>GROUP_LINES_MIN, min(t.group_bytes // CACHE_LINE + 2, <uint64_t>GROUP_LINES_MAX))


cdef inline uint64_t slots_offset(const TableData* t, uint64_t hash) noexcept nogil:
    """Return the offset in the file of the slots that may hold a key."""
    return <uint64_t>(t.slots - t.base) + SLOT_BYTES * home_slot(hash, t.slot_count)


cdef inline bint uses_hash(const TableData* t, uint64_t hash) noexcept nogil:
    """Return True if a get should use the hash index in the file.

    It should not if the key's slots are probably not in memory, because reading the key's whole block then takes one read from
    the disk instead of two. With large groups, however, the hash index is a small part of the table, and is worth its room in
    memory."""
    return t.slots != NULL and (not is_missing_pages(t) or t.group_bytes > SMALL_GROUP_BYTES
                                or is_known(t, slots_offset(t, hash), WINDOW_BYTES))


cdef inline void aim_at_directory(const TableData* t, Lead* lead) noexcept nogil:
    """Make `lead` point at the cache lines that probably hold the directory of its block, so that they can be prefetched.

    The directory ends the block, and its size is in the trailer after it. Reading that first would be one more cache miss, so
    this assumes the usual size. The last line includes the size field."""
    cdef const IndexEntry* block = &t.index[lead.block]
    cdef uint32_t lines = min(<uint32_t>DIRECTORY_LINES, block.stored_size // CACHE_LINE)
    cdef const uint8_t* trailer = t.base + block.offset + block.stored_size
    lead.next = trailer + (BLOCK_CHECKSUM_AT - 1) - CACHE_LINE * lines
    lead.lines = lines + 1


cdef inline uint64_t guess_group(const TableData* t, const IndexEntry* block, Slice key) noexcept nogil:
    """Return the offset of the group that a directory of format 4 names for `key`.

    The directory's checksum is not verified, so the result may be wrong, but it is always within the block. A directory is:
    separators | offset of each group (2) | number of groups (1)."""
    cdef const uint8_t* end = t.base + block.offset + block.stored_size
    cdef size_t size = get_fixed32(end + BLOCK_SIZE_AT)
    if size == 0 or size > block.stored_size:
        return block.offset
    cdef uint32_t count = (end - 1)[0]
    cdef size_t offsets_size = GROUP_OFFSET_BYTES * count
    if count == 0 or size <= offsets_size:
        return block.offset
    cdef Slice separators = Slice(end - size, size - 1 - offsets_size)
    cdef const uint8_t* offset = end - 1 - offsets_size + GROUP_OFFSET_BYTES * find_group(separators, count, key)
    return block.offset + min(offset[0] | <uint32_t>offset[1] << 8, block.stored_size)


cdef inline uint64_t likely_group_bytes(const TableData* t, uint64_t offset) noexcept nogil:
    """Return how many bytes to request from the disk for the group at `offset`.

    Only the group itself states its size, so this is a quarter more than the average."""
    return min(t.group_bytes + t.group_bytes // 4, t.data_end - offset) + GROUP_HEADER_MAX


cdef inline int get_from_group(TableData* t, Get* get, uint64_t offset) noexcept nogil:
    """Return FOUND if there is a group at `offset` that holds the record, a negative CursorStatus, or UNDECIDED."""
    cdef Group group
    cdef Record record
    cdef Reader restarts = Reader(NULL, NULL)
    cdef size_t size = 0                # of the group in the file; 0 if it comes from the block cache
    cdef size_t decompressed = 0        # its size in the scratch buffer; 0 if it is not there
    cdef int status

    # 1. Take the group from the block cache, or else check it in the file and decompress it.
    cdef bint is_cached = t.has_zstd and find_cached_group(t, offset, &group, &restarts, &get.pin)
    if not is_cached:
        status = read_group(t, offset, &group, &size)
        if status == CURSOR_OK and group.flags & GROUP_ZSTD:
            status = decompress_for_get(t, get, &group)
            decompressed = left(&group.rest)
        if status != CURSOR_OK:
            return status

    # 2. Find the record. If it is not here, the hint may have been wrong.
    if not read_first(&group) or not find_in_group(&group, restarts, get, &record):
        return UNDECIDED

    # 3. Produce the value. No writer packs a value in a group of zstd, and unpacking it would overwrite the scratch buffer.
    get.version = record_version(&record)
    get.value = record.stored
    status = CURSOR_OK
    if record.is_delta:
        status = assemble_delta(t, get, &group, &record, decompressed)
    elif record.tag & TAG_PACKED:
        status = UNDECIDED if decompressed else unpack_record(t, get, &group, &record)

    # A page that the disk fails to read again turns into zeros (base/guard.h), even after its checksum has matched.
    if is_lost(t.base + offset, size):
        return UNDECIDED
    return FOUND if status == CURSOR_OK else status


cdef inline int read_group(TableData* t, uint64_t offset, Group* g, size_t* size) noexcept nogil:
    """Find and check the group at `offset` of the file, and set `size` to its bytes there.

    Return a CursorStatus, or UNDECIDED if there is no sound group."""
    prefetch_lines(t.base + offset, group_lines(t))
    cdef int status = CURSOR_OK if is_known(t, offset, GROUP_HEADER_MAX) else wait_for(t, offset, likely_group_bytes(t, offset), 0)
    if status != CURSOR_OK:
        return status
    size[0] = read_header(t, t.base + offset, t.data_end - offset, offset, g)
    if size[0] == 0:
        return UNDECIDED
    status = fetch(t, offset, size[0] + GROUP_SLACK)
    if status != CURSOR_OK:
        return status
    if size[0] > CACHE_LINE * GROUP_LINES_MAX:
        prefetch_lines(t.base + offset, min(size[0] // CACHE_LINE + 1, <size_t>LONG_GROUP_LINES))
    return CURSOR_OK if checksum_matches(t.base + offset, g) else UNDECIDED


cdef int decompress_for_get(TableData* t, Get* get, Group* g) noexcept nogil:
    """Decompress a group into the scratch buffer, and offer it to the block cache. Return a CursorStatus."""
    cdef Reader frame = g.rest
    cdef size_t size = 0
    cdef int status = decompressed_size(t, g, &size)
    if status != CURSOR_OK:
        return status
    cdef bint admitted = admits(t.cache, size)
    if admitted and is_reading():
        return CURSOR_NOT_IN_MEMORY     # the caller repeats the get with the engine lock
    get.pin = scratch_for(t.cache, size + GROUP_SLACK + DELTA_VALUE_ROOM)
    if get.pin == NULL:
        return CURSOR_NO_MEMORY
    get.pin.references += 1             # Without libzstd, other threads run meanwhile, and must take another buffer.
    status = decompress_group(t, g, <uint8_t*>(get.pin + 1), size)
    return_scratch(t.cache, get.pin)
    if status == CURSOR_OK and admitted and not is_lost(frame.pos, left(&frame)):
        cache_group(t, g)
    return status


cdef inline bint find_in_group(Group* g, Reader restarts, const Get* get, Record* record) noexcept nogil:
    """Find the key's newest version that the reader sees, and return True if this group holds it.

    No key is assembled. A record that shares more than `matched` bytes with the one before it differs from `key` at the same
    byte, so it is passed without a comparison."""
    cdef Slice key = get.key
    cdef size_t matched = 0             # the length of the prefix that `key` has in common with the current record's key
    cdef bint is_prefix                 # the current record's key is a prefix of `key`
    record[0] = g.first
    while record.shared >= matched:     # otherwise the key has been passed
        is_prefix = record.shared == matched and match(record.suffix, key, &matched)      # this advances `matched`
        if is_prefix and matched == key.size:
            if g.flags & GROUP_CONTINUED and record.suffix.data == g.first.suffix.data:
                return False            # newer versions of the group's first key are in the group before it
            if sequence_of(record_version(record)) <= get.sequence:
                return True
        if g.flags & GROUP_DELTAS:
            skip_deltas(g, restarts, key, &matched)
            return find_in_deltas(g, get, matched, record)
        if not read_record(&g.rest, record):
            return False
    return False


cdef inline bint find_in_deltas(const Group* g, const Get* get, size_t matched, Record* record) noexcept nogil:
    """Continue `find_in_group` after the first record. Only a delta of the key itself is parsed completely."""
    cdef Slice key = get.key, first = g.first.suffix
    cdef int64_t wanted = closeness_of(key, matched)
    cdef const uint8_t* suffix
    cdef size_t shared, unshared, tail, consumed = 0, room = left(&g.rest)
    cdef uint64_t fields
    cdef uint32_t bit = 0, count = g.deltas_left  # `bit` is where the fields of the next delta begin
    cdef bint is_prefix
    cdef Reader data
    while count:
        # Decode only the fields that say where the delta's data ends, and how its key begins.
        fields = fields_at(g, bit)
        bit += g.width
        count -= 1
        shared = field(g, fields, FIELD_SHARED)
        unshared = field(g, fields, FIELD_UNSHARED)
        suffix = g.rest.pos + consumed
        consumed += unshared + field(g, fields, FIELD_STORED) + (field(g, fields, FIELD_TAG) >> TAG_SEQUENCE_SHIFT)
        if consumed > room:
            return False

        # Skip a delta whose closeness (records.pxd) shows that it sorts before `key`. If it has no suffix, its next byte is not
        # at hand. Assuming the largest byte, 255, then ensures that it is not skipped wrongly.
        if likely(closeness(shared, suffix[0] if unshared else 255) > wanted):
            continue

        # Compare the rest of its key: the suffix, and then the bytes that it takes from the end of the first key.
        tail = field(g, fields, FIELD_KEY_TAIL)
        if shared < matched or tail > first.size:
            return False
        is_prefix = match(Slice(suffix, unshared), key, &matched)
        if tail and is_prefix:
            is_prefix = match(Slice(first.data + first.size - tail, tail), key, &matched)
        if matched == key.size and is_prefix:
            data = Reader(suffix, g.rest.end)
            if not read_delta(g, fields, &data, record):
                return False
            if sequence_of(record_version(record)) <= get.sequence:
                return True
        wanted = closeness_of(key, matched)
    return False


cdef inline int unpack_record(TableData* t, Get* get, const Group* g, const Record* record) noexcept nogil:
    """Unpack a record's value into the scratch buffer. Return a CursorStatus."""
    cdef int status = unpacked_size(t, g, record, &get.value.size)
    if status != CURSOR_OK:
        return status
    get.pin = scratch_for(t.cache, get.value.size + GROUP_SLACK)
    if get.pin == NULL:
        return CURSOR_NO_MEMORY
    get.value.data = <uint8_t*>(get.pin + 1)
    return unpack_value(t, g, record, <uint8_t*>(get.pin + 1), get.value.size)


cdef inline int assemble_delta(TableData* t, Get* get, const Group* g, const Record* record, size_t decompressed) noexcept nogil:
    """Put the value of a delta together in the scratch buffer. Return a CursorStatus.

    If the group has been decompressed into that buffer, the value goes after its `decompressed` bytes."""
    cdef uint8_t[SMALL_MAX + GROUP_SLACK] room
    cdef Slice first = g.first.stored
    cdef int status = CURSOR_OK
    if record.value_head or record.value_tail:          # otherwise the first value need not be unpacked
        status = small_value(t, g, &g.first, room, &first)
    if status != CURSOR_OK:
        return status
    if not decompressed:
        get.pin = scratch_for(t.cache, DELTA_VALUE_ROOM)
        if get.pin == NULL:
            return CURSOR_NO_MEMORY
    cdef uint8_t* out = <uint8_t*>(get.pin + 1) + (decompressed + GROUP_SLACK if decompressed else 0)
    get.value.data = out
    return delta_value(t, g, record, first, out, &get.value.size)


cdef int get_by_seek(TableData* t, Get* get, uint32_t block, const uint8_t* trailer) noexcept nogil:
    """Look the key up with a checked search that begins in `block`. Its answer is final."""
    cdef Walk walk
    memset(&walk, 0, sizeof(walk))
    walk.table = t
    walk.holds_gil = True
    cdef int status = walk_seek(&walk, block, get.key, trailer)
    if walk.valid and walk.item.key_size == get.key.size and memcmp(walk_key(&walk), get.key.data, get.key.size) == 0:
        get.version = walk.item.version
        status = walk_value(&walk, &get.value)
        if status == CURSOR_OK:
            # The value is in the walk's buffers, which are freed below.
            get.pin = scratch_for(t.cache, get.value.size)
            status = CURSOR_NO_MEMORY if get.pin == NULL else FOUND
        if status == FOUND:
            get.value.data = <uint8_t*>memcpy(get.pin + 1, get.value.data, get.value.size)
    walk_trim(&walk, 0)
    return ABSENT if status == CURSOR_OK else status


# -- formats 1 and 2 --------------------------------------------------------------------------------------------------
cdef int get_from_block(TableData* t, Get* get) noexcept nogil:
    """Look the key up in a table of format 1 or 2, through the block cache."""
    cdef uint8_t[TRAILER_SIZE] trailer
    cdef const uint8_t* entry
    cdef uint32_t number, ordinal
    cdef Slice key = get.key
    cdef int status = CURSOR_NOT_IN_MEMORY if is_reading() else load_part(t, PART_INDEX)  # the block cache needs the engine lock
    if status != CURSOR_OK:
        return status
    # The loop goes on to the next block only if the target is between a block's last entry and its key in the index.
    for number in range(block_for(t, key, get.sequence, trailer), t.blocks):
        if t.homes[number].block == NULL:
            begin_read(t)
            status = fetch_block(t, number, 0)
        if status == CURSOR_OK:
            status = cached_block(t, number, &get.pin)
        if status != CURSOR_OK:
            return status
        ordinal = find_in_block(get.pin, key.data, key.size, trailer)
        if ordinal < get.pin.count:
            entry = block_entry(get.pin, ordinal)
            if entry_key(entry).size != key.size + TRAILER_SIZE or memcmp(entry_key(entry).data, key.data, key.size) != 0:
                return ABSENT
            get.value = entry_value(entry)
            get.version = read_trailer(entry_key(entry).data + key.size)
            return FOUND
    return ABSENT


# -- prefetching, from memory and from the disk -----------------------------------------------------------------------
cdef void find_place(const TableData* t, Slice key, uint64_t hash, Lead* lead) noexcept nogil:
    if has_hash_index(t):
        lead.next = slot_window(t, hash)
        lead.lines = 1
    elif t.has_format_4 and nokv_parts(&t.parts) & PART_INDEX:
        lead[0] = lead_to_block(t, key)
        if lead.block < t.blocks:
            aim_at_directory(t, lead)


cdef void find_records(const TableData* t, Slice key, uint64_t hash, Lead* lead) noexcept nogil:
    cdef uint32_t probes = 0
    cdef uint64_t place = 0
    cdef const IndexEntry* block
    lead.lines = 0
    # Read only what is known to be in memory, because a mere prefetch must not wait for the disk.
    if t.memory_slots != NULL:
        place = next_candidate(t, hash, &probes)
    elif t.slots != NULL:
        if is_known(t, slots_offset(t, hash), WINDOW_BYTES):
            place = next_candidate(t, hash, &probes)
    elif lead.table == t and lead.block < t.blocks:
        block = &t.index[lead.block]
        if is_known(t, block.offset, <uint64_t>block.stored_size + BLOCK_TRAILER_SIZE):
            place = lead.place = 1 + guess_group(t, block, key)
    if place:
        lead.next = t.base + place - 1
        lead.lines = group_lines(t)


cdef Extent missing_extent(TableData* t, const uint8_t* prefix, size_t size, uint64_t hash) noexcept nogil:
    cdef Extent extent = Extent(t, 0, 0)
    if load_part(t, PART_FILTER) != CURSOR_OK or not filter_may_hold(t.filter, t.filter_lines, hash):
        return extent
    if not uses_hash(t, hash):
        extent = block_to_read(t, Slice(prefix, size))
    elif is_known(t, slots_offset(t, hash), WINDOW_BYTES):
        extent = group_to_read(t, Slice(prefix, size), hash)
    else:
        extent = Extent(t, slots_offset(t, hash), WINDOW_BYTES)
    return extent if extent.size and not is_known(t, extent.offset, extent.size) else Extent(t, 0, 0)


cdef Extent group_to_read(TableData* t, Slice key, uint64_t hash) noexcept nogil:
    """Return the extent of the group that the hash index names for the key, or else that of its block."""
    cdef uint32_t probes = 0
    cdef uint64_t place = next_candidate(t, hash, &probes)
    return Extent(t, place - 1, likely_group_bytes(t, place - 1)) if place else block_to_read(t, key)


cdef Extent block_to_read(TableData* t, Slice key) noexcept nogil:
    """Return the extent of the key's block. It is empty if there is no such block, or if the block cache has it."""
    if load_part(t, PART_INDEX) != CURSOR_OK:
        return Extent(t, 0, 0)
    cdef uint32_t number = first_block(t, key)
    if number == t.blocks or (t.homes != NULL and t.homes[number].block != NULL):
        return Extent(t, 0, 0)
    return block_extent(t, number)
