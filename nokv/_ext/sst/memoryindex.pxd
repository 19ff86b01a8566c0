"""The hash index that point reads build in memory, for a table of tiny records whose file has none.

In the file, the index would enlarge every such table by a fifth to a half. In memory, only the tables that are read often pay
for it. It has the slots of the index in a file, and is only a hint too (pointread.pyx).

It starts empty. A get that had to find its group through a directory adds the keys of that group, so no step grows with the
table, and nothing more is read from the disk. The index counts towards the block cache until its table is closed.

Every caller holds the GIL. In a free-threaded Python, `index_group` needs the engine lock.
"""

from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport calloc, free
from libc.string cimport memset

from nokv._ext.base.filter cimport filter_hash
from nokv._ext.sst.block cimport HASHED_DATA_MAX, TableData
from nokv._ext.sst.blockcache cimport cache_reserve
from nokv._ext.sst.groups cimport DELTAS_MAX, Group, read_header
from nokv._ext.sst.records cimport (
    SLOT_BYTES,
    Item,
    Walk,
    add_slot,
    home_slot,
    prefetch_lines,
    slot_count_for,
    slot_for,
    vacant_slot,
    walk_key,
    walk_next,
    walk_one_group,
    walk_trim,
)

cdef enum:
    GROUP_KEYS_MAX = DELTAS_MAX + 1
    CACHE_DIVISOR = 8                   # the indexes take at most one in this many bytes of the cache, as none is ever evicted

cdef inline bint can_index(const TableData* t, uint64_t hash, uint64_t offset) noexcept nogil:
    """Return True if the key with this hash, which is in the group at `offset`, is not yet in the index and can be added."""
    if t.memory_slots != NULL:
        return vacant_slot(t.memory_slots, t.slot_count, hash, slot_for(hash, t.offset_bits, offset)) != NULL
    # There is no index in memory yet. A table that has one in its file, that uses zstd or that is too large never gets one.
    if t.slots != NULL or t.has_zstd or max(t.data_end, t.entries) >= HASHED_DATA_MAX:
        return False
    return t.cache.index_bytes + SLOT_BYTES * slot_count_for(t.entries) <= t.cache.capacity // CACHE_DIVISOR

cdef inline void index_group(TableData* t, uint64_t offset) noexcept nogil:
    """Add the keys of a group that a get has just read, after `can_index`. Damage or a lack of memory only leaves keys out."""
    cdef uint64_t[GROUP_KEYS_MAX] hashes
    if t.memory_slots == NULL and not create_memory_index(t):
        return
    cdef size_t i, count = hash_keys(t, offset, hashes)
    # Prefetch all windows first, so that their cache misses overlap.
    for i in range(count):
        prefetch_lines(t.memory_slots + SLOT_BYTES * home_slot(hashes[i], t.slot_count), 1)
    for i in range(count):
        add_slot(t.memory_slots, t.slot_count, hashes[i], slot_for(hashes[i], t.offset_bits, offset))

cdef inline size_t hash_keys(TableData* t, uint64_t offset, uint64_t* hashes) noexcept nogil:
    """Store the hashes of the keys of the group at `offset`, and return their number."""
    cdef Group group
    cdef Walk walk
    cdef size_t i, count = 0, size = read_header(t, t.base + offset, t.data_end - offset, offset, &group)
    if size == 0:
        return 0
    memset(&walk, 0, sizeof(walk))
    walk.table = t
    walk_one_group(&walk, offset, size)
    while walk.valid and count < GROUP_KEYS_MAX:
        count += 1
        walk_next(&walk)
    # The keys are hashed only now, because loading a key right after its parts were stored would stall the processor.
    for i in range(count):
        walk.item = <Item*>walk.items.data + i
        hashes[i] = filter_hash(walk_key(&walk), walk.item.key_size)
    walk_trim(&walk, 0)
    return count

cdef inline bint create_memory_index(TableData* t) noexcept nogil:
    """Allocate an empty index. Return False if there is no memory."""
    t.slot_count = slot_count_for(t.entries)
    t.memory_slots = <uint8_t*>calloc(t.slot_count, SLOT_BYTES)
    if t.memory_slots == NULL:
        return False
    t.cache.index_bytes += SLOT_BYTES * t.slot_count
    cache_reserve(t.cache, SLOT_BYTES * t.slot_count)
    return True

cdef inline void free_memory_index(TableData* t) noexcept nogil:
    if t.memory_slots != NULL:
        t.cache.index_bytes -= SLOT_BYTES * t.slot_count
        t.cache.used -= SLOT_BYTES * t.slot_count
        free(t.memory_slots)
