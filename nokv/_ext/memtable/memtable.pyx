"""The memtable: user keys in an arena, each with a chain of versions, plus a skiplist for order and a hash index for point reads.

Keys are sorted lazily. A write goes only to the hash index, which costs two or three cache misses where a skiplist search costs
about fourteen. The key waits in `pending`, unless it is greater than all others. Before a cursor is created, `settle` sorts the
pending keys and links them in one pass (skiplist.pyx). A scan after a few writes links only those few. A flush of keys that were
never scanned sorts them and links nothing.

There is one writer at a time, and it holds the GIL. Readers need no lock, because a node is complete before the store that links
it, and nothing is freed before the whole table. The hash index grows in place, so point reads of the active table hold the GIL too.
`settle` takes the pending keys under the GIL and links them without it, and the writer does not touch the skiplist meanwhile.

Range deletes are stored separately, in a few lists of fragments (base/ranges.pyx). A merged list replaces its inputs as a whole.
Readers hold the GIL while they take these lists from the active table.

A new version of a key goes to the front of its chain. If no snapshot can see the previous version, the new one replaces it, so
frequently written keys do not grow.
"""

from libc.stdint cimport uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcpy, memset

from nokv._ext.base.arena cimport (
    CHUNK_BYTES,
    CHUNK_HEADER,
    ArenaPool,
    Chunk,
    chunk_keep,
    chunk_take,
    chunks_free,
    pool_has_chunk,
    pool_release,
    pool_retain,
    zeros_give,
    zeros_take,
)
from nokv._ext.base.cursor cimport (
    CURSOR_NO_MEMORY,
    CURSOR_OK,
    KIND_DELETE,
    TRAILER_SIZE,
    Cursor,
    Slice,
    compare_bytes,
    kind_expires,
    kind_of,
    live_value,
    read_trailer,
    sequence_of,
)
from nokv._ext.base.skipcache cimport skip_cache_record, skip_cache_put, skip_cache_release
from nokv._ext.base.filter cimport filter_hash
from nokv._ext.base.merge cimport OwnedCursor
from nokv._ext.memtable.hashindex cimport crowded, find_node, slot_put
from nokv._ext.memtable.snapshotlist cimport SnapshotList, snapshots_between, snapshots_release
from nokv._ext.base.ranges cimport RangeItem, RangeList, Ranges, ranges_build, ranges_cover, ranges_merge, ranges_release, ranges_retain
from nokv._ext.memtable.skiplist cimport (
    HEIGHT_BITS,
    HEIGHT_MAX,
    KEY_BITS,
    ORDER_LEVEL,
    PIECES_MAX,
    POINTER_MASK,
    RECENT,
    Entry,
    Node,
    Order,
    SortItem,
    Table,
    entry_older,
    entry_shape,
    entry_value,
    link_node,
    new_cursor,
    new_flush_cursor,
    node_before,
    node_height,
    node_key,
    node_key_size,
    node_next,
    nokv_load_acquire,
    nokv_prefetch,
    nokv_store_release,
    renew_order,
    settle_nodes,
    shape_height,
    shape_key_size,
    sort_nodes,
)
from nokv._ext.threads.gilhandoff cimport gil_away, gil_back
from nokv._ext.threads.mutex cimport (
    pthread_mutex_destroy,
    pthread_mutex_init,
    pthread_mutex_lock,
    pthread_mutex_t,
    pthread_mutex_unlock,
)
from nokv._ext.threads.scheduling cimport nokv_pass

from nokv.errors import InvariantError

cdef extern from *:
    """
    static inline void nokv_store_flag(int* place, int value) { __atomic_store_n(place, value, __ATOMIC_RELEASE); }
    static inline void nokv_store_word(uint64_t* place, uint64_t value) { __atomic_store_n(place, value, __ATOMIC_RELAXED); }
    static inline int nokv_load_flag(const int* place) { return __atomic_load_n(place, __ATOMIC_ACQUIRE); }
    """
    void nokv_store_flag(bint* place, int value) noexcept nogil
    int nokv_load_flag(bint* place) noexcept nogil
    void nokv_store_word(uint64_t* place, uint64_t value) noexcept nogil

cdef enum:
    SAMPLED_SLOTS = 512             # `dead_values` looks at this many slots of the hash index
    CHUNK_FIRST = 65536             # chunks double from this size up to CHUNK_BYTES, so that a small table stays small
    SLOT_BYTES = 8
    SLOTS_SOON = 8192               # a smaller index grows fourfold, because each growth visits every node
    GROW_AHEAD = 8                  # a growth prefetches the node this many slots ahead
    RANGE_BYTES = 128               # counted for each range delete, in addition to its keys
    SORT_ON_STACK = 16              # up to this many pending keys are sorted without an allocation
    ESTIMATE_NODES = 256            # an estimate rests on at least this many keys, which gives an error of about 6 %
    PASS_NODES = 1024               # a walk without the GIL yields the processor after this many nodes

cdef uint64_t SLOTS_FIRST = 2048        # the size of the smallest hash index
cdef Py_ssize_t FORGET_STEPS = 8        # maximum number of a key's versions that a write examines
cdef uint64_t SETTLE_HELD_MAX = 128     # up to this many keys are linked with the GIL held, which is cheaper than releasing it
_KNOBS = {
    "SLOTS_FIRST": <size_t>&SLOTS_FIRST,
    "FORGET_STEPS": <size_t>&FORGET_STEPS,
    "SETTLE_HELD_MAX": <size_t>&SETTLE_HELD_MAX,
}


# -- arena ------------------------------------------------------------------------------------------------------------
cdef uint8_t* _allocate(Table* t, uint64_t size) noexcept nogil:
    """Allocate 8-byte aligned memory that is freed with the table. Return NULL if memory runs out."""
    cdef uint64_t chunk_size
    cdef Chunk* chunk
    cdef uint8_t* p
    size = (size + 7) & ~<uint64_t>7
    if size > t.free_size:
        chunk_size = t.next_chunk_size
        if t.pool != NULL and pool_has_chunk(t.pool):
            chunk_size = CHUNK_BYTES    # a pooled chunk costs nothing to obtain, however large it is
        if size > chunk_size // 4:
            # An entry this large gets its own chunk. The current chunk stays in use.
            chunk = chunk_take(t.pool, size + CHUNK_HEADER)
            if chunk == NULL:
                return NULL
            chunk.next = t.chunks
            t.chunks = chunk
            t.allocated += chunk.size
            t.used += size + CHUNK_HEADER
            return <uint8_t*>chunk + CHUNK_HEADER
        chunk = chunk_take(t.pool, chunk_size)
        if chunk == NULL:
            return NULL
        chunk.next = t.chunks
        t.chunks = chunk
        t.allocated += chunk_size
        t.used += t.free_size + CHUNK_HEADER        # the rest of the previous chunk stays empty
        if t.pool != NULL:
            nokv_store_word(&t.pool.taken, t.allocated)
        t.free = <uint8_t*>chunk + CHUNK_HEADER
        t.free_size = chunk_size - CHUNK_HEADER
        if t.next_chunk_size < CHUNK_BYTES:
            t.next_chunk_size *= 2
    p = t.free
    t.free += size
    t.free_size -= size
    t.used += size
    return p


# -- nodes ------------------------------------------------------------------------------------------------------------
cdef Node* _new_node(Table* t, int height, const uint8_t* key, size_t key_size, uint64_t packed, const uint8_t* value,
                     size_t value_size) noexcept nogil:
    """Allocate a node with its key and first version. Return NULL if memory runs out."""
    cdef uint8_t* p = _allocate(t, <uint64_t>height * sizeof(Node*) + sizeof(Node) + key_size + value_size)
    cdef Node* node
    if p == NULL:
        return NULL
    memset(p, 0, <size_t>height * sizeof(Node*))
    node = <Node*>(p + height * sizeof(Node*))
    node.newest = &node.first
    node.previous = NULL
    node.first.packed = packed
    node.first.value_size = <uint32_t>value_size
    node.first.shape = entry_shape(key_size, height, 0)
    memcpy(node_key(node), key, key_size)
    if value_size:
        memcpy(node_key(node) + key_size, value, value_size)
    return node

cdef Entry* _new_entry(Table* t, uint64_t packed, const uint8_t* value, size_t value_size, Entry* older) noexcept nogil:
    """Allocate a further version of a key, in front of `older`. Return NULL if memory runs out."""
    cdef uint8_t* p = _allocate(t, sizeof(Entry*) + sizeof(Entry) + value_size)
    cdef Entry* entry
    if p == NULL:
        return NULL
    entry = <Entry*>(p + sizeof(Entry*))
    (<Entry**>entry - 1)[0] = older
    entry.packed = packed
    entry.value_size = <uint32_t>value_size
    entry.shape = entry_shape(0, 0, 0)
    if value_size:
        memcpy(entry_value(entry), value, value_size)
    return entry

cdef inline uint64_t _room(uint64_t key_size, uint64_t value_size) noexcept nogil:
    """Return the bytes that a value can use, including its padding. It follows a key of `key_size` bytes, and an allocation
    ends at a multiple of eight."""
    return ((key_size + value_size + 7) & ~<uint64_t>7) - key_size

cdef bint _replace(Entry* entry, uint64_t packed, const uint8_t* value, size_t value_size) noexcept nogil:
    """Overwrite the entry with another version. Return False if the value does not fit."""
    cdef uint64_t key_size = shape_key_size(entry.shape)
    cdef uint64_t slack_words = entry.shape >> (KEY_BITS + HEIGHT_BITS)
    cdef uint64_t room = _room(key_size, entry.value_size) + 8 * slack_words
    if value_size > room:
        return False
    if value_size:
        memcpy(entry_value(entry), value, value_size)
    entry.value_size = <uint32_t>value_size
    slack_words = (room - _room(key_size, value_size)) // 8     # remembered, so that a later value can grow again
    entry.shape = entry_shape(key_size, shape_height(entry.shape), slack_words)
    entry.packed = packed
    return True

cdef void _forget_unseen(Table* t, Entry* entry, uint64_t newer, uint64_t newest_snapshot) noexcept nogil:
    """Unlink the versions older than `entry` that no snapshot can see. `newer` is the sequence of `entry`.

    Nothing is freed, so a cursor on such a version can continue. Only a few are examined at a time, so that a single write does not
    pay for many closed snapshots."""
    cdef Entry* older = entry_older(entry)
    cdef uint64_t sequence
    cdef int steps
    for steps in range(FORGET_STEPS):
        if older == NULL:
            return
        sequence = sequence_of(older.packed)
        # A snapshot at s sees this version if sequence <= s < newer. Without the snapshot list, assume that there is one.
        if (sequence <= newest_snapshot and newest_snapshot < newer) or t.held == NULL or snapshots_between(t.held, sequence, newer):
            entry = older               # a snapshot may see it
            newer = sequence
        else:
            nokv_store_release(<void**>entry - 1, <void*>entry_older(older))
            t.entries -= 1
            t.deletes -= kind_of(older.packed) == KIND_DELETE
        older = entry_older(entry)

cdef inline bint _is_below(Node* node, bytes prefix) noexcept:
    return compare_bytes(node_key(node), node_key_size(node), <const uint8_t*>prefix, len(prefix)) < 0

cdef int _random_height(Table* t) noexcept nogil:
    """Draw the height of a new node with xorshift64. Each further level has a probability of one in four."""
    cdef uint64_t x = t.rng
    cdef int height = 1
    x ^= x << 13
    x ^= x >> 7
    x ^= x << 17
    t.rng = x
    while height < HEIGHT_MAX and (x & 3) == 0:
        height += 1
        x >>= 2
    return height

# -- hash index ------------------------------------------------------------------------------------------------------
cdef bint _grow(Table* t) noexcept nogil:
    """Move all keys into a larger hash index. Return False, and keep the old one, if memory runs out.

    A slot has only 16 bits of its key's hash, so each key is hashed again."""
    cdef uint64_t count = t.slot_count * (4 if t.slot_count < SLOTS_SOON else 2), i, slot
    cdef uint64_t* slots = <uint64_t*>zeros_take(t.pool, count * SLOT_BYTES)
    cdef Node* node
    if slots == NULL:
        return False
    for i in range(t.slot_count):
        if i + GROW_AHEAD < t.slot_count and t.slots[i + GROW_AHEAD] != 0:
            nokv_prefetch(<void*>(t.slots[i + GROW_AHEAD] & POINTER_MASK))
        slot = t.slots[i]
        if slot != 0:
            node = <Node*>(slot & POINTER_MASK)
            slot_put(slots, count - 1, node, filter_hash(node_key(node), node_key_size(node)))
    zeros_give(t.pool, t.slots, t.slot_count * SLOT_BYTES)
    t.used += (count - t.slot_count) * SLOT_BYTES
    t.slots = slots
    t.slot_count = count
    return True


# -- invariants -------------------------------------------------------------------------------------------------------
cdef struct Totals:
    uint64_t nodes, entries, deletes

cdef int _require(bint holds, str invariant) except -1:
    if not holds:
        raise InvariantError(f"a memtable breaks an invariant: {invariant}")
    return 0

cdef bytes _key_of(Node* node):
    return node_key(node)[:node_key_size(node)]

cdef int _check_node(Table* t, Node* node, Totals* totals) except -1:
    """Check the node's versions and its slot in the hash index, and add it to `totals`."""
    cdef uint64_t hash = filter_hash(node_key(node), node_key_size(node))
    cdef uint64_t newer = t.largest_sequence + 1
    cdef Entry* entry = node.newest
    _require(find_node(t, node_key(node), node_key_size(node), hash) == node, "the hash index finds every key")
    totals.nodes += 1
    while entry != NULL:
        _require(sequence_of(entry.packed) < newer, "the sequences of a key descend")
        newer = sequence_of(entry.packed)
        totals.entries += 1
        if kind_of(entry.packed) == KIND_DELETE:
            totals.deletes += 1
        entry = entry_older(entry)
    return 0

cdef int _check_skiplist(Table* t, Totals* totals) except -1:
    """Check the order and the links of every level, and each linked node."""
    cdef Node* last[HEIGHT_MAX]         # the last node so far on each level
    cdef Node* node = node_next(t.head, 0)
    cdef int level
    for level in range(HEIGHT_MAX):
        last[level] = t.head
    while node != NULL:
        _require(last[0] == t.head or _key_of(last[0]) < _key_of(node), "the keys ascend")
        _require(node.previous == last[0], "every node links back to the one before it")
        _require(1 <= node_height(node) <= t.height, "every node's height is within that of the list")
        for level in range(node_height(node)):
            _require(node_next(last[level], level) == node, "a level links exactly the nodes that reach it")
            last[level] = node
        _check_node(t, node, totals)
        node = node_next(node, 0)
    for level in range(HEIGHT_MAX):
        _require(node_next(last[level], level) == NULL, "a level links exactly the nodes that reach it")
        _require(t.tails[level] == last[level], "the tail of a level is its last node")
    return 0

cdef int _check_pending(Table* t, Totals* totals) except -1:
    """Check the nodes that wait to be linked."""
    cdef Node* node = t.pending
    cdef uint64_t _
    for _ in range(t.pending_count):
        _require(node != NULL, "the pending keys are counted")
        _require(node_next(node, 0) == NULL, "a pending key is not linked")
        _check_node(t, node, totals)
        node = node.previous
    return 0

cdef int _check_order(Table* t, Order* order) except -1:
    """Check that the Order is a sample of the nodes of its level, with the right heads."""
    cdef Node* node = t.head
    cdef uint64_t i
    for i in range(order.count):
        node = node_next(node, ORDER_LEVEL)
        while node != NULL and node != order.nodes[i]:      # these were linked after the sample was taken
            node = node_next(node, ORDER_LEVEL)
        _require(node != NULL, "the sample lists nodes of its level in their order")
        key = _key_of(node)
        head = key[order.common:order.common + 8].ljust(8, b"\0")
        _require(key.startswith(order.prefix[:order.common]), "the sample's keys have its prefix")
        _require(int.from_bytes(head, "big") == order.heads[i], "the sample's heads are those of its keys")
    return 0


# -- the table --------------------------------------------------------------------------------------------------------
cdef class MemTable:
    """The entries of one write buffer. Only compiled code can call `add` (see db/apply.pyx). `insert` is for tests."""

    def __cinit__(self, uint64_t seed=1, uint64_t slots=0, ArenaPool pool=None):
        """Create an empty table.

        `slots` is the initial size of the hash index, usually the `slots` of the previous memtable. `pool` supplies the
        memory."""
        cdef int level
        cdef Table* t = &self.t
        memset(t, 0, sizeof(Table))
        t.next_chunk_size = CHUNK_FIRST
        # Spread the bits of a small seed. The sum keeps seed 0 from giving the state 0, which xorshift never leaves.
        t.rng = seed * <uint64_t>0x9E3779B97F4A7C15 + 0x1234567
        t.height = 1
        if pool is not None:
            t.pool = pool_retain(pool.pool)
        t.slot_count = SLOTS_FIRST
        while t.slot_count < slots:
            t.slot_count *= 2
        t.slots = <uint64_t*>zeros_take(t.pool, t.slot_count * SLOT_BYTES)
        if t.slots == NULL:
            raise MemoryError()
        pthread_mutex_init(&t.settled, NULL)
        t.recent = <Node**>calloc(RECENT, sizeof(Node*))
        if t.recent == NULL:
            raise MemoryError()
        t.head = _new_node(t, HEIGHT_MAX, <const uint8_t*>b"", 0, 0, NULL, 0)
        if t.head == NULL:
            raise MemoryError()
        for level in range(HEIGHT_MAX):
            t.tails[level] = t.head
        # The sentinel and the smallest index do not count, so that an empty table is below any limit.
        t.used = (t.slot_count - SLOTS_FIRST) * SLOT_BYTES
        self.first_segment = 0

    def __dealloc__(self):
        cdef Chunk* chunk = self.t.chunks
        cdef Chunk* following
        cdef Chunk* surplus = NULL
        cdef Order* order = self.t.order
        cdef Order* older
        cdef int i
        while order != NULL:
            older = order.older
            free(order)
            order = older
        for i in range(self.t.piece_count):
            ranges_release(self.t.pieces[i])
        free(self.t.recent)
        skip_cache_release(self.t.runs)
        snapshots_release(self.t.held)
        # The pool keeps some chunks for the next memtable. Freeing the others is slow, and needs no GIL.
        while chunk != NULL:
            following = chunk.next
            if not chunk_keep(self.t.pool, chunk):
                chunk.next = surplus
                surplus = chunk
            chunk = following
        if surplus != NULL:
            with nogil:
                gil_away()
                chunks_free(surplus)
                gil_back()
        if self.t.slots != NULL:        # else __cinit__ ended before it made the mutex
            pthread_mutex_destroy(&self.t.settled)
            zeros_give(self.t.pool, self.t.slots, self.t.slot_count * SLOT_BYTES)
        pool_release(self.t.pool)

    cdef int add(self, uint64_t sequence, int kind, const uint8_t* prefix, size_t prefix_size, const uint8_t* value,
                 size_t value_size, uint64_t newest_snapshot) noexcept nogil:
        """Add an entry. Return CURSOR_OK, or CURSOR_NO_MEMORY without changing anything.

        Sequences must increase from call to call. `newest_snapshot` is the largest sequence that a reader holds, or 0."""
        return self.add_hashed(sequence, kind, prefix, prefix_size, filter_hash(prefix, prefix_size), value, value_size,
                               newest_snapshot)

    cdef int add_hashed(self, uint64_t sequence, int kind, const uint8_t* prefix, size_t prefix_size, uint64_t hash,
                        const uint8_t* value, size_t value_size, uint64_t newest_snapshot) noexcept nogil:
        """Like `add`, with `hash` = filter_hash(prefix)."""
        cdef Table* t = &self.t
        cdef uint64_t packed = (sequence << 8) | <uint64_t>kind
        cdef Node* last
        cdef Node* before[HEIGHT_MAX]
        cdef Node* node = NULL
        cdef Entry* entry
        cdef Entry* newest
        cdef bint at_end = False
        cdef int level, replaced_kind

        # 1. Find the key's node. A key above all others is new and needs no lookup. That is known only while all keys are
        # linked.
        if t.pending == NULL and not nokv_load_flag(&t.settling):
            last = t.tails[0]
            at_end = last == t.head or compare_bytes(node_key(last), node_key_size(last), prefix, prefix_size) < 0
        if kind_expires(kind):
            t.expiring += 1
        if t.runs != NULL and t.runs.eager and kind != KIND_DELETE:
            skip_cache_put(t.runs, prefix, prefix_size)
        if not at_end:
            node = find_node(t, prefix, prefix_size, hash)

        if node != NULL:
            newest = node.newest
            if sequence_of(newest.packed) > newest_snapshot:
                # 2a. No reader can see the previous version once the new one is published, so the new one takes its place.
                replaced_kind = kind_of(newest.packed)
                if not _replace(newest, packed, value, value_size):
                    entry = _new_entry(t, packed, value, value_size, entry_older(newest))
                    if entry == NULL:
                        return CURSOR_NO_MEMORY
                    nokv_store_release(<void**>&node.newest, <void*>entry)
                    newest = entry
                if entry_older(newest) != NULL:
                    _forget_unseen(t, newest, sequence_of(packed), newest_snapshot)
                if kind != KIND_DELETE and replaced_kind == KIND_DELETE:
                    t.deletes -= 1
                elif kind == KIND_DELETE and replaced_kind != KIND_DELETE:
                    t.deletes += 1
                t.largest_sequence = sequence
                t.recent[sequence & (RECENT - 1)] = node
                return CURSOR_OK

            # 2b. A snapshot may see the previous version, so the new one goes in front of it.
            entry = _new_entry(t, packed, value, value_size, newest)
            if entry == NULL:
                return CURSOR_NO_MEMORY
            nokv_store_release(<void**>&node.newest, <void*>entry)
            if entry_older(newest) != NULL:
                _forget_unseen(t, newest, sequence_of(newest.packed), newest_snapshot)
        else:
            # 2c. The key is new. Append it to the skiplist if it is the greatest, and otherwise leave it pending.
            if crowded(t.nodes, t.slot_count) and not _grow(t):
                return CURSOR_NO_MEMORY
            node = _new_node(t, _random_height(t), prefix, prefix_size, packed, value, value_size)
            if node == NULL:
                return CURSOR_NO_MEMORY
            if at_end:
                for level in range(node_height(node)):
                    before[level] = t.tails[level]
                link_node(t, node, before)
            else:
                node.previous = t.pending
                t.pending = node
                t.pending_count += 1
            slot_put(t.slots, t.slot_count - 1, node, hash)
            t.nodes += 1

        # 3. Count the new entry. Transactions look for conflicts in `recent` (read/iterator.pyx).
        t.entries += 1
        if kind == KIND_DELETE:
            t.deletes += 1
        t.largest_sequence = sequence
        t.recent[sequence & (RECENT - 1)] = node
        return CURSOR_OK

    cdef int get(self, const uint8_t* prefix, size_t prefix_size, uint64_t hash, uint64_t sequence, Slice* value,
                 int* kind) noexcept nogil:
        """Find the newest entry with a sequence <= `sequence`. Return 1 and set `value` and `kind`, or return 0.

        The kind is a delete if a newer range delete covers the key. `hash` is filter_hash(prefix)."""
        cdef Node* node = NULL
        cdef Entry* entry = NULL
        cdef uint64_t deleted_at
        if self.t.nodes:                    # skip the cache miss in an empty index
            node = find_node(&self.t, prefix, prefix_size, hash)
        if node != NULL:
            entry = <Entry*>nokv_load_acquire(<void**>&node.newest)
            while entry != NULL and sequence_of(entry.packed) > sequence:
                entry = entry_older(entry)
        if self.t.piece_count:
            deleted_at = self.cover(prefix, prefix_size, sequence)
            if deleted_at > (0 if entry == NULL else sequence_of(entry.packed)):
                kind[0] = KIND_DELETE
                value.data = NULL
                value.size = 0
                return 1
        if entry == NULL:
            return 0
        kind[0] = kind_of(entry.packed)
        value.data = entry_value(entry)
        value.size = entry.value_size
        return 1

    cdef int add_range(self, uint64_t sequence, Slice start, Slice end, const uint64_t* snapshots, size_t snapshot_count) noexcept nogil:
        """Delete start <= key < end (family || user key) as of `sequence`. Return CURSOR_OK, or CURSOR_NO_MEMORY without changing
        anything. `snapshots` are the sequences below this one that readers use, in ascending order."""
        cdef Table* t = &self.t
        cdef RangeItem item
        cdef RangeList* newest
        cdef RangeList* merged
        cdef RangeList* pair[2]
        cdef int keep = t.piece_count
        cdef int i
        item.start = start
        item.end = end
        item.sequence = sequence
        newest = ranges_build(&item, 1, NULL, 0, False)
        if newest == NULL:
            return CURSOR_NO_MEMORY
        # Merge with the smallest lists until each is at least twice as long as the next, as in a binary counter. A range is
        # thus merged only O(log n) times. The table changes only afterwards, when nothing can fail any more.
        while keep > 0 and (t.pieces[keep - 1].sequence_count < 2 * newest.sequence_count or keep == PIECES_MAX):
            keep -= 1
            pair[0] = t.pieces[keep]
            pair[1] = newest
            merged = ranges_merge(pair, 2, snapshots, snapshot_count, False)
            ranges_release(newest)
            if merged == NULL:
                return CURSOR_NO_MEMORY
            newest = merged
        for i in range(keep, t.piece_count):
            ranges_release(t.pieces[i])
        t.pieces[keep] = newest
        t.piece_count = keep + 1
        # Count two fragments. `used` never shrinks, so that range deletes alone also lead to a flush.
        t.used += RANGE_BYTES + 2 * (start.size + end.size)
        t.range_deletes += 1
        t.largest_sequence = sequence
        t.recent[sequence & (RECENT - 1)] = NULL
        if t.runs != NULL:
            skip_cache_record(t.runs, start.data, start.size, end.data, end.size, sequence, 0, t.entries)
        return CURSOR_OK

    cdef uint64_t cover(self, const uint8_t* prefix, size_t prefix_size, uint64_t sequence) noexcept nogil:
        """Return the sequence of the newest range delete of this key that is visible at `sequence`, or 0."""
        cdef uint64_t newest = 0, deleted_at
        cdef int i
        for i in range(self.t.piece_count):
            deleted_at = ranges_cover(self.t.pieces[i], prefix, prefix_size, sequence)
            if deleted_at > newest:
                newest = deleted_at
        return newest

    def dead_values(self, uint64_t now_ms):
        """Estimate the number of keys whose value has expired by `now_ms`, or is hidden by a range delete of this table."""
        cdef uint64_t i, stride = max(self.t.slot_count // SAMPLED_SLOTS, 1), sampled = 0, dead = 0
        cdef Node* node
        cdef Entry* entry
        cdef Slice value
        if not self.t.nodes or not (now_ms or self.t.piece_count):
            return 0
        for i in range(self.t.slot_count // stride):    # the hash spreads the keys, so these are a random sample
            node = <Node*>(self.t.slots[i * stride] & POINTER_MASK)
            if node == NULL:
                continue
            sampled += 1
            entry = node.newest
            value.data, value.size = entry_value(entry), entry.value_size
            if kind_of(entry.packed) != KIND_DELETE and (
                not live_value(kind_of(entry.packed), &value, now_ms)
                or self.cover(node_key(node), node_key_size(node), self.t.largest_sequence) > sequence_of(entry.packed)
            ):
                dead += 1
        return self.t.nodes * dead // sampled if sampled else 0

    def ranges(self):
        """Return the range deletes as a list of Ranges."""
        return [Ranges.make(ranges_retain(self.t.pieces[i])) for i in range(self.t.piece_count)]

    cdef void wait_settled(self) noexcept:
        """Return, with the GIL, once no other thread is linking or sorting this table's keys."""
        while nokv_load_flag(&self.t.settling):
            with nogil:                     # another thread is sorting, without the GIL
                gil_away()
                pthread_mutex_lock(&self.t.settled)
                pthread_mutex_unlock(&self.t.settled)
                gil_back()

    cdef int settle(self) except -1:
        """Link all keys that were added before this call into the skiplist. Cursors see only linked keys."""
        cdef Table* t = &self.t
        cdef Node* latest
        cdef uint64_t count, linked
        cdef SortItem few[2 * SORT_ON_STACK]
        cdef SortItem* items = few
        self.wait_settled()
        linked = t.nodes
        if t.pending == NULL:
            renew_order(t, linked)
            return 0
        latest = t.pending
        count = t.pending_count
        if count > SORT_ON_STACK:
            items = <SortItem*>malloc(2 * count * sizeof(SortItem))
            if items == NULL:
                raise MemoryError()

        # Take the pending keys while the GIL is held. Keys that are written from now on start a new list.
        t.pending = NULL
        t.pending_count = 0
        if count <= SETTLE_HELD_MAX:
            settle_nodes(t, latest, count, items)
            renew_order(t, linked)
        else:
            # While the flag is set, the writer leaves all new keys pending, so only this thread changes the links.
            nokv_store_flag(&t.settling, 1)
            pthread_mutex_lock(&t.settled)
            with nogil:
                gil_away()
                settle_nodes(t, latest, count, items)
                renew_order(t, linked)
                nokv_store_flag(&t.settling, 0)
                pthread_mutex_unlock(&t.settled)
                gil_back()
        if items != few:
            free(items)
        return 0

    cdef Cursor* flush_cursor(self) except NULL:
        """Return a cursor for the flush. Call it once, when the table takes no more writes.

        If most keys are still pending, they are sorted into an array without being linked, and the cursor prefetches nodes."""
        cdef Table* t = &self.t
        cdef SortItem* items
        cdef SortItem* sorted_items
        cdef Node** nodes
        cdef Node** shrunk
        cdef Node* oldest
        cdef Cursor* c
        cdef uint64_t count = t.nodes, i
        self.wait_settled()
        # With a quarter of the keys linked already, it is better to link the others than to sort them all.
        if t.pending == NULL or t.pending_count < count - count // 4:
            self.settle()
            c = new_cursor(t)
            if c == NULL:
                raise MemoryError()
            return c
        items = <SortItem*>malloc(2 * count * sizeof(SortItem))
        if items == NULL:
            raise MemoryError()
        nodes = <Node**>items
        nokv_store_flag(&t.settling, 1)         # the pending keys stay pending
        pthread_mutex_lock(&t.settled)
        with nogil:
            gil_away()
            oldest = t.pending
            for i in range(1, t.pending_count):
                if i % PASS_NODES == 0:
                    nokv_pass()
                oldest = node_before(oldest)
            oldest.previous = t.tails[0]        # the chain continues with the linked nodes, in reverse order
            sorted_items = sort_nodes(t.pending, count, items)
            nokv_pass()
            for i in range(count):              # in place: the writes never overtake the reads
                nodes[i] = sorted_items[i].node
            nokv_store_flag(&t.settling, 0)
            pthread_mutex_unlock(&t.settled)
            shrunk = <Node**>realloc(nodes, count * sizeof(Node*))
            gil_back()
        if shrunk != NULL:
            nodes = shrunk
        c = new_flush_cursor(t, nodes, count)
        if c == NULL:
            raise MemoryError()
        return c

    cdef Cursor* cursor(self) noexcept nogil:
        """Return a cursor over the keys that `settle` has linked, or NULL if memory runs out.

        The caller must keep this MemTable alive and destroy the cursor."""
        return new_cursor(&self.t)

    def owned_cursor(self):
        """Return a cursor over the entries so far. Beside a writer, the caller must hold a snapshot while it reads."""
        self.settle()
        return OwnedCursor.make(self.cursor(), self)

    def insert(self, uint64_t sequence, int kind, bytes prefix not None, bytes value not None, uint64_t newest_snapshot=0):
        """Add an entry from Python. Raise ValueError unless `sequence` is above all earlier ones."""
        if sequence <= self.t.largest_sequence:
            raise ValueError("sequences must rise")
        if self.add(sequence, kind, prefix, len(prefix), value, len(value), newest_snapshot) != CURSOR_OK:
            raise MemoryError()

    def find(self, bytes prefix not None, uint64_t sequence):
        """Return (kind, value) of the key as of `sequence`, or None."""
        cdef Slice value
        cdef int kind = 0
        if not self.get(prefix, len(prefix), filter_hash(prefix, len(prefix)), sequence, &value, &kind):
            return None
        return kind, value.data[:value.size]

    def walk(self, *, bint reverse=False, bytes seek=None, bint flush=False):
        """Return the entries as (prefix, sequence, kind, value), starting at the first internal key >= `seek`. `flush` selects the
        flush cursor."""
        cdef Cursor* c
        cdef Slice target
        cdef uint64_t packed
        cdef list entries = []
        if flush:
            c = self.flush_cursor()
        else:
            self.settle()
            c = self.cursor()
        if c == NULL:
            raise MemoryError()
        if seek is not None and len(seek) < TRAILER_SIZE:
            c.ops.destroy(c)
            raise ValueError("an internal key ends with an 8-byte trailer")
        try:
            if seek is not None:
                target.data = seek
                target.size = len(seek)
                c.ops.seek(c, target)
            elif reverse:
                c.ops.seek_last(c)
            else:
                c.ops.seek_first(c)
            while c.valid:
                packed = read_trailer(c.key.data + c.key.size - TRAILER_SIZE)
                entries.append((c.key.data[:c.key.size - TRAILER_SIZE], sequence_of(packed), kind_of(packed),
                              c.value.data[:c.value.size]))
                if reverse:
                    c.ops.prev(c)
                else:
                    c.ops.next(c)
            if c.status != CURSOR_OK:
                raise MemoryError()
        finally:
            c.ops.destroy(c)
        return entries

    def estimate(self, bytes low not None, bytes high not None):
        """Estimate the number of keys in [low, high), and their bytes with their newest values. The bounds are prefixes.

        Each level of the skiplist is a random quarter of the one below it. The highest level that has ESTIMATE_NODES in the range
        stands for all keys, so the work does not grow with their number, and a small range is counted exactly."""
        cdef Node* before = self.t.head
        cdef Node* node
        cdef uint64_t count = 0, size = 0
        cdef int level = 0
        self.settle()
        for level in range(self.t.height - 1, -1, -1):
            node = node_next(before, level)
            while node != NULL and _is_below(node, low):
                before = node
                node = node_next(node, level)
            count = size = 0
            while node != NULL and _is_below(node, high):
                count += 1
                size += node_key_size(node) + node.newest.value_size
                node = node_next(node, level)
            if count >= ESTIMATE_NODES:
                break
        return count << (2 * level), size << (2 * level)

    def check(self):
        """Raise InvariantError unless the skiplist, the hash index and the counts agree. This links no key, and is for tests."""
        cdef Totals totals = Totals(0, 0, 0)
        self.wait_settled()
        _check_skiplist(&self.t, &totals)
        _check_pending(&self.t, &totals)
        if self.t.order != NULL:
            _check_order(&self.t, self.t.order)
        _require(totals.nodes == self.t.nodes, "every key is either linked or pending")
        _require(totals.entries == self.t.entries, "the entries are counted")
        _require(totals.deletes == self.t.deletes, "the deletes are counted")

    @property
    def used_bytes(self):
        """The size that is compared with the write buffer's limit."""
        return self.t.used

    @property
    def allocated_bytes(self):
        """The memory of the arena, the hash index, the Orders and the range deletes."""
        cdef uint64_t total = self.t.allocated + self.t.slot_count * SLOT_BYTES
        cdef const Order* order = self.t.order
        cdef int i
        while order != NULL:
            total += order.size
            order = order.older
        for i in range(self.t.piece_count):
            total += self.t.pieces[i].size
        return total

    @property
    def slots(self):
        """The size of hash index that the table's keys need."""
        cdef uint64_t count = SLOTS_FIRST
        while crowded(self.t.nodes, count):
            count *= 2
        return count

    @property
    def deletes(self):
        return self.t.deletes

    @property
    def keys(self):
        return self.t.nodes

    @property
    def unlinked(self):
        """The number of keys that are not yet linked into the skiplist."""
        return self.t.pending_count

    @property
    def largest_sequence(self):
        return self.t.largest_sequence

    def __len__(self):
        return self.t.entries + self.t.range_deletes
