"""The structs of a memtable, and the inline functions that read and link its nodes. skiplist.pyx explains the design.

A node is one allocation in the arena. A Node* points into its middle, so the struct is at a fixed place whatever the height:

    next pointer of level height - 1 | ... | next pointer of level 0 | Node | family || user key | value of the first entry

Each further version of the key is an allocation of its own:

    pointer to the next older entry | Entry | value

A new key is either *linked* into the skiplist at once, or stays *pending*: it is then only in the hash index and in the list
`Table.pending`. To *settle* a table is to sort its pending keys and link them, which is done when a reader needs the key order.

The word "head" has two meanings. `Table.head` is the sentinel node at which the skiplist begins. The *head of a key*
(`Order.heads`, `SortItem.head`) is a number: eight bytes of the key, taken after the prefix that the keys being compared share,
and read as big-endian. Heads sort like their keys, so most comparisons need not load a node.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t

from nokv._ext.base.arena cimport Chunk, Pool
from nokv._ext.base.cursor cimport Cursor, Slice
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

cdef extern from *:
    """#define NOKV_POINTER_MASK (((uint64_t)1 << 48) - 1)"""
    uint64_t POINTER_MASK "NOKV_POINTER_MASK"   # the bits of a word that a Node* needs; the others can hold a part of a hash

cdef enum:
    HEIGHT_MAX = 12                 # each level has a quarter of the nodes of the one below, so this suits 4 ** 12 keys
    RECENT = 1024                   # the number of recent writes whose nodes are remembered; a power of two
    PIECES_MAX = 64                 # the room in Table.pieces; their sizes at least double, so it is never used up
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

# An Order is a shortcut into the skiplist: a sorted array of the nodes that reached ORDER_LEVEL when it was built. A search
# bisects the array instead of walking the upper levels. Nodes that were linked later are missing from it, which makes a search
# longer but not wrong. One allocation holds the struct and its arrays.
cdef struct Order:
    Order* older                    # the Order that this one replaced, kept because readers use it without a lock
    uint64_t size                   # total size in bytes
    uint64_t made                   # how many nodes were linked when it was built; half as many more cause a rebuild
    uint64_t count                  # the length of each array
    uint64_t* heads                 # heads[i] is the head of the key of nodes[i]
    Node** nodes                    # in key order
    size_t* landings                # the results of earlier seeks, by the hash of their target; see `_find`
    size_t common                   # the length of `prefix`
    uint8_t[ORDER_PREFIX] prefix    # the bytes with which the keys of all of `nodes` begin

cdef struct Table:                  # everything a cursor needs, without a Python object
    Node* head                      # the sentinel before the first node; it has all levels and an empty key
    Node* tails[HEIGHT_MAX]         # last node of each level: ascending keys are appended without a search
    int height                      # the number of levels in use
    Order* order                    # the newest Order, or NULL if none has been built
    uint64_t rng                    # the state of the generator of heights
    uint64_t* slots                 # the hash index, with open addressing: 16 bits of hash, 48 bits of Node*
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

    # The range deletes. A RangeList cannot be changed, and rebuilding a single one for each new range would take
    # quadratic time. So they are kept in several lists, the pieces, each at least twice as long as the next. A new
    # range is merged only with the shortest ones, and a lookup searches them all.
    RangeList* pieces[PIECES_MAX]
    int piece_count
    uint64_t range_deletes          # the number ever added
    Node** recent                   # the node that sequence s wrote, at s % RECENT; NULL for none or a range delete

    # The tombstone skip cache. It remembers runs, which are key ranges in which a reader found no value, so that later readers
    # can jump over them. A put must cut the run that contains its key. NULL before the first reader.
    SkipCache* runs
    # The sequences that snapshots and other readers hold. A write may drop an overwritten version only if none of them sees
    # it. NULL if they are unknown, and a write then assumes that one does.
    SnapshotList* held

    # `settling` is set while a thread sorts or links the pending keys without the GIL. The writer then leaves every new key
    # pending, so only that thread changes links. The thread also holds the mutex `settled`, which guards no data: other
    # threads lock and unlock it only to sleep until the work is done.
    bint settling
    pthread_mutex_t settled

cdef struct SortItem:               # a pending node while it is being sorted
    uint64_t head                   # the head of its key, after the prefix that all keys of this sort share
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

# These two sort the `count` pending nodes from `latest` on, in `items`, which has room for twice as many. settle_nodes then
# links them, and sort_nodes returns them.
cdef void settle_nodes(Table* t, Node* latest, uint64_t count, SortItem* items) noexcept nogil
cdef SortItem* sort_nodes(Node* latest, uint64_t count, SortItem* items) noexcept nogil

# These return NULL if memory runs out. The first cursor follows the links. The second walks `nodes`, a sorted array of
# all nodes, and takes ownership of it.
cdef Cursor* new_cursor(Table* t) noexcept nogil
cdef Cursor* new_flush_cursor(Table* t, Node** nodes, uint64_t count) noexcept nogil

# Move a cursor past up to `most` keys, beginning with its own, that have no value for a reader at `sequence`. Return their number,
# which is 0 unless `c` came from new_cursor. It stops before it would pass the key of `rival`, an internal key that may be
# empty, and it never leaves the list. Only deletes count here, and expired values do not.
cdef size_t pass_deletes(Cursor* c, uint64_t sequence, Slice rival, size_t most, bint backward) noexcept nogil
