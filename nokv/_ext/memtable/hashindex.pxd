"""The hash index of a memtable, which maps a key to its node for point reads and writes.

It uses open addressing. A slot holds 16 bits of the hash and 48 bits of a Node*, and 0 marks an empty slot. The index grows in
place, so readers of the active table's index must hold the GIL, as its writer does. Everything is inline, because every put and get
goes through here.
"""

from libc.stdint cimport uint8_t, uint64_t
from libc.string cimport memcmp

from nokv._ext.base.cursor cimport CACHE_LINE
from nokv._ext.memtable.skiplist cimport POINTER_MASK, Node, Table, node_key, node_key_size, nokv_prefetch

cdef inline bint tag_matches(uint64_t slot, uint64_t hash) noexcept nogil:
    """Return True if the slot has the top 16 bits of the hash. This rejects most other keys without a visit to their nodes."""
    return ((slot ^ hash) & ~POINTER_MASK) == 0

cdef inline void prefetch_slot(Table* t, uint64_t hash) noexcept nogil:
    nokv_prefetch(&t.slots[hash & (t.slot_count - 1)])

cdef inline void prefetch_node(Table* t, uint64_t hash) noexcept nogil:
    """Prefetch the node that the hash's slot points to. Call `prefetch_slot` earlier."""
    cdef uint64_t slot = t.slots[hash & (t.slot_count - 1)]
    if tag_matches(slot, hash):
        nokv_prefetch(<void*>(slot & POINTER_MASK))
        nokv_prefetch(<uint8_t*>(slot & POINTER_MASK) + CACHE_LINE)
        nokv_prefetch(<uint8_t*>(slot & POINTER_MASK) + 2 * CACHE_LINE)

cdef inline void slot_put(uint64_t* slots, uint64_t mask, Node* node, uint64_t hash) noexcept nogil:
    """Put a new key into the first empty slot from its home on. `mask` is the number of slots minus one."""
    cdef uint64_t i = hash & mask
    while slots[i] != 0:
        i = (i + 1) & mask
    slots[i] = (hash & ~POINTER_MASK) | <uint64_t>node

cdef inline Node* find_node(Table* t, const uint8_t* key, size_t size, uint64_t hash) noexcept nogil:
    """Return the node of a key, or NULL. The probing ends, because the index always has empty slots."""
    cdef uint64_t mask = t.slot_count - 1
    cdef uint64_t i = hash & mask
    cdef uint64_t slot
    cdef Node* node
    while True:
        slot = t.slots[i]
        if slot == 0:
            return NULL
        if tag_matches(slot, hash):
            node = <Node*>(slot & POINTER_MASK)
            nokv_prefetch(<uint8_t*>node + CACHE_LINE)      # prefetch the value as well
            nokv_prefetch(<uint8_t*>node + 2 * CACHE_LINE)
            if node_key_size(node) == size and memcmp(node_key(node), key, size) == 0:
                return node
        i = (i + 1) & mask

cdef inline bint crowded(uint64_t nodes, uint64_t slots) noexcept nogil:
    """Return True if three quarters of the slots are in use. Linear probing gets slow beyond that, so the index must grow."""
    return nodes * 4 >= slots * 3
