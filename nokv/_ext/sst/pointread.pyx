"""Point reads of a table.

In format 3, the hash index leads from a key straight to its group. The index is only a hint: a hit counts if the group's
checksum matches and the group holds the key. In every other case the read falls back to a seek, which gives the final
answer or reports the damage. So the hash index needs no check of its own before it is used.

In formats 1 and 2, a read searches the index and then a block from the block cache.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport malloc
from libc.string cimport memcmp, memset

from nokv._ext.base.codec cimport Reader, get_fixed32, get_fixed64, left, read_varint, reader
from nokv._ext.base.cursor cimport CURSOR_NO_MEMORY, CURSOR_OK, KIND_DELETE, TRAILER_SIZE, Slice, put_trailer, read_trailer
from nokv._ext.base.filter cimport filter_may_hold
from nokv._ext.base.guard cimport is_lost
from nokv._ext.base.ranges cimport ranges_cover
from nokv._ext.base.symbols cimport SLACK
from nokv._ext.sst.block cimport (
    BLOCK_TRAILER_SIZE,
    TableData,
    block_entry,
    cached_block,
    entry_key,
    entry_value,
    find_in_block,
)
from nokv._ext.sst.blockcache cimport CacheData, CachedBlock, nokv_ask_for, release_block
from nokv._ext.sst.records cimport (
    SLOT_WINDOW,
    TAG_KIND,
    TAG_PACKED,
    Record,
    Walk,
    home_slot,
    read_group,
    read_record,
    record_sequence,
    slot_tag,
    unpack_value,
    unpacked_size,
    walk_free,
    walk_seek,
)
from nokv._ext.sst.residency cimport check_is_due, fetch, fetch_blocks, is_resident, request
from nokv._ext.sst.tablecursor cimport find_block
from nokv._ext.sst.tableparts cimport PART_FILTER, PART_INDEX, need

cdef enum:
    SCRATCH_BYTES = 64 << 10            # a larger scratch buffer is kept only until the next read
    GROUP_LINES = 5                     # cache lines to prefetch
    SMALL_GROUP_BYTES = 512             # with groups up to this size, the disk delivers a block about as fast as a group
    UNDECIDED = 2


cdef int table_get(TableData* t, const uint8_t* prefix, size_t size, uint64_t hash, uint64_t sequence,
                   Slice* value, int* kind, CachedBlock** pin) noexcept nogil:
    cdef uint64_t deleted_at = 0 if t.ranges == NULL else ranges_cover(t.ranges, prefix, size, sequence)
    cdef uint64_t version = 0
    cdef int found = need(t, PART_FILTER)
    pin[0] = NULL
    if found != CURSOR_OK:
        return found
    if filter_may_hold(t.filter, t.filter_lines, hash) and not (t.has_global_sequence and t.global_sequence > sequence):
        if t.has_records:
            found = get_record(t, Slice(prefix, size), hash, sequence, value, &version, pin)
        else:
            found = get_from_block(t, Slice(prefix, size), sequence, value, &version, pin)
    if found >= 0 and deleted_at > (version >> 8 if found else 0):
        value[0] = Slice(NULL, 0)
        kind[0] = KIND_DELETE
        return 1
    kind[0] = <int>(version & 255)
    return found


# -- format 3 ---------------------------------------------------------------------------------------------------------
cdef inline int get_record(TableData* t, Slice key, uint64_t hash, uint64_t sequence, Slice* value, uint64_t* version,
                           CachedBlock** pin) noexcept nogil:
    cdef Record record = Record(0, Slice(NULL, 0), 0, Slice(NULL, 0), 0)
    cdef size_t size = 0
    cdef int status = UNDECIDED
    cdef bint may_be_cold = check_is_due(t)
    if not may_be_cold or hash_is_worthwhile(t, hash):
        status = find_by_hash(t, key, hash, sequence, &record, may_be_cold)
    if status == UNDECIDED:
        status = find_by_seek(t, key, sequence, &record, may_be_cold)
    if status != 1:
        return status
    version[0] = record_sequence(&record) << 8 | (record.tag & TAG_KIND)
    if not record.tag & TAG_PACKED:
        value[0] = record.stored
        return 1
    status = unpacked_size(t, &record, &size)
    if status != CURSOR_OK:
        return status
    pin[0] = scratch_for(t.cache, size + SLACK)
    if pin[0] == NULL:
        return CURSOR_NO_MEMORY
    value[0] = Slice(<uint8_t*>(pin[0] + 1), size)
    status = unpack_value(t, &record, <uint8_t*>(pin[0] + 1), size)
    return 1 if status == CURSOR_OK else status


cdef inline CachedBlock* scratch_for(CacheData* cache, size_t size) noexcept nogil:
    """Return a borrowed buffer with `size` bytes after its header, or NULL. A buffer that a caller still holds is replaced."""
    cdef CachedBlock* scratch = cache.scratch
    size = max(size, <size_t>SCRATCH_BYTES)
    if scratch != NULL and scratch.references == 1 and size <= scratch.size <= 2 * size:
        return scratch
    release_block(scratch)
    scratch = cache.scratch = <CachedBlock*>malloc(sizeof(CachedBlock) + size)
    if scratch != NULL:
        scratch.references = 1
        scratch.size = size
    return scratch


cdef inline uint64_t next_candidate(const TableData* t, uint64_t hash, uint32_t* probes) noexcept nogil:
    """Return 1 + the offset of the next group that may hold the key, or 0. `probes` starts at 0 and counts the slots."""
    cdef const uint8_t* slots
    cdef uint32_t slot, tag = slot_tag(hash, t.offset_bits)
    if t.slots == NULL:
        return 0
    slots = t.slots + 4 * home_slot(hash, t.slot_count)
    while probes[0] < SLOT_WINDOW:
        slot = get_fixed32(slots + 4 * probes[0])
        probes[0] += 1
        if slot == 0:
            return 0
        if (slot ^ tag) >> t.offset_bits == 0:
            return slot ^ tag if slot ^ tag <= t.data_end else 0
    return 0


cdef inline void prefetch_at(const TableData* t, uint64_t offset) noexcept nogil:
    cdef int line
    for line in range(GROUP_LINES):
        nokv_ask_for(t.base + offset + 64 * line)


cdef bint hash_is_worthwhile(const TableData* t, uint64_t hash) noexcept nogil:
    """Return False if the key's slots are not in memory, so that reading its whole block saves a read from the disk.

    With large groups the hash index is a small part of the table, and is worth its room in memory."""
    if t.slots == NULL:
        return False
    return t.group_bytes > SMALL_GROUP_BYTES \
        or is_resident(t, <uint64_t>(t.slots - t.base) + 4 * home_slot(hash, t.slot_count), 4 * SLOT_WINDOW)


cdef inline uint64_t likely_group_bytes(const TableData* t, uint64_t offset) noexcept nogil:
    """Only the group itself states its size, so return a little more than the average."""
    return min(t.group_bytes + t.group_bytes // 4, t.data_end - offset)


cdef void fetch_group(TableData* t, uint64_t offset) noexcept nogil:
    cdef uint64_t word = 0, likely = likely_group_bytes(t, offset)
    cdef Reader header = reader(t.base + offset + 4, 10)        # the footer follows all data
    fetch(t, offset, likely)
    if read_varint(&header, &word) and <uint64_t>(header.pos - t.base) - offset + (word >> 1) > likely:
        fetch(t, <uint64_t>(header.pos - t.base), word >> 1)


cdef inline int find_by_hash(TableData* t, Slice key, uint64_t hash, uint64_t sequence, Record* record,
                             bint may_be_cold) noexcept nogil:
    """Return 1 if the hash index leads to the record, otherwise UNDECIDED."""
    cdef uint32_t probes = 0
    cdef uint64_t place
    cdef bint continued = False
    cdef Reader records
    cdef const uint8_t* start
    while True:
        place = next_candidate(t, hash, &probes)
        if place == 0:
            return UNDECIDED
        if may_be_cold:
            fetch_group(t, place - 1)
        prefetch_at(t, place - 1)
        if read_group(t.base + place - 1, t.data_end - (place - 1), place - 1, &records, &continued):
            start = records.pos
            record.offset = place - 1
            if find_in_group(&records, continued, key, sequence, record) and not is_lost(start, <size_t>(records.pos - start)):
                return 1


cdef inline bint find_in_group(Reader* records, bint continued, Slice key, uint64_t sequence, Record* record) noexcept nogil:
    """Return True if the group holds the key's newest version that a reader at `sequence` sees. No key is assembled."""
    cdef size_t matched = 0             # the length of the prefix that `key` has in common with the current record's key
    while left(records) and read_record(records, record):
        if record.shared <= matched:
            matched = record.shared + common_prefix(record.suffix, key.data + record.shared, key.size - record.shared)
            if matched == key.size and matched == record.shared + record.suffix.size:
                if continued:           # newer versions of the group's first key are in the group before it
                    return False
                if record_sequence(record) <= sequence:
                    return True
        continued = False
    return False


cdef inline size_t common_prefix(Slice a, const uint8_t* b, size_t b_size) noexcept nogil:
    cdef size_t n = 0, most = min(a.size, b_size)
    while n + 8 <= most and get_fixed64(a.data + n) == get_fixed64(b + n):
        n += 8
    while n < most and a.data[n] == b[n]:
        n += 1
    return n


cdef int find_by_seek(TableData* t, Slice key, uint64_t sequence, Record* record, bint may_be_cold) noexcept nogil:
    cdef uint8_t[TRAILER_SIZE] trailer
    cdef uint32_t number
    cdef Walk walk
    cdef int status = need(t, PART_INDEX)
    if status != CURSOR_OK:
        return status
    memset(&walk, 0, sizeof(walk))
    walk.table = t
    put_trailer(trailer, sequence, 255)
    number = find_block(t, key.data, key.size, trailer)
    if may_be_cold:
        fetch_blocks(t, number, 1)
    status = walk_seek(&walk, number, key, trailer)
    if walk.valid and walk.key.size == key.size + TRAILER_SIZE and memcmp(walk.key.data, key.data, key.size) == 0:
        record[0] = walk.record             # its slices move from the walk's copy of the group to the file
        record.suffix.data = t.base + record.offset + (record.suffix.data - walk.copy.data)
        record.stored.data = t.base + record.offset + (record.stored.data - walk.copy.data)
        status = 1
    walk_free(&walk)
    return status


# -- formats 1 and 2 --------------------------------------------------------------------------------------------------
cdef int get_from_block(TableData* t, Slice key, uint64_t sequence, Slice* value, uint64_t* version, CachedBlock** pin) noexcept nogil:
    cdef uint8_t[TRAILER_SIZE] trailer
    cdef const uint8_t* entry
    cdef uint32_t number, ordinal
    cdef int status = need(t, PART_INDEX)
    if status != CURSOR_OK:
        return status
    put_trailer(trailer, sequence, 255)
    for number in range(find_block(t, key.data, key.size, trailer), t.blocks):
        if t.homes[number].block == NULL and check_is_due(t):
            fetch_blocks(t, number, 1)
        status = cached_block(t, number, pin)
        if status != CURSOR_OK:
            return status
        ordinal = find_in_block(pin[0], key.data, key.size, trailer)
        if ordinal < pin[0].count:
            entry = block_entry(pin[0], ordinal)
            if entry_key(entry).size != key.size + TRAILER_SIZE or memcmp(entry_key(entry).data, key.data, key.size) != 0:
                return 0
            value[0] = entry_value(entry)
            version[0] = read_trailer(entry_key(entry).data + key.size)
            return 1
    return 0


# -- hints ------------------------------------------------------------------------------------------------------------
cdef void prefetch_slots(const TableData* t, uint64_t hash) noexcept nogil:
    if t.slots != NULL:
        nokv_ask_for(t.slots + 4 * home_slot(hash, t.slot_count))


cdef void prefetch_records(const TableData* t, uint64_t hash) noexcept nogil:
    cdef uint32_t probes = 0
    cdef uint64_t place = next_candidate(t, hash, &probes)
    if place:
        prefetch_at(t, place - 1)


cdef void request_records(TableData* t, const uint8_t* prefix, size_t size, uint64_t hash) noexcept nogil:
    cdef Slice wanted = bytes_to_read(t, prefix, size, hash) if hash_is_worthwhile(t, hash) else block_to_read(t, prefix, size)
    if wanted.size:
        request(t, <uint64_t>(wanted.data - t.base), wanted.size)


cdef Slice bytes_to_read(TableData* t, const uint8_t* prefix, size_t size, uint64_t hash) noexcept nogil:
    cdef uint32_t probes = 0
    cdef uint64_t place = next_candidate(t, hash, &probes)
    return Slice(t.base + place - 1, likely_group_bytes(t, place - 1)) if place else block_to_read(t, prefix, size)


cdef Slice block_to_read(TableData* t, const uint8_t* prefix, size_t size) noexcept nogil:
    cdef uint8_t[TRAILER_SIZE] trailer
    cdef uint32_t number
    if need(t, PART_INDEX) != CURSOR_OK:
        return Slice(NULL, 0)
    put_trailer(trailer, (<uint64_t>1 << 56) - 2, 255)      # one below the sequence of the keys in the index
    number = find_block(t, prefix, size, trailer)
    if number == t.blocks or (t.homes != NULL and t.homes[number].block != NULL):
        return Slice(NULL, 0)
    return Slice(t.base + t.index[number].offset, t.index[number].stored_size + BLOCK_TRAILER_SIZE)
