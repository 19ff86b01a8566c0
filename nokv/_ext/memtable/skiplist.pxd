"""The structs of a memtable, and the inline functions that read and link its nodes. skiplist.pyx explains the design.

A node is one allocation in the arena. A Node* points into its middle, so the struct is at a fixed place whatever the height:

    next pointer of level height - 1 | ... | next pointer of level 0 | Node | family || user key | value of the first entry

Each further version of the key is an allocation of its own:

    pointer to the next older entry | Entry | value
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from nokv._ext.base.arena cimport Chunk, Pool
from nokv._ext.base.cursor cimport Cursor
from nokv._ext.base.skipcache cimport SkipCache
from nokv._ext.memtable.snapshotlist cimport SnapshotList
from nokv._ext.base.ranges cimport RangeList
from nokv._ext.threads.mutex cimport pthread_mutex_t

cdef extern from *:
    """
    #if defined(__BYTE_ORDER__) && __BYTE_ORDER__ == __ORDER_BIG_ENDIAN__
    #define nokv_big_endian(x) (x)
    #else
    #define nokv_big_endian(x) __builtin_bswap64(x)
    #endif
    static inline void nokv_prefetch(const void* p) { __builtin_prefetch(p, 0, 3); __asm__ volatile(""); }    /* see sst/records.pxd */
    static inline void nokv_store_release(void** place, void* value) { __atomic_store_n(place, value, __ATOMIC_RELEASE); }
    static inline void* nokv_load_acquire(void* const* place) { return __atomic_load_n(place, __ATOMIC_ACQUIRE); }
    """
    uint64_t nokv_big_endian(uint64_t x) noexcept nogil
    void nokv_prefetch(const void* p) noexcept nogil
    void nokv_store_release(void** place, void* value) noexcept nogil
    void* nokv_load_acquire(void** place) noexcept nogil

cdef enum:
    HEIGHT_MAX = 12                 # each level has a quarter of the nodes of the one below, so this suits 4 ** 12 keys
    RECENT = 1024                   # the number of recent writes whose nodes are remembered; a power of two
    PIECES_MAX = 64                 # never reached, because each piece is at least twice as large as the next
    KEY_BITS = 17                   # fields of Entry.shape: the size of the key before the value (0 without a key),
    HEIGHT_BITS = 4                 # the node's height (0 for later entries),
    SLACK_MAX = 2047                # and the unused room after the value, in units of 8 bytes, up to this maximum

# One version of a key, followed by its value. Every entry but a node's first is preceded by a pointer to the next older one.
cdef struct Entry:
    uint64_t packed                 # sequence << 8 | kind
    uint32_t value_size
    uint32_t shape                  # see `entry_shape`; in a node's first entry, the key is stored before the value

cdef struct Node:                   # one user key, preceded by `height` next pointers and followed by family || user key
    Entry* newest
    Node* previous                  # in key order; for a pending node, the node that was added before it
    Entry first                     # the oldest version, until a version that needs more room replaces it

cdef enum:
    ORDER_LEVEL = 2                 # one node in sixteen reaches this level
    ORDER_PREFIX = 64               # maximum size of the common prefix that an Order leaves out of its heads

cdef struct Order:                  # a sorted sample of the linked nodes, where searches begin; `count` heads, then their nodes
    Order* older                    # kept as long as the table, because readers use it without a lock
    uint64_t size                   # total size in bytes
    uint64_t made                   # the number of linked nodes when it was built
    uint64_t count
    uint64_t* heads                 # the eight bytes of each key after the common prefix, as a big-endian number
    Node** nodes
    size_t common
    uint8_t[ORDER_PREFIX] prefix    # the common prefix

cdef struct Table:                  # everything a cursor needs, without a Python object
    Node* head                      # a sentinel with all levels and an empty key
    Node* tails[HEIGHT_MAX]         # last node of each level: ascending keys are appended without a search
    int height                      # the number of levels in use
    Order* order                    # or NULL
    uint64_t rng                    # the state of the generator of heights
    uint64_t* slots                 # open addressing: 16 bits of hash, 48 bits of Node*
    uint64_t slot_count             # a power of two
    uint64_t nodes                  # the number of keys, linked or pending
    uint64_t entries                # the number of versions that are still in a chain
    uint64_t deletes                # how many of those are deletes
    uint64_t expiring               # entries with an expiry that were ever added
    Chunk* chunks                   # the arena, newest chunk first
    uint8_t* free                   # the unused end of the current chunk
    uint64_t free_size
    uint64_t next_chunk_size
    Pool* pool                      # where chunks come from and go; may be NULL
    uint64_t allocated              # bytes of chunks
    uint64_t used                   # the filled part of the chunks plus the hash index; compared with the write buffer's limit
    uint64_t largest_sequence
    Node* pending                   # keys that are in the hash index but not yet in the skiplist, newest first
    uint64_t pending_count
    RangeList* pieces[PIECES_MAX]   # range deletes; each list is at least twice as long as the one after it
    int piece_count
    uint64_t range_deletes          # the number ever added
    Node** recent                   # the node that sequence s wrote, at s % RECENT; NULL for none or a range delete
    SkipCache* runs                 # the tombstone skip cache, which puts invalidate; NULL before the first reader
    SnapshotList* held              # the snapshot list, or NULL if it is unknown
    bint settling                   # a thread is linking keys into the skiplist
    pthread_mutex_t settled         # held by that thread

cdef struct SortItem:
    uint64_t head                   # eight bytes of the key, from where the keys begin to differ, as a big-endian number
    Node* node

# -- nodes ------------------------------------------------------------------------------------------------------------
cdef inline uint32_t entry_shape(size_t key_size, int height, uint64_t slack) noexcept nogil:
    """Pack the fields of Entry.shape. Slack above SLACK_MAX is given up, which only wastes that memory."""
    return <uint32_t>key_size | (<uint32_t>height << KEY_BITS) | (<uint32_t>min(slack, <uint64_t>SLACK_MAX) << (KEY_BITS + HEIGHT_BITS))

cdef inline size_t shape_key_size(uint32_t shape) noexcept nogil:
    return shape & ((1 << KEY_BITS) - 1)

cdef inline int shape_height(uint32_t shape) noexcept nogil:
    return (shape >> KEY_BITS) & ((1 << HEIGHT_BITS) - 1)

cdef inline size_t node_key_size(Node* node) noexcept nogil:
    return shape_key_size(node.first.shape)

cdef inline int node_height(Node* node) noexcept nogil:
    return shape_height(node.first.shape)

cdef inline uint8_t* node_key(Node* node) noexcept nogil:
    return <uint8_t*>node + sizeof(Node)

cdef inline uint8_t* entry_value(Entry* entry) noexcept nogil:
    return <uint8_t*>entry + sizeof(Entry) + shape_key_size(entry.shape)

cdef inline Entry* entry_older(Entry* entry) noexcept nogil:
    """Return the next older version of the key, or NULL."""
    if shape_height(entry.shape):
        return NULL                 # only a node's first entry has a height, and nothing is older than it
    return (<Entry**>entry - 1)[0]

cdef inline Node* node_next(Node* node, int level) noexcept nogil:
    """Return the node's successor on a level. The acquire load pairs with `set_node_next`, so the successor is complete."""
    return <Node*>nokv_load_acquire(<void**>node - 1 - level)

cdef inline void set_node_next(Node* node, int level, Node* value) noexcept nogil:
    nokv_store_release(<void**>node - 1 - level, <void*>value)

cdef inline Node* node_before(Node* node) noexcept nogil:
    """Return the previous pending node. Most are adjacent in memory, so later ones can be prefetched by extrapolation."""
    cdef Node* previous = node.previous
    # If the nodes keep their distance, this is the one that the caller will reach in eight steps. A wrong guess does no harm.
    nokv_prefetch(<void*>(<uint64_t>node - 8 * (<uint64_t>node - <uint64_t>previous)))
    return previous

cdef inline void link_node(Table* t, Node* node, Node** before) noexcept nogil:
    """Link `node` after before[level] on each of its levels, and set those elements of `before` to `node`."""
    cdef int height = node_height(node)
    cdef int level
    cdef Node* after = node_next(before[0], 0)
    if height > t.height:
        t.height = height
    # Set all of the node's own links before any other node points to it, because readers take no lock.
    node.previous = before[0]
    for level in range(height):
        set_node_next(node, level, node_next(before[level], level))
    for level in range(height):
        set_node_next(before[level], level, node)
        if t.tails[level] == before[level]:
            t.tails[level] = node
        before[level] = node
    if after != NULL:
        nokv_store_release(<void**>&after.previous, <void*>node)

# Build a new Order for `linked` nodes if one is due and there is memory. Only the linking thread may call this.
cdef void renew_order(Table* t, uint64_t linked) noexcept nogil

# skiplist.pyx documents these four.
cdef void settle_nodes(Table* t, Node* latest, uint64_t count, SortItem* items) noexcept nogil
cdef SortItem* sort_nodes(Node* latest, uint64_t count, SortItem* items) noexcept nogil
cdef Cursor* new_cursor(Table* t) noexcept nogil
cdef Cursor* new_flush_cursor(Table* t, Node** nodes, uint64_t count) noexcept nogil
